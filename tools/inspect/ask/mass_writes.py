"""Mass deletes and loads. No entry marks one: it is a client's deletes, or its batches of puts, without a long pause."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from os.path import commonprefix
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.inspect.ask.reader import Unreadable, ask
from shardkv.tools.inspect.moments import KeyRange, iso
from shardkv.tools.inspect.words import Row, named

PAUSE_MS = 10_000
"""A longer pause ends a mass write. It is a client's default deadline."""
SINGLE_DELETES = 100
"""So many are a mass delete even without a batch."""
BESIDE_MS = 1000
"""A batch of one key is sent as a single put. So those count if they are this close to the batches."""
LOOKED_AT = 20
"""How many of a key's last deletes and batches are followed up."""
NAMED = 3
"""How many mass writes a history names."""

Groups = Mapping[int, Sequence[Path]]
"""The directories of each shard group, the newest log first. A group without any makes the answer uncertain."""


class Batch(NamedTuple):
    """An operation on `keys` keys from `lowest` to `highest` (in hex). `kind` is delete or load."""

    time_ms: int
    gid: int
    client: int
    seq: int
    kind: str
    is_bulk: bool
    keys: int
    lowest: str
    highest: str


@dataclass(frozen=True)
class MassWrite:
    """`client` and the keys' common `prefix` are in hex. `whole`: the disks show that it has not begun earlier."""

    kind: str
    client: str
    keys: int
    prefix: str
    groups: list[int]
    first_ms: int
    last_ms: int
    whole: bool

    @property
    def before(self) -> str:
        """The last time before it, for --at."""
        return iso(self.first_ms - 1)

    @property
    def text(self) -> str:
        """In words."""
        return (
            f"a mass {self.kind} of {self.keys:,} keys in {named('group', self.groups)} by client {self.client}, "
            f"from {iso(self.first_ms)} to {iso(self.last_ms)}"
        ) + " (it may have begun earlier: not all entries before it are at hand)" * (not self.whole)


def mass_writes_of(groups: Groups, operations: Iterable[Row]) -> list[MassWrite]:
    """Among the operations in a key's history: the last mass writes that may have destroyed a value, if any has.
    The time before a repeated delete, or before a refill, has nothing to save."""
    rows = [row for row in operations if row["fate"] != "no"]
    versions = pairwise([None, *((row["outcome"] or {}).get("version_after") for row in rows)])
    harmful = (row for row, (old, new) in zip(rows, versions, strict=True) if old is None or old not in (0, new))
    parts = [*filter(_may_be_part, harmful)] or filter(_may_be_part, rows)
    own = [(row["client"], row["time_ms"]) for row in parts][-LOOKED_AT:]
    return [
        one
        for one in _find(groups, {client for client, _ in own})
        if any(client == one.client and one.first_ms <= time_ms <= one.last_ms for client, time_ms in own)
    ][-NAMED:]


def _may_be_part(row: Row) -> bool:
    deletes = (row["outcome"] or {}).get("version_after") == 0
    is_batch = row["command"] == "transact" and not row.get("checks") and (deletes or len(row["steps"]) > 1)
    return bool(row.get("client")) and (is_batch or row["command"] == "delete")


def mass_writes_at(groups: Groups, at_ms: int, keys: KeyRange) -> list[MassWrite]:
    """Those that are partly done at this time, and may concern these keys."""
    near = _read(groups, (), at_ms - PAUSE_MS, at_ms + PAUSE_MS)[0]
    near = [one for one in near if one.is_bulk or one.kind == "delete"]
    earlier, later = ({(one.client, one.kind) for one in near if (one.time_ms > at_ms) == side} for side in (0, 1))
    clients = {f"{client:016x}" for client, _ in earlier & later}
    return [
        one
        for one in _find(groups, clients)
        if one.first_ms <= at_ms < one.last_ms and (both := keys.within(bytes.fromhex(one.prefix))).has(both.start)
    ]


def _read(groups: Groups, clients: Collection[str], since_ms: int, until_ms: int | None) -> tuple[list[Batch], float]:
    """The operations in order of time, a repeated one once, and the time since which none is missing."""
    found: dict[tuple[object, ...], Batch] = {}
    whole_ms, numbers = 0.0, [int(client, 16) for client in clients]
    for places in groups.values():
        from_ms = float("inf")
        for place in places:
            with suppress(Unreadable):  # the answer to which this belongs names it
                head, *rest = ask("batches", place, clients=numbers, since_ms=since_ms, until_ms=until_ms)
                for one in (Batch(*row) for some in rest for row in some["rows"]):
                    found[one[2:]] = min(one, found.get(one[2:], one))
                if (from_ms := min(from_ms, head["from_ms"])) <= since_ms:
                    break
        whole_ms = max(whole_ms, from_ms)
    return sorted(found.values()), whole_ms


def _find(groups: Groups, clients: Collection[str]) -> Iterator[MassWrite]:
    batches, whole_ms = _read(groups if clients else {}, clients, 0, None)
    runs: list[list[Batch]] = []
    latest: dict[tuple[int, str], list[Batch]] = {}
    for one in batches:
        if one.is_bulk or one.kind == "delete":
            if (run := latest.get((one.client, one.kind))) is None or one.time_ms - run[-1].time_ms > PAUSE_MS:
                runs.append(run := [])
                latest[one.client, one.kind] = run
            run.append(one)
    singles = [one for one in batches if not one.is_bulk and one.kind == "load"]
    for run in runs:
        client, kind = run[0].client, run[0].kind
        low, high = (bisect_left(singles, (ms,)) for ms in (run[0].time_ms - BESIDE_MS, run[-1].time_ms + BESIDE_MS))
        run += (one for one in singles[low:high] if (one.client, one.kind) == (client, kind))
        keys, first_ms = sum(one.keys for one in run), min(run).time_ms
        if keys >= (2 if any(one.is_bulk for one in run) else SINGLE_DELETES):
            ends = [bytes.fromhex(key) for one in run for key in (one.lowest, one.highest)]
            prefix = commonprefix(ends) or b""  # noqa: RUF071  # keys are no paths
            gids, whole = sorted({one.gid for one in run}), whole_ms <= first_ms - PAUSE_MS
            yield MassWrite(kind, f"{client:016x}", keys, prefix.hex(), gids, first_ms, max(run).time_ms, whole)
