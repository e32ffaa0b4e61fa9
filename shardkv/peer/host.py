"""One peer in a process: its disk, its sockets, its Raft node and its server, put together and run.

A peer starts in this order: it opens and recovers its disk, reports what is on it (the event `recovered`), and only
then opens its port.

**The rule**: a peer that cannot trust its disk must not answer. If a commit of log/ fails or does not return, the
process ends at once (`die`). If state/ turns out to be damaged, `PeerHost` ends, and `run_hosts` starts the next one
in the same process with an empty state/.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Protocol

import trio

from shardkv.client.controller_caller import ControllerCaller
from shardkv.client.router import REPORT
from shardkv.errors import Refused, leaves
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import ShardRecord
from shardkv.peer.admin import Admin
from shardkv.peer.disk import STATE_STALL_S, open_disk, watch_disk
from shardkv.peer.disk_views import DiskViews
from shardkv.peer.exports import ExportKeeper
from shardkv.peer.metrics import MetricsServer
from shardkv.peer.server import Extra, Gate, GroupServer
from shardkv.peer.tokens import TokenWatch
from shardkv.places import peer_name
from shardkv.protocol import NEEDS, Method, level_in
from shardkv.raftlog.codec import array
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.integrity import Scrub
from shardkv.raftlog.levels import GroupLevel
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.membership import ANSWER_S, DISK_ID_BITS, DiskWasLost, Formation, fill_log_forming, read_disk_ids
from shardkv.raftlog.net.access import Access, Role, Token
from shardkv.raftlog.net.address import Address, address_text, parse_address
from shardkv.raftlog.net.base import Request, RequestSink
from shardkv.raftlog.net.tcp_client import TcpRpcClient, TcpTransport
from shardkv.raftlog.net.tcp_server import ServerLimits, TcpServer
from shardkv.raftlog.net.tls import Certificate
from shardkv.raftlog.node import Node
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import LOG_TABLES, fill_log, fill_log_recovering, fill_state, read_applied, state_tables
from shardkv.raftlog.types import LEVEL, ZERO, InitialState, LogId, Member, Membership
from shardkv.store.engine import CannotOpen, CorruptRecord, FormatMismatch, StoreError, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.space import make_ballast
from shardkv.store.stamp import Stamp
from shardkv.store.writer import ThreadWriter

# --- what a peer must be told ----------------------------------------------------------------------------------------


Event = dict[str, Any]
"""Something that happened to a peer, for its log. `shardkv.tools.serve` lists the kinds."""


@dataclass(frozen=True)
class PeerSpec:
    """Everything that a peer must be told before it starts."""

    cluster: bytes
    gid: int
    peer: int
    incarnation: int
    directory: Path
    listen: Address
    peers: Mapping[int, Address]
    """The addresses of its whole group, itself included. So are the incarnations."""
    incarnations: Mapping[int, int]
    shards: int = 12
    controllers: tuple[str, ...] = ()
    """The addresses of the controllers."""
    store: str = "kvraft"
    """Where the controllers keep the configuration: "kvraft" or "kvsrv". Other groups ignore it."""
    config: RaftConfig = field(default_factory=RaftConfig)
    limits: NodeLimits = field(default_factory=NodeLimits)
    lease_reads: bool = False
    failpoints: bool = False
    """Whether a call may set failpoints."""
    routes: Mapping[str, str] = field(default_factory=dict)
    """Addresses to dial instead of others. The peer still tells others the original addresses."""
    view_command: tuple[str, ...] = ()
    """The command that shows the peer's directory to callers (`shardkv.peer.disk_views`). Empty: none."""
    export_command: tuple[str, ...] = ()
    """The command that writes an export (`shardkv.peer.exports`)."""
    keep_exports: int = 0
    """How many exports the peer keeps."""
    secret: Token | None = None
    """The cluster's token, which the peers prove to each other. None: everybody may do everything."""
    admins: tuple[bytes, ...] = ()
    """The verifiers of the operator's tokens."""
    certificate: Certificate | None = None
    """For TLS."""
    port: ServerLimits | None = None
    """The limits of the TCP port. None: the defaults."""
    metrics: Address | None = None
    """Where the peer answers monitors (`shardkv.peer.metrics`)."""
    redis: Address | None = None
    """Where the peer answers Redis' clients (`shardkv.redis.server`)."""
    level: int = LEVEL
    """The level that a new group begins with, the same on all its peers. Later only the disk counts."""

    @property
    def name(self) -> str:
        """`server-<gid>-<peer>`."""
        return peer_name(self.gid, self.peer)

    @property
    def membership(self) -> Membership:
        """The first members of the group. This is entry 1 of the log on all its peers."""
        return Membership(tuple(Member(p, self.incarnations[p]) for p in sorted(self.incarnations)), level=self.level)

    @property
    def encrypt(self) -> bool | None:
        """Whether callers must use TLS. None: only those on other machines."""
        return False if self.secret is None else self.secret.encrypt

    def stamp(self, kind: str) -> Stamp:
        """The stamp of one of the peer's databases."""
        return Stamp(kind, self.cluster, self.gid, self.peer, self.incarnation)

    def dialled(self) -> dict[int, Address]:
        """Where this peer dials each peer of its group."""
        return {
            peer: parse_address(self.routes[text]) if (text := address_text(at)) in self.routes else at
            for peer, at in self.peers.items()
        }

    def address_of(self, peer: int) -> str | None:
        """The address of a peer of the group."""
        found = self.peers.get(peer)
        return None if found is None else address_text(found)


def create_peer(
    spec: PeerSpec,
    machine: VersionedMachine | None = None,
    recover_to: LogId | None = None,
    *,
    forming: bool = False,
) -> None:
    """Create the directory of a new peer, with both databases. It is durable on return. After a crash, call this
    again.

    * By default the peer can vote at once. This is only safe if the whole group is created together, and only once.
    * With `forming`, the peer can vote when the others have agreed (`shardkv.raftlog.membership`).
    * With `recover_to`, the peer replaces one whose disk is lost. Its group has accepted it at this position.

    Raises `CannotOpen` if the peer exists.
    """
    tables = (machine or GroupMachine(spec.shards)).tables
    log, state = spec.directory / "log", spec.directory / "state"
    if log.exists():  # it is created last
        raise CannotOpen(f"{spec.directory} exists already: a peer is created only once")

    def fill(txn: WriteTxn) -> None:
        if recover_to is not None:
            fill_log_recovering(txn, recover_to)
        elif forming:
            fill_log_forming(txn, spec.membership, spec.peer, SystemRandom().getrandbits(DISK_ID_BITS))
        else:
            fill_log(txn, spec.membership)

    if not state.exists():
        LmdbEngine.create(state, state_tables(tables), spec.stamp("state"), fill_state)
    LmdbEngine.create(log, LOG_TABLES, spec.stamp("log"), fill)


# --- fatal errors ----------------------------------------------------------------------------------------------------

FATAL_EXIT = 3
"""The exit code after a fatal error of the disk."""
FATAL_LOG_TIMEOUT_S = 1.0
"""Time allowed to write the final error."""


def die(name: str, on_event: Callable[[Event], None], error: BaseException) -> None:
    """End the process now. After a failed commit the peer must not answer or try again. The process ends even if the
    error cannot be written, for example because the log file is on the disk that hangs."""
    last = threading.Timer(FATAL_LOG_TIMEOUT_S, os._exit, (FATAL_EXIT,))
    last.daemon = True
    last.start()
    try:
        text = f"{name}: fatal: {error}"
        on_event({"event": "error", "text": text, "exit": FATAL_EXIT})
        sys.stderr.write(text + "\n")
        sys.stderr.flush()
    finally:
        os._exit(FATAL_EXIT)


# --- one peer --------------------------------------------------------------------------------------------------------


def wall_ms() -> int:
    """The time of day, in unix ms."""
    return time.time_ns() // 1_000_000


def boot_clock() -> float:
    """A monotonic clock in seconds, which also counts while the machine is suspended. A simulated network may replace
    `time.clock_gettime` at any time, so it is looked up here."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Service(Protocol):
    """Something that runs on a peer beside its group. On the peers of group 0 this is the controller."""

    needs: Mapping[int, Role]
    """The roles that callers need for its methods. They may also replace some of `protocol.NEEDS`."""

    def on_request(self, request: Request) -> bool:
        """Take a request that is neither for the group nor about the peer. False if the method is unknown."""
        ...

    async def run(self) -> None:
        """Run until the peer ends."""
        ...


def access_of(spec: PeerSpec) -> Access | None:
    """The tokens that a peer accepts; None if everybody may do everything."""
    if spec.secret is None:
        return None
    return Access({spec.secret.verifier: Role.PEER, **dict.fromkeys(spec.admins, Role.ADMIN)})


class PeerHost:
    """A Raft peer in this process."""

    def __init__(
        self,
        spec: PeerSpec,
        machine: VersionedMachine,
        on_event: Callable[[Event], None],
        *,
        config_of: Callable[[Any], Any] = lambda view: None,
        damage: str = "",
    ) -> None:
        """`damage` is what a previous host of this process found wrong with state/. `config_of` reads the
        configuration from a controller's state, for the event `recovered`."""
        self.spec = spec
        self.damage = damage
        self.machine = machine
        self.on_event = on_event
        self.shortage = ""
        """How much disk space is left and what helps, while there is too little; otherwise ""."""
        self.shrink = trio.Event()
        """Set to end this host normally. The next one shrinks the files when it opens them."""
        self.shrink_from = float("-inf")
        """state/ is not shrunk before this time."""
        self._config_of = config_of
        self.rng = SystemRandom()

    def _fatal(self, error: BaseException) -> None:
        if isinstance(error, CorruptRecord):
            self.start_over(str(error))
        else:
            die(self.spec.name, self.on_event, error)

    def start_over(self, damage: str) -> None:
        """state/ is damaged. It contains no promises, so end this host; the next one starts with an empty state/."""
        self.damage = self.damage or damage
        self._scope.cancel()

    def open(self) -> InitialState:
        """Open and recover the disk, and report what is on it. Raises `StoreError`; nothing is lost then."""
        spec = self.spec
        damage, self.damage = self.damage, ""
        self._made_anew = bool(damage)
        disk = open_disk(spec.directory, spec.stamp("log"), self.machine, wall_ms(), damage)
        self.log_engine, self.state_engine, initial = disk.log, disk.state, disk.initial
        make_ballast(spec.directory)
        self.repaired = initial.repaired
        for text in initial.repaired:
            self.on_event({"event": "repaired", "text": text})
        self.log = ThreadWriter(self.log_engine, self._fatal, name="log", stall_s=spec.config.storage_stall_s)
        self.state = ThreadWriter(self.state_engine, self._fatal, name="state")
        self.rsm = Rsm(self.machine, self.state)
        with self.log_engine.read() as txn:
            self.disk_ids = read_disk_ids(txn, initial.hard.mode)
        with self.state_engine.read() as txn:
            _, _, state_hash = read_applied(txn)
        last = initial.entries[-1].id if initial.entries else initial.base
        self.on_event(
            {
                "event": "recovered",
                "boot": initial.boot,
                "term": initial.hard.term,
                "last": list(last),
                "applied": list(initial.applied),
                "config": self._config_of(self.rsm.view),
                "state_hash": state_hash.hex() if initial.applied != ZERO and not initial.needs_snapshot else "",
                "mode": "needs_snapshot" if initial.needs_snapshot else initial.hard.mode.name.lower(),
            }
        )
        return initial

    async def run(
        self,
        stop: trio.Event,
        make_service: Callable[[PeerHost, TcpRpcClient], Service] | None = None,
    ) -> None:
        """Run until `stop` is set, then hand over leadership, write everything to the disk, and close it.

        Returns early with `damage` set if state/ turns out to be damaged. Raises `OSError` if the port cannot be
        opened.
        """
        initial = self.open()
        self._scope = trio.CancelScope()
        try:
            with self._scope:
                await self._run(initial, stop, make_service)
        except* CorruptRecord as found:
            self.damage = self.damage or str(leaves(found)[0])
        self.close()
        if self.damage:
            self._trouble(self.damage)
        elif not self.shrink.is_set():
            self.on_event({"event": "stopped"})

    async def _run(
        self, initial: InitialState, stop: trio.Event, make_service: Callable[[PeerHost, TcpRpcClient], Service] | None
    ) -> None:
        spec = self.spec
        core = RaftCore(spec.peer, spec.config, initial, self.rng, boot_clock())
        transport = TcpTransport(
            spec.cluster, spec.gid, spec.peer, spec.incarnation, spec.dialled(), self.rng, spec.secret
        )
        transport.on_trouble = self._trouble
        self.transport = transport
        self.node = Node(
            core,
            self.rsm,
            self.log,
            transport,
            incarnation=spec.incarnation,
            clock=boot_clock,
            wall_ms=wall_ms,
            fatal=self._fatal,
            limits=spec.limits,
            lease_reads=spec.lease_reads,
            trouble=self._trouble,
        )
        # If a new state differs from the others again, the disk is not the reason. So do not replace it twice.
        self.node.comparison.heal = not self._made_anew
        self.level = GroupLevel(self.node, lambda peer: self.tcp.offered(peer))
        self.scrub = Scrub(self.node, spec.stamp("log"), hurry=not initial.clean)
        async with TcpRpcClient(spec.cluster, spec.routes, spec.secret) as rpc, trio.open_nursery() as nursery:
            self.forming = Formation(self.node, self.disk_ids, partial(self._ask_disk_ids, rpc))
            self.server = GroupServer(self.node, self.machine, spec.address_of)
            service = make_service(self, rpc) if make_service is not None else None
            views = DiskViews(spec.view_command, spec.directory)
            admin = Admin(self, rpc, stop, nursery, views)
            self.server.extra = self._extra(service, admin)
            needs = {**NEEDS, **(service.needs if service is not None else {})}
            access = access_of(spec)
            server = self.tcp = self._port(Gate(self.server.on_requests, needs), Gate(admin.on_requests, NEEDS), access)
            if access is not None:
                nursery.start_soon(watch_tokens(spec, rpc, access, server).run)
            if spec.metrics is not None:
                await nursery.start(MetricsServer(admin.brief_status, self._records).serve, spec.metrics)
            self.log.before_commit = server.flush
            address = await nursery.start(server.serve, spec.listen)
            await self._serve_redis(nursery, rpc, access)
            self.on_event({"event": "listening", "address": address_text(address)})
            nursery.start_soon(transport.run)
            nursery.start_soon(self.server.watchers.run)
            nursery.start_soon(self._watch)
            nursery.start_soon(views.run)
            self._keep_exports(nursery)
            nursery.start_soon(self._form)
            nursery.start_soon(self._report_roles)
            nursery.start_soon(self.scrub.run)
            if service is not None:
                nursery.start_soon(service.run)
            nursery.start_soon(self._stop_when, stop, nursery.cancel_scope)
            nursery.start_soon(self._stop_when, self.shrink, nursery.cancel_scope)
            await self.node.run()

    def _keep_exports(self, nursery: trio.Nursery) -> None:
        spec = self.spec
        if spec.keep_exports:
            exports = ExportKeeper(spec.directory, spec.export_command, spec.keep_exports, self._trouble)
            self.node.maintenance.before_compaction = exports.before_compaction
            nursery.start_soon(exports.run)

    def _records(self, shards: slice) -> list[ShardRecord]:
        return self.machine.records(self.rsm.view, shards)

    def _port(self, requests: RequestSink, about_peer: RequestSink, access: Access | None) -> TcpServer:
        node, spec = self.node, self.spec
        return TcpServer(
            spec.cluster,
            spec.gid,
            spec.peer,
            node.at_once(requests, alone=True),
            node.at_once(node.deliver),
            self._incarnation_of,
            self._trouble,
            about_peer=node.at_once(about_peer, alone=True),
            access=access,
            certificate=spec.certificate,
            encrypt=spec.encrypt,
            limits=spec.port,
            level=self.level.committed,
        )

    async def _serve_redis(self, nursery: trio.Nursery, rpc: TcpRpcClient, access: Access | None) -> None:
        """Listen for Redis' clients, if the settings say so."""
        if self.spec.redis is not None:
            from shardkv.redis.server import RedisServer, clients_of  # few peers need it

            redis = RedisServer(
                partial(clients_of, rpc, self.spec.controllers, self.rng),
                wall_ms,
                node=(self.spec.gid, self.node.at_once(self.server.on_requests, alone=True)),
                access=access,
                limits=self.spec.port,
                on_trouble=self._trouble,
            )
            await nursery.start(redis.serve, self.spec.redis)

    async def _ask_disk_ids(self, rpc: TcpRpcClient, peer: int) -> list[Any]:
        """Raises `FormatMismatch` if the member was created with another level: its entry 1 would differ from ours. Before
        this peer has the list of all disks, no member is formed, so none can have raised its level."""
        spec = self.spec
        ask = partial(rpc.call, spec.address_of(peer) or "", args=[], gid=spec.gid, timeout_s=ANSWER_S)
        theirs, ours = level_in(await ask(Method.PEER_INFO)), self.level.committed()
        answer = array(await ask(Method.PEER_DISK_IDS))[1:]
        if theirs != ours and answer[:1] == [False] and len(self.forming.disk_ids.ids) == 1:
            raise FormatMismatch(
                f"it was created at level {ours}, and peer {peer} of its group at {theirs}. Nothing is stored yet: "
                "give all its peers the same `level`, delete their directories, and start them with --new again"
            )
        return answer

    async def _form(self) -> None:
        """Let a new peer become a voter (`shardkv.raftlog.membership`)."""
        try:
            await self.forming.run()
        except DiskWasLost as lost:
            name = self.spec.name
            raise DiskWasLost(
                f"{lost}: the old disk of {name} is lost, with its votes and acknowledged writes. The new one may not vote. "
                f"`shardkv peer replace {name} --dir {self.spec.directory.parent}` gives it a disk that its group fills"
            ) from None

    def _incarnation_of(self, peer: int) -> int | None:
        """The incarnation of a peer of the group. If this peer has no log yet, its settings say it."""
        membership = self.node.core.state.membership
        return membership.incarnation_of(peer) if membership.voters else self.spec.incarnations.get(peer)

    @staticmethod
    def _extra(service: Service | None, admin: Admin) -> Extra:
        def extra(request: Request) -> None:
            if not admin.on_request(request) and not (service is not None and service.on_request(request)):
                admin.unknown(request)

        return extra

    async def _stop_when(self, stop: trio.Event, scope: trio.CancelScope) -> None:
        await stop.wait()
        await self.node.stop()
        await self.log.drain()
        scope.cancel()

    def _trouble(self, text: str) -> None:
        self.on_event({"event": "trouble", "text": text})

    async def _watch(self) -> None:
        """See `watch_disk`. (The core watches the saves of log/.)"""

        def short(text: str) -> None:
            self.shortage = text
            self.node.no_space = bool(text)

        await watch_disk(
            self.spec.directory,
            (self.log_engine, self.state_engine),
            ((self.log, STATE_STALL_S), (self.state, STATE_STALL_S)),
            on_shortage=short,
            trouble=self._trouble,
            fatal=self._fatal,
            shrink=self._shrink_files,
        )

    def _shrink_files(self) -> None:
        if trio.current_time() >= self.shrink_from:
            self._trouble("restarts to give the space of deleted data back to the disk")
            self.shrink.set()

    async def _report_roles(self) -> None:
        before: tuple[bool, int, int | None] | None = None
        while True:
            state = self.node.core.state
            now = (self.node.is_leader(), state.term, state.leader)
            if now != before and (now[0] or now[2] is not None):
                before = now
                kind = "leader" if now[0] else "follower"
                self.on_event({"event": kind, "term": now[1], "leader": now[2]})
            await self.node.role_change()

    def close(self) -> None:
        """Close the writers and the databases."""
        for writer in (self.log, self.state):
            writer.close()
        self.rsm.overlay.close()
        self.log_engine.close()
        self.state_engine.close()


def watch_tokens(spec: PeerSpec, rpc: TcpRpcClient, access: Access, server: TcpServer) -> TokenWatch:
    """Keeps this peer's list of the cluster's tokens up to date; see `shardkv.peer.tokens`."""
    controllers = ControllerCaller(rpc, spec.controllers, rng=SystemRandom())
    return TokenWatch(access, controllers, spec.directory, server.check_tokens)


REPORT_AGAIN_S = 10.0
"""If the controllers refuse this peer's address, how long to wait before it is sent again."""


class AddressReport:
    """Tells the controllers this peer's address, once. It may have changed since the last start. (Names never
    change.)"""

    needs: Mapping[int, Role] = {}

    def __init__(self, spec: PeerSpec, rpc: TcpRpcClient) -> None:
        self._spec = spec
        self._controllers = ControllerCaller(rpc, spec.controllers, rng=SystemRandom()) if spec.controllers else None

    def on_request(self, request: Request) -> bool:
        """It answers no requests."""
        return False

    async def run(self) -> None:
        """Run until the controllers have the address."""
        if self._controllers is not None:
            names = {self._spec.name: self._spec.address_of(self._spec.peer)}
            while True:
                try:
                    await self._controllers.call(REPORT, [self._spec.gid, names], deadline_s=None)
                    return
                except Refused:  # they have another token; their log says so
                    await trio.sleep(REPORT_AGAIN_S)


async def run_peer(spec: PeerSpec, *, on_event: Callable[[Event], None], stop: trio.Event) -> None:
    """Run a peer of a shard group until `stop` is set."""
    await run_hosts(
        lambda damage: PeerHost(spec, GroupMachine(spec.shards), on_event, damage=damage),
        lambda host: host.run(stop, lambda host, rpc: AddressReport(spec, rpc)),
    )


DAMAGED_MAX, DAMAGED_S = 3, 60.0
"""A peer gives up if its state/ turns out to be damaged this often within this time."""
SHRINK_AGAIN_S = 60.0
"""The shortest time between two restarts that shrink files."""


async def run_hosts(make: Callable[[str], PeerHost], run: Callable[[PeerHost], Awaitable[None]]) -> None:
    """Run one host after another in this process, as long as each ends for a reason that the next one repairs: state/
    is damaged, or a file must be shrunk. Raises `StoreError` if state/ is damaged again and again."""
    host = make("")
    begun = [trio.current_time()]
    await run(host)
    while host.damage or host.shrink.is_set():
        shrinks = not host.damage
        if not shrinks:
            begun = [*begun[-DAMAGED_MAX:], trio.current_time()]
            if len(begun) > DAMAGED_MAX and begun[-1] - begun[0] < DAMAGED_S:
                raise StoreError(f"state/ was damaged {DAMAGED_MAX} times in {DAMAGED_S:.0f} s, now: {host.damage}")
        host = make(host.damage)
        if shrinks:
            host.shrink_from = trio.current_time() + SHRINK_AGAIN_S
        await run(host)
