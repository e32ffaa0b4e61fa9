"""The disk model of a simulated host: what programs currently see, and what a crash may leave of it. No I/O.

docs/reference/disk-model.md has the rules. The model must follow a program for any length of time, so it keeps old
versions only of data that is not durable yet. At a crash it picks one state at random; the module `states` lists them
all.

A sync can fail. As on Linux, the pages then count as written: no later sync stores them, unless they are changed again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from shardkv.tools.testkit.powercut.rules import (
    SECTOR_BYTES,
    calls_made_durable,
    torn_lengths,
)

PAGE_BYTES = 4096
MAX_PAGE_VERSIONS = 8
"""The maximum number of older versions that are kept of a page or of a file's length: the durable one, and the most
recent ones."""
MAX_PAGE_VERSIONS_IN_SWEEP = 128
"""The value that replaces `MAX_PAGE_VERSIONS`, the limit on the older versions kept of a page or a length, during a
sweep."""
MAX_UNSYNCED_PAGES_FOR_TEARING = 64
"""The most unsynced pages that a file may have for a crash to tear them by sector. With more, each page is lost or kept
whole."""
MAX_TEAR_ATTEMPTS = 8
"""How many times the crash state of a file that should be torn is redrawn, if it came out as all kept or all lost."""
MAX_DELETED_FILE_PAGES = 4096
"""The maximum number of pages kept of files that were deleted or replaced without a directory sync.

Beyond that, the oldest of those calls are made durable, but never the last two.
"""
KEEP_ALL, KEEP_NOTHING, KEEP_PART = KEEP_CHOICES = ("all", "nothing", "a part")
NAMED_CRASH_LOSSES = {
    "lost": (KEEP_NOTHING, KEEP_NOTHING),
    "kept": (KEEP_ALL, KEEP_ALL),
    "torn1": (KEEP_ALL, KEEP_PART),
    "torn2": (KEEP_PART, KEEP_PART),
    "torn3": (KEEP_PART, ""),
}
"""The named kinds of crash. For each: how much it keeps of the unsynced directory changes, and of the unsynced bytes.

The "" of the last one means that this is chosen at random for each file.
"""


@dataclass(eq=False)
class File:
    """A regular file in the disk model. Trailing zeros of a page, and pages with only zeros, need not be stored."""

    pages: dict[int, bytes] = field(default_factory=dict)
    size_bytes: int = 0
    trusted: bool = False
    """Whether a database library writes this file from C. Its contents then count as durable, and `pages` is not kept
    up to date."""
    mode: int = 0o644
    time_s: float = 0.0
    """The file's modification time when one of its names was removed. With `mode`, it is restored if a crash brings the
    name back."""
    most_versions: int = MAX_PAGE_VERSIONS
    has_dropped_versions: bool = False
    """Whether old versions have been dropped since the last sync, because there were more than `most_versions`."""
    _older: dict[int, list[bytes]] = field(default_factory=dict)
    """The earlier versions of the pages that are not synced. The first is the durable one."""
    _sizes: list[int] = field(default_factory=list)
    _failed: dict[int, list[bytes]] = field(default_factory=dict)
    """The earlier versions of the pages whose sync has failed. The first is the durable one."""

    def _keep_version(self, versions: list[bytes] | list[int], version: bytes | int) -> None:
        versions.append(version)  # type: ignore[arg-type]
        if len(versions) > self.most_versions:
            del versions[1]
            self.has_dropped_versions = True

    def read(self, begin: int, end: int) -> bytes:
        """Return the bytes from `begin` to `end`, which must be within one page. The result stops at the end of the
        file."""
        (number, at), count = divmod(begin, PAGE_BYTES), max(min(end, self.size_bytes) - begin, 0)
        return self.pages.get(number, b"")[at : at + count].ljust(count, b"\0")

    def _put_page(self, number: int, page: bytes) -> None:
        versions = self._older.get(number)
        if versions is None:
            versions = self._older[number] = self._failed.pop(number, [])
        self._keep_version(versions, self.pages.get(number, b""))
        self.pages[number] = page

    def write(self, offset: int, data: bytes, *, synced: bool = False) -> None:
        """Write `data` at `offset`. With `synced`, as with O_DSYNC, these bytes become durable at once, but no others
        do."""
        end = offset + len(data)
        for number in range(offset // PAGE_BYTES, -(-end // PAGE_BYTES)):
            at = max(offset - number * PAGE_BYTES, 0)
            part = data[number * PAGE_BYTES + at - offset : (number + 1) * PAGE_BYTES - offset]
            self._put_page(number, _patch_page(self.pages.get(number, b""), at, part))
            if synced:
                versions = [_patch_page(version, at, part) for version in self._older.pop(number)]
                if any(version != self.pages[number] for version in versions):
                    self._older[number] = versions
        if end > self.size_bytes:
            self.resize(end)
        if synced:
            self._sizes = [max(size, end) for size in self._sizes]

    def resize(self, size_bytes: int) -> None:
        """Truncate the file to `size_bytes`, or extend it with zeros."""
        if size_bytes < self.size_bytes:
            for number, page in list(self.pages.items()):
                if len(page) > (kept := max(size_bytes - number * PAGE_BYTES, 0)):
                    self._put_page(number, page[:kept])
        if size_bytes != self.size_bytes:
            self._keep_version(self._sizes, self.size_bytes)
            self.size_bytes = size_bytes

    def sync(self) -> None:
        """Make the file's contents and length durable, except for the pages whose earlier sync has failed."""
        self._older.clear()
        self._sizes.clear()
        self.has_dropped_versions = self.has_dropped_versions and bool(self._failed)

    def is_synced(self) -> bool:
        """Return whether the file has no unsynced changes, so that a crash would leave it as it is."""
        return not (self._older or self._sizes or self._failed)

    def fail_to_sync(self) -> None:
        """Model a failed fsync: the unsynced pages stay readable, but later syncs do not store them unless they are
        written again."""
        self._failed.update(self._older)
        self._older.clear()

    def unsynced(self) -> tuple[dict[int, list[bytes]], list[int]]:
        """Return the earlier versions of each page that is not durable, and all lengths since the last sync. The
        durable ones come first."""
        return {**self._failed, **self._older}, [*self._sizes, self.size_bytes]

    def crash(self, rng: Random, how: str = "", left: tuple[int, dict[int, bytes]] | None = None) -> list[int] | None:
        """Apply a power cut to the file, which keeps all, nothing or a part of its unsynced changes.

        The amount is random unless `how` names one of `KEEP_CHOICES`, or `left` gives the surviving length and pages.
        Return the numbers of the pages that have changed, or None if neither a page nor the length has.
        """
        older, sizes = self.unsynced()
        self._failed.clear()
        self.sync()
        tries = MAX_TEAR_ATTEMPTS if how == KEEP_PART else 0
        if (not older and len(sizes) == 1) or (left is None and (how := how or rng.choice(KEEP_CHOICES)) == KEEP_ALL):
            return None
        kept = sizes[-1], {number: self.pages.get(number, b"").rstrip(b"\0") for number in older}
        left = left or self._draw_crash_state(older, sizes, rng, how)
        for _ in range(tries):
            if _trim_zeros(*left) not in (kept, _trim_zeros(*self._draw_crash_state(older, sizes, rng, KEEP_NOTHING))):
                break
            left = self._draw_crash_state(older, sizes, rng, how)
        self.size_bytes, pages = left
        self.pages.update(pages)
        changed = [number for number, page in pages.items() if page.rstrip(b"\0") != kept[1][number]]
        return changed if changed or self.size_bytes != sizes[-1] else None

    def _draw_crash_state(
        self, older: dict[int, list[bytes]], sizes: list[int], rng: Random, how: str
    ) -> tuple[int, dict[int, bytes]]:
        """Return a length and contents of the unsynced pages that a crash may leave: the durable ones if `how` is
        `KEEP_NOTHING`, or else random ones."""
        size_bytes = sizes[0] if how == KEEP_NOTHING else _draw_size_after_crash(sizes, rng)
        only_shorter = how == KEEP_PART and size_bytes < sizes[-1] and rng.random() < 0.5
        pages = {}
        for number, versions in sorted(older.items()):
            page = newest = self.pages.get(number, b"")
            if how == KEEP_NOTHING:
                page = versions[0]
            elif not only_shorter:
                page = (
                    _tear_page([*versions, newest], rng)
                    if len(older) <= MAX_UNSYNCED_PAGES_FOR_TEARING
                    else rng.choice((*versions, newest))
                )
            pages[number] = page[: max(size_bytes - number * PAGE_BYTES, 0)]
        return size_bytes, pages


def _trim_zeros(size_bytes: int, pages: dict[int, bytes]) -> tuple[int, dict[int, bytes]]:
    return size_bytes, {number: page.rstrip(b"\0") for number, page in pages.items()}


def _patch_page(page: bytes, at: int, part: bytes) -> bytes:
    return page[:at].ljust(at, b"\0") + part + page[at + len(part) :]


def _tear_page(versions: list[bytes], rng: Random) -> bytes:
    starts = range(0, max(map(len, versions)), SECTOR_BYTES)
    return b"".join(rng.choice(versions)[at : at + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0") for at in starts)


def _draw_size_after_crash(sizes: list[int], rng: Random) -> int:
    """Return a random length for a crashed file: one of its successive `sizes`, or a sector boundary that it passed
    while growing."""
    at = rng.randrange(len(sizes))
    on_the_way = torn_lengths(sizes[at - 1], sizes[at]) if at else ()
    return rng.choice(on_the_way) if on_the_way and rng.random() < 0.5 else sizes[at]


@dataclass(eq=False)
class Symlink:
    """A symbolic link in the disk model. A crash keeps or loses it as a whole."""

    target: str


@dataclass(eq=False)
class Directory:
    """A directory in the disk model.

    `names` has the entries that programs see, and `durable` has the synced ones. `pending` has the numbers of the
    unsynced calls that make up the difference.
    """

    names: dict[str, Node] = field(default_factory=dict)
    durable: dict[str, Node] = field(default_factory=dict)
    pending: dict[int, None] = field(default_factory=dict)
    mode: int = 0o755


Node = File | Symlink | Directory


class NameChange(NamedTuple):
    """A change of one directory entry: `name` in `directory` is set to `node`, or is removed if that is None."""

    directory: Directory
    name: str
    node: Node | None

    def apply(self, names: dict[str, Node]) -> None:
        """Apply this change to `names`, the current or the durable entries of its directory."""
        if self.node is None:
            names.pop(self.name, None)
        else:
            names[self.name] = self.node


class DirectoryTree:
    """All directories of a modelled disk, with their unsynced changes. A crash keeps all changes of one call, or
    none."""

    def __init__(self) -> None:
        self.root = Directory()
        self.pending: dict[int, tuple[NameChange, ...]] = {}
        """The changes of each call that is not durable yet, by the call's number."""
        self.count = 0
        self._forgotten: set[Directory] = set()
        self._replaced: deque[tuple[int, int]] = deque()
        """The calls that have deleted or replaced a file, oldest first, as (call number, pages of that file)."""
        self._replaced_pages = 0
        self._moves = NameChange(Directory(), "", None)
        """A dummy change that is added to each call that moves a directory to another parent.

        It makes a crash keep those calls in order, so that no directory ends up inside itself.
        """

    def change(self, *changes: NameChange) -> None:
        """Apply `changes` as one atomic call, such as a rename. The call is not durable until it is synced."""
        if isinstance(changes[-1].node, Directory) and changes[0].directory is not changes[-1].directory:
            changes = (self._moves, *changes)
        self.count += 1
        self.pending[self.count] = changes
        before = changes[-1].directory.names.get(changes[-1].name)
        for change in changes:
            change.apply(change.directory.names)
            change.directory.pending[self.count] = None
        if isinstance(before, File):
            self._replaced.append((self.count, len(before.pages) + 1))
            self._replaced_pages += len(before.pages) + 1
            while self._replaced_pages > MAX_DELETED_FILE_PAGES and len(self._replaced) > 2:
                call, pages = self._replaced.popleft()
                self._replaced_pages -= pages
                self._forgotten.update(change.directory for change in self.pending.get(call, ()))
                self._make_durable([call])

    @property
    def has_dropped_history(self) -> bool:
        """Whether some call was made durable only because of the limit `MAX_DELETED_FILE_PAGES`, so that some crash
        states are missed."""
        return bool(self._forgotten)

    def sync(self, directory: Directory, name: str | None = None, but: Collection[int] = ()) -> None:
        """Make the changes to the entries of `directory` durable, or only those to `name`.

        `but` has the numbers of calls that came too late for this sync to cover them.
        """
        calls = [call for call in directory.pending if call not in but]
        if name is None:
            self._forgotten.discard(directory)
            # A rename between two directories needs a sync of its target.
            self._make_durable([call for call in calls if self.pending[call][-1].directory is directory])
        else:
            self._make_durable([call for call in calls if self._touches_name(call, directory, name)])

    def sync_all(self) -> None:
        """Make all pending changes of all directories durable."""
        self._make_durable(list(self.pending))
        self._forgotten.clear()

    def is_synced(self, directory: Directory, name: str) -> bool:
        """Return whether the entry `name` in `directory` has no unsynced change."""
        return not any(self._touches_name(call, directory, name) for call in directory.pending)

    def _touches_name(self, call: int, directory: Directory, name: str) -> bool:
        return any(change.directory is directory and change.name == name for change in self.pending[call])

    def _make_durable(self, calls: list[int]) -> None:
        """Make `calls` durable, and with them the earlier calls about the same names."""
        chosen = {call for call in calls if call in self.pending}
        names = {change[:2] for call in chosen for change in self.pending[call]}
        if any(call not in chosen for directory in {name[0] for name in names} for call in directory.pending):
            latest = max(chosen)
            earlier = (call for call in reversed(self.pending) if call <= latest)
            chosen = calls_made_durable(
                chosen, ((call, {change[:2] for change in self.pending[call]}) for call in earlier)
            )
        for call in sorted(chosen):
            for change in self.pending.pop(call):
                change.apply(change.directory.durable)
                change.directory.pending.pop(call, None)

    def crash(self, rng: Random, how: str = "", losing: Collection[int] = ()) -> set[int]:
        """Apply a power cut, which keeps all, none or some of the unsynced calls. Return the numbers of the lost calls.

        The amount is random unless `how` names one of `KEEP_CHOICES`. The calls at the positions `losing` in `pending`
        are always lost.
        """
        self._forgotten.clear()
        lost_calls = set()
        how = (how or rng.choice(KEEP_CHOICES)) if self.pending else KEEP_ALL
        calls, self.pending = self.pending, {}
        lost: set[tuple[Directory, str]] = set()
        for at, (call, changes) in enumerate(calls.items()):
            about = {change[:2] for change in changes}
            if how == KEEP_NOTHING or at in losing or about & lost or (how == KEEP_PART and rng.random() < 0.5):
                lost |= about
                lost_calls.add(call)
            else:
                for change in changes:
                    change.apply(change.directory.durable)
        for directory in {change.directory for changes in calls.values() for change in changes}:
            directory.names = dict(directory.durable)
            directory.pending.clear()
        return lost_calls

    def walk(self, directory: Directory | None = None, prefix: str = "") -> Iterator[tuple[str, Node]]:
        """Yield (path, node) for everything that programs currently see below `directory`, or the root. Parents come
        first."""
        for name, node in sorted((directory or self.root).names.items()):
            yield prefix + name, node
            if isinstance(node, Directory):
                yield from self.walk(node, f"{prefix}{name}/")
