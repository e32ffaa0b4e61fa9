"""The pytest plugin and `shardkv.testing` as users get them: from a wheel, outside the checkout. Every program and
every command of their page is run, and so are the tests of the example project."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

import shardkv.testing
from shardkv.errors import Unavailable
from shardkv.failures import REQUEST_BUG_LOG_PREFIX
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.testing import (
    DiskConditions,
    SimpleMachine,
    Simulation,
    SimWorld,
    check_peers,
    inject_faults,
    settle,
    start_cluster,
    start_group,
)
from shardkv.tools.cluster.processes import is_locked
from shardkv.tools.pytest_plugin import fixtures
from shardkv.tools.pytest_plugin.items import strip_seed_from_test_name
from shardkv.tools.pytest_plugin.options import parse_seed_range
from shardkv.tools.testkit.sim_cluster.faults import FAULTS
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from tests.reference.pages import api_source
from tests.tools.installed import CHECKOUT, Install

PAGE = "".join(
    (CHECKOUT / "docs" / name).read_text(encoding="utf-8")
    for name in ("reference/cluster-tests.md", "testing/other-test-tools.md")
)
EXAMPLES = CHECKOUT / "docs/examples"


# --- as it is installed
# ------------------------------------------------------------------------------------------------


def nobody_runs(folder: Path) -> int:
    """How many processes were started under a folder; none of them may live."""
    files = list(folder.rglob("run/*.pid"))
    assert [file for file in files if is_locked(file)] == []
    return len(files)


@pytest.mark.slow
def test_it_is_not_the_checkout_that_is_tested(installed: Install, tmp_path: Path) -> None:
    program = (
        "import sys, shardkv.tools.pytest_plugin as plugin; print(plugin.__file__);"
        "print(sorted({'trio', 'lmdb', 'cbor2', 'shardkv.client.api', 'shardkv.raftlog'} & set(sys.modules)));"
    )
    done = installed.run(installed.python, "-c", program, cwd=tmp_path)
    file, heavy = done.stdout.splitlines()
    assert Path(file).is_relative_to(installed.folder)
    assert heavy == "[]", "the plugin is loaded in everybody's pytest: it has to be cheap"


STEP = re.compile(r"^Save it as `(\S+)`:\n\n```python\n(.*?)^```$|^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


@pytest.mark.process
@pytest.mark.system  # four runs of pytest
def test_the_page_is_true(installed: Install, tmp_path: Path) -> None:
    """A reader's files and commands, in the order of the page. A command with the comment `fails` fails, and says how
    to repeat the failure."""
    ran = []
    for file, program, kind, block in STEP.findall(PAGE):
        if file:
            (tmp_path / file).write_text(program)
        assert kind != "python", f"nobody runs this: {block}"
        for line in block.splitlines() if kind == "sh" else ():
            command, _, comment = line.partition("   # ")
            run = installed.pytest if command.startswith("pytest") else installed.shell
            done = run(command, tmp_path)
            assert done.returncode == (comment == "fails"), f"{line}\n{done.stdout}"
            if comment:
                repeat, trace = failures(done.stdout)[0]
                assert (repeat, trace) in failures(installed.pytest(repeat, tmp_path).stdout), (
                    "it is the same run again"
                )
            ran.append(nobody_runs(tmp_path))
    assert len(ran) == 4 and ran[:2] == [4 + 2, 3]  # each run deletes the directories of the one before


def failures(output: str) -> list[tuple[str, str]]:
    """(the command that repeats it, trace) of each failure."""
    found = re.findall(r"^seed \d+: at \S+ virtual s, \d+ events, trace (\w+)\n(pytest .*)$", output, re.MULTILINE)
    return [(line, trace) for trace, line in found]


@pytest.mark.process
def test_a_request_that_a_bug_has_failed_fails_the_test_of_its_cluster(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    fixture = fixtures.shardkv_cluster.__wrapped__(Mock(config=pytestconfig), tmp_path)  # type: ignore[attr-defined]
    with next(fixture)(ctrl_peers=1, groups=1, replicas=1) as cluster:
        log = cluster._local.process("server-1-0").log_file
    log.write_text(json.dumps({"event": "trouble", "text": f"{REQUEST_BUG_LOG_PREFIX} (method 1)"}))
    with pytest.raises(pytest.fail.Exception, match=f"^server-1-0: {REQUEST_BUG_LOG_PREFIX}"):
        next(fixture)
    log.unlink()


def test_the_page_has_all_names() -> None:
    documented = set(re.findall(r"\w+", shardkv.testing.__doc__ or ""))
    assert set(shardkv.testing.__all__) <= documented
    named = re.findall(r"^\.\. auto(?!method|module)\w+:: (\w+)", api_source("tests"), re.MULTILINE)
    assert sorted(named) == sorted(shardkv.testing.__all__)
    counter = next(program for file, program, *_ in STEP.findall(PAGE) if file == "counter.py")
    assert counter in (EXAMPLES / "counter/counter.py").read_text()


example = pytest.mark.parametrize(
    "name", ["invoices", *(pytest.param(name, marks=pytest.mark.system) for name in ("bank", "counter"))]
)


@pytest.mark.slow
@pytest.mark.process
@example
def test_the_example_projects_pass_their_tests(installed: Install, tmp_path: Path, name: str) -> None:
    project = Path(shutil.copytree(EXAMPLES / name, tmp_path / name))
    done = installed.pytest("pytest --sim-seeds 2", project)
    assert done.returncode == 0, done.stdout
    nobody_runs(project)


@pytest.mark.slow
@example
def test_the_example_projects_pass_type_checks(installed: Install, tmp_path: Path, name: str) -> None:
    checked = installed.mypy(".", cwd=Path(shutil.copytree(EXAMPLES / name, tmp_path / name)))
    assert checked.returncode == 0, checked.stdout


FAILING = """
import pytest

def test_forgotten(shardkv_cluster):
    cluster = shardkv_cluster(ctrl_peers=1, groups=1, replicas=1)
    cluster.run(cluster.up, cluster.layout)
    assert len(cluster._local.running()) == 2
    raise RuntimeError("in the middle")

@pytest.mark.sim_limit(5)
@pytest.mark.parametrize("word", ["one word", "two"])
def test_too_long(shardkv_sim, word):
    async def body(world):
        import trio
        await trio.sleep(10)

    shardkv_sim(body)

@pytest.mark.trio
async def test_async(shardkv_sim):
    shardkv_sim(None)
"""


@pytest.mark.slow
@pytest.mark.process
def test_what_a_failure_leaves(installed: Install, tmp_path: Path) -> None:
    (tmp_path / "test_failing.py").write_text(FAILING)
    done = installed.pytest("pytest --sim-seeds 7-8", tmp_path)
    assert "5 failed, 2 errors" in done.stdout, done.stdout
    assert "shardkv: simulated tests with seeds 7-8" in done.stdout
    assert nobody_runs(tmp_path) == 2
    assert re.search(r"logs of the processes: .*/cluster-1/logs", done.stdout)
    assert "the test did not end within 5 virtual seconds" in done.stdout
    assert "pytest 'test_failing.py::test_too_long[one word]' --sim-seed 8\n" in done.stdout
    assert "PYTHONHASHSEED" in done.stdout, "in the command, or as advice"
    assert "write `def test_...`, not `async def test_...`" in done.stdout


ELSEWHERE = """
import os
from concurrent.futures import ThreadPoolExecutor

def executor():
    return ThreadPoolExecutor(2)

def test_seed(shardkv_sim, shardkv_seed):
    async def body(world):
        assert shardkv_seed != 3, f"pid {os.getpid()}"

    shardkv_sim(body)

def test_here():
    print("here:", os.getpid())
    assert False
"""


@pytest.mark.slow
@pytest.mark.process
def test_simulated_tests_run_on_an_executor(installed: Install, tmp_path: Path) -> None:
    (tmp_path / "test_seeds.py").write_text(ELSEWHERE)
    done = installed.pytest("pytest --sim-seeds 3-4 --sim-executor test_seeds:executor", tmp_path)
    assert "2 failed, 1 passed" in done.stdout, done.stdout
    assert "pytest test_seeds.py::test_seed --sim-seed 3" in done.stdout
    there, here = re.search(r"AssertionError: pid (\d+)", done.stdout), re.search(r"here: (\d+)", done.stdout)
    assert there and here and there[1] != here[1]


# --- its parts
# ---------------------------------------------------------------------------------------------------------


def test_ranges_of_seeds() -> None:
    assert list(parse_seed_range("3")) == [1, 2, 3]
    assert list(parse_seed_range("10-11")) == [10, 11]
    for wrong in ("0", "x", "3-2", "-1", ""):
        with pytest.raises(Exception, match="seeds"):
            parse_seed_range(wrong)


@pytest.mark.parametrize(
    ("name", "plain"),
    [
        ("test_x[seed=3]", "test_x"),
        ("test_x[seed=3-a]", "test_x[a]"),
        ("test_x[a-seed=3]", "test_x[a]"),
        ("test_x[a-seed=3-b]", "test_x[a-b]"),
        ("test_x[seed=34]", "test_x[seed=34]"),
    ],
)
def test_a_name_without_its_seed(name: str, plain: str) -> None:
    assert strip_seed_from_test_name(name, 3) == plain


class Counter(SimpleMachine):
    """Counts commands."""

    tables = ("counter",)

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        return self.count_to(txn, int(txn.get("counter", b"n") or 0) + 1)

    def count_to(self, txn: WriteTxn, number: int) -> bytes:
        txn.put("counter", b"n", b"%d" % number)
        return b"%d" % number


class Forgetful(Counter):
    """Counts in an attribute: the same at all peers until one restarts, and then never what the log says."""

    def __init__(self) -> None:
        self.n = 0

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        self.n += 1
        return self.count_to(txn, self.n)


class Stepping(Counter):
    """Each object counts in steps of its own. The state hash hides it."""

    def __init__(self, step: int) -> None:
        self.step = step

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        return self.count_to(txn, int(txn.get("counter", b"n") or 0) + self.step)

    def state_hash(self, txn: ReadTxn) -> bytes:
        return bytes(16)


def different() -> Callable[[], Counter]:
    steps = count(1)
    return lambda: Stepping(next(steps))


def alike() -> Callable[[], Counter]:
    """The peers count alike, also the one that starts again. Only the machine that `check_peers` makes does not."""
    made = count(1)
    return lambda: Stepping(1 if next(made) <= 3 + 1 else 2)


def counting(machine: Callable[[], Counter], *, watched: bool = True) -> None:
    async def body(world: SimWorld) -> None:
        if not watched:
            world._watch = None
        group = start_group(world, machine)
        client = group.client()
        await client.call(b"add")
        await trio.sleep(2.0)  # so that the state is written meanwhile
        group.crash(0)
        await client.call(b"add")
        await settle(group)
        check_peers(group)

    Simulation(1, 60.0)(body)


@pytest.mark.parametrize("watched", [True, False])
def test_a_good_machine_passes_the_checks(watched: bool) -> None:
    counting(Counter, watched=watched)


@pytest.mark.parametrize(
    ("machine", "why"),
    [
        (Forgetful, "differ in table"),
        (different(), "differ in table"),
        (alike(), "a new machine that applied the same log"),
    ],
)
def test_a_machine_that_is_not_deterministic_is_found(machine: Callable[[], Counter], why: str) -> None:
    with pytest.raises(AssertionError, match=why):
        counting(machine)


def test_a_command_takes_effect_once_and_is_refused_if_its_session_is_gone() -> None:
    async def body(world: SimWorld) -> None:
        group = start_group(world, Counter, 1, sessions_max=1)
        one, other = group.client(), group.client()
        assert [await one.call(b"add"), await other.call(b"add")] == [b"1", b"2"]
        assert await one.call(b"add") == b"refused: expired"
        assert await one.once(b"add") == b"3"
        group.crash()
        with pytest.raises(Unavailable):
            await one.once(b"add")

    Simulation(1, 60.0)(body)


@pytest.mark.medium
def test_a_cluster_gets_faults_settles_and_is_checked() -> None:
    async def body(world: SimWorld) -> str:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_faults, cluster, 5)
            for number in range(1, 11):
                assert await cluster.client().put("k", b"%d" % number) == number
        await settle(cluster)
        check_peers(cluster)
        assert isinstance(world._watch, InvariantMonitor) and world._watch.steps > 0 and world._story
        return "done"

    assert Simulation(1, 60.0)(body) == "done"


@pytest.mark.medium
@pytest.mark.parametrize("kind", FAULTS)
def test_each_fault_happens_and_ends(kind: str) -> None:
    async def body(world: SimWorld) -> None:
        group = start_group(world, Counter)
        client = group.client()
        await group.wait_leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(inject_faults, group, 20, kinds=[kind], every_s=1, lasts_s=0.5))
            await trio.sleep(5)
            assert await client.call(b"add") == b"1"  # a fault of a disk tests nothing without a write
        assert len(world._story) > 3 and all(text.startswith(kind) for _, text in world._story)
        assert await client.call(b"add") == b"2"
        await settle(group)

    Simulation(1, 60.0)(body)


@pytest.mark.slow
def test_a_snapshot_of_ones_own_state_is_installed() -> None:
    async def body(world: SimWorld) -> None:
        group = start_group(world, Counter)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(inject_faults, group, 20, kinds=["snapshot"], lasts_s=2))
            client = group.client()
            for number in range(1, 101):
                assert await client.call(b"add") == b"%d" % number
                await trio.sleep(0.2)
        await settle(group)
        check_peers(group)
        assert any("snapshot installed" in peer.node.core.state.marks for peer in group.peers.values())

    Simulation(1, 60.0)(body)


@pytest.mark.medium
def test_a_group_that_cannot_settle_says_why() -> None:
    async def body(world: SimWorld) -> None:
        group = start_group(world, Counter)
        await group.wait_leader()
        world._disk_conditions = DiskConditions(error=1.0)  # for peers that start from now on
        group.crash(1)
        await settle(group, within_s=3)

    with pytest.raises(AssertionError, match="after 3 virtual s not all peers have applied the whole log"):
        Simulation(1, 60.0)(body)
