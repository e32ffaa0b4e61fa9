"""Mount the power-loss file system: `python -m shardkv.tools.chaos.power_loss_mount MOUNT STORE`. It runs until it
is unmounted.

To simulate a power cut, first kill the programs that have its files open. Then set the attribute `user.forget` of the
mounted directory to "SHARE:SEED". Each block that was not synced is lost with that probability. The attribute
`user.lost` is the number of blocks lost so far.

This needs mfusepy and libfuse3, and without root also fusermount3.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from pathlib import Path
from random import Random
from typing import Any

import mfusepy

from shardkv.tools.chaos.power_loss_files import PowerLossFiles


class FuseOperations(mfusepy.Operations):  # type: ignore[misc]  # it has no types
    """The operations that libfuse calls. An exception becomes the error number for the program."""

    use_ns = True

    def __init__(self, files: PowerLossFiles) -> None:
        self.files = files

    def getattr(self, path: str, fh: int | None = None) -> dict[str, Any]:
        """See stat(2)."""
        found = self.files.live_path(path).lstat()
        names = ("st_mode", "st_nlink", "st_size", "st_uid", "st_gid", "st_blocks")
        times = {f"st_{kind}time": getattr(found, f"st_{kind}time_ns") for kind in "amc"}
        return {**{name: getattr(found, name) for name in names}, **times}

    def readdir(self, path: str, fh: int) -> list[str]:
        """Return the names in the directory `path`, including "." and ".."."""
        return [".", "..", *os.listdir(self.files.live_path(path))]  # noqa: PTH208

    def open(self, path: str, flags: int) -> int:
        """Open a file, always for reading and writing."""
        truncates = bool(flags & os.O_TRUNC)
        if truncates:
            self.files.truncate(path, 0)
        return os.open(self.files.live_path(path), os.O_RDWR | os.O_CLOEXEC)

    def create(self, path: str, mode: int, fi: Any = None) -> int:
        """See `PowerLossFiles.create`."""
        return self.files.create(path, stat.S_IMODE(mode))

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        """See pread(2)."""
        return os.pread(fh, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        """See `PowerLossFiles.write`."""
        return self.files.write(path, data, offset, fh)

    def truncate(self, path: str, length: int, fh: int | None = None) -> int:
        """See `PowerLossFiles.truncate`."""
        self.files.truncate(path, length)
        return 0

    def fsync(self, path: str, datasync: int, fh: int) -> int:
        """See `PowerLossFiles.sync`."""
        self.files.sync(path)
        return 0

    def fsyncdir(self, path: str, datasync: int, fh: int) -> int:
        """Do nothing: in this file system, changes to directories are durable at once."""
        return 0

    def release(self, path: str, fh: int) -> int:
        """Close the backing file descriptor `fh`, because its last user has closed the file."""
        os.close(fh)
        return 0

    def mkdir(self, path: str, mode: int) -> int:
        """See `PowerLossFiles.mkdir`."""
        self.files.mkdir(path, stat.S_IMODE(mode))
        return 0

    def unlink(self, path: str) -> int:
        """See `PowerLossFiles.unlink`."""
        self.files.unlink(path)
        return 0

    def rmdir(self, path: str) -> int:
        """See `PowerLossFiles.rmdir`."""
        self.files.rmdir(path)
        return 0

    def rename(self, old: str, new: str) -> int:
        """See `PowerLossFiles.rename`."""
        self.files.rename(old, new)
        return 0

    def chmod(self, path: str, mode: int) -> int:
        """Change the mode of a file."""
        self.files.live_path(path).chmod(stat.S_IMODE(mode))
        return 0

    def statfs(self, path: str) -> dict[str, int]:
        """Return the statvfs(3) fields of the underlying disk."""
        found = os.statvfs(self.files.live)
        return {name: getattr(found, name) for name in dir(found) if name.startswith("f_") and name != "f_fsid"}

    def getxattr(self, path: str, name: str, position: int = 0) -> bytes:
        """Return the number of blocks lost so far, as the attribute `user.lost`. There is no other attribute."""
        if name == "user.lost":
            return str(self.files.lost).encode()
        raise mfusepy.FuseOSError(errno.ENODATA)

    def setxattr(self, path: str, name: str, value: bytes, options: int, position: int = 0) -> int:
        """Simulate a power cut when `user.forget` is set to "SHARE:SEED": drop that share of the unsynced blocks. Other
        attributes are refused."""
        if name != "user.forget":
            raise mfusepy.FuseOSError(errno.ENOTSUP)
        share, _, seed = bytes(value).decode().partition(":")
        self.files.lose_unsynced(float(share), Random(int(seed)))
        return 0


def main(target: str, store: str) -> None:
    """Serve the files in `store` at `target`. The kernel must not cache attributes or names, or it would hide the
    losses."""
    served = FuseOperations(PowerLossFiles(Path(store)))
    mfusepy.FUSE(served, target, foreground=True, nothreads=True, attr_timeout=0, entry_timeout=0)


if __name__ == "__main__":
    main(*sys.argv[1:])
