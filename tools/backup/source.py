"""Shards from an old copy, for a `Mover` (`shardkv.ctrler.moves`): `FrozenGroupStandIn` acts as the source group of a
move, which has already frozen them.

    source = FrozenGroupStandIn(PeerStateShardRows(machine, view, time_ms), floor=counter_base_of_config(num))
    await Mover(change, stored, report, now, level=level).move(Move(shard, source, target))

The keys come from a peer's state (`PeerStateShardRows`), from a backup (`shardkv.tools.backup.spool`), or there are
none (`EmptyShards`). They keep their values, versions and expiry. Sessions are left behind.

**The rule**: the floor must be above every version that the shard has ever given out, even after the copy was made
(`shardkv.wire.shard_copy.restored_summary_with_floor`). The target must be at level 4. A move that was interrupted can
be repeated with the same keys. With other keys the target refuses the copy, and the `Mover` begins it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S
from shardkv.machine import versioned
from shardkv.machine.group_machine import summarize_shard
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.pages import ROW_POSITION_PREFIX, Page, RowColumns, checked_page, read_page, read_shard_page_reply
from shardkv.machine.shards import shard_key_prefix
from shardkv.store.engine import ReadTxn
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.protocol import Freeze, Method, decode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY, ShardSummary, pack_summary, restored_summary_with_floor


class ReadOnlyShardRows(Protocol):
    """A read-only source of the rows of some shards, such as a backup or a peer's old state. The rows never change."""

    def summary(self, shard: int) -> ShardSummary:
        """Return the `ShardSummary` of `shard`. Its `last` is the position of the last row, and `time_ms` is the
        shard's time at this call, which may be 0 if no key expires. Its session fields are to be ignored."""
        ...

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """Return the next rows of `shard` after the position `after`: no more than fit into `max_bytes`, but at least
        one if any is left. A page that is not full need not be the last."""
        ...


def checked_rows(keys: ReadOnlyShardRows, shard: int, shards: int) -> Iterator[RowColumns]:
    """Yield all rows of `shard` (out of `shards` shards) from `keys`, one validated page at a time. Raises
    `CodecError`."""
    after = b""
    while entries := keys.page(shard, after, MAX_PAGE_BYTES).entries:
        rows, _, after = checked_page(entries, after, shard, shards)
        yield rows


class EmptyShards:
    """A `ReadOnlyShardRows` in which every shard is empty."""

    def summary(self, shard: int) -> ShardSummary:
        """Return the summary of an empty shard."""
        return EMPTY_SUMMARY

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """Return an empty page."""
        return Page(b"", b"")


class PeerStateShardRows:
    """A `ReadOnlyShardRows` that reads from a `view` of a peer's state.

    Ask only for shards that the peer serves or has frozen, and keep the view open. `time_ms` returns the current time
    by the clock of the peer's group.
    """

    def __init__(self, machine: VersionedMachine, view: ReadTxn, time_ms: Callable[[], int]) -> None:
        self._machine = machine
        self._view = view
        self._time_ms = time_ms

    def summary(self, shard: int) -> ShardSummary:
        """Return the `ShardSummary` of `shard` in the view, as `ReadOnlyShardRows.summary` describes."""
        record = self._machine.record(self._view, shard)
        key = versioned.last_key(self._view, shard_key_prefix(shard, record))
        time_ms = record.time_ms and max(record.time_ms, self._time_ms() + record.ahead_ms)
        return summarize_shard(self._view, shard, record)._replace(
            last=b"" if key is None else ROW_POSITION_PREFIX + key, time_ms=time_ms
        )

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """Return the next page of the rows of `shard` in the view, without sessions, as `ReadOnlyShardRows.page`
        describes."""
        scope = shard_key_prefix(shard, self._machine.record(self._view, shard))
        return read_page(self._view, scope, after, max_bytes, with_sessions=False)


class FrozenGroupStandIn:
    """A stand-in for a `ShardGroup` that serves `shards` to a `Mover` as if it had frozen them. `sent` is called with
    the size of each page that is read.

    If `floor` is None, the versions continue without a jump, which is only correct if nobody has written to the shards
    since the copy was made.
    """

    gid = 0
    addresses: tuple[str, ...] = ()

    def __init__(
        self, shards: ReadOnlyShardRows, floor: int | None, sent: Callable[[int], None] = lambda size: None
    ) -> None:
        self.wrong_servers: dict[str, str] = {}
        self._shards = shards
        self._floor = floor
        self._sent = sent

    def summary(self, shard: int) -> ShardSummary:
        """Return the summary with which `shard` is installed, including the floor if there is one."""
        summary = self._shards.summary(shard)
        return summary if self._floor is None else restored_summary_with_floor(summary, self._floor)

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """Answer READ_SHARD with a page of the shard, and any other method with an empty list, as a group without
        shards would."""
        await trio.lowlevel.checkpoint()
        if method != Method.READ_SHARD:
            return [int(Code.OK), []]
        shard, _, after, max_bytes = args
        page = self._shards.page(shard, after, max_bytes)
        self._sent(len(page.entries))
        return read_shard_page_reply(self.summary(shard), page, after)

    async def command(
        self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """Answer a FREEZE with the shard's summary. Acknowledge any other command without doing anything."""
        await trio.lowlevel.checkpoint()
        found = decode_command(command)
        return [int(Code.OK), pack_summary(self.summary(found.shard))] if isinstance(found, Freeze) else [int(Code.OK)]
