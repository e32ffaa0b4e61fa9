"""`shardkv status`: how each peer and each group is."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING

import click

from shardkv.tools.cli.common import dir_option, json_option, run, seeds_of, tell
from shardkv.tools.legacy.names import with_old_keys

if TYPE_CHECKING:
    from shardkv.tools.cluster.peer_calls import PeerRow

WARN_DAYS = 30
"""So long before a certificate expires, `status` says so."""


@click.command()
@click.option("--connect", metavar="HOST:PORT,...", help="Some of the cluster's peers, instead of --dir.")
@dir_option
@json_option
def status(connect: str | None, folder: Path, as_json: bool) -> None:
    """Show the state and version of every peer, who leads each group, and the cluster's level.

    Exit code 1 if a group cannot serve, or if a peer is dead, silent, too old for its group, or says that writes may be
    lost. It warns 30 days before a certificate expires.

    \b
    Example: shardkv status
    --json: one object per peer: name gid peer address state pid denied, and of one that answers role term leader commit
    applied flushed last base log_from snapshots state_hash boot requests_sent log_bytes pending_bytes shards map_used_bytes
    no_space health diverged agreed recover_to needs_snapshot repaired scrub port version level level_max.
    """
    from shardkv.tools.cluster.local import LocalCluster
    from shardkv.tools.cluster.peer_calls import cluster_status, group_leaders

    if connect is None:
        rows = run(lambda: LocalCluster(folder, tell).status())
    else:
        cluster, token, seeds = seeds_of(folder, connect)
        rows = run(lambda: cluster_status(cluster, token, seeds))
    leaders = group_leaders(rows)
    for line in (json.dumps(with_old_keys("status", dict(row))) for row in rows) if as_json else _lines(rows, leaders):
        click.echo(line)
    sys.exit(int(None in leaders.values() or any(_has_failed(row, rows) for row in rows)))


def _has_failed(row: PeerRow, rows: list[PeerRow]) -> bool:
    """Whether this peer makes the exit code 1."""
    from shardkv.peer.status import WRITES_LOST

    writes_lost = "role" in row and row["health"].startswith(WRITES_LOST)
    return row["state"] in ("dead", "silent") or _too_old(row, rows) or writes_lost


def _too_old(row: PeerRow, rows: list[PeerRow]) -> bool:
    """Whether this peer's program does not offer the level of its group."""
    return "role" in row and any(
        "role" in one and one["gid"] == row["gid"] and one["level"] > row["level_max"] for one in rows
    )


def _lines(rows: list[PeerRow], leaders: dict[int, str | None]) -> Iterator[str]:
    """The output for people, 80 columns wide: a line per peer, what is wrong with it below, and a line per group."""
    yield f"{'peer':<12} {'state':<7} {'role':<9} {'term':>5} {'applied':>10}  {'version':<7}  address"
    for row in rows:
        applied = row["applied"][1] if "applied" in row else ""
        role, term, version = (row.get(key, "") for key in ("role", "term", "version"))
        yield f"{row['name']:<12} {row['state']:<7} {role:<9} {term:>5} {applied:>10}  {version:<7}  {row['address']}"
        refused = ["its group refuses it: restart it with a newer version"] if _too_old(row, rows) else []
        for warning in (*refused, *_warnings(row)):
            yield from wrap(warning, 78, initial_indent="    ", subsequent_indent="    ")
    yield ""
    yield from wrap(_level_text(rows), 78, subsequent_indent="    ")
    for gid, leader in leaders.items():
        group = [row for row in rows if row["gid"] == gid]
        up = f"{sum(row['state'] == 'running' for row in group)} of {len(group)} peers answer"
        name = f"group {gid}" if gid else "controllers"
        yield f"{name}: {up}, {leader} leads" if leader else f"{name}: CANNOT SERVE, {up}"


def _level_text(rows: list[PeerRow]) -> str:
    """The cluster's level, and whether there is more to do."""
    from shardkv.tools.cluster.peer_calls import group_levels

    levels = group_levels(rows)
    if 0 not in levels:
        return "level: unknown, no controller answers"
    text = f"level: {levels[0]}"
    if others := [f"group {gid} at {level}" for gid, level in sorted(levels.items()) if level != levels[0]]:
        return f"{text}, but {', '.join(others)}: `shardkv upgrade` raises the groups that have joined, and a join the others"
    offered = min(row["level_max"] if "role" in row else 0 for row in rows if row["state"] != "removed")
    return f"{text}; all peers offer {offered}: see `shardkv upgrade --help`" if offered > levels[0] else text


def _warnings(row: PeerRow) -> Iterator[str]:
    """What is wrong with a peer, or will be soon."""
    if "role" in row and row["health"] != "ok":
        yield row["health"]
    if denied := row["denied"]:
        yield denied
    if "role" in row and (certificate := row["port"]["certificate"]):
        left_s = certificate["expires_s"] - time.time()
        if left_s < WARN_DAYS * 86400:
            when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(certificate["expires_s"]))
            yield f"{certificate['file']} {'expires' if left_s > 0 else 'expired'} on {when}: renew it"
        if certificate["problem"]:
            yield f"it still uses its old certificate: {certificate['problem']}"
