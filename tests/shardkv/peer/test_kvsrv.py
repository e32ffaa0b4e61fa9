"""A kvsrv's queue: nothing is answered before its commit, and what waits is bounded in number and in bytes."""

from __future__ import annotations

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.kvsrv import MAX_QUEUED_BYTES, MAX_QUEUED_OPERATIONS, KvServer
from shardkv.peer.server import GroupServer
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.machine import Applied, NotTaken, Operation, OperationOutcome, plain
from shardkv.raftlog.types import Shortage
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions, SimWriter
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_VALUE_BYTES
from shardkv.wire.protocol import Delete, Put, SetStep, Transact, encode_command


def served(world: SimWorld) -> tuple[KvServer, SimWriter]:
    machine = KvMachine()
    engine = MemoryEngine(MemoryDisk(("meta", *machine.tables)))
    conditions = DiskConditions(commit_s=(1.0, 1.0))
    writer = SimWriter(engine, world.net.later, world.rng("disk"), lambda error: None, conditions)
    return KvServer(machine, writer, lambda: world._wall_ms("")), writer


def put(number: int, size: int) -> Operation:
    return Operation(0, 0, 0, 0, encode_command(Put(b"%d" % number, bytes(size), None)))


@pytest.mark.medium
def test_large_values_that_wait_are_refused_above_a_bound_and_all_others_are_committed() -> None:
    async def body(world: SimWorld) -> None:
        server, writer = served(world)
        outcomes: list[OperationOutcome] = []
        count = 3 * MAX_QUEUED_BYTES // MAX_VALUE_BYTES
        for number in range(count):
            server.submit(put(number, MAX_VALUE_BYTES), outcomes.append)
        refused = [outcome for outcome in outcomes if isinstance(outcome, NotTaken)]
        assert len(refused) == len(outcomes), "nothing is answered as applied before its commit"
        held = count - len(refused)
        assert MAX_QUEUED_BYTES <= held * MAX_VALUE_BYTES <= MAX_QUEUED_BYTES + 2 * MAX_VALUE_BYTES
        await writer.drain()
        applied = [outcome for outcome in outcomes if isinstance(outcome, Applied)]
        assert len(applied) == held and writer.commits > 5, "no commit is a giant"
        server.submit(put(1, 10), outcomes.append)
        await writer.drain()
        assert isinstance(outcomes[-1], Applied), "the bound is on what waits now"

    simulate(body)


def test_more_small_operations_than_may_wait_are_refused() -> None:
    async def body(world: SimWorld) -> None:
        server, writer = served(world)
        outcomes: list[OperationOutcome] = []
        for number in range(MAX_QUEUED_OPERATIONS + 10):
            server.submit(put(number, 1), outcomes.append)
        assert 0 < len(outcomes) <= 10 and {type(outcome) for outcome in outcomes} == {NotTaken}
        server.close()
        assert len(outcomes) > MAX_QUEUED_OPERATIONS
        await writer.drain()

    simulate(body)


def test_time_goes_on_if_the_clock_was_set_back_while_the_server_was_down() -> None:
    """Keys would otherwise live until the clock has caught up."""

    async def body(world: SimWorld) -> None:
        server, writer = served(world)
        outcomes: list[OperationOutcome] = []
        brief = Transact((), (SetStep(b"k", b"v", ttl_ms=5000),))
        server.submit(plain(encode_command(brief)), outcomes.append)
        await writer.drain()
        again = KvServer(server.machine, writer, lambda: world._wall_ms("") - 3_600_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(again.run_alarms)
            await trio.sleep(8)
            assert not list(again.view.scan("rows"))
            nursery.cancel_scope.cancel()

    simulate(body)


def test_a_correction_before_a_crash_is_no_downtime() -> None:
    async def body(world: SimWorld) -> None:
        server, writer = served(world)
        server.submit(plain(encode_command(Transact((), (SetStep(b"k", b"v", ttl_ms=60_000),)))), lambda _: None)
        began_ms = server.time_ms()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run_alarms)
            await trio.sleep(0.5)
            world.wall_offsets_s[""] = 3600
            await trio.sleep(1.5)
            nursery.cancel_scope.cancel()
        await trio.sleep(10)
        again = KvServer(server.machine, writer, lambda: world._wall_ms(""))
        assert 12_000 <= again.time_ms() - began_ms <= 12_200

    simulate(body)


def test_the_reason_why_an_operation_is_not_taken_decides_the_reply_and_is_still_a_string() -> None:
    async def body(world: SimWorld) -> None:
        store, writer = served(world)
        server = GroupServer(store, KvMachine(), lambda peer: None)
        for why, text, code in ((Shortage.BUSY, "busy", Code.LATER), (Shortage.NO_SPACE, "no space", Code.NO_SPACE)):
            assert server.encode(NotTaken(why)) == server.encode(NotTaken(text)) == [code]
            assert NotTaken(why) == NotTaken(text) and repr(NotTaken(why)) == repr(NotTaken(text))
            assert dumps(why) == dumps(text) and f"{why}" == text
        assert server.encode(NotTaken("another reason")) == [Code.NOT_LEADER, None, None]
        await writer.drain()

    simulate(body)


def test_deletes_are_refused_when_the_reserve_is_used_up() -> None:
    async def body(world: SimWorld) -> None:
        server, writer = served(world)
        outcomes: list[OperationOutcome] = []
        delete = plain(encode_command(Delete(b"k", None)))
        server.no_space = True
        for writer.room in (100, 0, None):
            server.submit(delete, outcomes.append)
            await writer.drain()
        assert [type(outcome) for outcome in outcomes] == [Applied, NotTaken, Applied]

    simulate(body)
