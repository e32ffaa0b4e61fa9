"""`shardkv backup` and `shardkv restore`."""

from __future__ import annotations

import json
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.shell import command
from shardkv.tools.cli.common import (
    dir_option,
    interrupt_on_sigterm,
    json_option,
    location_options,
    open_status_line,
    print_json,
    print_progress,
    refuse_copied_folder,
    resolve_addresses_and_token,
    run_async_or_fail,
    run_with_cluster,
)
from shardkv.tools.cli.data import has_embedded_store
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands
from shardkv.tools.cli.streams import make_output_private
from shardkv.tools.cluster.fork_server import preload_peer_modules
from shardkv.tools.common.failure import EXIT_USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.tools.backup.file import ByteProgressCallback, Totals
    from shardkv.tools.backup.spool import BackupSortedByShard
    from shardkv.tools.backup.target import BackupTarget
    from shardkv.tools.cluster.files.settings import Manifest

PROGRESS_REFRESH_S = 0.2
MAX_CLOCK_BEHIND_BACKUP_MS = 60_000
"""How far this machine's clock may be behind the time of the backup before a restore warns about it."""
CLUSTER_SIZE_OPTIONS = ("ctrl_peers", "groups", "replicas", "shards")
DEFAULT_CLUSTER_SIZES = (3, 2, 3, 12)

BACKUP_FILE_ARGUMENT = click.argument(
    "file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), metavar="FILE"
)
STDIO_PATH = Path("-")
DEADLINE_OPTION = click.option(
    "--deadline",
    type=click.FloatRange(min=0, min_open=True, max=1e6),
    default=60,
    show_default=True,
    metavar="SECONDS",
    help="How long a shard may get no further.",
)
DIRECTORY_PARAM_TYPE = click.Path(path_type=Path, file_okay=False)


@contextmanager
def open_progress_line() -> Iterator[ByteProgressCallback]:
    """Yield a callback `(step, bytes)` that shows the current step and its total bytes in one line on standard error,
    if that is a terminal. The line is erased at the end."""
    done: dict[str, int] = {}
    shown_at = 0.0

    def progress(step: str, size: int) -> None:
        nonlocal shown_at
        done[step] = done.get(step, 0) + size
        if time.monotonic() >= shown_at + PROGRESS_REFRESH_S:
            shown_at = time.monotonic()
            show(f"  {step}: {done[step] / 1e6:,.0f} MB")

    with open_status_line() as show:
        yield progress


def _given_options(*options: str) -> list[str]:
    """Return the flags, such as "--dir", of those parameters in `options` that the user gave on the command line."""
    context = click.get_current_context()
    names = {one.name: one.opts[0] for one in context.command.params}
    return [
        names[one] for one in options if context.get_parameter_source(one) is click.core.ParameterSource.COMMANDLINE
    ]


@click.command()
@BACKUP_FILE_ARGUMENT
@click.option(
    "--folder", "store", type=DIRECTORY_PARAM_TYPE, metavar="FOLDER", help="A folder of `shardkv.open`, not a cluster."
)
@click.option(
    "--from",
    "disks",
    multiple=True,
    type=DIRECTORY_PARAM_TYPE,
    metavar="DIR",
    help="Read the disks in this directory of a cluster, a machine or a peer. No peer needs to run. May be repeated.",
)
@click.option(
    "--at",
    metavar="TIME",
    help="Save the state at this time, from the disks in --from or --dir: any time that `inspect scan --at` takes.",
)
@click.option(
    "--without",
    multiple=True,
    type=click.IntRange(1),
    metavar="GID",
    help="Leave out the shards of this group, because it is down. Repeat it for each group.",
)
@click.option(
    "--accept-loss", is_flag=True, help="With --from or --at: save what the disks have, even if writes may be missing."
)
@DEADLINE_OPTION
@location_options
@json_option
def backup(
    file: Path,
    store: Path | None,
    disks: tuple[Path, ...],
    at: str | None,
    without: tuple[int, ...],
    accept_loss: bool,
    deadline: float,
    folder: Path,
    connect: str | None,
    as_json: bool,
) -> None:
    """Save all keys of a running cluster, or of a folder, to the new FILE. Clients go on meanwhile.

    Each shard is saved as of one moment after the start; different shards have different moments. FILE gets its name
    only after it was read back, and only you may read it. It needs a token with the role admin.

    If FILE is -, the backup goes to standard output, through a temporary file, and the summary to standard error.

    With --from or --at it reads peers' directories instead, and needs no token. If those disks are too few or may be
    old, or if a group's clock was wrong at that time, it saves nothing and exits with 3, unless you give --accept-loss.

    \b
    Examples: shardkv backup monday.backup
              shardkv backup notes.backup --folder notes
              shardkv backup noon.backup --from shardkv-data --at 2026-01-31T12:00:00Z
    --json: file keys shards bytes.
    """
    from shardkv.tools.cluster.procedures.take_backup import back_up
    from shardkv.tools.serve import keep_freed_memory

    interrupt_on_sigterm()
    keep_freed_memory()
    # `folder` is --dir and `store` is --folder. As for `get` and `put`, --dir may also be a folder of `shardkv.open`.
    # It has a default, so it counts only if no other source is named.
    in_folder = not disks and store is None and connect is None and has_embedded_store(folder)
    if without and (in_folder or store is not None):
        fail("--without is for a cluster: a folder has no groups", EXIT_USAGE)
    if accept_loss and not disks and at is None:
        fail("--accept-loss needs --from or --at: any other backup has every acknowledged write", EXIT_USAGE)
    if piped := file == STDIO_PATH:
        _refuse_output_with_other_bytes()
        make_output_private()
    target: BackupTarget = sys.stdout.buffer if piped else file
    warnings: list[str] = []
    with open_progress_line() as progress:
        # --at needs the peers' logs, so even without --from it reads directories.
        if disks or at is not None:
            _refuse_conflicting_sources(disks, connect)
            totals, warnings = _back_up_disks(disks or (folder,), target, at, without, progress, accept_loss)
        elif in_folder:
            totals = _back_up_embedded_store(folder, target, progress)
        elif store is None:
            known = resolve_addresses_and_token(folder, connect)
            totals = run_with_cluster(known, lambda cluster: back_up(cluster, target, deadline, progress, without))
        # Only the command line can contradict --folder, which overrides defaults and the environment.
        elif others := _given_options("folder", "connect"):
            fail(f"--folder and {others[0]}: give only one of them", EXIT_USAGE)
        else:
            totals = _back_up_embedded_store(store, target, progress)
    _print_summary(file, totals, as_json)
    for line in warnings:
        warn(line)


def _refuse_output_with_other_bytes() -> None:
    """Fail unless standard output can take a backup and nothing else. Any other byte would make it corrupt."""
    if sys.stdout.isatty():
        fail("a backup is not written to a terminal: redirect standard output, or name a file", EXIT_USAGE)
    try:
        output, errors = os.fstat(sys.stdout.fileno()), os.fstat(sys.stderr.fileno())
    except OSError:  # they are in memory
        return
    if os.path.samestat(output, errors) and not stat.S_ISCHR(output.st_mode):  # /dev/null may take both
        fail("messages would be mixed into the backup: send standard error elsewhere, without `2>&1`", EXIT_USAGE)
    if stat.S_ISREG(output.st_mode) and output.st_size:
        fail("a backup cannot be appended to a file that is not empty: redirect with `>`, or name a file", EXIT_USAGE)


def _refuse_conflicting_sources(disks: tuple[Path, ...], connect: str | None) -> None:
    """Fail if a backup from peers' directories is also given another source."""
    if disks:
        if others := _given_options("store", "connect", "folder"):
            fail(f"--from reads peers' directories, and cannot take {others[0]}", EXIT_USAGE)
    elif others := _given_options("store", "connect"):  # --at alone reads the directories in --dir
        fail(f"--at reads peers' directories, and cannot take {others[0]}", EXIT_USAGE)
    # It is not on the command line, so it comes from the environment, and may name another cluster than --dir.
    elif connect is not None:
        fail("--at reads peers' directories, not the cluster in SHARDKV_CONNECT: give --from DIR", EXIT_USAGE)


def _print_summary(file: Path, totals: Totals, as_json: bool) -> None:
    piped = file == STDIO_PATH  # then standard output has the backup itself
    if as_json:
        row = {"file": str(file), "keys": totals.keys, "shards": totals.header.shards, "bytes": totals.file_bytes}
        click.echo(json.dumps(row), err=piped)
        _warn_of_missing_shards(totals)  # the text names the missing shards, but this row does not
    else:
        click.echo(f"{'standard output' if piped else file}: {format_totals(totals)}, verified", err=piped)


def _back_up_disks(
    disks: tuple[Path, ...],
    file: BackupTarget,
    at: str | None,
    without: tuple[int, ...],
    progress: ByteProgressCallback,
    accept_loss: bool,
) -> tuple[Totals, list[str]]:
    from shardkv.tools.cli.inspect.commands import recorded_doubts
    from shardkv.tools.cli.inspect.time_options import resolve_time_option
    from shardkv.tools.recovery.disk_backup import back_up_disks

    at_ms = resolve_time_option("--at", at, disks)
    return back_up_disks(disks, file, at_ms, without, progress, doubts=recorded_doubts(), accept_loss=accept_loss)


def _back_up_embedded_store(folder: Path, file: BackupTarget, progress: ByteProgressCallback) -> Totals:
    from shardkv.tools.backup.folder import back_up_folder

    return back_up_folder(folder, file, progress)


def _warn_of_missing_shards(totals: Totals) -> None:
    if totals.header.missing:
        warn(f"the backup has {format_totals(totals)}")


def format_totals(totals: Totals) -> str:
    """Return a one-line summary of a backup: its numbers of keys and shards, any missing shards, its start time and its
    size."""
    from shardkv.tools.common.words import pluralize
    from shardkv.tools.inspect.text.formatting import format_noun_with_numbers

    header = totals.header
    what = f"in {pluralize(header.shards, 'shard')}" if header.cluster else "of a folder"
    what += f", WITHOUT {format_noun_with_numbers('shard', header.missing)}" if header.missing else ""
    return f"{pluralize(totals.keys, 'key')} {what}, begun at {header.begun}, {totals.file_bytes:,} bytes"


@click.command()
@BACKUP_FILE_ARGUMENT
@click.option("--ctrl-peers", type=int, help="Controller peers.  [default: as in the backup]")
@click.option("--groups", type=int, help="Shard groups.  [default: as in the backup]")
@click.option("--replicas", type=int, help="Peers of each shard group.  [default: as in the backup]")
@click.option("--shards", type=click.IntRange(1, 1 << 14), help="Shards.  [default: as in the backup]")
@click.option(
    "--folder",
    "store",
    type=DIRECTORY_PARAM_TYPE,
    metavar="FOLDER",
    help="Make a folder for `shardkv.open`, no cluster.",
)
@click.option("--tokens", is_flag=True, help="Also restore the tokens of `token add`, even those removed since.")
@click.option(
    "--above",
    type=click.IntRange(0, 1 << 62),
    default=0,
    metavar="N",
    help="Give out only versions and lock tokens above N, the highest that you know of. Seldom needed.",
)
@DEADLINE_OPTION
@dir_option
@json_option
def restore(file: Path, store: Path | None, above: int, folder: Path, as_json: bool, **options: Any) -> None:
    """Make a new cluster, or a folder, with the keys of the backup FILE. Nothing is overwritten.

    If --dir has no cluster, one is made on this machine and started, as by `up --detach`. If it is from `shardkv init`,
    its peers must run, and no group may have joined. If the command is interrupted, run it again. If FILE is -, the
    backup is read from standard input.

    The keys keep their versions. The next write of each gets one above the floor, which is far above all earlier ones.

    \b
    Examples: shardkv restore monday.backup --dir restored
              shardkv restore monday.backup --dir larger --groups 4 --shards 64
              shardkv restore monday.backup --folder notes
    --json: keys (without expired ones) expired (keys whose ttl had run out) shards floor.
    """
    if file == STDIO_PATH and sys.stdin.isatty():
        fail("a backup is not read from a terminal: redirect standard input, or name a file", EXIT_USAGE)
    if store is None:
        preload_peer_modules()
    from shardkv.tools.serve import keep_freed_memory

    interrupt_on_sigterm()
    keep_freed_memory()
    with open_progress_line() as progress:
        if store is None:
            keys, floor, access = _restore_into_cluster(file, folder, above, options, progress)
        elif others := _given_options("folder", "tokens", *CLUSTER_SIZE_OPTIONS):
            fail(f"{others[0]} is for a cluster, and --folder makes none", EXIT_USAGE)
        else:
            keys, floor = _restore_into_embedded_store(file, store, above, progress)
            access = []
    if as_json:
        print_json(
            {"keys": keys.totals.keys - keys.expired, "expired": keys.expired, "shards": keys.shards, "floor": floor}
        )
        _warn_of_missing_shards(keys.totals)
    else:
        expired = f"; {keys.expired:,} expired, {keys.totals.keys - keys.expired:,} left" * bool(keys.expired)
        click.echo(
            f"{store or folder}: restored from {format_totals(keys.totals)}{expired}; new versions are above {floor}"
        )
    _warn_if_clock_behind_backup(keys.totals.header.began_ms)
    if floor >= 1 << 53:
        warn("versions are above 2^53 now: programs that read them as floating point numbers lose their last digits")
    for line in access:
        warn(add_dir_to_suggested_commands(line))


def _warn_if_clock_behind_backup(began_ms: int) -> None:
    from shardkv.peer.replica import wall_ms

    if (behind_ms := began_ms - wall_ms()) > MAX_CLOCK_BEHIND_BACKUP_MS:
        warn(
            f"this machine's clock is {behind_ms / 60_000:,.0f} min behind the time of the backup: keys may expire late, and "
            "an earlier restore may have given out higher versions (see --above)"
        )


def _read_backup(file: Path, shards: int | None, progress: ByteProgressCallback) -> BackupSortedByShard:
    """Read and verify the backup `file`, and return its keys in a `BackupSortedByShard` with `shards` shards. Fail if
    the file is missing or invalid.

    If `shards` is None, the backup's own number of shards is used, or the default number for the backup of an embedded
    store.
    """
    from concurrent.futures import ThreadPoolExecutor

    from shardkv.peer.replica import wall_ms
    from shardkv.store.engine import FormatMismatch
    from shardkv.tools.backup.file import BackupReader
    from shardkv.tools.backup.frames import BadFile
    from shardkv.tools.backup.spool import BackupSortedByShard

    try:
        with (
            nullcontext(sys.stdin.buffer) if file == STDIO_PATH else file.open("rb") as stream,
            ThreadPoolExecutor(1) as hasher,
        ):
            reader = BackupReader(stream, "standard input" if file == STDIO_PATH else str(file), progress, hasher)
            return BackupSortedByShard(
                reader, shards or (reader.header.shards if reader.header.cluster else DEFAULT_CLUSTER_SIZES[3]), wall_ms
            )
    except (BadFile, FormatMismatch) as error:
        fail(f"{error}. Nothing was restored", EXIT_USAGE)
    except FileNotFoundError:
        fail(f"{file}: there is no such file", EXIT_USAGE)


def _restore_into_embedded_store(
    file: Path, store: Path, above: int, progress: ByteProgressCallback
) -> tuple[BackupSortedByShard, int]:
    from shardkv.peer.replica import wall_ms
    from shardkv.tools.backup.floor import version_floor_for_restore
    from shardkv.tools.backup.folder import require_empty_folder, restore_folder

    require_empty_folder(store)
    with closing(_read_backup(file, 1, progress)) as keys:
        floor = version_floor_for_restore(keys.totals.header.num, keys.totals.changes, wall_ms(), above)
        restore_folder(keys, store, floor, progress)
    return keys, floor


def _restore_into_cluster(
    file: Path, folder: Path, above: int, options: dict[str, Any], progress: ByteProgressCallback
) -> tuple[BackupSortedByShard, int, list[str]]:
    """Restore the backup `file` into the cluster in `folder`, which is created if there is none.

    Return the restored keys, the version floor, and the warnings to print, such as those about tokens and TLS.
    """
    from shardkv.tools.cluster.files.settings import read_manifest
    from shardkv.tools.cluster.layout import Layout
    from shardkv.tools.cluster.local import LocalCluster
    from shardkv.tools.cluster.old_keys import token_and_tls_notice_lines
    from shardkv.tools.cluster.procedures.backups import BackupKeySource, restore_into_running_cluster

    sizes_by_option = {name: options[name] for name in CLUSTER_SIZE_OPTIONS[:3] if options[name] is not None}
    Layout(**sizes_by_option)  # wrong numbers are refused before the file is read
    cluster, manifest, deadline_s = LocalCluster(folder, print_progress), read_manifest(folder), options["deadline"]
    if manifest is not None:
        _check_restore_target_cluster(folder, manifest, options)
        refuse_copied_folder(folder)
    with closing(_read_backup(file, options["shards"] if manifest is None else manifest.shards, progress)) as keys:
        before, manifest = manifest, read_manifest(folder)
        if (before and before.cluster) != (manifest and manifest.cluster):
            fail(f"{folder} has changed while the backup was read. Nothing was restored", EXIT_USAGE)
        if manifest is not None:
            _check_restore_target_cluster(folder, manifest, options)
        source = BackupKeySource(
            keys, manifest, above=above, tokens=options["tokens"], deadline_s=deadline_s, progress=progress
        )
        if manifest is not None and not manifest.local:
            run_async_or_fail(lambda: restore_into_running_cluster(cluster, source, deadline_s))
        else:
            sizes = (
                size or usual for size, usual in zip(keys.totals.header.shape, DEFAULT_CLUSTER_SIZES, strict=False)
            )
            sizes_by_option = dict(zip(CLUSTER_SIZE_OPTIONS, sizes, strict=False)) | sizes_by_option
            report = run_async_or_fail(lambda: cluster.up(Layout(**sizes_by_option, shards=keys.shards, source=source)))
            for text in report.troubles.values():
                warn(text)
    left_out = len(keys.totals.header.tokens) - len(source.grants)
    lines = token_and_tls_notice_lines(folder, cluster.manifest, source.grants, left_out)
    if manifest is None:  # perhaps because of a typo in --dir
        lines.insert(
            0,
            f"{folder} had no cluster: a NEW one runs on this machine now. To end it: {command('shardkv down', dir=folder)}",
        )
    return keys, source.floor, lines


def _check_restore_target_cluster(folder: Path, manifest: Manifest, options: dict[str, Any]) -> None:
    """Fail if the cluster in `folder` was made by `shardkv up` and not by a restore, or if its sizes differ from those
    in `options`."""

    if manifest.local and manifest.origin.kind != "restore":
        fail(f"{folder} has a cluster already, and a restore makes a new one: give another --dir", EXIT_USAGE)
    sizes = [len(group.addresses) for gid, group in manifest.groups.items() if gid]
    for name, there in zip(
        CLUSTER_SIZE_OPTIONS, (len(manifest.controllers), len(sizes), max(sizes), manifest.shards), strict=True
    ):
        if options[name] not in (None, there):
            fail(
                f"{_given_options(name)[0]} {options[name]}: the cluster in {folder} was made with {there}", EXIT_USAGE
            )
