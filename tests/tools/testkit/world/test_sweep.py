"""A crash at every point: which points there are, what each crash leaves, and what the marker `sim_sweep` reports."""

from __future__ import annotations

import os
import re
import shlex
import sqlite3
import sys
from contextlib import chdir, closing, suppress
from pathlib import Path

import pytest
import trio

from shardkv.testing import HostCrashed, World
from shardkv.tools.pytest_plugin.options import parse_crash_points
from shardkv.tools.testkit.world.disk.model import NAMED_CRASH_LOSSES
from shardkv.tools.testkit.world.sweeps.sweep_run import SweepRun
from tests.support.inner_pytest import run_once, run_pytest, run_sweep, run_test_file


async def once(world, program):
    with suppress(HostCrashed):
        await world.host("a").run(program)


async def send():
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.sendto(b"1", ("test", 9))


@pytest.mark.slow
def test_each_file_call_statement_and_send_is_a_point() -> None:
    async def program():
        with Path("new").open("wb", buffering=0) as file:
            file.write(b"1")
            os.fsync(file.fileno())
        Path("new").chmod(0o600)
        Path("new").replace("old")
        Path("old").read_bytes()
        await send()
        await send()
        with closing(sqlite3.connect("db")) as db:
            db.execute("CREATE TABLE t (x)")
            db.commit()

    run_once(run := SweepRun(()), once, program)
    assert [re.split(",| at ", point.where)[0].strip() for point in run.found] == [
        *("in open", "in write", "in fsync", "in chmod", "in replace", "after its file call"),
        *("before a send", "after a send", "after a send"),
        *("in execute of SQLite", "in commit of SQLite", "after its file call"),
        "after `host.run` has returned with unsynced changes",
    ]
    assert (
        run_sweep(once, program)
        .summary()
        .startswith("13 of 13 points of a, 35 disk states; not tried: points inside SQLite")
    )


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["crash", "", "restart", "kill crash"])
@pytest.mark.parametrize("how", ["run", "add", "thread"])
def test_what_the_last_file_call_leaves_is_tried_however_the_test_ends(how, ending) -> None:
    def save():
        Path("new").write_text("new")
        Path("new").replace("note")

    async def serve(requests):
        if next(requests, False):
            await trio.to_thread.run_sync(save) if how == "thread" else save()
        await trio.sleep_forever()

    async def test(world):
        host = world.host("a")
        (host.folder / "note").write_text("old")
        with suppress(HostCrashed):
            await host.run(save) if how == "run" else host.add(serve, iter([True]))
        await trio.sleep(1)
        for call in ending.split():
            getattr(host, call)()
        assert (host.folder / "note").read_text() in ("old", "new")

    sweep = run_sweep(test)
    assert sweep.causes()[0].run.added_faults == ("crash" not in ending)
    run = min((run for run, _ in sweep.failures if run.added_faults), key=SweepRun.size)
    assert run.struck[0].where.startswith(" after its file call")
    assert "add `host.crash()`" not in sweep.summary()
    assert parse_crash_points(str(run)).startswith("4:state")
    assert run_once(SweepRun((), [run.cuts[0]._replace(known=None)]), test).error, "its name repeats it"


def test_a_save_without_a_sync_fails_although_the_test_has_no_power_cut() -> None:
    async def test(world, syncs_later):
        host = world.host("a")
        with suppress(HostCrashed):
            await host.run(os.mkdir, "note")
            if syncs_later:
                await host.run(os.sync)
            assert (host.folder / "note").exists()

    ((run, _),) = run_sweep(test, False).failures
    assert "has returned with unsynced changes" in next(run.explanation())
    assert run_once(SweepRun((), run.cuts), test, False).error, "its name repeats it"
    assert run_sweep(test, True).summary() == "3 of 3 points of a, all 5 disk states"


def test_a_save_that_syncs_only_a_part_fails_although_the_test_has_no_power_cut() -> None:
    def save():
        with Path("note").open("wb") as file:
            os.fsync(file)

    async def test(world):
        with suppress(HostCrashed):
            await (host := world.host("a")).run(save)
            assert (host.folder / "note").exists()

    ((run, _),) = run_sweep(test).failures
    assert "`await host.run(os.sync)`" in list(run.explanation())[-1]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("steps", "fails"),
    [("save crash", False), ("save kill crash", False), ("save kill", True), ("crash", True), ("unsynced crash", True)],
)
def test_only_a_recovery_after_the_tests_own_power_cut_needs_no_sync(steps, fails) -> None:
    async def test(world):
        host, saves = world.host("a"), {"save": save_synced, "unsynced": Path("note").touch}
        with suppress(HostCrashed):
            for step in steps.split():
                await host.run(saves[step]) if step in saves else getattr(host, step)()
            host.start()
            await host.run(os.mkdir, "index")
            assert (host.folder / "index").exists() and (steps == "crash" or (host.folder / "note").exists())

    sweep = run_sweep(test)
    assert bool(sweep.failures) == fails
    assert fails or "not tried: whether the last changes of a are durable" in sweep.summary()


@pytest.mark.parametrize("folders", ["source", ".", "source .", ". source"])
def test_a_rename_with_a_sync_of_only_its_source_folder_can_be_lost(folders) -> None:
    def move():
        Path("source/note").rename("note")
        for folder in folders.split():
            os.fsync(fd := os.open(folder, os.O_RDONLY))
            os.close(fd)

    async def test(world):
        host = world.host("a")
        (host.folder / "source/note").mkdir(parents=True)
        with suppress(HostCrashed):
            await host.run(move)
            host.crash()
            assert (host.folder / "note").exists()

    assert bool(run_sweep(test).failures) == (folders == "source")


def save_synced():
    Path("note").touch()
    os.sync()


@pytest.mark.medium
@pytest.mark.parametrize("load", [Path.exists, Path.read_text, lambda _: list(Path().glob("*")), sqlite3.connect])
def test_a_check_in_the_wrong_folder_is_named_with_advice_that_works(load, tmp_path, monkeypatch) -> None:
    async def test(world, advised):
        await once(world, save_synced)
        with chdir(world.net.hosts["a"].folder if advised else "."), suppress(OSError, AttributeError):
            load(Path("note")).close()

    monkeypatch.chdir(tmp_path)
    with pytest.warns(UserWarning, match=r"with contextlib.chdir\(host.folder\)"):
        summary = run_sweep(test, False).summary()
    assert re.fullmatch("3 of 3 points of a, 4 disk states; not tried: .* of its own current folder", summary)
    assert run_sweep(test, True).summary() == "3 of 3 points of a, all 4 disk states"


def test_a_check_on_the_host_may_change_files_after_the_last_power_cut() -> None:
    async def test(world, cuts):
        await once(world, save_synced)
        host = world.net.hosts["a"]
        if cuts:
            host.crash()
            host.start()
        await host.run(lambda: Path("temporary").unlink(missing_ok=True))

    assert (
        run_sweep(test, True)
        .summary()
        .startswith("3 of 4 points of a, 4 disk states, in 5 runs; not tried: crashes in")
    )
    assert "suppress(HostCrashed)" in run_sweep(test, False).causes()[0].advice


def test_later_power_cuts_lose_all_keep_all_or_keep_a_part_as_the_first_did() -> None:
    async def test(world):
        await once(world, os.sync)
        host = world.net.hosts["a"]
        if world._sweep.struck:
            await host.run(Path("file").write_bytes, b"x" * 2000)
            host.crash()
            left[str(world._sweep)] = sum(path.read_bytes().count(b"x") for path in host.folder.iterdir())

    left = {}
    assert run_sweep(test).summary().endswith(" 5 runs; not tried: all combinations with the test's own power cuts")
    assert left["1:lost"] == 0 < left["1:torn1"] < left["1:kept"] == 2000


@pytest.mark.medium
def test_hosts_that_lose_power_together_can_all_lose_their_copies() -> None:
    async def test(world):
        hosts = [world.host(name) for name in "abcdef"]
        with suppress(HostCrashed):
            for host in hosts:
                await host.run(os.mkdir, "copy")
            for host in hosts:
                host.crash()
            assert any((host.folder / "copy").exists() for host in hosts)

    assert run_sweep(test, most_failures=1).failures


def test_a_large_write_is_lost_kept_and_then_torn_within_the_bound() -> None:
    data, left = bytes(range(1, 251)) * 40, []

    async def program():
        with Path("file").open("r+b", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())

    async def test(world):
        host = world.host("a")
        (host.folder / "file").write_bytes(b"old")
        with suppress(HostCrashed):
            await host.run(program)
        assert host.up
        left.append((host.folder / "file").read_bytes())

    assert "3 of 3 points of a, a sample of 15 disk states" in run_sweep(test, most=3).summary()
    lost, kept, *torn = left[3:]
    assert (len(left), lost, kept) == (16, b"old", data)
    assert len({lost, kept, *torn}) == 13


@pytest.mark.slow
def test_only_a_crash_in_the_recovery_shows_that_it_is_not_safe() -> None:
    async def program():
        if Path("started").exists():  # a recovery, which writes its only copy anew
            Path("data").write_bytes(Path("data").read_bytes())
            os.sync()
        await send()
        Path("started").touch()
        os.sync()
        await send()

    async def test(world):
        host = world.host("a")
        (host.folder / "data").write_bytes(b"kept")
        host.add(program)
        await trio.sleep(1)
        assert (host.folder / "data").read_bytes() == b"kept"

    assert not run_sweep(test).failures
    sweep = run_sweep(test, recovery=True, most=8, most_failures=1)
    ((run, _),) = sweep.failures
    assert run.struck[1].where.startswith((" in write", " in sync"))
    assert run_once(SweepRun((), run.cuts), test).error, "its cuts repeat it"
    assert re.match(r"7 of 7 points of a, and \d of \d\d points of the recoveries.*stopped early", sweep.summary())
    assert "a sample of 9 disk states" in run_sweep(test, recovery=True, runs=9).summary()


def test_a_sample_says_so_and_has_the_rare_lines() -> None:
    reached = []

    async def program():
        for _ in range(30):
            await send()
        Path("rare").mkdir()

    async def test(world):
        await once(world, program)
        reached.extend(text for _, text in world._story if "crashes" in text)

    assert (
        run_sweep(test, most=3).summary().startswith("3 of 33 points of a (a sample of 3, by the seed), 4 disk states")
    )
    assert sum("in mkdir" in text for text in reached) == 1


@pytest.mark.parametrize(
    ("later", "said"),
    [("waits", "At point 1 it was"), ("ends", "It has ended after 0 points"), ("fails", "has failed")],
)
def test_a_play_that_differs_before_its_point_is_an_error(later: str, said: str) -> None:
    plays = []

    async def test(world):
        plays.append(how := later if plays else "first")
        assert how != "fails"
        await trio.sleep(how == "waits")
        if how != "ends":
            await once(world, send)

    sweep = run_sweep(test)
    assert "differs from the first one" in sweep.problem and said in sweep.problem
    assert sweep.summary().startswith("0 of 1 points")


def test_hosts_without_points_are_an_error_and_others_are_left_alone() -> None:
    async def says_goodbye():
        try:
            await trio.sleep_forever()
        finally:
            Path("after the test").touch()

    async def test(world):
        world.host("idle", says_goodbye)
        world.host("b", send)
        await once(world, send)
        await trio.sleep(1)

    assert "no host 'c' with `world.host`. It makes: idle, b, a" in run_sweep(test, hosts=["c"]).problem
    assert "The host 'idle' has no point" in run_sweep(test, hosts=["a", "idle"]).problem
    assert "No host has a point" in run_sweep(once, trio.lowlevel.checkpoint).problem
    assert run_sweep(test, hosts=["b"]).summary().startswith("1 of 1 points of b,")
    assert re.match("2 of 2 points of (a, b|b, a),", run_sweep(test).summary())


def test_calls_that_cannot_be_points_are_named() -> None:
    async def program():
        db = sqlite3.connect(":memory:")
        db.create_function("sync", 0, os.sync)
        db.execute("SELECT sync()")
        db.close()

    sys.setprofile(lambda *_: None)
    try:
        summary = run_sweep(once, program).summary()
    finally:
        sys.setprofile(None)
    assert summary == "1 of 1 points of a, 1 disk state; not tried: calls inside callbacks of SQLite"


def test_the_option_knows_each_loss() -> None:
    assert [parse_crash_points(f"1:{loss}") for loss in NAMED_CRASH_LOSSES] == [
        f"1:{loss}" for loss in NAMED_CRASH_LOSSES
    ]


def test_a_purpose_gives_the_same_numbers_at_each_call() -> None:
    world = World()
    assert world.rng("crash").random() == world.rng("crash").random() != world.rng("crash", 2).random()


# --- the marker
# ----------------------------------------------------------------------------------------------------------

SUITE = """
import contextlib, os, pathlib, pytest
from shardkv.testing import HostCrashed, World

pytestmark = pytest.mark.sim_sweep("a")
counts = {"module": 0, "plays": 0}

async def write():
    pathlib.Path("file").write_text("new")

@pytest.fixture(scope="module", autouse=True)
def wide():
    counts["module"] += 1
    yield
    assert counts["module"] == 1

@pytest.fixture
async def left(world, tmp_path):
    (tmp_path / "fresh").mkdir()
    host = world.host("a")
    (host.folder / "file").write_text("old")
    with contextlib.suppress(HostCrashed):
        await host.run(write)
    return (host.folder / "file").read_text()

class TestSelf:
    @pytest.mark.parametrize("seen", [3], ids=["any"])
    async def test_passes(self, left, seen):
        assert len(left) <= seen and not vars(self)
        self.used = True

async def test_fails(left):
    print("one play")
    assert left, "it is empty"

async def test_fails_anyway(left):
    assert left != "new"

@pytest.mark.xfail(strict=True)
async def test_known(left):
    assert left

@pytest.mark.skip
async def test_skipped(left):
    pass

async def test_skips_a_point(left):
    if not left:
        pytest.skip()

@pytest.mark.xfail
def test_differs(world):
    counts["plays"] += 1
    world.note(str(counts))
    host = world.host("a")
    with contextlib.suppress(HostCrashed):
        world.run(host.run, write)

@pytest.mark.sim_sweep("a", recover=True)
async def test_wrong_marker(left):
    pass

@pytest.mark.sim_sweep("b")
@pytest.mark.sim_sweep("a")
async def test_two_markers(world):
    with contextlib.suppress(HostCrashed):
        await world.host("a").run(os.sync)
        await world.host("b").run(os.sync)

@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("marker", ["inherited", pytest.param("own", marks=pytest.mark.sim_sweep)])
def test_own_world(marker):
    world = World()
    world.run(world.host("a").run, write)

def test_no_world(shardkv_seed):
    pass
"""
THREADS = "\ndef executor():\n    import concurrent.futures\n    return concurrent.futures.ThreadPoolExecutor(1)\n"


@pytest.mark.slow
def test_the_marker_reports_what_was_tried(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    said = run_test_file(tmp_path, SUITE, "-n", "1", "--shrink")
    assert "6 failed, 4 passed, 1 skipped, 1 xfailed, 1 warning in" in said, said
    for line in (
        "test_passes[any]: 4 of 4 points of a, all 12 disk states\n",
        "test_fails: 4 of 4 points of a, all 12 disk states; the test fails at 3 points\n",
        "\nAssertionError: it is empty\n  raised at test_suite.py:34\n"
        "  a crashes in write, at test_suite.py:9 (write). Its file calls until then:\n",
        "A failure at a crash point is not shrunk",
        "test_fails_anyway: no point was tried: the test fails before any crash of the sweep\n",
        "test_skips_a_point: 1 of 4 points of a, 9 disk states, in 12 runs; it skips itself at 3\n",
        "test_two_markers: 2 of 2 points of a, b, all 2 disk states\n",
        "test_differs: 0 of 4 points",
        "The run for point 1 differs from the first one before that point.",
        'The marker is sim_sweep("host"',
        "sim_sweep needs the fixture `world`",
        "test_own_world[inherited]: no point was tried; not tried: crashes in the test's own `World()`",
        "it cannot crash a `World()` that the test makes itself",
    ):
        assert line in said, said
    assert said.count("the same as a test") == 1, "only the test that fails anyway is shrunk"
    assert said.count("\none play\n") == 1
    (copy,) = re.findall("a copy of that folder: (.*)", said)
    assert Path(copy, "file").read_text() == "" and list(tmp_path.glob("world-*")) == [Path(copy).parent]
    (command,) = set(re.findall(r"PYTHONHASHSEED=0 pytest (\S+ --sim-seed 1 --sim-points 2:kept)\n", said))
    again = run_pytest(tmp_path, *shlex.split(command)).stdout
    assert "1 failed" in again and "it is empty" in again and "only 2:kept was tried" in again, again


@pytest.mark.slow
def test_an_executor_sweeps_the_points_that_are_asked_for(tmp_path: Path) -> None:
    text = SUITE.replace('sim_sweep("a")', 'sim_sweep("a", most=1)') + THREADS
    options = ("-k", "passes", "--sim-seeds", "2", "--sim-executor", "test_suite:executor", "--sim-points", "all")
    said = run_test_file(tmp_path, text, *options)
    assert "2 passed" in said and said.count(": 4 of 4 points of a, all 12 disk states") == 2, said


STOPPED = """
import os, pytest, signal, trio

async def program():
    for _ in range(9):
        os.sync()

@pytest.mark.sim_sweep(most=5)
async def test_first(world):
    world.host("a", program)
    await trio.sleep(1)
    assert "crashes" not in str(world._story)

@pytest.mark.sim_sweep
@pytest.mark.timeout(600, method="signal")
async def test_second(world):
    world.host("a", program)
    await trio.sleep(1)
    if "crashes" in str(world._story):
        signal.raise_signal(signal.SIGALRM)
"""


@pytest.mark.slow
def test_maxfail_and_a_time_out_stop_a_sweep(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, STOPPED, "--maxfail", "2")
    assert (
        "2 of 10 points of a (a sample of 5, by the seed), 2 disk states; the test fails at 2 points; stopped early"
        in said
    ), said
    assert "; for all points: --sim-points all\n" in said
    assert "The sweep was stopped at 1:lost: Failed: Timeout" in said, said


FAILS_IN_TWO_LINES = """\
import pathlib, pytest, trio

async def service():
    if pathlib.Path("ready").exists():
        text = pathlib.Path("state").read_text()
        int(text)
    else:
        pathlib.Path("ready").touch()
        pathlib.Path("state").write_text("1")

@pytest.mark.sim_sweep("server")
async def test_it(world):
    world.host("server", service)
    await trio.sleep(1)
"""


@pytest.mark.slow
def test_each_failure_of_a_sweep_names_its_line(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    said = run_test_file(tmp_path, FAILS_IN_TWO_LINES)
    found = dict(re.findall(r"^(\w+): .*\n  raised at test_suite.py:(\d+)$", said, re.MULTILINE))
    assert found == {"FileNotFoundError": "5", "ValueError": "6"}, said
