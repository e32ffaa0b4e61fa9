"""The databases of SELECT. The keys of database 0 are those of the cluster. The keys of the others have a prefix
there."""

from __future__ import annotations

from collections.abc import Iterable

from shardkv.redis.actions import Action, RedisError, parse_integer
from shardkv.wire.protocol import Step, Transact

DATABASE_COUNT = 16
DATABASE_KEY_PREFIX = b"__redis_db"
"""The common beginning of the key prefixes of databases 1 and up. They have no braces, so a key's {tag} still chooses
its shard."""
_KEY_PREFIX_BY_DATABASE = [b"", *(b"%b%d:" % (DATABASE_KEY_PREFIX, number) for number in range(1, DATABASE_COUNT))]
_DATABASE_BY_KEY_PREFIX = {prefix: number for number, prefix in enumerate(_KEY_PREFIX_BY_DATABASE)}


def parse_database(text: bytes) -> int:
    """Parse the argument of SELECT. Raises `RedisError`."""
    number = parse_integer(text)
    if not -(1 << 31) <= number < 1 << 31:
        raise RedisError(f"ERR value is out of range, value must between {-(1 << 31)} and {(1 << 31) - 1}")
    if not 0 <= number < DATABASE_COUNT:
        raise RedisError("ERR DB index is out of range")
    return number


def prefix_of(database: int) -> bytes:
    """Return the prefix under which the keys of the Redis database number `database` are stored in the cluster."""
    return _KEY_PREFIX_BY_DATABASE[database]


def database_of(key: bytes) -> int:
    """Return the database that a key of the cluster belongs to."""
    return _DATABASE_BY_KEY_PREFIX.get(key[: key.find(b":") + 1], 0)


def with_database_key_prefix(action: Action, database: int) -> Action:
    """Return `action` with the prefix of `database` added to each of its keys."""
    return (
        action._replace(steps=_steps_with_key_prefix(action.steps, _KEY_PREFIX_BY_DATABASE[database]))
        if database
        else action
    )


def _steps_with_key_prefix(steps: Iterable[Step], prefix: bytes) -> tuple[Step, ...]:
    def one(step: Step) -> Step:
        if not isinstance(step, Transact):
            return step._replace(key=prefix + step.key)
        checks = tuple(check._replace(key=prefix + check.key) for check in step.checks)
        return Transact(
            checks, _steps_with_key_prefix(step.steps, prefix), _steps_with_key_prefix(step.otherwise, prefix)
        )

    return tuple(map(one, steps))
