"""Which changes of members a leader takes, and what it says of the others."""

from dataclasses import replace

import pytest

from shardkv.raftlog import features, member_rules
from shardkv.raftlog.member_rules import CHANGE_IN_PROGRESS_REFUSAL, NEEDS_NEWER_PROGRAM_TEXT
from shardkv.raftlog.refusals import NEEDS_UPGRADE_TEXT
from shardkv.raftlog.state import ReadDone
from shardkv.raftlog.types import (
    ABANDONED_DISK_ID,
    HIGHEST_LEVEL,
    MAX_INCARNATION_DISTANCE,
    MAX_VOTERS,
    Addition,
    LogId,
    Member,
    Membership,
)
from tests.raftlog.core_disk import membership_of
from tests.raftlog.lone_core import LoneCore, needed_incarnation

NEW, ASKED = Member(3, 103), Addition(3, "there")


def add(lone, new=NEW, asked=None, *, commit=True):
    outcome = member_rules.add_learner(lone.state, lone.state.role, new, 0, lone.now, asked)
    lone.settle()
    if commit:
        lone.ack(*lone.state.membership.voting[1:])
    return outcome


def remove(lone, peer):
    outcome = member_rules.propose_removal(lone.state, lone.state.role, peer, 0, lone.now)
    lone.settle()
    return outcome


def disk(number):
    return ASKED._replace(disk=number)


@pytest.mark.parametrize(
    ("before", "new", "asked", "why"),
    [
        ([], Member(1, 101), None, "a voter already"),
        ([], Member(4, 104), None, "has the number 3, not 4"),
        ([], Member(3, 102 + MAX_INCARNATION_DISTANCE), None, "not near"),
        ([], NEW, disk(7), "was not added"),
        ([], Member(1, 101), Addition(1, "there", 7), "a voter already"),
        ([None], Member(4, 104), None, "peer 3 is still a learner"),
        ([ASKED], NEW, None, NEEDS_NEWER_PROGRAM_TEXT),
        ([ASKED], NEW, Addition(3, "elsewhere"), "a member already, at there"),
        ([ASKED, disk(7)], NEW, disk(8), "another disk was admitted"),
    ],
)
def test_an_addition_that_can_never_succeed_is_refused_for_good(before, new, asked, why):
    lone = LoneCore().leading()
    for earlier in before:
        add(lone, NEW, earlier)
    last, outcome = lone.last, add(lone, new, asked)
    assert why in outcome.why and not outcome.later and lone.last == last


def test_a_group_has_limits_of_size_and_level():
    assert "at most" in add(LoneCore(MAX_VOTERS).leading(), Member(MAX_VOTERS, 100)).why
    assert add(LoneCore(level=features.MEMBER_CHANGES - 1).leading()).why == NEEDS_UPGRADE_TEXT
    assert add(LoneCore(level=features.MEMBER_CHANGES).leading(), Member(3, 101 + MAX_INCARNATION_DISTANCE)) == LogId(
        2, 3
    )


@pytest.mark.parametrize(
    ("level", "recorded"), [(features.STORED_ADMIN_REQUESTS - 1, ()), (features.STORED_ADMIN_REQUESTS, (ASKED,))]
)
def test_a_request_is_recorded_from_its_level_on(level, recorded):
    lone = LoneCore(level=level).leading()
    add(lone, NEW, ASKED)
    assert lone.state.membership.additions == recorded
    assert member_rules.admitted_incarnation(lone.state.membership, disk(7)) == (None if recorded else 103)


def test_a_repeat_changes_nothing_and_a_second_disk_comes_only_after_the_first_is_given_up():
    lone, seen = LoneCore().leading(), []
    for new, asked in [(NEW, ASKED)] * 2 + [(NEW, disk(7))] * 2 + [(Member(3, 104), disk(8))] * 2:
        at, members = add(lone, new, asked), lone.state.membership
        seen.append((at.index, members.incarnation_of(3), members.addition_of(3).disk))
    assert seen == [(3, 103, 0), (3, 103, 0), (4, 104, 7), (4, 104, 7), (5, 104, ABANDONED_DISK_ID), (6, 105, 8)]
    assert add(lone, Member(1, 101), Addition(1, "there")) == LogId(2, 6)


def test_a_learner_gets_no_second_disk_while_it_runs():
    lone = LoneCore().leading()
    add(lone)
    assert add(lone) == LogId(2, 4)
    lone.ack(3, match=2, counts=False)
    assert "running already" in add(lone).why
    assert add(lone, NEW, ASKED) == LogId(2, 5)
    lone.beats(9, 1)
    assert add(lone, NEW, disk(7)) == LogId(2, 6)


def test_each_change_waits_until_the_last_one_is_committed():
    lone = LoneCore().leading()
    add(lone, commit=False)
    assert add(lone, commit=False) == remove(lone, 2) == CHANGE_IN_PROGRESS_REFUSAL
    lone.ack(3)
    lone.beats(1, 3)
    assert lone.last == 3


def has_voter_3(lone):
    lone.beats(1, 1)
    return lone.state.membership.is_voter(3)


def test_a_learner_votes_when_it_has_the_membership_and_all_that_is_committed():
    lone = LoneCore().leading()
    add(lone)
    lone.ack(3, match=2)
    assert not has_voter_3(lone)
    lone.ack(3, counts=False)
    assert not has_voter_3(lone)
    lone.beats(9, 1)
    lone.ack(3)
    assert has_voter_3(lone)


@pytest.mark.parametrize(("beats", "votes"), [(6, True), (9, False)])
def test_under_load_it_is_enough_for_a_learner_to_reach_a_recent_end_of_the_log(beats, votes):
    lone = LoneCore(3, 1).leading()
    lone.ack(3, match=1)
    lone.beats(1, 1)
    lone.propose()
    lone.ack(1)
    lone.beats(beats, 1)
    assert not lone.state.membership.is_voter(3)
    lone.ack(3, match=2)
    assert has_voter_3(lone) == votes


@pytest.mark.parametrize(("voters", "level"), [(MAX_VOTERS, HIGHEST_LEVEL), (3, features.MEMBER_CHANGES - 1)])
def test_a_learner_stays_one_in_a_full_group_and_below_the_level(voters, level):
    lone = LoneCore(voters, 1, level=level).leading()
    lone.ack(voters)
    lone.beats(2, voters)
    assert lone.last == 2


def test_a_learner_without_a_record_gets_one_with_its_next_disk_and_then_votes():
    lone = LoneCore(3, 1).leading()
    add(lone, NEW, disk(7))
    assert lone.state.membership.addition_of(3).disk == ABANDONED_DISK_ID
    add(lone, NEW, disk(7))
    lone.ack(3)
    assert has_voter_3(lone)


def test_a_disk_that_was_given_up_and_comes_back_is_shut_out_instead_of_promoted():
    lone = LoneCore().leading()
    for new, asked in [(NEW, ASKED), (NEW, disk(7)), (Member(3, 104), disk(8))]:
        add(lone, new, asked)
    lone.ack(3)
    assert not has_voter_3(lone) and lone.state.membership.learners == (Member(3, 105),)


def test_messages_are_taken_from_the_newest_incarnation_and_from_none_whose_removal_is_committed():
    def needed():
        return [needed_incarnation(lone.state, peer) for peer in (2, 3)]

    lone = LoneCore().leading()
    add(lone, NEW, ASKED, commit=False)
    assert needed() == [102, 0]
    lone.ack(1)
    add(lone, NEW, disk(7))
    remove(lone, 2)
    assert needed() == [102, 104]
    lone.ack(1)
    assert needed() == [None, 104]


@pytest.mark.parametrize(
    ("level", "peer", "incarnation", "strange"),
    [
        (features.MEMBER_CHANGES - 1, 1, 2 * MAX_INCARNATION_DISTANCE, False),
        (features.MEMBER_CHANGES - 1, 5, 2 * MAX_INCARNATION_DISTANCE, True),
        (features.MEMBER_CHANGES, 1, 2 * MAX_INCARNATION_DISTANCE, True),
        (features.MEMBER_CHANGES, 5, 200, False),
    ],
)
def test_a_far_incarnation_is_a_stranger_except_for_a_member_below_the_level(level, peer, incarnation, strange):
    assert member_rules.is_from_another_group(LoneCore(level=level).state, Membership(()), peer, incarnation) == strange


@pytest.mark.parametrize(
    ("members", "peer", "why"),
    [
        (replace(membership_of(3), level=features.MEMBER_CHANGES - 1), 1, NEEDS_UPGRADE_TEXT),
        (replace(membership_of(3), level=features.MEMBER_CHANGES), 2, ""),
        (membership_of(3), 3, "this group has never had a peer 3"),
        (membership_of(1, 1), 0, "peer 0 is the only voter of its group: add another one first"),
    ],
)
def test_what_can_never_be_removed_is_named(members, peer, why):
    assert member_rules.removal_refusal(members, peer) == why


def test_a_removal_needs_new_answers_from_a_majority_of_those_that_stay():
    lone = LoneCore().leading()
    state, leader = lone.state, lone.state.role
    assert not member_rules.is_leadership_confirmed(state, leader, 0)
    lone.beats(1, 1)
    assert member_rules.is_leadership_confirmed(state, leader, 0) and not member_rules.is_leadership_confirmed(
        state, leader, 1
    )
    assert not member_rules.quorum_loss_refusal(state, leader, 2, 0)
    assert "only 1 of 2 voters would work" in member_rules.quorum_loss_refusal(state, leader, 1, 0)


def test_a_read_that_waited_only_for_a_peer_is_answered_when_that_is_removed():
    lone = LoneCore(2).leading()
    lone.call("read", "read")
    remove(lone, 1)
    assert lone.got("reads") == [ReadDone("read", True)]
