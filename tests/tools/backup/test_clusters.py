"""Backups, restores and imports with real processes."""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

import pytest
import trio

import shardkv
from shardkv.config import shard_of
from shardkv.ctrler.config_store import RemoteStore
from shardkv.errors import Unavailable
from shardkv.peer.replica import wall_ms
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.base import Denied
from shardkv.raftlog.storage import LOG_TABLES, read_applied, write_compaction
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.backup.file import open_backup
from shardkv.tools.backup.floor import min_config_num_for_change_counter, version_floor_for_restore
from shardkv.tools.backup.restore import announce_restore
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import read_manifest, write_manifest
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.old_keys import ImportedExportsSource, in_process_controller
from shardkv.tools.cluster.procedures.backups import BackupKeySource
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses
from shardkv.tools.inspect.copies.export import export_peer, restore_peer
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.read_facts import log_shape
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.tools.testkit.history.history import History
from shardkv.tools.testkit.history.linearizability import check_history
from tests.support.backups import backup_bytes, reader
from tests.support.disasters import killed_before

pytestmark = [pytest.mark.process, pytest.mark.slow]

SMALL = {"ctrl_peers": 1, "groups": 2, "replicas": 1, "shards": 2}


async def do(*words, code=0):
    command = [sys.executable, "-m", "shardkv", *map(str, words)]
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    assert done.returncode == code, (words, done.stdout, done.stderr)
    return json.loads(done.stdout) if "--json" in words else (done.stdout + done.stderr).decode()


@asynccontextmanager
async def ended(folder):
    """A cluster that a command may start in this folder."""
    cluster = LocalCluster(folder)
    try:
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            if (folder / "cluster.toml").exists():
                cluster.running()
                await cluster.kill_all()


async def assert_all_peers_know_the_token(cluster, token):
    async with open_rpc_client(cluster.manifest.cluster, Token.parse(token)) as rpc:
        assert (await peer_statuses(rpc, cluster.addresses(), 30)).keys() == cluster.addresses().keys()


async def all_of(folder):
    async with shardkv.connect(folder, deadline_s=30) as kv:
        return {row.key: (row.value, row.version) async for row in kv.scan()}


class Load:
    """Each client writes its two keys in turn, which are in one shard. No call may fail."""

    def __init__(self):
        self.history = History()
        self.keys = [[b"{%d}%s" % (client, name) for name in (b"a", b"b")] for client in range(6)]
        self.is_over = False

    async def run(self, cluster, client):
        async with cluster.client(deadline_s=30) as kv:
            for number in count():
                key, value = self.keys[client][number % 2], b"%d" % number
                op = self.history.begin(f"c{client}", "put", key, trio.current_time(), value=value)
                version = await kv.put(key, value)
                self.history.end(op, trio.current_time(), "ok", version=version)
                if self.is_over:
                    return
                await trio.sleep(0.02)

    def check(self, rows, began, end):
        for pair in self.keys:
            assert abs(int(rows[pair[0]][0]) - int(rows[pair[1]][0])) == 1, "a shard is not as of one moment"
            for key in pair:
                op = self.history.begin("backup", "get", key, began)
                self.history.end(op, end, "ok", value=rows[key][0], version=rows[key][1])
        check_history(self.history.ops)


async def test_a_backup_during_a_move_with_load_and_kills_is_restored_into_more_shards(tmp_path):
    bulk = {b"bulk%d" % number: Random(number).randbytes(20_000) for number in range(300)}
    load, rng, file = Load(), Random(1), tmp_path / "b"
    async with ProcessCluster(tmp_path / "old", shards=4) as old, old.client(deadline_s=30) as kv:
        await kv.put_many(bulk)
        control, moving = old.controller_client(), []

        async def moves():
            while not load.is_over:
                shard = rng.randrange(4)
                target, began = 3 - (await control.query(deadline_s=30)).shards[shard], trio.current_time()
                await control.move(shard, target)
                moving.append((began, trio.current_time()))

        async def kills():
            while not load.is_over:
                leader = await old.leader(rng.choice((0, 1, 1, 2, 2)), 30)
                await old.kill(leader)
                await trio.sleep(0.5)
                await old.start(leader)
                await trio.sleep(1)

        async with trio.open_nursery() as nursery:
            for client in range(len(load.keys)):
                nursery.start_soon(load.run, old, client)
            while len({op.key for op in load.history.ops if op.result == "ok"}) < 2 * len(load.keys):
                await trio.sleep(0.05)
            nursery.start_soon(moves)
            nursery.start_soon(kills)
            began = trio.current_time()
            await do("backup", file, "--dir", old.folder)
            end, load.is_over = trio.current_time(), True
        assert any(first < end and began < last for first, last in moving)
        async with kv.lock("job", ttl=30) as lock:
            highest = max(lock.token, *(op.now for op in load.history.ops))
    await do("inspect", "verify", file)
    async with ended(tmp_path / "new") as new:
        await do("restore", file, "--dir", new.folder, "--shards", 7, "--groups", 3, "--replicas", 1)
        assert (len(new.manifest.controllers), new.manifest.shards) == (3, 7)
        rows = await all_of(new.folder)
        assert {key: rows.pop(key)[0] for key in bulk} == bulk and len(rows) == 2 * len(load.keys)
        load.check(rows, began, end)
        await do("group", "remove", 1, "--dir", new.folder)
        async with shardkv.connect(new.folder, deadline_s=30) as kv, kv.lock("job", ttl=30) as lock:
            assert min(lock.token, *[await kv.put(key, b"") for key in rows]) > highest
        assert re.search(
            r"restored from a backup of [-\d]+ [:\d]+ UTC", await do("ctrl", "history", "--dir", new.folder)
        )
        await new.down()
        await do("inspect", new.folder)


async def folder_backup(tmp_path, keys=200):
    async with shardkv.open(tmp_path / "notes") as kv:
        await kv.put_many({f"k{number}": bytes(30_000) for number in range(keys)})
        await do("backup", tmp_path / "b", "--folder", tmp_path / "notes")  # while it is open
    return tmp_path / "b"


async def test_a_restore_that_is_killed_goes_on_and_never_touches_a_cluster_in_use(tmp_path):
    file = await folder_backup(tmp_path)
    async with ended(tmp_path / "new") as new:
        words = ["restore", file, "--dir", new.folder, "--ctrl-peers", 1, "--groups", 1, "--replicas", 1]
        for step in (
            ("backup.first_state", "RestoredGroupState.verify"),
            ("cluster.procedures.backups", "publish_config"),
        ):
            killed = await trio.run_process([sys.executable, "-c", killed_before(*step), *map(str, words)], check=False)
            assert killed.returncode == -9
            assert "restore was interrupted" in await do("up", "--detach", "--dir", new.folder, code=3)
            verdict = await do("inspect", new.folder, code=1)
            assert "restore was interrupted" in verdict and "is missing" not in verdict
        begun = new.manifest.source
        assert begun.endswith(f":{(await do(*words, '--json'))['floor']}")
        assert len(await all_of(new.folder)) == 200
        assert "has a cluster already" in await do(*words, code=2)


async def test_the_past_of_a_restored_cluster_begins_with_the_restore_also_after_a_compaction(tmp_path):
    file, before = await folder_backup(tmp_path, 5), format_iso_time(wall_ms())
    async with ended(tmp_path / "new") as new:
        await do("restore", file, "--dir", new.folder, "--ctrl-peers", 1, "--groups", 2, "--replicas", 2)
        await do("put", "k1", "x", "--dir", new.folder)
        await new.down()
        assert "log begins with a restore" in await do("inspect", "log", new.folder / "server-1-0")
        for _ in range(2):
            verdict = await do("inspect", new.folder)
            assert verdict.startswith("Fine") and "compacted" not in verdict
            assert (await do("inspect", "history", new.folder, "k1")).count("past begins with a restore") == 1
            assert "past begins with a restore" in await do("inspect", "get", new.folder, "k1", "--at", before, code=3)
            assert (await do("inspect", "history", new.folder)).count("complete since the restore") == 2
            assert "incomplete" not in await do("inspect", "timeline", new.folder)
            for name in new.manifest.names(1):
                compact(new.folder / name)
        shutil.rmtree(new.folder / "server-1-0/past")
        assert "a fork among them may go unseen" in await do("inspect", new.folder)


def compact(directory):
    with closing(LmdbEngine.open(directory / "state", ("meta",), None)) as state, state.read() as txn:
        applied, membership, _ = read_applied(txn)
    with closing(LmdbEngine.open(directory / "log", LOG_TABLES, None)) as log, log.write() as txn:
        write_compaction(txn, applied, membership)


async def test_a_new_member_of_a_restored_group_gets_the_keys_that_no_log_has(tmp_path):
    file = await folder_backup(tmp_path, 5)
    async with ended(tmp_path / "new") as new:
        await do("restore", file, "--dir", new.folder, "--ctrl-peers", 1, "--groups", 1, "--replicas", 1)
        await do("peer", "add", "server-1-1", "--dir", new.folder)
        await new.down()
        assert ", 30000 bytes" in await do("inspect", "history", new.folder / "server-1-1", "k0")


async def test_the_floor_of_a_restored_folder_goes_into_a_cluster_and_tokens_come_back_if_asked_for(tmp_path):
    file = await folder_backup(tmp_path, 5)
    floor = (await do("restore", file, "--folder", tmp_path / "again", "--json"))["floor"]
    async with ended(tmp_path / "a") as a, ended(tmp_path / "c") as c, ended(tmp_path / "d") as d:
        said = await do(
            "up", "--detach", "--dir", a.folder, "--from", tmp_path / "again", "--ctrl-peers=1", "--replicas=1"
        )
        assert "No other token was taken over" in said and "TLS of the new cluster is off" in said
        assert (await do("put", "k1", "x", "--dir", a.folder, "--json"))["version"] > floor
        assert str(min_config_num_for_change_counter(floor)) in await do("ctrl", "query", "--dir", a.folder)
        token = (await do("token", "add", "shop", "--dir", a.folder, "--json"))["token"]
        await do("backup", tmp_path / "with-token", "--dir", a.folder)
        assert "left out: 1" in await do("restore", tmp_path / "with-token", "--dir", c.folder)
        said = await do("restore", tmp_path / "with-token", "--dir", d.folder, "--tokens")
        await assert_all_peers_know_the_token(d, token)
        async with shardkv.connect(d.folder, token=token) as kv:
            await kv.get("k1")
        assert f"`shardkv token remove --dir {d.folder}`" in said  # without --dir, it would revoke the original's token
        assert "removed since: shop (write)" in said and "TLS of the new cluster is off" in said
        assert ["shop" in await do("token", "list", "--dir", one.folder) for one in (c, d)] == [False, True]


@pytest.mark.parametrize(("refusals", "deadline_s"), [(1, 60), (10**6, 1)])
async def test_each_put_of_a_restore_waits_for_the_controllers_disk_space(
    tmp_path, monkeypatch, capsys, refusals, deadline_s
):
    attempts, real_put = Counter(), RemoteStore.put

    async def put(store, key, value, version):
        attempts[key, version] += 1
        if attempts[key, version] <= refusals:
            raise Unavailable("the servers are short of disk space")
        return await real_put(store, key, value, version)

    monkeypatch.setattr(RemoteStore, "put", put)
    async with ended(tmp_path / "new") as new:
        with closing(BackupSortedByShard(reader(backup_bytes()), 3, wall_ms)) as keys:
            layout = Layout(
                ctrl_peers=1, groups=1, replicas=1, shards=3, source=BackupKeySource(keys, None, deadline_s=deadline_s)
            )
            if refusals == 1:
                await new.up(layout)
                assert len(attempts) >= 4 and new.manifest.published
            else:
                with pytest.raises(ClusterError, match="the controllers have not taken note of the restore in 1 s"):
                    await new.up(layout)
                # Other commands have no deadline for such a put, so they must not wait.
                async with open_rpc_client(new.manifest.cluster, new.manifest.secret) as rpc:
                    with trio.fail_after(60), pytest.raises(Unavailable):
                        await in_process_controller(rpc, new.manifest).records.store.put("key", b"", 0)
    assert "the controllers are short of disk space" in capsys.readouterr().err


async def test_a_cluster_of_init_is_restored_once(tmp_path):
    file, folder = await folder_backup(tmp_path, 20), tmp_path / "served"
    at = [f"127.0.0.1:{port}" for port in free_ports(3)]
    await do("init", "--out", folder, "--ctrl", at[0], "--group", at[1], "--group", at[2])
    with ExitStack() as stack:
        for settings in folder.glob("server-*.toml"):
            command = [sys.executable, "-m", "shardkv.tools.serve", "--new", settings]
            stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)
        await do("restore", file, "--dir", folder, "--shards", 5, code=2)
        manifest, floor = read_manifest(folder), version_floor_for_restore(0, 0, wall_ms())
        async with open_rpc_client(
            manifest.cluster, manifest.secret
        ) as rpc:  # one was begun from another copy of the files
            with open_backup(file) as backup:
                name = f"restore:{backup.verify().digest.hex()}:{floor}"
            await announce_restore(in_process_controller(rpc, manifest), name, {1: at[1:2], 2: at[2:]})
        assert f"status --dir {folder}` says" in await do("backup", tmp_path / "again", "--dir", folder, code=2)
        assert f"status --dir {folder}` says" in await do("scan", "--deadline", 3, "--dir", folder, code=3)
        assert "restore was interrupted" in await do("status", "--dir", folder, code=1)
        assert (await do("restore", file, "--dir", folder, "--json"))["floor"] == floor
        assert len(await all_of(folder)) == 20 and not read_manifest(folder).source
        assert "nothing is overwritten" in await do("restore", file, "--dir", folder, code=2)


def shape_of(directory):
    with open_peer(directory) as peer:
        return log_shape(peer)


async def test_controllers_that_were_exported_at_different_indexes_agree_without_their_tokens(tmp_path):
    async with ProcessCluster(tmp_path / "old", **{**SMALL, "ctrl_peers": 3}) as old:
        numbers, behind = iter(range(100)), 0
        for name in ("server-0-0", "server-0-1", "server-0-2"):
            # Each export has a committed entry that the one before it lacks, so the first two are a stale majority.
            await do("token", "add", f"shop{next(numbers)}", "--dir", old.folder)
            while shape_of(old.folder / name).commit <= behind:
                await do("token", "add", f"shop{next(numbers)}", "--dir", old.folder)
            await do("inspect", "export", old.folder / name, tmp_path / name)
            behind = shape_of(old.folder / name).last.index
        for name in ("server-1-0", "server-2-0"):
            await do("inspect", "export", old.folder / name, tmp_path / name)
    async with ended(tmp_path / "new") as new:
        for file in sorted(tmp_path.glob("server-*")):
            await do("inspect", "import", file, new.folder / file.name)
        controllers = [new.folder / name for name in new.manifest.names(0)]
        assert [shape_of(one).counts for one in controllers] == [False, True, True]
        newest = shape_of(controllers[2]).last
        await new.up(Layout())
        assert not await do("token", "list", "--dir", new.folder)
        await do("token", "add", "shop0", "--dir", new.folder)
        await new.down()
    assert not list(new.folder.glob("server-0-*/state.damaged"))
    assert sum(bool(shape_of(one).holds(newest)) for one in controllers) >= 2
    index = min([(await do("inspect", "info", one, "--json"))["applied"][1] for one in controllers])
    states = [await do("inspect", "replay", one, "--to-index", index, "--json") for one in controllers]
    assert len({state["state_hash"] for state in states}) == 1


async def test_only_exports_that_fit_together_are_imported_and_each_import_has_its_own_floor(tmp_path, monkeypatch):
    names = [f"server-{gid}-0" for gid in range(3)]
    async with ProcessCluster(tmp_path / "old", **SMALL) as old, old.client() as kv:
        highest = max([await kv.put(key, b"v") for key in "abcd"])
        token = (await do("token", "add", "shop", "--dir", old.folder, "--json"))["token"]
        for moment in ("before", "after"):
            for name in names:
                await do("inspect", "export", old.folder / name, tmp_path / f"{moment}-{name}")
            if moment == "before":
                await old.controller_client().move(0, 3 - (await old.controller_client().query()).shards[0])

    def imported(folder, *moments):
        for moment, name in zip(moments, names, strict=False):
            assert not restore_peer(tmp_path / f"{moment}-{name}", tmp_path / folder / name)["warning"]

    for mix in range(1, 7):
        with pytest.raises(CannotOpen, match="does not fit"):
            imported(f"mix{mix}", *(("before", "after")[mix >> bit & 1] for bit in range(3)))
    before_controllers = ImportedExportsSource.before_controllers

    async def with_late_controllers(*arguments):
        """The groups have then just asked for the tokens in vain, and pause before they ask again."""
        await before_controllers(*arguments)
        await trio.sleep(TOKEN_POLL_INTERVAL_S)

    for folder in ("first", "second"):
        monkeypatch.setattr(
            ImportedExportsSource,
            "before_controllers",
            with_late_controllers if folder == "first" else before_controllers,
        )
        await trio.to_thread.run_sync(partial(imported, folder, *["after"] * 3))
        async with ended(tmp_path / folder) as new:
            await new.up(Layout())
            async with open_rpc_client(new.manifest.cluster, Token.parse(token)) as rpc:
                with pytest.raises(Denied):  # no peer answers it
                    await peer_statuses(rpc, new.addresses(), 30)
            assert not await do("token", "list", "--dir", new.folder)
            async with shardkv.connect(new.folder) as kv:
                assert await kv.get("a") == (b"v", 1)
                versions = [await kv.put(key, b"w") for key in "abcd"]
            assert min(versions) > highest and not new.manifest.source
            assert str(min_config_num_for_change_counter(highest := max(versions))) in await do(
                "ctrl", "history", "--dir", new.folder
            )
            await new.down()
    peer = tmp_path / "second" / names[2]  # it has both shards
    assert "row by row" in await do("inspect", "replay", peer, "--to-index", "applied")
    assert re.search(r"versions above \d+ +-> done", await do("inspect", "log", peer, "--outcomes"))
    export_peer(tmp_path / "first" / names[1], tmp_path / "other-server-1-0")
    with pytest.raises(CannotOpen, match="another cluster"):
        imported("two", "after", "other")
    assert not list((tmp_path / "two").glob("server-1-*"))


async def test_nothing_but_the_restore_gives_a_half_restored_cluster_its_configuration(tmp_path):
    at = [f"127.0.0.1:{port}" for port in free_ports(3)]
    await do("init", "--out", tmp_path, "--ctrl", at[0], "--group", at[1])
    write_manifest(tmp_path, replace(read_manifest(tmp_path), source="restore:00:5"))
    command = [sys.executable, "-m", "shardkv.tools.serve", "--new", tmp_path / "server-0-0.toml"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as controller:
        try:
            for words in (("ctrl", "join", 1), ("ctrl", "rebuild"), ("group", "add", 2, "--address", at[2])):
                assert f"restore --dir {tmp_path}` again" in await do(*words, "--dir", tmp_path, code=2)
        finally:
            controller.kill()


async def test_no_imported_peer_serves_before_it_has_its_floor(tmp_path):
    async with ProcessCluster(tmp_path / "old", **SMALL) as old, old.client() as kv:
        highest = max([await kv.put(key, b"v") for key in "abcd"])
        for gid in range(3):
            await do("inspect", "export", old.folder / f"server-{gid}-0", tmp_path / f"{gid}.skv")

    async with ended(tmp_path / "new") as new:
        last = "inspect", "import", tmp_path / "2.skv", new.folder / "server-2-0"
        for gid in range(2):
            restore_peer(tmp_path / f"{gid}.skv", new.folder / f"server-{gid}-0")
        await new.up(Layout())
        assert "shardkv down" in await do(*last, code=1)
        await new.down()
        await do(*last)
        for start in (partial(new.start, "server-2-0"), partial(new.start, "server-0-0"), partial(new.add_group, 2, 1)):
            with pytest.raises(ClusterError, match="no floor"):
                await start()
        await new.up(Layout())
        async with shardkv.connect(new.folder) as kv:
            assert min([await kv.put(key, b"w") for key in "abcd"]) > highest + (1 << 40)


async def test_a_backup_without_a_group_has_the_shards_that_only_wait_to_move_there(tmp_path):
    keys = {b"k%d" % number: b"v" for number in range(20)}
    async with ended(tmp_path / "c") as cluster:
        at = ("--dir", cluster.folder)
        await do("up", "--detach", "--ctrl-peers", 1, "--groups", 2, "--replicas", 1, "--shards", 2, *at)
        async with shardkv.connect(cluster.folder) as kv:
            await kv.put_many(keys, check=True)
        served = (await do("ctrl", "query", "--json", *at))["shards"].index(2)
        await do("peer", "kill", "server-1-0", *at)
        await do("ctrl", "leave", 2, "--deadline", 1, *at, code=4)
        await do("backup", tmp_path / "b", "--without", 1, *at)
    await do("restore", tmp_path / "b", "--folder", tmp_path / "f")
    async with shardkv.open(tmp_path / "f") as kv:
        assert {row.key async for row in kv.scan()} == {key for key in keys if shard_of(key, 2) == served}
