"""The results of the audits of one test."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

AuditExtent = Literal["not", "partly", "fully"]
LiveCheckKind = Literal["promises", "logs", "states"]
GAP_NO_WRITE_CHECKED = "no write before the restart was checked"
MAX_FAILURES_SHOWN = 3
"""How many failures of each kind are described. One bug usually spoils all checks."""
OPEN_CHECKS_TIMEOUT_S = 30.0
"""How long the end of a test waits for the open checks of running peers. A check that takes longer is left out."""
OPEN_CHECKS_POLL_S = 0.002


class RestartResult(NamedTuple):
    """How far the audit of a peer's latest start has come. `gap` says why it is not complete.

    A peer can die at any step. So it sends a result before it opens its disk, and then updates that one.
    """

    peer: str
    extent: AuditExtent
    gap: str = ""
    differences: Sequence[str] = ()
    start: int = 0
    is_update: bool = True
    time_ms: int = 0
    """The wall time at which a real peer sent this result. Simulated results arrive at once, and leave it at 0."""


class LiveCheck(NamedTuple):
    """One comparison of a running peer with its disk. `skipped` says why it could not be made."""

    peer: str
    subject: LiveCheckKind
    skipped: str = ""
    difference: str = ""
    time_ms: int = 0


class MissingSync(NamedTuple):
    """A sync that a real peer has left out. `text` names the file."""

    peer: str
    text: str
    time_ms: int = 0


class CheckProgress(NamedTuple):
    """Whether a peer has an *open* check: one that it will finish by itself, without any other peer, if it keeps
    running. The end of a test waits for those."""

    peer: str
    subject: Literal["restart", "syncs"]
    is_open: bool
    time_ms: int = 0


type AuditMessage = RestartResult | LiveCheck | MissingSync | CheckProgress
ReportResultCallback = Callable[[AuditMessage], None]


class AuditResults:
    """One result for each restart, in their order, and the counts of the checks of running peers."""

    def __init__(self) -> None:
        self.restarts: list[RestartResult] = []
        self.checks: Counter[tuple[str, str]] = Counter()
        """The number of checks of running peers, keyed by ("checked", subject) or ("skipped", reason)."""
        self.failures: dict[tuple[str, str], int] = {}
        """For each peer and difference, the wall time in ms at which it was first found."""
        self._failed_checks: list[LiveCheck] = []
        self._missing_syncs: list[MissingSync] = []
        self._progress: dict[tuple[str, str], CheckProgress] = {}
        """The latest message for each peer and subject."""
        self._latest: dict[str, int] = {}
        self._reported: set[int] = set()
        self._skipped: dict[str, str] = {}
        """For each peer that has been checked: why a check of its current run was skipped, or ""."""
        self._skipped_before: dict[str, str] = {}
        """For each peer, why a check was skipped in the run before its latest restart, or ""."""

    def add(self, message: AuditMessage) -> None:
        """Record what a peer has reported."""
        if isinstance(message, CheckProgress):
            self._progress[message.peer, message.subject] = message
        elif isinstance(message, MissingSync):
            if (message.peer, message.text) not in self.failures:  # each write of that file repeats it
                self.failures[message.peer, message.text] = message.time_ms
                self._missing_syncs.append(message)
        else:
            self._add_result(message)

    def peers_with_open_checks(self) -> list[str]:
        """Return the peers whose latest run has an open check. They may be paused or down by now."""
        return [progress.peer for progress in self._progress.values() if progress.is_open]

    def _add_result(self, result: RestartResult | LiveCheck) -> None:
        """Record a check or a new restart, or update the latest restart of its peer."""
        peer = result.peer
        differences = [result.difference] if isinstance(result, LiveCheck) else result.differences[:1]
        for difference in filter(None, differences):
            self.failures.setdefault((peer, difference), result.time_ms or int(time.time() * 1000))
        if isinstance(result, LiveCheck):
            self._add_check(result)
        elif result.is_update and peer in self._latest:
            # Without those checks, the disk and the restarted peer may agree on something wrong.
            if result.extent == "fully" and (gap := self._skipped_before[peer]):
                result = result._replace(extent="partly", gap=gap)
            self.restarts[self._latest[peer]] = result
        else:
            # After a start that has ended early, the disk is still that of the run before.
            if peer not in self._latest or peer in self._skipped:
                self._skipped_before[peer] = self._skipped.pop(peer, GAP_NO_WRITE_CHECKED)
            self._latest[peer] = len(self.restarts)
            self.restarts.append(result)

    def _add_check(self, check: LiveCheck) -> None:
        self.checks[("skipped", check.skipped) if check.skipped else ("checked", check.subject)] += 1
        self._skipped[check.peer] = self._skipped.get(check.peer) or check.skipped
        if check.difference:
            self._failed_checks.append(check)

    def take_failure(self) -> list[str]:
        """Describe the failed checks, missing syncs and wrong restarts that are new since the last call, at most
        `MAX_FAILURES_SHOWN` of each."""
        wrong = [place for place, one in enumerate(self.restarts) if one.differences and place not in self._reported]
        self._reported.update(wrong)
        lines = [f"{one.peer} would not recover: {one.difference}" for one in self._failed_checks[:MAX_FAILURES_SHOWN]]
        self._failed_checks.clear()
        lines += [f"{one.peer} left out a sync: {one.text}" for one in self._missing_syncs[:MAX_FAILURES_SHOWN]]
        self._missing_syncs.clear()
        for result in (self.restarts[place] for place in wrong[:MAX_FAILURES_SHOWN]):
            lines.append(f"different states: start {result.start} of {result.peer} did not recover what its disk held")
            lines += [f"  {difference}" for difference in result.differences]
        if len(wrong) > MAX_FAILURES_SHOWN:
            lines.append(f"further wrong restarts: {len(wrong) - MAX_FAILURES_SHOWN}")
        return lines

    def check(self) -> None:
        """Raise `AssertionError` if there is a failure that has not been reported."""
        __tracebackhide__ = True
        if lines := self.take_failure():
            raise AssertionError("\n".join(lines))
