"""Safe standard streams for every command: no command crashes, whatever the streams are connected to and whatever is
printed.

* Control characters in text are shown as escapes, so a key or a file name cannot send control sequences to the
  terminal. Bytes, which `shardkv get` prints, stay as they are.
* A character that the terminal's encoding lacks is shown as an escape.
* Standard error hides each token in an argument or a SHARDKV_ environment variable, and any 12 or more digits of it.
* If standard output is full or closed, writing raises `OutputLost`. If standard error is full or closed, its output is
  dropped.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
import re
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TextIO

from shardkv.raftlog.net.access import REDACTED_TOKEN, TOKEN_PATTERN
from shardkv.tools.common.failure import EXIT_USAGE, fail

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

_CONTROL_CHAR_PATTERN = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_LONG_HEX_RUN_PATTERN = re.compile("[0-9a-fA-F]{12,}")
_SAFE_ASCII_BYTES = bytes(code for code in range(128) if not _CONTROL_CHAR_PATTERN.match(chr(code)))


class OutputLost(OSError):
    """The error raised when standard output cannot be written.

    It deliberately has no `errno`: for a broken pipe, click and rich would catch the error and exit with 1.
    """

    def __init__(self, cause: OSError) -> None:
        why = "it is closed" if cause.errno == errno.EBADF else cause.strerror
        super().__init__(f"the output cannot be written: {why}")
        self.reader_is_gone = isinstance(cause, BrokenPipeError)


def escape_control_chars(text: str) -> str:
    """Return `text` with each control character, except tab and newline, replaced by a Unicode escape. These escapes
    are also valid inside a JSON string."""
    if text.isascii() and not text.encode().translate(None, _SAFE_ASCII_BYTES):  # many times faster than the search
        return text
    return _CONTROL_CHAR_PATTERN.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


class _OutputRaisingFirstErrorOnly(io.FileIO):
    """A raw output file that raises `OutputLost` for the first failed write to standard output, and ignores all other
    write errors.

    It raises only once, so that flushing the rest of the buffer at exit does not fail again.
    """

    is_lost = False

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            was_lost, self.is_lost = self.is_lost, True
            if was_lost or self.fileno() != 1:
                return len(data)
            raise OutputLost(error) from error


class _SanitizingWriter(io.TextIOWrapper):
    unescaped: TextIO
    secrets = ""
    """The hex digits of the tokens that must be hidden in the output, separated by spaces."""

    def write(self, text: str, /) -> int:
        if not isinstance(text, str):  # click tries bytes, to learn what kind of stream this is
            return super().write(text)
        given = len(text)
        if self.secrets:
            text = _LONG_HEX_RUN_PATTERN.sub(
                lambda found: REDACTED_TOKEN if found[0].lower() in self.secrets else found[0], text
            )
        super().write(escape_control_chars(text))
        return given


def _make_safe_stream(old: Any, number: int) -> _SanitizingWriter:
    encoding = "utf-8" if old is None or codecs.lookup(old.encoding).name == "ascii" else old.encoding  # as click does
    by_line = old is None or old.line_buffering or old.write_through
    buffer = io.BufferedWriter(_OutputRaisingFirstErrorOnly(number, "w", closefd=False))
    stream = _SanitizingWriter(buffer, encoding, "backslashreplace", line_buffering=by_line, write_through=True)
    stream.unescaped = io.TextIOWrapper(buffer, encoding, "backslashreplace", write_through=True)
    return stream


def install_safe_streams() -> None:
    """Replace standard output and standard error with guarded streams that follow this module's rules. A stream that
    other code has already replaced is left alone."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # It is closed, and the next file would get its number. This one takes it, and fails in the same way.
            os.set_inheritable(os.open(os.devnull, os.O_RDONLY if number else os.O_WRONLY), True)
    if sys.stdin is None:
        sys.stdin = os.fdopen(0, encoding="utf-8", closefd=False)
    if sys.stdout is sys.__stdout__:
        sys.stdout = _make_safe_stream(sys.stdout, 1)
    if sys.stderr is sys.__stderr__:
        sys.stderr = errors = _make_safe_stream(sys.stderr, 2)
        errors.secrets = _token_like_args_and_env()


def _token_like_args_and_env() -> str:
    """Return everything that looks like a token in the command-line arguments and the SHARDKV_ variables, separated by
    spaces, unless it is the name of an existing path.

    These must be hidden because error messages, including click's and Python's, quote wrong values.
    """
    words = [*sys.argv[1:], *(value for name, value in os.environ.items() if name.startswith("SHARDKV_"))]
    found = ((word[: one.end()], one[0]) for word in words for one in TOKEN_PATTERN.finditer(word))
    return " ".join(digits.lower() for path, digits in found if not os.path.lexists(path))


def exempt_key_from_redaction(argument: str) -> None:
    """Allow error messages to show `argument`, a key that may look like a token (such as a SHA-256). It stays hidden if
    it was also given as a token."""
    if isinstance(sys.stderr, _SanitizingWriter):
        for digits in TOKEN_PATTERN.findall(argument):
            sys.stderr.secrets = sys.stderr.secrets.replace(digits.lower(), "", 1)


def hide_token(token: str) -> None:
    """Hide `token` in everything that is written to standard error from here on. This is for a token that was not in an
    argument, such as one from a file."""
    if isinstance(sys.stderr, _SanitizingWriter):
        sys.stderr.secrets += f" {token.lower()}"


def make_output_private() -> None:
    """If standard output is a regular file, let only its owner use it. Call this before a secret is written there. Fail
    if all users may read the file, and that cannot be changed. Raises `OutputLost` if standard output is closed."""
    import fcntl  # Windows lacks it, and loads this module before it is told that commands do not run there

    try:
        descriptor = sys.stdout.fileno()
        mode = os.fstat(descriptor).st_mode
    except OSError:  # it is in memory
        return
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:  # the stand-in for a closed one
        raise OutputLost(OSError(errno.EBADF, ""))
    if not stat.S_ISREG(mode) or not mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    with suppress(OSError):  # it is another user's, or its file system has no modes; some then even report success
        os.fchmod(descriptor, mode & stat.S_IRWXU)
    if os.fstat(descriptor).st_mode & stat.S_IROTH:
        fail(
            "all users may read the file that would get this secret, and its mode cannot be changed: "
            "choose another file, or write to it through `| cat`",
            EXIT_USAGE,
        )


def rich_console(stream: TextIO, width: int | None = None) -> Console:
    """Return a `rich` console on `stream`, for tables and progress bars. It may move the cursor itself, but escapes
    control characters in text and interprets no markup."""
    from rich.console import Console
    from rich.segment import Segment

    class Literal(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(escape_control_chars(text), **options)  # before its width is measured

        def render(self, *arguments: Any, **options: Any) -> Iterable[Segment]:
            for part in super().render(*arguments, **options):
                yield part if part.control else Segment(escape_control_chars(part.text), part.style)

    file = stream.unescaped if isinstance(stream, _SanitizingWriter) else stream
    return Literal(file=file, width=width, markup=False, emoji=False, highlight=False)
