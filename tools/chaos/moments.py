"""Where to look after a violation: when it happened, which faults were active then, and which members they hit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shardkv.tools.chaos.nemesis import FaultInterval
from shardkv.tools.testkit.history.history import FOREVER
from shardkv.tools.testkit.history.search import MAX_KEYS_TO_MINIMIZE, Verdict, format_headline

MAX_FAULT_STEPS_SHOWN = 5


@dataclass(frozen=True)
class Moment:
    """A finding `what`, and the window of time in which it arose. `answered_by` names the members that gave the answers
    involved, if known."""

    what: str
    from_s: float
    to_s: float
    answered_by: tuple[str, ...] = ()

    def steps(self, bands: Sequence[FaultInterval]) -> list[FaultInterval]:
        """Return the fault steps among `bands` that overlap this window, counting their recovery time. If none does,
        return the last one before the window, if any."""
        before = [band for band in bands if band.begun <= self.to_s and (band.text or not band.missed)]
        return [band for band in before if band.back >= self.from_s] or before[-1:]

    def as_json(self, bands: Sequence[FaultInterval]) -> dict[str, Any]:
        """Return this window, with its faults and members, as an item of `where` in the JSON report."""
        steps = self.steps(bands)
        return {
            "what": self.what,
            "from_s": round(self.from_s, 3),
            "to_s": round(self.to_s, 3),
            "faults": list(dict.fromkeys(name for band in steps for name in band.faults)),
            "members": sorted({name for band in steps for name in band._members}),
            "answered_by": list(self.answered_by),
        }

    def lines(self, bands: Sequence[FaultInterval]) -> Iterator[str]:
        """Yield the lines that describe this window and its faults in the text report."""
        by = f", answered by {', '.join(self.answered_by)}" if self.answered_by else ""
        yield f"where to look, from {self.from_s:.2f} to {self.to_s:.2f} s{by}: {self.what}"
        steps = self.steps(bands)
        if not steps:
            yield "  no fault had begun"
        if len(steps) > MAX_FAULT_STEPS_SHOWN:
            yield f"  {len(steps) - MAX_FAULT_STEPS_SHOWN} earlier faults in that time are in report.html"
        for band in steps[-MAX_FAULT_STEPS_SHOWN:]:
            hit = ", ".join(name for name in band._members if name not in band.text)
            last = "the last fault before it, " if band.back < self.from_s else ""
            whom = f"{band.text} ({hit})" if hit else band.text
            yield f"  {last}{band.begun:.2f} to {band.back:.2f} s: {' + '.join(band.faults)}: {whom}"


def locate_violations(verdict: Verdict, answered_by: Mapping[tuple[str, float], str]) -> Iterator[Moment]:
    """Yield a `Moment` for each of the first `MAX_KEYS_TO_MINIMIZE` keys that are not linearizable. `answered_by`
    maps (client, start time) to the member that answered."""
    for key in [key for key in verdict.failed if key.verdict == "illegal"][:MAX_KEYS_TO_MINIMIZE]:
        if ops := key.conflict or (*key.order[-1:], *key.stuck):
            members = {answered_by.get((op.client, op.start), "") for op in ops} - {""}
            end_s = max(op.start if op.end == FOREVER else op.end for op in ops)
            yield Moment(format_headline(key), min(op.start for op in ops), end_s, tuple(sorted(members)))
