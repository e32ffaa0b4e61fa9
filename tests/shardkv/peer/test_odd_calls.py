"""No request ends a peer, or meets a bug: each method and command, with missing, extra and wrongly typed arguments, in
each role, at each kind of real server."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from shardkv.ctrler.methods import METHODS as CONTROLLER_METHODS
from shardkv.ctrler.methods import ControllerMethod
from shardkv.embedded.connection import Connection
from shardkv.failures import REQUEST_BUG_LOG_PREFIX
from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import Role
from shardkv.wire.codes import Code
from shardkv.wire.methods import METHODS, Dispatch
from shardkv.wire.protocol import STEP_SPECS, Method, Tag
from tests.failed_requests import failed_requests
from tests.shardkv.peer.odd_calls import (
    COMMANDS,
    LENIENT,
    TOKENS,
    OddArguments,
    Peer,
    examples,
    inside,
    miscounted,
    running,
    twice_changed,
)
from tests.support.peers import reply_code

REFUSALS = (Code.BAD_REQUEST, Code.TOO_LARGE)
WAIT_S = 0.2
"""How long a call that may wait for others is left to work. Nothing depends on whether it ends."""


def odd_arguments(args: list[Any], rng: Random) -> list[OddArguments]:
    found = [OddArguments(args, False), *miscounted(args), *inside(args), *twice_changed(args, rng)]
    return rng.sample(found, len(found))


def odd_commands(rng: Random) -> Iterator[OddArguments]:
    """Each has the bytes of a command as its only argument."""
    for tag, fields in COMMANDS.items():
        yield from (OddArguments([dumps([int(tag), *odd.args])], odd.wrong) for odd in odd_arguments(fields, rng))
    yield from (OddArguments([dumps(odd.args)], odd.wrong) for odd in inside([int(Tag.EXPIRE)]))


async def send(peer: Peer, method: int, odd: OddArguments, role: Role, *, named: bool = True) -> None:
    """Make one call, and check its reply."""
    methods = CONTROLLER_METHODS if named and not peer.settings.gid else METHODS
    row, what = methods.get(method), f"method {method} with {odd.args!r:.300} as {role.name}"
    denied = role < (Role.ADMIN if row is None else row.role)
    if method == Method.PEER_SHUTDOWN and not denied:
        return
    waits = row is not None and (
        row.way in (Dispatch.WATCH, Dispatch.CHANGE, Dispatch.MEMBERS) or method == ControllerMethod.PASS_ON
    )
    with trio.move_on_after(WAIT_S if waits and not (odd.wrong or denied) else float("inf")):
        code = reply_code(await peer.call(method, odd.args, role, named=named))
        assert (code == Code.DENIED) == denied, what
        if odd.wrong and not denied and method not in LENIENT:
            assert code in REFUSALS or (method, code) == (ControllerMethod.WITHDRAW, Code.REFUSED), what
        return
    if row is not None and row.way is Dispatch.CHANGE:  # or the next changes would only wait behind it
        await peer.call(ControllerMethod.CANCEL, [(await peer.call(ControllerMethod.STATUS, []))[1]["next"], True])


async def send_methods(peer: Peer, group: Peer, methods: list[int], rng: Random) -> None:
    """Each role makes some calls of each kind. Those that may make them share the rest."""
    rows, right = METHODS if peer.settings.gid else CONTROLLER_METHODS, examples(group.address)
    with failed_requests() as failed:
        for method in methods:
            allowed = [role for role in TOKENS if method not in rows or role >= rows[method].role]
            for args in right[method]:
                odd = odd_arguments(args, rng) if method in rows else [OddArguments(args, True)]
                for role in TOKENS:
                    for one in (*miscounted(args), *odd[:3]):
                        await send(peer, method, one, role, named=rng.random() < 0.8)
                for one in odd:
                    await send(peer, method, one, rng.choice(allowed))
            assert not failed


def test_each_method_has_a_row_and_each_of_them_and_each_command_an_example() -> None:
    assert set(METHODS) == set(Method)
    assert set(CONTROLLER_METHODS) == {*Method, *ControllerMethod} == set(examples(""))
    assert set(COMMANDS) == set(Tag)
    _, steps, otherwise = COMMANDS[Tag.TRANSACT]
    assert {step[0] for step in (*steps, *otherwise)} == {kind.code for kind in STEP_SPECS.values()}
    for method, right in examples("").items():
        for args in right:
            CONTROLLER_METHODS[method].arguments(args)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [("group", 1), ("controller", 2), ("kvsrv", 3)])
async def test_a_peer_outlives_odd_arguments(kind: str, seed: int, tmp_path: Path) -> None:
    rng, methods = Random(seed), sorted(CONTROLLER_METHODS)
    rng.shuffle(methods)
    async with running("group", tmp_path) as group:
        if kind == "group":
            await send_methods(group, group, methods, rng)
        else:
            async with running(kind, tmp_path) as peer:
                await peer.call(ControllerMethod.INIT, examples(group.address)[ControllerMethod.INIT][0])
                await send_methods(peer, group, methods, rng)
                assert reply_code(await peer.call(ControllerMethod.QUERY, [None])) == Code.OK
        assert reply_code(await group.call(Method.TICK, [0])) in (Code.OK, Code.WRONG_GROUP)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [("group", 1), ("kvsrv", 2)])
async def test_a_peer_outlives_odd_commands(kind: str, seed: int, tmp_path: Path) -> None:
    rng = Random(seed)
    async with running(kind, tmp_path) as peer:
        for (command,), wrong in odd_commands(rng):
            in_session = OddArguments([rng.randrange(3), rng.randrange(100), 0, 0, command], False)
            await send(peer, Method.WRITE, in_session, rng.choice(list(TOKENS)))
            await send(peer, Method.MOVE, OddArguments([0, 0, 0, 0, command], wrong), Role.PEER)


@pytest.mark.medium
def test_raft_can_ask_about_odd_commands_before_they_are_applied() -> None:
    """It asks only on a full disk, and for a batch. An error would be Raft's, and end the peer."""
    machine = GroupMachine(1)
    for (command,), _ in odd_commands(Random(1)):
        for data in (command, command[:-1]):
            assert machine.grows(data) in (False, True) and machine.weight(data) >= 1


@pytest.mark.slow
async def test_a_peer_with_a_machine_of_ones_own_outlives_odd_arguments(tmp_path: Path) -> None:
    async with running("machine", tmp_path) as peer:
        await send_methods(
            peer, peer, [method for method in Method if METHODS[method].way is not Dispatch.WRITE], Random(1)
        )
        for odd in odd_arguments([9, 1, 0, 0, b"command"], Random(1)):
            reply = await peer.call(Method.WRITE, odd.args, Role.WRITE)
            assert reply_code(reply) in REFUSALS if odd.wrong else reply


@pytest.mark.slow
async def test_a_folder_outlives_odd_arguments_and_commands(tmp_path: Path) -> None:
    rng = Random(1)
    calls = [(m, odd) for m in Method for args in examples("")[m] for odd in odd_arguments(args, rng)]
    calls += [(Method.WRITE, OddArguments([0, 0, 0, 0, *odd.args], odd.wrong)) for odd in odd_commands(rng)]
    async with Connection(tmp_path / "folder") as server:
        for method, odd in calls:
            with trio.move_on_after(WAIT_S if method == Method.WATCH and not odd.wrong else float("inf")):
                code = reply_code(await server.call("", method, odd.args))
                assert code in REFUSALS or not odd.wrong, (method, odd)


async def test_a_watch_whose_last_argument_is_used_unchecked_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Version 0.5.0 took three arguments, and ended when it looked at the fourth."""
    row = METHODS[Method.WATCH]
    lax = row._replace(arguments=lambda args: args if len(args) == 3 else row.arguments(args))
    monkeypatch.setitem(METHODS, Method.WATCH, lax)  # type: ignore[arg-type]
    async with running("group", tmp_path) as peer:
        with pytest.raises(AssertionError, match=r"method 9 with \[0, b'', False\] as READ"):
            await send_methods(peer, peer, [Method.WATCH], Random(1))
        assert REQUEST_BUG_LOG_PREFIX in repr(peer.events)
        assert reply_code(await peer.call(Method.GET, [b"k"])) == Code.NO_KEY
