"""`shardkv up | down | status | peer | group`: a cluster on this machine."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Any

import click

from shardkv.tools.cli.common import (
    Group,
    dir_option,
    json_option,
    one_line_errors,
    put_out,
    run,
    seeds_of,
    tell,
    told_to_end,
)
from shardkv.tools.cli.legacy import RenamedOption
from shardkv.tools.failure import UNREACHABLE, USAGE, fail
from shardkv.tools.legacy.names import with_old_keys

if TYPE_CHECKING:
    from shardkv.tools.cluster.peer_calls import PeerRow

WARN_DAYS = 30
"""So long before a certificate expires, `status` says so."""


def _cluster(folder: Path) -> Any:
    from shardkv.tools.cluster.local import LocalCluster

    return LocalCluster(folder, tell)


def _do(folder: Path, work: Callable[[Any], Awaitable[Any]]) -> Any:
    return run(lambda: work(_cluster(folder)))


@click.command()
@click.option("--ctrl-peers", default=3, show_default=True, help="Controller peers of a new cluster (1, 3, 5, 7).")
@click.option("--groups", default=2, show_default=True, help="Shard groups of a new cluster.")
@click.option("--replicas", default=3, show_default=True, help="Peers of each shard group.")
@click.option(
    "--shards", default=12, type=click.IntRange(1, 1 << 14), show_default=True, help="Shards of a new cluster."
)
@click.option("--store", type=click.Choice(["kvraft", "kvsrv"]), default="kvraft", show_default=True)
@click.option("--lease-reads", is_flag=True, help="Leaders of a new cluster answer gets under their lease.")
@click.option(
    "--keep-exports",
    cls=RenamedOption,
    default=0,
    type=click.IntRange(0),
    metavar="N",
    help="Each peer of a new cluster keeps N exports of its disk, one per compaction of its log, for `inspect replay`.",
)
@click.option(
    "--redis",
    default=0,
    type=click.IntRange(0, 60_000),
    metavar="PORT",
    help="From now on, server-1-0 answers Redis clients at this port, server-1-1 at the next one, and so on.",
)
@click.option(
    "--from",
    "source",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="A new cluster begins with all keys of this folder, which `shardkv.open` has made.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Return when the cluster is up. Otherwise wait for Ctrl-C, which ends it.",
)
@dir_option
@json_option
def up(
    ctrl_peers: int,
    groups: int,
    replicas: int,
    shards: int,
    store: str,
    lease_reads: bool,
    keep_exports: int,
    redis: int,
    source: Path | None,
    detach: bool,
    folder: Path,
    as_json: bool,
) -> None:
    """Start a cluster on this machine. If there is one already, start it again with its data.

    If some of its peers are running, `up` starts the others and returns, as with --detach.

    \b
    Examples: shardkv up --detach
              shardkv up --from notes --detach
    --json: started [name], running [name], troubles {name: text}.
    """
    from shardkv.tools.cluster.local import Layout

    with one_line_errors():
        _check_layout(folder)

    async def work(cluster: Any) -> None:
        with _keys_in(source, folder, shards) as keys:
            layout = Layout(
                ctrl_peers=1 if store == "kvsrv" and not _given("ctrl_peers") else ctrl_peers,
                groups=groups,
                replicas=replicas,
                store=store,
                lease_reads=lease_reads,
                keep_exports=keep_exports,
                shards=shards,
                redis=redis,
                source=keys,
            )
            report = await cluster.up(layout)
        if as_json:
            put_out({"started": report.started, "running": report.running, "troubles": report.troubles})
        else:
            click.echo(f"{folder}: {len(report.started)} peers started, {len(report.running)} were running already")
        for text in report.troubles.values():
            click.echo(f"shardkv: {text}", err=True)
        if not detach and not report.running:
            await _until_told(cluster)
        elif report.troubles:
            sys.exit(UNREACHABLE)

    told_to_end()
    _do(folder, work)


def _keys_in(source: Path | None, folder: Path, shards: int) -> AbstractContextManager[Any]:
    """The keys of `source`, for the cluster in `folder`. `shards` counts only if there is none yet."""
    if source is None:
        return nullcontext()
    from shardkv.tools.cluster.folder_source import open_source
    from shardkv.tools.cluster.settings import read_manifest

    manifest = read_manifest(folder)
    return open_source(source, shards if manifest is None else manifest.shards)


async def _until_told(cluster: Any) -> None:
    """Wait for Ctrl-C, then end the cluster."""
    import trio

    tell("press Ctrl-C to end the cluster")
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await cluster.down()


def _given(option: str) -> bool:
    source = click.get_current_context().get_parameter_source(option)
    return source is not None and source is not click.core.ParameterSource.DEFAULT


def _check_layout(folder: Path) -> None:
    """Refuse an option that does not fit the existing cluster: `up` does not change it."""
    from shardkv.tools.cluster.settings import read_manifest

    manifest = read_manifest(folder)
    if manifest is None:
        return
    there: dict[str, Any] = {"ctrl_peers": len(manifest.controllers), "store": manifest.store}
    there["keep_exports"], there["shards"] = manifest.keep_exports, manifest.shards
    there["groups"] = sum(gid > 0 and group.active for gid, group in manifest.groups.items())
    there["lease_reads"] = manifest.lease_reads
    there["replicas"] = max(len(group.addresses) for gid, group in manifest.groups.items() if gid)
    for option, value in there.items():
        asked = click.get_current_context().params[option]
        if _given(option) and asked != value:
            name = f"--{option.replace('_', '-')}" + (f" {asked}" if asked is not True else "")
            made = f"with {value}" if value is not False else "without"
            fail(f"{name}: the cluster in {folder} was made {made}, and `up` does not change it", USAGE)


@click.command()
@dir_option
@json_option
def down(folder: Path, as_json: bool) -> None:
    """Stop all peers. Leaders hand over first if they can.

    \b
    Example: shardkv down
    --json: ended [name].
    """
    names = _do(folder, lambda cluster: cluster.down())
    put_out({"ended": names}) if as_json else click.echo(f"{len(names)} peers ended")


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
    from shardkv.tools.cluster.peer_calls import cluster_status, group_leaders

    if connect is None:
        rows = _do(folder, lambda cluster: cluster.status())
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


@click.group(cls=Group)
def peer() -> None:
    """Commands for one peer. Its name is server-GROUP-NUMBER.

    \b
    Example: shardkv peer kill server-0-1
    """


def _peer_command(name: str, text: str, example: str) -> None:
    @peer.command(name, help=f"{text}\n\n\b\nExample: shardkv peer {name} {example}\n--json: name, done.")
    @click.argument("peer_name", metavar="NAME")
    @dir_option
    @json_option
    def command(peer_name: str, folder: Path, as_json: bool) -> None:
        async def work(cluster: Any) -> None:
            done = getattr(cluster, name)(peer_name)
            if done is not None:
                await done

        with one_line_errors():
            _do(folder, work)
        put_out({"name": peer_name, "done": name}) if as_json else click.echo(f"{peer_name}: {name} done")


_peer_command("kill", "End it at once, with kill -9.", "server-0-1")
_peer_command("stop", "Hand over leadership, then end.", "server-1-0")
_peer_command("start", "Start it from its own disk, and wait until it listens.", "server-0-1")
_peer_command("pause", "Stop its process for a while (SIGSTOP). Its connections stay open.", "server-2-0")
_peer_command("resume", "Continue a paused peer (SIGCONT).", "server-2-0")


@peer.command("replace")
@click.argument("peer_name", metavar="NAME")
@dir_option
@json_option
def replace(peer_name: str, folder: Path, as_json: bool) -> None:
    """Create a new directory for a peer whose disk is lost. Its group fills it.

    A majority of the group must be running. It fills the new disk. What is left of the old directory is kept as
    NAME.replaced.

    If `shardkv up` runs the cluster, the peer is started too. If `shardkv init` made it, run this command on the peer's
    machine; --dir is the folder with NAME.toml. Then start the peer with `shardkv serve NAME.toml`, without --new.

    \b
    Examples: shardkv peer replace server-1-2
              shardkv peer replace server-1-2 --dir three
    --json: name, done, recover_to [term, index].
    """

    async def work(cluster: Any) -> Any:
        from shardkv.tools.cluster.replacement import replace_peer

        return await replace_peer(cluster, peer_name)

    with one_line_errors():
        at = _do(folder, work)
    if as_json:
        put_out({"name": peer_name, "done": "replace", "recover_to": list(at)})
    else:
        click.echo(f"{peer_name} has a new disk, and recovers up to {at.term}:{at.index}: see `shardkv status`")


@click.group(cls=Group)
def group() -> None:
    """Commands for the shard groups of a cluster on this machine.

    \b
    Example: shardkv group add 3
    """


@group.command("add")
@click.argument("gid", type=click.IntRange(1))
@click.option("--replicas", default=3, show_default=True, help="Peers of a new group.")
@dir_option
@json_option
def add(gid: int, replicas: int, folder: Path, as_json: bool) -> None:
    """Start group GID and add it to the configuration.

    \b
    Example: shardkv group add 3
    --json: gid, done.
    """
    _do(folder, lambda cluster: cluster.add_group(gid, replicas))
    put_out({"gid": gid, "done": "add"}) if as_json else click.echo(f"group {gid} has joined")


@group.command("remove")
@click.argument("gid", type=click.IntRange(1))
@dir_option
@json_option
def remove(gid: int, folder: Path, as_json: bool) -> None:
    """Remove group GID from the configuration, then stop its peers. Its directories stay.

    \b
    Example: shardkv group remove 3
    --json: gid, done.
    """
    _do(folder, lambda cluster: cluster.remove_group(gid))
    put_out({"gid": gid, "done": "remove"}) if as_json else click.echo(f"group {gid} has left")
