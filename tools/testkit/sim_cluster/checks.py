"""Final checks for users' tests: let a group or a cluster recover from its faults, and check that its peers agree."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import trio

from shardkv.machine.kv_machine import VersionedMachine
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.invariants import GroupHistoryChecker, check_core
from shardkv.raftlog.machine import AppliedAt, StateMachine, decode_operations
from shardkv.raftlog.sessions import apply_operation
from shardkv.raftlog.types import EntryKind, LogId
from shardkv.store.engine import ReadTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup

MachineState = tuple[str, dict[str, list[tuple[bytes, bytes]]]]
"""A state hash, and the rows of each table."""


async def settle(target: SimGroup | SimCluster, within_s: float = 30.0) -> None:
    """Connect all hosts, and start or resume all peers; faults of disks stay in force. Return as soon as all peers have
    applied the whole log. Raises `AssertionError` if that takes longer than `within_s` virtual seconds, for example
    because clients go on writing."""
    groups = [target] if isinstance(target, SimGroup) else target._raft_groups()
    if isinstance(target, SimCluster):
        target.heal()
    for group in groups:
        group._world.net.heal()
        group.resume()
    with trio.move_on_after(within_s):
        while not all(map(_is_settled, groups)):
            for group in groups:
                group.start()  # this also restarts a peer that a disk error has just ended
            await trio.sleep(0.02)
        return
    late = [group for group in groups if not _is_settled(group)]
    peers = {
        group.names[i]: f"{peer.node.core.state.role_name.name.lower()}, applied {peer.node.rsm.applied}"
        for group in late
        for i, peer in sorted(group.peers.items())
    }
    raise AssertionError(f"after {within_s:g} virtual s not all peers have applied the whole log: {peers}")


def _is_settled(group: SimGroup) -> bool:
    leaders = group.leaders()
    if len(leaders) != 1 or len(group.peers) < len(group.names):
        return False
    last = group.peers[leaders[0]].node.core.state.log.last
    return all(peer.node.rsm.applied == last for peer in group.peers.values())


def check_peers(target: SimGroup | SimCluster, *, rows: bool = True) -> None:
    """Check that the peers of a group, or of each group of a cluster, agree. Raises `AssertionError` if they do not.

    The logs must agree and keep Raft's rules. Peers that have applied the same commands must have the same state. If
    the whole log is still known, a new state machine that applies it must come to the same state, too: this finds a
    machine that depends on anything but its tables and the commands.

    States are compared by their hashes, and those of your own state machine also row by row. Use `rows=False` if it
    does work in `background`.
    """
    for group in [target] if isinstance(target, SimGroup) else target._raft_groups():
        ours = any(isinstance(peer.machine, VersionedMachine) for peer in group.peers.values())
        _check_group(group, rows and not ours)


def _check_group(group: SimGroup, rows: bool) -> None:
    for peer, error in group._died:
        assert not isinstance(error, AssertionError), f"{group.names[peer]} broke a rule and ended: {error}"
    watch, cores = group._world._watch, [peer.node.core for peer in group.peers.values()]
    witness = GroupHistoryChecker() if watch is None else watch.groups.setdefault(group._gid, GroupHistoryChecker())
    for core in cores:
        check_core(core)
        witness.observe(core)
    witness.check_logs(cores)
    states = sorted(
        (peer.node.rsm.applied, group.names[i], _read_state(peer.machine, peer.node.view, rows))
        for i, peer in group.peers.items()
    )
    for (at, one, state), (also_at, two, other) in pairwise(states):
        if at == also_at:
            _check_states_equal(f"{one} and {two}, which have both applied entry {at.index},", state, other)
    for at, name, state in states[-1:]:
        replayed = _replayed_state(group, witness, at, rows)
        if replayed is not None:
            _check_states_equal(
                f"{name} and a new machine that applied the same log up to entry {at.index}", state, replayed
            )


def _read_state(machine: StateMachine, view: ReadTxn, rows: bool) -> MachineState:
    return machine.state_hash(view).hex(), {table: list(view.scan(table)) for table in machine.tables if rows}


def _check_states_equal(who: str, one: MachineState, two: MachineState) -> None:
    for table, found in one[1].items():
        other = two[1][table]
        differing = sorted(set(found) ^ set(other))[:4]
        assert found == other, f"{who} differ in table {table!r}: {differing}"
    assert one[0] == two[0], f"{who} have different state hashes: {one[0]} and {two[0]}"


def _replayed_state(group: SimGroup, witness: GroupHistoryChecker, upto: LogId, rows: bool) -> MachineState | None:
    """Replay the committed log up to `upto` on a new state machine, and return its state. Return None if `witness` has
    not seen all of those entries."""
    entries = [witness.committed.get(index) for index in range(1, upto.index + 1)]
    machine, time_ms = group._machine(), 0
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        for entry in entries:
            if entry is None:
                return None
            if entry.kind is not EntryKind.COMMAND:
                continue
            with suppress(CodecError):  # peers answer such an entry as undecodable
                time_ms = max(time_ms, entry.time_ms)
                for operation in decode_operations(entry.data):
                    at = AppliedAt(entry.id, time_ms, entry.level)
                    apply_operation(machine, txn, operation, at, sessions_max=group._sessions_max)
        return _read_state(machine, txn, rows)
