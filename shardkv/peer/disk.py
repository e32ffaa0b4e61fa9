"""A peer's disk: it is opened and repaired when the peer starts, and watched while the peer runs.

    log/              the peer's promises: its term, its vote, its log
    state/            the applied state, which can be rebuilt
    past/             the recent past, only for `shardkv inspect` (`shardkv.peer.past`)
    rescued-TIME/     a copy of log/ and state/, made because they were deleted while the peer ran (`shardkv.peer.rescue`)
    KIND.leftover-N/  what lay in the place of such a copy (`shardkv.peer.leftovers`)
    cut-entries.N     readable entries that a repair has cut from the log (`shardkv.peer.cut_entries`)
    state.damaged/    the last damaged state/, kept for people who want to examine it

**The rule**: if log/ cannot be repaired, the peer does not start (see `shardkv.raftlog.recovery`). It may have voted or
acknowledged writes, and only that file knew. A missing or damaged state/ is replaced by an empty one, unless the peer
has seen a fork or nothing could fill it. It is filled from the log if the log still has its first entry, otherwise from
a snapshot of the leader. Until then the peer can vote, but it serves nothing.

**While the peer runs**, `watch_disk` looks once a second: is there enough free space, and do commits return? A commit
that does not return is as fatal as one that fails, if the peer waits for it (`Node.waits_for_log`). The Raft core
watches the saves of its log itself, with `storage_stall_s`.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Protocol

import trio

from shardkv.peer.cut_entries import save_cut_entries
from shardkv.peer.first_format import refuse_old_peer
from shardkv.places import LOG_FORKED_FILE
from shardkv.raftlog.integrity import fork_error
from shardkv.raftlog.log import LogView
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.recovery import ConfigNumsAfterReplayReader, recover
from shardkv.raftlog.storage import (
    LOG_TABLES,
    CorruptLog,
    HardStateLost,
    StateLost,
    init_empty_state,
    read_entries,
    read_log_base,
    state_tables,
)
from shardkv.raftlog.types import ZERO_LOG_ID, InitialState
from shardkv.store.data_file import read_file_sizes
from shardkv.store.directory import chown_new_paths_like_parent, sync_directory, sync_file
from shardkv.store.engine import CannotOpen, CorruptRecord, DamagedFile, Engine, StoreError, Writer
from shardkv.store.lmdb_engine import LmdbEngine, writable_engines_open_in
from shardkv.store.map_size import map_size
from shardkv.store.presence import is_dir
from shardkv.store.space import MIN_SHRINK_GAIN_BYTES, SpaceMonitor, disk_free, format_shortage, shrinking_helps
from shardkv.store.stamp import Stamp
from shardkv.store.writer import CommitStalled, StallDetector

# --- at the start ----------------------------------------------------------------------------------------------------

DAMAGED_STATE_DIR_NAME = "state.damaged"
"""The name that a damaged state/ gets."""
MIN_LOG_SHRINK_GAIN_BYTES = 48 << 20
"""The least space that shrinking log/ must free, as it can after the log has kept entries for an absent peer. The log
would soon use a smaller amount again."""
_UNUSABLE_STATE_ERRORS = (DamagedFile, CorruptRecord, StateLost)


class PeerEngine(Engine, Protocol):
    """A database of a peer."""

    def last_txnid(self) -> int:
        """Return the number of the last commit."""
        ...


class PeerWriter(Writer, Protocol):
    """The writer of a peer's database. See `ThreadWriter`."""

    commit_s: float
    before_commit: Callable[[], Any]


@dataclass(frozen=True)
class PeerDisk:
    """The open databases of a peer, and what was read from them."""

    log: PeerEngine
    state: PeerEngine
    initial: InitialState


def open_disk(
    directory: Path,
    stamp: Stamp,
    machine: StateMachine,
    time_ms: int,
    damage: str = "",
    map_bytes: int | None = None,
    config_after: ConfigNumsAfterReplayReader | None = None,
    alone: bool = False,
    way_out: str = "",
) -> PeerDisk:
    """Open and recover a peer's disk.

    `stamp` is the stamp of log/. `damage` says what is wrong with state/, if that is known already. `map_bytes` is the
    setting of that name, and `alone` is passed to `recover`. `way_out` is the advice to add to the error if log/ cannot
    be repaired.

    Raises `StoreError`, which says what is wrong. Then nothing is left open, unless a data file was deleted or replaced
    meanwhile (`shardkv.peer.rescue.rescuing_after_errors`).
    """
    path, of_state = directory / "state", replace(stamp, kind="state")
    with ExitStack() as undo:
        undo.callback(_close_unless_files_deleted, directory, writable_engines_open_in(directory))
        try:
            log = open_shrinking_if_needed(directory / "log", LOG_TABLES, stamp, map_bytes=map_bytes)
            state, initial = open_or_reset_state(
                log,
                directory,
                damage,
                partial(_open_and_recover, log, path, of_state, machine, time_ms, map_bytes, config_after, alone),
                lambda: _replace_with_empty_state(path, of_state, machine, map_bytes),
            )
        except (DamagedFile, CorruptRecord, HardStateLost) as error:
            why = "Only this file knew the peer's votes and acknowledged writes, so the peer does not start without it"
            raise HardStateLost(". ".join(filter(None, (str(error), why, way_out)))) from error
        except CorruptLog as error:
            if not way_out:
                raise
            raise CorruptLog(f"{error}. Keep a copy of its directory. {way_out}") from error
        undo.pop_all()
    return PeerDisk(log, state, initial)


def _close_unless_files_deleted(directory: Path, open_before: Sequence[LmdbEngine]) -> None:
    """Close what a failed start has opened, unless that may be the last copy of its data."""
    engines = [engine for engine in writable_engines_open_in(directory) if engine not in open_before]
    if not any(engine.files.has_lost_data() for engine in engines):
        for engine in engines:
            engine.close()


def record_log_fork(directory: Path, seen: str) -> None:
    """Durably record that the peer has seen a fork of its log, so writes may be lost (`CoreState.forked`). `seen`
    describes the fork. Raises `OSError`."""
    with chown_new_paths_like_parent(directory / LOG_FORKED_FILE):
        (directory / LOG_FORKED_FILE).write_text(f"{seen}\n")
    sync_file(directory / LOG_FORKED_FILE)
    sync_directory(directory)


def read_recorded_log_fork(directory: Path) -> str:
    """Return a description of the fork that `record_log_fork` has recorded; "" if there is none, or the loss was
    accepted. Raises `CannotOpen`."""
    try:
        seen = " ".join((directory / LOG_FORKED_FILE).read_text(errors="replace").split())[:200]
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise CannotOpen(f"{directory / LOG_FORKED_FILE}: {error.strerror}") from None
    return f"before this start, {seen or 'it saw a fork'}"


def open_or_reset_state[T](
    log: Engine,
    directory: Path | None,
    damage: str,
    opened: Callable[[str], tuple[T, InitialState]],
    renew: Callable[[], None],
) -> tuple[T, InitialState]:
    """Open state/ by calling `opened`, and return it with what recovery has found. If state/ has `damage` or cannot be
    used, `renew` first puts an empty one in its place, and `opened` gets the reason. It raises instead of renewing if
    the peer has seen a fork, or if nothing could fill an empty state/."""
    if not damage:
        try:
            return opened("")
        except _UNUSABLE_STATE_ERRORS as error:
            damage = str(error)
    if directory is not None and (forked := read_recorded_log_fork(directory)):
        raise fork_error(forked, damage)
    _check_state_rebuildable(log, damage)
    renew()
    state, initial = opened(damage)
    return state, replace(initial, repaired=(damage, *initial.repaired))


def _replace_with_empty_state(path: Path, stamp: Stamp, machine: StateMachine, map_bytes: int | None) -> None:
    _set_aside_damaged_state(path)
    LmdbEngine.create(path, state_tables(machine.tables), stamp, init_empty_state, map_size_bytes=map_bytes)


def _open_and_recover(
    log: LmdbEngine,
    path: Path,
    stamp: Stamp,
    machine: StateMachine,
    time_ms: int,
    map_bytes: int | None,
    config_after: ConfigNumsAfterReplayReader | None,
    alone: bool,
    renewed: str,
) -> tuple[LmdbEngine, InitialState]:
    if not is_dir(path):
        raise DamagedFile(f"{path} is missing")
    state = open_shrinking_if_needed(path, state_tables(machine.tables), stamp, map_bytes=map_bytes)
    save_cut = partial(save_cut_entries, path.parent, stamp.gid, stamp.peer)
    try:
        return state, recover(log, state, time_ms, renewed, config_after, alone, save_cut)
    except _UNUSABLE_STATE_ERRORS:
        state.close()  # `open_or_reset_state` replaces it. After other errors, `open_disk` decides
        raise


def open_shrinking_if_needed(
    path: Path,
    tables: Sequence[str],
    stamp: Stamp,
    disk_free_bytes: Callable[[Path], int] = disk_free,
    *,
    map_bytes: int | None = None,
) -> LmdbEngine:
    """Open log/ or state/. If its disk is short of space and its file has much unused space, shrink it first."""
    refuse_old_peer(path.parent)
    with suppress(OSError):
        (path.parent / "ballast").unlink()  # up to 0.7.0 it held the space of the reserves
    if map_bytes is not None and is_dir(path):
        map_bytes = map_size(read_file_sizes(path).needed_bytes, map_bytes)
    engine = LmdbEngine.open(path, tables, stamp, map_size_bytes=map_bytes)
    if _should_shrink(engine, disk_free_bytes(path)) and engine.shrink():
        engine = LmdbEngine.open(path, tables, stamp, map_size_bytes=map_bytes)
    return engine


def _should_shrink(engine: LmdbEngine, disk_free_bytes: int) -> bool:
    return shrinking_helps(
        engine, disk_free_bytes, MIN_LOG_SHRINK_GAIN_BYTES if engine.path.name == "log" else MIN_SHRINK_GAIN_BYTES
    )


def _check_state_rebuildable(log: Engine, why: str) -> None:
    """Raise `CorruptLog` if an empty state could never be filled: the log is compacted and there is no other peer."""
    try:
        with log.read() as txn:
            base, membership = read_log_base(txn)
            if base != ZERO_LOG_ID and len(membership.peers) == 1:  # others may have been added since
                membership = LogView(base, membership, tuple(read_entries(txn))).membership
    except StoreError:
        return  # recovery looks at log/ next, and repairs it or raises
    if base != ZERO_LOG_ID and len(membership.peers) == 1:
        raise CorruptLog(f"{why}; no other peer has this state, and the log no longer has its first entries")


def _set_aside_damaged_state(path: Path) -> None:
    """Rename a damaged state/, durably. After a crash it has either name, and the next start continues from there."""
    if is_dir(path):
        aside = path.with_name(DAMAGED_STATE_DIR_NAME)
        shutil.rmtree(aside, ignore_errors=True)
        path.rename(aside)
        sync_directory(path.parent)


# --- while the peer runs ---------------------------------------------------------------------------------------------

DISK_CHECK_INTERVAL_S = 1.0
"""How often the disk is checked."""
STALE_READER_CHECK_INTERVAL_S = 30.0
"""How often LMDB's table of readers is cleaned of dead processes."""
MEAN_SHRINK_DELAY_S = 3.0
"""The mean of the random delay before a peer restarts to shrink a file. The peers of a group often run short of space
together, and should not restart together."""
STATE_COMMIT_TIMEOUT_S = 30.0
"""How long a commit of state/ may take. This is much longer than for log/: no client waits for it, and it may write a
hundred megabytes to a slow disk."""


class CommitProgress(Protocol):
    """The part of a `Writer` from which a hanging commit is detected."""

    @property
    def busy_since(self) -> float | None:
        """When the oldest unfinished job was submitted; None if there is none."""

    @property
    def finished(self) -> int:
        """A counter that grows unless the disk hangs. See `Writer.finished`."""


async def watch_disk(
    directory: Path,
    engines: Sequence[LmdbEngine],
    writers: Sequence[tuple[CommitProgress, float]],
    *,
    on_shortage: Callable[[str], Any],
    trouble: Callable[[str], Any],
    fatal: Callable[[BaseException], Any],
    shrink: Callable[[], Any] = lambda: None,
    before_look: Callable[[], Any] = lambda: None,
    on_free: Callable[[int], Any] = lambda free_bytes: None,
    missing_bytes: Callable[[], int] = lambda: 0,
    is_awaited: Callable[[CommitProgress], bool] = lambda writer: True,
) -> None:
    """Check the disk until the peer ends.

    * `writers`: each with the seconds that one of its commits may take.
    * `on_shortage`: called with a text on how much space is left and what helps, each time this changes; with "" when
      there is enough again.
    * `fatal`: called with the reason why the peer must end: a commit does not return, or the directory is gone. Then
      the function returns.
    * `shrink`: called during a shortage, when shrinking an engine would free enough space.
    * `before_look`: called before each check, for the caller's own checks.
    * `on_free`: called at each check with the bytes by which the engines can still grow.
    * `missing_bytes`: what must be freed before even deletes are accepted (`Writer.missing_bytes`).
    * `is_awaited`: whether the peer waits for a busy writer. Only that time counts against the writer's limit.
    """
    monitors = [SpaceMonitor(engine, directory) for engine in engines]
    stall_detectors = [(writer, StallDetector(limit_s, DISK_CHECK_INTERVAL_S)) for writer, limit_s in writers]
    last_shortage = ""
    readers_checked_at = trio.current_time()
    while True:
        before_look()
        try:
            spaces = [monitor.poll() for monitor in monitors]
            new_shortage = format_shortage(spaces, missing_bytes()) if spaces else ""  # a simulated peer has no files
            for writer, detector in stall_detectors:
                # The count of finished commits identifies the running one. If it stays too long, this raises
                # `CommitStalled`.
                detector.poll(writer.finished if writer.busy_since is not None and is_awaited(writer) else None)
        except CommitStalled as error:
            fatal(error)
            return
        except OSError as error:
            fatal(StoreError(f"{directory} is gone: {error.strerror}"))
            return
        if spaces:
            on_free(min(min(space.map_free_bytes, space.disk_free_bytes) for space in spaces))
        if new_shortage != last_shortage:
            on_shortage(new_shortage)
        if _shortage_headline(new_shortage) != _shortage_headline(last_shortage):  # or each look could log a line
            trouble(new_shortage or "there is space again: puts pass")
        last_shortage = new_shortage
        # Shrinking restarts the peer, which is only worth it while writes are refused.
        if new_shortage and _is_time_to_shrink(directory, engines):
            shrink()

        if trio.current_time() - readers_checked_at >= STALE_READER_CHECK_INTERVAL_S:
            readers_checked_at = trio.current_time()
            for engine in engines:
                engine.check_readers()  # a killed reader keeps LMDB from reusing pages
        await trio.sleep(DISK_CHECK_INTERVAL_S)


def _shortage_headline(shortage_text: str) -> str:
    return shortage_text.partition(":")[0]


def _is_time_to_shrink(directory: Path, engines: Sequence[LmdbEngine]) -> bool:
    """Decide at random whether to shrink now, if that helps, so that the peers of a group do not restart together."""
    is_its_turn = SystemRandom().random() < DISK_CHECK_INTERVAL_S / MEAN_SHRINK_DELAY_S
    return is_its_turn and any(_should_shrink(engine, disk_free(directory)) for engine in engines)
