"""Run the members of a user's `System`, and connect clients to them.

Each member has a folder, and ports that lead to it through a proxy. The proxy finds the process behind a connection in
the operating system's socket table, so each member needs only one address for each other member.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf
from pathlib import Path
from random import Random
from typing import Any

import trio

from shardkv.errors import Maybe, NoKey, Unavailable
from shardkv.tools.chaos.arena import CLIENT_HOST, Arena, NotConverged
from shardkv.tools.chaos.places import Place
from shardkv.tools.chaos.system import Member, ServerProcess, System, call_user_function
from shardkv.tools.cluster.local import EXIT_AFTER_SIGNAL_TIMEOUT_S
from shardkv.tools.cluster.processes import ProcessError, connection_owner_pid, free_ports, session_pids
from shardkv.tools.proxy import Proxy, open_proxy
from shardkv.tools.testkit.harness.watchdog import Watchdog

FIRST_READY_LIMIT_S = 60.0
"""How long the members may take to become usable after their first start."""
CLIENT_CALL_TIMEOUT_S = 5.0
"""How long one call of a client may take. Then its outcome is unknown, and another client is connected."""
FALLBACK_MEMBER_USE_S = 2.0
"""How long a client stays with a fallback member after an error, before it returns to its own."""
RETRY_PAUSE_S = 0.05
USER_CODE_BUG_ERRORS = (AttributeError, ImportError, NameError, NotImplementedError, TypeError)
READINESS_PROBE_KEY = "shardkv-chaos"
"""The key that is written and read before the first fault, to check that the servers work."""


@asynccontextmanager
async def open_servers(
    folder: Path, system: System, rng: Random, disks: Sequence[type[Place]] = (Place,)
) -> AsyncIterator[Arena]:
    """Start all members, with their data in `folder`. They get the kinds of places in `disks` in turn. Raises
    `ProcessError` if they cannot be used. At the end of the block they are killed, and all places become normal
    directories."""
    async with open_proxy({}, Random(rng.getrandbits(32))) as proxy, AsyncExitStack() as stack:
        await proxy.join(CLIENT_HOST)
        system.members = await _create_members(folder, system, proxy, stack)
        places = {member.name: disks[at % len(disks)](member.folder) for at, member in enumerate(system.members)}
        arena = Arena(system, folder, proxy, rng, places)
        try:
            for member in system.members:
                member.folder.mkdir(parents=True)
                await places[member.name].mount()
            await arena.start(arena.names())
            await _wait_usable(arena)
            yield arena
        finally:
            with trio.CancelScope(shield=True):
                try:
                    await arena.kill(member.name for member in system.members if member.process.is_running())
                finally:  # the system's own `kill` may have failed
                    for member in system.members:
                        member.process.signal(signal.SIGKILL)
                        await member.process.wait_ended(EXIT_AFTER_SIGNAL_TIMEOUT_S)
                    for place in places.values():
                        await place.unmount()


async def _create_members(folder: Path, system: System, proxy: Proxy, stack: AsyncExitStack) -> list[Member]:
    """Create the members, each with its ports and a watchdog. The end of `stack` dismisses the watchdogs."""
    ports = iter(free_ports(system.size * system.ports_each))
    found: list[Member] = []

    def caller(stream: trio.SocketStream) -> str:
        return _member_that_opened_connection(found, stream.socket)

    for number in range(system.size):
        name = f"member-{number}"
        own = [next(ports) for _ in range(system.ports_each)]
        proxied = [await proxy.open_port(name, port, caller) for port in own]
        watchdog = Watchdog()
        stack.callback(watchdog.dismiss)
        process = ServerProcess(folder / "logs" / f"{name}.log", watchdog)
        found.append(Member(name, folder / name, process, own, proxied if system.network_faults else own))
    return found


def _member_that_opened_connection(members: Sequence[Member], connection: trio.socket.SocketType) -> str:
    """Return the name of the member that opened `connection` to the proxy, or `CLIENT_HOST` if no member did."""
    if len(members) == 1:
        return CLIENT_HOST
    ports = connection.getpeername()[1], connection.getsockname()[1]
    running = {pid: member.name for member in members if (pid := member.process.pid()) is not None}
    owner = connection_owner_pid(*ports, [os.getpid(), *running])
    if owner is None:  # perhaps a child of a member
        running = {pid: name for leader, name in running.items() for pid in session_pids(leader)}
        owner = connection_owner_pid(*ports, running)
    return CLIENT_HOST if owner is None else running.get(owner, CLIENT_HOST)


async def _wait_usable(arena: Arena) -> None:
    """Wait until the members are ready and a client can write and read a key. Raises `ProcessError` after
    `FIRST_READY_LIMIT_S`, and a bug in the user's code at once.

    A system with a `model` gets no trial operation, because that would be missing from the history.
    """
    client = SystemClient(arena.system, arena.system.members)
    why: Exception | None = None
    with trio.move_on_after(FIRST_READY_LIMIT_S):
        while True:
            try:
                await arena.converge(FIRST_READY_LIMIT_S / 2)
                if arena.system.model is not None:
                    return
                await client.put(READINESS_PROBE_KEY.encode(), b"written")
                await client.get(READINESS_PROBE_KEY.encode())
                return
            except NoKey:
                why = NoKey(f"a client has written the key {READINESS_PROBE_KEY!r}, and then found nothing")
            except (Maybe, Unavailable) as error:
                if isinstance(error.__cause__, USER_CODE_BUG_ERRORS):
                    raise error.__cause__ from None
                why = error
            except NotConverged as error:
                why = error
    raise ProcessError(f"the servers cannot be used after {FIRST_READY_LIMIT_S:.0f} s: {why}")


class SystemClient:
    """An adapter that gives the clients of a user's `System` the `get` and `put` of `shardkv.Client`, without versions.

    It connects to the first of `members`, and after each error to the next one. After `FALLBACK_MEMBER_USE_S` it
    returns to the first: otherwise all clients would end up at the member that has gone longest without a failure.
    """

    def __init__(self, system: System, members: Sequence[Member], deadline_s: float = 10.0) -> None:
        self.system = system
        self._members = members
        self._tries = 0
        self._back_at = inf
        self._deadline_s = deadline_s
        self._client: Any = None
        self._member = ""
        """The name of the member that was asked last."""

    async def get(self, key: bytes) -> tuple[bytes, None]:
        """Read `key`, retrying until there is an answer, and return (value, None). Raises `NoKey`, or `Unavailable`
        after the deadline."""
        last: Exception | None = None
        with trio.move_on_after(self._deadline_s):
            while True:
                try:
                    found = await self._call("get", key.decode())
                except NoKey:
                    raise
                except Exception as error:  # noqa: BLE001  # tidy: whatever a user's client raises, there was no answer
                    last = error
                    await trio.sleep(RETRY_PAUSE_S)
                    continue
                if found is None:
                    raise NoKey(key.decode())
                return (found if isinstance(found, bytes) else str(found).encode()), None
        raise Unavailable(f"no answer after {self._deadline_s:.0f} s: {last!r}") from last

    async def put(self, key: bytes, value: bytes, version: int | None = None) -> None:
        """Write `key` without retrying; `version` is ignored. Raises `Unavailable` or `Maybe`, as `call` does."""
        await self.call("put", key.decode(), value.decode())

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the user's client once. Raises `Unavailable` if it had no effect, and `Maybe` if nobody
        knows."""
        try:
            return await self._call(method, *args)
        except Unavailable:
            await trio.sleep(RETRY_PAUSE_S)
            raise
        except Exception as error:  # tidy: whatever a user's client raises, nobody knows the outcome
            await trio.sleep(RETRY_PAUSE_S)
            raise Maybe(repr(error)) from error

    async def _call(self, method: str, *args: Any) -> Any:
        """Call the user's client, and keep it for the next call if there is an answer."""
        # Put the client back only after an answer, so that any error or timeout leads to a new connection.
        client, self._client = self._client, None
        if client is not None and trio.current_time() >= self._back_at:
            client, self._tries = None, 0
        with trio.fail_after(CLIENT_CALL_TIMEOUT_S):
            if client is None:
                client = await self._connect()
            result = await call_user_function(getattr(client, method), *args)
        self._client = client
        return result

    async def _connect(self) -> Any:
        place = self._tries % len(self._members)
        self._tries += 1
        self._member = self._members[place].name
        self._back_at = trio.current_time() + FALLBACK_MEMBER_USE_S if place else inf
        try:
            return await call_user_function(self.system.client, self._members[place])
        except Exception as error:  # tidy: whatever it raises, nothing was written
            raise Unavailable(f"no connection: {error!r}") from error
