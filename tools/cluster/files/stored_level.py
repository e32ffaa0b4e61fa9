"""The level of a peer and the start of its log, read from its directory. The peer need not run. Nothing is written.

All functions raise `StoreError` if the directory cannot be read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from shardkv.peer.first_format import refuse_old_peer
from shardkv.places import peer_name
from shardkv.raftlog.storage import LOG_TABLES, level_of_format_version, read_entries, read_hard_state, read_log_base
from shardkv.store.engine import ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import is_dir
from shardkv.store.stamp import Stamp, read_stamp


def stamped_level(directory: Path) -> int:
    """Return the highest feature level at which the peer has stored anything. Its group may not have committed that
    level."""
    return level_of_format_version(max(stamp.version for stamp in _read_stamps(directory)))


def committed_level(directory: Path, cluster: bytes, name: str) -> int | None:
    """Return the feature level that the peer knows its group to have committed. Return None, after reading only the
    first stamp, if `directory` does not belong to the peer `name` of `cluster`: peers on different machines may use the
    same path."""
    stamp = next(_read_stamps(directory))
    if (stamp.cluster, peer_name(stamp.gid, stamp.peer)) != (cluster, name):
        return None
    if stamp.kind != "log":  # state/ has only what is committed
        return level_of_format_version(stamp.version)
    with _read_txn(directory / "log", LOG_TABLES) as log:
        base, membership = read_log_base(log)
        committed = read_entries(log, base.index + 1, read_hard_state(log).commit)
        return max((entry.level for entry in committed), default=membership.level)


def is_log_compacted(directory: Path) -> bool:
    """Return whether the peer's log lacks its first entries, so that the peer cannot rebuild its state from it."""
    with _read_txn(directory / "log", LOG_TABLES) as log:
        return read_log_base(log)[0].index > 0


def _read_stamps(directory: Path) -> Iterator[Stamp]:
    """Yield the stamp of log/, if there is one, and then the stamp of state/."""
    refuse_old_peer(directory)
    for kind in ("log", "state") if is_dir(directory / "log") else ("state",):
        with _read_txn(directory / kind, ("meta",)) as txn:
            stamp = read_stamp(txn, str(directory / kind))
        yield stamp


@contextmanager
def _read_txn(path: Path, tables: Sequence[str]) -> Iterator[ReadTxn]:
    with closing(LmdbEngine.open_readonly(path, tables, growing=True)) as engine, engine.read() as txn:
        yield txn
