"""The reads and writes behind the operations of a `Client`. Each is retried until it has an outcome or its deadline
passes.

The caller makes the first attempt itself (`first_attempt`). The rest runs in the client's loop, on Trio. For callers on
asyncio or in a plain thread, that loop is in a background thread (`background`).

**The rule**: the deadline of a call counts from when it `began` in its caller. So time spent waiting for the loop
counts against it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import (
    Any,
)

import trio

from shardkv.client.background import ClientLoopRunner
from shardkv.client.first_attempt import ReadRequest, WriteRequest
from shardkv.client.group_caller import StartedAttempt, error_after_lost_reply
from shardkv.client.in_flight import MAX_BYTES_IN_FLIGHT, InFlightByteLimiter, call_each_concurrently
from shardkv.client.router import (
    GroupFinder,
    Router,
)
from shardkv.client.runtime import Runtime
from shardkv.client.scan import decode_scan_page, scan_request_args
from shardkv.client.session import ClientSession, ShardSession, Write, decode_get_reply, encoded, result_of
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.wire.arguments import checked_deadline_s
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Check, Delete, KeyCommand, Method, Put, Transact
from shardkv.wire.replies import (
    Page,
    Reply,
    TxnOutcome,
    Versioned,
    outcome_of,
    version_number_of,
)

CLOSE_CLEANUP_TIMEOUT_S = 1.0
"""How long a closing client waits for each cleanup step: the release of its locks, and of its cached replies."""

_USE_CLIENT_DEADLINE: Any = object()
_NO_DEADLINE_SCOPE = nullcontext()
"""The context manager that all calls without a deadline share. Any number of such writes may be waiting, and the
garbage collector would repeatedly visit each object that they keep, such as a cancel scope or a closure."""


class ClientCore:
    """The reads and writes below the public methods of a `Client`."""

    deadline_s: float | None

    def __init__(self, router: Router, *, sessions: bool, resend: bool) -> None:
        self._router = router
        self._runtime = Runtime()
        self._in_flight: defaultdict[int, InFlightByteLimiter] = defaultdict(
            lambda: InFlightByteLimiter(MAX_BYTES_IN_FLIGHT)
        )
        self._session = ClientSession(router.rng) if sessions else None
        self._resend = resend
        self._is_urgent = False

    def _deadline(self, given: Any) -> float | None:
        limit = self.deadline_s if given is _USE_CLIENT_DEADLINE else given
        return limit if type(limit) is float else checked_deadline_s(limit)

    def _sessions_with_values(self) -> list[tuple[ShardSession, bytes]]:
        return [] if self._session is None else self._session.sessions_with_retained_replies()

    # --- where the caller is -----------------------------------------------------------------------------------------

    def _write_runner(self, deadline_s: Any, keys: Collection[bytes], *, is_bulk: bool = False) -> ClientLoopRunner:
        """Return the `ClientLoopRunner` for work that writes. See `WriteOrder.run`."""
        order = self._runtime.order
        return self._runtime.run if order is None else partial(order.run, self._deadline(deadline_s), keys, is_bulk)

    def _run_read(self, method: Method, args: list[Any], of: bytes | int, deadline_s: Any) -> Awaitable[Reply]:
        """Do a `_read` from the caller's thread."""
        if (first := self._runtime.first) is not None:
            return first.run_one(ReadRequest(first, method, args, of, self._deadline(deadline_s)))
        return self._runtime.run(partial(self._read, method, args, of, deadline_s, began=self._runtime.now()))

    async def _run_write(self, command: Put | Delete, deadline_s: Any) -> int:
        """Do a `_write` from the caller's thread."""
        if (direct := self._runtime.direct) and (reply := direct(command, self._deadline(deadline_s))):
            return result_of(reply, version_number_of)
        if (first := self._runtime.first) is not None:
            limit = self._deadline(deadline_s)
            return await first.run_one(WriteRequest(first, command, encoded(command), version_number_of, limit))
        return await self._write_runner(deadline_s, [command.key])(
            partial(self._write, command, deadline_s, self._runtime.now())
        )

    async def _run_transact(self, command: Transact, deadline_s: Any) -> TxnOutcome:
        """Do a `_transact` from the caller's thread."""
        if (direct := self._runtime.direct) and (reply := direct(command, self._deadline(deadline_s))):
            return result_of(reply, partial(outcome_of, command))
        if (first := self._runtime.first) is not None and (data := _encode_if_fits(command)):
            limit = self._deadline(deadline_s)
            return await first.run_one(WriteRequest(first, command, data, partial(outcome_of, command), limit))
        return await self._write_runner(deadline_s, command.keys)(
            partial(self._transact, command, deadline_s, self._runtime.now())
        )

    # --- in the client's loop ----------------------------------------------------------------------------------------

    async def _get(self, raw: bytes, deadline_s: float | None) -> Versioned | None:
        return decode_get_reply(await self._read(Method.GET, [raw], raw, deadline_s))

    async def _read(
        self,
        method: Method,
        args: list[Any],
        of: bytes | int,
        deadline_s: Any = _USE_CLIENT_DEADLINE,
        *,
        ask_again_s: float | None = None,
        began: float | None = None,
        begun: StartedAttempt | None = None,
    ) -> Reply:
        """Send a read to the group that serves `of`, which is a key or a shard number, and return the reply.

        For a request that may block indefinitely, `ask_again_s` is the time after which it is sent again.
        """
        limit = self._deadline(deadline_s)
        finder = GroupFinder(self._router, of)
        if method is Method.SCAN and limit is not None:
            began = trio.current_time() if began is None else began
            until: AbstractContextManager[object] = self._in_flight[self._router.owner(of)].page_deadline_scope(
                began, limit
            )
        else:
            until = _deadline_scope(limit, began)
        with until:
            await finder.start()
            return await finder.read(method, args, ask_again_s, urgent=self._is_urgent, begun=begun)
        raise finder.timeout(limit)

    def _write(
        self, command: KeyCommand, deadline_s: Any = _USE_CLIENT_DEADLINE, began: float | None = None
    ) -> Awaitable[int]:
        """Run a single-key write in the client's loop, and return the version in its reply."""
        assert not isinstance(command, Transact), "that is for `_transact`"
        return self._send(command, encoded(command), version_number_of, self._deadline(deadline_s), began)

    async def _transact(
        self, command: Transact, deadline_s: Any = _USE_CLIENT_DEADLINE, began: float | None = None
    ) -> TxnOutcome:
        """Run a transaction in the client's loop. If the values in its checks make it too long, use `compare`
        instead."""
        limit = self._deadline(deadline_s)
        try:
            data = encoded(command)
        except Refused:
            from shardkv.client.compare import compared_keys, write_compared  # commands start faster without it

            if not compared_keys(command):
                raise
            return await write_compared(command, self._get, self._transact, limit, began)
        return await self._send(command, data, partial(outcome_of, command), limit, began)

    async def _send[T](
        self,
        command: KeyCommand,
        data: bytes,
        decode: Callable[[Reply], T],
        limit: float | None,
        began: float | None = None,
        write: Write | None = None,
        begun: StartedAttempt | None = None,
        session: ShardSession | None = None,
    ) -> T:
        """Send one write until it has an outcome, and return its OK reply as decoded by `decode`.

        The deadline `limit` covers everything: finding the group, waiting for a free slot in the session, and all
        attempts. The caller passes `write` if it has created it already, and `begun` if it has sent the first attempt.
        Without `write`, it may choose the `session`.
        """
        finder = GroupFinder(self._router, command.key)
        answered = False
        try:
            with _deadline_scope(limit, began) as scope:
                shard = await finder.start()
                # If the wait for the loop has used up the deadline, end here: a write that is not sent raises
                # `Unavailable`, not `Maybe`. A `begun` one is sent already. Without a deadline there is no `scope`. A
                # deadline of 0 skips this too: its write is cancelled only in the attempt, and so raises `Maybe`.
                if limit and begun is None and scope.cancel_called:
                    await trio.lowlevel.checkpoint()
                if write is None:
                    # None with `sessions=False`: the write then has no number, and needs no place.
                    if self._session is not None:
                        session = session or self._session.of(shard)
                        while not await session.enter(finder, urgent=self._is_urgent):
                            # Its window is blocked by a write whose caller may be paused, and nobody waits for those.
                            session = self._session.spare_session(shard)
                    write = Write(command, data, session, self._resend)
                    write.begin()
                write.may_stall = False  # the loop has it now, so other writes may wait for it
                while True:
                    group = await finder.group() if begun is None else begun.group
                    # A crowded group has so many attempts in progress that more would only time out. Urgent writes,
                    # such as a lock's renewal, skip the line. A `begun` one is sent already.
                    if group.is_crowded and not self._is_urgent and begun is None:
                        # A write with a place in a session has its own line, since a lock may wait for that place.
                        await group.wait_turn(in_session=write.session is not None)
                    reply = await write.attempt(group, begun)
                    begun = None
                    # No leader has answered, or the shard has moved: the finder prepares the next attempt. If that
                    # could apply the write twice, `attempt` has raised `Maybe` instead.
                    if reply is None:
                        await finder.pause_after_silence(group)
                    elif reply.code is Code.WRONG_GROUP:
                        await finder.on_wrong_group(group, reply)
                    else:
                        finder.record_served(group)
                        answered = True
                        return write.finish(reply, decode)
            # Only the deadline leads here.
            uncertain = write is not None and write.uncertain
            raise finder.timeout(limit, Maybe if uncertain else Unavailable)
        except Refused as refused:
            # A refusal says nothing about earlier attempts. If the group has answered, `finish` has considered them.
            if write is not None and write.uncertain and not answered:
                raise error_after_lost_reply(refused) from refused
            raise
        finally:
            if write is not None:
                write.end()

    async def _release_cached_replies(self) -> None:
        """Make the shards drop the values in the replies that they have cached for this client, before it closes.

        This sends an empty transaction, because any write acknowledges the replies before it. If a group does not
        answer soon, the values stay until the session is evicted.
        """

        def release(kept: tuple[ShardSession, bytes]) -> Awaitable[TxnOutcome]:
            session, key = kept
            nothing = Transact((Check(key),), ())
            return self._send(nothing, encoded(nothing), partial(outcome_of, nothing), None, session=session)

        with trio.move_on_after(CLOSE_CLEANUP_TIMEOUT_S):
            await call_each_concurrently(self._sessions_with_values(), release)

    async def _shards(self, deadline_s: Any = _USE_CLIENT_DEADLINE) -> int:
        """Return the number of shards. Raises `Unavailable` if the controllers do not reply before the deadline."""
        limit = self._deadline(deadline_s)
        with trio.move_on_after(float("inf") if limit is None else limit):
            return len((await self._router.config()).shards)
        raise GroupFinder(self._router, 0).timeout(limit)

    async def _page(
        self, shard: int, start: bytes, stop: bytes | None, limit: int, deadline_s: Any = _USE_CLIENT_DEADLINE
    ) -> Page:
        """Read one page of one shard."""
        in_flight = self._in_flight[self._router.owner(shard)]
        seconds = self._deadline(deadline_s)

        async def read() -> Page:
            began = trio.current_time()
            reply = await self._read(
                Method.SCAN, scan_request_args(shard, start, stop, limit, in_flight), shard, seconds
            )
            return decode_scan_page(reply, in_flight, trio.current_time() - began)

        return await in_flight.use(None, read, seconds)


def _encode_if_fits(command: Transact) -> bytes | None:
    try:
        return encoded(command)
    except Refused:  # `_transact` may find another way
        return None


def _deadline_scope(limit: float | None, began: float | None) -> AbstractContextManager[Any]:
    """Return a context manager that ends a block at the deadline of its call."""
    if limit is None:
        return _NO_DEADLINE_SCOPE
    return trio.move_on_after(limit) if began is None else trio.move_on_at(began + limit)
