"""How a peer shows a shard to a backup: as of one moment, page by page, while clients go on writing.

`BACKUP_OPEN` confirms that this peer leads and serves the shard, waits until state/ has all of its changes, and begins
a read transaction: the *view*. `BACKUP_PAGE` reads from it. The view stays right if the shard moves away or another
peer becomes the leader. docs/internals/protocol.md has the arguments.

**The rule**: a view has every write that was acknowledged before it was asked for. LMDB cannot reuse pages while a view
is open, so state/ grows. Therefore a view ends if nobody reads it, if it is old, and if the disk is short of space.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import trio

from shardkv.machine import versioned
from shardkv.machine.kv_machine import wrong_group_reply
from shardkv.machine.pages import ROW_POSITION_PREFIX, read_page
from shardkv.machine.shards import ShardRecord, State, shard_key_prefix
from shardkv.peer.calls import Call
from shardkv.peer.server import GroupServer
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import NotLeader
from shardkv.raftlog.node import Node
from shardkv.raftlog.storage import read_applied
from shardkv.store.engine import ReadTxn
from shardkv.wire.codes import Code, bad_request_reply, error
from shardkv.wire.protocol import Method

VIEW_IDLE_TIMEOUT_S = 15.0
"""A view ends after this time without a request."""
MAX_VIEW_AGE_S = 7200.0
"""The longest lifetime of a view. A throttled backup may spend half of it pausing."""
FLUSH_WAIT_TIMEOUT_S = 8.0
"""How long a request waits for the flush of state/. After that, its caller is told to ask again."""
VIEW_EXPIRY_POLL_S = 1.0
MAX_OPEN_VIEWS = 16


def rows_page(view: ReadTxn, scope: bytes, after: bytes, max_bytes: int) -> list[Any]:
    """Return [entries, last position, more]: the rows of a scope after a position, as a move sends them. No
    sessions."""
    entries, last = read_page(view, scope, after, max_bytes, with_sessions=False)
    return [
        entries,
        last or after,
        bool(entries) and last != ROW_POSITION_PREFIX + (versioned.last_key(view, scope) or b""),
    ]


@dataclass(slots=True)
class _ShardView:
    """An open view of a shard. `index` is the last entry that `txn` has. All peers have the same rows there."""

    shard: int
    record: ShardRecord
    index: int
    txn: ReadTxn
    used_at: float
    scope: trio.CancelScope


class ShardViews:
    """The views of one peer."""

    def __init__(self, node: Node, server: GroupServer) -> None:
        self._node = node
        self._machine = server.machine
        self._not_leader = server.not_leader
        self._page_reply = server.page_reply
        self._views: dict[bytes, _ShardView] = {}

    def on_request(self, call: Call, tasks: trio.Nursery) -> None:
        """Answer BACKUP_OPEN or BACKUP_PAGE, now or later."""
        if call.method == Method.BACKUP_PAGE:
            self._serve_page(call, *call.args)
            return
        shard, ticket = call.args
        try:
            call.start(tasks, self._open, call, self._machine.checked_shard(self._node.view, shard), ticket)
        except CodecError as problem:
            call.reply(bad_request_reply(problem))

    async def _open(self, call: Call, shard: int, ticket: bytes) -> None:
        refusal: list[Any] | None = error(Code.LATER)
        with trio.move_on_after(FLUSH_WAIT_TIMEOUT_S):
            refusal = await self._wait_for_flush(shard)
        if refusal is not None:
            call.reply(refusal)
        elif (view := self._views.get(ticket)) is not None:  # the request came twice
            call.reply(
                self._open_reply(view) if view.shard == shard else error(Code.BAD_REQUEST, "the ticket is in use")
            )
        elif len(self._views) >= MAX_OPEN_VIEWS:
            call.reply(error(Code.LATER))
        else:
            await self._hold_view(call, shard, ticket)

    async def _wait_for_flush(self, shard: int) -> list[Any] | None:
        """Wait until state/ has all writes that were acknowledged so far. Returns None then, or the error reply if no
        view can be opened."""
        send, receive = trio.open_memory_channel[Any](1)
        self._node.when_readable(lambda view: self._machine.record(view, shard), send.send_nowait)
        found = await receive.receive()
        if not isinstance(found, ShardRecord):
            return self._not_leader(found.leader if isinstance(found, NotLeader) else None)
        if found.state is not State.SERVING:
            return wrong_group_reply(found)
        if self._node.no_space:
            return error(Code.NO_SPACE)
        with self._node.rsm.live.read() as txn:
            if self._machine.record(txn, shard) == found:  # with many shards, a flush for each would take long
                return None
        await self._node.maintenance.wait_until_flushed()
        return None if self._node.is_leader() else self._not_leader(self._node.leader())

    async def _hold_view(self, call: Call, shard: int, ticket: bytes) -> None:
        with self._node.rsm.live.read() as txn, trio.move_on_after(MAX_VIEW_AGE_S) as scope:
            record = self._machine.record(txn, shard)
            if record.state is not State.SERVING:
                call.reply(wrong_group_reply(record))
                return
            view = _ShardView(shard, record, read_applied(txn)[0].index, txn, trio.current_time(), scope)
            self._views[ticket] = view
            try:
                call.reply(self._open_reply(view))
                while trio.current_time() < view.used_at + VIEW_IDLE_TIMEOUT_S and not self._node.no_space:
                    await trio.sleep(VIEW_EXPIRY_POLL_S)
            finally:
                del self._views[ticket]

    def _open_reply(self, view: _ShardView) -> list[Any]:
        record = view.record
        time_ms = max(record.time_ms, self._node.time_ms() + record.ahead_ms)
        return [int(Code.OK), view.index, record.rows, record.size, record.digest, record.changes, time_ms]

    def _serve_page(self, call: Call, ticket: bytes, index: int, after: bytes | None, max_bytes: int) -> None:
        def read(_: ReadTxn) -> list[Any]:
            view = self._views.get(ticket)
            if view is None or view.index != index:
                return error(Code.GONE)
            if after is None:
                view.scope.cancel()
                return [int(Code.OK), b"", b"", False]
            view.used_at = trio.current_time()
            return [int(Code.OK), *rows_page(view.txn, shard_key_prefix(view.shard, view.record), after, max_bytes)]

        def answer(found: Any) -> None:
            call.reply(self._page_reply(found) if type(found) is list else error(Code.GONE))

        call.read(self._node, read, answer, anywhere=True, caller=call.request)  # it takes turns with scans
