"""Compare the state at random moments with a model of what a client wrote.

    python -m tests.tools.inspect.point_in_time_sweep FIRST COUNT

Each seed has compactions, crashes and expiry. Most have live and frozen moves, some with different clocks in each
group, and some a budget that is too small. The model knows only when each call began and ended, and nothing about logs.
"""

from __future__ import annotations

import re
import sys
from collections import Counter, defaultdict
from dataclasses import replace
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import trio

from shardkv import disks
from shardkv.tools.demos.stories import STORY_NODE_LIMITS
from shardkv.tools.inspect.disk.entry_events import events_of
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.undo_window import open_undo_window
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.inspect.point_in_time import cluster_state
from shardkv.tools.inspect.text.time_parser import parse_time
from shardkv.tools.recovery.disk_backup import back_up_disks
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import read_in_process

SMALL = replace(STORY_NODE_LIMITS, log_bytes=2500, keep_bytes=800, behind_bytes=0, flush_bytes=2500)
SLACK_MS = 30
"""An election shifts a group's clock by the delay of a message."""


class Write(NamedTuple):
    began: float
    ended: float
    result: tuple[bytes, int] | None
    ttl_ms: float = inf


class History:
    def __init__(self, seed: int, folder: Path) -> None:
        self.rng, self.folder, self.counts = Random(seed), folder, Counter()
        self.moving, self.skew_ms = seed % 4 > 0, 400 * (seed % 4 == 3)
        self.budget = 12_000 if seed % 5 == 2 else 1 << 22
        self.replicas = 3 if seed % 3 == 1 else 1
        self.writes = defaultdict(lambda: [Write(-inf, -inf, None)])
        self.moves: list[tuple[int, int]] = []
        self.ended = 0
        simulate(self.play, seed=seed, limit_s=900.0)

    async def play(self, world) -> None:
        world._past_bytes, self.now = self.budget, lambda: world._wall_ms("model")
        cluster = SimCluster(
            world, controllers=1, replicas=self.replicas, shards=3, service=True, limits=SMALL, page_bytes=500
        )
        for gid, sign in enumerate((0, 1, -1)):
            world.wall_offsets_s |= dict.fromkeys(cluster.group(gid).names.values(), sign * self.skew_ms / 1000)
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=60.0)
        self.began = self.now() + self.skew_ms + SLACK_MS
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.crash, cluster)
            nursery.start_soon(self.move, cluster.controller_client())
            await self.write(cluster.client())
            self.ended = self.now()
            write_directories(cluster._raft_groups(), self.folder)  # perhaps during a move or an outage

    async def write(self, kv) -> None:
        for step in range(120):
            key, began, ttl = b"k%d" % self.rng.randrange(24), self.now(), self.rng.choice((None, None, 1, 3, 999))
            if self.rng.random() < 0.2:
                result = None
                await kv.delete(key, missing_ok=True)
            else:
                value = b"%d " % step * self.rng.choice((1, 50))
                result = value, await kv.put(key, value, ttl=ttl)
            self.writes[key].append(Write(began, self.now(), result, 1000 * (ttl or inf)))
            await trio.sleep(self.rng.choice((0, 0, 0.02, 0.3)))

    async def crash(self, cluster) -> None:
        while not self.ended:
            await trio.sleep(self.rng.uniform(1, 4))
            group = cluster.group(self.rng.choice((1, 2)))
            peers = self.rng.choice((list(group.names), [self.rng.randrange(self.replicas)]))
            group.crash(*peers)
            self.counts["crashes"] += 1
            await trio.sleep(self.rng.uniform(0, 1.5))
            group.start(*peers)

    async def move(self, ctrl) -> None:
        while self.moving and not self.ended:
            shard, began = self.rng.randrange(3), self.now()
            await ctrl.move(shard, 3 - (await ctrl.query()).shards[shard])
            self.moves.append((began, self.now()))
            await trio.sleep(self.rng.uniform(1, 2))

    def possible_values(self, key: bytes, at: int) -> set:
        """Nearly always one result. A shard's clock stands still during a part of each move."""
        writes, slack, found = self.writes[key], self.skew_ms + SLACK_MS, set()
        for write, following in zip(writes, [*writes[1:], Write(inf, inf, None)], strict=True):
            if write.began <= at + slack and at - slack < following.ended:
                paused = sum(end - start for start, end in self.moves if write.began < end and start < at + slack)
                if write.result is None or at + slack >= write.began + write.ttl_ms:
                    found.add(None)
                    self.counts["expired"] += write.result is not None
                if write.result and at - slack < write.ended + write.ttl_ms + paused:
                    found.add(write.result)
        return found

    def check(self, at: int) -> None:
        try:
            state = disks.cluster_state(self.folder, at=format_iso_time(at))
        except disks.DiskError as error:
            earliest = re.search(r"the earliest time that these disks can show is (\S+Z)", str(error))
            assert earliest and parse_time(earliest[1]) > at, error
            assert self.budget < 1 << 22 or self.replicas > 1, error  # only replicas install snapshots
            self.counts["refused: budget" if self.budget < 1 << 22 else "refused: snapshots"] += 1
            self.check(parse_time(earliest[1]))
            return
        assert all("the disks end" in limit for limit in state.limits), state.limits
        assert list(state.values) == sorted(state.values)
        self.counts["moments"] += 1
        for key in {*self.writes, *state.values}:
            possible = self.possible_values(key, at)
            assert state.values.get(key) in possible, (key, at, state.values.get(key), self.writes[key])
            self.counts["keys, exact" if len(possible) == 1 else "keys, in flight"] += 1
        self.last = at, state


def check_seed(seed: int) -> Counter:
    with TemporaryDirectory() as name, read_in_process():
        folder = Path(name)
        history = History(seed, folder / "disks")
        rng, counts = history.rng, history.counts
        spans = [*history.moves, *[(history.began, history.ended)] * 6]
        for start, end in spans:
            history.check(min(max(rng.randint(start, end), history.began), history.ended))
        at, state = history.last
        if not back_up_disks([history.folder], folder / "backup", at, accept_loss=True)[1]:
            saved = disks.cluster_state(folder / "backup")
            assert (saved.values, saved.expires_ms) == (state.values, state.expires_ms)
            counts["backups"] += 1
        ends = [next(cluster_state.ask("heading", place)) for place in history.folder.glob("server-[12]-*")]
        counts.update(moves=len(history.moves), compacted=sum(end["base"][1] > 0 for end in ends))
        for place in history.folder.glob("server-[12]-0"):
            with open_peer(place) as peer, open_undo_window(peer, 3) as window:
                events = (one for entry in window.entries(window.first.index + 1, 1 << 40) for one in events_of(entry))
                counts["live moves"] += len({one.num for one in events if getattr(one, "step", "") == "note"})
        return counts


if __name__ == "__main__":
    total, (first, count) = Counter(), map(int, sys.argv[1:])
    for number in range(first, first + count):
        sys.stderr.write(f"seed {number}\r")
        total += check_seed(number)
    sys.stdout.write(f"{count} seeds passed: {dict(total)}\n")
