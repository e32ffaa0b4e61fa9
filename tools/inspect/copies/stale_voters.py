"""Keeps the imported peers of a group from electing a leader that is from before another peer's export.

Exports of running peers are from different moments, so the older ones may be a majority. Their leader would overwrite
entries that a newer peer has committed, or use a term again. So just enough of them become `recovering`: they do not
vote until they have caught up. Raft allows no such majority on the disks of a cluster that was stopped or killed.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from shardkv.places import peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import LOG_TABLES, awaits_release_after_rollback, read_hard_state, write_hard_state
from shardkv.raftlog.types import VotingMode
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import children
from shardkv.tools.inspect.disk.peer_directory import open_log
from shardkv.tools.inspect.disk.read_facts import log_shape
from shardkv.tools.inspect.messages.commit_proof import LogShape


def _logs_of_group(made: Path) -> dict[Path, LogShape]:
    """Return the logs of the new peer in `made`, and of the other peers of its group beside it."""
    with open_log(made) as peer:
        logs, new = {made: log_shape(peer)}, peer.stamp
    for path in children(made.parent, f"server-{new.gid}-*"):
        with suppress(StoreError, CodecError), open_log(path) as peer:  # what cannot be read does not vote
            is_member = peer.stamp.cluster == new.cluster and path.name == peer_name(new.gid, peer.stamp.peer)
            if is_member and peer.stamp.peer != new.peer:
                logs[path] = log_shape(peer)
    return logs


def suspend_stale_voters(made: Path) -> bool:
    """Make the new peer in `made` safe to start with the peers of its group beside it. Return False, and change
    nothing, if they might then elect no leader at all, or if a running peer would have to wait. Raises `StoreError`,
    `CodecError` and `OSError`."""
    logs = _logs_of_group(made)
    committed = [at for log in logs.values() if (at := log.position(log.commit))]
    last_term = max(log.last.term for log in logs.values())
    if any(log.running for log in logs.values()):  # one may lack those entries only because it was read first
        logs = _logs_of_group(made)
    newest_first = sorted(logs.values(), key=lambda log: log.last, reverse=True)
    suspended = [log for log in newest_first if not log.counts]
    candidates = [log for log in newest_first if log.counts and (log.peer, log.incarnation) in log.voters]
    for candidate in candidates:
        lacks = any(candidate.holds(at) is False for at in committed)
        votes = [
            log for log in newest_first if log not in suspended and (log.peer, log.incarnation) in candidate.voters
        ]
        # A candidate that lacks nothing does harm only in a term up to `last_term`, in which later peers do not vote.
        votes = [log for log in votes if log.last <= candidate.last and (lacks or log.term < last_term)]
        # Leave it one vote short of a majority. The newest candidate must then be able to win with those that are left.
        # Running peers keep their votes first, because only they themselves can write to their disks.
        surplus = sorted(votes, key=lambda log: not log.running)[len(candidate.voters) // 2 :]
        if surplus and (surplus[0].running or candidates[0] in votes or candidates[0].voters != candidate.voters):
            return False
        suspended += surplus
    for directory, log in logs.items():
        if candidates and log in suspended and not log.running:
            with closing(LmdbEngine.open(directory / "log", LOG_TABLES, None)) as engine, engine.write() as txn:
                hard = read_hard_state(txn)
                # A peer that was recovering already must now get further, unless it waits to be told how far.
                if hard.mode is not VotingMode.FORMING and not awaits_release_after_rollback(hard):
                    target = max(hard.recover_to, candidates[0].last)
                    write_hard_state(txn, replace(hard, mode=VotingMode.RECOVERING, recover_to=target))
    return True
