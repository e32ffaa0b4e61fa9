"""The RESP2 and RESP3 protocols: parses the commands that Redis clients send, and encodes replies. No I/O."""

from __future__ import annotations

import re
from typing import Any

from shardkv.raftlog.net.access import redact_tokens
from shardkv.redis.actions import ARGUMENT_OVERHEAD_BYTES, RedisError

MAX_WORDS_BEFORE_AUTH = 10
"""The most words in a command of a client that has not authenticated. HELLO needs seven."""
MAX_COMMAND_BYTES_BEFORE_AUTH = 4 << 10
"""The longest command of a client that has not authenticated."""
MAX_REDIS_COMMAND_BYTES = 4 << 20
"""The longest command of an authenticated client. Also the most that it may send between MULTI and EXEC."""
MAX_LENGTH_LINE_BYTES = 32
"""The longest `$LENGTH` line before a word."""
MAX_SKIPPED_WORD_BYTES, MAX_SKIPPED_WORDS = 512 << 20, 1 << 20
"""The longest word and the most words of an oversized command that can still be skipped. Beyond these, the connection
is closed."""
TOO_LONG_COMMAND_NAME = b"(TOO LONG)"
"""The placeholder that the reader returns as the name of a command that it has skipped."""
MAX_INLINE_COMMAND_BYTES = 64 << 10
"""The longest inline command: one on a plain line, as people type it."""


class CommandReader:
    """A parser that takes commands out of the bytes that a client sends. A command is a list of words. It arrives as a
    RESP array, or inline on one line. A command longer than `limit_bytes` is skipped, and becomes
    `TOO_LONG_COMMAND_NAME`; if it is inline, or from an unauthenticated client, it is a protocol error.

    (The package hiredis does this ten times as fast. But it makes room for as many words as a client announces: 13
    bytes from an unauthenticated client cost 8 GB, and stopped the process for four seconds.)
    """

    def __init__(self) -> None:
        self.limit_bytes = MAX_COMMAND_BYTES_BEFORE_AUTH
        self.wanted = 0
        """How many more bytes are needed to complete the next word."""
        self.too_long_name = b""
        """The beginning of the first word of the last command that became `TOO_LONG_COMMAND_NAME`."""
        self.was_dropped = False
        """Whether the last `TOO_LONG_COMMAND_NAME` was caused by `drop`, and not by the command's length."""
        self._drops = False
        self._data = b""
        self._at = 0
        """The offset in `_data` of the next command or word. While a long word is skipped, it may be beyond the data
        received so far."""
        self._words: list[bytes] = []
        self._count = 0
        """How many words the current command has; 0 between two commands."""
        self._room = 0
        """How many more bytes the current command may have."""
        self._skipped = 0
        """How many words of the current command were skipped."""
        self._wrong = ""
        """Why nothing more can be read. What follows may be the bytes of a value, and must not be taken for
        commands."""

    @property
    def waiting(self) -> int:
        """How many received bytes are buffered, and not yet returned as part of a complete command."""
        return max(len(self._data) - self._at, 0) + (self.limit_bytes - self._room if self._words else 0)

    @property
    def _is_unauthenticated(self) -> bool:
        return self.limit_bytes == MAX_COMMAND_BYTES_BEFORE_AUTH

    def feed(self, data: bytes) -> None:
        """Add bytes that the client has sent."""
        skip = max(self._at - len(self._data), 0)
        self._data = self._data[self._at :] + data if self._at < len(self._data) else data
        self._at = skip

    def drop(self) -> None:
        """Skip the rest of the incomplete command, as if it were too long."""
        self._drops = self._count > 0

    def next(self) -> list[bytes] | None:
        """Return the next command, which may be empty, or None if it is not complete.

        Raises `RedisError` if the bytes are no command, and again at each later call."""
        if self._wrong:
            raise RedisError(self._wrong)
        try:
            return self._next()
        except RedisError as error:
            self._wrong = str(error)
            raise
        finally:
            size = len(self._data)
            if 2 * self._at > size:  # not each time: that would copy a pipeline once for each command
                self._data, self._at = self._data[self._at :], max(self._at - size, 0)

    def _next(self) -> list[bytes] | None:
        """Continue parsing the current command, and return it if it is complete. Each word is
        `$LENGTH CRLF BYTES CRLF`."""
        if not self._count and (line := self._begin()) is not None:
            return line
        data = self._data
        at = self._at
        words = self._words
        room = self._room
        size = len(data)
        for _ in range(self._count - len(words) - self._skipped):
            head_end = data.find(b"\r\n", at, at + MAX_LENGTH_LINE_BYTES)
            length = _parse_length(data, at, head_end, b"$") if head_end > 0 else -1
            begin = head_end + 2
            end = begin + length
            # The word cannot be kept: its length is incomplete or invalid, or the command is too long or was dropped.
            if not 0 <= length <= room or self._drops:
                if head_end < 0 and size - at < MAX_LENGTH_LINE_BYTES:  # the rest of the length is still to come
                    break
                if self._is_unauthenticated or not 0 <= length <= MAX_SKIPPED_WORD_BYTES:
                    raise RedisError("ERR Protocol error: invalid bulk length")
                # Skip the word, so that the connection stays usable. `feed` drops its bytes as they come.
                self._skipped += 1
                at = end + 2
                continue
            if end + 2 > size:
                self.wanted = end + 2 - size
                break
            words.append(data[begin:end])
            # Each word counts extra, because even an empty one takes memory.
            room -= length + ARGUMENT_OVERHEAD_BYTES
            at = end + 2
        self._at = at
        self._room = room
        if not self._count or len(words) + self._skipped < self._count:  # its first line or a word is incomplete
            return None
        self._words = []
        self._count = self.wanted = 0
        if self._skipped:
            self._skipped = 0
            # The server must know if it was a WATCH, and words its error by the cause. The first word may be huge, or
            # skipped itself. Any bound above the length of "WATCH" would do.
            self.too_long_name = words[0][:MAX_LENGTH_LINE_BYTES] if words else b""
            self.was_dropped = self._drops
            self._drops = False
            return [TOO_LONG_COMMAND_NAME]
        return words

    def _begin(self) -> list[bytes] | None:
        """Parse the first line of the next command. Return the command if it is inline or empty; otherwise store its
        word count and return None, as also for an incomplete line."""
        data, begin, most = self._data, self._at, min(MAX_INLINE_COMMAND_BYTES, self.limit_bytes)
        end = data.find(b"\n", begin, begin + most)
        if end < 0:
            if len(data) - begin >= most:
                raise RedisError("ERR Protocol error: too big inline request")
            return None
        # Without the "*" of an array, the command is on a line.
        if data[begin] != 0x2A:
            # Quotes take long to read, and a stranger needs none.
            words = (
                data[begin:end].split(None, MAX_WORDS_BEFORE_AUTH - 1)
                if self._is_unauthenticated
                else _split_inline_command(data[begin:end])
            )
            self._at = end + 1
            return words
        count = _parse_length(data, begin, end, b"*")
        # -1 is RESP's null array, which counts as an empty command.
        if not -1 <= count <= (MAX_WORDS_BEFORE_AUTH if self._is_unauthenticated else MAX_SKIPPED_WORDS):
            raise RedisError("ERR Protocol error: invalid multibulk length")
        self._at = end + 1
        if count <= 0:
            return []
        self._count, self._room = count, self.limit_bytes
        return None


def _parse_length(data: bytes, at: int, end: int, kind: bytes) -> int:
    """Parse the integer in `data[at:end]` that follows the type character `kind`. Returns -2 if it is not of that
    form."""
    try:
        return int(data[at + 1 : end]) if data[at] == kind[0] else -2
    except ValueError:
        return -2


_QUOTED_PART_PATTERN = re.compile(rb"""\\(.)|'([^']*+)'|"((?:[^"\\]++|\\.)*+)["]""")
_INLINE_WORD_PATTERN = re.compile(rb"""(?:[^\s'"\\]++|\\.|'[^']*+'|"(?:[^"\\]++|\\.)*+")++""")
_INLINE_COMMAND_PATTERN = re.compile(rb"(?:\s++|%b)*+" % _INLINE_WORD_PATTERN.pattern)
_ESCAPE_SEQUENCE_PATTERN = re.compile(rb'\\(["\\])')


def _split_inline_command(line: bytes) -> list[bytes]:
    """Split a line into words, with quotes as in a shell. (`shlex` takes 90 ms for one long word.)"""
    if not _INLINE_COMMAND_PATTERN.fullmatch(line):
        raise RedisError("ERR Protocol error: unbalanced quotes in request")
    # A line has no newline, so a newline can separate the words while their quotes are removed.
    words = b"\n".join(_INLINE_WORD_PATTERN.findall(line))
    return _QUOTED_PART_PATTERN.sub(_unquote_match, words).split(b"\n") if words else []


def _unquote_match(found: re.Match[bytes]) -> bytes:
    return b"".join(_ESCAPE_SEQUENCE_PATTERN.split(found[3])) if found[3] else found[1] or found[2] or b""


WATCHED_KEY_CHANGED_REPLY = object()
"""The reply to EXEC if a watched key has changed."""


def encode(value: Any, protocol: int) -> bytes:
    """Encode a reply in RESP2 or RESP3."""
    if value is WATCHED_KEY_CHANGED_REPLY:  # RESP2 has a null array and a null string; RESP3 has only one null
        return b"*-1\r\n" if protocol == 2 else b"_\r\n"
    match value:
        case bytes():
            return b"$%d\r\n%b\r\n" % (len(value), value)
        case None:
            return b"$-1\r\n" if protocol == 2 else b"_\r\n"
        case int():
            return b":%d\r\n" % value
        case str():
            return b"+%b\r\n" % value.encode()
        case RedisError():  # its text may quote the client's words: a token, or a line break that would end the reply
            return b"-%b\r\n" % " ".join(redact_tokens(str(value)).split()).encode()
        case dict():  # RESP2 has no maps, so it gets keys and values in one array
            items = [item for pair in value.items() for item in pair]
            head = b"*%d\r\n" % len(items) if protocol == 2 else b"%%%d\r\n" % len(value)
            return head + b"".join(encode(item, protocol) for item in items)
    return b"*%d\r\n" % len(value) + b"".join(encode(item, protocol) for item in value)
