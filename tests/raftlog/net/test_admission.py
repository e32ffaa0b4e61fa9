"""Idle spare connections do not lock other clients out, and a port that refuses clients says so."""

from functools import partial

import pytest
import trio

from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.frames import ConnectionKind, Hello, encode_batch, encode_request
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.raftlog.net.tcp_link import HandshakeRefused, dial
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.tools.testkit.sim_cluster.tcp import SIM_ACCESS_RULES, TOKENS_BY_ROLE
from tests.raftlog.net.worlds import CLUSTER, GID, Requests

REQUEST = encode_batch([encode_request(1, 1, [])])[0]


@pytest.fixture(params=["clients_max", "clients_of_token_max"])
def server(world, request):
    """It has three places, and answers no request."""
    made = TcpServer(
        CLUSTER, GID, 1, Requests(None), access=SIM_ACCESS_RULES, limits=ServerLimits(**{request.param: 3})
    )
    world.host("server", partial(made.serve, ("0.0.0.0", 7000)))
    return made


async def connect(client):
    await trio.sleep(0.1)
    stream, _ = await dial(
        ("server", 7000), Hello(ConnectionKind.CLIENT, CLUSTER, GID, client=client), TOKENS_BY_ROLE[Role.WRITE]
    )
    return stream


async def refused(client):
    with pytest.raises(HandshakeRefused, match="at most 3"):
        await connect(client)


async def test_a_newcomer_takes_a_spare_connection_but_never_the_last_one(world, server):
    streams = [await connect(b"a") for _ in range(3)]
    await refused(b"a")
    assert not server.status()["refusing"]
    streams += [await connect(b"b"), await connect(b"")]
    assert [await stream.receive_some() for stream in streams[:2]] == [b"", b""]
    await refused(b"c")
    assert "at most 3" in server.status()["refusing"] and server.counts.cut == {"spare": 2}
    await streams[2].aclose()
    await trio.sleep(1)
    assert not server.status()["refusing"]


async def test_a_connection_with_an_open_request_stays(world, server):
    streams = [await connect(b"a") for _ in range(3)]
    for stream, data in zip(streams, (REQUEST, REQUEST, REQUEST[:-1]), strict=True):
        await stream.send_all(data)
    await trio.sleep(1)
    server._requests.taken[0].rest(resting=True)  # as a watch does
    await refused(b"b")
    server._requests.taken[1].reply(None)
    streams.append(await connect(b"b"))
    assert server.counts.cut == {"spare": 1}


async def test_connections_that_name_no_client_are_not_spare(world, server):
    streams = [await connect(b"") for _ in range(3)]
    await refused(b"a")
    assert server.clients == len(streams)
