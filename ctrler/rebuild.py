"""New controllers get their configuration from the groups: `shardkv ctrl rebuild`.

1. **Ask** each group for its shards, through its log. If one is silent, or the answers leave a doubt, nothing has changed.
2. **Begin an epoch**: ask again, in an epoch above all that were seen. From then on the groups refuse older controllers,
   so these answers stay true.
3. **Decide** who owns each shard (`decide`). A move that was under way is undone unless its target serves the shard.
4. **Post** the result as a change that moves nothing. The cleanup tells the groups what to keep and to delete.

**The rule**: nothing is guessed, and no rows are deleted unless a group has later ones. It can stop anywhere and begin again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import trio

from shardkv.codes import Code
from shardkv.config import NOBODY, ShardConfig
from shardkv.ctrler.api import Repair
from shardkv.ctrler.config_store import CleanupTask
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.fan_out import for_all, in_batches, with_each
from shardkv.ctrler.first_change import PENDING_WORK_TEXT
from shardkv.ctrler.groups import GroupInEpoch, ShardGroup
from shardkv.ctrler.refusals import silent_text
from shardkv.ctrler.repairs import GAP, REBUILD
from shardkv.ctrler.request_types import Addresses
from shardkv.ctrler.upgrade import raise_cluster, raise_group
from shardkv.errors import Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.places import peer_name
from shardkv.protocol import ListShards, Method, encode_command
from shardkv.raftlog import features
from shardkv.raftlog.levels import Level
from shardkv.raftlog.net.base import was_turned_away
from shardkv.replies import Holding, Holdings, decode_reply, holdings_of, level_in, ok_fields, reason_of
from shardkv.shell import command

GROUP_S = 10.0
"""How long a group may take to answer."""
HEAR_S = 5.0
"""How long to wait for groups that nobody has named. Their peers call every two seconds."""
LOST_S = 2.0
"""How long a group that is called lost gets to show that it is not."""

_COPIES = (State.SERVING, State.FROZEN)


class OwnerUnknown(Refused):
    """The groups that were asked do not show who owns a shard. `hints` has the addresses of others that they name."""

    def __init__(self, why: str, hints: Mapping[int, tuple[str, ...]]) -> None:
        super().__init__(why)
        self.hints = hints


def listed(word: str, numbers: Collection[int]) -> str:
    """Such as "group 1" and "shards 0, 4, 5"."""
    ordered = sorted(numbers)
    more = f" and {len(ordered) - 20} more" if len(ordered) > 20 else ""
    noun = word if len(ordered) == 1 else f"{word}s"
    return f"{noun} {', '.join(map(str, ordered[:20]))}{more}"


def require_repair_level(level: int, what: str) -> None:
    """Raise `Refused` unless the cluster's level has repairs."""
    if level < features.REPAIRS:
        raise Refused(f"{what} needs level {features.REPAIRS}, and the cluster is at {level}: run `shardkv upgrade`")


async def holdings(group: ShardGroup, deadline_s: float = GROUP_S) -> Holdings:
    """What a group has, as of a new entry of its log. Raises `Unavailable`, `Refused`, `CodecError`."""
    command = ListShards()
    reply = decode_reply(await group.command(encode_command(command), deadline_s=deadline_s), ok_fields(command))
    if reply.code is not Code.OK:
        raise Refused(f"group {group.gid} does not list its shards: {reason_of(reply)}")
    return holdings_of(reply)


async def has_shards(group: ShardGroup, deadline_s: float = LOST_S) -> bool:
    """Whether a group that is called lost answers, and has a copy of a shard."""
    try:
        held = await holdings(group, deadline_s)
    except (Unavailable, Refused):
        return False
    return any(_has_copy(held, shard) for shard in held.shards)


# --- who owns what ---------------------------------------------------------------------------------------------------


@dataclass
class Decision:
    """The owner of each shard, and what the groups must be told. `orphans` are the shards that wait for a recovery, and
    `undone` those whose move is undone."""

    owners: list[int] = field(default_factory=list)
    tasks: set[CleanupTask] = field(default_factory=set)
    orphans: list[int] = field(default_factory=list)
    undone: list[int] = field(default_factory=list)


def decide(
    shards: int, answers: Mapping[int, Holdings], lost: Collection[int], retired: Collection[int] = ()
) -> Decision:
    """`retired` groups have no shards any more. Raises `OwnerUnknown`, and `Refused` if the groups contradict each other."""
    decision = Decision()
    unclear: list[int] = []
    hints: dict[int, tuple[str, ...]] = {}
    by_shard: dict[int, dict[int, Holding]] = {}
    for gid, held in answers.items():
        for shard, record in held.shards.items():
            by_shard.setdefault(shard, {})[gid] = record
    for shard in range(shards):
        records = by_shard.get(shard, {})
        owner = _owner(shard, records, answers.keys(), lost)
        if owner is not None:
            decision.owners.append(owner)
            decision.tasks |= {
                CleanupTask(gid, shard, record.num, keep=gid == owner)
                for gid, record in records.items()
                if record.state != State.DELETED and (gid, record.state) != (owner, State.SERVING)
            }
            if records[owner].state == State.FROZEN:
                decision.undone.append(shard)
            continue
        by_age = sorted(records.items(), key=lambda item: -item[1].num)
        sent_to = {gid: record.gid for gid, record in by_age if record.gid is not None and record.gid not in answers}
        unasked = {to: answers[gid].addresses[to] for gid, to in sent_to.items() if to not in (NOBODY, *lost, *retired)}
        hints |= unasked
        if lost and not unasked:
            decision.owners.append(next((to for to in sent_to.values() if to in lost), min(lost)))
            decision.orphans.append(shard)
        elif not lost and by_age and by_age[0][1].gid == NOBODY:  # the last group has left
            decision.owners.append(NOBODY)
        else:
            unclear.append(shard)
    if unclear:
        asked = f"none of {listed('group', answers)} has" if len(answers) > 1 else "no group that was found has"
        way = "start the group that has them, or name it with --lost GID"
        raise OwnerUnknown(f"{asked} {listed('shard', unclear)}: {way}", hints)
    return decision


def _owner(shard: int, records: Mapping[int, Holding], asked: Collection[int], lost: Collection[int]) -> int | None:
    """The group that has the shard's last copy, None if that may be one that was not asked."""
    copies = {gid: record for gid, record in records.items() if record.state in _COPIES}
    if not copies:
        return None
    # Under one number, a source that was told to keep the shard comes before a target that serves it: an operator has
    # given up that target's copy. A frozen source comes last.
    owner = max(
        copies, key=lambda gid: (copies[gid].num, copies[gid].state == State.SERVING, not copies[gid].came_with_num)
    )
    last = copies[owner]
    for gid, other in copies.items():
        given_up = other.num == last.num and other.came_with_num and not last.came_with_num
        if gid != owner and other.state == State.SERVING and not given_up:
            raise Refused(
                f"groups {min(gid, owner)} and {max(gid, owner)} both have shard {shard}, since the changes "
                f"{other.num} and {last.num}: stop the one whose keys are wrong, and name it with --lost GID"
            )
    if last.state == State.SERVING or last.gid == NOBODY:
        return owner
    if last.gid not in asked:
        return None
    # A target is probed before the freeze. If it knows nothing of that, it has lost what it had.
    target = records.get(last.gid or NOBODY)
    if target is None or target.num < last.num:
        return None
    if target.num == last.num:
        return owner
    # The target has seen later changes, so it may have served the shard and passed it on.
    if any(other.gid is not None and other.brought_by >= last.num for gid, other in records.items() if gid != owner):
        return None
    passed_on = any(
        other.num > last.num and other.gid is not None and other.gid not in asked for other in records.values()
    )
    return None if lost or passed_on else owner


# --- the rebuild -----------------------------------------------------------------------------------------------------


class _Survey(NamedTuple):
    answers: dict[int, Holdings]
    decision: Decision


class Rebuild:
    """One rebuild. `named` are the groups that the operator knows of, and `used_groups` those whose peers have called these
    controllers. `lost` groups must be silent or empty."""

    def __init__(
        self, controller: Controller, named: Addresses, used_groups: Addresses, lost: Collection[int], level: Level
    ) -> None:
        self._controller = controller
        self._named = named
        self._used_groups = used_groups
        self._hinted: dict[int, dict[str, str]] = {}
        self._level = level
        self._highest = level.committed()
        """The highest level of a group that has had shards. New controllers may have a lower one, from old files."""
        self._retired = controller.repairs().retired
        self._lost = frozenset(lost)

    async def run(self, request: bytes, now_ms: int) -> int:
        """Returns the number of the configuration. Raises `Refused`, `Maybe`, `Unavailable`."""
        controller = self._controller
        require_repair_level(self._level.committed(), "a rebuild")
        current = (await controller.init_controller()).current
        if (done := await controller.records.replay(request)) is not None:
            return done
        async with controller.records.recording_refusal(request):
            if await controller.pending_rebuild_or_restore() == "restore":
                raise Refused(PENDING_WORK_TEXT["restore"])
            self._require_rebuild_allowed(current)
            await with_each(sorted(self._lost & self._groups().keys()), self._require_lost)
            first = await self._survey(0)
            if self._highest > self._level.committed():
                await raise_cluster(self._level, [], self._highest)
            epoch = _epoch_after(
                [controller.repairs().epoch, *(held.epoch for held in first.answers.values())], now_ms, request
            )
            await controller.change_repairs(lambda repairs: repairs._replace(epoch=epoch))
            answers, decision = await self._survey(epoch)
            # The surveys may have waited long, and may have found the addresses of a lost group.
            await with_each(sorted(self._lost & self._groups().keys()), self._require_lost)
        lost = self._lost if decision.orphans else frozenset()
        # A recovery looks among the members for frozen copies of the shards that it brings back.
        orphans = set(decision.orphans)
        holders = {
            gid for gid, held in answers.items() for shard in held.shards.keys() & orphans if _has_copy(held, shard)
        }
        members = sorted({*decision.owners, *lost, *holders} - {NOBODY})
        await in_batches(list(self._groups().items()), lambda known: self._report(*known))
        names = {gid: sorted(await controller.directory.addresses(gid)) or [peer_name(gid, 0)] for gid in members}
        highest = max([current.num, *(record.num for held in answers.values() for record in held.shards.values())])
        config = ShardConfig(highest + GAP, tuple(decision.owners), {gid: tuple(peers) for gid, peers in names.items()})
        repair = Repair(
            REBUILD, current.num, config.num, tuple(sorted(lost)), self._description(answers, members, decision)
        )
        await controller.cleaner.change_tasks(lambda tasks: frozenset(decision.tasks))
        retired = self._retired | (self._lost - lost)
        await controller.change_repairs(lambda repairs: repairs._replace(retired=retired))
        return await controller.repair(repair, config, request)

    async def _report(self, gid: int, addresses: Mapping[str, str]) -> None:
        with suppress(Refused):  # a member whose addresses the controllers know better
            await self._controller.directory.report(gid, addresses)

    def _require_rebuild_allowed(self, current: ShardConfig) -> None:
        """A rebuild may be repeated at once, or while a group that it has left out is still a member."""
        repairs = self._controller.repairs()
        last = repairs.of(current.num)
        again = (last is not None and last.kind == REBUILD) or (repairs.lost - repairs.retired) & current.groups.keys()
        if current.num and not again:
            raise Refused(
                f"these controllers have configuration {current.num}, and a rebuild is for empty ones: "
                "`shardkv ctrl renew` makes them"
            )
        self._lost |= self._retired & current.groups.keys()

    async def _require_lost(self, gid: int) -> None:
        """A group that works would go on taking writes, and a recovery would drop them."""
        if await has_shards(self._controller.directory.group_at(gid, tuple(self._groups()[gid].values()))):
            raise Refused(f"group {gid} answers, and has shards: leave out --lost {gid}, or stop its peers first")

    def _groups(self) -> dict[int, dict[str, str]]:
        """The addresses of all groups that are known so far. What a peer says itself counts most."""
        gids = sorted({*self._named, *self._used_groups, *self._hinted} - self._retired)
        return {
            gid: {**(self._named.get(gid) or self._hinted.get(gid, {})), **self._used_groups.get(gid, {})}
            for gid in gids
        }

    async def _survey(self, epoch: int) -> _Survey:
        """Ask all groups, also those that turn up meanwhile."""
        answers: dict[int, Holdings] = {}
        until = trio.current_time() + HEAR_S
        while True:
            new = {gid: at for gid, at in self._groups().items() if gid not in answers and gid not in self._lost}
            answers |= await self._ask(new, epoch)
            if self._groups().keys() - answers.keys() - self._lost:
                continue
            try:
                return _Survey(answers, decide(self._controller.shards, answers, self._lost, self._retired))
            except OwnerUnknown as unclear:
                hints = unclear.hints
                self._hinted |= {
                    gid: {peer_name(gid, n): address for n, address in enumerate(at)} for gid, at in hints.items()
                }
                if not hints and trio.current_time() >= until:
                    raise
                await trio.sleep(0.1)

    async def _ask(self, groups: Addresses, epoch: int) -> dict[int, Holdings]:
        answers: dict[int, Holdings] = {}
        refusals: list[Refused] = []

        async def ask(gid: int) -> None:
            group = self._controller.directory.group_at(gid, tuple(groups[gid].values()))
            try:
                await raise_group(group, self._level.committed(), GROUP_S)
                level = level_in(await group.call(Method.PEER_INFO, [], deadline_s=GROUP_S))
                answers[gid] = await holdings(GroupInEpoch(group, epoch))
                self._highest = max(self._highest, level if answers[gid].shards else 0)
            except Unavailable as error:
                if was_turned_away(error):
                    refusals.append(Refused(str(error)))
            except Refused as refusal:
                refusals.append(refusal)

        await for_all(groups, ask)
        if refusals:
            raise refusals[0]
        if silent := sorted(groups.keys() - answers.keys()):
            options = command("", lost=silent)
            advice = f"start a majority of the peers and try again, or go on with {options}"
            raise Refused(silent_text(listed("group", silent), GROUP_S, advice))
        return dict(sorted(answers.items()))

    def _description(self, answers: Collection[int], members: Collection[int], decision: Decision) -> str:
        parts = [f"rebuilt from {listed('group', answers) if answers else 'no group'}"]
        if decision.undone:
            parts.append(f"the move of {listed('shard', decision.undone)} is undone")
        if idle := set(answers) - set(members):
            parts.append(f"without shards, and so no member: {listed('group', idle)}")
        if self._lost:
            parts.append(f"lost: {listed('group', self._lost)}")
        if decision.orphans:
            parts.append(f"left for a recovery: {listed('shard', decision.orphans)}")
        elif self._lost:
            parts.append("no shard is missing, so what is lost is given up forever")
        return "; ".join(parts)


def _has_copy(held: Holdings, shard: int) -> bool:
    return shard in held.shards and held.shards[shard].state in _COPIES


def _epoch_after(seen: Collection[int], now_ms: int, request: bytes) -> int:
    """An epoch above all that were seen. The time lifts it above those that only lost groups and clients know. The random
    part keeps two rebuilds at the same time apart."""
    return max(*seen, now_ms) + 1 + Random(request).randrange(1000)
