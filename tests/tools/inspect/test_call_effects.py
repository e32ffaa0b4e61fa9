"""What the page of a failed test says about each call, against what the running cluster says afterwards."""

import random
import shutil
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.common.client_calls import NO_EFFECT, NO_ENTRY, NOT_KNOWN, TOOK_EFFECT, Change, request_digest
from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.group_history import group_histories
from shardkv.tools.inspect.cluster.peer_traces import readable_traces
from shardkv.tools.inspect.report import call_effects
from tests.support.campaigns import CAMPAIGN
from tests.support.recorded_calls import play_recorded

pytestmark = [pytest.mark.usefixtures("reads_in_process"), pytest.mark.virtual, pytest.mark.slow]

SMALL = Layout(ctrl_peers=1, groups=1, replicas=3, shards=2)


def play(test, folder, layout=SMALL, seed=1):
    recorded, disks, result = play_recorded(test, folder, layout, seed)
    return recorded.calls, disks, result


def join(calls, folder):
    scope = discover_peers([folder])
    groups = group_histories(list(readable_traces(scope.places)))
    return call_effects.join_calls_with_logs(calls, groups, AvailableDisks(scope), str)


def verdicts(calls, folder):
    effects = join(calls, folder)
    assert not effects.problem
    return [
        (call.text, *((one.verdict, one.why or one.changes) for one in its))
        for call, its in zip(calls, effects.of_calls, strict=True)
    ]


def forget_the_past(folder):
    for past in folder.glob("*/past"):
        shutil.rmtree(past)


def test_each_kind_of_write_has_its_old_and_new_value(tmp_path):
    async def test(cluster):
        async with cluster.client() as kv:
            await kv.put("a", b"1", ttl=1)
            await kv.expire("a", 2)
            await kv.add("a", 2)
            await trio.sleep(2.01)
            await kv.put("a", b"\xff\x00")
            with pytest.raises(shardkv.VersionMismatch):
                await kv.put("a", b"late", 99)
            await kv.txn(txn.get("a"))
            await kv.get("a")
            await kv.delete("a")
            await kv.put_many({"b": b"none", b"b": b"none"}, ttl=9)
            await kv.put("b", b"")

    calls, folder, _ = play(test, tmp_path)
    *done, mismatch, only_read, read, deleted, twice, lasting = verdicts(calls, folder)
    assert done == [
        ("put(a, 1, ttl=1)", (TOOK_EFFECT, [Change("a", "none", "1")])),
        ("expire(a, 2)", (TOOK_EFFECT, [Change("a", "1", "1 (new ttl)")])),
        ("add(a, 2)", (TOOK_EFFECT, [Change("a", "1", "3")])),
        ("put(a, 0xff00)", (TOOK_EFFECT, [Change("a", "none", "0xff00")])),
    ]
    assert mismatch[1][0] == NO_EFFECT and mismatch[1][1].startswith("refused: ")
    assert (only_read[1], read) == ((NO_EFFECT, "no change"), ("get(a)",))
    assert deleted == ("delete(a)", (TOOK_EFFECT, [Change("a", "0xff00", "none")]))
    assert twice[1] == (TOOK_EFFECT, [Change("b", "none", "'none'")])
    assert lasting[1] == (TOOK_EFFECT, [Change("b", "'none'", "'' (ttl removed)")])


def test_a_call_of_many_keys_has_all_its_writes(tmp_path, monkeypatch):
    async def test(cluster):
        async with cluster.client() as kv:
            await kv.put_many({f"k{n}": b"%d" % n for n in range(1000)})

    calls, folder, _ = play(test, tmp_path)
    (effects,) = join(calls, folder).of_calls
    assert len(effects) > 1 and {one.verdict for one in effects} == {TOOK_EFFECT}
    changes = [change for one in effects for change in one.changes]
    assert len(changes) == 1000 and set(changes) == {Change(f"k{n}", "none", str(n)) for n in range(1000)}

    monkeypatch.setattr(call_effects, "MAX_JOINED_CHANGES", 999)
    assert join(calls, folder).problem == "the calls have changed more than 999 keys"
    monkeypatch.undo()
    with monkeypatch.context() as patch:
        patch.setattr(call_effects, "show_key", lambda *_: patch.setattr(time, "process_time", lambda: 1e9))
        assert join(calls, folder).problem.endswith("the calls have changed too many values")
    monkeypatch.setattr(call_effects, "JOIN_CPU_LIMIT_S", -1)
    assert (join(calls, folder).of_calls, join(calls, folder).problem) == ([], "the replay takes too long")


def test_an_entry_of_a_cut_off_leader_is_not_known_until_it_has_lost(tmp_path):
    async def test(cluster, heals):
        leader = await cluster.leader(1)
        async with cluster.client(peer=leader, deadline_s=0.3) as kv:
            await kv.put("a", b"1")
            others = [peer for peer in cluster.addresses(1) if peer != leader]
            for peer in others:
                await cluster.kill(peer)
            with pytest.raises(shardkv.Maybe):
                await kv.put("a", b"2")
            if heals:
                await cluster.kill(leader)
                for peer in others:
                    await cluster.start(peer)
                await cluster.leader(1)
                await trio.sleep(1)

    for heals, verdict, why in [(False, NOT_KNOWN, "is not committed so far"), (True, NO_EFFECT, "never committed")]:
        calls, folder, _ = play(lambda cluster: test(cluster, heals), tmp_path)  # noqa: B023
        _, (said, reason) = verdicts(calls, folder)[1]
        assert said == verdict and reason.endswith(why)


def test_no_entry_needs_logs_that_are_whole_since_the_call(tmp_path):
    async def lose_a_write(cluster, kv):
        await cluster.crash_group(1)
        with pytest.raises(shardkv.KvError):
            await kv.put("a", b"lost", deadline_s=0.2)
        for peer in cluster.addresses(1):
            await cluster.start(peer)
        await kv.put("a", b"kept")

    async def test(cluster):
        async with cluster.client() as kv:
            await kv.put("a", b"first")
            await lose_a_write(cluster, kv)
            await cluster.snapshot(1)
            await kv.put("a", b"later")
            await lose_a_write(cluster, kv)
        async with cluster.client(sessions=False) as kv:
            await kv.put("a", b"unnamed")

    calls, folder, _ = play(test, tmp_path)

    def said():
        return [its[0] for _, its in verdicts(calls, folder)]

    assert said() == [TOOK_EFFECT, NO_ENTRY, TOOK_EFFECT, TOOK_EFFECT, NO_ENTRY, TOOK_EFFECT, NOT_KNOWN]
    assert "sessions=False" in verdicts(calls, folder)[-1][1][1]
    forget_the_past(folder)
    calls[0] = replace(calls[0], begin_ms=calls[-1].end_ms)  # as if the test had set its clock back afterwards
    assert said() == [NOT_KNOWN, NOT_KNOWN, NOT_KNOWN, TOOK_EFFECT, NO_ENTRY, TOOK_EFFECT, NOT_KNOWN]
    # A write without an answer, as `put_many` can return one, may have reached the log after later calls.
    unanswered = replace(calls[3], writes=[replace(calls[3].writes[0], is_answered=False)])
    assert verdicts([*calls[:3], unanswered, *calls[4:]], folder)[4][1][0] == NOT_KNOWN
    for peer in ("server-1-0", "server-1-1"):
        shutil.rmtree(folder / peer)
    assert NO_ENTRY not in said()


def test_a_change_of_the_configuration_is_found_by_its_request_id(tmp_path):
    async def test(cluster):
        control = cluster.controller_client()
        owner = (await control.query()).shards[0]
        await control.move(0, 3 - owner)
        with pytest.raises(shardkv.Refused):
            await control.leave([7])
        for _ in range(2):
            await control.move(0, owner, request=b"twice")
        await cluster.crash_group(3 - owner)
        with pytest.raises(shardkv.Maybe):
            await control.move(0, 3 - owner, request=b"cancelled" * 3, deadline_s=0.5)
        await control.cancel(b"cancelled" * 3, accept_loss=True)
        while (await control.routing()).next is not None:
            await trio.sleep(0.5)
        with pytest.raises(shardkv.Maybe):
            await control.move(0, 3 - owner, deadline_s=0.5)
        return owner

    calls, folder, owner = play(test, tmp_path, Layout(ctrl_peers=1, groups=2, replicas=1, shards=2))
    read, moved, refused, first, second, cancelled, *_, running = (its for _, *its in verdicts(calls, folder))
    changes = [Change("configuration", "1", "2"), Change("shard 0", f"group {owner}", f"group {3 - owner}")]
    assert (read, moved) == ([], [(TOOK_EFFECT, changes)])
    assert refused[0][0] == NO_EFFECT and "7" in refused[0][1]
    assert first == second == [(NOT_KNOWN, "several calls sent this request, which made one configuration, 3")]
    assert cancelled == [(NO_EFFECT, "cancelled, so configuration 4 is like 3")]
    assert all(len(write.request) < 48 for call in calls for write in call.writes)  # or it would be hidden as a token
    assert running[0][0] in (NOT_KNOWN, NO_ENTRY)


async def add_powers_of_two(cluster, name, rng):
    """Each call adds another bit to one of the keys, so a key's last value says which calls took effect."""
    async with cluster.client(deadline_s=rng.choice([0.004, 0.05, 0.4])) as kv:
        for number in range(120):
            key, bit = f"{name}-{number % 4}", 1 << number // 4
            with suppress(shardkv.KvError):
                if rng.random() < 0.2:
                    await kv.txn(txn.add(key, bit), when=[txn.Check(key.encode(), rng.randrange(8))])
                else:
                    await kv.add(key, bit)
            await trio.sleep(rng.uniform(0, 0.1))


async def move_shards(cluster, rng):
    control = cluster.controller_client()
    for number in range(8):
        with suppress(shardkv.KvError):
            await control.move(rng.randrange(4), rng.choice([1, 2]), request=b"r%d" % number, deadline_s=rng.random())
        await trio.sleep(rng.random())


async def disturb(cluster, rng):
    for _ in range(6):
        peers = list(cluster.addresses(gid := rng.randrange(3)))
        await cluster.snapshot(gid)
        leader = await cluster.leader(gid)
        down = rng.choice([[], [leader], [peer for peer in peers if peer != leader], peers])
        if not down:
            cluster.isolate(leader)
        for peer in down:
            await rng.choice([cluster.kill, cluster.power_cut])(peer)
        await trio.sleep(rng.uniform(0.1, 1.2))
        for peer in down:
            await cluster.start(peer)
        cluster.heal()


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=CAMPAIGN) for seed in range(2, 41))])
def test_no_statement_about_a_call_is_false(tmp_path, seed):
    async def test(cluster):
        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(add_powers_of_two, cluster, name, random.Random(f"{seed}{name}"))
            nursery.start_soon(move_shards, cluster, random.Random(seed))
            nursery.start_soon(disturb, cluster, random.Random(-seed))
        await cluster.settle()
        async with shardkv.connect(list(cluster.controllers)) as kv:
            values = {row.key.decode(): int(row.value) async for row in kv.scan()}
        return values, await cluster.controller_client().history()

    calls, folder, (values, history) = play(test, tmp_path, Layout(ctrl_peers=3, groups=2, replicas=3, shards=4), seed)
    made = {request_digest(new.request): (old.config, new.config) for old, new in pairwise(history)}
    for has_past in (True, False):
        said, made_by = Counter(), Counter()
        for call, effects in zip(calls, join(calls, folder).of_calls, strict=True):
            if call.text.startswith("move"):
                old, new = made.get(call.writes[0].request, (None, None))
                took_effect = new is not None and (old.shards != new.shards or "cancelled" not in effects[0].why)
                assert effects[0].verdict != TOOK_EFFECT or effects[0].changes[0].new.split()[0] == str(new.num)
            elif not call.is_read:
                key = call.keys[0]
                bit, value = 1 << made_by[key], values.get(key, 0)
                made_by[key] += 1
                took_effect = bool(value & bit)
                for change in (change for effect in effects for change in effect.changes):
                    old = 0 if change.old == "none" else int(change.old)
                    assert (change.key, int(change.new), old & ~value) == (key, old + bit, 0)
                    assert call.error or call.text.startswith("txn") or call.answer == change.new
                assert len(effects) == 1 or not took_effect
            for effect in effects:
                said[call.error, effect.verdict] += 1
                assert effect.verdict == NOT_KNOWN or (effect.verdict == TOOK_EFFECT) == took_effect, (call, effect)
        unknown = sum(count for (_, verdict), count in said.items() if verdict == NOT_KNOWN)
        assert said["Maybe", TOOK_EFFECT] and not unknown if has_past else unknown
        forget_the_past(folder)
