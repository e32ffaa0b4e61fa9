"""The files of a file system that loses unsynced writes, as in a power loss. `power_loss_mount` mounts it.

    STORE/live       what programs see
    STORE/durable    what a power cut would leave

Writes change `live`. A sync copies the changed blocks of a file to `durable`. At a power cut each changed block is lost
with a certain probability, because a real disk may have written some of them already.

Creating, renaming and removing files is durable at once. Real file systems can lose that, too.
"""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

from shardkv.store.presence import exists

BLOCK_BYTES = 4096


class PowerLossFiles:
    """The storage behind the power-loss file system: a live and a durable copy of each file under `store`, and the
    blocks that differ. Path arguments are those inside the file system, like "/f"."""

    def __init__(self, store: Path) -> None:
        self.live = store / "live"
        self.durable = store / "durable"
        self.lost = 0
        self._dirty: dict[str, set[int]] = {}
        for root in (self.live, self.durable):
            root.mkdir(parents=True, exist_ok=True)

    def live_path(self, path: str) -> Path:
        """Return the real path of the live copy of `path`, which is the one that programs see."""
        return self.live / path.lstrip("/")

    def _live_and_durable_paths(self, path: str) -> tuple[Path, Path]:
        return self.live_path(path), self.durable / path.lstrip("/")

    def create(self, path: str, mode: int) -> int:
        """Create a file and open it. Its name is durable."""
        live, durable = self._live_and_durable_paths(path)
        os.close(os.open(durable, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode))
        self._dirty[path] = set()
        return os.open(live, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)

    def mkdir(self, path: str, mode: int) -> None:
        """Create a directory. It is durable."""
        for each in self._live_and_durable_paths(path):
            each.mkdir(mode)

    def unlink(self, path: str) -> None:
        """Remove a file, durably."""
        for each in self._live_and_durable_paths(path):
            each.unlink(missing_ok=True)
        self._dirty.pop(path, None)

    def rmdir(self, path: str) -> None:
        """Remove a directory, durably."""
        for each in self._live_and_durable_paths(path):
            each.rmdir()

    def rename(self, old: str, new: str) -> None:
        """Rename a file or directory, durably. Content that was unsynced stays unsynced."""
        for before, after in zip(self._live_and_durable_paths(old), self._live_and_durable_paths(new), strict=True):
            before.rename(after)
        moved = {path: blocks for path, blocks in self._dirty.items() if path == old or path.startswith(f"{old}/")}
        for path, blocks in moved.items():
            del self._dirty[path]
            self._dirty[new + path[len(old) :]] = blocks

    def write(self, path: str, data: bytes, offset: int, handle: int) -> int:
        """Write to a file. The data is not durable yet."""
        done = os.pwrite(handle, data, offset)
        self._mark_dirty(path, offset, done)
        return done

    def truncate(self, path: str, length: int) -> None:
        """Change the length of a file. This is not durable yet."""
        before = self.live_path(path).stat().st_size
        os.truncate(self.live_path(path), length)
        self._mark_dirty(path, min(before, length), abs(before - length))

    def _mark_dirty(self, path: str, offset: int, length: int) -> None:
        if length:
            blocks = range(offset // BLOCK_BYTES, (offset + length - 1) // BLOCK_BYTES + 1)
            self._dirty.setdefault(path, set()).update(blocks)

    def sync(self, path: str) -> None:
        """Make the content of a file durable."""
        blocks = self._dirty.pop(path, None)
        if blocks:
            live, durable = self._live_and_durable_paths(path)
            _copy_blocks(live, durable, blocks)
            os.truncate(durable, live.stat().st_size)

    def lose_unsynced(self, share: float, rng: Random) -> int:
        """Lose each block that is not durable with probability `share`. Returns how many were lost. The others become
        durable."""
        lost = 0
        for path, blocks in sorted(self._dirty.items()):
            live, durable = self._live_and_durable_paths(path)
            if not exists(live):
                continue
            gone = {block for block in sorted(blocks) if rng.random() < share}
            _copy_blocks(live, durable, blocks - gone)
            # If only some blocks are lost, the file keeps its new length, so that surviving blocks are not cut off.
            os.truncate(durable, max(durable.stat().st_size, live.stat().st_size if share < 1 else 0))
            _copy_blocks(durable, live, gone)
            os.truncate(live, durable.stat().st_size)
            lost += len(gone)
        self._dirty.clear()
        self.lost += lost
        return lost


def _copy_blocks(source: Path, target: Path, blocks: set[int]) -> None:
    """Copy these blocks from one file to another. Blocks after the end of the source become zeros."""
    if not blocks:
        return
    with source.open("rb") as from_file, target.open("r+b") as to_file:
        for block in sorted(blocks):
            data = os.pread(from_file.fileno(), BLOCK_BYTES, block * BLOCK_BYTES)
            if not data:
                size = os.fstat(to_file.fileno()).st_size
                data = bytes(max(0, min(BLOCK_BYTES, size - block * BLOCK_BYTES)))
            os.pwrite(to_file.fileno(), data, block * BLOCK_BYTES)
