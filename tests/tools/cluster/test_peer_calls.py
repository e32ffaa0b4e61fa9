"""Commands that ask a peer only once also reach one in another region."""

import trio

from shardkv.peer.members import GroupMembers
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.types import Member, Membership
from shardkv.tools.cluster.remote import peer_calls
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.wire.protocol import Method
from tests.support.fake_peers import THREE, FakePeers, address, run_in_virtual_time

GROUP = [address(1, peer) for peer in range(3)]


class FarPeers(FakePeers):
    """A call takes `first_s`: four round trips of 0.3 s, unless a test says otherwise."""

    def __init__(self, first_s=None):
        super().__init__(THREE)
        self.first_s = first_s or {}
        for (gid, peer), said in self.said.items():
            said["name"] = f"server-{gid}-{peer}"

    async def call(self, to, method, args, *, timeout_s, **options):
        with trio.move_on_after(timeout_s):
            await trio.sleep(self.first_s.get(to, 1.2))
            if method == Method.PEER_MEMBERS:
                return [0, *GroupMembers(0, 9, Membership((Member(0, 1),)), {0: to}, frozenset()).encode()]
            return await super().call(to, method, args)
        raise CallFailed("no answer", sent=False)


def test_a_far_leader_is_found():
    named = {f"server-1-{peer}": at for peer, at in enumerate(GROUP)}
    assert run_in_virtual_time(peer_calls.leader_among, FarPeers(), named) == "server-1-0"


def test_far_members_are_found():
    cluster = RunningCluster(FarPeers(), KnownPeers(listed={1: {0: GROUP[0]}}))
    assert run_in_virtual_time(cluster.members, 1).addresses == {0: GROUP[0]}
