"""The checks of a client's arguments, before anything is sent.

A wrong type raises `TypeError`, and so does a ttl or a scan's limit that is out of range. Other values over a limit
raise `Refused`. The servers check everything again.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from shardkv.errors import Refused
from shardkv.raftlog.codec import CodecError
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_TTL_MS, MAX_VALUE_BYTES, checked_int, checked_key, checked_value
from shardkv.wire.protocol import NESTED_TOO_DEEP_MESSAGE, Check, Step, Transact

MAX_VERSION = (1 << 64) - 1
VERSION_IS_NOT_TTL_HINT = "A version is no time to live: that is `ttl`"
"""The hint for somebody who writes `put(key, value, 60)`, as other stores have it."""


def key_bytes(key: Any) -> bytes:
    """Return a key as bytes. A str is encoded as UTF-8; bytes, a bytearray or a memoryview is taken as it is."""
    if type(key) is bytes and len(key) <= MAX_KEY_BYTES:
        return key
    if isinstance(key, str):
        try:
            key = key.encode()
        except UnicodeEncodeError as error:
            raise Refused(f"this key cannot be encoded as UTF-8: {error.reason}") from error
    return _check_or_refuse(checked_key, _as_bytes("key", key))


def value_bytes(value: Any) -> bytes:
    """Return a value as bytes. A bytearray or a memoryview is accepted too. A str is not: only the caller knows its
    encoding."""
    if type(value) is bytes and len(value) <= MAX_VALUE_BYTES:
        return value
    return _check_or_refuse(checked_value, _as_bytes("value", value))


def checked_expected_version(version: Any) -> int | None:
    """Check and return the version that the key must have, or None for any."""
    if version is None:
        return None
    if type(version) is not int:
        hint = f". {VERSION_IS_NOT_TTL_HINT}" if isinstance(version, float | timedelta) else ""
        raise TypeError(f"a version must be an int or None, not {version!r:.60}{hint}")
    try:
        return checked_int(version, 0, MAX_VERSION, "a version")
    except CodecError as error:
        raise Refused(str(error)) from error


def ttl_ms(ttl: Any) -> int | None:
    """Convert a time to live to ms. None means that the key does not expire."""
    if ttl is None:
        return None
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if type(seconds) not in (int, float) or not seconds > 0:
        raise TypeError(f"a ttl must be a positive number of seconds, a positive timedelta or None, not {ttl!r:.60}")
    if seconds > MAX_TTL_MS / 1000:
        raise TypeError(f"a ttl must be at most {MAX_TTL_MS // 1000:,} seconds, not {ttl!r:.60}; None means no expiry")
    return max(1, round(float(seconds) * 1000))


def checked_deadline_s(deadline_s: float | None) -> float | None:
    """Check a deadline, and return it unchanged. Any kind of number will do."""
    if deadline_s is not None and not hasattr(deadline_s, "__float__"):
        hint = ": use its total_seconds()" if isinstance(deadline_s, timedelta) else ""
        raise TypeError(f"deadline_s must be a number of seconds or None, not {deadline_s!r:.60}{hint}")
    return deadline_s


def build_transact_command(when: Iterable[Check], steps: tuple[Step, ...], otherwise: Iterable[Step]) -> Transact:
    """Check the arguments of `txn`, and make its command."""
    command = Transact(tuple(when), steps, tuple(otherwise))
    for check in command.checks:
        if not isinstance(check, Check):
            raise TypeError(f"`when` must be a list of checks, such as [txn.check(key)], not {when!r:.60}")
    for step in steps:
        if not isinstance(step, Step):
            raise TypeError(f"each argument must be one step, such as txn.put(key, value), not {step!r:.60}")
    for step in command.otherwise:
        if not isinstance(step, Step):
            raise TypeError(f"`otherwise` must be a list of steps, such as [txn.get(key)], not {otherwise!r:.60}")
    for step in (*steps, *command.otherwise):
        # The servers refuse this too, but encoding it would need a recursion of any depth.
        if isinstance(step, Transact) and Transact in map(type, (*step.checks, *step.steps, *step.otherwise)):
            raise Refused(NESTED_TOO_DEEP_MESSAGE)
    return command


def checked_add_amount(amount: Any) -> int:
    """Check and return the amount of an `add`."""
    if type(amount) is not int:
        raise TypeError(f"an amount must be an int, not {amount!r:.60}")
    try:
        return checked_int(amount, -(1 << 63), (1 << 63) - 1, "an amount")
    except CodecError as error:
        raise Refused(str(error)) from error


def checked_row_limit(limit: Any) -> int | None:
    """Check and return how many rows a scan may return, or None for all."""
    if limit is not None and (type(limit) is not int or limit < 0):
        raise TypeError(f"the limit of a scan must be None or an int of 0 or more, not {limit!r:.60}")
    return None if limit is None else int(limit)


def _as_bytes(what: str, given: Any) -> bytes:
    if isinstance(given, bytes):
        return bytes(given)
    if isinstance(given, bytearray | memoryview):
        return bytes(given)
    hint = ": use its .encode()" if isinstance(given, str) else ""
    raise TypeError(f"a {what} must be {'str or ' if what == 'key' else ''}bytes, not {given!r:.60}{hint}")


def _check_or_refuse(check: Any, raw: bytes) -> bytes:
    try:
        checked: bytes = check(raw)
    except CodecError as error:
        raise Refused(str(error)) from error
    return checked
