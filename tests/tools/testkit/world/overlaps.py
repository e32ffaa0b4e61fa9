"""Two mistakes that need faults which overlap. With `wrong=False` each program is its own correct twin."""

from __future__ import annotations

import json
import os
import random
import zlib
from contextlib import suppress
from pathlib import Path

import trio

from shardkv.testing import World
from tests.tools.testkit.world.mistakes import read_line, sync_folder, write_synced

PEERS = ("a", "b", "c")
ELECTION_S, HEARTBEAT_S = (0.15, 0.3), 0.05


class Raft:
    """Elections, and a log that gets an entry from each leader. The mistake: the vote is not stored."""

    def __init__(self, name, leaders, wrong):
        self.name, self.leaders, self.wrong = name, leaders, wrong
        self.others = [peer for peer in PEERS if peer != name]
        self.term, self.vote, self.log = (
            json.loads(Path("state").read_text()) if Path("state").exists() else (0, None, [0])
        )
        sync_folder()
        self.stored, self.votes, self.leads = self.state(), set(), False
        self.wait()

    def state(self):
        return json.dumps([self.term, None if self.wrong else self.vote, self.log]).encode()

    def store(self):
        if (state := self.state()) != self.stored:
            write_synced("new", state)
            Path("new").replace("state")
            sync_folder()
            self.stored = state

    def wait(self):
        self.due = trio.current_time() + (HEARTBEAT_S if self.leads else random.uniform(*ELECTION_S))

    def time_out(self):
        if not self.leads:
            self.term, self.vote, self.votes = self.term + 1, self.name, {self.name}
        self.wait()
        return [(peer, "append" if self.leads else "ask") for peer in self.others]

    def on_message(self, peer, kind, term, log):
        if term > self.term:
            self.term, self.vote, self.votes, led, self.leads = term, None, set(), self.leads, False
            if led:
                self.wait()
        if term < self.term:
            return [(peer, "no")]
        if kind == "append":
            self.votes = set()
            self.wait()
            if self.log[: len(log)] != log:
                self.log = log
                return [(peer, "appended")]
        if kind == "ask" and self.vote in (None, peer) and (log[-1], len(log)) >= (self.log[-1], len(self.log)):
            self.vote = peer
            self.wait()
            return [(peer, "yes")]
        if kind == "yes" and self.votes and not self.leads:  # with its own, that is a majority
            assert self.leaders.setdefault(term, self.name) == self.name, f"term {term} has two leaders"
            self.leads = True
            self.log.append(term)
            return self.time_out()
        return []


async def raft_peer(name, leaders, wrong):
    raft = Raft(name, leaders, wrong)
    addresses = {peer: (await trio.socket.getaddrinfo(peer, 7000))[0][4] for peer in raft.others}
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.bind(("0.0.0.0", 7000))
        while True:
            data = None
            with trio.move_on_at(raft.due):
                data = await sock.recv(65536)
            messages = raft.time_out() if data is None else raft.on_message(*json.loads(data))
            raft.store()
            for peer, kind in messages:
                await sock.sendto(json.dumps([name, kind, raft.term, raft.log]).encode(), addresses[peer])


async def forgotten_vote(world, wrong, overlap):
    """Returns the number of terms that had a leader."""
    leaders = {}
    for name in PEERS:
        world.host(name, raft_peer, name, leaders, wrong)
    await world.inject_faults(60, overlap=overlap)
    return len(leaders)


def recover(wrong):
    """The records of the log. The mistake: the last may be only in the system's memory, and is not synced now."""
    records = []
    with Path("log").open("a+b") as file:
        file.seek(0)
        for line in file:
            if not line.endswith(b"\n") or line[:9] != b"%08x " % zlib.crc32(line[9:-1]):
                file.truncate(sum(len(record) + 10 for record in records))
                break
            records.append(line[9:-1])
        if not wrong:
            os.fsync(file.fileno())
    sync_folder()
    return set(records)


async def record_server(wrong):
    """It acknowledges each record, and stores it unless it has it already."""
    known = recover(wrong)

    async def answer(stream):
        with suppress(trio.BrokenResourceError):
            if (record := await read_line(stream)) not in known:
                with Path("log").open("ab") as file:
                    file.write(b"%08x %s\n" % (zlib.crc32(record), record))
                    file.flush()
                    os.fsync(file.fileno())
                known.add(record)
            await stream.send_all(b"+\n")

    await trio.serve_tcp(answer, 8000)


async def send(record):
    while True:
        with trio.move_on_after(1):
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream("server", 8000) as stream:
                    await stream.send_all(record + b"\n")
                    return await read_line(stream)
            await trio.sleep_forever()


async def unsynced_recovery(world, wrong, overlap):
    """Returns the number of acknowledged records."""
    host, acknowledged = world.host("server", record_server, wrong), []

    async def client():
        while True:
            await send(record := b"record %d" % len(acknowledged))
            acknowledged.append(record)
            await trio.sleep(0.2)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(client)
        await world.inject_faults(60, overlap=overlap)
        nursery.cancel_scope.cancel()
    kept = {line[9:] for line in (host.folder / "log").read_bytes().splitlines()}
    assert kept.issuperset(acknowledged), "an acknowledged record is lost"
    return len(acknowledged)


def run_seed(test, seed, *, wrong, overlap=True):
    world = World(seed)
    try:
        return world.run(test, world, wrong, overlap)
    finally:
        world.close()


def catching_seeds(test, seeds, *, overlap=True):
    """The seeds that catch the mistake."""
    found = []
    for seed in seeds:
        try:
            run_seed(test, seed, wrong=True, overlap=overlap)
        except AssertionError as error:
            if "two leaders" not in str(error) and "is lost" not in str(error):
                raise
            found.append(seed)
    return found
