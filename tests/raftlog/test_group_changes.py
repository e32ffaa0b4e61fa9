"""Calls that wait for a group: new members, replacements and levels, also if the group is silent or the lead is
lost."""

import pytest
import trio

from shardkv.raftlog.codec import INT_LIMIT
from shardkv.raftlog.levels import GroupLevelControl, NotRaised
from shardkv.raftlog.member_changes import NOT_LEADER_REFUSAL, add_member, remove_member
from shardkv.raftlog.member_rules import CHANGE_IN_PROGRESS_REFUSAL
from shardkv.raftlog.membership import (
    DiskIds,
    DiskWasLost,
    Formation,
    admit_replacement,
    disk_ids_after_answers,
    refuse_if_called_by_unknown_member,
)
from shardkv.raftlog.messages import AppendEntries, Heartbeat, TransferNow
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.types import HIGHEST_LEVEL, Addition, LogId, Member, VotingMode
from tests.raftlog.lone_core import LoneCore
from tests.raftlog.lone_node import LoneNode

NEW = Member(3, 103)


async def without_peer_2(**options):
    peer = await LoneNode(**options).leading()
    peer.puppets = {1}
    await peer.wait(1.1)
    return peer


async def raised(node):
    try:
        await GroupLevelControl(node, lambda peer: HIGHEST_LEVEL).raise_to(HIGHEST_LEVEL)
    except NotRaised as error:
        error.why = str(error)
        return error
    return node.core.state.log.last


CALLS = {
    "add": lambda node: add_member(node, NEW),
    "remove": lambda node: remove_member(node, 2),
    "replace": lambda node: admit_replacement(node, 2, 200, 5.0),
    "raise": raised,
}


@pytest.mark.parametrize("call", CALLS)
async def test_a_change_returns_when_it_is_committed(autojump_clock, call):
    peer = await without_peer_2(level=HIGHEST_LEVEL - 1)
    assert await CALLS[call](peer.node) == LogId(2, 3) and peer.state.commit == 3


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("trouble", ["no leader", "no commit", "deposed"])
async def test_a_change_that_is_not_committed_may_be_tried_again(autojump_clock, call, trouble):
    async def depose():
        await trio.sleep(0.5)
        await peer.hear(1, Heartbeat(3, 0))

    peer = (
        LoneNode(level=HIGHEST_LEVEL - 1) if trouble == "no leader" else await without_peer_2(level=HIGHEST_LEVEL - 1)
    )
    peer.ignored, began = AppendEntries, trio.current_time()
    async with trio.open_nursery() as nursery:
        if trouble == "deposed":
            nursery.start_soon(depose)
        outcome = await CALLS[call](peer.node)
    assert outcome.later and ("lead" in outcome.why or trouble == "no commit")
    assert (trio.current_time() - began >= 5) == (trouble == "no commit")


@pytest.mark.parametrize("incarnation", [0, INT_LIMIT])
async def test_an_incarnation_that_cannot_be_stored_is_refused_for_good(autojump_clock, incarnation):
    assert not (await admit_replacement(LoneNode().node, 2, incarnation, 1.0)).later


async def test_a_removal_is_refused_for_good_without_a_majority_and_a_repeat_succeeds(autojump_clock):
    peer = await without_peer_2()
    refusals = [await remove_member(peer.node, member) for member in (1, 3)]
    assert ["no majority" in refusals[0].why, "never had" in refusals[1].why] == [True, True]
    assert not any(refusal.later for refusal in refusals)
    assert [await remove_member(peer.node, 2) for _ in range(2)] == [LogId(2, 3)] * 2


async def test_a_removal_that_waits_for_answers_gives_way_to_another_change_or_leader(autojump_clock):
    async def meanwhile(peer, deposed):
        await trio.sleep(0.5)
        await (peer.hear(1, Heartbeat(3, 0)) if deposed else add_member(peer.node, NEW))

    for deposed in (False, True):
        peer = await without_peer_2()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(meanwhile, peer, deposed)
            assert await remove_member(peer.node, 1) == CHANGE_IN_PROGRESS_REFUSAL


async def test_an_idle_leader_that_is_to_be_removed_hands_over_without_waiting_for_its_next_heartbeat(autojump_clock):
    peer = await LoneNode().leading()
    await peer.wait(1.2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove_member, peer.node, 0)
        await peer.wait(0.3)
        assert peer.sent(TransferNow)
        await peer.hear(1, Heartbeat(3, 0))
    assert await remove_member(peer.node, 0) == NOT_LEADER_REFUSAL and peer.state.membership == peer.members


async def test_a_second_disk_of_a_learner_is_admitted_in_one_call(autojump_clock):
    peer = await LoneNode().leading()
    for new, disk in ((NEW, 0), (NEW, 7), (Member(3, 104), 8)):
        at = await add_member(peer.node, new, Addition(3, "there", disk))
    assert (at, peer.state.membership.learners) == (LogId(2, 6), (Member(3, 105),))


@pytest.mark.parametrize(
    ("level", "offered"),
    [(0, HIGHEST_LEVEL), (HIGHEST_LEVEL + 1, HIGHEST_LEVEL + 1), (HIGHEST_LEVEL, HIGHEST_LEVEL - 1)],
)
async def test_a_level_that_a_program_does_not_offer_is_refused_for_good(autojump_clock, level, offered):
    peer = await LoneNode(level=HIGHEST_LEVEL - 1).leading()
    with pytest.raises(NotRaised, match="offer") as caught:
        await GroupLevelControl(peer.node, lambda member: offered).raise_to(level)
    assert not caught.value.later and peer.state.log.last.index == 2


# --- a new group -----------------------------------------------------------------------------------------------------

ALL = {0: 10, 1: 11, 2: 12}
ALONE, LISTED, FORMED = DiskIds({0: 10}, False), DiskIds(ALL, False), DiskIds(ALL, True)


def new(peer):
    return DiskIds({peer: ALL[peer]}, False)


@pytest.mark.parametrize(
    ("mine", "answers", "then"),
    [
        (ALONE, {1: new(1)}, ALONE),
        (ALONE, {1: new(1), 2: new(2)}, LISTED),
        (ALONE, {1: LISTED}, LISTED),
        (LISTED, {1: LISTED, 2: new(2)}, LISTED),
        (LISTED, {1: LISTED, 2: LISTED}, FORMED),
        (LISTED, {1: FORMED}, FORMED),
        (LISTED, {1: DiskIds({}, True)}, LISTED),
        (ALONE, {1: DiskIds({}, True)}, None),
        (ALONE, {1: DiskIds(ALL | {0: 99}, False)}, None),
    ],
)
def test_a_new_peer_gets_the_list_then_is_formed_and_is_refused_if_another_disk_was_there(mine, answers, then):
    if then is None:
        with pytest.raises(DiskWasLost):
            disk_ids_after_answers(0, mine, (0, 1, 2), answers)
    else:
        assert disk_ids_after_answers(0, mine, (0, 1, 2), answers) == then


async def test_a_new_peer_waits_for_members_that_are_silent_or_answer_nonsense(autojump_clock):
    async def ask(member):
        if isinstance(answer := answers[member], Exception):
            raise answer
        return answer

    peer = LoneNode()
    peer.state.mode = VotingMode.FORMING
    formation, answers = Formation(peer.node, ALONE, ask), {1: new(1).encode()}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(formation.run)
        for answers[2] in (CallFailed("down", sent=False), ["nonsense"], new(1).encode()):
            await peer.wait(0.25)
            assert (formation.waits_for, formation.disk_ids) == ((2,), ALONE)
        answers[2], peer.log.held = LISTED.encode(), "form"
        await peer.wait(0.25)
        assert formation.disk_ids == ALONE
        await peer.log.go_on()
        assert (formation.disk_ids, peer.log.steps) == (LISTED, ["form"])
        answers[2] = FORMED.encode()
    assert peer.state.mode is VotingMode.VOTER and peer.log.steps.count("form") == 1


@pytest.mark.parametrize(
    ("learners", "ids", "mode", "lost"),
    [
        (0, {0: 10}, VotingMode.VOTER, True),
        (1, {0: 10}, VotingMode.VOTER, False),
        (0, {}, VotingMode.VOTER, False),
        (0, {0: 10}, VotingMode.RECOVERING, False),
    ],
)
def test_a_peer_that_has_formed_alone_is_a_second_disk_if_a_member_calls_that_it_never_added(learners, ids, mode, lost):
    state = LoneCore(1, learners).state
    state.mode = mode
    try:
        refuse_if_called_by_unknown_member(state, DiskIds(ids, True), 1)
    except DiskWasLost:
        assert lost
    else:
        assert not lost
