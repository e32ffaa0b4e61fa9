"""The selector that an asyncio loop on a simulated host uses instead of `epoll`."""

from __future__ import annotations

import errno
from collections.abc import Callable
from functools import partial
from random import Random
from selectors import EVENT_READ, EVENT_WRITE, SelectorKey, SelectSelector
from typing import Any

from shardkv.tools.testkit.world.base.current import raise_os_error, refuse
from shardkv.tools.testkit.world.net.sockets import FIRST_SIMULATED_FD, Socket
from shardkv.tools.testkit.world.net.waiting import WaitableSocketBase


class Selector(SelectSelector):
    """A selector for simulated sockets that never blocks.

    It saves the loop's timeout in `timeout_s` for the caller to wait, and calls `wake` when a socket may have become
    ready.
    """

    def __init__(self, sockets: dict[int, Socket], rng: Random, wake: Callable[[], None]) -> None:
        super().__init__()
        self._sockets, self._rng, self._wake = sockets, rng, wake
        self._watched: dict[int, WaitableSocketBase] = {}
        self._candidates: dict[int, None] = {}
        """The descriptors that may be ready. `select` looks only at these, so idle connections cost nothing."""
        self.timeout_s: float | None = None

    def register(self, fileobj: Any, events: int, data: Any = None) -> SelectorKey:
        """Watch the simulated socket `fileobj` for `events`. A real file or socket raises `NotSimulated`."""
        key = super().register(fileobj, events, data)
        if key.fd not in self._sockets:
            super().unregister(fileobj)
            if key.fd >= FIRST_SIMULATED_FD:
                raise_os_error(errno.EBADF)
            raise refuse("waiting for a real file or socket in asyncio", "use sockets that the program makes in Python")
        waits = self._watched[key.fd] = self._sockets[key.fd].waits
        waits.watchers[key.fd] = events, partial(self._mark_maybe_ready, key.fd)
        self._mark_maybe_ready(key.fd)
        return key

    def unregister(self, fileobj: Any) -> SelectorKey:
        """Stop watching the socket `fileobj`, and return its key."""
        key = super().unregister(fileobj)
        self._watched.pop(key.fd).watchers.pop(key.fd, None)
        self._candidates.pop(key.fd, None)
        return key

    def _mark_maybe_ready(self, fd: int) -> None:
        self._candidates[fd] = None
        self._wake()

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        """Return the ready sockets at once, in an order chosen by the seed, because `epoll` promises no order."""
        self.timeout_s, ready = timeout, []
        for fd in list(self._candidates):
            key, waits = self.get_key(fd), self._watched[fd]
            events = key.events & (EVENT_READ * waits.readable | EVENT_WRITE * waits.writable)
            if events and fd in self._sockets:
                ready.append((key, events))
            else:
                del self._candidates[fd]
        self._rng.shuffle(ready)
        return ready

    def close(self) -> None:
        """Stop watching all sockets."""
        for fd in list(self._watched):
            self.unregister(fd)
