"""`shardkv upgrade`: bring a cluster of an earlier release up to date."""

from __future__ import annotations

from pathlib import Path

import click

from shardkv.tools.cli.common import (
    dir_option,
    json_option,
    one_line_errors,
    print_json,
    print_progress,
    resolve_addresses_and_token,
    run_with_cluster,
)
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, Failure, fail, warn


@click.command()
@click.option("--connect", metavar="HOST:PORT,...", help="Addresses of one or more peers, instead of --dir.")
@dir_option
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Migrate data of the first release even if so many directories are missing or corrupt that writes may be lost.",
)
@json_option
def upgrade(connect: str | None, folder: Path, accept_loss: bool, as_json: bool) -> None:
    """Upgrade a cluster from an earlier release. Safe to interrupt and rerun.

    A running cluster raises its feature level by itself once its peers have this version. This command raises it at
    once, if every peer answers, and waits for that.

    A cluster of the first release is migrated offline instead. Stop it, and put the directories and settings of all its
    peers in --dir. The original stays in DIR/before-upgrade.

    Exit code 1 if a peer is unreachable, or if the upgrade is not finished. If the
    cluster has the level already, an unreachable peer only causes a warning.

    \b
    Example: shardkv upgrade --dir shardkv-data
    --json: level, changed (false if there was nothing to do).
    """
    from shardkv.peer.first_format import needs_migration
    from shardkv.raftlog.types import HIGHEST_LEVEL

    with one_line_errors():
        lines = (
            _migrate_first_release_cluster(folder, accept_loss) if connect is None and needs_migration(folder) else None
        )
    level, changed = _raise_level(connect, folder) if lines is None else (HIGHEST_LEVEL, True)
    if as_json:
        print_json({"level": level, "changed": changed})
    if lines is not None:
        click.echo("\n".join(lines), err=as_json)
    elif not as_json:
        click.echo(f"the cluster is at level {level} {'now' if changed else 'already'}")


def _raise_level(connect: str | None, folder: Path) -> tuple[int, bool]:
    """Raise the running cluster's feature level. Return the resulting level, and whether it was raised.

    If `connect` is None and the cluster does not answer, but its files show that it is at the newest level already,
    return that level.
    """
    from shardkv.raftlog.net.base import was_turned_away
    from shardkv.raftlog.types import HIGHEST_LEVEL
    from shardkv.tools.cluster.files.settings import need_manifest
    from shardkv.tools.cluster.procedures.rolling_upgrade import NotUpgraded, raise_level, stored_level

    try:
        level, raised, unchecked = run_with_cluster(
            resolve_addresses_and_token(folder, connect), lambda peers: raise_level(peers, print_progress)
        )
        if unchecked:
            click.echo(f"shardkv: not every peer's version was checked: {unchecked}", err=True)
    except NotUpgraded as obstacle:
        fail(str(obstacle), EXIT_NEGATIVE)
    except Failure as failure:
        if connect is not None or failure.exit_code != EXIT_UNREACHABLE or was_turned_away(failure):
            raise
        with one_line_errors():
            (level, by_settings), raised = stored_level(folder, need_manifest(folder)), False
        if level < HIGHEST_LEVEL:
            fail(f"the cluster must run to be upgraded: {failure.message}", EXIT_UNREACHABLE)
        click.echo("shardkv: the cluster does not answer, so the level was read from its files", err=True)
        if by_settings:
            groups = ", ".join(f"group {gid}" for gid in by_settings)
            warn(
                add_dir_to_suggested_commands(
                    f"no data here shows it for {groups}, only settings: check with `shardkv status`"
                )
            )
    return level, raised


def _migrate_first_release_cluster(folder: Path, accept_loss: bool) -> list[str]:
    """Migrate the first-release cluster in `folder`, and return the lines of the report.

    Its steps are printed even if standard error is not a terminal, because it can take long and happens only once.
    """
    from shardkv.tools.migration import migrate

    return migrate(folder, lambda step: click.echo(f"  {step}", err=True), accept_loss=accept_loss)
