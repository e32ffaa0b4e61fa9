"""Failover without waiting for an election timeout, when a leader's process has died.

The system closes the connections of a dead process. That alone proves nothing, because a proxy or a firewall can close
them too. So the transport dials again, and reports only if that fails. Then:

1. The follower counts its leader as *lost*. It would now vote for another peer, and tells the other voters
   (`LeaderLost`). It still follows the leader, and the leader's next message ends the loss.
2. When a majority has lost the leader, each of them takes a turn at the pre-vote. The peer with the most complete log
   is first, and begins at once. A peer that grants a pre-vote puts off its own turn, or withdraws from it.

From there on it is an ordinary election, whose pre-vote restarts the election timer. Until then that timer runs on. It
finds a leader that is silent, or that was started again so fast that it answers the dial.

**The rule of this module**: it only shortens the wait, and only for a leader that has said in its term that it uses no
lease (`Heartbeat.no_lease`). Nothing but a lease depends on that wait. The follower's own settings do not matter.
"""

from __future__ import annotations

from shardkv.raftlog import election, follower
from shardkv.raftlog.messages import LeaderLost
from shardkv.raftlog.state import INFINITY, Candidate, CoreState, Follower, LeaderLostReport
from shardkv.raftlog.types import PeerId

PRE_VOTE_TURNS_PER_HEARTBEAT = 4
"""How many followers' turns at the pre-vote fit into one heartbeat interval, after their leader has died."""


def on_unreachable(state: CoreState, peer: PeerId, now: float) -> None:
    """Count `peer` as lost, if it leads without a lease: its connection broke, and a new dial has failed.

    The call is repeated for the next few dials, because a last message of the leader may have ended the loss, or
    `LeaderLost` may not have arrived.
    """
    loss, role = state.loss, state.role
    if loss.without_lease != (state.term, peer):
        return
    if isinstance(role, Follower) and now < role.idle_until:
        follower.end_idle(state, role, now)
    if not loss.lost:
        loss.lost = True
        state.mark("leader lost")
    if _may_join_failover(state, now):
        for voter in state.membership.voters:
            if voter.id not in (state.me, peer):
                state.send(voter.id, LeaderLost(state.term, state.log.last))
    _schedule_pre_vote(state, now)


def on_leader_lost(state: CoreState, sender: PeerId, message: LeaderLost, now: float) -> None:
    """Record that `sender` can no longer reach the leader of this term. This peer may find the same only a moment
    later."""
    state.loss.reports[sender] = LeaderLostReport(message.term, message.last, now)
    _schedule_pre_vote(state, now)


def _may_join_failover(state: CoreState, now: float) -> bool:
    # Just after a restart (`quiet_until`) it may have forgotten a leader that holds a lease.
    return state.electable and now >= state.quiet_until


def _schedule_pre_vote(state: CoreState, now: float) -> None:
    """If a majority has lost the leader, set the time of this peer's pre-vote. A peer without a state takes no turn,
    because others can serve clients."""
    loss = state.loss
    # Others' reports are not enough: this peer must have lost the leader too. Then `without_lease` names that leader;
    # its test is only for the type checker.
    if not loss.lost or loss.without_lease is None or not _may_join_failover(state, now) or state.needs_snapshot:
        return
    term, leader = loss.without_lease
    if term != state.term:
        return  # the loss was in an earlier term
    others = [voter.id for voter in state.membership.voters if voter.id not in (state.me, leader)]
    since = now - state.config.election_min_s  # the sender of an older report may have heard the leader again
    # Reports are never deleted, so some are of earlier terms. And a sender may be no voter in this peer's membership.
    log_ends = {
        peer: report.last
        for peer, report in loss.reports.items()
        if peer in others and report.term == term and report.at > since
    }
    if 1 + len(log_ends) < state.membership.quorum:
        return
    # A voter that has not reported yet may be about to. It keeps the place that its number gives it.
    own_end = state.log.last
    turns_before = sum((log_ends.get(peer, own_end), -peer) > (own_end, -state.me) for peer in others)
    turn_at = now + turns_before * state.config.heartbeat_s / PRE_VOTE_TURNS_PER_HEARTBEAT
    # Each report schedules the turn again, and must not postpone one that is already scheduled.
    loss.turn_at = min(loss.turn_at, turn_at)


def pre_vote_deadline(state: CoreState) -> float:
    """Return when `request_pre_votes` must be called; infinity for never."""
    return max(state.loss.turn_at, state.loss.gives_way_until)


def request_pre_votes(state: CoreState, now: float) -> None:
    """Ask for pre-votes. If this peer has already done so, ask the voters that refused again: they may have lost the
    leader since."""
    state.loss.turn_at = INFINITY
    role = state.role
    if isinstance(role, Candidate):
        role.votes = {peer: granted for peer, granted in role.votes.items() if granted}
        election.resend_vote_requests(state, role, now)
    else:
        state.mark("pre-vote without the wait")
        if election.campaign(state, now):
            election.campaign(state, now, pre=False)
