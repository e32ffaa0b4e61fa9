"""An incident: something that the reader of a cluster's disks should hear of first."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

IncidentKind = Literal[
    "fault", "outage", "not-served", "no-space", "mass-delete", "mass-overwrite", "lost-contact", "ended-together"
]
MASS_KINDS: tuple[IncidentKind, ...] = ("mass-delete", "mass-overwrite")
_RANKS: dict[IncidentKind, int] = {
    "fault": 0,
    "outage": 1,
    "not-served": 1,
    "no-space": 1,
    "mass-delete": 2,
    "mass-overwrite": 2,
    "lost-contact": 3,
    "ended-together": 4,
}


@dataclass(frozen=True)
class Incident:
    """One incident. `title` and `text` are sentences without and with a full stop.

    It lasted at least from `since_ms` to `until_ms`, and lies between `earliest_ms` and `latest_ms`. A time that no disk
    tells is None. `ongoing` means that the disks show no end. `doubt` says what else could explain the disks, and is empty
    if they prove the incident. `keys` counts destroyed values, and `undo` is the command that saves them. `finding` is
    the kind of the verdict's finding behind a fault.
    """

    kind: IncidentKind
    title: str
    text: str = ""
    groups: tuple[int, ...] = ()
    peers: tuple[str, ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None
    earliest_ms: int | None = None
    latest_ms: int | None = None
    ongoing: bool = False
    doubt: str = ""
    evidence: tuple[str, ...] = ()
    cause: str = ""
    advice: str = ""
    keys: int | None = None
    undo: str | None = None
    finding: str | None = None


def rank_incidents(incidents: Iterable[Incident]) -> tuple[Incident, ...]:
    """Sort the worst first: by kind, then those without an end, then by keys or duration."""

    def rank(one: Incident) -> tuple[int, bool, int]:
        lasted_ms = one.until_ms - one.since_ms if one.since_ms and one.until_ms else 0
        return _RANKS[one.kind], not one.ongoing, -(one.keys or lasted_ms)

    return tuple(sorted(incidents, key=rank))
