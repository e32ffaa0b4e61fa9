"""The Raft core: messages, proposals and the time go in, effects come out (paper, sections 5 to 8; thesis, chapters 3,
6 and 9).

A `RaftCore` is one peer's part in its group. It does no I/O, has no clock and never waits. Messages, proposals and
the time come in as method calls. `take_effects()` returns what is to be done: what to save, to send and to apply. The
node (`shardkv.raftlog.node`) does it. While the disk works, the core goes on: heartbeats, new proposals and reads
never wait for an fsync.

This module passes the input to the rules of each role (`election`, `follower`, `leadership`), and decides when each
message may be sent. `rollback` has the rules for a peer that went back in time, `member_rules` those for new and
removed peers, and `failover` those for a leader whose process has died.

A *promise* is something that other peers rely on, even if this one crashes: a request for votes, a granted vote, the
acknowledgement of entries or of a snapshot. A peer's vote for itself is one too. The rules for promises and for all
other effects:

1. **One save at a time.** What changes during a save goes into the next one.
2. **A promise leaves after its save.** The core holds it back until the disk has what it promises, and drops it if
   the term has changed. Everything else leaves at once. So a leader sends new entries before it has saved them
   itself.
3. **`stable` is the last durable entry.** A truncation lowers it. A finished save raises it, but not beyond a
   truncation that came after the save had begun.
4. **Heartbeats and reads are answered at once.** The answer repeats only what is already durable: at most `stable`,
   and nothing while the current term is not durable.
5. **Only durable entries are applied**, up to min(`commit`, `stable`), and none while the current term is not
   durable. So after a crash the state is never ahead of the log.
6. **A peer with a slow disk does not lead.** If a save takes longer than `storage_slow_s`, a leader hands over to a
   peer with a faster disk. If it takes longer than `storage_stall_s`, the node exits. A wait for space does not count.
7. **The node may finish a save at once.** It then calls `saved()` before anything else. No other rule changes.
8. **A peer that wakes from a pause doubts the group's time.** It ignores the time in heartbeats that may have waited for
   it, drops such votes, and takes no entries until it has learnt the time again (`pauses`). A peer that was down or
   cut off takes none until then either, unless their time agrees with its own count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any, assert_never

from shardkv.raftlog import election, failover, follower, leadership, member_rules, rollback
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD_LINE
from shardkv.raftlog.leadership import ProposalRefusal
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    LeaderLost,
    Message,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    StateHash,
    TransferNow,
    VoteReply,
)
from shardkv.raftlog.state import (
    NO_EFFECTS,
    PROBE_PRESUMED_LOST,
    Candidate,
    CoreState,
    Effects,
    EntriesWanted,
    Follower,
    Leader,
    ReadDone,
    Save,
    SendMode,
)
from shardkv.raftlog.types import (
    Entry,
    InitialState,
    LogId,
    Membership,
    PeerId,
    Proposal,
    ReplacementRefused,
    VotingMode,
)

INFINITY = float("inf")


class RaftCore:
    """The Raft state of one peer and the rules over it, without I/O. All methods are synchronous, and one task calls
    them.

    `now` is the time in seconds of any monotonic clock. `rng` draws the election timeouts.
    """

    def __init__(self, me: PeerId, config: RaftConfig, initial: InitialState, rng: Random, now: float) -> None:
        self.state = CoreState(me, config, initial, rng, now)

    # --- time ----------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        """Return the time by which `on_time` must be called next, or infinity if no timer is running."""
        state = self.state
        due = INFINITY
        # Once the disk is given up (`stalled`), its timer would be due forever.
        if state.durability.in_flight_since is not None and not state.stalled:
            stalls_at = state.durability.in_flight_since + state.config.storage_stall_s
            # Regular calls during a save let `CoreState.at` tell a paused process from a slow disk.
            due = min(stalls_at, state.now + state.config.election_min_s)
        if state.doubt.reads_old_messages(state.now):
            due = min(due, state.now + state.doubt.turn_s)
        match state.role:
            case Leader() as leader:
                # At `ask_due` an append is late, and at `read_due` a read. Each needs an extra heartbeat.
                due = min(due, leader.next_heartbeat, leader.ask_due, leader.read_due(state.config.read_hedge_s))
                saving_since = state.durability.in_flight_since
                # Once a save is slow, each heartbeat checks it.
                if saving_since is not None and state.now < saving_since + state.config.storage_slow_s:
                    due = min(due, saving_since + state.config.storage_slow_s)
                if leader.transfer_to is not None:  # `transfer_until` keeps its value after a hand-over has failed
                    due = min(due, leader.transfer_until)
            # `on_time` ignores the timers of a peer that may not campaign, so they would be due again and again. It
            # needs regular calls all the same, or it would take a silent leader for a pause of its own.
            case Follower() | Candidate() if not state.may_campaign:
                due = due if state.stalled else min(due, state.call_due)
            case Follower():
                due = min(due, state.election_deadline, failover.pre_vote_deadline(state))
            case Candidate(ask_due=ask_due):
                due = min(due, state.election_deadline, ask_due, failover.pre_vote_deadline(state))
        return due

    def on_time(self, now: float) -> None:
        """Act on the timers that have run out by `now`: start an election, send heartbeats, or give up on a slow disk.

        Before this call, process all waiting messages and read the clock again. Otherwise a pause of this process would
        look like a silent leader.
        """
        state = self.state
        state.at(now)
        saving_since = state.durability.in_flight_since
        if saving_since is not None:  # rule 6
            # A save that hangs stays in flight, but the disk is given up only once.
            if now >= saving_since + state.config.storage_stall_s and not state.stalled:
                state.mark("storage stalled")
                self.storage_failed()
            if now >= saving_since + state.config.storage_slow_s:
                # Only a leader hands over, and only to a peer whose last save took at most half as long.
                self._hand_over(now, (now - saving_since) / 2)
        self._check_quorum(now)
        match state.role:
            case Leader() as leader:
                if leader.transfer_to is not None and now >= leader.transfer_until:
                    leader.transfer_to = None  # or it would go on refusing proposals
                    state.mark("transfer timed out")
                if now >= leader.next_heartbeat:
                    member_rules.maybe_promote_learner(state, leader, now)
                    leadership.on_heartbeat_timer(state, leader, now)
                else:
                    # Between heartbeats, a late read or append may need an extra one.
                    leadership.send_hedge_heartbeat(state, leader, now)
            case Follower() | Candidate() as role:
                if not state.may_campaign:
                    # It is not electable, or a save is under way, so that a new term could not be saved now.
                    pass
                elif now >= state.election_deadline:
                    won_pre_vote = election.campaign(state, now)  # at once only if it is the only voter
                    if won_pre_vote:
                        election.campaign(state, now, pre=False)
                elif now >= failover.pre_vote_deadline(state):
                    # A majority has found the leader dead, so nobody waits for the timeout.
                    failover.request_pre_votes(state, now)
                elif isinstance(role, Candidate) and now >= role.ask_due:
                    election.resend_vote_requests(state, role, now)  # a request or its reply may be lost

    def _hand_over(self, now: float, within_s: float) -> None:
        """Give up the leadership because this peer's disk is slow, and tell the voter with the longest log to take
        over.

        That voter must have saved its last entries within `within_s` seconds; if there is none, this peer goes on
        leading. Its disk has to be much faster, because a new leader must save a vote first, and then an entry.
        """
        state = self.state
        if (
            isinstance(state.role, Leader)
            and (to := leadership.successor_for_slow_disk(state, state.role, within_s)) is not None
        ):
            state.mark("slow disk")
            state.send(to, TransferNow(state.term))
            state.slow = True
            state.follow(None, now)

    def _check_quorum(self, now: float) -> None:
        """Step down if this peer leads and hears no majority, so that its clients look for another leader."""
        state = self.state
        if not isinstance(state.role, Leader):
            return
        if not leadership.has_quorum(state, state.role, now):
            state.mark("check-quorum")
            state.note(NO_MAJORITY_HEARD_LINE)
            state.follow(None, now)

    def end_idle(self, now: float) -> bool:
        """Make an idle group check now whether it still has a leader. Return whether the group was idle.

        Call this when a client asks who leads, or when a connection to another peer breaks.
        """
        state = self.state
        role = state.role
        if isinstance(role, Candidate) or now >= role.idle_until:
            return False
        state.at(now)
        if isinstance(role, Leader):
            leadership.end_idle(state, role)
        else:
            follower.end_idle(state, role, now)
        return True

    def unreachable(self, peer: PeerId, now: float) -> None:
        """Tell the core that the connection to `peer` has broken and that a new attempt to connect has failed. If that
        peer is the leader, the group may replace it without waiting for a timeout (`shardkv.raftlog.failover`)."""
        self.state.at(now)
        failover.on_unreachable(self.state, peer, now)

    def on_partial_message(self, peer: PeerId, now: float) -> None:
        """Tell the core that a part of a long message to or from `peer` has arrived, so the peer is alive.

        Heartbeats or their replies wait behind such a message on the connection, so their absence must not be taken for
        a failure of the peer. This only postpones timeouts: it confirms no read, extends no lease and commits nothing.
        """
        state = self.state
        state.at(now)  # first, or the postponed timer would hide a pause of this process
        role = state.role
        # In any role: one gap in a long message can start a pre-vote, and the rest of it must not count as silence.
        if state.last_leader == (state.term, peer):
            state.doubt.note_contact(now)
        if isinstance(role, Leader) and peer in role.progress:
            role.progress[peer].moved = now
        elif isinstance(role, Follower) and role.leader == peer:
            state.leader_heard = now
            state.reset_election_timer(max(now, role.idle_until))

    # --- messages ------------------------------------------------------------------------------------------------

    def step(self, envelope: Envelope, now: float) -> None:
        """Process one message from another member. A leader that has lost its majority steps down first."""
        state = self.state
        state.at(now)
        assert envelope.to == state.me, f"a message for peer {envelope.to} at peer {state.me}"
        self._check_quorum(now)
        message = envelope.message
        if isinstance(message, AppendEntries) and not follower.is_well_formed_append(message):
            state.mark("malformed append")
            return
        if not self._apply_term_rule(envelope.sender, message, now):
            return
        self._dispatch(envelope.sender, message, now)

    def _apply_term_rule(self, sender: PeerId, message: Message, now: float) -> bool:
        """Compare the message's term with this peer's, before any other rule (section 5.1). A greater term makes this
        peer a follower, except in a pre-vote, its grant, or a request for a vote that a recent leader rules out. A
        message of an older term has no effect, but may be answered. Return whether the message must be processed
        further."""
        state = self.state
        if message.term > state.term:
            match message:
                # A pre-vote and its grant name a term that nobody has begun yet.
                case RequestVote(pre=True):
                    return True
                case VoteReply(pre=True, granted=True):
                    return True
                case RequestVote(transfer=False) if election.has_recent_leader(state, now):
                    state.mark("sticky")
                    return False
                case _:
                    state.enter_term(message.term, now)
                    return True
        if message.term < state.term:
            match message:
                case RequestVote():
                    state.send(sender, VoteReply(state.term, False, message.pre))
                case AppendEntries() | Heartbeat() | SnapshotChunk():
                    state.mark("old leader told")
                    # The sender may lead again in a newer term, and would then use this reply.
                    counts = state.mode is VotingMode.VOTER
                    state.send(sender, HeartbeatReply(state.term, 0, 0, counts, state.no_space, state.needs_snapshot))
                case _:
                    pass  # a reply to a message of an older term
            return False
        return True

    def _dispatch(self, sender: PeerId, message: Message, now: float) -> None:
        state = self.state
        match message:
            case RequestVote():
                election.on_request_vote(state, sender, message, now)
            case VoteReply(granted=True, pre=False) if state.doubt.distrusts(message.wall_ms, state.guess_ms(), now):
                state.mark("vote dropped after a pause")  # its time may be old; the candidate asks again
            case VoteReply():
                # True means that this reply has completed a majority.
                if election.on_vote_reply(state, sender, message, now):
                    self._on_won(now)
            case AppendEntries() | Heartbeat() | SnapshotChunk():
                if isinstance(state.role, Leader):
                    # The terms are equal here. One term has two leaders only if a peer has forgotten its vote.
                    rollback.on_second_leader(state, sender, now)
                else:
                    self._on_leader_message(sender, message, now)
            # A peer that has stepped down may still get replies, and has no use for them.
            case AppendReply() | HeartbeatReply() | SnapshotReply():
                if isinstance(state.role, Leader):
                    self._on_follower_reply(state.role, sender, message, now)
            case TransferNow():
                # A successor must be electable and have a state. Just after a restart (`quiet_until`) it votes for
                # nobody, not even itself, because it may have forgotten a leader that holds a lease. The test of the
                # role is defensive: only the leader of this term sends this message.
                if state.may_lead and now >= state.quiet_until and not isinstance(state.role, Leader):
                    state.mark("transfer received")
                    state.last_leader = (state.term, sender)
                    election.campaign(state, now, pre=False, transfer=True)
            case LeaderLost():
                failover.on_leader_lost(state, sender, message, now)
            case StateHash():
                pass  # the node compares the states
            case _:
                assert_never(message)

    def _on_leader_message(
        self, sender: PeerId, message: AppendEntries | Heartbeat | SnapshotChunk, now: float
    ) -> None:
        state, doubt = self.state, self.state.doubt
        doubt.note_contact(now)
        match message:
            # Rule 8. The leader finds the loss with its next heartbeat.
            case AppendEntries() if doubt.time_is_guess:
                state.mark("entries dropped after a pause")
                follower.on_leader_contact(state, sender, now)
            case AppendEntries() if doubt.must_hear_time_before(message.entries, state.guess_ms):
                state.mark("entries dropped after an absence")
                follower.on_leader_contact(state, sender, now)
            # Only the last chunk changes the log. The leader repeats a chunk on a timer, so if it were dropped, each
            # copy could arrive during another stall.
            case SnapshotChunk(last=True) if doubt.time_is_guess or doubt.may_have_miscounted(state.guess_ms()):
                state.mark("last chunk held after a pause")
                doubt.held_chunk = message
                follower.on_leader_contact(state, sender, now)
            case AppendEntries():
                follower.on_append_entries(state, sender, message, now)
            case Heartbeat():
                follower.on_heartbeat(state, sender, message, now)
                if (chunk := doubt.release_chunk()) is not None and chunk.term == state.term:
                    follower.on_snapshot_chunk(state, sender, chunk, now)
            case SnapshotChunk():
                follower.on_snapshot_chunk(state, sender, message, now)

    def _on_follower_reply(
        self, leader: Leader, sender: PeerId, message: AppendReply | HeartbeatReply | SnapshotReply, now: float
    ) -> None:
        state = self.state
        # A reply to a message that this leader does not remember shows that it went back in time.
        if rollback.is_reply_to_forgotten_message(state, leader, message):
            rollback.resign_after_rollback(state, now)
        elif isinstance(message, AppendReply):
            leadership.on_append_reply(state, leader, sender, message, now)
            # A refusal, or less in a heartbeat's reply than was acknowledged, may show that the follower went back.
            if message.match is None:
                rollback.on_append_refused(state, leader, sender, message)
        elif isinstance(message, HeartbeatReply):
            leadership.on_heartbeat_reply(state, leader, sender, message, now)
            rollback.on_heartbeat_reply(state, leader, sender, message)
        else:
            leadership.on_snapshot_reply(state, leader, sender, message, now)
            # The node sends the chunks, so it needs the reply too.
            state.snapshots.append(Envelope(sender, state.me, message))

    def _on_won(self, now: float) -> None:
        state = self.state
        assert isinstance(state.role, Candidate)
        if state.role.pre:
            election.campaign(state, now, pre=False)
        else:
            leadership.become_leader(state, now)

    # --- clients -------------------------------------------------------------------------------------------------

    def propose_many(self, items: Sequence[Proposal], now: float) -> list[LogId | ProposalRefusal]:
        """Ask this peer to append the `items` to the log, and return for each its position or why it was refused.

        A position means only that the leader has the entry. The entry is committed if exactly this position later
        appears in `Effects.committed`. A refused proposal certainly has no effect.
        """
        state = self.state
        state.at(now)
        self._check_quorum(now)
        if not isinstance(state.role, Leader):
            return [ProposalRefusal.NOT_LEADER] * len(items)
        return leadership.propose(state, state.role, items, now)

    def proposal_room_bytes(self) -> int:
        """Return how many more bytes of proposals a leader accepts now. Committing entries makes more room."""
        return leadership.proposal_room_bytes(self.state)

    def read(self, token: Any, now: float) -> None:
        """Ask for permission to do a linearizable read. A later `take_effects()` returns exactly one `ReadDone` with
        this `token`. It says whether the read may be answered."""
        state = self.state
        state.at(now)
        self._check_quorum(now)
        if isinstance(state.role, Leader):
            leadership.queue_read(state, state.role, token)
        else:
            state.reads_done.append(ReadDone(token, False))

    def may_read_early(self) -> bool:
        """Return whether a value may be read now, to be sent when a majority has confirmed that this peer still leads.

        It may if this peer has applied all entries that it knows to be committed, the first one of its term among
        them. If a majority then confirms that it still leads, nobody else can have committed anything before now.
        """
        state = self.state
        role = state.role
        return isinstance(role, Leader) and role.term_start <= state.commit == state.applied

    def lease_until(self) -> float:
        """Return the end of this leader's lease, on the clock of `now`, or minus infinity if it has none.

        A read need not be confirmed by a majority if the clock is still below this time *after* the value was read. A
        peer may read in this way only if lease reads are turned on for it (`CoreState.uses_lease`).
        """
        role = self.state.role
        return leadership.lease_until(self.state, role) if isinstance(role, Leader) else -INFINITY

    def set_no_space(self, alarm: bool) -> None:
        """Record whether this peer is short of space. If so, it still accepts entries, but as a leader it tries to hand
        over to a peer that has space."""
        if alarm != self.state.no_space:
            self.state.no_space = alarm
            self.state.note("no space" if alarm else "space again")
            if isinstance(self.state.role, Leader):
                leadership.hand_over_if_short_of_space(self.state, self.state.role, self.state.now)

    def short_of_space(self) -> bool:
        """Return whether writes that need space must be refused: this peer is short of disk space, or it leads a group
        in which no majority has enough. During a hand-over the result is False."""
        role = self.state.role
        return leadership.must_refuse_for_space(self.state, role) if isinstance(role, Leader) else self.state.no_space

    def transfer(self, to: PeerId, now: float) -> bool:
        """Begin to hand the leadership to the peer `to`, which takes over as soon as it has the whole log. Proposals
        are refused meanwhile, for `election_max_s` at most. Return False if this peer does not lead, or if `to` is not
        another voter."""
        state = self.state
        state.at(now)
        self._check_quorum(now)
        role = state.role
        if not isinstance(role, Leader) or to == state.me or not state.membership.is_voter(to):
            return False
        leadership.begin_transfer(state, role, to, now)
        return True

    def replace_member(self, peer: PeerId, incarnation: int, time_ms: int, now: float) -> LogId | ReplacementRefused:
        """Propose that the voter `peer`, whose disk was lost, continues with a new `incarnation`.

        Return the position of the membership entry, or why it was refused. The change is safe only when that entry is
        committed (see `shardkv.raftlog.membership`). `time_ms` is the group's time.
        """
        state = self.state
        state.at(now)
        self._check_quorum(now)
        if not isinstance(state.role, Leader):
            return ReplacementRefused("this peer does not lead")
        leadership.end_idle(state, state.role)
        if why := leadership.replacement_refusal(state, state.role, peer, incarnation, now):
            return ReplacementRefused(why)
        membership = leadership.membership_with_incarnation(state.membership, peer, incarnation)
        (outcome,) = leadership.propose(state, state.role, [leadership.membership_proposal(membership, time_ms)], now)
        return outcome if isinstance(outcome, LogId) else ReplacementRefused(f"not taken: {outcome.name.lower()}")

    def propose_level(self, level: int, time_ms: int, now: float) -> None:
        """Propose a membership entry that raises the group's level, at the group's time `time_ms`.

        Do nothing if the log has that level already, or if this peer cannot change the membership now.
        """
        state = self.state
        state.at(now)
        self._check_quorum(now)
        role = state.role
        if (
            isinstance(role, Leader)
            and state.membership.level < level
            and leadership.may_change_membership(state, role)
        ):
            raised = leadership.membership_proposal(replace(state.membership, level=level), time_ms)
            leadership.propose(state, role, [raised], now)

    # --- the disk ------------------------------------------------------------------------------------------------

    def saved(self, ticket: int, now: float) -> None:
        """Record that the save with this `ticket` is durable. Its promises leave, and a leader may commit its
        entries."""
        state = self.state
        state.at(now)
        # A slow disk does not mean that the leader is silent.
        state.election_deadline += state.durability.saved(ticket, now)
        state.slow = False
        self._release_promises(now)
        if isinstance(state.role, Leader):
            leadership.maybe_commit(state, state.role)

    def on_save_waiting(self, now: float) -> None:
        """Record that the save still waits for space, so the time up to `now` does not count as a slow or stalled
        disk."""
        self.state.at(now)
        if self.state.durability.in_flight_since is not None:
            self.state.durability.in_flight_since = now

    def _release_promises(self, now: float) -> None:
        state = self.state
        for promise in state.durability.release(state.term):
            if promise.envelope is not None:
                state.outbox.append(promise.envelope)
            # A promise without a message is this peer's vote for itself, which counts only now that it is durable.
            # That election may have ended meanwhile, and the vote must not count in a later pre-vote.
            elif isinstance(state.role, Candidate) and not state.role.pre:
                state.role.votes[state.me] = True
                if election.has_won(state):
                    leadership.become_leader(state, now)

    def _maybe_recovered(self) -> None:
        """Let a peer that has lost entries vote again, if its log now has everything that it may have acknowledged
        before, durable and committed.

        That is so when the log reaches the position `state.recover_to`, which was set when the loss was found. An entry
        of a later term is enough: a leader of such a term was elected without this peer, or before it lost its entries.
        So it has everything that was committed with this peer's help. The peer may have voted in the current term and
        forgotten it, so it does not vote in this term again.
        """
        state = self.state
        # A peer that went back has no `recover_to` until its leader names one. An installation is about to replace the
        # log that is judged here. To wait for a lost state too is only cautious: the promises are all in the log.
        if state.needs_snapshot or state.installing is not None or state.went_back:
            return
        if min(state.stable_id(), state.log.id_at(state.commit)) >= state.recover_to:
            state.mode = VotingMode.VOTER
            state.vote = state.me if state.vote is None else state.vote
            state.durability.hard_changed()
            state.note("recovered")

    def formed(self, now: float) -> None:
        """Let this newly created peer begin to vote. Call this after all other members have confirmed that they are new
        too, which shows that this peer is not an old member that has lost its disk. The peer has sent no vote or
        acknowledgement before, and its first one waits until this change is saved."""
        state = self.state
        assert state.mode is VotingMode.FORMING, f"only a new peer can be formed, not a {state.mode.name.lower()} one"
        state.mode = VotingMode.VOTER
        state.durability.hard_changed()
        state.reset_election_timer(now)
        state.note("formed")
        if state.formed_before:
            rollback.enter_rolled_back_mode(state)

    def storage_failed(self) -> None:
        """Tell the core that the disk has failed or hangs. The peer stops leading, campaigning and voting, and the node
        then exits."""
        self.state.stalled = True
        if not isinstance(self.state.role, Follower):
            self.state.follow(None, self.state.now)

    def save_again(self) -> None:
        """Request a save of the unchanged hard state, to overwrite a damaged copy on disk."""
        self.state.durability.hard_changed()

    def applied(self, index: int) -> None:
        """Record that all entries up to `index` are applied, and answer the reads that have waited for them."""
        state = self.state
        assert state.applied <= index <= state.delivered, (
            f"applied {index}: had {state.applied}, delivered {state.delivered}"
        )
        state.applied = index
        if isinstance(state.role, Leader):
            leadership.answer_reads(state, state.role)

    def compacted(self, to: LogId, first_stored: int | None = None) -> None:
        """Make `to` the log's base. It must not be after the last flushed entry.

        Older entries from the index `first_stored` on stay on disk for peers that are behind; by default none stay.
        """
        assert to.index <= self.state.applied, f"compact at {to}, applied {self.state.applied}"
        self.state.log.compact(to)
        self.state.first_stored = to.index + 1 if first_stored is None else first_stored

    def keep_from(self, now: float) -> int:
        """Return the index of the oldest entry that compaction should keep for other peers. See
        `leadership.oldest_index_followers_need`."""
        return leadership.oldest_index_followers_need(self.state, now)

    def deleting_below(self, first: int) -> None:
        """Stop asking for the entries below `first`, which are about to be deleted from the disk."""
        self.state.first_stored = max(self.state.first_stored, first)

    def entries_read(self, wanted: EntriesWanted, prev: LogId, entries: tuple[Entry, ...], now: float) -> None:
        """Send a peer that is behind the old entries that `Effects.entries_wanted` has asked for.

        `entries` begin at `wanted.first`, and `prev` is the position before them. `entries` is empty if they are no
        longer on the disk, or are damaged.
        """
        state = self.state
        state.at(now)
        if isinstance(state.role, Leader):
            leadership.on_entries_read(state, state.role, wanted, prev, entries, now)

    # --- snapshots --------------------------------------------------------------------------------------------------

    def snapshot_began(self, peer: PeerId, at: int) -> None:
        """Tell the core that the node has begun to send `peer` a snapshot of the state at index `at`."""
        role = self.state.role
        if isinstance(role, Leader) and peer in role.progress:
            role.progress[peer].snapshot_at = at

    def snapshot_ended(self, peer: PeerId) -> None:
        """Tell the core that sending a snapshot to `peer` has failed. The core asks for a new attempt when it next
        hears from the peer."""
        role = self.state.role
        if isinstance(role, Leader) and peer in role.progress and role.progress[peer].send_mode is SendMode.SNAPSHOT:
            role.progress[peer].probe(role.progress[peer].match + 1)
            role.progress[peer].probe_sent = PROBE_PRESUMED_LOST

    def may_drop_state(self, peer: PeerId, at: int, now: float) -> bool:
        """Return whether `peer` may delete its state to make room for a snapshot at index `at`. Only a leader can allow
        this, and only if a majority has the data without that peer."""
        role = self.state.role
        return isinstance(role, Leader) and leadership.follower_may_drop_state(self.state, role, peer, at, now)

    def drop_state(self) -> bool:
        """Give up this follower's state to make room for a snapshot, if that is possible now. After True, the caller
        must empty state/."""
        return follower.drop_state_for_snapshot_space(self.state)

    def begin_install(self, at: LogId) -> bool:
        """Begin to install the completely received snapshot of position `at`. Return False if it is not needed, or
        cannot be installed now (see `follower.begin_install`).

        If the result is true, the caller must make the snapshot the peer's stored state and let the stored log begin
        after `at` (`write_snapshot_install_intent`, `write_slot_switch` and `write_log_reset_to_snapshot` of
        `shardkv.raftlog.storage`). Then it must call `installed`.
        """
        return follower.begin_install(self.state, at)

    def installed(self, at: LogId, membership: Membership) -> None:
        """Record that the snapshot of position `at`, with its `membership`, is durable and is the base of the log on
        disk."""
        follower.finish_install(self.state, at, membership)

    def acknowledge_snapshot(self, to: PeerId, reply: SnapshotReply) -> None:
        """Send the reply to a chunk of a snapshot to the peer `to`. A reply that says that the snapshot is installed is
        held back until that is durable, because the leader relies on it."""
        if reply.installed:
            self.state.promise(to, reply, reply.snapshot[1].index)
        else:
            self.state.send(to, reply)

    # --- effects -------------------------------------------------------------------------------------------------

    def take_effects(self) -> Effects:
        """Return what the node must do now: what to save, send and apply. Call this until it returns `NO_EFFECTS`. More
        input may be given before the effects have been carried out."""
        state = self.state
        if isinstance(state.role, Leader):
            # All reads that were queued since the last round share one heartbeat round.
            if state.role.queued:
                leadership.begin_read_round(state, state.role, state.now)
            leadership.replicate(state, state.role, state.now)
        # Before the save is put together, so that it includes the new mode.
        if state.mode is VotingMode.RECOVERING:
            self._maybe_recovered()
        # `save_due` is false during a save (rule 1). A disk that has failed or hangs (`stalled`) gets no more.
        save = self._begin_save() if state.durability.save_due and not state.stalled else None
        # Rule 2. A promise of what is durable already has no save to wait for.
        if state.durability.promises:
            self._release_promises(state.now)
        committed: tuple[Entry, ...] = ()
        # Rule 5. Besides, entries need a state to be applied to: one that is neither lost nor being replaced.
        upto = min(state.commit, state.durability.stable)
        if (
            upto > state.delivered
            and state.installing is None
            and state.durability.hard_durable
            and not state.needs_snapshot
        ):
            committed = state.log.slice(state.delivered + 1, upto, state.config.effects_bytes_max)
            state.delivered = committed[-1].id.index
        if save is None and not committed and not state.has_effects:
            return NO_EFFECTS
        effects = Effects(
            save,
            tuple(state.outbox),
            committed,
            tuple(state.reads_done),
            tuple(state.snapshots),
            tuple(state.snapshot_wanted),
            tuple(state.entries_wanted),
            state.truncated,
            tuple(state.events),
        )
        state.outbox.clear()
        state.reads_done.clear()
        state.snapshots.clear()
        state.snapshot_wanted.clear()
        state.entries_wanted.clear()
        state.events.clear()
        state.truncated = None
        return effects

    def _begin_save(self) -> Save | None:
        state = self.state
        durability = state.durability
        # The installation of a snapshot rewrites the log on disk. Meanwhile only the hard state is saved.
        first = durability.dirty if state.installing is None else None
        # `first` is the lowest unsaved index. Without it, only a changed term, vote or mode is worth a save.
        if first is None and durability.hard_durable:
            return None
        entries: tuple[Entry, ...] = ()
        last = state.log.last.index
        covered = durability.stable  # the last entry that is durable after this save
        if first is not None:
            if first <= last:  # otherwise the save only truncates
                entries = state.log.slice(first, last, state.config.effects_bytes_max)
            covered = entries[-1].id.index if entries else first - 1
            durability.log_end = state.log.id_at(covered)
            # A truncation does not lower it: after damage, the peer must recover all that it may have acknowledged.
            state.highest = max(state.highest, durability.log_end)
        # A start would take a commit index beyond the stored entries for damage.
        hard = state.hard(min(state.commit, covered))
        return durability.begin(hard, entries, with_log=first is not None, last=last, now=state.now)
