"""The audit of the syncs with which a real peer's own code renames something into its directory. LMDB's commits are not
seen here. It needs no power cut, because it watches the calls.

**The rules**: what the peer has written is synced before it is renamed. The directory of the new name is synced
afterwards: before that name is used again, before the peer stops, and within `WAIT_STEPS`.

A peer that is killed first, or ends with an error, has broken no rule. After a write of its small files has failed or
was given up, it may write without syncs (`shardkv.peer.small_files`), so the audit of that process ends. Files that are
never renamed, such as those of past/, are not audited.
"""

from __future__ import annotations

import fcntl
import os
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from shardkv.peer.small_files import FAILED_WRITE_HOOKS
from shardkv.store.directory import LOCK_FILE
from shardkv.tools.testkit.audit.results import CheckProgress, MissingSync, ReportResultCallback

WAIT_STEP_S = 0.05
WAIT_STEPS = 200
"""For how many steps of `WAIT_STEP_S` a peer may put off the sync of a directory. The sync only has to begin, so a slow
disk does not count. And a pause of the process, however long, is one step."""


class _Inode(NamedTuple):
    device: int
    number: int


class _Contents(NamedTuple):
    """What changes when a file is written."""

    size_bytes: int
    modified_ns: int


class _UnsyncedName(NamedTuple):
    """A rename whose `directory` has had no sync yet. `settled` is set when nobody need wait for that any more."""

    directory: _Inode
    settled: threading.Event


def _inode(status: os.stat_result) -> _Inode:
    return _Inode(status.st_dev, status.st_ino)


def _contents(status: os.stat_result) -> _Contents:
    return _Contents(status.st_size, status.st_mtime_ns)


@contextmanager
def auditing_syncs(peer: str, directory: Path, report: ReportResultCallback) -> Iterator[None]:
    """Audit this process's renames into the `directory` of `peer` during the block. A block that ends without an
    exception is a clean stop."""
    audit = _SyncAudit(peer, directory, report)
    with ExitStack() as undo:

        def wrap(module: object, name: str, wrapper: Callable[..., Any]) -> None:
            original = getattr(module, name)
            undo.callback(setattr, module, name, original)
            setattr(module, name, partial(wrapper, original))

        wrap(os, "mkdir", audit.mkdir)
        wrap(os, "rename", audit.rename)
        wrap(os, "replace", audit.rename)
        wrap(os, "fsync", audit.sync)
        if sys.platform == "darwin":
            wrap(fcntl, "fcntl", audit.fcntl)
        else:
            wrap(os, "fdatasync", audit.sync)
        FAILED_WRITE_HOOKS.append(audit.end)
        undo.callback(FAILED_WRITE_HOOKS.remove, audit.end)
        undo.callback(audit.end)
        yield
        audit.check_stop()


class _SyncAudit:
    """The audit of one process. Any thread may call it. A method that stands for a system call gets the original."""

    def __init__(self, peer: str, directory: Path, report: ReportResultCallback) -> None:
        self._peer = peer
        self._directory = Path(os.path.realpath(directory))
        self._report = report
        self._lock = threading.Lock()
        self._has_ended = False
        self._synced: dict[_Inode, _Contents] = {}
        """What each file held at its latest sync."""
        self._new_folders: dict[Path, bool] = {}
        """The folders that this process has made and not renamed yet, and whether each has had a sync."""
        self._unsynced_names: dict[Path, _UnsyncedName] = {}
        # The peer may set aside what it has found. That is not its own writing.
        with suppress(OSError):
            for path in self._directory.iterdir():
                status = path.lstat()
                self._synced[_inode(status)] = _contents(status)
        self._report_progress()  # the run before may have died between a rename and its sync

    def mkdir(self, original: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
        """Make a folder, and remember that it is the peer's own writing."""
        original(path, *args, **options)
        if (folder := self._own_path(path)) is not None:
            with self._lock:
                self._new_folders[folder] = False

    def sync(self, original: Callable[[Any], object], file: Any) -> Any:
        """Sync a file or a directory, and remember that."""
        handle = file if isinstance(file, int) else file.fileno()
        before = os.fstat(handle)
        # The attempt counts: the peer is not to blame if its disk then hangs or fails.
        if stat.S_ISDIR(before.st_mode):
            self._note_directory_sync(_inode(before))
            return original(file)
        result = original(file)
        after = os.fstat(handle)  # on a network file system, the sync can change the file's time
        with self._lock:
            self._synced[_inode(after)] = _contents(after)
        return result

    if sys.platform == "darwin":

        def fcntl(self, original: Callable[..., Any], file: Any, command: int, *args: Any) -> Any:
            """Call `fcntl`, which is how macOS syncs."""
            if command == fcntl.F_FULLFSYNC:
                return self.sync(lambda same: original(same, command), file)
            return original(file, command, *args)

    def rename(self, original: Callable[..., None], old: Any, new: Any, **options: Any) -> None:
        """Rename a file or a folder, report the syncs that should have come before, and wait for the one after."""
        if (target := self._own_path(new)) is None:
            original(old, new, **options)
            return
        source = _real_path(old)
        unsynced: list[Path] = []
        with suppress(OSError):  # the rename fails too, or somebody is deleting the files
            unsynced = self._take_unsynced_parts(source)
        with self._lock:
            if target in self._unsynced_names:
                self._fail_for_name(target, "before the next rename to that name")
        original(old, new, **options)
        with self._lock:
            if self._has_ended:
                return
            for part in unsynced:
                name = self._name(target / part.relative_to(source))
                self._fail(f"{name}: it had no fsync before {source.name} was renamed to {target.name}")
            with suppress(OSError):  # somebody has deleted the directory
                self._expect_directory_sync(target)

    def check_stop(self) -> None:
        """Report the renames that a peer which stops cleanly leaves without a sync."""
        with self._lock:
            for target in list(self._unsynced_names):
                self._fail_for_name(target, "before the peer stopped")

    def end(self) -> None:
        """Expect no more syncs of this process."""
        with self._lock:
            self._has_ended = True
            for target in list(self._unsynced_names):
                self._settle(target)

    def _own_path(self, path: Any) -> Path | None:
        """Return the real path of a name in the peer's directory, or None for any other."""
        real = _real_path(path)
        return real if real.parent.is_relative_to(self._directory) else None

    def _take_unsynced_parts(self, source: Path) -> list[Path]:
        """Return what the peer has written of `source` without a sync. Forget the syncs: inodes are used again."""
        with self._lock:
            is_synced_folder = self._new_folders.pop(source, None)
        if not source.is_dir():
            return [] if self._take_file_sync(source) else [source]
        # An older folder, such as a damaged state/, is only set aside.
        if is_synced_folder is None:
            return []
        # A lock file holds no data. A folder in this one is checked if it gets its own name by a rename.
        files = [path for path in sorted(source.iterdir()) if path.is_file() and path.name != LOCK_FILE]
        unsynced = [path for path in files if not self._take_file_sync(path)]
        return unsynced if is_synced_folder else [*unsynced, source]

    def _take_file_sync(self, file: Path) -> bool:
        status = file.lstat()
        with self._lock:
            return self._synced.pop(_inode(status), None) == _contents(status)

    def _note_directory_sync(self, directory: _Inode) -> None:
        with self._lock:
            for target, name in list(self._unsynced_names.items()):
                if name.directory == directory:
                    self._settle(target)
            for folder in self._new_folders:
                with suppress(OSError):  # it was deleted
                    self._new_folders[folder] |= _inode(folder.stat()) == directory

    def _wait_for_directory_sync(self, target: Path, name: _UnsyncedName) -> None:
        for _ in range(WAIT_STEPS):
            if name.settled.wait(WAIT_STEP_S):
                return
        with self._lock:
            if not name.settled.is_set():
                self._fail_for_name(target, "afterwards")

    # --- with the lock held ------------------------------------------------------------------------------------------

    def _expect_directory_sync(self, target: Path) -> None:
        name = _UnsyncedName(_inode(target.parent.stat()), threading.Event())
        self._unsynced_names[target] = name
        self._report_progress()
        threading.Thread(target=self._wait_for_directory_sync, args=(target, name), name="audit", daemon=True).start()

    def _fail_for_name(self, target: Path, when: str) -> None:
        if os.path.lexists(target):  # otherwise somebody has deleted it, perhaps with its directory
            self._fail(f"the rename to {self._name(target)}: its directory had no fsync {when}")
        self._settle(target)

    def _fail(self, loss: str) -> None:
        self._report(MissingSync(self._peer, f"a power cut could lose {loss}"))

    def _settle(self, target: Path) -> None:
        self._unsynced_names.pop(target).settled.set()
        self._report_progress()

    def _report_progress(self) -> None:
        self._report(CheckProgress(self._peer, "syncs", is_open=bool(self._unsynced_names)))

    def _name(self, path: Path) -> Path:
        return path.relative_to(self._directory)


def _real_path(path: Any) -> Path:
    """Resolve the links above a name. A rename does not follow the name itself."""
    given = Path(os.fsdecode(path))
    return Path(os.path.realpath(given.parent)) / given.name
