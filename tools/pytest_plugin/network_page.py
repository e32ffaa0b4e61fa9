"""What happened in a simulated network, as a page: a lane for each host, with its faults and its packets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from shardkv.tools.common.page import BAD, Axis, Grid, Lane, Lanes, Page, Span, SpanKind

if TYPE_CHECKING:
    from shardkv.tools.testkit.world import Host, World

Event = tuple[str, float, str, str, bytes]
"""What a world's trace logs: kind, time, source, target, data. A note has its text as the source, and no target."""

KINDS = (
    SpanKind("fault", "a random fault", colour=3, told=True),
    SpanKind("off", "without power", "half", BAD, told=True),
    SpanKind("killed", "its programs were killed", "half", 7, told=True),
    SpanKind("paused", "paused", "faint", 7, told=True),
    SpanKind("packet", "a packet arrives, here or from here", "line", 2),
)


def render_page(test: str, world: World, events: Sequence[Event]) -> str:
    """The page, as text. `events` are those of the world's trace."""
    packets = [event for event in events if event[3]]
    axis = Axis(0.0, max(world.now(), 0.001), unit="s")
    faults = [
        Span("fault", begin_s, end_s, f"happens: {kind}, {host} ({begin_s} to {end_s} s)", kind)
        for kind, host, begin_s, end_s in world.faults
    ]
    lanes = [Lane("a random fault", faults, apart=True)] if faults else []
    lanes += [
        Lane(host.name, [*_state_spans(host, world.now()), *_packet_spans(host, packets)])
        for host in world.net.hosts.values()
    ]
    grid = Grid("What happened", ("time", "event"), words=2)
    for kind, now, source, target, data in events:
        text = f"{source} to {target}: {kind} {data.decode()}" if target else source
        grid.add(f"{now:.4f} s", text.rstrip(), at=now, bad=not target)
    return Page(test, [Lanes("Hosts", lanes, KINDS, axis, timed=True), grid], world.report()[0]).html()


def _state_spans(host: Host, end_s: float) -> Iterator[Span]:
    for (begin_s, state), (until_s, _) in pairwise([*host._states, (end_s, "")]):
        if state != "up":
            yield Span(state, begin_s, until_s, f"is {state} ({begin_s:.3f} to {until_s:.3f} s)", state)


def _packet_spans(host: Host, packets: Sequence[Event]) -> Iterator[Span]:
    for kind, now, source, target, data in packets:
        for place, other in ((source, f"to {target}"), (target, f"from {source}")):
            if place.rpartition(":")[0] == host.name:
                yield Span("packet", now, None, f"{kind} {data.decode()} {other} ({now:.4f} s)")
