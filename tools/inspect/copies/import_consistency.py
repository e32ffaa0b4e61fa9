"""The check that imported peers are consistent with each other. Exports of running peers are from different moments. If
a shard has moved in between, it may end up in no group, or in two.

Each log is replayed to its end. Of the peers of a group, the one with the newest log shows what *may have happened*.
The one with the oldest log that can still win an election shows what the group *certainly has*.

Whatever may have happened, the other groups must certainly have the steps before it
(`consistency_rules.required_move_steps`). The disks of a cluster that was stopped or killed always pass.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from shardkv.raftlog.types import ZERO_LOG_ID
from shardkv.tools.inspect.consistency_rules import recorded_since, required_move_steps
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.read_facts import read_facts, shard_facts_in_state
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from shardkv.tools.inspect.messages.disk_facts import ControllerRecords, DiskFacts, ShardFacts

ShardMoves = Sequence[tuple[int, int, int, int]]
ShardsByGroup = Mapping[int, Mapping[int, ShardFacts]]


class ConsistencyResult(NamedTuple):
    """The result of comparing imported peers.

    `why` describes the first inconsistency, and is "" if there is none. `num` is the last change that the controllers
    know of, and `shards` is the cluster's number of shards. Both are 0 if the controllers' records are not available.
    """

    why: str
    num: int
    shards: int


class _ImportedPeer(NamedTuple):
    directory: Path
    facts: DiskFacts


def compare_imported_peers(directories: Mapping[int, Sequence[Path]]) -> ConsistencyResult:
    """Check whether the stopped peers in `directories` (by gid) are consistent with each other. Raises `StoreError` or
    `CodecError`."""
    ends = {gid: _newest_and_oldest_electable(paths) for gid, paths in directories.items()}
    # Group 0 are the controllers. Their `stages` say which change is posted and which in force, the latest last.
    # `_newest_and_oldest_electable` returns no controller without them, so they are tested below only for their type.
    newest, certain = (peer.facts if peer else None for peer in ends.pop(0, (None, None)))
    if newest is None or not newest.stages:  # without the controllers' records there is nothing to compare with
        return ConsistencyResult("", 0, 0)
    shards = len({shard for _, shard, _, _ in newest.changes})
    records = newest.stages[-1]
    happened = {gid: _shard_facts_at_log_end(peer, shards) for gid, (peer, _) in ends.items() if peer}
    certainly_has = {gid: _shard_facts_at_log_end(peer, shards) for gid, (_, peer) in ends.items() if peer}
    since = {gid: recorded_since(gid, [peer.facts], records) for gid, (_, peer) in ends.items() if peer}
    # The groups must have the steps of each change that may be in force.
    misfits = [*_stale_group_problems(newest.changes, records, {}, certainly_has, since)]
    # While too few controllers are imported to elect one, nothing is certain about them.
    if certain is not None and certain.stages:
        # And whatever a group may have done, the controllers and the other groups must have the steps before it.
        misfits += _stale_controller_problems(certain.changes, certain.stages[-1], happened)
        # `required_move_steps` looks for a shard's source only among these keys. A group is missing in `happened` if
        # its newest peer is not usable.
        misfits += _stale_group_problems(
            certain.changes, certain.stages[-1], {gid: {} for gid in certainly_has} | happened, certainly_has, since
        )
    return ConsistencyResult(misfits[0] if misfits else "", max(records.posted, records.current), shards)


def _newest_and_oldest_electable(directories: Sequence[Path]) -> tuple[_ImportedPeer | None, _ImportedPeer | None]:
    """Return the peer with the newest log, and the one with the oldest that can be elected.

    Each is None if there is no such peer, or if its shards or configurations are not known.
    """
    peers = [_ImportedPeer(directory, DiskFacts.from_row(read_facts(directory))) for directory in directories]
    # A single configuration server has no log, and so no shape. It is its own quorum.
    peers.sort(key=lambda peer: ZERO_LOG_ID if peer.facts.shape is None else peer.facts.shape.last)
    # A group may be in the manifest without any directory, as after an interrupted import.
    shape = peers[-1].facts.shape if peers else None
    quorum = 1 if shape is None else len(shape.voters) // 2 + 1
    # A recovering or forming peer does not count toward a majority.
    voters = [peer for peer in peers if peer.facts.shape is None or peer.facts.shape.counts]
    # A candidate needs a quorum of logs that are no newer than its own.
    # With fewer voters than that, the slice is empty.
    return _first_usable_peer(peers[-1:]), _first_usable_peer(voters[quorum - 1 : quorum])


def _first_usable_peer(peers: Sequence[_ImportedPeer]) -> _ImportedPeer | None:
    """Return the first peer whose shards or configurations are known, if any."""
    # Neither is known if the state cannot be used, or the log does not continue it.
    return next((peer for peer in peers if peer.facts.shards is not None or peer.facts.stages), None)


def _shard_facts_at_log_end(peer: _ImportedPeer, shards: int) -> Mapping[int, ShardFacts]:
    with open_peer(peer.directory) as opened, opened.view(shards or None) as view:
        with open_overlay_replayer(view, to_the_end=True) as replayer:
            return {row[0]: ShardFacts(*row[1:]) for row in shard_facts_in_state(view.machine, replayer.view)}


def _stale_group_problems(
    moves: ShardMoves, records: ControllerRecords, happened: ShardsByGroup, has: ShardsByGroup, since: dict[int, float]
) -> Iterator[str]:
    for gid, steps in required_move_steps(moves, records.current, happened).items():
        # Nothing is certain about a group with too few imported peers to elect one.
        for shard, step in steps.items() if gid in has else ():
            record, (num, gains, other) = has[gid].get(shard, ShardFacts("absent", 0, 0)), step
            # If `other` has got the shard from this group, these disks must have had it.
            if step.is_missed((record.num, True), 0 if other else since[gid]):
                done = f"gave it shard {shard}" if gains else f"took shard {shard} from it"
                got = f"group {other} has got shard {shard} in change {num}, and group {gid} is from before that"
                yield got if other else f"group {gid} is from before change {num}, which {done}"


def _stale_controller_problems(
    changes: ShardMoves, records: ControllerRecords, happened: ShardsByGroup
) -> Iterator[str]:
    owners = {shard: new for _, shard, _, new in changes}
    for gid, held in happened.items():
        for shard, record in held.items():
            # A group learns of a change only after it is posted, and deletes a shard only after the change is in force.
            if record.num > max(records.posted, records.current):
                yield f"the controllers are from before change {record.num}, which group {gid} knows"
            elif (
                record.num > records.current and gid == owners.get(shard) and record.state not in ("serving", "frozen")
            ):
                yield f"group {gid} has deleted shard {shard}, and the controllers are from before its move ended"
