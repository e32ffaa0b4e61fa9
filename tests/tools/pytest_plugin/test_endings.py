"""What `shardkv_both` checks and reports when a test ends, and that these checks leave the test's objects alone."""

from __future__ import annotations

import gc
import inspect
import re
import signal
import subprocess
import sys
import warnings
from contextlib import nullcontext, suppress
from functools import partial, wraps
from unittest import mock

import pytest
import trio

from shardkv import Client
from shardkv.raftlog.node import StorageStalled
from shardkv.raftlog.storage import read_applied, write_applied
from shardkv.store.memory_engine import MemoryEngine
from shardkv.store.writer import CommitStalled
from shardkv.testing import ClusterError, inject_faults, start_cluster
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.testkit.harness import disk_verdict
from shardkv.tools.testkit.harness.awaits import MissingAwaitDetector
from shardkv.tools.testkit.harness.damage import DamagedRecord, choose_stored_config
from shardkv.tools.testkit.harness.disk_verdict import unexpected_disk_findings
from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.harness.peer_exits import PeerExit
from shardkv.tools.testkit.harness.scenario import judge_peer_exits
from shardkv.tools.testkit.harness.watchdog import find_peer_processes, kill_peers
from tests.garbage import make_all_objects_old, without_collections
from tests.support.inner_pytest import failure_reports, run_test_file
from tests.support.pages import ROOT

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
HEAD = f"import pytest, signal, trio\nONE = {ONE}\n"


@pytest.mark.slow
async def test_methods_can_be_mocked_on_the_instance_and_on_the_class(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        assert all(map(inspect.iscoroutinefunction, (kv.put, cluster.kill, cluster.controller_client().move)))
        for target in kv, Client:
            with mock.patch.object(target, "add", return_value=7):
                assert await kv.add("count") == 7
        assert await kv.add("count") == 1


class Service:
    async def plain(self):
        return lambda: self

    @wraps(plain)
    async def decorated(*args):
        pass


@pytest.mark.medium
@pytest.mark.parametrize("action", ["ignore", "error"])
@pytest.mark.parametrize("method", ["plain", "decorated"])
def test_dropped_and_kept_calls_are_reported_under_any_warning_filter(action, method):
    reported = []
    awaits = MissingAwaitDetector(reported.append)
    call = getattr(awaits.watch(Service()), method)
    with warnings.catch_warnings(action=action), awaits.watching():
        line, dropped, _kept = inspect.currentframe().f_lineno, call(), call()
        del dropped
        call().close()
        with pytest.warns(RuntimeWarning, match="never awaited"):
            Service().plain()
    assert reported == 2 * [f"plain() had no effect: it needs `await` ({__file__}:{line})"]


@pytest.mark.parametrize(
    "age", [partial(gc.collect, 0), partial(gc.collect, 1), make_all_objects_old], ids=["young", "old", "unfrozen"]
)
def test_a_kept_call_is_reported_in_any_generation_of_the_garbage_collector(age):
    reported = []
    awaits = MissingAwaitDetector(reported.append)
    with awaits.watching():
        _kept = awaits.watch(Service()).plain()
        age()
        awaits.watch(Service())
    assert len(reported) == 1


def test_the_search_for_kept_calls_skips_what_is_older_than_the_first_target(monkeypatch):
    monkeypatch.setattr(gc, "get_objects", get_objects := mock.Mock(wraps=gc.get_objects))
    awaits = MissingAwaitDetector(pytest.fail)
    with without_collections(), awaits.watching():
        make_all_objects_old()  # as the start of a world does
        awaits.watch(Service())
    assert get_objects.call_args_list == [mock.call(0), mock.call(1)]


HARMED = """
async def harm(cluster):
    await cluster.kill("server-1-0")
    cluster._wipe("server-1-0")  # behind the back of the fault log

@pytest.mark.parametrize("passes", [True, False])
async def test_unordered(shardkv_both, passes):
    async with shardkv_both(**ONE) as cluster:
        await harm(cluster)
        assert passes

async def test_declared(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        cluster.expect_fault("server-1-0")
        await harm(cluster)

async def test_another_is_declared(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        cluster.expect_fault("server-0-0")
        await harm(cluster)

async def test_ordered(shardkv_both):
    async with shardkv_both(**ONE | {"groups": 2, "shards": 2}) as cluster:
        await cluster.crash_group(1), await cluster.wipe("server-1-0")
        await cluster.crash_group(2), await cluster.damage("server-2-0")
        await cluster.disk_error("server-0-0")
        with trio.move_on_after(5):
            await cluster.snapshot(0)
        await cluster.heal_disk("server-0-0")

@pytest.mark.sim_cluster_sweep("server-1-0", points="save.*", most=1)
async def test_swept(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        await kv.put("key", b"")
        await cluster.settle()
        if len((await cluster.disk("server-1-0")).starts()) > 1:
            await harm(cluster)
"""


@pytest.mark.slow
@pytest.mark.parametrize("half", [pytest.param("real", marks=pytest.mark.process), "sim"])
def test_faults_on_the_disks_fail_unless_the_test_has_ordered_or_declared_them(tmp_path, half):
    said = run_test_file(tmp_path, HEAD + HARMED, "-k", f"[{half}", others=True)
    reports = failure_reports(said)
    failing = {f"test_unordered[{half}-True]", f"test_unordered[{half}-False]", f"test_another_is_declared[{half}]"}
    assert set(reports) == failing | ({"test_swept[sim]"} if half == "sim" else set()), said
    for report in reports.values():
        assert "the disks have a fault (missing): server-1-0" in report and "expect_fault('server-1-0')" in report


OF_PROCESSES = """
from tests.support.machines import Bank

def test_skips(shardkv_cluster):
    with shardkv_cluster(**ONE) as cluster:
        cluster.run(harm, cluster)
        pytest.skip("its disks are not judged then")

def test_wiped(shardkv_cluster):
    with shardkv_cluster(**ONE) as cluster:
        cluster.run(harm, cluster)

@pytest.mark.parametrize("declares", [True, False])
def test_dies(shardkv_cluster, declares):
    with shardkv_cluster(machine=Bank, replicas=1) as group:
        if declares:
            group.expect_fault("server-0-0")
        with pytest.raises(Exception, match="died of a defect"):
            group.run(group.call, b"bob")
"""


@pytest.mark.slow
@pytest.mark.process
def test_the_disks_and_the_exits_of_shardkv_cluster_are_judged_too(tmp_path):
    source = f"import sys; sys.path.append({str(ROOT)!r})\n{HEAD}{HARMED}{OF_PROCESSES}"
    said = run_test_file(tmp_path, source, "-k", "test_wiped or test_dies or test_skips", others=True)
    reports = failure_reports(said)
    assert "2 failed, 1 passed, 1 skipped" in said and " error" not in said.splitlines()[-1], said
    assert "the disks have a fault (missing)" in reports["test_wiped"]
    assert "server-0-0 died of a bug" in reports["test_dies[False]"]


@pytest.mark.parametrize(
    ("why", "call", "fails", "remarks"),
    [
        ("log/ is damaged", "", True, False),
        ("log/ is damaged", "damage", True, False),
        ("log/ is damaged", "disk_error", True, False),
        ("its checksum is 1, but its contents give 2", "damage", False, False),
        ("its checksum is 3, but its contents give 4", "damage", True, False),
        ("its checksum is 1, but its contents give 2", "disk_error", True, False),
        ("log/ is damaged", "expect_fault", False, False),
        ("log/ is damaged", "slow_disk", True, False),
        (StorageStalled.WORDS, "slow_disk", False, False),
        (StorageStalled.WORDS, "", False, True),
        (CommitStalled.WORDS, "slow_disk", False, False),
        (CommitStalled.WORDS, "", False, True),
    ],
)
def test_an_exit_with_an_error_fails_unless_a_call_or_a_slow_machine_explains_it(why, call, fails, remarks):
    faults = FaultLog()
    faults.add(call, "", "server-1-0")
    if call == "damage":
        faults.damaged.append(DamagedRecord("server-1-0", "log", "its checksum is 1, but its contents give 2"))
    judge_peer_exits(faults, [PeerExit(0, "server-1-0", why, is_error=True)])
    assert (bool(faults.missed), bool(faults.remarks)) == (fails, remarks)


@pytest.mark.slow
@pytest.mark.process
async def test_a_fatal_signal_fails_the_test_unless_it_is_expected(shardkv_cluster):
    with pytest.raises(AssertionError, match=r"(?s)server-1-0 died of a bug.*Segmentation fault") as failure:
        async with shardkv_cluster(**ONE) as cluster:
            cluster.expect_fault("server-0-0")
            for peer in cluster.addresses():
                cluster._local.process(peer).signal(signal.SIGSEGV)
                await cluster._local.process(peer).wait_ended(60)
    assert "server-0-0" not in str(failure.value)


@pytest.mark.slow
async def test_the_exits_that_damage_causes_fail_no_test(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        for gid, peer in enumerate(cluster.addresses()):
            await cluster.snapshot(gid)
            await cluster.kill(peer)
            await cluster.damage(peer, part="state")
            for _ in range(2):
                with suppress(ClusterError):  # a controller's configuration is read only after the start
                    await cluster.start(peer)
                with trio.fail_after(60):
                    while cluster._state(peer) != "down":
                        await trio.sleep(0.05)
    assert not cluster._faults.remarks


def test_a_simple_simulated_peer_that_dies_of_a_bug_fails_its_test(shardkv_sim):
    async def body(world):
        (await start_cluster(world, **ONE)).group(1)._die(0, AssertionError("in a commit"))

    with pytest.raises(AssertionError, match="server-1-0 died of a bug"):
        shardkv_sim(body)


@pytest.mark.medium
@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("fixture", ["shardkv_sim", "world"])
def test_diverged_states_fail_a_test_with_the_other_simulations_too(request, fixture, is_declared):
    async def body(world):
        cluster = await start_cluster(world, **ONE | {"replicas": 2})
        await cluster.settle()
        await cluster.crash_group(1)
        if is_declared:
            cluster.expect_fault("server-1-0")
        with MemoryEngine(cluster._world._disks["server-1-0", "state"]).write() as txn:
            write_applied(txn, *read_applied(txn)[:2], b"another hash")

    run = request.getfixturevalue(fixture)
    with nullcontext() if is_declared else pytest.raises(AssertionError, match="server-1-0 and server-1-1 have differ"):
        run(body) if fixture == "shardkv_sim" else run.run(body, run)


@pytest.mark.medium
def test_random_faults_of_a_cluster_that_cannot_strike_fail_the_test(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE)
        with pytest.raises(ValueError, match="disk-lost needs a group of 3"):
            await inject_faults(cluster, 10, kinds=["crash", "disk-lost"])
        with pytest.raises(ValueError, match="`kinds` is empty"):
            await inject_faults(cluster, 10, kinds=[])
        with trio.move_on_after(0):
            await inject_faults(cluster, 10)

    with pytest.raises(AssertionError, match="No fault was tested"):
        shardkv_sim(body)


@pytest.mark.medium
@pytest.mark.parametrize("is_idle", [True, False])
def test_random_faults_of_only_the_disks_need_writes(shardkv_sim, is_idle):
    async def body(world):
        cluster = await start_cluster(world, **ONE | {"replicas": 3})
        await cluster.settle()  # or a fault could meet the flush of the start's entries
        async with trio.open_nursery() as nursery:
            if not is_idle:
                nursery.start_soon(cluster.client().put, "key", b"")
            await inject_faults(cluster, 10, kinds=["disk-error"])

    with pytest.raises(AssertionError, match="nothing was written") if is_idle else nullcontext():
        shardkv_sim(body)


@pytest.mark.medium
def test_a_stored_call_of_a_cluster_that_is_never_awaited_fails_with_any_fixture(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE)
        _kills = [cluster.kill(peer) for peer in cluster.addresses()]

    with pytest.raises(AssertionError, match=r"kill\(\) had no effect: it needs `await`"):
        shardkv_sim(body)


@pytest.mark.medium
def test_random_faults_do_not_end_the_tests_own_cut(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE | {"replicas": 3})
        cluster.isolate("server-1-0")
        own = set(world.net._blocked)
        await inject_faults(cluster.group(1), 2, kinds=["partition", "snapshot"], every_s=0.05, lasts_s=0.05)
        assert world.net._blocked == own

    shardkv_sim(body)


def test_disks_that_cannot_be_judged_are_a_finding():
    def no_space():
        warnings.warn("nearly full", stacklevel=1)
        raise OSError("full")

    assert unexpected_disk_findings(no_space, FaultLog()) == ["the disks could not be judged: OSError('full')"]


@pytest.mark.parametrize(
    ("severity", "kind", "place", "said"),
    [
        ("fault", "foreign", "all together", "the disks have a fault (foreign)"),
        ("fault", "unfinished", "all together", ""),
        ("unchecked", "unreadable", "logs/server-2-0.log", "the disks could not be judged (unreadable)"),
        ("unchecked", "unreadable", "logs/server-1-0.log", ""),
        ("unchecked", "not-compared", "group 2", ""),
    ],
)
def test_a_finding_without_suspects_is_judged_by_its_kind_and_place(monkeypatch, severity, kind, place, said):
    faults = FaultLog()
    faults.add("expect_fault", "", "server-1-0")
    monkeypatch.setattr(disk_verdict, "judge", lambda _: mock.Mock(findings=[Finding(severity, kind, place, "")]))
    assert "".join(unexpected_disk_findings(nullcontext, faults)).partition(":")[0] == said


@pytest.mark.slow
@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_damage_excuses_only_its_own_record_on_the_final_disks(shardkv_sim, is_repaired):
    def findings(cluster):
        return unexpected_disk_findings(partial(cluster._copies.temporary, cluster._raft_groups()), cluster._faults)

    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        await cluster.settle()
        await cluster.kill(peer := "server-0-0")
        await cluster.damage(peer)
        if is_repaired:
            await cluster.start(peer)
            await cluster.settle()
            await cluster.kill(peer)
        assert not findings(cluster)
        cluster._flip_bit(peer, "state", choose_stored_config)
        return findings(cluster)

    assert "(damaged): server-0-0: state/rows" in shardkv_sim(body)[0]


@pytest.mark.parametrize(("part", "is_excused"), [("log", False), ("state", True)])
def test_only_a_damaged_state_excuses_a_group_without_one(part, is_excused):
    faults = FaultLog()
    faults.add("damage", "", "server-1-0")
    faults.damaged.append(DamagedRecord("server-1-0", part, "words"))
    assert disk_verdict.was_injected(Finding("fault", "no-state", "group 1", "", ("server-1-0",)), faults) == is_excused


OTHER_FIXTURES = """
from shardkv.testing import start_cluster

async def interrupt_a_workload(cluster):
    with pytest.raises(KeyError):
        async with cluster.workload(): raise KeyError

async def test_world(world):
    await interrupt_a_workload(await start_cluster(world, **ONE))

def test_sim(shardkv_sim): shardkv_sim(test_world)

async def test_real(shardkv_cluster):
    async with shardkv_cluster(**ONE) as cluster: await interrupt_a_workload(cluster)
"""


@pytest.mark.slow
@pytest.mark.process
def test_the_other_fixtures_show_their_remarks_too(tmp_path):
    said = run_test_file(tmp_path, HEAD + OTHER_FIXTURES, "-o", "trio_mode=true", others=True)
    assert re.findall(r"::test_(\w+): KeyError ended the workload", said) == ["real", "sim", "world"], said


NEVER_RUN = """
def test_forgotten(shardkv_sim):
    async def body(world): ...

def test_returned(shardkv_sim):
    async def body(world): return trio.sleep(1)
    shardkv_sim(body)

def test_not_entered(shardkv_cluster): shardkv_cluster(**ONE)

@pytest.fixture
def shared(shardkv_sim, shardkv_cluster): return shardkv_cluster(**ONE)

def test_shared(shared): ...

def test_other_branch(shardkv_sim, shardkv_cluster, body=None):
    if body: shardkv_sim(body)

def test_closure(shardkv_sim): lambda: shardkv_sim

def test_refused(shardkv_cluster):
    with pytest.raises(Exception, match="virtual time"):
        trio.run(shardkv_cluster(**ONE).__aenter__, clock=trio.testing.MockClock())

def test_skipped(shardkv_sim, shardkv_cluster):
    shardkv_cluster(**ONE)
    pytest.skip()
"""


@pytest.mark.slow
def test_a_simulation_or_a_cluster_that_the_test_forgets_to_run_fails_it(tmp_path):
    said = run_test_file(tmp_path, f"import trio.testing\n{HEAD}{NEVER_RUN}", "-rfE", others=True)
    failing = re.findall(r"^(?:FAILED|ERROR) \S+::test_(\w+)", said, re.MULTILINE)
    assert sorted(failing) == ["forgotten", "not_entered", "returned"], said
    assert all(text in said for text in ("No simulation was run", "returns it without `await`", "it needs `with`"))


TIMEOUT = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        signal.signal(signal.SIGALRM, lambda *_: pytest.fail("Timeout"))  # as pytest-timeout does
        cluster.pause("server-1-0")
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        await trio.sleep(60)
"""


@pytest.fixture
def folder(tmp_path):
    """Name the cluster's directory under `--basetemp=temp`, and end what a failing test leaves there."""
    yield (folder := tmp_path / "temp/real-cluster-0")
    kill_peers(find_peer_processes(folder))


@pytest.mark.slow
@pytest.mark.process
def test_a_timeout_ends_the_peers_and_its_report_shows_them(tmp_path, folder):
    said = run_test_file(tmp_path, HEAD + TIMEOUT, "-k", "[real", "-Wdefault", "--basetemp=temp", others=True)
    assert "did not start" not in said and re.search(r"server-1-0: .*, term \d", said), said
    assert [peer.is_running() for peer in find_peer_processes(folder)] == [False, False]


KILLED = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        cluster.pause("server-1-0")
        signal.raise_signal(signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.process
def test_running_and_paused_peers_end_when_pytest_is_killed(tmp_path, folder):
    said = run_test_file(tmp_path, HEAD + KILLED, "-k", "[real", "--basetemp=temp", others=True)
    assert "passed" not in said and "failed" not in said, said
    assert [trio.run(peer.wait_ended, 30) for peer in find_peer_processes(folder)] == [True, True]


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("start", ["c.__enter__()", "c.run(c.up, c.layout); os._exit(0)"])  # as multiprocessing ends
def test_a_script_can_leave_its_cluster_running(folder, start):
    script = f"import os, sys, pathlib, shardkv.testing as t; c = t.ProcessCluster(pathlib.Path(sys.argv[1]), **{ONE})"
    subprocess.run([sys.executable, "-c", f"{script}; {start}", folder], check=True)
    assert [trio.run(peer.wait_ended, 0.5) for peer in find_peer_processes(folder)] == [False, False]
