"""A crash at every point: which points there are, what each crash leaves, and what the marker `sim_sweep` reports."""

from __future__ import annotations

import os
import re
import shlex
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from shardkv.testing import HostCrashed, World
from shardkv.tools.pytest_plugin.options import crash_points
from shardkv.tools.simnet.disk import LOSSES
from shardkv.tools.simnet.sweep import Play
from tests.support.inner_pytest import played, run_pytest, suite, swept


async def once(world, program):
    with suppress(HostCrashed):
        await world.host("a").run(program)


async def send():
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.sendto(b"1", ("test", 9))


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

    played(play := Play(()), once, program)
    assert [point.where.partition(",")[0].strip() for point in play.found] == [
        *("in open", "in write", "in fsync", "in chmod", "in replace", "before a send", "after a send", "after a send"),
        *("in execute of SQLite", "in commit of SQLite"),
    ]
    assert swept(once, program).summary().startswith("10 of 10 points of a, in 50 plays; points inside SQLite and LMDB")


@pytest.mark.parametrize("seed", range(4))
def test_what_the_last_file_call_leaves_is_tried_at_the_power_cut_of_the_test(seed) -> None:
    async def save():
        Path("new").write_text("new")
        Path("new").replace("note")

    async def test(world):
        host = world.host("a")
        (host.folder / "note").write_text("old")
        with suppress(HostCrashed):
            await host.run(save)
        host.crash()
        assert (host.folder / "note").read_text() in ("old", "new")

    sweep = swept(test, seed=seed)
    found = [play.struck[0].where for play, _ in sweep.failures]
    assert sweep.first.error or found == [" after its last file call"]


def test_a_point_is_played_losing_all_keeping_all_and_three_times_torn() -> None:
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

    assert not swept(test).failures
    lost, kept, *torn = left[-5:]
    assert (len(left), lost, kept) == (16, b"old", data)
    assert len({lost, kept, *torn}) == 5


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

    assert not swept(test).failures
    sweep = swept(test, recovery=True, most=8, most_failures=1)
    ((play, _),) = sweep.failures
    assert play.struck[1].where.startswith((" in write", " in sync"))
    assert played(Play((), play.cuts), test).error, "its cuts repeat it"
    assert re.match(r"6 of 6 points of a, and \d of \d\d points of the recoveries.*stopped early", sweep.summary())


def test_a_sample_says_so_and_has_the_rare_lines() -> None:
    reached = []

    async def program():
        for _ in range(30):
            await send()
        Path("rare").mkdir()

    async def test(world):
        await once(world, program)
        reached.extend(text for _, text in world._story if "crashes" in text)

    assert swept(test, most=2).summary().startswith("2 of 31 points of a (a sample of 2, by the seed), in 10 plays")
    assert sum("in mkdir" in text for text in reached) == 5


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

    sweep = swept(test)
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

    assert "no host 'c' with `world.host`. It makes: idle, b, a" in swept(test, hosts=["c"]).problem
    assert "The host 'idle' has no point" in swept(test, hosts=["a", "idle"]).problem
    assert "No host has a point" in swept(once, trio.lowlevel.checkpoint).problem
    assert swept(test, hosts=["b"]).summary().startswith("1 of 1 points of b,")
    assert re.match("2 of 2 points of (a, b|b, a),", swept(test).summary())


def test_calls_that_cannot_be_points_are_named() -> None:
    async def program():
        with closing(sqlite3.connect("db")):
            await send()

    sys.setprofile(lambda *_: None)
    try:
        summary = swept(once, program).summary()
    finally:
        sys.setprofile(None)
    assert summary.endswith("calls of databases under a profiler, points inside SQLite and LMDB are not tried")


def test_the_option_knows_each_loss() -> None:
    assert [crash_points(f"1:{loss}") for loss in LOSSES] == [f"1:{loss}" for loss in LOSSES]


def test_a_purpose_gives_the_same_numbers_at_each_call() -> None:
    world = World()
    assert world.rng("crash").random() == world.rng("crash").random() != world.rng("crash", 2).random()


# --- the marker ----------------------------------------------------------------------------------------------------------

SUITE = """
import contextlib, os, pathlib, pytest
from shardkv.testing import HostCrashed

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

def test_no_world(shardkv_seed):
    pass
"""
THREADS = "\ndef executor():\n    import concurrent.futures\n    return concurrent.futures.ThreadPoolExecutor(1)\n"


@pytest.mark.slow
def test_the_marker_reports_what_was_tried(tmp_path: Path) -> None:
    said = suite(tmp_path, SUITE, "-n", "1", "--shrink")
    assert "5 failed, 2 passed, 1 skipped, 1 xfailed in" in said, said
    for line in (
        "test_passes[any]: 2 of 2 points of a, in 10 plays; points inside SQLite and LMDB are not tried\n",
        "test_fails: 2 of 2 points of a, in 7 plays; the test fails at 1 of them;",
        "\n2:kept  a crashes in write, at test_suite.py:9 (write)\n    AssertionError: it is empty\n",
        "A failure at a crash point is not shrunk",
        "test_fails_anyway: no point was tried: the test fails before any crash of the sweep\n",
        "test_skips_a_point: 1 of 2 points of a, in 10 plays; it skips itself at 1;",
        "test_differs: 0 of 2 points",
        "The play for point 1 differs from the first one before that point.",
        'The marker is sim_sweep("host"',
        "sim_sweep needs the fixture `world`",
    ):
        assert line in said, said
    assert said.count("the same as a test") == 1, "only the test that fails anyway is shrunk"
    assert said.count("\none play\n") == 1
    (command,) = set(re.findall(r"PYTHONHASHSEED=0 pytest (\S+ --sim-seed 1 --sim-points 2:kept)\n", said))
    again = run_pytest(tmp_path, *shlex.split(command)).stdout
    assert "1 failed" in again and "it is empty" in again and "only 2:kept was tried" in again, again


@pytest.mark.slow
def test_an_executor_sweeps_the_points_that_are_asked_for(tmp_path: Path) -> None:
    text = SUITE.replace('sim_sweep("a")', 'sim_sweep("a", most=1)') + THREADS
    options = ("-k", "passes", "--sim-seeds", "2", "--sim-executor", "test_suite:executor", "--sim-points", "all")
    said = suite(tmp_path, text, *options)
    assert "2 passed" in said and said.count(": 2 of 2 points of a, in 10 plays") == 2, said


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
    said = suite(tmp_path, STOPPED, "--maxfail", "2")
    assert (
        "2 of 9 points of a (a sample of 5, by the seed), in 2 plays; the test fails at 2 of them; stopped early"
        in said
    ), said
    assert "are not tried; for all: --sim-points all\n" in said
    assert "The sweep was stopped at 1:lost: Failed: Timeout" in said, said
