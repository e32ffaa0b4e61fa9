"""A churn of the controllers finds planted bugs of their recovery, and leaves a test's own data and calls alone."""

from contextlib import nullcontext
from dataclasses import replace
from random import Random

import pytest
import trio

from shardkv.ctrler.cleanup import Cleaner
from shardkv.ctrler.config_store import CleanupTask
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.leader_loop import LeaderLoop
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.records import Records
from shardkv.ctrler.service import ControllerService
from shardkv.raftlog.net.access import TOKEN_BYTES, Role, Token
from shardkv.testing import start_cluster
from shardkv.tools.testkit.harness import churn, churn_failovers
from shardkv.tools.testkit.harness.churn_situations import (
    Asking,
    Away,
    Cancel,
    Fault,
    Point,
    Situation,
    draw_situations,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual]

HELD_MOVE = Situation(ControllerMethod.MOVE, None, Away.TARGET, Fault.PAUSED, Asking.AGAIN, Cancel.EARLY, None)
FROZEN_MOVE = replace(HELD_MOVE, point=Point("move.freeze.done"), cancel=Cancel.NEVER, asking=Asking.NOTHING)
LEAVE = replace(FROZEN_MOVE, method=ControllerMethod.LEAVE, asking=Asking.AGAIN)


def play_only(monkeypatch, *situations):
    def episodes(run):
        return [churn.Episode(str(one), lambda _, one=one: run._failovers.play(one, None)) for one in situations]

    monkeypatch.setattr(churn._Churn, "_episodes", episodes)
    monkeypatch.setattr(churn, "EPISODE_TIMEOUT_S", 10.0)  # a stuck churn keeps its clients busy until the limit


def remembered_tokens(service, view, read=ControllerService._tokens_reply):
    return vars(service).setdefault("remembered", read(service, view))


def unstored_refusal(records, request):
    return nullcontext()


async def ignored_cancel(controller, attempt, old, change):
    return await attempt.move_shards()


async def early_deletes(controller, attempt, old, change, move_shards=Controller._move_shards):
    owners = enumerate(zip(old.shards, change.config.shards, strict=True))
    tasks = {CleanupTask(was, shard, change.config.num) for shard, (was, new) in owners if was not in (0, new)}
    await controller.cleaner.add_tasks(tasks)
    return await move_shards(controller, attempt, old, change)


async def cancel_by_the_queue(service, wanted, accept_loss, cancel=ControllerService._cancel):
    if service._queue.find_waiting(wanted):
        return await service._cancel_request(wanted)
    return await cancel(service, wanted, accept_loss)


async def lost_tasks(cleaner, tasks):
    pass


@pytest.mark.parametrize(
    ("bug", "situations", "words"),
    [
        ((ControllerService, "_tokens_reply", remembered_tokens), [HELD_MOVE], r"a token .*\n.*server-0-\d said"),
        ((Records, "recording_refusal", unstored_refusal), [HELD_MOVE], "keeps its outcome"),
        (
            (ControllerService, "_cancel", cancel_by_the_queue),
            [replace(FROZEN_MOVE, asking=Asking.FOR_OTHERS, cancel=Cancel.EARLY)],
            "at most once.* the number of the move",
        ),
        ((Controller, "_move_shards", ignored_cancel), [HELD_MOVE], "moves no shard whose move had not begun"),
        ((Controller, "_move_shards", early_deletes), [FROZEN_MOVE], "did not end without another request"),
        (
            (Cleaner, "add_tasks", lost_tasks),
            [replace(FROZEN_MOVE, point=Point("move.copy.done"), cancel=Cancel.EARLY)],
            "the shard is staging at group",
        ),
    ],
    ids=["tokens", "refusal", "queue", "cancel", "deletes", "copy"],
)
def test_it_finds_a_planted_bug(shardkv_sim, monkeypatch, bug, situations, words):
    async def body(world):
        await (await start_cluster(world, replicas=1, shards=2)).churn(0)

    play_only(monkeypatch, *situations)
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=words):
        shardkv_sim(body)


def test_it_finds_a_restarted_leader_that_answers_before_it_has_applied_its_log(shardkv_sim, monkeypatch):
    async def run_as_if_current(loop, run=LeaderLoop.run):
        loop.state_is_current = True
        await run(loop)

    async def body(world):
        await (await start_cluster(world, replicas=1, shards=2)).churn(0)

    episodes = churn._Churn._episodes
    monkeypatch.setattr(churn._Churn, "_episodes", lambda run: episodes(run)[-1:])
    monkeypatch.setattr(LeaderLoop, "run", run_as_if_current)
    with pytest.raises(AssertionError, match="broken a promise"):
        shardkv_sim(body)


def test_a_stuck_change_says_what_it_waits_for():
    status = {"current": 4, "next": 5, "steps": [[1, "copy", 2, 9.0]], "trouble": "no space", "left": {"1": 2}}
    words = churn_failovers.describe_unfinished_work
    assert words(status).endswith('another request: shard 1 waits at the step "copy" for group 2; no space')
    assert words(status | {"current": 5}).startswith("the cleanup after change 5 did not end: group 1 has not")


def test_the_tests_own_moves_tokens_keys_and_groups_survive_it(shardkv_sim, monkeypatch):
    async def work(control, names):
        while True:
            assert list((await control.query()).groups) == [1, 2]
            await control.move(0, 1 + len(names) % 2)
            await control.move(0, 2 - len(names) % 2)
            with trio.CancelScope(shield=True):
                await control.grant(name := f"own-{len(names)}", Token(bytes([len(names)]) * TOKEN_BYTES), Role.READ)
                names.append(name)

    async def body(world):
        cluster = await start_cluster(world, replicas=1, shards=2)
        control = cluster.controller_client()
        await (kv := cluster.client()).put("own", b"value")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work, control, names := [])
            await cluster.churn(0)
            nursery.cancel_scope.cancel()
        assert any(len(past.config.groups) == 1 for past in await control.history()), "no group has left"
        assert names and sorted(grant.name for grant in await control.tokens()) == sorted(names)
        assert list((await control.query()).groups) == [1, 2]
        assert (await kv.get("own")).value == b"value"

    play_only(monkeypatch, LEAVE, HELD_MOVE, FROZEN_MOVE, replace(LEAVE, method=ControllerMethod.JOIN))
    shardkv_sim(body)


def test_it_leaves_a_shard_alone_that_is_too_large_for_its_allowance(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, replicas=1, shards=2)
        control = cluster.controller_client()
        await cluster.client().put("large", bytes(20_000))
        before = await control.query()
        await cluster.churn(0)
        large = before.shard_of("large")
        history = await control.history()
        assert {past.config.shards[large] for past in history} == {before.shards[large]}
        assert {past.config.shards[1 - large] for past in history} == {1, 2}

    play_only(monkeypatch, LEAVE, FROZEN_MOVE)
    monkeypatch.setattr(churn_failovers, "MIN_SHARD_COST_BYTES", 10_001)
    monkeypatch.setattr(churn_failovers, "ALLOWANCE_BYTES", 10_000)
    shardkv_sim(body)


def test_each_seed_draws_every_fault_and_kind_of_change_and_others_than_the_next_seed():
    drawn = [draw_situations(Random(seed), is_short=False) for seed in range(20)]
    for situations in drawn:
        assert {one.fault for one in situations} == set(Fault)
        assert {one.asking for one in situations} == set(Asking)
        assert {one.away for one in situations} == set(Away)
        assert len({one.method for one in situations}) == 3
    assert len({frozenset(situations) for situations in drawn}) == len(drawn)


def test_it_names_the_calls_that_have_met_no_failover(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, replicas=1, shards=2)
        await cluster.churn(0)
        # Its operators only read after the first request, and have no token to withdraw yet.
        assert cluster._faults.remarks[-1].endswith(
            "never in flight during a failover: join, leave, move, report, cancel, withdraw"
        )

    play_only(monkeypatch, FROZEN_MOVE)
    shardkv_sim(body)


def test_it_finds_a_new_leader_that_cleans_up_only_after_changes_that_it_remembers(shardkv_sim, monkeypatch):
    async def tasks_if_remembered(cleaner, num, tasks=Cleaner._tasks_for_change):
        return await tasks(cleaner, num) if cleaner.configs else set()

    async def body(world):
        await (await start_cluster(world, replicas=1, shards=2)).churn(0)

    monkeypatch.setattr(Cleaner, "_tasks_for_change", tasks_if_remembered)
    with pytest.raises(AssertionError, match="the shard is frozen at group") as found:
        shardkv_sim(body)
    assert "in episode 1 of" in found.value.__notes__[0]
