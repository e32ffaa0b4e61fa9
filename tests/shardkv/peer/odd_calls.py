"""A right call of each method, wrong ones made of it, and real peers in this process to send them to."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import trio

from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.process import create_controller_directory, run_controller
from shardkv.peer.host import host_replica, run_peer
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.store.engine import WriteTxn
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.testkit.state_machines.machine_peer import UserMachineAdapter
from shardkv.tools.testkit.state_machines.simple_machine import SimpleMachine
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method, Tag
from shardkv.wire.shard_copy import EMPTY_SUMMARY, pack_summary

LIMIT_S = 60.0
"""Only a hang takes so long."""

# --- calls -----------------------------------------------------------------------------------------------------------

NUMBERS = (-(1 << 64), -1, 0, 7, 1 << 31, (1 << 63) - 1, 1 << 63, (1 << 64) - 1)
ODD: tuple[Any, ...] = (
    None,
    True,
    *NUMBERS,
    0.5,
    "",
    "\0",
    "text",
    b"",
    b"x" * 500,
    b"x" * 2000,
    [],
    [[]],
    {},
    {"a": 1},
)
"""What a frame can carry. No text is an address, so nothing is dialled."""

CHECK, GET = [b"k", 1, b"1"], [1, b"k"]
STEPS = [GET, [2, b"k", b"1", 5], [4, b"k", 1], [5, b"k", b"0"], [6, b"k", 5], [25, b"k", 5, 9, 2, b"1"], [26, b"k"]]
COMMANDS: dict[Tag, list[Any]] = {
    Tag.PUT: [b"k", b"v", 0],
    Tag.DELETE: [b"k", 1],
    Tag.TRANSACT: [[], STEPS, [[3, b"k"], [7, [CHECK], [GET], [GET]]]],
    Tag.EXPIRE: [],
    Tag.FREEZE: [0, 2, 2, ["nowhere"], HIGHEST_LEVEL],
    Tag.INSTALL_CHUNK: [0, 3, b"", b"", HIGHEST_LEVEL],
    Tag.INSTALL: [0, 1, pack_summary(EMPTY_SUMMARY), HIGHEST_LEVEL],
    Tag.DELETE_SHARD: [0, 2],
    Tag.KEEP: [0, 2],
    Tag.REVOKE: [0, 2],
    Tag.NOTE: [0, 2, HIGHEST_LEVEL],
    Tag.LIVE_CHUNK: [0, 3, b"", b"\2" + bytes(12), b"", b"", HIGHEST_LEVEL],
    Tag.RAISE_FLOOR: [5, 0],
    Tag.IN_EPOCH: [bytes(7) + b"\1", [int(Tag.LIST_SHARDS)]],
    Tag.LIST_SHARDS: [],
    Tag.IDENTIFY: [7, bytes(2)],
    Tag.FOR_GROUP: [bytes(7) + b"\1", [int(Tag.INSTALL_CHUNK), 0, 3, b"", b"", HIGHEST_LEVEL]],
}
"""The fields of each command."""


def examples(address: str) -> dict[int, list[list[Any]]]:
    """Right arguments for each method. `address` is that of group 1."""
    write, watch = [9, 1, 0, 0, dumps([int(Tag.PUT), b"k", b"v", None])], [0, b"", False, 0]
    names, ticket, request = {"server-1-0": address}, bytes(16), b"request"
    one: dict[int, list[Any]] = {
        **{method: [b"k"] for method in (Method.GET, Method.TTL, Method.EXPIRY)},
        **{
            method: []
            for method in (
                Method.STATUS,
                Method.IDENTITY,
                ControllerMethod.STATUS,
                ControllerMethod.OVERVIEW,
                *WITHOUT_ARGUMENTS,
            )
        },
        Method.GET_MANY: [[b"k", b"l"]],
        Method.SCAN: [0, b"", b"z", 10, 1000],
        Method.TICK: [0],
        Method.WATCH: watch,
        Method.CHANGES: watch,
        Method.LOCK_TURN: [b"k", ticket, 0, 1000],
        Method.READ_SHARD: [0, 2, b"", 1000],
        Method.READ_LIVE: [0, 2, b"", 1000, False],
        Method.WRITE: write,
        Method.MOVE: write,
        Method.BACKUP_OPEN: [0, ticket],
        Method.BACKUP_PAGE: [ticket, 1, b"", 1000],
        Method.PEER_TRANSFER: [0],
        Method.PEER_FAILPOINTS: ["reply=off"],
        Method.PEER_COMPACT: [0, False],
        Method.PEER_FLUSH: [],
        Method.PEER_REPLACE: [0, 2],
        Method.PEER_ADD: [1, 1],
        Method.PEER_REMOVE: [1],
        Method.PEER_UPGRADE: [HIGHEST_LEVEL],
        ControllerMethod.QUERY: [1],
        ControllerMethod.HISTORY: [1, 2],
        ControllerMethod.REQUEST: [request],
        ControllerMethod.FORGET: [9],
        ControllerMethod.GRANT: ["name", bytes(32), 1],
        ControllerMethod.WITHDRAW: ["name"],
        ControllerMethod.RETIRE: [[9], [[0, 1]]],
        ControllerMethod.PASS_ON: [1, dumps([int(Tag.LIST_SHARDS)])],
        ControllerMethod.REPORT: [1, names],
        ControllerMethod.MEMBERS: [1, names, [0], 1],
        ControllerMethod.STANDING: [1, names],
        ControllerMethod.INIT: [b"", [[1, [address]]]],
        ControllerMethod.JOIN: [b"", [[1, [address]]]],
        ControllerMethod.LEAVE: [b"", [9]],
        ControllerMethod.MOVE: [b"", 0, 1],
        ControllerMethod.UPGRADE: [b"", HIGHEST_LEVEL],
        ControllerMethod.REBUILD: [b"", [[1, names]], [9]],
        ControllerMethod.RECOVER: [b"", [9], [[1, names]], 1, [[0, 1]], "text"],
    }
    several: dict[int, list[list[Any]]] = {
        Method.PEER_VIEW: [["open", ["info"]], ["more", 1], ["close", 1]],
        ControllerMethod.CANCEL: [[request, False], [1, False]],
    }
    return {method: [args] for method, args in one.items()} | several


WITHOUT_ARGUMENTS = (
    *(Method.PEER_INFO, Method.PEER_STATUS, Method.PEER_MEMBERS, Method.PEER_DISK_IDS, Method.PEER_SHUTDOWN),
    *(ControllerMethod.REPAIRS, ControllerMethod.TOKENS),
)
LENIENT = (
    *WITHOUT_ARGUMENTS,
    Method.PEER_TRANSFER,
    Method.PEER_FAILPOINTS,
    ControllerMethod.CANCEL,
    ControllerMethod.STANDING,
)
"""Earlier releases have taken some missing, extra or wrongly typed arguments of these."""


class OddArguments(NamedTuple):
    """Arguments. If they are `wrong`, they must be refused; others may be."""

    args: list[Any]
    wrong: bool


def replaced(value: Any) -> Iterator[tuple[Any, bool]]:
    """The value with itself or one part replaced, and whether the new part has a wrong type. Null may be right."""
    for odd in ODD:
        yield odd, odd is not None and type(odd) is not type(value)
    if type(value) is list:
        yield from ((value[:-1], False), ([*value, 0], False), *inside(value))
    elif type(value) is dict:
        yield from (({**value, key: odd}, wrong) for key in value for odd, wrong in replaced(value[key]))


def inside(items: list[Any]) -> Iterator[OddArguments]:
    for at, item in enumerate(items):
        yield from (OddArguments([*items[:at], odd, *items[at + 1 :]], wrong) for odd, wrong in replaced(item))


def miscounted(args: list[Any]) -> list[OddArguments]:
    """With missing and with extra arguments."""
    return [
        *(OddArguments(args[:count], True) for count in range(len(args))),
        OddArguments([*args, 0], True),
        OddArguments([*args, None], True),
    ]


def twice_changed(args: list[Any], rng: Random) -> list[OddArguments]:
    """Some with two changes."""
    once = list(inside(args))
    return [OddArguments(rng.choice(list(inside(one.args))).args, False) for one in rng.sample(once, min(len(once), 5))]


# --- peers -----------------------------------------------------------------------------------------------------------

TOKENS = {role: Token(bytes([role]) * 32) for role in Role if role is not Role.NOBODY}


class Echo(SimpleMachine):
    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        return b"done"


@dataclass
class Peer:
    """A peer that leads its group of one."""

    settings: PeerSettings
    callers: dict[Role, TcpRpcClient]
    events: list[dict[str, Any]]

    @property
    def address(self) -> str:
        return self.settings.address_of(0) or ""

    async def call(self, method: int, args: list[Any], role: Role = Role.PEER, *, named: bool = True) -> Any:
        gid = self.settings.gid if named else None
        return await self.callers[role].call(self.address, int(method), args, gid=gid, timeout_s=LIMIT_S)


async def run_machine(settings: PeerSettings, *, on_event: Any, stop: trio.Event) -> None:
    await host_replica(RaftReplica(settings, UserMachineAdapter(Echo()), on_event), stop)


KINDS: dict[str, tuple[dict[str, Any], Callable[[PeerSettings], None], Callable[..., Awaitable[None]]]] = {
    "group": ({}, create_peer_directory, run_peer),
    "controller": ({"gid": 0}, create_controller_directory, run_controller),
    "kvsrv": ({"gid": 0, "store": "kvsrv"}, create_controller_directory, run_controller),
    "machine": ({}, partial(create_peer_directory, machine=UserMachineAdapter(Echo())), run_machine),
}


@asynccontextmanager
async def running(kind: str, folder: Path, **changes: Any) -> AsyncIterator[Peer]:
    """A peer behind its port, which knows a token for each role. If it ends by an error, the block raises that."""
    at, (differences, create, run) = ("127.0.0.1", free_ports(1)[0]), KINDS[kind]
    settings = PeerSettings(b"c" * 16, 1, 0, folder / kind, at, {0: at}, {0: 1}, shards=1, secret=TOKENS[Role.PEER])
    settings = replace(
        settings, controllers=(address_text(at),), failpoints=True, view_command=("true",), **differences, **changes
    )
    create(settings)
    access, stop = AcceptedTokens({token.verifier: role for role, token in TOKENS.items()}), trio.Event()
    async with trio.open_nursery() as nursery, TcpRpcClient(settings.cluster, token=settings.secret) as rpc:
        peer = Peer(settings, {role: rpc.with_secret(token.secret) for role, token in TOKENS.items()}, [])
        with patch("shardkv.peer.host.builtin_token_roles", lambda _: access), trio.fail_after(LIMIT_S):
            nursery.start_soon(partial(run, settings, on_event=peer.events.append, stop=stop))
            while not any(event["event"] == "leader" for event in peer.events):
                await trio.sleep(0.01)
        if kind == "group":
            install = dumps([int(Tag.INSTALL), *COMMANDS[Tag.INSTALL]])
            assert await peer.call(Method.MOVE, [0, 0, 0, 0, install]) == dumps([int(Code.OK)])
        yield peer
        stop.set()
