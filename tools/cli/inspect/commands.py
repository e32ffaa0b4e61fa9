"""The command `shardkv inspect`: the table of its commands, and the arguments and options that several of them have.

The commands are in `peer_commands`, `state_commands`, `group_commands` and `file_commands`. Each of them asks another
process about the disk (`reader`) and prints the answer. To add a command, write it there and give it a line in
`SECTIONS`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from functools import wraps
from pathlib import Path
from typing import Any

import click

from shardkv.tools.cli.common import Commands, put_out
from shardkv.tools.inspect.words import Row

SECTIONS = {
    "One peer": {
        "info": ("peer_commands:info", "Show who a peer is and where it stands."),
        "log": ("peer_commands:log", "Show a peer's log, entry by entry."),
        "follow": ("peer_commands:follow", "Show new entries of a running peer's log."),
        "get": ("state_commands:get", "Show a key in a peer's state."),
        "scan": ("state_commands:scan", "List the keys and values in a peer's state."),
        "sessions": ("state_commands:sessions", "List the clients' sessions in a peer's state."),
        "history": ("state_commands:history", "Show what happened to a key."),
        "replay": ("state_commands:replay", "Show a peer's state at an index of its log."),
    },
    "All peers": {
        "verify": ("peer_commands:verify", "Check every page and record, and compare the peers."),
        "diff": ("group_commands:diff", "Compare the logs of a group's peers."),
        "timeline": ("group_commands:timeline", "Show what the peers did, and when."),
        "config-history": ("group_commands:config_history", "Show each configuration and how it came into force."),
        "shiviz": ("group_commands:causality", "Write what happened before what, for the viewer ShiViz."),
    },
    "Copies": {
        "export": ("file_commands:export", "Save a peer's directory to a file."),
        "import": ("file_commands:import_", "Create a peer's directory from an export."),
        "copy": ("file_commands:copy", "Copy a peer's directory without unused space."),
        "repair": ("file_commands:repair", "Copy what is readable in a damaged directory."),
    },
}
"""What `shardkv inspect --help` lists, see `cli.common.Sections`."""

ANSWER_S = 5.0
"""How long the controllers may take to say who is in the cluster."""


@click.group(name="inspect", cls=Commands, package="shardkv.tools.cli.inspect", sections=SECTIONS)
def inspect() -> None:
    """Read what is on a peer's disk. The peer may be stopped or running. No existing file is changed.

    DIR is the directory of a peer. Commands for several peers also take that of a cluster.

    Without access to the files, give the address (HOST:PORT) of a running peer instead of DIR, or --connect for all peers
    of a running cluster. This works for all commands that only read.

    \b
    Examples: shardkv inspect verify shardkv-data
              shardkv inspect log 127.0.0.1:7100 --limit 20
              shardkv inspect timeline --connect 127.0.0.1:7000
    """


DIRECTORY = click.argument("directory", type=click.Path(path_type=Path), metavar="DIR")
HEX = click.option("--hex", "in_hex", is_flag=True, help="Give and show keys in hex, and show complete values in hex.")
LIMIT = click.option("--limit", default=100, show_default=True, type=click.IntRange(1), help="Show at most this many.")
SHARD = click.option("--shard", type=click.IntRange(0), help="Only this shard.")


def show(rows: Iterable[Row], as_json: bool, text: Callable[[Row], str]) -> None:
    """Print an answer, as JSON or as the text of each object."""
    for row in rows:
        if as_json:
            put_out(row)
        else:
            click.echo(text(row))


def key_hex(key: str, in_hex: bool) -> str:
    """A key from the command line, in hex. `in_hex`: it is given in hex. Raises `UsageError`."""
    from shardkv.protocol import MAX_KEY_BYTES

    try:
        found = bytes.fromhex(key.removeprefix("0x")) if in_hex else os.fsencode(key)
    except ValueError as error:
        raise click.UsageError(f"this is not hex: {key!r:.60}") from error
    if len(found) > MAX_KEY_BYTES + 1:  # a bound may be longer than the longest key
        raise click.UsageError(f"a key has at most {MAX_KEY_BYTES} bytes, not {len(found)}")
    return found.hex()


def places(command: Callable[..., None]) -> Callable[..., None]:
    """The arguments DIR... and the option --connect. `command` gets the places of the peers as `directories`, a
    list."""

    @click.argument("directories", nargs=-1, type=click.Path(path_type=Path), metavar="DIR...")
    @click.option(
        "--connect",
        metavar="HOST:PORT,...",
        help="All peers of the running cluster with these controllers, over the network.",
    )
    @wraps(command)
    def with_places(directories: tuple[Path, ...], connect: str | None, **rest: Any) -> None:
        if not directories and connect is None:
            raise click.UsageError("Missing argument 'DIR...': directories or addresses of peers, or --connect")
        running = [] if connect is None else _running_peers(connect)
        command(directories=[*_peer_directories(directories), *running], **rest)

    return with_places


def _peer_directories(paths: Iterable[Path]) -> list[Path]:
    """The directory of a cluster becomes those of its peers. A peer's settings file, which `server-*` matches too, becomes
    the directory beside it. Other paths stay as they are, so that the command complains about them."""
    found: dict[Path, None] = {}
    for path in paths:
        inside = [] if _is_peer(path) else sorted(child for child in path.glob("*") if _is_peer(child))
        beside = path.with_suffix("")
        own = [beside] if path.suffix == ".toml" and _is_peer(beside) else [path]
        found |= dict.fromkeys(inside or own)
    return list(found)


def _is_peer(path: Path) -> bool:
    return (path / "log").is_dir() or (path / "state").is_dir()


def _running_peers(connect: str) -> list[Path]:
    """The addresses of all peers of the cluster, by group. Ends the program if no controller answers."""
    from shardkv.tools.cli.common import run, seeds_of
    from shardkv.tools.cluster.peer_calls import controller_client, network

    cluster, token, controllers = seeds_of(None, connect)

    async def ask() -> list[Path]:
        async with network(cluster, token) as rpc:
            routing = await controller_client(rpc, controllers).routing(deadline_s=ANSWER_S)
        groups = [addresses for gid, addresses in sorted(routing.addresses.items()) if gid]
        return [Path(address) for addresses in (controllers, *groups) for address in addresses]

    return run(ask)
