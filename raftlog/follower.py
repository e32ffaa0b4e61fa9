"""What a follower does with its leader's messages (sections 5.3 and 7).

It appends the leader's entries, follows its commit index and installs its snapshots.

**The rule of this module**: a follower removes entries only if they conflict with the leader's, never because a
message is old or short. It never removes a committed entry.
"""

from __future__ import annotations

from shardkv.raftlog import features, rollback
from shardkv.raftlog.messages import AppendEntries, AppendReply, Envelope, Heartbeat, HeartbeatReply, SnapshotChunk
from shardkv.raftlog.state import INFINITY, Candidate, CoreState, Follower, Leader
from shardkv.raftlog.types import ZERO, Entry, LogId, Membership, Mode, PeerId


def hear(state: CoreState, leader: PeerId, now: float, silence_s: float = 0.0) -> Follower:
    """The leader of this term was heard: follow it, and restart the election timer. In an idle group, the timer starts
    when the leader's silence is over."""
    state.follow(leader, now)
    role = state.role
    assert isinstance(role, Follower)
    state.leader_heard = now
    state.loss.lost, state.loss.turn_at = False, INFINITY
    state.terms_without_leader = 0
    role.idle_until, role.asked_until = now + silence_s, -INFINITY
    state.reset_election_timer(role.idle_until)
    return role


def end_idle(state: CoreState, role: Follower, now: float) -> None:
    """Perhaps the leader of this idle group has gone, or somebody needs it: do not wait for the end of its silence. Ask
    it for a heartbeat, and start an election if none comes. As in a busy group, that is when it has been silent since
    the last heartbeat was due. But never earlier than `election_min_s` after it was heard, because its lease depends on
    that."""
    role.idle_until, role.asked_until = now, now + state.config.heartbeat_s / 2
    state.reset_election_timer(max(now - state.config.heartbeat_s, state.leader_heard))
    if role.leader is not None:
        _answer(state, role.leader, role, 0)


def well_formed(message: AppendEntries) -> bool:
    """The entries follow `prev` without a gap, terms never fall, and no term is greater than the sender's."""
    last = message.prev
    for entry in message.entries:
        if entry.id.index != last.index + 1 or not last.term <= entry.id.term <= message.term:
            return False
        last = entry.id
    return last.term <= message.term


def on_append_entries(state: CoreState, sender: PeerId, message: AppendEntries, now: float) -> None:
    """Append what is new. Entries are removed only if a term differs, so a delayed message removes nothing."""
    role = hear(state, sender, now)
    if state.installing is not None:
        return
    prev, entries = message.prev, message.entries
    if prev.index < state.log.base.index:  # compacted here, so committed: only entries after the base can be new
        skip = min(state.log.base.index - prev.index, len(entries))
        prev = entries[skip - 1].id if skip else prev
        entries = entries[skip:]
        if prev.index < state.log.base.index:
            prev = state.log.base
    if prev.index > state.log.last.index:
        _refuse(state, sender, message, state.log.last.index + 1, 0)
        return
    term = state.log.term_at(prev.index)
    if term != prev.term:
        assert term is not None
        if prev.index <= state.commit:
            rollback.lacks_committed(state, sender, LogId(term, prev.index))
        else:
            _refuse(state, sender, message, state.log.first_index_of_term(prev.index, state.commit), term)
        return
    if prev.index < state.log.last.index and rollback.contradicts(state, sender, entries, now):
        return
    _take(state, entries)
    match = message.prev.index + len(message.entries)
    role.match = max(role.match, match)
    state.raise_commit(min(message.commit, match))
    if not message.entries and message.commit and state.went_back:
        rollback.on_release(state, message.prev)
    reply = AppendReply(state.term, match, context=message.context, counts=state.mode is Mode.VOTER)
    state.promise(sender, reply, match)


def _take(state: CoreState, entries: tuple[Entry, ...]) -> None:
    for at, entry in enumerate(entries):
        known = state.log.term_at(entry.id.index)
        if known == entry.id.term:
            continue
        if known is not None:
            state.truncate(entry.id.index)
        state.log.append(entries[at:])
        state.durability.appended(entry.id.index)
        return


def _refuse(state: CoreState, sender: PeerId, message: AppendEntries, hint: int, conflict_term: int) -> None:
    state.mark("append refused")
    if not message.entries:
        rollback.on_lacking(state, message.prev)
    reply = AppendReply(
        state.term, None, message.prev.index, hint, conflict_term, message.context, state.mode is Mode.VOTER
    )
    if message.entries:
        state.send(sender, reply)
    else:  # a promise, because the leader forgets its proof
        state.promise(sender, reply)


def on_heartbeat(state: CoreState, sender: PeerId, message: Heartbeat, now: float) -> None:
    """Reply at once, without a new promise (rule 4). The leader's commit index is not beyond what this peer has
    acknowledged.

    While the present term is not durable, the reply confirms no entry. After a crash this peer could be back in an
    older term and accept other entries there. The leader would then announce commits for entries that this peer no
    longer has.
    """
    role = hear(state, sender, now, state.config.idle_heartbeat_s if message.idle else 0.0)
    state.keep_from = message.keep_from
    if message.needed or state.committed_level >= features.NEEDED_PEERS:
        role.needed = message.needed
    if message.no_lease:
        state.loss.without_lease = (state.term, sender)
    if message.time_ms:
        state.hear_time(message.time_ms)
    last = state.log.last
    if message.commit > last.index and state.mode is Mode.VOTER:
        rollback.go_back(state)
    if state.installing is None:
        # This peer may have lost what it had acknowledged, and have an old tail there: only this leader's log counts.
        held = last.index if last.term == state.term else role.match
        state.raise_commit(min(message.commit, held))
    _answer(state, sender, role, message.context)
    if state.went_back:
        rollback.report(state, sender, message.context)


def _answer(state: CoreState, leader: PeerId, role: Follower, context: int) -> None:
    match = min(role.match, state.durability.stable) if state.durability.hard_durable else 0
    counts = state.mode is Mode.VOTER
    reply = HeartbeatReply(state.term, match, context, counts, state.no_space, state.needs_snapshot, role.match)
    state.send(leader, reply)


def on_snapshot_chunk(state: CoreState, sender: PeerId, message: SnapshotChunk, now: float) -> None:
    """The node collects the chunks. The core learns that the leader is alive, and that the snapshot's last entry is
    committed. If our log has that entry, the node then sees that it needs no snapshot."""
    hear(state, sender, now)
    if state.forked:  # it may be the last peer that has some acknowledged writes
        return
    at = message.snapshot[1]
    if state.installing is None and at.index > state.commit and state.log.term_at(at.index) == at.term:
        state.raise_commit(at.index)
    state.snapshots.append(Envelope(sender, state.me, message))


def begin_install(state: CoreState, at: LogId) -> bool:
    """The node has received a whole snapshot, and asks whether to install it. Until `finish_install`, appends are
    dropped and only the hard state is saved.

    False if the snapshot brings nothing new. False also while the present term is not durable (rule 5); the leader
    then sends the snapshot again. A peer without a state accepts any snapshot from which its log goes on.
    """
    needed = at.index > state.commit or (state.needs_snapshot and at.index >= state.applied)
    if not needed or not state.durability.hard_durable or isinstance(state.role, Leader):
        state.mark("snapshot too early" if needed else "snapshot not needed")
        return False
    if isinstance(state.role, Candidate):  # it must not win during the installation
        state.follow(None, state.now)
    state.installing = at
    state.durability.log_end = ZERO  # saves may come before and after the log is reset
    return True


def drop_state(state: CoreState) -> bool:
    """Delete the state to make room for a snapshot. From now on this peer has its log but no state. False if it
    cannot be done now."""
    if state.installing is not None or not isinstance(state.role, Follower):
        return False
    state.needs_snapshot = True
    state.mark("state dropped for a snapshot")
    return True


def finish_install(state: CoreState, at: LogId, membership: Membership) -> None:
    """The snapshot and the log's new base are durable."""
    assert state.installing == at, f"installing {state.installing}, not {at}"
    state.installing = None
    if state.log.term_at(at.index) not in (None, at.term):
        state.mark("snapshot over a conflicting suffix")
    kept = state.log.reset(at, membership)
    state.snapshots_installed += 1
    state.mark("snapshot installed, suffix kept" if kept else "snapshot installed")
    if not kept:
        state.truncated = at.index + 1 if state.truncated is None else min(state.truncated, at.index + 1)
    state.first_stored = at.index + 1
    state.durability.installed(at.index, state.log.last.index)
    state.durability.log_end = state.stable_id()
    state.highest = max(state.highest, at)
    state.needs_snapshot = False
    state.commit = max(state.commit, at.index)
    state.delivered = state.applied = at.index
