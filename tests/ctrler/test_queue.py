"""The controllers' service without Raft: its queue, its limits, and what it answers when it does not lead."""

from functools import partial
from types import SimpleNamespace

import pytest
import trio

from shardkv.config import MAX_SERVERS_PER_GROUP
from shardkv.ctrler.api import Repair
from shardkv.ctrler.change_queue import ABANDONED_AFTER_S, MAX_CALLS_PER_CHANGE
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, TOKENS_KEY
from shardkv.ctrler.first_change import RESTORE_IN_PROGRESS_KEY, pack_restore_in_progress
from shardkv.ctrler.leader_loop import IDLE_POLL_S, MAX_CLEANUP_RETRY_S
from shardkv.ctrler.methods import METHODS, ControllerMethod
from shardkv.ctrler.repairs import RECOVERY_KIND, REPAIRS_KEY
from shardkv.ctrler.routing import describe_configuration
from shardkv.ctrler.service import MAX_ACTIVE_REQUESTS_PER_TOKEN
from shardkv.peer.calls import ArgumentChecker
from shardkv.raftlog import features
from shardkv.raftlog.machine import Unknown
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.wire.codes import Code, error
from shardkv.wire.methods import Dispatch, MethodSpec
from shardkv.wire.protocol import DeleteShard, Freeze, Identify, Install, Method, Put
from tests.ctrler.fakes import on_fakes, peers
from tests.ctrler.served import Request, blocked, started

pytestmark = pytest.mark.virtual

ELSEWHERE = error(Code.NOT_LEADER, 1, None)
NO = error(Code.REFUSED, "no")


# --- the queue -------------------------------------------------------------------------------------------------------


@on_fakes
async def test_each_kind_of_change_is_carried_out_cleaned_up_and_logged(rig):
    peer = await started(rig)
    assert await peer.ask(ControllerMethod.INIT, b"a", [[1, ["at-1"]]]) == [0, 1]
    assert await peer.ask(ControllerMethod.INIT, b"b", [[2, ["at-2"]]]) == [0, 1]
    assert await peer.ask(ControllerMethod.JOIN, b"c", [[2, ["at-2"]]]) == [0, 2]
    assert await peer.ask(ControllerMethod.MOVE, b"d", 3, 2) == [0, 3]
    assert await peer.ask(ControllerMethod.LEAVE, b"e", [1]) == [0, 4]
    assert (await rig.owners(), rig[1].shards("deleted")) == ((2, 2, 2, 2), [0, 1, 2, 3])
    assert [event["num"] for event in peer.events] == [1, 1, 2, 3, 4]
    assert [row[2] for row in (await peer.ask(ControllerMethod.HISTORY, 2, None))[1]] == [b"c", b"d", b"e"]
    assert await peer.ask(ControllerMethod.QUERY, 5) == [Code.NO_KEY]


@pytest.mark.parametrize("way", [Dispatch.CHANGE, Dispatch.CONTROL])
@pytest.mark.parametrize("args", [[], [b"id"], [b"id", 0, 2]])
@on_fakes
async def test_a_method_that_has_a_row_but_no_request_type_is_refused_and_changes_nothing(rig, way, args):
    peer = await started(rig, 1, 2)
    request = Request(63, args, Role.ADMIN)
    ArgumentChecker(peer.service.on_request, {**METHODS, 63: MethodSpec(Role.ADMIN, way, list)}).on_requests([request])
    await trio.sleep(1)
    assert (request.body, (await rig.config()).num) == (error(Code.BAD_REQUEST, "unknown method 63"), 1)


@on_fakes
async def test_each_change_is_cleaned_up_before_the_next_one_begins(rig):
    peer = await started(rig, 1, 2)
    for shard in (0, 2):
        peer.send(ControllerMethod.MOVE, b"", shard, 2)
    await trio.sleep(1)
    assert [type(one) for one in rig[1].asked if type(one) in (Freeze, DeleteShard)] == [Freeze, DeleteShard] * 2


@on_fakes
async def test_a_follower_names_the_leader_at_once_and_queues_nothing(rig):
    peer = await started(rig, 1, 2)
    await rig.solo.lead(False)
    for call in (
        [ControllerMethod.MOVE, b"r", 0, 2],
        [ControllerMethod.STATUS],
        [ControllerMethod.QUERY, None],
        [ControllerMethod.TOKENS],
    ):
        assert peer.send(*call).body == ELSEWHERE
    assert peer.send(ControllerMethod.STANDING, 1, None).body == ELSEWHERE
    await rig.solo.lead(True)
    assert (await peer.status())["next"] == 1


@on_fakes
async def test_a_peer_answers_no_question_between_a_change_of_its_role_and_the_next_turn_of_its_loop(rig):
    peer = await started(rig, 1)
    rig.solo.leads = False
    assert peer.send(ControllerMethod.STATUS).body == ELSEWHERE
    await rig.solo.lead(False)
    rig.solo.leads = True
    assert peer.send(ControllerMethod.STATUS).body[0] == Code.NOT_LEADER


@on_fakes
async def test_a_query_that_no_majority_confirms_names_no_leader(rig):
    peer = await started(rig, 1)
    rig.solo.when_readable = lambda read, done, **options: done(Unknown("cut off"))
    assert peer.send(ControllerMethod.QUERY, None).body == error(Code.NOT_LEADER, None, None)


@on_fakes
async def test_a_leader_that_steps_down_answers_the_running_change_and_those_that_wait(rig):
    peer, join = await blocked(rig)
    move = peer.send(ControllerMethod.MOVE, b"move", 0, 2)
    assert join.resting and move.resting
    await rig.solo.lead(False)
    assert (join.body[0], move.body) == (Code.MAYBE, ELSEWHERE)


@on_fakes
async def test_only_requests_with_the_same_id_and_arguments_are_one_change(rig):
    peer, _ = await blocked(rig)
    asked = [[b"a", 0, 2], [b"a", 0, 2], [b"a", 2, 2], [b"", 1, 1], [b"", 1, 1]]
    for args in asked:
        peer.send(ControllerMethod.MOVE, *args)
    for request, text in [(b"r", "at noon"), (b"r", "later"), (b"s", ""), (b"", ""), (b"", "")]:
        peer.send(ControllerMethod.RECOVER, request, [2], [], 0, [], text)
    peer.send(ControllerMethod.MOVE, b"r", 0, 2)
    assert (await peer.status())["waiting"] == [b"a", b"a", b"", b"", b"r", b"s", b"", b"", b"r"]


@on_fakes
async def test_a_full_queue_takes_repeats_but_no_new_change(rig, monkeypatch):
    monkeypatch.setattr("shardkv.ctrler.change_queue.MAX_WAITING_CHANGES", 2)
    peer, _ = await blocked(rig)
    moves = [peer.send(ControllerMethod.MOVE, request, 1, 1) for request in (b"a", b"b", b"c", b"a")]
    assert [move.body and move.body[0] for move in moves] == [None, None, Code.MAYBE, None]
    rig[3].down = False
    await trio.sleep(2)
    assert [moves[number].body for number in (0, 1, 3)] == [[0, 3], [0, 4], [0, 3]]


@on_fakes
async def test_the_oldest_of_too_many_repeats_is_told_to_ask_again(rig):
    peer, join = await blocked(rig)
    repeats = [peer.send(ControllerMethod.JOIN, *join.args) for _ in range(MAX_CALLS_PER_CHANGE)]
    assert (join.body[0], repeats[0].body) == (Code.MAYBE, None)


@pytest.mark.parametrize("gone", [False, True])
@on_fakes
async def test_a_change_that_nobody_waits_for_any_more_is_dropped(rig, gone):
    peer, _ = await blocked(rig)
    move = peer.send(ControllerMethod.MOVE, b"move", 1, 1)
    assert await peer.ask(ControllerMethod.REQUEST, b"move") == [0, "waits", 0, ""]
    move.gone = gone
    await trio.sleep(0 if gone else ABANDONED_AFTER_S)
    assert await peer.ask(ControllerMethod.REQUEST, b"move") == [0, "unknown", 0, ""]
    assert await peer.ask(ControllerMethod.REQUEST, b"join") == [0, "runs", 2, ""]
    assert await peer.ask(ControllerMethod.CANCEL, 2, False) == [0, 2]
    await trio.sleep(3)
    assert (move.body[0], (await rig.config()).num) == (Code.MAYBE, 2)


@on_fakes
async def test_a_waiting_change_counts_as_cancelled_only_when_that_is_stored(rig):
    peer, _ = await blocked(rig)
    move = peer.send(ControllerMethod.MOVE, b"move", 1, 1)
    rig.solo.held = []
    assert await peer.ask(ControllerMethod.CANCEL, b"move", False) is None
    repeat = peer.send(ControllerMethod.MOVE, *move.args)
    assert (await peer.ask(ControllerMethod.CANCEL, b"move", False))[0] == Code.MAYBE
    assert (move.body, (await peer.status())["waiting"]) == (None, [])
    rig.solo.release()
    assert await peer.ask(ControllerMethod.CANCEL, b"move", False) == [0, 0]
    assert move.body == repeat.body == error(Code.REFUSED, "it was cancelled before it began")
    late = peer.send(ControllerMethod.MOVE, *move.args)
    assert await peer.ask(ControllerMethod.CANCEL, b"join", False) == [0, 2]
    await trio.sleep(3)
    assert late.body == move.body


@on_fakes
async def test_a_cancel_of_an_unknown_request_or_number_leaves_the_running_change_alone(rig):
    peer, join = await blocked(rig)
    assert (await peer.ask(ControllerMethod.CANCEL, b"other", False))[0] == Code.REFUSED
    assert (await peer.ask(ControllerMethod.CANCEL, 3, False))[0] == Code.BAD_REQUEST
    assert await peer.ask(ControllerMethod.CANCEL, 1, False) == [0, 1]
    assert (join.body, (await peer.status())["cancelled"]) == (None, False)


@on_fakes
async def test_a_recovery_that_is_stored_but_not_posted_can_be_cancelled(rig):
    peer = await started(rig, 1, 2)
    assert await peer.ask(ControllerMethod.RETIRE, [2], [], [b"r", [2], [], [], True]) == [0]
    assert len((await peer.status())["recoveries"]) == 1
    assert await peer.ask(ControllerMethod.CANCEL, b"r", False) == [0, 0]
    assert (await peer.status())["recoveries"] == []
    assert (await peer.ask(ControllerMethod.QUERY, None))[3] == [[1, ["at-1"]], [2, []]]
    await rig.solo.lead(False)
    assert peer.send(ControllerMethod.STANDING, 2, None).body[:4] == [0, 0, 1, True]


@on_fakes
async def test_a_program_gets_only_so_many_answers_at_a_time_and_an_operator_any_number(rig):
    peer = await started(rig, 1)
    for role in (Role.READ, Role.READ, Role.ADMIN):
        asked = [peer.send(ControllerMethod.STATUS, role=role) for _ in range(MAX_ACTIVE_REQUESTS_PER_TOKEN + 1)]
        await trio.sleep(0.1)
        assert [one.body[0] for one in asked] == [0] * MAX_ACTIVE_REQUESTS_PER_TOKEN + [
            0 if role is Role.ADMIN else Code.LATER
        ]


# --- the leader's own work -------------------------------------------------------------------------------------------


@on_fakes
async def test_an_idle_leader_finishes_a_change_that_another_controller_has_left(rig):
    await started(rig, 1, 2)
    await rig.post((await rig.config()).move(0, 2))
    await trio.sleep(IDLE_POLL_S)
    assert (await rig.owners(), rig[1].shards("deleted")) == ((2, 2, 1, 2), [0])


@on_fakes
async def test_a_change_that_has_failed_is_tried_again_soon_and_its_trouble_is_logged_once(rig):
    peer = await started(rig, 1, 2)
    rig[1].before(Freeze, *[NO] * 8)
    assert (await peer.ask(ControllerMethod.MOVE, b"r", 0, 2))[0] == Code.MAYBE
    await trio.sleep(1)
    assert "REFUSED: no" in (await peer.status())["trouble"]
    await trio.sleep(1)
    assert await peer.ask(ControllerMethod.REQUEST, b"r") == [0, "done", 2, ""]
    assert [event["event"] for event in peer.events] == ["trouble"]


@on_fakes
async def test_a_bug_in_the_leaders_own_work_is_shown_while_it_leads(rig):
    peer = await started(rig, 1, 2, log=lambda text, problem: None)

    async def bug(*args, **options):
        raise IndexError

    peer.service.controller.cleaner.clean = bug
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.failures.failure_log_listeners", [])
        await trio.sleep(IDLE_POLL_S)
    assert "it cannot clean up: the server has a bug (IndexError)" in (await peer.status())["trouble"]
    await rig.solo.lead(False)
    assert peer.service.broken() == ""


@pytest.mark.parametrize("busy", [False, True])
@on_fakes
async def test_a_group_that_has_left_is_told_less_and_less_often_and_at_once_when_it_reports(rig, busy):
    peer = await started(rig, 1, 2)
    rig[2].before(DeleteShard, partial(setattr, rig[2], "down", True))
    assert await peer.ask(ControllerMethod.LEAVE, b"r", [2]) == [0, 2]
    if busy:
        rig[3].down = True
        peer.send(ControllerMethod.JOIN, b"join", [[3, ["at-3"]]])
    await trio.sleep(2 * MAX_CLEANUP_RETRY_S)
    rig[2].asked.clear()
    await trio.sleep(MAX_CLEANUP_RETRY_S + 1)
    assert len(rig[2].got(DeleteShard)) == 2  # one for each shard
    rig[2].down = False
    assert await peer.ask(ControllerMethod.REPORT, 2, peers(2)[2]) == [0]
    assert (rig[2].shards("deleted"), (await peer.status())["left"]) == ([1, 3], {})


@on_fakes
async def test_a_change_that_comes_during_a_cleanup_does_not_wait_for_the_next_one(rig):
    peer = await started(rig, 1, 2, 3)
    rig[3].before(DeleteShard, partial(setattr, rig[3], "down", True))
    await peer.ask(ControllerMethod.LEAVE, b"r", [3])
    await trio.sleep(1.5)
    move = peer.send(ControllerMethod.MOVE, b"s", 0, 2)
    await trio.sleep(0.7)
    assert move.body == [0, 3]
    assert await peer.ask(ControllerMethod.FORGET, 3) == [0]
    assert (await peer.status())["left"] == {}


@on_fakes
async def test_an_upgrade_gives_identities_and_a_silent_group_gets_its_own_later(rig):
    rig.solo.level = features.GROUP_IDENTITIES - 1
    peer = await started(rig, 1, 2)
    assert (await peer.ask(ControllerMethod.OVERVIEW))[4] == []
    rig[2].before(Identify, NO, NO)
    assert (await peer.ask(ControllerMethod.UPGRADE, b"r", HIGHEST_LEVEL))[0] == Code.REFUSED
    assert (rig.solo.level, rig[1].box.level, (await peer.ask(ControllerMethod.OVERVIEW))[4]) == (
        HIGHEST_LEVEL,
        HIGHEST_LEVEL,
        [2],
    )
    await trio.sleep(IDLE_POLL_S)
    assert rig[2].box.read(Method.IDENTITY)[1]
    assert await peer.ask(ControllerMethod.UPGRADE, b"s", HIGHEST_LEVEL) == [0, 1]


@on_fakes
async def test_rebuilt_controllers_know_their_groups_when_they_reply_and_name_their_epoch(rig):
    await rig.cluster(1, 2)
    rig.lose_controllers()
    peer = await started(rig, renewed=True)
    assert "ctrl rebuild" in (await peer.status())["trouble"]
    rig[1].before(Identify, partial(trio.sleep, 0.5))
    rebuild = peer.send(ControllerMethod.REBUILD, b"r", [list(item) for item in peers(1, 2).items()], [])
    await trio.sleep(0.4)
    assert rebuild.body is None
    await trio.sleep(0.2)
    assert (rebuild.body, (await peer.ask(ControllerMethod.OVERVIEW))[4]) == ([0, 101], [])
    await rig.solo.lead(False)
    assert peer.send(ControllerMethod.STATUS).body == [*ELSEWHERE, rig.solo.repairs().epoch]


# --- questions -------------------------------------------------------------------------------------------------------


@on_fakes
async def test_what_peers_ask_regularly_needs_no_majority(rig):
    peer = await started(rig, 1)
    rounds = rig.solo.rounds
    assert peer.send(ControllerMethod.TOKENS).body == [0, []]
    assert peer.send(ControllerMethod.STANDING, 1, None).body == [0, 0, 1, False, None]
    assert await peer.ask(ControllerMethod.MEMBERS, 1, peers(1)[1], [0], 1) == [0]
    assert rig.solo.rounds == rounds


@on_fakes
async def test_a_new_leader_confirms_what_it_tells_until_it_has_finished_the_last_change(rig):
    await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2))
    rig[2].down = True
    peer = await started(rig)
    for call, reply in (
        ([ControllerMethod.TOKENS], [0, []]),
        ([ControllerMethod.STANDING, 1, None], [0, 0, 1, False, None]),
    ):
        rounds = rig.solo.rounds
        assert (await peer.ask(*call), rig.solo.rounds) == (reply, rounds + 1)


@on_fakes
async def test_a_token_can_be_granted_twice_but_its_name_is_given_once(rig):
    peer = await started(rig)
    for verifier, code in ((bytes(32), Code.OK), (bytes(32), Code.OK), (b"x" * 32, Code.REFUSED)):
        assert (await peer.ask(ControllerMethod.GRANT, "web", verifier, int(Role.READ)))[0] == code
    assert await peer.ask(ControllerMethod.TOKENS) == [0, [["web", bytes(32), Role.READ, 7]]]
    assert [(await peer.ask(ControllerMethod.WITHDRAW, "web"))[0] for _ in range(2)] == [Code.OK, Code.REFUSED]


@on_fakes
async def test_a_leader_says_which_peers_have_left_its_group(rig):
    peer = await started(rig, 1)
    await peer.ask(
        ControllerMethod.REPORT, 1, {"server-1-0": "at-1", "server-1-1": "b", "server-1-2": "c", "server-1-3": "d"}
    )
    assert await peer.ask(ControllerMethod.MEMBERS, 1, peers(1)[1], [0, 1], 3) == [0]
    assert list((await peer.ask(ControllerMethod.OVERVIEW))[3][0][1].values()) == ["at-1", "b", "d"]


@on_fakes
async def test_one_report_of_a_group_is_stored_at_a_time(rig):
    peer = await started(rig)
    rig.solo.held = []
    first = peer.send(ControllerMethod.REPORT, 1, {"server-1-0": "a"})
    await trio.sleep(0.1)
    assert await peer.ask(ControllerMethod.REPORT, 1, {"server-1-1": "b"}) == [Code.LATER]
    rig.solo.release()
    await trio.sleep(0.1)
    assert first.body == await peer.ask(ControllerMethod.REPORT, 1, {"server-1-1": "b"}) == [0]


@on_fakes
async def test_controllers_without_a_configuration_show_the_last_peers_that_called_and_what_is_due(rig):
    peer = await started(rig, replica=SimpleNamespace(controllers=lambda: ["c"], hears_all=lambda: True))
    names = [{f"server-1-{number}": f"at-{number}"} for number in range(MAX_SERVERS_PER_GROUP + 1)]
    for name in (None, *names[:-1], names[-2], names[-1]):
        assert len(peer.send(ControllerMethod.STANDING, 1, name).body) == 6
    rig.solo.box.do(Put(RESTORE_IN_PROGRESS_KEY.encode(), pack_restore_in_progress("a backup", [1])))
    last = {name: address for one in names[1:] for name, address in one.items()}
    assert await peer.ask(ControllerMethod.OVERVIEW) == [0, "restore", "a backup", [[1, last]], []]


@pytest.mark.parametrize("in_the_file", ["at-2", "new"])
@pytest.mark.parametrize("lost", [[], [2], [3]])
@on_fakes
async def test_a_rebuild_does_not_take_a_group_that_has_left_for_the_one_that_has_its_number(rig, lost, in_the_file):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    new = rig.new_group(2, "new")
    await controller.join({2: ["new"]})
    rig.lose_controllers()
    peer = await started(rig)
    for address in ("new", "at-2"):
        peer.send(ControllerMethod.STANDING, 2, {"server-2-0": address})
    named = [[1, peers(1)[1]], [2, {"server-2-0": in_the_file}]]
    code, why = await peer.ask(ControllerMethod.REBUILD, b"first", named, lost)
    assert (code, rig.solo.repairs().epoch) == (Code.REFUSED, 0)
    assert "two groups have the number 2: one at at-2 serves none of the shards, and one at new serves 2 of" in why
    rig[2].down = True
    peer.send(ControllerMethod.STANDING, 2, {"server-2-0": "new"})
    peer.send(ControllerMethod.REBUILD, b"second", named, [])
    await trio.sleep(5)
    assert list((await rig.config()).shards_of(2)) == new.shards() == [0, 1]


@on_fakes
async def test_the_overview_has_only_members_once_there_are_any(rig):
    peer = await started(rig)
    rig[1].down = True
    peer.send(ControllerMethod.INIT, b"r", [[1, ["at-1"]]])
    await trio.sleep(2)
    peer.send(ControllerMethod.STANDING, 2, peers(2)[2])
    assert (await peer.ask(ControllerMethod.OVERVIEW))[3] == [[1, peers(1)[1]]]
    rig[1].down = False
    await trio.sleep(5)
    assert await peer.ask(ControllerMethod.LEAVE, b"s", [1]) == [0, 2]
    assert (await peer.ask(ControllerMethod.OVERVIEW))[3] == []


@on_fakes
async def test_a_repair_is_listed_only_when_it_is_posted(rig):
    peer = await started(rig, 1)
    await rig.controller().change_repairs(lambda repairs: repairs.with_repair(Repair(RECOVERY_KIND, 1, 2, (1,), "")))
    assert await peer.ask(ControllerMethod.REPAIRS) == [0, [], []]


@pytest.mark.parametrize(
    ("key", "call"),
    [
        (CURRENT_CONFIG_KEY, [ControllerMethod.QUERY, None]),
        (TOKENS_KEY, [ControllerMethod.TOKENS]),
        (REPAIRS_KEY, [ControllerMethod.STANDING, 1, None]),
    ],
)
@on_fakes
async def test_a_damaged_record_is_refused_and_a_follower_still_names_the_leader(rig, key, call):
    peer = await started(rig, 1)
    rig.solo.box.do(Put(key.encode(), b"\x81\x09"))
    code, why = peer.send(*call).body
    assert code == Code.REFUSED and "format 9" in why
    assert ("damaged" in describe_configuration(rig.solo.view, 4)) == (key != TOKENS_KEY)
    await rig.solo.lead(False)
    assert peer.send(*call).body == ELSEWHERE


@on_fakes
async def test_a_query_has_a_next_configuration_only_while_a_change_runs(rig):
    peer = await started(rig)
    assert await peer.ask(ControllerMethod.REQUEST, b"r") == [0, "unknown", 0, ""]
    await peer.ask(ControllerMethod.INIT, b"r", [[1, ["at-1"]]])
    assert [describe_configuration(rig.solo.view, 4)[key] for key in ("num", "next")] == [1, None]
    assert (await peer.ask(ControllerMethod.QUERY, 0))[3] == []
    await rig.post((await rig.config()).leave([1]))
    assert [describe_configuration(rig.solo.view, 4)[key] for key in ("num", "next")] == [1, 2]


@on_fakes
async def test_the_status_counts_the_shards_that_have_moved_and_lists_those_under_way(rig):
    peer = await started(rig, 1, 2)
    for shard in (0, 2):
        rig[1].fill(shard, 1, 100)
    rig[2].before(Install, None, trio.sleep_forever)
    await peer.ask(ControllerMethod.LEAVE, b"r", [1])
    status = await peer.status()
    assert (status["moved"][0], [row[1] for row in status["copies"]], len(status["steps"])) == (1, ["frozen"], 1)
