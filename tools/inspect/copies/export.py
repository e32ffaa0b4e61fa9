"""Export a peer's directory to a file, import such a file into a new directory, or copy a peer's directory.

An export or a copy reads one view of the peer, so the result is as of one moment. A running peer goes on meanwhile, but
its files grow, because it cannot reuse pages. Records are checked by their checksums, and not interpreted. A new
directory is filled under a temporary name, verified and synced, and only then renamed: after a crash there is nothing
under its name.

An export is one file, written and read as a stream. docs/reference/disk-format.md has its format.

`restore_peer` creates a peer of a new cluster. The first import into a folder creates its `cluster.toml`, with a new
cluster id and free ports of this machine, and the others add their groups. The old cluster and the new one can run
side by side: servers refuse callers from another cluster (`shardkv.raftlog.net.frames`), and controllers ignore the
addresses that their state has from another one. From level 4 on, the exports must fit together (`import_consistency`),
and the first `up` gives the shards a floor of versions (`shardkv.tools.cluster.old_keys`). The controllers lose
their access tokens (`old_tokens`), and peers that are too far behind wait with their votes (`stale_voters`).
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import IO, Any

from shardkv.errors import Refused
from shardkv.peer.first_format import MAX_OLD_STAMP_VERSION, OLD_SHARD_RECORD_PREFIX, first_release_state_tables
from shardkv.places import InitialDataSource, peer_name
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError, checked_array, dumps, find_value_end, loads, unpack_membership
from shardkv.raftlog.storage import level_of_format_version, read_applied, read_entries, read_log_base
from shardkv.raftlog.types import EntryKind, Member, Membership
from shardkv.store.data_file import LMDB_MAJOR_VERSION
from shardkv.store.directory import (
    chown_new_paths_like_parent,
    has_owner,
    locked_directory,
    make_directory,
    sync_descriptor,
    sync_directory,
)
from shardkv.store.engine import MAX_KEY_BYTES, CannotOpen, FormatMismatch, ReadTxn, WriteTxn
from shardkv.store.lmdb_engine import TEMPORARY_SUFFIX, LmdbEngine
from shardkv.store.presence import exists, is_dir, is_symlink
from shardkv.store.stamp import BASE_FORMAT_VERSION, FORMAT_VERSION, STAMP_KEY, Stamp
from shardkv.tools.backup.frames import BadFile, FrameReader, FrameWriter, file_has_magic, too_new_error
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, new_cluster_id, read_manifest, write_manifest
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.common.output_file import publish_new_file
from shardkv.tools.inspect.copies.import_consistency import compare_imported_peers
from shardkv.tools.inspect.copies.old_tokens import drop_tokens
from shardkv.tools.inspect.copies.stale_voters import suspend_stale_voters
from shardkv.tools.inspect.disk.peer_directory import (
    NothingToRead,
    OpenPeer,
    PeerView,
    lmdb_page_findings,
    lmdb_paths_by_kind,
    open_peer,
    tables_of,
)
from shardkv.tools.inspect.disk.verify import verify_peer
from shardkv.tools.inspect.text.formatting import Row

EXPORT_MAGIC = b"SKVEXP\r\n"
EXPORT_FORMAT_VERSION = 2
"""The newest format of exports. It differs from format 1 only in that a stamp may have a format above 2. Version 0.1.0
would import such data with a lower stamp. An export that does not need it has format 1."""
MAX_CBOR_ITEMS = 4096
"""The maximum number of CBOR items in a frame, and in a record of `_CBOR_ENCODED_TABLES`. It bounds memory: a decoded
item may take 70 times its encoded length."""
_CBOR_ENCODED_TABLES = ("meta", "entries", "journal", "group")
_STAMP_FIELD_TYPES = (str, bytes, int, int, int, str, int, int)


class ExportWriter(FrameWriter):
    """A writer of an export to a stream. Call `begin` for each table, `row` for each record, and `end` at the end."""

    def __init__(self, stream: IO[bytes], stamps: list[Stamp]) -> None:
        super().__init__(stream, EXPORT_MAGIC)
        self._tables = self._records = 0
        self._here: int | None = None
        version = EXPORT_FORMAT_VERSION if any(stamp.version > BASE_FORMAT_VERSION for stamp in stamps) else 1
        self._frame(b"H", dumps([version, [_pack_stamp(stamp) for stamp in stamps]]))

    def begin(self, kind: str, table: str) -> None:
        """Begin the next table."""
        self._finish_table()
        self._here = 0
        self._tables += 1
        self._frame(b"T", dumps([kind, table]))

    def row(self, key: bytes, payload: bytes) -> None:
        """Write the next record of the table, in key order."""
        assert self._here is not None, "a record before the first table"
        self._here += 1
        self._frame(b"R", len(key).to_bytes(2, "big") + key + payload)

    def _finish_table(self) -> None:
        if self._here is not None:
            self._frame(b"E", dumps([self._here]))
            self._records += self._here
            self._here = None

    def end(self) -> Row:
        """Write the trailer. Returns {tables, records, bytes}."""
        self._finish_table()
        self._frame(b"Z", dumps([self._tables, self._records, self._sha.digest()]))
        return {"tables": self._tables, "records": self._records, "bytes": self._offset}


class ExportReader(FrameReader):
    """A reader of an export from a stream.

    `stamps` is available at once, and `tables` (a [kind, name] each) after `records` is exhausted. Don't keep any of
    the export's data before then: `records` raises `BadFile` when it reaches the first error.
    """

    def __init__(self, stream: IO[bytes], name: str) -> None:
        super().__init__(stream, name, EXPORT_MAGIC, "an export")
        self.tables: list[list[str]] = []
        body = self._header()
        try:
            version, rows = checked_array(loads(body, MAX_CBOR_ITEMS), 2)
            if version not in range(1, EXPORT_FORMAT_VERSION + 1):
                raise too_new_error(name, "export format", version, EXPORT_FORMAT_VERSION)
            self.stamps = [_unpack_stamp(row) for row in checked_array(rows)]
        except CodecError as error:
            raise self._bad(f"has an unreadable header: {error}", len(EXPORT_MAGIC)) from error
        if (newest := max((stamp.version for stamp in self.stamps), default=0)) > FORMAT_VERSION:
            raise too_new_error(name, "data of format", newest, FORMAT_VERSION)
        kinds = [stamp.kind for stamp in self.stamps]
        if kinds not in (["state"], ["log", "state"]):
            raise self._bad(f"has the environments {kinds!r:.60}, which no peer has", len(EXPORT_MAGIC))

    def records(self) -> Iterator[tuple[str, str, bytes, bytes]]:
        """Yield (kind of the environment, table, key, payload) of each record, in the order of the file."""
        in_table: int | None = None  # the number of records so far; None between tables
        records = 0
        last_key = b""
        while True:
            at = self._offset
            frame, body = self._frame()
            try:
                match frame:
                    case b"T" if in_table is None:  # a table begins
                        in_table = 0
                        last_key = b""
                        kind, table = map(_expect_text, checked_array(loads(body, MAX_CBOR_ITEMS), 2))
                        self.tables.append([kind, table])
                    case b"R" if in_table is not None:  # a record: the length of its key, the key, the payload
                        key_end = 2 + int.from_bytes(body[:2], "big")
                        key = body[2:key_end]
                        # The import appends records to LMDB, which needs ascending keys of a limited length.
                        # A body that ends within its key would pass for a shorter key.
                        if not last_key < key or len(key) > MAX_KEY_BYTES or len(body) < key_end:
                            raise CodecError(f"a record whose key does not follow the one before: {key!r:.40}")
                        # Refuse a record that would take too much memory to decode. An item has at least one byte.
                        # A table of the state is named TABLE@SLOT. `find_value_end` raises if there are too many items.
                        if len(body) - key_end > MAX_CBOR_ITEMS and table.partition("@")[0] in _CBOR_ENCODED_TABLES:
                            find_value_end(body, key_end, MAX_CBOR_ITEMS)
                        in_table += 1
                        records += 1
                        last_key = key
                        yield kind, table, key, body[key_end:]
                    case b"E" if in_table is not None:  # the table ends
                        if (said := loads(body, MAX_CBOR_ITEMS)) != [in_table]:
                            raise CodecError(f"the table has {in_table} records, its end says {said!r:.40}")
                        in_table = None
                    case b"Z" if in_table is None:  # the trailer
                        # `_sha_before_trailer` is the hash of all that precedes this frame.
                        if loads(body, MAX_CBOR_ITEMS) != [
                            len(self.tables),
                            records,
                            self._sha_before_trailer.digest(),
                        ]:
                            raise CodecError("the counts or the SHA-256 in the trailer are wrong")
                        break
                    case _:
                        raise CodecError(f"a frame {frame!r} in the wrong place")
            except CodecError as error:
                raise self._bad(str(error), at) from error
        self._end()


def _expect_text(value: Any) -> str:
    if type(value) is not str:
        raise CodecError(f"not a name: {value!r:.40}")
    return value


def _pack_stamp(stamp: Stamp) -> list[Any]:
    row = [stamp.kind, stamp.cluster, stamp.gid, stamp.peer, stamp.incarnation]
    return [*row, stamp.engine, stamp.generation, stamp.version]


def _unpack_stamp(value: Any) -> Stamp:
    row = checked_array(value, len(_STAMP_FIELD_TYPES))
    if not all(type(item) is kind for item, kind in zip(row, _STAMP_FIELD_TYPES, strict=True)) or len(row[1]) != 16:
        raise CodecError(f"not a stamp: {row!r:.80}")
    return Stamp(*row)


# --- new directories -------------------------------------------------------------------------------------------------

WRITE_BATCH_ROWS = 4096
WRITE_BATCH_BYTES = 8 << 20
"""A transaction is committed when it has reached this size, or `WRITE_BATCH_ROWS` records."""

UNFINISHED_DIR_SUFFIX = ".shardkv-unfinished" + TEMPORARY_SUFFIX
"""The suffix of a directory that is still being filled. Such a directory is deleted without asking, so no user should
ever choose this suffix."""

Record = tuple[str, bytes, bytes]
"""Table, key, payload."""


@contextmanager
def create_directory_atomically(
    path: Path, *, check: bool = True, admit: Callable[[Path], None] = lambda made: None, like: Path | None = None
) -> Iterator[Path]:
    """Yield a temporary directory to fill. If the block succeeds, verify it (with `check`), sync it, and rename it to
    `path`. After an error the temporary directory is removed.

    Raises `CannotOpen` if `path` exists, or if verification finds damage. `admit` is called with the verified directory
    before the rename, and may raise to reject it. For `like`, see `chown_new_paths_like_parent`.
    """
    check_path_unused(path)
    try:
        make_directory(path.parent)
    except OSError as error:
        raise CannotOpen(f"{path} cannot be created: {error}") from error
    temporary = path.with_name(path.name + UNFINISHED_DIR_SUFFIX)
    with locked_directory(path.parent):
        try:
            shutil.rmtree(temporary, ignore_errors=True)
            with chown_new_paths_like_parent(temporary, like=like):
                temporary.mkdir(0o700)
            yield temporary
            if check and (findings := verify_peer(temporary).findings):
                more = f"; and {len(findings) - 3} more" if len(findings) > 3 else ""
                raise CannotOpen(f"{path} would be damaged: {'; '.join(findings[:3])}{more}")
            admit(temporary)
            for lock in temporary.glob("*/lock.mdb"):  # tidy: a lock file that stays does no harm
                lock.unlink()
            sync_directory(temporary)
            check_path_unused(path)
            temporary.rename(path)
            sync_directory(path.parent)
        except OSError as error:
            raise CannotOpen(f"{path} cannot be created: {error}") from error
        finally:
            with suppress(OSError):
                shutil.rmtree(temporary)


def check_path_unused(path: Path) -> None:
    """Raise `CannotOpen` if something has this name."""
    if exists(path) or is_symlink(path):
        raise CannotOpen(f"{path} exists already: nothing is overwritten")


def create_lmdb_environment(
    directory: Path,
    stamp: Stamp,
    tables: tuple[str, ...],
    records: Iterable[Record],
    finish: Callable[[WriteTxn], None] | None = None,
) -> int:
    """Create the LMDB environment `directory`/<kind of `stamp`>, fill it with `records`, and return their number.

    The records must come table by table, in key order. Stamps among them are ignored. `stamp` keeps its format version,
    unless that version is too old to be written. `finish` is called with a final write transaction.
    """
    path = directory / stamp.kind
    ours = replace(stamp, engine="lmdb", generation=LMDB_MAJOR_VERSION, version=max(stamp.version, BASE_FORMAT_VERSION))
    LmdbEngine.create(path, tables, ours, lambda txn: None)
    engine = LmdbEngine.open(path, tables, ours)
    count = 0
    try:
        source = iter(records)
        more = True
        while more:
            with engine.write() as txn:
                written, more = _write_batch(txn, source)
            count += written
        if finish is not None:
            with engine.write() as txn:
                finish(txn)
    finally:
        engine.close()
    return count


def _write_batch(txn: WriteTxn, source: Iterator[Record]) -> tuple[int, bool]:
    size = rows = 0
    for table, key, payload in source:
        rows += 1
        if (table, key) == ("meta", STAMP_KEY):
            continue
        # "meta" already has the new stamp, and keys that sort before it cannot be appended.
        txn.put(table, key, payload, append=table != "meta")
        size += len(key) + len(payload)
        if rows >= WRITE_BATCH_ROWS or size >= WRITE_BATCH_BYTES:
            return rows, True
    return rows, False


# --- export, import, copy --------------------------------------------------------------------------------------------


def _check_intact(directory: Path) -> None:
    for path in lmdb_paths_by_kind(directory).values():
        for finding in lmdb_page_findings(path):
            raise CannotOpen(f"{directory}: {finding}")


def _txns_by_environment(view: PeerView) -> dict[str, ReadTxn]:
    return {"state": view.meta} if view.log is None else {"log": view.log, "state": view.meta}


def export_peer(directory: Path, file: Path) -> Row:
    """Write a peer's directory to the new `file`, and sync it. Returns {file, tables, records, bytes, applied}: the
    state is as of the index `applied`, null for a kvsrv. Raises `StoreError`; then there is no file."""
    check_path_unused(file)
    _check_intact(directory)
    # Not the process id: in a container, an export that was killed may have had the same one.
    temporary = file.with_name(f"{file.name}.{os.urandom(4).hex()}{TEMPORARY_SUFFIX}")
    try:
        with chown_new_paths_like_parent(temporary):
            temporary.touch(0o600, exist_ok=False)
        with temporary.open("wb") as stream:
            with open_peer(directory) as peer, peer.view() as view:
                txns = _txns_by_environment(view)
                applied = None if view.log is None else read_applied(view.meta)[0].index
                writer = ExportWriter(stream, [peer.stamps[kind] for kind in txns])
                for kind, txn in txns.items():
                    for table in peer.engines[kind].tables:
                        writer.begin(kind, table)
                        for key, payload in txn.scan(table):
                            writer.row(key, payload)
                totals = writer.end()
            stream.flush()
            sync_descriptor(stream.fileno())
        publish_new_file(temporary, file)
    except OSError as error:
        raise CannotOpen(f"{file} cannot be written: {error}") from error
    finally:
        temporary.unlink(missing_ok=True)
    return {"file": str(file), **totals, "applied": applied}


def import_peer(
    file: Path, directory: Path, cluster: bytes | None = None, admit: Callable[[Path], None] = lambda made: None
) -> Row:
    """Create `directory` from the export `file`, as a peer of `cluster` (None keeps the export's cluster). Return
    {directory, records}. See `create_directory_atomically` for `admit`. Raises `NothingToRead`, `BadFile` or
    `StoreError`, and then leaves no directory."""
    old = _is_first_release_export(file)
    with _open_export(file) as stream:
        reader = ExportReader(stream, str(file))
        with_log = len(reader.stamps) == 2
        kinds = groupby(reader.records(), key=itemgetter(0))
        count = 0
        expected: list[list[str]] = []
        # `verify_peer` refuses the format of the first release, which also had other tables.
        with create_directory_atomically(directory, check=not old, admit=admit) as made:
            for stamp in reader.stamps:
                tables = tables_of(stamp, with_log=with_log)
                if old and stamp.kind == "state":
                    tables = first_release_state_tables(stamp.gid, with_log=with_log)
                expected += [[stamp.kind, table] for table in tables]
                stamp = replace(stamp, cluster=cluster or stamp.cluster)
                _, rows = next(kinds, ("", iter(())))
                count += create_lmdb_environment(
                    made, stamp, tables, _records_checked_for_known_table(file, stamp.kind, tables, rows)
                )
            for kind, _ in kinds:
                raise BadFile(f"{file} has more records of {kind}/ at its end")
            if sorted(reader.tables) != sorted(expected):
                raise BadFile(f"{file} does not have each table of a peer once")
    return {"directory": str(directory), "records": count}


def is_export(file: Path) -> bool:
    """Return whether this is a file that begins like an export."""
    return file_has_magic(file, EXPORT_MAGIC)


def count_records(file: Path) -> int:
    """Check the frames of the export `file`, and return its number of records. Their contents are checked only by an
    import. Raises the same errors as `ExportReader`."""
    with _open_export(file) as stream:
        return sum(1 for _ in ExportReader(stream, str(file)).records())


def _is_first_release_export(file: Path) -> bool:
    """Return whether the first release wrote an export.

    The first record of a shard says so. A peer without one has no keys, so the end of its export is near, where all
    tables are known.
    """
    with _open_export(file) as stream:
        reader = ExportReader(stream, str(file))
        stamp = reader.stamps[-1]
        # The first release wrote no higher version. A low one proves nothing: later releases write it too.
        if stamp.version > MAX_OLD_STAMP_VERSION:
            return False
        for _, table, _, payload in reader.records():
            if table.partition("@")[0] == "shards":
                return payload[:1] == OLD_SHARD_RECORD_PREFIX
        tables = {table for kind, table in reader.tables if kind == "state"}
        return tables == set(first_release_state_tables(stamp.gid, with_log=len(reader.stamps) == 2))


@contextmanager
def _open_export(file: Path) -> Iterator[IO[bytes]]:
    try:
        stream = file.open("rb")
    except OSError as error:
        raise NothingToRead(f"{file} cannot be read: {error.strerror}") from error
    with stream:
        yield stream


def _records_checked_for_known_table(
    file: Path, kind: str, tables: tuple[str, ...], rows: Iterable[tuple[str, str, bytes, bytes]]
) -> Iterator[Record]:
    for found, table, key, payload in rows:
        if found != kind or table not in tables:
            raise FormatMismatch(f"{file} has the table {table!r:.60} in {found}/, this program does not know it")
        yield table, key, payload


def copy_peer(directory: Path, new: Path) -> Row:
    """Copy a peer's directory to `new`, without unused space. Returns {directory, records}. Raises `StoreError`; then
    there is no `new`."""
    _check_intact(directory)
    count = 0
    with create_directory_atomically(new) as made, open_peer(directory) as peer, peer.view() as view:
        for kind, txn in _txns_by_environment(view).items():
            tables = peer.engines[kind].tables
            records = ((table, key, payload) for table in tables for key, payload in txn.scan(table))
            count += create_lmdb_environment(made, peer.stamps[kind], tables, records)
    return {"directory": str(new), "records": count}


# --- a cluster from exports ------------------------------------------------------------------------------------------

NO_KEY_VERSION_FLOOR_WARNING = (
    f"is from a cluster below level {features.VERSION_FLOORS} (`shardkv upgrade`): "
    "the new one will give out again the versions "
    "and lock tokens that came after the export, and it is not checked that the exports fit together"
)


def restore_peer(file: Path, directory: Path) -> Row:
    """Create `directory` from the export `file`, as a peer of a new cluster that lives in the parent of `directory`.
    Returns {directory, records, cluster, warning}. Raises `NothingToRead`, `StoreError`; then there is no directory. A
    peer of the first release stays as it was, until `shardkv upgrade` makes a cluster of its folder. A folder of
    `shardkv.open` stays a folder, and gets the version floor of a restore."""
    with _open_export(file) as stream:
        stamp = ExportReader(stream, str(file)).stamps[0]
    if _is_first_release_export(file):
        warning = f"{file} {NO_KEY_VERSION_FLOOR_WARNING}"
        return {**import_peer(file, directory), "cluster": stamp.cluster.hex(), "warning": warning}
    if not any(stamp.cluster):  # a folder of `shardkv.open` has no cluster to leave
        return {**move_peer(file, directory), "cluster": stamp.cluster.hex(), "warning": ""}
    folder = directory.parent
    name = peer_name(stamp.gid, stamp.peer)
    # `shardkv up` finds a peer's directory by that name.
    if directory.name != name:
        raise CannotOpen(f"{file} is an export of {name}: its directory must have that name ({folder / name})")
    manifest = _manifest_to_import_into(file, folder, stamp)
    # The controllers' level is the cluster's. They are imported first, and leave this origin if it has floors.
    has_floor = manifest.origin.kind == "import" or level_of_format_version(stamp.version) >= features.VERSION_FLOORS
    if has_floor:
        _check_stopped(folder, manifest)

    def admit(made: Path) -> None:
        """Drop the old tokens, suspend stale voters and write the manifest before the peer gets its name.

        After a crash, no peer may be there that `up` would start with those tokens, outvoted, or without its floor.
        """
        with open_peer(made) as peer, peer.view() as view:
            new = _manifest_with_peer(manifest, folder, peer, view)
        if not stamp.gid:
            drop_tokens(made, peer.stamps)
        if has_floor:
            new = _manifest_after_import_check(file, new, stamp, made)
        # This comes after the other checks, because the suspended peers depend on the new one.
        _settle_votes(file, stamp, made)
        write_manifest(folder, new)

    imported = import_peer(file, directory, manifest.cluster, admit)
    return {
        **imported,
        "cluster": manifest.cluster.hex(),
        "warning": "" if has_floor else f"{file} {NO_KEY_VERSION_FLOOR_WARNING}",
    }


def move_peer(file: Path, directory: Path) -> Row:
    """Create `directory` from the export `file`, as the same peer of the same cluster. Returns and raises as
    `import_peer` does. A folder of `shardkv.open` gets the version floor of a restore: it has no other peers that would
    bring it up to date."""
    with _open_export(file) as stream:
        stamp = ExportReader(stream, str(file)).stamps[0]
    if _is_first_release_export(file):
        return import_peer(file, directory)
    # A folder of `shardkv.open` has a cluster id of zeros.
    admit = partial(_settle_votes, file, stamp) if any(stamp.cluster) else _raise_floor_of_store
    return import_peer(file, directory, admit=admit)


def _settle_votes(file: Path, stamp: Stamp, made: Path) -> None:
    """Suspend the stale voters in the group of the new peer `made`. Raises `CannotOpen` if that does not help."""
    # A kvsrv has no log, and no group.
    if stamp.kind == "log" and not suspend_stale_voters(made):
        raise _misfit_error(file, made.parent, f"group {stamp.gid} could elect a leader that lacks entries of a peer")


def _raise_floor_of_store(made: Path) -> None:
    """Give an imported embedded store its version floor. Raises `StoreError`."""
    from shardkv.tools.backup.folder import raise_floor_of_copy  # slow to load, and no other query needs it

    try:
        raise_floor_of_copy(made)
    except Refused as error:
        raise CannotOpen(str(error)) from error


def _manifest_to_import_into(file: Path, folder: Path, stamp: Stamp) -> Manifest:
    """Return the manifest in `folder`, or a new one. Raise `CannotOpen` if the export may not join that cluster."""
    try:
        manifest = read_manifest(folder)
    except SettingsError as error:
        raise CannotOpen(str(error)) from error
    # The controllers, group 0, come first: the groups are checked against their configurations.
    if manifest is None and stamp.gid:
        raise CannotOpen(f"{folder} has no cluster.toml yet: import the controllers (server-0-0 and on) first")
    # `published`: the imported controllers bring their configuration, so `shardkv up` must not make a first one.
    manifest = manifest or Manifest(new_cluster_id(), published=True)
    # The peer would join its old cluster, and not a new one.
    if manifest.cluster == stamp.cluster:
        raise CannotOpen(
            f"{file} is from the cluster in {folder}: import it into another folder, or give --same-cluster"
        )
    # The origin's name is the id of the cluster that the earlier exports came from.
    if manifest.origin.kind == "import" and manifest.origin.name != stamp.cluster.hex():
        raise CannotOpen(f"{file} does not fit the exports in {folder}: it is from another cluster")
    return manifest


def _check_stopped(folder: Path, manifest: Manifest) -> None:
    """Raise `CannotOpen` if a peer of the cluster runs.

    Running controllers would lead clients to the new peer before it has its floor.
    """
    for name in manifest.names():
        if has_owner(folder / name / "state"):
            raise CannotOpen(
                f"{folder / name} runs: stop its cluster with `shardkv down`, import, and run `shardkv up`"
            )


def _misfit_error(file: Path, folder: Path, why: str) -> CannotOpen:
    return CannotOpen(
        f"{file} does not fit the exports in {folder}: {why}. They are from different moments: "
        "export a stopped cluster, or use `shardkv backup`"
    )


def _manifest_after_import_check(file: Path, manifest: Manifest, stamp: Stamp, made: Path) -> Manifest:
    """Check that the new peer in `made` is consistent with the peers already imported beside it, and return `manifest`
    with the origin from which the first `up` computes the version floor.

    Raises `CannotOpen` if the peers are not consistent.
    """
    peers = {gid: [made.parent / name for name in manifest.names(gid)] for gid in manifest.groups}
    # The manifest also names members that are not imported yet. The new peer still has its temporary name.
    there = {gid: [path for path in paths if is_dir(path / "state")] for gid, paths in peers.items()}
    there[stamp.gid].append(made)
    fit = compare_imported_peers(there)
    if fit.why:
        raise _misfit_error(file, made.parent, fit.why)
    # The first `up` computes the floor from this change number. So it must not fall below that of an earlier import, as
    # it would if `fit` knows none.
    num = max(fit.num, manifest.origin.number if manifest.origin.kind == "import" else 0)
    return replace(
        manifest,
        source=str(InitialDataSource("import", stamp.cluster.hex(), num)),
        shards=fit.shards or manifest.shards,
    )


def _manifest_with_peer(manifest: Manifest, folder: Path, peer: OpenPeer, view: PeerView) -> Manifest:
    """Return `manifest` with the group of the imported `peer` added or extended by the members that this peer knows.
    New members get free local ports."""
    from shardkv.tools.cluster.processes import free_ports  # which loads Trio

    gid, number = peer.stamp.gid, peer.stamp.peer
    members = _membership(view, peer.stamp)
    # Without `created`, `shardkv up` would try to make new directories for the group.
    group = manifest.groups.get(gid) or GroupSpec((), (), created=True)
    # Exports of one group may differ about its members. Keep the members already listed, and add this export's.
    known = {**dict(members.voters), **dict(members.learners), **group.incarnation_by_peer}
    # A member that this peer knows as removed stays only if its directory was imported.
    known = {
        member: incarnation
        for member, incarnation in known.items()
        if not members.has_removed(member) or exists(folder / peer_name(gid, member))
    }
    # Whatever the others say, the manifest must match this disk's stamp.
    known[number] = peer.stamp.incarnation
    # The ports of stopped peers would look free.
    used_ports = {int(text.rpartition(":")[2]) for other in manifest.groups.values() for text in other.addresses}
    ports = iter(free_ports(len(known), frozenset(used_ports)))
    numbers = tuple(sorted(known))
    addresses = tuple(group.address_by_peer.get(member) or f"127.0.0.1:{next(ports)}" for member in numbers)
    group = replace(group, addresses=addresses, incarnations=tuple(map(known.__getitem__, numbers)), numbers=numbers)
    manifest = manifest.with_group(gid, group)
    # A shard group shows the number of shards, and a controller the kind of the controllers' store.
    if gid:
        return replace(manifest, shards=view.machine.shard_count(view.state))
    return replace(manifest, store="kvraft" if view.log is not None else "kvsrv")


def _membership(view: PeerView, stamp: Stamp) -> Membership:
    """Return the latest membership that the peer knows."""
    if view.log is None:  # a kvsrv is its only member
        return Membership((Member(stamp.peer, stamp.incarnation),))
    base, membership = read_log_base(view.log)
    for entry in read_entries(view.log, base.index + 1):
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = unpack_membership(loads(entry.data))
    return membership
