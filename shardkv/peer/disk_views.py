"""Views of a peer's disk for callers that cannot read its files.

A *view* is the output of one `shardkv inspect` command. The peer runs the command on its own directory, in another
process, and the caller gets the output in pages. The method is `PEER_VIEW`:

    arguments              fields of the OK reply
    ["open", [word ...]]   [number]     starts the command with these words
    ["more", number]       [bytes, exit code | null, last line of standard error]
                                        the output since the last page, at most `PAGE_BYTES`, possibly none;
                                        a reply with an exit code is the last one
    ["close", number]      [true]       ends the process

This module does not know `inspect`. The command comes from `PeerSettings.view_command`; the words and the directory are
added to it.

**The rule**: a view must not disturb its peer. The process may crash on damaged data, and the peer never waits for
it: a page is what the process has written so far. A view ends by itself if its caller does not ask for `IDLE_S`.
"""

from __future__ import annotations

import fcntl
import math
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from shardkv.protocol import Code, bad_request, error
from shardkv.raftlog.codec import CodecError, array
from shardkv.raftlog.net.base import Request

PAGE_BYTES = 64 << 10
"""The most bytes in a page."""
PIPE_BYTES = 256 << 10
"""How much output a process may write before somebody reads it."""
WAIT_S = 0.5
"""How long a request for a page waits for output."""
IDLE_S = 15.0
"""A view ends after this time without a request."""
VIEWS_MAX = 16
"""The most views at the same time. Further ones are refused."""
WORDS_MAX_BYTES = 16 << 10
"""The longest command, in bytes."""
END_S = 5.0
"""How long a process may take to end after SIGTERM. Then it is killed."""


class _View:
    """One process, and the requests for its pages. Only one request may wait."""

    def __init__(self) -> None:
        self.ask, self.asked = trio.open_memory_channel[Request](1)
        self.scope = trio.CancelScope()


class DiskViews:
    """The views of one peer. If `command` is empty, all requests are refused."""

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        self._command = tuple(command)
        self._directory = directory
        self._views: dict[int, _View] = {}
        self._next = 1
        self._nursery: trio.Nursery | None = None

    @property
    def open(self) -> int:
        """How many views are open."""
        return len(self._views)

    async def run(self) -> None:
        """Run until cancelled. This ends all processes."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep(math.inf)

    def on_request(self, request: Request) -> None:
        """Answer a PEER_VIEW request, now or when there is output."""
        if not self._command or self._nursery is None:
            request.reply(error(Code.REFUSED, "this peer does not show its disk"))
            return
        try:
            what, argument = array(request.args, 2)
            match what:
                case "open":
                    self._open(request, self._nursery, _words(argument))
                case "more":
                    self._found(argument).ask.send_nowait(request)
                case "close":
                    self._found(argument).scope.cancel()
                    request.reply([int(Code.OK), True])
                case _:
                    raise CodecError(f"a view takes open, more or close, not {what!r:.40}")
        except CodecError as problem:
            request.reply(bad_request(problem))
        except (trio.WouldBlock, trio.BrokenResourceError):
            request.reply(error(Code.REFUSED, "another request for this view is waiting, or the view has just ended"))

    def _open(self, request: Request, nursery: trio.Nursery, words: list[str]) -> None:
        if len(self._views) >= VIEWS_MAX:
            request.reply(error(Code.REFUSED, f"{VIEWS_MAX} views are open already"))
            return
        number, self._next = self._next, self._next + 1
        view = self._views[number] = _View()
        nursery.start_soon(self._show, number, view, words)
        request.reply([int(Code.OK), number])

    def _found(self, number: Any) -> _View:
        if type(number) is not int or number not in self._views:
            raise CodecError(f"there is no view {number!r:.40}; it may have ended")
        return self._views[number]

    # --- one view ------------------------------------------------------------------------------------------------

    async def _show(self, number: int, view: _View, words: list[str]) -> None:
        try:
            with view.scope:
                await self._answer(view, words)
        finally:
            del self._views[number]
            with suppress(trio.WouldBlock):  # a request that arrived while the view ended
                view.asked.receive_nowait().reply(error(Code.REFUSED, f"view {number} has ended"))
            view.asked.close()

    async def _answer(self, view: _View, words: list[str]) -> None:
        command = [*self._command, *words, str(self._directory)]
        try:
            process = await trio.lowlevel.open_process(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        except OSError as problem:
            with trio.move_on_after(IDLE_S):
                (await view.asked.receive()).reply(error(Code.REFUSED, f"cannot start the command: {problem.strerror}"))
            return
        assert process.stdout is not None and process.stderr is not None
        try:
            async with trio.open_nursery() as nursery:
                said = bytearray()
                nursery.start_soon(_listen, process.stderr, said)
                await _pages(process, view.asked, said)
                nursery.cancel_scope.cancel()
        finally:
            await _end(process)


def _words(value: Any) -> list[str]:
    words = array(value)
    if not all(type(word) is str and "\0" not in word for word in words):
        raise CodecError("the words of a view must be strings")
    if not words or sum(len(word.encode("utf-8", "replace")) for word in words) > WORDS_MAX_BYTES:
        raise CodecError(f"a view needs 1 or more words, with at most {WORDS_MAX_BYTES} bytes together")
    return words


async def _listen(stream: trio.abc.ReceiveStream, said: bytearray) -> None:
    """Read standard error, so that the process never blocks on it. Keep only the end."""
    async for piece in stream:
        said += piece
        del said[:-4096]


async def _pages(process: trio.Process, asked: trio.MemoryReceiveChannel[Request], said: bytearray) -> None:
    """Answer requests until all output is sent, or until no request came for `IDLE_S`."""
    stdout = process.stdout
    assert isinstance(stdout, trio.lowlevel.FdStream)
    fcntl.fcntl(stdout.fileno(), fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    while True:
        with trio.move_on_after(IDLE_S) as idle:
            request = await asked.receive()
        if idle.cancelled_caught:
            return
        page: bytes | bytearray | None = None
        with trio.move_on_after(WAIT_S):
            page = await stdout.receive_some(PAGE_BYTES)
        if page is None or page:
            request.reply([int(Code.OK), bytes(page or b""), None, ""])
            continue
        code = await process.wait()
        lines = said.decode("utf-8", "replace").strip().splitlines()
        request.reply([int(Code.OK), b"", code, lines[-1] if lines else ""])
        return


async def _end(process: trio.Process) -> None:
    """End a process and wait for it, even during a cancellation."""
    with trio.CancelScope(shield=True):
        if process.poll() is None:
            with suppress(ProcessLookupError):
                process.terminate()
            with trio.move_on_after(END_S):
                await process.wait()
            if process.poll() is None:
                process.kill()
        await process.wait()
        for pipe in (process.stdout, process.stderr):
            if pipe is not None:
                await pipe.aclose()
