"""The health survey of a running cluster, for `shardkv status`. `shardkv.tools.cluster.remote.health` says what the
peers' answers mean.

If a problem may be transient, such as an election, a shard move, a lag or a missing connection, all peers are polled
again for about `PROBLEM_GRACE_PERIOD_S`, or longer with long election timeouts. At the end a client reads each served
shard, as a program would.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from random import SystemRandom

import trio

from shardkv.client.api import make_client
from shardkv.client.controller_caller import ASK_ALL_TIMEOUT_S
from shardkv.client.in_flight import call_each_concurrently
from shardkv.ctrler import api
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import KvError, Unavailable
from shardkv.peer.status import PROBLEM_GRACE_PERIOD_S, PeerStatus
from shardkv.places import peer_name
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster.remote.health import GroupHealth, Health, MissingConnection, judge_group, unserved_shards
from shardkv.tools.cluster.remote.old_level import old_level_steps
from shardkv.tools.cluster.remote.peer_calls import (
    STATUS_TIMEOUT_S,
    display_state,
    running_peer_rows,
    runs_custom_machine,
)
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.cluster.remote.search import ROUTING_TIMEOUT_S, ControllerView, fetch_controller_view
from shardkv.tools.cluster.remote.unfinished import (
    ClusterSituation,
    OperatorStep,
    gid_from_peer_name,
    pending_operator_steps,
)
from shardkv.tools.common.recovery_text import UnfinishedRecoveryRequest

FIRST_POLL_BACKOFF_S = 0.1
"""The pause between the first two polls. It doubles after each poll, up to half of `STATUS_TIMEOUT_S`."""
MAX_WAITS_FOR_CONNECTIONS = 3
"""How often newly missing connections may start the wait anew. Without a limit, a peer that keeps restarting could make
it endless."""


async def survey(cluster: RunningCluster, situation: ClusterSituation) -> Health:
    """Poll the cluster and return its health. `situation` is what its directory shows. Raises the errors of
    `PeerSearch.require_answer`."""
    health = await _poll_until_settled(cluster, situation)
    found = [row["address"] for row in health.groups[0].members if row["address"]]
    return await _probe_shard_reads(cluster.rpc, found if cluster.known.seeds else cluster.known.contacts, health)


async def operator_steps_after_up(
    cluster: RunningCluster, situation: ClusterSituation, *, is_up: bool
) -> list[OperatorStep]:
    """Return the steps that are left for the operator after `shardkv up`. `is_up` says that every group has a leader.
    Only the controllers are asked, unless they do not answer."""
    with suppress(KvError):  # then only the directory's information is used
        if 0 not in situation.down:
            situation = await _with_controller_view(
                situation, await fetch_controller_view(cluster.controllers, ROUTING_TIMEOUT_S)
            )
    if is_up and situation.num is None:
        # Controllers without a state elect a leader too, so only their statuses show that they never answer.
        with suppress(KvError):
            health = await _poll_once(cluster, situation, {})
            if renewal := [step for step in health.steps if step.kind == "renew"]:
                return renewal
    alive = frozenset(name for name, pid in cluster.known.pids.items() if pid is not None)
    steps = pending_operator_steps(
        replace(situation, leading=situation.groups if is_up else frozenset(), running=alive)
    )
    return [step for step in steps if step.is_due or not is_up]


async def survey_group(cluster: RunningCluster, gid: int) -> GroupHealth:
    """Return the health of group `gid`, without waiting for other groups to settle. `GroupHealth.survives` then says
    whether it can do without a peer. Raises `Unavailable` if neither the directory nor the controllers know the group.
    """
    groups = (await _poll_until_settled(cluster, ClusterSituation(), gid)).groups
    if gid not in groups:
        raise Unavailable(f"no peer of group {gid} is known")
    return groups[gid]


async def _probe_shard_reads(rpc: RpcClient, controllers: Sequence[str], health: Health) -> Health:
    """Read each served shard with a new client of these `controllers`, and return `health` with the unreadable ones
    added. A shard can be served and still unreadable, because a client knows only the addresses that the controllers
    give it."""
    routing = health.routing
    if routing is None or not routing.current.num:
        return health
    kv = make_client(
        rpc, controllers, SystemRandom(), deadline_s=ASK_ALL_TIMEOUT_S + PROBLEM_GRACE_PERIOD_S + health.election_s()
    )
    failed: dict[int, str] = {}

    async def read(shard: int) -> None:
        gid = routing.current.shards[shard]
        if gid not in failed:  # or many shards would take many deadlines
            try:
                await kv._page(shard, b"", b"", 1)
            except KvError as error:
                failed.setdefault(gid, str(error))
                raise
            if kv._router._routing is not None and kv._router._routing.age < routing.age:
                failed[gid] = f"the controllers at {', '.join(controllers)} are old ones"
        if gid in failed:
            raise Unavailable(failed[gid])

    async def read_group(gid: int) -> None:
        """Read the served shards of group `gid` concurrently, so that they share frames."""
        served = [shard for shard in routing.current.shards_of(gid) if shard not in health.unserved]
        unreadable.update(
            {shard: str(error) for shard, error in (await call_each_concurrently(served, read)).items() if error}
        )

    unreadable: dict[int, str] = {}
    await call_each_concurrently(routing.current.groups, read_group)
    unserved = health.unserved | {shard: routing.current.shards[shard] for shard in unreadable}
    return replace(health, unserved=dict(sorted(unserved.items())), unreadable=unreadable)


async def _with_controller_view(situation: ClusterSituation, view: ControllerView) -> ClusterSituation:
    """Return `situation` extended with what the controllers know. Raises `Unavailable`."""
    made, retired = await api.fetch_repairs(view.client, ROUTING_TIMEOUT_S)
    status = await view.client.status(deadline_s=ROUTING_TIMEOUT_S) if retired & view.routing.addresses.keys() else {}
    return replace(
        situation,
        num=view.routing.current.num,
        due=view.overview.pending_work,
        members=frozenset(view.routing.addresses),
        left_out=Repairs(made=tuple(made)).left_out,
        retired=frozenset(retired),
        recoveries=[
            UnfinishedRecoveryRequest.of(one.asked) for one in api.recoveries_in_status(status) if not one.done
        ],
        nameless=view.overview.groups_without_identity,
    )


async def _poll_until_settled(cluster: RunningCluster, situation: ClusterSituation, only: int | None = None) -> Health:
    """Poll the cluster until no transient problem is left, or for about `PROBLEM_GRACE_PERIOD_S` plus
    `Health.election_s`, and return its health. With `only`, wait just for that group.

    Followers get that long to reach the first commit index that their leader reported. A shard counts as unserved only
    if it was unserved in every poll. A link counts as broken only if its connection was missing in every poll for
    `PROBLEM_GRACE_PERIOD_S`, while both ends answered. That is longer than a dial and its backoff together, so a dial
    that began while the other peer was down cannot be the reason.
    """
    goals: dict[int, int] = {}
    unserved: set[int] | None = None
    broken_from: dict[MissingConnection, float] = {}
    waits_left = MAX_WAITS_FOR_CONNECTIONS
    until, longer_s, pause_s = trio.current_time() + PROBLEM_GRACE_PERIOD_S, 0.0, FIRST_POLL_BACKOFF_S
    while True:
        began = trio.current_time()
        last = began >= until + longer_s
        health = await _poll_once(cluster, situation, goals)
        longer_s = max(longer_s, health.election_s())
        if health.routing is not None:
            unserved = set(health.unserved) if unserved is None else unserved & health.unserved.keys()
            health = replace(health, unserved={shard: health.unserved[shard] for shard in sorted(unserved)})
        for gid, group in health.groups.items():
            if gid not in goals and group.leader is not None:
                goals[gid] = group.leader["commit"]
                until, last = trio.current_time() + PROBLEM_GRACE_PERIOD_S, False
        missing = {
            one for gid, group in health.groups.items() if only in (None, gid) for one in group.missing_connections
        }
        grace_ends = trio.current_time() + PROBLEM_GRACE_PERIOD_S
        if waits_left and missing - broken_from.keys():
            until, last, waits_left = grace_ends, False, waits_left - 1
        broken_from = {one: broken_from.get(one, grace_ends) for one in missing}
        watched = health if only is None else health.groups.get(only, health)
        if last or not watched.may_settle():
            return _with_broken_links(health, [one for one in missing if began >= broken_from[one]])
        await trio.sleep_until(min(until + longer_s, trio.current_time() + pause_s))
        pause_s = min(2 * pause_s, STATUS_TIMEOUT_S / 2)


def _with_broken_links(health: Health, broken: Sequence[MissingConnection]) -> Health:
    groups = {
        gid: replace(group, broken_links=frozenset((one.source, one.target) for one in broken if one.gid == gid))
        for gid, group in health.groups.items()
    }
    return replace(health, groups=groups)


async def _poll_once(cluster: RunningCluster, situation: ClusterSituation, goals: Mapping[int, int]) -> Health:
    """Ask every peer once, and return the cluster's health. `goals` has, by gid, the log index that followers must have
    applied."""
    found, retired = await cluster.search(quick=True), cluster.known.retired
    found.require_answer()
    routing, situation = None, replace(situation, members=frozenset())
    if found.view is not None:
        with suppress(Unavailable):
            routing, situation = found.view.routing, await _with_controller_view(situation, found.view)
    groups = {gid: judge_group(gid, found.rows(gid), goals.get(gid)) for gid in found.gids}
    known = routing is not None and routing.current.num > 0
    silent = {gid for gid, group in groups.items() if all(display_state(row) == "silent" for row in group.rows)}
    idle = groups.keys() - {0, *found.answers, *(found.view.groups if found.view else ())}
    unused = frozenset(gid for gid in idle if not groups[gid].members or (gid in silent and (known or gid in retired)))
    health = Health(groups, routing, {} if routing is None else unserved_shards(routing, groups), unused)
    health = replace(health, empty={peer_name(*peer): one.why for peer, (_, one) in sorted(found.empty.items())})
    health = replace(health, unresolved=found.unresolved, errors=situation.errors)
    if runs_custom_machine(health.rows):  # only its test starts and repairs such a group
        return replace(health, has_custom_machine=True)
    if level_steps := old_level_steps(health, situation.folder):
        situation = replace(situation, nameless=())  # a group gets its identity only after it has risen
    steps = pending_operator_steps(_with_health_states(situation, health, retired, found.old))
    # The level goes first, because a recovery may need it.
    return replace(health, steps=[*level_steps, *steps])


def _with_health_states(
    situation: ClusterSituation, health: Health, retired: frozenset[int], old: Mapping[str, PeerStatus]
) -> ClusterSituation:
    """Return the situation that the directory and the controllers describe, extended with what the peers' statuses in
    `health` show.

    `retired` are the groups that the directory lists as given up. `old` has the replaced controllers that answer, by
    address.
    """
    # The controllers (group 0) are always needed. A given-up group matters as long as the configuration still has it.
    wanted = {
        gid: group for gid, group in health.groups.items() if gid == 0 or gid in situation.members or gid not in retired
    }
    return _with_peer_states(_with_group_states(situation, health, wanted), health, old)


def _with_group_states(
    situation: ClusterSituation, health: Health, groups: Mapping[int, GroupHealth]
) -> ClusterSituation:
    """Add which of the `groups` that should run have a leader, are only stopped, or may be lost."""
    down = frozenset(gid for gid, group in groups.items() if group.is_down)
    with_dead_peers = {gid for gid in down if _has_dead_peer(groups[gid])}
    # `shardkv up` can start a local group again, unless the directory too shows it without a majority, or it has tried.
    failing = {gid for gid in down if groups[gid].needs_one_of(situation.lost | situation.refused)}
    maybe_lost = (situation.down | failing) & down if situation.local else down
    blocking = _recovering_voters_blocking_quorum(health, groups)
    stateless = (situation.stateless & down) | {
        gid for gid, group in groups.items() if group.is_stateless(situation.lost)
    }
    working = [group for gid, group in groups.items() if group.leader is not None and gid not in stateless]
    unresolved = [row for row in health.rows if row["address"] in health.unresolved]
    return replace(
        situation,
        groups=frozenset(groups),
        leading=frozenset(gid for gid, group in groups.items() if group.leader is not None),
        # Don't advise starting a group that may be lost, was given up, or was left out by a rebuild.
        stopped=frozenset(with_dead_peers - situation.down - stateless - situation.retired - situation.left_out),
        # Starting peers does not help a group that recovering voters block, or that has no state, even a local one.
        down=maybe_lost | set(map(gid_from_peer_name, blocking)) | stateless,
        blocking=blocking,
        stateless=stateless,
        # A learner that does not run may never have had a disk, and its row says what to do.
        dead=frozenset(
            row["name"]
            for group in working
            for row in group.members
            if row["state"] == "dead" and row["peer"] in group.voters
        ),
        unresolved=down & {row["gid"] for row in unresolved},
        is_unseen=len(unresolved) == len(health.rows),
        controllers={row["name"]: row["address"] for row in groups[0].members},
    )


def _has_dead_peer(group: GroupHealth) -> bool:
    return any(row["state"] == "dead" for row in group.rows)


def _recovering_voters_blocking_quorum(health: Health, groups: Mapping[int, GroupHealth]) -> frozenset[str]:
    """Name the recovering voters of groups whose other voters are no majority."""
    addresses = health.routing.addresses if health.routing else {}
    # If the controllers know more members than were seen, those may still make a majority.
    seen_whole = [group for gid, group in groups.items() if len(addresses.get(gid, ())) <= len(group.members)]
    return frozenset(name for group in seen_whole for name in group.blocking)


def _serves_a_shard(status: PeerStatus) -> bool:
    return any(shard[1] == "serving" for shard in status["shards"])


def _with_peer_states(situation: ClusterSituation, health: Health, old: Mapping[str, PeerStatus]) -> ClusterSituation:
    """Add which peers run, which wait without a disk, and which answer though they were given up."""
    answering = running_peer_rows(row for group in health.groups.values() for row in group.rows)
    empty = [row for row in health.rows if row["state"] == "empty"]
    # Only shard groups count: the controllers (group 0) are never members of a configuration.
    serving_groups = {row["gid"] for row in answering if row["gid"] and _serves_a_shard(row)}
    given_up = situation.retired
    # A later rebuild forgets that a group was given up, but its peers still claim shards. Without a configuration
    # (`num` is 0 or None), the members are not known.
    if situation.num:
        given_up = given_up | (serving_groups - situation.members)
    returned = {address: peer_name(0, status["peer"]) for address, status in old.items()}
    returned |= {row["address"]: row["name"] for row in (*answering, *empty) if row["gid"] in given_up}
    # `unstarted` has the incarnations of controllers that `cluster.toml` does not know to have run. A commit proves it.
    controllers_have_run = any(row["commit"] and row["incarnation"] in situation.unstarted for row in answering)
    return replace(
        situation,
        # Served shards show that there was a configuration. Not so in a local cluster: `up --from` installs shards
        # before the first one. There `situation` has the answer from `cluster.toml`.
        has_a_past=situation.has_a_past or (bool(serving_groups) and not situation.local),
        running=frozenset(row["name"] for row in answering),
        empty=frozenset(row["name"] for row in empty),
        rescuing=frozenset(row["name"] for row in health.rows if row["state"] == "rescuing"),
        returned=returned,
        unstarted=() if controllers_have_run else situation.unstarted,
    )
