"""Keeps each thread's writes to an embedded store (`open_sync`) in order.

**The rule**: a write waits for those of its thread that are still in the loop. There are such writes only after Ctrl-C,
or if a signal handler or a finalizer writes. Nobody waits for a write that its paused caller has not sent yet.

**One exception**: a running `put_many` can take longer than any deadline. A write that has none of its keys waits for
it only for a part of its deadline, and then goes first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial
from math import inf
from threading import get_ident

import trio

from shardkv.client.background import BackgroundCallRunner
from shardkv.client.loop import now
from shardkv.errors import Unavailable

WAIT_FOR_BULK_DEADLINE_FRACTION = 0.5
"""The fraction of its deadline for which a write waits for an earlier `put_many`.

The rest is for the write itself, which queues behind the rows that are in flight.
"""


class WriteOrder:
    """The runner of the writes that do not commit in their caller's thread."""

    def __init__(self, background: BackgroundCallRunner) -> None:
        self._background = background
        self.unfinished: dict[int, set[_OrderedWrite]] = {}
        """The writes in the loop, by thread. A thread that has any must not commit a write itself."""

    async def run[T](
        self, limit: float | None, keys: Collection[bytes], is_bulk: bool, work: Callable[[], Awaitable[T]], /
    ) -> T:
        """Run the write `work` in the loop, after this thread's earlier writes, and block until it ends.

        `keys` are all keys that it reads or writes, and `is_bulk` marks a write in batches, such as `put_many`. Raises
        `Unavailable` if an earlier write outlasts `limit` seconds. See `BackgroundCallRunner.run_blocking`.
        """
        write = _OrderedWrite(self.unfinished.setdefault(get_ident(), set()), keys, is_bulk)
        try:
            write.of_thread.add(write)
            return await self._background.run_blocking(
                partial(write.run, inf if limit is None else now() + limit, work)
            )
        except BaseException:  # tidy: it is raised again
            write.may_be_passed = False  # first: another Ctrl-C may skip the next lines
            if write in write.of_thread:
                self._background.soon(write.end)
            raise


class _OrderedWrite:
    """One write in the loop. Its caller creates it, and its methods run in the loop."""

    def __init__(self, of_thread: set[_OrderedWrite], keys: Collection[bytes], may_be_passed: bool) -> None:
        self.of_thread = of_thread
        self.may_be_passed = may_be_passed
        """Whether a write of other keys may overtake it."""
        self._keys = keys
        self._earlier = of_thread.copy()
        self._has_begun = False
        self._scope, self._ended = trio.CancelScope(), trio.Event()

    async def run[T](self, deadline: float, work: Callable[[], Awaitable[T]]) -> T:
        self._has_begun = True
        try:
            with self._scope:
                if self._earlier:
                    await self._wait(deadline)
                return await work()
            raise Unavailable("its caller has given this write up")
        finally:
            self.end()

    async def _wait(self, deadline: float) -> None:
        await trio.lowlevel.checkpoint()  # the tasks of one turn begin in any order
        with trio.move_on_after(max(0.0, deadline - trio.current_time()) * WAIT_FOR_BULK_DEADLINE_FRACTION):
            for write in self._earlier:
                if write._has_begun:
                    await write._ended.wait()
        with trio.move_on_at(deadline):
            for write in self._earlier:
                if write._has_begun and not (write.may_be_passed and set(self._keys).isdisjoint(write._keys)):
                    await write._ended.wait()
            return
        raise Unavailable("not sent, because the write that this thread has interrupted did not end in time")

    def end(self) -> None:
        """Cancel the write if it still runs, and wake the writes that wait for it. It sends nothing more to the
        store."""
        self._scope.cancel()
        self.of_thread.discard(self)
        self._ended.set()
