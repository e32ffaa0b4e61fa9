"""`load` writes the row of an undo only over what the accident has left."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.tools.cli.data import wall_ms
from shardkv.tools.cli.main import cli
from shardkv.tools.common.json_rows import UndoCondition, json_row, value_hash
from shardkv.tools.loading import writer
from shardkv.tools.loading.writer import LoadRowCounts, Writer

DAY_S = 86_400
RESTORED = ("bad", "bad for a day", "deleted", "expired")
CHANGED = ("created again", "deleted before its expiry", "expired and created", "newer", "removed")


@pytest.fixture(autouse=True)
def in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def line(key: str, condition: UndoCondition | None, value: bytes = b"good") -> str:
    return json.dumps(json_row(key.encode(), value, 1) | (condition.json_fields() if condition else {})) + "\n"


def load(*options: str, code: int):
    done = CliRunner().invoke(cli, ["load", "undo.jsonl", "--dir", "store", *options], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done


def stored() -> dict[str, bytes]:
    with shardkv.open_sync("store") as kv:
        return {row.key.decode(): row.value for row in kv.scan()}


def left_alone(done) -> list[str]:
    return [one.partition("left alone: ")[2] for one in done.stderr.splitlines() if "left alone: " in one]


@pytest.fixture
def damaged() -> dict[str, bytes]:
    """A store after an accident and some later writes, with its undo file. Returns the store's values."""
    with shardkv.open_sync("store") as kv:
        left = {key: UndoCondition(kv.put(key, b"bad")) for key in (*RESTORED, *CHANGED, "repaired")}
        for key in ("bad for a day", "deleted before its expiry"):
            left[key] = UndoCondition(kv.put(key, b"bad", ttl=DAY_S), wall_ms() + DAY_S * 1000)
        for key in ("expired", "expired and created"):
            left[key] = left[key]._replace(if_expires_ms=wall_ms() - DAY_S * 1000)
        left |= dict.fromkeys(("deleted", "created again"), UndoCondition(0))
        kv.delete_many(["deleted", "expired", *(set(CHANGED) - {"newer"})], check=True)
        kv.put_many(dict.fromkeys(("newer", "created again", "expired and created"), b"newer"), check=True)
        kv.put("repaired", b"good")
    Path("undo.jsonl").write_text("".join(line(key, left[key]) for key in sorted(left)))
    return stored()


def test_only_untouched_keys_are_restored_and_the_dry_run_agrees(damaged):
    dry = load("--dry-run", code=1)
    assert stored() == damaged and [row.split("\t")[0] for row in dry.stdout.splitlines()] == [*RESTORED[:2]]
    assert "4 rows would be written, skipped 1 already restored, 5 changed; missing keys that would be" in dry.stderr
    done = load(code=1)
    assert done.stdout == "4 rows written, skipped 1 already restored, 5 changed\n" and "--unconditional" in done.stderr
    assert left_alone(done) == left_alone(dry) == [*CHANGED]
    assert stored() == damaged | dict.fromkeys(RESTORED, b"good")


def test_the_option_writes_all_rows_and_a_rerun_succeeds(damaged):
    assert load("--unconditional", code=0).stdout == "10 rows written\n"
    assert stored() == dict.fromkeys((*RESTORED, *CHANGED, "repaired"), b"good")
    counts = json.loads(load("--json", code=0).stdout)
    assert (counts["written"], counts["identical"], counts["changed"]) == (0, 10, 0)


def test_keep_existing_adds_to_the_conditions(damaged):
    assert load("--keep-existing", code=1).stdout == "2 rows written, skipped 6 existing, 2 changed\n"
    assert stored() == damaged | {"deleted": b"good", "expired": b"good"}


def test_an_expiry_that_the_accident_has_set_is_removed_although_the_value_is_the_same():
    with shardkv.open_sync("store") as kv:
        version = kv.put("a", b"good", ttl=DAY_S)
    Path("undo.jsonl").write_text(line("a", UndoCondition(version, wall_ms() + DAY_S * 1000)))
    assert load(code=0).stdout == "1 row written\n"
    with shardkv.open_sync("store") as kv:
        assert kv.ttl("a") is None


def test_an_unrelated_value_with_the_version_of_the_bad_one_is_left_alone():
    with shardkv.open_sync("store") as kv:
        versions = {key: kv.put(key, key.encode()) for key in ("bad", "unrelated")}
    bad = value_hash(b"bad")
    Path("undo.jsonl").write_text("".join(line(key, UndoCondition(versions[key], None, bad)) for key in versions))
    assert left_alone(load(code=1)) == ["unrelated"]
    assert stored() == {"bad": b"good", "unrelated": b"unrelated"}


async def test_rows_with_and_without_conditions_count_in_order():
    async with shardkv.open("store") as kv:
        conditions = [UndoCondition(0), UndoCondition(0), None, UndoCondition(2), UndoCondition(2)]
        await (one := Writer(wall_ms)).write(kv, [(n, b"a", b"%d" % n, None, it) for n, it in enumerate(conditions)])
        assert (await kv.get("a")).value == b"3" and one.counts == LoadRowCounts(written=3, changed=2, line=4)


async def test_a_write_between_the_read_and_the_load_is_kept(monkeypatch):
    write_many, rounds = writer.many.write_many, []

    async def write_after_others(kv, values, step, limit):
        if not values or rounds:
            return await write_many(kv, values, step, limit)
        rounds.append(values)
        await kv.put_many({"newer": b"newer", "other load": b"good", "brief": b"newer"}, check=True)
        await kv.delete("expires")
        results = await write_many(kv, values, step, limit)
        await kv.delete("brief")
        return results

    async with shardkv.open("store") as kv:
        left = {
            key: UndoCondition(await kv.put(key, b"bad"), 1) for key in (b"bad", b"newer", b"other load", b"expires")
        }
        left[b"brief"] = UndoCondition(0)
        monkeypatch.setattr(writer.many, "write_many", write_after_others)
        await (one := Writer(wall_ms)).write(kv, [(1, key, b"good", None, it) for key, it in left.items()])
    assert stored() == {"bad": b"good", "newer": b"newer", "other load": b"good", "expires": b"good"}
    assert one.counts == LoadRowCounts(written=2, identical=1, changed=2, line=1)
