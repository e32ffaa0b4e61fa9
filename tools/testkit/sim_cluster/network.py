"""The simulated network. It is deterministic, runs in virtual time, and has the same faults as the network of the
labs.

One task, `pump`, delivers everything in the order of time. Messages are encoded when they are sent and decoded when
they arrive. `crash` cuts off a host immediately: everything on its way to or from the host is lost, and nothing that
its tasks still do reaches the network. A restart creates a new `SimHost` with the same name.

Peers see a crash as a killed process: their connections to it break, and their new dials are refused. After a power
cut, or behind a cut link, they see only silence. Connections can also break, and dials can be refused, while a host is
still up.

Unless the conditions are `silent`, it differs from TCP in two ways, like the labs' network. If a request or reply is
lost, the call fails immediately. If a connection is cut, calls fail as unreachable, where TCP would let them time out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from random import Random
from typing import Any, Literal

import trio

from shardkv.raftlog.codec import CodecError, decode_message, loads
from shardkv.raftlog.messages import Envelope, Message
from shardkv.raftlog.messages import Request as PeerRequest
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import (
    DEFAULT_CALL_TIMEOUT_S,
    MAX_REPORTED_REDIALS,
    CallFailed,
    EnvelopeSink,
    ReplyPending,
    RequestSink,
    TooLong,
    WrongServer,
    no_answer_text,
)
from shardkv.raftlog.net.frames import MAX_ITEM_BYTES, encode_message_bytes, encode_reply, encode_request
from shardkv.raftlog.net.tcp_transport import REDIAL_BACKOFF_RANGE_S
from shardkv.tools.common.cuts import CutLinks, links_between, partition_links
from shardkv.tools.testkit.world.base.seeds import sub_rng
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock


@dataclass(frozen=True, slots=True)
class NetConditions:
    """The conditions of the network. Times are in seconds, shares from 0 to 1. Changing a default changes all
    published results of simulations."""

    delay_s: tuple[float, float] = (0.001, 0.004)
    """The delay in one direction, drawn for each message. It is never 0, or clients that call in a loop would stop
    virtual time."""
    request_loss: float = 0.0
    reply_loss: float = 0.0
    duplicate: float = 0.0
    """Share of peer messages that arrive twice."""
    reorder: float = 0.0
    """Share of messages, requests and replies that are delayed by `reorder_s` in addition."""
    reorder_s: tuple[float, float] = (0.2, 2.2)
    reply_reorder: float = 0.0
    """Share of replies that are delayed by 0.2 s to 2.2 s in addition, as in the labs."""
    slow_reader: float = 0.0
    """Share of reads that are postponed because the caller has no room for the reply yet (`Request.postpone`)."""
    unreachable_s: tuple[float, float] = (0.0005, 0.1)
    """How long a call to an unreachable server takes to fail."""
    broken_s: tuple[float, float] = (0.0005, 0.1)
    """How long after a server's crash its unanswered calls fail."""
    silent: bool = False
    """If true, the caller learns nothing about a lost request or reply, and requests or replies that leave at the same
    time are lost together, because TCP sends them in one frame. Otherwise the call fails immediately, as in the
    labs."""


RELIABLE = NetConditions()
UNRELIABLE = NetConditions(delay_s=(0.001, 0.027), request_loss=0.1, reply_loss=0.1)
"""The labs' unreliable network: messages take 1 to 27 ms, and a tenth of the requests and of the replies is lost."""


class SimHost:
    """A simulated machine. Its name is its address. `SimNetwork.host` creates it; a restart creates a new one with
    the same name. Set `alive` to False to cut it off for good."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.role = Role.PEER
        """The access role with which this host makes its calls."""
        self.sinks: dict[tuple[int, int], EnvelopeSink] = {}
        self.requests: RequestSink | None = None
        self.resume_request: Callable[[Callable[[], None]], None] = lambda again: again()
        """Continues a postponed request. A server sets this to handle errors as it does for new requests."""
        self.gid: int | None = None
        self.received = 0
        self.sent = 0
        self._alive = True
        self._open: dict[_Call, None] = {}  # calls that its handler has and has not answered, in order
        self.connected: dict[SimTransport, None] = {}
        """The transports of the peers that have a connection to this host, as an ordered set."""
        self._powered: bool | None = None
        """Whether the machine keeps its power in the next crash; set it before the crash.

        False is a power cut: no kernel is left to close connections or refuse dials. True is a killed process. None is
        also a killed process, except with TCP, where it is either with equal probability.
        """
        self._resumed: trio.Event | None = None
        self._is_muted = False
        """Whether the host is paused at a named point, so that what its code still sends is held too."""
        self._crash_peer: Callable[[], None] = lambda: None
        self._start_peer: Callable[[], None] = lambda: None
        """The callback with which the host's group restarts the peer on it. `_crash_peer` is the one that ends the
        peer."""
        self._held: deque[Callable[[], None]] = deque()

    def serve(self, gid: int, requests: RequestSink) -> None:
        """Answer calls as a server of this group."""
        self.gid, self.requests = gid, requests

    @property
    def alive(self) -> bool:
        """Whether the host can send and receive. Once False, it stays False: a restart creates a new host."""
        return self._alive

    @alive.setter
    def alive(self, alive: bool) -> None:
        assert self._alive or not alive, f"{self.name} is dead: a restart is a new host"
        was, self._alive = self._alive, alive
        if was and not alive:
            self.died()

    def died(self) -> None:
        """Fail the host's unanswered calls and, unless it lost power, break its connections. Called once, when `alive`
        becomes False."""
        opened, self._open = self._open, {}
        for call in opened:
            call.server_died()
        for transport in () if self._powered is False else self.connected:
            transport.disconnected(self.name)

    @property
    def paused(self) -> bool:
        """Whether the host is paused, so that everything that arrives is held until it resumes."""
        return self._resumed is not None

    def pause(self) -> None:
        """Pause the host, as SIGSTOP does: everything that arrives is held. Its own tasks must await `resumed`."""
        if self._resumed is None:
            self._resumed = trio.Event()

    def _pause_at_point(self) -> None:
        """Pause the host from within its own code, which runs on until its next wait. Nothing leaves until `resume`."""
        self._is_muted = True
        self.pause()

    def resume(self) -> None:
        """End the pause, and deliver what has arrived meanwhile, in order."""
        if self._resumed is not None:
            self._resumed.set()
            self._resumed, self._is_muted = None, False
            while self._held and self._resumed is None:
                self._held.popleft()()

    async def resumed(self) -> None:
        """Wait while it is paused."""
        while self._resumed is not None:
            await self._resumed.wait()

    def hold(self, act: Callable[[], None]) -> bool:
        """Return whether the host is paused. If so, queue `act` to be called when it resumes."""
        if self._resumed is not None:
            self._held.append(act)
        return self._resumed is not None

    def took(self, call: _Call) -> None:
        """Record that the host's handler has received `call`, which stays open until it is answered."""
        self.received += 1
        self._open[call] = None

    def answered(self, call: _Call) -> None:
        """Record that the host's handler has replied to `call`."""
        self._open.pop(call, None)


class SimRequest:
    """A `Request` that has arrived over the simulated network."""

    __slots__ = ("_answer", "_caller", "_postpone", "args", "method")

    def __init__(
        self,
        method: int,
        args: list[Any],
        answer: Callable[[Any], None],
        caller: SimHost,
        postpone: Callable[[Callable[[], None]], bool] = lambda again: False,
    ) -> None:
        self.method = method
        self.args = args
        self._answer: Callable[[Any], None] | None = answer
        self._caller = caller
        self._postpone = postpone

    @property
    def role(self) -> Role:
        """See `Request.role`."""
        return self._caller.role

    @property
    def token(self) -> bytes:
        """See `Request.token`. Here each host has its own."""
        return self._caller.name.encode()

    @property
    def gone(self) -> bool:
        """See `Request.gone`."""
        return not self._caller.alive

    def postpone(self, again: Callable[[], None]) -> bool:
        """See `Request.postpone`."""
        return self._postpone(again)

    def rest(self, *, resting: bool) -> None:
        """See `Request.rest`. There are no limits here."""

    def reply(self, body: Any) -> None:
        """See `Request.reply`."""
        answer, self._answer = self._answer, None
        assert answer is not None, f"a second reply to a request of method {self.method}"
        answer(body)


class SimNetwork:
    """All hosts of a simulated world. Create it inside `run_virtual`, and run `pump` in a task."""

    _real = False
    """Whether the hosts have simulated sockets and files, so that they run the complete production peer."""

    def __init__(self, rng: Random, conditions: NetConditions = RELIABLE) -> None:
        self.rng = rng
        self.conditions = conditions
        self.links: dict[tuple[str, str], NetConditions] = {}
        """Conditions of single links, by (source, target). All others have `conditions`."""
        self._late_s: dict[tuple[str, str], float] = {}
        """The extra delay in seconds that `Cluster.slow_link` has put on a link, by the names of its two hosts."""
        self.hosts: dict[str, SimHost] = {}
        self.requests_total = 0
        self.bytes_total = 0
        self.on_event: Callable[[str, float, str, str, bytes], None] = lambda *event: None
        """Called for each delivery: ("message" | "request" | "reply", time, source, target, its bytes)."""
        self._blocked = CutLinks()
        self._named: set[str] = set()
        """The host names that cuts have mentioned, kept to report misspelled ones. Such a host may be created later."""
        self._rejected: list[tuple[str, str]] = []
        """The links, as (source, target), on which a firewall refuses dials. A link is listed once for each active
        fault."""
        self._token = ""
        """The token to pass to `shardkv.connect`, or "" if that cannot reach these hosts."""
        self._frames: dict[tuple[str, str], tuple[float, float, bool]] = {}
        # Messages are immutable, so one that several peers send or receive is encoded and decoded only once.
        self.encoded = lru_cache(maxsize=64)(encode_message_bytes)
        self.decoded = lru_cache(maxsize=64)(_decode)
        clock = trio.lowlevel.current_clock()
        assert isinstance(clock, VirtualClock), f"a simulated network under the clock {clock}"
        self.clock = clock
        self.pump, self.later = clock.pump, clock.later

    # --- the world's side ----------------------------------------------------------------------------------------

    def host(self, name: str) -> SimHost:
        """Create a host. An older one with the same name is cut off."""
        self.crash(name)
        host = self.hosts[name] = SimHost(name)
        return host

    def _address(self, name: str) -> str:
        """Return the address at which callers reach the peer on host `name`."""
        return name

    def _host_and_client_names(self) -> tuple[list[str], list[str]]:
        """Return two sorted lists: the names of all hosts, and the names of the hosts that are not peers."""
        names = sorted(self.hosts)
        return names, [name for name in names if not name.startswith("server")]

    def crash(self, name: str) -> None:
        """Cut off a host for good. Calls to it fail. Calls that it made never return, because its tasks are about to
        be cancelled."""
        host = self.hosts.get(name)
        if host is not None:
            host.alive = False

    def _break(self, source: str, target: str) -> None:
        """Break the connection from peer `source` to peer `target`, while both stay up."""
        for transport in self.hosts[target].connected:
            if transport.host is self.hosts[source]:
                transport.disconnected(target)

    @contextmanager
    def _firewall_rejecting(self, sources: Sequence[str], target: str) -> Iterator[None]:
        """While the block runs, reject what the peers `sources` send to `target`, as a firewall would: their
        connections break, and their dials are refused. They still receive from `target`."""
        for source in sources:
            self._rejected.append((source, target))
            self._break(source, target)
        try:
            yield
        finally:
            for source in sources:
                self._rejected.remove((source, target))

    def block(self, source: str, target: str) -> None:
        """Cut one direction."""
        self._named.update((source, target))
        self._blocked.add((source, target))

    def unblock(self, source: str, target: str) -> None:
        """Restore one direction."""
        self._blocked.mend([(source, target)])

    def partition(self, *sides: Iterable[str], others: Literal["connected", "cut"] = "cut") -> None:
        """Cut the links between hosts of different sides. Earlier cuts end.

        A host that is on no side, such as a client's, reaches nobody. With `others="connected"` it still reaches all.
        """
        side_of = {name: number for number, side in enumerate(sides) for name in side}
        parts = [[name for name in side_of if side_of[name] == number] for number in range(len(sides))]
        self._named.update(side_of)
        links = partition_links(parts, self.hosts, others)
        self._blocked.clear()
        self._blocked.cut(links)

    def isolate(self, name: str, others: Iterable[str] | None = None) -> None:
        """Cut a host off from others, or from all that exist now. Earlier cuts stay."""
        self._named.update([name], hosts := list(self.hosts if others is None else others))
        self._blocked.cut(links_between([name], hosts))
        if others is None:
            self._blocked.isolated[name] = frozenset(hosts)

    def _without_effect(self) -> Iterator[str]:
        """Yield a message for each of the test's cuts that did less than intended, for example because it names an
        unknown host."""
        for name in sorted(self._named - self.hosts.keys(), key=str):
            yield f"a cut had no effect: no host is called {name!r}; there are {', '.join(self.hosts)}"

    def rejoin(self, name: str) -> None:
        """Remove all cuts of one host."""
        self._blocked.mend(self._blocked.of_host(name))

    def heal(self) -> None:
        """Remove all cuts."""
        self._blocked.clear()

    def reaches(self, source: str, target: str) -> bool:
        """Return whether the link from `source` to `target` is open, that is, not cut."""
        return not self._blocked or self._blocked.passes(source, target)

    def conditions_of(self, source: str, target: str) -> NetConditions:
        """The conditions of one link, in one direction."""
        return self.links.get((source, target), self.conditions)

    def delay(self, source: str, target: str, *, reply: bool = False) -> float:
        """Draw a one-way delay."""
        conditions = self.conditions_of(source, target)
        drawn = self.rng.uniform(*conditions.delay_s)
        if conditions.reorder and self.rng.random() < conditions.reorder:
            drawn += self.rng.uniform(*conditions.reorder_s)
        if reply and conditions.reply_reorder and self.rng.random() < conditions.reply_reorder:
            drawn += 0.2 + self.rng.uniform(0.0, self.rng.uniform(0.0, 2.0))
        return drawn + self._late_s.get((source, target), 0.0) if self._late_s else drawn

    def frame(self, source: str, target: str, *, reply: bool = False) -> tuple[float, bool]:
        """Draw the one-way delay of a request or reply, and whether it is lost. See `NetConditions.silent`."""
        conditions, now = self.conditions_of(source, target), self.clock.now
        left, delay_s, lost = self._frames.get((source, target), (-1.0, 0.0, False))
        if left != now or not conditions.silent:
            delay_s = self.delay(source, target, reply=reply)
            lost = self.rng.random() < (conditions.reply_loss if reply else conditions.request_loss)
            self._frames[source, target] = now, delay_s, lost
        return delay_s, lost

    # --- handles -------------------------------------------------------------------------------------------------

    def transport(self, host: SimHost, gid: int, names: dict[int, str]) -> SimTransport:
        """Create the transport through which the peer on `host` talks to its group. `names` maps peer numbers to host
        names."""
        return SimTransport(self, host, gid, names)

    def rpc(self, host: SimHost) -> SimRpcClient:
        """Create an RPC client whose calls leave from `host`."""
        return SimRpcClient(self, host)


def _decode(data: bytes) -> Message:
    return decode_message(loads(data))


class SimTransport:
    """The `Transport` that carries one peer's Raft messages over the simulated network."""

    def __init__(self, net: SimNetwork, host: SimHost, gid: int, names: dict[int, str]) -> None:
        self.net = net
        self.host = host
        self.gid = gid
        self.names = names
        self.requests_sent = 0
        self.on_broken: Callable[[int], None] = lambda peer: None
        self.on_unreachable: Callable[[int], None] = lambda peer: None
        self.on_moving: Callable[[int], None] = lambda peer: None

    def listen(self, me: int, deliver: EnvelopeSink) -> None:
        """Pass messages for the peer `me` of the group to `deliver`."""
        self.host.sinks[self.gid, me] = deliver

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """See `Transport.send`. Messages of a crashed host are dropped."""
        if not self.host.alive or (self.host._is_muted and self.host.hold(partial(self.send, list(envelopes)))):
            return
        for envelope in envelopes:
            message = envelope.message
            data = self.net.encoded(message)
            request = isinstance(message, PeerRequest)
            if request:
                self.requests_sent += 1
                self.host.sent += 1
                self.net.requests_total += 1
            self.net.bytes_total += len(data)
            self._send(envelope.sender, envelope.to, data, request)

    def _send(self, sender: int, to: int, data: bytes, request: bool) -> None:
        net, source, target = self.net, self.host.name, self.names.get(to)
        if target is None or len(data) > MAX_ITEM_BYTES or (source, target) in net._rejected:
            return
        conditions = net.conditions_of(source, target)
        if net.rng.random() < (conditions.request_loss if request else conditions.reply_loss):
            return
        copies = 2 if conditions.duplicate and net.rng.random() < conditions.duplicate else 1
        aimed = net.hosts.get(target)  # not its successor, if it dies meanwhile
        if aimed is not None:
            aimed.connected[self] = None
        for _ in range(copies):
            net.later(net.delay(source, target, reply=not request), lambda: self._arrive(aimed, sender, to, data))

    def disconnected(self, name: str) -> None:
        """Break this peer's connection to host `name`. The peer notices after a short random delay."""
        broken_s = self.net.conditions_of(name, self.host.name).broken_s
        self.net.later(self.net.rng.uniform(*broken_s), lambda: self._on_connection_broken(name))

    def _on_connection_broken(self, name: str) -> None:
        if (
            self.host.alive
            and self.net.reaches(name, self.host.name)
            and not self.host.hold(lambda: self._on_connection_broken(name))
        ):
            for peer in [peer for peer, its in self.names.items() if its == name]:
                self.on_broken(peer)
                self._dial(peer, name, 0)

    def _dial(self, peer: int, name: str, failures: int) -> None:
        """Redial `peer` on host `name`, with the backoff that `TcpTransport` uses after `failures` failed attempts.
        Only a refused dial has an effect, because simulated messages need no connection."""
        net, source = self.net, self.host.name
        rng = sub_rng(failures, "dial", source, name, net.clock.now)
        pause_s = REDIAL_BACKOFF_RANGE_S[0] * 2 ** (failures - 1) * rng.uniform(0.5, 1.0) if failures else 0.0

        def arrive() -> None:
            host = net.hosts[name]
            refused = (source, name) in net._rejected or (not host.alive and host._powered is not False)
            if refused and net.reaches(source, name):
                net.later(rng.uniform(*net.conditions_of(name, source).delay_s), back)

        def back() -> None:
            if self.host.alive and net.reaches(name, source) and not self.host.hold(back):
                self.on_unreachable(peer)
                if failures + 1 < MAX_REPORTED_REDIALS:
                    self._dial(peer, name, failures + 1)

        net.later(pause_s + rng.uniform(*net.conditions_of(source, name).delay_s), arrive)

    def _arrive(self, host: SimHost | None, sender: int, to: int, data: bytes) -> None:
        if host is None or not host.alive or not self.host.alive or not self.net.reaches(self.host.name, host.name):
            return
        sink = host.sinks.get((self.gid, to))
        if sink is None or host.hold(lambda: self._arrive(host, sender, to, data)):
            return
        message = self.net.decoded(data)
        host.received += int(isinstance(message, PeerRequest))
        self.net.on_event("message", self.net.clock.now, self.host.name, host.name, data)
        sink([Envelope(sender, to, message)])


class SimRpcClient:
    """See `RpcClient`. Made by `SimNetwork.rpc`."""

    def __init__(self, net: SimNetwork, host: SimHost) -> None:
        self.net = net
        self.host = host
        self.requests_sent = 0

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
        """See `RpcClient.call`. As in the labs, a lost request or reply fails immediately, unless the conditions are
        `silent`. On a crashed host the call never returns: a client that has not been cancelled yet would only retry
        forever."""
        await self.host.resumed()
        if not self.host.alive:
            await trio.sleep_forever()
        try:
            data = encode_request(self.requests_sent, method, args)
        except CodecError as error:
            raise TooLong(f"a request that can't be sent: {error}") from error
        call = _Call(self, address, gid, data)
        self.requests_sent += 1
        self.host.sent += 1
        self.net.requests_total += 1
        call.start()
        return await self._reply(call, keep, timeout_s)

    def start_soon(self, work: Callable[[], Awaitable[None]]) -> None:
        """See `RpcClient.start_soon`. The task ends with the simulated world."""
        trio.lowlevel.spawn_system_task(work)

    async def _reply(self, call: _Call, keep: bool, timeout_s: float) -> Any:
        with trio.move_on_after(max(timeout_s, 0.0)):
            await call.done.wait()
        if not self.host.alive:
            await trio.sleep_forever()
        if call.failed is not None:
            raise call.failed
        if call.body is not None:
            return loads(call.body)[1]
        text = no_answer_text(call.address, timeout_s)
        raise ReplyPending(text, partial(self._reply, call, False)) if keep else CallFailed(text, sent=True)


class _Call:
    """One simulated RPC, from sending the request until its reply or failure."""

    def __init__(self, client: SimRpcClient, address: str, gid: int | None, data: bytes) -> None:
        self.net = client.net
        self.host = client.host
        self.address = address
        self.gid = gid
        self.data = data
        self.done = trio.Event()
        self.body: bytes | None = None
        self.failed: CallFailed | None = None

    def _end(self, failed: CallFailed | None, body: bytes | None = None) -> None:
        if not self.done.is_set() and self.host.alive and not self.host.hold(lambda: self._end(failed, body)):
            self.failed, self.body = failed, body
            self.done.set()

    def _fail(self, why: str, *, sent: bool, after_s: float, elsewhere: bool = False) -> None:
        text = f"{self.address}: {why}"
        failed = WrongServer(text) if elsewhere else CallFailed(text, sent=sent)
        self.net.later(after_s, lambda: self._end(failed))

    def _lose(self, why: str, conditions: NetConditions, after_s: float) -> None:
        if not conditions.silent:
            self._fail(why, sent=True, after_s=after_s)

    def start(self) -> None:
        """Send the request."""
        net, source, target = self.net, self.host.name, self.address
        net.bytes_total += len(self.data)
        aimed = net.hosts.get(target)  # not its successor, if it dies meanwhile
        delay_s, lost = net.frame(source, target)
        if lost:
            self._lose("the request was lost", net.conditions_of(source, target), delay_s)
        else:
            net.later(delay_s, lambda: self._arrive(aimed))

    def _arrive(self, server: SimHost | None) -> None:
        net, source = self.net, self.host.name
        if not self.host.alive:
            return
        if server is None or not server.alive or server.requests is None or not net.reaches(source, self.address):
            if net.conditions_of(source, self.address).silent and server is not None and server.alive:
                return
            unreachable_s = net.conditions_of(source, self.address).unreachable_s
            self._fail("unreachable", sent=False, after_s=net.rng.uniform(*unreachable_s))
            return
        if server.hold(lambda: self._arrive(server)):
            return
        if self.gid != server.gid:
            why = f"refused: this is a server of group {server.gid}, not of group {self.gid}"
            after_s = net.delay(self.address, source, reply=True)
            self._fail(why, sent=False, after_s=after_s, elsewhere=self.gid is not None)
            return
        server.took(self)
        net.on_event("request", self.net.clock.now, source, self.address, self.data)
        _, method, args = loads(self.data)

        def go_on(again: Callable[[], None]) -> None:
            if server.alive and not server.hold(lambda: go_on(again)):
                server.resume_request(again)

        def postpone(again: Callable[[], None]) -> bool:
            share = net.conditions_of(self.address, source).slow_reader
            if not share or net.rng.random() >= share:
                return False
            net.later(net.rng.uniform(0.001, 0.3), lambda: go_on(again))
            return True

        server.requests([SimRequest(method, args, lambda body: self._reply(server, body), self.host, postpone)])

    def server_died(self) -> None:
        """Fail the call after a short delay, because the server crashed while handling it."""
        broken_s = self.net.conditions_of(self.address, self.host.name).broken_s
        self._fail("its server died", sent=True, after_s=self.net.rng.uniform(*broken_s))

    def _reply(self, server: SimHost, body: Any) -> None:
        if not server.alive or (server._is_muted and server.hold(partial(self._reply, server, body))):
            return
        server.answered(self)
        net, source, target = self.net, self.address, self.host.name
        delay_s, lost = net.frame(source, target, reply=True)
        try:
            data = encode_reply(0, body)
        except CodecError as error:
            self._fail(f"no reply: {error}", sent=True, after_s=delay_s)
            return
        net.bytes_total += len(data)
        if lost:
            self._lose("the reply was lost", net.conditions_of(source, target), delay_s)
        else:
            net.later(delay_s, lambda: self._deliver_reply(server, data))

    def _deliver_reply(self, server: SimHost, data: bytes) -> None:
        if server.alive and self.net.reaches(server.name, self.host.name):
            self.net.on_event("reply", self.net.clock.now, server.name, self.host.name, data)
            self._end(None, data)
        elif not (server.alive and self.net.conditions_of(server.name, self.host.name).silent):
            after_s = self.net.delay(server.name, self.host.name)
            self._fail("cut off before its reply came", sent=True, after_s=after_s)
