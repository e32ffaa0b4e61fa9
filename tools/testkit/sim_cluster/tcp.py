"""A simulated world on the hosts of a `World` (`shardkv.tools.testkit.world`): `TcpNetwork` takes the place of
`SimNetwork`.

Each host has a machine there, with simulated sockets and files. Peers are the real ones
(`shardkv.tools.testkit.sim_cluster.real_peer`). So frames arrive in pieces, lost packets are sent again later, and a
host that crashes leaves half-open connections. What happens to a machine happens to its peer, and the other way round.
Disks, faults and checks are the same as in other worlds.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from random import Random
from typing import Any

import trio

from shardkv.client.drivers import Call, TrioDriver
from shardkv.places import PEER_NAME_PREFIX
from shardkv.raftlog.net.access import TOKEN_BYTES, AcceptedTokens, Role, Token
from shardkv.raftlog.net.base import DEFAULT_CALL_TIMEOUT_S, CallFailed, RequestSink
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, NetConditions, SimHost, SimNetwork
from shardkv.tools.testkit.world import Host, HostCrashed, LinkConditions, World
from shardkv.tools.testkit.world.base.current import CURRENT_HOST, active, unpatched

SIM_CLUSTER_ID = bytes(16)
PEER_PORT = 7000
TOKENS_BY_ROLE = {role: Token(bytes([role]) * TOKEN_BYTES, encrypt=False) for role in Role}
SIM_ACCESS_RULES = AcceptedTokens(
    {token.verifier: role for role, token in TOKENS_BY_ROLE.items() if role is not Role.NOBODY}
)


@lru_cache
def _to_tcp_link_conditions(delay_s: tuple[float, float], loss: float, bytes_per_s: float) -> LinkConditions:
    """Convert the conditions of a message link into those of a TCP link. `loss` is scaled down, because each lost
    packet costs at least 0.2 s here."""
    return LinkConditions(latency_s=delay_s, bytes_per_s=bytes_per_s, loss=loss / 20, split=0.3)


class PeerWorldHost(Host):
    """The `World` host behind a `TcpHost`. It passes its crashes, pauses and starts on to its peer, unless the peer
    caused them."""

    peer: TcpHost | None = None
    lost_folder = False
    _is_syncing_state = _has_current_folder = _has_foreign_code = False

    @contextmanager
    def syncing_state(self) -> Iterator[bool]:
        """Guard a block that copies a change of run state between this machine and its peer, in either direction. Yield
        False if such a block is already running, so that the change is not echoed back."""
        before, self._is_syncing_state = self._is_syncing_state, True
        try:
            yield not before
        finally:
            self._is_syncing_state = before

    def start(self) -> None:
        """See `Host.start`. Check for a deleted folder first, because starting recreates it."""
        self.detect_deleted_folder()
        super().start()

    def resume(self) -> None:
        """See `Host.resume`."""
        if self.peer is None or not (self.paused and self.peer._is_muted):
            super().resume()
            return
        # The peer may crash or pause at its next point as soon as it resumes, so this machine must be running by then.
        with self.syncing_state():
            super().resume()
        self.peer.mirror_run_state("up")

    def detect_deleted_folder(self) -> None:
        """Set `lost_folder` if the test has deleted the folder of this peer's host."""
        with unpatched():
            self.lost_folder |= self.peer is not None and not self.folder.exists()

    def _record_state(self, state: str, text: str) -> None:
        super()._record_state(state, text)
        with self.syncing_state() as first:
            if first and self.peer is not None:
                self.peer.mirror_run_state(state)

    def _watch_module_state(self, program: partial[Any]) -> None:
        """Skip the search for state in module variables: shardkv's own programs keep none, and the search is slow."""


class TcpHost(SimHost):
    """A `SimHost` that runs on a machine of a `World`, for one boot. A crash is either a silent power cut, or a kill
    after which the kernel closes its connections."""

    def __init__(self, name: str, machine: Host, rng: Random) -> None:
        super().__init__(name)
        self.machine = machine
        self.stop = trio.Event()
        """The event that tells the peer on this host to shut down gracefully."""
        self._rng = rng

    def mirror_run_state(self, state: str) -> None:
        """Pause, crash, resume or start the peer to match its machine's new `state`: "up", "paused", "killed" or
        "off"."""
        if state == "paused":
            super().pause()
        elif state != "up":
            self._crash_peer()
        elif self.alive:
            super().resume()
        else:
            self._start_peer()

    def run(self, program: Callable[[], Awaitable[Any]]) -> None:
        """Run `program` in the background on this host's machine, until the host dies."""
        if not self.machine._system.on_asyncio:
            self.machine._world._spawn(self._run, program)
        elif self.machine._process is not None and not active.dying:
            self.machine._process.loop.start_simulated_thread(program)

    async def _run(self, program: Callable[[], Awaitable[Any]]) -> None:
        async def unless_dead() -> None:  # the machine may have gone down and started again before this turn
            if self.alive:
                await program()

        try:
            with suppress(HostCrashed):
                await self.machine.run(unless_dead)
        except Exception as error:  # tidy: raises it again
            # The error ends the whole world, and its traceback does not name the host, so report the host first.
            cluster_world: Any = self.machine._world._cluster_state
            if cluster_world is not None:
                cluster_world._on_bug(self.name, error)
            raise

    def serve(self, gid: int, requests: RequestSink) -> None:
        """See `SimHost.serve`. A real peer opens its port itself."""
        self.run(
            partial(TcpServer(SIM_CLUSTER_ID, gid, 0, requests, access=SIM_ACCESS_RULES).serve, ("0.0.0.0", PEER_PORT))
        )

    def died(self) -> None:
        """See `SimHost.died`."""
        powered = self._rng.random() >= 0.5 if self._powered is None else self._powered
        with self.machine.syncing_state() if isinstance(self.machine, PeerWorldHost) else nullcontext(True) as first:
            if first:
                (self.machine.kill if powered else self.machine.crash)()

    def pause(self) -> None:
        """See `SimHost.pause`. Data that is sent to the paused host fills its socket buffers."""
        super().pause()
        self.machine.pause()

    def _pause_at_point(self) -> None:
        self.machine._pause_in_turn()
        super()._pause_at_point()

    def resume(self) -> None:
        """See `SimHost.resume`."""
        self.machine.resume()
        if not self.machine.paused:  # or it has already been paused at its next point
            super().resume()


class SimTcpRpcClient:
    """An `RpcClient` over simulated TCP. Its calls leave from `host`, whichever task makes them; on a dead host they
    never return."""

    def __init__(self, host: TcpHost) -> None:
        self._host = host
        self._client = TcpRpcClient(SIM_CLUSTER_ID, token=TOKENS_BY_ROLE[host.role])
        self._ready = trio.Event()
        host.run(self._keep_client_open)

    async def _keep_client_open(self) -> None:
        async with self._client:
            self._ready.set()
            await trio.sleep_forever()

    @property
    def requests_sent(self) -> int:
        """See `RpcClient`."""
        return self._client.requests_sent

    @property
    def peers_lost(self) -> int:
        """See `TcpRpcClient.peers_lost`."""
        return self._client.peers_lost

    def is_moving(self, address: str, gid: int | None) -> bool:
        """See `TcpRpcClient.is_moving`."""
        return self._client.is_moving(_with_port(address), gid)

    def start_soon(self, work: Callable[[], Awaitable[None]]) -> None:
        """See `RpcClient.start_soon`."""
        self._host.run(work)

    async def call(
        self,
        address: str,
        method: int,
        args: list[Any],
        *,
        gid: int | None = None,
        timeout_s: float = DEFAULT_CALL_TIMEOUT_S,
        keep: bool = False,
    ) -> Any:
        """See `RpcClient.call`."""
        await self._ready.wait()
        await self._host.resumed()
        caller = CURRENT_HOST.set(self._host.machine._system)
        try:
            return await self._client.call(_with_port(address), method, args, gid=gid, timeout_s=timeout_s, keep=keep)
        except CallFailed:
            if not self._host.alive:
                await trio.sleep_forever()
            raise
        finally:
            CURRENT_HOST.reset(caller)


class FirstAttemptDriver(TrioDriver):
    """Makes the first attempts of a client on the connections of a `SimTcpRpcClient`, as `shardkv.connect` does on
    Trio."""

    def __init__(self, caller: SimTcpRpcClient) -> None:
        super().__init__(caller._client)
        self._host = caller._host

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`. A host that does not run sends nothing."""
        return super().call(_with_port(address), gid) if self._host.alive and not self._host.paused else None


def _with_port(address: str) -> str:
    return address if ":" in address else f"{address}:{PEER_PORT}"


class TcpNetwork(SimNetwork):
    """A `SimNetwork` over the simulated TCP of the `World` `wire`. Cuts and conditions that are set here apply to that
    world."""

    _real = True

    def __init__(self, tcp_world: World, rng: Random, conditions: NetConditions = RELIABLE) -> None:
        super().__init__(rng, conditions)
        self.pump = trio.lowlevel.checkpoint  # the `World` runs its own pump
        self.wire = tcp_world
        self._bandwidths: dict[tuple[str, str], float] = {}
        """The bandwidth in bytes per second of each link that has a limit, by (source, target)."""
        self._blocked = tcp_world.net._blocked
        tcp_world.net._adjust = self._conditions_with_delay

    def _conditions_with_delay(self, source: str, target: str, usual: LinkConditions) -> LinkConditions:
        link = self._conditions_for_link(source, target, usual)
        if self._late_s and (late_s := self._late_s.get((source, target))):
            return replace(link, latency_s=(link.latency_s[0] + late_s, link.latency_s[1] + late_s))
        return link

    def _conditions_for_link(self, source: str, target: str, usual: LinkConditions) -> LinkConditions:
        net = self.links.get(link := (source, target), self.conditions)
        return _to_tcp_link_conditions(net.delay_s, net.request_loss + net.reply_loss, self._bandwidths.get(link, inf))

    def _without_effect(self) -> Iterator[str]:
        """See `SimNetwork._without_effect`."""
        for name, machine in self.wire.net.hosts.items():
            if isinstance(machine, PeerWorldHost):
                machine.detect_deleted_folder()
                if machine.lost_folder:
                    yield f"the deleted folder of the host {name} does not hold that peer's log and state: use `cluster.wipe`"

    def _address(self, name: str) -> str:
        return _with_port(name)

    def host(self, name: str) -> TcpHost:
        """See `SimNetwork.host`."""
        self.crash(name)
        machine = self.wire.net.hosts.get(name)
        if not isinstance(machine, PeerWorldHost):
            machine = self.wire._new_host(name, (), PeerWorldHost)
        with machine.syncing_state():
            machine.start()
        host = self.hosts[name] = TcpHost(name, machine, self.rng)
        if name.startswith(PEER_NAME_PREFIX):
            machine.peer = host
        else:
            self.later(self.rng.random(), partial(self._read_slowly, host))
        if machine.paused:
            host.mirror_run_state("paused")
        return host

    def _break(self, source: str, target: str) -> None:
        """See `SimNetwork._break`. Both ends get a reset."""
        hosts = self.wire.net.hosts
        for end in list(hosts[source]._ports.ends):
            if (
                end.connected
                and not end.dead
                and end.remote[1] == PEER_PORT
                and end.remote[0] in hosts[target].addresses
            ):
                end.answer_with_reset()
                end.fail(errno.ECONNRESET)

    def _read_slowly(self, host: TcpHost) -> None:
        """Pause a client's machine for a moment, with the probability `slow_reader`, so that replies back up. This
        reschedules itself until `host` dies."""
        if not host.alive:
            return
        rests = not host.paused and self.rng.random() < self.conditions.slow_reader
        if rests:
            host.machine.pause()
        self.later(self.rng.uniform(0.001, 0.3), partial(self._resume_reading, host, rests))

    def _resume_reading(self, host: TcpHost, rested: bool) -> None:
        if rested and host.alive and not host.paused:
            host.machine.resume()
        self.later(self.rng.random(), partial(self._read_slowly, host))

    def rpc(self, host: SimHost) -> Any:
        """See `SimNetwork.rpc`."""
        assert isinstance(host, TcpHost)
        return SimTcpRpcClient(host)
