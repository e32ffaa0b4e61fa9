"""The files of a simulated host, and what a crash leaves of them.

Each host has a real folder. `file_calls` tells `HostFolder` what programs do there. When the host crashes, the model
says what is left (`disk`), and the folder is changed to that. What was written in another way, as by a library in C, is
not in the model. Then a crash cannot be simulated, and says so. The files of SQLite and LMDB are the exception: they
are trusted.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from weakref import WeakValueDictionary

from shardkv.tools.testkit.world.base.current import raise_os_error, refuse, unpatched
from shardkv.tools.testkit.world.disk.call_log import CallLog
from shardkv.tools.testkit.world.disk.model import (
    A_PART,
    ALL,
    LOSSES,
    PAGE_BYTES,
    Directory,
    DirectoryTree,
    File,
    NameChange,
    Node,
    Symlink,
)
from shardkv.tools.testkit.world.disk.states import DiskState, UnsyncedChanges


class HostFolder:
    """A host's folder, and what of it is durable. Paths are relative to it, and lead through no symbolic link."""

    def __init__(self, path: Path, most_versions: int) -> None:
        path.mkdir()
        self._most_versions = most_versions
        self.path = path
        self.room_bytes: int | None = None
        """How much files may still grow, while the disk is full."""
        self.errors: tuple[str, Random] | None = None
        """While the disk has errors: whether "writes" or "syncs" fail, or both, and what chooses half of them."""
        self.log: CallLog | None = None
        """In a sweep: the calls of its programs since the last power cut, if there were any."""
        self._databases: set[str] = set()
        """The paths at which databases make and remove files."""
        self.load()

    def load(self) -> None:
        """All that is there now is durable."""
        self._names = DirectoryTree()
        self._by_inode: WeakValueDictionary[int, Node] = WeakValueDictionary()
        self._by_inode[self.path.stat().st_ino] = self._names.root
        self._nameless: dict[int, File] = {}
        self._put_there: dict[str, int] = {}
        """Databases that a program has copied or moved to their place and not synced, each with a hash of its bytes."""
        with unpatched():
            for path, found in _entries(self.path):
                if isinstance(node := self.note_created(path, found, linked=True), File):
                    node.pages, node.size_bytes = _read_pages(self.path / path), found.st_size
        self.sync_all()

    def ensure_exists(self) -> None:
        """If the test has removed the folder, the host has a new, empty disk."""
        if not self.path.exists():
            with unpatched():
                self.path.mkdir()
            self.load()

    # --- finding -------------------------------------------------------------------------------------------------------

    def node_at(self, path: str) -> Node | None:
        """What has this path."""
        node: Node | None = self._names.root
        for name in path.split("/") if path else ():
            node = node.names.get(name) if isinstance(node, Directory) else None
        return node

    def node_by_inode(self, inode: int) -> Node | None:
        """What a descriptor means. It may have no name any more."""
        return self._by_inode.get(inode)

    def _name_change(self, path: str, node: Node | None) -> NameChange:
        above, _, name = path.rpartition("/")
        if not isinstance(directory := self.node_at(above), Directory):  # C code has made it
            directory = self.note_created(above, (self.path / above).lstat())
            self.make_path_durable(above)
        assert isinstance(directory, Directory)
        return NameChange(directory, name, node)

    # --- what programs do ----------------------------------------------------------------------------------------------

    def note_created(self, path: str, found: os.stat_result, *, linked: bool = False) -> Node:
        """Record what is new at `path`. If it is `linked`, it may be one more name of a known file."""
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
        """A file was opened with O_TMPFILE."""
        self._by_inode[inode] = self._nameless[inode] = self._new_file()

    def _new_file(self) -> File:
        return File(most_versions=self._most_versions)

    def before_removal(self, path: str) -> None:
        """Keep what only the real file knows before its name is removed, since a crash may bring the name back."""
        if isinstance(node := self.node_at(path), File):
            with suppress(OSError):
                found = os.lstat(f"{self.path}/{path}")
                node.mode, node.time_s = stat.S_IMODE(found.st_mode), found.st_mtime
                if found.st_nlink == 1:
                    self.untrust_database_file(node, path)

    def remove(self, path: str) -> None:
        """A name is gone."""
        self._put_there.pop(path, None)
        self._names.change(self._name_change(path, None))

    def rename(self, old: str, new: str) -> None:
        """A file or directory has another name. Nothing happens between two names of one file."""
        if (node := self.node_at(old)) is None or node is not self.node_at(new):
            self._put_there.pop(old, None)
            self._put_there.pop(new, None)
            self._names.change(self._name_change(old, None), self._name_change(new, node))

    def sync(self, node: Node | None) -> None:
        """A file's bytes, or a directory's names, are durable."""
        if isinstance(node, File):
            node.sync()
            if self.log is not None:
                self.log.note_sync(node)
        elif isinstance(node, Directory):
            self._names.sync(node)

    def sync_all(self) -> None:
        """All is durable."""
        self._names.sync_all()
        for _, node in self._names.walk():
            self.sync(node)

    def make_path_durable(self, path: str) -> None:
        """A name is durable, and the way to it. The names beside them stay as they are."""
        while path:
            path, _, name = path.rpartition("/")
            if isinstance(directory := self.node_at(path), Directory):
                self._names.sync(directory, name)

    # --- faults ----------------------------------------------------------------------------------------------------------

    def should_fail(self, what: str) -> bool:
        """Whether this write or sync ends with EIO."""
        return self.errors is not None and what in self.errors[0] and self.errors[1].random() < 0.5

    def reserve_space(self, least_bytes: int, most_bytes: int) -> int:
        """How much a file may grow. Raises `OSError` if that is less than the least."""
        if self.room_bytes is None:
            return most_bytes
        if self.room_bytes < least_bytes:
            raise_os_error(errno.ENOSPC)
        taken = min(most_bytes, self.room_bytes)
        self.room_bytes -= taken
        return taken

    # --- databases -------------------------------------------------------------------------------------------------------

    @property
    def has_databases(self) -> bool:
        """Whether a database was opened here."""
        return bool(self._databases)

    def unsynced_folder(self, path: str) -> str:
        """A folder on the way to a path whose name a crash may lose. Empty if there is none."""
        for above in list(map(str, Path(path).parents))[:-1]:
            if (node := self.node_at(above)) is not None and not self._names.is_synced(
                *self._name_change(above, node)[:2]
            ):
                return above
        return ""

    def trust_database_files(self, paths: list[str]) -> None:
        """A database keeps its files at these paths, its data in the first one. Opening it syncs nothing: data that a program
        has put there is at risk until the database writes to it."""
        self._databases.update(paths)
        for path in paths:
            self.rescan_database_files(path)
            if path == paths[0] and self._is_at_risk(path):
                self._put_there[path] = self._hash(path)
            else:
                self._mark_trusted(path)

    def _mark_trusted(self, path: str) -> None:
        self._put_there.pop(path, None)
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
        """A program is about to change the file of a database itself. What is in it now is durable."""
        if file.trusted:
            with unpatched():
                file.trusted, file.pages = False, _read_pages(self.path / path)
                file.size_bytes = (self.path / path).stat().st_size

    def rescan_database_files(self, where: str) -> None:
        """Learn which files databases have made or removed at or below a path."""
        for path in sorted(path for path in self._databases if not where or f"{path}/".startswith(f"{where}/")):
            node, real = self.node_at(path), self.path / path
            if node is None and real.is_file():
                if isinstance(new := self.note_created(path, real.stat()), File):
                    new.trusted = True
                self.make_path_durable(path)
            elif isinstance(node, File) and not real.exists():
                self.remove(path)
                self.make_path_durable(path)
            elif path in self._put_there and isinstance(node, File) and self._hash(path) != self._put_there[path]:
                self._mark_trusted(path)

    # --- a crash ---------------------------------------------------------------------------------------------------------

    def is_synced(self) -> bool:
        """Whether a crash would lose nothing."""
        files = (node for _, node in self._names.walk() if isinstance(node, File))
        return not self._names.pending and all(file.is_synced() for file in files)

    @property
    def has_one_sided_rename(self) -> bool:
        """Whether a rename counts as durable although its target folder was not synced."""
        return bool(self._names.unsynced_targets)

    def unsynced_names(self) -> tuple[set[str], set[str]]:
        """Return the paths of the files with unsynced data, and the names with an unsynced change in their directory."""
        files = {path for path, node in self._names.walk() if isinstance(node, File) and not node.is_synced()}
        return files, {change.name for call in self._names.pending.values() for change in call}

    def unsynced(self) -> UnsyncedChanges:
        """What a crash may lose."""
        return UnsyncedChanges(self._names)

    def check_matches_model(self, host: str, *, swept: bool) -> None:
        """Raise `NotSimulated` if the folder is not what the model says."""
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

    def crash(self, rng: Random, loss: str = "", state: DiskState | None = None) -> list[str]:
        """Of what was not synced, all, nothing or a part is left: as `state` says, or as this one of `LOSSES`, or by chance.
        Returns what has changed, for people."""
        before = dict(self._names.walk())
        self._nameless.clear()
        of_names, of_bytes = LOSSES.get(loss, ("", "")) if state is None else (ALL, ALL)
        left = {} if state is None else self.unsynced().surviving_content(state)
        lost_calls = self._names.crash(rng, of_names, () if state is None else state.lost)
        after = dict(self._names.walk())
        files = (node for node in (*after.values(), *before.values()) if isinstance(node, File))
        was = {file: File(dict(file.pages), file.size_bytes) for file in files if not file.is_synced()}
        if loss and len(was) == 1:
            of_bytes = of_bytes or A_PART
        changed = {file: pages for file in was if (pages := file.crash(rng, of_bytes, left.get(file))) is not None}
        with unpatched():
            self._apply_to_real_folder(before, after, changed)
        for path in list(self._put_there):
            self._mark_trusted(path)
        if self.log is not None:
            self.log.mark_lost_calls(lost_calls, {file: was[file] for file in changed})
            self.log = None
        return list(_format_losses(before, after, {file: was[file].size_bytes for file in changed}))

    def copy_to(self, target: Path) -> None:
        """Make a copy of the real folder. Holes in files stay holes."""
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
        """How the real folder differs from the model."""
        real = dict(_entries(self.path))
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
        """Change the real folder from one to the other. Files that stay keep their inodes, and so their modes and links."""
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
    """Whether a directory on the way to it is another one now."""
    return any(before.get(str(above)) is not after.get(str(above)) for above in Path(path).parents)


def _format_losses(before: dict[str, Node], after: dict[str, Node], sizes: dict[File, int]) -> Iterator[str]:
    """What is not as it was, for people. `sizes` has the files whose bytes have changed, with the lengths that they had."""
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


# --- the real folder -----------------------------------------------------------------------------------------------------


def _entries(folder: Path, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """The files, directories and symbolic links below a folder."""
    for path in sorted(folder.iterdir()):
        found = path.lstat()
        if stat.S_IFMT(found.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            yield prefix + path.name, found
        if stat.S_ISDIR(found.st_mode):
            yield from _entries(path, f"{prefix}{path.name}/")


def _read_pages(path: Path) -> dict[int, bytes]:
    """A file's pages, without the zeros at their ends. Holes are not read."""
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
    """Give the real file these pages, and the length. Its mode and time stay."""
    found = path.stat()
    path.chmod(0o600)
    with path.open("r+b", buffering=0) as real:
        for number in pages:
            os.pwrite(real.fileno(), file.pages[number].ljust(PAGE_BYTES, b"\0"), number * PAGE_BYTES)
        real.truncate(file.size_bytes)
    path.chmod(stat.S_IMODE(found.st_mode))
    os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))


def _recreate_entry(path: Path, node: Node, source: Path | None) -> None:
    """A name is back. `source` is another name of the file, if it has one."""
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
