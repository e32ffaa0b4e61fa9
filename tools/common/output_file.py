"""The last step of writing a command's output file, which may go to a share or a stick with a simple file system."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from shardkv.store.directory import sync_directory, sync_file
from shardkv.store.presence import lexists

_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)


def publish_new_file(temporary: Path, file: Path) -> None:
    """Give the complete and synced file `temporary` the name `file`, durably. The old name may remain.

    Raises `FileExistsError` if the name is taken, and `OSError`; then `file` was not created.
    """
    try:
        os.link(temporary, file)  # a rename would replace a file
    except OSError:  # the name is taken, or the file system has no links
        if lexists(file):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(file)) from None
        temporary.rename(file)
    try:
        sync_name(file)
    except OSError:
        file.unlink()  # it would be in the way of a rerun
        raise


def sync_name(file: Path) -> None:
    """Make the new name of an output file as durable as its file system can. Raises `OSError` for a real failure."""
    try:
        sync_directory(file.parent)
    except PermissionError:  # a directory that may be written but not read cannot be opened for a sync
        os.sync()
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        sync_file(file)  # that is all that such a file system offers
