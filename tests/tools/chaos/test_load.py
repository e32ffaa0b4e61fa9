"""The meter, and the built-in workload's judgement: what was lost or invented is found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from io import StringIO
from pathlib import Path
from random import Random
from typing import Any, ClassVar

import pytest
import trio
import trio.testing

from shardkv.errors import Maybe, NoKey, VersionMismatch
from shardkv.tools.chaos.load import (
    BULK_KEY_COUNT,
    BulkWriteWorkload,
    KvWorkload,
    KvWorkloadOptions,
    LoadClient,
    Meter,
    default_workload,
)
from shardkv.tools.chaos.system import Member, ServerProcess, System
from shardkv.tools.testkit.history.models import CounterModel, RegisterModel
from tests.support.histories import read_history

pytestmark = pytest.mark.virtual


class Liar:
    """A client over a dictionary, which from its n-th put on forgets that put but says it is done."""

    def __init__(self, lies_from: int | None) -> None:
        self.lies_from = lies_from
        self.rows: dict[bytes, tuple[bytes, int]] = {}
        self.removed: dict[bytes, int] = {}
        self.puts = 0

    async def get(self, key: bytes) -> tuple[bytes, int]:
        await trio.sleep(0.001)
        if key not in self.rows:
            raise NoKey("missing")
        return self.rows[key]

    async def put(self, key: bytes, value: bytes, version: int | None = None) -> int:
        await trio.sleep(0.001)
        now = self.rows.get(key, (b"", 0))[1]
        if version is not None and version != now:
            raise VersionMismatch(now)
        now = now or self.removed.get(key, 0)
        self.puts += 1
        if self.lies_from is None or self.puts != self.lies_from:
            self.rows[key] = value, now + 1
        return now + 1

    async def delete(self, key: bytes, version: int | None = None) -> int:
        await trio.sleep(0.001)
        if key not in self.rows:
            raise NoKey("missing")
        self.removed[key] = self.rows.pop(key)[1]
        return self.removed[key]


class LyingClient(LoadClient):
    """Connects to the `Liar` in `addresses`."""

    def connect(self, **options: object) -> AbstractAsyncContextManager[Any]:
        return nullcontext(self.addresses[0])


def judged(lies_from: int | None) -> tuple[list[str], str]:
    liar: Any = Liar(lies_from)
    file = StringIO()

    async def main() -> list[str]:
        meter = Meter()
        workload = KvWorkload(KvWorkloadOptions(keys=2, generation_s=3.0), file)
        with trio.move_on_after(10):
            await workload.work(LyingClient("c0", (liar,), {}, Random(1), meter))
        wrong = await workload.judge(LyingClient("judge", (liar,), {}, Random(2), meter))
        assert meter.acknowledged == sum(second.writes for second in meter.seconds) > 100
        return wrong

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)), file.getvalue()


def test_an_honest_store_passes_and_every_operation_is_in_the_file() -> None:
    wrong, text = judged(None)
    assert wrong == []
    ops = list(read_history(text.splitlines()))
    assert len(ops) > 300
    assert {op.op for op in ops} == {"get", "put", "delete"}
    assert {op.key for op in ops if op.client == "judge"} == {op.key for op in ops}


def test_one_acknowledged_write_that_is_lost_is_found() -> None:
    wrong, _ = judged(60)
    assert any("illegal" in line for line in wrong)


@pytest.mark.parametrize("lies_from", [None, BULK_KEY_COUNT + 5])
def test_a_large_write_that_is_lost_is_found(lies_from: int | None) -> None:
    kv: Any = Liar(lies_from)

    async def main() -> list[str]:
        bulk = BulkWriteWorkload(20e6)
        client = LyingClient("bulk", (kv,), {}, Random(1), Meter())
        with trio.move_on_after(1.0):
            await bulk.work(client)
        assert BULK_KEY_COUNT + 5 < kv.puts < 2 * BULK_KEY_COUNT
        return await bulk.judge(client)

    wrong = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(wrong) == (lies_from is not None), wrong


class Unreachable(Liar):
    async def put(self, key, value, version=None):
        await trio.sleep(0.001)
        raise Maybe("no reply")


def test_a_key_may_be_missing_if_none_of_its_large_writes_was_acknowledged():
    async def main():
        bulk = BulkWriteWorkload(20e6)
        client = LyingClient("bulk", (Unreachable(None),), {}, Random(1), Meter())
        with trio.move_on_after(0.1):
            await bulk.work(client)
        return await bulk.judge(client)

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == []


def test_the_meter_counts_by_the_second_and_who_was_blocked() -> None:
    async def main() -> None:
        meter = Meter()
        meter.begin("a")
        meter.begin("b")
        await trio.sleep(0.2)
        meter.end("a", write=True, answered=True)
        meter.begin("a")
        await trio.sleep(2.0)
        meter.end("a", write=False, answered=True)
        meter.end("b", write=True, answered=False)
        assert [(s.writes, s.reads, s.failed, s.blocked) for s in meter.seconds] == [
            (1, 0, 0, 2),
            (0, 0, 0, 2),
            (0, 1, 1, 2),
        ]
        assert meter.seconds[0].latencies_s == [pytest.approx(0.2)]
        assert (meter.acknowledged, meter.answered, meter.failed) == (1, 1, 1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


class Counters(System):
    """Two numbers in this process. Some additions get no answer, or instead number `lost` is forgotten."""

    model = CounterModel()
    operations: ClassVar[Mapping[str, Sequence[int]]] = {"add": (1, 5), "read": ()}
    objects = 2
    lost = 0

    def __init__(self) -> None:
        self.members = [Member("member-0", Path(), ServerProcess(Path("log")))]
        self.numbers: dict[str, int] = {}
        self.added = 0

    async def client(self, member: Member) -> Counters:
        return self

    async def add(self, key: str, value: int) -> None:
        await trio.sleep(0.001)
        self.added += 1
        self.numbers[key] = self.numbers.get(key, 0) + (0 if self.added == self.lost else value)
        if not self.lost and self.added % 7 == 0:
            raise OSError("the connection is gone")  # though it has taken effect

    async def read(self, key: str) -> int:
        await trio.sleep(0.001)
        return self.numbers.get(key, 0)


class Forgetful(Counters):
    lost = 33


class Misspelt(Counters):
    operations: ClassVar[Mapping[str, Sequence[int]]] = {"ad": (1,)}


def findings(system: System, clients: int = 3, seconds: float = 5) -> list[str]:
    async def main() -> list[str]:
        meter, workload = Meter(), default_workload(type(system))
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for number in range(clients):
                    client = LoadClient(f"c{number}", (), {}, Random(number), meter, system, number)
                    nursery.start_soon(workload.work, client)
        return await workload.judge(LoadClient("judge", (), {}, Random(9), meter, system))

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.medium
def test_a_system_with_a_model_is_judged_by_it() -> None:
    assert findings(Counters()) == []
    assert any("illegal" in line for line in findings(Forgetful()))


def test_a_mistake_in_a_users_client_is_raised_and_not_taken_for_a_lost_answer() -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(AttributeError, match="ad"), flatten_subgroups=True):
        findings(Misspelt())


class Replicas(System):
    """Members in this process. At first only one of them takes connections. Later it is cut off for a second: its
    writes wait, and its reads return old values."""

    def __init__(self, size: int, cut_off: int | None) -> None:
        self.members = [Member(f"member-{number}", Path(), ServerProcess(Path("log"))) for number in range(size)]
        self.cut_off = None if cut_off is None else self.members[cut_off]
        self.values: dict[str, Any] = {}
        self.old_values: dict[str, Any] = {}

    async def client(self, member: Member) -> ReplicaClient:
        if trio.current_time() < 0.5 and member is not self.cut_off:
            raise ConnectionRefusedError
        return ReplicaClient(self, member is self.cut_off)


class ReplicaClient:
    BEGIN, END = 3.0, 4.0

    def __init__(self, system: Replicas, cut_off: bool) -> None:
        self.system = system
        self.cut_off = cut_off

    async def is_alone(self) -> bool:
        await trio.sleep(0.001)
        return self.cut_off and self.BEGIN <= trio.current_time() < self.END

    async def get(self, key: str) -> Any:
        return (self.system.old_values if await self.is_alone() else self.system.values).get(key)

    async def put(self, key: str, value: Any) -> None:
        if await self.is_alone():
            await trio.sleep_until(self.END)
        self.system.values[key] = value
        if trio.current_time() < self.BEGIN:
            self.system.old_values[key] = value

    read, write = get, put


class Registers(Replicas):
    model = RegisterModel()
    operations: ClassVar[Mapping[str, Sequence[int]]] = {"write": range(100), "read": ()}


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("system", [Replicas, Registers])
def test_old_values_are_seen_at_whichever_member_is_cut_off(system: type[Replicas], size: int) -> None:
    assert findings(system(size, None), clients=8, seconds=4.5) == []
    for member in range(size):
        assert "illegal" in str(findings(system(size, member), clients=8, seconds=4.5)), member
