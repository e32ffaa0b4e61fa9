"""The bytes of each request to the controllers, of each reply and of each stored record are those in `wire.txt`.

Released clients and controllers exchange these bytes, so no line of that file may change. A new method adds lines.
"""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trio

from shardkv.ctrler import api, directory
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.config_store import LocalStore
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.request_types import RecoveryOrder, RecoveryRequest
from shardkv.errors import NoKey, Refused
from shardkv.raftlog.codec import dumps, loads
from shardkv.raftlog.net.access import Role, Token
from shardkv.wire.protocol import Install, encode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.ctrler.fakes import at, on_fakes, peers
from tests.ctrler.served import started

pytestmark = pytest.mark.virtual

PINNED = Path(__file__).with_name("wire.txt")
PINNED_LEVEL = 8
"""The feature level at which the file was written. The groups would never accept an `Install` of a later level."""


@pytest.fixture(autouse=True)
def identities_as_pinned(monkeypatch):
    """The random identities in the file have the 63 bits that releases up to 0.10.0 drew."""
    monkeypatch.setattr(directory, "IDENTITY_BITS", 63)


class Wire:
    """Connects a real client to a real service, and notes one line for each call: method, arguments and reply."""

    def __init__(self, peer, lines):
        self.peer, self.lines = peer, lines
        self.client = ControllerClient(None, ["a"], Random(1))
        self.client._group = self

    async def choose(self, deadline_s):
        """There is only one controller."""

    async def call(self, method, args, **options):
        request = self.peer.send(method, *loads(dumps(args)))
        while request.body is None:
            await trio.sleep(0.1)
        self.lines.append(
            f"{ControllerMethod(method).name} {int(method)} {dumps(args).hex()} {dumps(request.body).hex()}"
        )
        return loads(dumps(request.body))


async def usual_calls(wire):
    client = wire.client
    await client.init(at(1))
    await client.join(at(2, 3))
    await client.move(0, 2, request=b"move")
    await client.leave([3])
    await api.upgrade_cluster_level(client, 8)
    await client.routing()
    await client.routing(1)
    await client.history(2, 3)
    await client.request_state(b"move")
    await client.forget(3)
    await client.grant("web", Token(bytes(32)), Role.WRITE)
    await client.tokens()
    await wire.call(ControllerMethod.STANDING, [1, peers(1)[1]])
    await client.withdraw("web")
    await client.report(1, peers(1)[1])
    await wire.call(ControllerMethod.MEMBERS, [1, peers(1)[1], [0], 1])
    await api.fetch_overview(client)


async def refused_calls(wire):
    for call in (wire.client.routing(99), wire.client.leave([9]), wire.client.withdraw("x"), wire.client.cancel(b"x")):
        with suppress(NoKey, Refused):
            await call
    for method in ControllerMethod:
        for args in ([], ["x"], [b"", "x"], [None] * 3, [None] * 7):
            await wire.call(method, args)


async def cancelled_changes(rig, wire):
    rig[4].down = True
    running = await rig.begin(lambda: wire.client.join(at(4), request=b"runs"), wait_s=2)
    waiting = await rig.begin(lambda: wire.client.move(1, 2, request=b"waits"))
    await wire.client.status()
    for request in (b"runs", b"waits", b"unknown"):
        await wire.client.request_state(request)
    await wire.client.cancel(b"waits")
    await waiting.end()
    await wire.client.cancel(accept_loss=True)
    await running.end()
    await wire.client.request_state(b"runs")


async def repairs(rig, wire):
    client, rig[1].down = wire.client, True
    await api.rebuild(client, peers(2), [1])
    lost_shards = (await client.query()).shards_of(1)
    await api.retire_groups(client, [1], [(0, 3)])
    await api.retire_groups(client, [1], [], RecoveryRequest(b"recover", (1,), (5,), ((b"digest", "a backup"),), True))
    recovery = await rig.begin(api.recover_groups, client, RecoveryOrder([1], peers(5), 4, {}, "text"), b"recover")
    num = (await client.status())["next"]
    for shard in lost_shards:
        await api.forward_command_to_group(
            client, 5, encode_command(Install(shard, num, EMPTY_SUMMARY, PINNED_LEVEL)), None, 1.0
        )
    assert await recovery.end() == num
    await api.fetch_repairs(client)


@on_fakes
async def test_requests_replies_and_records_keep_their_bytes(rig, monkeypatch):
    lines, put = [], LocalStore.put

    async def noted_put(store, key, value, version):
        lines.append(f"record {key} {value.hex()}")
        return await put(store, key, value, version)

    monkeypatch.setattr(LocalStore, "put", noted_put)
    rig.solo.level = PINNED_LEVEL
    wire = Wire(await started(rig), lines)
    await usual_calls(wire)
    await refused_calls(wire)
    await cancelled_changes(rig, wire)
    rig.lose_controllers()
    await repairs(rig, Wire(await started(rig), lines))
    assert lines == PINNED.read_text(encoding="ascii").splitlines()


def test_each_method_has_a_pinned_call_that_succeeds():
    calls = [line.split() for line in PINNED.read_text(encoding="ascii").splitlines() if not line.startswith("record")]
    assert {name for name, _, _, reply in calls if loads(bytes.fromhex(reply))[0] == 0} == set(
        ControllerMethod.__members__
    )
