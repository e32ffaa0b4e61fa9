"""Which files are a peer's disk after a rescue (`find_disk`), and how a start puts a rescued copy back
(`put_back_rescued_copy`).

**The rule**: a stale copy never returns, because the peer would forget votes and acknowledged writes. In any doubt
nothing is moved, and the operator decides.

The copy must have every promise that the peer has made, and the peer must have made none since. Both hold:

1. **The copy is complete.** The peer stops serving before it copies, and each promise was committed to the open files
   before it was sent. The folder gets its name only when all of it is durable (`shardkv.store.rescue`).
2. **No other process serves meanwhile.** From its start to its exit, a peer holds a lock on its directory itself, which
   deleting files cannot break.
3. **The marker fits only this copy** (`shardkv.peer.rescue_marker`).
4. **No peer has run since.** Each start durably deletes the marker before it opens a database, even if the copy was
   taken away. A copy without a marker never returns by itself.
5. **Nothing newer is displaced** (`_put_back_refusal`). A missing file has no promises to lose.

This assumes that nobody rolls the whole volume back to a snapshot, which keeps inodes and change times. That makes any
peer go back in time, with or without a copy.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from shardkv.peer.leftovers import delete_leftovers_already_copied, rename_to_leftover
from shardkv.peer.rescue_marker import DATABASE_KINDS, manual_restore_advice, marked_databases
from shardkv.places import rescued_copies
from shardkv.raftlog.storage import LOG_TABLES, read_hard_state, read_start_count
from shardkv.raftlog.types import LogId, PeerId
from shardkv.store.directory import DATA_FILE, InUse, has_writer, is_mount_point, sync_directory
from shardkv.store.engine import CannotOpen, ReadTxn, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import is_symlink
from shardkv.store.stamp import read_stamp


class LogProgress(NamedTuple):
    """The progress of a log/: its start count, term, vote and highest position. On one disk, these never move
    backwards."""

    boot: int
    term: int
    vote: PeerId | None
    highest: LogId

    @classmethod
    def read(cls, log: ReadTxn) -> LogProgress:
        """Read the progress of a log/ from the transaction `log`. Raises `StoreError`."""
        hard = read_hard_state(log)
        return cls(read_start_count(log), hard.term, hard.vote, hard.highest)

    def is_at_or_after(self, other: LogProgress) -> bool:
        """Return whether `other` can be the current or an earlier state of this log/."""
        keeps_vote = self.term > other.term or (self.term == other.term and other.vote in (None, self.vote))
        return keeps_vote and self.boot >= other.boot and self.highest >= other.highest


class FoundDisk(NamedTuple):
    """The result of `find_disk`: which files make up a peer's disk, and whether the peer may start from them."""

    databases: Mapping[str, Path]
    """The places of "log" and "state", which need not exist. Empty if that is in doubt."""
    copy: Path | None = None
    """The rescued copy that the next start puts back."""
    refusal: str = ""
    """Why the peer may not start, and what helps. There is always one if `databases` is empty."""


def find_disk(directory: Path) -> FoundDisk:
    """Decide which files in a peer's directory are its disk, for its start and for all readers. Changes nothing.
    Raises `OSError` if the directory or a rescued copy cannot be listed."""
    in_place = {kind: directory / kind for kind in DATABASE_KINDS}
    if not (copies := rescued_copies(directory)):
        return FoundDisk(in_place)
    copy = copies[-1]
    marked = marked_databases(copy)
    if len(copies) > 1:
        doubt = f"there are several copies ({', '.join(one.name for one in copies)}), and only the newest may stay"
    elif not marked:
        doubt = "the copy was unpacked, moved or changed, or has no marker, so it may be stale"
    else:
        doubt = _put_back_refusal(directory, marked)
    if not doubt:
        return FoundDisk(in_place | marked, copy)
    cause = "its files were deleted, moved or replaced while the peer ran"
    refusal = f"{cause}, and {doubt}. {manual_restore_advice(copy)}"
    # An old copy from an archive must not keep readers from the files that the peer has used since.
    if any(map(has_writer, in_place.values())):
        return FoundDisk(in_place, refusal=refusal)
    with suppress(StoreError, OSError):
        present, saved = _read_progress(directory / "log"), _read_progress_of_copies(directory, copies)
        if all(map(present.is_at_or_after, saved)):
            # If it equals a copy, it is not newer, and the general refusal stands.
            if present not in saved:
                names = " and ".join(map(str, copies))
                refusal = (
                    f"its log/ is newer than what it once rescued: move {names} out of {directory}, and start the peer"
                )
            return FoundDisk(in_place, refusal=refusal)
    return FoundDisk({}, refusal=refusal)


def _put_back_refusal(directory: Path, marked: Mapping[str, Path]) -> str:
    """Say why the marked databases may not replace those in the directory; "" if they may."""
    # A rival is a database that occupies the place of a marked one. A marked database that an interrupted start has
    # moved there already is not a rival.
    rivals = [
        kind for kind, path in marked.items() if path.parent != directory and _may_have_data_file(directory / kind)
    ]
    # The copy of a kvsrv has only state/. Only the promises in two log/ show which disk is newer. A log/ in the
    # directory is no rival of such a copy, but is of some other disk, and must not be paired with this state/.
    if "log" not in marked and (rivals or _may_have_data_file(directory / "log")):
        return "a server without a log cannot tell whether the copy is newer than the files in its place"
    # A state/ holds no promises, so an unreadable one is no objection.
    with suppress(StoreError, OSError):
        if "state" in rivals and _database_peer_identity(directory / "state") != _database_peer_identity(
            marked["state"]
        ):
            return "the state/ in its directory is of another disk than the copy"
    return _log_replacement_refusal(directory / "log", marked["log"]) if "log" in rivals else ""


def _log_replacement_refusal(present: Path, rescued: Path) -> str:
    """Say why replacing the `present` log/ could make the peer forget a promise; "" if it cannot."""
    try:
        if _database_peer_identity(present) != _database_peer_identity(rescued):
            return "the log/ in its directory is of another disk than the copy"
        if not _read_progress(rescued).is_at_or_after(_read_progress(present)):
            return "the log/ in its directory has a start, a vote or an entry that the copy lacks"
    except (StoreError, OSError) as error:
        return f"the log/ in its directory cannot be compared with the copy ({error})"
    return ""


def _may_have_data_file(database: Path) -> bool:
    """Return False only if the database certainly has no data file."""
    try:
        (database / DATA_FILE).lstat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def _database_peer_identity(database: Path) -> tuple[bytes, int, int, int]:
    with closing(LmdbEngine.open_readonly(database, ("meta",), lock=False)) as engine, engine.read() as txn:
        stamp = read_stamp(txn, str(database))
    return stamp.cluster, stamp.gid, stamp.peer, stamp.incarnation


def _read_progress(log: Path) -> LogProgress:
    with closing(LmdbEngine.open_readonly(log, LOG_TABLES, lock=False)) as engine, engine.read() as txn:
        return LogProgress.read(txn)


def _read_progress_of_copies(directory: Path, copies: Sequence[Path]) -> list[LogProgress]:
    """Read the `LogProgress` of each copy. Raises `StoreError` unless they can be compared with those of the
    directory's log/."""
    if any(_database_peer_identity(copy / "log") != _database_peer_identity(directory / "log") for copy in copies):
        raise StoreError("a copy is of another disk")
    return [_read_progress(copy / "log") for copy in copies]


def put_back_rescued_copy(directory: Path) -> str:
    """Move the peer's rescued copy into place, if it has one. Return a line for its log, or "" if there was nothing to
    do.

    The caller holds the directory (`try_hold_directory_exclusively`), and consumes the marker before it opens a
    database. Folders are renamed, durably, and only the copy's sources are deleted. After a crash or an `OSError`, call
    this again. Raises `CannotOpen` if the peer may not start.
    """
    disk = find_disk(directory)
    if disk.refusal:
        raise CannotOpen(disk.refusal)
    if disk.copy is None:
        return ""
    # An interrupted start may have moved some of them already.
    kinds = [kind for kind in DATABASE_KINDS if disk.databases[kind].parent == disk.copy]
    # `lexists` also finds a broken link, which `_require_movable` must refuse.
    in_the_way = [directory / kind for kind in kinds if os.path.lexists(directory / kind)]
    for path in in_the_way:  # check all first, so that a refusal moves nothing
        _require_movable(path, disk.copy)

    # log/ leaves first and arrives last. No peer starts without one, so none ever starts from a mix of old and new.
    leftovers = [rename_to_leftover(path) for path in in_the_way]
    for kind in reversed(kinds):  # `DATABASE_KINDS` begins with "log"
        (disk.copy / kind).rename(directory / kind)
        sync_directory(directory)
        sync_directory(disk.copy)
    # The disk is complete now. If the folder has other files, it stays.
    with suppress(OSError):
        disk.copy.rmdir()
    delete_leftovers_already_copied(directory)
    names = " and ".join(place.name for place in leftovers if os.path.lexists(place))
    kept = f". What lay there is kept as {names}, which you can delete" if names else ""
    return f"its rescued copy {disk.copy.name} was put back{kept}"


def _require_movable(database: Path, copy: Path) -> None:
    if has_writer(database):
        raise InUse(f"{database} is in use by another process, so {copy} is not put back: stop that process first")
    if is_symlink(database) or is_mount_point(database):  # the copy would end up on another disk than was chosen
        raise CannotOpen(
            f"{database} is a link or a mount point, so {copy} is not put back. For each folder of the copy, move all files "
            f"out of the peer's folder of that name, and the copy's {DATA_FILE} into it. Then start the peer"
        )
