"""A running peer finds each kind of write that would not bring it back, without a crash, and says what it has
skipped."""

from dataclasses import replace

import pytest
import trio

from shardkv.raftlog import election, maintenance, node, recovery, rsm, snapshot, storage
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.state import CoreState
from shardkv.raftlog.types import ZERO_LOG_ID, LogId, VotingMode
from shardkv.testing import Simulation, start_cluster
from shardkv.tools.testkit.audit import running
from shardkv.tools.testkit.audit.results import GAP_NO_WRITE_CHECKED, AuditResults, LiveCheck, RestartResult
from shardkv.tools.testkit.sim_cluster.hardware import SimHardware

pytestmark = pytest.mark.medium


async def install_a_snapshot(world):
    world._watch = None  # it would find some of the bugs first
    cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
    cluster.isolate(await cluster.leader(0))
    await cluster.snapshot(0)
    cluster.heal()
    await trio.sleep(1)
    return world._audit


def saving(**fields):
    def write_save(txn, save, journal):
        storage.write_save(txn, save._replace(hard=replace(save.hard, **fields)), journal)

    return node, "write_save", write_save


def promise_at_once(state, to, message, index=0, promise=CoreState.promise):
    return state.send(to, message) if index else promise(state, to, message)


def one_copy(txn, save, journal):
    storage.write_save(txn, save, journal)
    txn.delete("journal", storage.HARD_STATE_COPY_KEY)


def compaction_without_members(txn, base, membership, **more):
    return storage.write_compaction(txn, base, storage.EMPTY_MEMBERSHIP, **more)


def compaction_without_base(txn, base, **_):
    return txn.delete_range("entries", b"", storage.index_key(base.index + 1)) >= 0


def other_rows(txn, table, rows, put=storage.SlotWriteTxn._put_rows, **more):
    put(txn, table, [row for row in rows if b"request/" not in row[0]], **more)


def chunk_without_requests(data, tables, unpack=snapshot.unpack_chunk):
    *head, rows = unpack(data, tables)
    return *head, [row for row in rows if b"request/" not in row[1]]


@pytest.mark.parametrize("kind", ["simulated", "as a real peer"])
@pytest.mark.parametrize(
    ("bug", "words"),
    [
        (saving(vote=None), r"save.done, its vote would be none, not peer \d"),
        (saving(highest=ZERO_LOG_ID), "save.done, a repair would not know that it has once stored entry"),
        (saving(log_end=ZERO_LOG_ID), "save.done, a repair would not know that its log has reached"),
        ((CoreState, "promise", promise_at_once), r"as it acknowledges entry \d+, it would lack that entry"),
        ((node, "write_save", one_copy), "save.done, it would not have two equal copies"),
        ((rsm, "write_last_applied_time", lambda *_: None), "flush.done, its state's time would be 0 ms"),
        ((storage.SlotWriteTxn, "_put_rows", other_rows), "flush.done, state/ would lack the last change of row"),
        (
            (maintenance, "write_compaction", compaction_without_members),
            r"compact.done, its members at entry \d+ would be",
        ),
        ((maintenance, "write_compaction", compaction_without_base), "compact.done, its start would .*repair the disk"),
        (
            (snapshot, "write_slot_switch", lambda *args: storage.write_slot_switch(*args[:-1])),
            "snapshot.flip.done, its state's time",
        ),
        ((snapshot, "unpack_chunk", chunk_without_requests), "snapshot.flip.done, state/ would have, in shard"),
    ],
)
def test_a_wrong_write_is_named_with_its_difference(monkeypatch, kind, bug, words):
    if kind != "simulated":
        monkeypatch.setattr(SimHardware, "_trial_start", None)
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=f"server-... would not recover: after a crash .*{words}"):
        Simulation(1, 60)(install_a_snapshot)


@pytest.mark.pure
@pytest.mark.parametrize("left_out", [{"mode": VotingMode.VOTER}, {"recover_to": LogId(9, 9)}], ids=["mode", "goal"])
def test_a_mistake_in_what_the_core_saves_is_not_what_the_audit_expects(monkeypatch, left_out):
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        await cluster.kill("server-0-0")
        await cluster.replace("server-0-0")

    hard = CoreState.hard
    monkeypatch.setattr(CoreState, "hard", lambda *args: replace(hard(*args), **left_out))
    with pytest.raises(AssertionError, match=r"server-0-0 would not recover: .* its mode would be .*, not recovering"):
        Simulation(1, 60)(body)


def asking(change, on_request_vote=election.on_request_vote):
    """Return a patch by which a voter sees each request as `change(state, request)` returns it."""
    return (
        election,
        "on_request_vote",
        lambda state, by, asked, now: on_request_vote(state, by, change(state, asked), now),
    )


def forgetting(field, value):
    return asking(lambda state, asked: setattr(state, field, value) or asked)


def ignoring_terms_of_pre_votes(core, sender, message, now, rule=RaftCore._apply_term_rule):
    return getattr(message, "pre", False) or rule(core, sender, message, now)


@pytest.mark.pure
@pytest.mark.parametrize(
    ("bug", "words"),
    [
        (asking(lambda state, asked: replace(asked, last=state.log.last)), "grant a pre-vote to a candidate who lacks"),
        (asking(lambda state, asked: replace(asked, last=LogId(state.log.last.term, asked.last.index))), "older term"),
        (forgetting("quiet_until", 0.0), "right after its start"),
        (forgetting("vote", None), "vote twice in one term"),
        ((RaftCore, "_apply_term_rule", ignoring_terms_of_pre_votes), "not learn a later term"),
    ],
)
def test_a_wrong_vote_is_found_although_no_candidate_has_asked_for_it(monkeypatch, bug, words):
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=f"would not recover: after a crash at save.done, it would .*{words}"):
        Simulation(1, 60)(install_a_snapshot)


@pytest.mark.pure
def test_a_follower_that_takes_its_match_into_a_new_term_is_found(monkeypatch):
    def enter_term(state, term, now, enter=CoreState.enter_term):
        match = getattr(state.role, "match", 0)
        enter(state, term, now)
        state.role.match = match

    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        await cluster.kill(await cluster.leader(0))
        await cluster.leader(0)

    monkeypatch.setattr(CoreState, "enter_term", enter_term)
    with pytest.raises(AssertionError, match="has not compared it with that leader's log"):
        Simulation(1, 60)(body)


def test_the_simulation_finds_a_wrong_start_without_a_crash(monkeypatch):
    monkeypatch.setattr(recovery, "write_log_reset_to_snapshot", lambda *_: None)
    with pytest.raises(AssertionError, match=r"after a crash at snapshot\.flip\.done, its start would repair"):
        Simulation(1, 60)(install_a_snapshot)


async def test_an_election_during_an_installation_that_keeps_entries_is_no_alarm(world):
    cluster = await start_cluster(world, ctrl_peers=1, groups=1, shards=1)
    await cluster.snapshot(1)
    leader = await cluster.leader(1)
    await cluster.kill(peer := min(cluster.addresses(1).keys() - {leader}))
    await cluster.damage(peer, part="state")
    await cluster.slow_disk(peer, 0.8)
    await cluster.start(peer)
    group, number = cluster._find(peer)
    core = group.peers[number].node.core.state
    for _ in range(3):
        await cluster.client().put("key", b"value")
        await trio.sleep(0.4)
    while core.installing is None:
        await trio.sleep(0.01)
    await cluster.stop(leader)
    await cluster.start(leader)
    await trio.sleep(4)
    assert core.marks["snapshot installed, suffix kept"] and not cluster._world._audit.take_failure()


def test_right_peers_pass_checks_of_each_kind():
    results = Simulation(1, 60)(install_a_snapshot)
    assert results.checks.keys() == {("checked", "promises"), ("checked", "logs"), ("checked", "states")}


@pytest.mark.parametrize("reason", [running.SKIP_REASON_LONG_LOG, running.SKIP_REASON_DAMAGED])
def test_what_cannot_be_checked_is_counted_as_skipped(reason):
    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        if reason == running.SKIP_REASON_DAMAGED:
            world._disks["server-1-0", "log"].corrupt("meta", b"hard")
            world._disks["server-1-0", "log"].corrupt("meta", b"boot")
        else:
            await cluster.client().put("large", bytes(running.MAX_AUDITED_LOG_BYTES))
        await cluster.settle()
        await cluster.kill("server-1-0")
        await cluster.start("server-1-0")
        await cluster.settle()
        return world._audit

    results = Simulation(1, 60)(body)
    assert results.checks["skipped", reason] > 0
    assert [(one.extent, one.gap) for one in results.restarts] == [("partly", reason)]


def test_a_restart_is_fully_audited_only_after_a_checked_run():
    results = AuditResults()
    for checks in [], [LiveCheck("a", "logs", "why"), LiveCheck("a", "logs")], [], [LiveCheck("a", "logs")]:
        for result in *checks, RestartResult("a", "not", is_update=False), RestartResult("a", "fully"):
            results.add(result)
    assert [one.gap for one in results.restarts] == [GAP_NO_WRITE_CHECKED, "why", "why", ""]
