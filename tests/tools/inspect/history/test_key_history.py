"""`inspect history`: across moves and exports, with all peers at hand, and where its knowledge ends."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from shardkv.ctrler.config_store import pack_grants
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.versioned import encode_row
from shardkv.peer.tokens import Grant
from shardkv.raftlog.machine import encode_operations, plain
from shardkv.raftlog.net.access import Role, token_id
from shardkv.raftlog.storage import state_tables, write_applied
from shardkv.raftlog.types import Entry
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.copies.export import export_peer
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import open_state_view
from shardkv.tools.inspect.history import key_in_cluster, key_on_peer
from shardkv.wire import protocol as p
from shardkv.wire.shard_copy import encode_entries, encode_live_copy_position, new_empty_shard_summary
from tests.support.disks import FIRST, put_current_config, put_next_config
from tests.tools.inspect.helpers import run
from tests.tools.inspect.modelled_peer import ModelledLog, make_modelled_log
from tests.tools.inspect.peer_builder import MEMBERS, NOON_MS, PeerBuilder, command, noop

pytestmark = pytest.mark.usefixtures("reads_in_process")

NEW = new_empty_shard_summary


def told(*arguments: object, code: int = 0) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    found, out, err = run("history", *arguments, "--json")
    assert (found, err) == (code, "")
    _, *rows, end = map(json.loads, out.splitlines())
    return rows, end


def log(*commands: p.Command, from_ms: int = NOON_MS) -> list[Entry]:
    return [noop(2, 2, 0), *(command(3 + n, 2, one, time_ms=from_ms + 100 * n) for n, one in enumerate(commands))]


def test_a_key_is_followed_from_group_to_group_whatever_the_clocks_say(tmp_path: Path) -> None:
    """The shard goes from group 2 to group 1, whose clock is an hour behind, and back."""
    there = [p.Install(0, 1, NEW(1)), p.Put(b"k", b"1"), p.Delete(b"k"), *[p.Freeze(0, 2, 1, ())] * 2]
    back = [p.Install(0, 3, NEW(3)), p.Put(b"k", b"3")]
    between = [p.Install(0, 2, NEW(2)), p.Put(b"k", b"2"), p.Freeze(0, 3, 2, ())]
    for peer in range(2):
        PeerBuilder(peer, log(*there, *back), 9, gid=2).write(tmp_path)
        PeerBuilder(peer, log(*between, from_ms=NOON_MS - 3_600_000), 5).write(tmp_path)
    rows, end = told(tmp_path, "k", "--shards", 1, code=3)  # there is no controller
    assert " ".join(row["peer"][7] + row["command"] for row in rows) == (
        "2install 2put 2delete 2freeze 1install 1put 1freeze 2install 2put"
    )
    assert (end["now"]["peer"], end["now"]["value"]) == ("server-2-0", "3")
    assert end["limits"] == ["no controller at hand has a configuration, so other groups may have had the shard too"]


def test_of_many_puts_in_one_transaction_only_that_of_the_key_is_worded(tmp_path: Path) -> None:
    batch = p.Transact((), tuple(p.SetStep(b"k%d" % number, b"v%d" % number) for number in range(256)))
    directory = PeerBuilder(0, log(p.Install(0, 1, NEW(1)), p.Put(b"k7", b""), batch), 5).write(tmp_path)
    line = "transact: put k7 = v7, and puts of 255 other keys  -> done, version 2 "
    assert line in run("history", directory, "k7", "--shards", 1)[1]
    assert len(told(directory, "k7", "--shards", 1)[0][-1]["steps"]) == 256


def test_of_many_conditional_puts_only_that_of_the_key_is_worded_with_its_own_outcome(tmp_path: Path) -> None:
    keys = [b"k%d" % number for number in range(200)]
    batch = p.Transact((), tuple(p.Transact((p.Check(key, 0),), (p.SetStep(key, b"v"),)) for key in keys))
    directory = PeerBuilder(0, log(p.Install(0, 1, NEW(1)), p.Put(b"k7", b""), p.Put(b"k19", b""), batch), 6).write(
        tmp_path
    )
    for key, outcome in (("k7", "check failed"), ("k8", "done")):
        line = f"transact: (if {key} is missing, put {key} = v), and steps on 199 other keys  -> {outcome}"
        assert line in run("history", directory, key, "--shards", 1)[1]
        assert f"{line}  " in run("log", directory, "--key", key, "--outcomes", "--shards", 1)[1]
    told = run("log", directory, "--prefix", "k19", "--outcomes", "--shards", 1)[1]
    assert "and steps on 189 other keys  -> done, but inner check 1 failed" in told


def test_each_transaction_that_writes_the_key_names_its_version(tmp_path: Path) -> None:
    put = p.SetStep(b"k", b"1")
    transactions = [
        p.Transact((), (put,)),
        p.Transact((p.Check(b"k", 0),), (), (put,)),
        p.Transact((), (p.AddStep(b"k", 4),)),
        p.Transact((), (p.Transact((), (p.AddStep(b"k", 1),)),)),
        p.Transact((p.Check(b"k", 4),), (put,), (p.AddStep(b"k", 1),)),
        p.Transact((), (p.ExpireStep(b"k", 60_000),)),
        p.Transact((), (p.GetStep(b"k"), p.SetStep(b"other", b""))),
    ]
    directory = PeerBuilder(0, log(p.Install(0, 1, NEW(1)), *transactions), 10).write(tmp_path)
    rows, _ = told(directory, "k", "--shards", 1)
    said = [row["outcome"]["text"] for row in rows[1:]]
    assert said == [
        "done, version 1",
        "check failed, else done, version 2",
        "done, version 3, now 5",
        "done, version 4, now 6",
        "done, version 5",
        "done",
        "done",
    ]


def test_a_minority_of_the_disks_may_lack_the_newest_writes(tmp_path: Path) -> None:
    entries = log(p.Install(0, 1, NEW(1)), p.Put(b"k", b"1"), p.Put(b"k", b"2"))
    behind = PeerBuilder(0, entries[:-1], 4).write(tmp_path)
    assert "-- last known, at index 4 of server-1-0: k: version 1" in run("history", behind, "k", "--shards", 1)[1]
    doubt = "the newest writes of group 1: only 1 of 3 voters were read"
    assert doubt in told(tmp_path, "k", "--shards", 1, code=3)[1]["limits"]
    PeerBuilder(1, entries, 5).write(tmp_path)
    out = run("history", tmp_path, "k", "--shards", 1)[1]
    assert "-- last known, at index 5 of server-1-1: k: version 2" in out and "newest writes" not in out


@pytest.mark.medium
def test_if_no_disk_serves_the_shard_any_minority_may_lack_its_arrival(tmp_path: Path) -> None:
    def limits() -> list[str]:
        return told(tmp_path, "k", "--shards", 1, code=3)[1]["limits"]

    PeerBuilder(0, log(), 2, gid=3).write(tmp_path)
    assert "the newest writes of group 3: only 1 of 3 voters were read" in limits()
    for peer in range(3):
        PeerBuilder(peer, log(p.Install(0, 1, NEW(1)), p.Put(b"k", b"1"), p.Freeze(0, 2, 2, ())), 5).write(tmp_path)
    assert "the shard is given to group 2, and none of its peers can be read here" in limits()
    PeerBuilder(0, log(), 2, gid=2).write(tmp_path)
    assert "the newest writes of group 2: only 1 of 3 voters were read" in limits()
    for peer in range(3):
        PeerBuilder(peer, log(p.Install(0, 2, NEW(2))), 3, gid=2).write(tmp_path / "served")
    PeerBuilder(0, log(), 2, gid=3).write(tmp_path / "served")
    assert not any("voters" in limit for limit in told(tmp_path / "served", "k", "--shards", 1, code=3)[1]["limits"])


def test_a_voter_that_was_not_read_may_have_committed_the_last_write(tmp_path: Path) -> None:
    def is_doubted() -> bool:
        return "committed the last operations" in str(told(tmp_path, "k", "--shards", 1, code=3)[1]["limits"])

    entries = log(p.Install(0, 1, NEW(1)), p.Put(b"k", b"1"), p.Delete(b"k"))
    PeerBuilder(0, entries, 4).write(tmp_path)
    PeerBuilder(1, entries[:-1], 4).write(tmp_path)
    assert is_doubted()
    PeerBuilder(2, entries[:-1], 4).write(tmp_path)
    assert not is_doubted()


def test_a_group_that_had_the_shard_and_is_gone_is_named(tmp_path: Path) -> None:
    PeerBuilder(0, log(put_next_config(FIRST, 0), put_current_config(FIRST, 0)), 4, gid=0).write(tmp_path)
    for peer in range(2):
        PeerBuilder(peer, log(), 2, gid=9).write(tmp_path)
    (limit,) = told(tmp_path, "k", code=3)[1]["limits"]
    gid = FIRST.shards[FIRST.shard_of("k")]
    assert limit == f"a configuration gives the shard to group {gid}, and none of its peers can be read here"


def test_the_other_peers_decide_what_is_committed(tmp_path: Path) -> None:
    entries = log(p.Put(b"k", b"acknowledged"))
    directory = PeerBuilder(0, entries, 2, gid=0).write(tmp_path)
    assert [row["fate"] for row in told(directory, "k")[0]] == ["unknown"]
    other = PeerBuilder(1, entries, 2, gid=0).write(tmp_path)
    rows, end = told(directory, "k")
    assert (rows[0]["fate"], rows[0]["committed"], end["now"]["value"]) == ("yes", True, "acknowledged")
    assert run("get", directory, "k")[1].endswith("acknowledged\n")
    assert run("replay", directory, "--to-index", "commit")[1].startswith("at index 3,")
    assert "do not show" not in run("log", directory)[1] and "up to 3 are committed" in run("info", directory)[1]
    shutil.rmtree(other)
    PeerBuilder(1, [entries[0], noop(3, 3, 1)], 3, gid=0).write(tmp_path)
    assert all("[never committed]" in run("history", place, "k")[1] for place in (directory, tmp_path))
    assert "after 2 were never committed" in run("log", directory)[1]


@pytest.mark.parametrize(("base", "gaps"), [(4, []), (6, ["server-0-1: entries 1..6 are compacted"])])
def test_a_peer_that_goes_on_during_the_command_names_its_gap_only_if_the_others_end_before_it(
    base: int, gaps: list[str], tmp_path: Path, monkeypatch
) -> None:
    entries = log(p.Put(b"k", b"1"), *[p.Put(b"other", b"")] * 3)
    PeerBuilder(0, entries[:3], 4, gid=0).write(tmp_path)
    second = PeerBuilder(1, entries[:2], 3, gid=0).write(tmp_path)

    def read_and_go_on(*args: Any, read: Any = key_in_cluster.key_history_on_peer) -> Any:
        found = read(*args)
        shutil.rmtree(second)
        PeerBuilder(1, entries, 6, gid=0, compact=entries[base - 2].id).write(tmp_path)
        tables = state_tables(KvMachine().tables)
        with closing(LmdbEngine.open(second / "state", tables, None)) as state, state.write() as txn:
            write_applied(txn, entries[-1].id, MEMBERS, b"")
        return found

    monkeypatch.setattr(key_in_cluster, "key_history_on_peer", read_and_go_on)
    rows, end = told(tmp_path, "k")
    assert (len(rows), [limit.partition(",")[0] for limit in end["limits"]]) == (1, gaps)


def test_the_gap_of_a_busy_key_is_that_of_the_peer_that_reaches_back_furthest(tmp_path: Path) -> None:
    """The other peer has one more write of the key, as a running peer has that is read later."""
    entries = log(*[p.Put(b"other", b"")] * 3, *[p.Put(b"k", b"1")] * 2)
    PeerBuilder(0, entries[:-1], 6, gid=0, compact=entries[1].id).write(tmp_path)
    PeerBuilder(1, entries, 7, gid=0, compact=entries[3].id).write(tmp_path)
    rows, end = told(tmp_path, "k")
    assert [row["index"] for row in rows] == [6, 7]
    assert [limit.partition(",")[0] for limit in end["limits"]] == ["server-0-0: entries 1..3 are compacted"]


@pytest.mark.parametrize("written", [p.Put(b"k", b"2"), p.Delete(b"k")], ids=["put", "delete"])
def test_a_write_of_the_key_after_its_operations_were_read_is_mentioned(
    written: p.Command, tmp_path: Path, monkeypatch
) -> None:
    entries = log(p.Put(b"k", b"1"), written)
    directory = PeerBuilder(0, entries[:2], 3, gid=0).write(tmp_path)

    def write_before_the_get(verb: str, *args: Any, ask: Any = key_on_peer.ask_or_empty, **options: Any) -> Any:
        if verb == "get":
            shutil.rmtree(directory)
            PeerBuilder(0, entries, 4, gid=0).write(tmp_path)
        return ask(verb, *args, **options)

    monkeypatch.setattr(key_on_peer, "ask_or_empty", write_before_the_get)
    out = run("history", tmp_path, "k")[1]
    assert "last known, at index 4" in out
    assert "operations after index 3 may be missing" in out
    assert "may be missing" not in run("history", tmp_path, "k")[1]


def test_a_gap_is_named_also_if_the_newest_peer_does_not_answer(tmp_path: Path, monkeypatch) -> None:
    entries = log(*[p.Put(b"k", b"1")] * 6)
    PeerBuilder(0, entries[:2], 3, gid=0).write(tmp_path)
    PeerBuilder(1, entries[:5], 6, gid=0, compact=entries[4].id).write(tmp_path)
    newest = PeerBuilder(2, entries, 8, gid=0, compact=entries[-1].id).write(tmp_path)

    def read_the_others(peer: Any, *args: Any, read: Any = key_in_cluster.key_history_on_peer) -> Any:
        if peer.place == newest:
            raise key_in_cluster.Unreadable(newest, "no answer", 3)
        return read(peer, *args)

    monkeypatch.setattr(key_in_cluster, "key_history_on_peer", read_the_others)
    assert "server-0-1: entries 1..6 are compacted" in run("history", tmp_path, "k")[1]


def test_peers_that_have_committed_different_writes_are_named(tmp_path: Path) -> None:
    for peer, key in enumerate((b"k", b"other")):
        PeerBuilder(peer, log(p.Put(key, b"1")), 3, gid=0).write(tmp_path)
    (limit,) = told(tmp_path, "k", code=1)[1]["limits"]
    assert limit.startswith("server-0-0 and server-0-1 have committed different things at index 3")
    for name in ("a", "b"):
        PeerBuilder(0, log(p.Put(b"k" if name == "a" else b"other", b"1")), 3, gid=0).write(tmp_path / "both" / name)
    limit, minority = told(tmp_path / "both", "k", code=1)[1]["limits"]
    assert "only 1 of 3 voters" in minority  # two copies of one peer
    assert limit.startswith(f"{tmp_path}/both/a/server-0-0 and {tmp_path}/both/b/server-0-0 have committed")


def test_the_token_that_wrote_is_named_also_after_it_was_withdrawn(tmp_path: Path) -> None:
    grant = Grant("shop", bytes(32), Role.WRITE, 0)
    operations = [plain(p.encode_command(p.Put(b"k", b"v"))) for _ in range(3)]
    operations[1].token, operations[2].token = b"admin", token_id(grant.verifier)
    entries = [*log(p.Install(0, 1, NEW(1))), command(4, 2)._replace(data=encode_operations(operations))]
    directory = PeerBuilder(0, entries, 4).write(tmp_path)
    authors = [(row.get("token"), row["by"]) for row in told(directory, "k", "--shards", 1)[0][1:]]
    number = token_id(grant.verifier).hex()
    assert authors == [(None, "unknown"), ("admin", "the operator"), (number, f"a token with the id {number}")]
    PeerBuilder(0, log(p.Put(b"tokens", pack_grants([grant])), p.Put(b"tokens", pack_grants([]))), 4, gid=0).write(
        tmp_path
    )
    assert "version 3  by token shop" in run("history", tmp_path, "k", "--shards", 1)[1]


def test_only_the_key_that_expires_has_an_expiry(tmp_path: Path) -> None:
    def brief(key: bytes) -> p.Transact:
        return p.Transact((), (p.SetStep(key, b"x", 50),))

    steps = [p.Put(b"order", b"paid"), p.Delete(b"order"), brief(b"cache"), p.Expire(), brief(b"late"), brief(b"other")]
    directory = PeerBuilder(0, log(*steps, p.Expire()), 9, gid=0).write(tmp_path)
    found = {key: [row["command"] for row in told(directory, key)[0]] for key in ("order", "cache", "late")}
    assert found == {"order": ["put", "delete"], "cache": ["transact", "expire"], "late": ["transact", "expire"]}


def test_an_expiry_is_shown_if_an_operation_on_the_key_finds_it(tmp_path: Path) -> None:
    brief = p.Transact((), (p.SetStep(b"k", b"x", 50),))
    directory = PeerBuilder(0, log(brief, p.Put(b"k", b"y", 0), brief, p.Delete(b"k")), 6, gid=0).write(tmp_path)
    for place, code in ((directory, 0), (tmp_path, 3)):
        rows, _ = told(place, "k", code=code)
        assert " ".join(row["command"] for row in rows) == "transact expire put transact expire delete"
        assert rows[-1]["outcome"]["effect"] == "none"


def test_a_key_that_expires_in_a_move_expires_once(tmp_path: Path) -> None:
    before = [p.Install(0, 1, NEW(1)), p.Transact((), (p.SetStep(b"k", b"x", 50),)), p.Freeze(0, 2, 2, ())]
    with (
        open_peer(PeerBuilder(0, log(*before), 5).write(tmp_path)) as peer,
        open_state_view(peer, through_log=True, shards=1) as now,
    ):
        _, summary, entries, _, _ = now.machine.read_shard(now.txn, 0, 2, b"", 1000)
    after = [p.InstallChunk(0, 2, b"", entries), p.Install(0, 2, p.ShardSummary(*summary))]
    target = PeerBuilder(0, log(*after), 4, gid=2).write(tmp_path)
    answers = (told(place, "k", "--shards", 1, code=code)[0] for place, code in ((tmp_path, 3), (target, 0)))
    found = [" ".join(row["command"] for row in rows) for rows in answers]
    assert found == ["install transact expire freeze installchunk install", "installchunk install expire"]


def test_a_key_is_followed_through_the_patches_of_a_live_copy(tmp_path: Path) -> None:
    first, second, gone = (encode_entries([(b"\0k", row)]) for row in (encode_row(1, b"x"), encode_row(2, b"y"), b""))
    one, two = (encode_live_copy_position(b"\0k", mark) for mark in (1, 2))
    pages = [(b"", one, b"", first), (one, two, second, b""), (two, b"\0k", gone, b"")]
    target = PeerBuilder(0, log(*(p.LiveChunk(0, 2, *page) for page in pages)), 5, gid=2).write(tmp_path)
    assert [(row["text"], row["outcome"]["version_after"]) for row in told(target, "k", "--shards", 1)[0]] == [
        ("copy shard 0 live: version 1 of this key, not served here yet (change 2)", 1),
        ("copy shard 0 live: version 2 of this key, not served here yet (change 2)", 2),
        ("copy shard 0 live: this key's removal, not served here yet (change 2)", 0),
    ]
    assert "0 keys changed and 1 deleted meanwhile, up to the freeze" in run("log", target)[1]


def test_a_text_and_the_binary_key_that_is_shown_like_it_are_not_mixed_up(tmp_path: Path) -> None:
    steps = [p.Put(b"0xff", b"text"), p.Put(b"\xff", b"binary"), p.Delete(b"0xff")]
    rows, end = told(PeerBuilder(0, log(*steps), 5, gid=0).write(tmp_path), "0xff")
    assert ([row["index"] for row in rows], end["now"]["found"]) == ([3, 5], False)
    assert "give --hex" in end["limits"][0]


def with_exports(past: ModelledLog, folder: Path) -> Path:
    """A peer that has compacted its log twice, each time after an export."""
    directory = past.write(folder, 26, past.last, compact=22)
    (directory / "exports").mkdir()
    for applied, base in ((10, 0), (22, 10)):
        then = ModelledLog(past.entries[: applied + 1], past.rows, past.sessions)
        source = then.write(folder.parent / f"at-{applied}", applied, applied + 1, compact=base)
        export_peer(source, directory / "exports" / f"export-{applied:020}.skv")
    return directory


@pytest.mark.medium
def test_kept_exports_give_the_whole_history_once(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    whole, _ = told(past.write(tmp_path / "whole", 26, past.last), "a")
    directory = with_exports(past, tmp_path / "kept")
    rows, end = told(directory, "a")
    assert rows == whole and end["limits"] == []
    assert "not known" not in run("log", directory, "--outcomes")[1]
    first, second = sorted((directory / "exports").iterdir())
    second.write_bytes(second.read_bytes()[:-9])
    rows, end = told(directory, "a", code=1)
    assert "cannot be read" in end["limits"][0] and "entries 12..22 are compacted" in end["limits"][1]
    assert [row["index"] for row in rows] == [row["index"] for row in whole if not 12 <= row["index"] <= 22]
    first.unlink(), second.unlink()
    assert told(directory, "a")[1]["limits"] == [
        "entries 1..22 are compacted, and no export has them",
        "for entries 23..26 the state before them is gone: most outcomes and all expiries are not known",
    ]


def test_replay_checks_the_stored_state_against_a_kept_export_or_says_that_it_has_not(tmp_path: Path) -> None:
    directory = with_exports(make_modelled_log(1), tmp_path / "kept")
    out = run("replay", directory, "--to-index", "applied")[1]
    assert "4 entries applied" in out and out.endswith("row by row: equal\n")
    assert "not compared with the stored state of index 26" in run("replay", directory, "--to-index", 15)[1]
    shutil.rmtree(directory / "exports")
    assert "the log was not checked" in run("replay", directory, "--to-index", "applied")[1]


@pytest.mark.medium
@pytest.mark.parametrize("better", [0, 1])
def test_of_peers_whose_logs_begin_alike_the_one_that_knows_most_names_the_gap(better: int, tmp_path: Path) -> None:
    past = make_modelled_log(1)
    for peer in range(2):
        past.write(tmp_path, 23 if peer == better else 26, past.last, compact=22, peer=peer)
    blind = [limit for limit in told(tmp_path, "never written", code=3)[1]["limits"] if "the state before" in limit]
    assert [limit.partition(" the state")[0] for limit in blind] == [f"server-1-{better}: for entries 23..23"]


def test_what_one_peer_has_compacted_another_one_tells(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    past.write(tmp_path, 26, past.last, compact=22)
    whole, _ = told(past.write(tmp_path, 26, past.last, peer=1), "a")
    rows, end = told(tmp_path, "a", code=3)
    assert [{**row, "peer": ""} for row in rows] == [{**row, "peer": ""} for row in whole] and len(end["limits"]) == 1


def test_what_depends_on_other_shards_is_not_called_refused(tmp_path: Path) -> None:
    installs = [p.Install(shard, 1, NEW(1)) for shard in (0, 1)]
    log = [command(2, 2, *installs), command(3, 2, p.Identify(7, bytes([0, 0, 0, 1]))), command(4, 2)]
    code, out, _ = run("history", PeerBuilder(0, log, 4).write(tmp_path), "key", "--shards", 2)
    assert (code, "refused" in out, "put key = 4  -> done" in out) == (0, False, True), out


GROWING_PEER = """
import sys
from pathlib import Path
from shardkv.raftlog.storage import LOG_TABLES
from shardkv.store.lmdb_engine import LmdbEngine
log = LmdbEngine.open(Path(sys.argv[1], "log"), LOG_TABLES, None)
input("open\\n")
with log.write() as txn:
    txn.put("meta", b"large", bytes(20 << 20))
input("grown\\n")
"""


@pytest.mark.medium
def test_the_log_of_a_running_peer_may_grow_while_it_is_read(tmp_path: Path) -> None:
    directory = PeerBuilder(0, log(p.Put(b"k", b"1")), 3, gid=0).write(tmp_path)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", GROWING_PEER, directory], **pipes) as running:
        assert running.stdout.readline() == "open\n"
        with open_peer(directory) as peer, peer.view():
            print(file=running.stdin, flush=True)
            assert running.stdout.readline() == "grown\n"
            with peer.view() as later:
                assert len(later.log.get("meta", b"large")) == 20 << 20
        running.communicate("\n")


def test_no_disk_speaks_for_keys_that_it_does_not_serve(used_disks) -> None:
    folder = used_disks.folder
    key, other = (
        json.loads(run("scan", folder / f"server-{gid}-1", "--json")[1].splitlines()[1])["key"] for gid in (1, 2)
    )
    _, out, err = run("history", folder, key)
    # The removed peer's disk has no write that its group lacks, so it is no doubt.
    assert (folder / "server-1-0.removed").exists() and err == "" and "-- not known" not in out
    assert key in run("log", folder, "--key", key)[1]
    for words in (("get", folder, key), ("sessions", folder)):
        assert f"such as {folder / 'server-1-1'}" in run(*words)[2]
    assert "no such key here (this peer is a controller)" in run("get", folder / "server-0-1", key)[1]
    assert "-- last known, " in out and "no such key here" not in out
    assert "no such key here" in run("history", folder / "server-1-1", other)[1]


def test_a_cluster_with_a_corrupt_past_is_not_called_wholly_checked(used_disks) -> None:
    assert run(used_disks.folder)[1].startswith("Fine: the disks that were read show no loss.\n")
    min(used_disks.folder.glob("server-1-1/past/*")).write_bytes(bytes(100))
    code, out, _ = run(used_disks.folder)
    assert code == 0 and "Some of the recent past is unreadable." in out and "1 corrupt file" in out
    run(used_disks.folder, "--html", page := used_disks.folder.parent / "page.html")
    assert "Some history is unreadable" in page.read_text()
