"""A slow or failing name server does not make a peer unreachable."""

import socket
from functools import partial
from random import Random

import pytest
import trio

from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import CallFailed, Unresolved
from shardkv.raftlog.net.resolver import DNS_LOOKUP_TIMEOUT_S, USE_CACHED_ADDRESS_AFTER_S, Resolver, connect_to_any
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.net.tcp_transport import TcpTransport
from shardkv.tools.testkit.sim_cluster.tcp import SIM_ACCESS_RULES, TOKENS_BY_ROLE
from shardkv.tools.testkit.world.net.dns import SimResolver
from tests.raftlog.net.worlds import CLUSTER, GID, Inbox


class NameServer:
    delay_s, error, lookups, alias = 0, None, 0, None


@pytest.fixture
def dns(monkeypatch):
    server = NameServer()

    async def getaddrinfo(names, host, *args):
        server.lookups += 1
        await trio.sleep(server.delay_s)
        if server.error:
            raise socket.gaierror(server.error, "no luck")
        return names.resolve(server.alias or host, *args)

    monkeypatch.setattr(SimResolver, "getaddrinfo", getaddrinfo)
    return server


async def serve():
    def answer(requests):
        for request in requests:
            request.reply("here")

    await TcpServer(CLUSTER, GID, 1, answer, Inbox(), lambda *_: "", about_peer=answer, access=SIM_ACCESS_RULES).serve(
        ("0.0.0.0", 7000)
    )


async def test_calls_share_a_slow_lookup_and_say_that_they_wait_for_it(world, dns):
    world.host("server", serve)
    dns.delay_s = 5
    async with TcpRpcClient(token=TOKENS_BY_ROLE[Role.ADMIN]) as rpc:
        call = partial(rpc.call, "server:7000", 1, [])
        with pytest.raises(CallFailed, match="DNS lookup"):
            await call(gid=GID, timeout_s=1)
        assert await call(timeout_s=1) == "here"  # `status` asks like this, and waits for the lookup
        assert await call(gid=GID) == "here"
    assert dns.lookups == 1


async def test_a_name_whose_lookup_has_failed_delays_no_further_question(world, dns):
    dns.delay_s, dns.error = 8, socket.EAI_AGAIN
    async with TcpRpcClient() as rpc:
        for limit_s in (9, 2):
            with trio.fail_after(limit_s), pytest.raises(Unresolved, match="DNS"):
                await rpc.call("server:7000", 1, [], timeout_s=1)


async def test_an_error_says_that_the_address_may_be_outdated(world, dns):
    world.host("server")
    async with TcpRpcClient() as rpc:
        for error in (None, socket.EAI_AGAIN, None):
            dns.error = error
            with pytest.raises(CallFailed) as failed:
                await rpc.call("server:7000", 1, [])
            assert ("DNS" in str(failed.value)) == bool(dns.error)


ERRORS = (socket.EAI_AGAIN, socket.EAI_NONAME, socket.EAI_NODATA, socket.EAI_FAIL, socket.EAI_SYSTEM)


@pytest.mark.medium
@pytest.mark.parametrize(("delay_s", "error"), [(5, None), (1000, None), *((0, error) for error in ERRORS)])
async def test_a_restarted_peer_is_reached_at_its_last_address(world, dns, delay_s, error):
    host = world.host("server", serve)
    transport = TcpTransport(CLUSTER, GID, 0, 1, {1: ("server", 7000)}, Random(0), TOKENS_BY_ROLE[Role.PEER])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(transport.run)
        await trio.sleep(1)
        dns.delay_s, dns.error = delay_s, error
        host.kill()
        await trio.sleep(2 * DNS_LOOKUP_TIMEOUT_S)
        assert not transport.reaches(1)
        host.restart()
        await trio.sleep(1)
        assert transport.reaches(1)
        nursery.cancel_scope.cancel()


async def test_a_late_answer_replaces_the_last_one_and_a_failure_does_not(world, dns):
    old, new = (list(world.host(name).addresses) for name in ("server", "other"))
    async with trio.open_nursery() as nursery:
        resolve = partial(Resolver(nursery.start_soon).resolve, "server")
        assert await resolve() == old
        dns.delay_s, dns.alias = 5, "other"
        with trio.fail_after(2 * USE_CACHED_ADDRESS_AFTER_S):
            assert await resolve() == old
        await trio.sleep(6)
        assert await resolve() == new
        await trio.sleep(6)
        dns.delay_s, dns.error = 0, socket.EAI_NONAME
        assert await resolve() == new
        resolve = partial(Resolver(nursery.start_soon).resolve, "server")
        with pytest.raises(ConnectionError, match="DNS lookup of 'server'"):
            await resolve()
        dns.delay_s = 1000
        with pytest.raises(TimeoutError, match=r"DNS lookup .* no answer"):
            await resolve()


async def test_an_address_that_refuses_or_is_unreachable_does_not_hide_the_next(world):
    hosts = [world.host("refuses"), world.host("down"), world.host("server", serve)]
    ips = [host.addresses[0] for host in hosts]
    hosts[1].crash()
    await trio.sleep(1)
    with trio.fail_after(1):
        async with await connect_to_any(ips, 7000) as stream:
            assert stream.socket.getpeername()[0] == ips[2]
        with pytest.raises(OSError, match="all attempts"):
            await connect_to_any(ips[::2], 7001)
