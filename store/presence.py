"""Tests for the presence of files, and listings, that tell "it is not there" from "it cannot be looked at".

`Path.exists` and its relatives return False for every `OSError`, and `Path.glob` and `os.walk` take such a folder for
an empty one. With them, a failing disk or a missing permission would pass for a missing database, marker or settings
file. The functions here raise that error instead.
"""

from __future__ import annotations

import errno
import stat
from fnmatch import fnmatchcase
from pathlib import Path

_ABSENCE_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    """Return the mode of `path`, or 0 if nothing is there."""
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in _ABSENCE_ERRORS:
            return 0
        raise
    except ValueError:  # no file can have this name
        return 0


def exists(path: Path) -> bool:
    """Return whether something is at `path`, following links. Raises `OSError` if that is unknown."""
    return bool(_mode(path))


def lexists(path: Path) -> bool:
    """Return whether something is at `path`, even a link that leads nowhere. Raises `OSError` if that is unknown."""
    return bool(_mode(path, follow_symlinks=False))


def is_dir(path: Path) -> bool:
    """Return whether `path` is a directory, or a link to one. Raises `OSError` if that is unknown."""
    return stat.S_ISDIR(_mode(path))


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, or a link to one. Raises `OSError` if that is unknown."""
    return stat.S_ISREG(_mode(path))


def is_symlink(path: Path) -> bool:
    """Return whether `path` is a symbolic link. Raises `OSError` if that is unknown."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def children(folder: Path, pattern: str = "*") -> list[Path]:
    """List the paths in `folder` whose names match the shell `pattern`, sorted. A folder that is missing, or is a file,
    has none. Raises `OSError` if they are unknown."""
    try:
        paths = list(folder.iterdir())
    except OSError as error:
        if error.errno in _ABSENCE_ERRORS:
            return []
        raise
    except ValueError:  # no folder can have this name
        return []
    return sorted(path for path in paths if fnmatchcase(path.name, pattern))


def descendants(folder: Path) -> list[Path]:
    """List the paths at any depth below `folder`, sorted. Links are listed, but not followed. Raises `OSError` as
    `children` does, except for a `lost+found` that this user may not list."""
    try:
        paths = children(folder)
    except PermissionError:
        if folder.name == "lost+found":  # the top of a volume has one, which only root may list
            return []
        raise
    found = []
    for path in paths:
        found.append(path)
        if stat.S_ISDIR(_mode(path, follow_symlinks=False)):
            found += descendants(path)
    return found
