"""Enumeration of every state in which a power cut can leave a disk, by the rules in `model`. No I/O.

A `DiskCrashState` consists of indexes, not of objects or bytes. So a state that was listed in one run of a test can be
reproduced in a later run.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, pairwise, product, zip_longest
from random import Random
from typing import NamedTuple

from shardkv.tools.testkit.powercut.rules import SECTOR_BYTES, lengths_to_try
from shardkv.tools.testkit.world.disk.model import (
    MAX_UNSYNCED_PAGES_FOR_TEARING,
    PAGE_BYTES,
    Directory,
    DirectoryTree,
    File,
    Node,
)

MAX_DUPLICATES_IN_A_ROW = 20_000
"""The number of consecutive combinations without a new state after which the enumeration gives up."""


class FileCrashState(NamedTuple):
    """The crash state of one file: the index of its length, and the index of each unsynced block's version. 0 is the
    durable one."""

    length: int
    versions: tuple[int, ...]


class DiskCrashState(NamedTuple):
    """The crash state of a disk: the positions of the unsynced directory changes that are lost, and each unsynced
    file's state by node number."""

    lost: frozenset[int]
    files: dict[int, FileCrashState]


class _UnsyncedFile:
    """The lengths and block versions that a crash can leave of one file. A block is a sector, or a page if many pages
    are unsynced."""

    def __init__(self, file: File) -> None:
        older, sizes = file.unsynced()
        self.block_bytes = SECTOR_BYTES if len(older) <= MAX_UNSYNCED_PAGES_FOR_TEARING else PAGE_BYTES
        self.exact = self.block_bytes == SECTOR_BYTES and not file.has_dropped_versions
        self.pages = {number: [*older[number], file.pages.get(number, b"")] for number in sorted(older)}
        self.starts = [page * PAGE_BYTES + at for page in self.pages for at in range(0, PAGE_BYTES, self.block_bytes)]
        self.lengths = sizes[:1]
        for before, after in pairwise(sizes):
            new, are_all = lengths_to_try(before, after)
            self.exact &= are_all
            self.lengths += new

    def _read(self, start: int, version: int, size_bytes: int) -> bytes:
        page, at = divmod(start, PAGE_BYTES)
        return self.pages[page][version][at : at + size_bytes].ljust(size_bytes, b"\0")

    def equal_versions(self, start: int, size_bytes: int) -> tuple[int, ...]:
        """For each version of the `size_bytes` bytes at `start`, return the index of the latest version with the same
        contents."""
        found = [self._read(start, version, size_bytes) for version in range(len(self.pages[start // PAGE_BYTES]))]
        latest = {data: version for version, data in enumerate(found)}
        return tuple(latest[data] for data in found)

    def surviving_content(self, state: FileCrashState) -> tuple[int, dict[int, bytes]]:
        """Return the file's length and the contents of its unsynced pages in the crash state `state`."""
        size_bytes, pages = self.lengths[state.length], dict.fromkeys(self.pages, b"")
        for start, version in zip(self.starts, state.versions, strict=True):
            if start < size_bytes:
                pages[start // PAGE_BYTES] += self._read(start, version, min(self.block_bytes, size_bytes - start))
        return size_bytes, pages


class UnsyncedChanges:
    """The files and directory changes of a disk that are not durable at one moment, and that a power cut could lose."""

    def __init__(self, names: DirectoryTree) -> None:
        self.calls = list(names.pending.values())
        self.nodes: dict[Node, int] = {names.root: 0}
        """A number for each file, link and directory that could have a name after a crash."""
        directories = [names.root]
        for directory in directories:
            changes = (change for call in directory.pending for change in names.pending[call])
            for node in (*directory.durable.values(), *(one.node for one in changes if one.directory is directory)):
                if node is not None and node not in self.nodes:
                    self.nodes[node] = len(self.nodes)
                    directories += [node] if isinstance(node, Directory) else []
        self.files = {one: _UnsyncedFile(one) for one in self.nodes if isinstance(one, File) and not one.is_synced()}
        self.exact = not names.has_dropped_history and all(file.exact for file in self.files.values())
        """False if there are so many unsynced changes that the model omits some crash states."""

    def shape(self) -> int:
        """Return a hash of the structure of the unsynced changes. If two disks have the same, a `DiskCrashState` of one
        applies to the other."""
        files = (
            (self.nodes[node], len(file.lengths), *map(len, file.pages.values())) for node, file in self.files.items()
        )
        return hash((len(self.calls), *files))

    def surviving_content(self, state: DiskCrashState) -> dict[File, tuple[int, dict[int, bytes]]]:
        """Return the surviving length and unsynced pages of each file that `state` has an entry for."""
        chosen = ((node, state.files.get(self.nodes[node])) for node in self.files)
        return {node: self.files[node].surviving_content(left) for node, left in chosen if left is not None}


class _FileCrashStates:
    """The crash states of one file. It stores none of the file's bytes, because a sweep keeps such an object for each
    crash point."""

    def __init__(self, file: _UnsyncedFile) -> None:
        self._lengths, self._starts, block = file.lengths, file.starts, file.block_bytes
        self._whole = [file.equal_versions(start, block) for start in file.starts]
        self._tails = {
            (size - size % block, size): file.equal_versions(size - size % block, size % block)
            for size in file.lengths
            if size % block and size // PAGE_BYTES in file.pages
        }
        self.lost = FileCrashState(0, (0,) * len(self._whole))
        self.kept = FileCrashState(len(file.lengths) - 1, tuple(len(equals) - 1 for equals in self._whole))
        self.changed = [block for block, equals in enumerate(self._whole) if len(set(equals)) > 1]

    def _versions_within(self, size: int) -> list[tuple[int, ...]]:
        """Return the result of `equal_versions` for each unsynced block that begins within the first `size` bytes."""
        blocks = zip(self._starts, self._whole, strict=True)
        return [self._tails.get((start, size), equals) for start, equals in blocks if start < size]

    def key(self, state: FileCrashState) -> tuple[int, ...]:
        """Return a key for `state` that is equal for states which leave the same file contents."""
        size = self._lengths[state.length]
        return size, *(
            equals[version] for equals, version in zip(self._versions_within(size), state.versions, strict=False)
        )

    def all_states(self) -> Iterator[FileCrashState]:
        """Yield each crash state of the file with distinct contents once."""
        for size, length in {size: length for length, size in enumerate(self._lengths)}.items():
            for versions in product(*(sorted(set(equals), reverse=True) for equals in self._versions_within(size))):
                yield FileCrashState(length, versions + self.kept.versions[len(versions) :])

    def with_one_block(self, block: int, usual: FileCrashState, other: FileCrashState) -> FileCrashState:
        """Return the state with the newest length, in which `block` is as in `other` and all other blocks are as in
        `usual`."""
        versions = (*usual.versions[:block], other.versions[block], *usual.versions[block + 1 :])
        return FileCrashState(self.kept.length, versions)

    def random_state(self, rng: Random) -> FileCrashState:
        """Return a random crash state of the file."""
        share, newest = rng.choice((0.0, 0.5, 0.9)), (self.kept.length, *self.kept.versions)
        length, *versions = (last if rng.random() < share else rng.randint(0, last) for last in newest)
        return FileCrashState(length, tuple(versions))


class DiskCrashStates:
    """An iterable over the distinct crash states of a disk. `rng` changes only their order.

    First come the states with everything lost and everything kept, then those with only one change lost or only one
    kept, and then all others.
    """

    def __init__(self, disk: UnsyncedChanges, rng: Random) -> None:
        self.shape, self.exact, self._rng = disk.shape(), disk.exact, rng
        number = disk.nodes
        self._files = {number[node]: _FileCrashStates(file) for node, file in disk.files.items()}
        self._calls = [
            [(number[where], name, number[node] if node else None) for where, name, node in call if where in number]
            for call in disk.calls
        ]
        self._needs: list[set[int]] = []
        """For each unsynced directory change, the earlier ones that must also survive if it does."""
        latest: dict[tuple[Directory, str], int] = {}
        for at, call in enumerate(disk.calls):
            self._needs.append({latest[change[:2]] for change in call if change[:2] in latest})
            latest.update({change[:2]: at for change in call})
        self._durable = {
            number[where]: {
                name: number[node]
                for name, node in where.durable.items()
                if isinstance(node, Directory) or node in disk.files or (where, name) in latest
            }
            for where in number
            if isinstance(where, Directory)
        }
        self._lost = DiskCrashState(self._lost_if_keeping(()), {at: file.lost for at, file in self._files.items()})
        self._kept = DiskCrashState(self._with_dependents(()), {at: file.kept for at, file in self._files.items()})

    def __iter__(self) -> Iterator[tuple[str, DiskCrashState]]:
        """Yield each distinct state with its name: lost, kept, state3, state4 and so on."""
        seen = set()
        repeats = 0
        number = 2  # "lost" and "kept" count as the first two
        # A sample has some of each.
        others = (one for state in self._all_states() for one in (self._random_state(), state))
        for state in chain((self._lost, self._kept), self._single_change_states(), others):
            if (key := self._key(state)) not in seen:
                seen.add(key)
                repeats = 0
                if state is self._lost:
                    yield "lost", state
                elif state is self._kept:
                    yield "kept", state
                else:
                    number += 1
                    yield f"state{number}", state
            elif (repeats := repeats + 1) == MAX_DUPLICATES_IN_A_ROW:
                self.exact = False
                return

    def coarse_states(self) -> Iterator[tuple[str, DiskCrashState]]:
        """Yield the states in which no file is torn, and at most one file or one directory change differs from the
        rest: all lost, all kept, each file lost, and each call lost or kept alone. They have the same names as in
        `__iter__`.

        Their number does not depend on the sizes of the files.
        """
        lost, kept, calls = self._lost, self._kept, range(len(self._calls))
        states = [lost, kept]
        states += [DiskCrashState(kept.lost, {**kept.files, at: file.lost}) for at, file in self._files.items()]
        states += [DiskCrashState(self._with_dependents([call]), kept.files) for call in calls]
        states += [DiskCrashState(self._lost_if_keeping([call]), lost.files) for call in calls]
        missing = set(map(self._key, states))
        # A name is a position among all states. These come in the first turns of `_single_change_states`.
        for name, state in self:
            if (key := self._key(state)) in missing:
                missing.remove(key)
                yield name, state
            if not missing:
                return

    def _with_dependents(self, calls: Iterable[int]) -> frozenset[int]:
        """Return the positions of the directory changes that are lost if `calls` are lost: these, and all that depend
        on them."""
        lost = set(calls)
        for at, needs in enumerate(self._needs):
            if needs & lost:
                lost.add(at)
        return frozenset(lost)

    def _lost_if_keeping(self, calls: Iterable[int]) -> frozenset[int]:
        """Return the positions of the directory changes that are lost if only `calls` and the changes that they depend
        on are kept."""
        kept = set(calls)
        for at in reversed(range(len(self._needs))):
            if at in kept:
                kept |= self._needs[at]
        return frozenset(range(len(self._needs))) - kept

    def _surviving_names(self, lost: frozenset[int]) -> frozenset[tuple[int, str, int]]:
        """Return the directory entries that remain if the changes `lost` are lost, as (directory number, name, node
        number).

        Files that no crash can change are omitted.
        """
        names: dict[int, dict[str, int | None]] = {where: dict(found) for where, found in self._durable.items()}
        for at, call in enumerate(self._calls):
            for where, name, node in () if at in lost else call:
                names[where][name] = node
        tree = [(0, "", 0)]
        for _, _, where in tree:
            tree += [(where, name, node) for name, node in names.pop(where, {}).items() if node is not None]
        return frozenset(tree)

    def _files_in(self, tree: frozenset[tuple[int, str, int]]) -> list[int]:
        return sorted({node for _, _, node in tree} & self._files.keys())

    def _key(self, state: DiskCrashState) -> tuple[object, ...]:
        tree = self._surviving_names(state.lost)
        return tree, *(self._files[at].key(state.files[at]) for at in self._files_in(tree))

    def _single_change_states(self) -> Iterator[DiskCrashState]:
        """Yield the states in which only one change is lost, or only one is kept.

        The kinds of change alternate, so that the sectors of a large file do not crowd out the directory changes.
        """
        lost, kept, files = self._lost, self._kept, self._files
        calls = range(len(self._calls))[::-1]
        blocks = [(at, block) for at, file in files.items() for block in file.changed]
        lengths = [(at, length) for at, file in files.items() for length in range(file.kept.length)]
        self._rng.shuffle(blocks)
        self._rng.shuffle(lengths)

        def only_lost(at: int, left: FileCrashState) -> DiskCrashState:
            return DiskCrashState(kept.lost, {**kept.files, at: left})

        def only_kept(at: int, left: FileCrashState) -> DiskCrashState:
            naming = (call for call in calls if any(node == at for _, _, node in self._calls[call]))
            return DiskCrashState(self._lost_if_keeping(naming), {**lost.files, at: left})

        turns = zip_longest(
            (only_lost(at, file.lost) for at, file in files.items()),
            (DiskCrashState(self._with_dependents([call]), kept.files) for call in calls),
            (only_lost(at, files[at].with_one_block(block, files[at].kept, files[at].lost)) for at, block in blocks),
            (only_lost(at, files[at].kept._replace(length=length)) for at, length in lengths),
            (only_kept(at, file.kept) for at, file in files.items()),
            (DiskCrashState(self._lost_if_keeping([call]), lost.files) for call in calls),
            (only_kept(at, files[at].with_one_block(block, files[at].lost, files[at].kept)) for at, block in blocks),
        )
        return (state for turn in turns for state in turn if state is not None)

    def _random_state(self) -> DiskCrashState:
        some = [at for at in range(len(self._calls)) if self._rng.random() < 2 / (len(self._calls) + 2)]
        lost = self._rng.choice((self._with_dependents, self._lost_if_keeping))(some)
        return DiskCrashState(lost, {at: file.random_state(self._rng) for at, file in self._files.items()})

    def _all_states(self) -> Iterator[DiskCrashState]:
        waiting: list[tuple[int, frozenset[int]]] = [(0, frozenset())]
        while waiting:
            at, lost = waiting.pop()
            if at == len(self._calls):
                yield from (
                    DiskCrashState(lost, files)
                    for files in self._file_combinations(self._files_in(self._surviving_names(lost)))
                )
                continue
            can_be_kept = not self._needs[at] & lost
            if self._calls[at] or not can_be_kept:  # an empty call was in a directory that is gone for good
                waiting.append((at + 1, lost | {at}))
            if can_be_kept:
                waiting.append((at + 1, lost))

    def _file_combinations(self, files: list[int]) -> Iterator[dict[int, FileCrashState]]:
        """Lazily yield every combination of crash states of the `files`.

        `itertools.product` would first list the states of each file, of which there can be billions.
        """
        if len(files) > 1:
            half = len(files) // 2
            yield from (
                one | two
                for one in self._file_combinations(files[:half])
                for two in self._file_combinations(files[half:])
            )
        else:
            yield from ({files[0]: state} for state in self._files[files[0]].all_states()) if files else [{}]
