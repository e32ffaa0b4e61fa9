"""The rules by which a group adds and removes members (thesis, chapter 4). They need level 4.

**The rule of this module**: a leader adds or removes one voter at a time, and only when the last change and an entry of
its own term are committed. So a majority of one membership and a majority of the next always have a voter in common.

* **A new peer is a learner first.** Its disk is made after that entry is committed, and recovers up to it. The leader
  makes it a voter when it has caught up.
* **One member, one disk** (from `features.STORED_ADMIN_REQUESTS` on). Each disk of a learner is admitted by an entry
  that raises its incarnation, which shuts out the earlier disks. The request names the incarnation that it replaces, so
  a late copy of an old request changes nothing. It also names the disk, so a repeat gets the same answer at any leader.
  An earlier disk is first marked `ABANDONED_DISK_ID`, which bars its promotion. Otherwise the next leader could promote
  it, while a peer that holds the uncommitted admission rejects it, and a running majority could be unable to elect a
  leader.
* **A number is used once.** `Membership.next_id` only grows. So a peer can tell a member that it has not heard of yet
  from one that was removed.
* **A leader does not remove itself.** It hands over, and the next leader does it. A removed peer gets no more entries,
  so no peer has its own removal in its log.
* **No removal takes the majority away**: a majority of the voters that stay must have just answered a heartbeat.
* **A new incarnation is near to a member's** (`Membership.is_near`). `shardkv ctrl renew` makes a second group with the
  name of a first, and with incarnations that are far from it. So neither takes a peer of the other for a new member.

A peer may be behind, and so must not go by its own membership in two places. It votes if it is asked, even if it
believes that it is a learner: the candidate may need this vote. And it listens to peers whose numbers are new to it:
one of them may lead. It ignores only those whose removal it knows to be *committed*. Any other removal may still be
truncated.
"""

from __future__ import annotations

from dataclasses import replace

from shardkv.raftlog import features, leadership
from shardkv.raftlog.refusals import NEEDS_UPGRADE_TEXT, NO_MAJORITY_TEXT
from shardkv.raftlog.state import CoreState, Leader, Progress
from shardkv.raftlog.types import (
    ABANDONED_DISK_ID,
    MAX_VOTERS,
    Addition,
    LogId,
    Member,
    Membership,
    PeerId,
    ReplacementRefused,
)

CHANGE_IN_PROGRESS_REFUSAL = ReplacementRefused("the leader or the membership has just changed: try again in a moment")
NEEDS_NEWER_PROGRAM_TEXT = "the group admits each disk of this learner separately: use a newer program"


def is_from_another_group(state: CoreState, first: Membership, peer: PeerId, incarnation: int) -> bool:
    """Return whether `peer`, with this `incarnation`, belongs to a different group with the same name. Until this peer
    has a log, it judges by the membership `first`."""
    agreed = state.committed_membership if state.committed_membership.voters else first
    if agreed.level < features.MEMBER_CHANGES and peer in agreed.peers:
        return False
    return not agreed.is_near(incarnation)


def is_leadership_confirmed(state: CoreState, leader: Leader, context: int) -> bool:
    """Return whether a majority has answered a heartbeat after round `context`."""
    members = state.membership
    return sum(_has_answered(state, leader, voter, context) for voter in members.voting) >= members.quorum


def _has_answered(state: CoreState, leader: Leader, voter: PeerId, context: int) -> bool:
    return voter == state.me or (leader.progress[voter].context > context and leader.progress[voter].counts)


# --- a new member ----------------------------------------------------------------------------------------------------


def add_learner(
    state: CoreState, leader: Leader, new: Member, time_ms: int, now: float, asked: Addition | None = None
) -> LogId | ReplacementRefused:
    """Append a membership with this learner, or with a new disk of it if `asked` names one. Returns the position up to
    which its disk must recover. What an earlier disk has acknowledged is before that, and so makes nobody a voter.

    If the call only marks an earlier disk as `ABANDONED_DISK_ID`, call it again when that entry is committed.

    Without `asked`, or below the level that records it, each disk gets the same incarnation.
    """
    members = state.membership
    # The rule of this module: the last change and an entry of this term must be committed.
    if not leadership.may_change_membership(state, leader):
        return CHANGE_IN_PROGRESS_REFUSAL
    recorded = members.addition_of(new.id)
    if members.level < features.STORED_ADMIN_REQUESTS or asked is None:
        if why := _addition_refusal(members, new):
            return ReplacementRefused(why, later=False)
        if recorded:  # this way would give a second disk the same incarnation
            return ReplacementRefused(NEEDS_NEWER_PROGRAM_TEXT, later=False)
        after = replace(members, learners=(new,))
    else:
        # An addition has two steps: the request is recorded, with 0 for `disk`, and then a disk is admitted.
        outcome = (
            _members_with_new_disk(members, new, asked) if asked.disk else _members_after_request(members, new, asked)
        )
        if isinstance(outcome, str):
            return ReplacementRefused(outcome, later=False)
        if outcome == members:  # a repeated request, whose change is committed
            return state.log.id_at(state.commit)
        if not asked.disk:  # it admits no disk, so a learner that runs is no obstacle
            return _propose_membership(state, leader, outcome, time_ms, now)
        after = outcome
    # The caller will make a new disk, so no earlier one may still run. A new `Progress` counts as heard, so only
    # `match` shows that there is such a disk.
    progress = leader.progress.get(new.id)
    if progress is not None and progress.match and now - progress.heard < state.config.election_max_s:
        return ReplacementRefused(f"peer {new.id} is running already")
    return _propose_membership(state, leader, after, time_ms, now)


def _members_after_request(members: Membership, new: Member, asked: Addition) -> Membership | str:
    """Return the membership after the request `asked` to add `new`, or the text of a refusal. If `new` is already a
    learner but has no recorded request, `asked` becomes its record."""
    recorded = members.addition_of(new.id)
    if recorded is not None and recorded.address != asked.address:
        return format_already_added(new.id, recorded.address)
    # A repeat changes nothing. A voter may have no record: it is a first member, or was added at a lower level.
    if recorded is not None or members.is_voter(new.id):
        return members
    # A learner without a record keeps its incarnation, which its disk may have already.
    new = Member(new.id, members.incarnation_of(new.id) or new.incarnation)
    return _addition_refusal(members, new) or replace(members, learners=(new,), additions=(*members.additions, asked))


def _members_with_new_disk(members: Membership, old: Member, asked: Addition) -> Membership | str:
    """Return the members with a new disk of the learner `old`, or why it is refused."""
    recorded, learns = members.addition_of(old.id), old.id in dict(members.learners)
    if not learns:
        return _addition_refusal(members, old) or f"peer {old.id} was not added: run `shardkv peer add`"
    if recorded is not None and recorded.disk == asked.disk:
        return members  # a repeat
    if members.learners != (old,):
        return f"peer {old.id} does not have incarnation {old.incarnation}: another disk was admitted"
    # An earlier disk must be given up first, in an entry of its own. A learner without a record may have one.
    is_free = recorded is not None and recorded.disk in (0, ABANDONED_DISK_ID)
    return _members_with_addition(
        members, old, (recorded or asked)._replace(disk=asked.disk if is_free else ABANDONED_DISK_ID)
    )


def _members_with_addition(members: Membership, old: Member, record: Addition) -> Membership:
    # Giving a disk up only bars its promotion. The next entry shuts it out.
    learner = old if record.disk == ABANDONED_DISK_ID else Member(old.id, old.incarnation + 1)
    additions = (*(one for one in members.additions if one.id != old.id), record)
    return replace(members, learners=(learner,), additions=additions)


def admitted_incarnation(members: Membership, asked: Addition) -> int | None:
    """Return the incarnation under which `add_learner` has admitted the disk that `asked` names, or None if a later
    change has superseded it."""
    recorded = members.addition_of(asked.id)
    holds = members.level < features.STORED_ADMIN_REQUESTS or (recorded is not None and recorded.disk == asked.disk)
    return dict(members.learners).get(asked.id) if holds else None


def format_already_added(peer: PeerId, address: str) -> str:
    """Return the refusal of a request to add `peer`, which was already added with a different `address`."""
    return (
        f"peer {peer} is a member already, at {address}: give another machine the next number. "
        "If that address is a mistake, run `shardkv peer remove` first"
    )


def _addition_refusal(members: Membership, new: Member) -> str:
    if members.level < features.MEMBER_CHANGES:
        return NEEDS_UPGRADE_TEXT
    # It is the learner already, so the request is a repeat.
    if members.learners == (new,):
        return ""
    if members.is_voter(new.id):
        return f"peer {new.id} is a voter already. If its disk is lost, use `shardkv peer replace`"
    # One learner at a time. For a removed number waiting would not help, so it gets the next refusal.
    if members.learners and not members.has_removed(new.id):
        return f"peer {members.learners[0].id} is still a learner: start it and wait until it votes, or remove it"
    if new.id != members.next_id:
        return f"the next peer of this group has the number {members.next_id}, not {new.id}: no number is used twice"
    if len(members.voters) >= MAX_VOTERS:
        return f"a group has at most {MAX_VOTERS} peers: remove one first"
    return "" if members.is_near(new.incarnation) else f"incarnation {new.incarnation} is not near to that of a member"


def maybe_promote_learner(state: CoreState, leader: Leader, now: float) -> None:
    """Make a learner that has caught up a voter. The leader has a majority and hears the learner, so it has a majority
    afterwards too."""
    members = state.membership
    if not members.learners or members.level < features.MEMBER_CHANGES:
        return
    new, *others = members.learners
    ready = _advance_catch_up_goal(state, leader.progress[new.id], now) and len(members.voters) < MAX_VOTERS
    if ready and leadership.may_change_membership(state, leader):
        promoted = replace(members, voters=tuple(sorted((*members.voters, new))), learners=tuple(others))
        # Or it would stay a learner forever.
        if (added := members.addition_of(new.id)) and added.disk == ABANDONED_DISK_ID:
            _propose_membership(state, leader, _members_with_addition(members, new, added._replace(disk=0)), 0, now)
        elif isinstance(_propose_membership(state, leader, promoted, 0, now), LogId):
            state.mark("learner promoted")


def _advance_catch_up_goal(state: CoreState, progress: Progress, now: float) -> bool:
    """Return whether a learner has all committed entries. If it has reached its catch-up goal, move the goal to the end
    of the log. Under load, a learner may never have all of them. Then it is enough that it has reached the end of the
    log as it was an election timeout ago (thesis, 4.2.1)."""
    lately = now - state.config.election_max_s
    goal, since = progress.goal
    if progress.match < goal:
        return False
    progress.goal = state.log.last.index, now
    near = progress.match >= state.commit or since >= lately
    return near and progress.may_lead(lately) and progress.match >= state.log.membership_since


# --- removing a member -----------------------------------------------------------------------------------------------


def removal_refusal(members: Membership, peer: PeerId) -> str:
    """Return why `peer` cannot be removed, regardless of which peers are running, or "" if it can."""
    if members.level < features.MEMBER_CHANGES:
        return NEEDS_UPGRADE_TEXT
    if peer >= members.next_id:
        return f"this group has never had a peer {peer}"
    return f"peer {peer} is the only voter of its group: add another one first" if members.voting == (peer,) else ""


def quorum_loss_refusal(state: CoreState, leader: Leader, peer: PeerId, context: int) -> str:
    """Return why the group would have no majority without `peer`; "" if it would. A voter counts if it has answered a
    heartbeat after round `context`."""
    staying = [voter for voter in state.membership.voting if voter != peer]
    silent = [voter for voter in staying if not _has_answered(state, leader, voter, context)]
    if 2 * len(silent) < len(staying):
        return ""
    return (
        f"without peer {peer}, only {len(staying) - len(silent)} of {len(staying)} voters would work, which is "
        f"{NO_MAJORITY_TEXT}: first start or remove peer {', '.join(map(str, silent))}"
    )


def propose_removal(
    state: CoreState, leader: Leader, peer: PeerId, time_ms: int, now: float
) -> LogId | ReplacementRefused:
    """Propose a membership without `peer`, which must not be this leader. Return the entry's position, or a refusal.
    The caller has checked `removal_refusal` and `quorum_loss_refusal`."""
    assert peer != state.me, "a leader hands over before it is removed"
    members = state.membership
    if not leadership.may_change_membership(state, leader):
        return CHANGE_IN_PROGRESS_REFUSAL
    voters, learners = (tuple(m for m in some if m.id != peer) for some in (members.voters, members.learners))
    outcome = _propose_membership(state, leader, replace(members, voters=voters, learners=learners), time_ms, now)
    leadership.confirm_reads(state, leader)  # they may have waited only for this peer
    return outcome


def _propose_membership(
    state: CoreState, leader: Leader, members: Membership, time_ms: int, now: float
) -> LogId | ReplacementRefused:
    (outcome,) = leadership.propose(state, leader, [leadership.membership_proposal(members, time_ms)], now)
    return outcome if isinstance(outcome, LogId) else ReplacementRefused(f"not taken: {outcome.name.lower()}")
