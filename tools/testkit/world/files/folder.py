"""The real folder of a simulated host, kept in step with the model of what a crash leaves of it.

`file_calls` reports to `HostFolder` what programs do in the folder. When the host crashes, the model (package `disk`)
decides what survives, and the real folder is changed to match. Data that was written in another way, such as by a C
library, is missing from the model. A crash then cannot be simulated, and raises `NotSimulated`. The exception is the
files of SQLite and LMDB, which are *trusted* to be durable.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from weakref import WeakValueDictionary

from shardkv.tools.testkit.world.base.current import raise_os_error, refuse, unpatched
from shardkv.tools.testkit.world.disk.call_log import CallLog
from shardkv.tools.testkit.world.disk.model import (
    KEEP_ALL,
    KEEP_PART,
    NAMED_CRASH_LOSSES,
    PAGE_BYTES,
    Directory,
    DirectoryTree,
    File,
    NameChange,
    Node,
    Symlink,
)
from shardkv.tools.testkit.world.disk.states import DiskCrashState, UnsyncedChanges


class HostFolder:
    """A host's real folder, with the model of which changes in it are durable.

    Paths passed to the methods are relative to the folder, and contain no symbolic links.
    """

    def __init__(self, path: Path, most_versions: int) -> None:
        path.mkdir()
        self._most_versions = most_versions
        self.path = path
        self.room_bytes: int | None = None
        """The free space left during a disk-full fault, or None if there is no limit."""
        self.errors: tuple[str, Random] | None = None
        """The current disk-error fault, or None: a text that contains "writes", "syncs" or both, and the generator that
        picks half of them to fail."""
        self.log: CallLog | None = None
        """During a sweep, the log of the programs' file calls since the last power cut. None if there were none."""
        self._databases: set[str] = set()
        """The paths at which SQLite or LMDB may create and remove files."""
        self.load()

    def load(self) -> None:
        """Rebuild the model from the real folder, and treat everything in it as durable."""
        self._names = DirectoryTree()
        self._by_inode: WeakValueDictionary[int, Node] = WeakValueDictionary()
        self._by_inode[self.path.stat().st_ino] = self._names.root
        self._nameless: dict[int, File] = {}
        self._unsynced_databases: dict[str, int] = {}
        """The database files that a program has copied or moved into place without a sync, by path, with a hash of
        their contents."""
        with unpatched():
            for path, found in _walk_entries(self.path):
                if isinstance(node := self.note_created(path, found, linked=True), File):
                    node.pages, node.size_bytes = _read_pages(self.path / path), found.st_size
        self.sync_all()

    def ensure_exists(self) -> None:
        """Recreate the folder as a new, empty disk if the test has removed it."""
        if not self.path.exists():
            with unpatched():
                self.path.mkdir()
            self.load()

    # --- finding
    # -------------------------------------------------------------------------------------------------------

    def node_at(self, path: str) -> Node | None:
        """Return the modelled file, link or directory at `path`, or None if there is none."""
        node: Node | None = self._names.root
        for name in path.split("/") if path else ():
            node = node.names.get(name) if isinstance(node, Directory) else None
        return node

    def node_by_inode(self, inode: int) -> Node | None:
        """Return the modelled node with this real `inode`, or None. This also finds an open file that has been
        unlinked."""
        return self._by_inode.get(inode)

    def _name_change(self, path: str, node: Node | None) -> NameChange:
        above, _, name = path.rpartition("/")
        if not isinstance(directory := self.node_at(above), Directory):  # C code has made it
            directory = self.note_created(above, (self.path / above).lstat())
            self.make_path_durable(above)
        assert isinstance(directory, Directory)
        return NameChange(directory, name, node)

    # --- what programs do
    # ----------------------------------------------------------------------------------------------

    def note_created(self, path: str, found: os.stat_result, *, linked: bool = False) -> Node:
        """Add the new entry at `path`, whose `lstat` result is `found`, to the model, and return its node.

        If `linked`, it may be a hard link to a known file.
        """
        node = self._by_inode.get(found.st_ino) if linked else None
        if stat.S_ISDIR(found.st_mode):
            node = Directory(mode=stat.S_IMODE(found.st_mode))
        elif node is None:
            node = Symlink(str((self.path / path).readlink())) if stat.S_ISLNK(found.st_mode) else self._new_file()
        self._nameless.pop(found.st_ino, None)
        self._by_inode[found.st_ino] = node
        self._names.change(self._name_change(path, node))
        return node

    def note_tmpfile(self, inode: int) -> None:
        """Add a file that was opened with O_TMPFILE, and so has no name yet, to the model."""
        self._by_inode[inode] = self._nameless[inode] = self._new_file()

    def _new_file(self) -> File:
        return File(most_versions=self._most_versions)

    def before_removal(self, path: str) -> None:
        """Save the mode and time of the file at `path` in the model before it is unlinked, since a crash may bring the
        name back.

        The contents of a trusted database file are saved too.
        """
        if isinstance(node := self.node_at(path), File):
            with suppress(OSError):
                found = os.lstat(f"{self.path}/{path}")
                node.mode, node.time_s = stat.S_IMODE(found.st_mode), found.st_mtime
                if found.st_nlink == 1:
                    self.untrust_database_file(node, path)

    def remove(self, path: str) -> None:
        """Record in the model that the entry at `path` was removed."""
        self._unsynced_databases.pop(path, None)
        self._names.change(self._name_change(path, None))

    def rename(self, old: str, new: str) -> None:
        """Record in the model that `old` was renamed to `new`. Nothing changes if both are hard links to the same
        file."""
        if (node := self.node_at(old)) is None or node is not self.node_at(new):
            self._unsynced_databases.pop(old, None)
            self._unsynced_databases.pop(new, None)
            self._names.change(self._name_change(old, None), self._name_change(new, node))

    def sync(self, node: Node | None) -> None:
        """Record an fsync of `node`, which makes a file's contents or a directory's entries durable."""
        if isinstance(node, File):
            node.sync()
            if self.log is not None:
                self.log.note_sync(node)
        elif isinstance(node, Directory):
            self._names.sync(node)

    def sync_all(self) -> None:
        """Make all files and directories in the model durable."""
        self._names.sync_all()
        for _, node in self._names.walk():
            self.sync(node)

    def make_path_durable(self, path: str) -> None:
        """Make the directory entry of `path` and those of its parents durable, without syncing other entries of those
        directories."""
        while path:
            path, _, name = path.rpartition("/")
            if isinstance(directory := self.node_at(path), Directory):
                self._names.sync(directory, name)

    # --- faults
    # ----------------------------------------------------------------------------------------------------------

    def should_fail(self, what: str) -> bool:
        """Decide whether the next call of the kind `what` ("writes" or "syncs") fails with EIO because of a disk-error
        fault."""
        return self.errors is not None and what in self.errors[0] and self.errors[1].random() < 0.5

    def reserve_space(self, least_bytes: int, most_bytes: int) -> int:
        """Take up to `most_bytes` of free space, and return the amount taken. Raises ENOSPC if less than `least_bytes`
        is free."""
        if self.room_bytes is None:
            return most_bytes
        if self.room_bytes < least_bytes:
            raise_os_error(errno.ENOSPC)
        taken = min(most_bytes, self.room_bytes)
        self.room_bytes -= taken
        return taken

    # --- databases
    # -------------------------------------------------------------------------------------------------------

    @property
    def has_databases(self) -> bool:
        """Whether an SQLite or LMDB database has been opened in this folder."""
        return bool(self._databases)

    @property
    def database_paths(self) -> Collection[str]:
        """The paths of the files that databases have or may create."""
        return self._databases

    def database_hashes(self) -> dict[str, int]:
        """Return a hash of each database file that has contents. Lock files are left out, since a reader changes
        them."""
        with unpatched():
            paths = [path for path in self._databases if not path.endswith(("-shm", "lock.mdb", "-lock"))]
            paths = [path for path in paths if (self.path / path).is_file() and (self.path / path).stat().st_size]
        return {path: self._hash(path) for path in paths}

    def unsynced_folder(self, path: str) -> str:
        """Return a parent directory of `path` whose own entry is not durable yet, or "" if there is none."""
        for above in list(map(str, Path(path).parents))[:-1]:
            if (node := self.node_at(above)) is not None and not self._names.is_synced(
                *self._name_change(above, node)[:2]
            ):
                return above
        return ""

    def trust_database_files(self, paths: list[str]) -> None:
        """Mark `paths` as the files of a database, whose contents count as durable. The first is its main data file.

        Opening a database syncs nothing. So a main file that a program has put there without a sync can still be lost,
        until the database writes to it.
        """
        self._databases.update(paths)
        for path in paths:
            self.rescan_database_files(path)
            if path == paths[0] and self._is_at_risk(path):
                self._unsynced_databases[path] = self._hash(path)
            else:
                self._mark_trusted(path)

    def follow_database_files(self, old: str, new: str) -> None:
        """Record that open databases at or below `old` go on to write at `new`."""
        self._databases |= {
            new + path.removeprefix(old) for path in self._databases if f"{path}/".startswith(f"{old}/")
        }

    def _mark_trusted(self, path: str) -> None:
        self._unsynced_databases.pop(path, None)
        if isinstance(node := self.node_at(path), File):
            node.trusted, node.pages = True, {}
            node.sync()
            self.make_path_durable(path)

    def _is_at_risk(self, path: str) -> bool:
        if not isinstance(node := self.node_at(path), File) or not (node.trusted or node.size_bytes):
            return False
        return not node.is_synced() or not self._names.is_synced(*self._name_change(path, node)[:2])

    def _hash(self, path: str) -> int:
        with unpatched():
            return hash(tuple(_read_pages(self.path / path).items()))

    def untrust_database_file(self, file: File, path: str) -> None:
        """Start tracking the trusted database `file` at `path` like any other, because a program is about to change it
        directly.

        Its current contents count as durable.
        """
        if file.trusted:
            with unpatched():
                file.trusted, file.pages = False, _read_pages(self.path / path)
                file.size_bytes = (self.path / path).stat().st_size

    def rescan_database_files(self, where: str) -> None:
        """Update the model with the files that databases have created or removed at or below the path `where` ("" for
        everywhere)."""
        for path in sorted(path for path in self._databases if not where or f"{path}/".startswith(f"{where}/")):
            node, real = self.node_at(path), self.path / path
            if node is None and real.is_file():
                if isinstance(new := self.note_created(path, real.stat()), File):
                    new.trusted = True
                self.make_path_durable(path)
            elif isinstance(node, File) and not real.exists():
                self.remove(path)
                self.make_path_durable(path)
            elif (
                path in self._unsynced_databases
                and isinstance(node, File)
                and self._hash(path) != self._unsynced_databases[path]
            ):
                self._mark_trusted(path)

    # --- a crash
    # ---------------------------------------------------------------------------------------------------------

    def is_synced(self) -> bool:
        """Return whether everything in the folder is durable, so that a crash would lose nothing."""
        files = (node for _, node in self._names.walk() if isinstance(node, File))
        return not self._names.pending and all(file.is_synced() for file in files)

    def unsynced_names(self) -> tuple[set[str], set[str]]:
        """Return the paths of the files with unsynced data, and the names with an unsynced change in their
        directory."""
        files = {path for path, node in self._names.walk() if isinstance(node, File) and not node.is_synced()}
        return files, {change.name for call in self._names.pending.values() for change in call}

    def unsynced(self) -> UnsyncedChanges:
        """Return the changes in the folder that a crash could lose at this moment."""
        return UnsyncedChanges(self._names)

    def check_matches_model(self, host: str, *, swept: bool) -> None:
        """Raise `NotSimulated` if the real folder differs from the model, because something has changed it without
        Python's file calls."""
        __tracebackhide__ = True
        self.ensure_exists()
        with unpatched():
            self.rescan_database_files("")
            unknown = next(self._differences_from_model(dict(self._names.walk())), None)
        if unknown is not None:
            instead = "write with `open`" if swept else "use host.kill(), and random faults without 'crash'"
            raise refuse(
                f"a crash of {host}, whose files were changed past Python's own calls ({unknown}),",
                f"nobody knows what io.FileIO, mmap or a library in C has synced; {instead}, or test the program with "
                "`shardkv powercut`, which sees all writes except those through mmap",
            )

    def crash(self, rng: Random, loss: str = "", state: DiskCrashState | None = None) -> list[str]:
        """Apply a power cut to the model and to the real folder. Return lines that describe what has changed.

        What survives of the unsynced changes is given by `state`, or else by the key `loss` of `NAMED_CRASH_LOSSES`, or
        else is random.
        """
        before = dict(self._names.walk())
        self._nameless.clear()
        of_names, of_bytes = NAMED_CRASH_LOSSES.get(loss, ("", "")) if state is None else (KEEP_ALL, KEEP_ALL)
        left = {} if state is None else self.unsynced().surviving_content(state)
        lost_calls = self._names.crash(rng, of_names, () if state is None else state.lost)
        after = dict(self._names.walk())
        files = (node for node in (*after.values(), *before.values()) if isinstance(node, File))
        was = {file: File(dict(file.pages), file.size_bytes) for file in files if not file.is_synced()}
        if loss and len(was) == 1:
            of_bytes = of_bytes or KEEP_PART
        changed = {file: pages for file in was if (pages := file.crash(rng, of_bytes, left.get(file))) is not None}
        with unpatched():
            self._apply_to_real_folder(before, after, changed)
        for path in list(self._unsynced_databases):
            self._mark_trusted(path)
        if self.log is not None:
            self.log.mark_lost_calls(lost_calls, {file: was[file] for file in changed})
            self.log = None
        return list(_format_losses(before, after, {file: was[file].size_bytes for file in changed}))

    def copy_to(self, target: Path) -> None:
        """Copy the real folder to the new directory `target`. Sparse files stay sparse."""
        with unpatched():
            target.mkdir()
            for path, node in self._names.walk():
                if isinstance(node, File):
                    found = (self.path / path).stat()
                    mode = stat.S_IMODE(found.st_mode)
                    copy = File(_read_pages(self.path / path), found.st_size, mode=mode, time_s=found.st_mtime)
                    _recreate_entry(target / path, copy, None)
                else:
                    _recreate_entry(target / path, node, None)

    def _differences_from_model(self, known: dict[str, Node]) -> Iterator[str]:
        """Yield a phrase for each difference between the real folder and `known`, the model's nodes by path."""
        real = dict(_walk_entries(self.path))
        yield from (f"{path} is there" for path in real if path not in known)
        for path, node in known.items():
            if path not in real:
                yield f"{path} is gone"
            elif isinstance(node, File) and not node.trusted:
                pages = {number: kept for number, page in node.pages.items() if (kept := page.rstrip(b"\0"))}
                if real[path].st_size != node.size_bytes or _read_pages(self.path / path) != pages:
                    yield f"{path} has other contents"

    def _apply_to_real_folder(
        self, before: dict[str, Node], after: dict[str, Node], changed: dict[File, list[int]]
    ) -> None:
        """Change the real folder from the tree `before` to the tree `after`, and rewrite the `changed` pages of each
        file.

        Surviving files keep their inodes, and so their modes and hard links.
        """
        places: dict[Node, Path] = {node: self.path / path for path, node in before.items() if isinstance(node, File)}
        for file, pages in changed.items():
            if file in places:
                _write_pages(places[file], file, pages)
        new = {
            path: node
            for path, node in after.items()
            if before.get(path) is not node or _has_parent_changed(path, before, after)
        }
        aside = {node: self.path.parent / f".aside {at}" for at, node in enumerate(new.values()) if node in places}
        for node, place in aside.items():
            os.link(places[node], place)
        for path, node in reversed(before.items()):
            if path in new or path not in after:
                (self.path / path).rmdir() if isinstance(node, Directory) else (self.path / path).unlink()
        sources = dict(aside)
        for path, node in new.items():
            _recreate_entry(self.path / path, node, sources.get(node))
            sources.setdefault(node, self.path / path)
            self._by_inode[(self.path / path).lstat().st_ino] = node
        for place in aside.values():
            place.unlink()


def _has_parent_changed(path: str, before: dict[str, Node], after: dict[str, Node]) -> bool:
    """Return whether any parent directory of `path` is a different node in `after` than in `before`."""
    return any(before.get(str(above)) is not after.get(str(above)) for above in Path(path).parents)


def _format_losses(before: dict[str, Node], after: dict[str, Node], sizes: dict[File, int]) -> Iterator[str]:
    """Yield a phrase for each path that a crash has changed from `before` to `after`.

    `sizes` has the previous length of each file whose contents have changed.
    """
    for path in sorted({*before, *after}):
        was, now = before.get(path), after.get(path)
        if now is None:
            yield f"{path} is gone"
        elif was is None:
            yield f"{path} is there"
        elif was is not now:
            yield f"{path} is an older one"
        elif isinstance(now, File) and now in sizes:
            same = now.size_bytes == sizes[now]
            yield f"{path} has other contents" if same else f"{path} has {now.size_bytes} of {sizes[now]} bytes"


# --- the real folder
# -----------------------------------------------------------------------------------------------------


def _walk_entries(folder: Path, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and `lstat` result of each file, directory and symbolic link below `folder`, parents
    first."""
    for path in sorted(folder.iterdir()):
        found = path.lstat()
        if stat.S_IFMT(found.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            yield prefix + path.name, found
        if stat.S_ISDIR(found.st_mode):
            yield from _walk_entries(path, f"{prefix}{path.name}/")


def _read_pages(path: Path) -> dict[int, bytes]:
    """Read the real file at `path` into pages by number, without their trailing zeros. Holes and all-zero pages are
    omitted."""
    pages = {}
    with path.open("rb", buffering=0) as file:
        fd, end, size = file.fileno(), 0, path.stat().st_size
        while end < size:
            try:
                begin = os.lseek(fd, end, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:  # only a hole is left
                    raise
                break
            end = os.lseek(fd, begin, os.SEEK_HOLE)
            for number in range(begin // PAGE_BYTES, -(-end // PAGE_BYTES)):
                if page := os.pread(fd, PAGE_BYTES, number * PAGE_BYTES).rstrip(b"\0"):
                    pages[number] = page
    return pages


def _write_pages(path: Path, file: File, pages: list[int]) -> None:
    """Write the `pages` and the length of the modelled `file` to the real file at `path`, keeping its mode and
    times."""
    found = path.stat()
    path.chmod(0o600)
    with path.open("r+b", buffering=0) as real:
        for number in pages:
            os.pwrite(real.fileno(), file.pages[number].ljust(PAGE_BYTES, b"\0"), number * PAGE_BYTES)
        real.truncate(file.size_bytes)
    path.chmod(stat.S_IMODE(found.st_mode))
    os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))


def _recreate_entry(path: Path, node: Node, source: Path | None) -> None:
    """Create the real file, link or directory for `node` at `path`. If `source` is given, a file is hard-linked to
    it."""
    if isinstance(node, Symlink):
        path.symlink_to(node.target)
    elif isinstance(node, Directory):
        path.mkdir(node.mode | 0o700)
    elif source is not None:
        os.link(source, path)
    else:
        path.touch()
        _write_pages(path, node, [number for number, page in node.pages.items() if page])
        path.chmod(node.mode)
        os.utime(path, (node.time_s, node.time_s))
