"""The first release's commands, options and JSON keys, used as its docs did."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.store.failpoints import FAILPOINTS
from shardkv.tools.cli import legacy as commands
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT
from shardkv.tools.legacy import names
from tests.mutants.catalogue import MUTANTS
from tests.support.release_programs import run_python

pytestmark = pytest.mark.real_starts

SHARDKV = "-m shardkv.tools.cli.main"


def rows(*words: object) -> list[dict]:
    done = CliRunner().invoke(cli, [*map(str, words), "--json"])
    assert done.exit_code in (0, 1), done.output
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("story") / "lost-vote"
    rows("story", "lost-vote", folder)
    return folder


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("options", "indexes"),
    [
        ("--first 3 --last 5", [3, 4, 5]),
        ("--last 2 --first 0", [1, 2]),
        ("--first 3 --limit 2", [3, 4]),
        ("--last 0", []),
        ("--to 9 --last 2", [8, 9]),  # as in 68f5d17
    ],
)
def test_last_is_an_index_after_first(story: Path, options: str, indexes: list[int]) -> None:
    assert [row["index"] for row in rows("inspect", "log", story / "server-2-0", *options.split())] == indexes


def test_history_and_replay_begin_at_a_base(story: Path, tmp_path: Path) -> None:
    peer, base = story / "server-2-0", tmp_path / "base.skv"
    rows("inspect", "export", peer, base)
    history = rows("inspect", "history", peer, "evening-2", "--base", base)[0]
    replay = rows("inspect", "replay", peer, "--to-index", "commit", f"--base={base}")[0]
    assert "base.skv" in history["told_from"] and history["told_from"] == history["start"]
    assert "base.skv" in replay["base"] and replay["base"] == replay["start"]


def test_diff_and_timeline_have_their_old_keys(story: Path) -> None:
    *ranges, summary = rows("inspect", "diff", story, "--group", 1)
    assert ranges and all(row["purged"] == row["compacted"] for row in (*ranges, summary["first_difference"]))
    crashes = [row for row in rows("inspect", "timeline", story) if row["kind"] == "crash"]
    assert crashes and all(row["since_ms"] == row["time_ms"] for row in crashes)


@pytest.mark.slow
@pytest.mark.process
def test_a_cluster_with_the_old_option_failpoints_and_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_DIR", str(tmp_path))
    monkeypatch.setenv("SHARDKV_FAILPOINTS", "image.send=sleep:1")
    try:
        run_python(
            f"{SHARDKV} up --detach --retain-bases 5 --ctrl-peers 1 --groups 1 --replicas 1",
            PACKAGE_IMPORT_ROOT / "docs",
        )
        armed = {row["name"] for row in rows("failpoints", "server-1-0", "purge.done=sleep:1") if row["armed"]}
        status = rows("status")
    finally:
        rows("down")
    assert "keep_exports = 5" in (tmp_path / "server-1-0.toml").read_text()
    assert armed == {"snapshot.send", "compact.done"}
    assert [(row["refill"], row["odd"], row["mended"], row["scrub"]["mended"]) for row in status] == [
        (False, {}, [], 0)
    ] * 2


def test_each_old_failpoint_and_planted_bug_has_a_successor() -> None:
    import shardkv.peer.host  # noqa: F401  # it loads the failpoints

    steps = ("purge", "start.mend", *(f"image.{step}" for step in ("clear", "stage", "intent", "flip", "reset")))
    for name in ("image.send", *(f"{step}.{when}" for step in steps for when in ("begin", "commit", "done"))):
        assert names.translate_old_failpoint_setting(name) in FAILPOINTS
    assert set(commands.RENAMED_PLANTED_BUGS.values()) <= set(MUTANTS)


@pytest.mark.parametrize(
    "command",
    [
        "",
        "up",
        "status",
        pytest.param("powercut", marks=pytest.mark.linux("shardkv powercut")),
        "inspect log",
        "inspect history",
        "inspect replay",
    ],
)
def test_help_shows_nothing_old(command: str) -> None:
    done = CliRunner().invoke(cli, [*command.split(), "--help"])
    old = ("mutants", "scenarios", "--retain-bases", "--base", "--first", "--plant", "refill", "told_from")
    assert done.exit_code == 0 and not [word for word in old if word in done.output]


def test_an_error_names_todays_option() -> None:
    assert "Invalid value for '--keep-exports':" in CliRunner().invoke(cli, ["up", "--keep-exports", "-1"]).output


# --- commands that test shardkv itself
# ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("store --states 500", "store --states 500"),
        ("--plant list", "--plant list"),
        ("--recording kept --state 3", "--recording kept --state 3"),
        ("--seed 3", "store peer --seed 3"),
        ("", None),
        ("--help", None),
        ("--check true store", None),
        ("--seed 3 -- python save.py", None),
    ],
)
def test_which_powercut_is_meant(line: str, words: str | None) -> None:
    assert commands._old_powercut_arguments(line.split()) == (words and words.split())


@pytest.mark.medium
def test_they_run_in_a_checkout(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/__init__.py").write_text("raise SystemExit('these are the tests of the user')")
    said = run_python(f"{SHARDKV} mutants --list purge-without-its-base --json", tmp_path)
    assert json.loads(said)["name"] == "compaction-without-its-base"


@pytest.mark.system
def test_scenarios_and_powercut_run_in_a_checkout(tmp_path: Path) -> None:
    assert "5D" in run_python(f"{SHARDKV} scenarios --match '5D, kvraft 3' --list", tmp_path)
    assert "no scenario has" in run_python(f"{SHARDKV} scenarios --match nothing", tmp_path, 2)
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed")
    report = json.loads(run_python(f"{SHARDKV} powercut store --states 10 --jobs 1 --json", tmp_path))
    assert (report["target"], report["failures"]) == ("store", []) and report["recovered"] >= 10


@pytest.mark.medium
def test_without_a_checkout_they_say_where_they_are(tmp_path: Path) -> None:
    shutil.copytree(
        PACKAGE_IMPORT_ROOT / "shardkv", tmp_path / "shardkv", ignore=shutil.ignore_patterns("__pycache__", "*.so")
    )
    (line,) = run_python(f"{SHARDKV} powercut store", tmp_path, 3).splitlines()
    assert "`python -m tests.powercut` in a checkout" in line
