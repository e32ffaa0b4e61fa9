"""The text diagram of the last packets between hosts, for the report of a failed run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

MAX_DIAGRAM_HOSTS = 5
"""The maximum number of hosts in the diagram. With more, their columns do not fit, and the packets are shown as a
list."""
DIAGRAM_COLUMN_WIDTH = 17
PACKETS_IN_DIAGRAM = 14
"""How many of the latest packets the diagram shows."""


class Packet(NamedTuple):
    """One packet from a world's trace. `source` and `target` have the form "host:port"."""

    time_s: float
    kind: str
    source: str
    target: str
    size: str

    @property
    def hosts(self) -> tuple[str, str]:
        """The names of the source host and the target host, without the ports."""
        return self.source.rpartition(":")[0], self.target.rpartition(":")[0]


def format_sequence_diagram(packets: Iterable[Packet], hosts: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a text diagram with a column per host and an arrow per packet, the latest at the bottom.

    `hosts` gives the order of the columns.
    """
    packets = list(packets)
    names = [name for name in hosts if any(name in packet.hosts for packet in packets)]
    if len(names) > MAX_DIAGRAM_HOSTS:
        for packet in packets:
            yield f"{packet.time_s:11.4f} s  {packet.source} -> {packet.target}  {packet.kind} {packet.size}".rstrip()
        return
    yield (" " * 15 + "".join(f"{name[: DIAGRAM_COLUMN_WIDTH - 2]:{DIAGRAM_COLUMN_WIDTH}}" for name in names)).rstrip()
    for packet in packets:
        line = list("|".ljust(DIAGRAM_COLUMN_WIDTH) * len(names))
        start, end = (names.index(name) * DIAGRAM_COLUMN_WIDTH for name in packet.hosts)
        text = f" {packet.kind} {packet.size}".rstrip() + " "
        if start == end:
            line[start + 1 : start + 1 + len(text)] = text
        else:
            low, high = min(start, end), max(start, end)
            line[low + 1 : high] = text.center(high - low - 1, "-")
            line[high - 1 if end > start else low + 1] = ">" if end > start else "<"
        yield f"{packet.time_s:11.4f} s  {''.join(line)}".rstrip()
