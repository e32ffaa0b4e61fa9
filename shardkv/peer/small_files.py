"""The small files in a peer's directory: its tokens, their epoch, its addresses, and the marker of a retired group.

A peer uses what it learns at once, and a worker thread stores it afterwards. All of it can be learned again, so a write
that fails or hangs must not hold up the peer or end it.

**The rules**: a power cut leaves each file with its old or its new contents. The epoch vouches for the list of tokens,
so it is written only when that list is durable.

**The exception**: a stop must not forget a revocation or the retirement, and cannot wait for a slow disk forever. So
these two files then get their names without a sync. A power cut may leave them empty, which lets nobody in: an
unreadable list has no tokens, and an empty marker is a marker.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.peer.atomic_file import RunSync, write_file_atomically
from shardkv.places import EPOCH_FILE, GROUP_RETIRED_FILE
from shardkv.store.directory import sync_directory, sync_file
from shardkv.store.presence import is_symlink

TOKEN_LIST_FILE = "tokens"
_FILES_THAT_KEEP_OUT = (TOKEN_LIST_FILE, GROUP_RETIRED_FILE)
WRITE_RETRY_PAUSE_S = 2.0
"""The pause after a write has failed."""
FINISH_TIMEOUT_S = 3.0
"""How long a replica that ends waits for its small files to be durable, and then again for writes without a sync."""
FAILED_WRITE_HOOKS: list[Callable[[], None]] = []
"""Called when a write has failed or is given up, so that a test's audit expects no more syncs. Empty outside tests."""


def replace_small_file(
    file: Path, data: bytes, *, always_rewrite: bool = False, run_sync: RunSync = operator.call
) -> None:
    """Make `data` the durable contents of `file`. If it has them already, only sync it. Raises `OSError`."""
    # Whoever has a verifier could impersonate a server, and learn the token of a client that connects to it.
    is_secret = file.name == TOKEN_LIST_FILE
    if always_rewrite or not _has_contents(file, data):
        write_file_atomically(file, data, 0o600 if is_secret else 0o666, run_sync)
    else:
        if is_secret and file.stat().st_mode & 0o077:
            with suppress(OSError):  # it is another user's, or its file system has no modes
                file.chmod(0o600)
        run_sync(lambda: sync_file(file))  # whoever wrote it may not have synced it, or its name
    run_sync(lambda: sync_directory(file.parent))


def _has_contents(file: Path, data: bytes) -> bool:
    try:
        return not is_symlink(file) and file.read_bytes() == data
    except OSError:
        return False


def _replace_all(
    directory: Path, contents: Mapping[str, bytes], failed_before: Collection[str], run_sync: RunSync
) -> dict[str, OSError]:
    """Replace the files with these names. Return the reason for each one that is not durable."""
    errors: dict[str, OSError] = {}
    for name in sorted(contents, key=lambda name: name == EPOCH_FILE):  # the epoch comes last
        if name == EPOCH_FILE and TOKEN_LIST_FILE in errors:
            errors[name] = errors[TOKEN_LIST_FILE]
            continue
        try:
            # After a sync has failed, a second sync of the same file can succeed without writing anything.
            replace_small_file(
                directory / name, contents[name], always_rewrite=name in failed_before, run_sync=run_sync
            )
        except OSError as error:
            errors[name] = error
    return errors


def _announce_failed_write() -> None:
    for hook in FAILED_WRITE_HOOKS:
        hook()


class SmallFiles:
    """The writer of one peer's small files.

    Each replica of a process hands it to the next one, because a write may outlive the replica that has begun it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pending: dict[str, bytes] = {}
        self._errors: dict[str, OSError] = {}
        # An abandoned thread keeps its place in the limiter until it ends, so a disk that hangs collects no threads.
        self._one_thread = trio.CapacityLimiter(1)
        self._changing_files = threading.Lock()
        """Held by a thread that writes, except while it syncs."""
        self._latest_writer = 0
        """The thread that has begun the latest write. An earlier one changes nothing more, so it cannot overtake it."""
        self._tasks: trio.Nursery | None = None
        self._has_task = False
        self._trouble: Callable[[str], None] = lambda text: None

    def read(self, name: str) -> bytes:
        """Return the contents of a file, or the newer ones that are not durable yet. Raises `OSError`."""
        return self._pending[name] if name in self._pending else (self._directory / name).read_bytes()

    def store(self, name: str, data: bytes) -> None:
        """Have a file replaced with `data`, and return at once. Store a list of tokens before its epoch."""
        self._pending[name] = data
        self._start_task_if_needed()

    def start(self, tasks: trio.Nursery, trouble: Callable[[str], None]) -> None:
        """Write in `tasks` from now on. `trouble` is called when writes begin to fail."""
        self._tasks, self._trouble, self._has_task = tasks, trouble, False
        self._start_task_if_needed()

    async def finish(self) -> None:
        """Try once more to write what is left, for at most twice `FINISH_TIMEOUT_S`. The `tasks` must have ended."""
        self._tasks = None
        if self._pending:
            with trio.move_on_after(FINISH_TIMEOUT_S) as waiting:
                await self._write_pending()
            if waiting.cancelled_caught:
                _announce_failed_write()
                self._trouble(f"no longer waits for a write that hangs: {', '.join(self._pending)}")
        # They stay pending, so a next replica of this process makes them durable. So does the next start, for the list.
        if vital := {name: data for name, data in self._pending.items() if name in _FILES_THAT_KEEP_OUT}:
            unwritten: Collection[str] = vital
            with trio.move_on_after(FINISH_TIMEOUT_S):
                unwritten = await trio.to_thread.run_sync(
                    self._write, vital, (), lambda sync: None, abandon_on_cancel=True
                )
            if unwritten:
                self._trouble(f"stops without having written {', '.join(unwritten)}")

    def _start_task_if_needed(self) -> None:
        if self._pending and self._tasks is not None and not self._has_task:
            self._has_task = True
            self._tasks.start_soon(self._write_until_durable)

    async def _write_until_durable(self) -> None:
        while self._pending:
            await self._write_pending()
            if self._errors:
                await trio.sleep(WRITE_RETRY_PAUSE_S)
        self._has_task = False

    async def _write_pending(self) -> None:
        # A file stays pending until it is durable: `read` needs it, and nobody learns how an abandoned write ends.
        batch = dict(self._pending)
        errors = await trio.to_thread.run_sync(
            self._write, batch, self._errors, self._sync_unlocked, abandon_on_cancel=True, limiter=self._one_thread
        )
        for name, data in batch.items():
            if name not in errors and self._pending[name] == data:
                del self._pending[name]
        if errors and not self._errors:
            _announce_failed_write()
            name, error = next(iter(errors.items()))
            self._trouble(f"cannot write {self._directory / name}, so a restart may find it outdated: {error.strerror}")
        self._errors = errors

    def _write(
        self, batch: Mapping[str, bytes], failed_before: Collection[str], run_sync: RunSync
    ) -> dict[str, OSError]:
        with self._changing_files:
            trio.from_thread.check_cancelled()
            self._latest_writer = threading.get_ident()
            return _replace_all(self._directory, batch, failed_before, run_sync)

    def _sync_unlocked(self, sync: Callable[[], None]) -> None:
        self._changing_files.release()
        try:
            sync()
        finally:
            self._changing_files.acquire()
            # A later write begins only after this one was abandoned, so this raises. It must do so after an error too,
            # or the clean-up would delete the later write's file.
            if self._latest_writer != threading.get_ident():
                trio.from_thread.check_cancelled()
