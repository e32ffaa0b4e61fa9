"""Whole peers on real sockets and disks replace a leader that is gone, although their election time-out is an hour."""

from __future__ import annotations

from pathlib import Path

import trio

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.host import host_replica
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.config import RaftConfig
from shardkv.tools.cluster.processes import free_ports
from tests.support.waiting import eventually

CONFIG = RaftConfig(election_min_s=3600, election_max_s=3600.3, storage_stall_s=7200)


def test_the_followers_of_a_leader_whose_port_is_closed_elect_another_one(tmp_path: Path) -> None:
    addresses = {peer: ("127.0.0.1", port) for peer, port in enumerate(free_ports(3))}
    incarnations = {peer: peer + 1 for peer in addresses}
    specs = [
        PeerSettings(
            bytes(16), 1, peer, tmp_path / str(peer), address, addresses, incarnations, shards=1, config=CONFIG
        )
        for peer, address in addresses.items()
    ]
    for spec in specs:
        create_peer_directory(spec)

    async def main() -> None:
        replicas = [RaftReplica(spec, GroupMachine(1), lambda event: None) for spec in specs]
        states = [replica.node.core.state for replica in replicas]
        for state in states:  # a split vote would take an hour to resolve
            state.election_deadline = state.now if state.me == 0 else float("inf")
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for replica in replicas:
                    nursery.start_soon(host_replica, replica, trio.Event())
                await eventually(
                    lambda: all(s.loss.without_lease and s.applied == states[0].log.last.index for s in states[1:])
                )
                await eventually(
                    lambda: all(
                        r._transport.reaches(p) for r in replicas[1:] for p in {0, 1, 2} - {r.node.core.state.me}
                    )
                )
                term = states[0].term
                replicas[0].scope.cancel()  # it does not hand over
                await eventually(lambda: states[1].leader == states[2].leader not in (None, 0))
                assert states[1].term == term + 1
                for replica in replicas[1:]:
                    replica.scope.cancel()

    trio.run(main)
