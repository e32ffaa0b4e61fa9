"""The commands of scripts and transactions that call the cluster: EVAL, EVALSHA, WATCH and EXEC.

Each checks its arguments, and then chooses how the server carries it out. It returns its reply, unless it has made the
connection busy. `scripts` has the known scripts, and `multi` keeps a connection's queued commands and watched keys.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from shardkv.raftlog.net.access import Role
from shardkv.redis import multi
from shardkv.redis.actions import (
    TOO_MANY_STEPS_ERROR,
    Action,
    QueuedCommand,
    RedisError,
    build_replies,
    parse_integer,
    with_new_versions,
)
from shardkv.redis.calls import MultiCallCommandHandlers
from shardkv.redis.connection import (
    Connection,
)
from shardkv.redis.databases import prefix_of
from shardkv.redis.scripts import EXTEND_LOCK_SCRIPT, KNOWN_SCRIPTS_BY_SHA1, known_script_sha
from shardkv.wire.limits import MAX_STEPS
from shardkv.wire.protocol import Check, Transact


class _RedisServerInterface(Protocol):
    """The part of `shardkv.redis.server.RedisServer` that these commands use. That class describes the methods."""

    def check_role(self, connection: Connection, needed: Role) -> None: ...
    def start_action(self, connection: Connection, action: Action) -> None: ...
    def start_call(self, connection: Connection, call: Callable[..., Awaitable[Any]], *args: Any) -> None: ...
    def start_large_call(self, connection: Connection, words: Sequence[bytes], *call: Any) -> None: ...


def eval_script(
    runner: _RedisServerInterface, calls: MultiCallCommandHandlers, connection: Connection, text: bytes, *words: bytes
) -> Any:
    """Do EVAL script number-of-keys key ... argument ..., if the script is a known one."""
    return evalsha(runner, calls, connection, known_script_sha(text), *words)


def evalsha(
    runner: _RedisServerInterface,
    calls: MultiCallCommandHandlers,
    connection: Connection,
    digest: bytes,
    count: bytes,
    *words: bytes,
) -> Any:
    """Do EVALSHA sha1 number-of-keys key ... argument ..."""
    script = KNOWN_SCRIPTS_BY_SHA1.get(digest.lower())
    if script is None:
        raise RedisError("NOSCRIPT No matching script. Please use EVAL.")
    if parse_integer(count) != 1:
        raise RedisError("ERR this script has one key")
    script.check(b"EVALSHA", words)
    if connection.queued is not None:
        return multi.queue(connection, QueuedCommand(script.do, words, on_keys=True))
    if script is EXTEND_LOCK_SCRIPT:
        key = prefix_of(connection.database) + words[0]
        return runner.start_call(connection, calls.extend, connection.client, key, *words[1:])
    return runner.start_action(connection, script.do(*words))


def watch(runner: _RedisServerInterface, connection: Connection, *keys: bytes) -> None:
    """Do WATCH key ...: begin to read the versions of these keys."""
    if connection.queued is not None:
        raise RedisError("ERR WATCH inside MULTI is not allowed")
    runner.start_large_call(connection, keys, multi.watch, connection, keys)


def exec_queued(runner: _RedisServerInterface, connection: Connection, *words: bytes) -> Any:
    """Do the commands since MULTI as one transaction, if no watched key has changed."""
    commands, watched = multi.take_queued_for_exec(connection, words)
    actions = multi.queued_to_actions(connection, commands)
    checks = tuple(Check(key, version) for key, version in watched.items())
    command = Transact(checks, with_new_versions([step for action in actions for step in action.steps]))
    if not (checks or command.steps):  # no key is involved, so no group need be asked
        return build_replies(actions, [])
    if len(checks) + len(command.steps) > MAX_STEPS:  # no group would take it
        raise RedisError(TOO_MANY_STEPS_ERROR)
    with suppress(RedisError):  # the token may only read
        runner.check_role(connection, Role.WRITE)
        return runner.start_call(connection, multi.execute, connection.client, actions, command)
    # A transaction is an entry of the log, also if it only reads. A reader must not cause one, so it gets a GET_MANY,
    # which can neither write (`read` is None) nor tell when keys expire. An action without steps, such as PING, needs
    # no key.
    if any(action.read is None or action.needs_ttl for action in actions if action.steps):
        raise RedisError(
            "NOPERM in MULTI, the role read can neither write nor ask when a key expires. Ask without MULTI"
        )
    keys = [*watched, *(step.key for step in command.steps)]
    versions = list(watched.values())
    return runner.start_large_call(connection, keys, multi.execute_reads, connection.client, actions, keys, versions)
