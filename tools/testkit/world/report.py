"""What a person needs to understand a failed run: the last packets as a picture."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

MOST_HOSTS = 5
"""With more hosts a picture has no room for their columns, and becomes a list."""
COLUMN = 17
PACKETS = 14
"""How many packets the picture shows."""


class Packet(NamedTuple):
    """What a trace says about one packet."""

    time_s: float
    kind: str
    source: str
    target: str
    size: str

    @property
    def hosts(self) -> tuple[str, str]:
        """The names without the ports."""
        return self.source.rpartition(":")[0], self.target.rpartition(":")[0]


def format_sequence_diagram(packets: Iterable[Packet], hosts: Iterable[str]) -> Iterator[str]:
    """A column per host and an arrow per packet, the latest at the bottom. `hosts` gives the order of the columns."""
    packets = list(packets)
    names = [name for name in hosts if any(name in packet.hosts for packet in packets)]
    if len(names) > MOST_HOSTS:
        for packet in packets:
            yield f"{packet.time_s:11.4f} s  {packet.source} -> {packet.target}  {packet.kind} {packet.size}".rstrip()
        return
    yield (" " * 15 + "".join(f"{name[: COLUMN - 2]:{COLUMN}}" for name in names)).rstrip()
    for packet in packets:
        line = list("|".ljust(COLUMN) * len(names))
        start, end = (names.index(name) * COLUMN for name in packet.hosts)
        text = f" {packet.kind} {packet.size}".rstrip() + " "
        if start == end:
            line[start + 1 : start + 1 + len(text)] = text
        else:
            low, high = min(start, end), max(start, end)
            line[low + 1 : high] = text.center(high - low - 1, "-")
            line[high - 1 if end > start else low + 1] = ">" if end > start else "<"
        yield f"{packet.time_s:11.4f} s  {''.join(line)}".rstrip()
