"""`shardkv recover`, which recovers the shards of a shard group that has permanently lost its majority."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from shardkv.config import MAX_GID
from shardkv.errors import Maybe, Unavailable, flatten_exception_group
from shardkv.tools.cli.common import (
    client_options,
    confirm,
    print_json,
    print_progress,
    refuse_copied_folder,
    resolve_addresses_and_token,
    run_with_cluster,
    yes_option,
)
from shardkv.tools.common.failure import EXIT_USAGE, fail

if TYPE_CHECKING:
    from shardkv.client.router import Routing
    from shardkv.config import ShardConfig
    from shardkv.ctrler.request_types import PeerAddressesByGid
    from shardkv.tools.cluster.files.settings import Manifest
    from shardkv.tools.cluster.remote.running import RunningCluster
    from shardkv.tools.recovery.recovery import Plan, Recovery

GID_PARAM_TYPE = click.IntRange(1, MAX_GID)
PEER_STOP_WAIT_S = 2.0


@click.command()
@click.argument("gids", nargs=-1, required=True, type=GID_PARAM_TYPE, metavar="GID...")
@click.option(
    "--from",
    "paths",
    multiple=True,
    type=click.Path(exists=True, path_type=Path),
    help="The directory of a surviving peer, or a backup. With several, each shard comes from its last copy.",
)
@click.option("--empty", is_flag=True, help="Recreate shards that have no copy as empty.")
@click.option("--accept-loss", is_flag=True, help="Go on although a directory that is not given has a newer copy.")
@click.option(
    "--to",
    "targets",
    multiple=True,
    type=GID_PARAM_TYPE,
    metavar="GID",
    help="The group that gets the shards. A new one joins.  [default: the other members]",
)
@yes_option
@client_options
def recover(
    gids: tuple[int, ...],
    paths: tuple[Path, ...],
    empty: bool,
    accept_loss: bool,
    targets: tuple[int, ...],
    yes: bool,
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """Recover the shards of groups that have permanently lost their majority (quorum). Safe to interrupt and rerun.

    Stop all peers of these groups first. The command lists what may be lost and asks for confirmation. It then retires
    the groups permanently, and other groups serve their shards. A surviving directory is never modified. The command
    fails if it makes no progress for --deadline seconds. Once it has begun, a request with other copies or targets is
    refused, unless `shardkv ctrl cancel` has ended the first.

    \b
    Examples: shardkv recover 2 --from shardkv-data/server-2-0
              shardkv recover 1 2 --from nightly.backup --to 3
    --json: num, shards [gid per shard], may_be_lost [text].
    """
    from shardkv.tools.cluster.procedures.renewal import record_repair_in_manifest

    if both := set(gids) & set(targets):
        fail(f"--to {min(both)}: a lost group never serves again; take a new number", EXIT_USAGE)
    if connect is None:
        refuse_copied_folder(folder)
    options = _RecoverOptions(
        sorted(set(gids)), paths, empty, accept_loss, sorted(set(targets)), yes, None if connect else folder, deadline
    )
    with ExitStack() as stack:
        config, losses = run_with_cluster(
            resolve_addresses_and_token(folder, connect), lambda remote: _recover(options, remote, stack)
        )
    if connect is None:
        record_repair_in_manifest(folder, gids)
    if as_json:
        print_json({"num": config.num, "shards": config.shards, "may_be_lost": losses})
        return
    click.echo(f"configuration {config.num}, without group {' and '.join(map(str, options.lost))}")
    for gid in config.groups:
        click.echo(f"  group {gid}: shards {' '.join(map(str, config.shards_of(gid))) or 'none'}")


@dataclass(frozen=True)
class _RecoverOptions:
    """The command-line arguments of `shardkv recover`. `folder` is None if --connect was given."""

    lost: Sequence[int]
    paths: Sequence[Path]
    empty: bool
    accept_loss: bool
    targets: Sequence[int]
    yes: bool
    folder: Path | None
    deadline: float | None


async def _recover(options: _RecoverOptions, remote: RunningCluster, stack: ExitStack) -> tuple[ShardConfig, list[str]]:
    from shardkv.ctrler import api
    from shardkv.peer.replica import wall_ms
    from shardkv.tools.cluster.files.settings import need_manifest
    from shardkv.tools.inspect.stopped_peer_guard import check_still_stopped
    from shardkv.tools.recovery.copies import ClusterBeingRecovered, newer_copy_warnings, open_sources
    from shardkv.tools.recovery.recovery import NO_PROGRESS_TIMEOUT_S, Recovery

    manifest = None if options.folder is None else need_manifest(options.folder)
    client = remote.controllers
    routing = await client.routing()
    await _require_lost_groups_stopped(remote, routing, options.lost)
    print_progress("reading the copies")
    cluster = ClusterBeingRecovered(await api.fetch_cluster_id(client), len(routing.current.shards), options.lost)
    sources = open_sources(stack, options.paths, cluster, wall_ms)
    deadline_s = options.deadline or NO_PROGRESS_TIMEOUT_S
    recovery = Recovery(
        client,
        options.lost,
        sources,
        empty=options.empty,
        targets=options.targets,
        deadline_s=deadline_s,
        tell=print_progress,
    )
    plan = await recovery.plan()
    if plan is None:
        click.echo("This recovery is done already.", err=True)
        return await client.query(), []
    if plan.posted is None:
        _check_target_groups(options, routing, manifest, (await api.fetch_repairs(client))[1])
    # The run that began the recovery has chosen the copies, and a rerun with a newer one would be refused.
    accept_loss = options.accept_loss or plan.has_begun
    look_for_newer_copies = partial(
        newer_copy_warnings, options.paths, options.folder, cluster, plan.changes, accept_loss=accept_loss
    )
    warnings = list(look_for_newer_copies())

    async def last_check() -> None:
        for warning in look_for_newer_copies():
            if warning not in warnings:
                fail(f"no group was given up, because the copies have changed meanwhile: {warning}", EXIT_USAGE)
        await _require_lost_groups_stopped(remote, await client.routing(), options.lost)
        check_still_stopped()

    with _report_stage_on_interrupt(recovery):
        losses = _confirm_plan(options, plan, warnings)
        check_still_stopped()  # a surviving peer that was started meanwhile must not be read any more
        new_groups = {} if plan.posted is not None else await _prepare_target_groups(options, routing)
        return await recovery.carry_out(plan, new_groups, last_check), losses


@contextmanager
def _report_stage_on_interrupt(recovery: Recovery) -> Iterator[None]:
    """If the block ends with a timeout or Ctrl-C, re-raise it with a message that says how far `recovery` has got."""
    try:
        yield
    except (Maybe, Unavailable, KeyboardInterrupt, BaseExceptionGroup) as error:  # tidy: it goes on, with a text
        stage = f"{recovery.stage or 'this run has given up no group'}: see `shardkv ctrl status`"
        if isinstance(cause := flatten_exception_group(error)[0], KeyboardInterrupt):
            raise KeyboardInterrupt(stage) from None
        if isinstance(cause, Maybe | Unavailable):
            raise (Maybe if isinstance(cause, Maybe) else Unavailable)(f"{cause}; {stage}") from error
        raise


async def _require_lost_groups_stopped(remote: RunningCluster, routing: Routing, lost: Collection[int]) -> None:
    import trio

    from shardkv.tools.cluster.remote.peer_calls import peer_statuses

    addresses = {at for gid in lost for at in routing.addresses.get(gid, ())}
    addresses |= {at for gid in lost for at in remote.known.listed.get(gid, {}).values()}
    for pause_s in (0.0, PEER_STOP_WAIT_S):  # a peer that was told to stop takes a moment
        await trio.sleep(pause_s)
        statuses = await peer_statuses(remote.rpc, {at: at for at in sorted(addresses)})
        if not (running := sorted(status["name"] for status in statuses.values() if status["gid"] in lost)):
            return
    fail(
        f"{', '.join(running)} still {'runs' if len(running) == 1 else 'run'}: stop all peers of a lost group first "
        "(`shardkv peer stop NAME`). If a majority of them is well, `shardkv peer replace` loses nothing",
        EXIT_USAGE,
    )


def _check_target_groups(
    options: _RecoverOptions, routing: Routing, manifest: Manifest | None, retired: Collection[int]
) -> None:
    members = {gid for gid in routing.current.groups if gid not in (*options.lost, *retired)}
    if not members and not options.targets:
        fail("no group is left to take the shards: name a new one with --to GID", EXIT_USAGE)
    for gid in options.targets:
        if gid in retired:
            fail(f"--to {gid}: this group was given up; take a new number", EXIT_USAGE)
        if gid not in members and (manifest is None or not (manifest.local or gid in manifest.groups)):
            fail(
                f"--to {gid}: no such member, and no such group in cluster.toml: see `shardkv group add --help`",
                EXIT_USAGE,
            )


def _confirm_plan(options: _RecoverOptions, plan: Plan, warnings: Sequence[str]) -> list[str]:
    """Print what the recovery `plan` will do, and ask for confirmation. Return the descriptions of what may be lost,
    followed by `warnings`."""
    groups = f"group {' and '.join(map(str, options.lost))}"
    losses = [f"{what}. May be lost: {loss}" for what, loss in plan.lines()]
    head = "A recovery runs already. These shards are left" if plan.posted else f"The shards of {groups} come back"
    click.echo("\n  ".join([f"{head}:", *(losses or ["none"])]), err=True)
    click.echo(
        f"Stop all machines of {groups}, and keep them off. A majority of them that runs and cannot reach the controllers "
        "would take writes from clients that have not seen the change, and those writes would be lost.",
        err=True,
    )
    for warning in warnings:
        click.echo(f"Warning: {warning}.", err=True)
    confirm(f"Give up {groups} forever?", yes=options.yes)
    return [*losses, *warnings]


async def _prepare_target_groups(options: _RecoverOptions, routing: Routing) -> PeerAddressesByGid:
    """Return the groups of --to, each with its peers' addresses if it is not in the configuration yet, and otherwise
    with none.

    In a cluster of `shardkv up`, such new groups are created and started here.
    """
    from shardkv.tools.cluster.local import CLUSTER_START_TIMEOUT_S, LocalCluster

    found: dict[int, dict[str, str]] = {gid: {} for gid in options.targets}
    for gid in found.keys() - routing.current.groups.keys():
        assert options.folder is not None, "it was checked"
        cluster = LocalCluster(options.folder, print_progress)
        if cluster.manifest.local:
            sizes = [len(group.addresses) for lost, group in cluster.manifest.groups.items() if lost in options.lost]
            with cluster.locked(there=True):
                cluster._start_group(gid, max(sizes, default=3))
            await cluster.leader(gid, CLUSTER_START_TIMEOUT_S)
        found[gid] = cluster.addresses(gid)
    return found
