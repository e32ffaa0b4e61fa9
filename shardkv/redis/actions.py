"""What Redis' commands are made of: errors, arguments, and actions.

Most commands become an `Action`: steps of a transaction, and a function that makes the reply from their results. So
several of them can be done at once: MULTI collects them, and the server (`shardkv.redis.server`) joins those that a
client sends without waiting for the replies.

A reply is a Python value: bytes, an integer, None, a list, a dict or a `RedisError`. A str is a status such as OK.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from shardkv.errors import KvError, Maybe, NotANumber, Refused, SeveralShards, Unavailable
from shardkv.machine.reasons import is_sum_overflow_reason
from shardkv.raftlog.codec import too_many_items_message
from shardkv.raftlog.net.access import Role
from shardkv.wire.limits import MAX_CBOR_ITEMS_PER_COMMAND, MAX_STEPS
from shardkv.wire.protocol import (
    AddStep,
    AppendStep,
    Check,
    ExpireIfStep,
    ExpireStep,
    Method,
    Put,
    SetStep,
    Step,
    Transact,
)
from shardkv.wire.replies import StepResult, TxnOutcome

# --- errors ----------------------------------------------------------------------------------------------------------


class RedisError(Exception):
    """An error reply. Its first word is a code that clients know."""


class Unsupported(RedisError):
    """The error for a command that Redis supports, but this server does not. It also aborts the other commands of its
    MULTI."""


SYNTAX_ERROR = "ERR syntax error"
TOO_MANY_STEPS_ERROR = f"ERR a transaction has at most {MAX_STEPS} checks and steps"
NOT_AN_INTEGER_ERROR = "ERR value is not an integer or out of range"


def redis_error_from_client_error(error: KvError) -> RedisError:
    """Convert an exception of the shardkv client to the Redis error reply for it."""
    match error:
        case Maybe():
            return RedisError(f"MAYBE the write may have taken effect, or may still do so: {error}")
        case Unavailable():
            return RedisError(f"CLUSTERDOWN nothing was done: {error}")
        case NotANumber() if is_sum_overflow_reason(str(error)):
            return RedisError("ERR increment or decrement would overflow")
        case NotANumber():
            return RedisError(NOT_AN_INTEGER_ERROR)
        case Refused() if str(error).endswith(too_many_items_message(MAX_CBOR_ITEMS_PER_COMMAND)):
            return RedisError("ERR too many commands with a condition or an expiry for one transaction: 170 always fit")
        case SeveralShards():
            return RedisError("CROSSSLOT Keys in request don't hash to the same slot")
    return RedisError(f"ERR {error}")


# --- the table -------------------------------------------------------------------------------------------------------


class CommandSpec(NamedTuple):
    """A command's table entry: its handler `do`, the `least` and `most` arguments that it takes, and the `role` that it
    needs."""

    do: Callable[..., Any]
    least: int
    most: int
    role: Role

    def check(self, name: bytes, words: Sequence[bytes]) -> None:
        """Raise `RedisError` if the number of arguments is wrong."""
        if not self.least <= len(words) <= self.most:
            raise arity_error(name)


UNLIMITED_ARGUMENTS = 1 << 20
"""The value of `CommandSpec.most` for a command that takes any number of arguments. Only its total length is
limited."""


StepResults = Sequence[StepResult]
"""The results of some steps, in order."""


class Action(NamedTuple):
    """A Redis command translated into transaction `steps`, with the function `answer` that builds the reply from their
    results.

    If `read` is GET or TTL, all steps only read, and `GetStep`s need only what that method returns. `needs_ttl` means
    that the reply says when a key expires. `loud` means that the library that sends the command hides ordinary errors
    (see `as_loading_error`). `drops_values` means that the reply says only which keys exist.
    """

    steps: tuple[Step, ...]
    answer: Callable[[StepResults], Any]
    read: Method | None = None
    needs_ttl: bool = False
    loud: bool = False
    drops_values: bool = False


class QueuedCommand(NamedTuple):
    """A command that is queued between MULTI and EXEC. If it is `on_keys`, `do` builds its `Action`. Otherwise `do`
    takes the connection as its first argument, and returns the reply."""

    do: Callable[..., Any]
    words: Sequence[bytes]
    on_keys: bool


def as_loading_error(reply: Any) -> Any:
    """Turn a MAYBE, CLUSTERDOWN or TRYAGAIN error into a LOADING error, for a `loud` action. Other replies are
    unchanged.

    After an ordinary error django-redis falls back to reading, adding and writing, and so loses counts. To redis-py,
    LOADING is a failed connection, and django-redis passes that on.
    """
    if isinstance(reply, RedisError) and str(reply).startswith(("MAYBE", "CLUSTERDOWN", "TRYAGAIN")):
        return RedisError(f"LOADING {reply}")
    return reply


# --- arguments and replies -------------------------------------------------------------------------------------------


def parse_integer(text: bytes) -> int:
    """Parse an argument that is a number of 64 bits. Raises `RedisError`."""
    if re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", text) and -(1 << 63) <= (number := int(text)) < 1 << 63:
        return number
    raise RedisError(NOT_AN_INTEGER_ERROR)


def arity_error(name: bytes) -> RedisError:
    """Make the reply to a command with too many or too few arguments."""
    return RedisError(f"ERR wrong number of arguments for '{name.decode('latin-1').lower()}' command")


MAX_BATCH_REPLY_BYTES = 8 << 20
"""The most bytes of values in the replies that are made together."""
ARGUMENT_OVERHEAD_BYTES = 128
"""The approximate memory overhead of each argument, or key of a reply, in addition to its own bytes."""


def estimate_words_memory_bytes(words: Sequence[bytes]) -> int:
    """Estimate how much memory some words take, in bytes."""
    return sum(map(len, words)) + ARGUMENT_OVERHEAD_BYTES * len(words)


def new_version_step(key: bytes) -> Step:
    """Make a step that gives an existing key a new version, and leaves its value and expiry. It creates a missing key.

    A step that sets an expiry keeps the version, but the version is all that EXEC can check of a watched key.
    """
    return AppendStep(key, b"")


def with_new_versions(steps: Sequence[Step]) -> tuple[Step, ...]:
    """Return `steps`, followed by one that gives a new version to each existing key of which they only set the expiry.

    No check can see an expiry, so a key also gets a new version if the condition of its EXPIRE does not hold.
    """
    renewed = [
        step.key for step in steps if type(step) is ExpireStep or (type(step) is ExpireIfStep and step.value is None)
    ]
    if not renewed:
        return tuple(steps)
    # Leaving out the keys that get a version anyway keeps room for more commands, such as the MSET and the EXPIREs of
    # Django's `set_many`.
    written = set[bytes]()
    for step in steps:
        parts = step.steps if isinstance(step, Transact) and not step.checks else (step,)
        written.update(part.key for part in parts if isinstance(part, SetStep | AddStep | AppendStep))
    keys = [key for key in dict.fromkeys(renewed) if key not in written]
    return (*steps, *(Transact((Check(key),), (new_version_step(key),)) for key in keys))


def join_steps(steps: Sequence[Step]) -> Put | Transact:
    """Combine `steps` into one write command: a plain `Put` if that is enough, otherwise a transaction."""
    if len(steps) == 1:
        step = steps[0]
        if isinstance(step, Transact):
            return step
        if isinstance(step, SetStep) and step.ttl_ms is None:
            return Put(step.key, step.value)
    return Transact((), with_new_versions(steps))


def split_results(steps: Sequence[Step], result: int | TxnOutcome) -> StepResults:
    """Split the result of a command from `join_steps` into those of its steps."""
    if isinstance(result, int) or (len(steps) == 1 and isinstance(steps[0], Transact)):
        return [result]
    return result.results[: len(steps)]


def build_replies(actions: Sequence[Action], results: StepResults) -> list[Any]:
    """Make the actions' replies from the results of all steps in order."""
    left = iter(results)
    return [action.answer([next(left) for _ in action.steps]) for action in actions]
