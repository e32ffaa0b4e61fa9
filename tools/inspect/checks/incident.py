"""Incidents: the notable events, such as outages and mass deletes, that a report on a cluster's disks lists first."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Literal

from shardkv.tools.inspect.timeline.peer_runs import MAX_LEADER_LOSS_DETECTION_MS

IncidentKind = Literal[
    "fault", "outage", "not-served", "no-space", "mass-delete", "mass-overwrite", "lost-contact", "ended-together"
]
MASS_WRITE_KINDS: tuple[IncidentKind, ...] = ("mass-delete", "mass-overwrite")
_SEVERITY_RANK_BY_KIND: dict[IncidentKind, int] = {
    "fault": 0,
    "outage": 1,
    "not-served": 1,
    "no-space": 1,
    "mass-delete": 2,
    "mass-overwrite": 2,
    "lost-contact": 3,
    "ended-together": 4,
}
_RANK_OF_SIMILAR_RUNS, _RANK_OF_MOSTLY_NEW_KEYS = 5, 6


@dataclass(frozen=True)
class Incident:
    """One notable event, such as an outage or a mass delete. `title` is a sentence without a full stop, and `text` has
    full sentences.

    The incident lasted at least from `since_ms` to `until_ms`, and happened between `earliest_ms` and `latest_ms`. A
    time that no disk shows is None. `ongoing` means that the disks show no end. `doubt` says what else could explain
    the evidence, and is empty if the disks prove the incident. `keys` counts the damaged keys, and `undo` is the
    command that saves them. For a fault, `finding` is the kind of the verdict's finding.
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

    @property
    def may_have_begun_earlier(self) -> bool:
        """Whether `since_ms` would mislead as the beginning. If all peers crash, for example, the proof of an outage
        begins only when they start again."""
        if self.kind == "outage" and self.since_ms and self.earliest_ms and not self.doubt:
            # Every outage may have begun by this much before anybody noticed.
            return self.since_ms - self.earliest_ms > MAX_LEADER_LOSS_DETECTION_MS
        return bool(self.doubt)


@dataclass(frozen=True)
class MassWriteIncident(Incident):
    """A run that deleted or overwrote many keys. The JSON has none of the fields that this class adds.

    `place` and `key_range` are phrases, such as "under user/" and "from user/1 to user/9". `is_mostly_new` means that
    most of the keys were created after the run began. The largest run of a kind, author and top prefix has the others
    in `similar`. Those are incidents too, with `is_folded` set.
    """

    place: str = ""
    key_range: str = ""
    is_mostly_new: bool = False
    similar: tuple[MassWriteIncident, ...] = ()
    is_folded: bool = False


def is_folded(one: Incident) -> bool:
    """Return whether the page shows `one` below the card of a larger run, instead of giving it a card."""
    return isinstance(one, MassWriteIncident) and one.is_folded


def _severity_rank(one: Incident) -> int:
    if isinstance(one, MassWriteIncident):
        if one.is_mostly_new:
            return _RANK_OF_MOSTLY_NEW_KEYS
        if one.similar or one.is_folded:
            return _RANK_OF_SIMILAR_RUNS
    return _SEVERITY_RANK_BY_KIND[one.kind]


def rank_incidents(incidents: Iterable[Incident]) -> tuple[Incident, ...]:
    """Return the incidents sorted worst first: by the rank of their kind, then ongoing before ended, then by number of
    keys or by duration.

    Among outages, which share their rank with "not-served" and "no-space", two criteria come right after the rank.
    Those of shard groups come first, since clients rarely notice an outage of the controllers. Then proven outages come
    before doubtful ones.

    Mass writes with similar runs follow all other kinds, and those of mostly new keys come last. In both of these
    ranks, the folded runs follow the others.
    """

    def rank(one: Incident) -> tuple[int, bool, bool, bool, bool, int]:
        is_outage = _SEVERITY_RANK_BY_KIND[one.kind] == _SEVERITY_RANK_BY_KIND["outage"]
        lasted_ms = 0
        if one.since_ms and one.until_ms:
            lasted_ms = one.until_ms - one.since_ms
        elif one.kind == "outage" and one.earliest_ms and one.latest_ms:
            lasted_ms = one.latest_ms - one.earliest_ms
        is_of_controllers, is_unproven = is_outage and one.groups == (0,), is_outage and bool(one.doubt)
        return (
            _severity_rank(one),
            is_folded(one),
            is_of_controllers,
            is_unproven,
            not one.ongoing,
            -(one.keys or lasted_ms),
        )

    return tuple(sorted(incidents, key=rank))


def distinct_incidents(incidents: Sequence[Incident]) -> list[Incident]:
    """Return the incidents to show to people. An "ended-together" incident is left out if the outages at that time
    already name all its peers."""

    def is_repetition(joint: Incident) -> bool:
        since_ms, until_ms = joint.earliest_ms or 0, joint.latest_ms or inf
        outages = (one for one in incidents if one.kind == "outage")
        at_that_time = (
            one for one in outages if (one.earliest_ms or 0) <= until_ms and since_ms <= (one.latest_ms or inf)
        )
        return {name for one in at_that_time for name in one.peers} >= set(joint.peers)

    return [one for one in incidents if not (one.kind == "ended-together" and is_repetition(one))]
