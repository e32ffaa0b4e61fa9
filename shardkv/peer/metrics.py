"""The status of a peer for monitors, over HTTP. It is off unless `metrics` in the peer's settings has an address.

    GET /metrics   metrics in the OpenMetrics format, or in Prometheus' text format if the caller prefers that
    GET /livez     200 while the peer runs
    GET /readyz    200 if the peer is a voter that has caught up and can do its work, else 503 with the reason

Callers need no token. They see what `shardkv status` shows, but no keys or values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import trio

from shardkv.failures import FailureLogger, log_or_reraise
from shardkv.machine.shards import ShardRecord
from shardkv.peer.status import BriefStatus, Follower, Member, Problem, further_failures_tolerated

MAX_HTTP_REQUEST_BYTES, HTTP_REQUEST_TIMEOUT_S = 8 << 10, 5.0
"""The longest request, and how many seconds it may take with its answer."""
MAX_HTTP_CONNECTIONS = 16
"""The most HTTP connections at a time. Each further one disconnects the oldest."""
SHARDS_COUNTED_PER_YIELD = 32
"""How many shards are counted before other tasks may run."""
PLAIN_TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
OPEN_METRICS_CONTENT_TYPE = "application/openmetrics-text; version=1.0.0; charset=utf-8"
PROMETHEUS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
LEADER_REPORTED_PROBLEMS = (Problem.BEHIND, Problem.CUT_OFF, Problem.DIVERGED, Problem.RECOVERING)

Sample = tuple[Mapping[str, Any], float]
MetricFamily = tuple[str, str, str, list[Sample]]
"""The name, type, description and samples of a metric."""


def _sample(value: float) -> list[Sample]:
    """Return the sample list of a metric that has one value and no labels."""
    return [({}, value)]


def _health_family(*, is_ok: bool) -> MetricFamily:
    return "shardkv_healthy", "gauge", "1 if the peer can do its part.", _sample(is_ok)


def _metric_families(status: BriefStatus, shards: Mapping[str, int], keys: int) -> Iterator[MetricFamily]:
    port = status["port"]
    named = {"name": status["name"], "cluster": status["cluster"], "gid": status["gid"], "peer": status["peer"]}
    yield "shardkv_peer", "info", "Who this peer is.", [(named, 1)]
    yield _health_family(is_ok=status["health"] == "ok")
    yield "shardkv_leader", "gauge", "1 if it leads its group.", _sample(status["role"] == "leader")
    yield "shardkv_term", "gauge", "Its Raft term.", _sample(status["term"])
    yield "shardkv_commit_index", "gauge", "The last log entry known to be committed.", _sample(status["commit"])
    yield "shardkv_applied_index", "gauge", "The last log entry applied.", _sample(status["applied"][1])
    yield "shardkv_last_index", "gauge", "The last log entry.", _sample(status["last"][1])
    yield "shardkv_log_bytes", "gauge", "Size of the log.", _sample(status["log_bytes"])
    yield "shardkv_state_bytes", "gauge", "Size of the state on the disk.", _sample(status["map_used_bytes"])
    yield "shardkv_pending_bytes", "gauge", "Changes that are not in state/ yet.", _sample(status["pending_bytes"])
    yield "shardkv_no_space", "gauge", "1 if only deletes are accepted.", _sample(status["no_space"])
    yield "shardkv_snapshots", "counter", "Snapshots installed.", _sample(status["snapshots"])
    yield "shardkv_disk_commits", "counter", "Commits to the disk.", _sample(status["commits"])
    yield "shardkv_commit_seconds", "gauge", "How long the last commits took on average.", _sample(status["commit_s"])
    yield "shardkv_messages_sent", "counter", "Messages to other peers.", _sample(status["messages_sent"])
    yield "shardkv_shards", "gauge", "Shards by state.", [({"state": key}, shards[key]) for key in sorted(shards)]
    yield "shardkv_keys", "gauge", "Keys in its shards.", _sample(keys)
    yield "shardkv_connections", "gauge", "Open connections.", _sample(port["connections"])
    yield "shardkv_clients", "gauge", "Connected clients.", _sample(port["clients"])
    yield "shardkv_waiting_requests", "gauge", "Requests that are not answered yet.", _sample(port["waiting"])
    yield "shardkv_refused_connections", "counter", "Connections that were refused.", _sample(port["refused"])
    yield (
        "shardkv_refusing_clients",
        "gauge",
        "1 while new clients are refused.",
        _sample(int(bool(port["refusing"]))),
    )
    cut: list[Sample] = [({"why": why}, count) for why, count in sorted(port["cut"].items())]
    yield "shardkv_cut_connections", "counter", "Connections that ended because of a limit.", cut
    yield "shardkv_requests", "counter", "Requests answered.", _sample(port["answered"])
    yield "shardkv_request_seconds", "counter", "Time that all of them took together.", _sample(port["answered_s"])
    if port["certificate"] is not None:
        about = "When its certificate or its authority's expires, in unix time."
        yield "shardkv_certificate_expiry_seconds", "gauge", about, _sample(port["certificate"]["expires_s"])
    if "controllers_unheard_s" in status:
        about = "Time since the controllers last told it the tokens."
        yield "shardkv_controllers_unheard_seconds", "gauge", about, _sample(status["controllers_unheard_s"])
    if "free_bytes" in status:
        yield "shardkv_free_bytes", "gauge", "How much its databases can still grow.", _sample(status["free_bytes"])
    yield from _group_families(status)


def _group_families(status: BriefStatus) -> Iterator[MetricFamily]:
    """Yield the metrics about the peer's group."""
    alone = [[status["peer"], True, None]]  # a kvsrv lists no members
    members = [Member(*row) for row in status.get("members", alone)]
    voters = {member.peer for member in members if member.votes}
    yield "shardkv_has_leader", "gauge", "1 if it leads, or hears a leader.", _sample(status["leader"] is not None)
    yield "shardkv_voters", "gauge", "Voters of its group.", _sample(len(voters))
    if status["role"] == "leader":  # only a leader knows how the other members are
        yield from _member_families(status, voters)


def _member_families(status: BriefStatus, voters: set[int]) -> Iterator[MetricFamily]:
    """Yield a leader's metrics about each member, itself included."""
    leader = Follower(status["peer"], _leader_problem(status), lag=0)
    followers = [Follower(*row) for row in status.get("followers", ())]  # a kvsrv lists none
    members = sorted([leader, *followers])
    working_voters = sum(member.peer in voters and member.problem is None for member in members)
    # Negative if the working voters are no majority any more.
    spare = further_failures_tolerated(len(voters), working_voters)
    yield "shardkv_survives_failures", "gauge", "How many more voters of its group may fail.", _sample(max(0, spare))
    lags: list[Sample] = [({"member": member.peer}, member.lag) for member in members]
    yield "shardkv_member_lag_entries", "gauge", "Committed entries that a member lacks.", lags
    problems: list[Sample] = []
    for member in members:
        for problem in LEADER_REPORTED_PROBLEMS:
            problems.append(({"member": member.peer, "problem": problem}, member.problem == problem))
    yield "shardkv_member_problem", "gauge", "1 if a member has this problem.", problems


def _leader_problem(status: BriefStatus) -> Problem | None:
    # `followers` has no row for the leader, so its problem comes from its own status. A kvsrv has neither key.
    # `diverged` names the peers whose state differs from the majority's, as text, because the status is shown as JSON.
    if status.get("needs_snapshot"):
        return Problem.RECOVERING
    if str(status["peer"]) in status.get("diverged", ()):
        return Problem.DIVERGED
    return None


def metrics_text(
    status: BriefStatus, shards: Mapping[str, int], keys: int, kind: str = OPEN_METRICS_CONTENT_TYPE
) -> str:
    """Format the status of a peer as `OPEN_METRICS_CONTENT_TYPE` or `PROMETHEUS_CONTENT_TYPE`. `shards` has the number
    of its shards in each state. The samples are the same in both. Prometheus' format gives a family the same name as
    its samples, and lacks the metric type `info`."""
    return _format_families(_metric_families(status, shards, keys), kind)


def _format_families(families: Iterable[MetricFamily], kind: str) -> str:
    lines = []
    for family, of_type, about, samples in families:
        name = family + {"counter": "_total", "info": "_info"}.get(of_type, "")
        if kind == PROMETHEUS_CONTENT_TYPE:
            family, of_type = name, "gauge" if of_type == "info" else of_type
        lines += [f"# TYPE {family} {of_type}", f"# HELP {family} {about}"]
        for labels, value in samples:
            inside = ",".join(f'{key}="{text}"' for key, text in labels.items())
            lines.append(f"{name}{{{inside}}} {float(value):.17g}" if inside else f"{name} {float(value):.17g}")
    return "\n".join([*lines, "# EOF\n" if kind == OPEN_METRICS_CONTENT_TYPE else ""])


def negotiate_format(head: bytes) -> str:
    """Choose the format that the header Accept of a request prefers. Programs that name neither expect OpenMetrics."""
    weights = {"application/openmetrics-text": 0.0, "text/plain": 0.0}
    for line in head.decode("latin-1").lower().split("\r\n"):
        for choice in line.removeprefix("accept:").split(",") if line.startswith("accept:") else ():
            media, *parameters = (part.strip() for part in choice.split(";"))
            with suppress(KeyError, ValueError):
                weight = next((float(text[2:]) for text in parameters if text.startswith("q=")), 1.0)
                weights[media] = max(weights[media], weight)
    return (
        PROMETHEUS_CONTENT_TYPE
        if weights["text/plain"] > weights["application/openmetrics-text"]
        else OPEN_METRICS_CONTENT_TYPE
    )


def not_ready_reason(status: BriefStatus) -> str:
    """Say why the peer cannot do its work now. Empty if it can."""
    if status["health"] != "ok":
        return status["health"]
    return "" if status["leader"] is not None else "its group has no leader that it knows"


class DisklessPeerProbeServer:
    """The HTTP server of a peer without a disk. It answers the probes, and its only metric says that the peer is
    unhealthy.

    `reason` returns why the peer is not ready. For `log` see `shardkv.failures.log_or_reraise`.
    """

    def __init__(self, reason: Callable[[], Awaitable[str]], log: FailureLogger | None = None) -> None:
        self._reason = reason
        self._log = log
        self._callers: dict[trio.CancelScope, None] = {}

    async def serve(
        self, address: tuple[str, int], *, task_status: trio.TaskStatus[tuple[str, int]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled. Raises `OSError` if it cannot listen."""
        listeners = await trio.open_tcp_listeners(address[1], host=address[0])
        task_status.started((address[0], listeners[0].socket.getsockname()[1]))
        await trio.serve_listeners(self._answer, listeners)

    async def _answer(self, stream: trio.SocketStream) -> None:
        with trio.move_on_after(HTTP_REQUEST_TIMEOUT_S) as scope:
            self._callers[scope] = None
            if len(self._callers) > MAX_HTTP_CONNECTIONS:
                oldest = next(iter(self._callers))  # a silent caller must not keep others out
                del self._callers[oldest]
                oldest.cancel()
            try:
                head = await _read_request_head(stream)
                if request := parse_request_line(head):
                    await stream.send_all(await self._reply(*request, negotiate_format(head)))
            except trio.BrokenResourceError:
                pass
            except Exception as problem:  # noqa: BLE001  # tidy: `log_or_reraise` raises those that must end the peer
                log_or_reraise(problem, "metrics", self._log)
            finally:
                self._callers.pop(scope, None)
        await trio.aclose_forcefully(stream)

    async def _metrics(self, kind: str) -> str:
        return _format_families([_health_family(is_ok=False)], kind)

    async def _reply(self, method: str, path: str, asked: str) -> bytes:
        code, kind, text = "200 OK", PLAIN_TEXT_CONTENT_TYPE, "ok\n"
        if method not in ("GET", "HEAD"):
            code, text = "405 Method Not Allowed", "only GET\n"
        elif path == "/metrics":
            kind, text = asked, await self._metrics(asked)
        elif path == "/readyz":
            if why := await self._reason():
                code, text = "503 Service Unavailable", f"{why}\n"
        elif path != "/livez":
            code, text = "404 Not Found", "there are /metrics, /livez and /readyz\n"
        body = text.encode()
        head = f"HTTP/1.1 {code}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        return head.encode() + (b"" if method == "HEAD" else body)


class MetricsServer(DisklessPeerProbeServer):
    """The HTTP server of a peer with a disk. `records` gives the records of some shards. For `lag` see
    `Replica.lag`."""

    def __init__(
        self,
        status: Callable[[], BriefStatus],
        records: Callable[[slice], list[ShardRecord]],
        log: FailureLogger | None = None,
        lag: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        async def reason() -> str:
            return not_ready_reason(status()) or ("" if lag is None else await lag())

        super().__init__(reason, log)
        self._status = status
        self._records = records

    async def _metrics(self, kind: str) -> str:
        """Count the shards, and format the metrics. The peer does other work in between, so that many shards do not
        hold it for long."""
        shards, keys, first = Counter[str](), 0, 0
        while records := self._records(slice(first, first + SHARDS_COUNTED_PER_YIELD)):
            shards.update(record.state.name.lower() for record in records)
            keys += sum(record.rows for record in records)
            first += SHARDS_COUNTED_PER_YIELD
            await trio.lowlevel.checkpoint()
        return metrics_text(self._status(), shards, keys, kind)


async def _read_request_head(stream: trio.SocketStream) -> bytes:
    """Read the head of a request. Empty if it is too long, or cut off."""
    data = b""
    while b"\r\n\r\n" not in data:
        more = await stream.receive_some(MAX_HTTP_REQUEST_BYTES)
        data += more
        if not more or len(data) > MAX_HTTP_REQUEST_BYTES:
            return b""
    return data.partition(b"\r\n\r\n")[0]


def parse_request_line(data: bytes) -> tuple[str, str] | None:
    """Return the method and the path in the head of a request. None if this is not HTTP/1."""
    match data.partition(b"\r\n")[0].decode("latin-1").split(" "):
        case [method, target, version] if version.startswith("HTTP/1."):
            return method, target.partition("?")[0]
    return None
