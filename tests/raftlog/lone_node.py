"""One running node, peer 0, in virtual time. Its peers are puppets, and its disks can be held up."""

import zlib
from collections import deque
from dataclasses import replace
from hashlib import blake2b
from random import Random

import trio
from trio.lowlevel import spawn_system_task

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import StateMachine, encode_operations, plain
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    SnapshotChunk,
    VoteReply,
)
from shardkv.raftlog.node import Node
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import LOG_TABLES, init_empty_state, init_log_of_new_voter, read_journal, state_tables
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId
from shardkv.store.engine import StoreError
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from tests.raftlog.core_disk import membership_of
from tests.raftlog.lone_core import TIMES, entry

EPOCH_MS = 1_000_000
SETTLED_S = 1e-4
"""Enough for many commits, and too short for any timer of a node."""


def hash_of(keys):
    return blake2b(dumps(sorted(keys)), digest_size=16).digest()


class Rows(StateMachine):
    """A command is a row, and its first four bytes are the key. One that begins with a minus needs no space."""

    tables = ("rows", "more")
    awaited = None
    chores = 0

    def apply(self, txn, command, at, tick):
        txn.put("rows", command[:4], command)
        if self.awaited and command == self.awaited.command:
            self.awaited = None
        return command[:4]

    def grows(self, command):
        return not command.startswith(b"-")

    def alarm(self, txn):
        return self.awaited

    def background(self, txn, budget):
        if self.chores:
            self.chores -= 1
            txn.put("more", b"chores", dumps(self.chores))
        return bool(self.chores)

    def state_hash(self, txn):
        return hash_of(key for key, _ in txn.scan("rows"))


class HeldWriter:
    """A `Writer` that takes next to no time, and stops before each job of the step `held`."""

    def __init__(self, disk, takes_s):
        self._takes_s = takes_s
        self.disk, self.engine = disk, MemoryEngine(disk)
        self.steps = []
        self.held, self.inline = None, False
        self.waits_for_space, self.missing = False, 0
        self._jobs = deque()

    @property
    def busy_since(self):
        return 0.0 if self._jobs else None

    @property
    def unfinished(self):
        return len(self._jobs)

    def missing_bytes(self):
        return self.missing

    def submit(self, job, on_done, step=None):
        self._jobs.append((job, on_done, step.name))
        spawn_system_task(self._work)

    submit_inline = submit

    def commit_inline(self):
        return self.inline and self._commit()

    async def _work(self):
        await trio.sleep(self._takes_s)
        self._commit()

    def _commit(self):
        if not self._jobs or self._jobs[0][2] == self.held:
            return False
        job, on_done, step = self._jobs.popleft()
        with self.engine.write() as txn:
            result = job(txn)
        self.steps.append(step)
        on_done(result)
        return True

    async def go_on(self, until=None):
        self.held = until
        for _ in self._jobs:
            spawn_system_task(self._work)
        await trio.sleep(SETTLED_S)

    def keys(self, table):
        return list(self.disk.tables[table].keys)


class LoneNode:
    """It is its own transport. The peers in `puppets` vote for it and acknowledge what it sends. It ends with the
    test."""

    def __init__(self, voters=3, learners=0, *, level=HIGHEST_LEVEL, disks=None, config=None, lease=False, **limits):
        self.members = replace(membership_of(voters, learners), level=level)
        self.machine = Rows()
        self.disks = disks or (MemoryDisk(LOG_TABLES), MemoryDisk(state_tables(Rows.tables)))
        self.log, self.store = map(
            HeldWriter, self.disks, (1e-6, 1.37e-6), strict=False
        )  # commits then have a fixed order
        if not disks:
            with self.log.engine.write() as log, self.store.engine.write() as state:
                init_log_of_new_voter(log, self.members)
                init_empty_state(state)
        self.puppets, self.has = set(), dict.fromkeys(range(1, 9), 1)
        self.ignored = None
        """A kind of message that no puppet gets."""
        self.outbox, self.troubles, self.deaths, self.outcomes = [], [], [], []
        self.wall_ahead_ms = 0
        self.spent_s = 0.0
        """Added to the clock: the time that work takes."""
        initial = recover(self.log.engine, self.store.engine, 0)
        self.node = Node(
            RaftCore(0, RaftConfig(**TIMES | (config or {})), initial, Random(1), trio.current_time()),
            Rsm(self.machine, self.store),
            self.log,
            self,
            incarnation=100,
            clock=lambda: trio.current_time() + self.spent_s,
            wall_ms=lambda: EPOCH_MS + self.wall_ahead_ms + int(1000 * trio.current_time()),
            fatal=self.deaths.append,
            limits=NodeLimits(**limits),
            lease_reads=lease,
            trouble=self.troubles.append,
        )
        self.state = self.node.core.state
        self.ended = self._has_sent_time = False
        spawn_system_task(self._run)

    async def _run(self):
        try:
            await self.node.run()
        except* StoreError as errors:
            self.deaths += errors.exceptions
        self.ended = True

    def send(self, envelopes):
        self.outbox += envelopes
        for _, peer, message in envelopes:
            if peer in self.puppets and type(message) is not self.ignored and (reply := self._reply(peer, message)):
                self.node.deliver([Envelope(peer, 0, reply)])

    def _reply(self, peer, message):
        match message:
            case RequestVote(term, _, pre):
                return VoteReply(term, True, pre, wall_ms=self.node.wall_ms())
            case Heartbeat(term, _, context):
                return HeartbeatReply(term, self.has[peer], context, received=self.has[peer])
            case AppendEntries(term, prev) if prev.index > self.has[peer]:
                return AppendReply(term, None, prev.index, self.has[peer] + 1)
            case AppendEntries(term, prev, entries):
                self.has[peer] = max(self.has[peer], prev.index + len(entries))
                return AppendReply(term, self.has[peer])
        return None

    def sent(self, kind, to=None):
        """The messages of this kind that nobody has asked for yet."""
        found = [one for one in self.outbox if isinstance(one.message, kind) and to in (None, one.to)]
        self.outbox = [one for one in self.outbox if not (isinstance(one.message, kind) and to in (None, one.to))]
        return [one.message for one in found]

    async def hear(self, sender, message):
        self.node.deliver([Envelope(sender, 0, message)])
        await trio.sleep(SETTLED_S)

    async def wait(self, seconds=0):
        await trio.sleep(seconds + SETTLED_S)

    async def leading(self):
        self.puppets = set(self.members.voting[1:])
        with trio.fail_after(10):
            while not self.node.is_leader():
                await self.node.role_change()
        await self.wait()
        return self

    async def write(self, *commands):
        """Each in an entry of its own."""
        for command in commands:
            self.node.submit(plain(command), self.outcomes.append)
            await self.wait()

    async def append(self, *commands, commit=True, term=1):
        """From peer 1, as the leader."""
        last = self.state.log.last
        entries = [entry(term, at, encode_operations([plain(one)])) for at, one in enumerate(commands, last.index + 1)]
        await self.hear(1, AppendEntries(term, last, tuple(entries), commit and last.index + len(entries)))

    async def chunk(self, number, keys, whole=None, *, at=LogId(1, 9), name=7, value=b"v", **fields):  # noqa: B008
        """From peer 1. It is the last one if `whole` has all keys."""
        if whole and not self._has_sent_time:  # without a heartbeat, the node would hold the chunk back
            self._has_sent_time = True
            self.node.deliver([Envelope(1, 0, Heartbeat(self.state.term, 0))])
        data = fields.pop("data", None) or dumps([hash_of(whole or ()), 0, [["rows", key, value] for key in keys]])
        chunk = SnapshotChunk(self.state.term, (name, at), self.members, number, bool(whole), data, zlib.crc32(data))
        await self.hear(1, replace(chunk, **fields))

    @property
    def rows(self):
        return [key for key, _ in self.node.view.scan("rows")]

    @property
    def spare_rows(self):
        return self.store.keys(f"rows@{1 - self.node.rsm.slot}")

    @property
    def stored(self):
        """The indexes of the entries on the disk."""
        return [int.from_bytes(key, "big") for key in self.log.keys("entries")]

    @property
    def journal(self):
        with self.log.engine.read() as txn:
            return [line.name for line in read_journal(txn)]


def commands(count, size=4, first=0):
    return [(b"%04d" % number).ljust(size) for number in range(first, first + count)]
