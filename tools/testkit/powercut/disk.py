"""The disk model: what a power cut can leave of the data that a program has written. Only `Tree` and
`make_symlink_or_socket_file` do I/O.

A `Recording` is what a program did to the files in one folder, as a list of steps. A system call has two steps. `BEGIN`
is when the program made the call. From then on, a power cut may leave the write, or some of its sectors, on the disk.
`END` is when the call returned. Only then is a write certain to precede a later sync, and only then is a sync complete.
The program's output (a `ProgramOutputMark`, or bytes to a socket) may be seen by others from `BEGIN` on.

docs/reference/disk-model.md has the rules.

A *node* is the number of a file or directory, like an inode. A `LossUnit` is the smallest piece that a crash can revert
to an older version. A `SurvivingVersions` says which version of each unit is on the disk.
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
    TOO_MANY_STATES_REMARK,
    calls_made_durable,
    lengths_to_try,
)

ROOT_NODE = 0
"""The node of the directory that is recorded. It is durable from the start."""
SOCKET_LINK_TARGET = "\0socket"
"""The file of a Unix socket counts as a symbolic link with this target, which no real link can have."""


class CallPhase(Enum):
    """Whether a step is the beginning or the end of its system call."""

    BEGIN = auto()
    END = auto()


BEGIN, END = CallPhase.BEGIN, CallPhase.END


@dataclass(frozen=True, slots=True)
class NewNode:
    """The creation of a file or directory, which has no name yet. With a `target`, it is a symbolic link."""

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
    """A write of `data` to a file. `synced` is true for O_DSYNC or O_SYNC, which make the bytes durable when the call
    returns."""

    file: int
    offset: int
    data: bytes
    synced: bool = False


@dataclass(frozen=True, slots=True)
class Resize:
    """A change of a file's length, which truncates the file or extends it with zeros."""

    file: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class NameChanges:
    """The changes that one system call makes to the entries of a directory. A crash keeps all of them or none.

    `names` pairs each name with the node that it then refers to, or with None if the name is removed.
    """

    directory: int
    names: tuple[tuple[str, int | None], ...]
    other: int | None = None
    """For a rename between two directories: the other one, whose names change in the same call."""

    @property
    def moves_away(self) -> bool:
        """Whether `directory` is the source of a rename between two directories."""
        return self.other is not None and self.names[-1][1] is None


@dataclass(frozen=True, slots=True)
class Sync:
    """An fsync, which makes a file's contents and length, or a directory's entries, durable."""

    node: int


@dataclass(frozen=True, slots=True)
class ProgramOutputMark:
    """Text that the recorded program wrote to its standard output or to its marks file. It may end with a newline."""

    text: str


@dataclass(frozen=True, slots=True)
class SocketData:
    """Bytes that the program sent (`out`) or received on a socket. Empty `data` announces a new connection with this
    number."""

    socket: int
    out: bool
    data: bytes


Action = NewNode | Chmod | Write | Resize | NameChanges | Sync | ProgramOutputMark | SocketData


@dataclass(frozen=True, slots=True)
class Step:
    """The beginning or the end of one system call. Both steps of a call have the same number `call`."""

    call: int
    moment: CallPhase
    action: Action


@dataclass(frozen=True, slots=True)
class Recording:
    """Everything that a program did to the files in one folder, as a sequence of steps.

    `root` is the folder's name. The first `before` steps create the files that existed before the program started.
    """

    root: str
    steps: tuple[Step, ...]
    before: int = 0
    outside: tuple[str, ...] = ()
    """The paths outside of the folder that the program has written to. Some may have been deleted since."""


ZERO_SECTOR = bytes(SECTOR_BYTES)


@dataclass(frozen=True, slots=True, order=True)
class LossUnit:
    """The smallest part of a file or directory that a crash can revert to an older version.

    `kind` is "sector" (sector `number` of a file), "size" (a file's length), or "names" (unsynced change `number` of a
    directory).
    """

    node: int
    kind: str
    number: int = 0

    def __str__(self) -> str:
        return f"{self.kind} {self.number}" if self.kind != "size" else self.kind


SurvivingVersions = Mapping[LossUnit, int]
"""The version of each unit that survives a crash. 0 is the durable version, and a unit that is not listed has its
newest."""


@dataclass(slots=True)
class File:
    """A modelled file. `durable` and `size_bytes` are its synced sectors and length.

    `pending` and `sizes` list the unsynced versions of each sector and of the length, each with the call that wrote it.
    """

    durable: dict[int, bytes] = field(default_factory=dict)
    size_bytes: int = 0
    pending: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    sizes: list[tuple[int, int]] = field(default_factory=list)

    def newest_sector(self, sector: int) -> bytes:
        """Return the current contents of `sector`, including unsynced writes."""
        versions = self.pending.get(sector)
        return versions[-1][1] if versions else self.durable.get(sector, ZERO_SECTOR)

    @property
    def newest_size_bytes(self) -> int:
        """The current length of the file, including unsynced changes."""
        return self.sizes[-1][1] if self.sizes else self.size_bytes

    def combination_counts(self, most: int) -> list[int]:
        """For each possible length of the file, return how many combinations of sector versions it has, capped at
        `most`."""
        sectors = sorted(self.pending)
        products = [1]
        for sector in sectors:
            products.append(min(products[-1] * (len(self.pending[sector]) + 1), most))
        sizes = (self.size_bytes, *(size for _, size in self.sizes))
        return [products[bisect_left(sectors, -(-size // SECTOR_BYTES))] for size in sizes]


@dataclass(slots=True)
class Directory:
    """A modelled directory: its synced entries (`durable`), and the unsynced changes with their call numbers
    (`pending`)."""

    durable: dict[str, int] = field(default_factory=dict)
    pending: list[tuple[int, NameChanges]] = field(default_factory=list)


class Contents(NamedTuple):
    """A file's bytes, without the zeros at its end, and its length."""

    data: bytes
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Tree:
    """The contents of a folder. `entries` maps each path to a file's contents, a link's target, or None for a
    directory."""

    entries: Mapping[str, Contents | str | None]
    hard_links: Mapping[str, str] = field(default_factory=dict, compare=False)
    """For each additional name of a hard-linked file, its first name. Only `Tree.read` fills this in."""

    @property
    def digest(self) -> str:
        """A hash of the paths and contents, which is equal for equal trees."""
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
        """Read the current contents of `folder`. Named pipes and devices are skipped."""
        entries: dict[str, Contents | str | None] = {}
        first, hard_links = dict[int, str](), {}
        for path in sorted(folder.rglob("*"), key=str):
            name = path.relative_to(folder).as_posix()
            if path.is_symlink():
                entries[name] = str(path.readlink())
            elif path.is_socket():
                entries[name] = SOCKET_LINK_TARGET
            elif path.is_dir():
                entries[name] = None
            elif path.is_file():
                data = path.read_bytes()
                entries[name] = Contents(data.rstrip(b"\0"), len(data))
                if (other := first.setdefault(path.stat().st_ino, name)) != name:
                    hard_links[name] = other
        return cls(entries, hard_links)

    def write(self, folder: Path) -> None:
        """Create `folder`, which must not exist, and write the tree into it. Trailing zeros of a file are written as a
        hole."""
        folder.mkdir(parents=True)
        for path in sorted(self.entries):
            file = self.entries[path]
            if file is None:
                (folder / path).mkdir()
                continue
            if isinstance(file, str):
                make_symlink_or_socket_file(folder / path, file)
                continue
            with (folder / path).open("wb") as stream:
                stream.write(file.data)
                stream.truncate(file.size_bytes)


def make_symlink_or_socket_file(path: Path, target: str) -> None:
    """Create a symbolic link to `target` at `path`. If the target is the marker `SOCKET_LINK_TARGET`, create the file
    of a Unix socket on which nobody listens."""
    if target == SOCKET_LINK_TARGET:
        os.mknod(path, stat.S_IFSOCK | 0o755)
    else:
        path.symlink_to(target)


class Disk:
    """The modelled disk at one step of a recording: what is durable, and which changes a power cut could still lose."""

    def __init__(self) -> None:
        self.files: dict[int, File] = {}
        self.directories: dict[int, Directory] = {ROOT_NODE: Directory()}
        self.links: dict[int, str] = {}
        self.gaps: set[str] = set()
        self._running: dict[int, Action] = {}
        self._covered: dict[int, frozenset[int]] = {}

    # --- what happens ------------------------------------------------------------------------------------------------

    def apply_step(self, step: Step) -> None:
        """Update the disk with the next step of the recording."""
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
                self._covered[call] = frozenset(self._running)  # the sync does not cover calls that are still running
            case _:
                pass

    def _end(self, call: int, action: Action) -> None:
        match action:
            case Write(file=file, synced=True):
                self._make_file_durable(self.files[file], lambda other: other == call)
            case Sync(node):
                concurrent = self._covered.get(call, frozenset())
                if node in self.files:
                    self._make_file_durable(self.files[node], lambda other: other < call and other not in concurrent)
                elif node in self.directories:
                    self._make_names_durable(node, concurrent, call)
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
                if kept < SECTOR_BYTES and (before := file.newest_sector(sector)) != ZERO_SECTOR:
                    after = before[:kept] + ZERO_SECTOR[kept:]
                    file.pending.setdefault(sector, []).append((call, after))
        if size_bytes != file.newest_size_bytes:
            sizes, are_all = lengths_to_try(file.newest_size_bytes, size_bytes)
            file.sizes += [(call, size) for size in sizes]
            if not are_all:
                self.gaps.add(TOO_MANY_STATES_REMARK)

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

    def _make_names_durable(self, node: int, concurrent: frozenset[int], call: int) -> None:
        # A rename between two directories needs a sync of its target.
        pending = [at for at, names in self.directories[node].pending if not names.moves_away]
        synced = {at for at in pending if at < call and at not in concurrent}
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
        """Return each unit that has unsynced changes, with the number of its newest version. The order is
        deterministic."""
        found: dict[LossUnit, int] = {}
        for node, file in self.files.items():
            found.update({LossUnit(node, "sector", at): len(file.pending[at]) for at in sorted(file.pending)})
            if file.sizes:
                found[LossUnit(node, "size")] = len(file.sizes)
        for node, directory in self.directories.items():
            units = [self._name_change_unit(node, at) for at in range(len(directory.pending))]
            found.update({unit: 1 for unit in units if unit.node == node})
        return found

    def count(self, most: int) -> int:
        """Return the number of possible crash states, capped at `most`. Sectors beyond a file's end are ignored."""
        names = sum(unit.kind == "names" for unit in self.loss_units())
        return min(prod(sum(file.combination_counts(most)) for file in self.files.values()) << names, most)

    def combination(self, number: int) -> SurvivingVersions:
        """Return the versions that survive in crash state `number`, which counts from 0 to below `count`."""
        choice = {}
        for node, file in self.files.items():
            number, own = divmod(number, sum(counts := file.combination_counts(number + 1)))
            version = 0
            while own >= counts[version]:
                own, version = own - counts[version], version + 1
            choice[LossUnit(node, "size")] = version
            for sector, versions in sorted(file.pending.items()):
                own, choice[LossUnit(node, "sector", sector)] = divmod(own, len(versions) + 1)
        names = (unit for unit in self.loss_units() if unit.kind == "names")
        return choice | {unit: number >> at & 1 for at, unit in enumerate(names)}

    def _name_change_unit(self, node: int, at: int) -> LossUnit:
        """Return the loss unit for unsynced change `at` of the directory `node`.

        A rename between two directories is a single unit, which belongs to the directory that was created first.
        """
        call, names = self.directories[node].pending[at]
        if names.other is None or names.other > node:
            return LossUnit(node, "names", at)
        calls = [other for other, _ in self.directories[names.other].pending]
        return LossUnit(names.other, "names", calls.index(call))

    def units_of_call(self, call: int) -> dict[LossUnit, int]:
        """Return the unsynced sectors that the system call `call` has written, each with its version before that
        write."""
        found: dict[LossUnit, int] = {}
        for node, file in self.files.items():
            for sector, versions in file.pending.items():
                for at, (writer, _) in enumerate(versions):
                    if writer == call:
                        found[LossUnit(node, "sector", sector)] = at
        return dict(sorted(found.items()))

    def surviving_tree(self, choice: SurvivingVersions) -> Tree:
        """Return the files that a crash leaves if the versions in `choice` survive."""
        return Tree(dict(self._walk("", ROOT_NODE, choice)))

    def _walk(self, prefix: str, node: int, choice: SurvivingVersions) -> Iterator[tuple[str, Contents | str | None]]:
        for name, child in sorted(self._names(node, choice).items()):
            path = prefix + name
            if child in self.files:
                yield path, self._contents(child, choice)
            elif child in self.links:
                yield path, self.links[child]
            else:
                yield path, None
                yield from self._walk(f"{path}/", child, choice)

    def _names(self, node: int, choice: SurvivingVersions) -> dict[str, int]:
        directory = self.directories[node]
        names = dict(directory.durable)
        for at, (_, change) in enumerate(directory.pending):
            if choice.get(self._name_change_unit(node, at), 1):
                _apply_name_changes(names, change)
        return names

    def _contents(self, node: int, choice: SurvivingVersions) -> Contents:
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
            _put_sector(data, sector, versions[version - 1][1] if version else file.durable.get(sector, ZERO_SECTOR))
        return Contents(bytes(data.rstrip(b"\0")), size)

    def describe_loss(self, unit: LossUnit, paths: Mapping[int, str]) -> str:
        """Describe the unit `unit` for a report of what a crash has lost. `paths` is the result of the method
        `paths`."""
        if unit.kind != "names":
            return f"{paths.get(unit.node, 'a file without a name')}: {unit}"
        _, change = self.directories[unit.node].pending[unit.number]
        folder = f"{paths[unit.node]}/" if unit.node in paths else ""
        new = [f"{folder}{name} is new" for name, node in change.names if node is not None]
        old = [f"{folder}{name} was removed" for name, node in change.names if node is None]
        return " and ".join([*new, *old])

    def paths(self) -> dict[int, str]:
        """Return the current path of each node that has a name, including unsynced renames."""
        found: dict[int, str] = {}

        def walk(prefix: str, node: int) -> None:
            for name, child in sorted(self._names(node, {}).items()):
                found[child] = prefix + name
                if child in self.directories:
                    walk(f"{prefix}{name}/", child)

        walk("", ROOT_NODE)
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
