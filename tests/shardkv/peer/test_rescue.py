"""A peer whose log/ or state/ is deleted while it runs stops serving, saves its open files, and exits. Its next
start puts them back."""

from __future__ import annotations

import os
import re
import shutil
import signal
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

import shardkv
from shardkv.ctrler.process import run_controller
from shardkv.peer import disk, open_databases, rescue
from shardkv.peer.open_databases import DatabaseFileGuard
from shardkv.peer.put_back import find_disk
from shardkv.peer.replica import FATAL_EXIT_CODE
from shardkv.places import UNFINISHED_RESCUE_PREFIX, log_file, lost_disk_advice, newest_rescued_copy, pid_file
from shardkv.store import rescue as copying
from shardkv.store.data_file import read_file_sizes
from shardkv.store.directory import end_ownership, locked_directory, take_ownership, try_hold_directory_exclusively
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.space import SIMULATED_DISK_FULL_CHECKS
from shardkv.store.stamp import Stamp
from shardkv.tools import serve
from shardkv.tools.cli import status as status_command
from shardkv.tools.cluster import local
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.procedures.replacement import replace_peer
from shardkv.tools.cluster.processes import ProcessError, child_environment, is_locked
from shardkv.tools.cluster.remote import peer_calls
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses
from shardkv.tools.cluster.remote.unfinished import ClusterSituation, pending_operator_steps
from shardkv.wire.protocol import Method
from tests.shardkv.peer.lone_peer import running
from tests.support import clusters
from tests.support.cli import call
from tests.support.waiting import LIMIT_S, eventually, until


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(disk, "DISK_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(rescue, "DELAY_BEFORE_COPY_S", 0)
    monkeypatch.setattr(rescue, "COPY_RETRY_PAUSE_S", 0.02)


def put_a_copy_in_place(path: Path) -> None:
    shutil.copy(path, path.with_name("copy"))
    path.with_name("copy").replace(path)


ACCIDENTS = {
    "log": ("kvraft", lambda peer: shutil.rmtree(peer / "log")),
    "state": ("kvraft", lambda peer: (peer / "state").rename(peer / "moved")),
    "replaced": ("kvraft", lambda peer: put_a_copy_in_place(peer / "log/data.mdb")),
    "kvsrv": ("kvsrv", lambda peer: (peer / "state/data.mdb").unlink()),
}


@pytest.mark.medium
@pytest.mark.parametrize("accident", ACCIDENTS)
async def test_a_peer_saves_its_databases_and_its_next_start_puts_them_back(tmp_path, accident):
    store, happen = ACCIDENTS[accident]
    async with running(tmp_path, store) as peer:
        happen(peer.directory)
    (copy,) = peer.directory.glob("*rescue*")
    assert f"saved its data in {copy}." in peer.error and not peer.has_said("'stopped'")
    assert sorted(path.parent.name for path in copy.glob("*/data.mdb")) == ["log", "state"][store == "kvsrv" :]
    await peer.start_and_stop()
    assert peer.error is None and peer.has_said(f"{copy.name} was put back")
    assert [start["boot"] for start in peer.starts()] == ([None, None] if store == "kvsrv" else [1, 2])
    assert not copy.exists() and not (peer.directory / "put-back").exists()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("store", "file"), [("kvraft", "log/lock.mdb"), ("kvraft", "state/owner.lock"), ("kvsrv", "state/owner.lock")]
)
async def test_a_peer_that_loses_a_lock_file_opens_its_databases_again(tmp_path, store, file):
    async with running(tmp_path, store) as peer:
        (peer.directory / file).unlink()
        await eventually(lambda: len(peer.starts()) == 2 or peer.error)
        peer.stop.set()
    assert peer.error is None and (peer.directory / file).exists() and not newest_rescued_copy(peer.directory)


async def test_a_peer_keeps_its_files_open_while_an_rm_goes_from_a_lock_to_the_data(tmp_path, monkeypatch):
    look = DatabaseFileGuard.have_lost_locks

    def look_then_delete(databases):
        if are_lost := look(databases):
            shutil.rmtree(databases.directory / "log")
        return are_lost

    monkeypatch.setattr(DatabaseFileGuard, "have_lost_locks", look_then_delete)
    async with running(tmp_path) as peer:
        (peer.directory / "log/owner.lock").unlink()
    assert find_disk(peer.directory).copy and not peer.has_said("opens its databases again")


async def test_a_peer_that_lost_its_lock_exits_if_another_has_taken_it(tmp_path):
    async with running(tmp_path) as peer:
        (peer.directory / "log/owner.lock").unlink()
        other = take_ownership(peer.directory / "log")
    end_ownership(other)
    assert "in use by another process" in peer.error and not newest_rescued_copy(peer.directory)


READER = (
    "import lmdb, sys; env = lmdb.open(sys.argv[1], readonly=True, lib_version=0); print(flush=True); sys.stdin.read()"
)


@pytest.mark.medium
async def test_a_reader_that_has_made_a_new_lock_file_sets_no_commit_back(tmp_path):
    with ExitStack() as stack:
        async with running(tmp_path) as peer:
            (peer.directory / "log/lock.mdb").unlink()
            words = [sys.executable, "-c", READER, peer.directory / "log"]
            reader = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert reader.stdout.readline()
            readers_file = (peer.directory / "log/lock.mdb").stat().st_ino
            await eventually(lambda: len(peer.starts()) == 2 or peer.error)
            peer.stop.set()
        assert peer.error is None and (peer.directory / "log/lock.mdb").stat().st_ino != readers_file


async def test_no_second_process_starts_from_old_files_beside_one_that_is_about_to_rescue(tmp_path):
    async with running(tmp_path) as peer:
        for file in list(peer.directory.glob("*/*.*")):
            put_a_copy_in_place(file)
        with pytest.raises(StoreError, match="unless it is rescuing"):
            await serve._open_and_run_peer(run_controller, None, peer.settings, on_event=print, stop=peer.stop)
    assert find_disk(peer.directory).copy


@pytest.mark.linux("open file description locks")
def test_a_start_does_not_wait_for_an_flock_on_its_directory(tmp_path):
    """As in `flock DIRECTORY shardkv serve`."""

    def hold_twice():
        with try_hold_directory_exclusively(tmp_path) as first, try_hold_directory_exclusively(tmp_path) as second:
            return first, second

    with ThreadPoolExecutor() as threads, locked_directory(tmp_path):
        assert threads.submit(hold_twice).result(LIMIT_S) == (True, False)


def test_two_starts_that_meet_do_not_both_give_up(tmp_path, monkeypatch):
    with ExitStack() as rival:
        assert rival.enter_context(try_hold_directory_exclusively(tmp_path))
        monkeypatch.setattr("time.sleep", lambda seconds: rival.close())
        with try_hold_directory_exclusively(tmp_path) as is_held:
            assert is_held


async def test_a_copy_in_another_directory_than_the_peer_had_is_left_to_the_operator(tmp_path):
    async with running(tmp_path) as peer:
        peer.directory.rename(tmp_path / "unmounted")
        peer.directory.mkdir()
    await peer.start_and_stop()
    assert "has no marker" in peer.error and newest_rescued_copy(peer.directory)


def test_nobody_is_told_to_start_a_rescued_peer_whose_group_was_recovered(tmp_path):
    copies = {name: tmp_path / name / "rescued-1" for name in ("server-1-0", "server-2-0")}
    (step,) = pending_operator_steps(ClusterSituation(rescued=copies, retired=frozenset({2})))
    assert "server-1-0" in step.text


def test_a_file_with_a_leaked_page_is_copied_too(tmp_path):
    path = tmp_path / "log"
    LmdbEngine.create(path, ["meta"], Stamp("log", b"c" * 16, 1, 0, 1), lambda txn: txn.put("meta", b"key", b"kept"))
    sizes, data = read_file_sizes(path), bytearray((path / "data.mdb").read_bytes())
    for meta_page in (0, sizes.page_bytes):  # one more page, which is neither in use nor free
        struct.pack_into("=Q", data, meta_page + 136, sizes.needed_bytes // sizes.page_bytes)
    (path / "data.mdb").write_bytes(data + bytes(sizes.page_bytes))
    with closing(LmdbEngine.open(path, ["meta"], None)) as engine:
        assert not engine.shrink()
        copying.copy_databases([engine], tmp_path / "unfinished", tmp_path / "rescued")
    with closing(LmdbEngine.open(tmp_path / "rescued/log", ["meta"], None)) as copy:
        assert copy.get("meta", b"key") == b"kept"


async def test_a_peer_that_is_stopped_before_its_next_look_saves_them_too(tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "DISK_CHECK_INTERVAL_S", 1e6)
    async with running(tmp_path) as peer:
        await trio.testing.wait_all_tasks_blocked()
        shutil.rmtree(peer.directory / "log")
        peer.stop.set()
    assert str(newest_rescued_copy(peer.directory)) in peer.error


async def test_a_copy_that_loses_a_file_is_made_again_and_its_rest_is_removed(tmp_path, monkeypatch):
    mark, names = open_databases.write_marker, (f"2026010{day}T000000Z" for day in range(1, 9))

    def mark_and_delete(copy, sources):
        mark(copy, sources)
        if copy.name == "rescued-20260101T000000Z":
            (copy / "log/data.mdb").unlink()

    monkeypatch.setattr(open_databases, "write_marker", mark_and_delete)
    monkeypatch.setattr(open_databases, "time", SimpleNamespace(strftime=lambda *_: next(names), gmtime=tuple))
    async with running(tmp_path) as peer:
        shutil.rmtree(peer.directory / "log")
    (copy,) = peer.directory.glob("*rescue*")
    assert copy.name == "rescued-20260102T000000Z" and find_disk(peer.directory).copy == copy
    assert peer.has_said("log/data.mdb was deleted or replaced as soon as it was written")


async def test_a_failed_marker_causes_no_second_copy(tmp_path):
    async with running(tmp_path) as peer:
        (peer.directory / "put-back").mkdir()
        shutil.rmtree(peer.directory / "log")
    (copy,) = peer.directory.glob("*rescue*")
    assert f"saved its data in {copy}. Unless" in peer.error and not peer.has_said("cannot copy")


async def test_a_rescue_leaves_no_intact_database_behind_and_status_names_the_other_leftovers(tmp_path):
    async with running(tmp_path) as peer:
        put_a_copy_in_place(peer.directory / "log/data.mdb")
    async with peer.running(), open_rpc_client(peer.manifest.cluster, peer.manifest.token) as rpc:
        status = await peer_calls.peer_status(rpc, peer.address, LIMIT_S)
        peer.stop.set()
    (leftover,) = peer.directory.glob("*leftover*")
    ((name, size_bytes),) = status["leftovers"]
    assert name == leftover.name == "log.leftover-1" and peer.has_said("kept as log.leftover-1, which")
    assert size_bytes > (leftover / "data.mdb").stat().st_blocks * 512 > 0
    (warning,) = status_command._peer_warnings({**status, "denied": None})
    assert f"log.leftover-1 ({size_bytes / 2**20:.1f} MiB)" in warning


async def test_deleting_what_a_peer_does_not_need_is_harmless(tmp_path):
    async with running(tmp_path) as peer:
        for name in ("past", "state.damaged", "replaced", "rescued-20260101T000000Z"):
            (peer.directory / name).mkdir(exist_ok=True)
            (peer.directory / name).rename(tmp_path / name)
        peer.stop.set()
    assert peer.error is None and peer.has_said("'stopped'")


async def test_a_peer_ends_without_a_copy_if_its_whole_directory_goes_too(tmp_path, monkeypatch):
    monkeypatch.setattr(copying, "disk_free", lambda path: 0)
    async with running(tmp_path) as peer:
        shutil.rmtree(peer.directory / "log")
        await eventually(lambda: peer.has_said("cannot copy"))
        peer.directory.rename(tmp_path / "away")
    assert f"{peer.directory} is gone" in peer.error and not peer.directory.exists()


async def test_a_peer_that_cannot_copy_stays_alive_and_says_why(tmp_path):
    async with running(tmp_path) as peer, open_rpc_client(peer.manifest.cluster, peer.manifest.token) as rpc:
        SIMULATED_DISK_FULL_CHECKS.append(lambda: True)
        try:
            shutil.rmtree(peer.directory / "log")
            await eventually(lambda: peer.has_said("cannot copy"))
            peer.stop.set()
            waiting = {}
            await peer_statuses(rpc, {"it": peer.address}, LIMIT_S, empty=waiting)
            ((_, told),) = waiting.items()
            assert told.state == "rescuing" and "MiB of free space" in told.why and "empty" not in told.why
            reply = await rpc.call(peer.address, Method.PEER_DISK_IDS, [], gid=0, timeout_s=LIMIT_S)
            assert told.why not in reply, "its group would take it for a new peer"
            assert peer.error is None and not list(peer.directory.glob("*rescue*"))
        finally:
            SIMULATED_DISK_FULL_CHECKS.pop()
    assert str(newest_rescued_copy(peer.directory)) in peer.error


def test_an_interrupted_copy_never_looks_complete(tmp_path, monkeypatch):
    paths, seen = [tmp_path / kind for kind in ("log", "state")], []
    for path in paths:
        LmdbEngine.create(path, ["meta"], Stamp(path.name, b"c" * 16, 1, 0, 1), lambda txn: None)
    copy_one = copying._copy_database

    def copy_and_look(engine, folder):
        status = copy_one(engine, folder)
        seen.append([str(file.relative_to(tmp_path)) for file in sorted(tmp_path.glob("*/*/data.mdb"))])
        if len(seen) == 2:
            raise OSError("the disk fails")
        return status

    monkeypatch.setattr(copying, "_copy_database", copy_and_look)
    with (
        closing(LmdbEngine.open(paths[0], ["meta"], None)) as log,
        closing(LmdbEngine.open(paths[1], ["meta"], None)) as state,
    ):
        with pytest.raises(OSError, match="the disk fails"):
            copying.copy_databases([log, state], tmp_path / "unfinished", tmp_path / "rescued")
        assert seen[1] == ["unfinished/log.new/data.mdb", "unfinished/state.new/data.mdb"]
        assert sorted(tmp_path.iterdir()) == paths
        state.fence()  # as after a damaged record
        copying.copy_databases([log, state], tmp_path / "unfinished", tmp_path / "rescued")
    assert sorted(path.name for path in (tmp_path / "rescued").iterdir()) == ["log", "state"]


@pytest.mark.parametrize(
    ("name", "folder", "wanted", "unwanted"),
    [
        ("server-1-0", Path("etc"), "`shardkv recover 1 --from SURVIVOR_OR_BACKUP --dir etc`", "ctrl"),
        ("server-0-0", Path("etc"), "`shardkv ctrl renew --dir etc`", "recover"),
        ("server-1-0", None, "--heal", "peer replace"),  # that command needs a settings file
    ],
)
def test_the_advice_for_a_lost_disk_fits_the_kind_of_peer(name, folder, wanted, unwanted):
    advice = lost_disk_advice(name, folder)
    assert advice.startswith("If the other peers are a majority") and wanted in advice and unwanted not in advice


def do(line: str, code: int = 0) -> str:
    words = [sys.executable, "-m", "shardkv", *line.split()]
    done = subprocess.run(words, env=child_environment(), capture_output=True, text=True, timeout=3 * LIMIT_S)
    assert done.returncode == code, done.stdout + done.stderr
    return " ".join((done.stdout + done.stderr).split())


@pytest.fixture
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield Path("shardkv-data")
    call("down")


def delete_databases(*peers: Path) -> None:
    """Returns when the peers have exited."""
    for path in (peer / kind for peer in peers for kind in ("log", "state")):
        shutil.rmtree(path)
    for peer in peers:
        until(lambda peer=peer: not is_locked(pid_file(peer.parent, peer.name)))
        assert f'"exit":{FATAL_EXIT_CODE}' in log_file(peer.parent, peer.name).read_text()


@pytest.mark.process
@pytest.mark.slow
def test_every_key_comes_back_from_the_copies_of_a_whole_group(in_a_folder):
    do("up --detach --ctrl-peers 1 --groups 1")
    values, peers = {b"key/%d" % n: b"%d" % n * n for n in range(300)}, sorted(in_a_folder.glob("server-1-?"))
    with shardkv.connect_sync(in_a_folder, deadline_s=LIMIT_S) as kv:
        kv.put_many(values)
    delete_databases(*peers)
    copies = [newest_rescued_copy(peer) for peer in peers]
    for line, code in (("status", 1), ("inspect shardkv-data", 1)):
        assert f"{copies[0]}. Start the peer" in do(line, code)
    assert "300 keys" in do("backup whole.backup --from shardkv-data")
    assert "300 keys" in do(
        "backup all.backup --from shardkv-data/server-0-0 " + " ".join(f"--from {copy}" for copy in copies)
    )
    for kind in ("log", "state"):  # it can still be done by hand
        (copies[0] / kind).rename(peers[0] / kind)
    do("up --detach")
    with shardkv.connect_sync(in_a_folder, deadline_s=LIMIT_S) as kv:
        assert {key: value for key, value, *_ in kv.scan()} == values

    # One peer alone is replaced, and its copy is set aside with the rest of its old disk.
    delete_databases(peers[0])
    copy = newest_rescued_copy(peers[0])
    do("peer replace server-1-0")
    assert (in_a_folder / "server-1-0.replaced" / copy.name / "log/data.mdb").exists()
    assert newest_rescued_copy(peers[0]) is None
    until(lambda: call("status").exit_code == 0)
    # The past outage quotes the peers' errors as its cause. Nothing else may still speak of a copy.
    assert "rescued" not in re.sub(r'cause: .*?may not"', "", do("inspect shardkv-data"))


@pytest.mark.process
@pytest.mark.slow
def test_a_peer_outlives_a_hangup_and_knows_its_tokens_after_a_rescue(in_a_folder):
    do("up --detach --ctrl-peers 1 --groups 1 --replicas 1")
    peer, token = in_a_folder / "server-1-0", call("token", "add", "shop").stdout.strip()
    os.kill(int(pid_file(in_a_folder, peer.name).read_text().split()[0]), signal.SIGHUP)
    with shardkv.connect_sync(in_a_folder, token=token, deadline_s=LIMIT_S) as kv:
        kv.put("order", b"paid")
        do("peer stop server-0-0")
        (peer / "tokens").unlink()
        delete_databases(peer)
        do("peer start server-1-0")
        assert kv.get("order").value == b"paid"


@pytest.mark.process
@pytest.mark.slow
async def test_stopping_a_peer_does_not_kill_it_before_it_has_a_copy(tmp_path, monkeypatch):
    async with clusters.running_cluster(tmp_path / "cluster", Layout(ctrl_peers=1, groups=1, replicas=1)) as cluster:
        directory, process = cluster.folder / "server-1-0", cluster.process("server-1-0")
        (obstacle := directory / f"{UNFINISHED_RESCUE_PREFIX}{process.pid()}").touch()
        shutil.rmtree(directory / "log")
        await eventually(lambda: "cannot copy" in process.log_file.read_text())
        with monkeypatch.context() as patch:
            patch.setattr(local, "EXIT_AFTER_SIGNAL_TIMEOUT_S", 0.2)
            patch.setattr(peer_calls, "STATUS_TIMEOUT_S", LIMIT_S)
            for _ in range(2):  # a second SIGTERM would end it
                with pytest.raises(ProcessError, match=r"server-1-0 still runs: .* cannot copy"):
                    await cluster.stop("server-1-0")
            with pytest.raises(WrongCall, match="Do not kill it") as refusal:
                await replace_peer(cluster, "server-1-0")
            assert "peer kill" not in str(refusal.value)
        obstacle.unlink()
        assert await process.wait_ended(LIMIT_S) and newest_rescued_copy(directory)
        process.log_file.write_text("")  # the error in it is expected


@pytest.mark.process
@pytest.mark.slow
def test_the_advice_to_a_lone_peer_works(in_a_folder):
    do("up --detach --ctrl-peers 1 --groups 1 --replicas 1")
    for line in ("put greeting hello", "backup last.backup", "peer stop server-1-0"):
        do(line)
    os.truncate(in_a_folder / "server-1-0/log/data.mdb", 5000)
    advice = re.search("group of one or two, `shardkv (.*?)`", do("peer start server-1-0", 3))[1]
    do(advice.replace("SURVIVOR_OR_BACKUP", "last.backup") + " --to 2 --yes")
    assert do("get greeting") == "hello"
