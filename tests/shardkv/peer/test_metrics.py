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
from prometheus_client.parser import text_string_to_metric_families as read_text_format

from shardkv.machine.shards import ShardRecord, State
from shardkv.peer.metrics import (
    MAX_HTTP_CONNECTIONS,
    OPEN_METRICS_CONTENT_TYPE,
    PROMETHEUS_CONTENT_TYPE,
    SHARDS_COUNTED_PER_YIELD,
    MetricsServer,
    metrics_text,
    negotiate_format,
    not_ready_reason,
)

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
        "refusing": "",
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
    assert max(steps) == SHARDS_COUNTED_PER_YIELD < len(RECORDS)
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


def samples(families: Any) -> dict[tuple[str, ...], float]:
    return {(one.name, *one.labels.values()): one.value for family in families for one in family.samples}


def test_a_leader_tells_who_has_a_problem_and_how_many_failures_its_group_survives() -> None:
    members = [[peer, peer != 9, None] for peer in (0, 3, 4, 5, 6, 9)]
    followers = [[3, None, 2], [4, "behind", 12_345_678], [5, None, 0], [6, None, 0], [9, None, 0]]
    status = STATUS | {"members": members, "followers": followers, "controllers_unheard_s": 11.5, "free_bytes": 7}
    found = samples(read_metrics(metrics_text(status, {}, 0)))
    assert (found["shardkv_voters",], found["shardkv_survives_failures",]) == (5, 1)
    assert [key[1:] for key, value in found.items() if key[0] == "shardkv_member_problem" and value] == [
        ("4", "behind")
    ]
    assert found["shardkv_member_lag_entries", "4"] == 12_345_678
    assert (found["shardkv_controllers_unheard_seconds",], found["shardkv_free_bytes",]) == (11.5, 7)
    diverged = samples(read_metrics(metrics_text(status | {"diverged": {"0": [7, 1]}}, {}, 0)))
    assert diverged["shardkv_survives_failures",] == 0
    follower = samples(read_metrics(metrics_text(status | {"role": "follower", "leader": None}, {}, 0)))
    assert follower["shardkv_has_leader",] == 0 and ("shardkv_survives_failures",) not in follower


def test_both_formats_have_the_same_samples() -> None:
    text = metrics_text(STATUS, {"serving": 1}, 5, PROMETHEUS_CONTENT_TYPE)
    assert samples(read_text_format(text)) == samples(read_metrics(metrics_text(STATUS, {"serving": 1}, 5)))
    assert {family.type for family in read_text_format(text)} == {"gauge", "counter"}


@pytest.mark.parametrize(
    ("header", "kind"),
    [
        ("Host: text/plain", OPEN_METRICS_CONTENT_TYPE),
        ("Accept: */*", OPEN_METRICS_CONTENT_TYPE),
        (
            "Accept: application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
            OPEN_METRICS_CONTENT_TYPE,
        ),
        ("Accept: text/plain;q=0", OPEN_METRICS_CONTENT_TYPE),
        ("Accept: text/plain;q=much", OPEN_METRICS_CONTENT_TYPE),
        ("Accept: text/plain;version=0.0.4", PROMETHEUS_CONTENT_TYPE),
        ("accept:application/openmetrics-text; q=0.2, Text/Plain; q=0.3", PROMETHEUS_CONTENT_TYPE),
    ],
)
def test_the_caller_chooses_the_format(header: str, kind: str) -> None:
    assert negotiate_format(f"GET /metrics HTTP/1.1\r\n{header}".encode()) == kind


def test_who_cannot_do_its_part_says_why() -> None:
    assert not_ready_reason(STATUS) == ""
    assert "no leader" in not_ready_reason({**STATUS, "leader": None})
    assert not_ready_reason({**STATUS, "health": "the disk is full"}) == "the disk is full"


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
    assert len(callers) - len(closed) == MAX_HTTP_CONNECTIONS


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
