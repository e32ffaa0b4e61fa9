"""Limits on the requests and bytes that `get_many`, `put_many` and `scan` may have in flight at a time."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any

import trio

from shardkv.client.router import format_timeout
from shardkv.errors import KvError, Maybe, Unavailable
from shardkv.raftlog.window import INITIAL_PAGE_WINDOW_BYTES, TARGET_IN_FLIGHT_S, Window, track_slow_link_waits
from shardkv.wire.limits import MAX_PAGE_BYTES

MAX_REQUESTS_IN_FLIGHT = 64
"""How many requests of one `get_many` or `put_many` are on their way to a group at the same time."""
MAX_BYTES_IN_FLIGHT = 4 << 20
"""How many bytes the `get_many`, `put_many` and `scan` calls of a client may have on their way to one group, if the
link is fast enough (`Window`). A further call waits, and its deadline starts only when it is sent. The size of a value
that is still to be read is estimated from earlier ones."""


class InFlightByteLimiter:
    """A limit on how many bytes are on their way to one group. Calls wait in order. If nothing is on its way, a call
    goes ahead whatever its size.

    While the group does not reply, the limit doubles with each call that fails, until none is left. Otherwise the calls
    would wait for each other's deadlines, one after another. The calls ahead of a waiting call may have no deadline, so
    it gives up if none of them ends within its own deadline.

    Invariant: `_taken` is the sum of what the calls of `enter` and `move_to_loop` have taken.
    """

    def __init__(self, most: int) -> None:
        self._window = Window(most)
        self._doubled = 1
        self.page = Window(MAX_PAGE_BYTES, INITIAL_PAGE_WINDOW_BYTES)
        """How long a page of a scan may be."""
        self._taken = 0
        self._line: OrderedDict[object, trio.Event] = OrderedDict()
        """The queue of waiting calls, each with the event that wakes it."""
        self._outside: dict[object, int] = {}
        """The bytes that each call of `try_enter_from_thread` has reserved. Nobody waits for these, because their
        callers may be paused."""
        self._pages: dict[trio.CancelScope, tuple[float, float]] = {}
        """The cancel scope of each running `page_deadline_scope`, with its start time and its deadline in seconds."""
        self._left_at = -inf
        self.expected = self._window.size_bytes // MAX_REQUESTS_IN_FLIGHT
        """The estimated bytes of a call whose size is unknown."""

    async def use[T](
        self, size: int | None, call: Callable[[], Awaitable[T]], deadline_s: float | None, *, is_write: bool = False
    ) -> T:
        """Run `call` when there is space for it. `size` and `deadline_s` are those of `enter`."""
        taken = await self.enter(size, deadline_s)
        silent, under_way, began = False, self._taken, trio.current_time()
        try:
            with track_slow_link_waits() as slow_at:
                result = await call()
        except Unavailable, Maybe:
            silent = True
            raise
        else:
            ended = max(slow_at, default=began) if is_write else trio.current_time()
            self._window.record_round_trip(under_way, ended - began)
            return result
        finally:
            self.leave(taken, silent=silent)

    async def enter(self, size: int | None = None, deadline_s: float | None = None) -> int:
        """Wait for space for `size` bytes; None means that the size is unknown and is estimated. Returns what was
        taken, for `leave`. Raises `Unavailable` if no call ends for `deadline_s`."""
        if self._line or self._is_full(size):
            await self._wait(size, inf if deadline_s is None else deadline_s)
        taken = self.expected if size is None else size
        self._taken += taken
        return taken

    def try_enter_from_thread(self, call: object, size: int | None) -> bool:
        """Take space as `enter` does, but in any thread. Return False if the call would have to wait."""
        if self._line or self._is_full(size, sum(self._outside.copy().values())):
            return False
        self._outside[call] = self.expected if size is None else size
        return True

    def leave_from_thread(self, call: object) -> int:
        """Free the space of a call of `try_enter_from_thread`, and return its size. It may be called again."""
        return self._outside.pop(call, 0)

    def move_to_loop(self, call: object) -> int:
        """Transfer a reservation made with `try_enter_from_thread` to the client's loop. Return its size, for
        `leave`."""
        taken = self.leave_from_thread(call)
        self._taken += taken
        return taken

    async def _wait(self, size: int | None, deadline_s: float) -> None:
        me, began = object(), trio.current_time()
        self._line[me] = trio.Event()
        try:
            while next(iter(self._line)) is not me or self._is_full(size):
                until = max(began, self._left_at) + deadline_s
                if trio.current_time() >= until:
                    raise Unavailable(format_timeout(deadline_s, "other calls of this client wait for the same group"))
                woken = self._line[me] = trio.Event()
                with trio.move_on_at(until):
                    await woken.wait()
        finally:
            del self._line[me]
            self._wake()

    def _wake(self) -> None:
        if self._line:
            next(iter(self._line.values())).set()

    def _is_full(self, size: int | None, outside: int = 0) -> bool:
        taken = self._taken + outside
        return taken > 0 and taken + (self.expected if size is None else size) > self._doubled * self._window.size_bytes

    def leave(self, taken: int, *, silent: bool = False) -> None:
        """Free the space of a call that has ended. `silent` means that the group did not reply."""
        self._taken -= taken
        self._doubled = 2 * self._doubled if silent and (self._taken or self._line) else 1
        if self._line:
            self._left_at = trio.current_time()
            self._wake()

    @contextmanager
    def page_deadline_scope(self, began: float, deadline_s: float) -> Iterator[None]:
        """Cancel the block, which reads a page, `deadline_s` after the time `began`.

        The size of a page is unknown until it arrives, so more pages may be in flight than the link can carry. If an
        earlier page arrives late, this one was queued behind it, so its deadline restarts then.
        """
        with trio.move_on_at(began + deadline_s) as scope:
            self._pages[scope] = began, deadline_s
            try:
                yield
            finally:
                del self._pages[scope]
            if (now := trio.current_time()) > began + TARGET_IN_FLIGHT_S:
                for other, (its_began, its_deadline_s) in self._pages.items():
                    if its_began >= began:
                        other.deadline = now + its_deadline_s

    def learn_size(self, size: int) -> None:
        """Update `expected` with the bytes that a call of unknown size has returned."""
        self.expected = max(size, self.expected * 7 // 8)


async def call_each_concurrently[A, T](
    keys: Iterable[A], call: Callable[[A], Awaitable[T]], *, at_once: int = MAX_REQUESTS_IN_FLIGHT
) -> dict[A, T | KvError]:
    """Call `call` for every key, `at_once` at a time. Returns the result or the `KvError` for each key, in
    order. Any other error ends all calls, and is raised as it is."""
    found: dict[A, Any] = dict.fromkeys(keys)
    left = iter(list(found))
    failures: list[Exception] = []

    async def some() -> None:
        for key in left:
            await trio.lowlevel.checkpoint()
            try:
                found[key] = await call(key)
            except KvError as error:
                found[key] = error
            except Exception as error:  # noqa: BLE001  # tidy: the caller gets it, and not in a group
                failures.append(error)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(found), at_once)):
            nursery.start_soon(some)
    if failures:
        raise failures[0]
    return found
