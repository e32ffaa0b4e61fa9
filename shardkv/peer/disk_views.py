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

import trio

from shardkv.codes import Code, bad_request, error
from shardkv.peer.calls import Call
from shardkv.raftlog.codec import CodecError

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
END_S = 5.0
"""How long a process may take to end after SIGTERM. Then it is killed."""


class _View:
    """One process, and the requests for its pages. Only one request may wait."""

    def __init__(self) -> None:
        self.ask, self.asked = trio.open_memory_channel[Call](1)
        self.scope = trio.CancelScope()
        self.taken: Call | None = None

    async def take(self) -> Call:
        """The next request for a page."""
        self.taken = await self.asked.receive()
        return self.taken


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

    def on_request(self, call: Call) -> None:
        """Answer a PEER_VIEW request, now or when there is output."""
        if not self._command or self._nursery is None:
            call.reply(error(Code.REFUSED, "this peer does not show its disk"))
            return
        try:
            what, argument = call.args
            if what == "open":
                self._open(call, self._nursery, argument)
            elif what == "more":
                self._found(argument).ask.send_nowait(call)
            else:
                self._found(argument).scope.cancel()
                call.reply([int(Code.OK), True])
        except CodecError as problem:
            call.reply(bad_request(problem))
        except (trio.WouldBlock, trio.BrokenResourceError):
            call.reply(error(Code.REFUSED, "another request for this view is waiting, or the view has just ended"))

    def _open(self, call: Call, nursery: trio.Nursery, words: list[str]) -> None:
        if len(self._views) >= VIEWS_MAX:
            call.reply(error(Code.REFUSED, f"{VIEWS_MAX} views are open already"))
            return
        number, self._next = self._next, self._next + 1
        view = self._views[number] = _View()
        call.start(nursery, self._show, number, view, words)
        call.reply([int(Code.OK), number])

    def _found(self, number: int) -> _View:
        if number not in self._views:
            raise CodecError(f"there is no view {number}; it may have ended")
        return self._views[number]

    # --- one view ------------------------------------------------------------------------------------------------

    async def _show(self, number: int, view: _View, words: list[str]) -> None:
        try:
            with view.scope:
                await self._answer(view, words)
        finally:
            del self._views[number]
            left = [] if view.taken is None or view.taken.answered else [view.taken]
            with suppress(trio.WouldBlock):  # a request that arrived while the view ended
                left.append(view.asked.receive_nowait())
            for call in left:
                call.reply(error(Code.REFUSED, f"view {number} has ended"))
            view.asked.close()

    async def _answer(self, view: _View, words: list[str]) -> None:
        command = [*self._command, *words, str(self._directory)]
        try:
            process = await trio.lowlevel.open_process(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        except OSError as problem:
            with trio.move_on_after(IDLE_S):
                (await view.take()).reply(error(Code.REFUSED, f"cannot start the command: {problem.strerror}"))
            return
        assert process.stdout is not None and process.stderr is not None
        try:
            async with trio.open_nursery() as nursery:
                said = bytearray()
                nursery.start_soon(_listen, process.stderr, said)
                await _pages(process, view, said)
                nursery.cancel_scope.cancel()
        finally:
            await _end(process)


async def _listen(stream: trio.abc.ReceiveStream, said: bytearray) -> None:
    """Read standard error, so that the process never blocks on it. Keep only the end."""
    async for piece in stream:
        said += piece
        del said[:-4096]


async def _pages(process: trio.Process, view: _View, said: bytearray) -> None:
    """Answer requests until all output is sent, or until no request came for `IDLE_S`."""
    stdout = process.stdout
    assert isinstance(stdout, trio.lowlevel.FdStream)
    fcntl.fcntl(stdout.fileno(), fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    while True:
        with trio.move_on_after(IDLE_S) as idle:
            call = await view.take()
        if idle.cancelled_caught:
            return
        page: bytes | bytearray | None = None
        with trio.move_on_after(WAIT_S):
            page = await stdout.receive_some(PAGE_BYTES)
        if page is None or page:
            call.reply([int(Code.OK), bytes(page or b""), None, ""])
            continue
        code = await process.wait()
        lines = said.decode("utf-8", "replace").strip().splitlines()
        call.reply([int(Code.OK), b"", code, lines[-1] if lines else ""])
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
