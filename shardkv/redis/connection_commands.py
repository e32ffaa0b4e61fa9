"""The Redis commands that involve no key, and no state of the server except their own connection."""

from __future__ import annotations

from typing import Any

from shardkv.redis.actions import (
    ARGUMENT_OVERHEAD_BYTES,
    RedisError,
    arity_error,
)
from shardkv.redis.connection import Connection
from shardkv.redis.databases import DATABASE_COUNT
from shardkv.redis.scripts import KNOWN_SCRIPTS_BY_SHA1, known_script_sha

MAX_CLIENT_NAME_BYTES = 1024
"""The longest name that a client may give itself."""


def ping(_: Connection, *words: bytes) -> bytes | str:
    """Do PING [message]."""
    if len(words) > 1:
        raise arity_error(b"PING")
    return words[0] if words else "PONG"


def reject_too_long_command(connection: Connection) -> str:
    """Raise the error reply to a command that was too long to be read."""
    if connection.reader.was_dropped:
        raise RedisError("TRYAGAIN nothing was done: too many long commands wait for this token")
    most = connection.reader.limit_bytes / (1 << 20)
    raise RedisError(
        f"ERR a command has at most {most:.3g} MiB, and each argument counts {ARGUMENT_OVERHEAD_BYTES} bytes more"
    )


def end_connection(connection: Connection, *_: bytes) -> str:
    """Do QUIT: close the connection after the reply."""
    connection.ends = True
    return "OK"


def set_name(connection: Connection, name: bytes) -> None:
    """Give the connection a name."""
    if len(name) > MAX_CLIENT_NAME_BYTES:
        raise RedisError(f"ERR a name has at most {MAX_CLIENT_NAME_BYTES} bytes")
    connection.name = name


def client_command(connection: Connection, what: bytes, *words: bytes) -> Any:
    """Do CLIENT, with its subcommands."""
    match what.upper(), words:
        case b"ID", ():
            return connection.number
        case b"GETNAME", ():
            return connection.name or None
        case b"SETNAME", (name,):
            set_name(connection, name)
        case b"SETINFO" | b"NO-EVICT" | b"NO-TOUCH", _:
            pass
        case _:
            raise RedisError(f"ERR unknown subcommand '{what.decode('latin-1'):.128}'")
    return "OK"


def config_command(_: Connection, what: bytes, *names: bytes) -> dict[bytes, bytes]:
    """Do CONFIG GET, for the settings that redis-benchmark asks for."""
    if what.upper() != b"GET":
        raise RedisError("ERR the settings of a peer are in its settings file")
    known = {b"save": b"", b"appendonly": b"yes", b"databases": b"%d" % DATABASE_COUNT}
    return {name: value for name, value in known.items() if name in map(bytes.lower, names)}


def script_command(_: Connection, what: bytes, *words: bytes) -> Any:
    """Do SCRIPT LOAD, EXISTS and FLUSH."""
    match what.upper(), words:
        case b"LOAD", (text,):
            return known_script_sha(text)
        case b"EXISTS", _:
            return [int(word.lower() in KNOWN_SCRIPTS_BY_SHA1) for word in words]
        case b"FLUSH", _:
            return "OK"
    raise RedisError(f"ERR unknown subcommand '{what.decode('latin-1'):.128}'")
