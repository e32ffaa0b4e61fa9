"""`shardkv upgrade`: bring a cluster of an earlier release up to date."""

from __future__ import annotations

from pathlib import Path

import click

from shardkv.tools.cli.common import UNREACHABLE, dir_option, fail, one_line_errors


@click.command()
@dir_option
def upgrade(folder: Path) -> None:
    """Bring a cluster of an earlier release up to date.

    \b
    Example: shardkv upgrade --dir shardkv-data
    """
    from shardkv.first_format import needs_migration
    from shardkv.tools.settings import need_manifest

    with one_line_errors():
        if needs_migration(folder):
            _migrate(folder)
            return
        need_manifest(folder)
    click.echo(f"{folder} has the present format: there is nothing to migrate")


def _migrate(folder: Path) -> None:
    fail(f"{folder} has the format of the first release, which this version cannot migrate", UNREACHABLE)
