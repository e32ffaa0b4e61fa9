"""What the commands share: exit codes, one-line error messages, the options that locate the cluster, and output
helpers.

The usual exit codes are: 0 done; 1 negative result (no such key, another version, problems found, a failed run); 2
wrong options or a wrong file; 3 something cannot be opened, reached or done in time; 4 the outcome of a write is
unknown. `check` also uses 4 for an unknown verdict, `chaos` adds 5, and `lock` passes on its command's code. Ctrl-C
gives 130, and `main` has the codes for a bug and a closed pipe.

A command need not catch errors: `LazyGroup` prints each error that `one_line_errors` knows as one line. `parameters`
and `streams` describe the other behaviour that all commands share.

Results go to standard output, and everything else to standard error. Progress is shown only if standard error is a
terminal, except for the steps of a migration (`upgrade`).
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.errors import Maybe, NoKey, Refused, Unavailable, VersionMismatch, flatten_exception_group
from shardkv.places import DEFAULT_CLUSTER_DIR, MANIFEST_FILE, TOKEN_FILE, pid_file
from shardkv.store.presence import exists, is_dir
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands, add_parameter_checks
from shardkv.tools.cli.streams import OutputLost, exempt_key_from_redaction, rich_console
from shardkv.tools.common.failure import (
    EXIT_NEGATIVE,
    EXIT_OUTCOME_UNKNOWN,
    EXIT_UNREACHABLE,
    EXIT_USAGE,
    Failure,
    fail,
)
from shardkv.user_files import BadText

if TYPE_CHECKING:
    from rich.live import Live

    from shardkv.raftlog.net.access import Token
    from shardkv.tools.cluster.remote.known_peers import KnownPeers
    from shardkv.tools.cluster.remote.running import RunningCluster

EXIT_INTERRUPTED = 130


class _ClickFailure(click.ClickException):
    """A `Failure` wrapped as a click exception, so that click prints its message and exits with its code."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(add_dir_to_suggested_commands(failure.message))
        self.exit_code = failure.exit_code  # type: ignore[misc]  # each failure has its own

    def show(self, file: Any = None) -> None:
        """Print the message as one line, to `file` or else to standard error."""
        click.echo(f"shardkv: {self.message}", file=file, err=file is None)


@contextmanager
def one_line_errors() -> Iterator[None]:
    """Convert each expected error in the block into a `Failure` with a one-line message and an exit code.

    For an exception group, its first leaf decides. Unexpected errors, which are bugs, propagate unchanged.
    """
    try:
        yield
    except (Exception, BaseExceptionGroup) as error:  # tidy: to look into groups; the unknown goes on
        leaf = flatten_exception_group(error)[0]
        if isinstance(leaf, KeyboardInterrupt | OutputLost | Failure | click.ClickException | click.exceptions.Exit):
            raise leaf from leaf.__cause__
        if (code := _exit_code(leaf)) is None:
            raise
        raise Failure(
            f"{'it may have happened or not: ' if type(leaf) is Maybe else ''}{_error_text(leaf)}", code
        ) from error


def _exit_code(error: BaseException) -> int | None:
    """Return the exit code for an expected `error`, or None if it is unexpected and so indicates a bug."""
    if isinstance(error, OSError | MemoryError):  # then nothing more may be imported
        return EXIT_UNREACHABLE
    match error:  # everyday results, for which nothing needs to be loaded
        case NoKey() | VersionMismatch():
            return EXIT_NEGATIVE
        case Refused() | BadText():
            return EXIT_USAGE
        case Maybe():
            return EXIT_OUTCOME_UNKNOWN
    from shardkv.raftlog.codec import CodecError
    from shardkv.raftlog.net.base import NetworkError
    from shardkv.store.engine import StoreError
    from shardkv.tools.cluster.errors import ClusterError, WrongCall
    from shardkv.tools.cluster.files.toml_file import SettingsError
    from shardkv.tools.cluster.processes import ProcessError

    match error:
        case CodecError() | SettingsError() | WrongCall():
            return EXIT_USAGE
        case Unavailable() | NetworkError() | StoreError() | ClusterError() | ProcessError():
            return EXIT_UNREACHABLE
    return None


def _error_text(error: BaseException) -> str:
    """Return the message to show the user for `error`."""
    if isinstance(error, Maybe):
        return str(error).replace("only with version=", "only with --version")
    if isinstance(error, OSError) and error.filename is not None and error.strerror:
        file, ending = os.fsdecode(error.filename), ""
        if isinstance(error, PermissionError) and Path(file).name in ("state", MANIFEST_FILE):
            from shardkv.store.directory import wrong_owner_hint

            ending = wrong_owner_hint(error)
        return f"{file}: {error.strerror}{ending}"
    return "there is not enough memory" if isinstance(error, MemoryError) else str(error)


def run_async_or_fail[T](work: Callable[[], Awaitable[T]], *, blocks: bool = True) -> T:
    """Run `work` in a Trio event loop, and return its result. Expected errors become a `Failure`, which ends the
    command.

    Pass `blocks=False` if `work` never blocks for long: Ctrl-C then takes effect only at its next `await`. That is
    safer, because Ctrl-C in the middle of Trio's own code can cause an internal error.
    """
    import trio

    with one_line_errors():
        return trio.run(work, restrict_keyboard_interrupt_to_checkpoints=not blocks)
    raise AssertionError("one_line_errors lets nothing end the block early")


def refuse_copied_folder(folder: Path, *, only_calls: bool = False) -> None:
    """Fail if the cluster in `folder` is running from another copy of that directory. See `refuse_copied_directory`,
    which also explains `only_calls`."""
    from shardkv.tools.cluster.copied_directory import refuse_copied_directory
    from shardkv.tools.cluster.local import LocalCluster

    run_async_or_fail(lambda: refuse_copied_directory(LocalCluster(folder), only_calls=only_calls))


def import_object(option: str, name: str) -> Any:
    """Import and return the object that `name`, of the form MODULE:NAME, refers to. The module may be in the current
    directory. `option` is named in the error message."""
    module, _, attribute = name.partition(":")
    sys.path.insert(0, str(Path.cwd()))
    try:
        return getattr(import_module(module), attribute)
    except (ImportError, AttributeError, ValueError) as error:
        fail(f"{option} {name}: {error}; it is MODULE:NAME", EXIT_USAGE)
    finally:
        sys.path.pop(0)


def interrupt_on_sigterm() -> None:
    """Make SIGTERM act like Ctrl-C from here on, so that the command first stops whatever it has started.

    This also restores the SIGINT handler, because a script's background command starts with SIGINT ignored, and would
    react to neither signal.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda number, frame: signal.raise_signal(signal.SIGINT))


class FullHelpGroup(click.Group):
    """A group of commands whose `--help` shows the whole first sentence of each, not only what fits on one line."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the list of commands for `--help`, each with its whole first sentence."""
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl([(name, one.get_short_help_str(200)) for name, one in commands if one is not None])


CommandSections = Mapping[str, Mapping[str, tuple[str, str]]]
"""A table of commands: section of `--help` -> name of the command -> ("module:function", short help)."""


class LazyGroup(click.Group):
    """A click group that imports a command's module only when the command is used. `--help` lists the commands in
    `sections`, without importing any.

    The module names in `sections` are relative to `package`, and are written without the leading dot.
    """

    def __init__(self, *arguments: Any, package: str, sections: CommandSections, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.package = package
        self.sections = sections
        self._places = {name: place for commands in sections.values() for name, (place, _) in commands.items()}

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and convert its expected errors into a click exception, which click prints as one line."""
        try:
            with one_line_errors():
                return super().invoke(ctx)
        except Failure as failure:
            raise _ClickFailure(failure) from failure

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the command in `args`. For an unknown name, suggest from all commands, since click itself would
        suggest only loaded ones."""
        try:
            return super().resolve_command(ctx, args)
        except click.exceptions.NoSuchCommand as error:
            raise click.exceptions.NoSuchCommand(args[0], possibilities=self._places, ctx=ctx) from error

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the commands, in the order of `sections`."""
        return list(self._places)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the command `cmd_name`, or return None if there is no such command."""
        if cmd_name not in self._places:
            return None
        module, _, function = self._places[cmd_name].partition(":")
        command = getattr(import_module(f".{module}", self.package), function)
        assert isinstance(command, click.Command)
        add_parameter_checks(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands for `--help`, section by section, without importing them."""
        width = max(map(len, self._places))  # the same column in all sections
        for title, commands in self.sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in commands.items()])


# --- options ---------------------------------------------------------------------------------------------------------


def dir_option[F: Callable[..., Any]](command: F) -> F:
    """Add the option `--dir`, the cluster's directory, to `command`."""
    return click.option(
        "--dir",
        "folder",
        envvar="SHARDKV_DIR",
        default=DEFAULT_CLUSTER_DIR,
        type=click.Path(file_okay=False, path_type=Path),
        help="The cluster's directory (or SHARDKV_DIR).  [default: ./shardkv-data]",
    )(command)


def json_option[F: Callable[..., Any]](command: F) -> F:
    """Add the flag `--json`, for machine-readable output, to `command`."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON, one object per line.")(command)


def client_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options of a command that talks to a cluster: `--dir`, `--connect`, `--deadline` and `--json`."""
    command = click.option(
        "--deadline",
        type=click.FloatRange(min=0, min_open=True),
        default=None,
        metavar="SECONDS",
        help="Timeout in seconds.  [default: 10, or 60 for a configuration change]",
    )(json_option(command))
    return location_options(command)


def location_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options `--dir` and `--connect`, which say where the cluster is, to `command`."""
    command = click.option(
        "--connect",
        "connect",
        envvar="SHARDKV_CONNECT",
        metavar="HOST:PORT,...",
        help="Addresses of one or more peers, instead of --dir (or SHARDKV_CONNECT).",
    )(command)
    return dir_option(command)


def _find_token_or_fail(folder: Path | None) -> Token | None:
    from shardkv.client.api import find_token

    try:
        return find_token(folder)
    except ValueError as error:
        fail(str(error), EXIT_USAGE)


async def _why_no_peer_answers(cluster: RunningCluster, source: str) -> str:
    """Return a message that explains why no peer of `cluster` answers, or "" if a peer does answer. `source` is
    `Manifest.source`."""
    from shardkv.raftlog.net.base import Denied
    from shardkv.tools.cluster.remote.unfinished import unfinished_restore_advice

    advice = "none of its peers runs: " + (unfinished_restore_advice(source) or "`shardkv up --detach` starts them")
    try:
        return "" if any("role" in row for row in await cluster.peers()) else advice
    except Denied as why:
        return f"{why}. The token is SHARDKV_TOKEN or {TOKEN_FILE}. If the peers at its addresses are others, {advice}"


def resolve_addresses_and_token(folder: Path | None, connect: str | None) -> KnownPeers:
    """Return the peer addresses and the token of the cluster that `--dir` (`folder`) or `--connect` (`connect`) names.

    `folder` may be None only if `connect` is given. Without `connect`, fail if the cluster was made by `shardkv up` and
    is not running.
    """
    from dataclasses import replace

    from shardkv.raftlog.net.address import parse_address_list
    from shardkv.tools.cluster.files.manifest import need_manifest
    from shardkv.tools.cluster.processes import is_locked
    from shardkv.tools.cluster.remote.known_peers import KnownPeers

    if connect is not None:
        try:
            return KnownPeers(parse_address_list(connect), token=_find_token_or_fail(folder))
        except ValueError as error:
            fail(f"--connect: {error}", EXIT_USAGE)
    assert folder is not None
    with one_line_errors():
        if not exists(folder / MANIFEST_FILE) and is_dir(folder / "state"):
            os.scandir(folder / "state").close()  # another user's store looks empty: say whose it is
        manifest = need_manifest(folder)
        known = replace(KnownPeers.of(manifest), token=_find_token_or_fail(folder))
        if manifest.local and not any(is_locked(pid_file(folder, name)) for name in manifest.names()):
            if why := run_with_cluster(known, lambda cluster: _why_no_peer_answers(cluster, manifest.source)):
                fail(f"{folder}: {why}", EXIT_UNREACHABLE)
            refuse_copied_folder(folder, only_calls=True)
    return known


def run_with_cluster[T](known: KnownPeers, work: Callable[[RunningCluster], Awaitable[T]], *, blocks: bool = True) -> T:
    """Connect to the cluster `known`, run `work` on it in an event loop, and return its result. See `run_async_or_fail`
    for errors and `blocks`."""
    from shardkv.tools.cluster.remote.running import open_cluster

    async def opened() -> T:
        async with open_cluster(known) as cluster:
            return await work(cluster)

    return run_async_or_fail(opened, blocks=blocks)


# --- output ----------------------------------------------------------------------------------------------------------


def print_json(value: Any) -> None:
    """Print `value` as one line of JSON on standard output. Bytes are written in hex."""
    click.echo(json.dumps(value, default=lambda other: other.hex() if isinstance(other, bytes) else str(other)))


_status_lines: list[Live] = []
"""The status lines that are open on the terminal."""


def print_progress(line: str) -> None:
    """Print a progress message on standard error, but only if that is a terminal. It takes the place of a status line,
    whose next text appears below it."""
    if sys.stderr.isatty():
        for status in _status_lines:
            status.stop()
        click.echo(f"  {line}", err=True)


@contextmanager
def open_status_line(*, enabled: bool = True) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a text in one continually overwritten line on standard error, if that is a terminal.
    An empty text erases the line, and so does the end."""
    if not (enabled and sys.stderr.isatty()):
        yield lambda text: None
        return
    from rich.live import Live
    from rich.text import Text

    # Rich must not replace the streams, which hide secrets.
    console = rich_console(sys.stderr)
    status = Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False)

    def show(text: str) -> None:
        if not text:
            status.stop()
            return
        status.start()
        console.show_cursor()  # or a command that is killed or suspended would leave the terminal without one
        status.update(Text(text, no_wrap=True, overflow="ellipsis"), refresh=True)

    _status_lines.append(status)
    try:
        yield show
    finally:
        _status_lines.remove(status)
        status.stop()


yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str, *, yes: bool) -> None:
    """Ask `question`, and fail unless the operator types "yes". With `yes`, do not ask."""
    if not yes:
        click.echo(f"{question} Type yes: ", nl=False, err=True)
        if sys.stdin is None or sys.stdin.readline().strip().lower() != "yes":
            fail("nothing was changed: answer yes, or use --yes", EXIT_USAGE)


def printable_text(data: bytes) -> str:
    """Return `data` as one line of text without tabs. Unprintable bytes and backslashes are shown as hex escapes."""
    text = data.decode(errors="surrogateescape")
    if text.isprintable() and "\\" not in text:
        return text
    escapes = {
        ord(c): "".join(f"\\x{b:02x}" for b in c.encode(errors="surrogateescape"))
        for c in set(text)
        if c == "\\" or not c.isprintable()
    }
    return text.translate(escapes)


def argument_bytes(text: str) -> bytes:
    """Return the command-line argument `text` as the bytes that the shell passed."""
    return os.fsencode(text)


def key_from_argument(text: str) -> str | bytes:
    """Convert the command-line argument `text` to a key. It stays a `str` if it is printable, so that messages show it
    as text, and otherwise becomes bytes."""
    exempt_key_from_redaction(text)
    return text if text.isprintable() else argument_bytes(text)


def print_table(table: Any) -> None:
    """Print a `rich` table on standard output. If that is not a terminal, the table may be up to 200 columns wide."""
    rich_console(sys.stdout, None if sys.stdout.isatty() else 200).print(table)
