"""What a peer without a settings file does if its directory is empty. An empty directory looks the same for a new peer
and for one that has lost its disk, so it asks the others, and waits (`shardkv.peer.waiting`) until one of these holds:

* **It founds its group**, if `found` is set, and *every* other member answers that it is empty too, or has only just
  made its disk. A shard group also needs the controllers' confirmation that its number is free. A controller must not
  have been contacted by a group that has had shards, unless `ctrl renew` has chosen its incarnation. Then it is
  forming, as after `serve --new`.
* **It heals**, if `heal` is set, and a majority without it has accepted a new incarnation, as for `peer replace`.
* **It joins**, if `peer add` has made it a learner. It never adds itself.

In each case it must first reach itself at its own address. Otherwise a second process with the same options could take
a peer's place while that peer restarts.

**The rule**: nothing here lets a peer vote. That is left to `shardkv.raftlog.membership`. The questions only keep
`found`, if it was left on, from making a disk that the group would refuse, or an empty group in the place of a lost
one. They cannot tell lost controllers from new ones while no shard group calls.

Nothing is written before the answer, and then log/ comes first, in one step. So a peer that is killed is empty, and
begins again, or has a disk.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import trio

from shardkv.ctrler import api
from shardkv.ctrler.first_change import is_renewed_incarnation
from shardkv.errors import KvError
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.members import FIND_MEMBERS_TIMEOUT_S, GroupMembers, find_members, request_disk_admission
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.peer.replica import PeerLogEvent
from shardkv.peer.settings import PeerSettings
from shardkv.peer.status import decode_diskless_peer_refusal
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S
from shardkv.peer.waiting import NotServingStandIn
from shardkv.places import peer_name
from shardkv.raftlog.codec import CodecError, checked_array
from shardkv.raftlog.membership import decode_disk_ids
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import CallFailed, RpcClient, TurnedAway
from shardkv.raftlog.types import LogId
from shardkv.shell import command
from shardkv.store.directory import make_directory
from shardkv.store.engine import CannotOpen
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.peer_directory import has_no_peer_data
from shardkv.tools.cluster.procedures.replacement import negotiate_incarnation, with_current_members
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client, peer_status
from shardkv.wire.protocol import Method

RETRY_INTERVAL_S = 0.5
"""The pause between two rounds of questions."""
HEAL_ATTEMPT_TIMEOUT_S = 10.0
"""The timeout of one attempt to heal or to join."""
OLD_GROUP_CONTACT_WAIT_S = 2.5 * TOKEN_POLL_INTERVAL_S
"""How long new controllers need to hear from every running group that has had shards."""

PEER_IS_NEW_TEXT, PEER_HAS_DATA_TEXT, PEER_IS_FORMING_TEXT = (
    "is new",
    "has data",
    "has begun to form the group with an earlier disk of this peer",
)
WAITING_TO_HEAL_MESSAGE = "it heals as soon as a majority of its group without it agrees"
DIRECTORY_FILLED_MESSAGE = "files were put into its directory while it waited: start it again when they are complete"


class _MustWait(Exception):
    """The empty peer may not create its disk yet. The message says why."""


class _ReplacementPending(_MustWait):
    """The peer's group has not accepted its new incarnation yet."""


class _AddressUnreachable(_MustWait):
    """Nobody answers at an address of the peer."""


async def create_data_when_allowed(
    settings: PeerSettings, on_event: Callable[[PeerLogEvent], None], stop: trio.Event
) -> bool:
    """Wait until the empty peer may create its data, and create it. Return False if `stop` was set first. Raises
    `CannotListen`, `OSError` and `StoreError`."""
    make_directory(settings.directory)
    if not os.access(settings.directory, os.W_OK):  # now, before the group is asked
        raise CannotOpen(f"{settings.directory}: this user may not write there")

    async def wait() -> None:
        made, at = await wait_until_may_create_data(settings, on_event, lambda: has_no_peer_data(settings.directory))
        create_peer_directory(made, None if made.gid else KvMachine(), at, forming=at is None, log_first=True)
        stopping.cancel()

    async with trio.open_nursery() as nursery:
        stopping = nursery.cancel_scope
        nursery.start_soon(wait)
        await stop.wait()
        stopping.cancel()
    return not stop.is_set()


async def wait_until_may_create_data(
    settings: PeerSettings, on_event: Callable[[PeerLogEvent], None], still_empty: Callable[[], bool] = lambda: True
) -> tuple[PeerSettings, LogId | None]:
    """Wait until the empty peer may have a disk. Returns the settings for it, and the position up to which it must
    recover. The position is None if the peer is bootstrapping a new group. The ports that it opens while waiting are
    closed on return. Raises `CannotListen`."""
    waiting = NotServingStandIn(settings, on_event)
    async with open_rpc_client(settings.cluster, settings.secret) as rpc, trio.open_nursery() as ports:
        await waiting.open(ports)
        while True:
            try:
                # Somebody may put the old disk back meanwhile. Then the group must not give it up.
                if still_empty():
                    disk = await _try_to_found_heal_or_join(rpc, settings, waiting)
                    if still_empty():
                        break
                waiting.set_reason(DIRECTORY_FILLED_MESSAGE, is_empty=False)
            except (_MustWait, ClusterError, CallFailed) as why:
                waiting.set_reason(str(why), awaits_replacement=isinstance(why, _ReplacementPending))
            await trio.sleep(RETRY_INTERVAL_S)
        ports.cancel_scope.cancel()
    return disk


async def _try_to_found_heal_or_join(
    rpc: RpcClient, settings: PeerSettings, waiting: NotServingStandIn
) -> tuple[PeerSettings, LogId | None]:
    await _require_address_reaches_self(rpc, settings, waiting, address_text(settings.peers[settings.peer]), "--peers")
    others = await _query_other_member_states(rpc, settings)
    if PEER_HAS_DATA_TEXT in others.values():
        group = await find_members(rpc, settings.gid, map(address_text, settings.peers.values()))
        if group is not None and not group.membership.is_voter(settings.peer):
            return await _join_as_learner(rpc, settings, group, waiting)
        if not settings.heal:
            raise _MustWait("its group exists, so its disk is lost. Put that back, or start it with --heal")
        return await _replace_lost_disk(rpc, settings, waiting)
    if not settings.found:
        raise _MustWait("no peer of its group with data answers. Only the first start of a new group needs --found")
    if PEER_IS_FORMING_TEXT in others.values() and set(others.values()) <= {PEER_IS_NEW_TEXT, PEER_IS_FORMING_TEXT}:
        raise _MustWait("its disk was lost while its group formed. No peer has data: empty the directories of all")
    if unsure := [
        f"{peer_name(settings.gid, peer)} {how}" for peer, how in sorted(others.items()) if how != PEER_IS_NEW_TEXT
    ]:
        raise _MustWait(f"it founds its group only if all other peers are new, but {', and '.join(unsure)}")
    if settings.gid:
        await _require_unused_gid(rpc, settings)
    elif not is_renewed_incarnation(settings.incarnation):
        await _require_no_group_had_shards(waiting)
    return settings, None


async def _require_address_reaches_self(
    rpc: RpcClient, settings: PeerSettings, waiting: NotServingStandIn, address: str, source: str
) -> None:
    place = f"{address}, which {source} names for peer {settings.peer}"
    try:
        reply = await rpc.call(address, Method.PEER_DISK_IDS, [], gid=settings.gid, timeout_s=FIND_MEMBERS_TIMEOUT_S)
    except CallFailed as failed:
        why = f" ({failed})" * isinstance(failed, TurnedAway)
        raise _AddressUnreachable(f"it does not reach itself at {place}{why}") from None
    if (empty := decode_diskless_peer_refusal(reply)) is None or empty.nonce != waiting.nonce:
        raise _MustWait(f"another process answers at {place}: give each peer its own --peer")


async def _query_other_member_states(rpc: RpcClient, settings: PeerSettings) -> dict[int, str]:
    """Query all other members concurrently, and return a description of each one's state by peer number, such as
    `PEER_IS_NEW_TEXT` or `PEER_HAS_DATA_TEXT`."""
    states: dict[int, str] = {}

    async def ask(peer: int) -> None:
        states[peer] = await _query_member_state(rpc, settings, peer)

    async with trio.open_nursery() as nursery:
        for peer in sorted(settings.peers.keys() - {settings.peer}):
            nursery.start_soon(ask, peer)
    return states


async def _query_member_state(rpc: RpcClient, settings: PeerSettings, peer: int) -> str:
    address = address_text(settings.peers[peer])
    try:
        reply = await rpc.call(address, Method.PEER_DISK_IDS, [], gid=settings.gid, timeout_s=FIND_MEMBERS_TIMEOUT_S)
        if (empty := decode_diskless_peer_refusal(reply)) is not None:
            known_peers = {empty.peer}
        elif (disks := decode_disk_ids(*checked_array(reply, 3)[1:])).formed:
            return PEER_HAS_DATA_TEXT
        else:
            known_peers = set(disks.ids)
    except TurnedAway as refusal:
        return f"and this peer refuse each other ({refusal})"
    except CallFailed, CodecError:
        return "does not answer"
    if len(known_peers) > 1:
        return PEER_IS_FORMING_TEXT
    # A new peer knows only itself, which shows who has answered.
    return PEER_IS_NEW_TEXT if known_peers == {peer} else f"is not at {address}"


async def _require_unused_gid(rpc: RpcClient, settings: PeerSettings) -> None:
    gid, client = settings.gid, controller_client(rpc, settings.controllers)
    try:
        members = (await client.routing(deadline_s=FIND_MEMBERS_TIMEOUT_S)).addresses
        due, retired = (
            (await api.fetch_overview(client, FIND_MEMBERS_TIMEOUT_S)).pending_work,
            (await api.fetch_repairs(client, FIND_MEMBERS_TIMEOUT_S))[1],
        )
    except KvError:
        raise _MustWait(f"the controllers must say that group {gid} is new, and do not answer") from None
    if gid in members or gid in retired:
        raise _MustWait(f"group {gid} has had shards, so it is not founded again: see `shardkv status`")
    if due == "rebuild":
        raise _MustWait(f"the controllers wait for a rebuild, and cannot say that group {gid} is new")


async def _require_no_group_had_shards(waiting: NotServingStandIn) -> None:
    """Raise `_MustWait` if a group that has had shards contacts this controller within `OLD_GROUP_CONTACT_WAIT_S`. New
    controllers with the old incarnations would mistake a returning old disk for one of their own."""
    if waiting.group_with_shards is None:
        waiting.set_reason(f"it listens for {OLD_GROUP_CONTACT_WAIT_S:g} s whether a group has had shards")
        await trio.sleep(OLD_GROUP_CONTACT_WAIT_S)
    if (gid := waiting.group_with_shards) is not None:
        raise _MustWait(f"group {gid} has had shards, so the controllers are not founded again: see `shardkv status`")


def _require_startable_incarnation(settings: PeerSettings, incarnation: int) -> None:
    """Raise `_MustWait` unless `settings` allow `incarnation`, because the peer could not start from its new disk
    otherwise."""
    if not settings.may_have(incarnation):
        raise _MustWait("its group was not made with these --incarnations")


async def _join_as_learner(
    rpc: RpcClient, settings: PeerSettings, group: GroupMembers, waiting: NotServingStandIn
) -> tuple[PeerSettings, LogId]:
    """Have the group accept a learner's disk. The learner is committed, so its number is used up: the call cannot add
    it again after a removal. The leader also refuses the call if the peer has become a voter."""
    peer, members, address = settings.peer, group.membership, address_text(settings.peers[settings.peer])
    if members.has_removed(peer):
        raise _MustWait(
            f"{settings.name} was removed, and no number is used twice. Stop it, or give it an unused number in --peers, "
            f"from {members.next_id} on: {members.next_id}={address}"
        )
    if (incarnation := members.incarnation_of(peer)) is None:
        first = f"first add {peer_name(settings.gid, members.next_id)}, then " * (peer > members.next_id)
        add = command("shardkv peer add", settings.name, address=address)
        raise _MustWait(f"it is not a member of its group yet: {first}run `{add}`")
    _require_startable_incarnation(settings, incarnation)
    if address not in (asked := members.awaited.get(peer, address), group.addresses.get(peer)):
        try:
            await _require_address_reaches_self(rpc, settings, waiting, asked, "`shardkv peer add`")
        except _AddressUnreachable as why:  # behind NAT, that address may be its own all the same
            waiting.set_reason(f"{why}. It joins at {address}: start no other machine with this name")
    learner = replace(settings, incarnations={**settings.incarnations, peer: incarnation})
    others = [at for other, at in group.addresses.items() if other != peer]
    try:
        return await request_disk_admission(rpc, learner, others, HEAL_ATTEMPT_TIMEOUT_S)
    except KvError as why:
        raise _MustWait(f"it is a learner, and its group has not accepted its disk yet: {why}") from None


async def _replace_lost_disk(
    rpc: RpcClient, settings: PeerSettings, waiting: NotServingStandIn
) -> tuple[PeerSettings, LogId]:
    current = await with_current_members(rpc, settings, settings.controllers)
    _require_startable_incarnation(settings, current.incarnation)
    if not waiting.awaits_replacement:  # or the log would get two lines for each try
        waiting.set_reason(WAITING_TO_HEAL_MESSAGE, awaits_replacement=True)
    try:
        agreed, at = await negotiate_incarnation(
            rpc, current, settings.controllers, HEAL_ATTEMPT_TIMEOUT_S, lambda line: None
        )
    except ClusterError as why:
        raise _ReplacementPending(f"{WAITING_TO_HEAL_MESSAGE}. So far {why}") from None
    return replace(settings, incarnations={**settings.incarnations, settings.peer: agreed.incarnation}), at


async def create_first_config_when_leader(settings: PeerSettings, on_event: Callable[[PeerLogEvent], None]) -> None:
    """Create the cluster's first configuration, with all shards in this peer's group, once this peer is the group's
    leader. Run this alongside a peer of a shard group. Return as soon as a configuration exists, or if this peer leads
    and finds that its group has had shards."""
    own, addresses = settings.address_of(settings.peer) or "", [address_text(at) for at in settings.peers.values()]
    from_when, last_reported = float("inf"), ""
    async with open_rpc_client(settings.cluster, settings.secret) as rpc:
        client = controller_client(rpc, settings.controllers)
        while True:
            await trio.sleep(RETRY_INTERVAL_S)
            earlier, from_when = from_when, float("inf")
            with suppress(KvError):
                if (await client.query(deadline_s=FIND_MEMBERS_TIMEOUT_S)).num:
                    return
                from_when = min(earlier, trio.current_time() + OLD_GROUP_CONTACT_WAIT_S)
            status = await peer_status(rpc, own) if trio.current_time() >= from_when else None
            if status is None or (status["name"], status["role"]) != (settings.name, "leader"):
                continue
            if any(state != "absent" for _, state, *_ in status["shards"]):
                return
            try:
                if status["applied"][0] == status["term"]:  # or it may have shards that it has not applied
                    await client.init({settings.gid: addresses})
            except KvError as refusal:
                if (text := f"its group does not make the first configuration: {refusal}") != last_reported:
                    last_reported = text
                    on_event({"event": "trouble", "text": text})
