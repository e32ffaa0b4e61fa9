"""The disk of a simulated host: what programs see now, and what a crash may leave of it. No I/O.

docs/reference/disk-model.md has the rules. This model runs beside a program for as long as it likes, so it keeps only what is
not durable yet, and draws one state; `states` lists them all.

A sync can fail. As on Linux, the pages count as written then: no later sync stores them, unless they are changed again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from shardkv.tools.testkit.powercut.rules import SECTOR_BYTES, calls_made_durable, torn_lengths, unsynced_targets

PAGE_BYTES = 4096
VERSIONS = 8
"""How many older versions of a page or of a length are kept: the durable one, and the latest."""
SWEPT_VERSIONS = 128
"""The same in a sweep."""
TORN_PAGES = 64
"""If more pages of a file are not synced, each is lost or kept as a whole."""
TEARS = 8
"""How often a file that is to be torn is drawn again, if all or nothing of it was left."""
REPLACED_PAGES = 4096
"""How much is kept of files that have lost their names. Beyond that the oldest of these calls become durable, but never the
last two."""
ALL, NOTHING, A_PART = HOW_MUCH = ("all", "nothing", "a part")
LOSSES = {
    "lost": (NOTHING, NOTHING),
    "kept": (ALL, ALL),
    "torn1": (ALL, A_PART),
    "torn2": (A_PART, A_PART),
    "torn3": (A_PART, ""),
}
"""Crashes with a fixed name: how much they leave of the names that are not synced, and of the bytes. With the last one,
each of several files has its own luck."""


@dataclass(eq=False)
class File:
    """A regular file. A page ends early, or is missing, where it has only zeros."""

    pages: dict[int, bytes] = field(default_factory=dict)
    size_bytes: int = 0
    trusted: bool = False
    """A database writes it, in C. All that it holds is durable, and `pages` says nothing."""
    mode: int = 0o644
    time_s: float = 0.0
    """With `mode`: what it had when it lost a name."""
    most_versions: int = VERSIONS
    forgot: bool = False
    """Since its last sync it has had more versions than that."""
    _older: dict[int, list[bytes]] = field(default_factory=dict)
    """The earlier versions of the pages that are not synced. The first is the durable one."""
    _sizes: list[int] = field(default_factory=list)
    _failed: dict[int, list[bytes]] = field(default_factory=dict)
    """The same for the pages whose sync has failed."""

    def _keep_version(self, versions: list[bytes] | list[int], version: bytes | int) -> None:
        versions.append(version)  # type: ignore[arg-type]
        if len(versions) > self.most_versions:
            del versions[1]
            self.forgot = True

    def read(self, begin: int, end: int) -> bytes:
        """Return a range of bytes within one page, as far as the file reaches."""
        (number, at), count = divmod(begin, PAGE_BYTES), max(min(end, self.size_bytes) - begin, 0)
        return self.pages.get(number, b"")[at : at + count].ljust(count, b"\0")

    def _put_page(self, number: int, page: bytes) -> None:
        versions = self._older.get(number)
        if versions is None:
            versions = self._older[number] = self._failed.pop(number, [])
        self._keep_version(versions, self.pages.get(number, b""))
        self.pages[number] = page

    def write(self, offset: int, data: bytes, *, synced: bool = False) -> None:
        """With `synced`, as with O_DSYNC, these bytes are durable, and no others."""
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
        """Cut it off, or let it grow by zeros."""
        if size_bytes < self.size_bytes:
            for number, page in list(self.pages.items()):
                if len(page) > (kept := max(size_bytes - number * PAGE_BYTES, 0)):
                    self._put_page(number, page[:kept])
        if size_bytes != self.size_bytes:
            self._keep_version(self._sizes, self.size_bytes)
            self.size_bytes = size_bytes

    def sync(self) -> None:
        """Its bytes and its length are durable."""
        self._older.clear()
        self._sizes.clear()
        self.forgot = self.forgot and bool(self._failed)

    def is_synced(self) -> bool:
        """Whether a crash leaves it as it is."""
        return not (self._older or self._sizes or self._failed)

    def fail_to_sync(self) -> None:
        """The pages stay readable, and are not written again."""
        self._failed.update(self._older)
        self._older.clear()

    def unsynced(self) -> tuple[dict[int, list[bytes]], list[int]]:
        """The earlier versions of the pages that are not durable, and all its lengths. The durable ones come first."""
        return {**self._failed, **self._older}, [*self._sizes, self.size_bytes]

    def crash(self, rng: Random, how: str = "", left: tuple[int, dict[int, bytes]] | None = None) -> list[int] | None:
        """Keep all, nothing or a part of what is not durable: by chance, unless `how` says it, or `left` has the length
        and the pages. Returns the pages that differ now; None if nothing does."""
        older, sizes = self.unsynced()
        self._failed.clear()
        self.sync()
        tries = TEARS if how == A_PART else 0
        if (not older and len(sizes) == 1) or (left is None and (how := how or rng.choice(HOW_MUCH)) == ALL):
            return None
        kept = sizes[-1], {number: self.pages.get(number, b"").rstrip(b"\0") for number in older}
        left = left or self._draw_crash_state(older, sizes, rng, how)
        for _ in range(tries):
            if _trim_zeros(*left) not in (kept, _trim_zeros(*self._draw_crash_state(older, sizes, rng, NOTHING))):
                break
            left = self._draw_crash_state(older, sizes, rng, how)
        self.size_bytes, pages = left
        self.pages.update(pages)
        changed = [number for number, page in pages.items() if page.rstrip(b"\0") != kept[1][number]]
        return changed if changed or self.size_bytes != sizes[-1] else None

    def _draw_crash_state(
        self, older: dict[int, list[bytes]], sizes: list[int], rng: Random, how: str
    ) -> tuple[int, dict[int, bytes]]:
        """Its length and those pages, as a crash may leave them."""
        size_bytes = sizes[0] if how == NOTHING else _draw_size(sizes, rng)
        only_shorter = how == A_PART and size_bytes < sizes[-1] and rng.random() < 0.5
        pages = {}
        for number, versions in sorted(older.items()):
            page = newest = self.pages.get(number, b"")
            if how == NOTHING:
                page = versions[0]
            elif not only_shorter:
                page = (
                    _tear_page([*versions, newest], rng)
                    if len(older) <= TORN_PAGES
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


def _draw_size(sizes: list[int], rng: Random) -> int:
    """One of these, or the end of a sector on the way to it."""
    at = rng.randrange(len(sizes))
    on_the_way = torn_lengths(sizes[at - 1], sizes[at]) if at else ()
    return rng.choice(on_the_way) if on_the_way and rng.random() < 0.5 else sizes[at]


@dataclass(eq=False)
class Symlink:
    """A symbolic link. It is there whole, or not at all."""

    target: str


@dataclass(eq=False)
class Directory:
    """`names` is what programs see. `pending` has the numbers of the calls that lead there from `durable`."""

    names: dict[str, Node] = field(default_factory=dict)
    durable: dict[str, Node] = field(default_factory=dict)
    pending: dict[int, None] = field(default_factory=dict)
    mode: int = 0o755


Node = File | Symlink | Directory


class NameChange(NamedTuple):
    """A name comes to mean a node, or nothing."""

    directory: Directory
    name: str
    node: Node | None

    def apply(self, names: dict[str, Node]) -> None:
        """To the names of its directory."""
        if self.node is None:
            names.pop(self.name, None)
        else:
            names[self.name] = self.node


class DirectoryTree:
    """All directories of a disk. The changes of one call are durable together, or not at all."""

    def __init__(self) -> None:
        self.root = Directory()
        self.pending: dict[int, tuple[NameChange, ...]] = {}
        """The calls that are not durable, by their numbers."""
        self.count = 0
        self.unsynced_targets: set[Directory] = set()
        """Directories with a new name that is durable only because the source of its rename was synced."""
        self._forgotten: set[Directory] = set()
        self._replaced: deque[tuple[int, int]] = deque()
        """Calls that took a name from a file, each with its number of pages."""
        self._replaced_pages = 0
        self._moves = NameChange(Directory(), "", None)
        """A part of each call that moves a directory. It keeps them in order, so that none ends up inside of itself."""

    def change(self, *changes: NameChange) -> None:
        """One call."""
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
            while self._replaced_pages > REPLACED_PAGES and len(self._replaced) > 2:
                call, pages = self._replaced.popleft()
                self._replaced_pages -= pages
                self._forgotten.update(change.directory for change in self.pending.get(call, ()))
                self._make_durable([call])

    @property
    def has_dropped_history(self) -> bool:
        """Whether a call counts as durable only because of `REPLACED_PAGES`."""
        return bool(self._forgotten)

    def sync(self, directory: Directory, name: str | None = None, but: Collection[int] = ()) -> None:
        """All names of a directory are durable, or this one. `but` has the calls that came too late for that."""
        calls = [call for call in directory.pending if call not in but]
        if name is None:
            self._forgotten.discard(directory)
            targets = (self.pending[call][-1].directory for call in calls)
            self.unsynced_targets = unsynced_targets(self.unsynced_targets, directory, targets)
        self._make_durable(
            calls if name is None else [call for call in calls if self._touches_name(call, directory, name)]
        )

    def sync_all(self) -> None:
        """All names are durable."""
        self._make_durable(list(self.pending))
        self.unsynced_targets.clear()
        self._forgotten.clear()

    def is_synced(self, directory: Directory, name: str) -> bool:
        """Whether a crash leaves this name as it is."""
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
        """Keep all, none or some of the calls that are not durable: by chance, unless `how` says it. Those at the positions
        `losing` are lost in any case. Returns the numbers of the lost calls."""
        self._forgotten.clear()
        lost_calls = set()
        how = (how or rng.choice(HOW_MUCH)) if self.pending else ALL
        calls, self.pending = self.pending, {}
        lost: set[tuple[Directory, str]] = set()
        for at, (call, changes) in enumerate(calls.items()):
            about = {change[:2] for change in changes}
            if how == NOTHING or at in losing or about & lost or (how == A_PART and rng.random() < 0.5):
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
        """All that programs see, with its paths. A directory comes before what is in it."""
        for name, node in sorted((directory or self.root).names.items()):
            yield prefix + name, node
            if isinstance(node, Directory):
                yield from self.walk(node, f"{prefix}{name}/")
