"""Which refusals of a handshake a peer reports as its own problem."""

from random import Random

import pytest

from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.net.tcp_transport import TcpTransport
from tests.raftlog.net.worlds import CLUSTER, GID, Inbox, Requests
from tests.support.waiting import eventually


@pytest.mark.parametrize("has_disk", [True, False])
async def test_a_member_that_refuses_everybody_for_lack_of_a_disk_is_no_problem_of_the_caller(has_disk, nursery):
    server = TcpServer(CLUSTER, GID, 0, Requests(), Inbox() if has_disk else None, lambda *_: "not you", print)
    address = await nursery.start(server.serve, ("127.0.0.1", 0))
    transport = TcpTransport(CLUSTER, GID, 1, 1, {0: address}, Random(1), None)
    troubles = []
    transport.on_trouble = troubles.append
    nursery.start_soon(transport.run)
    await eventually(lambda: troubles)
    assert "refused this one" in troubles[0]
    assert transport.refusal() == (troubles[0] if has_disk else "")
