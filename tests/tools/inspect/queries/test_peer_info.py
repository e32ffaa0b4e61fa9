"""`inspect info` begins with what the peer is, and what it would recover."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv import disks
from shardkv.ctrler.config_store import RECORD_FORMAT_VERSION, addresses_key
from shardkv.raftlog.codec import dumps
from shardkv.testing import SimpleMachine
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Put
from tests.support.disks import FIRST, SECOND, put_current_config, put_next_config
from tests.tools.inspect.helpers import browser_data, read_in_process, run
from tests.tools.inspect.modelled_peer import make_modelled_log
from tests.tools.inspect.peer_builder import CLUSTER, PeerBuilder, command, commands, journal_record, noop
from tests.tools.inspect.small_peer import damage_record


def test_a_controller_recovers_the_configuration_in_its_log(tmp_path: Path) -> None:
    steps = [
        put_next_config(FIRST, 0),
        put_current_config(FIRST, 0),
        put_next_config(SECOND, 1),
        put_current_config(SECOND, 1),
    ]
    log = [noop(2, 2, 0), *(command(3 + n, 2, one) for n, one in enumerate(steps))]
    directory = PeerBuilder(0, log, 5, gid=0).write(tmp_path)
    assert run("info", directory)[1].splitlines()[:3] == [
        "server-0-0 is a controller, which assigns shards to groups. It does not run.",
        "server-0-0 would recover configuration 1 with change 2 unfinished, from an empty state plus 5 entries",
        "  its log has 1 more entry, which this disk does not mark as committed; then it has configuration 2",
    ]
    assert json.loads(run("info", directory, "--json")[1])["config"] == {"num": 0, "next": None, "json": ""}


def test_a_group_recovers_its_snapshot_and_the_committed_entries(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    found = json.loads(run("info", past.write(tmp_path, 20, 28), "--json")[1])["recovers"]
    assert found["text"] == f"{len(past.rows[28])} keys in shards 0-3, from the snapshot at index 20 plus 8 entries"
    assert (found["snapshot"], found["entries"], found["later"]) == (20, 8, past.last - 28)


def test_a_damaged_last_entry_does_not_hide_the_rest(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    directory = past.write(tmp_path, 20, 28)
    damage_record(directory, "log", "entries", past.last.to_bytes(8, "big"))
    code, out, _ = run("info", directory, "--json")
    found = json.loads(out)
    assert (code, found["last"], len(found["records_wrong"])) == (1, [2, past.last - 1], 1)
    assert "cannot be computed" in found["recovers"]["later_text"]


def test_the_number_of_shards_comes_from_the_settings_or_is_not_known(tmp_path: Path) -> None:
    directory = PeerBuilder(0, commands(2, 4, 2), 4).write(tmp_path)
    for cluster, rows in ((bytes(16), 0), (CLUSTER, 3)):
        (tmp_path / "cluster.toml").write_text(f'cluster = "{cluster.hex()}"\nshards = 3\n')
        found = json.loads(run("info", directory, "--json")[1])
        assert len(found["shards"]) == rows and ("cannot be computed" in found["recovers"]["text"]) == (not rows)


def test_an_old_log_beside_a_new_state_is_a_finding(tmp_path: Path) -> None:
    directory = make_modelled_log(1).write(tmp_path / "new", 20, 28)
    shutil.rmtree(directory / "log")
    shutil.copytree(make_modelled_log(1, 5).write(tmp_path / "old", 5, 5) / "log", directory / "log")
    code, out, _ = run("info", directory)
    assert code == 1 and "log/ and state/ do not fit" in out.splitlines()[1]


def test_the_first_line_says_how_the_last_run_ended(tmp_path: Path) -> None:
    for last, words in (("stop", "It was stopped cleanly."), ("vote", "It has crashed or was killed.")):
        peer = PeerBuilder(
            0,
            [command(2, 2, put_current_config(FIRST, 0))],
            2,
            gid=0,
            journal=[journal_record(0, "start", 1), journal_record(1, last, 2)],
        )
        out = run("info", peer.write(tmp_path / last))[1]
        assert out.splitlines()[0].endswith(words) and "group 1 has shard" in out and "…" not in out


def test_a_controllers_records_are_shown_as_configurations_with_the_present_servers(tmp_path: Path) -> None:
    report = Put(addresses_key(1).encode(), dumps([RECORD_FORMAT_VERSION, {"added": "localhost:1"}, CLUSTER]), 0)
    steps = [put_next_config(FIRST, 0), put_current_config(FIRST, 0), put_next_config(SECOND, 1), report]
    peer = PeerBuilder(0, [command(2 + n, 2, one) for n, one in enumerate(steps)], 5, gid=0).write(tmp_path)
    with read_in_process():
        assert json.loads(run("info", peer, "--json")[1])["servers"] == [[1, ["added"]]]
        assert "group 1: added" in run("info", peer)[1]
        out = run("replay", peer, "--to-index", 4, "--scan")[1]
        assert "\nconfiguration 1 with change 2 unfinished\n  group 1 has shards" in out
        assert "the latest change, to configuration 2: group 1 has" in out and "\\" not in out
        run(peer, "--html", tmp_path / "page")
    assert "the latest change, to configuration 2" in str(browser_data(tmp_path / "page"))


def test_a_controllers_operation_names_its_record_and_its_change(tmp_path: Path) -> None:
    steps = [put_next_config(FIRST, 0), put_current_config(FIRST, 0), put_next_config(SECOND, 1)]
    steps += [Put(b"next", b"no record"), Put(b"other", b"")]
    peer = PeerBuilder(0, [command(index, 2, step) for index, step in enumerate(steps, 2)], 6, gid=0).write(tmp_path)
    expected = [("next", 1), ("current", 1), ("next", 2), (None, None), (None, None)]
    with read_in_process():
        entries = disks.open(peer).peers[peer.name].entries()
        assert [(one.record, one.num) for entry in entries for one in entry.operations] == expected
        for place in (peer, tmp_path):
            rows = map(json.loads, run("log", place, "--json")[1].splitlines())
            assert [(one["record"], one["num"]) for row in rows for one in row.get("operations", ())] == expected
        assert "current" not in run("log", peer, "--json", "--redact")[1]


def test_an_embedded_store_is_named_by_its_folder(tmp_path: Path) -> None:
    with shardkv.open_sync(folder := tmp_path / "notes") as kv:
        kv.put("key", b"value")
    with read_in_process():
        out = run("info", folder)[1]
        assert out.startswith(f"{folder} is an embedded store") and "server-0-0" not in out
        assert run("scan", folder)[1].endswith("\n1 row\n")


class Last(SimpleMachine):
    tables = ("last",)

    def execute(self, txn, command):
        txn.put("last", b"command", command)
        return b"ok"


@pytest.mark.slow
def test_a_users_own_state_is_not_checked_but_damage_to_it_is_found(tmp_path: Path) -> None:
    async def body(world):
        group = SimGroup(world, 1, 3, Last)
        group.start()
        await group.client().call(b"tea")
        await trio.sleep(60)
        return write_directories([group], tmp_path)[0]

    def verdict():
        found = json.loads(run(tmp_path, "--json")[1])
        return found["result"], [one["kind"] for one in found["findings"] if one["place"] == str(peer)]

    peer = simulate(body)
    with read_in_process():
        assert verdict() == ("fine", ["not-compared"])
        assert [run(*words)[0] for words in (["info", peer], ["scan", peer], [tmp_path, "--html", tmp_path / "p"])] == [
            0,
            3,
            0,
        ]
        file = peer / "state" / "data.mdb"
        good = file.read_bytes()
        for old, new in ((b"tea", b"sea"), (b"last@0", b"lasu@0")):
            file.write_bytes(good.replace(old, new))
            assert verdict() == ("faulty", ["damaged"])
