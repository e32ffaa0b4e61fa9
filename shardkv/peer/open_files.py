"""How a peer lives within its limit of open files (`ulimit -n`).

Each connection is an open file. If clients took them all, the peer could reach neither its disk nor its group, and the
operator could not reach the peer. So it raises its limit as far as it may, and lowers its limits of connections to fit.
"""

from __future__ import annotations

import resource
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from shardkv.raftlog.net.server_limits import ServerLimits

RESERVED_DESCRIPTORS = 64
"""The file descriptors that a peer needs besides the connections at its ports: databases, pipes, monitors, and outgoing
connections."""
EXTRA_DESCRIPTORS_REQUESTED = 4096
"""The extra descriptors that a peer asks for when it raises its limit. A controller connects to every group."""
MAX_REDIS_CONNECTIONS = 10_000
"""The most connections at the Redis port."""


class PortFileLimits(NamedTuple):
    """The connection limits of a peer's ports, fitted to its limit of open files."""

    limits: ServerLimits
    redis: int
    """The most connections at the Redis port."""
    warning: str
    """A warning for the operator if the limit of clients was lowered, whatever happened to `redis`; otherwise ""."""


def raise_open_file_limit(limits: ServerLimits, redis: int) -> PortFileLimits:
    """Raise the process's limit of open files to fit `limits` and `redis` Redis connections, as far as the system
    allows. Return the connection limits that fit into the result."""
    wanted = limits.connections_max + redis + RESERVED_DESCRIPTORS + EXTRA_DESCRIPTORS_REQUESTED
    files, hard = (
        wanted if one == resource.RLIM_INFINITY else one for one in resource.getrlimit(resource.RLIMIT_NOFILE)
    )
    if files < min(wanted, hard):
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            resource.setrlimit(
                resource.RLIMIT_NOFILE, (min(wanted, hard), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
            )
            files = min(wanted, hard)
    return divide_file_limit(files, limits, redis)


def divide_file_limit(files: int, limits: ServerLimits, redis: int) -> PortFileLimits:
    """Divide `files` among the ports. The Redis port, which wants `redis` connections, gets what the peer's own port
    leaves, but at least a quarter."""
    room = max(files - RESERVED_DESCRIPTORS, files // 2)
    for_redis = min(redis, max(room - limits.connections_max, room // 4))
    connections = room - for_redis
    if connections >= limits.connections_max:
        return PortFileLimits(limits, for_redis, "")
    for_peers = min(limits.connections_max - limits.clients_max, max(connections // 4, 16), connections // 2)
    clients = connections - for_peers
    if clients >= limits.clients_max:  # only spare room is lost, and a low limit of files must not let more clients in
        return PortFileLimits(replace(limits, connections_max=connections), for_redis, "")
    of_token = min(limits.clients_of_token_max, clients - clients // 7)
    needed = limits.connections_max + min(redis, limits.connections_max // 3) + RESERVED_DESCRIPTORS
    return PortFileLimits(
        replace(limits, connections_max=connections, clients_max=clients, clients_of_token_max=of_token),
        for_redis,
        f"it may open only {files} files, so it takes {clients} clients instead of {limits.clients_max}: "
        f"raise `ulimit -n` to {needed}",
    )
