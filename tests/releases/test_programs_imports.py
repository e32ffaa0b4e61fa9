"""The first release's import names, and its adapters. Only other processes ask for the names."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio

import shardkv
from shardkv.config import shard_of
from shardkv.raftlog.machine import Applied, AppliedAt, NotLeader, NotTaken, Unknown
from shardkv.raftlog.types import LogId
from shardkv.testing import ProcessCluster, SimCluster, SimpleMachine, Simulation
from shardkv.tools.chaos.faults import parse_fault_names
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT
from shardkv.tools.legacy import chaos, imports, names, sim
from shardkv.tools.legacy.machine import adapt_if_old_machine
from shardkv.tools.proxy import CUT, PERFECT, open_proxy
from tests.support.release_programs import run_python, write_files
from tests.surface.first_release import OFFERED

pytestmark = pytest.mark.real_starts

# --- import names
# ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_every_old_name_can_be_imported_and_no_code_is_loaded_twice() -> None:
    """In the checkout, where Python itself would find folders with these names."""
    rows = [line.split() for line in OFFERED.strip().splitlines()]
    lines = [f"from {module} import {', '.join(members)}" for module, *members in rows]
    lines += [f"import {module}" for module in {*imports.MOVED_MODULES, *imports.OLD_NAMES_BY_MODULE}]
    program = f"""
import sys, shardkv.legacy
{chr(10).join(lines)}
from raftlog import machine
import shardkv.raftlog.machine as today
assert machine.Applied is today.Applied and machine.Refusal is today.SessionRefusal and not hasattr(today, "Refusal")
old_packages = {imports.OLD_TOP_LEVEL_PACKAGES}
print([name for name, one in sys.modules.items() if name.split(".")[0] in old_packages and hasattr(one, "__file__")])
try:
    import tools.nothing
except ModuleNotFoundError as error:
    print(error)
"""
    assert (
        run_python(["-W", "error", "-c", program], PACKAGE_IMPORT_ROOT / "docs")
        == "[]\nNo module named 'tools.nothing'\n"
    )


@pytest.mark.slow
def test_nothing_old_is_loaded_without_a_request(tmp_path: Path) -> None:
    program = """
import sys, shardkv
print(sorted(name for name in sys.modules if name.startswith("shardkv.") and name != "shardkv.version"))
shardkv.connect, shardkv.Clerk
print([name for name in sys.modules if "legacy" in name])
import shardkv.testing
print([one for one in sys.meta_path if "shardkv.tools" in type(one).__module__], "shardkv.legacy" in sys.modules)
"""
    assert run_python(["-c", program], tmp_path) == "[]\n[]\n[] False\n"


def test_a_project_keeps_its_own_packages(tmp_path: Path) -> None:
    """`tools` is a package and `ctrler` a module of the project; `store` is only a folder."""
    program = """
import importlib.util, shardkv.legacy, tools, ctrler, store.mine, store.engine
print(tools.WHOSE, ctrler.WHOSE, store.mine.WHOSE, store.engine.ReadTxn.__module__, importlib.util.find_spec("tools.sim"))
"""
    own = dict.fromkeys(("tools/__init__.py", "ctrler.py", "store/mine.py"), "WHOSE = 'own'")
    write_files(tmp_path, own | {"program.py": program, "site/shardkv/__init__.py": ""})
    (tmp_path / "site/shardkv/__init__.py").write_text(f"__path__ = [{str(PACKAGE_IMPORT_ROOT / 'shardkv')!r}]")
    said = run_python("-S program.py", tmp_path, PYTHONPATH=str(tmp_path / "site"))  # as if installed from a wheel
    assert said == "own own own shardkv.store.engine None\n"


@pytest.mark.medium
def test_a_program_is_run_as_python_would(tmp_path: Path) -> None:
    program = "import sys, beside, raftlog.types\nprint(__name__, sys.argv[1:])\nsys.exit(7)"
    write_files(tmp_path, {"in/program.py": program, "in/beside.py": ""})
    assert run_python("-m shardkv.legacy in/program.py -m 1", tmp_path, 7) == "__main__ ['-m', '1']\n"
    assert run_python("-m shardkv.legacy -m program 1", tmp_path / "in", 7) == "__main__ ['1']\n"
    for wrong in ("absent.py", "-m absent.too"):
        (line,) = run_python(f"-m shardkv.legacy {wrong}", tmp_path, 2).splitlines()
        assert f"there is no program {wrong};" in line


@pytest.mark.system
def test_the_old_command_for_a_peer_of_ones_own_machine(tmp_path: Path) -> None:
    write_files(tmp_path, {"mine.py": "import raftlog.types\nMine = object"})
    assert "--new" in run_python("-m shardkv.legacy -m tools.chaos.machine_peer mine:Mine", tmp_path, 2)


# --- the client
# --------------------------------------------------------------------------------------------------------


async def test_the_client_has_its_old_names() -> None:
    async with shardkv.connect(addresses=["127.0.0.1:1"], deadline_s=3) as kv:  # it sends nothing before a call
        assert isinstance(kv, shardkv.Clerk) and kv.deadline_s == 3
    with pytest.raises(TypeError):
        shardkv.connect(["127.0.0.1:1"], addresses=["127.0.0.1:1"])


def test_without_stay_the_shards_of_nobody_keep_their_owners() -> None:
    old = shardkv.ShardConfig(4, (1, 2, 2), {1: ("a",), 2: ("b",)})
    assert shardkv.ShardConfig(5, (0, 0, 0)).keeping(old) == replace(old, num=5)
    new = shardkv.ShardConfig(5, (0, 3, 3), {3: ("c",), 4: ("d",)})
    assert new.keeping(old) == shardkv.ShardConfig(5, (1, 3, 3), {1: ("a",), 3: ("c",), 4: ("d",)})


# --- simulations
# -------------------------------------------------------------------------------------------------------


class Echo:
    """A state machine of the old contract without sessions, so without `stamp`. It replies with the position."""

    tables = ("echo",)
    weight = "its own"

    def apply(self, txn, command, at):
        return b"%d:%d" % (at.term, at.index)

    def scope(self, txn, command):
        return None

    def grows(self, command):
        return False

    def background(self, txn, budget):
        return False

    def state_hash(self, txn):
        return bytes(16)


def test_an_old_machine_gets_the_position_and_stamps_its_reply() -> None:
    class Stamped(Echo):
        def stamp(self, reply, tick):
            return reply + b" tick %d" % tick

    machine, at = adapt_if_old_machine(Stamped()), AppliedAt(LogId(2, 9), 1000)
    assert (machine.apply(None, b"", at, None), machine.apply(None, b"", at, 4)) == (b"2:9", b"2:9 tick 4")
    assert machine.weight(b"") == 1 and machine.stamp(b"", 1) == b" tick 1"
    assert adapt_if_old_machine(today := SimpleMachine()) is today


def test_once_returns_each_kind_of_outcome() -> None:
    async def body(world):
        group = sim.make_group(world, Echo)
        client, leader = sim.GroupClient(group), await group.wait_leader()
        await trio.sleep(0.5)
        client._next_peer = leader + 1
        assert await client.once(b"") == NotLeader(leader)
        done = await client.once(b"")
        assert isinstance(done, Applied) and done.reply == b"%d:%d" % done.at
        group.pause()
        assert isinstance(await client.once(b""), Unknown)
        group.crash()
        assert isinstance(await client.once(b""), NotTaken)

    Simulation(1, 60)(body)


@pytest.mark.medium
def test_trouble_has_the_old_kinds_and_counts_them() -> None:
    async def body(world):
        group = sim.make_group(world, Echo)
        done = await sim.trouble(group, 6, every_s=0.1, lasts_s=0.1)
        assert list(done) == ["crash", "crash all", "cut", "split", "pause", "loss"] and all(done.values())
        assert sum(done.values()) == len(world._story)
        assert list(await sim.trouble(group, 1, kinds=iter(["cut"]))) == ["cut"]
        await sim.settle(group=group)
        sim.check_group(group=group)

    Simulation(1, 60)(body)


def test_a_simulated_cluster_has_its_clerks() -> None:
    async def body(world):
        cluster = await sim.make_cluster(world, controllers=1, replicas=1, shards=2)
        assert await cluster.service_clerk(deadline_s=5).put("k", b"v") == 1
        await cluster.controller_clerk().leave([2])
        assert await cluster.clerk().get("k") == (b"v", 1)
        clerk, shard = cluster.clerk(), shard_of(b"k", 2)
        later = next(key for number in range(99) if shard_of(key := b"l%d" % number, 2) == shard)
        await clerk.put(later, b"w")
        assert await clerk.page(shard, b"", None, 1, 5) == ([(b"k", b"v", 1)], True)
        assert await clerk.page(shard, b"k\0", None, 5, 5) == ([(later, b"w", 1)], False)
        assert "page" not in dir(clerk)
        assert len(cluster.store.names) == 1
        sim.check_cluster(cluster=cluster)
        with pytest.raises(AttributeError, match="'SimCluster' object has no attribute 'other'"):
            cluster.other()

    Simulation(1, 60)(body)
    assert not [name for name in (*dir(SimCluster), *dir(ProcessCluster)) if "clerk" in name]


# --- real processes
# ----------------------------------------------------------------------------------------------------


def test_a_layout_takes_retain_bases(tmp_path: Path) -> None:
    for layout in (ProcessCluster(tmp_path, retain_bases=5).layout, replace(chaos.Layout(1), retain_bases=5)):
        assert layout.keep_exports == layout.retain_bases == 5


def test_a_process_cluster_has_the_members_of_a_local_cluster(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path)
    assert cluster.add_group.__self__.folder == cluster.folder
    assert set(names.LOCAL_CLUSTER_ATTRIBUTES) <= set(dir(LocalCluster(tmp_path)))
    assert isinstance(cluster, LocalCluster)
    local = cluster.leader_of.__self__
    assert cluster.wait_leaders == local.wait_leaders
    cluster.routes = {"server-1-0": {}}
    assert cluster.routes == local.routes == {"server-1-0": {}}


def test_a_plan_has_its_fields_in_the_old_order() -> None:
    plan = chaos.Plan(1.0, None, 7, "kill", chaos.Layout(), 4, False, Echo, ())
    assert (plan.machine, plan.disks, plan.bulk_bytes_s) == (Echo, (), 0)


def test_faults_have_their_old_names() -> None:
    chosen = parse_fault_names("partition-one,partition-leader,partition-halves")
    assert [fault.name for fault in chosen] == ["partition-isolate", "partition-minority"]


async def test_the_proxy_splits_hosts() -> None:
    async with open_proxy(dict.fromkeys("abc", "127.0.0.1:1"), Random(1)) as proxy:
        proxy.split([["a", "c"], ["b", "c"]])
        cut = {one + other for one in "abc" for other in "abc" if proxy.way(one, other).conditions == CUT}
        assert cut == {"ab", "ba"}
        proxy.set_between(["a"], ["b"], PERFECT)
        assert proxy.way("b", "a").conditions == PERFECT
