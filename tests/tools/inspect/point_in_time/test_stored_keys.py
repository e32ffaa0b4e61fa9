"""Which prefix takes the space, what a backup has, and how two backups differ."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import shardkv
from shardkv.tools.cli.inspect import size_commands
from shardkv.tools.cli.main import cli
from shardkv.tools.inspect.point_in_time.prefix_sizes import prefix_sizes
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.write_scenarios import run_write_scenario

pytestmark = pytest.mark.slow

VALUES = {b"img/a/1": bytes(500), b"img/b": bytes(300), b"user1": b"x" * 20, b"user22": b"y", b"user": b"z"}
VALUES |= {b"\xff\x00\x01": b"", b"0xff0001": b""}


def objects(*arguments: object, code: int = 0) -> list[dict]:
    found, out, said = run(*arguments, "--json")
    assert found == code, said
    return list(map(json.loads, out.splitlines()))


def back_up(file: Path, *options: object) -> Path:
    done = CliRunner().invoke(cli, ["backup", str(file), *map(str, options)])
    assert done.exit_code == 0, done.output
    return file


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A cluster at three times, a backup of each, and an embedded store with the keys of the first."""
    folder = tmp_path_factory.mktemp("stored")

    async def story(world, cluster) -> None:
        kv = cluster.client()
        await kv.put_many(VALUES, check=True)
        write_directories(cluster._raft_groups(), folder / "plain")
        await kv.put("brief", b"1", ttl=2)
        await kv.put("long", b"1", ttl=900)
        write_directories(cluster._raft_groups(), folder / "old")
        await trio.sleep(5)
        await kv.put_many({"user": b"z", "user22": b"\x1b", "new\x1b": b""}, check=True)
        await kv.delete("img/b")
        await kv.expire("user1", 900)

    run_write_scenario(folder / "new", story)
    with shardkv.open_sync(folder / "store") as kv:
        kv.put_many(VALUES, check=True)
    with read_in_process():
        for name in ("plain", "old", "new"):
            back_up(folder / f"{name}.backup", "--from", folder / name)
        yield folder


@pytest.mark.parametrize("place", ["plain", "plain.backup", "store"])
def test_the_largest_prefixes_come_first(folder, monkeypatch, place: str) -> None:
    monkeypatch.setattr(size_commands, "ROWS_PER_SCAN_PAGE", 2)
    *parts, total = objects("scan", folder / place, "--sizes", "--limit", 2)
    assert [tuple(part.values()) for part in parts] == [("img/", "anything", 2, 812), ("user", "digit", 2, 32)]
    assert total == {"total_keys": len(VALUES), "total_bytes": sum(map(len, [*VALUES, *VALUES.values()]))}
    lines = run("scan", folder / place, "--sizes", "--prefix", "img/", "--limit", 1)[1].splitlines()
    assert [line.split()[:4] for line in lines[1:3]] == [
        ["507", "62.4%", "1", "img/a/*"],
        ["305", "37.6%", "1", "(others,"],
    ]


@given(st.sets(st.text("a1/:\né", max_size=4).map(str.encode), max_size=30))
def test_each_part_counts_all_keys_that_its_pattern_matches(keys: set[bytes]) -> None:
    tests = {"anything": lambda rest: True, "digit": lambda rest: rest[:1].isdigit(), "nothing": lambda rest: not rest}
    parts = prefix_sizes(((key, 0) for key in sorted(keys)), b"", 99).largest
    assert sum(part.keys for part in parts) == len(keys)
    for prefix, followed_by, count, _ in parts:
        assert count == sum(key.startswith(prefix) and tests[followed_by](key[len(prefix) :]) for key in keys)


def test_a_text_key_is_not_shown_like_a_binary_one(folder) -> None:
    shown = [line.split()[0] for line in run("scan", folder / "store")[1].splitlines() if "0xff0001" in line]
    assert shown == ["'0xff0001'", "0xff0001"]


def test_each_kind_of_difference_is_named(folder) -> None:
    files = folder / "old.backup", folder / "new.backup"
    *keys, end = objects("diff", *files, code=1)
    changes = {"brief": "expired", "img/b": "removed", "new\x1b": "added", "user1": "expiry", "user22": "changed"}
    assert {row["key"]: row["change"] for row in keys} == changes and end["same"] == 5
    assert [keys[-1][side]["value"] for side in ("before", "after")] == ["y", "\x1b"]
    assert "changed  user22  y -> 0x1b\n" in (text := run("diff", *files)[1]) and "\x1b" not in text


def test_equal_keys_in_other_shards_are_no_difference(folder, tmp_path) -> None:
    file = back_up(tmp_path / "store.backup", "--folder", folder / "store")
    assert objects("diff", folder / "plain.backup", file)[0]["same"] == len(VALUES)
    assert "an embedded store" in run("info", file)[1]


def test_shards_that_a_backup_lacks_are_neither_removed_nor_equal(folder, tmp_path) -> None:
    file = back_up(tmp_path / "part.backup", "--from", folder / "plain", "--without", 2)
    (end,) = objects("diff", folder / "plain.backup", file, code=3)
    assert end["not_compared"] and "made without" in end["limits"][0]
    assert "INCOMPLETE" in run("info", file)[1]


def test_info_takes_a_backup_beside_a_peer(folder) -> None:
    backup, peer = objects("info", folder / "plain.backup", folder / "plain" / "server-1-0")
    assert [backup[name] for name in ("cluster", "keys", "shard_count", "groups")] == [peer["cluster"], 7, 4, 2]


def test_a_corrupt_or_missing_backup_gives_no_answer(folder, tmp_path) -> None:
    good, cut = folder / "plain.backup", tmp_path / "cut.backup"
    cut.write_bytes(good.read_bytes()[:-1])
    assert run("info", cut)[:2] == (1, "")
    assert run("diff", good, cut)[:2] == run("diff", good, tmp_path / "none")[:2] == (3, "")
    assert run("diff", good)[0] == 2
