"""One recovery, from the operator's side: choose the last copy of each shard, retire the lost groups, and copy.

**The rule**: `plan` changes nothing. `carry_out` keeps no state of its own: after an interruption, a new
plan resumes with the shards that are not served yet. It resumes only the same request, which it recognizes by the
stored record or, if there is none, by the sources that the history names.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import trio

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S
from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler import api
from shardkv.ctrler.api import ControllerClient, RecordedRecovery, Repair
from shardkv.ctrler.config_store import Change
from shardkv.ctrler.fan_out import for_all_groups_joining_errors
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.methods import MAX_DESCRIPTION_CHARS
from shardkv.ctrler.move_types import ChangeOver, Move, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.rebuild import (
    LOST_GROUP_PROBE_TIMEOUT_S,
    answers_with_full_shard_copy,
    fetch_shard_listing,
    format_numbers,
    require_feature_level_for_repair,
)
from shardkv.ctrler.recovery import OtherRecovery, require_all_or_no_left_out_groups
from shardkv.ctrler.repairs import RECOVERY_KIND, Repairs
from shardkv.ctrler.request_types import PeerAddressesByGid, RecoveryOrder, RecoveryRequest
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.peer.replica import wall_ms
from shardkv.raftlog import features
from shardkv.tools.backup.floor import (
    SKIPPED_CONFIG_NUMBERS,
    min_config_num_for_change_counter,
    version_floor_for_recovery,
    version_floor_for_restore,
)
from shardkv.tools.backup.source import EmptyShards, FrozenGroupStandIn, ReadOnlyShardRows
from shardkv.tools.common.recovery_text import (
    NO_COPY_SOURCE_NAME,
    format_shard_source,
    parse_shard_origin,
    shards_from_live_groups,
    shards_recovered_from_lost_groups,
)
from shardkv.tools.recovery.copies import RecoverySource, ShardCopy, config_number_of_change_counter
from shardkv.wire.codes import Code, error
from shardkv.wire.replies import ShardListing

NO_PROGRESS_TIMEOUT_S = 60.0
"""How long a recovery may go without progress before it gives up."""
ROUTING_POLL_S = 0.1

EMPTY_SOURCE = RecoverySource(NO_COPY_SOURCE_NAME, "ALL THEIR KEYS", {}, 0, lambda shards: EmptyShards())


class NoMember(Refused):
    """The group `gid`, which is named as lost, is not in the configuration."""

    def __init__(self, gid: int) -> None:
        super().__init__(f"group {gid} is no member of the configuration, and so has no shards")
        self.gid = gid


@dataclass
class Plan:
    """Where each shard of the lost groups will come from.

    `held` maps a shard to the running group that has its newest copy. `arrived` lists the moves of the running change
    that a source shows as finished. `back` maps a shard to its old owner if it was moving to a lost group, has not
    arrived, and is still frozen there. The lost group may already have served it. `posted` is this recovery's
    configuration, if it is already running. `changes` has the change counter of each chosen copy. `has_begun` is whether
    this request is stored or posted, so that no other copies can be given any more.
    """

    sources: dict[int, RecoverySource] = field(default_factory=dict)
    held: dict[int, int] = field(default_factory=dict)
    arrived: list[tuple[int, int]] = field(default_factory=list)
    back: dict[int, int] = field(default_factory=dict)
    highest: int = 0
    posted: ShardConfig | None = None
    changes: dict[int, int] = field(default_factory=dict)
    has_begun: bool = False

    def by_source(self) -> list[tuple[RecoverySource, list[int]]]:
        """Return each source that the plan uses, with the shards taken from it."""
        used = {id(source): source for source in self.sources.values()}.values()
        return [(source, [shard for shard, its in self.sources.items() if its is source]) for source in used]

    def lines(self) -> list[tuple[str, str]]:
        """Return a pair for each source: which shards come from it, worded as the controllers store it, and what may be
        lost as a result. Unless the change is `posted`, each group in `held` or `back` gets a pair too."""
        found = [(format_shard_source(shards, one.name), one.loss) for one, shards in self.by_source()]
        kept = self.held | self.back
        for gid in sorted(set(kept.values())) if self.posted is None else ():
            shards = [shard for shard, holder in kept.items() if holder == gid]
            found.append((format_shard_source(shards, f"group {gid}"), "writes since they began to move away from it"))
        return found

    def require_agreed_losses(self, agreed: Plan) -> None:
        """Raise `Refused` if this plan may lose something that the operator has not `agreed` to."""
        kept = {} if self.posted else self.held | self.back  # once it runs, `held` also has what is copied
        same = all(agreed.sources.get(shard) is source for shard, source in self.sources.items())
        if not same or not kept.items() <= (agreed.held | agreed.back).items():
            raise Refused("the shards of the lost groups have changed meanwhile: run this again")


class _GroupReachedViaControllers:
    """A `ShardGroup` whose commands the controllers pass on."""

    addresses: tuple[str, ...] = ()

    def __init__(self, client: ControllerClient, gid: int) -> None:
        self._client = client
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """Refuse the call, because the controllers relay only commands."""
        return error(Code.REFUSED, "it is at another level than the controllers")

    async def command(
        self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """Send `command` to the group by way of the controllers, and return the group's reply."""
        return await api.forward_command_to_group(self._client, self.gid, command, deadline_s, attempt_s)


class Recovery:
    """The recovery of the groups `lost` from `sources`. A shard that neither a source nor a running group has starts
    without keys if `empty` is set, and otherwise stops the recovery. `targets` are the groups that the operator chose
    to receive the shards. A lost group has `silence_s` to answer before it is given up."""

    def __init__(
        self,
        client: ControllerClient,
        lost: Collection[int],
        sources: Sequence[RecoverySource],
        *,
        empty: bool = False,
        targets: Collection[int] = (),
        silence_s: float = LOST_GROUP_PROBE_TIMEOUT_S,
        deadline_s: float = NO_PROGRESS_TIMEOUT_S,
        tell: Callable[[str], None] = lambda line: None,
        wall_ms: Callable[[], int] = wall_ms,
    ) -> None:
        self._wall_ms = wall_ms
        self._client = client
        self._lost = sorted(set(lost))
        self._sources = sources
        # Of the backups of other clusters the first is taken, so only their order is part of the request.
        in_order = sorted(sources, key=lambda one: b"" if ShardCopy(-1) in one.shards.values() else one.digest)
        named = tuple((source.digest, source.name) for source in in_order)
        self._request = RecoveryRequest(b"", tuple(self._lost), tuple(sorted(targets)), named, empty)
        """This recovery's request. It gets an id when it is sent to the controllers to be stored."""
        self._recorded: RecordedRecovery | None = None
        self._since = 0
        """The number of the first change that had not finished when the first plan was made."""
        self._held: Collection[int] = ()
        """The shards whose newest copy this run saw in a running group before the change was posted."""
        self.stage = ""
        """A message for the operator about the state that the cluster is left in if the recovery stops now. It is empty
        while nothing has been changed."""
        self._silence_s = silence_s
        self._deadline_s = deadline_s
        self._tell = tell
        self._num = 0
        """The number of the recovery's configuration change, once it is posted."""
        self._until = 0.0

    # --- to plan -----------------------------------------------------------------------------------------------------

    async def plan(self) -> Plan | None:
        """Decide where each shard comes from. Return None if this request has recovered the groups already.

        Raises `Refused` and `Unavailable`."""
        client = self._client
        lost = set(self._lost)
        require_feature_level_for_repair(await api.fetch_cluster_level(client), "a recovery")
        routing = await client.routing()
        made, retired = await api.fetch_repairs(client)
        current, following = routing.current, routing.next
        if not current.num:
            raise Refused("the controllers have no configuration: run `shardkv ctrl rebuild` first")
        # `addresses` has the members. A recovered group is no longer a member, but stays `retired`, so a rerun may name
        # it.
        if strangers := lost - routing.addresses.keys() - retired:
            raise NoMember(min(strangers))
        # A run plans several times. The first value stays, so that `_require_own_request` notices a change that ends in
        # between.
        self._since = self._since or current.num + 1
        done = not lost & routing.addresses.keys()
        if lost & retired:  # a recovery has begun, perhaps that of another operator
            await self._require_own_request(made, done=done)
        if done:
            return None

        repairs = Repairs(retired=frozenset(retired), made=tuple(made))
        require_all_or_no_left_out_groups(lost, current, repairs)
        is_posted = self._is_posted(routing, made)
        plan = Plan(posted=following if is_posted else None, has_begun=is_posted or self._recorded is not None)
        # Groups that an earlier repair has retired or left out (`repairs.lost`) are not waited for either. A posted
        # recovery may bring new groups, which have the shards that it has copied so far.
        members = await self._member_holdings((plan.posted or current).groups.keys() - lost - repairs.lost)
        if not is_posted and following is not None:  # another change runs, and may be moving shards to the lost groups
            self._follow_moves(plan, current, following, members)
        shards = {shard for gid in lost for shard in current.shards_of(gid)} | {shard for shard, _ in plan.arrived}
        self._choose_sources(plan, sorted(shards), members)
        if not plan.posted:  # afterwards `held` also has what this recovery has copied
            self._held = plan.held
        if lost & repairs.left_out:  # the controllers that knew these groups' numbers are gone, as after a restore
            seen = [record.num for member in members.values() for record in member.shards.values()]
            # One margin less than a restore skips, so that a later restore is above this recovery.
            plan.highest = (
                min_config_num_for_change_counter(
                    version_floor_for_restore(max([plan.highest, *seen]), 0, self._wall_ms())
                )
                - SKIPPED_CONFIG_NUMBERS
            )
        return plan

    def _is_posted(self, routing: Routing, made: Sequence[Repair]) -> bool:
        """Return whether the running change recovers the lost groups. Raises `Refused` if its groups only overlap
        them."""
        # `made` was read after `routing`, and may have a later change.
        num = None if routing.next is None else routing.next.num
        running = [repair for repair in self._recoveries_among(made) if repair.num == num]
        # A rerun may also name groups that an earlier change has recovered, which are no longer members.
        if running and set(running[0].lost) != set(self._lost) & routing.current.groups.keys():
            raise Refused(
                f"a recovery of {format_numbers('group', running[0].lost)} runs: name these, or run `shardkv ctrl cancel`"
            )
        return bool(running)

    def _recoveries_among(self, made: Sequence[Repair]) -> list[Repair]:
        """Select the repairs that recover one of the lost groups."""
        return [repair for repair in made if repair.kind == RECOVERY_KIND and set(self._lost) & set(repair.lost)]

    async def _require_own_request(self, made: Sequence[Repair], *, done: bool) -> None:
        """Raise `Refused` if another request recovers one of the groups or has done so, or if this one was
        cancelled."""
        lost = set(self._lost)
        records = [
            record for record in api.recoveries_in_status(await self._client.status()) if lost & set(record.asked.lost)
        ]
        for record in records:
            targets = self._request.targets
            # A record has a number once its change is posted. That fixes the targets, so a rerun need not name them.
            if not targets and record.num:
                targets = record.asked.targets
            if not record.asked.is_same_recovery(self._request._replace(targets=targets)):
                raise OtherRecovery(record.asked, done=record.done)
        # All remaining records match this request. There is none if it is not stored yet, was cancelled, or the feature
        # level stores none.
        own_record = records[0] if records else None
        self._require_own_history(made, own_record, done=done)

        # A request that this run has stored, or has seen stored, is missing after a cancellation. Until it has seen a
        # record, any id will do: an equal request of another run may have been stored first.
        ids = [record.asked.id for record in records]
        if (self._request.id and not ids) or (self._recorded and self._recorded.asked.id not in ids):
            raise Refused(f"this recovery was cancelled: {format_numbers('group', lost)} must be recovered again")
        self._recorded = own_record

    def _require_own_history(self, made: Sequence[Repair], own_record: RecordedRecovery | None, *, done: bool) -> None:
        """Raise `Refused` if a change without a stored request recovers one of the groups from other sources."""
        repairs = self._recoveries_among(made)
        last_of_group = {gid: repair for repair in repairs for gid in repair.lost if gid in self._lost}
        for repair in repairs:
            # A change that ended before this run began counts only if the shards now come from it.
            matters = repair.num >= self._since or (done and repair in last_of_group.values())
            is_recorded_as_own = own_record is not None and own_record.num == repair.num
            if matters and not is_recorded_as_own and not self._has_sources_of(repair.text):
                advice = ". If it is unfinished, run that one again, or first `shardkv ctrl cancel`" if not done else ""
                raise Refused(f"another request came first. Change {repair.num} is the {repair.text}{advice}")

    def _has_sources_of(self, text: str) -> bool:
        """Return whether this request would take each shard named in a `Repair`'s `text` from the source that the text
        names."""
        if len(text) >= MAX_DESCRIPTION_CHARS:  # its last part may be cut off
            text = text.rpartition(";")[0]
        # `shards_from_live_groups` lists the shards that the repair took from a living member. Only a survivor has a
        # `gid`.
        if any(self._best_source(n).gid for n in shards_from_live_groups(text) if n not in self._held):
            return False  # the survivor's copy may be later than the member's was
        return all(
            parse_shard_origin(text, n) == parse_shard_origin(format_shard_source([n], self._best_source(n).name), n)
            for n in shards_recovered_from_lost_groups(text)
        )

    def _follow_moves(
        self, plan: Plan, current: ShardConfig, following: ShardConfig, members: dict[int, ShardListing]
    ) -> None:
        """Find out what becomes of the shards that the running change gives to the lost groups."""
        for shard, (had, target) in enumerate(zip(current.shards, following.shards, strict=True)):
            if had == target or target not in self._lost:
                continue
            copies = [(source.gid, source.shards[shard]) for source in self._sources if shard in source.shards]
            arrived = any((gid, copy.arrived) == (target, following.num) for gid, copy in copies)
            # The old owner may be lost too, or the shard had none.
            left = members[had].shards.get(shard) if had in members else None
            # The old owner still has the copy that it froze for this move. It gets the shard back unless the move
            # arrived.
            if left is not None and (left.state, left.num) == (State.FROZEN, following.num):
                arrived |= any(copy.changes > left.changes for _, copy in copies)  # only the target can have changed it
                if not arrived:
                    plan.back[shard], plan.changes[shard] = had, left.changes
            if arrived:
                plan.arrived.append((shard, following.num))

    async def _member_holdings(self, gids: Collection[int]) -> dict[int, ShardListing]:
        found = {}
        for gid in sorted(gids):
            try:
                found[gid] = await fetch_shard_listing(_GroupReachedViaControllers(self._client, gid))
            except Unavailable as silence:
                raise Unavailable(f"group {gid} does not answer either: start it, or name it as lost, too") from silence
        return found

    def _best_source(self, shard: int) -> RecoverySource:
        offers = [source for source in self._sources if shard in source.shards]
        # The copy with the most changes is the last one. In a tie, a survivor wins over a backup, whose `gid` is 0.
        return max(offers, key=lambda source: (source.shards[shard].changes, source.gid), default=EMPTY_SOURCE)

    def _choose_sources(self, plan: Plan, shards: Sequence[int], members: dict[int, ShardListing]) -> None:
        records = [record for found in members.values() for record in found.shards.values()]
        plan.highest = max(
            [
                0,
                *(one.highest for one in self._sources),
                *(config_number_of_change_counter(one.changes) for one in records),
            ]
        )
        missing = []
        for shard in shards:
            best = self._best_source(shard)
            holder, changes = _group_with_newest_copy(shard, members, plan.posted)
            # Once the recovery is posted, a holder already serves the shard, which must not be copied again. Before, a
            # member's copy is taken only if it is later than every source's.
            if holder and (plan.posted is not None or changes > best.shards.get(shard, ShardCopy(-1)).changes):
                plan.held[shard], plan.changes[shard] = holder, changes
            elif best is not EMPTY_SOURCE or self._request.empty:
                plan.sources[shard], plan.changes[shard] = best, best.shards.get(shard, ShardCopy(0)).changes
            else:
                missing.append(shard)
        if missing:
            raise Refused(
                f"no copy of {format_numbers('shard', missing)}: give another --from, or go on without keys: --empty"
            )

    # --- to carry it out ---------------------------------------------------------------------------------------------

    async def carry_out(
        self,
        plan: Plan,
        new_groups: PeerAddressesByGid,
        last_check: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> ShardConfig:
        """Execute the `plan` that the operator has agreed to. The shards go to `new_groups`, or without any to the
        other members. `last_check` may raise just before the groups are retired. Returns the configuration afterwards.
        Raises `Refused`, `Unavailable`, `Maybe`, and whatever `RecoverySource.keys` raises."""
        self._tell("checking the keys")
        keys: dict[int, ReadOnlyShardRows] = {}
        for source, shards in plan.by_source():
            keys |= dict.fromkeys(shards, source.keys(shards))
        config, lost = plan.posted, format_numbers("group", self._lost)
        if config is None:
            await self._retire_lost_groups(plan, last_check)
        self.stage = f"the controllers have given up {lost}, and no shard is copied until this command is run again"
        if config is None:
            plan = await self._plan_again(plan)
            config = plan.posted or await self._post_change(plan, new_groups)
        if self._request.targets and (others := {config.shards[n] for n in plan.sources} - set(self._request.targets)):
            raise Refused(
                f"another request came first. Change {config.num} gives the shards to {format_numbers('group', others)}"
            )
        self._num = config.num
        waiting = (await self._client.query()).num < config.num
        with suppress(ChangeOver):
            for shard in sorted(plan.sources) if waiting else ():
                await self._copy(shard, keys[shard], config)
        routing = await self._wait(lambda now: now.current.num >= config.num, "the change has not ended")
        # Not the current one: after a cancel, another request may have recovered the groups.
        if left := (await self._client.query(config.num)).groups.keys() & self._lost:
            raise Refused(f"change {config.num} was cancelled: {format_numbers('group', left)} must be recovered again")
        return routing.current

    async def _retire_lost_groups(self, agreed: Plan, last_check: Callable[[], Awaitable[None]]) -> None:
        """Retire the lost groups, which is the first irreversible step. Plan and check again first, because the
        confirmation prompt and reading the keys may have taken hours. Do nothing if the recovery is posted or done by
        then."""
        level = await api.fetch_cluster_level(self._client)
        if (plan := await self.plan()) is None or plan.posted:
            return
        plan.require_agreed_losses(agreed)
        # After the plan, which has waited for the controllers.
        await for_all_groups_joining_errors(self._lost, self._require_silent)
        await last_check()
        if level >= features.STORED_ADMIN_REQUESTS:
            self._request = self._request._replace(id=self._request_id())
        self.stage = f"it is not known whether this run has given up {format_numbers('group', self._lost)}"
        await api.retire_groups(self._client, self._lost, plan.arrived, self._request if self._request.id else None)

    def _request_id(self) -> bytes:
        return self._recorded.asked.id if self._recorded else self._client.request_id()

    async def _require_silent(self, gid: int) -> None:
        """Raise `Refused` if the lost group `gid` answers and has shards. The question goes through the controllers,
        which may reach a group that the operator's machine cannot."""
        if await answers_with_full_shard_copy(_GroupReachedViaControllers(self._client, gid), self._silence_s):
            raise Refused(f"group {gid} answers, and has shards, so it was not given up: see `shardkv status`")

    async def _wait(self, holds: Callable[[Routing], bool], what: str) -> Routing:
        with trio.move_on_after(self._deadline_s):
            while not holds(routing := await self._client.routing(deadline_s=None)):
                await trio.sleep(ROUTING_POLL_S)
            return routing
        raise Maybe(f"{what} after {self._deadline_s:g} s")

    async def _plan_again(self, agreed: Plan) -> Plan:
        """Wait for the running change to end, and return a new plan. The change may have taken shards from the lost
        groups, or left them some.

        That change may also be this very recovery: a command that was killed may have asked for it just before.
        """
        lost, runs = self._lost, "another change still runs"
        routing = await self._wait(lambda now: now.next is None or now.next.groups.keys().isdisjoint(lost), runs)
        plan = await self.plan() or Plan()
        if routing.next is not None and plan.posted is None:
            await self._wait(lambda now: now.current.num > routing.current.num, runs)
            plan = await self.plan() or Plan()
        plan.require_agreed_losses(agreed)
        return plan

    async def _post_change(self, plan: Plan, new_groups: PeerAddressesByGid) -> ShardConfig:
        """Ask for the change, and return its configuration as soon as it is posted."""
        text = "; ".join(what for what, _ in plan.lines())[:MAX_DESCRIPTION_CHARS]
        order = RecoveryOrder(self._lost, new_groups, plan.highest, plan.held, text)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(api.recover_groups, self._client, order, self._request_id())
                config = await self._wait_until_posted()
                nursery.cancel_scope.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        await self._require_own_request((await api.fetch_repairs(self._client))[0], done=False)
        return config

    async def _wait_until_posted(self) -> ShardConfig:
        """Wait for the recovery's configuration. A leave that was accepted just before the groups were retired also
        lacks them, but it will be cancelled, so no shard may be copied under its number."""
        routing = await self._wait(
            lambda now: (now.next or now.current).groups.keys().isdisjoint(self._lost), "the recovery has not begun"
        )
        if routing.next is None or routing.current.groups.keys().isdisjoint(self._lost):
            return routing.current
        made, _ = await api.fetch_repairs(self._client, self._deadline_s)
        if any(one.num == routing.next.num for one in made):
            return routing.next
        await self._wait(lambda now: now.current.num > routing.current.num, "another change still runs")
        return await self._wait_until_posted()

    async def _copy(self, shard: int, keys: ReadOnlyShardRows, config: ShardConfig) -> None:
        gid = config.shards[shard]
        self._tell(f"copying shard {shard} to group {gid}")
        self._extend_deadline(0)
        source = FrozenGroupStandIn(
            keys, version_floor_for_recovery(config.num, self._wall_ms()), self._extend_deadline
        )
        mover = Mover(
            Change(config),
            self,
            lambda *step: None,
            trio.current_time,
            level=await api.fetch_cluster_level(self._client),
        )
        try:
            await mover.move(Move(shard, source, _GroupReachedViaControllers(self._client, gid)))
        except UnexpectedReply as reply:
            raise Refused(str(reply)) from reply

    def _extend_deadline(self, size: int) -> None:
        self._until = trio.current_time() + self._deadline_s

    # --- as `RunningChangeRecord`
    # -------------------------------------------------------------------------------------------

    async def check(self, group: ShardGroup) -> None:
        """Raise `ChangeOver` if the recovery's change has finished or was cancelled, and `Unavailable` if copying to
        `group` has stalled until the deadline."""
        status = await self._client.status(deadline_s=self._deadline_s)
        if status["current"] >= self._num or status["cancelled"]:
            raise ChangeOver(f"change {self._num} is over")
        if trio.current_time() >= self._until:
            raise Unavailable(
                f"group {group.gid} takes nothing for {self._deadline_s:g} s: start it, and run this again"
            )

    async def record_install(self, shard: int) -> None:
        """Do nothing, because the controllers have already recorded the installs of all shards."""

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Do nothing, so that the mover keeps waiting for the unresponsive target group."""


def _group_with_newest_copy(
    shard: int, members: dict[int, ShardListing], posted: ShardConfig | None
) -> tuple[int, int]:
    """Return the gid of the running group with the newest copy of `shard` and that copy's change counter, or (0, 0) if
    there is none. Once the recovery is `posted`, only the shard's new group counts."""
    copies = [
        (record.changes, gid)
        for gid, found in members.items()
        if (record := found.shards.get(shard)) is not None
        and record.state in (State.SERVING, State.FROZEN)
        and (posted is None or (posted.shards[shard], record.state) == (gid, State.SERVING))
    ]
    changes, gid = max(copies, default=(0, 0))
    return gid, changes
