"""Slow is not lost, and silent is not alive: our own peers and clients, on links of 2 Mbit/s and on connections that
swallow their bytes."""

from __future__ import annotations

import io
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.peer.members import change_members, find_members
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.node import Node
from shardkv.raftlog.node_snapshots import NodeSnapshots
from shardkv.raftlog.snapshot import SnapshotSender
from shardkv.tools.backup.file import Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cluster.files.settings import operator_token_for_new_cluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.world import LinkConditions, World
from shardkv.wire.protocol import Method
from tests.tools.testkit.world.own_peers import CLUSTER, CONTROLLERS, PORT, OwnPeers

pytestmark = pytest.mark.virtual

BYTES_PER_S = 250_000
DATA_BYTES = 5_000_000
SMALL = {f"k{number}": bytes(1000) for number in range(5000)}
LARGE = {f"k{number}": bytes(1_000_000) for number in range(5)}
SHORT_LOG = NodeLimits(log_bytes=1 << 20, keep_bytes=1 << 10, behind_bytes=0)


def addresses(gid: int) -> list[str]:
    return [f"server-{gid}-{peer}:{PORT}" for peer in range(3)]


class Trial:
    """A cluster whose group 1 has all shards."""

    def __init__(self, peers: OwnPeers, rpc: TcpRpcClient, kv: shardkv.Client) -> None:
        self.peers, self.rpc, self.kv = peers, rpc, kv
        self.world = peers.world

    def leaders(self) -> list[str]:
        return [event["name"] for event in self.peers.events if event["event"] == "leader"]

    def leader(self) -> str:
        return [name for name in self.leaders() if name.startswith("server-1")][-1]

    @asynccontextmanager
    async def slowly(self, hops: int = 1) -> AsyncIterator[None]:
        """The block runs on slow links. It causes no election, and the data goes about once over each of `hops`
        links."""
        await trio.sleep(3)
        self.world.net.conditions = LinkConditions(bytes_per_s=BYTES_PER_S)
        self.world.net._carried.clear()
        before = self.leaders()
        with trio.fail_after(4 * DATA_BYTES / BYTES_PER_S):
            yield
        await trio.sleep(5)
        assert self.leaders() == before
        busy = {link: size for link, size in self.world.net._carried.most_common() if size > DATA_BYTES // 10}
        assert DATA_BYTES <= max(busy.values()) <= 1.3 * DATA_BYTES, busy
        assert sum(busy.values()) <= 1.3 * DATA_BYTES * hops, busy


Begin = Callable[..., Any]


@pytest.fixture
def begin(world: World, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Begin:
    @asynccontextmanager
    async def begin(data: dict[str, bytes] | None = None, **options: Any) -> AsyncIterator[Trial]:
        peers = OwnPeers(world, tmp_path, **options)
        peers.start_group(1)
        async with TcpRpcClient(CLUSTER, token=operator_token_for_new_cluster()) as rpc:
            await ControllerClient(rpc, CONTROLLERS).init({1: addresses(1)})
            async with shardkv.connect(CONTROLLERS) as other:
                await other.put_many(data or {}, check=True)
            async with shardkv.connect(CONTROLLERS) as kv:
                await kv.put("small", b"1")
                yield Trial(peers, rpc, kv)

    return begin


@asynccontextmanager
async def beside(call: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """While the block runs, this call is made again and again, and must not fail."""

    async def again() -> None:
        while True:
            await call()
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(again)
        yield
        nursery.cancel_scope.cancel()


both_sizes = pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small values", "large values"])


# --- slow is not lost
# --------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_large_puts_are_sent_once(begin: Begin) -> None:
    async with begin() as trial, trial.slowly(hops=3):
        for key, value in LARGE.items():
            assert await trial.kv.put(key, value, deadline_s=60) == 1


@pytest.mark.slow
async def test_a_deadline_ends_a_put_whose_bytes_still_move(begin: Begin) -> None:
    async with begin() as trial:
        trial.world.net.conditions, began = LinkConditions(bytes_per_s=BYTES_PER_S), trial.world.now()
        with pytest.raises(shardkv.Maybe):
            await trial.kv.put("key", LARGE["k0"], deadline_s=2)
        assert trial.world.now() - began == pytest.approx(2)


@pytest.mark.slow
async def test_put_many_fits_the_link_and_lets_small_calls_through(begin: Begin) -> None:
    async with begin() as trial, trial.slowly(hops=3), beside(lambda: trial.kv.put("small", b"2", deadline_s=4)):
        await trial.kv.put_many(SMALL, check=True)


@pytest.mark.slow
async def test_reads_get_through_while_entries_wait_for_the_links_of_the_leader(begin: Begin) -> None:
    async with begin() as trial, trial.slowly(hops=3), beside(lambda: trial.kv.get("small", deadline_s=3)):
        trial.world.net.links[trial.world.here.name, trial.leader()] = LinkConditions()
        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(partial(trial.kv.put, f"k{number}", bytes(DATA_BYTES // 10), deadline_s=60))


@pytest.mark.slow
@both_sizes
async def test_a_scan_reads_each_page_once(begin: Begin, data: dict[str, bytes]) -> None:
    async with begin(data) as trial, trial.slowly():
        assert {row.key.decode(): row.value async for row in trial.kv.scan(prefix="k")} == data


@pytest.mark.slow
async def test_get_many_fits_the_link(begin: Begin) -> None:
    async with begin(SMALL) as trial, trial.slowly():
        assert {key: found.value for key, found in (await trial.kv.get_many(SMALL)).items()} == SMALL


@pytest.mark.slow
@both_sizes
async def test_a_backup_reads_each_page_once(begin: Begin, data: dict[str, bytes]) -> None:
    async with begin(data) as trial, trial.slowly():
        await ClusterBackup(trial.kv._router, lambda: 0).write(stream := io.BytesIO(), Header(CLUSTER, 12, 1, 0))
        assert stream.tell()


@pytest.mark.slow
@both_sizes
async def test_a_move_copies_each_page_once(begin: Begin, data: dict[str, bytes]) -> None:
    async with begin(data) as trial:
        trial.peers.start_group(2)
        controllers = ControllerClient(trial.rpc, CONTROLLERS)
        async with trial.slowly(hops=4):
            await controllers.join({2: addresses(2)}, deadline_s=None)
            await controllers.leave([1], deadline_s=None)
        assert set((await controllers.query()).shards) == {2}


@pytest.mark.slow
@both_sizes
@pytest.mark.parametrize("limits", [None, SHORT_LOG], ids=["entries", "snapshot"])
async def test_a_new_peer_is_filled_once(
    begin: Begin, monkeypatch: pytest.MonkeyPatch, data: dict[str, bytes], limits: NodeLimits | None
) -> None:
    installed, finish = [], NodeSnapshots.finish_install
    monkeypatch.setattr(NodeSnapshots, "finish_install", lambda *given: installed.append(finish(*given)))
    async with begin(data, node_limits=limits) as trial, trial.slowly():
        position = await change_members(trial.rpc, 1, addresses(1), Method.PEER_ADD, [3, 4], 10)
        trial.peers.start(1, 3, 4, position)
        while not (found := await find_members(trial.rpc, 1, addresses(1))) or not found.membership.is_voter(3):
            await trio.sleep(1)
    assert len(installed) == (limits is not None)


@pytest.mark.slow
async def test_a_snapshot_whose_bytes_move_and_are_never_answered_is_given_up(
    begin: Begin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader sends one at a time, so other peers may be waiting."""
    ended = trio.Event()
    monkeypatch.setattr(SnapshotSender, "on_reply", lambda *given: None)
    monkeypatch.setattr(Node, "snapshot_ended", lambda *given, **named: ended.set())
    async with begin(SMALL, node_limits=SHORT_LOG) as trial:
        await trio.sleep(3)
        trial.world.net.conditions = LinkConditions(bytes_per_s=BYTES_PER_S)
        trial.peers.start(1, 3, 4, await change_members(trial.rpc, 1, addresses(1), Method.PEER_ADD, [3, 4], 10))
        with trio.fail_after(120):
            await ended.wait()


@pytest.mark.slow
@pytest.mark.parametrize(("work", "most_commits"), [("put_many", 25), ("move", 40)])
async def test_slow_commits_are_not_taken_for_a_slow_link(begin: Begin, work: str, most_commits: int) -> None:
    data, commit_s = {f"k{number}": bytes(10_000) for number in range(1500)}, 0.8
    async with begin(data if work == "move" else None) as trial:
        trial.peers.start_group(2)
        await trio.sleep(2)
        for writer in trial.peers.writers:
            writer.conditions = DiskConditions(commit_s=(commit_s, commit_s))
        began = trial.world.now()
        if work == "move":
            await ControllerClient(trial.rpc, CONTROLLERS).join({2: addresses(2)}, deadline_s=None)
        else:
            await trial.kv.put_many(data, check=True)
        assert trial.world.now() - began < most_commits * commit_s


# --- silent is not alive
# -----------------------------------------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("ways", ["both", "to the leader", "from the leader"])
async def test_everybody_dials_again_when_connections_swallow_their_bytes(begin: Begin, ways: str) -> None:
    async with begin() as trial:
        leader = trial.leader()
        for source, target in permutations(trial.world.net.hosts, 2):
            if ways == "both" or leader == (target if ways == "to the leader" else source):
                trial.world.net._blackhole(source, target)
        assert await trial.kv.put("small", b"2", deadline_s=15) == 2
        assert (await trial.kv.get("small")).version == 2


@pytest.mark.slow
async def test_a_watch_outlasts_a_connection_that_swallows_its_bytes(begin: Begin) -> None:
    async with begin() as trial, shardkv.connect(CONTROLLERS) as other, trio.open_nursery() as nursery:

        async def write() -> None:
            await trio.sleep(12)
            (connection,) = [one for one in trial.kv._router.rpc._connections.values() if one.calls]
            assert connection is first and not connection.closed, "signs of life keep it open"
            for peer in range(3):
                trial.world.net._blackhole(f"server-1-{peer}", trial.world.here.name)
            await other.put("small", b"2")

        first = trial.kv._router.rpc._connections[f"{trial.leader()}:{PORT}", 1]
        nursery.start_soon(write)
        with trio.fail_after(12 + 8):
            async for change in trial.kv.watch("small"):
                if change.value == b"2":
                    break
