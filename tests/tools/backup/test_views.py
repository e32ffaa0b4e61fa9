"""What a leader shows to a backup, in simulated clusters."""

from errno import ENOSPC
from io import BytesIO
from random import Random

import pytest
import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.errors import Refused, Unavailable
from shardkv.machine.versioned import StoredRow
from shardkv.peer.shard_views import MAX_OPEN_VIEWS, VIEW_IDLE_TIMEOUT_S
from shardkv.raftlog.net.access import Role
from shardkv.tools.backup.file import BackupReader, CheckingWriter, Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.simulate.backups import BackupBroken, CompletedBackup, check_shards_are_snapshots
from shardkv.tools.testkit.history.history import Op
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

KEYS = [b"k%02d" % number for number in range(20)]


async def filled(world, groups=1, replicas=3):
    cluster = await start_cluster(world, ctrl_peers=1, groups=groups, replicas=replicas, shards=1)
    await cluster.client().put_many(dict.fromkeys(KEYS, b"old"))
    return cluster


async def values(cluster, progress=lambda step, size: None, host=None):
    stream = BytesIO()
    backup = ClusterBackup(cluster.client(host)._router, lambda: 0, deadline_s=30, page_bytes=1, progress=progress)
    await backup.write(stream, Header(b"id", 1, 1, 0))
    pages = BackupReader(BytesIO(stream.getvalue()), "it").pages()
    return {key: row[8:] for _, page in pages for key, row in zip(*page.rows, strict=True)}


@pytest.mark.medium
@pytest.mark.parametrize("event", ["it moves", "its leader dies"])
def test_a_shard_is_as_of_one_moment_whatever_happens_while_it_is_read(event):
    async def body(world):
        cluster = await filled(world, groups=2)
        host, begun = cluster._client_host(), trio.Event()

        def pause(step, size):
            if not begun.is_set():
                begun.set()
                host.pause()

        async def disturb():
            await begun.wait()
            await cluster.client().put_many(dict.fromkeys(KEYS, b"new"))
            if event == "it moves":
                await cluster.controller_client().move(0, 2)
                await trio.sleep(3)  # and is deleted
            else:
                cluster.group(1).crash(*cluster.group(1).leaders())
            host.resume()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            assert await values(cluster, pause, host) == dict.fromkeys(KEYS, b"old" if event == "it moves" else b"new")

    simulate(body, seed=1)


def test_a_page_is_written_while_the_next_one_is_asked_for(monkeypatch):
    steps, ask, write = [], ClusterBackup._fetch_page, CheckingWriter.page

    async def asking(*given):
        steps.append("ask")
        page = await ask(*given)
        steps.append("answer")
        return page

    monkeypatch.setattr(ClusterBackup, "_fetch_page", asking)
    monkeypatch.setattr(CheckingWriter, "page", lambda *given: steps.append("write") or write(*given))

    async def body(world):
        assert await values(await filled(world)) == dict.fromkeys(KEYS, b"old")

    simulate(body, seed=1)
    assert steps == ["ask", "answer", *["ask", "write", "answer"] * (len(KEYS) - 1), "write"]


def test_a_full_disk_ends_a_backup_with_its_own_error(monkeypatch):
    def full(*given):
        raise OSError(ENOSPC, "no space")

    monkeypatch.setattr(CheckingWriter, "page", full)

    async def body(world):
        with pytest.raises(OSError, match="no space"):
            await values(await filled(world))

    simulate(body, seed=1)


def test_a_deposed_leader_shows_no_shard():
    async def body(world):
        cluster = await filled(world)
        group = cluster.group(1)
        old, names = await group.wait_leader(), group.names
        peer = GroupCaller(world.net.rpc(cluster._client_host()), 1, [names[old]], rng=Random(1))
        assert (await peer.attempt(Method.BACKUP_OPEN, [0, b"a" * 16], 2)).reply[0] == Code.OK
        world.net.isolate(names[old], [name for number, name in names.items() if number != old])
        assert group.leaders() == [old]  # it does not know yet that the others may have gone on
        reply = (await peer.attempt(Method.BACKUP_OPEN, [0, b"b" * 16], 20)).reply
        assert reply is None or reply[0] != Code.OK
        await cluster.client().put_many(dict.fromkeys(KEYS, b"new"))
        assert await values(cluster) == dict.fromkeys(KEYS, b"new")

    simulate(body, seed=1)


@pytest.mark.medium
def test_a_shard_that_nobody_serves_is_named_and_only_an_admin_may_ask():
    async def body(world):
        cluster = await filled(world, replicas=1)
        host = cluster._client_host()
        host.role = Role.WRITE
        with pytest.raises(Refused, match="needs the role admin"):
            await values(cluster, host=host)
        cluster.group(1).crash()
        with pytest.raises(Unavailable, match="shard 0 cannot be read"):
            await values(cluster)

    simulate(body, seed=1)


def test_views_are_limited_and_end_by_themselves():
    async def body(world):
        cluster = await filled(world, replicas=1)
        group = GroupCaller(world.net.rpc(cluster._client_host()), 1, cluster._servers(1), rng=Random(1))

        async def call(method, *args):
            return await group.call(method, list(args), deadline_s=2)

        tickets = [bytes([number]) * 16 for number in range(MAX_OPEN_VIEWS + 1)]
        for ticket in tickets[:-1]:
            _, index, *_ = await call(Method.BACKUP_OPEN, 0, ticket)
        with pytest.raises(Unavailable, match="too much to do"):
            await call(Method.BACKUP_OPEN, 0, tickets[-1])
        assert await call(Method.BACKUP_PAGE, tickets[0], index + 1, b"", 1) == [Code.GONE]
        assert (await call(Method.BACKUP_PAGE, tickets[0], index, b"", 1))[0] == Code.OK
        await trio.sleep(VIEW_IDLE_TIMEOUT_S + 2)
        assert await call(Method.BACKUP_PAGE, tickets[0], index, b"", 1) == [Code.GONE]
        assert (await call(Method.BACKUP_OPEN, 0, tickets[-1]))[0] == Code.OK
        cluster.group(1).peers[0].node.no_space = True
        await trio.sleep(2)
        assert await call(Method.BACKUP_PAGE, tickets[-1], index, b"", 1) == [Code.GONE]
        for args in ((1, tickets[0]), (0, b"short"), (0,)):
            assert (await call(Method.BACKUP_OPEN, *args))[0] == Code.BAD_REQUEST

    simulate(body, seed=1)


def test_the_simulator_notices_a_shard_of_two_moments():

    ops = [Op("c", "put", key, b"", None, at, at + 1, "ok", 2) for key, at in ((b"a", 2), (b"b", 4))]

    def check(began, a, b):
        check_shards_are_snapshots(
            CompletedBackup(began, b"", {b"a": StoredRow(a, b"", 0), b"b": StoredRow(b, b"", 0)}), ops, 1
        )

    for a, b in ((1, 1), (2, 1), (2, 2)):
        check(0, a, b)
    with pytest.raises(BackupBroken, match="lacks the earlier"):
        check(0, 1, 2)
    with pytest.raises(BackupBroken, match="had ended"):
        check(3.5, 1, 1)


@pytest.mark.medium
@pytest.mark.parametrize("event", ["nothing", "a group leaves", "a group is down"])
def test_many_small_shards_are_read_from_all_groups_at_once(event):
    rows = {b"k%d" % number: b"small" for number in range(200)}
    rows |= {b"{large}%d" % number: bytes(3000) for number in range(3)} if event != "nothing" else {}

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=4, replicas=1, shards=64)
        kv, stream, asked = cluster.client(), BytesIO(), []
        await kv.put_many(rows, check=True)
        backup = ClusterBackup(kv._router, lambda: 0, deadline_s=5, page_bytes=4000)
        if event == "a group is down":
            cluster.group(2).crash()
            with trio.fail_after(6.5), pytest.raises(Unavailable, match="--without 2"):
                await backup.write(stream, Header(b"id", 64, 1, 0))
            return
        world.net.on_event = lambda kind, at, source, target, data=b"": kind == "request" and asked.append(target)
        async with trio.open_nursery() as nursery:
            if event == "a group leaves":
                nursery.start_soon(cluster.controller_client().leave, [2])
            await backup.write(stream, Header(b"id", 64, 1, 0))
        pages = BackupReader(BytesIO(stream.getvalue()), "it").pages()
        assert {key: row[8:] for _, page in pages for key, row in zip(*page.rows, strict=True)} == rows
        if event == "nothing":
            assert len(set(asked[:4])) == 4 and len(asked) == 3 * 64

    simulate(body, seed=1)
