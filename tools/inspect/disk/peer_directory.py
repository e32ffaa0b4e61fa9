"""Open a peer's directory to read it.

A peer has two LMDB environments: log/, and state/ with the stored state. A kvsrv has only state/. LMDB trusts what it
maps: a file that is cut off kills the process, and a damaged meta page makes LMDB take an older commit for the latest
one. So the first part of this module checks a file before LMDB opens it. The second part opens both environments,
checks that they belong to one peer, and gives consistent views of them.

A running peer is read through LMDB's table of readers. Of a stopped one no byte changes: see `stopped_peer_guard`.

`inspect` opens peers only in a separate reader process, whose death does no harm: see `verbs`. `shardkv recover` and
the migration open them in their own process, after a reader has survived them.
"""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory

from shardkv.config import NSHARDS
from shardkv.machine.group_machine import GroupMachine, stored_shard_count
from shardkv.machine.kv_machine import KvMachine, VersionedMachine, kvsrv_tables
from shardkv.peer.first_format import refuse_old_peer
from shardkv.peer.put_back import find_disk
from shardkv.places import parse_peer_name, peer_directories, peer_directory_to_suggest, peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import LOG_TABLES, CorruptLog, SlotReadTxn, read_live_slot, state_tables
from shardkv.store.data_file import (
    check_meta_pages,
    check_safe_to_open,
    find_page_damage,
    format_truncated,
    online_copy,
    read_file_sizes,
    table_names,
)
from shardkv.store.directory import DATA_FILE, LOCK_FILE
from shardkv.store.engine import CannotOpen, CorruptRecord, DamagedFile, FormatMismatch, ReadTxn, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import exists, is_dir, is_file
from shardkv.store.stamp import Stamp, TooNew, read_stamp
from shardkv.tools.inspect.reader_failures import is_resource_error
from shardkv.tools.inspect.stopped_peer_guard import active_guard_for, guard_against_start
from shardkv.tools.inspect.text.fixed_phrases import CUSTOM_STATE_MACHINE_NOTE
from shardkv.tools.inspect.text.formatting import no_log_message

MAX_PROBLEMS_SHOWN_PER_FILE = 10
"""How many problems of one file are shown. One flipped bit can cause hundreds."""
MAX_ZERO_PADDING_BYTES = 1 << 40
"""The most that a truncated file is padded by. A file that seems to lack more was not truncated: its last page number
is damaged."""
MAX_CONSISTENT_VIEW_ATTEMPTS = 20
"""How many times to try to begin reading log/ and state/ without the peer committing in between. After that, such a
commit is accepted."""


class NothingToRead(CannotOpen):
    """There is nothing to read: this is not a peer's directory, a file is missing, or this user may not read it."""


class LogMissing(NothingToRead):
    """log/ is gone, and state/ shows that there was one."""


def lmdb_paths_by_kind(directory: Path) -> dict[str, Path]:
    """Return the environments of a peer's directory, by kind: "state" and, except for a kvsrv, "log".

    Raises `NothingToRead`, and `FormatMismatch` for a directory of the first release.
    """
    paths = _environment_paths(directory)
    for path in paths.values():
        _check_exists(path)
    return paths


def _environment_paths(directory: Path) -> dict[str, Path]:
    """Return what `lmdb_paths_by_kind` returns, without checking that the paths exist."""
    if not is_dir(directory):
        if not exists(directory):
            raise NothingToRead(f"{directory} does not exist")
        raise NothingToRead(f"{directory} is not a directory: a peer has one such as shardkv-data/server-1-0")
    # Without this right, nothing in the directory can be looked up.
    if not os.access(directory, os.X_OK):
        raise NothingToRead(f"this user may not read {directory}")
    # If a running peer's files were deleted, its disk may be a copy that it has rescued into this directory.
    disk = find_disk(directory)
    present = [kind for kind, path in disk.databases.items() if is_dir(path)]
    # A directory with a state/ of its own is read as a peer, whatever else it contains.
    if "state" not in present and (peers := peer_directories(directory)):
        raise NothingToRead(
            f"{directory} is the directory of a cluster: give that of one peer, such as {peer_directory_to_suggest(peers)}"
        )
    # There is a rescued copy, and it is in doubt which files are the peer's disk.
    if not disk.databases:
        raise NothingToRead(f"{directory}: {disk.refusal}. To read a copy, give its path")
    if not present:  # the message names what every peer has, even a kvsrv
        raise NothingToRead(f"{directory} is not the directory of a peer: it has no state/")
    # The first release had another format.
    refuse_old_peer(directory)
    # A kvsrv has neither log/ nor slots. So a state with slots ("rows@0") shows that there was a log/, even if it is
    # gone. There is a set of names for each of the last two commits.
    has_slots = any("@" in name for names in table_names(disk.databases["state"]) for name in names)
    kinds = ("log", "state") if "log" in present or has_slots else ("state",)
    return {kind: disk.databases[kind] for kind in kinds}


def _check_exists(path: Path) -> None:
    file = path / DATA_FILE
    if not is_dir(path):
        # The verdict must tell a peer that has lost its log from a kvsrv, which never had one.
        raise (LogMissing if path.name == "log" else NothingToRead)(f"{path.parent}: {path.name}/ is missing")
    # In a directory that this user may not enter, the file may well exist.
    if os.access(path, os.X_OK) and not is_file(file):
        raise NothingToRead(f"{path} is empty: {DATA_FILE} is missing")
    if not os.access(file, os.R_OK):
        raise NothingToRead(f"this user may not read {file}")


def _check_lock_writable(path: Path) -> None:
    """Raise `NothingToRead` unless this user may write LMDB's lock file.

    On a read-only file system, LMDB would silently go on without its table of readers.
    """
    # LMDB creates the file if it is missing.
    if not os.access(path / LOCK_FILE if exists(path / LOCK_FILE) else path, os.W_OK):
        raise NothingToRead(
            f"{path.parent} belongs to a running peer, and this user may not write {path.name}/{LOCK_FILE}: "
            "give the peer's address instead"
        )


def lmdb_page_findings(path: Path) -> list[str]:
    """List what is wrong with the pages of an environment.

    The list is empty if a peer is running on it, because the file changes during the check: see
    `running_peer_page_findings`.
    """
    with guard_against_start([path]) as stopped:
        return _truncate_findings(path, _page_problems(path)) if stopped else []


def _page_problems(path: Path) -> list[str]:
    try:
        sizes = read_file_sizes(path)
        check_meta_pages(path)
        problems = find_page_damage(path)
        if problems and sizes.size_bytes < sizes.needed_bytes:
            problems.insert(0, f"{path / DATA_FILE} is damaged: {format_truncated(sizes)}")
    except (StoreError, OSError) as error:
        if is_resource_error(error):
            raise
        problems = [str(error)]
    except (struct.error, ValueError, IndexError, KeyError, OverflowError, RecursionError) as error:
        problems = [f"{path / DATA_FILE} cannot be read: {type(error).__name__}: {error}"]
    return problems


def running_peer_page_findings(path: Path) -> list[str]:
    """List what is wrong with the pages of an environment that a peer uses.

    Checks an online copy in the directory for temporary files. Raises `NothingToRead` if there is no room for it.
    """
    _check_lock_writable(path)
    with TemporaryDirectory(prefix="shardkv-inspect-") as folder:
        needed, room = read_file_sizes(path).needed_bytes, shutil.disk_usage(folder).free
        if needed > room:
            raise NothingToRead(f"{path}: an online copy needs {needed} bytes, {folder} has {room}: set TMPDIR")
        with guard_against_start([path]):
            online_copy(path, Path(folder), lock=active_guard_for(path).lock)
        return _truncate_findings(path, find_page_damage(Path(folder)))


def _truncate_findings(path: Path, found: list[str]) -> list[str]:
    more = (
        [f"... and {len(found) - MAX_PROBLEMS_SHOWN_PER_FILE} more"] if len(found) > MAX_PROBLEMS_SHOWN_PER_FILE else []
    )
    return [f"{path.name}/: {problem}" for problem in found[:MAX_PROBLEMS_SHOWN_PER_FILE] + more]


# --- open it ---------------------------------------------------------------------------------------------------------


class MixedPeerDatabases(StoreError):
    """log/ belongs to one peer and state/ to another one."""


@dataclass(frozen=True)
class PeerView:
    """Read transactions on a peer's log/ and state/, begun at the same moment if possible.

    `log` is None for a kvsrv, or if log/ cannot be used. `state` shows the active slot of state/, under the table names
    that `machine` uses. `meta` shows all of state/.
    """

    log: ReadTxn | None
    meta: ReadTxn
    state: ReadTxn
    machine: VersionedMachine


@dataclass(frozen=True)
class OpenPeer:
    """A peer's opened LMDB environments (`engines`) and their `stamps`, by kind.

    `running` is true if a peer has them open for writing. `without_state` and `without_log` say why state/ or log/
    cannot be used, and are "" if it can. `cut` describes the damage if a file is truncated, so that only part of it can
    be read.
    """

    directory: Path
    stamps: dict[str, Stamp]
    engines: dict[str, LmdbEngine]
    running: bool
    without_state: str = ""
    without_log: str = ""
    cut: str = ""

    @property
    def is_kvsrv(self) -> bool:
        """Whether this is a store that never had a log: a kvsrv or an embedded store."""
        return "log" not in self.engines and not self.without_log

    @property
    def has_custom_machine(self) -> bool:
        """Whether state/ is that of a user's state machine. Its engine is open, but there is no `view`."""
        return self.without_state == CUSTOM_STATE_MACHINE_NOTE

    @cached_property
    def has_custom_commands(self) -> bool:
        """Whether the commands in log/ are those of a user's state machine. Only state/ shows that, so if it cannot be
        used, the peers beside this one decide."""
        return self.has_custom_machine or (bool(self.without_state) and is_custom_group(self.directory, self.stamp.gid))

    def warning(self) -> dict[str, str]:
        """Return the extra key to add to an answer (see `verbs`): {"cut_off": text} if a file is truncated, or else
        {"warning": text} if log/ cannot be used, or else {}."""
        lacks = [self.without_log and f"this answer is without log/: {self.without_log}", self.cut]
        return {"cut_off" if self.cut else "warning": "; ".join(filter(None, lacks))} if any(lacks) else {}

    @property
    def log(self) -> LmdbEngine:
        """The environment log/. Raises `NothingToRead` for a kvsrv, and `StoreError` if it cannot be used."""
        if self.without_log:
            raise StoreError(self.without_log)
        if "log" not in self.engines:
            raise NothingToRead(no_log_message(str(self.directory), self.stamp.cluster))
        return self.engines["log"]

    @property
    def stamp(self) -> Stamp:
        """The stamp of log/, or that of state/ if there is no usable log/."""
        return self.stamps["log"] if "log" in self.stamps else self.stamps["state"]

    @property
    def is_controller(self) -> bool:
        """Whether the peer is a controller: it is in group 0, and neither runs a user's state machine nor is an
        embedded store of `shardkv.open`, which belongs to no cluster."""
        return self.stamp.gid == 0 and any(self.stamp.cluster) and not self.has_custom_commands

    @property
    def name(self) -> str:
        """`server-<gid>-<peer>`, from its stamp."""
        return peer_name(self.stamp.gid, self.stamp.peer)

    @contextmanager
    def view(self, shards: int | None = None) -> Iterator[PeerView]:
        """Open a view of both environments.

        Keep it short: while it is open, a running peer cannot reuse pages. `shards` is the cluster's number of shards,
        for a group whose state does not say it yet. Raises `StoreError` if state/ cannot be used, `FormatMismatch` if
        the state says another number.
        """
        if self.without_state:
            raise (NothingToRead if self.has_custom_machine else StoreError)(self.without_state)
        with ExitStack() as stack:
            log, meta = self.begin_reads(stack)
            machine = _state_machine_for(self.stamps["state"])
            state = meta
            if not self.is_kvsrv:
                slot = read_live_slot(meta)
                state = SlotReadTxn(meta, {"meta": "meta", **{t: f"{t}@{slot}" for t in machine.tables}})
            if isinstance(machine, GroupMachine):
                stored = stored_shard_count(state)
                if shards is not None and stored not in (None, shards):
                    raise FormatMismatch(f"the state has {stored} shards, not {shards} as --shards says")
                machine = GroupMachine(stored or shards or NSHARDS)
            yield PeerView(log, meta, state, machine)

    def begin_reads(self, stack: ExitStack) -> tuple[ReadTxn | None, ReadTxn]:
        """Begin read transactions on log/ and state/ at the same moment if possible (see
        `MAX_CONSISTENT_VIEW_ATTEMPTS`), and return them in that order. The first is None without a log. They stay open
        until `stack` is closed."""
        state = self.engines["state"]
        if "log" not in self.engines:
            return None, stack.enter_context(state.read())
        for attempt in range(MAX_CONSISTENT_VIEW_ATTEMPTS + 1):
            with ExitStack() as pair:
                before = state.info().last_txnid
                log = pair.enter_context(self.engines["log"].read())
                meta = pair.enter_context(state.read())
                if attempt == MAX_CONSISTENT_VIEW_ATTEMPTS or state.info().last_txnid == before:
                    stack.push(pair.pop_all())
                    return log, meta
        raise AssertionError("the last attempt is taken")


def _state_machine_for(stamp: Stamp) -> VersionedMachine:
    return KvMachine() if stamp.gid == 0 else GroupMachine()


def tables_of(stamp: Stamp, *, with_log: bool) -> tuple[str, ...]:
    """Return the tables of the environment that a stamp names. `with_log`: the peer has a log, so it is not a kvsrv."""
    if stamp.kind == "log":
        return LOG_TABLES
    machine = _state_machine_for(stamp)
    return state_tables(machine.tables) if with_log else kvsrv_tables(machine)


def _custom_machine_tables(path: Path) -> tuple[str, ...]:
    """Return the table names of the state/ at `path` if it belongs to a user's state machine, or else ().

    Each table exists in two slots. A damaged name would break such a pair, so damage is not mistaken for a user's
    machine.
    """
    # There is a set of names for each of the last two commits, as far as they can be read.
    names = max(table_names(path), key=len, default=set())
    tables = {name.removesuffix("@0") for name in names if name.endswith("@0")}
    is_whole = bool(tables) and names == set(state_tables(sorted(tables)))
    # Both of our machines have the tables of `KvMachine`. A group's only adds some.
    return tuple(sorted(names)) if is_whole and not tables.issuperset(KvMachine().tables) else ()


def is_custom_group(directory: Path, gid: int) -> bool:
    """Return whether the peer in `directory`, or another one of group `gid` beside it, has the state/ of a user's state
    machine."""
    beside = {path: parse_peer_name(path.name) for path in peer_directories(directory.absolute().parent)}
    group = [directory, *(path for path, name in beside.items() if name and name[0] == gid)]
    return any(_custom_machine_tables(path / "state") for path in group)


def stamp_mismatch(stamps: Mapping[str, Stamp]) -> str:
    """Return what is wrong if log/ and state/ belong to two peers, else ""."""
    a, b = stamps.get("log", stamps["state"]), stamps["state"]
    if (a.cluster, a.gid, a.peer, a.incarnation) == (b.cluster, b.gid, b.peer, b.incarnation):
        return ""
    peers = " and ".join(f"peer {one.peer} of group {one.gid} (incarnation {one.incarnation})" for one in (a, b))
    return f"log/ and state/ belong to two peers: {peers}"


def open_peer(directory: Path, *, mixed: bool = False) -> AbstractContextManager[OpenPeer]:
    """Open both environments of the peer in `directory`, as a context manager.

    Raises `StoreError` if either cannot be used. Unless `mixed` is set, that includes environments of two different
    peers (`MixedPeerDatabases`) and a user's state machine. At the end of the block it may raise
    `stopped_peer_guard.PeerStarted`.
    """
    return _open(directory, ("log", "state"), mixed=mixed)


def open_log(directory: Path, *, cut: bool = False) -> AbstractContextManager[OpenPeer]:
    """Open a peer of which only log/ is needed.

    Unlike with `open_peer`, state/ may be missing, damaged or of another state machine. With `cut`, a truncated log/ is
    opened too, if enough of it is left. The caller must pass on `OpenPeer.warning`.
    """
    return _open(directory, ("log",), cut=cut)


def open_state(directory: Path) -> AbstractContextManager[OpenPeer]:
    """Open a peer when only its state/ is needed, even if that file is truncated. The caller must pass on
    `OpenPeer.warning`."""
    return _open(directory, ("state",), cut=True)


def open_peer_with_log_or_state(directory: Path) -> AbstractContextManager[OpenPeer]:
    """Open a peer like `open_peer`, if at least one environment can be used."""
    return _open(directory, ())


@contextmanager
def _open(directory: Path, needed: tuple[str, ...], *, mixed: bool = False, cut: bool = False) -> Iterator[OpenPeer]:
    """Open both environments. An error in one of the `needed` kinds is raised. An error in another is recorded in
    `without_log` or `without_state` of the result, unless it is `TooNew` or a lack of resources, or neither environment
    can be opened."""
    paths = _environment_paths(directory)
    with guard_against_start(paths.values()) as stopped, ExitStack() as stack:
        engines: dict[str, LmdbEngine] = {}
        stamps: dict[str, Stamp] = {}
        errors: dict[str, StoreError | CodecError] = {}
        first_cut = ""
        for kind, path in paths.items():
            try:
                _check_exists(path)
                # A file that is cut off costs a copy and a warning. If it is not needed, it just counts as unusable.
                source, cut_text = _safe_path_to_open(stack, path, stopped=stopped, cut=cut and kind in needed)
                with _errors_as_damage(cut_text):
                    stamps[kind], engines[kind] = _open_environment(
                        stack, path, source, not stopped, with_log="log" in paths
                    )
                first_cut = first_cut or cut_text
            except (StoreError, CodecError) as error:
                # A newer format, or the reader's own lack of resources, must not be reported as damage of one
                # environment.
                if kind in needed or isinstance(error, TooNew) or is_resource_error(error):
                    raise
                errors[kind] = error
        # Even if none is `needed`, at least one must be usable.
        if not engines:
            raise next(iter(errors.values()))
        # After an error there is only one stamp, and nothing to compare.
        if not mixed and not errors and (wrong := stamp_mismatch(stamps)):
            raise MixedPeerDatabases(wrong)
        unusable = {kind: str(error) for kind, error in errors.items()}
        # We cannot interpret the tables of a user's state machine. `verify` passes `mixed`, and still checks their
        # records.
        if "state" in engines and _custom_machine_tables(paths["state"]):
            if "state" in needed and not mixed:
                raise NothingToRead(f"{directory}: {CUSTOM_STATE_MACHINE_NOTE}")
            unusable["state"] = CUSTOM_STATE_MACHINE_NOTE
        with _errors_as_damage(first_cut):
            without_state = unusable.get("state", "")
            without_log = unusable.get("log", "")
            yield OpenPeer(directory, stamps, engines, not stopped, without_state, without_log, first_cut)


@contextmanager
def _errors_as_damage(cause: str) -> Iterator[None]:
    """Report a `StoreError` as damage with this `cause`, if one is given. LMDB's errors name only the symptom."""
    try:
        yield
    except StoreError as error:
        # These two mean that there is nothing to read. They are not damage, and have another exit code.
        if cause and not isinstance(error, NothingToRead | FormatMismatch):
            # These two say which record is lost, so their text is kept.
            lost = f"{error}. " if isinstance(error, CorruptLog | CorruptRecord) else ""
            raise DamagedFile(lost + cause) from error
        raise


def _safe_path_to_open(stack: ExitStack, path: Path, *, stopped: bool, cut: bool) -> tuple[Path, str]:
    """Return a path that LMDB can safely open for the environment at `path`, and a description of its truncation ("" if
    nothing is lost).

    For a stopped peer whose file is too short, the path is that of a temporary copy padded with zeros. Reading a
    missing page of the file itself would kill the process.
    """
    if not stopped:  # its file changes meanwhile, so a plain copy would not be consistent
        _check_lock_writable(path)
        check_safe_to_open(path)
        return path, ""
    sizes, lack = read_file_sizes(path), ""
    try:
        check_safe_to_open(path)
    except DamagedFile as error:
        # Filling up helps only if the damage is a missing end.
        if not cut or not 0 < sizes.needed_bytes - sizes.size_bytes <= MAX_ZERO_PADDING_BYTES:
            raise
        lack = str(error)
    # A short file may also pass the check: a crash can leave one that lacks only unused pages.
    if sizes.size_bytes >= sizes.needed_bytes:
        return path, ""
    whole = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-")))
    try:
        shutil.copyfile(path / DATA_FILE, whole / DATA_FILE)
        os.truncate(whole / DATA_FILE, sizes.size_bytes - sizes.size_bytes % sizes.page_bytes)  # half a page hides keys
        os.truncate(whole / DATA_FILE, sizes.needed_bytes)
    except OSError as error:
        raise NothingToRead(
            f"{lack or path}: it is read from a copy, which cannot be made ({error}): set TMPDIR"
        ) from error
    return whole, lack


def _open_environment(
    stack: ExitStack, path: Path, source: Path, running: bool, *, with_log: bool
) -> tuple[Stamp, LmdbEngine]:
    """Return the stamp and the engine of the environment at `path`, read from `source`."""

    # `_safe_path_to_open` has checked the file, and may have accepted damage. If the peer runs, its file may grow.
    def open_tables(tables: Sequence[str]) -> LmdbEngine:
        open_it = partial(LmdbEngine.open_readonly, source, tables, check=False, growing=running)
        return active_guard_for(path).open(lambda lock: open_it(lock=lock))

    try:
        with closing(open_tables(("meta",))) as meta, meta.read() as txn:
            stamp = read_stamp(txn, str(path))
        # Only the tables of state/ depend on the state machine, which may be a user's.
        tables = (
            LOG_TABLES if path.name == "log" else _custom_machine_tables(source) or tables_of(stamp, with_log=with_log)
        )
        return stamp, stack.enter_context(closing(open_tables(tables)))
    except CannotOpen as error:
        # The user knows the peer's path, and not that of a temporary copy.
        raise type(error)(str(error).replace(str(source), str(path))) from error


def probe_records(path: Path, tables: list[str]) -> dict[str, int]:
    """Read every record of a stopped environment. If this process survives that, another one can read it too. Returns
    {damaged}: how many records fail their check. Raises `StoreError` if its pages are damaged."""
    for finding in lmdb_page_findings(path):
        raise StoreError(finding)
    with (
        guard_against_start([path]),
        closing(LmdbEngine.open_readonly(path, tables, lock=active_guard_for(path).lock)) as engine,
    ):
        return {"damaged": sum(1 for table in tables for _ in engine.damaged(table))}
