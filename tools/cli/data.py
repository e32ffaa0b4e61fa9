"""`shardkv get`, `put`, `add`, `delete`, `scan` and `watch`: the commands that read and write keys, in a cluster or in
an embedded store (`shardkv.open`)."""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.errors import KvError, Maybe
from shardkv.tools.cli.common import (
    argument_bytes,
    client_options,
    confirm,
    json_option,
    key_from_argument,
    location_options,
    open_status_line,
    print_json,
    print_progress,
    printable_text,
    resolve_addresses_and_token,
    run_async_or_fail,
)
from shardkv.tools.cli.streams import OutputLost, hide_token
from shardkv.tools.common.failure import EXIT_OUTCOME_UNKNOWN, EXIT_UNREACHABLE, EXIT_USAGE, Failure, fail, warn
from shardkv.user_files import read_waiting

if TYPE_CHECKING:
    from shardkv.client.api import Client, Options
    from shardkv.wire.replies import Row


DEFAULT_DEADLINE_S = 10.0
DELETE_BATCH_SIZE = 8192
"""The number of keys that `delete --prefix` collects before it deletes them as a batch."""
_IF_VERSION_OPTION = click.option(
    "--version",
    type=click.IntRange(min=0),
    default=None,
    help="Only if the key has this version. 0: only if it is missing.",
)


def has_embedded_store(folder: Path) -> bool:
    """Return whether `folder` holds an embedded store: a directory `state` with an LMDB file in it. A `state` directory
    without one belongs to something else."""
    return any((folder / "state").glob("*.mdb"))  # tidy: the search for a cluster then reports the error


def run_with_client[T](
    folder: Path, connect: str | None, deadline: float | None, work: Callable[[Client], Awaitable[T]]
) -> T:
    """Run `work` with a `Client`, and return its result. The client opens the embedded store in `folder` if there is
    one and `connect` is None, and otherwise connects to the cluster."""
    if connect is None and has_embedded_store(folder):

        async def here() -> T:
            import shardkv
            from shardkv.store.multi_process import why_not_shareable

            # So that the command does not lock out programs that share the store.
            shared = not why_not_shareable(folder / "state")
            async with shardkv.open(folder, deadline_s=deadline or DEFAULT_DEADLINE_S, shared=shared) as kv:
                return await work(kv)

        return run_async_or_fail(here, blocks=False)
    known = resolve_addresses_and_token(folder, connect)

    async def go() -> T:
        from shardkv.client.connecting import connect_without_preload

        options: Options = {"deadline_s": deadline or DEFAULT_DEADLINE_S, "cluster": known.cluster}
        if (token := known.token) is not None:
            hide_token(token.text)
            options["token"], options["ca"] = token.text, token.ca or ""
        async with connect_without_preload(known.contacts, options) as kv:
            return await work(kv)

    return run_async_or_fail(go, blocks=False)


def _bytes_as_json_fields(name: str, data: bytes) -> dict[str, str]:
    from shardkv.tools.common.json_rows import text_or_base64_field  # a plain `get` or `put` starts without it

    return text_or_base64_field(name, data)


def _report_key_write(as_json: bool, key: str, fields: dict[str, int], text: str) -> None:
    print_write_result(
        as_json, {**_bytes_as_json_fields("key", argument_bytes(key)), **fields} if as_json else {}, text
    )


def wall_ms() -> int:
    """Return the wall time in milliseconds since 1970, which is the clock that `expires_ms` uses."""
    return time.time_ns() // 1_000_000


def print_row(row: Row, as_json: bool) -> None:
    """Print `row` as one line of the output of `scan`: as JSON, or as key, version and value separated by tabs."""
    if as_json:
        from shardkv.tools.common.json_rows import json_row

        print_json(json_row(*row, getattr(row, "expires_ms", None)))
    else:
        click.echo(f"{printable_text(row.key)}\t{row.version}\t{printable_text(row.value)}")


def print_write_result(as_json: bool, fields: dict[str, Any], text: str) -> None:
    """Print the result of a successful write: `fields` as JSON, or else `text`.

    If printing fails, exit with the code `EXIT_OUTCOME_UNKNOWN`, because the exit code must not suggest that nothing
    was written.
    """
    try:
        print_json(fields) if as_json else click.echo(text)
    except OutputLost as error:
        fail(f"it was done, but {error}", EXIT_OUTCOME_UNKNOWN)


def _value_from_input() -> bytes:
    from shardkv.wire.limits import MAX_VALUE_BYTES

    if sys.stdin.isatty():
        print_progress("type the value, then press Ctrl-D")
    # Without the buffer, which returns only what has arrived if the parent has left the pipe non-blocking.
    stream, data = getattr(sys.stdin.buffer, "raw", sys.stdin.buffer), b""
    try:
        while len(data) <= MAX_VALUE_BYTES and (more := read_waiting(stream, MAX_VALUE_BYTES + 1 - len(data))):
            data += more
    except OSError as error:
        fail(f"no VALUE is given, and standard input cannot be read: {error.strerror}", EXIT_UNREACHABLE)
    if len(data) > MAX_VALUE_BYTES:
        fail(f"a value has at most {MAX_VALUE_BYTES} bytes, and the input has more", EXIT_USAGE)
    return data


@click.command()
@click.argument("key")
@client_options
def get(key: str, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Print the value of KEY, byte for byte. On a terminal, a line break is added.

    \b
    Example: shardkv get greeting

    JSON keys: key, value, version. If one is not UTF-8, it is key_base64 or value_base64. Exit code 1: no such key.
    """
    value, version = run_with_client(folder, connect, deadline, lambda kv: kv.get(key_from_argument(key)))
    if as_json:
        print_json(
            {
                **_bytes_as_json_fields("key", argument_bytes(key)),
                **_bytes_as_json_fields("value", value),
                "version": version,
            }
        )
        return
    click.echo(value, nl=sys.stdout.isatty())


@click.command()
@click.argument("key")
@click.argument("value", default="-")
@_IF_VERSION_OPTION
@click.option(
    "--ttl", type=click.FloatRange(min=0, min_open=True), metavar="SECONDS", help="The key expires after this time."
)
@client_options
def put(
    key: str,
    value: str,
    version: int | None,
    ttl: float | None,
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """Store VALUE under KEY, and print the new version. Without VALUE, or with -, read it from standard input.

    \b
    Example: shardkv put greeting hello --version 1

    JSON keys: key, version. Exit codes: 1 the key has another version, 4 it may have been stored.
    """
    from shardkv.wire.arguments import ttl_ms

    try:
        ttl_ms(ttl)
    except TypeError:
        fail(f"--ttl {ttl:g}: this is too long", EXIT_USAGE)
    data = _value_from_input() if value == "-" else argument_bytes(value)
    new = run_with_client(folder, connect, deadline, lambda kv: kv.put(key_from_argument(key), data, version, ttl=ttl))
    _report_key_write(as_json, key, {"version": new}, f"version {new}")


@click.command()
@click.argument("key")
@click.argument("amount", type=int, default=1)
@client_options
def add(key: str, amount: int, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Add AMOUNT to the number under KEY, and print the new one. AMOUNT is 1 unless given. A missing key counts as 0.

    \b
    Example: shardkv add visits
             shardkv add stock -- -3

    JSON keys: key, value. Exit codes: 2 the value is not a number, 4 it may have been added.
    """
    new = run_with_client(folder, connect, deadline, lambda kv: kv.add(key_from_argument(key), amount))
    _report_key_write(as_json, key, {"value": new}, str(new))


@click.command()
@click.argument("key", required=False)
@_IF_VERSION_OPTION
@click.option("--prefix", help="Delete all keys that begin with this, instead of KEY. This is not atomic.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation if the prefix is empty.")
@client_options
def delete(
    key: str | None,
    version: int | None,
    prefix: str | None,
    yes: bool,
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """Delete KEY, and print the version that it had. If it is written again, it gets a greater version.

    \b
    Example: shardkv delete greeting
             shardkv delete --prefix session/

    JSON keys: key, version; with --prefix: deleted. Exit codes: 1 KEY is missing or has another version, 4 it may have
    been deleted, or only a part of the prefix was.
    """
    if key is not None and prefix is None:
        old = run_with_client(folder, connect, deadline, lambda kv: kv.delete(key_from_argument(key), version))
        _report_key_write(as_json, key, {"version": old}, f"deleted version {old}")
    elif prefix is not None and key is None and version is None:
        from shardkv.tools.common.words import noun_for  # `get` and `put` load this module

        confirm(f"The prefix is empty. Delete all keys in {connect or folder}?", yes=yes or prefix != "")
        count = _delete_prefix(argument_bytes(prefix), folder, connect, deadline)
        print_write_result(as_json, {"deleted": count}, f"deleted {count:,} {noun_for(count, 'key')}")
    else:
        raise click.UsageError("give either KEY or --prefix; --version needs KEY")


def _delete_prefix(prefix: bytes, folder: Path, connect: str | None, deadline: float | None) -> int:
    """Delete all keys that begin with `prefix`, in batches, and return how many were deleted. If it fails or is
    interrupted, the message gives the count so far."""
    from shardkv.client.many import write_many
    from shardkv.tools.cli.undo_budget import UndoBudgetWarner
    from shardkv.wire.protocol import DeleteStep

    deleted = unknown = 0

    async def delete_batch(kv: Client, keys: list[bytes]) -> None:
        nonlocal deleted, unknown
        unknown = len(keys)
        results = (await write_many(kv, dict.fromkeys(keys, b""), DeleteStep, kv.deadline_s)).values()
        deleted += sum(isinstance(one, int) and one > 0 for one in results)
        unknown = sum(isinstance(one, Maybe) for one in results)
        if error := next((one for one in results if isinstance(one, KvError)), None):
            raise error
        show(f"deleted {deleted:,} keys")

    async def work(kv: Client) -> None:
        keys, budget = [], None if connect is None and has_embedded_store(folder) else UndoBudgetWarner(kv._router)
        async for row in kv.scan(prefix=prefix):
            if budget is not None:
                await budget.count(row.key, row.value)
            keys.append(row.key)
            if len(keys) == DELETE_BATCH_SIZE:
                await delete_batch(kv, keys)
                keys = []
        await delete_batch(kv, keys)

    def so_far() -> str:
        return f"{deleted:,} keys were deleted" + (f", and {unknown:,} more may have been" if unknown else "")

    try:
        with open_status_line() as show:
            run_with_client(folder, connect, deadline, work)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(so_far()) from None
    except Failure as failure:
        fail(f"{failure.message}; {so_far()}", EXIT_OUTCOME_UNKNOWN if deleted or unknown else failure.exit_code)
    return deleted


@click.command()
@click.option("--prefix", default=None, help="Only keys that begin with this.")
@click.option("--start", default=None, help="The first key.")
@click.option("--stop", default=None, help="Stop before this key.")
@click.option("--limit", type=click.IntRange(min=1), default=None, help="The most keys to list.")
@client_options
def scan(
    prefix: str | None,
    start: str | None,
    stop: str | None,
    limit: int | None,
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """List keys in order: key, version and value, separated by tabs. Bytes that are not printable text are escaped.

    \b
    Example: shardkv scan --prefix user/ --limit 10

    JSON keys, one object per key: key, version, value. If one is not UTF-8, it is key_base64 or value_base64. A key
    that expires also has expires_ms, in milliseconds since 1970. `shardkv load` reads these lines.
    """
    from shardkv.client.expiry_scan import ExpiryScan

    if prefix is not None and (start is not None or stop is not None):
        raise click.UsageError("--prefix cannot be combined with --start and --stop")

    async def work(kv: Client) -> None:
        rows = kv.scan(
            prefix=None if prefix is None else argument_bytes(prefix),
            start=b"" if start is None else argument_bytes(start),
            stop=None if stop is None else argument_bytes(stop),
            limit=limit,
        )
        async for row in ExpiryScan(kv, rows, wall_ms) if as_json else rows:
            print_row(row, as_json)

    run_with_client(folder, connect, deadline, work)


@click.command()
@click.argument("key", required=False)
@click.option("--prefix", help="All keys that begin with this, instead of KEY.")
@location_options
@json_option
def watch(key: str | None, prefix: str | None, folder: Path, connect: str | None, as_json: bool) -> None:
    """Show KEY now, and again each time it changes, until Ctrl-C. The lines are those of `scan`. After a deletion the
    version is 0 and there is no value.

    If a key changes often, some of its states are left out, but never the newest.

    \b
    Example: shardkv watch --prefix user/

    JSON keys, one object per change: key, version, value (null after a deletion). If one is not UTF-8, it is
    key_base64 or value_base64. {"reset": true} means that changes were missed: forget all keys, because their present
    state follows.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give KEY or --prefix")

    async def work(kv: Client) -> None:
        async for found, value, version, reset in kv.watch(
            None if key is None else argument_bytes(key), prefix=None if prefix is None else argument_bytes(prefix)
        ):
            if reset:
                print_json({"reset": True}) if as_json else warn("changes were missed: the current state follows")
            elif as_json:
                shown = {"value": None} if value is None else _bytes_as_json_fields("value", value)
                print_json({**_bytes_as_json_fields("key", found), "version": version, **shown})
            else:
                click.echo(f"{printable_text(found)}\t{version}\t{printable_text(value or b'')}")

    run_with_client(folder, connect, None, work)
