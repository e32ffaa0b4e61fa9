"""Several processes on one store, one situation at a time. `test_faults` mixes them at random."""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.embedded.server import FolderServer
from shardkv.embedded.shared_lock_queues import WAITER_STARVED_AFTER_S
from shardkv.store import multi_process
from shardkv.store.data_file import record_failed_commit
from shardkv.store.directory import has_foreign_byte_lock, has_owner
from shardkv.tools.cli.main import cli
from tests.shardkv.embedded.conftest import store_of
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.linux("shared=True")]


def test_exclusive_and_shared_keep_each_other_out_and_name_the_option(folder, other):
    with shardkv.open_sync(folder) as kv:
        kv.add("n")
        assert f"{os.getpid()}: stop it first, or open the store with shared=True" in other("kv.add('n')")
    assert other("kv.add('n')") == 2
    with shardkv.open_sync(folder) as kv:
        with pytest.raises(shardkv.Unavailable, match=f"another process, {other.pid}: .*shared=True"):
            kv.add("n")
        other("kv.close()")
        assert kv.add("n") == 3


def test_commands_work_beside_a_program(folder, other, tmp_path):
    def say(*words):
        result = CliRunner().invoke(cli, list(map(str, words)))
        assert result.exit_code == 0, result.output
        return result.stdout

    assert other("kv.add('n')") == 1 and has_owner(folder / "state")
    assert say("add", "n", "--dir", folder) == "2\n" and other("kv.add('n')") == 3
    assert json.loads(say("inspect", "get", folder, "n", "--json"))["value"] == "3"
    say("inspect", "verify", folder)
    say("backup", tmp_path / "backup", "--folder", folder)
    say("restore", tmp_path / "backup", "--folder", tmp_path / "restored")
    assert say("add", "n", "--dir", tmp_path / "restored") == "4\n" and other("kv.add('n')") == 4


def test_commands_work_on_a_kernel_that_cannot_share(kv, folder, monkeypatch):
    kv.add("n")
    kv.close()
    for command in ("F_OFD_GETLK", "F_OFD_SETLK"):
        monkeypatch.setattr(f"fcntl.{command}", 9999)  # unknown to the kernel
    assert CliRunner().invoke(cli, ["add", "n", "--dir", str(folder)]).output == "2\n"


def test_a_watch_gets_only_the_changes_of_another_process(kv, other, monkeypatch):
    monkeypatch.setattr("shardkv.peer.server.WATCH_LONG_POLL_S", 3600)
    kv.put("w", b"")
    with kv.watch(prefix="w") as watch:
        next(watch)
        position = watch.position
    for round_ in range(2):  # the second one passes the end of the ring
        other(f"len(kv.put_many({{'w{round_}%0398d' % n: b'' for n in range(1500)}}))")
        with kv.watch(prefix="w", after=position) as watch:
            assert {change.key for change in islice(watch, 1500)} == {b"w%d%0398d" % (round_, n) for n in range(1500)}
            position = watch.position
    with ThreadPoolExecutor(1) as pool, kv.watch(prefix="w", after=position) as watch:
        for write, value in (("kv.put('w', b'new')", b"new"), ("kv.expire('w', 0.2), kv.close()", None)):
            change = pool.submit(next, watch)
            until(lambda: store_of(kv).watchers.waiting)
            other(write)
            assert change.result(30)[:2] == (b"w", value)


def test_a_watch_that_has_missed_too_much_starts_over(kv, other):
    kv.put("w", b"")
    with kv.watch(prefix="w") as watch:
        next(watch)
        other("kv.put('w1', b''), len(kv.put_many({str(n): b'' for n in range(2100)}))")
        assert any(change.key == b"w1" for change in islice(watch, 3))


def test_a_stopped_writer_blocks_no_read_and_no_deadline_and_its_death_blocks_nobody(kv, other, monkeypatch, caplog):
    monkeypatch.setattr("shardkv.embedded.server.WARN_AFTER_LOCK_WAIT_S", 0.05)
    monkeypatch.setattr("shardkv.peer.disk.DISK_CHECK_INTERVAL_S", 0.01)
    kv.put("k", b"")
    watch = kv.watch(prefix="k")
    next(watch)
    other.stop_in_a_commit("k never")
    with pytest.raises(shardkv.Unavailable, match="no answer in"):
        kv.put("k withdrawn", b"", deadline_s=0.05)
    until(lambda: isinstance(kv.put_many({"k late": b""}, check=False, deadline_s=0.05)["k late"], shardkv.Maybe))
    until(lambda: f"locked by process {other.pid}" in caplog.text)
    assert store_of(kv).busy_since is None, "this is no hanging disk"
    assert [row.key for row in kv.scan()] == [b"k"] and kv.get("k").version == 1
    other.kill()
    assert kv.add("n") == 1 and next(watch).key == b"k late"


def test_a_stopped_writer_blocks_neither_a_close_nor_the_deadline_of_an_opening(kv, other, folder):
    kv.add("n")
    other.stop_in_a_commit("k")
    with ThreadPoolExecutor(2) as pool:
        handed_off = pool.submit(kv.add, "n", deadline_s=None)
        until(store_of(kv).waited_s)
        requested = pool.submit(kv.put_many, {"n": b"100"}, check=True, deadline_s=None)
        until(lambda: store_of(kv)._committing)
        kv.close()
        assert all(isinstance(write.exception(), shardkv.Maybe) for write in (handed_off, requested))
    with shardkv.open_sync(folder, shared=True, deadline_s=0.05) as impatient:
        with pytest.raises(shardkv.Unavailable, match=f"locked by process {other.pid}"):
            impatient.get("n")
    other.send_signal(signal.SIGCONT)
    with shardkv.open_sync(folder, shared=True, deadline_s=60) as again:
        assert again.get("k").version == 1 and again.add("n") == 2


def test_an_opening_without_a_deadline_warns_once_that_it_waits(other, folder, monkeypatch, caplog):
    monkeypatch.setattr("shardkv.embedded.server.WARN_AFTER_LOCK_WAIT_S", 0.05)
    asked, ask = [], FolderServer._keep_waiting
    monkeypatch.setattr(FolderServer, "_keep_waiting", lambda server: asked.append(1) or ask(server))
    other("kv.add('n')")
    other.stop_in_a_commit("k")
    with ThreadPoolExecutor(1) as pool, shardkv.open_sync(folder, shared=True, deadline_s=None) as patient:
        got = pool.submit(patient.get, "k")
        try:
            until(lambda: f"locked by process {other.pid}" in caplog.text)
            asked.clear()
            until(lambda: len(asked) > 2)
        finally:
            other.send_signal(signal.SIGCONT)
        assert got.result().version == 1 and len(caplog.records) == 1


@pytest.mark.parametrize("hours", [24, -24])
def test_a_process_that_starts_after_a_step_of_the_wall_clock_has_the_same_time(kv, other, hours):
    with kv.lock("job", ttl=3600) as lock:
        other(f"setattr(time, 'time_ns', lambda real=time.time_ns: real() + {hours} * 3600 * 10**9)")
        assert other("kv.lock('job', ttl=1, deadline_s=0).__enter__().token").startswith("LockHeld")
        other("kv.put('k', b'', ttl=3600)")
        assert 3000 < kv.ttl("k") <= 3601 and 3000 < other("kv.ttl('job')") <= 3601
        assert kv.put("k", b"", lock=lock) == 2


def test_a_process_that_releases_a_lock_gives_way_to_a_waiter_of_another(kv, other, monkeypatch):
    monkeypatch.setattr("shardkv.embedded.shared_lock_queues.YIELD_TO_OTHER_PROCESS_FOR_S", 3600)
    with kv.lock("job", ttl=3600):
        other.send("(lock := kv.lock('job', ttl=3600)).__enter__(), kv.add('n'), lock.__exit__(None, None, None)")
        until(lambda: has_foreign_byte_lock(store_of(kv)._engine.owner, 1 << 40, 0))
        since = time.monotonic()
        until(lambda: time.monotonic() > since + WAITER_STARVED_AFTER_S + 0.002)
    with kv.lock("job", ttl=3600):
        assert kv.add("n") == 2


def test_the_first_process_chooses_the_map_and_a_copy_of_the_folder_harms_nobody(kv, other, monkeypatch, tmp_path):
    other("kv.add('n')")
    other(f"shutil.copytree(sys.argv[1], {str(tmp_path / 'copy')!r})")  # drops the POSIX locks of that process
    monkeypatch.setenv("SHARDKV_MAP_BYTES", str(256 << 20))
    assert kv.add("n") == 2 and other("kv.add('n')") == 3
    assert store_of(kv)._engine.info().map_size_bytes > 256 << 20


def test_after_the_failed_commit_of_another_process_the_file_is_synced_once(kv, other, folder):
    kv.add("n")
    assert other("arm('write.commit=error'), kv.add('n')").startswith("Maybe")
    engine, used = store_of(kv)._engine, []
    record_failed_commit(folder / "state", engine.last_txnid() + 1)

    class Spy:
        def __getattr__(self, name, env=engine._env):
            used.append(name)
            return getattr(env, name)

    engine._env = Spy()
    assert [kv.add("n"), kv.add("n")] == [2, 3] and used.count("sync") == 1


def test_a_process_that_has_run_out_of_descriptors_still_writes(other):
    writes = "len(kv.put_many({'k': b''}, check=True)), kv.add('n')"
    assert other(writes) == (1, 1)
    other("resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))")
    assert other(writes) == (1, 2)


FORKS = """
import os, signal, sys, threading, shardkv
from shardkv.peer.kvsrv import CLIENT_WRITE_FAILPOINTS

kv, both, parent = shardkv.open_sync(sys.argv[1], shared=True, deadline_s=60), threading.Barrier(2), os.getpid()
kv.add("n")
CLIENT_WRITE_FAILPOINTS.commit.set("hangs", lambda: os.getpid() == parent and (both.wait(), both.wait()))
threading.Thread(target=kv.add, args=("n",)).start()
both.wait()
for uses in (0, 1, 2):
    if not os.fork():
        signal.alarm(100)
        for _ in range(uses):
            with kv:
                kv.add("n")
            kv = shardkv.open_sync(sys.argv[1], shared=True, deadline_s=60)
        sys.exit()
both.wait()
print([os.wait()[1] for _ in range(3)], kv.opened().look(b"n").value)
"""


def test_a_process_may_fork_in_the_middle_of_a_commit(folder):
    done = subprocess.run([sys.executable, "-c", FORKS, folder], capture_output=True, text=True)
    assert done.stdout == "[0, 0, 0] b'5'\n", done.stderr


def test_sharing_is_refused_where_it_is_not_safe(folder, other, monkeypatch):
    for target, name, value, why in (
        (sys, "platform", "darwin", "needs Linux"),
        (multi_process, "_file_system_type", lambda path: "nfs4", "local file system, and this one is nfs4"),
    ):
        with monkeypatch.context() as patch, pytest.raises(shardkv.Refused, match=why):
            patch.setattr(target, name, value)
            shardkv.open_sync(folder, shared=True)
    with pytest.raises(TypeError, match="True or False"):
        shardkv.open_sync(folder, shared="false")
    assert not folder.exists() and multi_process._file_system_type(folder / "/proc") == "proc"
    with shardkv.open_sync(folder, shared=True) as kv:
        with monkeypatch.context() as patch, pytest.raises(shardkv.Unavailable, match="this kernel lacks"):
            patch.setattr("shardkv.store.directory.lock_range", lambda *args: None)
            kv.add("n")
        assert other("kv.add('n')") == 1
        monkeypatch.setattr(multi_process, "_boot_and_pid_namespace_id", lambda: "another")
        with pytest.raises(shardkv.Unavailable, match="in another container"):
            kv.add("n")
