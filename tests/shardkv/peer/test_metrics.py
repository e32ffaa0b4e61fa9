"""What monitors are told, and what they may send."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from select import select
from typing import Any

import pytest
import trio
import trio.testing
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_metrics

from shardkv.machine.shards import ShardRecord, State
from shardkv.peer.metrics import CALLERS_MAX, SHARDS_AT_ONCE, MetricsServer, reason_against

STATUS: dict[str, Any] = {
    "name": "server-1-0",
    "cluster": "00ff",
    "gid": 1,
    "peer": 0,
    "health": "ok",
    "role": "leader",
    "leader": 0,
    "term": 7,
    "commit": 12_345_678_901,
    "applied": [7, 30],
    "last": [7, 31],
    "log_bytes": 5,
    "map_used_bytes": 6,
    "pending_bytes": 0,
    "no_space": False,
    "snapshots": 1,
    "commits": 9,
    "commit_s": 0.00025,
    "messages_sent": 4,
    "port": {
        "connections": 3,
        "clients": 1,
        "waiting": 0,
        "refused": 2,
        "answered": 8,
        "answered_s": 0.5,
        "cut": {"unread": 1},
        "certificate": {"expires_s": 2_000_000_001, "problem": ""},
    },
}


RECORDS = [*[ShardRecord(State.SERVING, 1, 1)._replace(rows=5)] * 99, ShardRecord(State.FROZEN, 1, 1)]


async def test_a_monitor_can_read_every_figure_and_the_peer_goes_on_meanwhile() -> None:
    steps: list[int] = []
    """How many records the server has read in each step of its task."""

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps.append(0)

    def records(shards: slice) -> list[ShardRecord]:
        steps[-1] += len(RECORDS[shards])
        return RECORDS[shards]

    trio.lowlevel.add_instrument(Steps())
    async with trio.open_nursery() as nursery:
        address = await nursery.start(MetricsServer(lambda: STATUS, records).serve, ("127.0.0.1", 0))
        async with await trio.open_tcp_stream(*address) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.1\r\n\r\n")
            text = b"".join([data async for data in stream]).decode().partition("\r\n\r\n")[2]
        nursery.cancel_scope.cancel()
    assert max(steps) == SHARDS_AT_ONCE < len(RECORDS)
    found = {
        (sample.name, *sample.labels.values()): sample.value
        for family in read_metrics(text)
        for sample in family.samples
    }
    assert found["shardkv_commit_index",] == 12_345_678_901 and found["shardkv_commit_seconds",] == 0.00025
    assert found["shardkv_keys",] == 495 and found["shardkv_shards", "serving"] == 99
    assert found["shardkv_peer_info", "server-1-0", "00ff", "1", "0"] == 1
    assert found["shardkv_cut_connections_total", "unread"] == 1
    assert found["shardkv_certificate_expiry_seconds",] == 2_000_000_001


def test_who_cannot_do_its_part_says_why() -> None:
    assert reason_against(STATUS) == ""
    assert "no leader" in reason_against({**STATUS, "leader": None})
    assert reason_against({**STATUS, "health": "the disk is full"}) == "the disk is full"


async def test_who_says_nothing_keeps_no_monitor_out() -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(MetricsServer(lambda: STATUS, lambda shards: []).serve, ("127.0.0.1", 0))
            silent = [await trio.open_tcp_stream(*address) for _ in range(20)]
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(b"GET /livez HTTP/1.1\r\n\r\n")
                assert (await stream.receive_some(100)).startswith(b"HTTP/1.1 200")
            for held in silent:
                await held.aclose()
            nursery.cancel_scope.cancel()


async def test_a_flood_of_silent_callers_is_closed(mock_clock: trio.testing.MockClock) -> None:
    """The clock stands still, so no time-out closes them."""
    async with trio.open_nursery() as nursery:
        address = await nursery.start(MetricsServer(lambda: STATUS, lambda shards: []).serve, ("127.0.0.1", 0))
        with ExitStack() as stack:
            callers = [stack.enter_context(socket.create_connection(address)) for _ in range(100)]
            await trio.testing.wait_all_tasks_blocked(0.1)
            closed, _, _ = select(callers, [], [], 0)
        nursery.cancel_scope.cancel()
    assert len(callers) - len(closed) == CALLERS_MAX


@pytest.mark.parametrize(
    ("request_text", "reply"),
    [
        ("GET /livez HTTP/1.1\r\nHost: a\r\n\r\n", "HTTP/1.1 200 OK"),
        ("HEAD /metrics HTTP/1.0\r\n\r\n", "HTTP/1.1 200 OK"),
        ("GET /readyz?full HTTP/1.1\r\n\r\n", "HTTP/1.1 503 Service Unavailable"),
        ("GET /keys HTTP/1.1\r\n\r\n", "HTTP/1.1 404 Not Found"),
        ("POST /metrics HTTP/1.1\r\n\r\n", "HTTP/1.1 405 Method Not Allowed"),
        ("hello\r\n\r\n", ""),
        ("GET /livez HTTP/1.1\r\nX: " + "x" * 9000 + "\r\n\r\n", ""),
    ],
)
async def test_a_request_gets_its_answer_and_nonsense_gets_none(request_text: str, reply: str) -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            server = MetricsServer(lambda: {**STATUS, "health": "new"}, lambda shards: [])
            address = await nursery.start(server.serve, ("127.0.0.1", 0))
            async with await trio.open_tcp_stream(*address) as stream:
                said = b""
                try:
                    await stream.send_all(request_text.encode())
                    while data := await stream.receive_some(4096):
                        said += data
                except trio.BrokenResourceError:
                    pass
            assert said.decode().partition("\r\n")[0] == reply
            nursery.cancel_scope.cancel()
