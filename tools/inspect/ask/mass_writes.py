"""Mass deletes and loads. No entry marks one: it is a client's deletes, or its batches of puts, without a long pause."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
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
LOAD_PAUSE_MS = 3000
"""The same for a load, unless there was an election: applications write batches all the time."""
SINGLE_DELETES = 100
"""So many are a mass delete even without a batch."""
BESIDE_MS = 1000
"""A batch of one key is sent as a single put. So those count if they are this close to the batches."""
LOOKED_AT = 100
"""How many of the last clients that wrote a key are followed up."""

Groups = Mapping[int, Sequence[Path]]
"""The directories of each shard group, the newest log first. A group without any makes the answer uncertain."""


class Batch(NamedTuple):
    """An operation on `keys` keys from `lowest` to `highest` (in hex). `kind` is delete, load or election."""

    time_ms: int
    gid: int
    client: int
    seq: int
    kind: str
    is_bulk: bool
    keys: int
    lowest: str
    highest: str
    has_key: bool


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


def mass_writes_of(groups: Groups, key: bytes, operations: Iterable[Row]) -> list[MassWrite]:
    """Among the operations in a key's history: the mass writes that may have destroyed a value, if any has.
    The time before a repeated delete, or before a refill, has nothing to save."""
    rows = [row for row in operations if row["fate"] != "no"]
    versions = pairwise([None, *((row["outcome"] or {}).get("version_after") for row in rows)])
    harmful = (row for row, (old, new) in zip(rows, versions, strict=True) if old is None or old not in (0, new))
    parts = [*filter(_may_be_part, harmful)] or filter(_may_be_part, rows)
    own = dict.fromkeys((int(row["client"], 16), row["seq"]) for row in parts)
    clients = [*dict.fromkeys(client for client, _ in reversed(own))][:LOOKED_AT]
    found = _find(groups, clients, key)  # each shard counts `seq` by itself, so that alone names no batch
    return [write for write, run in found if any(one.has_key and (one.client, one.seq) in own for one in run)]


def _may_be_part(row: Row) -> bool:
    deletes = (row["outcome"] or {}).get("version_after") == 0
    is_batch = row["command"] == "transact" and not row.get("checks") and (deletes or len(row["steps"]) > 1)
    return bool(row.get("client")) and (is_batch or row["command"] == "delete")


def mass_writes_at(groups: Groups, at_ms: int, keys: KeyRange) -> list[MassWrite]:
    """Those that are partly done at this time, and may concern these keys."""
    near = _read(groups, [], b"", at_ms - PAUSE_MS, at_ms + PAUSE_MS)[0]
    near = [one for one in near if one.is_bulk or one.kind == "delete"]
    earlier, later = ({(one.client, one.kind) for one in near if (one.time_ms > at_ms) == side} for side in (0, 1))
    return [
        one
        for one, _ in _find(groups, [client for client, _ in earlier & later])
        if one.first_ms <= at_ms < one.last_ms and (both := keys.within(bytes.fromhex(one.prefix))).has(both.start)
    ]


def _read(
    groups: Groups, clients: list[int], key: bytes, since_ms: int, until_ms: int | None
) -> tuple[list[Batch], float]:
    """The operations in order of time, a repeated one once, and the time since which none is missing."""
    found: dict[tuple[object, ...], Batch] = {}
    whole_ms = 0.0
    for places in groups.values():
        from_ms = float("inf")
        for place in places:
            with suppress(Unreadable):  # the answer to which this belongs names it
                head, *rest = ask(
                    "batches", place, clients=clients, key=key.hex(), since_ms=since_ms, until_ms=until_ms
                )
                for one in (Batch(*row) for some in rest for row in some["rows"]):
                    found[one[2:]] = min(one, found.get(one[2:], one))
                if (from_ms := min(from_ms, head["from_ms"])) <= since_ms:
                    break
        whole_ms = max(whole_ms, from_ms)
    return sorted(found.values()), whole_ms


def _find(groups: Groups, clients: list[int], key: bytes = b"") -> Iterator[tuple[MassWrite, list[Batch]]]:
    batches, whole_ms = _read(groups if clients else {}, clients, key, 0, None)
    runs: list[list[Batch]] = []
    latest: dict[tuple[int, str, bool], list[Batch]] = {}
    elected_ms = 0
    for one in batches:
        if one.kind == "election":
            elected_ms = one.time_ms
        elif one.is_bulk or one.kind == "delete":
            run = latest.get(series := (one.client, one.kind, one.is_bulk), [])
            is_patient = run and (one.kind == "delete" or elected_ms > run[-1].time_ms)
            if not run or one.time_ms - run[-1].time_ms > (PAUSE_MS if is_patient else LOAD_PAUSE_MS):
                runs.append(run := [])
                latest[series] = run
            run.append(one)
    singles = [one for one in batches if not one.is_bulk and one.kind == "load"]
    for run in runs:
        client, kind = run[0].client, run[0].kind
        low, high = (bisect_left(singles, (ms,)) for ms in (run[0].time_ms - BESIDE_MS, run[-1].time_ms + BESIDE_MS))
        run += (one for one in singles[low:high] if (one.client, one.kind) == (client, kind))
        keys, first_ms = sum(one.keys for one in run), min(run).time_ms
        if keys >= (2 if run[0].is_bulk else SINGLE_DELETES):
            ends = [bytes.fromhex(end) for one in run for end in (one.lowest, one.highest)]
            prefix = commonprefix(ends) or b""  # noqa: RUF071  # keys are no paths
            gids, whole = sorted({one.gid for one in run}), whole_ms <= first_ms - PAUSE_MS
            yield MassWrite(kind, f"{client:016x}", keys, prefix.hex(), gids, first_ms, max(run).time_ms, whole), run
