"""A store beside other programs: they replace its files, fill its disk, or only read it."""

import asyncio
import importlib
import multiprocessing
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv.embedded import database
from shardkv.embedded.kvsrv_direct import DISK_RESERVE_BYTES
from shardkv.machine import versioned
from shardkv.store.directory import has_owner
from shardkv.tools.cli.main import cli
from shardkv.wire.protocol import Put
from tests.shardkv.embedded.conftest import store_of
from tests.shardkv.embedded.modes import MODES
from tests.support.small_disks import disk_filler, small_disk
from tests.support.systems import BOOT_CLOCK
from tests.support.waiting import until

pytestmark = pytest.mark.slow
both_modes = pytest.mark.parametrize("shared", MODES)
FILES = ("data.mdb", "lock.mdb", "owner.lock")
ROOTS = r"/notes\S* belongs to .* root"


def replace(file):
    shutil.copy(file, file.with_name("copy"))
    file.with_name("copy").replace(file)


# --- files that are deleted or replaced ------------------------------------------------------------------------------


@both_modes
@pytest.mark.parametrize("harm", [os.unlink, replace])
@pytest.mark.parametrize("name", FILES)
def test_an_idle_client_notices_and_lets_go_of_the_files(folder, monkeypatch, shared, harm, name):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 0.01)
    with shardkv.open_sync(folder, shared=shared) as kv:
        kv.add("n")
        harm(folder / "state" / name)
        until(lambda: store_of(kv)._engine._locks is None)
        for call in (kv.get, kv.add):
            with pytest.raises(shardkv.Refused, match="deleted, moved or replaced"):
                call("n")


@pytest.fixture(params=["blocking", "trio", "asyncio"])
def call(request, folder, monkeypatch):
    """A function that opens the store, writes, calls `harm`, and makes the call `name`. No periodic check runs."""
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 3600)

    def blocking(shared, harm, name, *args):
        with shardkv.open_sync(folder, shared=shared) as kv:
            kv.add("n")
            harm()
            getattr(kv, name)(*args)

    async def in_a_loop(shared, harm, name, *args):
        async with shardkv.open(folder, shared=shared) as kv:
            await kv.add("n")
            harm()
            await getattr(kv, name)(*args)

    runners = {"trio": partial(trio.run, in_a_loop), "asyncio": lambda *args: asyncio.run(in_a_loop(*args))}
    return runners.get(request.param, blocking)


@both_modes
@pytest.mark.parametrize("write", [("put", "k", b""), ("put_many", {"k": b""})], ids=["put", "put_many"])
def test_the_first_write_after_a_move_is_refused(folder, call, shared, write):
    moved = folder.with_name("moved")
    with pytest.raises(shardkv.Refused, match="deleted, moved or replaced"):
        call(shared, partial(folder.rename, moved), *write)
    with shardkv.open_sync(moved) as kv:
        assert kv.get("k", None) is None


@both_modes
def test_a_folder_that_is_replaced_by_a_loop_of_links_is_gone(folder, call, shared):
    def harm():
        folder.rename(folder.with_name("moved"))
        folder.symlink_to(folder)

    with pytest.raises(shardkv.Refused, match="deleted, moved or replaced"):
        call(shared, harm, "put", "k", b"")


def point(link, target):
    link.with_name("next").symlink_to(target)
    link.with_name("next").replace(link)


@both_modes
@pytest.mark.parametrize("write", [("put", "k", b""), ("put_many", {"k": b""})], ids=["put", "put_many"])
def test_a_link_that_is_pointed_elsewhere_ends_only_its_own_clients(tmp_path, monkeypatch, shared, write):
    monkeypatch.setattr("shardkv.embedded.connection.LINK_CHECK_INTERVAL_S", 3600)
    point(link := tmp_path / "current", "a")
    with shardkv.open_sync(tmp_path / "a", shared=shared) as direct, shardkv.open_sync(link, shared=shared) as kv:
        direct.add("n")
        with pytest.raises(shardkv.LockLost), kv.lock("job", ttl=3600):
            point(link, tmp_path / "a")  # still the same store
            assert kv.add("n") == 2
            point(link, "b")
            with pytest.raises(shardkv.Refused, match="current is gone"):
                getattr(kv, write[0])(*write[1:])
        assert direct.add("n") == 3 and direct.get("k", None) is None
        with shardkv.open_sync(link, shared=shared) as reopened:
            assert reopened.add("n") == 1


def test_a_path_without_a_link_outlives_the_folder_that_it_starts_from(tmp_path):
    (tmp_path / "work").mkdir()
    with shardkv.open_sync(tmp_path / "work/../notes") as kv:
        kv.add("n")
        (tmp_path / "work").rmdir()
        assert kv.add("n") == 2


@both_modes
def test_an_idle_client_notices_that_its_link_leads_elsewhere(tmp_path, monkeypatch, shared):
    monkeypatch.setattr("shardkv.embedded.connection.LINK_CHECK_INTERVAL_S", 0.01)
    point(link := tmp_path / "current", "a")
    with shardkv.open_sync(link, shared=shared) as kv, kv.watch("job") as watch:
        (lock := kv.lock("job", ttl=3600)).acquire()
        point(link, "b")
        until(lambda: lock.lost)
        for read in (partial(kv.get, "job"), partial(list, watch)):
            with pytest.raises(shardkv.Refused, match="current is gone"):
                read()


@both_modes
def test_a_write_during_which_the_data_file_is_deleted_is_not_acknowledged(folder, call, monkeypatch, shared):
    real = versioned.APPLY_BY_COMMAND_TYPE[Put]

    def delete_and_apply(*args):
        (folder / "state/data.mdb").unlink(missing_ok=True)
        return real(*args)

    harm = partial(monkeypatch.setitem, versioned.APPLY_BY_COMMAND_TYPE, Put, delete_and_apply)
    with pytest.raises(shardkv.Maybe, match="deleted, moved or replaced"):
        call(shared, harm, "put", "k", b"")


@both_modes
def test_a_release_is_the_first_to_find_that_the_lock_is_lost_with_the_files(folder, monkeypatch, caplog, shared):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 3600)
    with shardkv.open_sync(folder, shared=shared) as kv, pytest.raises(shardkv.LockLost), kv.lock("job", ttl=3600):
        replace(folder / "state/data.mdb")
    assert not caplog.records


@both_modes
@pytest.mark.parametrize("harm", [os.unlink, replace])
def test_a_write_looks_at_the_data_file_only_after_its_directory_has_changed(folder, monkeypatch, shared, harm):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 3600)
    monkeypatch.setattr(database, "_CTIME_GRANULARITY_NS", 50_000_000)
    with shardkv.open_sync(folder, shared=shared) as kv:
        kv.add("n")
        until(lambda: time.time_ns() - (folder / "state").stat().st_ctime_ns > database._CTIME_GRANULARITY_NS)
        kv.add("n")
        with monkeypatch.context() as patched:
            patched.setattr(database, "device_and_inode_at", None)
            assert kv.add("n") == 3
        harm(folder / "state" / "data.mdb")
        with pytest.raises(shardkv.Refused, match="deleted, moved or replaced"):
            kv.add("n")


@both_modes
def test_no_second_process_writes_beside_one_that_has_not_noticed_yet(folder, other, monkeypatch, shared):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 3600)
    add = "shardkv.open_sync(sys.argv[1], shared={}).__enter__().add('n')".format
    pairs = [FILES[1:], FILES[::2], *([FILES[:2]] if shared else [])]
    for number, names in enumerate([*zip(FILES), *pairs], 1):
        with shardkv.open_sync(folder, shared=shared) as kv:
            assert kv.add("n") == number
            for name in names:
                replace(folder / "state" / name)
            for mode in (False, True):
                assert "in use by another process" in str(other(add(mode))), (names, mode)


@both_modes
def test_a_file_that_is_replaced_during_the_opening_is_opened_again(folder, monkeypatch, shared):
    shardkv.open_sync(folder).__enter__().add("n")
    until(lambda: not has_owner(folder / "state"))
    real, files = database._open, [folder / "state/data.mdb"]
    monkeypatch.setattr(database, "_open", lambda *args: (real(*args), files and replace(files.pop()))[0])
    for number in (2, 3):
        with shardkv.open_sync(folder, shared=shared) as kv:
            assert kv.add("n") == number


@both_modes
def test_a_holder_learns_that_its_lock_is_lost_with_the_files(folder, monkeypatch, shared):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 0.01)
    with shardkv.open_sync(folder, shared=shared) as kv:
        with pytest.raises(shardkv.LockLost), kv.lock("job", ttl=3600) as lock:
            replace(folder / "state/data.mdb")
            until(lambda: lock.lost)


async def test_a_block_whose_lock_is_lost_with_the_files_is_cancelled(folder, monkeypatch):
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 0.01)
    async with shardkv.open(folder) as kv:
        with pytest.raises(shardkv.LockLost):
            async with kv.lock("job", ttl=3600):
                replace(folder / "state/data.mdb")
                await trio.sleep(30)


def test_a_process_that_joins_puts_no_empty_file_in_place_of_a_deleted_one(folder, kv, other, monkeypatch):
    monkeypatch.setattr("shardkv.embedded.server.FolderServer.end_if_gone", lambda server: None)
    kv.add("n")
    (folder / "state/data.mdb").unlink()
    assert "data.mdb is missing" in other("kv.get('n')") and not (folder / "state/data.mdb").exists()


def create_and_add(place, barrier):
    for number in range(5):
        barrier.wait(60)
        with shardkv.open_sync(place / f"{number}/new", shared=True, deadline_s=60) as kv:
            kv.add("n")


@pytest.mark.process
def test_several_processes_create_one_store_at_once(tmp_path):
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(4)
    processes = [context.Process(target=create_and_add, args=(tmp_path, barrier)) for _ in range(4)]
    for step in (context.Process.start, context.Process.join):
        list(map(step, processes))
    for number in range(5):
        with shardkv.open_sync(tmp_path / f"{number}/new") as kv:
            assert kv.get("n").value == b"4"


@pytest.mark.system
@pytest.mark.skipif(os.geteuid(), reason="needs root, to change the user")
def test_another_user_is_told_whose_store_it_is():
    with TemporaryDirectory(dir="/tmp") as place:  # no other user may enter `tmp_path`
        disk = Path(place)
        with shardkv.open_sync(disk / "notes", shared=True) as kv:
            kv.add("n")
        get, status = (
            partial(CliRunner().invoke, cli, [*words, "--dir", f"{disk}/notes"]) for words in (["get", "n"], ["status"])
        )
        assert (get().exit_code, status().exit_code) == (0, 2)  # the other user may be unable to import their modules
        importlib.import_module("shardkv.tools.cli.interruptions")  # `get` imports this one only when it fails
        for opened in ("", "notes", "notes/state"):
            (disk / opened).chmod(0o755)
            if not (pid := os.fork()):
                told = 0
                try:
                    os.seteuid(65534)
                    for shared in (False, True):
                        with pytest.raises((PermissionError, shardkv.KvError), match=ROOTS):
                            shardkv.open_sync(disk / "notes", shared=shared).get("n")
                        told += 1
                    for done in (get(),) if opened else (get(), status()):
                        assert done.exit_code == 3 and re.search(ROOTS, done.output)
                    told += 1
                finally:
                    os._exit(told)
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3, opened


# --- idle processes --------------------------------------------------------------------------------------------------


@pytest.fixture
def polls(monkeypatch):
    """A function that waits until a server has had some chances to commit."""
    monkeypatch.setattr("shardkv.embedded.kvsrv_shared.IDLE_COMMIT_POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr("shardkv.peer.kvsrv.CLOCK_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr("shardkv.peer.server.WATCH_LONG_POLL_S", 3600)

    def wait(kv):
        store, calls = store_of(kv), []
        store.time_ms = lambda real=store.time_ms: calls.append(1) or real()
        until(lambda: len(calls) >= 8)
        del store.time_ms

    return wait


def commits(kv):
    return store_of(kv)._engine.last_txnid()


def rows(kv):
    return store_of(kv)._engine.records("rows")


def skip(kv, seconds):
    """Move the clock of all sharers."""
    clock = store_of(kv)._clock
    clock._own._known = (clock.time_ms() + 1000 * seconds, time.clock_gettime(BOOT_CLOCK))
    clock._publish()


@pytest.fixture
def expired(folder, kv, polls):
    """`kv` has only read. The time of 600 sessions has come, and then that of "job"."""
    with shardkv.open_sync(folder, shared=True) as writer:
        writer.put_many({f"session/{number}": b"" for number in range(600)}, ttl=1000, check=True)
        writer.put("job", b"", ttl=2000)
        writer.put("config", b"")
    assert kv.get("job").version
    skip(kv, 1500)
    return commits(kv)


def test_a_reader_commits_nothing_for_keys_that_it_does_not_need(folder, kv, polls, expired):
    with ThreadPoolExecutor(1) as pool, kv.watch(prefix="conf") as watch:
        next(watch)
        pool.submit(next, watch)
        until(lambda: store_of(kv).watchers.waiting)
        polls(kv)
        assert kv.get("job").version
        kv.close()
    with shardkv.open_sync(folder, shared=True) as again:
        assert (commits(again), rows(again)) == (expired, 602)


def test_a_get_commits_the_expiry_that_it_needs_once_and_the_key_never_comes_back(kv, polls, expired):
    assert kv.get("session/99", None) is None and kv.get("session/599", None) is None
    polls(kv)
    skip(kv, -1500)
    assert commits(kv) == expired + 1 and rows(kv) > 2 and kv.get("session/599", None) is None


def test_a_write_removes_all_expired_keys(kv, polls, expired):
    polls(kv)
    kv.put("config", b"")
    until(lambda: rows(kv) == 2)


@pytest.mark.parametrize("what", [{"key": "job"}, {"prefix": "j"}])
def test_a_watch_learns_of_an_expiry_without_any_writer(kv, polls, expired, what):
    with ThreadPoolExecutor(1) as pool, kv.watch(**what) as watch:
        next(watch)
        change = pool.submit(next, watch)
        until(lambda: store_of(kv).watchers.waiting)
        polls(kv)
        skip(kv, 1000)
        try:
            assert change.result(30)[:2] == (b"job", None)
        finally:
            kv.close()


def test_a_watch_that_resumes_learns_of_an_expiry_that_a_get_has_left_half_done(kv, expired):
    with kv.watch("job") as watch:
        next(watch)
        position = watch.position
    skip(kv, 1000)
    assert kv.get("job", None) is None and rows(kv) > 2
    with ThreadPoolExecutor(1) as pool, kv.watch("job", after=position) as watch:
        try:
            assert pool.submit(next, watch).result(30)[:3] == (b"job", None, 0)
        finally:
            kv.close()


@both_modes
def test_a_writer_that_is_idle_does_not_store_the_time(folder, polls, monkeypatch, shared):
    with shardkv.open_sync(folder, shared=shared) as kv:
        kv.put("k", b"", ttl=3600)
        clock = store_of(kv)._clock
        clock._stored = type(clock._stored)(*(ms - 60_000 for ms in clock._stored))
        before = commits(kv)
        polls(kv)
        assert commits(kv) == before
        monkeypatch.setattr(time, "time_ns", lambda real=time.time_ns: real() + 3600 * 10**9)
        until(lambda: commits(kv) > before)  # or a crash would turn this step of the clock into downtime


# --- a disk that another program fills -------------------------------------------------------------------------------


def refusal(write):
    """Repeat a write until it is refused."""
    for number in range(2000):
        try:
            write(number)
        except shardkv.Unavailable as refused:
            assert "MiB left; free at least" in str(refused)
            return number, str(refused)
    raise AssertionError("no write was refused")


@pytest.mark.system
@both_modes
@pytest.mark.parametrize(("kind", "pace"), [("tmpfs", ()), ("ext4", ()), ("tmpfs", (1 << 20, 0.005))])
def test_writes_are_refused_and_resume_and_gets_go_on(tmp_path, monkeypatch, shared, kind, pace):
    monkeypatch.setattr("shardkv.peer.disk.DISK_CHECK_INTERVAL_S", 3600)  # so only the check before each commit helps
    with small_disk(tmp_path / "disk", kind, 100) as disk, shardkv.open_sync(disk / "s", shared=shared) as kv:
        kv.put_many({f"old/{number}": b"" for number in range(2000)}, check=True)
        with kv.watch(prefix="new/") as watch:
            kv.put("new/first", b"")
            assert next(watch).key == b"new/first"
            with disk_filler(disk, *pace) as wait_until_full:
                if not pace:
                    wait_until_full()
                written, text = refusal(lambda number: kv.put(f"large/{number}", bytes(200_000)))
                if pace:
                    wait_until_full()
                assert written and "only deletes" in text
                refusal(lambda number: kv.put_many({"new/refused": bytes(1_000_000)}, check=True))
                assert kv.delete("old/0") == 1 and kv.get("old/1").version == 1
                with store_of(kv)._engine.read():  # no page is reused, so deletes use up the reserve
                    deleted, text = refusal(lambda number: kv.delete(f"old/{number + 1}"))
                assert "not even deletes" in text and kv.get(f"old/{deleted + 1}").version == 1
                kv.close()
        with shardkv.open_sync(disk / "s", shared=shared) as kv:
            assert [row.key for row in kv.scan(prefix="new/")] == [b"new/first"]


@pytest.mark.system
@both_modes
def test_a_refused_write_leaves_no_trace_and_the_client_goes_on(tmp_path, monkeypatch, shared):
    monkeypatch.setattr("shardkv.peer.disk.DISK_CHECK_INTERVAL_S", 3600)
    with small_disk(tmp_path / "disk", "tmpfs", 100) as disk, shardkv.open_sync(disk / "s", shared=shared) as kv:
        kv.put("k/first", b"")
        with kv.watch(prefix="k/") as watch:
            next(watch)
            position = watch.position
        with disk_filler(disk) as wait_until_full:
            wait_until_full()
            written, _ = refusal(lambda number: kv.put(f"large/{number}", bytes(DISK_RESERVE_BYTES // 4)))
            refusal(lambda number: kv.put("k/refused", bytes(DISK_RESERVE_BYTES // 4)))
        kv.put("k/after", b"")
        assert len(list(kv.scan(prefix="large/"))) == written
        with kv.watch(prefix="k/", after=position) as watch:
            assert next(watch) == shardkv.Change(b"k/after", b"", 1)


@pytest.mark.system
def test_sharers_open_delete_and_watch_on_a_full_disk(tmp_path, request):
    with small_disk(tmp_path / "disk", "tmpfs", 100) as disk:
        (tmp_path / "notes").symlink_to(disk)
        with shardkv.open_sync(disk, shared=True) as kv:
            kv.put_many({f"{number:02}": b"" for number in range(30)}, check=True)
        with disk_filler(disk) as wait_until_full, shardkv.open_sync(disk, shared=True) as kv:
            wait_until_full()
            other = request.getfixturevalue("other")
            with kv.watch(prefix="2") as watch:
                keys = {next(watch).key for _ in range(10)}
                assert other("[kv.delete('%02d' % number) for number in range(30)]") == [1] * 30
                assert {next(watch)[:2] for _ in keys} == {(key, None) for key in keys}
            readers = "len([store.begin() for store in [kv.opened()._router.rpc._store._engine._env] * 200])"
            assert other(readers) == 200
