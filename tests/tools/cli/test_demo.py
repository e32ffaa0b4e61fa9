"""What `shardkv demo` prints and leaves behind. tests/tools/cluster/test_processes.py plays the scenario's variants."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.tools.cli.main import cli
from shardkv.tools.demos.demo import DemoResult, record_recovered_disk_state


@pytest.fixture
def demo(monkeypatch, tmp_path):
    """Runs the command with a scenario that only creates its directories, and returns the output."""

    def run(*words, outcome=None):
        outcome = outcome or DemoResult(True, seconds=2.5, rpcs=800, ops=120, recovered=True, killed="server-0-2")

        async def run_demo(folder, copy_to, **how) -> DemoResult:
            for made in filter(None, [folder, outcome.killed and copy_to]):
                (made / "log").mkdir(parents=True)
            return outcome

        monkeypatch.setattr("shardkv.tools.demos.demo.run_demo", run_demo)
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
        done = CliRunner().invoke(cli, ["demo", *words])
        assert done.exit_code == (0 if outcome.passed else 1)
        return done.output

    return run


def disks_named(output):
    return re.findall(r" inspect info (\S+)", output)


@pytest.mark.slow
@pytest.mark.process
def test_it_tells_its_story_and_the_pasted_command_shows_the_disk_that_was_recovered(tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path), "PATH": os.defpath}  # as after `make demo`
    how = {"env": environment, "capture_output": True, "text": True, "timeout": 100, "check": True}
    output = subprocess.run([sys.executable, "-m", "shardkv", "demo", "--peers", "3"], **how).stdout
    story = " ".join(output.split())
    (killed, snapshot), *_ = re.findall(
        r"Killed (\S+) .* \1 restarted, and recovered configuration 2 .*? entry (\d+),", story
    )
    assert "While it was down, group 2 joined and took over 6 shards (configuration 3)" in story
    words = re.sub(r"(?<!\S)'?/\S+", "", story)  # without the paths, whose random names may contain "5D"
    assert not re.search("kvraft|5D|write-up", words)
    shown = subprocess.run(output.splitlines()[-1], shell=True, **how).stdout
    assert f"{killed} would recover configuration 2, from the snapshot at index {snapshot}" in shown
    assert sum(file.stat().st_size for file in tmp_path.rglob("*")) < 1 << 20


@pytest.mark.slow
@pytest.mark.process
def test_a_reader_that_leaves_early_gets_no_cluster_left_behind(tmp_path):
    line = f"{shlex.quote(sys.executable)} -m shardkv demo --peers 3 | head -6"
    subprocess.run(line, shell=True, env={**os.environ, "TMPDIR": str(tmp_path)}, capture_output=True, timeout=100)
    assert [path.name for path in tmp_path.glob("*/*")] == ["killed-of-3"]


@pytest.mark.parametrize(
    ("snapshot", "entries", "words"),
    [(16, 3, "a snapshot up to log entry 16, and replayed 3 entries"), (0, 1, "no snapshot, and replayed 1 entry")],
)
def test_it_says_what_was_recovered(snapshot, entries, words):
    outcome = DemoResult(killed="server-0-2")
    record_recovered_disk_state(
        outcome, {"recovers": {"snapshot": snapshot, "entries": entries}, "config_committed": {"num": 7}}
    )
    assert (
        f"server-0-2 restarted, and recovered configuration 7 from its own disk: it loaded {words}"
        in outcome.recovery()
    )


def test_it_prints_the_result_line_of_the_lab(demo):
    assert "\n  ... Passed --  time  2.5s #peers 3 #RPCs   800 #Ops  120\n" in demo("--peers", "3")


def test_each_run_replaces_the_copy_of_the_last_one(demo, tmp_path):
    first, again = disks_named(demo()), disks_named(demo())
    assert first == again == sorted(map(str, tmp_path.glob("*/*"))) and len(first) == 2
    assert len(list(tmp_path.iterdir())) == 1


def test_it_deletes_nothing_behind_a_link_that_has_the_name_of_its_folder(demo, tmp_path):
    (precious := tmp_path / "other" / "killed-of-3" / "precious").mkdir(parents=True)
    (tmp_path / f"shardkv-demo-{os.getuid()}").symlink_to(tmp_path / "other")
    (disk,) = disks_named(demo("--peers", "3"))
    assert precious.exists() and Path(disk, "log").exists() and not list(tmp_path.glob("*/cluster"))


def test_with_json_it_prints_only_json_and_leaves_nothing(demo, tmp_path):
    assert json.loads(demo("--peers", "3", "--json"))["passed"] and not list(tmp_path.iterdir())


def test_with_keep_it_says_where_the_directories_are(demo, tmp_path):
    output = demo("--peers", "3", "--keep")
    (cluster,) = tmp_path.glob("*/cluster")
    assert f"are kept in {cluster}" in output and disks_named(output) == [str(cluster.with_name("killed"))]


def test_a_run_that_failed_before_the_kill_names_no_disk(demo):
    output = demo("--peers", "3", outcome=DemoResult(False, error="no leader"))
    assert "... FAILED --" in output and "no leader" in output and not disks_named(output)
