"""The model of a disk: what a power cut may leave of what a program has written. Pure values, without any I/O but that of
`Tree`.

A `Recording` is what a program did to the files in one folder, as a list of steps. A system call has two steps. `BEGIN` is
when the program asked the kernel. From then on a power cut may leave the write on the disk, or some of its sectors. `END` is
when the call returned. Only then is a write surely before a later sync, and only then is a sync done. What a program tells
others (a `Mark`, bytes to a socket) may be known from `BEGIN` on.

docs/reference/disk-model.md has the rules.

A `LossUnit` is one thing that may be found in an older version. A `Choice` says which version of each is on the disk.
"""

from __future__ import annotations

import hashlib
import os
import stat
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from math import prod
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.testkit.powercut.rules import (
    SECTOR_BYTES,
    TOO_MUCH,
    calls_made_durable,
    lengths_to_try,
    unsynced_targets,
)

ROOT = 0
"""The node of the directory that is recorded. It is durable from the start."""
SOCKET = "\0socket"
"""The file of a Unix socket counts as a symbolic link with this target, which no real link can have."""


class CallPhase(Enum):
    """Which end of a call."""

    BEGIN = auto()
    END = auto()


BEGIN, END = CallPhase.BEGIN, CallPhase.END


@dataclass(frozen=True, slots=True)
class NewNode:
    """A file or directory that did not exist. It has no name yet. With a `target`, it is a symbolic link."""

    node: int
    is_directory: bool
    target: str = ""
    mode: int | None = None


@dataclass(frozen=True, slots=True)
class Chmod:
    """A change of the permission mode of a file or directory. Only `check_crashes` records modes."""

    node: int
    mode: int


@dataclass(frozen=True, slots=True)
class Write:
    """Bytes of a file. `synced`: its descriptor is O_DSYNC or O_SYNC, so these bytes are durable at the end of the call."""

    file: int
    offset: int
    data: bytes
    synced: bool = False


@dataclass(frozen=True, slots=True)
class Resize:
    """A file's length is set: cut off, or grown by zeros."""

    file: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class NameChanges:
    """Names in a directory come to mean a node, or nothing; all of one call together, or none."""

    directory: int
    names: tuple[tuple[str, int | None], ...]
    other: int | None = None
    """For a rename between two directories: the other one, whose names change in the same call."""


@dataclass(frozen=True, slots=True)
class Sync:
    """All of a file's bytes and its length, or all names in a directory, are made durable."""

    node: int


@dataclass(frozen=True, slots=True)
class Mark:
    """The recorded program wrote this line to its standard output, or to its file of marks. It may end with a newline."""

    text: str


@dataclass(frozen=True, slots=True)
class SocketData:
    """Bytes on a connection, out or in; no bytes: it is new under this number."""

    socket: int
    out: bool
    data: bytes


Action = NewNode | Chmod | Write | Resize | NameChanges | Sync | Mark | SocketData


@dataclass(frozen=True, slots=True)
class Step:
    """One moment of one call. Both moments of a call have its number."""

    call: int
    moment: CallPhase
    action: Action


@dataclass(frozen=True, slots=True)
class Recording:
    """All steps. `root` is the name of the folder that was recorded. The first `before` steps make what was there before the
    program began."""

    root: str
    steps: tuple[Step, ...]
    before: int = 0
    outside: tuple[str, ...] = ()
    """The paths outside of the folder that the program has written. They may be gone again."""


ZEROS = bytes(SECTOR_BYTES)


@dataclass(frozen=True, slots=True, order=True)
class LossUnit:
    """Something of a node that a crash may leave in an older version: `sector` N of a file, `size`, or call N of the `names`
    in a directory."""

    node: int
    kind: str
    number: int = 0

    def __str__(self) -> str:
        return f"{self.kind} {self.number}" if self.kind != "size" else self.kind


Choice = Mapping[LossUnit, int]
"""Which version of a unit is found: 0 is the durable one. What is not named is the newest."""


@dataclass(slots=True)
class File:
    """`durable` holds the sectors that are durable, `pending` all versions since, each with the call that wrote it."""

    durable: dict[int, bytes] = field(default_factory=dict)
    size_bytes: int = 0
    pending: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    sizes: list[tuple[int, int]] = field(default_factory=list)

    def newest_sector(self, sector: int) -> bytes:
        """What a reader sees now."""
        versions = self.pending.get(sector)
        return versions[-1][1] if versions else self.durable.get(sector, ZEROS)

    @property
    def newest_size_bytes(self) -> int:
        """The length that a reader sees now."""
        return self.sizes[-1][1] if self.sizes else self.size_bytes

    def combination_counts(self, most: int) -> list[int]:
        """For each version of the length, how many combinations the sectors within it have, up to `most`."""
        sectors = sorted(self.pending)
        products = [1]
        for sector in sectors:
            products.append(min(products[-1] * (len(self.pending[sector]) + 1), most))
        sizes = (self.size_bytes, *(size for _, size in self.sizes))
        return [products[bisect_left(sectors, -(-size // SECTOR_BYTES))] for size in sizes]


@dataclass(slots=True)
class Directory:
    """`durable` are the names that are, `pending` the calls since."""

    durable: dict[str, int] = field(default_factory=dict)
    pending: list[tuple[int, NameChanges]] = field(default_factory=list)


class Contents(NamedTuple):
    """A file's bytes, without the zeros at its end, and its length."""

    data: bytes
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Tree:
    """What is found after a crash: the contents of each file by its path, a link's target, or None for a directory."""

    entries: Mapping[str, Contents | str | None]
    hard_links: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The first name of a file with hard links, by each further name. Only a tree made by `read` has it."""

    @property
    def digest(self) -> str:
        """Equal for equal contents."""
        found = hashlib.blake2b(digest_size=16)
        for path in sorted(self.entries):
            file = self.entries[path]
            if isinstance(file, str):
                found.update(f"{path}\0{file!r}\0".encode())
                continue
            found.update(f"{path}\0{file and (file.size_bytes, len(file.data))}\0".encode())
            found.update(file.data if file else b"")
        return found.hexdigest()

    @classmethod
    def read(cls, folder: Path) -> Tree:
        """What is in a folder now. Named pipes and devices are left out."""
        entries: dict[str, Contents | str | None] = {}
        first, hard_links = dict[int, str](), {}
        for path in sorted(folder.rglob("*"), key=str):
            name = path.relative_to(folder).as_posix()
            if path.is_symlink():
                entries[name] = str(path.readlink())
            elif path.is_socket():
                entries[name] = SOCKET
            elif path.is_dir():
                entries[name] = None
            elif path.is_file():
                data = path.read_bytes()
                entries[name] = Contents(data.rstrip(b"\0"), len(data))
                if (other := first.setdefault(path.stat().st_ino, name)) != name:
                    hard_links[name] = other
        return cls(entries, hard_links)

    def write(self, folder: Path) -> None:
        """Make it in a folder that is not there. Zeros at the end of a file take no room."""
        folder.mkdir(parents=True)
        for path in sorted(self.entries):
            file = self.entries[path]
            if file is None:
                (folder / path).mkdir()
                continue
            if isinstance(file, str):
                make_link(folder / path, file)
                continue
            with (folder / path).open("wb") as stream:
                stream.write(file.data)
                stream.truncate(file.size_bytes)


def make_link(path: Path, target: str) -> None:
    """Create a symbolic link to `target` at `path`. If the target is the marker `SOCKET`, create the file of a Unix socket
    on which nobody listens."""
    if target == SOCKET:
        os.mknod(path, stat.S_IFSOCK | 0o755)
    else:
        path.symlink_to(target)


class Disk:
    """A disk as of a step of a recording."""

    def __init__(self) -> None:
        self.files: dict[int, File] = {}
        self.directories: dict[int, Directory] = {ROOT: Directory()}
        self.links: dict[int, str] = {}
        self.gaps: set[str] = set()
        self.unsynced_targets: set[int] = set()
        """See `rules`."""
        self._running: dict[int, Action] = {}
        self._covered: dict[int, frozenset[int]] = {}

    # --- what happens ------------------------------------------------------------------------------------------------

    def apply_step(self, step: Step) -> None:
        """Let one step of the recording happen."""
        if step.moment is BEGIN:
            self._running[step.call] = step.action
            self._begin(step.call, step.action)
        else:
            self._running.pop(step.call, None)
            self._end(step.call, step.action)

    def _begin(self, call: int, action: Action) -> None:
        match action:
            case NewNode(node, is_directory, target):
                if target:
                    self.links[node] = target
                elif is_directory:
                    self.directories[node] = Directory()
                else:
                    self.files[node] = File()
            case Write():
                self._write(call, action)
            case Resize(file, size_bytes):
                self._resize(call, self.files[file], size_bytes)
            case NameChanges():
                self.directories[action.directory].pending.append((call, action))
            case Sync():
                self._covered[call] = frozenset(self._running)  # those that run beside it are not covered by it
            case _:
                pass

    def _end(self, call: int, action: Action) -> None:
        match action:
            case Write(file=file, synced=True):
                self._make_file_durable(self.files[file], lambda other: other == call)
            case Sync(node):
                beside = self._covered.get(call, frozenset())
                if node in self.files:
                    self._make_file_durable(self.files[node], lambda other: other < call and other not in beside)
                elif node in self.directories:
                    self._make_names_durable(node, beside, call)
            case _:
                pass

    def _write(self, call: int, write: Write) -> None:
        file, end = self.files[write.file], write.offset + len(write.data)
        for sector in range(write.offset // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
            start = sector * SECTOR_BYTES
            low, high = max(write.offset, start), min(end, start + SECTOR_BYTES)
            data = write.data[low - write.offset : high - write.offset]
            if len(data) < SECTOR_BYTES:
                before = file.newest_sector(sector)
                data = before[: low - start] + data + before[high - start :]
            file.pending.setdefault(sector, []).append((call, data))
        if end > file.newest_size_bytes:
            self._resize(call, file, end)

    def _resize(self, call: int, file: File, size_bytes: int) -> None:
        if size_bytes < file.newest_size_bytes:
            for sector in sorted(file.durable.keys() | file.pending.keys()):
                kept = max(0, min(SECTOR_BYTES, size_bytes - sector * SECTOR_BYTES))
                if kept < SECTOR_BYTES and (before := file.newest_sector(sector)) != ZEROS:
                    after = before[:kept] + ZEROS[kept:]
                    file.pending.setdefault(sector, []).append((call, after))
        if size_bytes != file.newest_size_bytes:
            sizes, are_all = lengths_to_try(file.newest_size_bytes, size_bytes)
            file.sizes += [(call, size) for size in sizes]
            if not are_all:
                self.gaps.add(TOO_MUCH)

    def _make_file_durable(self, file: File, is_covered: Callable[[int], bool]) -> None:
        for sector in list(file.pending):
            versions = file.pending[sector]
            upto = max((at for at, (call, _) in enumerate(versions, 1) if is_covered(call)), default=0)
            if upto:
                file.durable[sector] = versions[upto - 1][1]
                file.pending[sector] = versions[upto:]
                if not file.pending[sector]:
                    del file.pending[sector]
        upto = max((at for at, (call, _) in enumerate(file.sizes, 1) if is_covered(call)), default=0)
        if upto:
            file.size_bytes = file.sizes[upto - 1][1]
            file.sizes = file.sizes[upto:]

    def _make_names_durable(self, node: int, beside: frozenset[int], call: int) -> None:
        synced = {at: names for at, names in self.directories[node].pending if at < call and at not in beside}
        targets = (one.other for one in synced.values() if one.other is not None and one.names[-1][1] is None)
        self.unsynced_targets = unsynced_targets(self.unsynced_targets, node, targets)
        about: dict[int, set[tuple[int, str]]] = {}
        for directory in self.directories.values():
            for at, names in directory.pending:
                about.setdefault(at, set()).update((names.directory, name) for name, _ in names.names)
        stored = calls_made_durable(synced, sorted(about.items(), reverse=True))
        for directory in self.directories.values():
            for at, names in directory.pending:
                if at in stored:
                    _apply_name_changes(directory.durable, names)
            directory.pending = [one for one in directory.pending if one[0] not in stored]

    # --- what a crash leaves -----------------------------------------------------------------------------------------

    def loss_units(self) -> dict[LossUnit, int]:
        """What may be found in an older version now, with the number of the newest. In a fixed order."""
        found: dict[LossUnit, int] = {}
        for node, file in self.files.items():
            found.update({LossUnit(node, "sector", at): len(file.pending[at]) for at in sorted(file.pending)})
            if file.sizes:
                found[LossUnit(node, "size")] = len(file.sizes)
        for node, directory in self.directories.items():
            atoms = [self._name_change_unit(node, at) for at in range(len(directory.pending))]
            found.update({atom: 1 for atom in atoms if atom.node == node})
        return found

    def count(self, most: int) -> int:
        """How many states `combination` has, up to `most`. Sectors beyond a file's end make no difference."""
        names = sum(atom.kind == "names" for atom in self.loss_units())
        return min(prod(sum(file.combination_counts(most)) for file in self.files.values()) << names, most)

    def combination(self, number: int) -> Choice:
        """The state with this number, from 0."""
        choice = {}
        for node, file in self.files.items():
            number, own = divmod(number, sum(counts := file.combination_counts(number + 1)))
            version = 0
            while own >= counts[version]:
                own, version = own - counts[version], version + 1
            choice[LossUnit(node, "size")] = version
            for sector, versions in sorted(file.pending.items()):
                own, choice[LossUnit(node, "sector", sector)] = divmod(own, len(versions) + 1)
        names = (atom for atom in self.loss_units() if atom.kind == "names")
        return choice | {atom: number >> at & 1 for at, atom in enumerate(names)}

    def _name_change_unit(self, node: int, at: int) -> LossUnit:
        """A rename between two directories is one unit, that of the older directory."""
        call, names = self.directories[node].pending[at]
        if names.other is None or names.other > node:
            return LossUnit(node, "names", at)
        calls = [other for other, _ in self.directories[names.other].pending]
        return LossUnit(names.other, "names", calls.index(call))

    def units_of_call(self, call: int) -> dict[LossUnit, int]:
        """The units that a call has written, each with the version before it."""
        found: dict[LossUnit, int] = {}
        for node, file in self.files.items():
            for sector, versions in file.pending.items():
                for at, (writer, _) in enumerate(versions):
                    if writer == call:
                        found[LossUnit(node, "sector", sector)] = at
        return dict(sorted(found.items()))

    def surviving_tree(self, choice: Choice) -> Tree:
        """The state with these versions."""
        return Tree(dict(self._walk("", ROOT, choice)))

    def _walk(self, prefix: str, node: int, choice: Choice) -> Iterator[tuple[str, Contents | str | None]]:
        for name, child in sorted(self._names(node, choice).items()):
            path = prefix + name
            if child in self.files:
                yield path, self._contents(child, choice)
            elif child in self.links:
                yield path, self.links[child]
            else:
                yield path, None
                yield from self._walk(f"{path}/", child, choice)

    def _names(self, node: int, choice: Choice) -> dict[str, int]:
        directory = self.directories[node]
        names = dict(directory.durable)
        for at, (_, change) in enumerate(directory.pending):
            if choice.get(self._name_change_unit(node, at), 1):
                _apply_name_changes(names, change)
        return names

    def _contents(self, node: int, choice: Choice) -> Contents:
        file = self.files[node]
        size = file.newest_size_bytes
        if file.sizes and (version := choice.get(LossUnit(node, "size"))) is not None:
            size = file.sizes[version - 1][1] if version else file.size_bytes
        written = (max((*file.durable, *file.pending), default=-1) + 1) * SECTOR_BYTES
        data = bytearray(min(size, written))
        for sector, durable in file.durable.items():
            _put_sector(data, sector, durable)
        for sector, versions in file.pending.items():
            version = choice.get(LossUnit(node, "sector", sector), len(versions))
            _put_sector(data, sector, versions[version - 1][1] if version else file.durable.get(sector, ZEROS))
        return Contents(bytes(data.rstrip(b"\0")), size)

    def describe_loss(self, atom: LossUnit, paths: Mapping[int, str]) -> str:
        """What is lost if a unit is found in an older version, for people. `paths` are those of `paths`."""
        if atom.kind != "names":
            return f"{paths.get(atom.node, 'a file without a name')}: {atom}"
        _, change = self.directories[atom.node].pending[atom.number]
        folder = f"{paths[atom.node]}/" if atom.node in paths else ""
        new = [f"{folder}{name} is new" for name, node in change.names if node is not None]
        old = [f"{folder}{name} was removed" for name, node in change.names if node is None]
        return " and ".join([*new, *old])

    def paths(self) -> dict[int, str]:
        """The path of each node that has one, as a reader sees it now."""
        found: dict[int, str] = {}

        def walk(prefix: str, node: int) -> None:
            for name, child in sorted(self._names(node, {}).items()):
                found[child] = prefix + name
                if child in self.directories:
                    walk(f"{prefix}{name}/", child)

        walk("", ROOT)
        return found


def _apply_name_changes(names: dict[str, int], change: NameChanges) -> None:
    for name, node in change.names:
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


def _put_sector(data: bytearray, sector: int, content: bytes) -> None:
    start = sector * SECTOR_BYTES
    if start < len(data):
        data[start : start + SECTOR_BYTES] = content[: len(data) - start]
