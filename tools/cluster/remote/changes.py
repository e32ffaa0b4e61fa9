"""An operator's join, leave or move. It needs only a client of the controllers, so the simulator runs it too.

**The rule**: judge by the current configuration and by the running change. At a deadline or Ctrl-C, say whether the
change continues, was dropped, or is not known.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import NamedTuple

import trio

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler.api import CHANGE_DEADLINE_S, ControllerClient, RequestState
from shardkv.ctrler.refusals import format_cancelled_refusal, is_cancelled_refusal
from shardkv.errors import KvError, Maybe, Refused, Unavailable, flatten_exception_group
from shardkv.shell import command

CHANGE_POLL_S = 0.2
OUTCOME_QUERY_TIMEOUT_S = 3.0
"""How long the controllers get, after a deadline or Ctrl-C, to say what becomes of the change."""


class Dropped(Maybe):
    """The change will never begin. It is a `Maybe` because scripts rely on one exit code for a change that times
    out."""


class Goal(NamedTuple):
    """The configuration change that an operator wants for group `gid`. `holds_in` says whether a configuration fulfils
    it. `ask` requests it, and takes `request` and `deadline_s`. Only a join has `addresses`."""

    client: ControllerClient
    gid: int
    holds_in: Callable[[ShardConfig], bool]
    ask: Callable[..., Awaitable[int]]
    addresses: Sequence[str] = ()


def join_goal(client: ControllerClient, gid: int, addresses: Sequence[str]) -> Goal:
    """Return the goal that group `gid` is a member. If there is no configuration yet, its request creates the first
    one."""
    return Goal(client, gid, lambda config: gid in config.groups, partial(client.join, {gid: addresses}), addresses)


def leave_goal(client: ControllerClient, gid: int) -> Goal:
    """Return the goal that group `gid` is not a member."""
    return Goal(client, gid, lambda config: gid not in config.groups, partial(client.leave, [gid]))


def move_goal(client: ControllerClient, shard: int, gid: int) -> Goal:
    """Return the goal that group `gid` owns `shard`."""
    return Goal(client, gid, lambda config: gid in config.shards[shard : shard + 1], partial(client.move, shard, gid))


def is_reached(goal: Goal, routing: Routing) -> bool:
    """Return whether `goal` holds in the current configuration, and also in the next one if a change is running."""
    return goal.holds_in(routing.current) and (routing.next is None or goal.holds_in(routing.next))


async def reach_goal(goal: Goal, deadline_s: float = CHANGE_DEADLINE_S) -> None:
    """Request the change for `goal` if necessary, and wait until it `is_reached`, whoever asked for it. This is safe to
    repeat. Raises the same errors as `request_change_and_wait`."""
    if is_reached(goal, await goal.client.routing(deadline_s=deadline_s)):
        return
    try:
        await request_change_and_wait(goal, deadline_s)
    except Refused as refusal:  # a change before this one may have done it
        if is_cancelled_refusal(str(refusal)) or not is_reached(goal, await goal.client.routing(deadline_s=deadline_s)):
            raise
    else:
        await require_goal_not_undone(goal, deadline_s)


async def finish_rebalancing(client: ControllerClient, gid: int, deadline_s: float = CHANGE_DEADLINE_S) -> None:
    """Give a member its share of the shards, if a cancelled change has left it with fewer. Each shard moves in a change
    of its own, which may take `deadline_s`. This is safe to repeat or to run concurrently. Raises the same errors as
    `request_change_and_wait`."""
    try:
        config = await client.query(deadline_s=deadline_s)
        if await was_rebalance_cancelled(client, gid, config, deadline_s):
            while _has_less_than_fair_share(config, gid):
                fullest = max(map(config.shards_of, config.groups), key=len)
                await reach_goal(move_goal(client, fullest[0], gid), deadline_s)
                config = await client.query(deadline_s=deadline_s)
    except (Maybe, Refused, Unavailable) as error:
        kind = next(base for base in (Maybe, Refused, Unavailable) if isinstance(error, base))
        raise kind(f"group {gid} is a member, but may not have its share of the shards yet: {error}") from error


async def was_rebalance_cancelled(client: ControllerClient, gid: int, config: ShardConfig, deadline_s: float) -> bool:
    """Return whether group `gid` has had less than its share of the shards ever since a cancelled join or leave, up to
    `config`. It is False if an operator has moved the shards away on purpose."""
    if not _has_less_than_fair_share(config, gid):
        return False
    history = await client.history(1, config.num, deadline_s=deadline_s)
    since = list(takewhile(lambda past: _has_less_than_fair_share(past.config, gid), reversed(history)))
    if not since or not since[-1].request:
        return False
    state, _, _ = await client.request_state(since[-1].request, deadline_s=deadline_s)
    return state is RequestState.CANCELLED


def _has_less_than_fair_share(config: ShardConfig, gid: int) -> bool:
    return gid in config.groups and len(config.shards_of(gid)) < len(config.shards) // len(config.groups)


async def require_goal_not_undone(goal: Goal, deadline_s: float) -> None:
    """Raise `Refused` if another change undoes a goal that was reached."""
    if not is_reached(goal, await goal.client.routing(deadline_s=deadline_s)):
        raise Refused(f"a later change undoes this one for group {goal.gid}: see `shardkv ctrl query`")


async def request_change_and_wait(goal: Goal, deadline_s: float = CHANGE_DEADLINE_S) -> int:
    """Ask for the change, or wait for the running one if it has this goal. Returns the number of its configuration.

    Raises `Refused`. At the deadline it raises `Dropped` if the change will never begin, and otherwise `Maybe`.
    """
    client, request = goal.client, goal.client.request_id()
    running = await _running_change_for(goal, deadline_s)
    try:
        if running:
            return await _wait_for_change(goal, running, deadline_s)
        return await goal.ask(request=request, deadline_s=deadline_s)
    except (Maybe, KeyboardInterrupt, BaseExceptionGroup) as error:  # tidy: Ctrl-C goes on, with a text
        if not isinstance(cause := flatten_exception_group(error)[0], Maybe | KeyboardInterrupt):
            raise
        fate = _still_running_error(running) if running else await _abandon_request(client, request)
        if isinstance(cause, KeyboardInterrupt):
            raise KeyboardInterrupt(f"change {fate} was carried out" if isinstance(fate, int) else str(fate)) from None
        if isinstance(fate, int):
            return fate
        raise (fate if isinstance(fate, Refused) else type(fate)(f"timeout after {deadline_s:g} s: {fate}")) from error


async def _running_change_for(goal: Goal, deadline_s: float) -> int:
    """Return the number of the running change if it leads to `goal` and is not cancelled, or else 0."""
    routing = await goal.client.routing(deadline_s=deadline_s)
    if routing.next is None or goal.holds_in(routing.current) or not goal.holds_in(routing.next):
        return 0
    if goal.addresses and set(goal.addresses).isdisjoint(routing.addresses.get(goal.gid, ())):
        return 0  # another group with this number
    num, status = routing.next.num, await goal.client.status(deadline_s=deadline_s)
    if status["current"] < num:
        return 0 if status["cancelled"] else num
    # The change has ended between the two calls, so only its recorded outcome shows whether it was cancelled.
    (past,) = await goal.client.history(num, num, deadline_s=deadline_s)
    state, _, _ = await goal.client.request_state(past.request, deadline_s=deadline_s)
    return 0 if state is RequestState.CANCELLED else num


async def _wait_for_change(goal: Goal, num: int, deadline_s: float) -> int:
    """Wait for change `num`. A second request would wait in the queue, and begin again what an operator has
    cancelled."""
    with trio.move_on_after(deadline_s):
        while (await goal.client.query(deadline_s=None)).num < num:
            await trio.sleep(CHANGE_POLL_S)
        (past,) = await goal.client.history(num, num, deadline_s=None)
        _, _, why = await goal.client.request_state(past.request, deadline_s=None)
        if not goal.holds_in(past.config) or (why and goal.addresses):  # a cancelled join may have moved some shards
            raise Refused(why or format_cancelled_refusal(num, ""))
        return num
    raise _still_running_error(num)


def _still_running_error(num: int, request: bytes = b"") -> Maybe:
    show = command("shardkv ctrl request", request.hex()) if request else "shardkv ctrl status"
    cancel = command("shardkv ctrl cancel", *([request.hex()] if request else []))
    return Maybe(f"change {num} continues: `{show}` shows it, `{cancel}` cancels it, and a rerun waits for it")


async def _abandon_request(client: ControllerClient, request: bytes) -> int | KvError:
    """Stop waiting for a request, and cancel it if it is still queued. The controllers record that, so a late copy
    starts nothing. Returns the number of its configuration if it is done, or else the error that says what becomes of
    it."""
    show = command("shardkv ctrl request", request.hex())
    with trio.move_on_after(OUTCOME_QUERY_TIMEOUT_S), suppress(KvError):
        state, num, why = await client.request_state(request)
        while state is RequestState.WAITS:
            status = await client.status()
            if request in status["waiting"] and status["next"] > status["current"]:
                if num := await client.cancel(request):
                    return Maybe(f"change {num} had just begun, and was asked to stop: `{show}` shows how it ends")
                return Dropped(f"the change had not begun, and was dropped, as `{show}` shows: a rerun asks again")
            await trio.sleep(CHANGE_POLL_S)  # it is its turn
            state, num, why = await client.request_state(request)
        if state is RequestState.RUNS:
            return _still_running_error(num, request)
        if state is not RequestState.UNKNOWN:
            return Refused(why) if why else num
    return Maybe(f"it is not known whether the change has begun: `{show}` shows that")
