"""What people and disks do to a cluster's directories, and what the files that are left then prove.

A case is a table that says where each database comes from. The mishaps change the table, `write` makes directories of
it, and `provable_faults` reasons about it with what the play knows. Nothing here uses `inspect`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, write_manifest
from tests.tools.inspect.verdict.recorded_cluster import GROUPS, DiskSnapshot, Recording, StoredPeer

KINDS = ("log", "state")


@dataclass(frozen=True)
class DatabaseSource:
    """The database of the peer `name` at a moment. `left` is the part of its file that is there; None: no file."""

    play: Recording
    moment: DiskSnapshot
    name: str
    kind: str
    left: float | None = 1.0

    @property
    def stored(self) -> StoredPeer:
        return self.moment.peers[self.name]


def gid_of(name: str) -> int:
    return int(name.split("-")[1])


class FaultCase:
    """A moment of a play, after one or two mishaps."""

    def __init__(self, seed: int, plays: list[Recording]) -> None:
        self.rng = rng = Random(seed)
        self.play, self.other = rng.sample(plays, 2)
        self.number = rng.randrange(1, len(self.play.moments))
        self.now = self.play.moments[self.number]
        self.names = sorted(self.now.peers)
        self.table = {
            (name, kind): DatabaseSource(self.play, self.now, name, kind) for name in self.names for kind in KINDS
        }
        self.with_manifest = rng.random() < 0.7
        self.gid = rng.choice(GROUPS)
        self.told: list[str] = []
        self.touched: set[str] = set()
        for _ in range(rng.choice((1, 2))):
            rng.choice([self.delete, self.swap, *[self.roll_back] * 4, self.mix, self.truncate, self.copy])()
            self.gid = rng.choice((self.gid, self.gid, *GROUPS))

    def peers(self, gid: int) -> list[str]:
        return [name for name in self.names if gid_of(name) == gid]

    # --- mishaps -----------------------------------------------------------------------------------------------------

    def pick_targets(self, mishap: str, *sizes: str) -> list[tuple[str, str]]:
        size, name = self.rng.choice(sizes), self.rng.choice(self.peers(self.gid))
        names = self.peers(self.gid) if size == "group" else [name]
        found = [
            (name, kind)
            for name in names
            for kind in (KINDS if size in ("group", "peer") else [self.rng.choice(KINDS)])
        ]
        self.told.append(f"{mishap} {size} {found[0]}")
        self.touched.update(names)
        return found

    def put(self, place: tuple[str, str], source: DatabaseSource | None) -> None:
        self.touched.add(place[0])
        self.table.pop(place, None)
        self.table |= {} if source is None else {place: source}

    def partners(self, places: list[tuple[str, str]]) -> Iterator[tuple[tuple[str, str], tuple[str, str]]]:
        names = sorted({name for name, _ in places})
        others = (
            self.peers((self.gid + 1) % 3)
            if len(names) > 1
            else [self.rng.choice([n for n in self.names if n != names[0]])]
        )
        pairs = dict(zip(names, others, strict=False))
        return (((name, kind), (pairs[name], kind)) for name, kind in places if name in pairs)

    def delete(self) -> None:
        places = self.pick_targets("delete", "group", "peer", "peer", "database", "file")
        for place in places:
            only_the_file = "file" in self.told[-1] and place in self.table
            self.put(place, replace(self.table[place], left=None) if only_the_file else None)

    def swap(self) -> None:
        for one, other in self.partners(self.pick_targets("swap", "group", "peer", "database")):
            first, second = self.table.get(one), self.table.get(other)
            self.put(one, second)
            self.put(other, first)

    def copy(self) -> None:
        for one, other in self.partners(self.pick_targets("copy over", "group", "peer", "peer", "database")):
            self.put(one, self.table.get(other))

    def roll_back(self) -> None:
        then = self.rng.choice(self.play.moments[: self.number])
        for name, kind in self.pick_targets(
            f"roll back to {then.folder.name}", "group", "peer", "peer", "peer", "database"
        ):
            self.put((name, kind), DatabaseSource(self.play, then, name, kind))

    def mix(self) -> None:
        then = self.rng.choice(self.other.moments)
        for name, kind in self.pick_targets("take from another cluster", "group", "peer", "database"):
            self.put((name, kind), DatabaseSource(self.other, then, name, kind) if name in then.peers else None)

    def truncate(self) -> None:
        for place in self.pick_targets("truncate", "file"):
            if place in self.table and self.table[place].left is not None:
                self.put(place, replace(self.table[place], left=self.rng.choice((0.0, 0.1, 0.3, 0.5))))

    # --- the directories ---------------------------------------------------------------------------------------------

    def write(self, folder: Path) -> None:
        folder.mkdir()
        for (name, kind), source in self.table.items():
            (folder / name / kind).mkdir(parents=True)
            old, new = source.moment.folder / source.name / source.kind / "data.mdb", folder / name / kind / "data.mdb"
            if source.left == 1.0:
                os.link(old, new)
            elif source.left is not None:
                new.write_bytes(old.read_bytes()[: int(source.left * old.stat().st_size)])
        if self.with_manifest:
            write_manifest(folder, manifest_of(self.play, self.now))

    # --- the truth ---------------------------------------------------------------------------------------------------

    def intact_databases(self, name: str) -> tuple[DatabaseSource, DatabaseSource] | None:
        """Both databases of a peer, if they are whole and its own."""
        found = [self.table.get((name, kind)) for kind in KINDS]
        if all(one and one.play is self.play and (one.name, one.left) == (name, 1.0) for one in found):
            return found[0], found[1]
        return None

    def provable_faults(self) -> tuple[bool, set[str]]:
        """Whether the files prove a loss, and the directories that they prove to be wrong."""
        wrong = {name for name in self.names if self.intact_databases(name) is None}
        if not self.with_manifest:  # a group that has left no file of this cluster is known only to the controllers
            there = {gid_of(one.name) for one in self.table.values() if one.play is self.play}
            sure = len(wrong) * 2 < len(self.names)
            unnamed = {
                name
                for name in wrong
                if not sure or (gid_of(name) not in there and (0 not in there or gid_of(name) == 0))
            }
        else:
            unnamed = set()
        whole: dict[str, DatabaseSource] = {}
        for name in set(self.names) - wrong:
            log, state = self.intact_databases(name)
            replaced = log.stored.incarnation < self.now.peers[name].incarnation
            if log.moment is state.moment and not replaced:
                whole[name] = log
            elif (replaced and self.with_manifest) or log_and_state_mismatch(log.stored, state.stored):
                wrong.add(name)
        for gid in GROUPS:
            group = {name: one.stored for name, one in whole.items() if gid_of(name) == gid}
            wrong |= self.touched & {*lost_entries(group, len(self.peers(gid))), *forgotten_terms(group)}
        wrong |= self.old_groups(whole)
        return bool(wrong), wrong - unnamed

    def old_groups(self, whole: dict[str, DatabaseSource]) -> set[str]:
        """A group is from before a change that the others have finished."""
        complete = [
            gid for gid in GROUPS if all(name in whole and whole[name].stored.votes for name in self.peers(gid))
        ]
        moments = {gid: [whole[name].moment for name in self.peers(gid)] for gid in complete}
        return {
            name
            for gid in complete
            for other in complete
            if 0 in (gid, other) and min(one.done for one in moments[other]) > max(one.begun for one in moments[gid])
            for name in self.peers(gid)
        }


def manifest_of(play: Recording, moment: DiskSnapshot) -> Manifest:
    groups = {}
    for gid in GROUPS:
        incarnations = tuple(one.incarnation for name, one in sorted(moment.peers.items()) if gid_of(name) == gid)
        groups[gid] = GroupSpec(
            tuple(f"127.0.0.1:{20000 + 10 * gid + n}" for n in range(len(incarnations))), incarnations, True
        )
    return Manifest(play.cluster, groups, shards=4, secret=None, token=None)


def log_and_state_mismatch(log: StoredPeer, state: StoredPeer) -> bool:
    """The log does not reach the state, or begins after it. An empty state is filled again."""
    return log.incarnation != state.incarnation or state.applied > max(log.terms) or 0 < state.applied < log.base


def lost_entries(group: dict[str, StoredPeer], size: int) -> Iterator[str]:
    """A peer knows an entry to be committed, and more voters lack it than a majority leaves."""
    for witness in group.values():
        index = max(witness.commit, witness.applied)
        term = witness.terms.get(index)
        lacking = [
            name for name, one in group.items() if one.votes and index >= one.base and one.terms.get(index) != term
        ]
        if term is not None and 2 * len(lacking) >= size:
            yield from lacking


def forgotten_terms(group: dict[str, StoredPeer]) -> Iterator[str]:
    """A log says that a peer has led a term which it has not reached."""
    for witness in group.values():
        for term, peer in witness.led.items():
            yield from (
                name for name, one in group.items() if name.endswith(f"-{peer}") and one.votes and one.term < term
            )
