"""Talk to a peer's port for Redis clients."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from shardkv.client.api import find_token
from shardkv.tools.cluster.processes import free_ports, port_is_free
from tests.shardkv.served import LIMIT_S, Cluster

LEADER, OTHER = 0, 1


@contextmanager
def redis_client(cluster: Cluster, peer: int = LEADER, **options: Any) -> Iterator[redis.Redis]:
    token = find_token()
    assert token is not None
    options = {"password": token.text, "retry": Retry(NoBackoff(), 0), "socket_timeout": 10, **options}
    client = redis.Redis(port=cluster.redis[peer], single_connection_client=True, **options)
    yield client
    client.close()


def raw_reply(client: redis.Redis, *words: Any) -> Any:
    """The reply to a command, as it comes. An error becomes its text."""
    connection = client.connection
    assert connection is not None
    connection.send_command(*words)
    try:
        return connection.read_response()
    except redis.ResponseError as error:
        return str(error)


def authenticated_socket(cluster: Cluster, data: bytes, *, known: bool = True) -> socket.socket:
    """A connection on which this was sent."""
    token = find_token()
    assert token is not None
    connection = socket.create_connection(("127.0.0.1", cluster.redis[LEADER]), LIMIT_S)
    connection.sendall((f"AUTH {token.text}\r\n".encode() if known else b"") + data)
    return connection


def exchange_bytes(cluster: Cluster, data: bytes, *, known: bool = True) -> bytes:
    """All that comes back for some bytes, until the server closes the connection."""
    with authenticated_socket(cluster, data, known=known) as connection:
        found = b""
        while part := connection.recv(1 << 16):
            found += part
    return found


def redis_port() -> int:
    """A free port, so that the next two are free as well."""
    return next(p for p in free_ports(50) if port_is_free("127.0.0.1", p + 1) and port_is_free("127.0.0.1", p + 2))
