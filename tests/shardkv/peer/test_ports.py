"""What a peer's own name means: where clients may dial it, and whether other machines can reach it."""

import socket
from dataclasses import replace

import pytest
import trio

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.host import host_replica
from shardkv.peer.ports import open_own_port
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.waiting import NotServingStandIn
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.frames import ConnectionKind, Hello
from shardkv.raftlog.net.tcp_link import HandshakeRefused, dial
from shardkv.raftlog.net.tcp_server import TcpServer
from tests.support.peers import single_peer_settings
from tests.support.waiting import eventually

WARNING = "no other machine can reach it: here alpha means 127.0.0.1, which is loopback"


@pytest.fixture(autouse=True)
def _hosts_file(monkeypatch):
    ips, real = {b"alpha": "127.0.0.1", b"db.localhost": "127.0.0.1"}, socket.getaddrinfo

    def look_up(host, *args):
        return real(ips.get(host.encode() if isinstance(host, str) else host, host), *args)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def is_warned(events):
    return any(event.get("text", "").startswith(WARNING) for event in events)


@pytest.mark.parametrize("host", ["localhost", "db.localhost", "127.0.0.1"])
async def test_a_host_that_means_what_it_says_gets_no_warning(tmp_path, nursery, host):
    settings, said = replace(single_peer_settings(tmp_path), listen=(host, 0)), []
    await open_own_port(nursery, TcpServer(b"", 1, 0, print), settings, said.append)
    assert not said


async def test_a_peer_that_waits_for_its_group_says_that_its_name_means_loopback(tmp_path, nursery):
    events = []
    await NotServingStandIn(replace(single_peer_settings(tmp_path), listen=("alpha", 0)), events.append).open(nursery)
    assert is_warned(events)


async def test_a_peer_that_serves_says_that_its_name_means_loopback(tmp_path):
    settings, events, stop = replace(single_peer_settings(tmp_path), listen=("alpha", 0)), [], trio.Event()
    create_peer_directory(settings)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(host_replica, RaftReplica(settings, GroupMachine(settings.shards), events.append), stop)
        await eventually(lambda: any(event["event"] == "listening" for event in events))
        stop.set()
    assert is_warned(events)


async def test_a_client_may_have_dialled_the_address_in_the_settings_and_no_other(tmp_path, nursery):
    admin = Token(b"a" * 32)
    settings = replace(
        single_peer_settings(tmp_path), peers={0: ("alpha", 7100)}, secret=Token(b"s" * 32), admin=admin.verifier
    )
    await NotServingStandIn(settings, print).open(nursery)

    async def arrive_from(dialled):
        stream, _ = await dial(settings.listen, Hello(ConnectionKind.CLIENT, dialled=dialled), admin, is_routed=True)
        await stream.aclose()

    await arrive_from("127.0.0.1:7100")
    with pytest.raises(HandshakeRefused, match="another program listens"):
        await arrive_from("127.0.0.1:7101")
