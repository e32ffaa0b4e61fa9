"""The complete production peer, run on a simulated host.

In a world with TCP a peer is what `shardkv serve` runs: the host, the replica, and all their tasks. It gets
`SimHardware` in place of LMDB and the clocks. Its sockets and its small files (`forked`, `tokens`, `addresses` and so
on) are those of its simulated machine, so a power cut may lose what was not synced.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from shardkv.ctrler.start_config import config_nums_after_replay
from shardkv.errors import flatten_exception_group
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.peer.host import MakeService, host_replica
from shardkv.peer.raft_replica import RaftReplica, run_replica_with_restarts
from shardkv.peer.replica import Replica
from shardkv.peer.settings import PeerSettings
from shardkv.peer.standing import refuse_if_retired
from shardkv.raftlog.machine import StateMachine
from shardkv.store.directory import sync_directory
from shardkv.store.engine import StoreError
from shardkv.tools.testkit.sim_cluster.hardware import SimHardware
from shardkv.tools.testkit.sim_cluster.tcp import TcpHost
from shardkv.tools.testkit.sim_cluster.world import CrashedDuringStart
from shardkv.tools.testkit.state_machines.machine_peer import UserMachineAdapter
from shardkv.wire.codes import Code
from shardkv.wire.methods import MethodTable


class _SimHostedMachine(UserMachineAdapter):
    def for_client(self, reply: bytes) -> Any:
        """Return `reply` as it is if it is bytes, and otherwise wrapped as a success. The client would mistake a bare
        value of another type for an error, and retry forever."""
        return reply if type(reply) is bytes else [int(Code.OK), reply]


class _FailFastReplica(RaftReplica):
    def failed(self, text: str, error: BaseException) -> None:
        """Re-raise `error`. A real peer keeps running after a request hits a bug, but a simulation must fail."""
        raise error


def clear_peer_files(directory: Path) -> None:
    """Delete all files in a peer's `directory` (such as `tokens` and `addresses`), because its disk is new."""
    if files := sorted(directory.iterdir()):
        for file in files:
            file.unlink()
        sync_directory(directory)


def start_real_peer(
    on: TcpHost,
    settings: PeerSettings,
    hardware: SimHardware,
    machine: Callable[[], StateMachine],
    *,
    methods: MethodTable,
    make_service: MakeService,
    reopening: Callable[[], AbstractContextManager[None]],
    opened: Callable[[RaftReplica, StateMachine, str], None],
    ended: Callable[[BaseException | None], None],
) -> None:
    """Start a production peer on the host `on`. Its disk is open on return; raises `StoreError` if the disk is refused.

    `opened` is called with each replica that the process creates, its state machine, and the damage that ended the
    previous replica. `ended` is called when the process ends by itself, with the error or None. Each replica after the
    first is created inside `reopening`.
    """

    def make(**after: Any) -> RaftReplica:
        own = machine()
        hosted = own if isinstance(own, VersionedMachine) else _SimHostedMachine(own)
        config = config_nums_after_replay if settings.gid == 0 and isinstance(own, KvMachine) else None
        replica = _FailFastReplica(
            settings, hosted, lambda event: None, hardware=hardware, config_after=config, **after
        )
        opened(replica, own, after.get("damage", ""))
        return replica

    def make_again(**after: Any) -> RaftReplica:
        with reopening():
            return make(**after)

    async def run(first: Replica) -> None:
        stop, error = on.stop, None
        try:
            await run_replica_with_restarts(
                make_again, lambda replica: host_replica(replica, stop, make_service, methods), first
            )
        except* CrashedDuringStart:
            on._crash_peer()
        except* StoreError as errors:
            error = flatten_exception_group(errors)[0]
        if on.alive:  # ignore the error of a dead peer: its disks are fenced, so its last step may fail
            on._powered = True
            ended(error)

    def begin() -> None:
        refuse_if_retired(settings.gid, settings.directory)
        on.run(partial(run, make()))

    on.machine._system.in_context(begin)
