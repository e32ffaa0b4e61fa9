"""`shardkv ctrl`: the commands that show and change the shard configuration."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.shell import command
from shardkv.tools.cli.change_progress import moving_shard_lines, progress_bar
from shardkv.tools.cli.common import (
    FullHelpGroup,
    client_options,
    one_line_errors,
    open_status_line,
    print_json,
    resolve_addresses_and_token,
    run_async_or_fail,
    run_with_cluster,
)
from shardkv.tools.cli.parameters import add_dir_to_suggested_commands
from shardkv.tools.cli.rebuild import rebuild, renew
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_OUTCOME_UNKNOWN, EXIT_USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.client.router import Routing
    from shardkv.ctrler.api import ControllerClient, PastConfig, Repair
    from shardkv.ctrler.request_types import PeerAddressesByGid
    from shardkv.tools.cluster.remote.changes import Goal


CHANGE_DEADLINE_S = 60.0
QUERY_DEADLINE_S = 10.0
CANCEL_DEADLINE_S = 20.0
"""How long `ctrl cancel` waits by default. A change with a silent source ends by itself after about half of that."""
SLOW_GROUP_WARNING_S = 2.0
"""How long a group may take for a step of a change, other than "copy" and "recover", before the command warns that it
is waiting for that group."""
PROGRESS_REFRESH_S = 0.5
"""The interval at which the progress bar is redrawn."""


def ask_controllers[T](folder: Path, connect: str | None, work: Callable[[ControllerClient], Awaitable[T]]) -> T:
    """Connect to the controllers of the cluster that `folder` or `connect` names, and return the result of
    `work(client)`."""
    return run_with_cluster(
        resolve_addresses_and_token(folder, connect), lambda cluster: work(cluster.controllers), blocks=False
    )


@click.group(cls=FullHelpGroup)
def ctrl() -> None:
    """The shard configuration: which group owns which shard.

    \b
    Example: shardkv ctrl query
    """


ctrl.add_command(rebuild)
ctrl.add_command(renew)


@ctrl.command()
@click.option("--num", type=click.IntRange(0), help="Show this configuration instead of the current one.")
@client_options
def query(num: int | None, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Show the configuration, and the next one while a change runs.

    \b
    Example: shardkv ctrl query --num 1
    --json: num, shards [gid per shard], groups {gid: [server]}, next (number or null), addresses {gid: [address]}.
    """

    async def work(client: ControllerClient) -> tuple[Routing, PeerAddressesByGid]:
        from shardkv.ctrler.api import fetch_overview

        limit = deadline or QUERY_DEADLINE_S
        routing = await client.routing(num, deadline_s=limit)
        return routing, (await fetch_overview(client, limit)).peers if num is None else {}

    routing, peers = ask_controllers(folder, connect, work)
    config = routing.current
    # A configuration has the peers with which a group has joined. Some may have come and gone since.
    groups = {gid: list(peers.get(gid) or servers) for gid, servers in config.groups.items()}
    following = None if routing.next is None else routing.next.num
    if as_json:
        addresses = {gid: list(found) for gid, found in routing.addresses.items()}
        shards = list(config.shards)
        print_json({"num": config.num, "shards": shards, "groups": groups, "next": following, "addresses": addresses})
        return
    click.echo(f"configuration {config.num}" + (f", changing to {following}" if following else ""))
    for gid, servers in groups.items():
        owned = [str(s) for s, owner in enumerate(config.shards) if owner == gid]
        click.echo(f"  group {gid}: shards {' '.join(owned) or 'none'}  ({', '.join(servers)})")


@ctrl.command()
@client_options
def status(folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Show what the running change waits for: shards, steps and groups.

    \b
    Example: shardkv ctrl status
    --json: current, next, cancelled, cleaned, trouble, steps [[shard, step, gid, age in seconds]], waiting [request],
    left {gid: shards that are still to be deleted there}, copies [[shard, phase, bytes copied, bytes]],
    moved [shards, bytes], fallbacks (to a frozen copy, since this controller started),
    recoveries [[[request, lost gids, target gids, [[digest, name] of each copy], empty], num, done]].
    """
    from shardkv.ctrler.api import recoveries_in_status

    limit = deadline or QUERY_DEADLINE_S

    async def work(client: ControllerClient) -> tuple[dict[str, Any], Collection[int]]:
        found = await client.status(deadline_s=limit)
        return found, (await client.query(deadline_s=limit)).groups if found["left"] else ()

    found, members = ask_controllers(folder, connect, work)
    if as_json:
        print_json(found)
        return
    if found["next"] > found["current"]:
        what = f"change {found['next']} is cancelled" if found["cancelled"] else f"changing to {found['next']}"
        click.echo(f"configuration {found['current']}, {what}")
    else:
        click.echo(f"configuration {found['current']}, no change runs")
    for line in moving_shard_lines(found):
        click.echo(line)
    if found["fallbacks"]:
        click.echo(
            f"  moves that fell back to a frozen copy: {found['fallbacks']} (the leading controller's log says why)"
        )
    if found["trouble"]:
        click.echo(f"  trouble: {add_dir_to_suggested_commands(found['trouble'])}")
    for request in found["waiting"]:
        click.echo(f"  request {request.hex()} waits")
    for asked, _, done in recoveries_in_status(found):
        click.echo(f"  request {asked.id.hex()} is {'done' if done else 'unfinished'}: {asked}")
    for gid, count in found["left"].items():
        hint = "" if int(gid) in members else f"; if it never comes back: `{command('shardkv ctrl forget', gid)}`"
        what = "cleaned up there" if int(gid) in members else "deleted there"
        why = f"group {gid} does not answer, or runs on empty disks"
        click.echo(f"  {why}: {count} shards are still to be {what}{add_dir_to_suggested_commands(hint)}")


@ctrl.command()
@click.option("--first", default=1, type=click.IntRange(1), show_default=True)
@click.option("--last", type=click.IntRange(1))
@client_options
def history(
    first: int, last: int | None, folder: Path, connect: str | None, deadline: float | None, as_json: bool
) -> None:
    """List all configurations with their times.

    Each line has the number, when the change began (UTC), how long it took, and which group owned which shard. A
    rebuild, a recovery and a restore have a second line that says what was done. They may skip some numbers.

    \b
    Example: shardkv ctrl history
    --json: one object per configuration: num, begun_ms, in_force_ms, request, config, repair (rebuild, recovery, restore or
    null), note.
    """

    async def work(client: ControllerClient) -> tuple[list[PastConfig], dict[int, Repair]]:
        from shardkv.ctrler.api import fetch_repairs

        pasts = await client.history(first, last, deadline_s=deadline or QUERY_DEADLINE_S)
        return pasts, {one.num: one for one in (await fetch_repairs(client, deadline or QUERY_DEADLINE_S))[0]}

    pasts, made = ask_controllers(folder, connect, work)
    for past in pasts:
        repair = made.get(past.config.num)
        if as_json:
            row: dict[str, Any] = {"num": past.config.num, "begun_ms": past.begun_ms, "in_force_ms": past.in_force_ms}
            row |= {"repair": repair and repair.kind, "note": repair.text if repair else ""}
            print_json({**row, "request": past.request.hex(), "config": past.config.to_json()})
            continue
        when = datetime.fromtimestamp(past.begun_ms / 1000, UTC).isoformat(timespec="milliseconds")
        click.echo(f"{past.config.num:>4} {when} {past.in_force_ms - past.begun_ms:>6} ms  {past.config.to_json()}")
        if repair is not None:
            click.echo(f"     {repair.text}")


def _run_change(
    goal: Callable[[ControllerClient], Goal],
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """Carry out the configuration change that `goal` builds, and print the number of the resulting configuration."""

    async def work(client: ControllerClient) -> int:
        import trio

        from shardkv.errors import Maybe, Refused, Unavailable
        from shardkv.tools.cluster.remote.changes import request_change_and_wait, was_rebalance_cancelled

        wanted, limit = goal(client), deadline or CHANGE_DEADLINE_S

        async with trio.open_nursery() as nursery:
            nursery.start_soon(_show_progress, client)
            try:
                num = await request_change_and_wait(wanted, limit)
            except Maybe as late:
                fail(str(late), EXIT_OUTCOME_UNKNOWN)
            except Refused as refusal:
                with suppress(Unavailable):
                    if wanted.addresses and await was_rebalance_cancelled(
                        client, wanted.gid, await client.query(), limit
                    ):
                        add = command("shardkv group add", wanted.gid)
                        raise Refused(
                            f"{refusal}; the group lacks its share of the shards, which `{add}` moves"
                        ) from None
                raise
            nursery.cancel_scope.cancel()
        return num

    num = ask_controllers(folder, connect, work)
    print_json({"num": num}) if as_json else click.echo(f"configuration {num}")


async def _show_progress(client: ControllerClient) -> None:
    """Until cancelled, warn about each group that the running change is waiting for, since its peers may not have been
    started. On a terminal, also draw a progress bar."""
    import trio

    from shardkv.errors import KvError

    named: set[int] = set()
    with open_status_line() as draw:
        while True:
            await trio.sleep(PROGRESS_REFRESH_S if sys.stderr.isatty() else SLOW_GROUP_WARNING_S)
            with suppress(KvError):  # if the controllers are silent, the change itself says so
                found = await client.status()
                steps = found["steps"]
                silent = {
                    gid
                    for _, step, gid, age in steps
                    if age >= SLOW_GROUP_WARNING_S and step not in ("copy", "recover")
                }
                for gid in sorted(silent - named):
                    draw("")
                    warn(f"the change waits for group {gid}: are all its peers running?")
                named |= silent
                draw(progress_bar(found))


@ctrl.command()
@click.argument("gid", type=click.IntRange(1))
@click.option(
    "--address", "addresses", multiple=True, help="host:port of a peer of the group. Repeat it for each peer."
)
@client_options
def join(
    gid: int, addresses: tuple[str, ...], folder: Path, connect: str | None, deadline: float | None, as_json: bool
) -> None:
    """Add group GID and rebalance the shards. Without --address, the addresses are read from the cluster's directory.

    \b
    Example: shardkv ctrl join 2
    --json: num (of the configuration that it made).
    """
    from shardkv.tools.cluster.remote.changes import join_goal

    known, limit = _checked_addresses(addresses) or _group_addresses_or_fail(folder, gid), deadline or CHANGE_DEADLINE_S
    if connect is None and not ask_controllers(folder, None, lambda client: client.query(deadline_s=limit)).num:
        from shardkv.tools.cluster.procedures.added_peer_files import refuse_if_ever_configured

        run_async_or_fail(lambda: refuse_if_ever_configured(folder, gid))
    _run_change(lambda client: join_goal(client, gid, known), folder, connect, deadline, as_json)


def _checked_addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    from shardkv.raftlog.net.address import parse_address_list

    try:
        return parse_address_list(addresses) if addresses else ()
    except ValueError as error:
        fail(f"--address: {error}", EXIT_USAGE)


def _group_addresses_or_fail(folder: Path, gid: int) -> tuple[str, ...]:
    from shardkv.tools.cluster.files.settings import need_manifest
    from shardkv.tools.cluster.remote.refresh import fetch_group_addresses

    with one_line_errors():
        manifest = need_manifest(folder)
    groups, address = manifest.groups, None if manifest.local or gid in manifest.groups else "HOST:PORT"
    add = command("shardkv group add", gid, address=address, dir=folder)
    if gid in groups and not groups[gid].active:
        fail(
            f"group {gid} was removed, and its peers have ended: unless it was given up, `{add}` adds it again",
            EXIT_USAGE,
        )
    if gid not in groups:
        fail(f"cluster.toml has no group {gid}: if its peers run, use --address; `{add}` makes a new one", EXIT_USAGE)
    return groups[gid].addresses if manifest.local else run_async_or_fail(lambda: fetch_group_addresses(manifest, gid))


@ctrl.command()
@click.argument("gid", type=click.IntRange(1))
@client_options
def leave(gid: int, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Remove group GID and move its shards. The last group cannot leave while it holds data.

    \b
    Example: shardkv ctrl leave 1
    --json: num.
    """
    from shardkv.tools.cluster.remote.changes import leave_goal

    _run_change(lambda client: leave_goal(client, gid), folder, connect, deadline, as_json)


@ctrl.command()
@click.argument("shard", type=click.IntRange(0))
@click.argument("gid", type=click.IntRange(1))
@client_options
def move(shard: int, gid: int, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Move SHARD to group GID.

    \b
    Example: shardkv ctrl move 3 2
    --json: num.
    """
    from shardkv.tools.cluster.remote.changes import move_goal

    _run_change(lambda client: move_goal(client, shard, gid), folder, connect, deadline, as_json)


@ctrl.command()
@click.argument("request", required=False)
@click.option(
    "--accept-loss", is_flag=True, help="Do not wait for an unreachable group. Writes that only it has are lost."
)
@client_options
def cancel(
    request: str | None,
    accept_loss: bool,
    folder: Path,
    connect: str | None,
    deadline: float | None,
    as_json: bool,
) -> None:
    """Cancel the running change, or the one of REQUEST.

    Shards that have not moved yet stay at their old group. Shards that the new group already serves stay there. If a
    group does not answer, it is not known whether it serves a shard, and the change waits for it. If the group never
    comes back, --accept-loss ends the change. Writes that only this group had are lost, so stop its peers first.

    An unfinished recovery can be cancelled at every stage. Its groups stay retired, and wait for another recovery.

    \b
    Examples: shardkv ctrl cancel
              shardkv ctrl cancel 8f0c5a1de2b34c7796a0e1d2c3b4a596
    --json: num of the change (0 if it had not begun), over, too_late (it was carried out).
    Exit codes: 1 it was too late, 4 the change is cancelled but has not ended yet.
    """

    async def work(client: ControllerClient) -> tuple[int, dict[str, Any], bool]:
        import trio

        limit = deadline or QUERY_DEADLINE_S
        num = await client.cancel(_parse_request_id(request), accept_loss=accept_loss, deadline_s=limit)
        found = await client.status(deadline_s=limit)
        with trio.move_on_after(deadline or CANCEL_DEADLINE_S):
            while num and found["current"] < num:
                await trio.sleep(0.1)
                found = await client.status(deadline_s=limit)
        if not num or found["current"] < num:
            return num, found, False
        (past,) = await client.history(num, num, deadline_s=limit)
        state, _, _ = await client.request_state(past.request, deadline_s=limit)
        return num, found, state == "done"

    num, found, too_late = ask_controllers(folder, connect, work)
    over = found["current"] >= num
    if as_json:
        print_json({"num": num, "over": over, "too_late": too_late})
    elif too_late:
        click.echo(f"too late: change {num} was carried out")
    elif not num:
        click.echo("cancelled before it began")
    elif over:
        click.echo(
            add_dir_to_suggested_commands(f"change {num} is over: `shardkv ctrl query` shows who has which shard")
        )
    else:
        click.echo(f"change {num} is cancelled, and waits:")
        for shard, step, gid, _ in found["steps"]:
            click.echo(f"  shard {shard}: {step} at group {gid}")
        # Only the wait for a target can be endless. That for a source ends by itself.
        if not accept_loss and any(step == "withdraw" for _, step, _, _ in found["steps"]):
            way = "if the group of a withdraw never comes back: `shardkv ctrl cancel --accept-loss`"
            click.echo(add_dir_to_suggested_commands(way))
    if too_late or not over:
        sys.exit(EXIT_NEGATIVE if too_late else EXIT_OUTCOME_UNKNOWN)


def _parse_request_id(text: str | None) -> bytes | None:
    try:
        return None if text is None else bytes.fromhex(text)
    except ValueError:
        fail(f"not a request: {text!r}; `shardkv ctrl status` lists the requests that wait", EXIT_USAGE)


@ctrl.command()
@click.argument("request")
@client_options
def request(request: str, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Show the outcome of a join, leave or move that timed out.

    The error message of that command contains the REQUEST, 32 hex digits. `ctrl status` also shows it while it waits,
    and `ctrl history --json` afterwards.

    \b
    Example: shardkv ctrl request 8f0c5a1de2b34c7796a0e1d2c3b4a596
    --json: state (waits, runs, done, cancelled, unknown), num of its configuration, why it was cancelled.
    """
    wanted = _parse_request_id(request) or b""
    limit = deadline or QUERY_DEADLINE_S
    state, num, why = ask_controllers(folder, connect, lambda client: client.request_state(wanted, deadline_s=limit))
    if as_json:
        print_json({"state": str(state), "num": num, "why": why})
    elif state == "unknown":
        click.echo(state)
        click.echo("No change of this request waits, runs or has run. It was dropped, or has not arrived.", err=True)
    else:
        click.echo(": ".join(part for part in (str(state), f"configuration {num}" if num else "", why) if part))


@ctrl.command()
@click.argument("gid", type=click.IntRange(1))
@client_options
def forget(gid: int, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Stop trying to delete old shards at group GID, which is gone forever.

    After a group has left, its old shards are deleted. If it does not answer, the controllers try again and again, and
    `ctrl status` says so. This command ends that.

    \b
    Example: shardkv ctrl forget 3
    --json: gid.
    """
    ask_controllers(folder, connect, lambda client: client.forget(gid, deadline_s=deadline or QUERY_DEADLINE_S))
    print_json({"gid": gid}) if as_json else click.echo(f"nothing is left to do at group {gid}")
