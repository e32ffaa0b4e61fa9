"""Helpers for peers and transports that run in the test's own process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio

from shardkv.peer.raft_replica import RaftReplica
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.codec import loads
from shardkv.raftlog.net.base import Transport
from shardkv.tools.cluster.processes import free_ports


def single_peer_settings(folder: Path) -> PeerSettings:
    address = ("127.0.0.1", free_ports(1)[0])
    return PeerSettings(
        cluster=b"c" * 16,
        gid=1,
        peer=0,
        directory=folder / "peer",
        listen=address,
        peers={0: address},
        incarnations={0: 1},
    )


async def wait_until_leader(replica: RaftReplica) -> None:
    with trio.fail_after(20):
        while not (replica.node.is_leader() and replica.rsm.applied.index):
            await trio.sleep(0.01)


def reply_code(body: Any) -> int:
    return int((loads(body) if type(body) is bytes else body)[0])


def record_link_events(transport: Transport) -> list[str]:
    told: list[str] = []
    transport.on_broken = lambda peer: told.append(f"broken {peer}")
    transport.on_unreachable = lambda peer: told.append(f"unreachable {peer}")
    return told
