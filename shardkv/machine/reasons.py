"""Why a transaction is impossible: as a number for the state, and in words for clients.

A session keeps the replies of its client, so they are a part of the state and of its hash. From level 2 on, such a
reply is [code, [reason, detail ...]], and gets its words when it is sent. At level 1 it is [code, words].

**The rule**: the numbers and `_CODE_AND_TEXT_BY_REASON` never change, because entries of level 1 are applied with these
words forever. To tell clients something else, give `encoded_with_reason_text` a table of its own.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from shardkv.raftlog.codec import dumps, loads_stored
from shardkv.wire.codes import VALUE_TOO_LONG_PHRASE, Code, error


class ImpossibleTxnReason(IntEnum):
    """The reasons why a transaction is impossible. Each docstring begins with the details that follow the number."""

    WORK = 1
    """[limit] It reads and writes too many bytes."""
    RESULT = 2
    """[limit] It returns too many bytes."""
    VALUE = 3
    """[key, length] A value would be too long."""
    SUM = 4
    """[key] A sum would be out of range."""
    NO_INTEGER = 5
    """[key] The value to add to is not a number."""
    LONG_INTEGER = 6
    """[key] The value to add to is out of range."""


_CODE_AND_TEXT_BY_REASON: dict[int, tuple[Code, str]] = {
    ImpossibleTxnReason.WORK: (Code.TOO_LARGE, "a transaction reads and writes at most {} bytes"),
    ImpossibleTxnReason.RESULT: (Code.TOO_LARGE, "a transaction returns at most {} bytes"),
    ImpossibleTxnReason.VALUE: (Code.TOO_LARGE, "{!r:.60}" + VALUE_TOO_LONG_PHRASE + "{} bytes"),
    ImpossibleTxnReason.SUM: (Code.NOT_A_NUMBER, "{!r:.60} would not fit into 64 bits"),
    ImpossibleTxnReason.NO_INTEGER: (Code.NOT_A_NUMBER, "{!r:.60} is not an integer"),
    ImpossibleTxnReason.LONG_INTEGER: (Code.NOT_A_NUMBER, "{!r:.60} is not an integer of 64 bits"),
}
_REPLY_CODES_WITH_REASON = frozenset(int(code) for code, _ in _CODE_AND_TEXT_BY_REASON.values())
_ENCODED_CODES_WITH_REASON = frozenset(dumps(code) for code in _REPLY_CODES_WITH_REASON)


def impossible_txn_reply(reason: ImpossibleTxnReason, *details: bytes | int) -> list[Any]:
    """Return the error reply for a transaction that cannot be done, with a numbered reason, as feature level 2 stores
    it."""
    return error(_CODE_AND_TEXT_BY_REASON[reason][0], [int(reason), *details])


def with_reason_text(reply: list[Any]) -> list[Any]:
    """Replace the numbered reason in a reply by its words. Return other replies as they are."""
    if reply[0] not in _REPLY_CODES_WITH_REASON or type(reply[1]) is not list:
        return reply
    reason, *details = reply[1]
    return [reply[0], _CODE_AND_TEXT_BY_REASON[reason][1].format(*details), *reply[2:]]


def is_sum_overflow_reason(why: str) -> bool:
    """Return whether these are the words of `ImpossibleTxnReason.SUM`."""
    return why.endswith(_CODE_AND_TEXT_BY_REASON[ImpossibleTxnReason.SUM][1].partition("}")[2])


def encoded_with_reason_text(reply: bytes) -> bytes:
    """Apply `with_reason_text` to an encoded reply. Its second byte is its code, so few replies need decoding."""
    return dumps(with_reason_text(loads_stored(reply))) if reply[1:2] in _ENCODED_CODES_WITH_REASON else reply
