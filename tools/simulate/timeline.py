"""The timeline of one seed's run, as lines of text and as an HTML page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator

from shardkv.places import peer_name
from shardkv.tools.common.page import (
    COLOUR_BAD,
    ROLE_SPAN_KINDS,
    Axis,
    Grid,
    Lane,
    Lanes,
    Page,
    Span,
    SpanKind,
    group_heading,
    role_spans,
)
from shardkv.tools.simulate.run import VERDICT_PASSED, SeedOutcome, SeedRun
from shardkv.tools.testkit.history.html_report import (
    OPERATION_SPAN_KINDS,
    operation_span,
    shorten_middle,
    timeline_for_key,
)

SPAN_KINDS = (
    SpanKind("fault", "a fault", colour=3, told=True),
    *ROLE_SPAN_KINDS,
    SpanKind("crash", "crashes", "sign", COLOUR_BAD, "✕"),
    SpanKind("pause", "paused", "over", told=True),
    SpanKind("disk", "its disk fails, is slow or is full", "over", 7, told=True),
    SpanKind("cut", "cut off from somebody", "under", 6, told=True),
    *OPERATION_SPAN_KINDS,
)


class SeedTimeline:
    """A collector of the events of one run. Pass its `attach` to `run_seed` as `story`. `on_line` is called with each
    event's line as it happens."""

    def __init__(self, on_line: Callable[[str], None] | None = None) -> None:
        self._on_line = on_line
        self._run: SeedRun | None = None
        self._lines: list[tuple[float, str]] = []
        self._changes: dict[str, list[tuple[float, str, int]]] = defaultdict(list)
        """Each peer's role changes as (time, role, term), the form that `role_spans` takes. The role "" marks a
        crash."""
        self._faults: list[Span] = []

    def attach(self, run: SeedRun) -> None:
        """Start recording the events of `run`."""
        self._run = run
        run.world._trace.log = self._record_event
        run.watch.on_role = self._record_role

    def _add_line(self, now: float, text: str) -> None:
        self._lines.append((now, text))
        if self._on_line is not None:
            self._on_line(f"{now:10.4f}  {text}")

    def _record_event(self, kind: str, now: float, source: str, target: str, data: bytes) -> None:
        if kind in ("start", "crash"):
            before = self._changes[source]
            before.append((now, "follower" if kind == "start" else "", before[-1][2] if before else 0))
            self._add_line(now, f"{source} {kind}s" if kind == "start" else f"{source} crashes")
        elif kind == "fault":
            # In a fault's trace event, `source` is the fault's name and `target` its duration.
            self._faults.append(Span("fault", now, now + float(target), f"for {target} s", source))
            self._add_line(now, f"fault: {source}, for {target} s")
        elif kind == "client":
            self._add_line(now, shorten_middle(f"{source}: {target}"))

    def _record_role(self, gid: int, peer: int, role: str, term: int) -> None:
        assert self._run is not None
        now = self._run.world.now()
        name = peer_name(gid, peer)
        self._changes[name].append((now, role.removeprefix("pre_"), term))
        self._add_line(now, f"{name} is {role} in term {term}")

    # --- the page -------------------------------------------------------------------------------------------------

    def html(self, outcome: SeedOutcome) -> str:
        """Return the HTML of the timeline page for the finished run, whose result is `outcome`."""
        assert self._run is not None
        axis = Axis(0.0, max(outcome.virtual_s, 1.0), unit="s")
        ops, failed = self._run.history.ops, self._run.verdict.failed
        wrong = dict.fromkeys((op for key in failed for op in key.stuck), "wrong")
        lanes = []
        for name in sorted({fault.label for fault in self._faults}):
            lanes.append(Lane(name, [one for one in self._faults if one.label == name], "Faults", apart=True))
        lanes += self._peer_lanes(axis.end)
        for client in sorted({op.client for op in ops}):
            own = [op for op in ops if op.client == client]
            ends = [*(op.start for op in own[1:]), axis.end]  # an unanswered operation is drawn until the next one
            spans = [operation_span(op, end, wrong.get(op, "")) for op, end in zip(own, ends, strict=True)]
            lanes.append(Lane(client, spans, "Clients"))
        events = Grid("Events", ["time, s", "what happened"], 2)
        for now, text in self._lines:
            events.add(f"{now:.4f}", text, at=now)
        return Page(
            f"Seed {outcome.seed}",
            [
                Lanes("What happened", lanes, SPAN_KINDS, axis, timed=True),
                *(timeline_for_key(ops, key) for key in failed),
                events,
            ],
            f"{outcome.shape}. {outcome.operations} operations in {outcome.virtual_s:.1f} virtual seconds.",
            outcome.verdict,
            outcome.verdict != VERDICT_PASSED,
            outcome.text.splitlines(),
        ).html()

    def _peer_lanes(self, end: float) -> Iterator[Lane]:
        assert self._run is not None
        for name, changes in sorted(self._changes.items()):
            if name.startswith("server"):
                spans = list(role_spans(changes, end))
                spans += [Span("crash", at, None, f"crashes ({at:.3f} s)") for at, role, _ in changes if not role]
                for one in self._run.nemesis.fault_spans:
                    if one.peer == name:
                        text = f"{one.text} ({one.begin:.3f} to {one.end:.3f} s)"
                        spans.append(Span(one.kind, one.begin, one.end, text))
                yield Lane(name, spans, group_heading(int(name.split("-")[1])))
