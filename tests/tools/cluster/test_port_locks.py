"""No other cluster is given the port of a test's peer, even while that peer is down."""

import errno
import socket
import subprocess
import sys

import pytest

from shardkv.raftlog.net.address import parse_address
from shardkv.tools.cluster import processes
from shardkv.tools.cluster.port_locks import PortLocks, is_port_locked
from shardkv.tools.cluster.processes import PORT_SLICE_ENV_VAR, ProcessError, free_ports, port_is_free
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster

HOLDER = """
import sys
from shardkv.tools.cluster.port_locks import PortLocks
locks = PortLocks()
print(locks.take(int(sys.argv[1])), flush=True)
sys.stdin.read()
"""


def is_offered(port):
    """Whether a new cluster would get this port, if there were no other."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(PORT_SLICE_ENV_VAR, raising=False)
        patch.setattr(processes, "PEER_PORT_RANGE", range(port, port + 1))
        try:
            return free_ports(1) == [port]
        except ProcessError:
            return False


def ports_of(cluster):
    return [parse_address(address)[1] for address in cluster.addresses().values()]


def test_a_port_is_locked_as_it_is_chosen_and_a_peer_can_still_listen():
    locks = PortLocks()
    (port,) = free_ports(1, locks=locks)
    assert port_is_free("127.0.0.1", port) and not is_offered(port) and not PortLocks().take(port)
    del locks
    assert is_offered(port)


def test_a_lock_of_another_process_counts_until_that_is_killed():
    (port,) = free_ports(1)
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(port)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline() == b"True\n"
        assert not is_offered(port)
        holder.kill()
    assert is_offered(port)


def test_ports_are_found_where_udp_is_forbidden(monkeypatch):
    class OnlyTcp(socket.socket):
        def bind(self, address):
            if self.type == socket.SOCK_DGRAM:
                raise PermissionError(errno.EACCES, "Permission denied")
            super().bind(address)

    monkeypatch.setattr(socket, "socket", OnlyTcp)
    assert len(free_ports(2) + free_ports(1, locks=PortLocks())) == 3


@pytest.mark.slow
@pytest.mark.process
def test_a_cluster_keeps_the_ports_of_dead_peers_until_it_ends(tmp_path):
    with ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        cluster.run(cluster.add_peer, 1)
        assert all(map(is_port_locked, ports_of(cluster)))
        add = [sys.executable, "-P", "-m", "shardkv", "peer", "add", "server-1-2", "--dir", tmp_path]
        subprocess.run(add, check=True, capture_output=True)
        for name in cluster.addresses():
            cluster.run(cluster.kill, name)
        ports = ports_of(cluster)
        assert len(ports) == 4 and not any(map(is_offered, ports))
    assert not any(map(is_port_locked, ports))
    with ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1, shards=1):
        assert all(map(is_port_locked, ports))
