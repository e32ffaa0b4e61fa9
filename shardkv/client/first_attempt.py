"""The first attempt of a call, made where the caller is: in its own task or thread, without a timer of its own.

Nearly every call finds an open connection to the leader, and is answered in time. `FirstAttempts` does only this case, with
a driver (`drivers`). In any other case it gives the call to the client's loop, together with the attempt that has begun. So
there is one place that follows leaders and shards and sends a request again: `router`, `group_caller` and `session`.

**The rule**: the caller may be in another thread than the loop. It reads what the loop knows, and changes only estimates and
its own place in a session.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, TypeVar

from shardkv.client.background import Runner
from shardkv.client.drivers import Call, Driver
from shardkv.client.group_caller import Begun, GroupCaller
from shardkv.client.router import Router
from shardkv.client.session import WINDOW, ClientSession, ShardSession, Write
from shardkv.errors import Maybe
from shardkv.protocol import Code, KeyCommand, Method
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.frames import LOWEST_FRAME_BYTES
from shardkv.replies import OK_FIELDS, Reply, decode_reply, ok_fields

T = TypeVar("T")

COMMAND_BYTES = LOWEST_FRAME_BYTES - 128
"""A longer write goes to the loop, which knows the server's limit, and limits the bytes on their way."""
_FINAL = frozenset((Code.OK, Code.NO_KEY, Code.VERSION))
"""The replies that only the leader of the right group gives, and that end a call."""
_WRITE = int(Method.WRITE)


class Retrier(Protocol):
    """What `FirstAttempts` uses of a `Client`."""

    _run: Runner
    _router: Router
    _session: ClientSession | None
    _resend: bool

    async def _read(
        self, method: Method, args: list[Any], of: bytes | int, deadline_s: Any, *, begun: Begun | None = None
    ) -> Reply: ...

    async def _send(
        self,
        command: KeyCommand,
        data: bytes,
        decode: Callable[[Reply], T],
        limit: float | None,
        write: Write | None = None,
        begun: Begun | None = None,
    ) -> T: ...


class FirstAttempts:
    """Makes the calls of one client. `limit` is their deadline, in seconds."""

    def __init__(self, client: Retrier, driver: Driver) -> None:
        self._client = client
        self._router = client._router
        self._driver = driver

    async def read(self, method: Method, args: list[Any], of: bytes | int, limit: float | None) -> Reply:
        """As `Client._read`."""
        client, (_, group) = self._client, self._router.known(of)
        if group is None or (call := self._call(group, server := group.likely_leader, limit)) is None:
            return await client._run(partial(client._read, method, args, of, limit))
        wait_s = group.wait_s(method, limit)
        try:
            await call.make(int(method), args, wait_s, False)
            if (reply := _final(call, OK_FIELDS[method])) is not None:
                group.replied(server, method, min(self._driver.now() - call.began, wait_s))
                return reply
            begun = self._begun(group, server, call, wait_s)
            return await self._in_loop(partial(client._read, method, args, of, limit, begun=begun))
        except BaseException:  # tidy: it is raised again
            self._give_up(group, server, call, wait_s)
            raise

    def write(
        self, command: KeyCommand, data: bytes, decode: Callable[[Reply], T], limit: float | None
    ) -> Awaitable[T]:
        """As `Client._send`."""
        client, (shard, group) = self._client, self._router.known(command.key)
        if group is not None and len(data) <= COMMAND_BYTES:
            session = None if client._session is None else client._session.of(shard)
            if session is None or session.is_free(self._driver.now()):
                server = group.likely_leader
                if (call := self._call(group, server, limit)) is not None:
                    return self._write(
                        Write(command, data, session, client._resend), decode, limit, group, server, call
                    )
        return client._run(partial(client._send, command, data, decode, limit))

    async def _write(
        self,
        write: Write,
        decode: Callable[[Reply], T],
        limit: float | None,
        group: GroupCaller,
        server: str,
        call: Call,
    ) -> T:
        client, wait_s = self._client, group.wait_s(_WRITE, limit)
        try:
            write.begin()
            if write.header.seq - write.header.acked_below >= WINDOW:  # other threads were faster
                self._leave(write)
                return await client._run(partial(client._send, write.command, write.data, decode, limit))
            await call.make(_WRITE, [*write.header, write.data], wait_s, True)
            if (reply := _final(call, ok_fields(write.command))) is None:
                begun = self._begun(group, server, call, wait_s)
                return await self._in_loop(
                    partial(client._send, write.command, write.data, decode, limit, write, begun)
                )
            now = self._driver.now()
            group.replied(server, _WRITE, min(now - call.began, wait_s))
            write.note(reply, now)
            self._leave(write)
        except BaseException:  # tidy: it is raised again. Ctrl-C could come at the start of a `finally`.
            self._leave(write)
            self._give_up(group, server, call, wait_s)
            raise
        return write.finish(reply, decode)

    def _call(self, group: GroupCaller, server: str, limit: float | None) -> Call | None:
        if group.is_crowded or not (limit is None or limit > 0):
            return None
        return self._driver.call(server, group.gid)

    def _begun(self, group: GroupCaller, server: str, call: Call, wait_s: float) -> Begun:
        """If the caller's loop was blocked for longer than `wait_s`, that time does not count: nobody could try again."""
        began, call.began = max(call.began, self._driver.now() - wait_s), 0.0
        return Begun(group, server, began, call.resume)

    async def _in_loop(self, work: Callable[[], Awaitable[T]]) -> T:
        has_started = False

        def start() -> Awaitable[T]:
            nonlocal has_started
            has_started = True
            return work()

        try:
            return await self._client._run(start)
        except RuntimeError as closed:
            if has_started:
                raise
            raise Maybe("the client was closed during the call") from closed

    def _give_up(self, group: GroupCaller, server: str, call: Call, wait_s: float) -> None:
        call.drop()
        if call.began and not call.answered:
            group.gave_up(server, min(self._driver.now() - call.began, wait_s))

    def _leave(self, write: Write) -> None:
        session: ShardSession | None = write.session
        if session is not None and session.leave(write):
            self._driver.soon(session.let_in)


def _final(call: Call, fields: int) -> Reply | None:
    """The reply, if it ends the call."""
    if not call.answered:
        return None
    try:
        reply = decode_reply(call.body, fields)
    except CodecError:  # the loop finds that, too
        return None
    return reply if reply.code in _FINAL else None
