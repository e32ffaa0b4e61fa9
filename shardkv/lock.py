"""Locks: at most one client at a time holds a lock, and only for as long as it renews it.

A lock is a key that expires. Its value is a random number of the holder, and its version is the *token*. Versions never
come back, so each holder has a greater token than all before.

**The guarantees**:

* The holder counts the time on its own monotonic clock, from before it asked. So it knows that the lock is lost before
  another client can get it, as long as this process runs.
* If this process is paused, it may go on for a moment when it has lost the lock. The servers then refuse what it writes
  with `put(..., lock=lock)` or `txn(..., when=[lock.held])`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import trio

from shardkv import txn
from shardkv.arguments import key_bytes, ttl_ms
from shardkv.errors import KvError, LockLost, Maybe, Unavailable
from shardkv.protocol import Check

if TYPE_CHECKING:
    from shardkv.client import Client


RETRY_S = 0.1
"""How long to wait if the servers cannot take the request, for example because their disks are full."""

SURE = 0.8
"""The holder counts on this part of a lock's time. The group's time may run 10 % faster than the holder's clock
(`shardkv.raftlog.group_clock`), and no clock is exact."""


class Lock:
    """A lock by name. Use it as `async with kv.lock("nightly", ttl=30) as lock`. It is released at the end of the block.

    If the lock is lost, the block is cancelled and raises `LockLost`.
    """

    def __init__(self, client: Client, name: str | bytes, ttl: float, deadline_s: float | None) -> None:
        self._key = key_bytes(name)
        self.token = 0
        """A number that is greater than that of every earlier holder; 0 if this client does not hold the lock."""
        self._ttl = (ttl_ms(ttl) or 0) / 1000
        self._run = client._run
        self._client = client.here()
        self._deadline_s = deadline_s
        self._value = b""
        """What this holder has written into the key. Each time another one."""
        self._until = self._until_real = 0.0
        """The lock is certainly held until then, on the clock of the client's loop, and on the machine's."""
        self._is_used = False
        """`acquire` has returned to the caller."""
        self._on_lost: Callable[[], None] = lambda: None
        self._renewal = trio.CancelScope()

    @property
    def held(self) -> Check:
        """The check for `txn(when=[lock.held])`: this client still holds the lock. Raises `LockLost` if it knows that it does
        not."""
        if self.lost:
            raise LockLost(f"the lock {self._key!r:.60} is not held")
        return Check(self._key, self.token)

    @property
    def lost(self) -> bool:
        """Whether this client no longer holds the lock, or never did."""
        if trio.lowlevel.in_trio_run():
            return not self.token or trio.current_time() >= self._until
        return not self.token or _machine_s() >= self._until_real

    async def acquire(self) -> None:
        """Wait for the lock. Raises `Unavailable` at the deadline."""
        await self._run(self._acquire)
        self._is_used = True

    async def release(self) -> None:
        """Give the lock back. If the servers cannot be reached, it expires by itself. If the caller is cancelled, this is
        done all the same."""
        await self._run(self._release)

    # --- in the client's loop ----------------------------------------------------------------------------------------

    async def _acquire(self) -> None:
        self.token, self._is_used = 0, False
        self._value = self._client._router.rng.randbytes(16)
        try:
            with trio.move_on_after(float("inf") if self._deadline_s is None else self._deadline_s):
                while not await self._try():
                    pass
                self._renewal = trio.CancelScope()
                self._client._router.rpc.start_soon(self._renew)
                return
            raise Unavailable(f"somebody else holds the lock {self._key!r:.60}")
        finally:
            if not self.token:  # the last attempt may still succeed
                self._client._router.rpc.start_soon(partial(self._give_back, self._value))

    async def _try(self) -> bool:
        """Take the lock, or wait until it is free."""
        asked = trio.current_time()
        while True:
            try:
                done = await self._client.txn(
                    txn.put(self._key, self._value, ttl=self._ttl),
                    when=[txn.check(self._key, version=0)],
                    otherwise=[txn.get(self._key)],
                )
            except Maybe:
                continue  # `asked` stays: if this attempt did it, the time began then
            except Unavailable:
                await trio.sleep(RETRY_S)
                continue
            found = done.results[0]
            if done:
                self._hold(found, asked)
            elif found is not None and found.value == self._value:
                self._hold(found.version, asked)
            else:
                await self._freed()
            return bool(self.token)

    def _hold(self, token: int, asked: float) -> None:
        """The servers have given the lock, or prolonged it, after this client had asked at this time."""
        self.token, self._until = token, asked + SURE * self._ttl
        self._until_real = _machine_s() + self._until - trio.current_time()

    async def _freed(self) -> None:
        """Wait until the key is missing."""
        async for change in self._client.watch(self._key):
            if change.value is None:
                return

    async def _renew(self) -> None:
        """Renew the lock three times in its time, until it is released or lost."""
        with self._renewal:
            while True:
                await trio.sleep_until(self._until - SURE * self._ttl * 2 / 3)
                if not self._is_used:  # the caller was cancelled while it got the lock
                    break
                asked = trio.current_time()
                with trio.move_on_at(self._until):
                    try:
                        held = Check(self._key, self.token)
                        done = await self._client.txn(txn.expire(self._key, self._ttl), when=[held], deadline_s=None)
                    except KvError:
                        await trio.sleep(self._ttl / 20)
                        continue
                    if done:
                        self._hold(self.token, asked)
                        continue
                break
            self.token = 0
            self._on_lost()
            await self._give_back(self._value)

    async def _release(self) -> None:
        self._renewal.cancel()
        if self.token:
            self.token = 0
            given = trio.Event()
            self._client._router.rpc.start_soon(partial(self._give_back, self._value, given))
            await given.wait()

    async def _give_back(self, value: bytes, given: trio.Event | None = None) -> None:
        """Delete the key if it still has this holder's value. The task belongs to the client, so it also runs if the caller
        is cancelled."""
        with suppress(KvError):
            await self._client.txn(
                txn.delete(self._key), when=[txn.check(self._key, value=value)], deadline_s=self._ttl
            )
        if given is not None:
            given.set()

    # --- `async with`, on Trio and on asyncio -------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._block: _TrioBlock | _AsyncioBlock = _TrioBlock() if trio.lowlevel.in_trio_run() else _AsyncioBlock()
        self._on_lost = self._block.cancel
        self._block.begin()
        if self.lost:
            self._block.cancel()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        lost, self._on_lost = self.lost, lambda: None
        cancelled = await self._block.end(kind, error, trace)
        if not lost:
            await self.release()
        elif kind is None or cancelled:
            raise LockLost(f"the lock {self._key!r:.60} was lost")
        return False


def _machine_s() -> float:
    """A clock that all threads share. It also counts while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class _TrioBlock:
    """A block that can be cancelled, in a task of Trio. `cancel` may come from another thread's loop."""

    def begin(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._scope = trio.CancelScope()
        self._scope.__enter__()

    def cancel(self) -> None:
        self._token.run_sync_soon(self._scope.cancel)

    async def end(self, kind: Any, error: Any, trace: Any) -> bool:
        """Whether the block ended because it was cancelled here."""
        return bool(self._scope.__exit__(kind, error, trace))


class _AsyncioBlock:
    """The same in a task of asyncio."""

    def begin(self) -> None:
        asyncio = sys.modules["asyncio"]
        self._error = asyncio.CancelledError
        self._loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        self._cancelled = self._ended = False

    def cancel(self) -> None:
        self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if not self._ended:
            self._cancelled = True
            self._task.cancel()

    async def end(self, kind: Any, error: Any, trace: Any) -> bool:
        self._ended = True
        if not self._cancelled:
            return False
        if not isinstance(error, self._error):  # it comes at the next await
            with suppress(self._error):
                await sys.modules["asyncio"].sleep(0)
        self._task.uncancel()
        return isinstance(error, self._error)


class SyncLock:
    """A `Lock` for scripts and threads: `with kv.lock("nightly", ttl=30) as lock`.

    Nobody can stop a thread. So look at `lock.lost` before each step that needs the lock, or call `check`. At the end of the
    block, `LockLost` is raised if the lock was lost.
    """

    def __init__(self, lock: Lock, finished: Callable[[Any], Any]) -> None:
        self._lock = lock
        self._finished = finished

    @property
    def token(self) -> int:
        """See `Lock.token`."""
        return self._lock.token

    @property
    def held(self) -> Check:
        """See `Lock.held`."""
        return self._lock.held

    @property
    def lost(self) -> bool:
        """See `Lock.lost`."""
        return self._lock.lost

    def check(self) -> None:
        """Raise `LockLost` if the lock is lost."""
        if self.lost:
            raise LockLost(f"the lock {self._lock._key!r:.60} was lost")

    def __enter__(self) -> Self:
        self._finished(self._lock.acquire())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lost = self.lost
        self._finished(self._lock.release())
        if lost and kind is None:
            raise LockLost(f"the lock {self._lock._key!r:.60} was lost")
