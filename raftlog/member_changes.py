"""Add and remove a member at a running leader, and wait until that is committed. `shardkv.raftlog.member_rules` has the
rules.

**The rule of this module**: each call may be cancelled, and repeated at any peer. After a refusal with `later`, the
change may still be committed.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from shardkv.raftlog import leadership, member_rules
from shardkv.raftlog.membership import COMMIT_POLL_S
from shardkv.raftlog.node import Node
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import ABANDONED_DISK_ID, Addition, LogId, Member, PeerId, ReplacementRefused

MEMBER_CHANGE_STEP_TIMEOUT_S = 5.0
"""How long a leader waits for each step of adding or removing a member."""

NOT_LEADER_REFUSAL = ReplacementRefused("this peer does not lead, or its group has not answered: ask the leader")


async def add_member(node: Node, new: Member, asked: Addition | None = None) -> LogId | ReplacementRefused:
    """Make a peer the group's learner. Returns the position up to which its new disk must recover. The leader makes it
    a voter when it has caught up."""
    state, leader = node.core.state, await _wait_for_ready_leader(node)
    if leader is None:
        return NOT_LEADER_REFUSAL
    at = node.change_members(lambda time_ms, now: member_rules.add_learner(state, leader, new, time_ms, now, asked))
    added = state.membership.addition_of(new.id)
    at = await _wait_for_commit(node, leader, at)
    if isinstance(at, LogId) and asked and asked.disk and added and added.disk == ABANDONED_DISK_ID:
        return await add_member(node, new, asked)
    return at


async def remove_member(node: Node, peer: PeerId) -> LogId | ReplacementRefused:
    """Remove the voter or learner `peer`. Return a committed position at which it is no longer a member, or a refusal.
    If `peer` is this leader itself, it hands over and refuses, so the next leader must be asked."""
    state, leader = node.core.state, await _wait_for_ready_leader(node)
    if leader is None:
        return NOT_LEADER_REFUSAL
    members, context = state.membership, leader.context
    if members.has_removed(peer):
        return state.log.id_at(state.commit)
    if why := member_rules.removal_refusal(members, peer):
        return ReplacementRefused(why, later=False)

    def lacking() -> str:
        return member_rules.quorum_loss_refusal(state, leader, peer, context)

    node.leader()  # an idle group sends heartbeats again
    await _wait_while_leading(node, leader, lambda: not lacking(), 3 * state.config.election_max_s)
    if state.role is not leader or state.membership != members:
        return member_rules.CHANGE_IN_PROGRESS_REFUSAL
    if why := lacking():
        return ReplacementRefused(why, later=False)
    if peer == state.me:
        await node.hand_over()
        return NOT_LEADER_REFUSAL
    at = node.change_members(lambda time_ms, now: member_rules.propose_removal(state, leader, peer, time_ms, now))
    return await _wait_for_commit(node, leader, at)


async def _wait_for_ready_leader(node: Node) -> Leader | None:
    """Wait until this peer may change the membership, and return its `Leader` role. Return None if it does not lead, or
    the wait times out. A majority must confirm the leadership first: a deposed leader would refuse requests because of
    an outdated membership."""
    state = node.core.state
    leader = state.role
    if not isinstance(leader, Leader):
        return None
    context = leader.context

    def ready() -> bool:
        return leadership.may_change_membership(state, leader) and member_rules.is_leadership_confirmed(
            state, leader, context
        )

    node.leader()  # an idle group sends heartbeats again
    return leader if await _wait_while_leading(node, leader, ready, MEMBER_CHANGE_STEP_TIMEOUT_S) else None


async def _wait_for_commit(node: Node, leader: Leader, at: LogId | ReplacementRefused) -> LogId | ReplacementRefused:
    if isinstance(at, ReplacementRefused):
        return at
    done = await _wait_while_leading(
        node, leader, lambda: node.core.state.commit >= at.index, MEMBER_CHANGE_STEP_TIMEOUT_S
    )
    return at if done else NOT_LEADER_REFUSAL


async def _wait_while_leading(node: Node, leader: Leader, holds: Callable[[], bool], limit_s: float) -> bool:
    """Wait until `holds()` is true. Return False if this peer stops being `leader` first, or after `limit_s`
    seconds."""
    with trio.move_on_after(limit_s):
        while node.core.state.role is leader:
            if holds():
                return True
            await trio.sleep(COMMIT_POLL_S)
    return False
