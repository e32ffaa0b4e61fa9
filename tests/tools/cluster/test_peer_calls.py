"""Commands that ask a peer only once also reach one in another region."""

from contextlib import nullcontext

import pytest
import trio

from shardkv.peer.members import GroupMembers
from shardkv.protocol import Method
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.types import Member, Membership
from shardkv.tools.cluster.remote import peer_calls
from tests.support.fake_peers import THREE, Peers, address, virtually

GROUP = [address(1, peer) for peer in range(3)]


class FarPeers(Peers):
    """A call takes `first_s`: four round trips of 0.3 s, unless a test says otherwise."""

    def __init__(self, first_s=None):
        super().__init__(THREE)
        self.first_s = first_s or {}
        for (gid, peer), said in self.said.items():
            said["name"] = f"server-{gid}-{peer}"

    async def call(self, to, method, args, *, timeout_s, gid=None):
        with trio.move_on_after(timeout_s):
            await trio.sleep(self.first_s.get(to, 1.2))
            if method == Method.PEER_MEMBERS:
                return [0, *GroupMembers(0, 9, Membership((Member(0, 1),)), {0: to}, frozenset()).encode()]
            return await super().call(to, method, args)
        raise CallFailed("no answer", sent=False)


@pytest.fixture
def controllers_at(monkeypatch):
    def ask(peers):
        monkeypatch.setattr(peer_calls, "network", lambda cluster, token: nullcontext(peers))
        return virtually(peer_calls.controllers_at, b"", None, GROUP)

    return ask


def test_a_far_leader_is_found():
    named = {f"server-1-{peer}": at for peer, at in enumerate(GROUP)}
    assert virtually(peer_calls.leader_among, FarPeers(), named) == "server-1-0"


def test_far_members_are_found():
    assert virtually(peer_calls.locate_group, FarPeers(), 1, GROUP[:1]).addresses == {0: GROUP[0]}


def test_far_peers_name_the_controllers(controllers_at):
    assert controllers_at(FarPeers()) == (address(0, 0),)


def test_a_peer_that_hangs_delays_the_next_one_only_a_little(controllers_at):
    peers = FarPeers({GROUP[0]: 99, GROUP[1]: 0})
    assert controllers_at(peers) == (address(0, 0),) and peers.took_s == peer_calls.POLL_S


def test_a_refusal_is_left_to_the_client(controllers_at):
    peers = FarPeers()
    peers.refusing = GROUP
    assert controllers_at(peers) == tuple(GROUP)
