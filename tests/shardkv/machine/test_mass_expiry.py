"""Expired rows are removed as fast as they are written: in every shard, at every level, and in a folder."""

from pathlib import Path
from random import Random

import pytest
import trio

import shardkv
from shardkv import embedded, txn
from shardkv.machine import expiry
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.features import FAIR_EXPIRY
from shardkv.raftlog.machine import plain
from shardkv.raftlog.sessions import apply_operation
from shardkv.store import overlay
from shardkv.tools.simulate.phases.expiry_and_lock_load import expired_row_count
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Expire, ExpireStep, SetStep, Transact, encode_command
from tests.shardkv.boxes import Box, install_empty


def group_of(shards: int, expired: int = 0) -> Box:
    box = Box(GroupMachine(shards))
    install_empty(box, shards=shards)
    for number in range(expired):
        box.do(Transact((), (SetStep(b"%d" % number, b"", 10),)))
    box.time_ms += 11
    return box


def rows(box: Box) -> list[int]:
    with box.engine.read() as view:
        return [record.rows for record in box.machine.records(view, slice(None))]


@pytest.mark.parametrize(("level", "removed"), [(FAIR_EXPIRY - 1, [12, 0, 0]), (FAIR_EXPIRY, [4, 4, 4])])
def test_shards_share_an_expire_only_at_the_new_level(level, removed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "MAX_ROWS_PER_EXPIRE", 12)
    box = group_of(3, expired=90)
    box.level, before = level, rows(box)
    box.do(Expire())
    assert [old - new for old, new in zip(before, rows(box), strict=True)] == removed


@pytest.mark.medium
@pytest.mark.parametrize("level", [FAIR_EXPIRY - 1, FAIR_EXPIRY])
def test_a_peer_that_remembers_where_to_start_does_the_same_as_one_that_does_not(level, monkeypatch) -> None:
    monkeypatch.setattr(expiry, "MAX_ROWS_PER_EXPIRE", 3)
    rng, fresh, running = Random(1), group_of(3), group_of(3)
    view, fresh.level = overlay.Overlay(running.engine), level
    for _ in range(600):
        fresh.time_ms += rng.choice((0, 0, 0, 0, 1))
        key, ttl_ms = b"%d" % rng.randrange(40), rng.choice((0, 0, 1, 5))
        step = rng.choice((SetStep(key, b"", ttl_ms), ExpireStep(key, ttl_ms)))
        command = Expire() if rng.random() < 0.2 else Transact((), (step,))
        fresh.machine = GroupMachine(3)
        fresh.do(command)
        apply_operation(running.machine, view, plain(encode_command(command)), fresh.now())
        assert running.machine.state_hash(view) == fresh.hash
    assert len(running.machine._starts[1]) == 3
    view.close()


@pytest.mark.pure
def test_an_expire_does_not_step_over_earlier_removals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "MAX_ROWS_PER_EXPIRE", 10)
    box, seen, not_deleted = group_of(2, expired=300), [], overlay._not_deleted
    monkeypatch.setattr(overlay, "_not_deleted", lambda items: not_deleted(seen.append(one) or one for one in items))
    view = overlay.Overlay(box.engine)
    for _ in range(30):
        apply_operation(box.machine, view, plain(encode_command(Expire())), box.now())
    assert 250 < len(seen) < 600
    view.close()


def test_renewals_and_the_writes_of_an_earlier_leader_call_for_no_expire() -> None:
    box = Box(KvMachine())
    debt = box.machine._debt
    debt.has_backlog = True
    box.do(Transact((), (SetStep(b"lock", b"", 10),)))
    box.do(Transact((), (ExpireStep(b"lock", 20), SetStep(b"lasting", b""))))
    assert debt.rows == 1
    debt.add(1000, term=1)
    assert debt.take(term=2) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("level", "keys", "size"), [(FAIR_EXPIRY - 1, 500, 0), (FAIR_EXPIRY, 4, 200_000)])
def test_four_writers_do_not_outrun_expiry(level: int, keys: int, size: int) -> None:
    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, controllers=1, replicas=1, shards=4, level=level)
        await cluster._set_up(cluster._controller().controller)

        async def write(writer: int) -> None:
            kv = cluster.client()
            for batch in range(20):
                await kv.put_many({f"{writer}/{batch}/{n}": bytes(size) for n in range(keys)}, ttl=0.001, check=True)

        async with trio.open_nursery() as nursery:
            for writer in range(4):
                nursery.start_soon(write, writer)
        assert expired_row_count(cluster.group(1), 0) < 20 * keys

    simulate(body)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("way", "batches"), [("put_many", 2), ("txn", 2), ("txn", 20)])
def test_a_folder_that_is_only_open_to_write_keeps_up(way, batches, tmp_path: Path, monkeypatch) -> None:
    began_ms = embedded.database._wall_ms()
    for day in range(2):
        monkeypatch.setattr(embedded.database, "_wall_ms", lambda day=day: began_ms + day * 86_400_000)
        with shardkv.open_sync(tmp_path) as kv:
            for batch in range(batches):
                keys = [f"{day}/{batch}/{number}" for number in range(500)]
                if way == "txn":
                    kv.txn(*(txn.put(key, b"", ttl=3600) for key in keys))
                else:
                    kv.put_many(dict.fromkeys(keys, b""), ttl=3600, check=True)
    engine = embedded.open_folder(tmp_path)
    with engine.read() as view:
        stored = KvMachine().record(view, 0).rows
    engine.close()
    assert stored == 500 * batches
