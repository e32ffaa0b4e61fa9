"""The command `shardkv inspect`: the table of its subcommands, and the arguments and options that several of them
share.

The subcommands are in the other modules of this folder. Each has a separate process read a peer's disk
(`reader_client`), and prints the result. Backups are read in the command's own process. To add a subcommand, write it
there and give it a line in `INSPECT_COMMAND_SECTIONS`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.errors import Unavailable
from shardkv.tools.cli.common import LazyGroup, print_json, resolve_addresses_and_token, run_with_cluster
from shardkv.tools.cli.streams import rich_console
from shardkv.tools.cluster.fork_server import preload_reader_modules
from shardkv.tools.common.failure import EXIT_UNREACHABLE, EXIT_USAGE, fail, warn
from shardkv.tools.common.termination import call_on_termination
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_process import remove_reader_folders
from shardkv.tools.inspect.text.formatting import Row
from shardkv.user_files import write_private

if TYPE_CHECKING:
    from shardkv.tools.cluster.remote.running import RunningCluster
    from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings

INSPECT_COMMAND_SECTIONS = {
    "What happened": {
        "verdict": ("verdict_commands:verdict", "Say what is wrong, why, and what to do. DIR alone does the same."),
        "log": ("peer_commands:log", "Show the log of a cluster or of a peer in words."),
        "history": ("history_commands:history", "Show who changed a key, or list all recent writes to undo some."),
        "undo": ("undo_commands:undo", "Save the values that some writes have destroyed, for `shardkv load`."),
        "timeline": ("group_commands:timeline", "Show what the peers did, and when."),
        "lost": ("lost_commands:lost", "List the committed writes that the cluster has lost."),
    },
    "Keys and single peers": {
        "info": ("peer_commands:info", "Show who a peer is and where it stands, or what a backup has."),
        "follow": ("peer_commands:follow", "Show new entries of a running peer's log."),
        "get": ("state_commands:get", "Show a key of a peer, of a cluster --at a time, or of a backup."),
        "scan": ("state_commands:scan", "List the keys of a peer, of a cluster --at a time, or of a backup."),
        "sessions": ("state_commands:sessions", "List the clients' sessions in a peer's state."),
        "replay": ("state_commands:replay", "Show a peer's state at an index of its log."),
    },
    "All peers": {
        "verify": ("verdict_commands:verify", "List the damage and the losses that the verdict finds, by place."),
        "diff": ("group_commands:diff", "Compare the logs of a group's peers, or two backups."),
        "config-history": ("config_commands:config_history", "Show each configuration and how it came into force."),
        "shiviz": ("group_commands:causality", "Write what happened before what, for the viewer ShiViz."),
    },
    "Copies": {
        "export": ("file_commands:export", "Save a peer's directory to a file."),
        "import": ("file_commands:import_", "Create a peer's directory from an export."),
        "copy": ("file_commands:copy", "Copy a peer's directory without unused space."),
        "repair": ("file_commands:repair", "Copy what is readable in a damaged directory."),
    },
}
"""The subcommands of `shardkv inspect`, grouped as `--help` lists them. `cli.common.CommandSections` describes the
format."""


def record_doubts(doubts: Iterable[str]) -> None:
    """Record why the disks cannot vouch for the answer of the running command. The command goes on, and prints its
    answer and these reasons itself. It then exits with `EXIT_UNREACHABLE` instead of 0."""
    recorded_doubts().extend(doubts)


def recorded_doubts() -> list[str]:
    """Return all that the running command has passed to `record_doubts`."""
    doubts: list[str] = click.get_current_context().meta.setdefault("shardkv.doubts", [])
    return doubts


class _InspectGroup(LazyGroup):
    """The click group of `shardkv inspect`, which runs `verdict` when it is given a path instead of a subcommand."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, and turn its success into `EXIT_UNREACHABLE` if it has called `record_doubts` with any.

        If it is given `--dir`, which most commands outside of `inspect` accept, explain that the directory is an
        argument here.
        """
        preload_reader_modules()  # while this process loads the subcommand
        try:
            with call_on_termination(remove_reader_folders):
                super().invoke(ctx)
        except SystemExit as end:
            if end.code:  # a proven fault stays one, whatever else is not known
                raise
        except click.NoSuchOption as error:
            if error.option_name != "--dir":
                raise
            advice = "give the directory as the first argument, such as shardkv-data"
            raise click.UsageError(f"No such option '--dir': {advice}", error.ctx) from None
        if recorded_doubts():
            sys.exit(EXIT_UNREACHABLE)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, inserting the subcommand `verdict` if they name no subcommand.

        A first word that is not a subcommand counts as a path or address if it exists or looks like one. Otherwise it
        is reported as a mistyped subcommand.
        """
        verbs = self.list_commands(ctx)
        if not args or args[0] in (*verbs, *ctx.help_option_names, "--") or ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        first = args[0]
        if first.startswith("-"):
            if not any(word in verbs and not os.path.lexists(word) for word in args):
                args = ["verdict", *args]
        elif os.path.lexists(first) or any(sign in first for sign in "/.:"):
            args = ["verdict", *args]
        else:
            hint = "".join(f" Did you mean {verb!r}?" for verb in get_close_matches(first, verbs, 1))
            ctx.fail(f"No such command {first!r:.80}, and no such directory.{hint}")
        return super().parse_args(ctx, args)


@click.group(
    name="inspect",
    cls=_InspectGroup,
    package="shardkv.tools.cli.inspect",
    sections=INSPECT_COMMAND_SECTIONS,
    subcommand_metavar="DIR | COMMAND [ARGS]...",
)
def inspect() -> None:
    """Find out what happened, from the peers' disks. The peers may be stopped or running. Their files are not changed.

    Begin with `shardkv inspect DIR`, for the directory of a cluster, a peer or a folder: it gives a verdict, with
    causes and next steps. It takes --json and --html FILE. Write ./NAME for a directory that is named like a command.
    Then `log`, `history` and `timeline` tell the story, and `lost` lists the writes that it has cost. The other
    commands are for looking things up.

    Without access to the files, give the address (HOST:PORT) of a running peer instead of DIR, or --connect for all
    peers of a running cluster, in the commands that have this option.

    If the disks are too few to vouch for an answer, or there is evidence that they are old, a command prints what it
    has found, says why that is in doubt, and exits with 3 instead of 0. So it does for a time at which a group's clock
    was wrong. A question about a single peer is answered by that peer.

    \b
    Examples: shardkv inspect shardkv-data
              shardkv inspect log 127.0.0.1:7100 --limit 20
              shardkv inspect timeline --connect 127.0.0.1:7000
    """


DIRECTORY_ARGUMENT = click.argument("directory", type=click.Path(path_type=Path), metavar="DIR")
HEX_OPTION = click.option(
    "--hex", "in_hex", is_flag=True, help="Give and show keys in hex, and show complete values in hex."
)
SHARD_OPTION = click.option("--shard", type=click.IntRange(0), help="Only this shard.")
REDACT_VALUES_OPTION = click.option(
    "--redact-values", is_flag=True, help="With --html: replace each value by a salted hash. Keys stay readable."
)


def print_rows(rows: Iterable[Row], as_json: bool, text: Callable[[Row], str]) -> None:
    """Print each of `rows`, as a line of JSON if `as_json` is true, and otherwise as `text(row)`."""
    for row in rows:
        if as_json:
            print_json(row)
        else:
            click.echo(text(row))


def key_argument_to_hex(key: str, in_hex: bool) -> str:
    """Return the command-line argument `key` as a hex string. `in_hex` means that the user gave it in hex. Raises
    `UsageError` if it is invalid or too long."""
    from shardkv.wire.limits import MAX_KEY_BYTES

    try:
        found = bytes.fromhex(key.removeprefix("0x")) if in_hex else os.fsencode(key)
    except ValueError as error:
        raise click.UsageError(f"this is not hex: {key!r:.60}") from error
    if len(found) > MAX_KEY_BYTES + 1:  # a bound may be longer than the longest key
        raise click.UsageError(f"a key has at most {MAX_KEY_BYTES} bytes, not {len(found)}")
    return found.hex()


def dirs_and_connect_arguments(command: Callable[..., None]) -> Callable[..., None]:
    """Add the arguments DIR... and the option --connect to `command`.

    `command` receives the list `directories`: the paths as they were given, followed by the addresses of the running
    peers that --connect finds.
    """

    @click.argument("directories", nargs=-1, type=click.Path(path_type=Path), metavar="DIR...")
    @click.option(
        "--connect",
        metavar="HOST:PORT,...",
        help="Any peers of a running cluster: read their groups, the controllers, and all groups of the configuration.",
    )
    @wraps(command)
    def with_paths(directories: tuple[Path, ...], connect: str | None, **rest: Any) -> None:
        if not directories and connect is None:
            raise click.UsageError("Missing argument 'DIR...': directories or addresses of peers, or --connect")
        running, doubts = (
            ([], [])
            if connect is None
            else run_with_cluster(resolve_addresses_and_token(None, connect), _peer_addresses)
        )
        record_doubts(doubts)
        command(directories=[*directories, *running], **rest)

    return with_paths


def expand_to_peers(given: list[Path], *, reads_old: bool = False) -> list[Path]:
    """Return the paths in `given`, with each cluster directory replaced by its peers' directories. Warn about
    directories that are missing or skipped.

    `reads_old` means that the caller reads the disks of removed and replaced peers itself, so that they need no
    warning.
    """
    scope = discover_peers(given)
    for path in scope.lost:
        warn(f"{path} is missing or empty: this answer is without it")
    warn_of_unread_directories([*(() if reads_old else scope.aside), *scope.beside])
    return list(scope.places or given)


def warn_of_unread_directories(unread: Sequence[Path]) -> None:
    """Warn that the directories `unread`, which are below the given ones, were not read."""
    if unread:
        warn(f"not read, unless you name them: {', '.join(map(str, unread))}")


def peer_caveats(peer: PeerWithSiblings, last: int | None = None) -> list[str]:
    """Return warnings about why the answer of `peer` alone may mislead, from `doubts.doubts_of_peer`. A peer without
    siblings gets none."""
    if not peer.siblings:
        return []
    from shardkv.tools.inspect.checks.doubts import doubts_of_peer, format_doubts  # which takes long to load

    return format_doubts(doubts_of_peer(peer, last))


def write_html_page(file: Path, html: str) -> None:
    """Write `html` to `file`, which only its owner may read. Raises `Failure` if it cannot be written."""
    try:
        write_private(file, html)
    except OSError as error:
        fail(f"{file} cannot be written: {error.strerror}", EXIT_USAGE)


@contextmanager
def open_progress_bar(what: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a callback `(done, total)` that updates a progress bar labelled `what`. The bar is shown only if standard
    error is a terminal. Print nothing inside the block."""
    if not sys.stderr.isatty():
        yield lambda done, total: None
        return
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.percentage:>3.0f}%"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=rich_console(sys.stderr), transient=True, redirect_stdout=False) as progress:
        task = progress.add_task(what, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)


async def _peer_addresses(cluster: RunningCluster) -> tuple[list[Path], list[str]]:
    """Return the addresses of the peers that --connect refers to, and a doubt unless the controllers have confirmed
    that no group is missing."""
    try:
        rows, doubts = await cluster.serving_peers(with_seeds=True), []
    except Unavailable as error:
        rows, doubts = await cluster.peers(), [str(error)]
        warn(f"{error}. Reading the peers that can be found without the controllers: whole groups may be missing")
    return [Path(row["address"]) for row in rows if row["address"]], doubts
