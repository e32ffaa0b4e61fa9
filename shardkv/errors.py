"""The exceptions of the client, and what to do about each."""

from __future__ import annotations


class KvError(Exception):
    """The base of all exceptions that a client's call raises for its outcome."""

    _refusal = ""  # why the servers turned the call away until its deadline, if they did


class NoKey(KvError):
    """The key does not exist. Nothing was changed. A put raises this only if it names a version above 0."""


class VersionMismatch(KvError):
    """The key has another version, `current`. Nothing was changed."""

    def __init__(self, current: int) -> None:
        super().__init__(current)  # pickle calls the class with these arguments
        self.current = current

    def __str__(self) -> str:
        return f"the key has version {self.current}"


class Maybe(KvError):
    """The outcome is unknown. The write may have taken effect, or may still do so.

    Repeat it only with `version=`, or with a check of a version in a transaction: give both attempts the same version,
    and at most one of them takes effect. Reading the key and then deciding is not safe, because a read can overtake a
    write that is still on its way.
    """


_RETRY_ADVICE = (
    ". A read can overtake a write that is on its way, so repeat a write only with version=, the same each time"
)


def _add_retry_advice(error: Maybe) -> None:
    """Add the advice on repeating a write to the message, for a program that has made the write."""
    error.args = (str(error).removesuffix(_RETRY_ADVICE) + _RETRY_ADVICE,)


class Unavailable(KvError):
    """The call had no effect: nobody answered in time, or the servers cannot take it now. Try again."""


class LockHeld(Unavailable):
    """Somebody else still held the lock at the deadline. If the servers did not answer, the error is a plain
    `Unavailable`."""


class Refused(KvError):
    """The call is wrong: for example, the value is too large. Do not repeat it."""


class LockLost(KvError):
    """The client does not hold the lock any more. Somebody else may have it. A write that raises this had no effect."""


class NotANumber(Refused):
    """`add` needs an integer of 64 bits, and the key has another value, or the sum would be too large."""


class SeveralShards(Refused):
    """The keys of a transaction are in several shards. Give them the same hash tag, for example `{7}`."""


def flatten_exception_group(error: BaseException) -> list[BaseException]:
    """List all errors in an exception group, also in groups inside it, in order. For a plain error, only that error."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in flatten_exception_group(inner)]
    return [error]
