"""What a peer owes to others, read off its connections: what it has sent is what they may build on.

Nothing of the program takes part in this: the bytes that went over its sockets are put together to frames and decoded.

* Who asks for votes in a term, grants one, or leads, has stored the term and that vote.
* Who acknowledges entries up to an index (or says in a heartbeat's answer that it holds them, or that a snapshot is in
  place) has stored them: the entry at that index is the one that the leader of the term has there. It may be cut off
  later, but only when the leader of a later term sends another entry for that index or one below.
* Who answers OK to a client's write has stored an entry with it, for good.

The life of the recorded peer: three peers, clients, and what makes the one under strace do all that touches its disk.

It leads, compacts and flushes; takes entries that nobody else gets, which are cut off later; falls behind the others'
compact base and gets a snapshot; is started again; follows, votes, campaigns. The two others are ordinary processes.

What a crash may leave of the recorded peer, and what it may not.

* Its directory is there once its creation was reported; before, it can be made (again).
* It opens and recovers as a start does ("recovered"), as a voter and with nothing to be repaired: healing is for
  damage, and a
  power cut does none. What its directory then holds passes `inspect verify`.
* Its term, vote and number of starts are not older than what it let others know, and so is its log: the entry that it
  acknowledged last is there, or below the log's base.
* Every write that was answered with OK is in its state or in its log.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import trio

from shardkv.client.api import make_group_client
from shardkv.client.group_caller import GroupCaller
from shardkv.errors import KvError
from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.peer.status import PeerStatus
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TransferNow,
    VoteReply,
)
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.raftlog.net.frames import (
    ConnectionKind,
    Deframer,
    Hello,
    decode_hello,
    decode_messages,
    decode_replies,
    decode_requests,
)
from shardkv.raftlog.storage import read_applied, read_entries, read_hard_state, read_log_base, read_start_count
from shardkv.raftlog.types import HardState, LogId
from shardkv.store.engine import StoreError
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_status, peer_statuses
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from shardkv.tools.inspect.disk.verify import verify_peer
from shardkv.tools.testkit.powercut.disk import BEGIN, ProgramOutputMark, SocketData, Step
from shardkv.tools.testkit.powercut.strace import strace_command
from shardkv.tools.testkit.powercut.syscalls import BadTrace
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Install, Method, Put, decode_command, encode_command
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, decode_reply, decode_reply_array
from shardkv.wire.shard_copy import new_empty_shard_summary
from tests.powercut.peer_load import CLUSTER, GID, SHARDS, Plan, die_with_parent, spec_of, value_of


@dataclass(slots=True)
class _Connection:
    """`called`: the recorded peer dialled. `hello` comes from who dialled; the other side's first frame is its
    welcome."""

    called: bool | None = None
    hello: Hello | None = None
    welcomed: bool = False
    outgoing: Deframer = field(default_factory=Deframer)
    incoming: Deframer = field(default_factory=Deframer)
    writes: dict[int, Put] = field(default_factory=dict)


class PeerWitness:
    """See the module. `owed` is for `peer_check`."""

    def __init__(self, me: int) -> None:
        self._me = me
        self._connections: dict[int, _Connection] = {}
        self._created = False
        self._boot = 0
        self._term = 0
        self._vote: int | None = None
        self._seen = 0  # the latest term of any leader, ours included
        self._known: dict[int, int] = {}  # index -> term of the entry that the latest leader has there
        self._promised: tuple[int, int] | None = None  # (index, term of the entry there)
        self._acknowledged: dict[str, int] = {}
        self._covered: dict[str, int] = {}

    def owed(self) -> dict[str, Any]:
        """{created, boot, term, vote, promised: [index, term] or None, acknowledged: {key: number}}."""
        return {
            "created": self._created,
            "boot": self._boot,
            "term": self._term,
            "vote": self._vote,
            "promised": None if self._promised is None else list(self._promised),
            "acknowledged": dict(self._acknowledged),
        }

    def covered(self) -> dict[str, int]:
        """How often each durable step was done and each kind of promise made."""
        return dict(sorted(self._covered.items()))

    # --- the stream --------------------------------------------------------------------------------------------------

    def apply_step(self, step: Step) -> None:
        """See one step. What is sent counts from when the kernel was asked to send it."""
        if step.moment is not BEGIN:
            return
        match step.action:
            case ProgramOutputMark(text):
                self._mark(*text.rstrip("\n").partition(" ")[::2])
            case SocketData(socket, _, b""):
                self._connections[socket] = _Connection()
            case SocketData(socket, out, data):
                self._talk(self._connections[socket], out, data)
            case _:
                pass

    def _mark(self, verb: str, what: str) -> None:
        match verb:
            case "created":
                self._created = True
            case "recovered":
                self._boot = int(what)
                self._count("starts")
            case "cuts":
                self._count("log cuts", int(what))
            case _:
                self._count(what)

    def _talk(self, connection: _Connection, out: bool, data: bytes) -> None:
        if connection.called is None:
            connection.called = out
        for body in (connection.outgoing if out else connection.incoming).feed(data):
            if connection.hello is None:
                connection.hello = decode_hello(body)
            elif not connection.welcomed and out != connection.called:
                connection.welcomed = True
            elif connection.hello.kind is ConnectionKind.PEER:
                to = connection.hello.to
                for message in decode_messages(body) if out == connection.called else ():  # else signs of life
                    self._sent(to, message) if out else self._received(message)
            elif not connection.called:
                self._client(connection, out, body)

    def _count(self, what: str, count: int = 1) -> None:
        self._covered[what] = self._covered.get(what, 0) + count

    # --- clients -----------------------------------------------------------------------------------------------------

    def _client(self, connection: _Connection, out: bool, body: bytes) -> None:
        if out:
            for call, reply in decode_replies(body):
                put = connection.writes.pop(call, None)
                if put is not None and decode_reply_array(reply)[:1] == [Code.OK]:
                    self._acknowledged[put.key.decode()] = number_of(put.value)
                    self._count("writes answered")
            return
        for call, method, args in decode_requests(body):
            for put in _puts(method, args):
                connection.writes[call] = put

    # --- peers -------------------------------------------------------------------------------------------------------

    def _sent(self, to: int, message: Message) -> None:
        match message:
            case RequestVote(term=term, pre=False):
                self._stored(term, self._me)
                self._count("candidacies sent")
            case VoteReply(term=term, granted=True, pre=False):
                self._stored(term, to)
                self._count("votes sent")
            case AppendEntries(term=term):
                self._stored(term, self._me)
                self._learn(term, message)
            case Heartbeat(term=term) | TransferNow(term=term) | SnapshotChunk(term=term):
                self._stored(term, self._me)
            case AppendReply(term=term, match=int(match)) | HeartbeatReply(term=term, match=match) if match:
                self._stored(term, None)
                self._promise(term, match)
                self._count("acknowledgements sent")
            case SnapshotReply(term=term, snapshot=(_, at), installed=True):
                self._stored(term, None)
                self._known[at.index] = at.term
                self._promise(term, at.index)
                self._count("snapshots acknowledged")
            case _:
                pass

    def _received(self, message: Message) -> None:
        match message:
            case AppendEntries(term=term):
                self._learn(term, message)
            case SnapshotChunk(term=term, snapshot=(_, at)):
                self._leads(term, {at.index: at.term})
            case _:
                pass

    def _stored(self, term: int, vote: int | None) -> None:
        """The term is durable, and in it the vote if one is named."""
        if term > self._term:
            self._term, self._vote = term, vote
        elif term == self._term and vote is not None:
            self._vote = vote

    def _learn(self, term: int, message: AppendEntries) -> None:
        found = {entry.id.index: entry.id.term for entry in message.entries}
        if message.prev.index:
            found[message.prev.index] = message.prev.term
        self._leads(term, found)

    def _leads(self, term: int, found: dict[int, int]) -> None:
        """The leader of a term has these entries. One that differs from what was known cuts off all from there on."""
        if term < self._seen:
            return
        self._seen = term
        for index in sorted(found):
            if self._known.get(index, found[index]) != found[index]:
                self._known = {at: its for at, its in self._known.items() if at < index}
                if self._promised is not None and self._promised[0] >= index:
                    kept = max(self._known, default=0)
                    self._promised = (kept, self._known[kept]) if kept else None
                    self._count("cuts of what was acknowledged")
            self._known[index] = found[index]

    def _promise(self, term: int, index: int) -> None:
        known = self._known.get(index)
        if known is not None and (self._promised is None or index >= self._promised[0]):
            self._promised = (index, known)


def _puts(method: int, args: list[Any]) -> Iterator[Put]:
    """The write that a request is."""
    if method == Method.WRITE:
        try:
            command = decode_command(args[4])
        except CodecError, IndexError:
            return
        if isinstance(command, Put):
            yield command


def number_of(value: bytes) -> int:
    """The number that a value of the load begins with."""
    return int(value.partition(b" ")[0])


RECORDED = 0
CLIENTS = 6
LIVES = 2
LIMIT_S = 240.0
"""The longest that the whole may take; on an idle machine it takes a tenth of it."""
KEYS = 5
"""So many keys of each kind has a client."""
LARGE_PUTS = 4
"""Of each client while the recorded peer is stopped: together more than one piece of a snapshot."""


class Died(BadTrace):
    """A peer ended that should live; its last words."""


@dataclass
class Peer:
    """A process of a peer. `command` starts it."""

    number: int
    command: list[str]
    events: Path
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, with its events appended to its file."""
        with self.events.open("ab") as out:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, preexec_fn=die_with_parent
            )

    def pid(self) -> int:
        """Of the peer itself, not of its tracer."""
        begun = [line for line in self.events.read_text().splitlines() if '"begun"' in line]
        return int(json.loads(begun[-1])["pid"])

    def check(self) -> None:
        """Raise `Died` if it does not run."""
        if self.process is None or self.process.poll() is not None:
            words = self.events.read_text().strip().splitlines()
            raise Died(f"peer {self.number} ended: {words[-1] if words else 'no word'}")

    def end(self, by: signal.Signals = signal.SIGKILL) -> None:
        """End it, and wait."""
        if self.process is None:
            return
        with suppress(ProcessLookupError, IndexError):
            self.signal(by)
        try:
            self.process.wait(15)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.process = None

    def signal(self, number: signal.Signals) -> None:
        """To the peer itself."""
        os.kill(self.pid(), number)


@dataclass
class Drive:
    """The three of them and their clients."""

    peers: list[Peer]
    addresses: list[str]
    rpc: RpcClient
    rng: Random
    numbers: dict[str, int] = field(default_factory=dict)

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def until(self, holds: Callable[[dict[int, PeerStatus]], bool], alive: tuple[int, ...] = (0, 1, 2)) -> None:
        """Wait until the statuses of the peers that answer are so."""
        while True:
            for number in alive:
                self.peers[number].check()
            names = {str(at): self.addresses[at] for at in alive}
            found = {int(name): status for name, status in (await peer_statuses(self.rpc, names)).items()}
            if holds(found):
                return
            await trio.sleep(0.03)

    async def led(self, alive: tuple[int, ...] = (0, 1, 2)) -> int:
        """Who leads, once somebody does."""
        leader: list[int] = []

        def holds(found: dict[int, PeerStatus]) -> bool:
            leader[:] = [at for at, status in found.items() if status["role"] == "leader"]
            return bool(leader)

        await self.until(holds, alive)
        return leader[0]

    async def all_equal(self) -> None:
        """All three have applied the same."""
        await self.until(
            lambda found: len(found) == 3 and len({tuple(status["applied"]) for status in found.values()}) == 1
        )

    async def lead_by(self, wanted: int) -> None:
        """Have one of them lead."""
        while (leader := await self.led()) != wanted:
            with suppress(CallFailed):
                await self.rpc.call(self.addresses[leader], int(Method.PEER_TRANSFER), [wanted])
            await trio.sleep(0.1)

    # --- load --------------------------------------------------------------------------------------------------------

    async def puts(self, count: int, *, kind: str = "key", deadline_s: float = 10.0, sessions: bool = True) -> None:
        """`count` writes of each client, each to keys of its own, whose values count up."""
        async with trio.open_nursery() as nursery:
            for client in range(CLIENTS):
                nursery.start_soon(self._client, client, count, kind, deadline_s, sessions)

    async def _client(self, client: int, count: int, kind: str, deadline_s: float, sessions: bool) -> None:
        kv = make_group_client(self.rpc, self.addresses, rng=Random(self.rng.random()), gid=GID, sessions=sessions)
        for at in range(count):
            key = f"{kind}-{client}-{at % KEYS}"
            number = self.numbers[key] = self.numbers.get(key, 0) + 1
            with suppress(KvError):
                await kv.put(key, value_of(key, number), deadline_s=deadline_s)

    # --- the story ---------------------------------------------------------------------------------------------------

    async def play(self) -> None:
        """All of it."""
        await self.led()
        client = GroupCaller(self.rpc, GID, self.addresses, rng=Random(1))
        await client.command(encode_command(Install(0, 1, new_empty_shard_summary(1))), deadline_s=20)
        await self.lead_by(RECORDED)
        await self.puts(14)
        await self.cut_off()
        await self.fall_behind()
        await self.start_again()
        await self.elections()
        await self.puts(6)
        await self.all_equal()

    async def cut_off(self) -> None:
        """It leads, and takes writes that reach nobody; the others go on without it."""
        others = [peer for peer in self.peers if peer.number != RECORDED]
        alone = False
        while not alone:  # it may have been deposed before a write came: once more
            await self.lead_by(RECORDED)
            for peer in others:
                peer.end()
            await self.puts(1, deadline_s=0.25, sessions=False)  # a new session would first need a read
            status = await peer_status(self.rpc, self.addresses[RECORDED], 5.0)
            alone = status is not None and status["last"][1] > status["commit"]
            if alone:
                self.peers[RECORDED].signal(signal.SIGSTOP)
            for peer in others:
                peer.start()
        await self.led((1, 2))
        await self.puts(2)
        self.peers[RECORDED].signal(signal.SIGCONT)
        await self.all_equal()

    async def fall_behind(self) -> None:
        """It is stopped until the others have compacted what it would need next, and more than one piece is to be
        sent."""
        await self.puts(2)
        await self.all_equal()
        status = await peer_status(self.rpc, self.addresses[RECORDED], 5.0)
        assert status is not None, "it was asked a moment ago"
        self.peers[RECORDED].signal(signal.SIGSTOP)
        await self.led((1, 2))
        await self.puts(LARGE_PUTS, kind="large")
        await self.puts(8)
        last = status["last"][1]
        await self.until(
            lambda found: len(found) == 2 and all(its["log_from"] > last + 1 for its in found.values()), (1, 2)
        )
        self.peers[RECORDED].signal(signal.SIGCONT)
        await self.all_equal()

    async def start_again(self) -> None:
        """It ends in good order and is started again, while the others go on."""
        self.peers[RECORDED].signal(signal.SIGTERM)
        await self.puts(3)
        await self.all_equal()

    async def elections(self) -> None:
        """Whoever leads dies, twice: it votes, or campaigns."""
        for _ in range(2):
            await self.lead_by(1 + self.rng.randrange(2))
            await self.puts(2)
            leader = await self.led()
            if leader != RECORDED:
                self.peers[leader].end()
                await self.led(tuple(at for at in range(3) if at != leader))
                await self.puts(2)
                self.peers[leader].start()
                await self.all_equal()


async def drive(
    folder: Path, root: Path, marks: Path, trace: Path, seed: int, planted: str
) -> tuple[list[int], dict[str, int]]:
    """Play it; the trace is whole on return. The peers' ports, and how often each key was written at most. Raises
    `BadTrace`, `FileNotFoundError` without strace."""
    ports = free_ports(3)
    async with _peers(folder, root, marks, trace, ports, planted) as peers:
        async with open_rpc_client(CLUSTER, None) as rpc:
            with trio.move_on_after(LIMIT_S) as scope:
                it = Drive(peers, [f"127.0.0.1:{port}" for port in ports], rpc, Random(seed))
                await it.play()
            if scope.cancelled_caught:
                raise BadTrace(f"the recorded peer and its group did not come through within {LIMIT_S:g} s")
        peers[RECORDED].end(signal.SIGTERM)
    return ports, it.numbers


@asynccontextmanager
async def _peers(
    folder: Path, root: Path, marks: Path, trace: Path, ports: list[int], planted: str
) -> AsyncIterator[list[Peer]]:
    peers = []
    for number in range(len(ports)):
        here = root if number == RECORDED else folder
        directory = str(here / f"server-{GID}-{number}")
        own = str(marks if number == RECORDED else folder / f"marks-{number}")
        plan = Plan(directory, number, ports, own, LIVES if number == RECORDED else 1)
        file = folder / f"peer-{number}.json"
        file.write_text(json.dumps(plan.as_json()), encoding="utf-8")
        command = [sys.executable, "-m", "tests.powercut.peer_load", str(file)]
        if number == RECORDED:
            command = strace_command(trace, [*command, *([planted] if planted else [])], sockets=True)
        peers.append(Peer(number, command, folder / f"events-{number}"))
    try:
        for peer in peers:
            peer.start()
        yield peers
    finally:
        for peer in peers:
            peer.end()


def check(root: Path, owed: dict[str, Any], setup: dict[str, Any]) -> list[str]:
    """Recover a state; what is wrong with it. A damaged file may kill this process."""
    spec = spec_of(root / setup["name"], setup["peer"], setup["ports"])
    try:
        if not (spec.directory / "log").is_dir():
            if owed["created"]:
                return ["the peer's log is gone: its creation was acknowledged"]
            create_peer_directory(spec)
        found = trio.run(_start, spec)
    except StoreError as error:
        return [f"recovery failed: {error}"]
    found += [f"inspect verify: {finding}" for finding in verify_peer(spec.directory).findings]
    return found or list(_missing(spec.directory, owed, setup["numbers"]))


async def _start(spec: PeerSettings) -> list[str]:
    """A start, up to "recovered"; what it had to repair."""
    events: list[dict[str, Any]] = []
    replica = RaftReplica(spec, GroupMachine(SHARDS), events.append)
    try:
        replica.report_recovered()
    finally:
        replica.close()
    told = [
        f"the start repaired what a power cut must not damage: {e['text']}" for e in events if e["event"] == "repaired"
    ]
    modes = [event["mode"] for event in events if event["event"] == "recovered"]
    return told if modes == ["voter"] else [*told, f"after the start the peer is {modes}, not a voter"]


def _missing(directory: Path, owed: dict[str, Any], numbers: dict[str, int]) -> list[str]:
    with open_peer(directory) as peer, peer.view(SHARDS) as view:
        assert view.log is not None
        base, _ = read_log_base(view.log)
        entries = list(read_entries(view.log))
        applied = read_applied(view.meta)[0]
        wrong = _hard(read_hard_state(view.log), owed)
        if read_start_count(view.log) <= owed["boot"]:
            wrong.append(f"start {owed['boot']} was reported, this is called start {read_start_count(view.log)}")
        wrong += _promise(base, [entry.id for entry in entries], owed["promised"])
        with open_overlay_replayer(view) as player:
            for entry in entries[applied.index - base.index :]:
                player.apply_entry(entry)
            for key in sorted(numbers):
                reply = decode_reply(
                    view.machine.read(player.view, Method.GET, [key.encode()]), OK_FIELD_COUNT_BY_METHOD[Method.GET]
                )
                value = reply.fields[0] if reply.code is Code.OK else b"0 "
                wrong += _write(key, value, owed["acknowledged"].get(key, 0), numbers[key])
        return wrong


def _write(key: str, value: bytes, acknowledged: int, most: int) -> list[str]:
    """The newest write of a key that was answered with OK is there, or a later one, as it was written."""
    number = number_of(value)
    if number < acknowledged:
        return [f"write {acknowledged} of {key} was acknowledged, {number or 'nothing'} is found"]
    if number and (number > most or value != value_of(key, number)):
        return [f"the value of {key} was never written: {value[:40]!r}"]
    return []


def _hard(hard: HardState, owed: dict[str, Any]) -> list[str]:
    """Term and vote."""
    if hard.term < owed["term"]:
        return [f"term {owed['term']} was made known to others, term {hard.term} is found"]
    if hard.term == owed["term"] and owed["vote"] not in (None, hard.vote):
        return [f"peer {owed['vote']} was given the vote of term {hard.term}; the vote that is found is {hard.vote}"]
    return []


def _promise(base: LogId, ids: list[LogId], promised: list[int] | None) -> list[str]:
    """The entry that was acknowledged last."""
    if promised is None or promised[0] <= base.index:
        return []
    index, term = promised
    at = index - base.index - 1
    if at >= len(ids):
        return [f"entry {term}:{index} was acknowledged; the log ends at {len(ids) + base.index}"]
    if ids[at].term != term:
        return [f"entry {term}:{index} was acknowledged; the log has {ids[at].term}:{index} there"]
    return []
