"""A peer's ports are open until it has stopped, so it may be asked in its last moment."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.settings import PeerSettings


@pytest.mark.medium
def test_a_replica_that_has_stopped_can_be_read_until_it_is_closed(tmp_path: Path) -> None:
    settings = PeerSettings(bytes(16), 1, 0, tmp_path / "peer", ("127.0.0.1", 1), {0: ("127.0.0.1", 1)}, {0: 1})
    create_peer_directory(settings)

    async def play() -> None:
        replica = RaftReplica(settings, GroupMachine(settings.shards), lambda event: None)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(replica.node.run)
                await replica.node.role_change()
                await replica.stop()
            with replica.reading() as txn:
                assert replica.machine.shard_count(txn) == settings.shards
                assert replica.machine.records(txn, slice(0, 1))
        finally:
            replica.close()

    trio.run(play)
