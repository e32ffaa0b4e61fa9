"""A wait without a deadline says why it takes long."""

from functools import partial
from random import Random

import pytest
import trio

import shardkv
from shardkv.client.api import make_client
from shardkv.client.router import QUERY_METHOD, Routing, encode_routing
from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.base import CallFailed
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method


class Network:
    """All peers are down, except for the controller if it has a `routing`."""

    def __init__(self, nursery, routing=None, *, drops=False):
        self.start_soon, self.routing, self.drops = nursery.start_soon, routing, drops

    async def call(self, address, method, args, *, timeout_s=1, **options):
        await trio.sleep(0.1)
        if method == QUERY_METHOD and self.routing:
            return [Code.OK, *encode_routing(self.routing)]
        await trio.sleep(timeout_s if self.drops and method != Method.PEER_INFO else 0)
        raise CallFailed(f"{address} is down", sent=False)


CONFIG = ShardConfig(1, (1,), {1: ("group:1",)})
OUTAGES = {
    "controller:1 is down": None,
    "group:1 is down": Routing(CONFIG, None, {1: ("group:1",)}),
    "no group serves": Routing(CONFIG, None, {}),
}
WAITS = {
    "get": lambda kv: kv.get("k", deadline_s=None),
    "put": lambda kv: kv.put("k", b"", deadline_s=None),
    "get_many": lambda kv: kv.get_many(["k"], deadline_s=None),
    "scan": lambda kv: anext(kv.scan(deadline_s=None)),
    "watch": lambda kv: anext(kv.watch("k")),
    "resumed watch": lambda kv: anext(kv.watch("k", after="0:1")),
    "lock": lambda kv: kv.lock("k", 5).acquire(),
}


@pytest.fixture(autouse=True)
def fewer_steps(monkeypatch):
    monkeypatch.setattr("shardkv.client.router.UNSERVED_RETRY_PAUSE_S", 1)


async def warns_soon_and_then_rarely(nursery, caplog, wait, cause):
    async def waiting():
        await wait()
        pytest.fail("the wait has ended")

    nursery.start_soon(waiting)
    await trio.sleep(10)
    assert len(caplog.messages) == 1 and cause in caplog.messages[0], caplog.messages
    await trio.sleep(75)
    assert len(caplog.messages) == 2


@pytest.mark.medium
@pytest.mark.parametrize("cause", OUTAGES)
@pytest.mark.parametrize("wait", WAITS)
async def test_each_wait_names_each_outage(wait, cause, nursery, autojump_clock, caplog):
    kv = make_client(Network(nursery, OUTAGES[cause], drops=True), ["controller:1"], rng=Random(0), deadline_s=100)
    await warns_soon_and_then_rarely(nursery, caplog, partial(WAITS[wait], kv), cause)


@pytest.mark.medium
async def test_a_lock_warns_although_each_of_its_calls_is_short(nursery, autojump_clock, caplog):
    kv = make_client(Network(nursery, drops=True), ["controller:1"], rng=Random(0), deadline_s=0.5)
    await warns_soon_and_then_rarely(nursery, caplog, kv.lock("k", 5).acquire, "the controllers are silent")


async def test_a_client_of_the_controllers_warns(nursery, autojump_clock, caplog):
    query = partial(ControllerClient(Network(nursery), ["controller:1"], Random(0)).query, deadline_s=None)
    await warns_soon_and_then_rarely(nursery, caplog, query, "controller:1 is down")


@pytest.mark.parametrize("cause", OUTAGES)
async def test_a_wait_with_a_deadline_only_raises(cause, nursery, autojump_clock, caplog):
    kv = make_client(Network(nursery, OUTAGES[cause], drops=True), ["controller:1"], rng=Random(0))
    for wait in (partial(kv.get, "k"), kv.lock("k", 5, deadline_s=15).acquire):
        with pytest.raises(shardkv.Unavailable):
            await wait()
    assert not caplog.messages


@pytest.mark.medium
async def test_a_watch_warns_if_a_full_disk_refuses_the_expiry_that_it_needs(nursery, autojump_clock, caplog):
    class Full(Network):
        async def call(self, address, method, args, **options):
            if method == QUERY_METHOD:
                return await super().call(address, method, args, **options)
            await trio.sleep(0.5)
            return [Code.NO_SPACE]

    kv = make_client(Full(nursery, OUTAGES["group:1 is down"]), ["controller:1"], rng=Random(0))
    await warns_soon_and_then_rarely(nursery, caplog, partial(WAITS["resumed watch"], kv), "short of disk space")
