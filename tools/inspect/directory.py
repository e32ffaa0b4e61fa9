"""Open a peer's directory to read it.

A peer has two LMDB environments: log/, and state/ with the stored state. A kvsrv has only state/. LMDB trusts what it
maps: a file that is cut off kills the process, and a damaged meta page makes LMDB take an older commit for the latest
one. So the first part of this module checks a file before LMDB opens it. The second part opens both environments,
checks that they belong to one peer, and gives consistent views of them.

Only a process that may die opens peers: see `verbs`.
"""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from shardkv.config import NSHARDS
from shardkv.machine.group_machine import GroupMachine, stored_shards
from shardkv.machine.kv_machine import KvMachine, VersionedMachine, kvsrv_tables
from shardkv.peer.first_format import is_old_peer, refuse_old_peer
from shardkv.places import peer_directories, peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import LOG_TABLES, SlotReadTxn, read_slot, state_tables
from shardkv.store.data_file import check_meta_pages, check_structure, online_copy, read_file_sizes, verify_pages
from shardkv.store.directory import DATA_FILE, has_owner
from shardkv.store.engine import CannotOpen, FormatMismatch, ReadTxn, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp, TooNew, read_stamp

PROBLEMS_MAX = 10
"""How many problems of one file are shown. One flipped bit can cause hundreds."""
VIEWS_MAX = 20
"""How often to try for a view of both environments without a commit of the peer between them. Then one with such a
commit is taken."""


class NotThere(CannotOpen):
    """There is nothing to read: this is not a peer's directory, a file is missing, or this user may not read it."""


def environments(directory: Path) -> dict[str, Path]:
    """The environments of a peer's directory, by kind: "log" and "state". Raises `NotThere`, and `FormatMismatch`
    for a directory of the first release."""
    if not directory.is_dir():
        raise NotThere(f"{directory} is not a directory: a peer has one such as shardkv-data/server-1-0")
    found = {kind: directory / kind for kind in ("log", "state") if (directory / kind).is_dir()}
    if "state" not in found and (peers := [path.name for path in peer_directories(directory)]):
        raise NotThere(
            f"{directory} is the directory of a cluster: give that of one peer, such as {directory / peers[0]}"
        )
    if "state" not in found:
        raise NotThere(f"{directory} is not the directory of a peer: it has no state/")
    for path in found.values():
        file = path / DATA_FILE
        if not file.is_file():
            raise NotThere(f"{path} is empty: {DATA_FILE} is missing")
        if not os.access(file, os.R_OK) or not os.access(path, os.X_OK):
            raise NotThere(f"this user may not read {file}")
    refuse_old_peer(directory)
    return found


def structure_findings(path: Path) -> list[str]:
    """What is wrong with the pages of an environment. Nothing for one that a peer uses, because its file changes
    meanwhile: see `live_findings`."""
    if has_owner(path):
        return []
    try:
        read_file_sizes(path)
        check_meta_pages(path)
        found = verify_pages(path)
    except (StoreError, OSError) as error:
        found = [str(error)]
    except (struct.error, ValueError, IndexError, KeyError, OverflowError, RecursionError) as error:
        found = [f"{path / DATA_FILE} cannot be read: {type(error).__name__}: {error}"]
    if found and has_owner(path):  # its peer has just started
        return []
    return _shortened(path, found)


def live_findings(path: Path) -> list[str]:
    """What is wrong with the pages of an environment that a peer uses. Checks an online copy in the directory for
    temporary files. Raises `NotThere` if there is no room for it."""
    with TemporaryDirectory(prefix="shardkv-inspect-") as folder:
        needed, room = read_file_sizes(path).needed_bytes, shutil.disk_usage(folder).free
        if needed > room:
            raise NotThere(f"{path}: an online copy needs {needed} bytes, {folder} has {room}: set TMPDIR")
        online_copy(path, Path(folder))
        return _shortened(path, verify_pages(Path(folder)))


def _shortened(path: Path, found: list[str]) -> list[str]:
    more = [f"... and {len(found) - PROBLEMS_MAX} more"] if len(found) > PROBLEMS_MAX else []
    return [f"{path.name}/: {problem}" for problem in found[:PROBLEMS_MAX] + more]


# --- open it ---------------------------------------------------------------------------------------------------------


class TwoPeers(StoreError):
    """log/ belongs to one peer and state/ to another one."""


@dataclass(frozen=True)
class View:
    """Both environments at one moment. `log` is None for a kvsrv. `state` shows the slot of state/ that is in use,
    with the names that the machine gives its tables. `meta` shows all of state/."""

    log: ReadTxn | None
    meta: ReadTxn
    state: ReadTxn
    machine: VersionedMachine


@dataclass(frozen=True)
class OpenPeer:
    """The opened environments and their stamps. `running`: a peer has them open for writing. `without_state`: why
    state/ cannot be used, "" if it can."""

    directory: Path
    stamps: dict[str, Stamp]
    engines: dict[str, LmdbEngine]
    running: bool
    without_state: str = ""

    @property
    def log(self) -> LmdbEngine:
        """The environment log/. Raises `NotThere` for a kvsrv."""
        if "log" not in self.engines:
            raise NotThere(f"{self.directory} belongs to a kvsrv, which has no log")
        return self.engines["log"]

    @property
    def stamp(self) -> Stamp:
        """The stamp of log/. A kvsrv has only that of state/."""
        return self.stamps["log"] if "log" in self.stamps else self.stamps["state"]

    @property
    def is_controller(self) -> bool:
        """Whether its keys are records of the configuration. A folder of `shardkv.open` belongs to no cluster."""
        return self.stamp.gid == 0 and self.stamp.cluster != bytes(len(self.stamp.cluster))

    @property
    def name(self) -> str:
        """`server-<gid>-<peer>`, from its stamp."""
        return peer_name(self.stamp.gid, self.stamp.peer)

    @contextmanager
    def view(self, shards: int | None = None) -> Iterator[View]:
        """A view of both environments. Keep it short: while it is open, a running peer cannot reuse pages. `shards`
        is the cluster's number of shards, for a group whose state does not say it yet. Raises `StoreError` if state/
        cannot be used, `FormatMismatch` if the state says another number."""
        if self.without_state:
            raise StoreError(self.without_state)
        with ExitStack() as stack:
            log, meta = self._pair(stack)
            machine = _machine(self.stamps["state"])
            state = meta
            if log is not None:
                slot = read_slot(meta)
                state = SlotReadTxn(meta, {"meta": "meta", **{t: f"{t}@{slot}" for t in machine.tables}})
            if isinstance(machine, GroupMachine):
                stored = stored_shards(state)
                if shards is not None and stored not in (None, shards):
                    raise FormatMismatch(f"the state has {stored} shards, not {shards} as --shards says")
                machine = GroupMachine(stored or shards or NSHARDS)
            yield View(log, meta, state, machine)

    def _pair(self, stack: ExitStack) -> tuple[ReadTxn | None, ReadTxn]:
        state = self.engines["state"]
        if "log" not in self.engines:
            return None, stack.enter_context(state.read())
        for attempt in range(VIEWS_MAX + 1):
            with ExitStack() as pair:
                before = state.info().last_txnid
                log = pair.enter_context(self.engines["log"].read())
                meta = pair.enter_context(state.read())
                if attempt == VIEWS_MAX or state.info().last_txnid == before:
                    stack.push(pair.pop_all())
                    return log, meta
        raise AssertionError("the last attempt is taken")


def _machine(stamp: Stamp) -> VersionedMachine:
    return KvMachine() if stamp.gid == 0 else GroupMachine()


def tables_of(stamp: Stamp, *, with_log: bool) -> tuple[str, ...]:
    """The tables of the environment that a stamp names. `with_log`: the peer has a log, so it is not a kvsrv."""
    if stamp.kind == "log":
        return LOG_TABLES
    machine = _machine(stamp)
    return state_tables(machine.tables) if with_log else kvsrv_tables(machine)


def mismatch(stamps: Mapping[str, Stamp]) -> str:
    """What is wrong if log/ and state/ belong to two peers, else ""."""
    a, b = stamps.get("log", stamps["state"]), stamps["state"]
    if (a.cluster, a.gid, a.peer, a.incarnation) == (b.cluster, b.gid, b.peer, b.incarnation):
        return ""
    peers = " and ".join(f"peer {one.peer} of group {one.gid} (incarnation {one.incarnation})" for one in (a, b))
    return f"log/ and state/ belong to two peers: {peers}"


@contextmanager
def open_peer(directory: Path, *, mixed: bool = False) -> Iterator[OpenPeer]:
    """Open a peer's directory. Raises `StoreError`, and `TwoPeers` unless `mixed` allows it."""
    paths = environments(directory)
    with ExitStack() as stack:
        engines: dict[str, LmdbEngine] = {}
        stamps: dict[str, Stamp] = {}
        if "log" in paths:
            engines["log"] = _opened(stack, paths["log"], LOG_TABLES)
            with engines["log"].read() as txn:
                stamps["log"] = read_stamp(txn, str(paths["log"]))
        with ExitStack() as probing:
            probe = _opened(probing, paths["state"], ("meta",))
            with probe.read() as txn:
                stamps["state"] = read_stamp(txn, str(paths["state"]))
                if "log" not in paths and txn.get("meta", b"slot") is not None:  # a kvsrv has no slots
                    raise NotThere(f"{directory}: log/ is missing, and with it the peer's votes and entries")
        if not mixed and (wrong := mismatch(stamps)):
            raise TwoPeers(wrong)
        tables = tables_of(stamps["state"], with_log="log" in paths)
        engines["state"] = _opened(stack, paths["state"], tables)
        yield OpenPeer(directory, stamps, engines, any(has_owner(path) for path in paths.values()))


@contextmanager
def open_log(directory: Path) -> Iterator[OpenPeer]:
    """As `open_peer`, for callers that need only log/: state/ may be missing, damaged or of another state machine."""
    with ExitStack() as stack:
        try:
            peer = stack.enter_context(open_peer(directory))
        except (TwoPeers, TooNew):
            raise
        except (StoreError, CodecError) as error:
            if not (directory / "log").is_dir() or is_old_peer(directory):
                raise
            trouble = str(error)
        else:
            yield peer
            return
        path = directory / "log"
        log = _opened(stack, path, LOG_TABLES)
        with log.read() as txn:
            stamp = read_stamp(txn, str(path))
        yield OpenPeer(directory, {"log": stamp}, {"log": log}, has_owner(path), trouble)


def probe(path: Path, tables: list[str]) -> dict[str, int]:
    """Read every record of a stopped environment. If this process survives that, another one can read it too. Returns
    {damaged}: how many records fail their check. Raises `StoreError` if its pages are damaged."""
    for finding in structure_findings(path):
        raise StoreError(finding)
    with closing(LmdbEngine.open_readonly(path, tables)) as engine:
        return {"damaged": sum(1 for table in tables for _ in engine.damaged(table))}


def _opened(stack: ExitStack, path: Path, tables: tuple[str, ...]) -> LmdbEngine:
    """If the file of a stopped peer is cut off, open a copy that is filled up with zeros. The missing records fail
    their checks there. Reading them in the file itself would kill the process."""
    shape = read_file_sizes(path)
    if shape.size_bytes < shape.needed_bytes and not has_owner(path):
        check_structure(path)
        whole = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-")))
        shutil.copy(path / DATA_FILE, whole)
        os.truncate(whole / DATA_FILE, shape.needed_bytes)
        path = whole
    engine = LmdbEngine.open_readonly(path, tables)
    stack.callback(engine.close)
    return engine
