"""A signal handler may run at any point of a blocking call, make calls itself, and raise. A seed chooses the points.

Python runs handlers when a function begins, and when a function in C has returned. A profiler is called at the same
points.
"""

import sys
from contextlib import suppress
from inspect import CO_GENERATOR
from itertools import count, islice
from random import Random

import pytest
import trio

import shardkv
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD
from shardkv.client.sync import _run_to_completion
from shardkv.tools.testkit.history.history import History
from shardkv.tools.testkit.history.linearizability import check_history
from shardkv.tools.testkit.history.models import CounterModel
from tests.shardkv.client.callers import Faulty

CALLS = 400
KEYS = (b"a", b"b", b"c")
DEADLINE_S = 20.0
"""No call may fail. One that waits for the call that it has interrupted does after this time."""
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # interrupted just after it was made


class Interrupted(KeyboardInterrupt):
    """What the handler raises."""


class Program:
    """Makes calls, and records them. One that was interrupted has an unknown outcome."""

    def __init__(self, kv, seed):
        self.kv, self.rng, self.clock = kv, Random(seed), count()
        self.keys, self.counter = History(), History()
        self.handled = self.raised = 0

    def run(self):
        for number in range(CALLS):
            rng = Random(self.rng.random())  # how often the profiler is called depends on the other threads
            with suppress(Interrupted):
                self.call(rng, self.profiler(rng, is_long=number % 100 == 50))
        self.add(self.rng, None)
        self.scan(self.rng, None)
        check_history(self.keys)
        check_history(self.counter, CounterModel())
        assert self.handled > CALLS // 4 and self.raised > CALLS // 20

    def profiler(self, rng, *, is_long):
        points, chosen = count(), rng.randrange(rng.choice((30, 100, 100, 400)))

        def profile(frame, event, arg):
            # A generator is also "called" when it is dropped. No handler runs then.
            is_point = event == "c_return" or (event == "call" and not frame.f_code.co_flags & CO_GENERATOR)
            if is_point and frame.f_code.co_filename != __file__ and next(points) == chosen:
                self.handler(rng, is_long)

        return profile

    def handler(self, rng, is_long):
        self.handled += 1
        for _ in range(2 * MAX_OPEN_WRITES_PER_SHARD if is_long else 0):
            self.add(rng, None)
        for _ in range(rng.randrange(3)):
            self.call(rng, None)
        if rng.random() < 0.3:
            self.raised += 1
            raise Interrupted

    def call(self, rng, profile):
        rng.choice((self.add, self.add, self.put, self.put, self.get, self.get_many, self.put_many, self.scan))(
            rng, profile
        )

    def interruptible(self, profile, call, *args):
        if profile is None:
            return call(*args)
        sys.setprofile(profile)
        try:
            return call(*args)
        finally:
            sys.setprofile(None)

    def begin(self, history, op, key, value=None):
        now = next(self.clock)
        return history.begin(f"call {now}", op, key, now, value=value)

    def value(self, rng):
        """Each is written once. Only the client's loop sends a long one."""
        return b"%d" % next(self.clock) + bytes(20_000 * (rng.random() < 0.15))

    def add(self, rng, profile):
        number = self.begin(self.counter, "add", "n")
        answer = self.interruptible(profile, self.kv.add, "n")
        self.counter.end(number, next(self.clock), answer=answer)

    def put(self, rng, profile):
        self.write(
            {rng.choice(KEYS): self.value(rng)}, profile, lambda one: {key: self.kv.put(key, one[key]) for key in one}
        )

    def put_many(self, rng, profile):
        self.write({key: self.value(rng) for key in KEYS}, profile, lambda values: self.kv.put_many(values, check=True))

    def write(self, values, profile, call):
        numbers = {key: self.begin(self.keys, "put", key, value) for key, value in values.items()}
        for key, version in self.interruptible(profile, call, values).items():
            self.keys.end(numbers[key], next(self.clock), version=version)

    def get(self, rng, profile):
        self.read([rng.choice(KEYS)], profile, lambda keys: {key: self.kv.get(key) for key in keys})

    def get_many(self, rng, profile):
        self.read(KEYS, profile, self.kv.get_many)

    def scan(self, rng, profile):
        self.read(KEYS, profile, lambda _: {row.key: row[1:] for row in self.kv.scan(stop="n")})

    def read(self, keys, profile, call):
        numbers = {key: self.begin(self.keys, "get", key) for key in keys}
        found = self.interruptible(profile, call, keys)
        for key, number in numbers.items():
            value, version = found[key]
            self.keys.end(number, next(self.clock), value=value, version=version)


def play(kv, seed):
    program = Program(kv, seed)
    program.put_many(program.rng, None)
    program.run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_calls_to_a_cluster_may_be_interrupted_anywhere(seed):
    async def nothing_is_held(client):
        with trio.fail_after(DEADLINE_S):  # the loop may still be ending the last call that was interrupted
            while (
                any(wire.holder for wires in client._router.rpc.shared_connections.values() for wire in wires)
                or any(client._session.of(shard).open for shard in range(2))
                or any(room._outside or room._taken for room in client._in_flight.values())
            ):
                await trio.sleep(0.01)

    cluster, rng = Faulty(shards=2), Random(seed)
    rates = {cluster.lose_reply: 1, cluster.lose_connection: 2, lambda request: cluster._serve([request]): 200}
    cluster.faults.extend(rng.choices([*rates], [*rates.values()], k=4 * CALLS))
    try:
        with shardkv.connect_sync(cluster.address, deadline_s=DEADLINE_S) as kv:
            play(kv, seed)
            client = kv.opened()
            _run_to_completion(client._runtime.run(lambda: nothing_is_held(client)))
    finally:
        cluster.end()


@pytest.mark.medium
def test_a_handler_may_go_on_with_the_scan_that_it_has_interrupted(tmp_path):
    def handler(frame, event, arg):
        if event in ("call", "c_return") and next(points) == point:
            inside.extend(row.key for row in islice(rows, 3))

    with shardkv.open_sync(tmp_path / "folder") as kv:
        keys = [b"%d" % number for number in range(7)]
        kv.put_many(dict.fromkeys(keys, b""))
        for point in count():
            rows, points, inside = kv.scan(), count(), []
            rows._scan._page_rows = 4
            sys.setprofile(handler)
            try:
                outside = [row.key for row in rows]
            finally:
                sys.setprofile(None)
            assert sorted(outside + inside) == keys and outside == sorted(outside)
            if next(points) <= point:
                break
        assert point > 50


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_calls_to_a_folder_may_be_interrupted_anywhere(seed, tmp_path):
    with shardkv.open_sync(tmp_path / "folder", deadline_s=DEADLINE_S) as kv:
        play(kv, seed)
