"""Where the calls of a client run. A client gets its `Runtime` once, with `Client._use`, before its first call.

constructor    retries run in          a cluster's first attempt    an embedded store's shortcuts
`Runtime()`    the caller's Trio loop  none                         none
`on_trio`      the caller's Trio loop  in the calling task          gets
`on_asyncio`   the background loop     in the calling task          gets
`in_threads`   the background loop     in the calling thread        gets and writes
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from threading import get_ident
from typing import TYPE_CHECKING, Literal, NoReturn, Self

import trio

from shardkv.client.background import BackgroundCallRunner, ClientLoopRunner, run_in_current_loop
from shardkv.client.drivers import Driver, ThreadDriver, TrioDriver
from shardkv.client.first_attempt import FirstAttemptClient, FirstAttempts
from shardkv.client.loop import now
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_shared import SharedRpcClient
from shardkv.wire.protocol import KeyCommand
from shardkv.wire.replies import Reply, Versioned

if TYPE_CHECKING:
    from shardkv.client.write_order import WriteOrder

DirectReader = Callable[[bytes], Versioned | Literal[False] | None]


class InProcessNetwork(ABC):
    """A network whose server is in this process, so that some calls need no request."""

    @abstractmethod
    def read_direct(self, key: bytes) -> Versioned | Literal[False] | None:
        """Read a key in the caller's thread. None if it is missing, False if the caller must send a request."""

    @abstractmethod
    def write(self, command: KeyCommand, deadline_s: float | None) -> Reply | None:
        """Commit a write in the caller's thread, which waits for the disk. None if the caller must send a request."""


@dataclass(slots=True)
class Runtime:
    """The functions through which a client runs its calls, chosen for Trio, asyncio or threads.

    The fields are plain values, so that a get or a put needs no extra function call to dispatch.
    """

    run: ClientLoopRunner = run_in_current_loop
    """The function that runs work in the client's loop."""
    now: Callable[[], float] = trio.current_time
    """The clock of the client's loop, readable from the caller's thread."""
    first: FirstAttempts | None = None
    """The object that makes first attempts in the caller; None if every request goes through the client's loop."""
    look: DirectReader | None = None
    """See `InProcessNetwork.read_direct`."""
    before_look: Callable[[], Awaitable[None]] | None = None
    """A checkpoint before `look`: on Trio, each call lets other tasks run, and can be cancelled."""
    direct: Callable[[KeyCommand, float | None], Reply | None] | None = None
    """See `InProcessNetwork.write`."""
    order: WriteOrder | None = None
    """The object that keeps a thread's writes in order when they go through the loop instead of `direct`."""

    @classmethod
    def with_driver(cls, client: FirstAttemptClient, driver: Driver) -> Self:
        """Make the runtime for tasks in the client's own loop, over real or simulated TCP."""
        return cls(first=FirstAttempts(client, driver))

    @classmethod
    def on_trio(cls, client: FirstAttemptClient, network: object) -> Self:
        """Make the runtime for tasks in the client's own loop."""
        if isinstance(network, InProcessNetwork):
            return cls(look=network.read_direct, before_look=trio.lowlevel.checkpoint)
        assert isinstance(network, TcpRpcClient)
        return cls.with_driver(client, TrioDriver(network))

    @classmethod
    def on_asyncio(cls, client: FirstAttemptClient, background: BackgroundCallRunner, driver: Driver | None) -> Self:
        """Make the runtime for asyncio tasks. An embedded store has no `driver`."""
        if isinstance(network := background.network, InProcessNetwork):
            return cls(background.run_from_asyncio, now, look=network.read_direct)
        assert driver is not None
        return cls(background.run_from_asyncio, now, FirstAttempts(client, driver))

    @classmethod
    def in_threads(cls, client: FirstAttemptClient, background: BackgroundCallRunner) -> Self:
        """Make the runtime for callers that block their thread."""
        if not isinstance(network := background.network, InProcessNetwork):
            assert isinstance(network, SharedRpcClient)
            network.soon, network.now = background.soon, now
            return cls(background.run_blocking, now, FirstAttempts(client, ThreadDriver(network)))
        from shardkv.client.write_order import WriteOrder  # commands start faster without it

        order = WriteOrder(background)
        unfinished, write = order.unfinished, network.write

        def direct(command: KeyCommand, deadline_s: float | None) -> Reply | None:
            return None if unfinished.get(get_ident()) else write(command, deadline_s)

        return cls(background.run_blocking, now, look=network.read_direct, direct=direct, order=order)

    def in_loop(self) -> Runtime:
        """Return the runtime for the client's own tasks, such as the renewal of a lock."""
        return Runtime(now=self.now, look=self.look, before_look=self.before_look)

    def close(self) -> None:
        """Refuse further calls. Only a client on Trio needs this: a closed `BackgroundCallRunner` refuses them
        itself."""
        self.run, self.first = _raise_closed, None


def _raise_closed(work: object, /) -> NoReturn:
    raise RuntimeError("this client is closed")
