"""A peer whose state is damaged, or to be shrunk, starts over in the same process; not for ever, and not after a
fork."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.disk import DAMAGED_STATE_DIR_NAME
from shardkv.peer.host import host_replica
from shardkv.peer.raft_replica import MAX_STATE_REBUILDS, RaftReplica, create_peer_directory, run_replica_with_restarts
from shardkv.peer.status import WRITES_LOST_HEALTH_PREFIX
from shardkv.raftlog import rollback
from shardkv.raftlog.types import LogId
from shardkv.store.engine import CorruptRecord, StoreError
from tests.support.peers import single_peer_settings, wait_until_leader


class Replica:
    """Ends for damage as often as it is told to."""

    def __init__(self, times: int, starts: list[str]) -> None:
        self.times = times
        self.starts = starts
        self.damage = ""
        self.shrink = trio.Event()
        self.files = object()

    def forked(self) -> str:
        return ""

    async def run(self) -> None:
        self.damage = f"damage {len(self.starts)}" if len(self.starts) <= self.times else ""


async def lived(times: int) -> list[str]:
    starts: list[str] = []

    def make(damage: str = "", files: object = None) -> Replica:
        starts.append(damage)
        return Replica(times, starts)

    await run_replica_with_restarts(make, Replica.run)  # type: ignore[arg-type]  # all that it needs of a replica
    return starts


async def test_each_replica_is_told_what_the_one_before_found() -> None:
    assert await lived(0) == [""]
    assert await lived(2) == ["", "damage 1", "damage 2"]


async def test_a_state_that_is_damaged_again_and_again_ends_the_peer() -> None:
    with pytest.raises(
        StoreError, match=f"was damaged {MAX_STATE_REBUILDS} times in 60 s, now: damage {MAX_STATE_REBUILDS}"
    ):
        await lived(10)


async def test_the_error_counts_every_damage_of_a_peer_that_has_run_for_long(autojump_clock) -> None:
    starts: list[str] = []

    def make(damage: str = "", files: object = None) -> Replica:
        starts.append(damage)
        return Replica(10, starts)

    async def run(replica: Replica) -> None:
        await trio.sleep(3600 if len(starts) == 1 else 1)
        await replica.run()

    with pytest.raises(StoreError, match="was damaged 4 times in 60 s, now: damage 4"):
        await run_replica_with_restarts(make, run)  # type: ignore[arg-type]


async def test_after_one_that_ends_for_a_shrinking_another_goes_on_and_does_not_ask_for_one_soon() -> None:
    replicas: list[Replica] = []

    not_before: list[float] = []

    def make(shrink_from: float = float("-inf"), files: object = None) -> Replica:
        not_before.append(shrink_from)
        replicas.append(Replica(0, [""]))
        return replicas[-1]

    async def run(replica: Replica) -> None:
        if len(replicas) == 1:
            replica.shrink.set()

    await run_replica_with_restarts(make, run)  # type: ignore[arg-type]
    assert [at > trio.current_time() for at in not_before] == [False, True]


# --- after a fork ----------------------------------------------------------------------------------------------------

DAMAGE = CorruptRecord("meta", b"applied", "wrong checksum")


async def starts_of(folder: Path, happens: Callable[[RaftReplica], Any]) -> int:
    """Run a real peer. When it leads, `happens` is called with its first replica, and then the peer is stopped."""
    spec, stop, replicas = single_peer_settings(folder), trio.Event(), []
    create_peer_directory(spec, KvMachine())

    def make(**after: Any) -> RaftReplica:
        replicas.append(RaftReplica(spec, KvMachine(), lambda event: None, **after))
        return replicas[-1]

    class Meanwhile:
        def __init__(self, replica: RaftReplica, server: Any) -> None:
            self.replica = replica

        async def run(self) -> None:
            if len(replicas) == 1:
                await wait_until_leader(self.replica)
                happens(self.replica)
            stop.set()

    await run_replica_with_restarts(make, lambda replica: host_replica(replica, stop, Meanwhile))
    return len(replicas)


def fork(replica: RaftReplica) -> None:
    replica.node.core.state.forked = "two leaders"


def raise_damage(replica: RaftReplica) -> None:
    raise DAMAGE


@pytest.mark.parametrize("found", [raise_damage, lambda replica: replica.fatal(DAMAGE)], ids=["raised", "reported"])
async def test_a_damaged_record_erases_the_state_only_of_a_peer_that_has_seen_no_fork(
    tmp_path: Path, found: Callable[[RaftReplica], None]
) -> None:
    assert await starts_of(tmp_path / "plain", found) == 2
    assert (tmp_path / "plain" / "peer" / DAMAGED_STATE_DIR_NAME).exists()
    with pytest.raises(
        StoreError, match=f"^{WRITES_LOST_HEALTH_PREFIX}: two leaders, and .*wrong checksum. Copy its directory"
    ):
        await starts_of(tmp_path / "forked", lambda replica: (fork(replica), found(replica)))
    assert not (tmp_path / "forked" / "peer" / DAMAGED_STATE_DIR_NAME).exists()


async def test_a_fork_outlasts_restarts_until_its_file_is_deleted(tmp_path: Path) -> None:
    def health_after_a_start() -> str:
        replica = RaftReplica(spec, KvMachine(), lambda event: None)
        try:
            return replica.status()["health"]
        finally:
            replica.close()

    async def see_a_fork(replica: RaftReplica) -> None:
        await wait_until_leader(replica)
        rollback.on_committed_conflict(replica.node.core.state, 2, LogId(1, 7))
        replica.node.wake()

    class Meanwhile:
        def __init__(self, replica: RaftReplica, server: Any) -> None:
            self.replica, self.needs = replica, {}

        async def run(self) -> None:
            await see_a_fork(self.replica)
            stop.set()

    spec, stop = single_peer_settings(tmp_path), trio.Event()
    create_peer_directory(spec, KvMachine())
    await host_replica(RaftReplica(spec, KvMachine(), lambda event: None), stop, Meanwhile)
    for _ in range(2):
        said = health_after_a_start()
        assert said.startswith(WRITES_LOST_HEALTH_PREFIX) and "without the committed entry 1:7" in said
    assert "delete the file `forked`" in said
    (spec.directory / "state").rename(tmp_path / "away")
    with pytest.raises(StoreError, match=f"^{WRITES_LOST_HEALTH_PREFIX}: .*state is missing"):
        health_after_a_start()
    (tmp_path / "away").rename(spec.directory / "state")
    (spec.directory / "forked").unlink()
    assert health_after_a_start() == "ok"


async def test_a_peer_that_has_seen_a_fork_does_not_restart_to_shrink_its_files(tmp_path: Path) -> None:
    assert await starts_of(tmp_path / "plain", RaftReplica.ask_to_shrink) == 2
    assert await starts_of(tmp_path / "before", lambda replica: (fork(replica), replica.ask_to_shrink())) == 1
    with pytest.raises(StoreError, match=f"^{WRITES_LOST_HEALTH_PREFIX}: two leaders, and it has stopped to shrink"):
        await starts_of(tmp_path / "meanwhile", lambda replica: (replica.ask_to_shrink(), fork(replica)))
