"""Which runs of deletes and loads are listed as incidents, in which order, and with which words."""

import errno
import json
import shlex
import shutil
import sqlite3
from dataclasses import fields

import pytest

from shardkv.raftlog import authors
from shardkv.raftlog.machine import decode_operations, encode_operations
from shardkv.raftlog.types import LogId
from shardkv.tools.inspect.checks.incident import Incident, MassWriteIncident, rank_incidents
from shardkv.tools.inspect.history import write_runs
from shardkv.tools.inspect.history.destroyed_keys import DestroyedKeyCounter
from shardkv.tools.inspect.history.write_runs import list_runs
from shardkv.tools.inspect.incidents import unusual_writes
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites, read_peer_traces
from shardkv.tools.inspect.report.verdict_text import verdict_lines
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire import protocol as p
from tests.support.chromium import chromium
from tests.tools.inspect import incident_disks
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import delete, load, write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command

pytestmark = pytest.mark.usefixtures("reads_in_process")

USERS = [(10, load(range(300)))]
LATER = 60_000


def report_of(folder):
    verdict = judge([folder])
    return VerdictWithMassWrites(verdict, read_peer_traces(verdict))


def every(pause_ms, count, write, begin_ms=LATER):
    return [(begin_ms + pause_ms * n, write(n)) for n in range(count)]


def queue(depth):
    """Ten batches of 50 jobs. Each is deleted once `depth` batches are waiting."""

    def jobs(n):
        return range(50 * n, 50 * n + 50)

    puts = every(100, 10, lambda n: load(jobs(n), b"job/"))
    return puts + every(100, 10, lambda n: delete(jobs(n), b"job/"), LATER + 100 * depth - 50)


WRITES = {
    "100 deletes": ([(LATER, delete(range(100)))], [("delete", 100)]),
    "99 deletes": ([(LATER, delete(range(99)))], []),
    "deletes of absent keys": ([(LATER, delete(range(250, 450)))], []),
    "a slow loop of deletes": (every(300, 100, lambda n: p.Delete(b"user/%04d" % n)), [("delete", 100)]),
    "pauses of ten seconds": (every(10_000, 5, lambda n: delete(range(n, 100, 5))), [("delete", 100)]),
    "longer pauses": (every(10_001, 5, lambda n: delete(range(n, 300, 5))), []),
    "a wipe amid new keys": (
        every(100, 6, lambda n: delete(range(n, 300, 6)))
        + every(100, 6, lambda n: load(range(1000 + n, 1300, 6)), LATER + 50),
        [("delete", 300)],
    ),
    "a wipe of keys that are put back": (
        [(LATER, delete(range(100))), (LATER, load(range(100)))],
        [("delete", 100)],
    ),
    "a load of new keys": ([(LATER, load(range(300, 500)))], []),
    "a load of new keys that is sent twice": (every(20, 2, lambda n: load(range(300, 500))), []),
    "a load of some new keys": ([(LATER, load(range(150, 500)))], [("overwrite", 150)]),
    "batches of the same keys": (every(20, 4, lambda n: load(range(100))), [("overwrite", 100)]),
    "batches of the same few keys": (every(20, 20, lambda n: load(range(10))), []),
    "a paced load": (every(1000, 10, lambda n: load(range(n, 300, 10))), [("overwrite", 300)]),
    "a load that is mostly single puts": (
        [(LATER, load(range(2))), *every(5, 98, lambda n: p.Put(b"user/%04d" % (n + 2), b"x"))],
        [("overwrite", 100)],
    ),
    "single puts": (every(5, 100, lambda n: p.Put(b"user/%04d" % n, b"x")), []),
    "a queue that keeps up": (queue(1), []),
    "a queue with a backlog": (queue(2), [("delete", 500)]),
    "more runs than replays": (
        every(20_000, 6, lambda n: load(range(100 + n))),
        [("overwrite", 105 - n) for n in range(6)],
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", WRITES)
def test_a_run_is_listed_if_it_destroyed_100_keys_that_were_older_than_it(tmp_path, name):
    writes, wanted = WRITES[name]
    incidents = report_of(write_group(tmp_path, USERS + writes)).verdict.incidents
    assert [(one.kind.removeprefix("mass-"), one.keys) for one in incidents] == wanted


@pytest.mark.medium
def test_a_run_of_mostly_new_keys_counts_them_all_and_comes_last_with_no_undo_in_the_terminal(tmp_path):
    old_jobs = [(20, load(range(120), b"job/old/")), (2 * LATER, delete(range(120), b"job/old/"))]
    verdict = report_of(write_group(tmp_path, [*queue(2), *old_jobs])).verdict
    wipe, worker = verdict.incidents
    assert (wipe.keys, wipe.similar, worker.title) == (120, (), "One or more clients deleted 500 keys")
    assert "under job/old/" in wipe.text and "All of them existed before the first request." in wipe.text
    assert "100 of them existed before the first request. An undo also covers the " in worker.text
    shown = "\n".join(verdict_lines(verdict))
    assert wipe.undo in shown and worker.text in shown and worker.undo not in shown


@pytest.mark.medium
def test_a_wipe_by_the_worker_of_a_queue_is_listed_with_the_range_of_its_keys(tmp_path):
    writes = [*USERS, *queue(1), (LATER + 500, delete(range(300)))]
    (one,) = report_of(write_group(tmp_path, writes)).verdict.incidents
    assert one.keys == 800 and "from job/0000 to user/0299" in one.text
    assert "350 of them existed" in one.text


def cleanups_and_wipes(folder):
    """Three runs under app:, and a smaller one under user/."""
    sizes = {b"app:session:": 130, b"app:user:": 120, b"app:cart:": 110, b"user/": 100}
    writes = [(10, load(range(size), prefix)) for prefix, size in sizes.items()]
    writes += [(LATER * n, delete(range(size), prefix)) for n, (prefix, size) in enumerate(sizes.items(), 1)]
    return write_group(folder, writes)


@pytest.mark.medium
def test_the_json_has_each_similar_run_with_its_own_undo_and_no_further_key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    out = run(cleanups_and_wipes(tmp_path / "disks"), "--html", "page.html", "--json")[1]
    found = json.loads(out)["incidents"]["found"]
    assert [one["keys"] for one in found] == [100, 130, 120, 110]
    assert all(list(one) == [field.name for field in fields(Incident)] for one in found)
    run(*shlex.split(found[2]["undo"])[2:])
    saved = [json.loads(line)["key"] for line in (tmp_path / "undo.jsonl").read_text().splitlines()]
    assert saved == [f"app:user:{n:04}" for n in range(120)]


@pytest.mark.medium
def test_the_page_folds_similar_runs_under_the_largest_and_names_their_prefixes(tmp_path):
    single, largest = report_of(cleanups_and_wipes(tmp_path)).page().incidents
    assert (single.title, single.tone, single.folded) == ("One client deleted 100 keys", "", [])
    assert largest.folded_heading == "2 similar runs: under app:user:, under app:cart:"
    assert [card.title for card in largest.folded] == [
        "120 keys from app:user:0000 to app:user:0119",
        "110 keys from app:cart:0000 to app:cart:0109",
    ]


@pytest.mark.medium
def test_a_wipe_is_not_folded_under_the_cleanups_of_another_author(tmp_path, monkeypatch):
    wipe = delete(range(110), b"app:cart:")

    def signed_entry(index, term, one, time_ms=None):
        entry = command(index, term, one, time_ms=time_ms)
        (operation,) = decode_operations(entry.data)
        operation.token = authors.OPERATOR_AUTHOR if one == wipe else b"cleanups"
        return entry._replace(data=encode_operations([operation]))

    monkeypatch.setattr(incident_disks, "command", signed_entry)
    cards = report_of(cleanups_and_wipes(tmp_path)).page().incidents
    assert [card.folded_heading for card in cards if card.folded] == ["1 similar run: under app:user:"]
    assert "By the operator, under app:cart:" in cards[0].text


@pytest.mark.medium
def test_the_terminal_and_the_page_name_the_command_that_lists_a_loop_of_puts(tmp_path):
    folder = write_group(tmp_path / "my disks", USERS + WRITES["single puts"][0])
    (line,) = (line for line in run(folder, "--html", tmp_path / "page.html")[1].splitlines() if "missed" in line)
    assert line.startswith("Loops of single puts or transactions may be missed.")
    assert "put: overwrote 100" in run(*shlex.split(line.split("`")[1])[2:])[1]
    assert line in report_of(folder).page().doubts
    _, out, err = run(folder, "--html", tmp_path / "page.html", "--json")
    assert line in err.splitlines() and json.loads(out)["incidents"]["found"] == []


@pytest.mark.medium
@pytest.mark.parametrize(("apart_ms", "count"), [(5, 99), (10_500, 100)], ids=["few", "slow"])
def test_the_terminal_says_which_deletes_are_no_incident(tmp_path, apart_ms, count):
    folder = write_group(tmp_path / "disks", USERS + every(apart_ms, count, lambda n: p.Delete(b"user/%04d" % n)))
    out = run(folder, "--html", tmp_path / "page.html")[1]
    assert "deleted" not in out and "fewer than 100 keys, and deletes more than 10 s apart" in out
    runs = map(json.loads, run("history", folder, "--json")[1].splitlines())
    assert sum(one.get("removed", 0) for one in runs) == count


@pytest.mark.medium
def test_the_terminal_says_that_compacted_writes_were_not_searched(tmp_path):
    log = [command(index, 2, p.Put(b"key", b"x"), time_ms=NOON_MS + 1000 * index) for index in (2, 3, 4)]
    PeerBuilder(0, log, 4, compact=LogId(2, 3)).write(tmp_path / "disks")
    out = run(tmp_path / "disks", "--html", tmp_path / "page.html")[1]
    assert "Mass writes before 2023-11-14 22:13:24.000 may be missed" in out


@pytest.mark.medium
@pytest.mark.parametrize(
    ("count", "write"),
    [(600, lambda n: p.Delete(b"user/%04d" % n)), (4, lambda n: load(range(300)))],
    ids=["many small entries", "a few large ones"],
)
def test_the_search_reports_its_progress_through_all_periods(tmp_path, count, write):
    loops = [every(5, count, write, begin_ms) for begin_ms in (LATER, 2 * LATER)]
    verdict = judge([write_group(tmp_path, loops[0] + loops[1])])
    shares = []
    VerdictWithMassWrites(verdict, read_peer_traces(verdict), lambda done, total: shares.append(done / total))
    assert shares == sorted(shares) and 0 < shares[0] < 0.5 < shares[-1] <= 1


@pytest.mark.system
def test_a_click_on_a_folded_run_shows_its_undo(tmp_path):
    report = report_of(cleanups_and_wipes(tmp_path / "disks"))
    (tmp_path / "page.html").write_text(report.page().html(), encoding="utf-8")
    with chromium(tmp_path / "browser") as tab:
        tab.open(tmp_path / "page.html")
        assert "app:user:0119" not in tab.text("aside")
        tab.click(".folded summary")
        tab.click(".folded .minor")
        assert "app:user:0119" in tab.text("aside") and report.verdict.incidents[2].undo in tab.text("#detail")


def test_similar_runs_follow_all_other_kinds_and_runs_of_mostly_new_keys_come_last():
    folded = MassWriteIncident("mass-delete", "folded", keys=800, is_folded=True)
    ranked = [
        MassWriteIncident("mass-delete", "single", keys=100),
        Incident("ended-together", "crash"),
        MassWriteIncident("mass-delete", "largest", keys=900, similar=(folded,)),
        MassWriteIncident("mass-overwrite", "largest of others", keys=200, similar=(folded,)),
        folded,
        MassWriteIncident("mass-delete", "queue", keys=9000, is_mostly_new=True),
    ]
    assert list(rank_incidents(reversed(ranked))) == ranked


@pytest.mark.medium
def test_the_time_between_runs_is_not_replayed(tmp_path, monkeypatch):
    periods = []

    def list_runs_and_note(*args, around, **options):
        periods.append(around)
        return list_runs(*args, around=around, **options)

    monkeypatch.setattr(unusual_writes, "list_runs", list_runs_and_note)
    puts = every(500, 110, lambda n: p.Put(b"order/%d" % n, b"x"), 2000)
    report_of(write_group(tmp_path, [*USERS, *puts, (30_000, delete(range(5))), (LATER, delete(range(300)))]))
    assert len(periods) == 2 and all(until_ms - since_ms < 3000 for since_ms, until_ms in periods)


@pytest.mark.medium
def test_a_run_is_found_although_the_first_peer_has_compacted_it(tmp_path):
    writes = [*USERS, (LATER, delete(range(300))), (2 * LATER, p.Put(b"key", b"x"))]
    write_group(tmp_path, writes, journals=[()] * 3)
    shutil.rmtree(tmp_path / "server-1-0")
    last = command(5, 2, writes[-1][1], time_ms=NOON_MS + 2 * LATER)
    PeerBuilder(0, [last], 5, compact=LogId(2, 5)).write(tmp_path)
    assert [one.keys for one in report_of(tmp_path).verdict.incidents if one.keys] == [300]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (DestroyedKeyCounter, "on_write", sqlite3.OperationalError("database or disk is full")),
        (write_runs, "TemporaryFile", OSError(errno.ENOSPC, "No space left on device")),
    ],
    ids=["the keys", "the operations"],
)
def test_a_full_temporary_folder_is_reported(tmp_path, monkeypatch, owner, name, error):
    def refuse(*args, **options):
        raise error

    monkeypatch.setattr(owner, name, refuse)
    report = report_of(write_group(tmp_path, USERS))
    assert report.page().headline == "The search for incidents is incomplete."
    (limit,) = report.limits
    assert "not known to the search for mass writes" in limit and "set TMPDIR" in limit
