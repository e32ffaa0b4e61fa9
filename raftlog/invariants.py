"""What must always be true of a Raft core and of a group, as code. Tests and simulations run these checks after every
step.

`check_core` looks at one core, `check_transition` at its change since the last check, and `check_effects` at what it
returns. `GroupHistoryChecker` watches all cores of a group, and remembers what they must never contradict (figure 3).

**The rule of this module**: a check reads a core and never changes it. The checks of one core do not go through its
committed entries, so they cost the same for a long log. `GroupHistoryChecker` goes through them when they are newly
committed, after a restart, and for a new leader. Its `check_logs` compares whole logs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.messages import AppendReply, HeartbeatReply, RequestVote, SnapshotReply, VoteReply
from shardkv.raftlog.state import Candidate, CoreState, Effects, Leader, Progress, SendMode
from shardkv.raftlog.types import Entry, LogId, Membership, PeerId, RaftRole, VotingMode

NO_BYTE_LIMIT = 1 << 62


class InvariantBroken(AssertionError):
    """A core or a group has broken a rule of Raft. This is an error in the program. The text names the peer and the
    numbers."""


def _invariant_error(core: RaftCore, text: str) -> InvariantBroken:
    state = core.state
    return InvariantBroken(f"peer {state.me} (term {state.term}, {state.role_name.name.lower()}): {text}")


# --- one core ----------------------------------------------------------------------------------------------------


def check_core(core: RaftCore) -> None:
    """Check one core between two calls. Raises `InvariantBroken`."""
    state = core.state
    _check_positions(core, state)
    _check_durability(core, state)
    match state.role:
        case Leader() as leader:
            _check_leader(core, state, leader)
        case Candidate(pre=pre):
            if not pre and state.vote != state.me:
                raise _invariant_error(core, f"a candidate whose vote is {state.vote}")
        case _:
            pass


def _check_positions(core: RaftCore, state: CoreState) -> None:
    base, last, stable = state.log.base.index, state.log.last, state.durability.stable
    if not (base <= state.applied <= state.delivered <= state.commit and state.delivered <= stable):
        text = f"not base {base} <= applied {state.applied} <= delivered {state.delivered} <= min(commit {state.commit}"
        raise _invariant_error(core, f"{text}, stable {stable})")
    if state.commit > last.index:
        raise _invariant_error(core, f"commit {state.commit} is past the last entry {last}")
    if stable > last.index:
        raise _invariant_error(core, f"stable {stable} is past the last entry {last}")
    if state.term < last.term:
        raise _invariant_error(core, f"the last entry {last} is of a later term")


def _check_durability(core: RaftCore, state: CoreState) -> None:
    durability = state.durability
    last = state.log.last.index
    save = durability.in_flight
    stable = durability.stable
    dirty = durability.dirty
    # A generation counts the changes of term, vote and mode.
    if durability.durable_generation > durability.generation:
        raise _invariant_error(
            core, f"hard state {durability.durable_generation} is durable, the newest is {durability.generation}"
        )
    if (save is None) != (durability.in_flight_since is None):
        raise _invariant_error(core, f"save {save} has no start time")
    # `dirty` is the lowest index that no save covers. It is last + 1 after a truncation that no entry has followed.
    if dirty is not None and not (stable < dirty <= last + 1):
        raise _invariant_error(core, f"dirty {dirty}, stable {stable}, last {last}")
    # The next save begins at `dirty`. The entries between `stable` and there must be in the current one.
    next_save_from = last + 1 if dirty is None else dirty
    if stable + 1 < next_save_from:
        # A save without `first` has only the hard state.
        is_being_saved = (
            save is not None
            and save.first is not None
            and save.first <= stable + 1
            and next_save_from <= save.first + len(save.entries)
        )
        if not is_being_saved:
            raise _invariant_error(
                core,
                f"entries {stable + 1}..{last} are neither durable nor in a save: under way is {save}, dirty {dirty}",
            )
    for promise in durability.promises:
        # A promise of an older term is never sent, so its entries may be gone.
        if promise.term > state.term or (promise.term == state.term and promise.index > last):
            raise _invariant_error(core, f"promise {promise} is beyond the log, which ends at {last}")


def _check_leader(core: RaftCore, state: CoreState, leader: Leader) -> None:
    last = state.log.last.index
    if state.vote != state.me:
        raise _invariant_error(core, f"it leads, but voted for {state.vote}")
    # The core has asked `electable` itself, so a mistake there must not excuse it.
    if not state.electable or state.mode is not VotingMode.VOTER or state.me not in state.membership.voting:
        raise _invariant_error(core, "it leads, but is not electable")
    first_term = state.log.term_at(leader.term_start)
    is_compacted = leader.term_start < state.log.base.index
    if first_term != state.term and not is_compacted:
        raise _invariant_error(core, f"its term starts at {leader.term_start}, but the log has term {first_term} there")
    if leader.progress.keys() != {peer for peer in state.membership.peers if peer != state.me}:
        raise _invariant_error(
            core, f"it has the progress of peers {sorted(leader.progress)}, but the others are {state.peers()}"
        )
    # The last change of the membership is uncommitted, so the log still has the one before it.
    if state.log.membership_since > state.commit:
        _check_membership_change(core, state, leader)
    for peer, progress in leader.progress.items():
        _check_progress(core, peer, progress, last)
    # Both hold heartbeat rounds with waiting reads: those that a majority has answered, and the others.
    if leader.confirmed or leader.rounds:
        _check_read_rounds(core, state, leader)
    waiting, most = leader.waiting_reads(), state.config.reads_max
    if waiting > most:
        raise _invariant_error(core, f"{waiting} reads wait; at most {most} are allowed")


def _check_membership_change(core: RaftCore, state: CoreState, leader: Leader) -> None:
    """Check that the last membership, which is uncommitted, follows from the one before by `member_rules`."""
    since = state.log.membership_since
    old, new = state.log.membership_at(since - 1), state.membership
    if not old.voters:
        return  # the group's first membership has none before it
    # Its own change must wait until the one before and an entry of its term are committed. An inherited one is not its
    # doing.
    if since > leader.term_start and (state.commit < leader.term_start or state.committed_membership is not old):
        raise _invariant_error(core, f"it changes the membership at {since}, and has committed only {state.commit}")
    # With one voter more or less, old and new majorities overlap. A new voter must have been a learner.
    if len(set(old.voting) ^ set(new.voting)) > 1 or not set(new.voting) <= set(old.peers):
        raise _invariant_error(core, f"the voters go from {old.voting} to {new.voting} in one step")
    if new.next_id < old.next_id or any(map(old.has_removed, new.peers)):
        raise _invariant_error(core, f"a number may be used twice: after {old} comes {new}")


def _check_read_rounds(core: RaftCore, state: CoreState, leader: Leader) -> None:
    contexts = [r.context for r in (*leader.confirmed, *leader.rounds)]
    if contexts != sorted(set(contexts)):
        raise _invariant_error(core, f"read rounds out of order: {contexts}")
    if contexts[-1] > leader.context:
        raise _invariant_error(core, f"read rounds {contexts} are beyond the last round {leader.context}")
    for read_round in (*leader.confirmed, *leader.rounds):
        if not (leader.term_start <= read_round.index <= state.commit):
            begun = f"the term starts at {leader.term_start}, commit {state.commit}"
            raise _invariant_error(core, f"a read at {read_round.index}: {begun}")


def _check_progress(core: RaftCore, peer: PeerId, progress: Progress, last: int) -> None:
    match, following = progress.match, progress.next
    if not (match < following <= last + 1):
        raise _invariant_error(core, f"peer {peer}: match {match}, next {following}, last {last}")
    if not progress.inflight:
        if progress.inflight_bytes:
            raise _invariant_error(core, f"peer {peer}: nothing in flight, {progress.inflight_bytes} bytes counted")
        return
    size = sum(item.size_bytes for item in progress.inflight)
    if size != progress.inflight_bytes:
        raise _invariant_error(core, f"peer {peer}: {size} bytes in flight, {progress.inflight_bytes} counted")
    if len(progress.inflight) > core.state.config.window_messages:
        raise _invariant_error(core, f"peer {peer}: {len(progress.inflight)} appends in flight")
    ends = [item.last for item in progress.inflight]
    if ends != sorted(set(ends)):
        raise _invariant_error(core, f"peer {peer}: appends in flight out of order: {ends}")
    # A probe is kept apart, in `probe_sent`, and a peer that gets a snapshot gets no appends.
    if progress.send_mode is not SendMode.STREAM:
        raise _invariant_error(core, f"peer {peer}: in flight {ends} in {progress.send_mode.name}")
    # An acknowledgement must remove the appends that it covers, or they would fill the window.
    if match >= ends[0]:
        raise _invariant_error(core, f"peer {peer}: match {match} but {ends} still in flight")


# --- the change of a core ----------------------------------------------------------------------------------------


class CoreCapture(NamedTuple):
    """A copy of a core's state at an earlier time, for `check_transition`. `tail` holds a leader's entries above
    `commit`. `rounds` holds the (context, index) of the waiting read rounds, of which the first `confirmed` are
    confirmed. `counting` lists the peers that count for a majority while reads wait."""

    now: float
    me: PeerId
    boot: int
    role: RaftRole
    term: int
    vote: PeerId | None
    commit: LogId
    delivered: int
    applied: int
    stable: int
    durable_generation: int
    ticket: int
    base: LogId
    last: LogId
    tail: tuple[Entry, ...]
    rounds: tuple[tuple[int, int], ...]
    confirmed: int
    counting: tuple[PeerId, ...]


def capture_core(core: RaftCore) -> CoreCapture:
    """Return a record of the core as it is now."""
    state, log, durability = core.state, core.state.log, core.state.durability
    save, last = durability.in_flight, log.last
    leads = isinstance(state.role, Leader)
    return CoreCapture(
        state.now,
        state.me,
        state.boot,
        state.role_name,
        state.term,
        state.vote,
        log.id_at(state.commit),
        state.delivered,
        state.applied,
        durability.stable,
        durability.durable_generation,
        save.ticket if save is not None else 0,
        log.base,
        last,
        log.slice(state.commit + 1, last.index, NO_BYTE_LIMIT) if leads and state.commit < last.index else (),
        *_capture_read_rounds(state),
    )


def _capture_read_rounds(state: CoreState) -> tuple[tuple[tuple[int, int], ...], int, tuple[PeerId, ...]]:
    role = state.role
    if not isinstance(role, Leader) or not (role.confirmed or role.rounds):
        return (), 0, ()
    rounds = tuple((r.context, r.index) for r in (*role.confirmed, *role.rounds))
    return rounds, len(role.confirmed), tuple(peer for peer, p in role.progress.items() if p.counts)


def check_transition(before: CoreCapture, core: RaftCore) -> CoreCapture:
    """Check the change from `before` to now, after any number of calls. Returns the core as it is now. Raises
    `InvariantBroken`. After a restart, begin with a new `capture_core`."""
    after = capture_core(core)
    if after.now < before.now:
        raise _invariant_error(core, f"time went back: {before.now} -> {after.now}")
    if after[1:] == before[1:]:
        return after  # only the time has changed
    if after.me != before.me or after.boot != before.boot:
        raise _invariant_error(core, f"the last look was at peer {before.me}, start {before.boot}")
    if after.term < before.term:
        raise _invariant_error(core, f"the term went back: {before.term} -> {after.term}")
    # A new term frees the vote, and a whole election may happen between two checks.
    if after.term == before.term:
        if before.vote not in (None, after.vote):
            raise _invariant_error(core, f"the vote changed: {before.vote} -> {after.vote}")
        if after.role is RaftRole.LEADER and before.role not in (RaftRole.CANDIDATE, RaftRole.LEADER):
            raise _invariant_error(core, f"it became the leader as a {before.role.name.lower()}")
    if (
        after.commit.index < before.commit.index
        or after.delivered < before.delivered
        or after.applied < before.applied
        or after.base.index < before.base.index
        or after.durable_generation < before.durable_generation
    ):
        raise _invariant_error(core, f"a position went back: {before} -> {after}")
    if after.ticket != 0 and after.ticket < before.ticket:  # 0 means that no save is under way
        raise _invariant_error(core, f"the number of the save went back: {before.ticket} -> {after.ticket}")
    _check_log_transition(core, before, after)
    if after.role is RaftRole.LEADER and before.role is RaftRole.LEADER and before.term == after.term:
        _check_continuing_leader(core, before, after)
    return after


def _check_log_transition(core: RaftCore, before: CoreCapture, after: CoreCapture) -> None:
    log = core.state.log
    if before.commit.index >= log.base.index:  # otherwise it was compacted since
        present = log.id_at(before.commit.index)
        if present != before.commit:
            raise _invariant_error(core, f"the committed entry {before.commit} became {present}")
    # A truncation lowers `stable`, but never removes a committed entry.
    if after.stable < min(before.stable, before.commit.index):
        raise _invariant_error(core, f"committed entries are no longer durable: stable fell to {after.stable}")
    # Only a leader has a `tail`, and it only appends. In a later term, another leader may replace these entries. A tail
    # also changes when entries are committed, so ask the log, unless it has compacted them.
    if before.tail and after.tail[: len(before.tail)] != before.tail and after.term <= before.term:
        for at in (entry.id for entry in before.tail):
            if at.index > log.base.index and (to := log.term_at(at.index)) != at.term:
                raise _invariant_error(core, f"a leader replaced its own entry {at} by one of term {to}")


def _check_commit_on_majority(core: RaftCore, leader: Leader, after: CoreCapture) -> None:
    """Check that a majority has a newly committed entry on disk. The leader's own copy counts only when it is
    durable."""
    durable = {peer: progress.match for peer, progress in leader.progress.items()} | {core.state.me: after.stable}
    voters = core.state.membership.voters
    if 2 * sum(durable.get(voter.id, 0) >= after.commit.index for voter in voters) <= len(voters):
        raise _invariant_error(core, f"it committed {after.commit}, which no majority has on disk")


def _check_continuing_leader(core: RaftCore, before: CoreCapture, after: CoreCapture) -> None:
    """Check a leader that has stayed in its term. It commits by counting only entries of that term (section 5.4.2), and
    answers a read when a majority has confirmed the round and the index is applied (thesis, 6.4)."""
    state, leader = core.state, core.state.role
    assert isinstance(leader, Leader)
    if after.stable < before.stable:
        raise _invariant_error(core, f"a leader's stable fell: {before.stable} -> {after.stable}")
    if after.commit.index > before.commit.index and after.commit.term != state.term:
        raise _invariant_error(core, f"it committed {after.commit}, an entry of an older term, by counting")
    # If the members have changed since the last commit, another majority may have been the right one.
    if after.commit.index > before.commit.index >= state.log.membership_since:
        _check_commit_on_majority(core, leader, after)
    for context, index in before.rounds:
        if index > state.applied and (context, index) not in after.rounds:
            raise _invariant_error(core, f"answered the reads at {index} of round {context}: applied {state.applied}")
    # The majority is checked when a round is confirmed. While the round then waits, a voter may cease to count.
    waiting = after.rounds[after.confirmed :]
    for context, index in dict.fromkeys((*before.rounds, *after.rounds)):
        if (context, index) not in waiting and (context, index) not in before.rounds[: before.confirmed]:
            _check_read_round_confirmed(core, before, context, index)


def _check_read_round_confirmed(core: RaftCore, before: CoreCapture, context: int, index: int) -> None:
    """Check that a majority has confirmed the round. Since `before`, a voter may have done so and then come, gone or
    ceased to count."""
    state, leader = core.state, core.state.role
    assert isinstance(leader, Leader)
    seen = [(peer, float(p.context)) for peer, p in leader.progress.items() if p.counts or peer in before.counting]
    seen.append((state.me, float("inf")))
    then = state.log.membership_at(max(index, state.log.base.index))
    gone = [(peer, float("inf")) for peer in then.voting if peer not in leader.progress and peer != state.me]
    confirmed = max(_reached_by_majority(state.membership, seen), _reached_by_majority(then, [*seen, *gone]))
    if context > confirmed:
        raise _invariant_error(
            core, f"confirmed the reads at {index} of round {context}: a quorum has acknowledged {confirmed:g}"
        )


def _reached_by_majority(members: Membership, values: Sequence[tuple[PeerId, float]]) -> float:
    """Return the greatest value that most voters have reached. The core uses `quorum_value` and `Membership.quorum` for
    that, so its check must not."""
    by_peer = dict(values)
    ranked = sorted(by_peer.get(voter.id, float("-inf")) for voter in members.voters)
    return ranked[(len(ranked) - 1) // 2] if ranked else float("-inf")


# --- the effects of a core ---------------------------------------------------------------------------------------


def check_effects(core: RaftCore, effects: Effects) -> None:
    """Check the rules 1, 2 and 5 of `shardkv.raftlog.core`, right after `effects = core.take_effects()`. Raises
    `InvariantBroken`."""
    state, durability = core.state, core.state.durability
    if effects.save is not None:
        if durability.in_flight is not effects.save:
            raise _invariant_error(core, f"it returned save {effects.save}, which is not under way")
        hard = effects.save.hard
        if hard.term != state.term:
            raise _invariant_error(core, f"it saves term {hard.term}, which is not the present one")
    for promise in durability.promises:
        if promise.term != state.term:
            raise _invariant_error(core, f"it still has a promise of another term: {promise}")
    for envelope in effects.send:
        message = envelope.message
        # A pre-vote names the term that its candidate would begin.
        is_pre_vote = isinstance(message, (RequestVote, VoteReply)) and message.pre
        if not is_pre_vote and message.term > state.term:
            raise _invariant_error(core, f"it sent a message of a future term: {message}")
        match message:
            # A refusal has None for `match`, and promises nothing.
            case AppendReply(match=int(index)) | HeartbeatReply(match=index):
                promised = index
            case SnapshotReply(snapshot=(_, at), installed=True):
                promised = at.index
            case _:
                promised = 0
        if promised > durability.stable:
            raise _invariant_error(
                core, f"it acknowledged {promised} to peer {envelope.to}, but only {durability.stable} is durable"
            )
    if effects.committed:
        first, last = effects.committed[0].index, effects.committed[-1].index
        if last != state.delivered:
            raise _invariant_error(core, f"it returned entries up to {last}, but noted {state.delivered}")
        if last - first + 1 != len(effects.committed):
            raise _invariant_error(core, f"entries to apply have a gap: {first}..{last}")
        if last > min(state.commit, durability.stable):
            raise _invariant_error(core, f"entry {last} is to be applied, but is not committed and durable")


# --- a group -----------------------------------------------------------------------------------------------------


class GroupHistoryChecker:
    """A checker's record of a group's leaders and committed entries so far. Its cores must never contradict the record,
    even after crashes and restarts.

    Invariant: `committed[i]` is the entry that a core has seen committed at index i. `committed_in[i]` is the lowest
    term in which a core has seen it committed.
    """

    def __init__(self) -> None:
        self.leaders: dict[int, PeerId] = {}
        self.latest = 0
        """The latest term that had a leader."""
        self.committed: dict[int, Entry] = {}
        self.committed_in: dict[int, int] = {}
        self.put_back: dict[PeerId, LogId] = {}
        """The peers that were rolled back to an old disk and have not caught up yet, each with the position that it had
        acknowledged. No other peer may believe that it was rolled back."""
        self._went_back: dict[PeerId, tuple[int, int]] = {}  # peer -> (boot, how often it has believed that since)
        self._seen: dict[tuple[PeerId, int], int] = {}  # (peer, boot) -> compared up to this index
        self._voters = (0, 0)  # the highest commit index, and the number of voters there

    def observe(self, core: RaftCore) -> None:
        """Check a core after a step: one leader per term, no committed entry changes, and each leader has all
        committed entries. A peer believes that it went back in time only if it did."""
        state = core.state
        # The core itself has seen the group contradict its history, and this text says how.
        if state.forked:
            raise _invariant_error(core, state.forked)
        # `_check_rollback` needs the group's latest size, which a peer on an old copy does not know.
        if state.commit > self._voters[0]:
            self._voters = state.commit, len(state.committed_membership.voters)
        if state.times_gone_back:
            self._check_rollback(core)
        # Each leader is checked once, when it is first seen in its term.
        if isinstance(state.role, Leader) and self.leaders.get(state.term) != state.me:
            other = self.leaders.setdefault(state.term, state.me)
            self.latest = max(self.latest, state.term)
            if other != state.me:
                raise _invariant_error(core, f"two leaders in one term: peer {other} already led term {state.term}")
            self._check_complete(core)
        # Only newly committed entries are compared. After a restart all are, because they come from the disk.
        seen = self._seen.get((state.me, state.boot), state.log.base.index)
        if state.commit <= seen:
            return
        # A snapshot or a compaction may have moved the base beyond `seen`.
        for entry in state.log.slice(max(seen, state.log.base.index) + 1, state.commit, NO_BYTE_LIMIT):
            known = self.committed.setdefault(entry.index, entry)
            if known != entry:
                raise _invariant_error(core, f"two committed entries at one index: {entry.id} and {known.id}")
            # Only the leaders of later terms must have the entry (`_check_complete`).
            before = self.committed_in.get(entry.index)
            self.committed_in[entry.index] = state.term if before is None else min(before, state.term)
        self._seen[state.me, state.boot] = state.commit

    def forget(self, peer: PeerId) -> None:
        """Forget how far the peer's log was compared, because it starts again with an empty disk."""
        self._seen = {key: upto for key, upto in self._seen.items() if key[0] != peer}

    def _check_rollback(self, core: RaftCore) -> None:
        state = core.state
        count = (state.boot, state.times_gone_back)
        # Only a new belief is checked: the count stays when the peer is filled again and leaves `put_back`.
        if count != self._went_back.get(state.me) and state.me not in self.put_back:
            raise _invariant_error(core, "it believes that it went back in time, but nobody has put it back")
        self._went_back[state.me] = count
        acknowledged = self.put_back.get(state.me)
        # In a group of two the peer may go on voting, because each majority includes the other one.
        spare = min(len(state.membership.voters), self._voters[1]) > 2  # the group may have shrunk since the copy
        if acknowledged is not None and spare and state.electable and state.stable_id() < acknowledged:
            raise _invariant_error(core, f"it knows that it went back in time, and may vote without {acknowledged}")

    def _check_complete(self, core: RaftCore) -> None:
        state = core.state
        for index, entry in self.committed.items():
            if index > state.log.base.index and self.committed_in[index] < state.term:
                has = state.log.term_at(index)
                if has != entry.term:
                    raise _invariant_error(
                        core, f"a new leader lacks the committed entry {entry.id}: it has term {has} there"
                    )

    def check_logs(self, cores: Sequence[RaftCore]) -> None:
        """Compare whole logs: if two logs have the same position, they are equal up to there."""
        for at, one in enumerate(cores):
            for two in cores[at + 1 :]:
                self._check_matching(one, two)

    def _check_matching(self, one: RaftCore, two: RaftCore) -> None:
        a, b = one.state.log, two.state.log
        low = max(a.base.index, b.base.index)
        high = min(a.last.index, b.last.index)
        agree = next((i for i in range(high, low, -1) if a.term_at(i) == b.term_at(i)), low)
        mine = a.slice(low + 1, agree, NO_BYTE_LIMIT)
        theirs = b.slice(low + 1, agree, NO_BYTE_LIMIT)
        for x, y in zip(mine, theirs, strict=True):
            if x != y:
                raise _invariant_error(
                    one,
                    f"its log and that of peer {two.state.me} agree at {agree}, but differ before: {x.id} and {y.id}",
                )
