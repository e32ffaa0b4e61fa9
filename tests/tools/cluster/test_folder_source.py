"""`shardkv up --from`: a cluster begins with the keys of a folder. Then `shardkv lock`, on the same cluster."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

import shardkv
from shardkv.client.lock import SAFE_TTL_FRACTION
from shardkv.machine.group_machine import GroupMachine
from shardkv.store.engine import StoreError
from shardkv.tools.backup import runs
from shardkv.tools.backup.restore import ShardInstaller
from shardkv.tools.backup.source import FrozenGroupStandIn, checked_rows
from shardkv.tools.cli.lock import GRACE_FRACTION_OF_TTL
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.procedures.added_peer_files import refuse_if_ever_configured
from shardkv.tools.cluster.procedures.folder_source import open_embedded_key_source
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Install, InstallChunk, Method
from shardkv.wire.shard_copy import unpack_summary
from tests.shardkv.boxes import Box

pytestmark = pytest.mark.process

LIMIT_S = 60
SHARDKV = (sys.executable, "-m", "shardkv.tools.cli.main")


class Copied(NamedTuple):
    """A cluster, and the rows of the folder that it was made of."""

    folder: Path
    rows: list[shardkv.Row]


def fill(folder: Path) -> list[shardkv.Row]:
    """A folder with keys in all shards. Some have later versions, one expires, one has expired, and one was
    deleted."""
    with shardkv.open_sync(folder) as kv:
        kv.put_many({f"key-{number}": bytes(number % 3000) for number in range(2000)})
        kv.put_many({f"key-{number}": b"again" for number in range(0, 2000, 7)})
        kv.put("late", b"1", ttl=3600)
        kv.put("soon", b"1", ttl=0.01)
        kv.put("deleted", b"1")
        kv.delete("deleted")
        assert next(change for change in kv.watch("soon") if change.value is None)
        return list(kv.scan())


@pytest.fixture(scope="module")
def copied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Copied]:
    """Its first `up` is interrupted between two shards, and the second one when all are copied."""
    place = tmp_path_factory.mktemp("from")
    rows = fill(place / "notes")
    early, late = trio.CancelScope(), trio.CancelScope()

    def tell(line: str) -> None:
        if "shard 5 " in line:
            early.cancel()
        if "the first configuration" in line:
            late.cancel()

    cluster = LocalCluster(place / "c", tell)
    small = {"ctrl_peers": 1, "groups": 2, "replicas": 1}

    async def up() -> None:
        with open_embedded_key_source(place / "notes", Layout.shards) as source:
            with early:
                await cluster.up(Layout(**small, source=source))
            assert early.cancelled_caught and not cluster.manifest.published
            with pytest.raises(ClusterError, match="Finish it with the same folder: `shardkv up --detach --from"):
                await cluster.up(Layout(**small))
            with late:
                await cluster.up(Layout(**small, source=source))
            assert late.cancelled_caught and not cluster.manifest.published
            await cluster.up(Layout(**small))  # the cluster has all keys, so it needs the folder no more
            with pytest.raises(ClusterError, match="there is a cluster already"):
                await cluster.up(Layout(**small, source=source))

    try:
        trio.run(up)
        yield Copied(place / "c", rows)
    finally:
        trio.run(cluster.kill_all)


@pytest.mark.slow
def test_a_cluster_has_the_keys_of_a_folder(copied: Copied) -> None:
    with shardkv.connect_sync(copied.folder) as kv:
        assert list(kv.scan()) == copied.rows
        assert len(copied.rows) == 2001 and {row.version for row in copied.rows} >= {1, 2}
        assert 3000 < (kv.ttl("late") or 0) <= 3600
        assert kv.put("deleted", b"2") > 2000, "an old version never fits a new key"


@pytest.mark.slow
def test_an_interrupted_up_goes_on_with_the_shards_that_it_began_with(tmp_path: Path) -> None:
    notes, cluster = tmp_path / "notes", LocalCluster(tmp_path / "c")
    with shardkv.open_sync(notes) as kv:
        kv.put_many({f"key-{number}": b"1" for number in range(50)})
    small = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
    with cluster.locked(), open_embedded_key_source(notes, 1) as source:
        cluster.prepare(Layout(**small, source=source))
    with (
        cluster.locked(),
        open_embedded_key_source(notes, 12) as source,
        pytest.raises(ClusterError, match="12 shards, not 1"),
    ):
        cluster.prepare(Layout(**small, source=source))
    try:
        subprocess.run(
            [*SHARDKV, "up", "--from", notes, "--dir", cluster.folder, "--detach"], check=True, timeout=LIMIT_S
        )
        with shardkv.connect_sync(cluster.folder) as kv:
            assert len(list(kv.scan())) == 50
    finally:
        trio.run(cluster.down)


@pytest.mark.slow
@pytest.mark.parametrize("copied_first", [False, True])
async def test_a_first_join_from_elsewhere_is_not_taken_for_the_copy(tmp_path, monkeypatch, copied_first):
    """Only commands that read cluster.toml know of the copy. Any other join creates empty shards where it finds
    none."""
    async with shardkv.open(tmp_path / "notes") as kv:
        await kv.put_many({f"key-{number}": b"1" for number in range(50)})
        await kv.put("key-0", b"1", ttl=3600)  # keys that expire excuse no empty shard
    cluster, install_all = LocalCluster(tmp_path / "c"), ShardInstaller.install_all
    small = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 2}

    async def with_a_join(installer, source, targets, tell):
        if copied_first:
            await install_all(installer, source, targets, tell)
        manifest = cluster.manifest
        async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
            await controller_client(rpc, manifest.controllers).init({1: manifest.groups[1].addresses})
        await install_all(installer, source, targets, tell)

    monkeypatch.setattr(ShardInstaller, "install_all", with_a_join)
    try:
        with open_embedded_key_source(tmp_path / "notes", 2) as source:
            if not copied_first:
                for _ in range(2):  # a rerun says the same
                    with pytest.raises(ClusterError, match="a group has joined during the copy, and 2 of 2 shards"):
                        await cluster.up(Layout(**small, source=source))
                    monkeypatch.undo()
                file = cluster.folder / "cluster.toml"  # as the message advises
                file.write_text(re.sub(r"(?m)^source = .*\n", "", file.read_text()))
            await cluster.up(Layout(**small, source=source if copied_first else None))
        async with shardkv.connect(cluster.folder) as kv:
            assert len([row async for row in kv.scan()]) == 50 * copied_first
    finally:
        await cluster.kill_all()


@pytest.mark.slow
async def test_a_shard_counts_as_copied_only_at_its_owner(tmp_path, monkeypatch):
    async with shardkv.open(tmp_path / "notes") as kv:
        await kv.put("a", b"1")  # the copy brings it to group 2, which does not join
    cluster, install_all = LocalCluster(tmp_path / "c"), ShardInstaller.install_all

    async def after_a_join(*args):
        manifest = cluster.manifest
        async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
            await controller_client(rpc, manifest.controllers).init({1: manifest.groups[1].addresses})
        await install_all(*args)

    monkeypatch.setattr(ShardInstaller, "install_all", after_a_join)
    try:
        with (
            open_embedded_key_source(tmp_path / "notes", 2) as source,
            pytest.raises(ClusterError, match="1 of 2 shards lack"),
        ):
            await cluster.up(Layout(ctrl_peers=1, groups=2, replicas=1, shards=2, source=source))
    finally:
        await cluster.kill_all()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["put", "delete", "move", "put before the copy", "expiry before the copy"])
async def test_a_join_fails_the_copy_unless_the_cluster_has_every_key(tmp_path, monkeypatch, event):
    async with shardkv.open(tmp_path / "notes") as kv:
        await kv.put("old", b"1", ttl=0.5 if event.startswith("expiry") else None)
    await trio.sleep(0.5)
    cluster, install_all = LocalCluster(tmp_path / "c"), ShardInstaller.install_all

    async def with_a_join(*given):
        if not event.endswith("before the copy"):
            await install_all(*given)
        manifest = cluster.manifest
        async with open_rpc_client(manifest.cluster, manifest.token) as rpc, shardkv.connect(cluster.folder) as kv:
            controllers = controller_client(rpc, manifest.controllers)
            await controllers.init({gid: manifest.groups[gid].addresses for gid in (1, 2)})
            if event == "move":
                async with trio.open_nursery() as nursery:  # until it has begun
                    nursery.start_soon(controllers.move, 0, 3 - (await controllers.query()).shards[0])
                    while (routing := await controllers.routing()).next is None and routing.current.num == 1:
                        pass
                    nursery.cancel_scope.cancel()
            elif not event.startswith("expiry"):
                await (kv.delete("old") if event == "delete" else kv.put("new", b"1"))
        if event.endswith("before the copy"):
            await install_all(*given)

    monkeypatch.setattr(ShardInstaller, "install_all", with_a_join)
    try:
        with open_embedded_key_source(tmp_path / "notes", 1) as source:
            layout = Layout(ctrl_peers=1, groups=2, replicas=1, shards=1, source=source)
            if event in ("delete", "put before the copy"):
                with pytest.raises(ClusterError, match="keys may be missing"):
                    await cluster.up(layout)
            else:
                await cluster.up(layout)
                assert cluster.manifest.published
    finally:
        await cluster.kill_all()


async def test_no_group_joins_before_the_copy_is_finished(tmp_path: Path) -> None:
    """The join would create empty shards, and the copy would take them for finished."""
    async with shardkv.open(tmp_path / "notes") as kv:
        await kv.put("key", b"1")
    cluster = LocalCluster(tmp_path / "c")
    with cluster.locked(), open_embedded_key_source(tmp_path / "notes", 1) as source:
        cluster.prepare(Layout(ctrl_peers=1, groups=1, replicas=1, shards=1, source=source))
    with pytest.raises(shardkv.Refused, match="`shardkv up --from` again"):
        await refuse_if_ever_configured(cluster.folder, 1)


async def test_nothing_is_made_or_started_from_a_damaged_folder(tmp_path: Path) -> None:
    notes, cluster = tmp_path / "notes", LocalCluster(tmp_path / "c")
    async with shardkv.open(notes) as kv:
        await kv.put("key", b"a good value")
    data = notes / "state" / "data.mdb"
    data.write_bytes(data.read_bytes().replace(b"a good value", b"a poor value"))
    try:
        with open_embedded_key_source(notes, 12, cluster.folder) as source, pytest.raises(StoreError):
            await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1, source=source))
    finally:
        await cluster.kill_all()
    assert not cluster.processes and [path.name for path in cluster.folder.iterdir()] == ["lock"]


async def test_a_key_does_not_live_longer_because_its_folder_was_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shardkv.open(tmp_path) as kv:
        await kv.put("session", b"ann", ttl=3600)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 3601 * 10**9)
    with open_embedded_key_source(tmp_path, 1) as source:
        page = await FrozenGroupStandIn(source, None).call(Method.READ_SHARD, [0, 1, b"", 1 << 20], deadline_s=None)
    _, summary, entries, last, _ = page
    box = Box(GroupMachine(1))
    assert box.do(InstallChunk(0, 1, b"", b"")) == [0, b""]
    assert box.do(InstallChunk(0, 1, b"", entries)) == [0, last]
    assert box.do(Install(0, 1, unpack_summary(summary))) == [0]
    assert box.get(b"session") == [Code.NO_KEY]


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 12])
def test_keys_are_sorted_only_if_needed_and_on_the_disk_of_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shards: int
) -> None:
    keys = sorted(b"key-%d" % number for number in range(50))
    with shardkv.open_sync(tmp_path / "notes") as kv:
        kv.put_many(dict.fromkeys(keys, b"1"))
    cluster, folders, make = tmp_path / "c", [], tempfile.TemporaryFile
    monkeypatch.setattr(runs, "MAX_IN_MEMORY_BYTES", 1)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **options: folders.append(options["dir"]) or make(**options))
    with open_embedded_key_source(tmp_path / "notes", shards, cluster) as source:
        assert not folders
        cluster.mkdir()
        pages = [rows for shard in range(shards) for rows in checked_rows(source, shard, shards)]
        assert sorted(key for rows in pages for key in rows.keys) == keys
        assert sum(source.summary(shard).rows for shard in range(shards)) == len(keys)
        assert folders == ([] if shards == 1 else [str(cluster)]) and not list(cluster.iterdir())


# --- shardkv lock ----------------------------------------------------------------------------------------------------


def locked(copied: Copied, script: str, *options: str) -> subprocess.Popen[str]:
    """Run a shell script under the lock `job`."""
    return started("lock", "job", "--dir", str(copied.folder), *options, "--", "sh", "-c", script)


def started(*words: str, before: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    """Start a `shardkv` command. `before` is another command that starts it."""
    return subprocess.Popen(
        [*before, *SHARDKV, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def outcome(process: subprocess.Popen[str]) -> tuple[int, str]:
    """The exit code, and what is left of the output. It ends when all processes have ended that could write more."""
    said, _ = process.communicate(timeout=LIMIT_S)
    return process.returncode, said


@pytest.mark.slow
def test_a_command_runs_alone_and_gets_a_greater_token_each_time(copied: Copied) -> None:
    first = locked(copied, "echo $SHARDKV_LOCK_TOKEN; exec sleep 60")
    assert first.stdout is not None
    token = int(first.stdout.readline())
    code, said = outcome(locked(copied, "echo too early", "--wait", "0"))
    assert (code, said) == (3, "shardkv: somebody else holds the lock b'job'\n")
    second = locked(copied, "echo $SHARDKV_LOCK_TOKEN; exit 7")
    first.send_signal(signal.SIGTERM)
    assert outcome(first) == (128 + signal.SIGTERM, "")
    code, said = outcome(second)
    assert code == 7 and int(said) > token


@pytest.mark.slow
def test_a_command_ends_with_its_lock_and_so_does_what_it_has_started(copied: Copied) -> None:
    process = locked(copied, "sleep 600 & trap '' TERM; echo begun; wait; wait; sleep 600", "--ttl", "3")
    assert process.stdout is not None and process.stdout.readline() == "begun\n"
    with shardkv.connect_sync(copied.folder) as kv:
        kv.delete("job")
    assert outcome(process) == (3, "shardkv: the lock 'job' was lost, so the command was ended\n")


def test_the_command_is_killed_before_another_can_get_the_lock() -> None:
    assert SAFE_TTL_FRACTION + GRACE_FRACTION_OF_TTL < 0.9  # the group's time may run a tenth faster


@pytest.mark.linux("shardkv lock")
def test_what_nohup_ignores_the_command_ignores_too(copied: Copied) -> None:
    script = "kill -HUP $PPID; kill -HUP $$; exit 7"
    words = ("lock", "job", "--dir", str(copied.folder), "--", "sh", "-c", script)
    assert outcome(started(*words, before=("nohup",)))[0] == 7


@pytest.mark.linux("shardkv lock")
def test_a_command_that_does_not_start_has_the_exit_codes_of_a_shell(copied: Copied) -> None:
    no_program = str(copied.folder / "cluster.toml")
    for command, code, why in (
        ("no-such-command", 127, "No such file or directory"),
        (no_program, 126, "Permission denied"),
    ):
        process = started("lock", "job", "--dir", str(copied.folder), "--", command)
        assert outcome(process) == (code, f"shardkv: {command}: {why}\n")


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 12])
def test_several_shards_are_announced_before_anything_is_made(tmp_path: Path, shards: int) -> None:
    """The source is empty, so the command ends right after its advice."""
    (tmp_path / "notes").mkdir()
    words = [
        "up",
        "--detach",
        "--groups=1",
        "--from",
        tmp_path / "notes",
        "--dir",
        tmp_path / "new",
        f"--shards={shards}",
    ]
    done = subprocess.run([*SHARDKV, *words], capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode and not (tmp_path / "new/cluster.toml").exists()
    assert ("transaction" in done.stderr and "--shards 1`" in done.stderr) == (shards > 1)
