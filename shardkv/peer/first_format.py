"""Recognizes data and settings in the first release's format, and words the advice on upgrading them. A peer refuses
such data, and `shardkv upgrade` converts it.

The first release has the same stamp and the same settings `format` as the next one. But its state/ has no table for
keys that expire, and its settings have no secret.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from shardkv.places import MANIFEST_FILE, PEER_NAME_GLOB
from shardkv.store.presence import children, exists, is_dir
from shardkv.user_files import read_toml

MIGRATION_WORK_DIR_NAME = "upgrade.unfinished"
"""The folder that exists in the cluster's directory from the beginning of a migration to its end."""
MAX_OLD_STAMP_VERSION = 2
"""The highest stamp version that the first release wrote."""
OLD_SHARD_RECORD_PREFIX = b"\1"
"""The first byte of a shard's record in the first release's format."""

_OLD_KVSRV_TABLES = ("shards", "rows", "sessions", "session_order")
_OLD_GROUP_TABLES = (*_OLD_KVSRV_TABLES, "garbage", "group")


def first_release_state_tables(gid: int, *, with_log: bool) -> tuple[str, ...]:
    """Return the tables that state/ had in the first release, for a peer of group `gid`. Without a log, the peer is a
    kvsrv."""
    if not with_log:
        return ("meta", *_OLD_KVSRV_TABLES)
    return (
        "meta",
        *(f"{table}@{slot}" for slot in (0, 1) for table in (_OLD_GROUP_TABLES if gid else _OLD_KVSRV_TABLES)),
    )


def is_old_peer(directory: Path) -> bool:
    """Return whether this is a peer's directory of the first release. The check does not use LMDB, so it is safe on
    damaged files."""
    from shardkv.store.data_file import table_names  # which loads LMDB; the settings do without

    kinds = [
        set(first_release_state_tables(gid, with_log=with_log)) for gid, with_log in ((0, False), (0, True), (1, True))
    ]
    return any(names in kinds for names in table_names(directory / "state"))


def is_old_settings(keys: Container[str]) -> bool:
    """Return whether these are the keys of a peer's file, or of `cluster.toml`, of the first release."""
    if "peers" in keys:
        return "secret" not in keys and "admin" not in keys
    return ("insecure" in keys or "retain_bases" in keys) and "keep_exports" not in keys


def upgrade_advice(path: Path) -> str:
    """Return a message that says how to upgrade `path`, a file or a peer's directory of the first release."""
    from shardkv.shell import command  # a call that succeeds need not load it

    return (
        f"{path} has the format of the first release: stop all peers, gather them in one folder as server-GROUP-PEER, "
        f"and run `{command('shardkv upgrade', dir=path.parent)}`"
    )


def old_directory_advice(file: Path, name: str, directory: Path) -> str:
    """Return advice for a peer whose settings `file` is upgraded, but points to a first-release `directory` somewhere
    else.

    Return "" for any other peer. `upgrade_advice` would be wrong here: without the settings, the upgrade would create
    another cluster.
    """
    beside = file.absolute().parent / name
    if beside.resolve() == directory or not is_old_peer(directory):
        return ""
    if is_dir(beside / "state") and not is_old_peer(beside):
        return f"{directory} has the format of the first release: move it away, and the migrated {beside} to its place"
    return (
        f"{directory} has the format of the first release. If the cluster was migrated, put the new {name} in its place. "
        f"If not, stop all peers, gather them as server-GROUP-PEER in the folder with cluster.toml and their files, and "
        f"run `shardkv upgrade --dir` on that folder"
    )


def refuse_old_peer(directory: Path) -> None:
    """Raise `FormatMismatch` if this is a peer's directory of the first release."""
    from shardkv.store.engine import FormatMismatch

    if is_old_peer(directory):
        raise FormatMismatch(upgrade_advice(directory))


def needs_migration(folder: Path) -> bool:
    """Return whether a cluster's directory has settings or data of the first release, or a migration that is not
    finished. Raises `OSError`."""
    for path in (folder / MANIFEST_FILE, *children(folder, f"{PEER_NAME_GLOB}.toml")):
        with suppress(OSError, ValueError):
            if is_old_settings(read_toml(path)):
                return True
    peers = (path for path in children(folder, PEER_NAME_GLOB) if not path.suffix)
    return exists(folder / MIGRATION_WORK_DIR_NAME) or any(map(is_old_peer, peers))
