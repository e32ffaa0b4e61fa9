"""`shardkv inspect get | scan | sessions | history | replay`: a peer's state, now and at other indexes of its log."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.config import MAX_SHARDS
from shardkv.places import PEER_PREFIX, example_peer, peer_directories
from shardkv.shell import command
from shardkv.tools.cli.common import json_option
from shardkv.tools.cli.inspect.commands import DIRECTORY, HEX, LIMIT, SHARD, key_hex, show
from shardkv.tools.cli.legacy import RenamedOption
from shardkv.tools.cluster.files.claim import INSIDE, REMOVED, REPLACED
from shardkv.tools.common.failure import NEGATIVE, UNREACHABLE, USAGE, fail, warn
from shardkv.tools.inspect.ask.beside import AtHand
from shardkv.tools.inspect.ask.reader import ask
from shardkv.tools.inspect.ask.scope import is_folder, scope_of
from shardkv.tools.inspect.phrases import STORED_STATE
from shardkv.tools.inspect.read.table import HEADER, Screen, Table
from shardkv.tools.inspect.times import FORMS
from shardkv.tools.inspect.words import CLIENT_DIGITS, Row, clock, counted, is_text, legible, safe
from shardkv.tools.legacy.names import with_old_keys

if TYPE_CHECKING:
    from shardkv.tools.inspect.ask.mass_writes import MassWrite
    from shardkv.tools.inspect.ask.peer_history import KeyHistory

SHORT = 64
"""The most characters of a value in a line of several values."""

SHARDS = click.option(
    "--shards",
    type=click.IntRange(1, MAX_SHARDS),
    help="The cluster's number of shards, if nothing at hand says it.",
)
THROUGH_LOG = click.option(
    "--through-log", is_flag=True, help="Apply the committed rest of the log, in memory. Nothing is written."
)
AT = click.option(
    "--at",
    metavar="TIME",
    help=f"Read a whole cluster as of this time: {FORMS}.",
)
EXPORT = click.option(
    "--export",
    cls=RenamedOption,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Start from the state in this export (`inspect export`) of a peer of the group.",
)


class Index(click.IntRange):
    """An index. It may be given as a position, TERM:INDEX."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See `click.ParamType`."""
        index: Any = _without_term(value) if isinstance(value, str) else value
        return super().convert(index, param, ctx)


def _without_term(position: str) -> str:
    return re.sub(r"^\d+:", "", position)


def as_shown(session: str) -> tuple[str, str]:
    """The client and the sequence number in a session as the log shows it, such as [27077d#1]."""
    client, _, seq = session.strip("[]").lower().partition("#")
    return client, seq


def _asked(verb: str, directory: Path, shards: int | None, **options: Any) -> Iterable[Row]:
    """The answer about a state, with what the peers beside it know."""
    known = AtHand(directory).options(shards, through_log=options.get("through_log", True))
    return ask(verb, directory, **options, **known)


def _show_all(rows: Iterable[Row], as_json: bool, text: Callable[[Row], str]) -> None:
    """As `show`. Ends the program if the answer has left out damaged records."""
    wrong = None
    for row in rows:
        show([row], as_json, text)
        if wrong := row.get("unreadable"):
            warn(f"{counted(len(wrong), 'damaged record')} left out, the first is a {wrong[0]}")
    if wrong:  # only now: the end of the answer may name the cause
        sys.exit(NEGATIVE)


def at_line(row: Row) -> str:
    """The beginning of an answer: which state it shows."""
    if row["at"] is None:
        return "the present state"
    (term, index), stored = row["at"], row["stored"]
    text, later = f"at index {index}, term {term}", (row.get("last") or 0) - index
    if row["through_log"]:
        text += f": the stored state of index {stored[1]}, and the log up to its commit"
    if later > 0:
        why = "not known to be committed" if row["through_log"] else "--through-log applies those that are committed"
        text += f"\nwithout the log's {counted(later, 'later entry', 'later entries')}: {why}"
    return text


def _short(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= SHORT else f"{text[:SHORT]}..."


# --- get and scan ----------------------------------------------------------------------------------------------------


def _is_for_a_cluster(paths: tuple[Path, ...], at: str | None) -> bool:
    """Otherwise the question is for one peer. Raises `Failure` if it is for neither."""
    if at is not None:
        return True
    if len(paths) > 1:
        fail("several directories need --at TIME, or --at end", USAGE)
    if not is_folder(paths[0]):
        from shardkv.tools.backup.file import is_backup

        return is_backup(paths[0])
    if not is_folder(paths[0] / "state") and (peers := peer_directories(paths[0])):
        way = f"add --at end or --at TIME, or give that of one peer, such as {example_peer(peers)}"
        fail(f"{paths[0]} is the directory of a cluster: {way}", UNREACHABLE)
    return False


@click.command()
@DIRECTORY
@click.argument("second", metavar="[DIR]... KEY")
@click.argument("rest", nargs=-1, metavar="")
@AT
@HEX
@THROUGH_LOG
@SHARDS
@json_option
def get(
    directory: Path, second: str, rest: tuple[str, ...], at: str | None, in_hex: bool, as_json: bool, **options: Any
) -> None:
    """Show a key of a peer, of a cluster --at a time, or of a backup.

    With --at, give the directory of a cluster, or those of its peers. Then, and for a backup file, --json prints a row for
    `shardkv load`. The exit code is 1 if the key did not exist, and 3 if the disks cannot prove the answer.

    Otherwise DIR is one peer. Its state on disk is older than the log, because it is written from time to time.
    --through-log also applies the rest of what is committed, as the disks of this peer and of those beside it show.

    \b
    Example: shardkv inspect get shardkv-data/server-1-0 greeting --through-log
    --json: one object: peer at [term, index] through_log stored [term, index] last (of the log) key shard state num gid
    found version bytes value. If it is not found: version 0, value null. gid: the group that its shard was given to.
    """
    *others, key = second, *rest
    if _is_for_a_cluster(paths := (directory, *map(Path, others)), at):
        from shardkv.tools.cli.inspect.moment_commands import get_at

        get_at(paths, at, bytes.fromhex(key_hex(key, in_hex)), options["shards"], in_hex, as_json)
        return
    answer = _asked("get", directory, key=key_hex(key, in_hex), in_hex=in_hex, **options)
    show(answer, as_json, lambda row: f"{at_line(row)}\n{key_text(row)}")


def key_line(row: Row) -> str:
    """A key without its value."""
    where = f"shard {row['shard']}, {row['state']} at num {row['num']}"
    if row["shard"] is None:
        where = "this state has no shard"
    if row["gid"] is not None:
        where += f", given to group {row['gid']}"
    if not row["found"]:
        if row.get("at") and row["peer"].startswith(f"{PEER_PREFIX}0-"):  # an embedded store has no position
            where = "this peer is a controller"
        return f"{row['key']}: no such key here ({where})"
    return f"{row['key']}: version {row['version']}, {row['bytes']} bytes{_expiry(row)} ({where})"


def _expiry(row: Row) -> str:
    return f", expires at {clock(row['expires_ms'])}" if row.get("expires_ms") else ""


def key_text(row: Row) -> str:
    """A key, and its complete value on the next line if it is there."""
    value = legible(row["value"], row["bytes"]) if isinstance(row["value"], str) else json.dumps(row["value"])
    return f"{key_line(row)}\n{value}" if row["found"] else key_line(row)


@click.command()
@DIRECTORY
@click.argument("others", nargs=-1, type=click.Path(path_type=Path), metavar="[DIR]...")
@AT
@click.option("--prefix", default="", help="Only keys that begin with this.")
@click.option("--start", default="", help="Only this key and those after it.")
@click.option("--stop", help="Only keys before this one.")
@LIMIT
@SHARD
@HEX
@THROUGH_LOG
@SHARDS
@json_option
def scan(
    directory: Path,
    others: tuple[Path, ...],
    at: str | None,
    prefix: str,
    start: str,
    stop: str | None,
    in_hex: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """List the keys of a peer, of a cluster --at a time, or of a backup.

    With --at, give the directory of a cluster, or those of its peers. Then, and for a backup file, there is no default
    limit, and --json prints only rows for `shardkv load`. The exit code is 3 if the disks cannot prove the answer.

    Otherwise DIR is one peer. Rows of shards that are frozen or just arriving are marked: clients get no answers from them.
    Exit code 1 if damaged rows were left out.

    \b
    Example: shardkv inspect scan shardkv-data/server-1-0 --prefix user/ --limit 20
    --json: one object per line: first peer at through_log stored, as of `get`; then the rows: key shard state version
    bytes value; last shown next: the first key (hex) that the limit left out, or null; and unreadable if
    damaged rows were left out.
    """
    options |= {"prefix": key_hex(prefix, in_hex), "start": key_hex(start, in_hex)}
    options["stop"] = None if stop is None else key_hex(stop, in_hex)
    if _is_for_a_cluster(paths := (directory, *others), at):
        from shardkv.tools.cli.inspect.moment_commands import scan_at
        from shardkv.tools.inspect.moments import KeyRange

        last = None if stop is None else bytes.fromhex(options["stop"])
        keys = KeyRange(bytes.fromhex(options["start"]), last, options["shard"]).within(
            bytes.fromhex(options["prefix"])
        )
        limited = click.get_current_context().get_parameter_source("limit") is not click.core.ParameterSource.DEFAULT
        scan_at(paths, at, keys, options["shards"], options["limit"] if limited else None, in_hex, as_json)
        return
    _show_all(_asked("scan", directory, in_hex=in_hex, **options), as_json, lambda row: row_line(row, in_hex))


def row_line(row: Row, complete: bool) -> str:
    """One object of `scan`. `complete`: values are not cut."""
    if "at" in row:
        return at_line(row)
    if "shown" in row:
        return f"{row['shown']} rows" + ("" if row["next"] is None else ", and more: --limit")
    state = "" if row["state"] == "serving" else f" [{row['state']}]"
    value = legible(row["value"], row["bytes"]) if isinstance(row["value"], str) else row["value"]
    value = value if complete else _short(value)
    held = f"version {row['version']}, {row['bytes']} bytes{_expiry(row)}"
    return f"{row['key']}  shard {row['shard']}{state}, {held}  {value}"


# --- sessions --------------------------------------------------------------------------------------------------------


def _client(context: click.Context, parameter: click.Parameter, value: str) -> str:
    value = as_shown(value)[0]
    if len(value) > CLIENT_DIGITS or not set(value) <= set("0123456789abcdef"):
        raise click.BadParameter(f"a client has up to {CLIENT_DIGITS} hex digits, as `inspect log` shows it")
    return value


@click.command()
@DIRECTORY
@SHARD
@click.option("--client", default="", callback=_client, help="Only clients whose number, in hex, begins with this.")
@LIMIT
@THROUGH_LOG
@SHARDS
@json_option
def sessions(directory: Path, as_json: bool, **options: Any) -> None:
    """List the clients' sessions in a peer's state, with the replies that are kept for repeated requests.

    \b
    Example: shardkv inspect sessions shardkv-data/server-1-0 --shard 3
    --json: one object per line: first peer at through_log stored, as of `get`; then for each shard: shard state num
    gid tick horizon sessions, followed by its sessions: shard client last_tick acked_below horizon replies
    [{seq code fields tick}]; last shown more, and unreadable as of `scan`.
    """
    _show_all(_asked("sessions", directory, **options), as_json, _session_line)


def _session_line(row: Row) -> str:
    if "at" in row:
        return at_line(row)
    if "shown" in row:
        return f"{row['shown']} sessions" + (", and more: --limit" if row["more"] else "")
    if "client" not in row:
        head = f"shard {row['shard']} ({row['state']}, num {row['num']})"
        return f"{head}: tick {row['tick']}, horizon {row['horizon']}, {row['sessions']} sessions"
    replies = ", ".join(f"#{reply['seq']} {_reply_text(reply)}" for reply in row["replies"])
    return (
        f"  {row['client']}: last tick {row['last_tick']}, acked below {row['acked_below']}, "
        f"horizon {row['horizon']}; replies: {replies or 'none'}"
    )


def _reply_text(reply: Row) -> str:
    text = safe(" ".join([reply["code"], *(_short(str(field)) for field in reply["fields"])]))
    return text if reply["tick"] is None else f"{text} (tick {reply['tick']})"


# --- history ---------------------------------------------------------------------------------------------------------


@click.command()
@DIRECTORY
@click.argument("key", metavar="KEY")
@EXPORT
@HEX
@SHARDS
@json_option
def history(directory: Path, key: str, export: Path | None, in_hex: bool, shards: int | None, as_json: bool) -> None:
    """Show who changed a key, and when: each operation on it, what it did, and the moves of its shard.

    DIR is the directory of a cluster or of one peer. In a cluster, the key is followed from group to group. What an
    operation did is found by applying the log, and the exports that the peer has kept, or the one in --export. The last
    lines say what is not known. The exit code is 1 if a corrupt log, state or export is the reason; other gaps leave it
    at 0. For an entry that is not known to be committed, it shows what the entry would do.

    In a cluster, it ends with the mass deletes and loads that it can infer, and commands that save the keys from before them.

    \b
    Example: shardkv inspect history shardkv-data greeting
    --json: one object per line: first peer at through_log stored, as of `get`, key shard first last commit start (the
    state that the log was applied to), in a cluster of the peer that has the key now; then for each operation: peer
    index term operation (its number in the entry) time_ms committed fate (whether it is committed: yes no unknown)
    applied client seq token (from level 3 on) by (the token in words) command and its fields, text, outcome: null if it is
    not known, or effect (applied none duplicate refused, null if not known) code fields tick version_after told_by
    (replay session) text; last: present (the stored key) and now (after the committed log), both as of `get`, limits
    [text] damaged mass_writes [{kind (delete load) client keys prefix (hex) groups first_ms last_ms whole command}].
    """
    from shardkv.tools.inspect.ask.peer_history import Question
    from shardkv.tools.inspect.judge.key_history import key_history  # which takes long to load

    found = key_history(directory, Question(bytes.fromhex(key_hex(key, in_hex)), in_hex, export, shards))
    scope = scope_of([directory])
    if unread := [*scope.aside, *scope.beside]:
        way = "Ask each one separately; `shardkv inspect log DIR --key KEY` includes replaced and removed peers"
        warn(f"not read: {', '.join(map(str, unread))}. {way}")
    undos = [(one, _undo(one, directory)) for one in found.mass_writes]
    if as_json:
        *rows, end = found.rows()
        end["mass_writes"] = [asdict(one) | {"command": undo} for one, undo in undos]
        show((with_old_keys("history", row) for row in (*rows, end)), as_json, str)
    else:
        screen = Screen(whole=in_hex, fold=True)
        name = directory.absolute().name
        for lines in _history_lines(found, is_old_disk=name == INSIDE or name.endswith((REPLACED, REMOVED))):
            click.echo(screen.text(lines))
        for one, undo in undos:
            click.echo(screen.text(f"-- the key was part of {one.text}. This saves the keys from before it:"))
            click.echo(undo)  # not folded, so that it can be pasted
    sys.exit(NEGATIVE if found.damaged else 0)


def _undo(write: MassWrite, directory: Path) -> str:
    in_hex = not is_text(prefix := bytes.fromhex(write.prefix))
    shown = write.prefix if in_hex else prefix.decode()
    scan = command("shardkv inspect scan", directory, at=write.before, prefix=shown or None, hex=in_hex, json=True)
    return f"{scan} > before.part && mv before.part before.jsonl"  # a rerun fails once the past has expired


def _history_lines(found: KeyHistory, *, is_old_disk: bool) -> Iterable[str]:
    from shardkv.tools.inspect.judge.key_history import what_concerns_the_key

    yield f"-- {found.head['key']}, shard {found.head['shard']}"
    rows = list(what_concerns_the_key(found.operations))
    yield HEADER if rows else "-- no operation on it was found"
    table, peer = Table(), None
    for row in rows:
        if row["peer"] != peer:
            peer = row["peer"]
            yield f"-- in the log of {peer}"
        operation = {name: value for name, value in row.items() if name != "shard"}
        yield table.lines({**row, "fate": "", "operations": [operation]})
    if hidden := len(found.operations) - len(rows):
        yield f"-- not shown: {counted(hidden, 'internal step')} of its shard (--json has all)"
    if found.now is None:
        yield f"-- stored at {found.head['peer']}, as of index {found.head['at'][1]}: {key_line(found.present)}"
    else:
        if found.now["at"][1] > found.head["last"]:
            yield f"-- the log grew while it was read: operations after index {found.head['last']} may be missing"
        when = "now" if found.now["state"] == "serving" and not is_old_disk else "on this disk"
        yield f"-- {when}, at index {found.now['at'][1]} of {found.now['peer']}: {key_line(found.now)}"
    yield from (safe(f"-- not known: {limit}") for limit in found.limits)


def _path(path: Path | None) -> str | None:
    return None if path is None else str(path)


# --- replay ----------------------------------------------------------------------------------------------------------


def _index(context: click.Context, parameter: click.Parameter, value: str) -> str:
    value = _without_term(value)
    if value not in ("applied", "commit") and not (value.isascii() and value.isdecimal() and len(value) < 20):
        raise click.BadParameter("give an index, or one of the words applied and commit")
    return value


@click.command()
@DIRECTORY
@click.option("--to-index", "to", required=True, callback=_index, help="An index, or: applied, commit.")
@EXPORT
@click.option("--uncommitted", is_flag=True, help="Allow an index that is not known to be committed.")
@click.option("--key", help="Also show this key, as `get`.")
@click.option("--scan", "scanned", is_flag=True, help="Also show the rows, as `scan`.")
@click.option("--prefix", default="", help="With --scan: only keys that begin with this.")
@LIMIT
@HEX
@SHARDS
@json_option
def replay(
    directory: Path,
    export: Path | None,
    key: str | None,
    scanned: bool,
    prefix: str,
    in_hex: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Show a peer's state at an index of its log, by applying the log again.

    The log is applied from its beginning, or to the state in --export. If the beginning is compacted, the recent past
    that the peer keeps is used (`inspect info` shows how far back), or one of its exports, or the stored state.
    At the index of the stored state, the two states are compared row by row. After a compaction that needs an export;
    without one, only the stored hash is checked. If they differ, the exit code is 1. If the index cannot be reached, it is 3.

    \b
    Example: shardkv inspect replay shardkv-data/server-1-0 --to-index applied
    --json: one object per line: peer at [term, index] start (the state that the log was applied to) entries committed
    state_hash rows size sessions shards [[shard state num gid rows size sessions tick]] stored [term, index]
    stored_hash compared (nothing hash rows) findings [text]; with --key: one as of `get`; with --scan: rows and the
    end, as of `scan`.
    """
    options["key"] = None if key is None else key_hex(key, in_hex)
    options["prefix"] = key_hex(prefix, in_hex) if scanned else None
    summary, *rows = _asked("replay", directory, export=_path(export), in_hex=in_hex, **options)
    _show_all([with_old_keys("replay", summary), *rows], as_json, lambda row: _replay_text(row, in_hex))
    sys.exit(NEGATIVE if summary["findings"] else 0)


def _replay_text(row: Row, complete: bool) -> str:
    if "findings" not in row:
        return key_text(row) if "found" in row else row_line(row, complete)
    term, index = row["at"]
    sure = "" if row["committed"] else ", NOT KNOWN TO BE COMMITTED: it may never take effect"
    lines = [f"at index {index}, term {term}: {row['entries']} entries applied to {row['start']}{sure}"]
    lines.append(
        f"state hash {row['state_hash']}, {row['rows']} rows of {row['size']} bytes, {row['sessions']} sessions"
    )
    for shard, state, num, gid, rows, size, count, tick in row["shards"]:
        if state == "absent":
            continue
        given = "" if gid is None else f", given to group {gid}"
        held = f"{rows} rows of {size} bytes, {count} sessions, tick {tick}"
        lines.append(f"  shard {shard}: {state} at num {num}{given}; {held}")
    stored = f"the stored state of index {row['stored'][1]}"
    if row["compared"] == "nothing":
        lines.append(f"not compared with {stored}")
    else:
        how = "by its hash" if row["compared"] == "hash" else "row by row"
        lines.append(f"compared with {stored}, {how}: {'it differs' if row['findings'] else 'equal'}")
        if row["start"].startswith(STORED_STATE):
            lines.append("the log was not checked: that needs an export of an earlier index (--export)")
    return "\n".join([*lines, *(f"FINDING: {finding}" for finding in row["findings"])])
