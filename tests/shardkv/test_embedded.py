"""`shardkv.open`: the calls of a client over a folder, in one process. What it acknowledges survives `kill -9`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv import txn
from shardkv.client.api import Client
from shardkv.embedded.connection import Connection
from shardkv.store.failpoints import arm
from shardkv.tools.cli.data import run_with_client
from shardkv.tools.cli.main import cli
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from tests.store.helpers import disarm_all
from tests.support.client_calls import call_async, call_blocking, check_calls, from_everywhere


@pytest.mark.medium
@from_everywhere
def test_a_folder_has_the_calls_of_a_cluster_and_keeps_everything(tmp_path: Path, call: Callable[..., Any]) -> None:
    check_calls(call, tmp_path / "new" / "notes")


def test_keys_expire_locks_exclude_and_watches_tell(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("session", b"ann")
        changes = kv.watch("session")
        assert next(changes).value == b"ann"
        kv.expire("session", 0.3)
        gone = next(change for change in changes if change.value != b"ann")
        assert gone == shardkv.Change(b"session", None, 0), "the key has expired, and the watch tells it"
        assert kv.txn(txn.add("n", 2), when=[txn.check("session", version=0)]).results == [2]
        with kv.lock("job", ttl=30) as lock:
            kv.put("by the holder", b"1", lock=lock)
            with pytest.raises(shardkv.Unavailable), kv.lock("job", ttl=30, deadline_s=0.1):
                pass
        with kv.lock("job", ttl=30) as later:
            assert later.token > lock.token
    with shardkv.open_sync(tmp_path) as kv:
        assert kv.put("session", b"bob") > 1, "an old version never fits a new key, also after the folder was closed"


# --- whose folder it is ----------------------------------------------------------------------------------------------

USE = """
import sys, shardkv
kv = shardkv.open_sync(sys.argv[1])
for number in range(int(sys.argv[2]), 10**9):
    kv.put(f"{number:06}", b"value")
    print(number, flush=True)
"""


def use(folder: Path, first: int = 0) -> subprocess.Popen[str]:
    """Another process that puts keys from `first` on, and prints the number of each one that was acknowledged."""
    return subprocess.Popen([sys.executable, "-c", USE, str(folder), str(first)], stdout=subprocess.PIPE, text=True)


@pytest.mark.slow
def test_every_acknowledged_put_survives_a_kill(tmp_path: Path) -> None:
    there: list[int] = []
    for _ in range(2):
        process = use(tmp_path / "notes", first=len(there))
        assert process.stdout is not None
        for _ in range(50):
            last = int(process.stdout.readline())
        with pytest.raises(shardkv.Unavailable, match=f"in use by another process, {process.pid}: stop it first"):
            call_blocking(tmp_path / "notes", "get", ("000000",), {})
        process.kill()
        last = max([last, *map(int, process.stdout.read().split())])
        process.wait()
        process.stdout.close()
        with shardkv.open_sync(tmp_path / "notes") as kv:
            there = [int(row.key) for row in kv.scan()]
        assert there[: last + 1] == list(range(last + 1)) and len(there) <= last + 2


def test_inspect_reads_a_folder_while_it_is_open(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("k", b"1")
        found = CliRunner().invoke(cli, ["inspect", "get", str(tmp_path), "k", "--json"])
        assert json.loads(found.output)["value"] == "1", "a text, and no record of controllers"
        assert CliRunner().invoke(cli, ["inspect", "verify", str(tmp_path)]).exit_code == 0


@pytest.mark.medium
def test_the_shell_reads_and_writes_a_folder(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("k", b"")

    def say(command: str, *words: str) -> str:
        result = CliRunner().invoke(cli, [command, "--dir", str(tmp_path), *words])
        assert result.exit_code == 0, result.output
        return result.output

    assert [say("add", "n"), say("add", "n", "--json", "--", "41")] == ["1\n", '{"key": "n", "value": 42}\n']
    began = time.monotonic()
    assert say("put", "k", "v", "--ttl", "100000") == "version 2\n"
    assert say("scan") == "k\t2\tv\nn\t2\t42\n"
    command = [sys.executable, "-m", "shardkv.tools.cli.main", "watch", "--prefix", "", "--dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        assert [watching.stdout.readline() for _ in "kn"] == ["k\t2\tv\n", "n\t2\t42\n"]
        watching.send_signal(signal.SIGINT)
    assert watching.returncode == 130
    with shardkv.open_sync(tmp_path) as kv:
        used_s = 100_000 - (kv.ttl("k") or 0)
        assert 0 <= used_s < time.monotonic() - began + 1


def test_ctrl_c_ends_a_command_of_the_shell_only_where_it_waits(tmp_path: Path) -> None:
    """In the middle of `trio.Event.wait`, it would end `shardkv watch` with an internal error of Trio."""
    steps = []

    async def work(kv: Client) -> None:
        signal.raise_signal(signal.SIGINT)
        steps.append("went on")
        await trio.sleep(60)

    with shardkv.open_sync(tmp_path) as kv:
        kv.put("k", b"")
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_with_client(tmp_path, None, None, work)
    finally:
        signal.signal(signal.SIGINT, before)
    assert steps == ["went on"]


def test_the_folder_of_something_else_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat.jpg").touch()
    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster" / "cluster.toml").touch()
    for name, why in {"file": "is a file", "photos": "other files, such as 'cat.jpg'", "cluster": "connect"}.items():
        before = sorted(tmp_path.rglob("*"))
        with pytest.raises(shardkv.Refused, match=why):
            shardkv.open_sync(tmp_path / name)
        with pytest.raises(shardkv.Refused, match=why):
            trio.run(call_async, tmp_path / name, "get", ("k",), {})
        assert sorted(tmp_path.rglob("*")) == before


def test_a_forked_process_gets_the_folder_when_its_parent_has_closed_it(tmp_path: Path) -> None:
    kv = shardkv.open_sync(tmp_path)
    kv.put("k", b"parent")
    told, closed = os.pipe(), os.pipe()
    child = os.fork()
    if not child:  # only `os._exit`: pytest must not go on here
        try:
            kv.get("k")
        except shardkv.Unavailable as error:
            os.write(told[1], str(error).encode())
        os.read(closed[0], 1)
        os._exit(kv.put("k", b"child"))
    assert f"another process, {os.getpid()}" in os.read(told[0], 1000).decode()
    kv.put("k", b"parent")
    kv.close()
    os.write(closed[1], b"!")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    for end in (*told, *closed):
        os.close(end)


FORK_IN_A_COMMIT = """
import os, signal, sys, threading, shardkv
from shardkv.peer.kvsrv import CLIENT_WRITE_FAILPOINTS

kv, both, closed = shardkv.open_sync(sys.argv[1]), threading.Barrier(2), os.pipe()
kv.put("k", b"1")
CLIENT_WRITE_FAILPOINTS.commit.set("hangs", lambda: (both.wait(), both.wait()))
threading.Thread(target=kv.put, args=("k", b"2")).start()
both.wait()
if not os.fork():
    signal.alarm(60)
    os.read(closed[0], 1)
    # A new thread here may get the id of the one that commits, which would hide a wait for it. So use up those ids.
    for _ in range(8):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    CLIENT_WRITE_FAILPOINTS.commit.set("goes on", int)
    print(kv.get("k").value, kv.put("k", b"3"))
    sys.exit()
both.wait()
kv.close()
os.write(closed[1], b"!")
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.slow
def test_a_process_that_was_forked_in_a_commit_gets_the_store_after_its_parent(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", FORK_IN_A_COMMIT, str(tmp_path)], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "b'2' 3\n"), done.stderr
    with shardkv.open_sync(tmp_path) as kv:
        assert kv.get("k") == (b"3", 3)


# --- trouble ---------------------------------------------------------------------------------------------------------


async def test_after_a_failed_commit_nothing_is_said_until_the_folder_is_opened_again(tmp_path: Path) -> None:
    async with shardkv.open(tmp_path) as kv:
        await kv.put("k", b"1")
        arm("write.commit=error")
        try:
            with pytest.raises(shardkv.Maybe, match=r"failpoint write.commit; open the folder again"):
                await kv.put("k", b"2")
        finally:
            disarm_all()
        for call in (lambda: kv.get("k"), lambda: kv.put("k", b"3")):
            with pytest.raises(shardkv.Refused, match="open the folder again"):
                await call()
    async with shardkv.open(tmp_path) as kv:
        assert await kv.get("k") == (b"1", 1)
        assert await kv.put("k", b"4") == 2


def test_a_damaged_value_is_never_returned_and_harms_no_other(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path) as kv:
        kv.put_many({"a": b"intact" * 9, "b": b"needle" * 9})
    file = tmp_path / "state" / "data.mdb"
    data = file.read_bytes()
    assert b"needle" in data
    file.write_bytes(data.replace(b"needle", b"noodle"))
    with shardkv.open_sync(tmp_path) as kv:
        with pytest.raises(shardkv.Refused, match="corrupt record in table 'rows'"):
            kv.get("b")
        assert kv.get("a").value == b"intact" * 9


async def test_a_cancelled_block_leaves_the_folder_free(tmp_path: Path) -> None:
    with trio.CancelScope() as scope:
        async with shardkv.open(tmp_path) as kv:
            await kv.put("k", b"1")
            scope.cancel()
            await trio.sleep_forever()
    assert scope.cancelled_caught
    async with shardkv.open(tmp_path) as kv:
        assert await kv.get("k") == (b"1", 1)


async def test_a_key_that_expired_while_the_folder_was_closed_is_missing_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shardkv.open(tmp_path) as kv:
        await kv.put("session", b"ann", ttl=3600)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 3601 * 10**9)
    async with Connection(tmp_path) as server:
        assert server.read_direct(b"session") is False  # a reader in another thread must wait for the expiry, too
        assert await server.call("", Method.GET, [b"session"]) == [Code.NO_KEY]
        assert server.read_direct(b"session") is None


async def test_a_closed_folder_says_so(tmp_path: Path) -> None:
    server = Connection(tmp_path)
    async with server:
        pass
    with pytest.raises(shardkv.Refused, match="closed"):
        await server.call("", 1, [b"k"])


@pytest.mark.medium
def test_ctrl_c_ends_a_call_and_the_folder_is_free(tmp_path: Path) -> None:
    code = "import sys, shardkv\nkv = shardkv.open_sync(sys.argv[1])\nchanges = kv.watch('k')\n"
    code += "with kv.lock('l', 9): print(next(changes), flush=True); next(changes)"
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert process.stdout is not None
    process.stdout.readline()
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    assert errors.splitlines()[-1] == b"KeyboardInterrupt"
