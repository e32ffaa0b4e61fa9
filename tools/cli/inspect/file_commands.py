"""`shardkv inspect export`, `import`, `copy` and `repair`: the commands that create a new file or directory from a
peer's data."""

from __future__ import annotations

from pathlib import Path

import click

from shardkv.peer.first_format import is_old_peer, upgrade_advice
from shardkv.store.presence import exists, is_symlink
from shardkv.tools.cli.common import json_option
from shardkv.tools.cli.inspect.commands import DIRECTORY_ARGUMENT, print_rows
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, fail, warn
from shardkv.tools.inspect.cluster.reader_client import ReaderKilled, ask, is_address
from shardkv.tools.inspect.text.formatting import Row


def _check_path_unused(context: click.Context, parameter: click.Parameter, value: Path) -> Path:
    if exists(value) or is_symlink(value):
        raise click.UsageError(f"{value} exists already: nothing is overwritten, give another name")
    return value


def _refuse_address_as_directory(directory: Path) -> None:
    if is_address(directory):
        fail(f"{directory} is an address, but this command needs the peer's directory", EXIT_UNREACHABLE)


PATH_PARAM_TYPE = click.Path(path_type=Path)
NEW_DIRECTORY_ARGUMENT = click.argument("new", type=PATH_PARAM_TYPE, metavar="NEW", callback=_check_path_unused)


@click.command()
@DIRECTORY_ARGUMENT
@click.argument("file", type=PATH_PARAM_TYPE, metavar="FILE", callback=_check_path_unused)
@json_option
def export(directory: Path, file: Path, as_json: bool) -> None:
    """Save the directory of a stopped or running peer to the new FILE, with checksums.

    \b
    Example: shardkv inspect export shardkv-data/server-1-0 server-1-0.skv
    --json: one object: file tables records bytes applied: the index that the state is as of, null for a kvsrv.
    """

    def text(found: Row) -> str:
        return f"{file}: {found['records']} records of {found['tables']} tables, {found['bytes']} bytes"

    _refuse_address_as_directory(directory)
    print_rows(ask("export", directory, file), as_json, text)


@click.command(name="import")
@click.argument("file", type=PATH_PARAM_TYPE, metavar="FILE")
@click.argument("directory", type=PATH_PARAM_TYPE, metavar="DIR", callback=_check_path_unused)
@click.option(
    "--same-cluster", is_flag=True, help="Move the peer within its cluster. The old one must never run again."
)
@json_option
def import_(file: Path, directory: Path, same_cluster: bool, as_json: bool) -> None:
    """Create a peer's directory from an export. It belongs to a new cluster, which never talks to the old one.

    DIR is FOLDER/server-GROUP-NUMBER, with the numbers of the exported peer. Import every peer of the cluster into
    one FOLDER, the controllers (server-0-...) first. Then `shardkv up --dir FOLDER` runs them. Exports that do not
    fit together are refused. The next version of each key jumps, as after `shardkv restore`. The old tokens
    are left out; --same-cluster keeps them.

    \b
    Example: shardkv inspect import server-0-0.skv restored/server-0-0
             shardkv inspect import server-1-0.skv restored/server-1-0
             shardkv up --detach --dir restored
    --json: one object: directory records, and cluster, the new id.
    """

    def text(found: Row) -> str:
        if is_old_peer(directory):
            return f"{directory}: {found['records']} records, with the right checksums. {upgrade_advice(directory)}"
        return _format_verified(found)

    print_rows(ask("move" if same_cluster else "import", file, directory), as_json, text)
    if not is_old_peer(directory):  # the first release had no tokens
        (found,) = ask("access", directory, same_cluster=same_cluster)
        for line in found["lines"]:
            warn(line)


def _format_verified(found: Row) -> str:
    return f"{found['directory']}: {found['records']} records, verified"


@click.command()
@DIRECTORY_ARGUMENT
@NEW_DIRECTORY_ARGUMENT
@json_option
def copy(directory: Path, new: Path, as_json: bool) -> None:
    """Copy the directory of a stopped or running peer to NEW, without unused space, and verify the copy.

    \b
    Example: shardkv inspect copy shardkv-data/server-1-0 copies/server-1-0
    --json: one object: directory records.
    """
    _refuse_address_as_directory(directory)
    print_rows(ask("copy", directory, new), as_json, _format_verified)


@click.command()
@DIRECTORY_ARGUMENT
@NEW_DIRECTORY_ARGUMENT
@click.option("--unsafe", is_flag=True, help="Also repair what loses data. The peer must then recover from its group.")
@json_option
def repair(directory: Path, new: Path, unsafe: bool, as_json: bool) -> None:
    """Copy what is readable in a stopped peer's damaged directory to NEW. NEW/repair.json says what was done.

    If something would be lost, this needs --unsafe. The peer then does not vote until its group has given it the
    rest.

    \b
    Example: shardkv inspect repair shardkv-data/server-1-0 repaired/server-1-0
    --json: the object in repair.json: source time_ms way term vote commit base last last_before state intent mode
    recover_to dropped damage pages.
    """

    def text(found: Row) -> str:
        lines = [
            f"{new}: {found['way']}; entries up to {found['last']} of {found['last_before']}, state {found['state']}"
        ]
        lines += [f"  {line}" for line in found["damage"] + found["dropped"]]
        if found["recover_to"] == [0, 0]:
            lines.append("  the peer went back in time: it does not vote until its group has filled it")
        elif found["recover_to"]:
            lines.append(f"  the peer does not vote until it has the entries up to {found['recover_to']} (term, index)")
        return "\n".join(lines)

    _refuse_address_as_directory(directory)
    try:
        print_rows(ask("repair", directory, new, unsafe=unsafe), as_json, text)
    except ReaderKilled as error:
        from shardkv.tools.inspect.copies.repair import remove_copies_of_killed_repair  # slow to load

        remove_copies_of_killed_repair(new)
        if error.exit_code != EXIT_NEGATIVE:  # the disk is not to blame
            raise
        way_out = "use `shardkv peer replace`, or if its group is lost, another surviving peer or a backup"
        fail(f"{error.message}, and cannot be repaired: {way_out}", EXIT_NEGATIVE)
