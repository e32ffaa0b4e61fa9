"""No Redis client may stop a peer, or fill its memory. These tests count work; they measure no time."""

from __future__ import annotations

import cProfile
import gc
import select
import shlex
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest
import redis
import trio
from hypothesis import example, given
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.redis import connection as redis_connection
from shardkv.redis import server as redis_server
from shardkv.redis.actions import RedisError
from shardkv.redis.calls import MultiCallCommandHandlers
from shardkv.redis.connection import READABLE, Connection, TotalBufferLimit, UnreadReplyLimit
from shardkv.redis.protocol import (
    MAX_REDIS_COMMAND_BYTES,
    MAX_WORDS_BEFORE_AUTH,
    CommandReader,
    _split_inline_command,
    encode,
)
from shardkv.redis.server import MAX_MULTI_KEY_BYTES_PER_TOKEN, MAX_MULTI_KEY_COMMANDS_PER_TOKEN, _TokenQuota
from shardkv.tools.cluster.files.settings import new_token
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import Row
from tests.shardkv.served import LIMIT_S, Cluster
from tests.support.redis_port import LEADER, OTHER, authenticated_socket, exchange_bytes, raw_reply, redis_client
from tests.support.waiting import until

pytestmark = pytest.mark.linux("the Redis port")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(2)
    yield cluster
    cluster.end()


def test_a_stranger_may_not_send_many_words(cluster: Cluster) -> None:
    assert b"invalid multibulk length" in exchange_bytes(cluster, b"*%d\r\n" % (MAX_WORDS_BEFORE_AUTH + 1), known=False)
    reader = CommandReader()
    reader.feed(b"a " * 1000 + b"\n")
    assert len(reader.next() or []) == MAX_WORDS_BEFORE_AUTH


def test_a_refused_command_is_freed_at_once(cluster: Cluster) -> None:
    server, words = cluster.redis_servers[LEADER], [b"GET", b"a"]
    gc.collect(0)
    before = sys.getrefcount(words)
    server.begin(Connection(server, -1, 0), words)
    assert sys.getrefcount(words) == before


class Turns(trio.abc.Instrument):
    """Counts how often the loop has gone round."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


def test_the_peer_goes_on_between_slow_connections(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_server, "SERVING_TIME_SLICE_S", 0)
    turns, seen = Turns(), set()
    slow: Any = SimpleNamespace(closed=trio.Event(), on_events=lambda _: seen.add(turns.count))
    trio.run(cluster.redis_servers[LEADER]._serve_each, [(slow, READABLE)] * 20, instruments=[turns])
    assert len(seen) == 20


def reader_of(cluster: Cluster) -> str:
    """A new token with the role read."""
    token = new_token()
    cluster.access.grant({token.verifier: Role.READ})
    return token.text


def test_a_removed_token_loses_its_connections(cluster: Cluster) -> None:
    with authenticated_socket(cluster, f"AUTH {reader_of(cluster)}\n".encode(), known=False) as connection:
        assert connection.recv(99) == b"+OK\r\n"
        cluster.access.grant({})
        assert connection.recv(99) == b""


def test_a_line_is_not_read_letter_by_letter() -> None:
    with cProfile.Profile() as profile:
        _split_inline_command(b"a" * 30_000 + b' "' + b"a" * 30_000 + b'"')
    assert sum(entry.callcount for entry in profile.getstats()) < 1000


@given(st.text("a \r'\"\\", max_size=12))
@example("\\\\'")
def test_quotes_are_as_in_a_shell(line: str) -> None:
    try:
        wanted = [word.encode() for word in shlex.split(line)]
    except ValueError:
        with pytest.raises(RedisError, match="unbalanced"):
            _split_inline_command(line.encode())
    else:
        assert _split_inline_command(line.encode()) == wanted


class LongKeys:
    """Stands for a client that never has to wait."""

    async def _shards(self) -> int:
        return 1

    async def _page(self, *_: Any) -> tuple[list[Row], None]:
        return [Row(b"a" * 400, b"", 1)] * 50, None


@pytest.mark.parametrize("words", [[b"KEYS"], [b"SCAN", b"0", b"MATCH"]])
def test_the_peer_goes_on_while_a_slow_pattern_is_matched(words: list[bytes]) -> None:
    turns, pattern = Turns(), b"*" + b"[^xz]" * 200 + b"x*"
    trio.run(MultiCallCommandHandlers().table[words[0]].do, LongKeys(), *words[1:], pattern, instruments=[turns])
    assert turns.count >= 50


@pytest.mark.medium
@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_a_reply_is_limited_but_a_pipeline_is_not(cluster: Cluster, peer: int) -> None:
    values = {f"k{number}": bytes([number]) * (1 << 20) for number in range(9)}
    with redis_client(cluster, peer) as client, client.pipeline(transaction=False) as pipe:
        for key, value in values.items():
            client.set(key, value)
            pipe.get(key)
        assert client.mget(list(values)[:8]) == list(values.values())[:8]
        assert "more than 8 MiB" in raw_reply(client, "MGET", *["k0"] * 9)
        assert pipe.delete("k8").execute() == [*values.values(), 1]


def test_keys_are_read_alone_if_their_shard_has_moved(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    read = cluster.box.read

    def moved(method: Method, *args: Any) -> Any:
        return [Code.OK, [[Code.WRONG_GROUP]] * len(args[0])] if method is Method.GET_MANY else read(method, *args)

    monkeypatch.setattr(cluster.box, "read", moved)
    with redis_client(cluster) as client:
        client.set("a", 1)
        assert client.mget("a", "b", "a") == [b"1", None, b"1"]


def test_commands_on_many_keys_need_a_place(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_server, "MAX_MULTI_KEY_BYTES_PER_TOKEN", 0)
    with redis_client(cluster, OTHER) as client:
        for line in ("MGET a b", "EXISTS a b", "WATCH a b", "KEYS *", "SCAN 0", "DEL" + " a" * 200):
            assert "too many commands" in raw_reply(client, *line.split())
        assert client.get("a") is None


def test_a_token_has_few_places_and_gets_them_back() -> None:
    async def main() -> None:
        share, end = _TokenQuota(), trio.Event()
        async with trio.open_nursery() as nursery:
            for _ in range(MAX_MULTI_KEY_COMMANDS_PER_TOKEN):
                nursery.start_soon(share.run, 1, end.wait)
            await wait_all_tasks_blocked()
            with pytest.raises(RedisError, match="TRYAGAIN"):
                await share.run(1, trio.lowlevel.checkpoint)
            end.set()
        await share.run(MAX_MULTI_KEY_BYTES_PER_TOKEN, end.wait)

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("peer", [LEADER, OTHER])
def test_a_reader_never_causes_a_write(cluster: Cluster, peer: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run, writes = cluster.box.run, []

    def counted(operation: Any) -> Any:
        writes.append(operation)
        return run(operation)

    monkeypatch.setattr(cluster.box, "run", counted)
    token = reader_of(cluster)
    with (
        redis_client(cluster) as writer,
        redis_client(cluster, peer, password=token) as reader,
        reader.pipeline() as pipe,
    ):
        writer.set("{a}1", 1)
        writer.set("{a}large", bytes(1 << 20))
        writes.clear()
        pipe.watch("{a}1", "{a}2")
        pipe.multi()
        assert pipe.get("{a}1").exists("{a}1", "{a}2").mget("{a}2", "{a}1").execute() == [b"1", 1, [None, b"1"]]
        for line, error in (("TTL a", "without MULTI"), ("MGET {a}1 {a}large", "1 MiB"), ("MGET a b c d e", "slot")):
            pipe.execute_command(*line.split())
            with pytest.raises(redis.ResponseError, match=error):
                pipe.execute()
        assert not writes
        pipe.watch("{a}2")
        writer.set("{a}2", 2)
        pipe.multi()
        with pytest.raises(redis.WatchError):
            pipe.get("{a}1").execute()


@pytest.mark.parametrize("rest", [b"\n", b"*", b"*9999\r\n" + b"$0\r\n\r\n" * 9000], ids=["line", "part", "skipped"])
def test_what_was_read_is_not_kept(rest: bytes) -> None:
    reader = CommandReader()
    reader.limit_bytes = 10_000
    reader.feed(encode([b"INFO", bytes(9000)], 2) + rest)
    assert list(iter(reader.next, None))
    assert len(reader._data) + len(reader._words) < 100


def test_a_command_that_was_given_back_counts(cluster: Cluster) -> None:
    server = cluster.redis_servers[LEADER]
    connection = Connection(server, -1, 0)
    connection.busy = True
    connection.push_back([b"ECHO", bytes(100_000)])
    connection.process_commands()
    assert server.arriving._sizes[connection] > 100_000


def test_few_long_commands_are_read_at_once(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise 150 clients that set values of 1 MiB would take hundreds of megabytes."""
    monkeypatch.setattr(redis_connection, "LONG_COMMAND_MAX_SLOT_HOLD_S", LIMIT_S)
    monkeypatch.setattr(redis_connection, "LONG_COMMAND_SLOT_WAIT_S", LIMIT_S)
    places, command = ServerLimits().held_bytes_max // MAX_REDIS_COMMAND_BYTES, encode([b"SET", b"a", bytes(70_000)], 2)
    with ExitStack() as stack, redis_client(cluster) as client:
        client.set("a", 1)
        cluster.holding = True
        connections = [
            stack.enter_context(authenticated_socket(cluster, 2 * command + b"QUIT\n")) for _ in range(places + 3)
        ]
        held = [cluster.held.get(timeout=LIMIT_S) for _ in range(places)]
        for _ in range(20):
            assert client.ping()
        assert cluster.held.empty()
        cluster.holding = False
        for request in held:
            cluster.answer(request)
        for connection in connections:
            assert stack.enter_context(connection.makefile("rb")).read() == 4 * b"+OK\r\n"


def test_a_long_command_without_a_place_is_refused_and_a_reset_loses_no_place(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    places, server = ServerLimits().held_bytes_max // MAX_REDIS_COMMAND_BYTES, cluster.redis_servers[LEADER]
    with redis_client(cluster) as client:
        client.set("a", 1)
        cluster.holding = True
        connections = [authenticated_socket(cluster, encode([b"SET", b"a", bytes(70_000)], 2)) for _ in range(places)]
        held = [cluster.held.get(timeout=LIMIT_S) for _ in range(places)]
        cluster.holding = False
        with monkeypatch.context() as patch:
            patch.setattr(redis_connection, "LONG_COMMAND_SLOT_WAIT_S", 0.01)
            assert "too many long commands" in raw_reply(client, "SET", "a", bytes(200_000))
        assert client.get("a") == b"1"
        for connection in connections:
            connection.close()  # with an unread reply, so it is a reset
        until(lambda: len(server._open) == 1)
        for request in held:
            cluster._token.run_sync_soon(request.reply, [Code.LATER])
        assert client.set("a", bytes(200_000))


def test_long_commands_that_never_arrive_give_their_places_back(cluster: Cluster) -> None:
    with ExitStack() as stack, redis_client(cluster) as client:
        for _ in range(ServerLimits().held_bytes_max // MAX_REDIS_COMMAND_BYTES):
            assert stack.enter_context(authenticated_socket(cluster, b"*1\r\n$100000\r\n")).recv(99) == b"+OK\r\n"
        assert client.set("a", bytes(200_000))


async def test_a_closed_connection_does_not_wait_for_a_place(cluster: Cluster) -> None:
    connection = Connection(cluster.redis_servers[LEADER], -1, 0)
    scope = connection._long = trio.CancelScope()
    with trio.fail_after(LIMIT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.acquire_slot, trio.Semaphore(0), scope)
            connection.close()


def keeping(cluster: Cluster, kept: TotalBufferLimit, *tokens: bytes) -> list[Connection]:
    """Connections that keep 100 KB each."""
    connections = [Connection(cluster.redis_servers[LEADER], -1, 0) for _ in tokens]
    for connection, token in zip(connections, tokens, strict=True):
        connection.token = token
        kept.record_size(connection, 100_000)
    return connections


async def test_the_token_that_keeps_most_loses_a_connection(cluster: Cluster) -> None:
    connections = keeping(cluster, TotalBufferLimit(250_000), b"a", b"b", b"b")
    assert [connection.closed.is_set() for connection in connections] == [False, True, False]


async def test_only_a_client_without_progress_is_disconnected(cluster: Cluster) -> None:
    unread = UnreadReplyLimit(250_000)
    connections = keeping(cluster, unread, b"a", b"b", b"b")
    assert [unread.is_full(token) for token in (b"b", b"c")] == [True, False]
    unread.close_stalled()
    connections[1].stalled = False
    unread.close_stalled()
    assert [connection.closed.is_set() for connection in connections] == [False, False, True]


@pytest.mark.medium
@pytest.mark.parametrize("command", [b"GET a\n", b"MGET a a\n"])
def test_clients_that_read_wait_for_room(monkeypatch: pytest.MonkeyPatch, command: bytes) -> None:
    """Their replies are also more than `UNREAD_HARD_LIMIT_FACTOR` allows, so they must not all be kept."""
    monkeypatch.setattr(redis_server, "STALLED_CLIENT_CHECK_S", LIMIT_S)
    monkeypatch.setattr(redis_server, "COMMAND_DEADLINE_S", LIMIT_S)
    monkeypatch.setattr(redis_server, "ServerLimits", lambda: ServerLimits(unread_all_max=1 << 20))
    monkeypatch.setattr(redis_server, "set_keepalive_options", small_buffers)
    cluster, value = Cluster(), bytes(600_000)
    with ExitStack() as stack:
        stack.callback(cluster.end)
        client = stack.enter_context(redis_client(cluster))
        client.set("a", value)
        found = {stack.enter_context(authenticated_socket(cluster, command + b"QUIT\n")): 0 for _ in range(20)}
        for connection in found:
            assert connection.recv(5) == b"+OK\r\n"
        assert client.get("small") is None
        while found:
            connection = select.select(list(found), [], [], LIMIT_S)[0][0]
            found[connection] += (size := len(connection.recv(1 << 20)))
            assert size or found.pop(connection) > command.count(b"a") * len(value)


def small_buffers(stream: trio.SocketStream, _: float) -> None:
    """So that the system does not keep everything."""
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        stream.setsockopt(socket.SOL_SOCKET, option, 100_000)


@pytest.mark.medium
def test_a_client_may_send_a_pipeline_before_it_reads(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_server, "set_keepalive_options", small_buffers)
    values = [bytes([number]) * 100_000 for number in range(100)]
    data = b"".join(encode([b"SET", b"a", value], 2) + b"GET a\n" for value in values)
    with authenticated_socket(cluster, data) as connection, connection.makefile("rb") as replies:
        connection.shutdown(socket.SHUT_WR)
        assert replies.read().split(b"+OK\r\n")[2:] == [encode(value, 2) for value in values]
    monkeypatch.setattr(cluster.redis_servers[LEADER].arriving, "_most", 500_000)
    with authenticated_socket(cluster, b"") as connection, pytest.raises(ConnectionError):
        connection.sendall(data)


@pytest.mark.parametrize("sizes", [[], [1, 401], [MAX_REDIS_COMMAND_BYTES]])
def test_exec_does_nothing_after_a_failed_watch(cluster: Cluster, sizes: list[int]) -> None:
    watch = encode([b"watch", *map(bytes, sizes)], 2)
    found = exchange_bytes(cluster, watch + b"WATCH b\n" + b"MULTI\nINCR a\nEXEC\n" * 2 + b"QUIT\n")
    assert b"-EXECABORT" in found
    assert found.endswith(b"*1\r\n:1\r\n+OK\r\n")
