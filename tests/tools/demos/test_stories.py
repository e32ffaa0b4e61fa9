"""Each story leaves directories in which its cause can be read."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from shardkv.tools.cli.main import cli
from shardkv.tools.demos.stories import STORIES, flip_bit, simulate_story_to_disks
from shardkv.tools.inspect.cluster.reader_client import peer_info, read_log_text_blocks
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place

pytestmark = pytest.mark.virtual


@pytest.fixture(scope="session")
def stories(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All of them, made once."""
    folder = tmp_path_factory.mktemp("stories")
    for name in STORIES:
        assert len(simulate_story_to_disks(name, folder / name)) == 9
    return folder


def entries(peer: Path) -> dict[int, dict[str, Any]]:
    lines = [line for block in read_log_text_blocks(peer, "jsonl") for line in block["text"].splitlines()]
    return {row["index"]: row for row in map(json.loads, lines)}


def keys(peer: Path) -> set[str]:
    return {op["key"] for row in entries(peer).values() for op in row.get("operations", ()) if op["command"] == "put"}


def everybody(folder: Path) -> list[Path]:
    return sorted(folder.iterdir())


@pytest.mark.slow
def test_a_lost_vote_makes_two_leaders_of_one_term_and_two_committed_entries_of_one_index(stories: Path) -> None:
    places = problem_texts_by_place(everybody(stories / "lost-vote"))
    assert list(places) == ["group 1"] and "committed entry" in places["group 1"][0]
    logs = [entries(stories / "lost-vote" / f"server-1-{peer}") for peer in range(3)]
    leaders = {(row["term"], row["leader"]) for log in logs for row in log.values() if row["kind"] == "noop"}
    twice = [term for term, _ in leaders]
    assert len(twice) > len(set(twice)), leaders


@pytest.mark.slow
def test_a_full_disk_refuses_puts_and_takes_deletes(stories: Path) -> None:
    folder = stories / "full-disk"
    assert problem_texts_by_place(everybody(folder)) == {}
    written = keys(folder / "server-1-0")
    assert any(key.startswith("evening") for key in written) and not any(key.startswith("refused") for key in written)


@pytest.mark.slow
def test_a_partitioned_leader_keeps_entries_that_nobody_else_has(stories: Path) -> None:
    folder = stories / "partitioned-leader"
    assert problem_texts_by_place(everybody(folder)) == {}, "an uncommitted tail is no fault"
    alone = [peer for peer in range(3) if any(k.startswith("lost") for k in keys(folder / f"server-1-{peer}"))]
    assert len(alone) == 1
    found = peer_info(folder / f"server-1-{alone[0]}")
    assert found["last"][1] > found["commit"]


@pytest.mark.slow
def test_a_controller_killed_in_a_move_leaves_a_change_posted_and_shards_frozen(stories: Path) -> None:
    folder = stories / "killed-in-a-move"
    assert problem_texts_by_place(everybody(folder)) == {}
    controllers = [peer_info(folder / f"server-0-{peer}")["config_committed"] for peer in range(3)]
    assert {(config["num"], config["next"]) for config in controllers} == {(1, 2)}
    states = {state for _, state, *_ in peer_info(folder / "server-2-0")["shards"]}
    assert "frozen" in states


def test_a_flipped_bit_is_named(stories: Path) -> None:
    places = problem_texts_by_place(everybody(stories / "flipped-bit"))
    (place,) = places
    assert place.endswith("server-1-2") and "log/entries, record" in places[place][0]


@pytest.mark.slow
def test_the_same_story_is_told_each_time(stories: Path, tmp_path: Path) -> None:
    simulate_story_to_disks("lost-vote", tmp_path / "again")
    for peer in everybody(tmp_path / "again"):
        assert entries(peer) == entries(stories / "lost-vote" / peer.name)


@pytest.mark.slow
def test_a_record_that_is_not_there_is_not_flipped(stories: Path) -> None:
    with pytest.raises(LookupError, match="0 times"):
        flip_bit(stories / "full-disk" / "server-1-0" / "log", "entries", b"no such key", b"payload")


def test_the_command_lists_and_refuses(tmp_path: Path) -> None:
    runner = CliRunner()
    assert all(name in runner.invoke(cli, ["story"]).output for name in STORIES)
    for arguments, text in (
        (["no-such", "x"], "there is no story"),
        (["lost-vote"], "name a directory"),
        (["lost-vote", str(tmp_path)], "exists already"),
    ):
        done = runner.invoke(cli, ["story", *arguments])
        assert done.exit_code == 2 and text in done.output
