"""The file through which a test asks its real peers to audit themselves, and gets the results, one in each line.

**The rule**: a peer audits itself only if a test holds the file's lock at its start. Any other start pays a few
`access` calls.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from functools import partial
from pathlib import Path

from shardkv.peer.hardware import NodeStartedCallback, no_audit
from shardkv.peer.settings import PeerSettings
from shardkv.places import RUN_FOLDER
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.storage import LOG_TABLES, state_tables
from shardkv.store.data_file import check_meta_and_pages_if_short
from shardkv.store.directory import has_owner
from shardkv.store.engine import Engine, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.processes import LockHeld, is_locked, take_lock
from shardkv.tools.testkit.audit.results import (
    OPEN_CHECKS_POLL_S,
    OPEN_CHECKS_TIMEOUT_S,
    AuditMessage,
    AuditResults,
    CheckProgress,
    LiveCheck,
    MissingSync,
    RestartResult,
)

AUDIT_RESULTS_FILE = f"{RUN_FOLDER}/audit"
AUDIT_MODULES = ("shardkv.tools.testkit.audit.restart", "shardkv.tools.testkit.audit.syncs")
"""The modules that a peer imports only if it is audited."""
_MESSAGE_TYPES: dict[str, Callable[..., AuditMessage]] = {
    kind.__name__: kind for kind in (RestartResult, LiveCheck, MissingSync, CheckProgress)
}


class AuditFile:
    """The test's end of the audit file of the cluster in `folder`. It turns the peers' audits on, and reads their
    results."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / AUDIT_RESULTS_FILE
        self._lock: int | None = None
        self._read_bytes = 0
        self._results = AuditResults()

    def open(self) -> None:
        """Lock the file, so that every peer start from now on is audited. Do nothing if this object or another already
        holds the lock."""
        if self._lock is None:
            self._path.parent.mkdir(exist_ok=True)
            with suppress(LockHeld):
                self._lock = take_lock(self._path)
                self._read_bytes = os.fstat(self._lock).st_size  # a copied directory brings another test's results

    def relock(self) -> None:
        """Lock the file again if the test has deleted it, or has replaced the directory by a copy."""
        if self._lock is not None:
            with suppress(OSError):  # the start that follows says what is wrong with the directory
                if not is_locked(self._path):
                    self.close()
                    self.open()

    def results(self) -> AuditResults:
        """Return what the peers have reported so far."""
        if self._lock is not None:
            *lines, _unfinished = os.pread(self._lock, os.fstat(self._lock).st_size, self._read_bytes).split(b"\n")
            for line in lines:
                self._read_bytes += len(line) + 1
                with suppress(ValueError):  # a full disk has cut the line
                    self._add_line(line)
        return self._results

    def _add_line(self, line: bytes) -> None:
        match json.loads(line):
            # A peer of an older release writes other lines, which are left out.
            case [str(kind), list(fields)] if kind in _MESSAGE_TYPES:
                self._results.add(_MESSAGE_TYPES[kind](*fields))

    def wait_for_open_checks(self, is_running: Callable[[str], bool]) -> None:
        """Block until no peer for which `is_running` is true has an open check, at most `OPEN_CHECKS_TIMEOUT_S`."""
        until = time.monotonic() + OPEN_CHECKS_TIMEOUT_S
        while self._lock is not None and time.monotonic() < until:
            if not any(map(is_running, self.results().peers_with_open_checks())):
                return
            time.sleep(OPEN_CHECKS_POLL_S)

    def close(self) -> None:
        """Read the last results, and remove the file."""
        if self._lock is not None:
            self.results()
            os.close(self._lock)
            self._lock = None
            with suppress(OSError):  # the test may have deleted or unmounted the directory
                self._path.unlink()


def audit_if_asked(folder: Path, settings: PeerSettings, machine: StateMachine) -> NodeStartedCallback:
    """Begin the audit of a real peer's start, if a test runs the cluster in `folder`."""
    path = folder / AUDIT_RESULTS_FILE
    if not _is_asked(path):
        return no_audit
    from shardkv.tools.testkit.audit.restart import begin_audit  # an ordinary start must not load the disk reader

    with ExitStack() as stack:
        log = _open_if_intact(stack, settings.directory / "log", LOG_TABLES)
        state = _open_if_intact(stack, settings.directory / "state", state_tables(machine.tables))
        return begin_audit(settings.name, log, state, machine, partial(_append_message, path))


def audit_syncs_if_asked(folder: Path, settings: PeerSettings) -> AbstractContextManager[None]:
    """Return a context manager that audits a real peer's syncs, if a test runs the cluster in `folder`."""
    path = folder / AUDIT_RESULTS_FILE
    if not _is_asked(path):
        return nullcontext()
    from shardkv.tools.testkit.audit.syncs import auditing_syncs  # an ordinary start does not need it

    return auditing_syncs(settings.name, settings.directory, partial(_append_message, path))


def _is_asked(path: Path) -> bool:
    return os.access(path, os.R_OK | os.W_OK) and is_locked(path)


def _open_if_intact(stack: ExitStack, path: Path, tables: Sequence[str]) -> Engine | None:
    """Open a database without changing a byte. Return None if reading it could kill this process."""
    with suppress(StoreError, OSError):
        if not has_owner(path) and check_meta_and_pages_if_short(path) is None:
            return stack.enter_context(closing(LmdbEngine.open_readonly(path, tables, lock=False)))
    return None


def _append_message(path: Path, message: AuditMessage) -> None:
    fields = [type(message).__name__, message._replace(time_ms=int(time.time() * 1000))]
    # One write, because all peers share the file. It is not created again after the test has removed it.
    with suppress(OSError), os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND), "wb", buffering=0) as file:
        file.write(f"{json.dumps(fields)}\n".encode())
