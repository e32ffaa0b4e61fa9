"""The runs of a sweep in forks: the results are those of a serial sweep, and a fork hides nothing."""

import ctypes
import re
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import islice
from pathlib import Path

import psutil
import pytest
import trio

from shardkv.tools.testkit.world.sweeps.sweep import Sweep
from tests.support.inner_pytest import failure_reports, run_once, run_pytest
from tests.support.processes import has_ended
from tests.support.waiting import until
from tests.tools.installed import WITHOUT_HYPOTHESIS

pytestmark = pytest.mark.linux("the forks of a sweep")

HEAD = """
import os, pathlib, signal, sys, pytest, trio
PYTEST = os.getpid()

async def program():
    for _ in range(3):
        os.sync()

async def body(world):
    world.host("a", program)
    await trio.sleep(1)
    return str(world._sweep)
"""


PATIENT = """
from shardkv.tools.pytest_plugin.parallel import runner
runner.LEAST_PATIENCE_S = runner.TIMEOUT_PATIENCE_S = 600
"""


def run_suite(folder, text, *options, conftest="", others=False):
    folder.mkdir(exist_ok=True)
    (folder / "test_suite.py").write_text(HEAD + text)
    (folder / "conftest.py").write_text(PATIENT + conftest)
    return run_pytest(folder, "-v", *options, others=others).stdout


def processes_of(said):
    """What `-v` says about the processes of each sweep."""
    return dict(re.findall(r"^test_suite.py::(\S+): .*\n  (\S.*)", said, re.MULTILINE))


def comparable(said):
    """pytest's output without what differs between any two runs, and without the lines on processes."""
    said = re.sub(r"^  (\d+ runs? passed in up to|one process, because).*\n", "", said, flags=re.MULTILINE)
    return re.sub(r"/\S+|0x[0-9a-f]+| in [0-9.]+s.*|^=+| =+$", "", said, flags=re.MULTILINE)


SWEEPS = """
import atexit, logging, multiprocessing, tempfile, warnings
from os import environ
from random import choice
from shardkv.testing import start_cluster

class Proxy:  # as in Flask and wrapt
    __module__ = property(lambda self: "other")
    def __length_hint__(self):
        raise RuntimeError("outside of a request")

PROXY, UNUSED = Proxy(), open("unused", "w")
UNUSED.write("at the import")
atexit.register(UNUSED.close)

async def save():
    with open("new", "wb") as file:
        file.write(b"x" * 1500)
    os.rename("new", "data")
    await trio.sleep(0.5)
    os.sync()

@pytest.fixture
def own(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("SHOP", str(tmp_path))
    monkeypatch.setattr(sys.modules[__name__], "PYTEST", 0)
    (tmp_path / "note").write_text("x")
    print("captured")
    multiprocessing.get_context("fork").Lock()
    logging.warning("captured")
    with tempfile.TemporaryDirectory() as folder, tempfile.NamedTemporaryFile(), tempfile.TemporaryFile():
        pathlib.Path(folder, "deep").mkdir()
        pathlib.Path(folder, "deep", "note").write_text("x")
        yield

@pytest.mark.sim_sweep(recovery=True, kinds=["crash", "kill"], runs=40)
async def test_passes(world, own):
    world.host("a", save)
    await trio.sleep(2)
    if str(world._sweep) == "2:lost":
        warnings.warn("only in one run")

@pytest.mark.sim_sweep(runs=25)
async def test_fails_and_skips(world):
    host = world.host("a", save)
    await trio.sleep(0.1)
    if str(world._sweep) == "1:lost":
        pytest.skip("not here")
    host.crash()
    data = host.folder / "data"
    assert not data.exists() or data.read_bytes() == b"x" * 1500 or not world._sweep.cuts

@pytest.mark.sim_cluster_sweep("server-1-*", points="save.*", kinds=["kill", "pause"], most=6, down_s=1)
def test_cluster(shardkv_sim):
    async def run(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, shards=1)
        await cluster.client().put("key", b"value")
        await trio.sleep(1.5)
    shardkv_sim(run)

@pytest.mark.sim_cluster_sweep(0, most=2)
async def test_both(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        await cluster.settle()
"""
KEEPS_REPORTS = """
import pytest
REPORTS = pytest.StashKey()

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = item.last_report = yield
    item.stash.setdefault(REPORTS, {})[report.when] = report
    return report
"""


@pytest.mark.slow
def test_forks_give_the_output_of_a_serial_sweep(tmp_path):
    serial, parallel = (
        run_suite(tmp_path / jobs, SWEEPS, "--sim-jobs", jobs, conftest=KEEPS_REPORTS, others=True) for jobs in "13"
    )
    assert comparable(parallel) == comparable(serial)
    assert all(
        text in serial for text in ("1 failed, 3 passed", "only in one run", "it skips itself", "restarts fully")
    )
    assert set(processes_of(serial).values()) == {"one process, because that was asked for"}
    assert [
        bool(re.fullmatch(r"\d+ runs passed in up to 3 forks", one)) for one in processes_of(parallel).values()
    ] == [True] * 4


EFFECTS = {
    "SEEN.append(run)": "changes test_suite.SEEN",
    "globals().update(NEW=run)": "changes test_suite.NEW",
    "setattr(Shop, 'sold', Shop.sold + 1)": "changes test_suite.Shop.sold",
    "setattr(SHOP, 'last', run)": "changes test_suite.SHOP",
    "RENAMED.update(new=RENAMED.pop('old'))": "changes test_suite.RENAMED",
    "remember(run)": "changes test_suite.remember",
    "next(NUMBERS)": "changes test_suite.NUMBERS",
    "next(RANGE)": "changes test_suite.RANGE",
    "DICE.random()": "changes test_suite.DICE",
    "BYTES.append(1)": "changes test_suite.BYTES",
    "TEXT.write(run)": "changes test_suite.TEXT",
    "MOCK(run)": "changes test_suite.MOCK",
    "MEMORY.execute('INSERT INTO t VALUES (1)')": "changes test_suite.MEMORY",
    "conftest.SEEN.append(run)": "changes conftest.SEEN",
    "given.append(run)": "changes a parameter of the test",
    "setattr(request.config, 'last', run)": "changes `last` of pytest's Config",
    "setattr(request.node, 'last', run)": "changes `last` of pytest's Function",
    "request.node.stash.setdefault(KEY, [])": "changes `stash[KEY]` of pytest's Function",
    "reports.update(second=reports['first'])": "changes `stash[KEY]` of pytest's Session",
    "request.applymarker(pytest.mark.filterwarnings('default'))": "changes `own_markers` of pytest's Function",
    "request.session.addfinalizer(int)": "changes the finalizers of its class, module or session",
    "record_testsuite_property('run', run)": "changes the properties of the test suite",
    "logging.getLogger('audit').error(run)": "changes the logger `audit`",
    "logging.getLogger('new').setLevel(1)": "changes the logger `new`",
    "HASH.update(b'x')": "changes test_suite.HASH",
    "VARIABLE.set(run)": "changes test_suite.VARIABLE",
    "atexit.register(int)": "registers an exit handler",
    "sqlite3.connect('file:uri?mode=rwc', uri=True).close()": "changes FOLDER/uri",
    "os.environ.update(LAST=run)": "changes os.environ",
    "__import__('helper')": "changes the loaded modules, by importing helper",
    "request.getfixturevalue('wide')": "sets up the fixture `wide`, which outlives it",
    "append('file', run)": "changes FOLDER/file",
    "(tmp_path / 'link').symlink_to(HERE), append(tmp_path / 'link/linked', run)": "changes FOLDER/linked",
    "append(tmp_path.parent / 'shared', run)": "changes FOLDER/base/shared",
    "os.mkdir('made')": "changes FOLDER/made",
    "sqlite3.connect('sql').close()": "changes FOLDER/sql",
    "lmdb.open('lm').close()": "changes FOLDER/lm",
    "os.write(OPEN, run.encode())": "uses FOLDER/open, which was open before it",
    "logging.getLogger('shop').warning(run)": "uses FOLDER/log, which was open before it",
    "subprocess.run(f'echo {run} >> echo', shell=True)": "starts a process",
    "socket.create_server(('127.0.0.1', 0)).close()": "uses the real network",
}
EFFECTS_SUITE = f"""
import atexit, contextvars, hashlib, io, itertools, logging.handlers
import random, socket, sqlite3, subprocess, unittest.mock, conftest, lmdb
class Shop:
    sold = 0
HERE, SEEN, SHOP, RENAMED, MOCK = pathlib.Path.cwd(), [], Shop(), {{"old": 1}}, unittest.mock.Mock()
NUMBERS, RANGE, DICE, BYTES, TEXT = itertools.count(), iter(range(9)), random.Random(), bytearray(), io.StringIO()
(MEMORY := sqlite3.connect(":memory:")).execute("CREATE TABLE t (x)")
KEY, HASH, VARIABLE = pytest.StashKey(), hashlib.sha256(), contextvars.ContextVar("x")
logging.getLogger("audit").addHandler(logging.handlers.BufferingHandler(9))
OPEN = os.open("open", os.O_WRONLY | os.O_CREAT)
logging.getLogger("shop").addHandler(logging.FileHandler("log"))

def remember(run, runs=[]):
    runs.append(run)

def append(name, run):
    with open(name, "a") as file:
        file.write(run)

@pytest.fixture(scope="module")
def wide():
    pass

@pytest.mark.parametrize("effect, given", [(one, []) for one in {list(EFFECTS)}], ids=range({len(EFFECTS)}))
@pytest.mark.sim_sweep
def test_effect(world, effect, given, request, tmp_path, record_testsuite_property):
    reports = request.session.stash.setdefault(KEY, {{"first": object.__new__(pytest.TestReport)}})
    if (run := world.run(body, world)) == "2:lost":  # neither the first run nor the first in a fork
        eval(effect)

def test_each_effect_has_happened_once():
    assert SEEN == conftest.SEEN == ["2:lost"] and (Shop.sold, next(NUMBERS), MOCK.call_count) == (1, 1, 1)
    for name in ("file", "linked", "base/shared", "open", "log", "echo"):
        assert pathlib.Path(name).read_text().strip() == "2:lost"
"""


@pytest.mark.slow
def test_a_run_that_leaves_something_behind_makes_the_sweep_serial(tmp_path):
    (tmp_path / "helper.py").touch()
    said = run_suite(
        tmp_path, EFFECTS_SUITE, "--sim-jobs=2", "--basetemp=base", "--junit-xml=report.xml", conftest="SEEN = []"
    )
    assert f"{len(EFFECTS) + 1} passed" in said and "repeated" not in said, said
    found = processes_of(said.replace(str(tmp_path), "FOLDER"))
    reasons = [found[f"test_effect[{number}]"].partition("because a run ")[2] for number in range(len(EFFECTS))]
    assert dict(zip(EFFECTS, reasons, strict=True)) == EFFECTS


TROUBLE = """
import gc, select, sqlite3, warnings

class Garbage:
    def __del__(self):
        print("not captured")
        warnings.warn("late") if self.warns else 1 / 0

@pytest.mark.sim_sweep
def test_attach(world):
    if world.run(body, world) == "2:lost":
        (db := sqlite3.connect(":memory:")).executescript("ATTACH 'other' AS other; CREATE TABLE other.t (x)")
        db.close()
        os.remove("other")

@pytest.mark.timeout(600, func_only=True, method="signal")
@pytest.mark.sim_sweep
def test_own_timeout(world):
    if world.run(body, world) == "2:lost" and os.getpid() != PYTEST:
        signal.raise_signal(signal.SIGALRM)

@pytest.mark.parametrize("trouble", ["fails", "dies", "hangs"])
@pytest.mark.sim_sweep
def test_trouble(world, trouble, monkeypatch):
    if world.run(body, world) == "2:lost" and os.getpid() != PYTEST:
        if trouble == "hangs":
            select.select([], [], [])
        assert trouble == "dies", "in a fork"
        os._exit(0)

@pytest.mark.parametrize("warns", [True, False])
@pytest.mark.sim_sweep
def test_garbage(world, warns):
    gc.disable()
    if world.run(body, world) == "2:lost":
        garbage = Garbage()
        garbage.cycle, garbage.warns = garbage, warns

def test_collect():
    gc.collect()
"""
IMPATIENT = """
from shardkv.tools.pytest_plugin.parallel import runner

def pytest_runtest_setup(item):
    runner.LEAST_PATIENCE_S, runner.PATIENCE_IN_RUNS = 0.3 if "hangs" in item.name else 600, 0
"""


@pytest.mark.slow
def test_a_sweep_that_passes_only_in_pytests_process_is_repeated_there_and_says_so(tmp_path):
    said = run_suite(tmp_path, TROUBLE, "--sim-jobs=2", conftest=IMPATIENT)
    assert "8 passed" in said and "UserWarning: late" in said, said
    assert re.findall(r"test_garbage.(\w+).: .*because the garbage of a run in a fork", said) == ["False"]
    assert "ZeroDivisionError" in said
    assert "but not in a fork (Failed: Timeout" in said
    if ctypes.CDLL(None).syscall(444, None, 0, 1) >= 3:  # the version of Landlock
        assert "but not in a fork (sqlite3.OperationalError: unable to open database: other)" in said
    summaries = dict(re.findall(r"^test_suite.py::test_trouble\[(\w+)\]: (.*)", said, re.MULTILINE))
    remark = "; repeated in one process, because the run for 2:lost has passed there but not in a fork"
    assert summaries["fails"] == f"{summaries['hangs']}{remark} (AssertionError: in a fork)"
    assert summaries["dies"] == f"{summaries['hangs']}{remark} (the fork has died)"
    assert processes_of(said)["test_trouble[hangs]"].endswith("one process, because the forks were silent for 0 s")


DEFAULTS = """
@pytest.fixture(scope="module")
def wide():
    pass

@pytest.mark.sim_sweep
async def test_plain(world, tmp_path_factory):
    await body(world)

@pytest.mark.sim_sweep
async def test_wide(world, wide):
    await body(world)
"""
FOUR_CORES = """
import os
from shardkv.tools.pytest_plugin.parallel import runner, variables
os.process_cpu_count, variables.process_time, runner.WORTH_FORKING_S = lambda: 4, float, 0
runner.SHORTEST_RUN_S, runner.SweepRunner._usual_run_s = 0.001, lambda self: 1
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "more", "expected"),
    [
        ((), "", "passed in up to 4 forks"),
        (("-s",), "", "the output is not captured"),
        (("-n1",), "", "it is a worker among others"),
        (("--pdb",), "", "a debugger, a profiler or coverage is watching"),
        ((), "import coverage; coverage.Coverage(data_file=None, include='x').start()", "coverage is watching"),
        (
            (),
            "from threading import *; Thread(target=Event().wait, name='x', daemon=True).start()",
            "thread `x`",
        ),
        ((), "import mmap; SHARED = mmap.mmap(-1, 1)", "the mapped memory of conftest.SHARED"),
        ((), "runner.WORTH_FORKING_S = 1000", "it has too little work for forks"),
        ((), "variables.MAX_WATCHED_REFERENCES = 1", "too large to compare after each run"),
    ],
)
def test_the_default_is_one_process_for_each_core_unless_forks_would_be_in_the_way(tmp_path, options, more, expected):
    found = processes_of(said := run_suite(tmp_path, DEFAULTS, *options, conftest=FOUR_CORES + more))
    assert found["test_plain"].endswith(expected), said
    if "forks" in expected and not more:
        assert found["test_wide"] == "one process, because the fixture `wide` outlives a run"


SPINS = """

@pytest.mark.timeout(600, method="signal")
@pytest.mark.sim_sweep
def test_spins(world, tmp_path):
    if world.run(body, world) == "1:lost":
        (tmp_path / "spinning").touch()
        while True: pass
"""


@pytest.mark.slow
@pytest.mark.real_starts
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGALRM, signal.SIGKILL], ids=["ctrl-c", "timeout", "kill"])
def test_no_fork_outlives_an_interrupted_pytest(tmp_path, number, monkeypatch):
    (tmp_path / "test_suite.py").write_text(HEAD + SPINS)
    (tmp_path / "conftest.py").write_text(PATIENT)
    (temporary := tmp_path / "temporary").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *WITHOUT_HYPOTHESIS]
    command += ["--sim-jobs=2", "--basetemp=base"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            until(lambda: list(tmp_path.glob("base/*/spinning")))
            parent = psutil.Process(process.pid)
            until(lambda: len(parent.children()) == 2 and parent.status() == psutil.STATUS_SLEEPING)
            forks = parent.children()
            process.send_signal(number)
            said = process.communicate(timeout=200)[0]
        finally:
            process.kill()
    try:
        until(lambda: all(map(has_ended, forks)))
    finally:
        for fork in forks:
            with suppress(psutil.NoSuchProcess):
                fork.kill()
    if number != signal.SIGKILL:
        assert not list(temporary.glob("sweep-*"))
    if number == signal.SIGINT:
        assert "test_spins: 0 of " in said
    if number == signal.SIGALRM:
        report = failure_reports(said)["test_spins"]
        assert "The sweep was stopped at 1:lost: Failed: Timeout" in report
        assert re.search(r"That run was at \S+test_suite.py:\d+, and is repeated by: .* --sim-points 1:lost", report)


def test_a_sweep_foresees_the_disk_states_of_a_single_point_without_using_them_up():
    async def save():
        Path("data").write_bytes(b"x" * 1500)

    async def test(world):
        world.host("a", save)
        await trio.sleep(1)

    def sweep_with(look):
        def run_test(run):
            tried.append(str(run))
            foreseen.append([str(one) for one in islice(sweep.upcoming(), look)])
            return run_once(run, test)

        sweep, tried, foreseen = Sweep(runs=30), [], []
        sweep.run(run_test)
        return tried, foreseen, sweep.summary()

    (tried, foreseen, summary), (blindly_tried, _, blind_summary) = sweep_with(4), sweep_with(0)
    assert (tried, summary) == (blindly_tried, blind_summary)
    assert len(tried) > 15 and foreseen[10:] == [tried[at : at + 4] for at in range(10, len(tried))]
