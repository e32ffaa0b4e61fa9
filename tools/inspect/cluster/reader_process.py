"""One reader process, from its start to its end: its pipes, its temporary folder, and the bytes of its answer.

`reader_client` gives those bytes their meaning, and `side_by_side` decides when a reader starts early.
"""

from __future__ import annotations

import atexit
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from io import FileIO
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO

from shardkv.store.directory import owner_fingerprint
from shardkv.store.held_files import WriterLockFileStatus, writer_lock_file_status
from shardkv.store.presence import exists
from shardkv.store.process_local import ProcessLocal
from shardkv.systems import widen_pipe
from shardkv.tools.cluster.fork_server import (
    StartRequest,
    child_environment,
    get_or_start_fork_server,
    remove_temporary_folder,
)
from shardkv.tools.inspect.text.formatting import Row

DATABASE_FOLDERS = ("log", "state")
ANSWER_PIPE_BUFFER_BYTES = 1 << 20
"""The size of the pipe from a reader process. It is large so that several readers can keep working while their answers
are read in turn."""
MAX_SPOOLED_BYTES = 128 << 20
"""The size of a temporary file from which it takes no more of an early answer. Its reader then waits."""

_folders = ProcessLocal(set[Path])
"""The temporary folders of the readers that are not closed yet."""
_HOST_PORT_PATTERN = re.compile(r"[^/\s]+:\d{1,5}")


def is_address(place: str | Path) -> bool:
    """Return whether `place` is the HOST:PORT of a running peer. An existing path of that name takes precedence."""
    return _HOST_PORT_PATTERN.fullmatch(str(place)) is not None and not exists(Path(place))


class ReaderProcess:
    """The process that answers the query `verb` on `places`. The constructor starts it, and `close` must follow.

    A `tied` reader is terminated if it is closed before its answer has ended, or if this process dies. Any other goes
    on until its next write. After `close`, `status` is its exit code as text, or empty if that is not known, and
    `stderr_lines` has what it has written to standard error.
    """

    def __init__(self, verb: str, places: Sequence[str | Path], options: Row, *, tied: bool = False) -> None:
        self._places, self._tied = places, tied
        self.has_sent_all = False
        self.status = b""
        self.stderr_lines: list[str] = []
        self._spool: IO[bytes] | None = None
        self._unspooled = b""
        """The bytes after those of `_spool`, for which it had no room."""
        words = [verb, json.dumps(options), *map(str, places)]
        # The last place may be a file that is yet to be written, with a name such as `backup-04:30`.
        module = "cluster.remote" if is_address(words[-1]) and is_address(places[0]) else "verbs"
        start = StartRequest([f"shardkv.tools.inspect.{module}"], words, tied=tied)
        self._starts = [_fingerprint_of_last_peer_start(place) for place in places]
        with ExitStack() as ours, ExitStack() as theirs:
            folder = ""
            with suppress(OSError):  # most questions need no temporary files
                # Only a name: until the reader runs, nobody would remove a folder if this process were killed.
                folder = str(Path(gettempdir(), f"shardkv-inspect-{os.urandom(8).hex()}"))
                _folders().add(Path(folder))
                ours.callback(_remove_folder, Path(folder))  # the process may die and leave them
                start = start._replace(temporary_folder=folder)  # and so may this one
            self.answer_pipe, stdout = _open_pipe(ours, theirs)
            self._stderr_pipe, stderr = _open_pipe(ours, theirs)
            environment = {**child_environment(), "TMPDIR": folder}
            self._exit_pipe = ours.enter_context(
                get_or_start_fork_server().start(start, stdout, stderr, environment=environment)
            )
            self._resources = ours.pop_all()

    @property
    def can_spool(self) -> bool:
        """Whether more of the answer may come, and `spool` has room for it."""
        return not self.has_sent_all and not self._unspooled

    def spool(self) -> None:
        """Move what is in `answer_pipe` to a temporary file, so that the reader can go on. Wait if the pipe is empty.
        Call it only if `can_spool`, and before `lines`."""
        self._unspooled = self._receive()
        with suppress(OSError):  # without room, the rest waits in the pipe, and nothing is lost
            if self._unspooled and self._spool is None:
                self._spool = self._resources.enter_context(TemporaryFile(buffering=0))  # noqa: SIM115
            if self._spool is not None and self._spool.tell() < MAX_SPOOLED_BYTES:
                self._unspooled = self._unspooled[self._spool.write(self._unspooled) :]

    def lines(self, meanwhile: Callable[[FileIO | None], None]) -> Iterator[bytes]:
        """Yield the lines of the answer. The last one lacks its newline if the process has ended while it wrote.

        `meanwhile` is called before each read, with the pipe that will be waited for, or else with None. It may do other
        work until that pipe is readable.
        """
        begun: list[bytes] = []
        for chunk in self._chunks(meanwhile):
            start = 0
            while end := chunk.find(b"\n", start) + 1:
                yield b"".join([*begun, chunk[start:end]])
                begun, start = [], end
            begun.append(chunk[start:])
        if rest := b"".join(begun):
            yield rest

    def _chunks(self, meanwhile: Callable[[FileIO | None], None]) -> Iterator[bytes]:
        if self._spool is not None:
            self._spool.seek(0)
            while chunk := self._spool.read(ANSWER_PIPE_BUFFER_BYTES):
                meanwhile(None)
                yield chunk
            self._spool.close()  # which frees its room
        yield self._unspooled
        while not self.has_sent_all:
            meanwhile(self.answer_pipe)
            yield self._receive()

    def _receive(self) -> bytes:
        chunk = self.answer_pipe.read(ANSWER_PIPE_BUFFER_BYTES)
        self.has_sent_all = not chunk
        return chunk

    def close(self) -> None:
        """Wait for the end of the process, and remove its temporary files."""
        with self._resources:
            self.answer_pipe.close()  # first, or a process with more to write would never end
            if self._tied and not self.has_sent_all:  # its next write may be minutes away
                self._exit_pipe.close()
            self.stderr_lines = self._stderr_pipe.read().decode(errors="replace").strip().splitlines()
            self.status = b"" if self._exit_pipe.closed else self._exit_pipe.read()

    def place_whose_peer_started(self) -> str | Path | None:
        """Return the first place whose peer may have written without knowing of this reader, or None."""
        for place, before in zip(self._places, self._starts, strict=True):
            if _fingerprint_of_last_peer_start(place) != before or WriterLockFileStatus.OTHER in (
                writer_lock_file_status(Path(place, kind)) for kind in DATABASE_FOLDERS
            ):
                return place
        return None


def _fingerprint_of_last_peer_start(place: str | Path) -> list[object]:
    """Return a value that is different after each start of the peer in this directory."""
    return [owner_fingerprint(Path(place, kind)) for kind in DATABASE_FOLDERS]


def _open_pipe(ours: ExitStack, theirs: ExitStack) -> tuple[FileIO, int]:
    """Open a pipe. Return the end to read from, which `ours` closes, and the descriptor to write to, which `theirs`
    closes."""
    source, target = os.pipe()
    theirs.callback(os.close, target)
    pipe = ours.enter_context(FileIO(source))
    widen_pipe(source, ANSWER_PIPE_BUFFER_BYTES)
    return pipe, target


@atexit.register
def remove_reader_folders() -> None:
    """Remove the folders of all readers. After an error, a suspended generator may still hold a reader."""
    for folder in list(_folders()):
        _remove_folder(folder)


def _remove_folder(folder: Path) -> None:
    remove_temporary_folder(folder)
    _folders().discard(folder)
