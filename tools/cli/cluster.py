"""`shardkv up`, `down`, `peer` and `group`: the commands that start, stop and change a cluster's peers and groups."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import click

from shardkv import shell
from shardkv.places import MANIFEST_FILE, settings_file
from shardkv.store.presence import exists, is_dir, is_file
from shardkv.tools.cli.common import (
    FullHelpGroup,
    dir_option,
    interrupt_on_sigterm,
    json_option,
    one_line_errors,
    print_json,
    print_progress,
    refuse_copied_folder,
    run_async_or_fail,
)
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands
from shardkv.tools.cli.serve import checked_addresses, setting_options
from shardkv.tools.cluster.files.setting_table import TUNING_SETTINGS, option_name, setting_attributes_of
from shardkv.tools.cluster.fork_server import preload_peer_modules
from shardkv.tools.common.failure import EXIT_UNREACHABLE, EXIT_USAGE, fail, warn


def _local_cluster(folder: Path) -> Any:
    from shardkv.tools.cluster.local import LocalCluster

    return LocalCluster(folder, print_progress)


def _run_on_cluster(folder: Path, work: Callable[[Any], Awaitable[Any]]) -> Any:
    refuse_copied_folder(folder)
    return run_async_or_fail(lambda: work(_local_cluster(folder)))


@click.command()
@click.option("--ctrl-peers", default=3, show_default=True, help="Controller peers of a new cluster (1, 3, 5, 7).")
@click.option("--groups", default=2, show_default=True, help="Shard groups of a new cluster.")
@click.option("--replicas", default=3, show_default=True, help="Peers of each shard group.")
@setting_options(lambda row: row.up)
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
    type=click.Path(exists=True, path_type=Path),
    metavar="FOLDER",
    help="A new cluster begins with all keys of this folder, which `shardkv.open` has made.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Return when the cluster is up. Without this, run until Ctrl-C.",
)
@dir_option
@json_option
def up(
    ctrl_peers: int,
    groups: int,
    replicas: int,
    redis: int,
    source: Path | None,
    detach: bool,
    folder: Path,
    as_json: bool,
    **settings: Any,
) -> None:
    """Start a cluster on this machine. If there is one already, start it again with its data.

    If some of its peers are running, `up` starts the others and returns, as with --detach.

    \b
    Examples: shardkv up --detach
              shardkv up --from notes --detach
    --json: started [name], running [name], troubles {name: text}.
    """
    preload_peer_modules()
    from shardkv.tools.cluster.layout import Layout
    from shardkv.tools.cluster.old_keys import token_and_tls_notice_lines

    with one_line_errors():
        settings |= _check_options_and_read_tuning(folder)
        _warn_of_odd_options(folder, redis, settings["shards"], source)

    async def work(cluster: Any) -> None:
        with _open_store_to_start_from(source, folder, settings["shards"]) as keys:
            layout = Layout(
                ctrl_peers=1 if settings["store"] == "kvsrv" and not _is_option_given("ctrl_peers") else ctrl_peers,
                groups=groups,
                replicas=replicas,
                redis=redis,
                source=keys,
                **settings,
            )
            report, steps = await _up(cluster, layout)
        if as_json:
            print_json({"started": report.started, "running": report.running, "troubles": report.troubles})
        else:
            click.echo(f"{folder}: {len(report.started)} peers started, {len(report.running)} were running already")
        access = token_and_tls_notice_lines(folder, cluster.manifest) if source else ()
        for text in (*access, *report.troubles.values(), *steps):
            warn(add_dir_to_suggested_commands(text))
        if not detach and not report.running:
            await _stop_on_interrupt(cluster)
        elif report.troubles:
            sys.exit(EXIT_UNREACHABLE)

    interrupt_on_sigterm()
    _run_on_cluster(folder, work)


async def _up(cluster: Any, layout: Any) -> tuple[Any, list[str]]:
    """Start `cluster` with `layout`. Return the report of `LocalCluster.up`, and a description of each operator step
    that is still unfinished."""
    from shardkv.tools.cluster.errors import ClusterError, TooFewPeers
    from shardkv.tools.cluster.remote.running import open_cluster
    from shardkv.tools.cluster.remote.survey import operator_steps_after_up

    async def left(*, is_up: bool) -> list[str]:
        async with open_cluster(cluster._known()) as remote:
            return [str(step) for step in await operator_steps_after_up(remote, cluster._situation(), is_up=is_up)]

    is_new = not exists(cluster.folder / MANIFEST_FILE)
    try:
        report = await cluster.up(layout)
    except TooFewPeers as error:
        raise ClusterError("; ".join([str(error), *await left(is_up=False)])) from error
    return report, [] if is_new else await left(is_up=True)


def _warn_of_odd_options(folder: Path, redis: int, shards: int, source: Path | None) -> None:
    """Warn about options of `up` that may not do what the user intends, before anything is created."""
    from shardkv.tools.cluster.files.claim import non_cluster_file_names, refuse_store_or_peer_directory
    from shardkv.tools.cluster.files.settings import read_manifest

    manifest = read_manifest(folder)
    if manifest is None:
        refuse_store_or_peer_directory(folder)
        if others := non_cluster_file_names(folder):
            warn(
                f"{folder} has other files, such as {others[0]!r:.60}: they stay, and the cluster's are put beside them"
            )
    count = shards if manifest is None else manifest.shards
    if source is not None and is_dir(source) and manifest is None and count > 1:
        one_shard = shell.command("shardkv up", from_=source, groups=1, shards=1)
        warn(
            f"{source} has one shard, and the cluster will have {count}. A transaction across keys, or a write with lock=, "
            f"then needs its keys in one shard: give them the same hash tag, as in {{user7}}:name. To keep a single shard, "
            f"use `{one_shard}` with a new --dir"
        )
    if redis and count > 1 and not _is_option_given("shards") and (manifest is None or not manifest.redis):
        warn(
            f"the cluster has {count} shards, and MULTI and MSET work only on keys of one shard: give such keys the same "
            f"hash tag, as in {{user7}}:name. For a single shard, as in one Redis, make a new cluster with "
            f"`{shell.command('shardkv up', groups=1, shards=1, redis=redis)}` in a new --dir"
        )


def _open_store_to_start_from(source: Path | None, folder: Path, shards: int) -> AbstractContextManager[Any]:
    """Open the embedded store `source` as the initial keys for the cluster in `folder`. The context manager yields None
    if there is no `source`.

    `shards` is used only if the cluster does not exist yet.
    """
    if source is None:
        return nullcontext()
    if is_file(source):
        fail(f"--from takes a folder, and {source} is a file: for a backup, use `shardkv restore`", EXIT_USAGE)
    from shardkv.tools.cluster.files.settings import read_manifest
    from shardkv.tools.cluster.procedures.folder_source import open_embedded_key_source

    manifest = read_manifest(folder)
    return open_embedded_key_source(source, shards if manifest is None else manifest.shards, folder)


async def _stop_on_interrupt(cluster: Any) -> None:
    """Wait for Ctrl-C, and then stop the cluster."""
    import trio

    print_progress("press Ctrl-C to end the cluster")
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await cluster.down()


def _is_option_given(option: str) -> bool:
    source = click.get_current_context().get_parameter_source(option)
    return source is not None and source is not click.core.ParameterSource.DEFAULT


def _check_options_and_read_tuning(folder: Path) -> dict[str, Any]:
    """Return the `TUNING_SETTINGS` settings of the existing cluster in `folder`, or {} if there is no cluster.

    Fail if an option on the command line contradicts that cluster, because `up` does not change an existing cluster's
    settings.
    """
    from shardkv.tools.cluster.files.settings import read_manifest

    manifest = read_manifest(folder)
    if manifest is None:
        return {}
    tuning = setting_attributes_of(manifest, TUNING_SETTINGS)
    there = {"ctrl_peers": len(manifest.controllers), **setting_attributes_of(manifest)}
    there["groups"] = sum(gid > 0 and group.active for gid, group in manifest.groups.items())
    there["replicas"] = max(len(group.addresses) for gid, group in manifest.groups.items() if gid)
    for option, value in there.items():
        asked = click.get_current_context().params.get(option)
        if _is_option_given(option) and asked != value:
            name = option_name(option) + (f" {asked}" if asked is not True else "")
            made = f"with {value}" if value is not False else "without"
            way = f": set `{option}` in {folder / MANIFEST_FILE}" if option in tuning else ""
            fail(f"{name}: the cluster in {folder} was made {made}, and `up` does not change it{way}", EXIT_USAGE)
    return tuning


@click.command()
@dir_option
@json_option
def down(folder: Path, as_json: bool) -> None:
    """Stop all peers. Leaders transfer leadership first if they can.

    \b
    Example: shardkv down
    --json: ended [name].
    """
    from shardkv.store.semaphores import remove_all_unused_semaphores

    remove_all_unused_semaphores()  # first, because the cluster may have been deleted
    # Also in a copy: it stops only the peers that run from this directory.
    names = run_async_or_fail(lambda: _local_cluster(folder).down())
    print_json({"ended": names}) if as_json else click.echo(f"{len(names)} peers ended")


@click.group(cls=FullHelpGroup)
def peer() -> None:
    """Manage one peer (node). Peers are named server-GROUP-NUMBER.

    \b
    Example: shardkv peer kill server-0-1
    """


async def _stop_peer(cluster: Any, name: str) -> None:
    """Stop a peer, and warn once if its group cannot serve without it."""
    from shardkv.tools.cluster.procedures.members import quorum_warning_for_stop

    if warned := await quorum_warning_for_stop(cluster, name):
        warn(warned)
    await cluster.stop(name)
    if not warned and (line := await quorum_warning_for_stop(cluster, name, is_stopped=True)):
        warn(line)


def _define_peer_command(name: str, text: str, example: str) -> None:
    usage = f"shardkv peer {name} {example}"  # tidy: both are fixed texts

    @peer.command(name, help=f"{text}\n\n\b\nExample: {usage}\n--json: name, done.")
    @click.argument("peer_name", metavar="NAME")
    @dir_option
    @json_option
    def command(peer_name: str, folder: Path, as_json: bool) -> None:
        async def work(cluster: Any) -> None:
            if name == "stop":
                await _stop_peer(cluster, peer_name)
            elif (done := getattr(cluster, name)(peer_name)) is not None:
                await done

        with one_line_errors():
            _run_on_cluster(folder, work)
        print_json({"name": peer_name, "done": name}) if as_json else click.echo(f"{peer_name}: {name} done")


_define_peer_command("kill", "Kill the peer with SIGKILL.", "server-0-1")
_define_peer_command(
    "stop", "Stop the peer after a leadership transfer. Warns if its group loses quorum.", "server-1-0"
)
_define_peer_command("start", "Start the peer from its data directory, and wait until it listens.", "server-0-1")
_define_peer_command("pause", "Suspend the peer with SIGSTOP. Its connections stay open.", "server-2-0")
_define_peer_command("resume", "Continue a paused peer (SIGCONT).", "server-2-0")


@peer.command("replace")
@click.argument("peer_name", metavar="NAME")
@dir_option
@json_option
def replace(peer_name: str, folder: Path, as_json: bool) -> None:
    """Replace a peer's lost or corrupt data directory. The peer then catches up from its group.

    A majority of the group must be running. The old directory is renamed to NAME.replaced. If it is a symlink or a
    mount point, or has unrelated files, the old data moves to its subdirectory `replaced` instead. Older copies
    are kept.

    In a `shardkv up` cluster, the peer is also started. In a `shardkv init` cluster, run this command on the peer's
    machine, with NAME.toml in --dir. Then start the peer with `shardkv serve NAME.toml`, without --new.

    \b
    Examples: shardkv peer replace server-1-2
              shardkv peer replace server-1-2 --dir three
    --json: name, done, recover_to [term, index].
    """
    preload_peer_modules()

    async def work(cluster: Any) -> Any:
        from shardkv.tools.cluster.procedures.replacement import replace_peer

        return await replace_peer(cluster, peer_name)

    with one_line_errors():
        at = _run_on_cluster(folder, work)
    if as_json:
        print_json({"name": peer_name, "done": "replace", "recover_to": list(at)})
    else:
        see = add_dir_to_suggested_commands("see `shardkv status`")
        click.echo(f"{peer_name} has a new disk, and recovers up to {at.term}:{at.index}: {see}")


@peer.command("add")
@click.argument("peer_name", metavar="NAME")
@click.option("--address", metavar="HOST:PORT", help="The new peer's address. Only for a cluster of `shardkv init`.")
@click.option("--wait", is_flag=True, help="Wait until the peer is a voter, even in a `shardkv init` cluster.")
@dir_option
@json_option
def add_member(peer_name: str, address: str | None, wait: bool, folder: Path, as_json: bool) -> None:
    """Add a peer to a running group. It is a learner first, and votes when it has caught up.

    Its number must be the next one that the group has never used. If the command is interrupted, run it again.
    Another address for the same peer is refused.

    If `shardkv up` runs the cluster, the peer is started, and the command waits until it votes. If `shardkv init` made
    it, the command writes the peer's files into --dir. Copy them to its machine, and run
    `shardkv serve --new NAME.toml` there. A peer without a settings file needs no files: start it before this command.

    \b
    Examples: shardkv peer add server-0-3
              shardkv peer add server-1-3 --address 10.0.0.4:7100 --dir three
    --json: name, done, votes.
    """
    if address is None:  # as in a cluster of `shardkv up`
        preload_peer_modules()
    from shardkv.tools.cluster.procedures.members import add_peer

    given = () if address is None else checked_addresses("--address", address)
    if len(given) > 1:
        fail("--address: a peer has one address", EXIT_USAGE)
    votes = _run_on_cluster(folder, lambda cluster: add_peer(cluster, peer_name, *given, wait=wait))
    if as_json:
        print_json({"name": peer_name, "done": "add", "votes": votes})
    elif votes:
        click.echo(f"{peer_name} is a voter")
    elif not exists(settings_file(folder, peer_name)):
        click.echo(f"{peer_name} is a learner, and is running: it votes when it has caught up")
    else:
        start = shell.command("shardkv serve --new", settings_file(folder, peer_name))
        click.echo(f"{peer_name} is a learner: start it with `{start}`")


@peer.command("remove")
@click.argument("peer_name", metavar="NAME")
@dir_option
@json_option
def remove_member(peer_name: str, folder: Path, as_json: bool) -> None:
    """Permanently remove a peer from its group, even if it is down. A running peer transfers leadership and exits.

    Fails with exit code 2 if the remaining healthy voters would not form a majority. You can interrupt and rerun the
    command. In a `shardkv up` cluster, the peer's directory is kept as NAME.removed.

    \b
    Example: shardkv peer remove server-0-0
    --json: name, done.
    """
    from shardkv.tools.cluster.procedures.members import remove_peer

    _run_on_cluster(folder, lambda cluster: remove_peer(cluster, peer_name))
    print_json({"name": peer_name, "done": "remove"}) if as_json else click.echo(f"{peer_name} is removed")


@click.group(cls=FullHelpGroup)
def group() -> None:
    """Commands for the shard groups of a cluster.

    \b
    Example: shardkv group add 3
    """


@group.command("add")
@click.argument("gid", type=click.IntRange(1))
@click.option("--replicas", default=3, show_default=True, help="Peers of a new group.")
@click.option("--address", metavar="HOST:PORT,...", help="Peer addresses. Only for a cluster of `shardkv init`.")
@dir_option
@json_option
def add(gid: int, replicas: int, address: str | None, folder: Path, as_json: bool) -> None:
    """Start group GID and add it to the configuration.

    If a cancelled join or leave has left the group with too few shards, this moves the rest of its share to it.

    If `shardkv init` made the cluster, this writes the files of the group's peers into --dir. Start each with `shardkv
    serve --new`. Then `shardkv ctrl join GID`, or this command again, adds the group.

    \b
    Examples: shardkv group add 3
              shardkv group add 2 --address 10.0.0.4:7200 --dir three
    --json: gid, done, joined.
    """
    if address is None:  # as in a cluster of `shardkv up`
        preload_peer_modules()
    from shardkv.tools.cluster.procedures.added_peer_files import add_remote_group

    given = () if address is None else checked_addresses("--address", address)

    def refuse_another_size(cluster: Any) -> None:
        there = cluster.manifest.groups.get(gid)
        if _is_option_given("replicas") and there is not None and len(there.addresses) != replicas:
            fail(
                f"--replicas {replicas}: group {gid} exists already, and has {len(there.addresses)}. Leave the option "
                "out, and change its size with `shardkv peer add` or `shardkv peer remove`",
                EXIT_USAGE,
            )

    async def work(cluster: Any) -> bool:
        if not cluster.manifest.local:
            if _is_option_given("replicas"):
                fail("--replicas: in a cluster of `shardkv init`, --address names the peers", EXIT_USAGE)
            return await add_remote_group(cluster, gid, given)
        if given:
            fail("--address: `shardkv up` runs this cluster, and chooses the ports itself", EXIT_USAGE)
        refuse_another_size(cluster)
        await cluster.add_group(gid, replicas)
        refuse_another_size(cluster)  # another command may have created the group meanwhile
        return True

    joined = _run_on_cluster(folder, work)
    if as_json:
        print_json({"gid": gid, "done": "add", "joined": joined})
    elif joined:
        click.echo(f"group {gid} has joined")
    else:
        files = folder / f"server-{gid}-*.toml"
        click.echo(f"start each of {files} with `shardkv serve --new`, or peers without files with `--found group`")
        join, recover = shell.command("shardkv ctrl join", gid, dir=folder), shell.command("shardkv recover", to=gid)
        click.echo(f"then `{join}`, unless it is for `{recover}`")


@group.command("remove")
@click.argument("gid", type=click.IntRange(1))
@dir_option
@json_option
def remove(gid: int, folder: Path, as_json: bool) -> None:
    """Remove group GID from the configuration. Its directories stay.

    In a `shardkv up` cluster, its peers are then stopped. In a cluster of `shardkv init` they keep running until you
    stop them.

    \b
    Example: shardkv group remove 3
    --json: gid, done.
    """
    _run_on_cluster(folder, lambda cluster: cluster.remove_group(gid))
    print_json({"gid": gid, "done": "remove"}) if as_json else click.echo(f"group {gid} has left")
