"""The results of the audited restarts of one test."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

Extent = Literal["not", "partly", "fully"]
SHOWN_MAX = 3
"""How many wrong restarts a failure describes. One bug usually spoils them all."""


class Result(NamedTuple):
    """How far the audit of a peer's latest start has come. `gap` says why it is not complete.

    A peer can die at any step. So it sends a result before it opens its disk, and then updates that one.
    """

    peer: str
    extent: Extent
    gap: str = ""
    differences: Sequence[str] = ()
    start: int = 0
    is_update: bool = True


class Results:
    """One result for each restart, in their order."""

    def __init__(self) -> None:
        self.restarts: list[Result] = []
        self._latest: dict[str, int] = {}
        self._reported: set[int] = set()

    def add(self, result: Result) -> None:
        """Record a new restart, or update the latest one of its peer."""
        if result.is_update and result.peer in self._latest:
            self.restarts[self._latest[result.peer]] = result
        else:
            self._latest[result.peer] = len(self.restarts)
            self.restarts.append(result)

    def take_failure(self) -> list[str]:
        """Describe the wrong restarts that no earlier call has described."""
        wrong = [place for place, one in enumerate(self.restarts) if one.differences and place not in self._reported]
        self._reported.update(wrong)
        lines = []
        for result in (self.restarts[place] for place in wrong[:SHOWN_MAX]):
            lines.append(f"different states: start {result.start} of {result.peer} did not recover what its disk held")
            lines += [f"  {difference}" for difference in result.differences]
        if len(wrong) > SHOWN_MAX:
            lines.append(f"further wrong restarts: {len(wrong) - SHOWN_MAX}")
        return lines

    def check(self) -> None:
        """Raise `AssertionError` if there is a wrong restart that has not been reported."""
        __tracebackhide__ = True
        if lines := self.take_failure():
            raise AssertionError("\n".join(lines))
