"""A bug fails the request that meets it, wherever that is. An error of Raft, of apply or of the store ends the peer."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv.client.api import find_token
from shardkv.ctrler.methods import ControllerMethod
from shardkv.failures import REQUEST_BUG_LOG_PREFIX
from shardkv.machine import versioned
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.metrics import MetricsServer
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import CallFailed
from shardkv.store.engine import CommitFailed
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.methods import METHODS
from shardkv.wire.protocol import Method, Put, SetStep, Transact, encode_command
from tests.failed_requests import failed_in_logs, failed_requests
from tests.shardkv.peer.odd_calls import LIMIT_S, running
from tests.shardkv.served import Cluster
from tests.support.peers import reply_code

pytestmark = pytest.mark.pure

PUT = [0, 0, 0, 0, encode_command(Put(b"k", b"v"))]
MACHINE, SERVICE = "shardkv.machine.kv_machine.VersionedMachine", "shardkv.ctrler.service"


def bug(*args: Any, **options: Any) -> Any:
    raise IndexError("a secret")


@pytest.mark.parametrize(
    ("kind", "broken", "method", "args", "code"),
    [
        ("group", "shardkv.wire.methods.checked_array", Method.GET_MANY, [[b"k"]], Code.REFUSED),
        ("group", "shardkv.wire.methods.operation_of", Method.WRITE, PUT, Code.REFUSED),
        ("group", f"{MACHINE}.get", Method.GET, [b"k"], Code.REFUSED),
        ("group", f"{MACHINE}.for_client", Method.WRITE, PUT, Code.MAYBE),
        ("group", "shardkv.peer.server.code_in", Method.WATCH, [0, b"", False, None], Code.REFUSED),
        # Not PEER_INFO: this peer is its own controller, and sends itself that request in the background.
        ("group", "shardkv.peer.admin.Admin._recent_status", Method.PEER_STATUS, [], Code.REFUSED),
        ("group", "shardkv.peer.admin.admit_replacement", Method.PEER_REPLACE, [7, 2], Code.MAYBE),
        ("group", "shardkv.peer.shard_views.ShardViews._open_reply", Method.BACKUP_OPEN, [0, bytes(16)], Code.REFUSED),
        ("kvsrv", f"{MACHINE}.scan", Method.SCAN, [0, b"", None, 1, 1], Code.REFUSED),
        ("kvsrv", f"{MACHINE}.for_client", Method.WRITE, PUT, Code.MAYBE),
        ("controller", f"{SERVICE}.encode_routing", ControllerMethod.QUERY, [None], Code.REFUSED),
        ("controller", f"{SERVICE}.Controller.history", ControllerMethod.HISTORY, [1, None], Code.REFUSED),
        ("controller", "shardkv.ctrler.cleanup.Cleaner.forget", ControllerMethod.FORGET, [9], Code.MAYBE),
        ("controller", f"{SERVICE}.Controller.leave", ControllerMethod.LEAVE, [b"", [9]], Code.MAYBE),
    ],
)
async def test_a_bug_fails_only_its_request_and_is_logged_once(
    kind: str, broken: str, method: int, args: list[Any], code: Code, tmp_path: Path
) -> None:
    async with running(kind, tmp_path) as peer:
        while kind == "controller" and reply_code(await peer.call(ControllerMethod.STATUS, [])) != Code.OK:
            await trio.sleep(0.01)
        with pytest.MonkeyPatch.context() as patch, failed_requests() as failed:
            patch.setattr(broken, bug)
            for _ in range(2):
                assert await peer.call(method, args) == [code, "the server has a bug (IndexError); its log says where"]
        assert "has a bug" not in repr(await peer.call(method, args))
    assert len(failed) == 2 and f"(method {int(method)}): IndexError at {__name__}:" in failed[0]
    assert [event["text"] for event in peer.events if REQUEST_BUG_LOG_PREFIX in str(event)] == failed[:1]
    assert "a secret" not in repr(peer.events)
    (tmp_path / "logs").mkdir()
    (log := tmp_path / "logs" / "server-1-0.jsonl").write_text("\n".join(json.dumps(event) for event in peer.events))
    assert len(failed_in_logs(tmp_path)) == 1
    log.unlink()


@pytest.mark.medium
@pytest.mark.parametrize("lease_reads", [False, True])
async def test_a_bug_after_a_wait_fails_only_its_request(tmp_path: Path, lease_reads: bool) -> None:
    """A watch is woken by a write, and a get by the expiry of its key."""
    machine_read, replies = KvMachine.read, []

    def read(self: Any, txn: Any, method: int, args: Any, now_ms: int = 0) -> Any:
        found = machine_read(self, txn, method, args, now_ms)
        seen.set()
        return bug() if found[0] == Code.NO_KEY or (method == Method.WATCH and found[2:] not in ([], [[]])) else found

    async def watch() -> None:
        replies.append(await peer.call(Method.WATCH, [0, b"", False, 0]))

    seen = trio.Event()
    async with running("group", tmp_path, lease_reads=lease_reads) as peer:
        with pytest.MonkeyPatch.context() as patch, failed_requests() as failed:
            patch.setattr(f"{MACHINE}.read", read)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch)
                await seen.wait()
                assert reply_code(await peer.call(Method.WRITE, PUT)) == Code.OK
            await peer.call(Method.WRITE, [0, 0, 0, 0, encode_command(Transact((), (SetStep(b"k", b"v", 1),)))])
            while (reply := await peer.call(Method.GET, [b"k"]))[0] == Code.OK:
                pass
    assert [replies[0][0], reply[0], len(failed)] == [Code.REFUSED, Code.REFUSED, 2]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("broken", "work"),
    [("controller.Controller.init_controller", "finish a change"), ("cleanup.Cleaner.clean", "clean up")],
)
async def test_a_controller_is_unhealthy_while_a_bug_stops_its_own_work(broken: str, work: str, tmp_path: Path) -> None:
    async def health_becomes(text: str) -> None:
        with trio.fail_after(LIMIT_S):
            while (await peer.call(Method.PEER_STATUS, []))[1]["health"] != text:
                await trio.sleep(0.02)
        assert (await peer.call(ControllerMethod.STATUS, []))[1]["trouble"] == ("" if text == "ok" else text)

    with pytest.MonkeyPatch.context() as patch, failed_requests():
        patch.setattr(f"shardkv.ctrler.{broken}", bug)
        async with running("controller", tmp_path) as peer:
            await health_becomes(f"it cannot {work}: the server has a bug (IndexError); its log says where")
            patch.undo()
            await health_becomes("ok")


def disk_fails(*args: Any) -> Any:
    raise CommitFailed("the disk")


@pytest.mark.parametrize(
    ("broken", "by", "method", "args"),
    [
        (f"{MACHINE}.get", disk_fails, Method.GET, [b"k"]),
        (f"{MACHINE}.get", lambda self, txn, *_: txn.get(versioned.ROWS_TABLE, []), Method.GET, [b"k"]),
        (f"{MACHINE}.apply", bug, Method.WRITE, PUT),
        ("shardkv.raftlog.member_rules.removal_refusal", bug, Method.PEER_REMOVE, [7]),
        ("shardkv.raftlog.node.submitted_size", bug, Method.WRITE, PUT),
    ],
    ids=["disk", "store", "apply", "Raft in a task", "Raft at once"],
)
async def test_an_error_of_raft_apply_or_the_store_still_ends_the_peer(
    broken: str, by: Callable[..., Any], method: int, args: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc((CommitFailed, IndexError, TypeError)), flatten_subgroups=True):
        async with running("group", tmp_path) as peer:
            monkeypatch.setattr(broken, by)
            with suppress(CallFailed):
                pytest.fail(f"it has replied {await peer.call(method, args)}")
            await trio.sleep(LIMIT_S)


@pytest.mark.medium
def test_in_a_simulation_a_bug_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimWorld) -> None:
        client = (await start_cluster(world)).client()
        monkeypatch.setitem(METHODS, Method.GET, METHODS[Method.GET]._replace(arguments=bug))  # type: ignore[arg-type]
        await client.get("k")

    with pytest.RaisesGroup(IndexError, flatten_subgroups=True):
        simulate(body)


async def test_in_a_folder_a_bug_fails_only_its_call(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with shardkv.open(tmp_path / "folder") as kv:
        with pytest.MonkeyPatch.context() as patch, failed_requests() as failed:
            patch.setattr(f"{MACHINE}.for_client", bug)
            with pytest.raises(shardkv.Maybe):
                await kv.put("k", b"v")
        assert (await kv.get("k")).value == b"v"
    assert len(failed) == 1 and REQUEST_BUG_LOG_PREFIX in caplog.text


async def test_a_bug_in_decoding_a_frame_closes_only_its_connection(tmp_path: Path) -> None:
    async with running("group", tmp_path) as peer:
        with pytest.MonkeyPatch.context() as patch, failed_requests() as failed:
            patch.setattr(
                "shardkv.raftlog.net.tcp_server._estimate_request_bytes",
                lambda args, size: bug() if args == [b"k"] else size,
            )
            with pytest.raises(CallFailed):
                await peer.call(Method.GET, [b"k"])
        assert len(failed) == 1 and reply_code(await peer.call(Method.GET, [b"k"], Role.READ)) == Code.NO_KEY


async def test_a_bug_closes_only_the_connection_of_a_monitor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = ("127.0.0.1", free_ports(1)[0])
    monkeypatch.setattr(MetricsServer, "_reply", bug)
    async with running("group", tmp_path, metrics=address) as peer:
        with failed_requests() as failed:
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(b"GET /livez HTTP/1.1\r\n\r\n")
                assert await stream.receive_some() == b""
        assert len(failed) == 1 and reply_code(await peer.call(Method.GET, [b"k"])) == Code.NO_KEY


@pytest.mark.parametrize(
    ("port", "broken", "command", "reply"),
    [
        (0, "actions.CommandSpec.check", b"GET k", b"-ERR the server has a bug"),
        (0, "server.build_replies", b"GET k", b"-ERR the server has a bug"),
        (0, "server.build_replies", b"SET k v", b"-MAYBE "),
        (1, "jobs.ActionBatch.replies", b"SET k v", b"-MAYBE "),
        (1, "server._TokenQuota.run", b"KEYS *", b"-MAYBE "),
        (0, "protocol.CommandReader.feed", b"GET k", b""),
        (0, "server._send_action_replies", b"GET k", b""),
        (1, "server._send_action_replies", b"GET k", b""),
    ],
)
@pytest.mark.linux("the Redis port")
def test_at_the_redis_port_a_bug_fails_its_command_or_connection(
    port: int, broken: str, command: bytes, reply: bytes
) -> None:
    def ask(stream: Any, line: bytes) -> bytes:
        stream.write(line + b"\r\n")
        stream.flush()
        return bytes(stream.readline())

    token, cluster = find_token(), Cluster()
    assert token is not None
    try:
        for with_bug in (True, False):
            address = ("127.0.0.1", cluster.redis[port])
            with socket.create_connection(address, LIMIT_S) as line, line.makefile("rwb") as stream:
                assert ask(stream, b"AUTH " + token.text.encode()) == ask(stream, b"SET l v") == b"+OK\r\n"
                if with_bug:
                    with pytest.MonkeyPatch.context() as patch, failed_requests() as failed:
                        patch.setattr(f"shardkv.redis.{broken}", bug)
                        got = ask(stream, command)
                    assert len(failed) == 1 and got.startswith(reply) and bool(got) == bool(reply)
                    assert not reply or ask(stream, b"PING") == b"+PONG\r\n"
    finally:
        cluster.end()
