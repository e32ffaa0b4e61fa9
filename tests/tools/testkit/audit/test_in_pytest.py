"""What a user of the fixtures sees of the audit, and the bugs that the examples in docs/examples/recovery find."""

import re
from fnmatch import fnmatchcase

import pytest

from shardkv.tools.testkit.harness.crash_points import crash_point_descriptions
from tests.mutants.recovery import EXAMPLES, check_fits, failure_with
from tests.mutants.recovery_bugs import LIFE_BUGS, RESTART_BUGS
from tests.powercut.planted import PLANTED
from tests.support.inner_pytest import run_test_file

pytestmark = pytest.mark.slow

HALVES = [pytest.param("real", marks=pytest.mark.process), "sim"]
RESTARTS = """
async def test_it(shardkv_both):
    async with shardkv_both(groups=1, replicas=1, shards=1) as cluster:
        await cluster.kill(peer := "server-0-0")
        await cluster.damage(peer)
        await cluster.start(peer)
        await cluster.settle()
        await cluster.kill(peer)
        async with cluster.crash_at(peer, "start.commit"):
            await cluster.start(peer)
        await cluster.start(peer)
        await cluster.settle()
        await cluster.kill(peer)
        await cluster.replace(peer)  # a new disk has nothing to recover
"""
NAME_POINTS = """
from shardkv.tools.testkit.sim_cluster import point_sweep

def sample(crashes, most, seed, choose=point_sweep._sample_crashes):
    print("reached:", *{crash.point for crash in crashes})
    return choose(crashes, 3, seed)

point_sweep._sample_crashes = sample
"""


@pytest.mark.parametrize("half", HALVES)
def test_the_summary_counts_what_was_audited_and_what_was_not(tmp_path, half):
    said = run_test_file(tmp_path, RESTARTS, "-k", f"[{half}", others=True)
    summary = (
        "shardkv: 1 of 3 restarts fully audited\n"
        "  1 partly audited: log/ was damaged\n"
        "  1 not audited: the peer ended in its start\n"
    )
    assert summary in said and "1 passed" in said, said


GRANTS = """
import trio
from shardkv.raftlog.net.access import Role, Token

async def test_it(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        await cluster.controller_client().grant("web", Token(bytes(32)), Role.WRITE)
        while not (cluster.folder / "server-0-0" / "tokens").exists():
            await trio.sleep(0.01)
        await cluster.stop("server-0-0")
"""


@pytest.mark.pure
@pytest.mark.process
@pytest.mark.long
@pytest.mark.system
def test_a_real_peer_that_leaves_out_a_sync_fails_its_test(tmp_path):
    (test := tmp_path / "test_grants.py").write_text(GRANTS)
    failure = failure_with(PLANTED["small-file-name-not-synced"], test, "real")
    assert "server-0-0 left out a sync: a power cut could lose the rename to tokens" in failure, failure


def cases():
    """On real peers, CI plants only the bug that shows whenever the crash comes."""
    for bug in RESTART_BUGS:
        yield pytest.param(bug, "sim", id=f"{bug.name}-sim")
        campaign = [] if bug.name == "vote" else [pytest.mark.long, pytest.mark.system]
        yield pytest.param(bug, "real", id=f"{bug.name}-real", marks=[pytest.mark.process, *campaign])


@pytest.mark.pure
@pytest.mark.parametrize(("bug", "half"), list(cases()))
def test_a_few_restarts_under_a_workload_find_the_bug(bug, half, tmp_path):
    words = {
        "vote": "vote: the disk had peer",
        "commit": "commit index: the disk had",
        "tail": "last entry: the disk had",
        "skip": "state after the replay: the disk had",
        "resume": "a change of the configuration has not ended",
    }
    source = (EXAMPLES / "test_restarts.py").read_text()
    if (bug.name, half) == ("resume", "sim"):
        # The clients stay busy until the limit. Correct peers pass within this shorter one too.
        source = source.replace("limit_s=15", "limit_s=3")
    (test := tmp_path / "test_restarts.py").write_text(source)
    assert words[bug.name] in failure_with(bug, test, half)


@pytest.mark.pure
def test_the_bugs_for_the_life_still_fit_the_source():
    for bug in LIFE_BUGS:
        check_fits(bug)


@pytest.mark.process
def test_the_examples_pass_on_real_peers(tmp_path):
    said = run_test_file(
        tmp_path, "".join(file.read_text() for file in sorted(EXAMPLES.glob("*.py"))), "-k", "[real", others=True
    )
    assert "2 passed" in said, said


def test_a_sample_of_the_life_passes_and_it_names_the_points_that_it_misses(tmp_path):
    life = (EXAMPLES / "test_life.py").read_text()
    said = run_test_file(tmp_path, life + NAME_POINTS, "-s", "-k", "[sim", others=True)
    assert "1 passed" in said and re.search(r": 3 of \d+ crashes", said), said
    assert int(re.search(r"(\d+) of \d+ restarts fully", said)[1]) > 20, "the restarts of all runs count"
    reached = set(re.search("reached: (.*)", said)[1].split())
    first_column = re.findall(r"(?m)^    (\S.*?)  ", life.split('"""')[1])
    named = ", ".join(first_column).split(", ")
    assert crash_point_descriptions().keys() - reached == {
        point for point in crash_point_descriptions() if any(fnmatchcase(point, one) for one in named)
    }
