"""MULTI, EXEC and WATCH. The commands between MULTI and EXEC become one transaction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from shardkv.client.api import Client
from shardkv.redis.actions import (
    Action,
    QueuedCommand,
    RedisError,
    StepResults,
    Unsupported,
    build_replies,
    estimate_words_memory_bytes,
)
from shardkv.redis.connection import Connection
from shardkv.redis.databases import parse_database, prefix_of, with_database_key_prefix
from shardkv.redis.jobs import read_atomically, read_watched_versions
from shardkv.redis.protocol import MAX_REDIS_COMMAND_BYTES, WATCHED_KEY_CHANGED_REPLY
from shardkv.wire.limits import MAX_STEPS
from shardkv.wire.protocol import Transact


def begin(connection: Connection) -> str | RedisError:
    """Do MULTI: begin to queue commands."""
    if connection.queued is not None:
        return RedisError("ERR MULTI calls can not be nested")  # not raised: the transaction goes on
    connection.queued, connection.queued_bytes, connection.broken = [], 0, False
    return "OK"


def queue(connection: Connection, command: QueuedCommand) -> str:
    """Keep a command until EXEC. Raises `RedisError` if there is no room."""
    assert connection.queued is not None
    connection.queued_bytes += estimate_words_memory_bytes(command.words or [b""])
    if connection.queued_bytes > MAX_REDIS_COMMAND_BYTES:
        connection.queued.clear()
        connection.queued_bytes = MAX_REDIS_COMMAND_BYTES
        raise RedisError(f"ERR the commands after MULTI have more than {MAX_REDIS_COMMAND_BYTES >> 20} MiB")
    connection.queued.append(command)
    return "QUEUED"


def discard(connection: Connection) -> str:
    """Do DISCARD: drop the queued commands and the watched keys."""
    if connection.queued is None:
        raise RedisError("ERR DISCARD without MULTI")
    connection.queued, connection.queued_bytes = None, 0
    return unwatch(connection)


def take_queued_for_exec(
    connection: Connection, exec_arguments: Sequence[bytes]
) -> tuple[list[QueuedCommand], dict[bytes, int]]:
    """Leave MULTI for EXEC, and return the queued commands and the watched versions.

    Raises `RedisError` if the transaction must not run. It is discarded then."""
    if exec_arguments:
        connection.queued = []  # so that `discard` also works without MULTI
        discard(connection)
        raise RedisError("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
    commands = connection.queued
    if commands is None:
        raise RedisError("ERR EXEC without MULTI")
    versions = connection.watched
    failed_watches = connection.failed_watches
    discard(connection)
    if failed_watches:  # it would commit without the guard that the client has asked for
        raise RedisError("EXECABORT Transaction discarded because a WATCH on this connection has failed.")
    if connection.broken:
        raise RedisError("EXECABORT Transaction discarded because of previous errors.")
    return commands, versions


async def watch(connection: Connection, keys: Sequence[bytes]) -> str:
    """Do WATCH: remember the versions of these keys. A key that is watched already keeps its first version."""
    if len(connection.watched) + len(keys) > MAX_STEPS:
        raise RedisError(f"ERR a client can watch at most {MAX_STEPS} keys")
    prefix = prefix_of(connection.database)
    connection.watched = {
        **await read_watched_versions(connection.client, [prefix + key for key in keys]),
        **connection.watched,
    }
    connection.failed_watches -= 1
    return "OK"


def unwatch(connection: Connection) -> str:
    """Do UNWATCH: forget the watched keys, and any failed WATCH."""
    connection.watched, connection.failed_watches = {}, 0
    return "OK"


def select(connection: Connection, number: bytes) -> str:
    """Do SELECT: choose the connection's database."""
    connection.database = parse_database(number)
    return "OK"


def queued_to_actions(connection: Connection, queued: Sequence[QueuedCommand]) -> list[Action]:
    """Convert the `queued` commands to the actions for EXEC.

    A command with wrong arguments has no steps, and its reply is the error. A command about the connection has no steps
    either: it runs when its reply is built, and so only if the transaction has succeeded. Raises `Unsupported`.
    """
    database, actions = connection.database, []
    for do, words, on_keys in queued:
        try:
            if on_keys:
                actions.append(with_database_key_prefix(do(*words), database))
                continue
            if do is select:
                database = parse_database(*words)
            actions.append(Action((), partial(_reply_or_error, partial(do, connection, *words))))
        except Unsupported:
            raise
        except RedisError as error:
            actions.append(Action((), partial(_reply_or_error, partial(RedisError, *error.args))))
    return actions


def _reply_or_error(do: Callable[[], Any], _: StepResults) -> Any:
    try:
        return do()
    except RedisError as error:
        return RedisError(*error.args)


async def execute(client: Client, queued: Sequence[Action], command: Transact) -> Any:
    """Commit the transaction, and return the reply to EXEC."""
    done = await client._transact(command)
    return build_replies(queued, done.results) if done.held else WATCHED_KEY_CHANGED_REPLY


async def execute_reads(client: Client, queued: Sequence[Action], keys: Sequence[bytes], versions: list[int]) -> Any:
    """Answer a read-only EXEC without a write. `keys` has the watched keys, which must still have `versions`, followed
    by the keys of the steps."""
    rows = await read_atomically(client, keys)
    holds = [row.version if row else 0 for row in rows[: len(versions)]] == versions
    return build_replies(queued, rows[len(versions) :]) if holds else WATCHED_KEY_CHANGED_REPLY
