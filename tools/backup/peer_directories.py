"""Create the directories of a restored group, with the keys already in each state/.

One state is written, and the other peers get copies of its file. All of them have a temporary name until they are
synced and read back. Then they are renamed to state/, and finally each peer gets its log/.

**The rule**: only temporary names are ever deleted. So a state/ is complete, and after a crash it is the source of the
copies that are missing. The caller must hold the cluster's lock, and no peer of the group may have run.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Event

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.storage import LOG_TABLES, init_empty_state, read_applied, state_tables
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID
from shardkv.store.directory import (
    DATA_FILE,
    InUse,
    chown_new_paths_like_parent,
    make_directory,
    sync_descriptor,
    sync_directory,
)
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.map_size import map_size
from shardkv.store.presence import exists, is_symlink
from shardkv.store.semaphores import remove_unused_semaphores
from shardkv.store.space import DISK_ALARM_THRESHOLD_BYTES, disk_free
from shardkv.store.stamp import read_stamp, write_stamp
from shardkv.tools.backup.file import drop_from_cache
from shardkv.tools.backup.first_state import RestoredGroupState, fill_restored_log
from shardkv.tools.common.failure import warn

RESTORING_DIR_NAME = "state.restoring"
COPY_BLOCK_BYTES = 4 << 20
"""The block size for copying a state's file. It is large because the copying thread must wait for the GIL after each
call."""
DISK_SPACE_POLL_S = 0.1
_STATE_TABLES = state_tables(GroupMachine().tables)


def create_restored_group(peers: Sequence[PeerSettings], state: RestoredGroupState, deadline_s: float) -> None:
    """Durably create the state/ and log/ of each of `peers` from `state`, skipping those that exist already.

    Raises `StoreError` and `OSError`, after which it can be called again. Each wait for disk space may take up to
    `deadline_s`. Nothing is created if an earlier release has begun the group with empty peers, which get their keys
    through Raft.
    """
    for peer in peers:
        _remove_unfinished(peer)
    done = [peer for peer in peers if exists(peer.directory / "state")]
    if not all(_verify_earlier_restore(peer, state) for peer in done):
        return
    if missing := [peer for peer in peers if peer not in done]:
        try:
            _create_states(missing, done[0].directory / "state" if done else None, state, deadline_s)
        finally:
            for peer in missing:
                _remove_unfinished(peer)  # it may have filled the disk
    for peer in peers:
        sync_directory(peer.directory)  # also for a rename of an attempt that was killed
    for peer in peers:
        if not exists(log := peer.directory / "log"):
            fill = partial(fill_restored_log, membership=peer.membership)
            LmdbEngine.create(log, LOG_TABLES, peer.stamp("log"), fill, map_size_bytes=peer.map_bytes)


def _remove_unfinished(peer: PeerSettings) -> None:
    if is_symlink(path := peer.directory / RESTORING_DIR_NAME):
        raise StoreError(f"{path} is in the way, and is not from a restore: remove it")
    remove_unused_semaphores(path)
    shutil.rmtree(path, ignore_errors=True)  # what stays makes the next step fail


def _verify_earlier_restore(peer: PeerSettings, state: RestoredGroupState) -> bool:
    """Verify the state/ that an earlier attempt left for `peer`, and return True. Return False if it belongs to a peer
    that was created empty. Raises `StoreError` if it is damaged."""
    map_size(0, peer.map_bytes)  # raises for a wrong setting, which is no reason to give up the state
    try:
        with closing(LmdbEngine.open(peer.directory / "state", _STATE_TABLES, peer.stamp("state"))) as engine:
            with engine.read() as txn:
                if read_applied(txn)[0] != RESTORED_GROUP_BASE_LOG_ID:
                    return False
            state.verify(engine)
    except InUse:
        raise
    except StoreError as error:
        raise StoreError(f"{error}. Move log/ and state/ out of {peer.directory}") from error
    return True


def _create_states(
    peers: Sequence[PeerSettings], source: Path | None, state: RestoredGroupState, deadline_s: float
) -> None:
    copies = peers
    if source is None:
        first, *copies = peers
        source, stamp = first.directory / RESTORING_DIR_NAME, first.stamp("state")
        map_bytes = map_size(state.estimated_bytes(), first.map_bytes)
        LmdbEngine.create(source, _STATE_TABLES, stamp, init_empty_state, map_size_bytes=map_bytes)
        with closing(LmdbEngine.open(source, _STATE_TABLES, stamp, map_size_bytes=map_bytes)) as engine:
            state.write(engine, first.membership, partial(_wait_for_space, source, deadline_s, Event()))
    _copy_and_verify(source, [peer.directory / RESTORING_DIR_NAME for peer in copies], state, deadline_s)
    for peer in copies:
        with (
            closing(LmdbEngine.open(peer.directory / RESTORING_DIR_NAME, _STATE_TABLES, None)) as engine,
            engine.write() as txn,
        ):
            write_stamp(txn, replace(peer.stamp("state"), version=read_stamp(txn, peer.name).version))
    for peer in peers:
        (peer.directory / RESTORING_DIR_NAME).rename(peer.directory / "state")


def _wait_for_space(path: Path, deadline_s: float, cancelled: Event) -> None:
    """Wait until the disk of `path` has the free space below which a peer would refuse puts, because other programs may
    need the rest of the disk.

    Raises `StoreError` after `deadline_s`, or when `cancelled` is set.
    """
    if disk_free(path) >= DISK_ALARM_THRESHOLD_BYTES:
        return
    warn(f"{path.parent} is short of disk space: the restore waits up to {deadline_s:g} s for more")
    until = time.monotonic() + deadline_s
    while (free := disk_free(path)) < DISK_ALARM_THRESHOLD_BYTES:
        if time.monotonic() >= until or cancelled.wait(DISK_SPACE_POLL_S):
            raise StoreError(f"{path.parent} is short of disk space, with {free >> 20} MiB left: make room")


def _copy_and_verify(source: Path, targets: Sequence[Path], state: RestoredGroupState, deadline_s: float) -> None:
    """Verify the state in `source` against the backup's hashes, while a thread copies its file to `targets` and
    compares the copies with the original."""
    with (source / DATA_FILE).open("rb") as file:
        drop_from_cache(file.fileno())  # read it from the disk
    for target in targets:
        make_directory(target)
    cancelled = Event()
    with closing(LmdbEngine.open_readonly(source, _STATE_TABLES)) as engine, ThreadPoolExecutor(1) as pool:
        try:
            files = [target / DATA_FILE for target in targets]
            copying = pool.submit(_copy_and_compare, source / DATA_FILE, files, deadline_s, cancelled)
            state.verify(engine)
            copying.result()
        finally:
            cancelled.set()  # Ctrl-C must not wait for gigabytes


def _copy_and_compare(source: Path, targets: Sequence[Path], deadline_s: float, cancelled: Event) -> None:
    with ExitStack() as stack, source.open("rb") as original:
        with chown_new_paths_like_parent(*targets):
            copies = [stack.enter_context(target.open("x+b")) for target in targets]
        while not cancelled.is_set() and (block := original.read(COPY_BLOCK_BYTES)):
            for copy in copies:
                _wait_for_space(Path(copy.name).parent, deadline_s, cancelled)
                copy.write(block)
                drop_from_cache(copy.fileno())  # which starts the writing, so the sync has little to do
        for copy in copies:
            copy.flush()
            sync_descriptor(copy.fileno())
            drop_from_cache(copy.fileno())
            copy.seek(0)
        original.seek(0)
        while not cancelled.is_set() and (block := original.read(COPY_BLOCK_BYTES)):
            for copy in copies:
                if copy.read(COPY_BLOCK_BYTES) != block:
                    raise StoreError(f"{copy.name} was read back with other bytes than were written")
