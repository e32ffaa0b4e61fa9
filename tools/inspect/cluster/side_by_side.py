"""Starts the readers of large disks before their answers are needed, so that they work side by side.

The caller stays serial, and has no threads. It only announces the questions that it expects to ask:

    with read_ahead(Question.of("outline", place) for place in places):
        for place in places:
            rows = ask("outline", place)

`reader_client.ask` takes over the reader of an equal question, if there is one. While it waits for any answer, the
early answers go to temporary files, and further readers start. Rows, warnings and errors appear only when their
question is asked, so they keep their order. A wrong announcement costs time, and changes no answer.

**The rule**: announce only a question that may be answered at any time from now on. If a running peer must be read
after something else, read that first.
"""

from __future__ import annotations

import os
import select
import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from tempfile import gettempdir
from typing import Any, NamedTuple

from shardkv.tools.inspect.cluster.reader_process import DATABASE_FOLDERS, MAX_SPOOLED_BYTES, ReaderProcess, is_address
from shardkv.tools.inspect.text.formatting import Row
lazy from shardkv.store.data_file import read_file_sizes  # which loads LMDB
lazy from shardkv.store.engine import StoreError

MAX_READER_PROCESSES = 4
"""The maximum number of readers that are started to work at the same time, however many cores there are. Each may hold
a peer's whole window in memory."""
MAX_EARLY_ANSWERS = 8
"""The maximum number of answers that wait for their question. Each holds descriptors and a temporary file."""
LARGE_DISK_BYTES = 4 << 20
"""The used size of a peer's databases from which reading them takes several times as long as starting a reader."""


class Question(NamedTuple):
    """The arguments of one call of `reader_client.ask`."""

    verb: str
    places: tuple[str | Path, ...]
    options: Row

    @classmethod
    def of(cls, verb: str, *places: str | Path, **options: Any) -> Question:
        """Build a question from the arguments that `ask` takes."""
        return cls(verb, places, options)


@dataclass
class _Announced:
    """An announced question, and its reader if that has started early."""

    question: Question
    reader: ReaderProcess | None = None


_announced: ContextVar[tuple[list[_Announced], ...]] = ContextVar("announced", default=())
"""For each open `read_ahead` block, innermost first: the questions that have not been asked yet."""


def reader_limit() -> int:
    """Return how many readers may work at the same time."""
    return min(MAX_READER_PROCESSES, os.process_cpu_count() or 1)


def is_worth_own_reader(place: str | Path) -> bool:
    """Return whether `place` is a large directory, and there is a second core to read it on, and room in `TMPDIR`."""
    # The size behind an address is not known, and its reader would take a core from a running peer.
    if reader_limit() < 2 or is_address(place):
        return False
    used = 0
    for kind in DATABASE_FOLDERS:
        with suppress(OSError, StoreError):  # its reader reports that
            used += read_file_sizes(Path(place, kind)).needed_bytes  # the file's length includes reserved space
    # Early answers, and the readers' copies of running peers, must not take room that one reader at a time would need.
    needed = MAX_EARLY_ANSWERS * MAX_SPOOLED_BYTES + (MAX_READER_PROCESSES + MAX_EARLY_ANSWERS) * used
    return used >= LARGE_DISK_BYTES and _free_temporary_bytes() >= needed


def _free_temporary_bytes() -> int:
    try:
        return shutil.disk_usage(gettempdir()).free
    except OSError:
        return 0


def reader_batches(places: Iterable[Path]) -> Iterator[list[Path]]:
    """Divide `places`, in order, into the shares of single readers. Consecutive small directories share one, which
    saves its start. An address and a large directory each get their own."""
    small: list[Path] = []
    for place in places:
        if is_address(place) or is_worth_own_reader(place):
            yield from filter(None, (small, [place]))
            small = []
        else:
            small.append(place)
    if small:
        yield small


@contextmanager
def read_ahead(questions: Iterable[Question]) -> Iterator[None]:
    """Announce the `questions` that the block expects to ask, in that order. Only those about large directories start
    early. The reader of a question that is passed over, or is left at the end of the block, is terminated.

    Blocks can be nested, and share the limits. A generator must not yield inside one.
    """
    waiting = [_Announced(question) for question in questions if is_worth_own_reader(question.places[0])]
    token = _announced.set((waiting, *_announced.get()) if waiting else _announced.get())
    try:
        yield
    finally:
        _announced.reset(token)
        _close_readers(waiting)


def reader_for(question: Question) -> ReaderProcess:
    """Return the reader that has started early for `question`, or else a new one. The caller must close it."""
    for waiting in _announced.get():
        for number, announced in enumerate(waiting):
            if announced.question == question:
                passed_over, waiting[: number + 1] = waiting[:number], []
                with ExitStack() as on_interrupt:
                    reader = announced.reader or ReaderProcess(*question, tied=True)
                    on_interrupt.callback(reader.close)
                    _close_readers(passed_over)  # or they would count against the limits until the block ends
                    on_interrupt.pop_all()
                return reader
    return ReaderProcess(*question)


def serve_early_readers(awaited: FileIO | None) -> None:
    """Start announced readers and spool their answers, until the pipe `awaited` is readable or no early reader needs
    that. With None, do only what needs no waiting."""
    while spooling := [reader for reader in _start_early_readers() if reader.can_spool]:
        poll = select.poll()
        for pipe in filter(None, (awaited, *(reader.answer_pipe for reader in spooling))):
            poll.register(pipe, select.POLLIN)
        readable = dict(poll.poll(None if awaited else 0))
        for reader in spooling:
            if reader.answer_pipe.fileno() in readable:
                reader.spool()
        if awaited is None or awaited.fileno() in readable:
            return


def _start_early_readers() -> list[ReaderProcess]:
    """Start the readers of the next questions, as far as the limits allow. Return all early readers."""
    waiting = [announced for block in _announced.get() for announced in block]
    readers = [announced.reader for announced in waiting if announced.reader]
    # One core is for the reader whose answer is being awaited.
    free_cores = reader_limit() - 1 - sum(not reader.has_sent_all for reader in readers)
    room = min(free_cores, MAX_EARLY_ANSWERS - len(readers))
    with suppress(OSError):  # for lack of descriptors, say: the question may still get a reader in its turn
        for announced in [one for one in waiting if one.reader is None][:room]:
            announced.reader = ReaderProcess(*announced.question, tied=True)
            readers.append(announced.reader)
    return readers


def _close_readers(unasked: Iterable[_Announced]) -> None:
    with ExitStack() as stack:  # closes the others too if Ctrl-C interrupts one
        for announced in unasked:
            if announced.reader:
                stack.callback(announced.reader.close)
