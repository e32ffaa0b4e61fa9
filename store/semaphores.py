"""LMDB's two locks on macOS, which are named semaphores. On other systems, this module does nothing.

One guards the table of readers, and the other one write transactions. The first process that opens a database creates
them, and writes their names into lock.mdb. The last one that closes it removes them. The kernel does nothing for a
killed process: what it held stays taken, and the names stay until the next boot. macOS has a fixed number of them.

macOS cannot list the names, and lock.mdb may be deleted, replaced or overwritten at any time. So each opening makes a
hard link to it in the user's temporary folder, named after the semaphores. LMDB's file locks show through the link
whether the file is still in use.

So a database's next writer frees a lock that a killed writer held. Unused semaphores are removed at the next opening,
by the command or test that killed the peer, and by `shardkv down`.

**The rule**: touch only the semaphores that were made for this very lock file. A copy of it has the names of its
original.

These cases remain:

* There is no link if the database is on another volume than the temporary folder, if the kill came during the opening,
  or if macOS has cleared that folder. A lock.mdb that is then deleted or replaced leaves its semaphores until the next
  boot. A writer also replaces that file, for example when it shrinks the database.
* A process that is killed at the start of a read may hold the readers' lock, and then blocks a running writer too. The
  writer cannot free the lock while it runs: a semaphore has no owner, so a killed holder looks like a paused one, and
  two holders could read wrong data.
* LMDB's `mdb_copy` holds the write lock for a moment, and a writer that starts cannot tell a paused one from a killed
  writer.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from shardkv.store.directory import LOCK_FILE, device_and_inode_at, find_open_descriptor, is_open_here
from shardkv.store.process_local import file_identity

HAS_SEMAPHORES = sys.platform == "darwin"

_SEMAPHORE_NAMES_PATTERN = re.compile(rb".{8}/MDBr([!-~]{10})\0.+?/MDBw\1\0", re.DOTALL)
_LOCK_FILE_HEADER_BYTES = 256
_SEMAPHORE_ACQUIRE_ATTEMPTS, _SEMAPHORE_RETRY_PAUSE_S = 200, 0.005
_DATABASE_OPEN_ATTEMPTS = 8


def remove_unused_semaphores(path: Path) -> None:
    """Remove the semaphores that killed processes have left behind, for the database at `path` and for all deleted lock
    files.

    Those of a lock file that a process has open stay. Raises nothing. Call it before the database is opened: LMDB may
    then choose other names, and forget these.
    """
    if HAS_SEMAPHORES:
        _remove_unused([path / LOCK_FILE])


def remove_unused_semaphores_below(folder: Path) -> None:
    """Remove unused semaphores as `remove_unused_semaphores` does, for each database at any depth below `folder`. The
    folder need not exist."""
    if HAS_SEMAPHORES:
        folders = os.walk(folder)  # tidy: a semaphore that is missed only stays
        _remove_unused([Path(directory, LOCK_FILE) for directory, _, files in folders if LOCK_FILE in files])


def remove_all_unused_semaphores() -> None:
    """Remove unused semaphores as `remove_unused_semaphores` does, for each lock file that has a hard link in the
    user's temporary folder. No other thread may be opening a database."""
    if HAS_SEMAPHORES:
        _remove_unused(list(_list_lock_file_links()))


def _remove_unused(lock_files: list[Path]) -> None:
    asked = set()
    for lock_file in lock_files:
        with suppress(OSError):
            asked.add(device_and_inode_at(lock_file))
            _remove_if_unused(lock_file, b"")
    links = _list_lock_file_links()
    counts = Counter(status.st_ino for status in links.values())
    for link, status in links.items():
        with suppress(OSError, ValueError):  # another process has removed the link, or it is a stray file
            ending = bytes.fromhex(link.stem)
            # No other lock file: a thread may be opening its database, and would lose its locks when we close the file.
            if status.st_nlink <= counts[status.st_ino] or (status.st_dev, status.st_ino) in asked:
                _remove_if_unused(link, ending)
            _delete_link_if_stale(link, ending)


def _remove_if_unused(lock_file: Path, noted: bytes) -> None:
    """Remove a lock file's semaphores: those that it names, and those whose names end with `noted`, the suffix recorded
    in the name of its hard link.

    Raises `OSError` if another process uses the file.
    """
    if is_open_here(lock_file):  # a process does not see its own locks, and would lose them by closing the file
        return
    with lock_file.open("rb", buffering=0) as file:
        own = noted or _read_name_suffix(file.fileno())
        # Never lock a copy: a process that waits for the lock then trusts the names, and removes them at its end.
        if not _existing_semaphore_names(own) or not _is_name_derived_from_file(own, file.fileno()):
            return
        checked = file_identity(file.fileno())
    with lock_file.open("r+b", buffering=0) as file:
        if file_identity(handle := file.fileno()) != checked:
            return
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)  # each user of the database has a lock on this byte
        names = _existing_semaphore_names(own)
        if (now := _read_name_suffix(handle)) and now != own:
            # Another process has opened the database since, and was killed too.
            if _is_name_derived_from_file(now, handle):
                names += _existing_semaphore_names(now)
            else:  # a copy was written over the file, so hide its names from a process that waits
                os.pwrite(handle, os.pread(handle, _LOCK_FILE_HEADER_BYTES, 0).replace(now, own), 0)
        for name in names:
            _load_libc().sem_unlink(name)


def unlock_abandoned_semaphores(lock_file: int) -> bool:
    """Free the semaphores that a killed process has left taken. Return False if the lock file must be replaced.

    The caller must have excluded all other writers, and not have opened the database yet."""
    if not HAS_SEMAPHORES or not (names := _existing_semaphore_names(_read_name_suffix(lock_file))):
        return True
    if not _is_name_derived_from_file(names[0], lock_file):
        return False
    freed = [name for name in names if _release_if_stuck(name)]
    # The table of readers may be held by a reader that is only paused. Its semaphore then lets two in from now on.
    return not any(name.startswith(b"/MDBr") for name in freed)


def open_database[T](path: Path, open_it: Callable[[], T], failure: type[Exception]) -> T:
    """Open a database with `open_it`, and keep a link to its lock file. `failure` is the base of LMDB's errors."""
    if not HAS_SEMAPHORES:
        return open_it()
    opened = _open_with_retries(open_it, failure)
    with suppress(OSError):  # it has a link already, or is on another volume
        _hard_link_lock_file(path / LOCK_FILE)
    return opened


def _open_with_retries[T](open_it: Callable[[], T], failure: type[Exception]) -> T:
    """Call `open_it`, and retry if it raises exactly `failure`. A process that opens a database while its semaphores
    are being removed waits for the removal, and then fails to find them."""
    for _ in range(_DATABASE_OPEN_ATTEMPTS - 1):
        try:
            return open_it()
        except failure as error:
            if type(error) is not failure:  # py-lmdb has subclasses for damage and the like
                raise
        time.sleep(os.urandom(1)[0] / 10_000)  # up to 25 ms: LMDB makes new ones only for a process that is alone
    return open_it()


def _release_if_stuck(name: bytes) -> bool:
    """Release the semaphore `name` if it stays taken for about a second, and return whether it did. A running reader
    holds a semaphore only for a moment."""
    with _open_semaphore(name) as semaphore:
        if semaphore is None:
            return False
        for _ in range(_SEMAPHORE_ACQUIRE_ATTEMPTS):  # macOS has neither `sem_timedwait` nor `sem_getvalue`
            if not (is_taken := bool(_load_libc().sem_trywait(semaphore))):
                break
            time.sleep(_SEMAPHORE_RETRY_PAUSE_S)
        _load_libc().sem_post(semaphore)
        return is_taken


def _read_name_suffix(lock_file: int) -> bytes:
    """Return the suffix that the two semaphore names in a lock file share, or b"" if the file has no names."""
    found = _SEMAPHORE_NAMES_PATTERN.match(os.pread(lock_file, _LOCK_FILE_HEADER_BYTES, 0))
    return found[1] if found else b""


def _existing_semaphore_names(ending: bytes) -> list[bytes]:
    names = []
    for name in (b"/MDBr" + ending, b"/MDBw" + ending) if ending else ():
        with _open_semaphore(name) as semaphore:
            if semaphore is not None:
                names.append(name)
    return names


@contextmanager
def _open_semaphore(name: bytes) -> Iterator[int | None]:
    import ctypes

    ctypes.set_errno(0)
    semaphore = _load_libc().sem_open(name, 0)
    # On macOS the result is a descriptor, which may be 0, or else -1. The C library of the tests' imitation fails with
    # 0.
    if semaphore in (-1, 0) and (number := ctypes.get_errno()):
        if number in (errno.EMFILE, errno.ENFILE):  # the semaphore may well exist
            raise OSError(number, os.strerror(number))
        yield None
        return
    try:
        yield semaphore
    finally:
        _load_libc().sem_close(semaphore)


@cache
def _load_libc() -> Any:
    import ctypes  # slow to load

    library = ctypes.CDLL(None, use_errno=True)
    library.sem_open.restype = ctypes.c_ssize_t
    for call in (library.sem_trywait, library.sem_post, library.sem_close):
        call.argtypes = [ctypes.c_ssize_t]
    return library


# --- the links -------------------------------------------------------------------------------------------------------

_CS_DARWIN_USER_TEMP_DIR = 65537


def _links_folder() -> Path:
    """Return the folder for hard links to lock files. It is private, and the same for all processes of this user
    whatever their TMPDIR. Raises `OSError`."""
    if not (temporary := os.confstr(_CS_DARWIN_USER_TEMP_DIR)):
        raise FileNotFoundError("this user has no temporary folder")
    return Path(temporary, "shardkv-lock-files")


def _hard_link_lock_file(lock_file: Path) -> None:
    # Through LMDB's own descriptor, because closing another one would end its locks. A reader without locks has none.
    if (handle := find_open_descriptor(lock_file)) is not None and (ending := _read_name_suffix(handle)):
        (folder := _links_folder()).mkdir(0o700, exist_ok=True)
        (folder / ending.hex()).hardlink_to(lock_file)  # in hex, because APFS ignores case


def _list_lock_file_links() -> dict[Path, os.stat_result]:
    found = {}
    with suppress(OSError):
        for link in _links_folder().iterdir():
            with suppress(FileNotFoundError):
                found[link] = link.lstat()
    return found


def _delete_link_if_stale(link: Path, ending: bytes) -> None:
    if not _existing_semaphore_names(ending):
        # A process may have just made the same names again, and found this link. So free its name, and then look again.
        moved = link.rename(link.with_suffix(f".{os.getpid()}"))
        if not _existing_semaphore_names(ending):
            moved.unlink()


# --- the origin of a semaphore name ----------------------------------------------------------------------------------

_BASE85_DIGITS = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~"  # of RFC 1924
_FNV_OFFSET_BASIS, _FNV_PRIME, _UINT64_MASK = 0xCBF29CE484222325, 0x100000001B3, (1 << 64) - 1
_FNV_PRIME_INVERSE = pow(_FNV_PRIME, -1, 1 << 64)


def _is_name_derived_from_file(name: bytes, lock_file: int) -> bool:
    """Return whether LMDB has derived a semaphore's name from this file. One in 2**32 other names passes too.

    The name is the FNV-1a hash of the device (4 bytes), 4 bytes of padding, and the inode (8 bytes). The padding is not
    initialized, so the name cannot be computed. Instead, this runs the hash forwards over the device and backwards over
    the inode, and looks for a padding that joins the two.
    """
    status = os.fstat(lock_file)
    before, after = _FNV_OFFSET_BASIS, _decode_name_hash(name)
    for byte in (status.st_dev & 0xFFFF_FFFF).to_bytes(4, sys.byteorder):
        before = (before ^ byte) * _FNV_PRIME & _UINT64_MASK
    for byte in reversed(status.st_ino.to_bytes(8, sys.byteorder)):
        after = (after * _FNV_PRIME_INVERSE & _UINT64_MASK) ^ byte
    # The third byte of the padding can make the lowest 8 bits anything, so only the others must meet.
    ends = {((after * _FNV_PRIME_INVERSE ^ fourth) * _FNV_PRIME_INVERSE & _UINT64_MASK) >> 8 for fourth in range(256)}
    starts = [(before ^ first) * _FNV_PRIME & _UINT64_MASK for first in range(256)]
    return any(((start ^ second) * _FNV_PRIME & _UINT64_MASK) >> 8 in ends for start in starts for second in range(256))


def _decode_name_hash(name: bytes) -> int:
    """Decode a name. It ends with the five lowest base-85 digits of the hash, and those of the hash's upper half."""
    number = sum(_BASE85_DIGITS.find(digit) * 85**place for place, digit in enumerate(name[-10:]))
    upper, remainder = divmod(number, 85**5)
    return int((upper << 32) + (remainder - (upper << 32)) % 85**5)
