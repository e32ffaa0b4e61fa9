"""The one client of somebody's own state machine, with simulated peers and with real ones."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest
import trio

from shardkv import Maybe, Refused, Unavailable
from shardkv.client.api import find_token
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.net.base import CallFailed, Denied, TurnedAway, Untrusted
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.testing import ProcessGroup, Simulation, start_group
from shardkv.tools.chaos.load import LoadClient, MachineClient, Meter
from shardkv.tools.testkit.state_machines.client import CommandClient
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_ENCODED_COMMAND_BYTES
from tests.support.machines import Bank


async def use(client: CommandClient, pause_all) -> None:
    assert await client.call(b"ann") == b"1"
    assert await client.once(b"ann") == b"2"
    client._next_peer += 1
    with pytest.raises(Unavailable, match="does not lead"):
        await client.once(b"ann")
    assert await client.call(b"ann") == b"3"
    pause_all()
    with pytest.raises(Maybe):
        await client.once(b"ann")


def test_with_simulated_peers() -> None:
    async def body(world) -> None:
        group = start_group(world, Bank)
        await use(group.client(), group.pause)

    Simulation(1, 60)(body)


@pytest.mark.parametrize("reply", [None, "done", [int(Code.LATER)], [int(Code.OK), b"done"]])
def test_a_simulated_command_is_not_sent_again_because_its_reply_is_no_bytes(reply) -> None:
    positions = set()

    class Careless(StateMachine):
        tables = ("rows",)

        def apply(self, txn, command, at, tick):
            positions.add(at.position)
            return reply

        def state_hash(self, txn):
            return bytes(16)

    async def body(world) -> None:
        group = start_group(world, Careless)
        await group.wait_leader()
        with trio.fail_after(2):
            assert await group.client().call(b"") == reply
        assert len(positions) == 1

    Simulation(1, 60)(body)


@pytest.mark.process
@pytest.mark.system
async def test_with_real_peers(tmp_path: Path) -> None:
    async with ProcessGroup(tmp_path, Bank) as group, TcpRpcClient(token=find_token()) as rpc:
        client = CommandClient(rpc, group.controllers, Random(1))
        with pytest.raises(Unavailable, match="at most"):
            await client.once(bytes(MAX_ENCODED_COMMAND_BYTES + 1))
        with trio.fail_after(60):
            await use(client, lambda: [group.pause(name) for name in group.addresses()])


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        ([Code.NO_SPACE], Unavailable),
        ([Code.LATER], Unavailable),
        ([Code.DENIED, "no"], Unavailable),
        ([Code.NOT_LEADER, None, None], Unavailable),
        ([Code.MAYBE, "the peer stops"], Maybe),
        ([99], Maybe),
        (None, Maybe),
    ],
)
async def test_only_a_reply_that_says_so_means_no_effect(reply, error) -> None:
    class Answers:
        async def call(self, *args, **options):
            return reply

    with pytest.raises(error):
        await CommandClient(Answers(), ["a"], Random(1)).once(b"")


@pytest.mark.parametrize(
    ("replies", "error"),
    [
        ([Denied("no"), Denied("no")], Refused),
        ([TurnedAway("no"), TurnedAway("no")], Refused),
        ([Untrusted("no"), Untrusted("no"), b"done"], None),
        ([[Code.NOT_LEADER, 1, None], [Code.TOO_LARGE, "no"]], Refused),
        ([CallFailed("lost", sent=True), Denied("no"), Denied("no")], Maybe),
        ([Denied("no"), CallFailed("down", sent=False), Denied("no"), b"done"], None),
    ],
)
async def test_a_call_ends_if_no_peer_will_take_it(replies, error, autojump_clock) -> None:
    left = list(replies)

    class Answers:
        async def call(self, *args, **options):
            if isinstance(reply := left.pop(0), Exception):
                raise reply
            return reply

    with pytest.raises(error, match=r"no$") if error else nullcontext():
        await CommandClient(Answers(), ["a", "b"], Random(1)).call(b"")
    assert not left


async def test_the_client_of_a_chaos_run_counts_what_once_returns_or_raises() -> None:
    replies = [b"done", [Code.MAYBE, "the peer stops"]]

    class Answers:
        async def call(self, *args, **options):
            return replies.pop(0)

    meter = Meter()
    client = MachineClient(Answers(), LoadClient("client-1", ["a"], {}, Random(1), meter))
    assert await client.once(b"") == b"done"
    with pytest.raises(Maybe):
        await client.once(b"")
    assert (meter.acknowledged, meter.failed) == (1, 1)
