"""The port for Redis' clients. What they send is sent as redis-py does it, to both kinds of peers: one that leads the
group of all keys, and one that has to ask it."""

from __future__ import annotations

import itertools
import os
import queue
import re
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import redis
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shardkv.client.api import find_token
from shardkv.client.in_flight import call_each_concurrently
from shardkv.errors import Unavailable
from shardkv.raftlog.net.access import Role, token_id
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.redis import calls as redis_calls
from shardkv.redis import connection as redis_connection
from shardkv.redis import jobs, multi
from shardkv.redis.actions import RedisError
from shardkv.redis.calls import MultiCallCommandHandlers
from shardkv.redis.commands import build_key_command_table
from shardkv.redis.connection import MAX_COMMANDS_BEFORE_AUTH, Connection, TotalBufferLimit
from shardkv.redis.connection_commands import MAX_CLIENT_NAME_BYTES
from shardkv.redis.jobs import KEYS_PER_READ_BATCH, ActionBatch
from shardkv.redis.patterns import MAX_PATTERN_BYTES, compile_glob
from shardkv.redis.protocol import (
    MAX_COMMAND_BYTES_BEFORE_AUTH,
    MAX_INLINE_COMMAND_BYTES,
    MAX_REDIS_COMMAND_BYTES,
    TOO_LONG_COMMAND_NAME,
    CommandReader,
    encode,
)
from shardkv.redis.scripts import KNOWN_SCRIPTS_BY_SHA1
from shardkv.tools.cluster.files.settings import new_token
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_STEPS
from shardkv.wire.protocol import DeleteStep, Transact
from shardkv.wire.replies import TxnOutcome
from tests.shardkv.served import LIMIT_S, Cluster
from tests.support.redis_port import LEADER, OTHER, authenticated_socket, exchange_bytes, raw_reply, redis_client

pytestmark = pytest.mark.linux("the Redis port")


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """Twelve shards, for tests that need no state of their own."""
    cluster = Cluster(12)
    yield cluster
    cluster.end()


# --- commands
# ----------------------------------------------------------------------------------------------------------

NO_INTEGER = "value is not an integer or out of range"
COMMANDS: list[tuple[str, Any]] = [
    ("PING", b"PONG"),
    ("ECHO hi", b"hi"),
    ("SELECT 0", b"OK"),
    ("SELECT 16", "DB index is out of range"),
    ("GET a", None),
    ("SET a 1", b"OK"),
    ("get a", b"1"),
    ("STRLEN a", 1),
    ("EXISTS a a b", 2),
    ("TYPE a", b"string"),
    ("TYPE b", b"none"),
    ("SET a 2 NX", None),
    ("SET b 2 XX", None),
    ("SET b 2 NX GET", None),
    ("SET b 3 XX GET", b"2"),
    ("SET b 4 IFEQ 2", None),
    ("SET b 4 IFEQ 3", b"OK"),
    ("SET b 5 IFNE 4", None),
    ("SET b 5 IFNE 3", b"OK"),
    ("SET b 5 NX XX", "syntax error"),
    ("SET b 5 EX", "syntax error"),
    ("SET b 5 EX 1 PX 1", "syntax error"),
    ("SET b 5 SOON", "syntax error"),
    ("SET b 5 EX 0", "invalid expire time in 'set' command"),
    ("SET b 5 EX x", NO_INTEGER),
    ("SET b", "wrong number of arguments for 'set' command"),
    ("MGET a b c", [b"1", b"5", None]),
    ("SETNX a 7", 0),
    ("SETNX c 7", 1),
    ("GETSET c 8", b"7"),
    ("GETDEL c", b"8"),
    ("GETDEL c", None),
    ("APPEND c ab", 2),
    ("APPEND c cdef", 6),
    ("GETRANGE c 1 3", b"bcd"),
    ("GETRANGE c -3 -1", b"def"),
    ("GETRANGE c -1 -3", b""),
    ("GETRANGE c 4 99", b"ef"),
    ("GETRANGE none 0 -1", b""),
    ("INCR c", NO_INTEGER),
    ("INCR n", 1),
    ("INCRBY n 10", 11),
    ("DECR n", 10),
    ("DECRBY n 3", 7),
    ("INCRBY n 9223372036854775807", "increment or decrement would overflow"),
    ("INCRBY n 1.5", NO_INTEGER),
    ("DEL a b none", 2),
    ("DELEX c IFEQ x", 0),
    ("DELEX c IFNE x", 1),
    ("DELEX n", 1),
    ("DBSIZE", 0),
    ("MSET a{x} 1 b{x} 2", b"OK"),
    ("MSETNX b{x} 3 c{x} 3", 0),
    ("MSETNX c{x} 3 d{x} 4", 1),
    ("MSET a{x} 1 b{x}", "wrong number of arguments for 'mset' command"),
    ("MSET a 1 b 2", "Keys in request don't hash to the same slot"),
    ("DBSIZE", 4),
    ("KEYS [a-c]{x}", [b"a{x}", b"b{x}", b"c{x}"]),
    ("FLUSHDB", b"OK"),
    ("KEYS *", []),
    ("TTL t", -2),
    ("SET t 1 PX 1500", b"OK"),
    ("PTTL t", 1500),
    ("TTL t", 2),
    ("PEXPIRETIME t", 1_001_500),
    ("SET t 2 KEEPTTL", b"OK"),
    ("PTTL t", 1500),
    ("SET t 3", b"OK"),
    ("TTL t", -1),
    ("EXPIRE t 100", 1),
    ("EXPIRETIME t", 1100),
    ("PERSIST t", 1),
    ("PERSIST t", 0),
    ("GETEX t EX 7", b"3"),
    ("TTL t", 7),
    ("GETEX t PERSIST", b"3"),
    ("TTL t", -1),
    ("PEXPIREAT t 1000250", 1),
    ("PTTL t", 250),
    ("EXPIRE t -1", 1),
    ("EXPIRE t 1", 0),
    ("SETEX t 5 x", b"OK"),
    ("PSETEX t 5000 x", b"OK"),
    ("EXPIREAT t 1", 1),
    ("GET t", None),
    ("SET t 1 EXAT 1", b"OK"),
    ("GET t", None),
    ("DEL t", 0),
    ("LPUSH l 1", "unknown command 'LPUSH', with args beginning with: 'l' '1'"),
    ("EVAL return(1) 0 x", "this server runs no scripts, except those of the libraries that docs/guide/redis.md names"),
    ("EXEC", "EXEC without MULTI"),
]


@pytest.mark.parametrize("peer", [LEADER, OTHER])
@pytest.mark.parametrize("protocol", [2, 3])
def test_each_command_has_its_reply(shared: Cluster, peer: int, protocol: int) -> None:
    with redis_client(shared, peer, protocol=protocol) as client:
        raw_reply(client, "FLUSHDB")
        assert [(line, raw_reply(client, *line.split())) for line, _ in COMMANDS] == COMMANDS


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_commands_in_one_go_do_the_same_as_one_by_one(shared: Cluster, peer: int) -> None:
    """Also if one of them is impossible: the others take effect."""
    with redis_client(shared, peer, protocol=2) as client:
        raw_reply(client, "FLUSHDB")
        assert client.connection is not None
        client.connection.send_packed_command(client.connection.pack_commands([line.split() for line, _ in COMMANDS]))
        for line, wanted in COMMANDS:
            try:
                assert client.connection.read_response() == wanted, line
            except redis.ResponseError as error:
                assert str(error) == wanted, line


def test_long_replies_and_long_commands(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "MAX_BATCH_REPLY_BYTES", 4 << 20)
    with redis_client(shared) as client:
        value = bytes(1 << 20)
        client.set("large", value)
        assert client.get("large") == value
        with client.pipeline(transaction=False) as pipe:
            for _ in range(20):
                pipe.get("large")
            assert pipe.execute() == [value] * 20
        with pytest.raises(redis.ResponseError, match="1048577 bytes; at most 1048576"):
            client.set("large", value + b"x")
        assert client.get("large") == value
        with pytest.raises(redis.ResponseError, match="more than 4 MiB"):
            client.mget(["large"] * 70)
        assert client.mget([f"none{number}" for number in range(2000)]) == [None] * 2000
        assert client.delete(*(f"none{number}" for number in range(2000)), "large") == 1


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_a_key_that_is_too_long_gets_an_error(shared: Cluster, peer: int) -> None:
    """And the other commands that are sent with it are done."""
    with redis_client(shared, peer) as client:
        client.set("short", 1)
        for name in ("GET", "MGET", "STRLEN", "EXISTS", "TTL", "DEL", "WATCH"):
            assert "a key of 401 bytes" in raw_reply(client, name, "k" * 401), name
        with client.pipeline(transaction=False) as pipe:
            one, error, two = pipe.get("short").get("k" * 401).get("short").execute(raise_on_error=False)
        assert (one, type(error), two) == (b"1", redis.ResponseError, b"1")


def test_many_keys_are_read_some_at_a_time(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []

    async def counted(keys: Any, call: Any) -> Any:
        sizes.append(len(keys := list(keys)))
        return await call_each_concurrently(keys, call)

    monkeypatch.setattr(jobs, "call_each_concurrently", counted)
    with redis_client(shared) as client:
        client.set("a", bytes(600_000))  # EXISTS reads small values, with one request for many
        assert client.exists(*["a", "in another shard"] * 150) == 150
        assert 1 < max(sizes) <= KEYS_PER_READ_BATCH
        assert raw_reply(client, "WATCH", *range(MAX_STEPS + 1)).startswith("a client can watch at most")


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_a_del_with_a_key_that_is_too_long_deletes_nothing_in_any_shard(shared: Cluster, peer: int) -> None:
    with redis_client(shared, peer) as client:
        for name in "abc":
            client.set(name, 1)
        assert "at most 400" in raw_reply(client, "DEL", "a", "b", "c", "x" * 5000)
        assert client.exists("a", "b", "c") == 3


def test_large_values_can_be_deleted_together(shared: Cluster) -> None:
    with redis_client(shared) as client:
        names = [f"{{large}}{number}" for number in range(6)]
        for name in names:
            client.set(name, bytes(1_000_000))
        assert client.delete(*names) == 6


class OneShard:
    """Stands for a client. It notes what is written. The writes after the first `lasts` fail."""

    def __init__(self, lasts: int = 99) -> None:
        self.written: list[Transact] = []
        self._lasts = lasts

    async def _shards(self) -> int:
        return 1

    async def _transact(self, command: Transact) -> TxnOutcome:
        if len(self.written) == self._lasts:
            raise Unavailable("no leader")
        self.written.append(command)
        return TxnOutcome(True, [1 if isinstance(step, DeleteStep) else None for step in command.steps])


def test_a_transaction_ends_between_two_commands() -> None:
    client: Any = OneShard()
    table = build_key_command_table(int)
    actions = [table[b"GETDEL"].do(b"%d" % number) for number in range(62)]
    actions += [table[b"DEL"].do(b"a", b"b", b"c"), table[b"GETDEL"].do(b"job")]
    assert trio.run(ActionBatch(client, actions).replies) == [None] * 62 + [3, None]
    assert [len(command.steps) for command in client.written] == [127, 2]


def test_a_delete_that_is_partly_done_does_not_say_that_nothing_was() -> None:
    client: Any = OneShard(lasts=1)
    action = build_key_command_table(int)[b"DEL"].do(*(b"%d" % number for number in range(MAX_STEPS + 1)))
    [reply] = trio.run(ActionBatch(client, [action]).replies)
    assert str(reply).startswith("MAYBE ")


# --- transactions and locks
# ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_multi_is_all_or_nothing(shared: Cluster, peer: int) -> None:
    with redis_client(shared, peer) as client, redis_client(shared, OTHER - peer) as other:
        client.flushdb()
        with client.pipeline() as pipe:
            pipe.set("{m}a", "x").incr("{m}n").set("{m}a", "y", nx=True).get("{m}a").ttl("{m}a").mget("{m}n", "{m}b")
            assert pipe.execute() == [True, 1, None, b"x", -1, [b"1", None]]
            pipe.incr("{m}n").incr("{m}a")
            with pytest.raises(redis.ResponseError, match=NO_INTEGER):
                pipe.execute()
            pipe.set("a", 1).set("b", 2)
            with pytest.raises(redis.ResponseError, match="same slot"):
                pipe.execute()
            pipe.set("{m}n", 5).execute_command("LPUSH", "l", 1)
            with pytest.raises(redis.ResponseError, match="unknown command 'LPUSH'"):
                pipe.execute()
            assert other.get("{m}n") == b"1"

            pipe.watch("{m}n", "{m}gone")
            other.set("{m}n", 1)
            pipe.multi()
            pipe.set("{m}n", 7)
            with pytest.raises(redis.WatchError):
                pipe.execute()
            pipe.watch("{m}n", "{m}gone")
            pipe.multi()
            pipe.set("{m}n", 7)
            assert pipe.execute() == [True]
        assert raw_reply(client, "MULTI") == b"OK"
        assert raw_reply(client, "MULTI") == "MULTI calls can not be nested"
        assert raw_reply(client, "DBSIZE") == "DBSIZE is not possible between MULTI and EXEC"
        assert raw_reply(client, "EXEC").startswith("Transaction discarded")
        assert [raw_reply(client, word) for word in ("MULTI", "EXEC")] == [b"OK", []]


def test_with_one_shard_all_keys_go_together() -> None:
    cluster = Cluster(1)
    try:
        with redis_client(cluster) as client:
            assert client.mset({"a": 1, "b": 2})
            with client.pipeline() as pipe:
                assert pipe.incr("a").incr("b").execute() == [2, 3]
    finally:
        cluster.end()


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_the_lock_of_redis_py(shared: Cluster, peer: int) -> None:
    with redis_client(shared, peer) as client:
        client.flushdb()
        lock = client.lock("job", timeout=10)
        assert lock.acquire(blocking=False)
        assert not client.lock("job", timeout=10).acquire(blocking=False)
        assert lock.extend(5) and client.pttl("job") == 15_000
        assert lock.extend(5, replace_ttl=True) and client.pttl("job") == 5_000
        assert lock.reacquire() and client.pttl("job") == 10_000
        lock.release()
        assert client.get("job") is None
        client.lock("job", timeout=10).acquire()
        with pytest.raises(redis.exceptions.LockError):
            lock.release()


# --- SCAN
# ------------------------------------------------------------------------------------------------------------------


def test_a_scan_goes_on_over_any_connection(shared: Cluster) -> None:
    with redis_client(shared) as one, redis_client(shared) as two:
        one.flushdb()
        for number in range(60):
            one.set(f"key{number:02}", number)
        cursor, found, calls = 0, [], 0
        while calls == 0 or cursor:
            calls += 1
            cursor, keys = (one, two)[calls % 2].scan(cursor, count=7)
            found += keys
            one.delete(*keys)  # does not disturb it
        assert sorted(found) == [b"key%02d" % number for number in range(60)]
        assert calls >= 9
        one.set("key07", 1)
        assert list(one.scan_iter("key*7")) == [b"key07"]
        assert "invalid cursor" in raw_reply(one, "SCAN", 12345)


def test_a_quick_scan_does_not_end_a_slow_one(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_calls, "MAX_SCAN_CURSORS", 4)
    with redis_client(shared) as client:
        client.flushdb()
        names = {b"key%02d" % number for number in range(40)}
        for name in names:
            client.set(name, 1)
        cursor, found = client.scan(0, count=3)
        assert set(client.scan_iter(count=3)) == names
        while cursor:
            cursor, keys = client.scan(cursor, count=3)
            found += keys
        assert set(found) == names


GLOBS = [
    ("", "", "a"),
    ("a", "a", "ab"),
    ("a*", "a ab", "ba"),
    ("*a*", "a bab", "b"),
    ("a?c", "abc a?c", "ac abbc"),
    ("a[bc]d", "abd acd", "add a[bc]d"),
    ("a[^b-d]e", "aae a-e", "abe ace ade"),
    ("a[^]e", "abe a^e", "ae"),
    ("a[b^]e", "abe a^e", "ace"),
    ("a[d-b]e", "ace", "aae"),
    (r"a\*b", "a*b", "axb"),
    (r"a[\]]b", "a]b", r"a\b"),
    ("a[b", "ab", "a[b"),
    ("a*b*c", "abc axbxc abcbc", "acb abcx"),
    ("a**", "a ab", "b"),
    ("[]", "", "a []"),
    ("x.y+", "x.y+", "xzyy"),
]


@pytest.mark.parametrize(("pattern", "fits", "others"), GLOBS)
def test_patterns(pattern: str, fits: str, others: str) -> None:
    prefix, matches = compile_glob(pattern.encode())
    assert all(matches(key.encode()) and key.encode().startswith(prefix) for key in fits.split())
    assert not any(matches(key.encode()) and key.encode().startswith(prefix) for key in others.split())


def test_no_pattern_takes_for_ever() -> None:
    assert not compile_glob(b"*a" * 150 + b"b")[1](b"a" * 400)  # with backtracking this would never end
    with pytest.raises(RedisError, match="a pattern has at most"):
        compile_glob(b"?" * (MAX_PATTERN_BYTES + 1))


# --- errors and limits
# -----------------------------------------------------------------------------------------------------


def test_an_unknown_outcome_is_an_error_and_the_connection_stays() -> None:
    cluster = Cluster()
    try:
        with redis_client(cluster) as client:
            assert client.incr("n") == 1
            cluster.holding = True
            assert client.connection is not None
            client.connection.send_command("INCR", "n")
            held = cluster.held.get(timeout=LIMIT_S)
            cluster.holding = False
            held.reply([Code.MAYBE, "the leader has changed"])
            with pytest.raises(
                redis.ResponseError, match=r"^MAYBE the write may have taken effect.*leader has changed"
            ):
                client.connection.read_response()
            assert client.incr("n") == 2
    finally:
        cluster.end()


WORDS = st.sampled_from(
    ["a", "b", "", "0", "1", "-1", "5", "*", "x{a}", "NX", "GET", "EX", "PX", "KEEPTTL", "IFEQ", "MATCH", "COUNT"]
)
NAMES = [
    *build_key_command_table(int),
    *MultiCallCommandHandlers().table,
    b"HELLO",
    b"CLIENT",
    b"CONFIG",
    b"COMMAND",
    b"INFO",
    b"SCRIPT",
    b"TIME",
]
NAMES += [b"MULTI", b"EXEC", b"WATCH", b"DISCARD", b"UNWATCH", b"EVAL"]
SCRIPT_CALLS = st.tuples(
    st.just(b"EVALSHA"), st.sampled_from(sorted(KNOWN_SCRIPTS_BY_SHA1)), st.sampled_from(["0", "1"])
)


@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    st.lists(st.tuples(st.sampled_from(NAMES).map(lambda name: (name,)) | SCRIPT_CALLS, st.lists(WORDS, max_size=5)))
)
def test_any_words_get_a_reply(shared: Cluster, commands: list[tuple[tuple[Any, ...], list[str]]]) -> None:
    with redis_client(shared, protocol=2) as client:
        for name, words in commands:
            raw_reply(client, *name, *words)
        raw_reply(client, "DISCARD")
        assert raw_reply(client, "PING") == b"PONG"


def test_only_tokens_of_the_cluster_get_in(shared: Cluster) -> None:
    reader, stranger = new_token(), new_token()
    own = find_token()
    assert own is not None
    shared.access.grant({reader.verifier: Role.READ})
    for wrong in (stranger.text, "no token", "é"):
        with pytest.raises(redis.AuthenticationError), redis_client(shared, password=wrong):
            pass
    with pytest.raises(redis.AuthenticationError), redis_client(shared, password=None) as client:
        client.get("a")
    with redis_client(shared, password=reader.text, username="anyone") as client:
        assert client.get("none") is None
        with pytest.raises(redis.exceptions.NoPermissionError, match="role write"):
            client.set("a", 1)
        shared.access.grant({})  # the token is withdrawn
        with pytest.raises(redis.ConnectionError):  # NOAUTH, or closed already
            client.get("a")


def test_a_command_goes_to_another_peer_with_the_token_of_its_user(shared: Cluster) -> None:
    reader, writer = new_token(), new_token()
    shared.access.grant({reader.verifier: Role.READ, writer.verifier: Role.WRITE})
    reads = ("GET mine", "TTL mine", "MGET mine other", "EXISTS mine other", "STRLEN mine", "KEYS mine", "SCAN 0")
    for token, commands in ((writer, ("SET mine 1", "EXPIRE mine 99")), (reader, reads)):
        with redis_client(shared, OTHER, password=token.text) as client:
            for command in commands:
                shared.last_token = b""
                assert not isinstance(raw_reply(client, *command.split()), str), command
                assert shared.last_token == token_id(token.verifier), command
    shared.access.grant({})


@pytest.mark.medium
def test_a_new_user_needs_no_controller_and_flushdb_fits_into_short_frames() -> None:
    cluster, user = Cluster(limits=ServerLimits(frame_bytes_max=16 << 10)), new_token()
    try:
        cluster.access.grant({user.verifier: Role.WRITE})
        with redis_client(cluster, OTHER) as client:
            for number in range(100):
                client.set(f"{number:300}", 1)
        with redis_client(cluster, OTHER, password=user.text) as client:
            queries = cluster.queries
            assert client.exists(f"{0:300}") and cluster.queries == queries
            assert client.flushdb() and client.dbsize() == 0
    finally:
        cluster.end()


def test_people_can_type_commands(shared: Cluster) -> None:
    assert (
        exchange_bytes(shared, b'SET typed "a"\r\n\r\nget typed\nQUIT\r\nGET typed\r\n')
        == b"+OK\r\n+OK\r\n$1\r\na\r\n+OK\r\n"
    )


@pytest.mark.parametrize(
    "data",
    [
        b"*4000000000\r\n",
        b"*1\r\n$4000000000\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n:1\r\n",
        b"*x\r\n",
        b"*1\r\n$" + b"1" * 40,
        b"x" * MAX_INLINE_COMMAND_BYTES,
    ],
)
def test_what_is_no_command_ends_the_connection(shared: Cluster, data: bytes) -> None:
    assert re.fullmatch(rb"(\+OK\r\n)?-ERR Protocol error: .*\r\n", exchange_bytes(shared, data))


def test_a_stranger_may_not_send_much(shared: Cluster) -> None:
    assert b"invalid bulk length" in exchange_bytes(
        shared, b"*1\r\n$%d\r\n" % (MAX_COMMAND_BYTES_BEFORE_AUTH + 1), known=False
    )


@pytest.mark.parametrize(("line", "replies"), [(b"a\n", MAX_COMMANDS_BEFORE_AUTH), (b"\n", 0), (b"*0\r\n", 0)])
def test_a_stranger_may_not_send_many_commands(shared: Cluster, line: bytes, replies: int) -> None:
    assert exchange_bytes(shared, line * 1000 + b"a\n", known=False).count(b"-NOAUTH") == replies


def test_many_commands_take_several_turns(shared: Cluster) -> None:
    assert exchange_bytes(shared, b"PING\r\n" * 1000 + b"QUIT\r\n") == b"+OK\r\n" + b"+PONG\r\n" * 1000 + b"+OK\r\n"


@pytest.mark.parametrize("times", [1, 2, 3, 4])
def test_commands_go_on_after_the_socket_was_full(shared: Cluster, monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    writes = itertools.count()

    def write(fd: int, data: bytes) -> int:
        if next(writes) < times:
            raise BlockingIOError
        return os.write(fd, data)

    monkeypatch.setattr(redis_connection, "os", SimpleNamespace(read=os.read, write=write))
    assert exchange_bytes(shared, b"PING\r\n" * 100 + b"QUIT\r\n").count(b"PONG") == 100


def test_what_follows_an_error_is_no_command(shared: Cluster) -> None:
    """Also if the command before it is still being done."""
    with redis_client(shared) as client:
        client.set("kept", 1)
        found = exchange_bytes(shared, b"SET x 1\r\n*2\r\n$3\r\nSET\r\n$x\r\nDEL kept\r\nQUIT\r\n")
        assert found == b"+OK\r\n+OK\r\n-ERR Protocol error: invalid bulk length\r\n"
        assert client.get("kept") == b"1"


def test_a_command_that_is_too_long_gets_an_error_and_the_connection_stays(shared: Cluster) -> None:
    with redis_client(shared) as client:
        with client.pipeline(transaction=False) as pipe:
            pipe.set("kept", 1).set("x", b"\r\nDEL kept\r\n" + bytes(MAX_REDIS_COMMAND_BYTES)).get("kept")
            done, error, value = pipe.execute(raise_on_error=False)
        assert (done, value) == (True, b"1")
        assert "at most 4 MiB" in str(error)
        assert "at most 4 MiB" in raw_reply(client, "EXISTS", *["a"] * 40_000)
        assert client.get("kept") == b"1"


@pytest.mark.parametrize("size", [1, 7, 100, 5000])
def test_a_long_command_is_skipped_in_any_pieces(size: int) -> None:
    reader = CommandReader()
    reader.limit_bytes = 1000
    data = encode([b"SET", bytes(2000), b"c"], 2) + encode([b"GET", b"a"], 2)
    found = []
    for at in range(0, len(data), size):
        reader.feed(data[at : at + size])
        found += iter(reader.next, None)
    assert found == [[TOO_LONG_COMMAND_NAME], [b"GET", b"a"]]
    assert reader.waiting == 0


def test_a_connection_may_not_keep_much(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multi, "MAX_REDIS_COMMAND_BYTES", 2000)
    with redis_client(shared) as client:
        assert raw_reply(client, "CLIENT", "SETNAME", "n" * (MAX_CLIENT_NAME_BYTES + 1)).startswith(
            "a name has at most"
        )
        assert raw_reply(client, "MULTI") == b"OK"
        replies = [raw_reply(client, "GET", "k" * 400) for _ in range(5)]
        assert replies[:3] == [b"QUEUED"] * 3
        assert all(reply.startswith("the commands after MULTI have more than") for reply in replies[3:])
        assert raw_reply(client, "EXEC").startswith("Transaction discarded")
        assert client.get("none") is None


def test_one_token_may_not_take_all_connections(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    server = shared.redis_servers[LEADER]
    with redis_client(shared) as first:
        monkeypatch.setattr(server, "_limits", replace(server._limits, clients_of_token_max=1))
        with pytest.raises(redis.ConnectionError, match="max number of clients reached"), redis_client(shared):
            pass
        assert first.get("none") is None


@pytest.mark.medium
def test_a_client_that_keeps_too_many_bytes_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """By requests that never end, or replies that it does not read."""
    cluster, reasons, close = Cluster(), queue.SimpleQueue[str](), Connection.close

    def seen(connection: Connection, why: str = "") -> None:
        close(connection, why)
        if why:
            reasons.put(why)

    monkeypatch.setattr(Connection, "close", seen)
    try:
        server = cluster.redis_servers[LEADER]
        for kept in (server.arriving, server.unread):
            monkeypatch.setattr(kept, "_most", 1_000_000)
        with redis_client(cluster) as client:
            client.set("large", bytes(900_000))
            for wanted in (b"*2\r\n$3\r\nGET\r\n$900000\r\n" + bytes(600_000), b"GET large\r\n" * 9):
                with authenticated_socket(cluster, wanted), authenticated_socket(cluster, wanted):
                    assert "too many bytes" in reasons.get(timeout=LIMIT_S)
            assert client.strlen("large") == 900_000
    finally:
        cluster.end()


def test_who_has_kept_bytes_for_longest_is_disconnected_first() -> None:
    kept, clients = TotalBufferLimit(1_000_000), [Mock(token=b"a") for _ in range(3)]
    for client, size in zip((*clients, clients[0]), (300_000, 300_000, 300_000, 500_000), strict=True):
        kept.record_size(client, size)
    assert [client.close.called for client in clients] == [True, False, False]
    kept.record_size(clients[1], 0)
    kept.record_size(clients[1], 800_000)
    assert [client.close.called for client in clients] == [True, False, True]


@pytest.mark.medium
@given(st.lists(st.lists(st.binary(max_size=5), min_size=1, max_size=4), max_size=5), st.lists(st.integers(0, 200)))
def test_commands_may_arrive_in_any_pieces(commands: list[list[bytes]], cuts: list[int]) -> None:
    data = b"".join(encode(command, 2) for command in commands)
    ends = sorted({min(cut, len(data)) for cut in cuts} | {0, len(data)})
    reader = CommandReader()
    found = []
    for begin, end in itertools.pairwise(ends):
        reader.feed(data[begin:end])
        found += iter(reader.next, None)
    assert found == commands
    assert reader.waiting == 0


@given(st.binary(max_size=60))
def test_any_bytes_are_commands_or_an_error(data: bytes) -> None:
    reader = CommandReader()
    reader.feed(data)
    try:
        for command in iter(reader.next, None):
            assert all(type(word) is bytes for word in command)
    except RedisError as error:
        assert str(error).startswith("ERR Protocol error: ")
        with pytest.raises(RedisError, match=re.escape(str(error))):
            reader.next()


@pytest.mark.parametrize("peer", [LEADER, (LEADER + 1) % 3])
def test_the_largest_values_are_compared(shared: Cluster, peer: int) -> None:
    one, two = b"1" * (1 << 20), b"2" * (1 << 20)
    with redis_client(shared, peer, protocol=2) as client:
        assert raw_reply(client, "SET", "large", one) == b"OK"
        assert raw_reply(client, "SET", "large", one, "IFEQ", two) is None
        assert raw_reply(client, "SET", "large", two, "IFNE", one) is None
        assert raw_reply(client, "SET", "large", two, "IFEQ", one, "GET") == one
        assert raw_reply(client, "SET", "large", one, "IFEQ", two) == b"OK"
        assert raw_reply(client, "DELEX", "large", "IFEQ", one) == 1
