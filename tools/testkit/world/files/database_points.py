"""Crash points before the statements of SQLite and the commits of LMDB. In a thread, a commit takes as long as a sync.

The methods are replaced in their classes while a world runs. So it does not matter how a program calls them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import wraps
from typing import Any

from shardkv.tools.testkit.world.base.cpython_patching import set_builtin_class_attribute
from shardkv.tools.testkit.world.base.current import active, refuse, unpatched
from shardkv.tools.testkit.world.base.fidelity_warnings import FidelityWarning
from shardkv.tools.testkit.world.files.crash_points import CrashPoints
from shardkv.tools.testkit.world.files.databases import changing_settings, lmdb, pragma, real_cursor_execute, sqlite3
from shardkv.tools.testkit.world.files.host_files import HostFiles, current_host_files_or_none
from shardkv.tools.testkit.world.files.locations import locate_file

SQL_COMMIT_PATTERN = re.compile(r"\b(COMMIT|END|RELEASE)\b", re.IGNORECASE)
SQL_WRITE_PATTERN = re.compile(r"\b(INSERT|UPDATE|DELETE|CREATE|DROP|ALTER|REPLACE\s+INTO)\b", re.IGNORECASE)
SQL_LITERAL_OR_COMMENT_PATTERN = re.compile(r"""(['"`]).*?\1|\[.*?\]|--[^\n]*|/\*.*?\*/|[:@$]\w+""", re.DOTALL)
SQL_SYNC_PRAGMA_PATTERN = re.compile(r"\bPRAGMA\b[^;]*\b(synchronous|journal_mode|wal_checkpoint)\b", re.IGNORECASE)
SQLITE_TEMP_DATABASE_INDEX = 1
"""SQLite's index of the database that holds temporary tables."""
SQLITE_EXECUTE_METHODS = ("execute", "executemany", "executescript")
UNTRIED_COMMITS_REMARKS = {
    database: f"points inside {database}, and the loss of its commits (use `check_crashes(..., folder=)`)"
    for database in ("SQLite", "LMDB")
}
Method = Callable[..., Any]


def _run_without_crash_points(crash_points: CrashPoints, real: Method, /, *args: Any, **options: Any) -> Any:
    """Call `real` with crash points disabled, because a database cannot be closed while it is calling back into
    Python."""
    __tracebackhide__ = True
    crash_points.callbacks += 1
    try:
        return real(*args, **options)
    finally:
        crash_points.callbacks -= 1


def _execute_by_row(crash_points: CrashPoints, real: Method, cursor: Any, sql: str, rows: Any, /) -> Any:
    """Run SQLite's `executemany` with a crash point before each further row, if it is outside of a transaction and
    commits each row.

    To crash before a row, the call is first ended there.
    """
    __tracebackhide__ = True
    where = ""

    def until_the_cut() -> Iterator[Any]:
        nonlocal where
        for number, row in enumerate(rows, 1):
            # The point before the first row is that of the call itself.
            if number > 1 and not cursor.connection.in_transaction:
                if where := crash_points.offer_power_cut(f"in executemany of SQLite, before row {number}"):
                    return
                crash_points.log_call(f"SQLite: the same for row {number}")
            yield row

    _run_without_crash_points(crash_points, real, cursor, sql, until_the_cut())
    if where:
        crash_points.cut_power(where)
    return cursor


def _execute_by_statement(crash_points: CrashPoints, real: Method, cursor: Any, script: Any, /) -> Any:
    """Run SQLite's `executescript` one statement at a time, with a crash point before each statement that may
    commit."""
    __tracebackhide__ = True
    if not isinstance(script, str) or "\0" in script:
        return real(cursor, script)  # which raises the right error
    connection, commits = cursor.connection, cursor.connection.in_transaction
    _run_without_crash_points(crash_points, real, cursor, "")  # it commits an open transaction
    for number, statement in enumerate(_split_statements(script), 1):
        # The call's own point covers the first statement, unless a commit has come in between. Inside a transaction,
        # all crashes before the commit leave the same data.
        if (number > 1 or commits) and (not connection.in_transaction or SQL_COMMIT_PATTERN.search(statement)):
            crash_points.before_change(f"in executescript of SQLite, before statement {number}")
        crash_points.log_call(f"SQLite: {_shorten_sql(statement)}")
        if connection.in_transaction:
            _run_without_crash_points(crash_points, _run_in_transaction, connection, statement)
        else:
            _run_without_crash_points(crash_points, real, cursor, statement)
    return cursor


def _run_in_transaction(connection: Any, statement: str) -> None:
    """Run one `statement` of a script inside the open transaction, which `executescript` would commit first.

    As in `executescript`, text in the result rows is not decoded.
    """
    __tracebackhide__ = True
    factory, connection.text_factory = connection.text_factory, bytes
    try:
        with closing(sqlite3.Cursor(connection)) as cursor:
            real_cursor_execute(cursor, statement).fetchall()
    finally:
        connection.text_factory = factory


def _split_statements(script: str) -> Iterator[str]:
    begin = 0
    for semicolon in re.finditer(";", script):
        if sqlite3.complete_statement(statement := script[begin : semicolon.end()]):
            yield statement
            begin = semicolon.end()
    if script[begin:].strip():
        yield script[begin:]


def _shorten_sql(sql: object) -> str:
    text = " ".join(str(sql).split())
    return text if len(text) <= 50 else f"{text[:47]}..."


def _commit_counter(host: HostFiles, owner: Any) -> int | None:
    """Return a number that changes with each commit of `owner`, an SQLite connection or cursor or an LMDB transaction.

    For SQLite it counts changed rows, so it misses a commit that changes only the schema. Return None while an SQLite
    transaction is open.
    """
    if lmdb is not None and isinstance(owner, lmdb.Transaction):
        commits = 0
        for database in list(host.handles.databases):
            with suppress(lmdb.Error):  # it is closed
                commits += database.info()["last_txnid"] if isinstance(database, lmdb.Environment) else 0
        return commits
    connection = owner.connection if isinstance(owner, sqlite3.Cursor) else owner
    return None if connection.in_transaction else int(connection.total_changes)


@contextmanager
def _refuse_lock_wait(owner: Any) -> Iterator[None]:
    """Turn an SQLITE_BUSY error in the block into `NotSimulated`, if SQLite has waited for its whole timeout.

    While a simulated thread waits for a lock, the holder cannot run, so that timeout is an artifact of the simulation.
    The same error without a wait is passed on to the program: SQLite has avoided a deadlock.
    """
    __tracebackhide__ = True
    began = _real_monotonic_s()
    try:
        yield
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorname", "") == "SQLITE_BUSY":
            connection = owner.connection if isinstance(owner, sqlite3.Cursor) else owner
            # The timeout is in milliseconds. With 0, SQLite has not waited.
            if 0 < pragma(connection, "busy_timeout")[0][0] <= 1000 * (_real_monotonic_s() - began):
                instead = "run each transaction in one function, or hold an asyncio.Lock around it"
                raise refuse("a thread that waits for a lock of SQLite", instead) from error
        raise


def _real_monotonic_s() -> float:
    with unpatched():
        return time.monotonic()


def _note_untracked_database(host: HostFiles, database: str, written: str = "") -> None:
    """Record for the sweep that a program uses a `database` that it did not open itself, and that a crash does not
    close.

    `written` is the path of the database if the program writes to it, which `check_crashes` reports as a mistake in the
    test.
    """
    __tracebackhide__ = True
    host.crash_points.note_uncovered_calls(f"calls of {database} on a database that the program did not open itself")
    # `owns_last_cut` is set only by `check_crashes`.
    if written and (run := host.disks.sweep) and run.owns_last_cut:
        text = f"{host.name} writes to the database {written}, which was opened before the call and outlives each crash"
        host.warn([FidelityWarning(f"{text}: open it in `setup`, and again in `check`")])


def _note_connection_if_untracked(host: HostFiles, owner: Any, sql: object = "", *args: object) -> None:
    __tracebackhide__ = True
    connection = owner.connection if isinstance(owner, sqlite3.Cursor) else owner
    if getattr(connection, "_simulated_host", None) is not host:
        writes = isinstance(sql, str) and bool(SQL_WRITE_PATTERN.search(SQL_LITERAL_OR_COMMENT_PATTERN.sub(" ", sql)))
        if writes:
            with suppress(sqlite3.Error):  # of a script, the keywords are all that is known
                steps = real_cursor_execute(sqlite3.Cursor(connection), f"EXPLAIN {sql}", *args).fetchall()
                # The opcode Transaction has the database's number, and then whether it writes. Its name is bytes if the
                # connection's `text_factory` says so.
                writes = any(
                    step[1] in ("Transaction", b"Transaction") and step[2] != SQLITE_TEMP_DATABASE_INDEX and step[3]
                    for step in steps
                )
        file = pragma(connection, "database_list")[0][2] if writes else ""
        # `folder` is None for a file outside of all simulated disks.
        _note_untracked_database(host, "SQLite", file if locate_file(host, file).folder is None else "")


def _lmdb_begin(
    environment: Any, db: Any = None, parent: Any = None, write: bool = False, *args: Any, **more: Any
) -> Any:
    __tracebackhide__ = True
    host = current_host_files_or_none() if write and not active.dying else None
    if host is not None and host.crash_points.is_swept and environment not in host.handles.databases:
        _note_untracked_database(host, "LMDB", environment.path())
    return _real_lmdb_begin(environment, db, parent, write, *args, **more)


def _watch_settings(real: Method, name: str) -> Method:
    """Wrap SQLite's method `execute` or `executescript`, so that the world learns under which settings it commits."""

    @wraps(real)
    def method(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        sql = args[1] if args[1:] and not options else None
        is_about_syncs = isinstance(sql, str) and "\0" not in sql and SQL_SYNC_PRAGMA_PATTERN.search(sql)
        if not is_about_syncs or current_host_files_or_none() is None:
            return real(*args, **options)
        if not isinstance(cursor := args[0], sqlite3.Cursor):
            return getattr(sqlite3.Connection.cursor(args[0]), name)(*args[1:])
        if name == "execute":
            with changing_settings(cursor.connection):
                return real(*args)
        real(cursor, "", *args[2:])  # it commits an open transaction
        for statement in _split_statements(args[1]):
            with changing_settings(cursor.connection) if SQL_SYNC_PRAGMA_PATTERN.search(statement) else nullcontext():
                if cursor.connection.in_transaction:
                    _run_in_transaction(cursor.connection, statement)
                else:
                    real(cursor, statement)
        return cursor

    return method


def _wrap_method(database: str, cls: type, name: str) -> Method:
    """Return the replacement for a method of a database: it adds crash points, and in a thread the time of a sync."""
    real = vars(cls)[name]
    if name in ("execute", "executescript"):
        real = _watch_settings(real, name)
    # Leaving a `with` block commits.
    call = "commit" if name == "__exit__" else name
    in_parts: dict[str, Method] = {"executemany": _execute_by_row, "executescript": _execute_by_statement}

    @wraps(real)
    def method(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        host = current_host_files_or_none()
        # Nothing is simulated outside of a host, on the test's own host (which has no `disk`), or in the `finally`
        # blocks of a dead one (`dying`). Otherwise a thread needs the time of a sync, and a sweep or trap needs points
        # (`is_watched`).
        if (
            host is None
            or host.disk is None
            or active.dying
            or not (host.system.latency.in_thread or host.crash_points.is_watched)
        ):
            return real(*args, **options)
        if name in SQLITE_EXECUTE_METHODS and cls is not sqlite3.Cursor:
            # A connection's methods are shortcuts for a new cursor's, and `in_parts` needs that cursor.
            return getattr(sqlite3.Connection.cursor(args[0]), name)(*args[1:], **options)
        # A commit takes time only in a thread, and only if a database was opened on the host's disk.
        if not host.system.latency.in_thread or not host.disk.has_databases:
            return with_points(host, *args, **options)
        before = _commit_counter(host, args[0])
        # Only asyncio hosts refuse this wait. On Trio hosts it is documented to end with "database is locked".
        with _refuse_lock_wait(args[0]) if host.system.on_asyncio and database == "SQLite" else nullcontext():
            result = with_points(host, *args, **options)
        after = _commit_counter(host, args[0])
        if after is None:  # a transaction is open, but with `autocommit=False` a commit begins the next one
            has_committed = call == "commit"
        else:
            has_committed = after != before
        if has_committed:
            host.system.latency.asleep_s += host.system.latency.next_sync_s()
        return result

    def with_points(host: HostFiles, /, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        # A thread also comes here if nobody needs points. `method` has tested `disk`: here that is for the type
        # checker.
        if host.disk is None or not (crash_points := host.crash_points).is_watched:
            return real(*args, **options)
        # A sweep must report a connection that this host has not opened, since no crash closes it.
        if database == "SQLite" and crash_points.is_swept:
            _note_connection_if_untracked(host, *args)
        # The host has no database open, so this one is somebody else's, and gets no points.
        if not host.handles.databases:
            _note_untracked_database(host, database)
            return real(*args, **options)
        crash_points.before_change(f"in {call} of {database}")
        # A script may be long, and in a sweep its statements are logged one by one. Without SQL, `real` raises the
        # error.
        has_statement = name in ("execute", "executemany") and args[1:]
        crash_points.log_call(f"{database}: {_shorten_sql(args[1]) if has_statement else call}")
        # A database cannot be closed while it calls back.
        may_crash_inside = crash_points.is_swept and not crash_points.callbacks
        run = in_parts.get(name, _run_without_crash_points) if may_crash_inside else _run_without_crash_points
        with _note_gap_if_written(host, database):
            return run(crash_points, real, *args, **options)

    return method


@contextmanager
def _note_gap_if_written(host: HostFiles, database: str) -> Iterator[None]:
    """Let a sweep's summary admit the gap if the block changes a database's files, which the simulated disk does not
    see. A database that is only read has nothing to lose."""
    __tracebackhide__ = True
    run, disk, gap = host.disks.sweep, host.disk, UNTRIED_COMMITS_REMARKS[database]
    if run is None or disk is None or gap in run.gaps or not run.has_points_now(host):
        yield
        return
    before = disk.database_hashes()
    try:
        yield
    finally:
        if disk.database_hashes() != before:
            host.crash_points.note_uncovered_calls(gap)


def _methods_to_patch() -> Iterator[tuple[str, type, str]]:
    if sqlite3 is not None:
        yield from (
            ("SQLite", cls, name) for cls in (sqlite3.Connection, sqlite3.Cursor) for name in SQLITE_EXECUTE_METHODS
        )
        yield from (("SQLite", sqlite3.Connection, name) for name in ("commit", "__exit__", "backup", "blobopen"))
    if lmdb is not None:
        yield from (("LMDB", lmdb.Transaction, name) for name in ("commit", "__exit__"))


_PATCHED_METHODS = [(cls, name, _wrap_method(database, cls, name)) for database, cls, name in _methods_to_patch()]
if lmdb is not None:
    _real_lmdb_begin = lmdb.Environment.begin
    _PATCHED_METHODS.append((lmdb.Environment, "begin", _lmdb_begin))


@contextmanager
def patch_database_methods() -> Iterator[None]:
    """Replace the methods of SQLite and LMDB with wrappers that add crash points, for the duration of the block."""
    with ExitStack() as undo:
        for cls, name, method in _PATCHED_METHODS:
            undo.callback(set_builtin_class_attribute, cls, name, vars(cls)[name])
            set_builtin_class_attribute(cls, name, method)
        yield
