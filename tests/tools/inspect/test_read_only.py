"""Inspecting a stopped peer changes nothing, notices if the peer starts, and goes on past damage."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

import shardkv
from shardkv.raftlog.storage import LOG_TABLES, append_entries, read_entries
from shardkv.store import directory as files
from shardkv.store.engine import CannotOpen, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.procedures.replacement import replace_peer
from shardkv.tools.inspect import verbs
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.queries import follow_log
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from tests.measure.long_log import make_long_log
from tests.store.other_process import READER, other_process
from tests.support.processes import leaf_descendants
from tests.support.systems import LMDB_PAGE_BYTES
from tests.tools.inspect.helpers import run
from tests.tools.inspect.small_peer import LAST, entry, make_peer

PAGE = LMDB_PAGE_BYTES
START = """
import sys
from pathlib import Path
from shardkv.raftlog.storage import LOG_TABLES
from shardkv.store.lmdb_engine import LmdbEngine
LmdbEngine.open(Path(sys.argv[1], "log"), LOG_TABLES, None).close()
"""


@pytest.fixture
def peer(tmp_path):
    return make_peer(tmp_path / "server-1-0")


@pytest.fixture
def real(cluster_directory, tmp_path):
    ignored = shutil.ignore_patterns("ballast")
    return shutil.copytree(cluster_directory / "server-1-0", tmp_path / "data/server-1-0", ignore=ignored)


def everything(folder):
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in (folder, *folder.rglob("*"))
    }


def start_and_stop(peer):
    LmdbEngine.open(peer / "log", LOG_TABLES, None).close()


def test_no_verb_changes_or_makes_a_file(real, tmp_path):
    (real / "state/lock.mdb").unlink()
    before = everything(real.parent)
    for verb, *rest in (
        ["verify"],
        ["info"],
        ["log"],
        ["get", "big"],
        ["scan"],
        ["sessions"],
        ["history", "big"],
        ["replay", "--to-index", "commit"],
        ["timeline"],
        ["export", tmp_path / "export"],
        ["copy", tmp_path / "copy"],
        ["repair", tmp_path / "repaired"],
    ):
        code, _, errors = run(verb, real, *rest)
        assert (verb, code) == (verb, 0), errors
        assert everything(real.parent) == before, verb


def test_the_verdict_on_a_cluster_changes_or_makes_no_file(cluster_directory, tmp_path):
    folder = shutil.copytree(cluster_directory, tmp_path / "data", ignore=shutil.ignore_patterns("ballast", "*.lock"))
    before = everything(folder)
    for words in ([folder], ["history", folder, "big"], ["diff", folder / "server-1-0", folder / "server-1-1"]):
        code, out, errors = run(*words)
        assert code == 0, out + errors
        assert everything(folder) == before, words


def as_ordinary_user(*words):
    """Root may do everything, unless it gives up its capabilities."""
    less = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    if less and (not shutil.which("setpriv") or subprocess.run([*less, "true"]).returncode):
        pytest.skip("root cannot give up its capabilities here")
    done = subprocess.run(
        [*less, sys.executable, "-m", "shardkv", "inspect", *map(str, words)], capture_output=True, text=True
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_a_write_protected_peer_is_read_unless_it_runs(peer):
    running = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    paths = [peer, *peer.rglob("*")]
    try:
        for path in paths:
            path.chmod(0o555)
        code, text = as_ordinary_user("log", peer)
        assert code == 3 and "may not write log/lock.mdb: give the peer's address" in text
        running.close()
        code, text = as_ordinary_user("verify", peer)
        assert code == 0, text
    finally:
        running.close()
        for path in paths:
            path.chmod(0o755)


# --- a peer that starts meanwhile ------------------------------------------------------------------------------------


def test_a_peer_starts_while_somebody_asks_whether_it_runs(peer):
    with (peer / "log/owner.lock").open() as asking:
        fcntl.flock(asking, fcntl.LOCK_SH)
        answered = threading.Timer(0.05, fcntl.flock, (asking, fcntl.LOCK_UN))
        answered.start()
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)), pytest.raises(CannotOpen, match="in use"):
            files.take_ownership(peer / "log")
        answered.join()


def test_a_peer_that_has_waited_does_not_keep_the_lock_of_a_directory_that_was_replaced(peer, tmp_path, monkeypatch):
    with (peer / "log/owner.lock").open() as migrating:

        def replace_it(seconds):
            shutil.copytree(peer.rename(tmp_path / "old"), peer)
            fcntl.flock(migrating, fcntl.LOCK_UN)

        fcntl.flock(migrating, fcntl.LOCK_SH)
        monkeypatch.setattr(files, "time", SimpleNamespace(sleep=replace_it))
        with pytest.raises(CannotOpen, match="was replaced"):
            LmdbEngine.open(peer / "log", LOG_TABLES, None)
    assert not files.has_owner(tmp_path / "old/log")


def test_a_reader_keeps_off_the_lock_that_a_starting_peer_takes_next(peer, monkeypatch):
    """`follow` opens the peer as soon as it has the lock of log/, and must not delay its start."""
    locked, flock = set(), fcntl.flock
    owner = files.take_ownership(peer / "log")
    monkeypatch.setattr(fcntl, "flock", lambda file, how: (locked.add(os.fstat(file).st_ino), flock(file, how)))
    try:
        with open_peer(peer) as opened:
            assert opened.running
    finally:
        files.end_ownership(owner)
    assert locked == {(peer / "log/owner.lock").stat().st_ino}


async def test_a_peer_is_not_replaced_by_a_user_who_cannot_see_whether_it_runs(tmp_path, monkeypatch):
    cluster = ProcessCluster(tmp_path, groups=1, replicas=1)
    cluster._local.prepare(cluster.layout)
    log, real_open = tmp_path / "server-0-0/log", os.open

    def guarded(file, *rest, **more):
        if Path(file).parent == log:
            raise PermissionError(13, "Permission denied", str(file))
        return real_open(file, *rest, **more)

    monkeypatch.setattr(os, "open", guarded)
    assert not files.has_owner(log)
    with pytest.raises(PermissionError):
        await replace_peer(cluster._local, "server-0-0", limit_s=0.1)


def test_a_commit_changes_the_mark_also_if_the_times_of_the_files_do_not_show_it(peer):
    def mark_without_times():
        for file in (peer / "log").iterdir():
            os.utime(file, ns=(0, 0))
        return files.database_fingerprint(peer / "log")

    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
        marks = {mark_without_times()}
        for number in range(4):
            with log.write() as txn:
                txn.put("meta", b"boot", bytes([number]))
            marks.add(mark_without_times())
    assert len(marks) == 5


@pytest.mark.medium
@pytest.mark.parametrize("fails", [False, True])
def test_a_peer_that_has_started_and_stopped_again_is_noticed_and_not_taken_for_damage(peer, fails):
    with pytest.raises(PeerStarted), open_peer(peer) as opened, opened.log.read():
        subprocess.run([sys.executable, "-c", START, peer], check=True)
        if fails:
            raise StoreError("a record is damaged")


WRITE_ON = START.replace(
    'LmdbEngine.open(Path(sys.argv[1], "log"), LOG_TABLES, None).close()',
    """log = LmdbEngine.open(Path(sys.argv[1], "log"), LOG_TABLES, None)
print(flush=True)
for line in sys.stdin:
    with log.write() as txn:
        txn.put("meta", b"spare", line.encode())
    print(flush=True)""",
)


@pytest.mark.medium
@pytest.mark.parametrize("has_lock_file", [True, False])
def test_what_is_read_beside_a_peer_with_another_lock_file_is_not_taken_for_damage(peer, has_lock_file):
    words = [sys.executable, "-c", WRITE_ON, peer]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as writer:
        assert writer.stdout.readline()
        if not has_lock_file:
            (peer / "log/lock.mdb").unlink()
        with pytest.raises(StoreError if has_lock_file else PeerStarted), open_peer(peer):
            writer.stdin.write(b"commit\n")
            assert writer.stdout.readline()
            raise StoreError("a record is damaged")


def test_the_last_commit_is_read_beside_a_reader_with_another_lock_file_than_the_peers(peer):
    words = [sys.executable, "-c", WRITE_ON, peer]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as writer:
        assert writer.stdout.readline()
        (peer / "log/lock.mdb").unlink()
        with other_process(READER, peer / "log"):
            writer.stdin.write(b"commit\n")
            assert writer.stdout.readline()
            with open_peer(peer) as opened, opened.log.read() as txn:
                assert opened.running and txn.get("meta", b"spare") == b"commit\n"


def test_follow_begins_again_if_the_peer_starts_during_its_first_reads(peer, monkeypatch):
    style_of, starts = follow_log.display_style_of, [peer / "log"]

    def start_meanwhile(opened):
        if starts:
            files.end_ownership(files.take_ownership(starts.pop()))
        return style_of(opened)

    os.utime(peer / "log/owner.lock", ns=(0, 0))
    monkeypatch.setattr(follow_log, "display_style_of", start_meanwhile)
    with closing(follow_log.follow(peer)) as rows:
        assert next(rows)["from"] == LAST + 1 and not starts


def read_while_it_starts(directory):
    with open_peer(directory) as peer, peer.log.read() as txn:
        for found in read_entries(txn):
            if found.index == 3:
                files.end_ownership(files.take_ownership(directory / "state"))
            yield {"index": found.index}


@pytest.mark.parametrize(("verb", "printed"), [("log", [1, 2]), ("scan", [])])
def test_nothing_is_printed_that_was_read_after_the_start(peer, monkeypatch, capsys, verb, printed):
    os.utime(peer / "state/owner.lock", ns=(0, 0))
    monkeypatch.setattr(verbs, "_function_of", lambda verb: read_while_it_starts)
    assert verbs.answer_query(verb, {}, [str(peer)]) == 3
    *rows, last = map(json.loads, capsys.readouterr().out.splitlines())
    assert [row["index"] for row in rows] == printed and "its peer has started" in last["error"]


def test_a_reader_that_dies_after_a_start_does_not_prove_damage(tmp_path):
    make_long_log(tmp_path / "peer", 5)
    before = leaf_descendants(os.getpid())
    news = ask("follow", tmp_path / "peer")
    next(news)
    readers = leaf_descendants(os.getpid()) - before
    start_and_stop(tmp_path / "peer")
    for reader in readers:
        os.kill(reader, signal.SIGKILL)
    with pytest.raises(Unreadable, match="its peer has started"):
        list(news)


def test_follow_changes_nothing_until_the_peer_starts_and_then_uses_the_table_of_readers(peer):
    before, others = everything(peer), leaf_descendants(os.getpid())
    with closing(ask("follow", peer, first=LAST)) as news:
        indexes = (row["index"] for row in news if "index" in row)
        assert next(indexes) == LAST and everything(peer) == before
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
            with log.write() as txn:
                append_entries(txn, [entry(LAST + 1)])
            assert next(indexes) == LAST + 1
            readers = leaf_descendants(os.getpid()) - others
            files_of = psutil.Process.memory_maps if sys.platform == "linux" else psutil.Process.open_files
            files = [file.path for pid in readers for file in files_of(psutil.Process(pid))]
            assert any(file.endswith("log/lock.mdb") for file in files)


# --- damage ----------------------------------------------------------------------------------------------------------

DAMAGE = {
    "cut off": lambda path: os.truncate(path / "data.mdb", 3 * PAGE),
    "cut off, and ends inside": lambda path: os.truncate(path / "data.mdb", 100),
    "/ is missing": shutil.rmtree,
    "data.mdb is missing": lambda path: (path / "data.mdb").unlink(),
}


@pytest.mark.parametrize("cause", DAMAGE)
def test_a_lost_log_does_not_hide_the_state(real, cause):
    intact = json.loads(run("get", real, "big", "--snapshot", "--json")[1])
    DAMAGE[cause](real / "log")
    for options, expected in (([], 3), (["--snapshot"], 0)):
        code, out, errors = run("get", real, "big", *options, "--json")
        assert (code, json.loads(out)) == (expected, intact | {"last": None}) and cause in errors
    code, out, _ = run("info", real, "--json")
    assert code == 1 and json.loads(out)["applied"] == intact["at"] and cause in json.loads(out)["without_log"]
    for words in (["scan", real, "--sizes"], ["sessions", real], ["log", real], ["verify", real]):
        code, out, errors = run(*words)
        assert code and cause in " ".join((out + errors).split()), words


@pytest.mark.parametrize("cause", DAMAGE)
def test_a_lost_state_does_not_hide_the_log(peer, cause):
    intact = run("log", peer, "--json")[:2]
    DAMAGE[cause](peer / "state")
    assert run("log", peer, "--json")[:2] == intact
    code, _, errors = run("get", peer, "key")
    assert code and cause in errors


def test_a_log_that_ends_inside_a_long_entry_shows_the_others(peer):
    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
        for number in range(6):  # free pages in front, for the small ones of the last commit
            with log.write() as txn:
                txn.put("meta", b"boot", bytes([number]))
                append_entries(txn, [entry(LAST)], append=False)
        with log.write() as txn:
            append_entries(txn, [entry(LAST + 1)._replace(data=b"long" * 25_000), entry(LAST + 2)])
    file = peer / "log/data.mdb"
    os.truncate(file, file.read_bytes().rindex(b"long") - 5 * PAGE)
    code, out, errors = run("log", peer, "--json")
    assert [json.loads(line)["index"] for line in out.splitlines()] == [*range(1, LAST + 1), LAST + 2]
    assert code == 1 and "cut off" in errors
    assert "cut off" in run("verify", peer)[1]
    code, out, errors = run("log", peer, "--json", "--to", LAST)  # all that it shows is whole
    assert (code, len(out.splitlines()), len(errors.splitlines())) == (1, LAST, 1) and "cut off" in errors


def test_an_answer_from_a_state_that_is_cut_off_is_no_success(tmp_path):
    with shardkv.open_sync(tmp_path / "folder") as kv:
        for _ in range(12):  # free pages in front, for the small ones of the last commit
            kv.put("key", b"value")
        kv.put("long", b"tail" * 25_000)
        for _ in range(6):
            kv.put("key", b"value")
    file = tmp_path / "folder/state/data.mdb"
    os.truncate(file, file.read_bytes().rindex(b"tail") - 5 * PAGE)
    for words in (["get", "key"], ["scan", "--prefix", "key"], ["sessions"]):
        code, out, errors = run(words[0], tmp_path / "folder", *words[1:], "--json")
        assert code == 1 and out and "cut_off" not in out and "cut off" in errors, words
