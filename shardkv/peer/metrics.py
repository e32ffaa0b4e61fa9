"""The status of a peer for monitors, over HTTP. It is off unless `metrics` in the peer's settings has an address.

    GET /metrics   figures in the format OpenMetrics, for Prometheus and others
    GET /livez     200 while the peer runs
    GET /readyz    200 if the peer can do its work, else 503 with the reason

Callers need no token. They see what `shardkv status` shows, but no keys or values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import trio

from shardkv.machine.shards import ShardRecord
from shardkv.peer.status import BriefStatus

REQUEST_BYTES, REQUEST_S = 8 << 10, 5.0
"""The longest request, and how many seconds it may take with its answer."""
CALLERS_MAX = 16
"""For each further caller, the oldest one is disconnected."""
SHARDS_AT_ONCE = 32
"""So many shards are counted in one step of the event loop."""
TEXT = "text/plain; charset=utf-8"
OPEN_METRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"

Sample = tuple[Mapping[str, Any], float]


def _families(
    status: BriefStatus, shards: Mapping[str, int], keys: int
) -> Iterator[tuple[str, str, str, list[Sample]]]:
    """(name, type, description, samples) of each figure."""

    def one(value: float) -> list[Sample]:
        return [({}, value)]

    port = status["port"]
    named = {"name": status["name"], "cluster": status["cluster"], "gid": status["gid"], "peer": status["peer"]}
    yield "shardkv_peer", "info", "Who this peer is.", [(named, 1)]
    yield "shardkv_healthy", "gauge", "1 if the peer can do its part.", one(status["health"] == "ok")
    yield "shardkv_leader", "gauge", "1 if it leads its group.", one(status["role"] == "leader")
    yield "shardkv_term", "gauge", "Its Raft term.", one(status["term"])
    yield "shardkv_commit_index", "gauge", "The last log entry known to be committed.", one(status["commit"])
    yield "shardkv_applied_index", "gauge", "The last log entry applied.", one(status["applied"][1])
    yield "shardkv_last_index", "gauge", "The last log entry.", one(status["last"][1])
    yield "shardkv_log_bytes", "gauge", "Size of the log.", one(status["log_bytes"])
    yield "shardkv_state_bytes", "gauge", "Size of the state on the disk.", one(status["map_used_bytes"])
    yield "shardkv_pending_bytes", "gauge", "Changes that are not in state/ yet.", one(status["pending_bytes"])
    yield "shardkv_no_space", "gauge", "1 if only deletes are accepted.", one(status["no_space"])
    yield "shardkv_snapshots", "counter", "Snapshots installed.", one(status["snapshots"])
    yield "shardkv_disk_commits", "counter", "Commits to the disk.", one(status["commits"])
    yield "shardkv_commit_seconds", "gauge", "How long the last commits took on average.", one(status["commit_s"])
    yield "shardkv_messages_sent", "counter", "Messages to other peers.", one(status["messages_sent"])
    yield "shardkv_shards", "gauge", "Shards by state.", [({"state": key}, shards[key]) for key in sorted(shards)]
    yield "shardkv_keys", "gauge", "Keys in its shards.", one(keys)
    yield "shardkv_connections", "gauge", "Open connections.", one(port["connections"])
    yield "shardkv_clients", "gauge", "Connected clients.", one(port["clients"])
    yield "shardkv_waiting_requests", "gauge", "Requests that are not answered yet.", one(port["waiting"])
    yield "shardkv_refused_connections", "counter", "Connections that were refused.", one(port["refused"])
    cut: list[Sample] = [({"why": why}, count) for why, count in sorted(port["cut"].items())]
    yield "shardkv_cut_connections", "counter", "Connections that ended because of a limit.", cut
    yield "shardkv_requests", "counter", "Requests answered.", one(port["answered"])
    yield "shardkv_request_seconds", "counter", "Time that all of them took together.", one(port["answered_s"])
    if port["certificate"] is not None:
        about = "When its certificate or its authority's expires, in unix time."
        yield "shardkv_certificate_expiry_seconds", "gauge", about, one(port["certificate"]["expires_s"])


def metrics_text(status: BriefStatus, shards: Mapping[str, int], keys: int) -> str:
    """The status of a peer as OpenMetrics. `shards` has the number of its shards in each state."""
    lines = []
    for name, kind, about, samples in _families(status, shards, keys):
        lines += [f"# TYPE {name} {kind}", f"# HELP {name} {about}"]
        end = {"counter": "_total", "info": "_info"}.get(kind, "")
        for labels, value in samples:
            inside = ",".join(f'{key}="{text}"' for key, text in labels.items())
            lines.append(f"{name}{end}{{{inside}}} {value:g}" if inside else f"{name}{end} {float(value):.17g}")
    return "\n".join([*lines, "# EOF\n"])


def reason_against(status: BriefStatus) -> str:
    """Why the peer cannot do its work now. Empty if it can."""
    if status["health"] != "ok":
        return status["health"]
    return "" if status["leader"] is not None else "its group has no leader that it knows"


class MetricsServer:
    """Answers monitors. `records` gives the records of some shards."""

    def __init__(self, status: Callable[[], BriefStatus], records: Callable[[slice], list[ShardRecord]]) -> None:
        self._status = status
        self._records = records
        self._callers: dict[trio.CancelScope, None] = {}

    async def serve(
        self, address: tuple[str, int], *, task_status: trio.TaskStatus[tuple[str, int]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled. Raises `OSError` if it cannot listen."""
        listeners = await trio.open_tcp_listeners(address[1], host=address[0])
        task_status.started((address[0], listeners[0].socket.getsockname()[1]))
        await trio.serve_listeners(self._answer, listeners)

    async def _answer(self, stream: trio.SocketStream) -> None:
        with trio.move_on_after(REQUEST_S) as scope, suppress(trio.BrokenResourceError):
            self._callers[scope] = None
            if len(self._callers) > CALLERS_MAX:
                oldest = next(iter(self._callers))  # who says nothing must not keep others out
                del self._callers[oldest]
                oldest.cancel()
            try:
                if request := await _request(stream):
                    await stream.send_all(await self._reply(*request))
            finally:
                self._callers.pop(scope, None)
        await trio.aclose_forcefully(stream)

    async def _metrics(self) -> str:
        """The peer does other work in between, so that many shards do not hold it for long."""
        shards, keys, first = Counter[str](), 0, 0
        while records := self._records(slice(first, first + SHARDS_AT_ONCE)):
            shards.update(record.state.name.lower() for record in records)
            keys += sum(record.rows for record in records)
            first += SHARDS_AT_ONCE
            await trio.lowlevel.checkpoint()
        return metrics_text(self._status(), shards, keys)

    async def _reply(self, method: str, path: str) -> bytes:
        code, kind, text = "200 OK", TEXT, "ok\n"
        if method not in ("GET", "HEAD"):
            code, text = "405 Method Not Allowed", "only GET\n"
        elif path == "/metrics":
            kind, text = OPEN_METRICS, await self._metrics()
        elif path == "/readyz":
            if why := reason_against(self._status()):
                code, text = "503 Service Unavailable", f"{why}\n"
        elif path != "/livez":
            code, text = "404 Not Found", "there are /metrics, /livez and /readyz\n"
        body = text.encode()
        head = f"HTTP/1.1 {code}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        return head.encode() + (b"" if method == "HEAD" else body)


async def _request(stream: trio.SocketStream) -> tuple[str, str] | None:
    """Read the method and the path of a request. Returns None if this is not HTTP/1."""
    data = b""
    while b"\r\n\r\n" not in data:
        more = await stream.receive_some(REQUEST_BYTES)
        data += more
        if not more or len(data) > REQUEST_BYTES:
            return None
    return request_line(data)


def request_line(data: bytes) -> tuple[str, str] | None:
    """The method and the path in the head of a request. None if this is not HTTP/1."""
    match data.partition(b"\r\n")[0].decode("latin-1").split(" "):
        case [method, target, version] if version.startswith("HTTP/1."):
            return method, target.partition("?")[0]
    return None
