"""Fixtures that pytest-trio would leave out either run, or get one remark."""

import re

import pytest

from tests.support.inner_pytest import failure_reports, run_pytest, run_test_file

FILES = {
    "conftest.py": """
import pytest
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

@pytest.fixture
def steps():
    return []

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

@pytest.fixture
async def unrelated(nursery):
    raise AssertionError("it must not run")
""",
    "test_runs.py": """
import pytest, trio
from conftest import ONE

@pytest.fixture(autouse=True)
async def checked(cluster, steps):
    async with cluster.workload() as load:
        steps.append(load)
        yield

@pytest.fixture
def sync_user(cluster, steps):
    steps.append("sync")

@pytest.mark.usefixtures("sync_user")
async def test_both_have_run(steps):
    assert len(steps) == 2 and "sync" in steps
    await trio.sleep(1)

@pytest.fixture
async def argument(cluster, steps):
    assert steps, "the workload has begun"

async def test_autouse_comes_first(argument):
    await trio.sleep(1)

async def test_named_runs_once(checked, steps):
    assert len(steps) == 1
    await trio.sleep(1)

async def test_loses_a_write(cluster, steps):
    async with cluster.client() as kv:
        await kv.delete(steps[0].history[0].key)
    await trio.sleep(1)

async def test_own_cluster(shardkv_both, steps):
    async with shardkv_both(**ONE):
        assert not steps
""",
    "test_remarks.py": """
import pytest

@pytest.fixture(autouse=True)
def sync_unrelated(unrelated):
    pass

@pytest.fixture
async def late(cluster):
    raise AssertionError("it must not run")

@pytest.fixture
def asks_late(request):
    request.getfixturevalue("late")

async def test_both(cluster, asks_late):
    pass

@pytest.mark.trio
async def test_processes(shardkv_cluster):
    pass
""",
    "test_theirs.py": """
import pytest

@pytest.mark.trio
@pytest.mark.usefixtures("unrelated")
async def test_without_shardkv():
    pass
""",
}


@pytest.mark.slow
def test_a_fixture_of_the_cluster_runs_and_any_other_gets_one_remark(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    output = run_pytest(tmp_path, "-W", "error", "-k", "not [real", others=True).stdout
    assert "1 failed, 7 passed" in output and "FAILED test_runs.py::test_loses_a_write[sim]" in output, output
    assert "the history is not linearizable" in output and "fixtures from autouse or usefixtures: checked" in output
    assert sorted(
        re.findall(r"^(.*): the fixture `(\w+)` has not run: (\w+ \w+|pytest-trio)", output, re.MULTILINE)
    ) == [
        ("test_remarks.py::test_both[sim]", "late", "pytest-trio"),
        ("test_remarks.py::test_both[sim] and 1 more", "sync_unrelated", "pytest-trio"),
        ("test_runs.py::test_own_cluster[sim]", "checked", "it would"),
    ]


PATTERNS = """
import functools, pytest, trio
from collections import Counter

ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)
SETUPS = Counter()

class Rig:
    cluster = None

    def __init__(self, factory, nursery):
        self.start, self.nursery, self.ran = functools.partial(factory, **ONE), nursery, []

    async def start_in_background(self):
        async def keep():
            async with self.start() as self.cluster:
                ready.set()
                await trio.sleep_forever()

        if self.cluster is None:
            ready = trio.Event()
            self.nursery.start_soon(keep)
            await ready.wait()

@pytest.fixture
def setups(request):
    SETUPS[request.node] += 1
    return SETUPS[request.node]

@pytest.fixture
async def rig(shardkv_both, nursery, setups):
    return Rig(shardkv_both, nursery)

@pytest.fixture
async def default(rig):
    async with rig.start() as rig.cluster:
        rig.ran.append("default")
        yield

@pytest.fixture
async def own(rig):
    async with rig.start() as cluster:
        yield cluster

@pytest.fixture
async def on_default(rig, default):
    rig.ran.append("on_default")

@pytest.fixture
async def on_own(rig, own):
    rig.ran.append("on_own")

@pytest.fixture
async def on_demand(rig):
    await rig.start_in_background()
    rig.ran.append("on_demand")

@pytest.mark.usefixtures("on_own")
async def test_shared_helper(rig, own, setups):
    assert (rig.ran, setups) == (["on_own"], 1)

@pytest.mark.usefixtures("default")
async def test_only_the_fixture_starts(rig, setups):
    assert rig.cluster and (rig.ran, setups) == (["default"], 1)

@pytest.mark.usefixtures("on_default", "on_own")
async def test_fixture_first(rig, own, setups):
    assert (rig.ran, setups) == (["on_own"], 2)

@pytest.mark.usefixtures("on_own", "on_default")
async def test_fixture_second(rig, own, setups):
    assert (rig.ran, setups) == (["on_own"], 2)

@pytest.mark.usefixtures("on_own", "default")
async def test_two_fixtures(rig):
    assert rig.ran == ["on_own"]

@pytest.mark.usefixtures("on_demand")
async def test_background_task(rig):
    async with rig.start():
        assert not rig.ran

@pytest.mark.usefixtures("on_demand", "default")
async def test_starts_the_tests_cluster(rig):
    await rig.start_in_background()
    assert rig.ran == ["on_demand"]

def with_cluster(test):
    @functools.wraps(test)
    async def decorated(self, rig, **others):
        async with rig.start():
            await test(self, rig, **others)
    return decorated

class TestClass:
    @pytest.fixture(autouse=True)
    async def everywhere(self, rig):
        async with rig.start() as rig.cluster:
            yield

    @pytest.fixture(autouse=True)
    def count(self, setups):
        self.seen = [*getattr(self, "seen", []), setups]

    @with_cluster
    async def test_decorator(self, rig, tmp_path, caplog):
        assert (rig.cluster, self.seen) == (None, [2])

@pytest.mark.usefixtures("default")
async def test_catches_everything(rig, setups):
    try:
        async with rig.start():
            pass
    except BaseException:
        pass

@pytest.mark.usefixtures("default")
async def test_fails_in_the_repeat(rig, setups):
    async with rig.start():
        assert not setups

@pytest.mark.sim_cluster_sweep("server-1-0", points="save.*", most=1)
@pytest.mark.usefixtures("default")
async def test_swept(rig, setups):
    async with rig.start() as cluster, cluster.client() as kv:
        await kv.put("key", b"value")
    print(f"<{setups} setups>")

TEARDOWNS = []

@pytest.fixture
async def plain():
    pass

@pytest.fixture
async def waiter(default, plain):
    yield
    await trio.sleep(1)
    TEARDOWNS.append("had time")
    with trio.move_on_after(10):
        await trio.sleep_forever()
    TEARDOWNS.append("was not cancelled")

@pytest.mark.usefixtures("waiter", "plain")
async def test_stuck_teardown(rig):
    async with rig.start():
        assert TEARDOWNS == ["had time"]

@pytest.mark.usefixtures("default")
async def test_subtests(rig, setups, subtests, record_property):
    record_property("recorded", setups)
    with subtests.test("before"):
        assert setups == 2
    with subtests.test("start"):
        async with rig.start():
            rig.ran.append("own")
    with subtests.test("after"):
        assert rig.ran == ["own"]

@pytest.mark.timeout(600, method="signal")
@pytest.mark.usefixtures("default")
async def test_timeout_in_a_discarded_subtest(rig, setups, subtests):
    import signal
    with subtests.test("hangs"):
        if setups == 1:
            signal.raise_signal(signal.SIGALRM)
    async with rig.start():
        pass

@pytest.mark.usefixtures("on_own")
async def test_has_two_itself(rig, own):
    async with rig.start():
        pass

@pytest.mark.usefixtures("default")
async def test_subtest_of_a_kept_run(subtests):
    with subtests.test("kept"):
        assert False
"""


def remarks_in(output):
    return sorted(re.findall(r"::test_(\w+)\[sim\](.*): repeated without the fixture `(\w+)`: it would", output))


@pytest.mark.slow
def test_only_a_fixture_that_starts_another_cluster_is_left_out(tmp_path):
    options = "--shrink", "-rPf", "--junitxml=j.xml", "-o", "junit_family=xunit1", "-o", "verbosity_subtests=1"
    output = run_test_file(tmp_path, PATTERNS, "-k", "[sim", *options, others=True)
    # One of the subtests is that of the timeout's replay by `--shrink`.
    assert "5 failed, 12 passed, 16 deselected, 4 subtests passed" in output, output
    assert re.findall(r"^SUBFAILED\[(\w+)\]", output, re.MULTILINE) == ["kept"]
    assert re.findall(r'name="recorded" value="(.)"', (tmp_path / "j.xml").read_text()) == ["2"]
    reports = failure_reports(output)
    # A sweep and `--shrink` discard only their first run. Their runs are: the first one again, one with a crash and the
    # reported one; and the first one again, and its replay.
    assert "test_swept[sim]: 1 of" in output and "<4 setups>" in output
    assert "assert not 3" in reports["test_fails_in_the_repeat[sim]"]
    assert "the first was discarded for the cluster of `default`" in reports["test_fails_in_the_repeat[sim]"]
    assert "Timeout" in reports["test_timeout_in_a_discarded_subtest[sim]"]
    assert "second run" not in reports["test_has_two_itself[sim]"]
    assert "Skipped" not in output and reports["test_fails_in_the_repeat[sim]"].count("their disks:") == 1
    assert "this test has had its cluster" in reports["test_has_two_itself[sim]"]
    assert "has not run" not in output and "repeated without the fixture `plain`: pytest-trio runs it only" in output
    assert remarks_in(output) == [
        ("background_task", "", "on_demand"),
        ("catches_everything", " and 6 more", "default"),
        ("decorator", "", "everywhere"),
        ("fixture_first", " and 1 more", "on_default"),
        ("stuck_teardown", "", "waiter"),
    ]


@pytest.mark.slow
def test_a_discarded_run_has_not_missed_the_crash_that_was_asked_for(tmp_path):
    options = "-k", "swept and [sim", "--sim-crash", "server-1-0:save.done:1"
    assert "1 passed" in (output := run_test_file(tmp_path, PATTERNS, *options, others=True)), output


TIMEOUT_IN_A_TEARDOWN = """
import pytest, signal
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)
ALARMS = [signal.SIGALRM]

@pytest.fixture(autouse=True)
async def default(shardkv_both):
    async with shardkv_both(**ONE):
        yield

@pytest.fixture
def checks(subtests):
    yield
    with subtests.test("teardown"):
        if ALARMS:
            signal.raise_signal(ALARMS.pop())

@pytest.mark.timeout(600, method="signal")
async def test_it(shardkv_both, checks):
    if ONE:
        async with shardkv_both(**ONE):
            pass
"""


@pytest.mark.slow
def test_a_timeout_in_a_subtest_of_a_discarded_teardown_fails_the_test(tmp_path):
    output = run_test_file(tmp_path, TIMEOUT_IN_A_TEARDOWN, "-k", "[sim", others=True)
    assert "1 failed" in output and "Timeout" in failure_reports(output)["test_it[sim]"], output


USED_ONLY_ONCE = """
import pytest, trio
from unittest import mock
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)
RATES = mock.Mock(side_effect=[3])

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

@pytest.fixture(autouse=True)
async def usual(shardkv_both, request):
    if "skips" in request.node.name:
        pytest.skip("not for this test")
    layout = request.node.get_closest_marker("layout").kwargs if "marker" in request.node.name else ONE
    async with shardkv_both(**layout) as started, started.workload():
        yield

@pytest.fixture
def output(request):
    (request.config.rootpath / "output").mkdir()

@pytest.mark.parametrize("pairs", [zip([1], [2])], ids=["zip"])
async def test_wrong(shardkv_both, pairs):
    pairs = list(pairs)
    async with shardkv_both(**ONE):
        assert all(one == other for one, other in pairs)

async def test_fixture_skips(shardkv_both):
    async with shardkv_both(**ONE):
        pass

async def test_lacks_the_marker(cluster):
    pass

@pytest.mark.parametrize("options", [{"groups": 1}], ids=["pop"])
async def test_uses_things_up(shardkv_both, output, options):
    assert options.pop("groups") == 1 and RATES() == 3
    async with shardkv_both(**ONE):
        pass

class TestOwnWorkload:
    @pytest.fixture(autouse=True)
    async def checked(self, cluster, request):
        async with cluster.workload() as request.instance.load:
            yield

    async def test_keeps_its_workload(self, cluster):
        await trio.sleep(1)
        assert self.load.history

class TestSharedCluster:
    @pytest.fixture
    def shardkv_both(self, shardkv_both, request):
        from contextlib import asynccontextmanager, nullcontext

        @asynccontextmanager
        async def start(**layout):
            async with shardkv_both(**layout) as request.instance.cluster:
                yield request.instance.cluster

        return lambda **layout: nullcontext(self.cluster) if vars(self) else start(**layout)

    async def test_has_the_cluster_of_the_fixture(self, shardkv_both):
        assert self.cluster
        async with shardkv_both(**ONE):
            await trio.sleep(1)
"""


@pytest.mark.slow
def test_a_test_runs_once_if_it_and_a_fixture_are_certain_to_start_a_cluster(tmp_path):
    output = run_test_file(tmp_path, USED_ONLY_ONCE, "-k", "[sim", others=True)
    assert "1 failed, 5 passed, 6 deselected" in output and list(failure_reports(output)) == ["test_wrong[sim-zip]"]
    assert "assert False" in output and "repeated" not in output and "second run" not in output
    assert re.findall(r"(and . more): the fixture `(\w+)` has not run", output) == [("and 4 more", "usual")]
