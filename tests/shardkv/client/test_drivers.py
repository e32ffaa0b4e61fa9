"""The first attempt of a call is made where the caller is. Whatever happens to it, the outcome is the same
everywhere."""

import asyncio
import select
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.client import drivers, group_caller, scan
from shardkv.client.api import find_token
from shardkv.client.in_flight import InFlightByteLimiter
from shardkv.client.router import Router
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD, ShardSession
from shardkv.raftlog.codec import dumps, dumps_large
from shardkv.raftlog.net import tcp_shared
from shardkv.raftlog.net.client_connection import ClientConnection
from shardkv.raftlog.net.frames import encode_request
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Put, Transact, encode_command
from tests.raftlog.net.worlds import certificate
from tests.shardkv.client.callers import Faulty, in_threads, on_asyncio, on_trio
from tests.shardkv.served import LIMIT_S
from tests.support.waiting import growing_deadlines, until

everywhere = pytest.mark.parametrize("connect", [on_trio, on_asyncio, in_threads])


@pytest.fixture
def cluster():
    cluster = Faulty()
    yield cluster
    cluster.end()


@pytest.fixture
def patient(monkeypatch):
    """No reply is late, however slow the machine is. A caller that nobody wakes ends the test."""
    for name in ("INITIAL_RESEND_DELAY_S", "MIN_RESEND_DELAY_S"):
        monkeypatch.setattr(group_caller, name, 2 * LIMIT_S)
    monkeypatch.setattr("shardkv.client.session.SESSION_TICK_FRESH_FOR_S", 2 * LIMIT_S)


def ready(kv):
    """After this the client knows the group, and has a connection and a session."""
    assert kv.put("k", b"first") == 1
    kv.in_loop = 0


# --- the same everywhere ---------------------------------------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.mostly_slow
@everywhere
@pytest.mark.parametrize("encrypted", [False, True])
def test_the_usual_calls_stay_with_their_caller_on_one_connection(connect, encrypted, patient):
    cluster = Faulty(certificate=certificate("server") if encrypted else None)
    try:
        with connect(cluster.address, token=replace(find_token(), encrypt=encrypted).text, ca="") as kv:
            ready(kv)
            assert kv.put_many({"a": b"1", "b": b"2"}) == {"a": 1, "b": 1} and kv.put_many({"a": b"1"}) == {"a": 2}
            assert kv.get_many(["a", "b"]) == {"a": (b"1", 2), "b": (b"2", 1)} and kv.get_many(["a"]) == {
                "a": (b"1", 2)
            }
            assert kv.scan(stop="c") == [(b"a", b"1", 2), (b"b", b"2", 1)]
            assert kv.put("k", b"v", version=1) == 2 and kv.get("k") == (b"v", 2) and kv.ttl("k") is None
            assert kv.txn(txn.get("k")).results == [(b"v", 2)] and kv.delete("k") == 2 and kv.get("k", None) is None
            assert kv.in_loop == 0 and len(cluster.connections) == 1
            large = Random(1).randbytes(1 << 20)
            puts = [kv.start("put", f"large{number}", large) for number in range(6)]
            assert all(put.result(LIMIT_S) for put in puts) and kv.get("large5").value == large
    finally:
        cluster.end()


@pytest.mark.medium
@everywhere
def test_polling_the_controllers_changes_neither_the_path_of_calls_nor_their_connection(cluster, connect, patient):
    cluster.faults.append(cluster.new_leader())  # most clients ask a follower first
    with connect(cluster.address) as kv:
        ready(kv)
        cluster.connections.clear()
        for _ in range(100):
            kv.client._router.look_at = 0.0
            assert kv.get("k").value == kv.get("k").value == b"first"
        assert kv.in_loop == 0 and len(cluster.connections) == 1 and cluster.queries > 10 and cluster.infos == 0


@everywhere
def test_a_peer_that_may_have_restarted_between_two_calls_is_asked_for_the_controllers(cluster, connect, patient):
    with connect(cluster.address) as kv:
        ready(kv)
        cluster.close_connections()
        assert kv.get("k").value == b"first"
        end = time.monotonic() + LIMIT_S
        while not cluster.infos:
            kv.client._router.look_at = 0.0
            assert kv.get("k").value == b"first" and time.monotonic() < end


@everywhere
@pytest.mark.parametrize("fault", ["lose_reply", "lose_connection", "new_leader", "new_group"])
@pytest.mark.parametrize("call", ["add", "get"])
def test_the_loop_takes_over_after_a_fault_and_a_write_takes_effect_once(cluster, connect, fault, call):
    with connect(cluster.address, deadline_s=LIMIT_S) as kv:
        assert kv.add("n") == 1
        cluster.asked.clear()
        cluster.faults.append(getattr(cluster, fault)() if fault.startswith("new") else getattr(cluster, fault))
        assert getattr(kv, call)("n") == (2 if call == "add" else (b"1", 1))
        (_, first), *_, (server, last) = cluster.asked
        assert first == last and server == (fault[4:] if fault.startswith("new") else "first")
        assert kv.add("n") == (3 if call == "add" else 2)
        assert kv.client._session.of(0).open == {}


@everywhere
@pytest.mark.parametrize("fault", ["lose_reply", "lose_connection", "new_leader", "new_group"])
def test_the_loop_takes_over_only_what_is_missing_of_a_call_on_many_shards(connect, fault):
    cluster, keys = Faulty(shards=3), [b"%02d" % number for number in range(20)]
    try:
        with connect(cluster.address, deadline_s=LIMIT_S) as kv:
            kv.put_many(dict.fromkeys(keys, b"old"))
            for name, args, expected in (
                ("put_many", [dict.fromkeys(keys, b"new")], dict.fromkeys(keys, 2)),
                ("get_many", [keys], dict.fromkeys(keys, (b"new", 2))),
                ("scan", [], [(key, b"new", 2) for key in keys]),
            ):
                if name == "put_many" or fault != "new_group":  # the shard moves once
                    cluster.faults.append(
                        getattr(cluster, fault)() if fault.startswith("new") else getattr(cluster, fault)
                    )
                assert getattr(kv, name)(*args) == expected and not cluster.faults
            assert not any(kv.client._session.of(shard).open for shard in range(3))
            assert not any(one._outside or one._taken for one in kv.client._in_flight.values())
    finally:
        cluster.end()


@everywhere
def test_a_late_write_without_a_session_is_waited_for_and_not_sent_again(cluster, connect, monkeypatch):
    monkeypatch.setattr("shardkv.client.session.ATTEMPT_TIMEOUT_S", LIMIT_S)
    with connect(cluster.address, sessions=False, deadline_s=None) as kv:
        ready(kv)
        run, late = kv.client._runtime.run, threading.Event()
        kv.client._runtime.run = lambda work: late.set() or run(work)
        cluster.faults.append(cluster.held.put)
        write = kv.start("put", "k", b"late")
        assert late.wait(LIMIT_S)
        cluster.answer(cluster.held.get(timeout=LIMIT_S))
        assert write.result(LIMIT_S) == 2 and len(cluster.asked) == 2


@everywhere
def test_a_lost_connection_is_a_maybe_only_for_a_write_that_was_on_it(cluster, connect, monkeypatch):
    monkeypatch.setattr(tcp_shared, "LOOP_WATCHES_IDLE_SOCKET_AFTER_S", LIMIT_S)
    with connect(cluster.address, sessions=False) as kv:
        for version in range(1, 9):
            assert kv.put("k", b"v") == version
        cluster.close_connections()
        if connect is on_trio:  # its loop always watches the connection, but may not have run yet
            kv.get("k")
        assert kv.put("k", b"v") == 9
        cluster.faults.append(cluster.lose_connection)
        with pytest.raises(shardkv.Maybe):
            kv.put("k", b"v")
        assert kv.get("k").version == 10


@everywhere
@pytest.mark.parametrize("deadline_s", [0.01, 0.12])
def test_at_the_deadline_a_write_is_unknown_and_a_read_has_failed(cluster, connect, deadline_s):
    with connect(cluster.address) as kv:
        ready(kv)
        cluster.holding = True
        unsent, numbers = [], count()

        def sent(write):
            """Return the outcomes of the first write that leaves before its deadline. On a busy machine, one may
            not."""
            for _ in range(100):
                outcomes = write(value := b"value %d." % next(numbers))
                if shardkv.Unavailable not in map(type, outcomes):
                    return outcomes
                if shardkv.Maybe not in map(type, outcomes):
                    unsent.append(value)
            raise AssertionError("no write was sent")

        (unknown,) = sent(lambda value: [kv.start("put", "k", value, deadline_s=deadline_s).exception(LIMIT_S)])
        assert type(unknown) is shardkv.Maybe and f"no answer in {deadline_s} s" in str(unknown)
        with pytest.raises(shardkv.Unavailable, match=f"no answer in {deadline_s} s"):
            kv.get("k", deadline_s=deadline_s)
        with pytest.raises(shardkv.Unavailable, match=f"no answer in {deadline_s} s"):
            kv.scan(deadline_s=deadline_s)
        outcomes = sent(
            lambda value: kv.put_many({"a": value, "b": value}, check=False, deadline_s=deadline_s).values()
        )
        assert {*map(type, outcomes)} == {shardkv.Maybe}
        assert not [value for value in unsent if value.decode() in repr(cluster.asked)], "it was sent after all"
        assert kv.client._session.of(0).open == {}


@everywhere
def test_closing_ends_a_first_attempt_with_maybe(cluster, connect, patient):
    with connect(cluster.address, deadline_s=None) as kv:
        ready(kv)
        cluster.holding = True
        writes = [kv.start("put", "k", b"v") for _ in range(3)]
        for _ in writes:
            cluster.held.get(timeout=LIMIT_S)
    for write in writes:
        with pytest.raises(shardkv.Maybe, match="closed"):
            write.result(LIMIT_S)


@pytest.mark.medium
@everywhere
def test_callers_and_the_loop_share_a_session_and_a_few_connections(cluster, connect, patient):
    """More writes than the window has places, and large ones, which only the loop sends."""
    with connect(cluster.address, deadline_s=None) as kv:
        ready(kv)
        calls = [
            kv.start("put", "k", bytes(20_000 if number % 10 == 9 else 1))
            for number in range(4 * MAX_OPEN_WRITES_PER_SHARD)
        ]
        assert sorted(call.result(LIMIT_S) for call in calls) == list(range(2, 4 * MAX_OPEN_WRITES_PER_SHARD + 2))
    headers = [args[:3] for _, args in cluster.asked if len(args) == 5]
    assert len({client for client, _, _ in headers}) <= (1 if connect is on_trio else 2)
    assert len(cluster.connections) <= (1 if connect is on_trio else 4)
    assert max(seq - acked for _, seq, acked in headers) < 2 * MAX_OPEN_WRITES_PER_SHARD


@everywhere
def test_replies_in_any_order_wake_their_callers(cluster, connect, patient):
    with connect(cluster.address, deadline_s=None) as kv:
        ready(kv)
        cluster.holding = True
        calls = [(kv.start("get", "k"), cluster.held.get(timeout=LIMIT_S)) for _ in range(5)]
        cluster.holding = False
        for number in (2, 0, 1, 4, 3):
            cluster.answer(calls[number][1])
            assert calls[number][0].result(LIMIT_S) == (b"first", 1)
        assert kv.in_loop == 0 or connect is in_threads  # they have a connection each, or use the loop


def test_no_write_acknowledges_one_that_another_thread_is_just_beginning():
    session, headers = ShardSession(1), []

    def numbers():
        session._numbers = iter([2])
        headers.append(session.begin("second"))
        yield 1

    session._numbers = numbers()
    headers.append(session.begin("first"))
    assert [(header.seq, header.acked_below) for header in headers] == [(2, 1), (1, 1)] and session.next_seq == 3


def wires_of(client):
    (wires,) = (wires for (_, gid), wires in client._router.rpc.shared_connections.items() if gid == 1)
    return wires


def test_paused_callers_hold_at_most_three_connections_and_the_loop_has_the_fourth(cluster, patient):
    with shardkv.connect_sync(cluster.address, deadline_s=LIMIT_S) as kv:
        kv.put("k", b"v")
        client = kv.opened()
        for _ in range(50):
            for shared in wires_of(client)[: tcp_shared.MAX_LENT_CONNECTIONS]:
                shared.take("paused")
            kv.add("n")
        held = [shared.is_held_by("paused") for shared in wires_of(client)]
        for shared in wires_of(client):
            shared.give_back("paused")
        assert held == [True, True, True, False]
        assert kv.get("n").value == b"50" and len(cluster.connections) == 4


def test_the_free_connections_to_a_peer_end_with_one_that_is_silent(cluster, patient):
    with shardkv.connect_sync(cluster.address, deadline_s=LIMIT_S) as kv:
        kv.put("k", b"v")
        client = kv.opened()
        wires_of(client)[0].take("paused")
        kv.get("k")
        first, second = wires_of(client)
        first.give_back("paused")
        with first.socket.dup() as copy:
            client._router.rpc.soon(second.connection.scope.cancel)
            assert select.select([copy], [], [], LIMIT_S)[0] and copy.recv(1) == b""
        assert kv.put("k", b"v") == 2


@pytest.mark.parametrize("unread", [b"", b"\0"], ids=["closed", "reset"])
def test_a_client_that_loses_a_spare_connection_keeps_its_other_one(patient, monkeypatch, unread):
    close = ClientConnection.close_spare
    monkeypatch.setattr(ClientConnection, "close_spare", lambda self: (spare.socket.send(unread), close(self)))
    cluster = Faulty(limits=ServerLimits(clients_max=2))
    try:
        with in_threads(cluster.address, deadline_s=LIMIT_S) as kv:
            ready(kv)
            (spare,) = wires_of(kv.client)
            spare.take("busy")
            kv.get("k")
            spare.give_back("busy")
            _, kept = wires_of(kv.client)
            with in_threads(cluster.address, deadline_s=LIMIT_S) as newcomer:
                assert newcomer.get("k") == (b"first", 1)
                assert [kv.put("k", b"v") for _ in range(3)] == [2, 3, 4]
                assert spare.why and not kept.why
    finally:
        cluster.end()


def test_a_client_that_has_given_up_its_connection_comes_back_under_a_new_id(cluster, patient):
    with in_threads(cluster.address, deadline_s=LIMIT_S) as kv:
        ready(kv)
        (shared,) = wires_of(kv.client)
        before, shared.why = shared.rpc._ids[shared.peer], "it is silent"
        kv.get("k")
        assert shared.rpc._ids[shared.peer] != before


def test_if_a_peer_takes_no_further_connection_the_loop_gets_the_only_one(patient, monkeypatch):
    """Otherwise a thread that calls without a pause would keep a lock from being renewed."""
    monkeypatch.setattr(tcp_shared, "LENDING_PAUSE_WHEN_FULL_S", LIMIT_S)
    cluster = Faulty(limits=ServerLimits(clients_max=1))
    try:
        with in_threads(cluster.address, deadline_s=LIMIT_S) as kv:
            ready(kv)
            (shared,) = wires_of(kv.client)
            shared.take("busy")
            for deadline_s in growing_deadlines(0.5):
                kv.in_loop = 0
                with pytest.raises(shardkv.Unavailable) as refused:
                    kv.get("k", deadline_s=deadline_s)
                if "at most 1" in str(refused.value):
                    break
            shared.give_back("busy")
            assert kv.get("k") == (b"first", 1) and kv.in_loop == 2
    finally:
        cluster.end()


@pytest.mark.parametrize("connect", [on_asyncio, in_threads])
@pytest.mark.parametrize("call", ["put", "get"])
def test_the_wait_for_the_loop_counts_against_the_deadline(cluster, connect, call):
    with connect(cluster.address) as kv:
        ready(kv)
        now = kv.client._runtime.now
        kv.client._runtime.first, kv.client._runtime.now = (
            None,
            lambda: now() - LIMIT_S,
        )  # as if the loop began it so much later
        cluster.holding = True
        with pytest.raises(shardkv.Unavailable, match=f"no answer in {LIMIT_S} s"):
            getattr(kv, call)(*["k", b"v"][: 1 + (call == "put")], deadline_s=LIMIT_S)
        assert cluster.held.empty()


@pytest.mark.parametrize("connect", [on_asyncio, in_threads])
def test_a_write_that_was_paused_until_its_deadline_is_not_sent(cluster, connect, patient, monkeypatch):
    def paused(session, write):
        threading.Event().wait(0.02)
        return begin(session, write)

    with connect(cluster.address) as kv:
        ready(kv)
        begin = ShardSession.begin
        monkeypatch.setattr(ShardSession, "begin", paused)
        with pytest.raises(shardkv.Unavailable):
            kv.put("k", b"late", deadline_s=0.01)
        assert kv.get("k") == (b"first", 1) and not kv.client._session.of(0).open


def test_a_leader_that_answers_others_is_not_given_up_for_a_call_that_ends_early():
    group = group_caller.GroupCaller(None, 1, "abc", rng=Random(1))
    group.record_reply("a", 0, 10.5, None)
    group.record_cancelled("a", 10.0, 1.0)
    assert group.likely_leader == "a"
    group.record_cancelled("a", 11.0, 1.0)
    assert group.likely_leader == "b"


def test_a_thread_may_meet_a_new_group_while_the_loop_lists_the_peers():
    class Interrupted:
        @property
        def addresses(self):
            router._caller(2, ("b",))
            return ("a",)

    router = Router(None, None, Random(1))
    router._groups[1] = Interrupted()
    assert router.peers() == [(1, "a")]


@pytest.mark.medium
def test_clients_in_a_world_with_tcp_make_first_attempts():
    """So the seeds of `shardkv simulate` cover them."""

    async def body(world):
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)).client()
        await kv.put("k", b"first")
        kv._runtime.run = None
        assert await kv.put("k", b"v") == 2 and await kv.get("k") == (b"v", 2)

    simulate(body, tcp=True)


@everywhere
def test_calls_that_all_end_before_their_attempts_let_the_controllers_be_asked(cluster, connect):
    """The group may have other peers by now, and the old ones may be gone without a word."""
    with connect(cluster.address) as kv:
        ready(kv)
        router, asked = kv.client._router, []
        router.ask, cluster.holding = lambda: asked.append(1), True
        for _ in range(2):
            with pytest.raises(shardkv.Unavailable):
                kv.get("k", deadline_s=0.12)
        assert asked


def test_the_pauses_of_a_client_add_little_to_a_short_election():
    group, waited_s = group_caller.GroupCaller(None, 1, "abc", rng=Random(1)), 0.0
    for failures in range(1, 100):
        pause_s = group.pause(failures)
        assert pause_s <= 0.01 + waited_s / 3
        waited_s += pause_s
    assert pause_s >= 0.1


# --- asyncio ---------------------------------------------------------------------------------------------------------


def with_asyncio(cluster, body):
    async def main():
        async with asyncio.timeout(LIMIT_S), shardkv.connect(cluster.address) as kv:
            await kv.put("k", b"first")
            await body(kv)

    asyncio.run(main())


def test_the_calls_of_one_turn_leave_together(cluster, patient, monkeypatch):
    async def body(kv):
        write, sizes = tcp_shared.SharedConnection._write, []
        monkeypatch.setattr(
            tcp_shared.SharedConnection, "_write", lambda shared, some: sizes.append(len(some)) or write(shared, some)
        )
        await asyncio.gather(*(kv.get("k") for _ in range(64)))
        assert sum(sizes) == 64 and len(sizes) <= 3

    with_asyncio(cluster, body)


def test_a_loop_that_was_blocked_past_the_deadline_still_takes_the_reply(cluster, patient):
    async def body(kv):
        cluster.faults.append(cluster.held.put)
        write = asyncio.create_task(kv.put("k", b"v", deadline_s=2))  # it must be sent before its deadline
        await asyncio.sleep(0)
        overdue = time.monotonic() + 2.01
        cluster.answer(cluster.held.get(timeout=LIMIT_S))
        with shardkv.connect_sync(cluster.address) as other:
            assert other.get("k").version == 2
        until(lambda: time.monotonic() > overdue)
        assert await write == 2

    with_asyncio(cluster, body)


def test_the_background_reads_its_replies_while_the_loop_is_blocked(cluster, patient):
    """That is how a lock is renewed."""

    async def body(kv):
        read = asyncio.create_task(kv.get("k"))
        await asyncio.sleep(0)
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(asyncio.run, kv.put("k", b"from another loop")).result(LIMIT_S) == 2
        assert await read == (b"first", 1)

    with_asyncio(cluster, body)


def test_the_background_writes_while_a_blocked_loop_has_all_places_of_the_session(cluster, patient):
    """A lock must be renewed then, too."""

    async def body(kv):
        writes = [asyncio.create_task(kv.put("k", b"v")) for _ in range(MAX_OPEN_WRITES_PER_SHARD)]
        await asyncio.sleep(0)
        assert len(kv._session.of(0).open) == MAX_OPEN_WRITES_PER_SHARD
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(asyncio.run, kv.get_and_put("k", b"w")).result(LIMIT_S).value in (b"first", b"v")
        await asyncio.gather(*writes)
        assert len(kv._sessions_with_values()) == 1
        await kv._runtime.run(kv._release_cached_replies)
        assert not kv._sessions_with_values() and (await kv.get("k")).version == MAX_OPEN_WRITES_PER_SHARD + 2

    with_asyncio(cluster, body)


def test_the_background_writes_also_if_the_loop_takes_all_places_just_before_it(cluster, patient, monkeypatch):
    enter, chosen, is_full = ShardSession.enter, threading.Event(), threading.Event()

    def interrupted(*args, **kwargs):
        chosen.set()
        is_full.wait(LIMIT_S)
        return enter(*args, **kwargs)

    async def body(kv):
        monkeypatch.setattr(ShardSession, "enter", interrupted)
        with ThreadPoolExecutor(1) as pool:
            renewal = pool.submit(asyncio.run, kv.put("k", b"w"))
            assert chosen.wait(LIMIT_S)
            writes = [asyncio.create_task(kv.put("k", b"v")) for _ in range(MAX_OPEN_WRITES_PER_SHARD)]
            await asyncio.sleep(0)
            assert len(kv._session.of(0).open) == MAX_OPEN_WRITES_PER_SHARD
            is_full.set()
            version = renewal.result(LIMIT_S)
        assert sorted([version, *await asyncio.gather(*writes)]) == list(range(2, MAX_OPEN_WRITES_PER_SHARD + 3))

    with_asyncio(cluster, body)


@pytest.mark.medium
def test_writes_that_find_the_window_full_waste_no_numbers(cluster, patient):
    """Otherwise a write that needs a new number gets one that the servers refuse."""

    async def body(kv):
        session = kv._session.of(0)
        session.begin("slow")
        for _ in range(MAX_OPEN_WRITES_PER_SHARD - 1):
            await kv.put("k", b"v")
        run, go = kv._runtime.run, asyncio.Event()

        async def later(work):
            await go.wait()
            return await run(work)

        kv._runtime.run = later
        writes = [asyncio.create_task(kv.put("k", b"v")) for _ in range(MAX_OPEN_WRITES_PER_SHARD + 1)]
        await asyncio.sleep(0)
        header = session.begin("renewed")
        session.leave("slow"), session.leave("renewed"), go.set()
        await asyncio.gather(*writes)
        assert header.seq - header.acked_below == MAX_OPEN_WRITES_PER_SHARD

    with_asyncio(cluster, body)


def test_a_tick_gets_older_while_its_reply_lies_in_a_blocked_loop(cluster, patient):
    async def body(kv):
        write = asyncio.create_task(kv.put("k", b"v"))
        await asyncio.sleep(0)
        blocked_at = kv._runtime.first.driver.now()
        await write
        assert kv._session.of(0).recent_until <= blocked_at + 2 * LIMIT_S

    with_asyncio(cluster, body)


def test_a_loop_that_cannot_watch_sockets_leaves_the_calls_to_the_background(cluster, monkeypatch):
    def add_reader(*args):
        raise NotImplementedError

    async def body(kv):
        monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", add_reader)
        assert await kv.put("k", b"v") == 2 and await kv.get("k") == (b"v", 2)

    with_asyncio(cluster, body)


@everywhere
def test_a_closed_client_leaves_no_file_open(cluster, connect):
    counts = []
    for _ in range(2):  # the first may start the background loop
        with connect(cluster.address) as kv:
            kv.get("k", None), kv.get("k", None)
            cluster.close_connections()
            kv.get("k", None), kv.get("k", None)
        cluster.close_connections()
        counts.append(len(list(Path("/dev/fd").iterdir())))
    assert counts[0] == counts[1]


# --- signals ---------------------------------------------------------------------------------------------------------


def test_ctrl_c_while_a_frame_is_half_sent_ends_only_that_call(cluster, monkeypatch):
    def half(shared, data):
        monkeypatch.undo()
        shared.socket.send(data[:7])
        raise KeyboardInterrupt

    with shardkv.connect_sync(cluster.address) as kv:
        kv.put("k", b"first")
        monkeypatch.setattr(tcp_shared.SharedConnection, "_send_nonblocking", half)
        with pytest.raises(KeyboardInterrupt):
            kv.put("k", b"half")
        assert kv.put("k", b"whole") == 2 and kv.opened()._session.of(0).open == {}


@pytest.mark.parametrize("name", ["bisect_left", "_pages_to_read"])
def test_a_scan_that_ctrl_c_has_interrupted_in_its_merge_goes_on_whole(name, monkeypatch):
    def interrupt(*args, **more):
        found = real(*args, **more)
        if next(calls) in (1, 3):
            raise KeyboardInterrupt
        return found

    cluster, keys, real, calls = (
        Faulty(shards=3),
        [b"%02d" % number for number in range(30)],
        getattr(scan, name),
        count(),
    )
    try:
        with shardkv.connect_sync(cluster.address) as kv:
            kv.put_many(dict.fromkeys(keys, b""))
            monkeypatch.setattr(scan, name, interrupt)
            rows, found = kv.scan(limit=25), []
            rows._scan._page_rows = 4
            for _ in range(3):
                with suppress(KeyboardInterrupt):
                    found.extend(row.key for row in rows)
            assert found == keys[:25] and next(calls) > 3
    finally:
        cluster.end()


def test_a_request_is_encoded_as_cbor2_does_it_but_without_python_calls_that_lose_ctrl_c():
    sizes = (0, 23, 24, 255, 256, 65535, 65536)
    items = [
        *sizes,
        *map(bytes, sizes),
        [[None] * size for size in sizes[:5]],
        -1,
        (1 << 64) - 1,
        1 << 64,
        True,
        "text",
    ]
    calls = []
    sys.setprofile(lambda frame, event, arg: calls.append(frame.f_code.co_name))
    try:
        request = encode_request(1, 2, items[:-5])
        (
            encode_command(Transact((txn.check("k"),), (txn.put("k", b"v"), txn.add("k", -1)))),
            encode_command(Put(b"k", b"")),
        )
    finally:
        sys.setprofile(None)
    assert request == dumps([1, 2, items[:-5]]) and dumps_large(items) == dumps(items)
    assert "__instancecheck__" not in calls


def test_ctrl_c_while_a_thread_waits_keeps_the_connection(cluster, patient, monkeypatch):
    def interrupt(*args):
        monkeypatch.setattr(drivers, "_wait_readable", wait)
        cluster.held.get(timeout=LIMIT_S)
        raise KeyboardInterrupt

    with shardkv.connect_sync(cluster.address, deadline_s=None) as kv:
        kv.put("k", b"first")
        (shared,), wait = wires_of(kv.opened()), drivers._wait_readable
        cluster.faults.append(cluster.held.put)
        monkeypatch.setattr(drivers, "_wait_readable", interrupt)
        with pytest.raises(KeyboardInterrupt):
            kv.put("k", b"lost")
        assert (
            kv.put("k", b"v") == 2 and len(cluster.connections) == 1 and not shared.holder and not shared.pending_calls
        )


@pytest.mark.medium
def test_a_handler_has_the_whole_client_while_its_thread_is_in_a_connection(cluster, patient, monkeypatch):
    """It makes more writes than a session has places. No reply counts as late, so nothing is mended by a time-out."""

    def interrupted(shared, data):
        monkeypatch.setattr(tcp_shared.SharedConnection, "_send_nonblocking", some_of)
        assert [kv.add("n") for _ in range(3 * MAX_OPEN_WRITES_PER_SHARD)] == [
            *range(2, 3 * MAX_OPEN_WRITES_PER_SHARD + 2)
        ]
        assert kv.put_many({"a": b"", "b": b""}) == {"a": 1, "b": 1}
        return some_of(shared, data)

    some_of = tcp_shared.SharedConnection._send_nonblocking
    with shardkv.connect_sync(cluster.address, deadline_s=LIMIT_S) as kv:
        kv.add("n")
        monkeypatch.setattr(tcp_shared.SharedConnection, "_send_nonblocking", interrupted)
        assert kv.add("n") == 3 * MAX_OPEN_WRITES_PER_SHARD + 2


def test_nobody_waits_for_the_bytes_of_a_caller():
    async def main():
        room = InFlightByteLimiter(1000)
        assert room.try_enter_from_thread("paused", 1000) and not room.try_enter_from_thread("other", 1000)
        assert await room.enter(1000, 0.0) == 1000

    trio.run(main)
