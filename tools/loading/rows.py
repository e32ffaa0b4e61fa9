"""The rows and warnings that the readers of `shardkv load` produce, and the checks that all input formats share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from shardkv.tools.common.json_rows import UndoCondition
from shardkv.user_files import BadText
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_TTL_MS, MAX_VALUE_BYTES

InputRow = tuple[int, bytes, bytes, int | None, UndoCondition | None]
"""One row of input: (line number, key, value, `expires_ms`, condition). It is a plain tuple because a named tuple would
take a third of the parsing time."""

BATCH_ROWS, BATCH_BYTES = 16_384, 8 << 20
"""The limits of a batch: it ends when it reaches this number of rows, or this many bytes of values."""
MAX_LINE_CHARS = 8 * MAX_VALUE_BYTES
"""The maximum length of an input line. JSON needs up to six characters for each byte of a value."""
BLANK_CHARACTERS = " \t\r\n\x1a\ufeff"
"""The characters that count as blank: a line of only these is empty. They include Ctrl-Z, with which some Windows
programs end a file."""


class InputWarnings:
    """The warnings about one input. Each call of `take` reports a text only once, with its first line and a count."""

    def __init__(self) -> None:
        self._found: dict[str, list[int]] = {}

    def add(self, line: int, text: str) -> None:
        """Record one occurrence of the warning `text` at line number `line`."""
        self._found.setdefault(text, [line, -1])[1] += 1

    def take(self) -> list[str]:
        """Return the warnings recorded since the last call, formatted for printing, and clear them."""
        found, self._found = self._found.copy(), {}  # a thread may still read a pipe
        return [f"line {line}{f' and {more:,} more' if more else ''}: {text}" for text, (line, more) in found.items()]


def validate_and_batch(rows: Iterable[InputRow]) -> Iterator[list[InputRow]]:
    """Validate `rows`, and yield them in batches. Raises `BadText` for a key or value that is too long, or an
    implausible expiry."""
    batch: list[InputRow] = []
    size = 0
    for row in rows:
        line, key, value, expires_ms, _ = row
        if len(key) > MAX_KEY_BYTES:
            raise BadText(f"line {line}: the key has {len(key):,} bytes, and the limit is {MAX_KEY_BYTES}")
        if len(value) > MAX_VALUE_BYTES:
            raise BadText(f"line {line}: the value has {len(value):,} bytes, and the limit is {MAX_VALUE_BYTES:,}")
        if expires_ms is not None:
            _check_expiry(line, expires_ms)
        batch.append(row)
        size += len(value)
        if size >= BATCH_BYTES or len(batch) == BATCH_ROWS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _check_expiry(line: int, expires_ms: int) -> None:
    if not 0 < expires_ms < MAX_TTL_MS * 1.1:  # today's time in microseconds is above this
        raise BadText(
            f"line {line}: expires_ms is no time in milliseconds since 1970; omit it for a key without expiry"
        )
    if 10**9 <= expires_ms < 10**10:
        raise BadText(f"line {line}: expires_ms {expires_ms} looks like seconds, but must be milliseconds since 1970")
