"""What a leader does: it replicates its log, commits entries, answers reads and hands over (sections 5.3, 5.4 and 8).

The functions change the `Leader` role and the core's state. The sections are in the order in which a leader needs
them: the beginning of a term, proposals, sending entries, replies and commit, heartbeats, reads, handing over. The
last section is about the membership.

**The rule of this module**: a leader trusts only what a majority has confirmed. An entry is committed when a majority
has it on disk, and the leader counts itself only after its own save. A read is answered when a majority has confirmed
the leader after the read came in.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any

from shardkv.raftlog import features
from shardkv.raftlog.codec import dumps, loads, pack_membership, unpack_membership
from shardkv.raftlog.messages import AppendEntries, AppendReply, Heartbeat, HeartbeatReply, SnapshotReply, TransferNow
from shardkv.raftlog.refusals import NO_MAJORITY
from shardkv.raftlog.state import (
    LOST_PROBE,
    CoreState,
    EntriesWanted,
    Leader,
    Progress,
    ReadDone,
    ReadRound,
    SendMode,
    SentAppend,
    quorum_value,
)
from shardkv.raftlog.types import MAX_ENTRY_BYTES, Entry, EntryKind, LogId, Member, Membership, PeerId, Proposal

# --- the beginning of a term -----------------------------------------------------------------------------------------


def become_leader(state: CoreState, now: float) -> None:
    """Begin the term with an empty entry. Older entries are committed together with it, never alone (section 5.4.2)."""
    leader = Leader(state.log.last.index + 1, now, {}, now + state.config.heartbeat_s)
    state.role = leader
    state.terms_without_leader = 0
    state.note("leader", state.me)
    state.last_leader = (state.term, state.me)
    refresh_members(state, leader, now)
    append_empty(state, leader)


def append_empty(state: CoreState, leader: Leader) -> LogId:
    """Append an entry without a command."""
    return _append(state, leader, [Proposal(dumps([state.me, state.boot]), 0, EntryKind.NOOP)])[0]


def refresh_members(state: CoreState, leader: Leader, now: float) -> None:
    """Keep a `Progress` for each other member of the present membership. A peer that replaces a lost one starts at
    the beginning, and does not count before it says so."""
    peers = state.peers()
    for peer in peers:
        incarnation = state.membership.incarnation_of(peer) or 0
        known = leader.progress.get(peer)
        if known is None or known.incarnation != incarnation:
            leader.progress[peer] = Progress(
                leader.term_start, heard=now, counts=known is None, incarnation=incarnation
            )
    for gone in sorted(set(leader.progress) - set(peers)):
        del leader.progress[gone]


# --- proposals -------------------------------------------------------------------------------------------------------


class ProposalRefusal(IntEnum):
    """Why a proposal was not appended. It certainly has no effect."""

    NOT_LEADER = 1
    TRANSFERRING = 2
    """The leader is handing over."""
    TOO_LARGE = 3
    BUSY = 4
    """There are too many uncommitted bytes. Try again later."""


def propose(
    state: CoreState, leader: Leader, proposals: Sequence[Proposal], now: float
) -> list[LogId | ProposalRefusal]:
    """Append the proposals that fit, in order. The result has a position or a refusal for each."""
    outcomes: list[LogId | ProposalRefusal] = []
    room = proposal_room_bytes(state)
    for proposal in proposals:
        if leader.transfer_to is not None or state.needs_snapshot:
            outcomes.append(ProposalRefusal.TRANSFERRING)
        elif len(proposal.data) > MAX_ENTRY_BYTES:
            outcomes.append(ProposalRefusal.TOO_LARGE)
        elif len(proposal.data) > room:
            state.mark("uncommitted cap")
            outcomes.append(ProposalRefusal.BUSY)
        else:
            room -= len(proposal.data) + 32
            outcomes.extend(_append(state, leader, [proposal]))
            if proposal.kind is EntryKind.MEMBERSHIP:
                refresh_members(state, leader, now)
    return outcomes


def proposal_room_bytes(state: CoreState) -> int:
    """How many bytes may be proposed now. If all entries are committed, one entry of any size is allowed."""
    uncommitted = state.log.bytes_between(state.commit, state.log.last.index)
    most = state.config.uncommitted_bytes_max
    return most - uncommitted if uncommitted else max(most, MAX_ENTRY_BYTES)


def _append(state: CoreState, leader: Leader, proposals: Sequence[Proposal]) -> list[LogId]:
    end_idle(state, leader)
    first = state.log.last.index + 1
    entries, level = [], state.membership.level
    for index, (data, time_ms, kind) in enumerate(proposals, first):
        if kind is EntryKind.MEMBERSHIP:
            level = unpack_membership(loads(data)).level
        entries.append(Entry(LogId(state.term, index), kind, data, time_ms, level))
    state.log.append(entries)
    state.durability.appended(first)
    return [e.id for e in entries]


# --- sending entries -------------------------------------------------------------------------------------------------


def replicate(state: CoreState, leader: Leader, now: float) -> None:
    """Send each peer the entries that it may get now. Peers that need the same entries share one message, which is
    encoded once.

    A learner gets nothing before the first entry of this term is committed. Otherwise it could be the only running peer
    with an entry of this term. A candidate that holds the learner's uncommitted promotion would then need its vote in vain,
    and the learner itself does not campaign. Holding entries back is safe: it looks like a slow network, and a learner
    counts for no majority.
    """
    last = state.log.last.index
    shared: dict[int, AppendEntries] = {}
    for peer, progress in sorted(leader.progress.items()):
        if state.commit < leader.term_start and not state.membership.is_voter(peer):
            continue
        while progress.next <= last and _may_send(state, progress):
            if progress.next <= state.log.base.index:
                _send_older(state, peer, progress)
                break
            message, most = shared.get(progress.next), min(state.config.append_bytes_max, progress.window.size_bytes)
            if message is None or (len(message.entries) > 1 and _bytes_of(state, message) > most):
                entries = state.log.slice(progress.next, last, most)
                prev = state.log.id_at(progress.next - 1)
                message = AppendEntries(state.term, prev, entries, state.commit, leader.context)
                shared[progress.next] = message
            state.send(peer, message)
            end, size = message.entries[-1].id.index, _bytes_of(state, message)
            progress.sent(SentAppend(end, size, now, leader.context, progress.inflight_bytes))
            leader.ask_due = min(leader.ask_due, now + state.config.read_hedge_s)
    if leader.transfer_to is not None:
        _maybe_transfer(state, leader)


def _bytes_of(state: CoreState, message: AppendEntries) -> int:
    return state.log.bytes_between(message.prev.index, message.entries[-1].id.index)


def _may_send(state: CoreState, progress: Progress) -> bool:
    if progress.reading:
        return False
    match progress.send_mode:
        case SendMode.PROBE:
            return progress.probe_sent is None
        case SendMode.STREAM:
            return (
                len(progress.inflight) < state.config.window_messages
                and progress.inflight_bytes < state.config.window_bytes
                and progress.inflight_bytes < progress.window.size_bytes
            )
        case SendMode.SNAPSHOT:
            return False


def _send_older(state: CoreState, peer: PeerId, progress: Progress) -> None:
    """The peer's next entry is no longer in memory. Read it from the disk, or send a snapshot if it is not there
    either."""
    if progress.next > state.sendable_after:
        progress.reading = True
        state.entries_wanted.append(EntriesWanted(peer, progress.next))
        state.mark("entries read from the disk")
        return
    progress.send_mode, progress.probe_sent = SendMode.SNAPSHOT, None
    progress.inflight.clear()
    progress.inflight_bytes = 0
    state.snapshot_wanted.append(peer)
    state.mark("snapshot wanted")


def on_entries_read(
    state: CoreState, leader: Leader, wanted: EntriesWanted, prev: LogId, entries: tuple[Entry, ...], now: float
) -> None:
    """Send the entries that were read from the disk, unless the peer no longer needs them. If nothing could be read,
    try again when the peer is heard."""
    progress = leader.progress.get(wanted.peer)
    if progress is None or not progress.reading:
        return
    progress.reading = False
    if prev.index <= progress.match:
        progress.acknowledged = max(progress.acknowledged, prev)
    if not entries:
        progress.probe(progress.match + 1)
        progress.probe_sent = LOST_PROBE
    elif progress.next == wanted.first and _may_send(state, progress):
        state.send(wanted.peer, AppendEntries(state.term, prev, entries, state.commit, leader.context))
        size = sum(e.size_bytes for e in entries)
        progress.sent(SentAppend(entries[-1].id.index, size, now, leader.context, progress.inflight_bytes))
        leader.ask_due = min(leader.ask_due, now + state.config.read_hedge_s)


def keep_from(state: CoreState, now: float) -> int:
    """See `RaftCore.keep_from`. A leader knows which peers are behind, and tells its followers. A new leader uses
    what the last one told it about peers that it has not heard yet."""
    nobody = state.log.last.index + 1
    role = state.role
    if not isinstance(role, Leader):
        return state.keep_from if state.keep_from and now - state.leader_heard <= state.config.lag_s else nobody
    wanted = [nobody]
    for progress in role.progress.values():
        held = progress.match or state.keep_from
        if progress.snapshot_at is not None:
            wanted.append(progress.snapshot_at)
        elif now - max(progress.heard, progress.moved) <= state.config.lag_s and held >= state.sendable_after:
            wanted.append(max(held, 1))
    return min(wanted)


# --- replies, and what they commit -----------------------------------------------------------------------------------


def on_append_reply(state: CoreState, leader: Leader, sender: PeerId, message: AppendReply, now: float) -> None:
    """Update the peer's progress. After a refusal, look further back, one term at a time."""
    progress = leader.progress.get(sender)
    if progress is None:
        return
    _heard(state, leader, progress, message.context, message.counts, now)
    if message.match is not None:
        _advance(state, leader, progress, message.match)
        return
    if progress.send_mode is SendMode.SNAPSHOT or message.prev_index <= progress.match:
        # An old refusal. Whether the peer has lost entries that it had acknowledged, `shardkv.raftlog.rollback` finds out.
        return
    if progress.send_mode is SendMode.PROBE and message.prev_index != progress.next - 1:
        return
    hint = min(message.hint, message.prev_index)
    if message.conflict_term:
        ours = state.log.last_index_of_term(message.conflict_term, message.prev_index)
        if ours is not None and ours >= hint:
            hint = min(ours + 1, message.prev_index)
    progress.probe(hint)


def on_heartbeat_reply(state: CoreState, leader: Leader, sender: PeerId, message: HeartbeatReply, now: float) -> None:
    """Update the peer's progress, and find out whether an append or its reply was lost. An append that has arrived
    and waits for the peer's disk is not sent again, however long that takes."""
    progress = leader.progress.get(sender)
    if progress is None:
        return
    _heard(state, leader, progress, message.context, message.counts, now)
    if not message.context and now < leader.idle_until:
        end_idle(state, leader)
        leader.next_heartbeat = now
    progress.no_space = message.no_space
    progress.needs_snapshot = message.needs_snapshot
    _time_link(progress, message.received, now)
    oldest = progress.oldest()
    if oldest is not None and oldest.lost(message.received, message.context, now - state.config.read_hedge_s):
        state.mark("append lost")
        progress.probe(progress.next if progress.send_mode is SendMode.PROBE else message.received + 1)
    if message.match > progress.match:
        _advance(state, leader, progress, message.match)
    if message.needs_snapshot and progress.send_mode is not SendMode.SNAPSHOT:
        state.snapshot_wanted.append(sender)


def on_snapshot_reply(state: CoreState, leader: Leader, sender: PeerId, message: SnapshotReply, now: float) -> None:
    """The node sends the snapshot. Here, an installed one counts as acknowledged entries."""
    progress = leader.progress.get(sender)
    if progress is None:
        return
    progress.heard = now
    if message.installed:
        progress.matched(message.snapshot[1].index)
        progress.acknowledged = max(progress.acknowledged, message.snapshot[1])
        maybe_commit(state, leader)


def _heard(state: CoreState, leader: Leader, progress: Progress, context: int, counts: bool, now: float) -> None:
    progress.heard = now
    counted, progress.counts = progress.counts, counts and not progress.release_at
    if progress.counts and not counted:
        # What it acknowledged while it did not count may complete a majority, and it will not say so again. This is safe
        # because the next acknowledgement of any other peer would count the same `match`.
        maybe_commit(state, leader)
    if context > progress.context:
        progress.context = context
        progress.lease_from = leader.context_sent.get(context, progress.lease_from)
        if counts:
            confirm_reads(state, leader)


MEASURED_BYTES = 16 << 10
"""Fewer bytes under way say nothing about a link."""


def _time_link(progress: Progress, received: int, now: float) -> None:
    """The log has arrived at the peer up to `received`. Only the first news of an append counts: the reply to a heartbeat
    does not wait for the peer's disk, and a slow disk needs a large window."""
    if progress.inflight_bytes <= MEASURED_BYTES:
        return
    if arrived := [one for one in progress.inflight if progress.timed < one.last <= received]:
        newest = arrived[-1]
        progress.timed = newest.last
        progress.window.took(newest.behind_bytes + newest.size_bytes, now - newest.at)


def _advance(state: CoreState, leader: Leader, progress: Progress, match: int) -> None:
    """The peer has the log durably up to `match`."""
    assert match <= state.log.last.index, f"a peer holds {match}, we {state.log.last}"
    if progress.send_mode is SendMode.SNAPSHOT and match < state.sendable_after:
        return  # a reply to an append from before the snapshot
    oldest = progress.oldest()
    if oldest is not None and oldest is not LOST_PROBE and match > progress.match:
        took_s = state.now - oldest.at
        # Only a part was acknowledged, or the append was sent again: it took at least as long as the last one.
        progress.took_s = took_s if oldest.last <= match else max(took_s, progress.took_s)
    _time_link(progress, match, state.now)
    if match > progress.match and match >= state.log.base.index:
        progress.acknowledged = state.log.id_at(match)
    progress.matched(match)
    maybe_commit(state, leader)


def maybe_commit(state: CoreState, leader: Leader) -> None:
    """Commit the entries that a majority has on disk, if the last of them is of this term (section 5.4.2, figure 8).
    The leader counts its own durable entries only."""
    if state.commit == state.log.last.index:
        return
    counted = [(peer, float(p.match)) for peer, p in leader.progress.items() if p.counts]
    index = int(max(0, quorum_value(state.membership, [*counted, (state.me, float(state.durability.stable))])))
    if index > state.commit and state.log.term_at(index) == state.term:
        state.raise_commit(index)
        if index == state.log.last.index:
            leader.ask_due = float("inf")  # the next append has its own time


# --- heartbeats ------------------------------------------------------------------------------------------------------


def on_heartbeat_time(state: CoreState, leader: Leader, now: float) -> None:
    """Send the regular heartbeats. In an idle group, the leader only looks whether all peers have answered the last
    one, and then is silent for `idle_heartbeat_s`."""
    idle = _is_idle(state, leader, now)
    if idle and now < leader.idle_until:
        leader.next_heartbeat = leader.idle_until
        return
    if idle:
        state.mark("idle heartbeat")
    leader.idle_until = now + state.config.idle_heartbeat_s if idle else min(leader.idle_until, now)
    leader.next_heartbeat = now + state.config.heartbeat_s
    leader.ask_due = float("inf")
    leader.transfer_asked = False
    hand_over_for_state(state, leader, now)
    hand_over_for_space(state, leader, now)
    needed = keep_from(state, now)
    leader.keep_from = needed if needed < state.commit else 0
    broadcast(state, leader, now)


def _is_idle(state: CoreState, leader: Leader, now: float) -> bool:
    """Nothing has happened for a while, every peer has everything and has answered the last heartbeat, and nobody has a
    problem. (While one peer is down, a group is not idle.)"""
    if now - max(leader.busy_at, leader.since) < state.config.idle_after_s:
        return False
    last = state.log.last.index
    return (
        state.config.idle_heartbeat_s > state.config.heartbeat_s
        and state.applied == last
        and leader.transfer_to is None
        and not state.no_space
        and all(p.match == last and p.at_rest(leader.context_for_all) for p in leader.progress.values())
    )


def end_idle(state: CoreState, leader: Leader) -> None:
    """Something happens: send heartbeats at the usual times again. Peers that have answered one of the last two count
    as heard until now, because nobody has asked them since."""
    now = leader.busy_at = state.now
    if now < leader.idle_until:
        leader.idle_until = now
        leader.next_heartbeat = min(leader.next_heartbeat, now + state.config.heartbeat_s)
        silence_s = state.config.idle_heartbeat_s + state.config.heartbeat_s
        for progress in leader.progress.values():
            if now - progress.heard <= silence_s:
                progress.heard = now


def broadcast(state: CoreState, leader: Leader, now: float) -> None:
    """Send a heartbeat to all other peers."""
    leader.context_for_all = new_context(leader, now)
    _send_heartbeats(state, leader, sorted(leader.progress.items()), leader.context)


def _send_heartbeats(state: CoreState, leader: Leader, to: list[tuple[PeerId, Progress]], context: int) -> None:
    """The commit index in a heartbeat is never beyond what the peer has acknowledged."""
    idle, time_ms = state.now < leader.idle_until, state.time_ms()
    no_lease = not state.uses_lease and state.committed_level >= features.FAST_FAILOVER
    for peer, progress in to:
        needed = _is_needed(state, peer)
        commit = min(state.commit, progress.match)
        state.send(peer, Heartbeat(state.term, commit, context, leader.keep_from, idle, time_ms, needed, no_lease))


def _is_needed(state: CoreState, peer: PeerId) -> bool:
    """See `Heartbeat.needed`. A learner may be a voter by the time it gets this, and a change may still be truncated."""
    members = state.membership
    if len(members.voters) > 2 or members.level < features.NEEDED_PEERS:
        return False
    return len({peer, *members.voting, *state.committed_membership.voting}) <= 2


def new_context(leader: Leader, now: float) -> int:
    """The number of a new heartbeat round, which is sent now."""
    leader.context += 1
    leader.context_sent[leader.context] = now
    oldest = min([p.context for p in leader.progress.values()], default=leader.context)
    forget = max(oldest, leader.context - 65)
    while leader.context_sent and (first := next(iter(leader.context_sent))) <= forget:
        del leader.context_sent[first]
    return leader.context


WIDE_ROUNDS = 8
"""After a read that had to ask all peers in the end, so many further reads ask all at once. On a slow or lossy
network most reads would have to."""


def hedge(state: CoreState, leader: Leader, now: float) -> None:
    """Ask all peers, if those that were asked first do not confirm a read in time, or if an append is not committed
    in time. The replies show which appends were lost."""
    read_late = now >= leader.read_due(state.config.read_hedge_s)
    append_late = now >= leader.ask_due and state.commit < state.log.last.index
    if now >= leader.ask_due:
        leader.ask_due = float("inf")
    if read_late or append_late:
        state.mark("read hedged" if read_late else "append asked for")
        if read_late:
            leader.wide_rounds = WIDE_ROUNDS
        broadcast(state, leader, now)


def has_quorum(state: CoreState, leader: Leader, now: float) -> bool:
    """Whether this peer has heard a majority within `election_max_s`, itself included. The silence of an idle group does
    not count, nor that of a peer to which bytes are moving."""
    members, longest_s = state.log.membership, state.config.election_max_s
    heard = int(state.me in members.voting)
    for peer, progress in leader.progress.items():
        is_alive = now - progress.heard <= longest_s or now - progress.moved <= longest_s
        if progress.counts and is_alive and peer in members.voting:
            heard += 1
    return heard >= members.quorum or now - leader.idle_until <= longest_s


def lease_until(state: CoreState, leader: Leader) -> float:
    """Until this time nobody else can have been elected. The lease counts from the time when a heartbeat was *sent*
    that a majority has confirmed. There is no lease before the term's first entry is applied, because only then the
    state has everything that earlier leaders acknowledged. There is none after TransferNow was sent in this term
    either."""
    if leader.transfer_sent or state.applied < leader.term_start:
        return float("-inf")
    sent = [(peer, p.lease_from) for peer, p in leader.progress.items() if p.counts]
    start = quorum_value(state.membership, [*sent, (state.me, float("inf"))])
    return start + state.config.election_min_s * (1 - state.config.clock_drift)


# --- reads -----------------------------------------------------------------------------------------------------------


def read(state: CoreState, leader: Leader, token: Any) -> None:
    """Queue a read. It is refused if too many wait, or if this peer has no state."""
    if state.needs_snapshot or leader.waiting_reads() >= state.config.reads_max:
        state.mark("reads refused")
        state.reads_done.append(ReadDone(token, False))
        return
    end_idle(state, leader)
    leader.queued.append(token)


def begin_round(state: CoreState, leader: Leader, now: float) -> None:
    """Send one heartbeat round for all queued reads. The term's first entry must be committed before."""
    if not leader.queued or state.commit < leader.term_start:
        return
    if len(leader.rounds) >= state.config.read_rounds_max:
        return
    tokens, leader.queued = leader.queued, []
    asked = None if leader.wide_rounds else _enough_voters(state, leader, now)
    leader.wide_rounds = max(0, leader.wide_rounds - 1)
    if asked is None:
        broadcast(state, leader, now)
    else:
        _send_heartbeats(state, leader, asked, new_context(leader, now))
    leader.rounds.append(ReadRound(leader.context, state.commit, now, tokens))
    confirm_reads(state, leader)


def _enough_voters(state: CoreState, leader: Leader, now: float) -> list[tuple[PeerId, Progress]] | None:
    """Just enough voters for a majority together with this one: those that were heard last. None if not enough were
    heard lately."""
    since = now - 2 * state.config.heartbeat_s
    membership = state.membership
    wanted = membership.quorum - membership.is_voter(state.me)
    progress, voting = leader.progress.items(), membership.voting
    heard = sorted([(-p.heard, -p.match, peer, p) for peer, p in progress if peer in voting and p.may_lead(since)])
    return None if len(heard) < wanted else sorted([(peer, p) for _, _, peer, p in heard[:wanted]])


def confirm_reads(state: CoreState, leader: Leader) -> None:
    """Rounds that a majority has answered are confirmed."""
    if not leader.rounds:
        return
    seen = [(peer, float(p.context)) for peer, p in leader.progress.items() if p.counts]
    confirmed = quorum_value(state.membership, [*seen, (state.me, float("inf"))])
    while leader.rounds and leader.rounds[0].context <= confirmed:
        leader.confirmed.append(leader.rounds.popleft())
    answer_reads(state, leader)


def answer_reads(state: CoreState, leader: Leader) -> None:
    """Answer the reads of confirmed rounds, if the state machine has applied enough."""
    while leader.confirmed and leader.confirmed[0].index <= state.applied:
        state.reads_done.extend(ReadDone(token, True) for token in leader.confirmed.popleft().tokens)


# --- handing over ----------------------------------------------------------------------------------------------------


def begin_transfer(state: CoreState, leader: Leader, to: PeerId, now: float) -> None:
    """Make `to` the next leader as soon as it has the whole log. Proposals are refused meanwhile, for election_max_s
    at most."""
    end_idle(state, leader)
    leader.transfer_to = to
    leader.transfer_asked = False
    leader.transfer_until = now + state.config.election_max_s


def _maybe_transfer(state: CoreState, leader: Leader) -> None:
    to = leader.transfer_to
    if to is None or leader.transfer_asked:
        return
    progress = leader.progress.get(to)
    if progress is not None and progress.match == state.log.last.index:
        leader.transfer_asked = leader.transfer_sent = True
        state.mark("transfer sent")
        state.send(to, TransferNow(state.term))


def best_successor(state: CoreState, leader: Leader, within_s: float) -> PeerId | None:
    """The voter with the longest durable log. It must have more than this peer, and must have saved its last append
    within `within_s`. A peer that is short of space would hand back, and one without a state refuses to lead. None if
    there is no such voter."""
    able = [(peer, p) for peer, p in _other_voters(state, leader) if not p.needs_snapshot and p.took_s <= within_s]
    others = [(-p.match, peer) for peer, p in able if not p.no_space or state.no_space]
    most, peer = min(others, default=(0, state.me))
    return peer if -most > state.durability.stable else None


TRANSFER_PAUSE = 5
"""After a failed transfer, a leader that is short of space waits this long, in longest election timeouts."""


def hand_over_for_space(state: CoreState, leader: Leader, now: float) -> None:
    """If this peer is short of space, hand over to a voter that can take writes. A transfer also delays deletes, so
    wait for a while after a failed one."""
    if not state.no_space or _needs_a_short_voter(state, leader):
        return
    if leader.transfer_to is not None or now < leader.transfer_until + TRANSFER_PAUSE * state.config.election_max_s:
        return
    since = now - 2 * state.config.heartbeat_s
    others = [
        (-p.match, peer)
        for peer, p in _other_voters(state, leader)
        if p.no_space is False and p.may_lead(since) and p.match >= state.commit
    ]
    if others:
        state.mark("handed over for space")
        begin_transfer(state, leader, min(others)[1], now)


def hand_over_for_state(state: CoreState, leader: Leader, now: float) -> None:
    """A peer without a state leads only if nobody else could win, because it alone had the end of the log. Hand over
    as soon as a peer with a state can take over. Until then there are no writes and no reads."""
    if not state.needs_snapshot or leader.transfer_to is not None:
        return
    since = now - 2 * state.config.heartbeat_s
    others = [(-p.match, peer) for peer, p in _other_voters(state, leader) if p.may_lead(since)]
    if others:
        state.mark("handed over for want of a state")
        begin_transfer(state, leader, min(others)[1], now)


def short_of_space(state: CoreState, leader: Leader) -> bool:
    """Writes that need space must be refused: this peer is short of space, or no majority can do without a peer that is.
    This does not count during a transfer, because the next leader may have space."""
    return leader.transfer_to is None and (state.no_space or _needs_a_short_voter(state, leader))


def _needs_a_short_voter(state: CoreState, leader: Leader) -> bool:
    """A voter is short of space, and those that have room and take entries are no majority."""
    if not state.no_space and not any(
        p.no_space and peer in state.membership.voting for peer, p in leader.progress.items()
    ):
        return False
    members, since = state.membership, state.now - state.config.election_max_s
    voters = [progress for _, progress in _other_voters(state, leader)]
    with_room = sum(not p.no_space and p.may_lead(since) and p.send_mode is not SendMode.SNAPSHOT for p in voters)
    with_room += not state.no_space and members.is_voter(state.me)
    return with_room < members.quorum


def may_drop_state(state: CoreState, leader: Leader, peer: PeerId, at: int, now: float) -> bool:
    """Whether `peer` may delete its state for a snapshot up to `at`. Not counting `peer`, a majority must have a state
    and all entries up to `at`, and must have been heard lately. A new leader waits, because it counts all peers as heard
    at first."""
    if now - leader.since <= state.config.election_max_s:
        return False
    others = [p for other, p in _other_voters(state, leader) if other != peer and p.match >= at]
    have = state.membership.is_voter(state.me) + sum(p.may_lead(now - state.config.election_max_s) for p in others)
    return have >= state.membership.quorum


def _other_voters(state: CoreState, leader: Leader) -> list[tuple[PeerId, Progress]]:
    return [(peer, p) for peer, p in leader.progress.items() if state.membership.is_voter(peer)]


# --- changing the membership -----------------------------------------------------------------------------------------


def may_change_membership(state: CoreState, leader: Leader) -> bool:
    """One change at a time, and none before an entry of this term is committed."""
    return state.commit >= max(leader.term_start, state.log.membership_since)


def replacement_refusal(state: CoreState, leader: Leader, peer: PeerId, incarnation: int, now: float) -> str:
    """Why the leader does not accept a replacement for `peer` now; "" if it does."""
    membership = state.membership
    known = membership.incarnation_of(peer)
    if known is None or not membership.is_voter(peer):
        learns = "" if known is None else ": it is still being added, so go on with that"
        return f"peer {peer} is not a voter of this group{learns}"
    if peer == state.me:
        return f"peer {peer} leads: it has not lost its disk"
    if len(membership.voters) - 1 < membership.quorum:
        return f"a group of {len(membership.voters)} has {NO_MAJORITY} {peer}: it cannot replace this peer safely"
    if incarnation <= known:
        return f"incarnation {incarnation} is not above {known}, the present one of peer {peer}"
    if membership.level >= features.MEMBER_CHANGES and not membership.is_near(incarnation):
        return f"incarnation {incarnation} is not near to that of a member"
    if not may_change_membership(state, leader):
        return "the leader or the membership has just changed: try again in a moment"
    if now - leader.progress[peer].heard < state.config.election_max_s:
        return f"peer {peer} is still running: stop it first"
    return ""


def with_incarnation(membership: Membership, peer: PeerId, incarnation: int) -> Membership:
    """The membership with another incarnation of one voter."""
    voters = tuple(Member(m.id, incarnation) if m.id == peer else m for m in membership.voters)
    return replace(membership, voters=voters)


def membership_proposal(membership: Membership, time_ms: int) -> Proposal:
    """The proposal for an entry that sets this membership."""
    return Proposal(dumps(pack_membership(membership)), time_ms, EntryKind.MEMBERSHIP)
