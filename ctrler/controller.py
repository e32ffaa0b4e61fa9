"""The controller, which changes the configuration and moves the shards (MIT 6.5840 lab 5, parts A to C).

A change has these steps:

1. **Post** it: a conditional put of the record `next`. If several controllers try, one of them succeeds.
2. **Move** its shards, each on its own (`shardkv.ctrler.attempt`).
3. **Record** the result in the history (`config/<num>`), and the outcome for the client that asked. If shards stay at
   their sources, tell those to serve them again.
4. **Put it in force**: a conditional put of the record `current`.
5. **Clean up**: delete the shards at their old groups (`shardkv.ctrler.cleanup`).

**The rule**: every step can be repeated, and done by several controllers at the same time. If a controller crashes,
the next one sees from the records what is missing, and finishes it. A controller that was cut off and comes back does
no harm: its puts fail, and the groups refuse its old numbers.

**A cancelled change** leaves some or all of its shards at their old groups. A change is cancelled if an operator asks
for it, if a group does not accept its new shards or has lost its old ones, or if a shard that still holds keys would
belong to nobody. `shardkv.ctrler.moves` decides for each shard where it stays. The first controller that writes
`config/<num>` decides for the whole change, and all others follow it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import trio

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S, undecodable_reply_error
from shardkv.client.router import Routing
from shardkv.config import NO_OWNER_GID, NSHARDS, ShardConfig
from shardkv.ctrler.api import PastConfig, Repair
from shardkv.ctrler.attempt import ChangeAttempt, ChangeProgress
from shardkv.ctrler.authors import writing_as
from shardkv.ctrler.cleanup import CLEANUP_TASK_TIMEOUT_S, Cleaner
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    CancelMode,
    Change,
    ChangeOutcome,
    CleanupRecord,
    ConfigStore,
    config_key,
    pack_change,
    pack_config,
    pack_outcome,
    pack_past_config,
    request_outcome_key,
)
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.directory import GroupClientFactory, GroupDirectory, server_names
from shardkv.ctrler.fan_out import for_all_in_batches
from shardkv.ctrler.first_change import (
    REBUILD_OR_RESTORE_ADVICE,
    RESTORE_IN_PROGRESS_KEY,
    awaited_rebuild_or_restore,
    require_unused_groups,
)
from shardkv.ctrler.groups import fetch_held_shards_reply
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver, Move, MoveStep, SourceEmptied, UnexpectedReply
from shardkv.ctrler.record_table import updates_for_repair
from shardkv.ctrler.records import ConfigState, Records, config_num_or_raise
from shardkv.ctrler.refusals import format_cancelled_refusal
from shardkv.ctrler.repairs import (
    REBUILD_KIND,
    REPAIRS_KEY,
    Repairs,
    pack_repairs,
    require_no_lost_groups,
    unpack_repairs,
)
from shardkv.ctrler.running_change import RunningChange
from shardkv.ctrler.upgrade import check_and_raise_joiner_level
from shardkv.errors import Maybe, NoKey, Refused, Unavailable, VersionMismatch
from shardkv.raftlog.authors import LEADER_AUTHOR
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.shell import command
from shardkv.store.failpoints import remote_step_failpoints
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.replies import statuses_of

STORE_NEXT_CHANGE_STEP = remote_step_failpoints("config.next", "the next configuration is posted")
RECORD_HISTORY_STEP = remote_step_failpoints("config.record", "a configuration goes into the history")
MAKE_CURRENT_STEP = remote_step_failpoints("config.current", "a configuration comes into force")

JOINING_GROUP_CHECK_TIMEOUT_S = 0.5
"""The wait for a peer to confirm that it belongs to a joining group. If none answers, the join goes on."""


class NotRunning(Refused):
    """The change that was to be cancelled is not running."""


class Status(NamedTuple):
    """The progress of the running change and of the cleanup, for operators."""

    current: int
    """The number of the configuration in force."""
    next: int
    """The number of the running change, or `current` if none runs."""
    cleaned: int
    """The number up to which the changes are cleaned up, except for `left`."""
    steps: tuple[MoveStep, ...]
    """The step and the group that each moving shard waits for."""
    trouble: str
    """The reason why the running change makes no progress, if one is known."""
    cancelled: bool
    """Whether the running change is cancelled, and is returning shards to their sources."""
    left: dict[int, int]
    """The number of shards that each group must still be told to delete or to keep."""
    copies: Mapping[int, CopyProgress]
    """The progress of each shard whose move has begun in the running change."""
    fallbacks: int
    """The number of this controller's live copies that have fallen back."""


class Controller:
    """The worker that makes changes. All that must survive a crash is in `store`, so another one can finish its work.

    * `group_of(gid, addresses)` returns a client of a shard group.
    * `nonce` is random bytes that no other controller has. With them, the controller recognizes its own changes in the
      store.
    * `shards` is the cluster's number of shards, and `cluster` is its id.
    * `now` is the clock for the ages in `status`, in seconds. `wall_ms` is the clock for the times in the history.
    * `page_bytes` says about how much of a shard is copied in one call.
    * `cleans` says whether a change also deletes the moved shards at their old groups before it returns. If it is
      false, call `cleaner.clean` afterwards.
    * `level` returns the cluster's feature level, which must not rise while a change runs (`shardkv.ctrler.upgrade`).
    * `repairs` returns the stored record of rebuilds and recoveries. Without it, the controller supports neither.
    * `used_groups` has the groups whose peers have said that they once held shards. The first configuration is refused
      if it would hide such data. With None, this is not checked.
    * `renewed` says whether `shardkv ctrl renew` made the store, to replace controllers that were lost.
    * `warn` gets a line for the log when a large shard has to be frozen for its copy.
    """

    def __init__(
        self,
        store: ConfigStore,
        group_of: GroupClientFactory,
        *,
        nonce: bytes,
        shards: int = NSHARDS,
        now: Callable[[], float] = trio.current_time,
        wall_ms: Callable[[], int] = lambda: 0,
        page_bytes: int = MAX_PAGE_BYTES,
        cluster: bytes = b"",
        cleans: bool = True,
        level: Callable[[], int] = lambda: HIGHEST_LEVEL,
        repairs: Callable[[], Repairs] = Repairs,
        used_groups: Collection[int] | None = None,
        renewed: bool = False,
        warn: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.records = Records(store, shards)
        """The records in `store`."""
        self.directory = GroupDirectory(self.records, group_of, nonce, cluster, level, repairs)
        self.cleaner = Cleaner(self.records, self.directory, repairs)
        self._renewed = renewed
        self.repairs = repairs
        self._used_groups = used_groups
        self._level = level
        self.shards = shards
        self._nonce = nonce
        self._now = now
        self._wall_ms = wall_ms
        self._page_bytes = page_bytes
        self._cleans = cleans
        self._progress = ChangeProgress(warn)
        self._posts = 0
        self._change_scope = trio.CancelScope()
        """The cancel scope of the current attempt. If it is cancelled, the controller reads from the store how to go
        on."""
        self._causes: dict[int, str] = {}
        """The last change that this controller has cancelled on its own, as {num: reason}."""

    # --- step 1: plan a change, and post it ---------------------------------------------------------------------------

    async def init_config(self, groups: Mapping[int, Sequence[str]], request: bytes = b"") -> int:
        """Make the first configuration, in which `groups`, {gid: addresses}, own all shards. These are created empty.

        If a configuration exists already, or another controller makes one first, nothing changes. Returns the number of
        the current configuration.
        """
        current, _ = await self.current()
        if current.num:
            return current.num
        return await self.join(groups, request, only_first=True)

    async def join(self, groups: Mapping[int, Sequence[str]], request: bytes = b"", *, only_first: bool = False) -> int:
        """Add `groups`, {gid: addresses}, and rebalance. With `only_first`, change nothing if a configuration exists.

        Returns the number of the new configuration. A repeated call with the same `request` id gives the stored outcome
        of the first. Raises `Refused`, for example if a group is a member already.
        """
        named = {gid: server_names(gid, len(addresses)) for gid, addresses in groups.items()}

        def make(config: ShardConfig) -> ShardConfig | None:
            return None if only_first and config.num else config.join(named)

        return await self._change(make, request, groups)

    async def leave(self, gids: Sequence[int], request: bytes = b"") -> int:
        """Remove groups, move their shards to the remaining ones, and return the number of the new configuration.

        Raises `Refused` for a group that is not a member, and for the last group while it holds keys. If a key is
        written to the last group just after that check, the change is cancelled, and both the group and the key stay.
        """
        return await self._change(lambda config: config.leave(list(gids)), request)

    async def move(self, shard: int, gid: int, request: bytes = b"") -> int:
        """Give one shard to the group `gid` without rebalancing, and return the number of the new configuration.

        Raises `Refused`, for example if the group is not a member.
        """
        return await self._change(lambda config: config.move(shard, gid), request)

    async def _change(
        self,
        make: Callable[[ShardConfig], ShardConfig | None],
        request: bytes,
        new_groups: Mapping[int, Sequence[str]] = MappingProxyType({}),
    ) -> int:
        """Make a change from beginning to end, and return the number of the new configuration.

        `make` computes that from the current one, or returns None if nothing is to change. If another controller posts
        first, `make` is called again with its result. `new_groups` has the addresses of the joining groups; later their
        peers report them.
        """
        while True:
            state = await self.init_controller()
            if state.running is not None:
                continue
            if (done := await self.records.replay(request)) is not None:
                return done
            async with self.records.recording_refusal(request):
                if (new := await self._plan(make, state.current)) is None:
                    return state.current.num
                async with self.directory.lock_addresses(*new_groups):
                    await for_all_in_batches(
                        sorted(new_groups.items()), lambda joining: self.directory.store_join_addresses(*joining)
                    )
                    await self._before_post(state.current, new)
                    posted = await self._post(state, new, request)
            if posted is not None:
                try:
                    return config_num_or_raise(await self._finish(posted))
                except Unavailable as error:
                    raise Maybe(f"change {new.num} has begun, and some controller will finish it: {error}") from error

    async def _post(self, state: ConfigState, new: ShardConfig, request: bytes) -> ConfigState | None:
        """Check the joining groups, and post the change to `new`.

        Returns `state` with this change added, or None if another change was stored since `state` was read. Raises
        `Refused` if the change is not possible.
        """
        current = state.current
        assert new.num == current.num + 1, f"from {current.num} to {new.num}"
        try:
            ShardConfig(new.num, new.shards, {**current.groups, **new.groups})
        except ValueError as error:
            raise Refused(f"change {new.num} is refused, since it could not be cancelled: {error}") from error
        await for_all_in_batches(sorted(new.groups.keys() - current.groups.keys()), self._admit)
        return await self._put_next(state, Change(new, request))

    async def _put_next(self, state: ConfigState, change: Change) -> ConfigState | None:
        """Write the record `next` unless it has changed since `state`. Return the new state, or None if not written.

        If the reply is lost, the nonce in the record shows whether the write took effect.
        """
        for gid in sorted(change.config.groups.keys() - state.current.groups.keys()):
            await self.directory.forget_identity(gid)
        self._posts += 1
        nonce = self._nonce + self._posts.to_bytes(4, "big")
        change = change._replace(nonce=nonce, time_ms=self._wall_ms())
        STORE_NEXT_CHANGE_STEP.begin.reach()
        try:
            version = await self.records.store.put(NEXT_CHANGE_KEY, pack_change(change), state.next_version)
            STORE_NEXT_CHANGE_STEP.done.reach()
            return state._replace(change=change, next_version=version)
        except VersionMismatch, NoKey:
            return None
        except Maybe:
            now = await self.read_state()
            return now if now.change is not None and now.change.nonce == nonce else None

    # --- steps 2 to 5: carry out a posted change ----------------------------------------------------------------------

    async def init_controller(self) -> ConfigState:
        """Finish the running change, if any. Return the state afterwards, in which the next one may already run."""
        state = await self.read_state()
        if state.running is not None:
            await self._finish(state)
            state = await self.read_state()
        return state

    async def _finish(self, state: ConfigState) -> ChangeOutcome:
        """Carry out the change that is posted in `state` until it has ended, and return its outcome.

        If the change is cancelled or a group gets new addresses, the store is read again and the work goes on from
        there. If another controller finishes the change first, its outcome is returned all the same.
        """
        change = state.change  # not `running`, which is None if another controller has finished it already
        assert change is not None, "no change was posted"
        num = change.config.num
        cleanup: CleanupRecord | None = None
        while state.running is not None and state.running.config.num == num:
            # These steps follow from the post. The request that is being served may even be another one.
            with writing_as(LEADER_AUTHOR), trio.CancelScope() as self._change_scope:
                try:
                    return await self._carry_out(state, state.running)
                except ChangeOver:
                    # Another controller has finished the change.
                    break
                except ChangeOutdated:
                    # The change was cancelled, or a group has new addresses: read the store again.
                    pass
                except SourceEmptied as error:
                    # Waiting cannot bring the group's shards back.
                    recover = command("shardkv recover", error.gid)
                    self._progress.trouble = ""  # or the status would go on showing this error
                    # Another controller may have ended the change meanwhile.
                    with suppress(NotRunning):
                        await self._cancel_because(num, f"group {error.gid} has lost its data; run `{recover}`")
                except UnexpectedReply:
                    # The reason may be that a group was not yet told to delete an old copy, or to serve a shard again.
                    await self.cleaner.add_unfreeze_tasks(state.current, self.cleaner.groups.keys())
                    await self.cleaner.clean()
                    previous_cleanup = cleanup
                    cleanup, _ = await self.cleaner.read_cleanup()
                    members = {*state.current.groups, *change.config.groups}
                    if cleanup == previous_cleanup and self.cleaner.unreachable.isdisjoint(members):
                        raise  # the cleanup has missed no member and changed nothing, so it cannot help
            state = await self.read_state()
        # Another controller has finished the change. The record that was read last may show a cancel, unless a later
        # change has replaced it. It is never deleted: the test for None is for the type checker.
        if state.change is not None and state.change.config.num == num:
            change = state.change
        return _outcome_of_change(change, (await self.records.past(num)).config, self._causes)

    async def _carry_out(self, state: ConfigState, change: Change) -> ChangeOutcome:
        """Make one attempt at steps 2 to 5 of a posted change, and return its outcome."""
        old, num = state.current, change.config.num
        await self._require_no_retired(state, change)
        moves = await self._moves(old, change.config)
        stored = RunningChange(state, self.records, self.directory, partial(self._cancel_because, num))
        attempt = ChangeAttempt(change, moves, stored, self._progress, self._now, self._page_bytes, self._level())
        stay = await self._move_shards(attempt, old, change)
        decided = await self._record(change, change.config.keeping(old, stay))
        await self.cleaner.add_tasks(await attempt.keep_at_sources(old, decided))
        self.cleaner.configs = {old.num: old, num: decided}
        # If a later configuration is in force already, the cleanup of that one covers this change too.
        if await self._make_current(state, decided) and self._cleans:
            await self.cleaner.clean(num, after_change=True)
        return _outcome_of_change(change, decided, self._causes)

    async def _moves(self, old: ShardConfig, new: ShardConfig) -> list[Move]:
        """Return a `Move` for each shard whose owner differs between the two configurations."""
        moving = [s for s in range(len(new.shards)) if old.shards[s] != new.shards[s]]
        gids = {config.shards[s] for s in moving for config in (old, new)} - {0}
        groups = self.cleaner.groups = {gid: await self.directory.group(gid) for gid in sorted(gids)}
        return [Move(s, groups.get(old.shards[s]), groups.get(new.shards[s])) for s in moving]

    async def _move_shards(self, attempt: ChangeAttempt, old: ShardConfig, change: Change) -> set[int]:
        """Call the method of `attempt` for this kind of change. Return the shards that stay at their sources."""
        if change.cancelled:
            return await attempt.undo_moves(self.repairs())
        if self.repairs().repair_for_config(change.config.num) is not None:
            return await attempt.wait_for_repair()
        # A first configuration must not hide shards that the groups hold from earlier. Once an install may have been
        # sent, that check has passed, and would now find this change's own shards.
        if not old.num and self._used_groups is not None and not change.installs:
            return await attempt.create_first_shards(self.directory)
        return await attempt.move_shards()

    async def _record(self, change: Change, wanted: ShardConfig) -> ShardConfig:
        """Store the configuration `wanted` in the history, and the outcome for the client.

        Returns the configuration that the history now has under this number. If another controller wrote that entry
        first, its configuration counts, and may differ from `wanted`. Call this before the configuration comes into
        force, so that no later change can begin while these records are missing.
        """
        RECORD_HISTORY_STEP.begin.reach()
        past = PastConfig(wanted, change.request, change.time_ms, self._wall_ms())
        ours = await self.records.create(config_key(wanted.num), pack_past_config(past))
        decided = wanted if ours else (await self.records.past(wanted.num)).config
        if change.request:
            await self.records.create(
                request_outcome_key(change.request), pack_outcome(_outcome_of_change(change, decided, self._causes))
            )
        RECORD_HISTORY_STEP.done.reach()
        return decided

    async def _make_current(self, state: ConfigState, config: ShardConfig) -> bool:
        """Make `config` current, unless another controller has. Return False if a later configuration is in force."""
        current, version = state.current, state.current_version
        while current.num < config.num:
            MAKE_CURRENT_STEP.begin.reach()
            if await self.records.try_put(CURRENT_CONFIG_KEY, pack_config(config), version):
                MAKE_CURRENT_STEP.done.reach()
                return True
            current, version = await self.current()
        return current.num == config.num

    # --- what is checked before a post --------------------------------------------------------------------------------

    async def _plan(self, make: Callable[[ShardConfig], ShardConfig | None], old: ShardConfig) -> ShardConfig | None:
        """Return `make(old)` if that change is allowed. None means that nothing is to change.

        Raises `Refused` if the change is invalid, needs a lost group, would leave keys without an owner, or would be
        the first while a rebuild or a restore is pending.
        """
        if not old.num and (pending := await self.pending_rebuild_or_restore()):
            raise Refused(REBUILD_OR_RESTORE_ADVICE[pending])
        try:
            new = make(old)
        except ValueError as error:
            raise Refused(str(error)) from error
        if new is not None:
            if not new.groups:
                await self._require_empty(old)
            require_no_lost_groups(self.repairs(), old, new)
        return new

    async def _require_empty(self, config: ShardConfig) -> None:
        """Raise `Refused` unless all groups of `config` answer that they hold no keys. Only then may they all leave."""
        for gid in sorted(config.groups):
            group = await self.directory.group(gid)
            try:
                reply = await fetch_held_shards_reply(group, CLEANUP_TASK_TIMEOUT_S, ATTEMPT_TIMEOUT_S)
                is_empty = reply.code is Code.OK and not any(status.rows for status in statuses_of(reply))
            except CodecError as error:
                raise undecodable_reply_error(error) from error
            if not is_empty:
                raise Refused(f"group {gid} cannot leave: it is the last one, and holds keys")

    async def _before_post(self, old: ShardConfig, new: ShardConfig) -> None:
        """Prepare to post a change that is not a repair. Raise `Refused` for the first change if a group holds earlier
        shards.

        A repair that was listed but never posted is removed. Otherwise the new change could get its number, and be
        mistaken for it.
        """
        if not old.num and self._used_groups is not None:
            await require_unused_groups(new, await self.directory.groups(new), self._used_groups)
        if self.repairs().up_to_config(old.num) != self.repairs():
            await self.change_repairs(lambda repairs: repairs.up_to_config(old.num))

    async def _admit(self, gid: int) -> None:
        """Raise `Refused` if a joining group cannot run at the cluster's level, or if only other groups answer at its
        addresses.

        A group that does not answer may join, and its shards then wait for it.
        """
        group = await self.directory.group(gid)
        attempt_s = JOINING_GROUP_CHECK_TIMEOUT_S / max(1, len(group.addresses))
        try:
            await check_and_raise_joiner_level(group, self._level(), JOINING_GROUP_CHECK_TIMEOUT_S, attempt_s)
        except Unavailable:
            if group.wrong_servers:
                raise Refused(
                    f"group {gid} is not at these addresses: {'; '.join(sorted(group.wrong_servers.values()))}"
                ) from None

    # --- reads --------------------------------------------------------------------------------------------------------

    async def current(self) -> tuple[ShardConfig, int]:
        """Read the configuration in force and its record's version. A new cluster has number 0, without groups."""
        return await self.records.current()

    async def read_state(self) -> ConfigState:
        """Read the configuration that is in force, together with the last stored change, which may still be running."""
        return await self.records.read_state()

    async def query(self, num: int | None = None) -> Routing:
        """Return the current configuration, the next one while a change runs, and the addresses of their groups.

        With `num`, return the past configuration of that number instead, or raise `NoKey`.
        """
        state = await self.read_state()
        current, change = state.current, state.running
        following = None if change is None else change.config
        if num is not None:
            current, following = (await self.records.past(num)).config, None
        gids = set(current.groups) | (set(following.groups) if following is not None else set())
        addresses = {g: tuple((await self.directory.addresses(g)).values()) for g in sorted(gids)}
        return Routing(current, following, addresses)

    async def history(self, first: int = 1, last: int | None = None) -> list[PastConfig]:
        """Return the configurations `first` to `last` (None: the current one), without the numbers that repairs
        skipped."""
        current, _ = await self.current()  # after this read, the peer's own state has the whole history
        end = current.num if last is None else last
        return [
            await self.records.past(num, newest=False)
            for num in self.repairs().config_numbers(max(first, 1), end, current.num)
        ]

    async def status(self) -> Status:
        """Report the progress of the running change and of the cleanup."""
        state = await self.read_state()
        cleanup, _ = await self.cleaner.read_cleanup()
        change, num = state.running, state.current.num
        steps = tuple(self._progress.steps[s] for s in sorted(self._progress.steps))
        trouble = self._progress.trouble or next((step.trouble for step in steps if step.trouble), "")
        left = Counter(gid for gid, _ in {(task.gid, task.shard) for task in cleanup.tasks})
        following, cancelled = (num, False) if change is None else (change.config.num, bool(change.cancelled))
        copies = {} if change is None else self._progress.copies.get(following, {})
        return Status(num, following, cleanup.num, steps, trouble, cancelled, left, copies, self._progress.fallbacks)

    async def pending_rebuild_or_restore(self) -> str:
        """Return "rebuild" or "restore" if the first configuration must come that way.

        Returns "" if there is a configuration already, or if the cluster is new and may begin with a join.
        """
        if (await self.records.current(newest=False))[0].num:
            return ""
        return awaited_rebuild_or_restore(
            self._renewed, self.repairs().epoch, (await self.records.get(RESTORE_IN_PROGRESS_KEY, newest=False))[0]
        )

    # --- cancels ------------------------------------------------------------------------------------------------------

    async def cancel(self, wanted: CancelMode = CancelMode.YES, *, num: int | None = None) -> int:
        """Mark the running change as cancelled, and return its number. With `num`, cancel only the change of that
        number.

        This does not wait: the controller that carries out the change then ends it, and `shardkv.ctrler.moves` says
        where each shard stays. Raises `NotRunning` if no such change runs.
        """
        while True:
            state = await self.read_state()
            change = state.running
            if change is None or num not in (None, change.config.num):
                raise NotRunning("no change runs" if num is None else f"change {num} does not run")
            if change.cancelled >= wanted:
                break
            if await self.records.try_put(
                NEXT_CHANGE_KEY, pack_change(change._replace(cancelled=wanted)), state.next_version
            ):
                break
        self._change_scope.cancel()
        return change.config.num

    async def _cancel_because(self, num: int, why: str) -> None:
        """Cancel change `num` on the controller's own decision, and remember `why` for the reply to the client."""
        self._causes = {num: why}
        await self.cancel(CancelMode.SILENCE, num=num)

    async def cancel_if_involves(self, state: ConfigState, gids: Collection[int]) -> bool:
        """Cancel the change that runs in `state` if one of `gids` joins, or gets or gives a shard. The sources of a
        repair do not count. Return whether the change involves one of them."""
        if (change := state.running) is None:
            return False
        old, new = state.current, change.config
        moves = [(source, target) for source, target in zip(old.shards, new.shards, strict=True) if source != target]
        needed = {target for _, target in moves} | (new.groups.keys() - old.groups.keys())
        if self.repairs().repair_for_config(new.num) is None:  # a repair does not call its sources
            needed |= {source for source, _ in moves}
        if needed.isdisjoint(gids):
            return False
        with suppress(NotRunning):
            await self.cancel(num=new.num)
        return True

    # --- repairs ------------------------------------------------------------------------------------------------------

    async def post_repair(
        self, repair: Repair, config: ShardConfig, request: bytes, copied: frozenset[int]
    ) -> ConfigState:
        """Fit the records to `repair`, and post its change to `config`. Return the state for `finish_repair`.

        `shardkv.ctrler.record_table` has the updates. One of them adds `repair` to the record `repairs`.

        The change will wait until the operator's program has installed the shards in `copied`. All other shards must
        already be where `config` puts them. Raises `Maybe` if another change came first.
        """
        state = await self.read_state()
        if state.running is not None or state.current.num != repair.after:
            raise Maybe("another change came first; ask again")
        for key, update in updates_for_repair(repair):
            await self.records.update(key, partial(update, repair, config))
        posted = await self._put_next(state, Change(config, request, installs=copied))
        if posted is None:
            raise Maybe("another change came first; ask again")
        return posted

    async def finish_repair(self, posted: ConfigState) -> int:
        """Carry out the repair from `post_repair`, and return its number. Raises `Refused` if it is cancelled."""
        return config_num_or_raise(await self._finish(posted))

    async def change_repairs(self, change: Callable[[Repairs], Repairs]) -> None:
        """Replace the record `repairs` by `change(record)`.

        After a failed or unconfirmed write, `change` is called again, possibly on its own earlier result.
        """
        await self.records.update(REPAIRS_KEY, lambda value: pack_repairs(change(unpack_repairs(value))))

    async def _require_no_retired(self, state: ConfigState, change: Change) -> None:
        """Cancel the running change and raise `ChangeOutdated` if it needs a retired group.

        Retiring a group cancels such a change itself, unless that was planned but not yet posted. A rebuild is exempt:
        it waits for no group, and may assign shards to a lost one.
        """
        repairs = self.repairs()
        repair = repairs.repair_for_config(change.config.num)
        if change.cancelled or (repair is not None and repair.kind == REBUILD_KIND):
            return
        if await self.cancel_if_involves(state, repairs.retired):
            raise ChangeOutdated(f"change {change.config.num} was cancelled")


def _outcome_of_change(change: Change, decided: ShardConfig, causes: Mapping[int, str]) -> ChangeOutcome:
    """Work out the outcome of a change. It counts as cancelled if `decided` is not the configuration that it asked for.

    `causes` has the reasons that this controller knows, by the number of the change.
    """
    asked, num = change.config, decided.num
    if decided == asked:
        return ChangeOutcome(num)
    stay = [(gid, old_gid) for gid, old_gid in zip(asked.shards, decided.shards, strict=True) if gid != old_gid]
    if num in causes:
        why = causes[num]
    elif change.cancelled is CancelMode.SILENCE:
        why = "a group did not do its step, and only the previous leading controller knew why: see `shardkv status`"
    # An operator's cancel needs no reason. Without a cancel, a shard stays only if its keys would belong to nobody.
    elif change.cancelled or any(gid != NO_OWNER_GID for gid, _ in stay):
        why = ""
    else:
        why = f"groups {sorted({old_gid for _, old_gid in stay})} still hold keys"
    return ChangeOutcome(num, format_cancelled_refusal(num, why))
