"""Standard output and standard error of a peer's process, which must never block the peer.

A write blocks when nobody reads a pipe or a socket, when a terminal is stopped, or when the disk of a log file hangs.
Setting `O_NONBLOCK` is no cure: it has no effect on files, and it would change the descriptor for every process that
shares it.

**The rule**: only a thread of its own writes to each stream. While the stream accepts output, the caller waits for that
thread, so a line is written when `print` returns. Otherwise the line waits in a bounded queue.
"""

from __future__ import annotations

import atexit
import os
import select
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TextIO

MAX_QUEUED_CHARACTERS = 1 << 20
"""How much text may wait for each stream. Beyond that, the oldest lines are dropped: the last ones say why a peer has
ended."""
WRITE_WAIT_S = 0.05
"""How long a caller waits for a stream that claims to be ready, as a file always does. After such a timeout nobody
waits again until the queue is empty."""
EXIT_FLUSH_TIMEOUT_S = 1.0
"""How long a process that ends waits for its queues."""


class QueuedStream:
    """A wrapper of `sys.stdout` or `sys.stderr` that neither blocks nor raises the stream's errors.

    A background thread writes the lines from a bounded queue, and callers wait for it only briefly. If the queue
    overflows, the oldest lines are dropped. `dropped_line` turns a sentence that says how many into the line that takes
    their place.
    """

    def __init__(self, stream: TextIO, dropped_line: Callable[[str], str]) -> None:
        self.stream = stream
        self._dropped_line = dropped_line
        self._changed = threading.Condition()
        self._lines: deque[str] = deque()
        self._unfinished_line = ""
        self._characters = self._dropped = 0
        self._is_writing = self._is_closed = False
        threading.Thread(target=self._write_lines, name="output", daemon=True).start()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)

    def write(self, text: str) -> int:
        """Queue the complete lines of `text`, and return its length. The rest waits for its line break, or for
        `flush`."""
        with self._changed:
            *lines, self._unfinished_line = (self._unfinished_line + text).split("\n")
            self._queue([f"{line}\n" for line in lines])
            if len(self._unfinished_line) > MAX_QUEUED_CHARACTERS:
                self.flush()
        return len(text)

    def flush(self) -> None:
        """Queue the unfinished line, if any. If the output is blocked, return before it is written."""
        with self._changed:
            rest, self._unfinished_line = self._unfinished_line, ""
            self._queue([rest] if rest else [])

    def wait(self, timeout_s: float) -> bool:
        """Wait until all queued lines are written. Return False after `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(self._is_idle, timeout_s)

    def end(self) -> None:
        """Let the writer thread exit once the queue is empty. This does not wait for it, and does not close the
        stream."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _is_idle(self) -> bool:
        return not (self._lines or self._is_writing)

    def _queue(self, lines: list[str]) -> None:
        if not lines:
            return
        was_idle = self._is_idle()
        self._lines.extend(lines)
        self._characters += sum(map(len, lines))
        while self._characters > MAX_QUEUED_CHARACTERS and len(self._lines) > 1:
            self._characters -= len(self._lines.popleft())
            self._dropped += 1
        self._changed.notify_all()
        if was_idle and self._is_ready(0):
            self.wait(WRITE_WAIT_S)

    def _is_ready(self, timeout_ms: int | None) -> bool:
        """Wait until a write would succeed or fail at once. Return False after `timeout_ms`; None means no limit."""
        poll = select.poll()
        try:
            poll.register(self.stream, select.POLLOUT)
        except OSError, ValueError, TypeError:  # it has no descriptor
            return True
        return bool(poll.poll(timeout_ms))

    def _write_lines(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})  # or `stty tostop` would suspend a background peer
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines or self._is_closed)
                if not self._lines:
                    return
            self._is_ready(None)  # another process may have made the descriptor non-blocking
            with self._changed:
                text, dropped, self._dropped, self._is_writing = self._lines.popleft(), self._dropped, 0, True
                self._characters -= len(text)
            if dropped:
                text = self._dropped_line(f"lines dropped here, because the output was blocked: {dropped}") + text
            with suppress(OSError, ValueError):  # a full disk for logs must not end the peer
                self.stream.write(text)
                self.stream.flush()


def wait_for_output() -> bool:
    """Wait up to `EXIT_FLUSH_TIMEOUT_S` for the queued lines of both streams, and return whether all are written.

    Call it before `os._exit`, which would lose them."""
    streams = [stream for stream in (sys.stdout, sys.stderr) if isinstance(stream, QueuedStream)]
    until = time.monotonic() + EXIT_FLUSH_TIMEOUT_S
    for stream in streams:
        stream.flush()
    written = [stream.wait(max(0.0, until - time.monotonic())) for stream in streams]
    return all(written)


def run_with_queued_output(
    main: Callable[[], int], out_line: Callable[[str], str], error_line: Callable[[str], str]
) -> int:
    """Call `main` with `QueuedStream`s as standard output and standard error, and return its exit code.

    `out_line` and `error_line` are their `dropped_line` functions. If `main` raises, the queues stay in place for the
    traceback. If output is still queued `EXIT_FLUSH_TIMEOUT_S` after `main` has ended, the process ends with
    `os._exit`, because Python's own exit would wait forever.
    """
    pairs = ((sys.stdout, out_line), (sys.stderr, error_line))
    out, errors = (stream and QueuedStream(stream, line) for stream, line in pairs)  # a closed descriptor gives None
    _replace_streams(out, errors)
    atexit.register(_exit_if_blocked, 1)
    code = main()
    atexit.unregister(_exit_if_blocked)
    _exit_if_blocked(code)
    _replace_streams(*(stream for stream, _ in pairs))
    for queued in (out, errors):
        if isinstance(queued, QueuedStream):
            queued.end()
    return code


def _exit_if_blocked(code: int) -> None:
    if not wait_for_output():
        os._exit(code)


def _replace_streams(out: Any, errors: Any) -> None:
    """Replace both streams, also in the `logging` handlers that a program which runs a peer may have created."""
    if (logging := sys.modules.get("logging")) is not None:
        for logger in (logging.root, *logging.root.manager.loggerDict.values()):
            for handler in getattr(logger, "handlers", ()):
                if (stream := vars(handler).get("stream")) is not None and stream in (sys.stdout, sys.stderr):
                    handler.stream = out if stream is sys.stdout else errors
    sys.stdout, sys.stderr = out, errors
