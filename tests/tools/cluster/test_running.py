"""Any peer leads to the whole cluster: `RunningCluster` and the client, among fake peers in virtual time."""

from dataclasses import replace
from random import Random

import pytest
import trio

from shardkv.client.api import make_client
from shardkv.client.controller_caller import ASK_ALL_TIMEOUT_S
from shardkv.client.router import QUERY_METHOD, encode_routing
from shardkv.errors import Refused, Unavailable
from shardkv.raftlog.net.base import CallFailed, ReplyPending, WrongServer
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.wire.codes import Code, error
from tests.support.fake_peers import THREE, FakePeers, address, config, run_in_virtual_time

GROUP = [address(1, peer) for peer in range(3)]
NO_LEADER = error(Code.NOT_LEADER, None, None)


class Network(FakePeers):
    """By address: calls take `delays` seconds, queries get `replies`, and the peers in `empty` have no disk."""

    def __init__(self, groups=THREE):
        super().__init__(groups)
        self.delays, self.replies, self.empty, self.called = {}, {}, {}, set()

    async def call(self, to, method, args, *, timeout_s, gid=None, keep=False):
        self.called.add(to)
        await trio.sleep(min(timeout_s, self.delays.get(to, 0.001)))
        if self.delays.get(to, 0) > timeout_s:
            if keep:
                raise ReplyPending("late", lambda more_s: self.call(to, method, args, timeout_s=more_s, gid=gid))
            raise CallFailed(f"no answer from {to}", sent=True)
        if to in self.empty:
            if gid not in (None, self.empty[to]):
                raise WrongServer("another group")
            who = ["ab", self.empty[to], 9, [], [address(0, 0)], b""]
            return [int(Code.REFUSED), "it waits", who] if gid is None else NO_LEADER
        if method == QUERY_METHOD and to in self.replies:
            return self.replies[to]
        return await super().call(to, method, args, gid=gid)


async def as_a_command(peers, seeds):
    known = seeds if isinstance(seeds, KnownPeers) else KnownPeers(seeds)
    return (await RunningCluster(peers, known).controllers.query()).num


async def as_a_program(peers, seeds):
    kv = make_client(peers, seeds, Random(1), deadline_s=10)
    await kv._page(0, b"", b"", 1)
    return kv._router._routing.current.num


both = pytest.mark.parametrize("number", [as_a_command, as_a_program])


@both
@pytest.mark.parametrize("delay_s", [0.001, 0.6, 1.2])
def test_a_peer_of_a_shard_group_names_the_controllers_also_from_afar(number, delay_s):
    peers = Network()
    peers.delays[GROUP[2]] = delay_s
    assert run_in_virtual_time(number, peers, GROUP[2:]) == 1 and GROUP[1] not in peers.called


@both
@pytest.mark.parametrize("gid", [0, 1])
def test_a_peer_without_a_disk_names_the_controllers(number, gid):
    peers = Network()
    peers.empty["empty:1"] = gid
    assert run_in_virtual_time(number, peers, ["empty:1"]) == 1


@both
def test_a_peer_that_starts_after_the_first_call_names_the_controllers(number):
    peers = Network()
    late = peers.said.pop((1, 2))
    peers.meanwhile = lambda now: now > 3 and peers.said.update({(1, 2): late})
    assert run_in_virtual_time(number, peers, GROUP[2:]) == 1


@both
def test_a_peer_that_does_not_know_the_controllers_yet_is_asked_again(number):
    peers = Network()
    peers.meanwhile = lambda now: peers.said[1, 2].update(controllers=[address(0, 0) if now > 3 else "gone:1"])
    assert run_in_virtual_time(number, peers, GROUP[2:]) == 1


@both
@pytest.mark.parametrize(("delay_s", "most_s"), [(0, 0.1), (99, ASK_ALL_TIMEOUT_S + 0.1)])
def test_a_dead_peer_costs_no_time_and_one_that_hangs_only_a_little(number, delay_s, most_s):
    peers = Network()
    peers.delays["gone:1"] = delay_s
    assert run_in_virtual_time(number, peers, ["gone:1", GROUP[1]]) == 1 and peers.took_s < most_s


@both
def test_a_refused_token_is_reported_at_once(number):
    peers = Network()
    peers.refusing = GROUP
    with pytest.raises(Refused, match="no such token"):
        run_in_virtual_time(number, peers, GROUP)


@both
@pytest.mark.parametrize("seeds", [GROUP[:2], GROUP[1::-1], [address(0, 0), GROUP[1]], GROUP[2:]])
def test_the_highest_epoch_wins_whichever_peer_names_it(number, seeds):
    peers = Network()
    peers.said[1, 1]["controllers"], peers.said[1, 2]["controllers"] = ["new:1"], [address(0, 0), "new:1"]
    peers.replies["new:1"] = [0, *encode_routing(replace(peers.routing, current=config(7, 1, 1), _epoch=7))]
    peers.delays = {"new:1": 0.1, GROUP[1]: 0.1}
    assert run_in_virtual_time(number, peers, seeds) == 7


@both
def test_without_a_leader_the_error_says_what_each_controller_did(number):
    peers = Network({0: [0, 1], 1: [0]})
    peers.replies[address(0, 0)], peers.delays[address(0, 1)] = NO_LEADER, 99
    with pytest.raises(Unavailable) as caught:
        run_in_virtual_time(number, peers, GROUP[:1])
    assert f"{GROUP[0]} names: {address(0, 0)} does not lead group 0; no answer from {address(0, 1)}" in str(
        caught.value
    )


@both
def test_a_peer_that_names_itself_as_the_controller_is_an_error(number):
    peers = Network()
    peers.said[1, 0]["controllers"] = GROUP[:1]
    with pytest.raises(Unavailable, match="this is a server of group 1"):
        run_in_virtual_time(number, peers, GROUP[:1])


@pytest.mark.parametrize("knows_at_s", [0, 3])
def test_one_living_peer_in_an_old_file_is_enough(knows_at_s):
    peers = Network()
    peers.meanwhile = lambda now: peers.said[1, 0].update(controllers=[address(0, 0 if now >= knows_at_s else 9)])
    listed = {0: {0: "gone:1"}, 1: {peer: f"gone:{peer}" for peer in range(2, 9)} | {9: GROUP[0]}}
    assert run_in_virtual_time(RunningCluster(peers, KnownPeers(listed=listed)).controllers.query).num == 1
    assert peers.took_s < 2 * knows_at_s + 0.5


@pytest.mark.parametrize("seed", [(0, 2), (1, 1), (2, 0)])
def test_any_peer_leads_to_all_peers(seed):
    peers = Network({0: [0, 2, 5], 1: [0, 1, 2, 3], 2: [0]})
    everybody = list(peers.said)
    del peers.said[0, 5]
    rows = run_in_virtual_time(RunningCluster(peers, KnownPeers([address(*seed)])).serving_peers)
    assert [(row["gid"], row["peer"]) for row in rows] == everybody


def test_a_group_with_a_majority_at_its_listed_addresses_needs_nobody_else():
    peers = Network()
    found = run_in_virtual_time(RunningCluster(peers, KnownPeers([address(0, 0)], {1: {0: GROUP[0]}})).members, 1)
    assert set(found.addresses.values()) == set(GROUP) == peers.called


@pytest.mark.parametrize(("seed", "dead"), [((1, 4), (0, 0)), ((0, 0), (2, 0)), ((2, 0), (1, 3))])
def test_a_group_whose_listed_members_are_gone_is_found_through_any_peer(seed, dead):
    peers = Network({0: [0], 1: [3, 4, 5], 2: [0]})
    del peers.said[dead]
    cluster = RunningCluster(peers, KnownPeers([address(*seed)], {1: dict(enumerate(GROUP))}))
    assert list(run_in_virtual_time(cluster.members, 1).addresses) == [3, 4, 5]


def test_a_removed_peer_that_knows_only_old_members_does_not_hide_the_group():
    peers, old = Network({0: [0], 1: [3, 4, 5]}), Network()
    old.said[1, 0] |= {"commit": 9, "last": [3, 9], "role": "follower"}
    call = peers.call
    peers.call = lambda to, *args, **options: (old.call if to == GROUP[0] else call)(to, *args, **options)
    assert list(
        run_in_virtual_time(RunningCluster(peers, KnownPeers(listed={1: {0: GROUP[0]}})).members, 1).addresses
    ) == [
        3,
        4,
        5,
    ]


def test_a_peer_has_no_address_if_another_one_answers_there():
    known = KnownPeers(listed={0: {0: address(0, 0)}, 2: {0: GROUP[1], 1: "silent:1"}})
    addresses = run_in_virtual_time(RunningCluster(Network(), known).addresses)
    assert "server-2-0" not in addresses and (addresses["server-1-1"], addresses["server-2-1"]) == (
        GROUP[1],
        "silent:1",
    )


@both
def test_with_an_old_file_the_highest_epoch_wins_and_not_the_fastest_peer(number):
    peers = Network()
    peers.said[1, 2]["controllers"], peers.delays[GROUP[2]] = ["new:1"], 0.3
    peers.replies["new:1"] = [0, *encode_routing(replace(peers.routing, current=config(7, 1, 1), _epoch=7))]
    known = KnownPeers(listed={0: {0: "gone:1"}, 1: dict(enumerate(GROUP))})
    assert run_in_virtual_time(number, peers, known if number is as_a_command else known.contacts) == 7


def test_the_search_prefers_renewed_controllers_that_only_a_shard_group_names():
    peers, new = Network(), address(0, 7)
    peers.said[0, 7] = peers.said[0, 0] | {"incarnation": 1 << 40, "controllers": [new], "members": [[0, True, new]]}
    peers.said[1, 1]["controllers"] = [new]
    assert (
        run_in_virtual_time(RunningCluster(peers, KnownPeers([address(0, 0), GROUP[1]])).addresses)["server-0-0"] == new
    )
