"""`shardkv ctrl rebuild` and `shardkv ctrl renew`: the commands that replace the controllers after they have lost their
majority."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from shardkv.config import MAX_GID
from shardkv.shell import command
from shardkv.tools.cli.common import (
    client_options,
    confirm,
    dir_option,
    json_option,
    print_json,
    print_progress,
    refuse_copied_folder,
    resolve_addresses_and_token,
    run_async_or_fail,
    run_with_cluster,
    yes_option,
)
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands
from shardkv.tools.common.failure import EXIT_UNREACHABLE, fail

if TYPE_CHECKING:
    from shardkv.config import ShardConfig
    from shardkv.ctrler.api import ControllerClient, Repair
    from shardkv.ctrler.request_types import PeerAddressesByGid

REBUILD_DEADLINE_S = 60.0
CONTROLLER_PROBE_TIMEOUT_S = 10.0
REBUILD_MAY_CONTINUE_NOTE = (
    "the controllers may still finish the rebuild. If `shardkv status` still asks for one, run it again"
)

LOST_WITH_CONTROLLERS_NOTE = (
    "Lost with the old controllers: the history of the configurations, changes that were not finished, and all tokens "
    "except admin.token. Make the tokens again with `shardkv token add`."
)


@click.command()
@click.option(
    "--lost",
    multiple=True,
    type=click.IntRange(1, MAX_GID),
    metavar="GID",
    help="Skip this group, and leave its shards for `shardkv recover`. Repeat it for each group.",
)
@client_options
def rebuild(lost: tuple[int, ...], folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Rebuild the configuration on new, empty controllers from the shard groups. Safe to interrupt and rerun.

    Every group must be reachable. An unfinished move is rolled back, unless its target already serves the shard. The
    old controllers are rejected from then on. The configuration history and all tokens except admin.token are lost.

    Create the empty controllers with `shardkv ctrl renew`. In a `shardkv up` cluster this happens automatically if most
    of the controllers' directories are gone.

    \b
    Example: shardkv ctrl rebuild
    --json: num, shards [gid per shard], lost [gid of each group that waits for `shardkv recover`], note.
    """
    from shardkv.tools.cluster.procedures.renewal import record_repair_in_manifest

    groups = {} if connect is not None else run_async_or_fail(lambda: _prepare_and_list_group_addresses(folder))
    known = resolve_addresses_and_token(folder, connect)
    config, made, retired = run_with_cluster(
        known, lambda cluster: _rebuild(cluster.controllers, groups, lost, deadline), blocks=False
    )
    if connect is None:
        record_repair_in_manifest(folder, retired)
    if as_json:
        print_json({"num": config.num, "shards": config.shards, "lost": made.lost, "note": made.text})
        return
    click.echo(f"configuration {config.num}: {made.text}")
    for gid in sorted(config.groups.keys() - set(made.lost)):
        click.echo(f"  group {gid}: shards {' '.join(map(str, config.shards_of(gid))) or 'none'}")
    if made.lost:
        waiting = (str(shard) for shard, gid in enumerate(config.shards) if gid in made.lost)
        click.echo(f"  lost group {' or '.join(map(str, made.lost))}: shards {' '.join(waiting)}")
    click.echo(add_dir_to_suggested_commands(LOST_WITH_CONTROLLERS_NOTE))
    if made.lost:
        click.echo(add_dir_to_suggested_commands("Next comes a recovery: `shardkv status` names the commands"))


async def _prepare_and_list_group_addresses(folder: Path) -> PeerAddressesByGid:
    """Prepare the cluster in `folder` for a rebuild, and return the addresses of its active shard groups from
    cluster.toml.

    In a cluster of `shardkv up`, this renews the controllers if they are lost, and otherwise starts them if any of the
    cluster's peers is running.
    """
    from shardkv.tools.cluster.copied_directory import refuse_copied_directory
    from shardkv.tools.cluster.local import LocalCluster
    from shardkv.tools.cluster.old_keys import refuse_half_restored
    from shardkv.tools.cluster.procedures.renewal import are_controllers_lost, renew_controllers, start_controllers

    cluster = LocalCluster(folder, print_progress)
    await refuse_copied_directory(cluster)
    refuse_half_restored(cluster.manifest)

    async def still_lost() -> None:
        if not are_controllers_lost(cluster):
            fail("another command has just renewed the controllers: run this again", EXIT_UNREACHABLE)

    if are_controllers_lost(cluster):
        await renew_controllers(cluster, last_check=still_lost)
    elif cluster.manifest.local and cluster.running():
        await start_controllers(cluster)
    manifest = cluster.manifest
    return {gid: manifest.addresses(gid) for gid, group in manifest.groups.items() if gid and group.active}


async def _rebuild(
    client: ControllerClient, groups: PeerAddressesByGid, lost: tuple[int, ...], deadline: float | None
) -> tuple[ShardConfig, Repair, set[int]]:
    from shardkv.ctrler import api
    from shardkv.ctrler.rebuild import REPAIR_CALL_TIMEOUT_S
    from shardkv.errors import Maybe, Unavailable
    from shardkv.raftlog.net.base import was_turned_away

    limit = deadline or REBUILD_DEADLINE_S
    try:
        await client.query(deadline_s=min(limit, CONTROLLER_PROBE_TIMEOUT_S))
    except Unavailable as silence:
        if was_turned_away(silence):
            raise
        fail(f"{silence}. A rebuild needs new controllers that run: see `shardkv ctrl renew`", EXIT_UNREACHABLE)
    print_progress("asking the groups for their shards")
    try:
        num = await api.rebuild(client, groups, sorted(set(lost)), limit)
    except Maybe as late:
        short = f" with a longer --deadline, since an unreachable group is named after {REPAIR_CALL_TIMEOUT_S:g} s" * (
            limit < 2 * REPAIR_CALL_TIMEOUT_S
        )
        raise Maybe(f"the rebuild did not end in {limit:g} s: {REBUILD_MAY_CONTINUE_NOTE}{short}") from late
    except KeyboardInterrupt:
        raise KeyboardInterrupt(REBUILD_MAY_CONTINUE_NOTE) from None
    made, retired = await api.fetch_repairs(client)
    return await client.query(num), next(one for one in made if one.num == num), retired


@click.command()
@click.option(
    "--ctrl",
    "addresses",
    multiple=True,
    metavar="HOST:PORT",
    help="A controller's new address. Repeat for each, in order.",
)
@yes_option
@dir_option
@json_option
def renew(addresses: tuple[str, ...], yes: bool, folder: Path, as_json: bool) -> None:
    """Replace all controllers with new, empty ones, before `shardkv ctrl rebuild`.

    Use this after the controllers have permanently lost their majority (quorum). Stop the old ones first. Their local
    directories are kept as NAME.replaced. In a `shardkv up` cluster the new controllers are started. In a `shardkv
    init` cluster, copy the new settings files to their machines, move the old data away, and run `shardkv serve --new`.

    \b
    Example: shardkv ctrl renew
    --json: files [path of each settings file that was written].
    """
    from shardkv.tools.cli.serve import checked_addresses
    from shardkv.tools.cluster.local import LocalCluster
    from shardkv.tools.cluster.procedures.renewal import refuse_if_controllers_work, renew_controllers

    new = checked_addresses("--ctrl", ",".join(addresses)) if addresses else ()
    cluster = LocalCluster(folder, print_progress)
    refuse_copied_folder(folder)
    if not yes:
        run_async_or_fail(lambda: refuse_if_controllers_work(cluster.manifest))
    confirm(f"{LOST_WITH_CONTROLLERS_NOTE}\nGive up the old controllers?", yes=yes)
    files = run_async_or_fail(
        lambda: renew_controllers(cluster, new, lambda: refuse_if_controllers_work(cluster.manifest))
    )
    if yes:
        click.echo(add_dir_to_suggested_commands(LOST_WITH_CONTROLLERS_NOTE), err=True)
    if as_json:
        print_json({"files": [str(file) for file in files]})
        return
    for file in files:
        if file.name.startswith("server-0-"):
            click.echo(f"{file}: copy it to its machine, move old data there away, and run `shardkv serve --new`")
    if files:
        found = command("", found="group", incarnations=",".join(map(str, cluster.manifest.groups[0].incarnations)))
        click.echo(f"Controllers without settings files need `{found}` instead")
    if new:
        click.echo(
            f'The peers of living groups need `controllers = "{",".join(new)}"`, and a restart if that is new to them. '
            f"It is set in their files in {folder}: edit those on other machines"
        )
    when = "Then" if files else "The new controllers run. Next"
    click.echo(add_dir_to_suggested_commands(f"{when}: `shardkv ctrl rebuild`, as `shardkv status` says"))
