"""A sweep's kills and pauses at file calls, and the power cuts after them."""

import asyncio
import re
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest
import trio

from shardkv.tools.testkit.world.sweeps import sweep as sweeps
from shardkv.tools.testkit.world.sweeps.file_points import KILL_DURING_RUN_REMARK, KILL_NOT_IN_KINDS_REMARK
from shardkv.tools.testkit.world.sweeps.sweep_run import (
    FILE_CALL_POINT_SERIES,
    UNTRIED_CUTS_AFTER_KILL_REMARK,
    SweepRun,
)
from shardkv.tools.testkit.world.sweeps.thread_points import ABANDONABLE_THREAD_REMARK, SYNC_IN_SAME_THREAD_REMARK
from tests.support.inner_pytest import run_once, run_pytest, run_sweep, run_test_file
from tests.support.pages import ROOT
from tests.tools.testkit.world import record_servers
from tests.tools.testkit.world.record_servers import BUGS, EARLY_RETRY, TRUSTS_ITS_FILES, keeps_records, send, sync

pytestmark = pytest.mark.medium


def last_kinds_in(page):
    kinds = re.findall(r'sim_sweep\("\w+", kinds=\[(.*)\]', (ROOT / "docs" / page).read_text())[-1]
    return re.findall(r"[\w-]+", kinds)


@pytest.mark.slow
@pytest.mark.parametrize("bug", ["", *BUGS])
@pytest.mark.parametrize(("backend", "layout"), [("trio", "file"), ("asyncio", "directory")])
def test_the_marker_of_the_chapter_fails_exactly_the_wrong_servers(bug, backend, layout) -> None:
    kinds = last_kinds_in("testing/simulated-network.md")
    assert kinds == last_kinds_in("reference/world.md")
    sweep = run_sweep(keeps_records, bug, backend, layout, kinds=kinds, most_failures=1)
    assert sweep.failures if bug else (sweep.is_exhaustive and not sweep.failures), sweep.summary()


@pytest.mark.parametrize("kind", ["crash", "reset"])
def test_a_sweep_without_kills_names_the_gap(kind) -> None:
    sweep = run_sweep(keeps_records, TRUSTS_ITS_FILES, kinds=[kind])
    assert not sweep.failures and sweep.gaps == {KILL_NOT_IN_KINDS_REMARK}


def test_the_report_names_the_paused_thread() -> None:
    (cause,) = run_sweep(keeps_records, EARLY_RETRY, kinds=["pause"]).causes()
    assert "a thread of server is paused for up to 65 s before it calls sync, at record_servers.py" in cause.run.fault


def test_only_a_sweep_of_recoveries_adds_a_power_cut_of_its_own_after_a_kill() -> None:
    test = partial(keeps_records, bug=TRUSTS_ITS_FILES, crashes=False)
    sweep = run_sweep(test, kinds=["crash", "kill"])
    assert not sweep.failures and UNTRIED_CUTS_AFTER_KILL_REMARK in sweep.gaps
    ((run, _),) = run_sweep(test, kinds=["crash", "kill"], recovery=True, most_failures=1).failures
    assert re.fullmatch(r"k\d:kill,\d:lost", str(run))


async def save_once(size=1):
    if not Path("a").exists():
        Path("a").write_bytes(b"x" * size)
        sync("a", ".")


async def note_what_is_left(world, left, size=1):
    host = world.host("server", save_once, size)
    await trio.sleep(1)
    host.crash()
    left[str(world._sweep)] = tuple(path.read_bytes() for path in host.folder.iterdir())


@pytest.mark.parametrize("kinds", [["kill"], ["crash", "kill"]])
def test_each_state_of_the_power_cut_after_a_kill_is_tried(kinds) -> None:
    sweep = run_sweep(note_what_is_left, left := {}, kinds=kinds)
    assert sweep.is_exhaustive and "3 of 3 power cuts after a kill" in sweep.summary()
    states = [sorted(files for run, files in left.items() if run.startswith(f"k{at}:kill,")) for at in (1, 2, 3)]
    assert states == [[(), (b"",)], [(), (b"",), (b"\0",), (b"x",)], [(), (b"x",)]]


def test_kills_at_file_calls_come_last_and_a_limit_only_leaves_them_out() -> None:
    run_sweep(note_what_is_left, older := {})
    sweep = run_sweep(note_what_is_left, limited := {}, kinds=["crash", "kill"], runs=len(older) - 1)
    assert list(limited.items()) == list(older.items())
    assert not sweep.problem and not sweep.is_exhaustive and "0 of 3 kills" in sweep.summary()
    sweep = run_sweep(note_what_is_left, {}, kinds=["crash", "kill"], most=2)
    assert not sweep.problem and sweep.is_sample and "2 of 3 kills" in sweep.summary()


def test_a_test_that_is_not_deterministic_after_a_kill_only_has_a_gap() -> None:
    async def test(world, runs):
        host = world.host("server", save_once)
        await trio.sleep(next(runs))
        host.crash()

    sweep = run_sweep(test, count(1), kinds=["kill"])
    assert (
        not sweep.problem
        and sweep.gaps == {sweeps.NONDETERMINISTIC_TEST_REMARK}
        and "0 of 3 power cuts" in sweep.summary()
    )


def test_the_states_of_a_large_write_do_not_crowd_out_the_kills(monkeypatch) -> None:
    monkeypatch.setattr(sweeps, "DEFAULT_RUN_BUDGET", 20)
    summary = run_sweep(note_what_is_left, {}, 8000, kinds=["crash", "kill"]).summary()
    assert "3 of 3 power cuts after a kill or pause, a sample of" in summary


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("seed", range(4))
def test_no_kill_strikes_at_a_file_call_while_the_test_runs_something_there(backend, seed) -> None:
    async def test(world):
        await world.host("server", save_once, backend=backend).run((trio if backend == "trio" else asyncio).sleep, 1)

    run_once(run := SweepRun((), kinds=["kill"]), test, seed=seed)
    assert not run.points(FILE_CALL_POINT_SERIES) and run.gaps == {KILL_DURING_RUN_REMARK}


def test_only_a_thread_that_syncs_for_a_request_is_paused() -> None:
    def save():
        Path("a").write_text("x")
        sync("a", ".")

    async def answer(stream):
        await stream.receive_some()
        await trio.to_thread.run_sync(Path("b").touch)
        await trio.sleep(2)
        await trio.to_thread.run_sync(save)
        await trio.to_thread.run_sync(sync, ".", abandon_on_cancel=True)
        await stream.send_all(b"+")

    async def serve():
        await trio.to_thread.run_sync(sync, ".")
        await trio.serve_tcp(answer, 7)

    async def test(world):
        host = world.host("server", serve)
        await trio.sleep(0.1)
        await send(b"a")
        host.restart()
        await trio.sleep(0.1)

    run_once(run := SweepRun((), kinds=["pause"]), test)
    (number,) = run.points_to_try(series=FILE_CALL_POINT_SERIES)
    assert (
        ".save, at" in run.points(FILE_CALL_POINT_SERIES)[number - 1].where
        and {SYNC_IN_SAME_THREAD_REMARK, ABANDONABLE_THREAD_REMARK} <= run.gaps
    )


def test_a_sync_after_a_message_that_gets_no_reply_is_a_gap() -> None:
    async def take(stream):
        await stream.receive_some()
        await trio.to_thread.run_sync(sync, ".")
        await trio.sleep_forever()

    async def test(world):
        world.host("server", trio.serve_tcp, take, 7)
        await trio.sleep(0.1)
        with trio.move_on_after(1):
            await send(b"a")

    assert "a message that is never answered" in run_sweep(test, kinds=["pause"]).summary()


def test_a_thread_in_the_background_goes_on_when_the_host_has_answered() -> None:
    async def test(world):
        async def answer(stream):
            async with trio.open_nursery() as nursery:
                if await stream.receive_some() == b"a":
                    nursery.start_soon(trio.to_thread.run_sync, lambda: synced.append(sync(".")))
                with suppress(trio.BrokenResourceError):
                    await stream.send_all(b"+")

        synced = []
        world.host("server", trio.serve_tcp, answer, 7)
        for request in (b"a", b"?"):  # the second reply shows that a pause of the host is over
            await send(request)
        await trio.sleep(1)
        assert synced

    sweep = run_sweep(test, kinds=["pause"])
    assert not sweep.failures and "1 of 1 kills or pauses" in sweep.summary()


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_test_can_end_while_a_thread_is_paused(backend) -> None:
    async def test(world):
        with trio.move_on_after(1):
            await keeps_records(world, "", backend)

    sweep = run_sweep(test, kinds=["pause"])
    assert not sweep.failures and "1 of 1 kills or pauses" in sweep.summary()


SWEPT = """
import pytest

@pytest.mark.sim_sweep("server", kinds=["kill"])
async def test_it(world):
    await keeps_records(world, TRUSTS_ITS_FILES)
"""


@pytest.mark.slow
def test_a_kill_and_its_power_cut_are_reported_and_can_be_repeated(tmp_path) -> None:
    report = run_test_file(tmp_path, Path(record_servers.__file__).read_text() + SWEPT)
    for points in (re.findall(r"--sim-points (k\S+)", report)[0], "k2:kill,1:lost"):
        again = run_pytest(tmp_path, "--sim-points", points).stdout
        assert "1 failed" in again and "server is killed and restarted in fsync, at test_suite.py" in again
        assert re.search(r"(?s)LOST +\w+ log.*-- killed and restarted --", again)
