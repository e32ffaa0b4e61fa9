"""Idle peers poll only the controllers' leader, and notice every change within one poll all the same."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from shardkv.client.controller_caller import ASK_ALL_TIMEOUT_S, ControllerCaller, hash_addresses
from shardkv.client.router import GROUP_STANDING_METHOD
from shardkv.peer.address_report import AddressReporter
from shardkv.peer.followers import RECENT_REPLY_WINDOW_S
from shardkv.peer.small_files import SmallFiles
from shardkv.peer.standing import ControllerCheckIn, Retired, StoredEpochAndShardUse
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S, TokenListRefresher
from shardkv.raftlog.net.access import AcceptedTokens
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.testing import World, start_cluster
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

ALL = ["a:1", "b:1", "c:1"]
FOLLOWER = [int(Code.NOT_LEADER), 0, "a:1"]


def leader(*, epoch=0, retired=False, tokens=(), hears=ALL):
    return [int(Code.OK), epoch, 1, retired, list(tokens), *([hash_addresses(hears)] if hears else [])]


class Peer:
    """With a network on which each address gives a fixed reply. None is silence."""

    def __init__(self):
        self.replies = {"a:1": leader(), "b:1": FOLLOWER, "c:1": FOLLOWER}
        self.members, self.asked, self.tokens, self.delays = ALL, [], [], {}
        self.caller = ControllerCaller(self, ALL, rng=Random(1))
        self.standing = ControllerCheckIn(self.caller, 1, {}, StoredEpochAndShardUse, None)

    async def call(self, address, method, args, **_):
        self.asked.append(address)
        await trio.sleep(self.delays.get(address, 0.001))
        if address not in self.replies:
            raise CallFailed("refused", sent=False)
        if method == Method.PEER_INFO:
            return [int(Code.OK), {"controllers": self.members}]
        return self.replies[address] or await trio.sleep_forever()

    async def poll(self, times=1):
        for _ in range(times):
            self.asked = []
            await self.standing.ask(self.tokens.append, 0.0)
        return sorted(self.asked)


@pytest.fixture
async def idle(autojump_clock):
    peer = Peer()
    assert await peer.poll() == ALL
    assert await peer.poll() == ["a:1"]
    return peer


@pytest.mark.parametrize("hears", [None, ALL[:2], [*ALL, "d:1"]], ids=["none", "fewer", "more"])
async def test_all_are_asked_unless_the_leader_speaks_for_exactly_them(autojump_clock, idle, hears):
    idle.replies["a:1"] = leader(hears=hears)
    assert await idle.poll(3) == ALL


async def test_a_controller_that_only_the_leader_reaches_is_still_asked(autojump_clock):
    peer = Peer()
    del peer.replies["c:1"]
    assert await peer.poll(3) == ALL


@pytest.mark.parametrize("address", ["c:1", "new:1"])
async def test_a_new_controller_outweighs_the_old_leader_at_the_next_poll(autojump_clock, idle, address):
    idle.replies |= {"a:1": leader(hears=None if address in ALL else ALL), address: leader(epoch=1, retired=True)}
    idle.caller.add_addresses([address], replace=False)
    with pytest.raises(Retired):
        await idle.poll()


async def test_a_silent_leader_delays_new_tokens_no_longer_than_asking_all_does(autojump_clock, idle):
    idle.replies |= {"a:1": None, "b:1": leader(tokens=["new"], hears=None)}
    with trio.fail_after(ASK_ALL_TIMEOUT_S + 0.01):
        await idle.poll()
    assert idle.tokens[-1] == ["new"]


async def test_a_slow_new_controller_is_heard_at_once_after_a_slow_leader(autojump_clock, idle):
    idle.replies["c:1"], idle.delays = leader(epoch=1, retired=True), {"a:1": 0.25, "c:1": 0.9}
    with pytest.raises(Retired):
        await idle.poll()


async def test_on_slow_links_a_poll_takes_one_round_trip(autojump_clock, idle):
    idle.delays = dict.fromkeys(ALL, 0.3)
    await idle.poll()
    with trio.fail_after(0.31):
        await idle.poll()


async def test_a_peer_does_not_flood_controllers_that_hold_an_election(autojump_clock, nursery, tmp_path):
    peer = Peer()
    peer.start_soon = nursery.start_soon
    peer.replies["a:1"] = FOLLOWER
    refresher = TokenListRefresher(AcceptedTokens({}), peer.standing, SmallFiles(tmp_path), lambda: None)
    await nursery.start(refresher.run, print)
    peer.asked.clear()
    await trio.sleep(0.5)
    assert 0 < peer.asked.count("b:1") <= 12, "with the pauses of a client it would be twice as many"


async def test_addresses_are_asked_for_as_soon_as_they_change(autojump_clock, idle, nursery):
    stored = []
    book = SimpleNamespace(controllers=ALL, set_controllers=stored.append)
    replica = SimpleNamespace(book=book, rpc=idle, level=SimpleNamespace(committed=lambda: HIGHEST_LEVEL))
    nursery.start_soon(AddressReporter(replica)._poll_controller_addresses, idle.caller)
    await trio.sleep(10.5)
    assert not stored
    idle.members = [*ALL[:2], "moved:1"]
    idle.replies["a:1"] = leader(hears=idle.members)
    await idle.poll()
    await trio.sleep(0.01)
    assert stored == [tuple(idle.members)]


@pytest.mark.slow
@pytest.mark.parametrize("silently", [False, True])
def test_a_leader_stops_speaking_for_a_follower_that_is_gone(monkeypatch, silently):
    calls, call = [], TcpRpcClient.call

    def counted(self, address, method, args, **more):
        if method != GROUP_STANDING_METHOD or args[0] == 1:  # a controller that is cut off asks all anyway
            calls.append((address, method))
        return call(self, address, method, args, **more)

    async def body():
        cluster = await start_cluster(world, groups=1, replicas=1)
        addresses = cluster.addresses(0)
        leads = addresses.pop(await cluster.leader(0))
        await trio.sleep(3 * TOKEN_POLL_INTERVAL_S)
        calls.clear()
        await trio.sleep(3 * TOKEN_POLL_INTERVAL_S)
        assert set(calls) == {(leads, GROUP_STANDING_METHOD)}
        gone, address = addresses.popitem()
        if silently:
            world.net.partition([gone], cluster.addresses(0).keys() - {gone})
        else:
            await cluster.kill(gone)
        await trio.sleep(TOKEN_POLL_INTERVAL_S + 0.1 + silently * RECENT_REPLY_WINDOW_S)
        assert (address, GROUP_STANDING_METHOD) in calls

    monkeypatch.setattr(TcpRpcClient, "call", counted)
    world = World(1)
    try:
        world.run(body)
    finally:
        world.close()
