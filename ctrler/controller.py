"""The controller: it changes the configuration, and moves the shards (MIT 6.5840 lab 5, parts A to C).

A change has these steps:

1. **Post** it: a conditional put of the record `next`. If several controllers try, one of them succeeds.
2. **Move** its shards, each on its own (`shardkv.ctrler.moves`).
3. **Record** the result in the history (`config/<num>`), and the outcome for the client that asked.
4. **Put it in force**: a conditional put of the record `current`.
5. **Clean up**: delete the shards at their old groups (`shardkv.ctrler.cleanup`).

**The rule**: every step can be repeated, and done by several controllers at the same time. If a controller crashes,
the next one sees from the records what is missing, and finishes it. A controller that was cut off and comes back does
no harm: its puts fail, and the groups refuse its old numbers.

**A cancelled change** leaves some or all of its shards at their old groups. A change is cancelled if an operator asks
for it, if a group does not accept its new shards or has lost its old ones, or if a shard that still holds keys would belong
to nobody. `shardkv.ctrler.moves` decides for each shard where it stays. The first controller that writes `config/<num>`
decides for the whole change, and all others follow it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import trio

from shardkv.client.group_caller import ATTEMPT_S, another_format
from shardkv.client.router import Routing
from shardkv.codes import Code
from shardkv.config import NOBODY, NSHARDS, ShardConfig
from shardkv.ctrler.api import WAS_CANCELLED, PastConfig, Repair
from shardkv.ctrler.cleanup import DELETE_S, Cleaner
from shardkv.ctrler.config_store import (
    CURRENT,
    NEXT,
    Cancel,
    Change,
    ChangeOutcome,
    Cleanup,
    CleanupTask,
    ConfigStore,
    config_key,
    pack_change,
    pack_config,
    pack_outcome,
    pack_past,
    request_key,
    unpack_outcome,
)
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.directory import GroupDirectory, GroupOf, server_names
from shardkv.ctrler.fan_out import in_turns
from shardkv.ctrler.first_change import DUE_TEXT, RESTORING, due_of, refuse_a_past, wait_for_groups
from shardkv.ctrler.groups import RetiredGroup, ShardGroup, held_shards
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver, Move, MoveStep, SourceEmptied, UnexpectedReply
from shardkv.ctrler.moves import Mover, wait_until_served
from shardkv.ctrler.records import ConfigState, Records
from shardkv.ctrler.repairs import REBUILD, REPAIRS, Repairs, pack_repairs, skip_versions, unpack_repairs
from shardkv.ctrler.shard_sizes import ShardSizes
from shardkv.ctrler.upgrade import admit_group
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable, VersionMismatch
from shardkv.limits import MAX_PAGE_BYTES
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.types import LEVEL
from shardkv.replies import statuses_of
from shardkv.shell import command
from shardkv.store.failpoints import remote_step

POST = remote_step("config.next", "the next configuration is posted")
RECORD = remote_step("config.record", "a configuration goes into the history")
ENFORCE = remote_step("config.current", "a configuration comes into force")

MOVES_AT_ONCE = 16
"""How many shards move at the same time."""
ITSELF_S = 0.5
"""How long a new group may take to confirm that it is the right one."""


class NotRunning(Refused):
    """The change that was to be cancelled does not run."""


class Status(NamedTuple):
    """How far the controllers are: the current configuration, the next one while a change runs, the steps that its
    shards are at, and what is wrong. `left` counts the shards that are still to be cleaned up, by group. `copies` has
    the shards whose copy has begun, and `fallbacks` counts the live copies that this controller has given up."""

    current: int
    next: int
    cleaned: int
    steps: tuple[MoveStep, ...]
    trouble: str
    cancelled: bool
    left: dict[int, int]
    copies: Mapping[int, CopyProgress]
    fallbacks: int


def _outcome(change: Change, decided: ShardConfig, emptied: Mapping[int, int]) -> ChangeOutcome:
    asked, num = change.config, decided.num
    if decided == asked:
        return ChangeOutcome(num)
    stay = [(gid, had) for gid, had in zip(asked.shards, decided.shards, strict=True) if gid != had]
    if lost := emptied.get(num):
        why = f"group {lost} has lost its data; run `{command('shardkv recover', lost)}`"
        return ChangeOutcome(num, f"change {num} {WAS_CANCELLED}: {why}")
    if change.cancelled is Cancel.SILENCE:
        why = "a group did not accept its new shards, for example because it was unreachable or out of space"
        return ChangeOutcome(num, f"change {num} {WAS_CANCELLED}: {why}")
    if change.cancelled or any(gid != NOBODY for gid, _ in stay):
        return ChangeOutcome(num, f"change {num} {WAS_CANCELLED}")
    keep = sorted({had for _, had in stay})
    return ChangeOutcome(num, f"change {num} {WAS_CANCELLED}: groups {keep} still hold keys")


def _num_of(outcome: ChangeOutcome) -> int:
    if outcome.cancelled:
        raise Refused(outcome.cancelled)
    return outcome.num


def _made(make: Callable[[ShardConfig], ShardConfig | None], current: ShardConfig) -> ShardConfig | None:
    try:
        return make(current)
    except ValueError as error:
        raise Refused(str(error)) from error


def _at_once(moves: Sequence[Move]) -> int:
    """Shards that are created empty take no memory, and nobody waits for them. So each group can get one at a time."""
    if any(move.source is not None for move in moves):
        return MOVES_AT_ONCE
    return max(MOVES_AT_ONCE, len({move.target.gid for move in moves if move.target is not None}))


class Controller(Records):
    """A controller on any `ConfigStore`. `group_of(gid, addresses)` returns a client of a group.

    * `nonce`: random bytes of this controller, to recognize its own changes in the store.
    * `now`: its clock, for the ages in `status`.
    * `page_bytes`: about how much of a shard is copied at a time.
    * `cleans`: whether a change returns only after the old copies are deleted. Otherwise call `clean` afterwards.
    * `level`: the cluster's level. It must not rise while a change runs (`shardkv.ctrler.upgrade`).
    * `repairs`: the record `repairs` as the store has it now. Without it there is no rebuild and no recovery.
    * `heard`: the groups that have said that they have had shards. Without it the first change does not look for a past.
    * `renewed`: whether `shardkv ctrl renew` has made the store.
    * `warn`: gets a line for the log when a live copy falls back to a frozen one.
    """

    def __init__(
        self,
        store: ConfigStore,
        group_of: GroupOf,
        *,
        nonce: bytes,
        shards: int = NSHARDS,
        now: Callable[[], float] = trio.current_time,
        wall_ms: Callable[[], int] = lambda: 0,
        page_bytes: int = MAX_PAGE_BYTES,
        cluster: bytes = b"",
        cleans: bool = True,
        level: Callable[[], int] = lambda: LEVEL,
        repairs: Callable[[], Repairs] = Repairs,
        heard: Collection[int] | None = None,
        renewed: bool = False,
        warn: Callable[[str], None] = lambda line: None,
    ) -> None:
        super().__init__(store, shards)
        self.directory = GroupDirectory(self, group_of, nonce, cluster, level, repairs)
        self.cleaner = Cleaner(self, self.directory, repairs)
        self._renewed = renewed
        self.repairs = repairs
        self._heard = heard
        self._level = level
        self.shards = shards
        self._nonce = nonce
        self._now = now
        self._wall_ms = wall_ms
        self._page_bytes = page_bytes
        self._cleans = cleans
        self._warn = warn
        self._fallbacks = 0
        self._copies: dict[int, Mapping[int, CopyProgress]] = {}  # of the last change, by its number
        self._posts = 0
        self._steps: dict[int, MoveStep] = {}
        self._trouble = ""
        self._change_scope = trio.CancelScope()  # around the change that this controller carries out
        self._emptied: dict[int, int] = {}  # the last change that a source without its data has ended, and that group

    # --- to read -----------------------------------------------------------------------------------------------------

    async def history(self, first: int = 1, last: int | None = None) -> list[PastConfig]:
        """The configurations from `first` to `last`, the oldest first. If `last` is None, up to the current one."""
        current, _ = await self.current()  # after this read, the peer's own state has all of them
        end = current.num if last is None else last
        return [await self.past(num, newest=False) for num in self.repairs().numbers(max(first, 1), end, current.num)]

    async def due(self) -> str:
        """What must come instead of a first change (`shardkv.ctrler.first_change`); "" if nothing."""
        if (await self.current(newest=False))[0].num:
            return ""
        return due_of(self._renewed, self.repairs().epoch, (await self.get(RESTORING, newest=False))[0])

    async def query(self, num: int | None = None) -> Routing:
        """The current configuration, the next one while a change runs, and the groups' addresses. With a number, the
        configuration of that number. Raises `NoKey` if there is none."""
        state = await self.read_state()
        current, change = state.current, state.running
        following = None if change is None else change.config
        if num is not None:
            current, following = (await self.past(num)).config, None
        gids = set(current.groups) | (set(following.groups) if following is not None else set())
        addresses = {g: tuple((await self.directory.addresses(g)).values()) for g in sorted(gids)}
        return Routing(current, following, addresses)

    async def status(self) -> Status:
        """How far the running change is."""
        state = await self.read_state()
        cleanup, _ = await self.cleaner.read_cleanup()
        change, num = state.running, state.current.num
        steps = tuple(self._steps[s] for s in sorted(self._steps))
        trouble = self._trouble or next((step.trouble for step in steps if step.trouble), "")
        left = Counter(gid for gid, _ in {(one.gid, one.shard) for one in cleanup.tasks})
        following, cancelled = (num, False) if change is None else (change.config.num, bool(change.cancelled))
        copies = {} if change is None else self._copies.get(following, {})
        return Status(num, following, cleanup.num, steps, trouble, cancelled, left, copies, self._fallbacks)

    # --- to ask for a change -----------------------------------------------------------------------------------------

    async def init_config(self, groups: Mapping[int, Sequence[str]], request: bytes = b"") -> int:
        """Make the first configuration: these groups own all shards, which are created empty. `groups` is {gid:
        addresses}. Returns the number of the current configuration, also if another controller was faster."""
        current, _ = await self.current()
        if current.num:
            return current.num
        return await self.join(groups, request, only_first=True)

    async def join(self, groups: Mapping[int, Sequence[str]], request: bytes = b"", *, only_first: bool = False) -> int:
        """Add groups and rebalance. `groups` is {gid: addresses}. Returns the number of the new configuration. If the
        call is repeated with the same `request`, it returns the recorded outcome. Raises `Refused`, for example if a
        group is a member already."""
        named = {gid: server_names(gid, len(addresses)) for gid, addresses in groups.items()}

        def make(config: ShardConfig) -> ShardConfig | None:
            return None if only_first and config.num else config.join(named)

        return await self._change(make, request, groups)

    async def leave(self, gids: Sequence[int], request: bytes = b"") -> int:
        """Remove groups and rebalance. Raises `Refused` for a group that is not a member, and for the last group
        while it holds keys. A key may be written just after this check. Then the change is cancelled, and group and
        key stay."""
        return await self._change(lambda config: config.leave(list(gids)), request)

    async def move(self, shard: int, gid: int, request: bytes = b"") -> int:
        """Give one shard to a group, without rebalancing. Raises `Refused`."""
        return await self._change(lambda config: config.move(shard, gid), request)

    async def _require_empty(self, config: ShardConfig) -> None:
        for gid in sorted(config.groups):
            group = await self.directory.group(gid)
            try:
                reply = await held_shards(group, DELETE_S, ATTEMPT_S)
                is_empty = reply.code is Code.OK and not any(status.rows for status in statuses_of(reply))
            except CodecError as error:
                raise another_format(error) from error
            if not is_empty:
                raise Refused(f"group {gid} cannot leave: it is the last one, and holds keys")

    async def _change(
        self,
        make: Callable[[ShardConfig], ShardConfig | None],
        request: bytes,
        new_groups: Mapping[int, Sequence[str]] = MappingProxyType({}),
    ) -> int:
        """Post the change that `make` returns for the current configuration, and carry it out. If another controller
        was faster, try again with the new configuration. `new_groups` has the addresses of new groups. (Later their
        peers report the addresses themselves.)"""
        while True:
            state = await self.init_controller()
            if state.running is not None:
                continue
            done = await self.outcome_of(request)
            if done is not None:
                return _num_of(done)
            try:
                if not state.current.num and (due := await self.due()):
                    raise Refused(DUE_TEXT[due])
                new = _made(make, state.current)
                if new is None:
                    return state.current.num
                if not new.groups:
                    await self._require_empty(state.current)
                self._require_living(state.current, new)
                async with self.directory.placing(*new_groups):
                    await in_turns(sorted(new_groups.items()), lambda joining: self.directory.place(*joining))
                    await self._before_post(state.current, new)
                    posted = await self._post(state, new, request)
            except Refused as error:
                await self.refuse(request, str(error))  # or a late repeat could succeed, after the caller was told no
                raise
            if posted is not None:
                try:
                    return _num_of(await self._finish(posted))
                except Unavailable as error:
                    raise Maybe(f"change {new.num} has begun, and some controller will finish it: {error}") from error

    def _require_living(self, old: ShardConfig, new: ShardConfig) -> None:
        """Refuse a change that would wait for a group that is known to be lost."""
        repairs = self.repairs()
        if again := repairs.retired & (new.groups.keys() - old.groups.keys()):
            raise Refused(f"group {min(again)} was given up, and its number is not used again: take another one")
        moving = {gid for pair in zip(old.shards, new.shards, strict=True) if pair[0] != pair[1] for gid in pair}
        moving |= repairs.left_out & (old.groups.keys() - new.groups.keys())  # it may have any of the missing shards
        if lost := repairs.lost & moving:
            raise Refused(
                f"this change needs group {min(lost)}, which is lost: run `{command('shardkv recover', min(lost))}` first"
            )

    async def _before_post(self, old: ShardConfig, new: ShardConfig) -> None:
        """Prepare a change that is no repair."""
        if not old.num and self._heard is not None:
            await refuse_a_past(new, await self.directory.groups(new), self._heard)
        if self.repairs().until(old.num) != self.repairs():
            await self.change_repairs(lambda repairs: repairs.until(old.num))

    async def repair(
        self, repair: Repair, config: ShardConfig, request: bytes, copied: frozenset[int] = frozenset()
    ) -> int:
        """Post a repair, and carry it out: wait until somebody has installed the shards in `copied`. All others are where
        `config` has them already. Returns its number. Raises `Refused` if it is cancelled, and `Maybe`."""
        state = await self.read_state()
        if state.running is not None or state.current.num != repair.after:
            raise Maybe("another change came first; ask again")
        await self.change_repairs(lambda repairs: repairs.with_repair(repair))
        posted = await self._put_next(state, Change(config, request, installs=copied))
        if posted is None:
            raise Maybe("another change came first; ask again")
        return _num_of(await self._finish(posted))

    async def change_repairs(self, change: Callable[[Repairs], Repairs]) -> None:
        """Store what `change` makes of the record `repairs`."""
        while True:
            value, version = await self.get(REPAIRS)
            with suppress(VersionMismatch, Maybe, NoKey):
                await self.store.put(REPAIRS, pack_repairs(change(unpack_repairs(value))), version)
                return

    async def outcome_of(self, request: bytes) -> ChangeOutcome | None:
        """The outcome of a request. None if there is no change for it, or if the change is not over."""
        if not request:
            return None
        value, _ = await self.get(request_key(request), newest=False)
        return None if value is None else unpack_outcome(value)

    async def refuse(self, request: bytes, why: str) -> None:
        """Record that no change will ever be made for this request."""
        if request:
            await self.create(request_key(request), pack_outcome(ChangeOutcome(0, why)))

    async def _post(self, state: ConfigState, new: ShardConfig, request: bytes) -> ConfigState | None:
        """Post a change: a conditional put of `next`. Returns the new state, or None if another change was posted
        first."""
        current = state.current
        assert new.num == current.num + 1, f"from {current.num} to {new.num}"
        try:
            ShardConfig(new.num, new.shards, {**current.groups, **new.groups})
        except ValueError as error:
            raise Refused(f"change {new.num} is refused, since it could not be cancelled: {error}") from error
        await in_turns(sorted(new.groups.keys() - current.groups.keys()), self._admit)
        return await self._put_next(state, Change(new, request))

    async def _put_next(self, state: ConfigState, change: Change) -> ConfigState | None:
        for gid in sorted(change.config.groups.keys() - state.current.groups.keys()):
            await self.directory.release(gid)
        self._posts += 1
        nonce = self._nonce + self._posts.to_bytes(4, "big")
        change = change._replace(nonce=nonce, time_ms=self._wall_ms())
        POST.begin.reach()
        try:
            version = await self.store.put(NEXT, pack_change(change), state.next_version)
            POST.done.reach()
            return state._replace(change=change, next_version=version)
        except (VersionMismatch, NoKey):
            return None
        except Maybe:
            now = await self.read_state()
            return now if now.change is not None and now.change.nonce == nonce else None

    async def _admit(self, gid: int) -> None:
        """Refuse a new group if other servers answer at its addresses, or if it cannot take the cluster's level. A silent
        group may join: its shards wait for it."""
        group = await self.directory.group(gid)
        attempt_s = ITSELF_S / max(1, len(group.addresses))
        try:
            await admit_group(group, self._level(), ITSELF_S, attempt_s)
        except Unavailable:
            if group.wrong_servers:
                raise Refused(
                    f"group {gid} is not at these addresses: {'; '.join(sorted(group.wrong_servers.values()))}"
                ) from None

    async def cancel(self, wanted: Cancel = Cancel.YES, *, num: int | None = None) -> int:
        """Cancel the running change, or only if its number is `num`. Returns its number. The controller that carries
        it out then ends it; `shardkv.ctrler.moves` says where each shard stays. Raises `NotRunning` if no such change
        runs."""
        while True:
            state = await self.read_state()
            change = state.running
            if change is None or num not in (None, change.config.num):
                raise NotRunning("no change runs" if num is None else f"change {num} does not run")
            if change.cancelled >= wanted:
                break
            try:
                await self.store.put(NEXT, pack_change(change._replace(cancelled=wanted)), state.next_version)
                break
            except (VersionMismatch, NoKey, Maybe):
                continue
        self._change_scope.cancel()
        return change.config.num

    async def cancel_if_it_needs(self, state: ConfigState, gids: Collection[int]) -> bool:
        """Cancel the running change of this state if it needs one of these groups. Returns whether it does."""
        if (change := state.running) is None:
            return False
        old, new = state.current, change.config
        moves = [(source, target) for source, target in zip(old.shards, new.shards, strict=True) if source != target]
        needed = {target for _, target in moves} | (new.groups.keys() - old.groups.keys())
        if self.repairs().of(new.num) is None:
            needed |= {source for source, _ in moves}
        if needed.isdisjoint(gids):
            return False
        with suppress(NotRunning):
            await self.cancel(num=new.num)
        return True

    # --- to carry out a change ---------------------------------------------------------------------------------------

    async def init_controller(self) -> ConfigState:
        """If another controller left a change unfinished, finish it. Returns the state afterwards, in which no change
        runs."""
        state = await self.read_state()
        if state.running is not None:
            await self._finish(state)
            state = await self.read_state()
        return state

    async def _finish(self, state: ConfigState) -> ChangeOutcome:
        """Carry out the last posted change to its end. Returns its outcome as soon as it is in force."""
        change = state.change  # another controller may have finished it already
        assert change is not None, "no change was posted"
        num = change.config.num
        cleanup: Cleanup | None = None
        while state.running is not None and state.running.config.num == num:
            with trio.CancelScope() as self._change_scope:
                try:
                    return await self._carry_out(state, state.running)
                except ChangeOver:
                    break
                except ChangeOutdated:
                    pass
                except SourceEmptied as error:
                    self._emptied, self._trouble = {num: error.gid}, ""
                    with suppress(NotRunning):
                        await self.cancel(Cancel.SILENCE, num=num)
                except UnexpectedReply:
                    # The reason may be that a group has not heard yet to delete an old copy, or to keep its shard.
                    await self.cleaner.clean()
                    before, (cleanup, _) = cleanup, await self.cleaner.read_cleanup()
                    if cleanup == before and self.cleaner.silent.isdisjoint(
                        {*state.current.groups, *change.config.groups}
                    ):
                        raise
            state = await self.read_state()
        if state.change is not None and state.change.config.num == num:
            change = state.change
        return _outcome(change, (await self.past(num)).config, self._emptied)

    async def _carry_out(self, state: ConfigState, change: Change) -> ChangeOutcome:
        old, num = state.current, change.config.num
        await self._require_no_retired(state, change)
        moves = await self._moves(old, change.config)
        stored = _StoredChange(self, state)
        sizes = ShardSizes(stored)
        mover = Mover(
            change,
            stored,
            self._note_step,
            self._now,
            self._page_bytes,
            self._level(),
            sizes.status_of,
            partial(self._fell_back, num),
        )
        self._copies = {num: mover.progress}
        is_repair = self.repairs().of(num) is not None
        if is_repair:
            moves = [move for move in moves if move.shard in change.installs]
        elif not old.num and self._heard is not None and not change.installs and not change.cancelled:
            await self._wait_for_first_groups(change.config)
        if is_repair and not change.cancelled:
            await wait_until_served(moves, num, _StoredChange(self, state), self._note_step)
            moves = []
        if change.cancelled:
            await self._skip_lost_versions(change, moves)
        elif len(moves) > MOVES_AT_ONCE and all(move.source is None for move in moves):
            # Each record has the whole configuration, so these shards share one. Probe them first: a target that refuses
            # the probe of a recorded shard would also refuse to withdraw it, and the change could not be cancelled.
            # Not beside shards that move: a frozen one would wait for these probes.
            await self._for_each(moves, mover.probe)
            stored.expect_installs(move.shard for move in moves)
        elif len(moves) > MOVES_AT_ONCE:
            moves = await sizes.frozen_first(moves)
        stay = await self._for_each(moves, mover.take_back if change.cancelled else mover.move)
        if any(change.config.shards[shard] == NOBODY for shard in stay):
            stay |= {move.shard for move in moves if move.target is None}
        decided = await self._record(change, change.config.keeping(old, stay))
        back = [move for move in moves if decided.shards[move.shard] == old.shards[move.shard]]
        if back:
            untold = await self._for_each(back, mover.keep)
            given = {CleanupTask(move.target.gid, move.shard, num) for move in back if move.target is not None}
            await self.cleaner.add_tasks(
                given | {CleanupTask(old.shards[shard], shard, num, keep=True) for shard in untold}
            )
        self.cleaner.configs = {old.num: old, num: decided}
        if await self._put_in_force(state, decided) and self._cleans:
            await self.cleaner.clean(num, after_change=True)
        return _outcome(change, decided, self._emptied)

    async def _require_no_retired(self, state: ConfigState, change: Change) -> None:
        """A group that is retired between `_require_living` and the post finds no change to cancel. A rebuild waits for no
        group, and may give shards to a lost one."""
        repairs = self.repairs()
        repair = repairs.of(change.config.num)
        if change.cancelled or (repair is not None and repair.kind == REBUILD):
            return
        if await self.cancel_if_it_needs(state, repairs.retired):
            raise ChangeOutdated(f"change {change.config.num} was cancelled")

    async def _skip_lost_versions(self, change: Change, moves: Sequence[Move]) -> None:
        """For the shards of a cancelled change that go back to their source, and that a retired target may have served."""
        num, repairs = change.config.num, self.repairs()
        skipped = set(repairs.retired)
        for shard, source, target in moves:
            back = shard in change.installs and (shard, num) not in repairs.arrived
            if back and isinstance(target, RetiredGroup) and source is not None and source.gid not in skipped:
                self._note_step(MoveStep(shard, "keep", source.gid, self._now()), shard)
                try:
                    await skip_versions(source, shard, num)
                except (Unavailable, Refused) as error:
                    if change.cancelled is not Cancel.ACCEPT_LOSS:
                        await trio.sleep(DELETE_S)
                        raise ChangeOutdated("the source may be retired by now, or have new addresses") from error
                    skipped.add(source.gid)
                finally:
                    self._note_step(None, shard)

    async def _wait_for_first_groups(self, config: ShardConfig) -> None:
        try:
            await wait_for_groups(config, await self.directory.groups(config), self._note_step)
        except Unavailable as silence:
            raise ChangeOutdated("it may be cancelled by now, or have new addresses") from silence
        except UnexpectedReply as error:
            self._trouble = str(error)
            raise

    async def _moves(self, old: ShardConfig, new: ShardConfig) -> list[Move]:
        moving = [s for s in range(len(new.shards)) if old.shards[s] != new.shards[s]]
        gids = {config.shards[s] for s in moving for config in (old, new)} - {0}
        groups = self.cleaner.groups = {gid: await self.directory.group(gid) for gid in sorted(gids)}
        return [Move(s, groups.get(old.shards[s]), groups.get(new.shards[s])) for s in moving]

    async def _for_each(self, moves: Sequence[Move], do: Callable[[Move], Awaitable[bool | None]]) -> set[int]:
        """Call `do` for each move, some at the same time. Returns the shards for which it returned False. If one call
        raises `ChangeOver`, `ChangeOutdated`, `UnexpectedReply` or an error of the store, the others are cancelled
        and this error is raised."""
        room = trio.CapacityLimiter(_at_once(moves))
        ended: list[ChangeOver | ChangeOutdated | UnexpectedReply | KvError] = []
        stay: set[int] = set()
        in_order = iter(moves)

        async def one(scope: trio.CancelScope) -> None:
            async with room:
                move = next(in_order)  # tasks get their turns in any order
                try:
                    if await do(move) is False:
                        stay.add(move.shard)
                except (ChangeOver, ChangeOutdated, UnexpectedReply, KvError) as error:
                    ended.append(error)
                    scope.cancel()

        self._trouble = ""
        async with trio.open_nursery() as nursery:
            for _ in moves:
                nursery.start_soon(one, nursery.cancel_scope)
        self._steps.clear()
        for error in ended:
            if isinstance(error, UnexpectedReply):
                self._trouble = str(error)
            raise error
        return stay

    def _fell_back(self, num: int, shard: int, why: str) -> None:
        self._fallbacks += 1
        self._warn(f"change {num}: shard {shard} is frozen for the rest of its copy, because {why}")

    def _note_step(self, step: MoveStep | None, shard: int) -> None:
        if step is None:
            self._steps.pop(shard, None)
        else:
            self._steps[shard] = step

    async def _record(self, change: Change, wanted: ShardConfig) -> ShardConfig:
        """Write the history and the outcome of the request. This comes before `current`, so that no later change can
        overtake it. Returns the configuration in the history. If another controller wrote it first, that one counts."""
        RECORD.begin.reach()
        past = PastConfig(wanted, change.request, change.time_ms, self._wall_ms())
        ours = await self.create(config_key(wanted.num), pack_past(past))
        decided = wanted if ours else (await self.past(wanted.num)).config
        if change.request:
            await self.create(request_key(change.request), pack_outcome(_outcome(change, decided, self._emptied)))
        RECORD.done.reach()
        return decided

    async def _put_in_force(self, state: ConfigState, config: ShardConfig) -> bool:
        """Make `config` the current configuration, with a conditional put. False if a later one is in force already."""
        current, version = state.current, state.current_version
        while current.num < config.num:
            ENFORCE.begin.reach()
            try:
                await self.store.put(CURRENT, pack_config(config), version)
                ENFORCE.done.reach()
                return True
            except (VersionMismatch, Maybe, NoKey):
                current, version = await self.current()
        return current.num == config.num


class _StoredChange:
    """The running change in the store; see `shardkv.ctrler.move_types.StoredChange`."""

    def __init__(self, controller: Controller, state: ConfigState) -> None:
        assert state.running is not None, "no change runs"
        self._controller = controller
        self._state = state
        self._change = state.running
        self._asked: set[int] = set()
        self._turn = trio.Lock()

    def expect_installs(self, shards: Iterable[int]) -> None:
        """These shards are probed. The next record names them, too."""
        self._asked.update(shards)

    async def _read(self) -> None:
        """Read the change again. Raises `ChangeOver` if it has ended, and `ChangeOutdated` if it was cancelled since
        the last read."""
        state = await self._controller.read_state()
        change, num = state.running, self._change.config.num
        if change is None or change.config.num != num:
            raise ChangeOver(f"another controller has finished change {num}")
        if change.cancelled != self._change.cancelled:
            raise ChangeOutdated(f"change {num} was cancelled")
        self._change, self._state = change, state

    async def check(self, group: ShardGroup) -> None:
        """See `StoredChange`."""
        await self._read()
        if isinstance(group, RetiredGroup):
            return
        if not set((await self._controller.directory.addresses(group.gid)).values()) <= set(group.addresses):
            raise ChangeOutdated(f"group {group.gid} has new addresses")

    async def target_is_silent(self, shard: int) -> None:
        """See `StoredChange`."""
        await self._read()
        if shard not in self._change.installs:
            with suppress(Refused):
                await self._controller.cancel(Cancel.SILENCE, num=self._change.config.num)
            await self._read()

    async def record_install(self, shard: int) -> None:
        """See `StoredChange`. Shards that arrive while a record is written share the next one."""
        self._asked.add(shard)
        async with self._turn:
            while shard not in self._change.installs:
                change = self._change._replace(installs=self._change.installs | self._asked)
                try:
                    version = await self._controller.store.put(NEXT, pack_change(change), self._state.next_version)
                    self._change, self._state = change, self._state._replace(next_version=version)
                except (VersionMismatch, Maybe, NoKey):
                    await self._read()
