"""A pickle names modules, classes and attributes, private ones too. What earlier releases have pickled must still
load and work."""

import pickle
import re
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest

import shardkv
from shardkv import disks
from tests.tools.installed import install_release, made_once

RELEASES = {"0.10.0": "e416081", "1.0.0": "796c340", "1.1.0": "09fd167", "1.2.0": "c5bae62"}
SURFACE = Path(__file__).parents[1] / "surface/surface.txt"

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.system]


@pytest.fixture(params=RELEASES)
def pickled_by_release(request, tmp_path_factory, tmp_path):
    """A function that runs a program with the release, and returns its variable `result` through a pickle."""
    commit = RELEASES[request.param]
    python = made_once(tmp_path_factory, commit, lambda folder: install_release(folder, commit)) / "bin/python"

    def run(program):
        program = f"import pickle, sys, shardkv\n{program}\nsys.stdout.buffer.write(pickle.dumps(result))"
        return pickle.loads(subprocess.check_output([python, "-P", "-c", program], cwd=tmp_path))  # noqa: S301

    return run


def run_command(*words):
    subprocess.run([sys.executable, "-P", "-m", "shardkv.tools.cli.main", *map(str, words)], check=True, timeout=120)


def test_every_public_class_is_found_under_its_old_module(pickled_by_release):
    names = re.findall(r"^python (\S+): class\b", SURFACE.read_text(), re.MULTILINE)
    classes = pickled_by_release(f"""
import contextlib, pkgutil
result = {{}}
for name in {names}:
    with contextlib.suppress(AttributeError, ImportError):  # it is newer than the release
        result[name] = pkgutil.resolve_name(name)
""")
    assert {"shardkv.Row", "shardkv.disks.Finding", "shardkv.testing.World"} < set(classes)
    assert classes == {name: resolve_name(name) for name in classes}


def test_results_steps_and_the_client_of_a_store_load(pickled_by_release):
    kv, results, (check, *steps) = pickled_by_release("""
from shardkv import txn
kv = shardkv.open_sync("store")
kv.put("k", b"1")
with kv.watch(prefix="k") as watch:
    results = [kv.get("k"), *kv.scan(), next(watch)]
steps = [txn.check("k", version=1), txn.delete("k"), txn.put("k", b"2", ttl=60), txn.add("k"), txn.append("k", b"4")]
result = kv, results, [*steps, txn.expire("k", None), txn.get("k")]
""")
    assert [type(one) for one in results] == [shardkv.Versioned, shardkv.Row, shardkv.Change]
    assert {(one.value, one.version) for one in results} == {(b"1", 1)}
    with kv:
        assert kv.txn(*steps, when=[check]).results[-1].value == b"34"


def test_the_client_of_a_cluster_loads_and_connects(pickled_by_release, tmp_path):
    folder = tmp_path / "cluster"
    try:
        run_command("up", "--detach", "--dir", folder, "--ctrl-peers", 1, "--groups", 1, "--replicas", 1, "--shards", 1)
        program = f"result = shardkv.connect_sync({str(folder)!r}, deadline_s=60); result.add('n')"
        with pickled_by_release(program) as kv:
            assert kv.add("n") == 2
            assert b"_Unshown" in pickle.dumps(kv)  # so this test also covers the class of a token's text
    finally:
        run_command("down", "--dir", folder)


def test_findings_and_other_answers_about_disks_load(pickled_by_release, tmp_path):
    run_command("story", "lost-vote", tmp_path / "story")
    peer, verdict, lost, starts, entries = pickled_by_release(f"""
from shardkv import disks
old = disks.open({str(tmp_path / "story")!r})
peer = old.peers["server-1-2"]
result = peer, old.verdict(), list(old.lost_writes().writes), peer.starts(), list(peer.entries())
""")
    new = disks.open(tmp_path / "story")
    assert "two leaders" in repr(verdict.findings)
    assert {type(finding) for finding in verdict.findings} == {disks.Finding}
    assert lost and lost == list(new.lost_writes().writes)
    assert starts and starts == new.peers["server-1-2"].starts()
    assert entries and entries == list(new.peers["server-1-2"].entries())
    assert peer.starts() == starts
