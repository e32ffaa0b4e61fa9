"""A fake network whose peers answer the calls of `shardkv status`."""

from __future__ import annotations

import json

import trio
import trio.testing

from shardkv.client.router import QUERY_METHOD, Routing, encode_routing
from shardkv.config import ShardConfig
from shardkv.ctrler.methods import ControllerMethod
from shardkv.peer.members import GroupMembers
from shardkv.peer.status import PeerStatus
from shardkv.raftlog.net.base import CallFailed, Denied, WrongServer
from shardkv.raftlog.types import HIGHEST_LEVEL, Member, Membership
from shardkv.version import VERSION
from shardkv.wire.protocol import Method

IDLE_CONTROLLERS_STATUS = {
    "current": 1,
    "next": 1,
    "cleaned": 1,
    "left": {},
    "steps": [],
    "waiting": [],
    "copies": [],
    "moved": [0, 0],
    "fallbacks": 0,
    "recoveries": [],
}


def address(gid, peer):
    return f"127.0.0.1:{20000 + 100 * gid + peer}"


def config(num, *owners):
    groups = {gid: [f"server-{gid}-0"] for gid in owners if gid}
    return ShardConfig(num, tuple(owners), {gid: tuple(names) for gid, names in groups.items()})


class FakePeers:
    """Stands for the network. The first peer of each group leads. `meanwhile` is called with the time before each
    call."""

    requests_sent = 0
    refusing = ()
    due, repairs, retired, nameless = "", (), (), ()

    def __init__(self, groups):
        self.said, self.took_s, self.meanwhile = {}, 0.0, lambda now: None
        self.committed = dict(groups)
        for gid, peers in groups.items():
            for peer in peers:
                self.said[gid, peer] = dict.fromkeys(PeerStatus.__required_keys__) | {
                    "gid": gid,
                    "peer": peer,
                    "cluster": "ab",
                    "incarnation": 1,
                    "version": VERSION,
                    "level": HIGHEST_LEVEL,
                    "level_max": HIGHEST_LEVEL,
                    "role": "leader" if peer == peers[0] else "follower",
                    "leader": peers[0],
                    "term": 12,
                    "mode": "voter",
                    "health": "ok",
                    "commit": 50,
                    "applied": [12, 50],
                    "last": [12, 50],
                    "state_hash": "aa",
                    "port": {"certificate": None, "refusing": ""},
                    "controllers_unheard_s": 1.0,
                    "controllers": [address(0, one) for one in groups[0]],
                    "shards": [[shard, "serving" if gid == 1 else "absent"] for shard in range(2)],
                    "members": [[one, True, address(gid, one)] for one in peers],
                    "followers": [[one, None, 0] for one in peers[1:] if peer == peers[0]],
                }
        named = {gid: tuple(address(gid, peer) for peer in peers[:3]) for gid, peers in groups.items() if gid}
        self.routing = Routing(config(1, 1, 1), None, named)

    def start_soon(self, task):
        trio.lowlevel.spawn_system_task(task)

    async def call(self, to, method, args, **options):
        await trio.lowlevel.checkpoint()
        self.took_s = trio.current_time()
        self.meanwhile(self.took_s)
        said = next((said for peer, said in self.said.items() if address(*peer) == to), None)
        if to in self.refusing:
            raise Denied(f"{to}: refused: no such token")
        if said is None:
            raise CallFailed("refused", sent=False)
        if options.get("gid") not in (None, said["gid"]):
            raise WrongServer(f"{to}: refused: this is a server of group {said['gid']}")
        if method in (Method.PEER_STATUS, Method.PEER_INFO):
            return [0, json.loads(json.dumps(said))]
        if method == Method.PEER_MEMBERS:
            if (peers := self.committed[said["gid"]]) is None:
                raise CallFailed("no answer", sent=True)
            members = Membership(tuple(Member(peer, 1) for peer in sorted(peers)), level=4, next_id=max(peers) + 1)
            addresses = {peer: address(said["gid"], peer) for peer in peers}
            return [0, *GroupMembers(said["peer"], said["commit"], members, addresses, frozenset()).encode()]
        return {
            QUERY_METHOD: [0, *encode_routing(self.routing)],
            ControllerMethod.OVERVIEW: [0, self.due, "", [], list(self.nameless)],
            ControllerMethod.REPAIRS: [0, list(self.repairs), list(self.retired)],
            ControllerMethod.STATUS: [0, IDLE_CONTROLLERS_STATUS],
            Method.SCAN: [0, [], False],
        }[method]


def run_in_virtual_time(work, *arguments):
    return trio.run(work, *arguments, clock=trio.testing.MockClock(autojump_threshold=0))


THREE = {0: [0], 1: [0, 1, 2]}
