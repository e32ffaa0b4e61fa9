"""Whether each change has had the effect that its request allows, and has failed only for a documented reason.

These rules need no order of the answers, because the history's numbers give the order of the changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from shardkv.config import NO_OWNER_GID, ShardConfig
from shardkv.ctrler.methods import ControllerMethod
from shardkv.tools.testkit.operators.changes import Change
from shardkv.tools.testkit.operators.contract import Contract

SILENT_GROUP_LIMIT_S = 20.0
"""The documented time after which the controllers may cancel a change whose target is silent."""
FAILURE_PROMISE = "a valid change fails only if it is cancelled, or if a group stays silent"


class Absence(NamedTuple):
    """A time in which no peer of a group ran, between two moments of `Caller.moment`."""

    gid: int
    begin: int
    end: int


def check_outcomes(contract: Contract, absences: Sequence[Absence], *, is_disturbed: bool) -> None:
    """Reject, in the contract's log, each outcome that the known configurations show to be wrong.

    With `is_disturbed`, somebody else may cancel a running change, and a joining group may have wrong addresses.
    """
    for change in contract.changes.values():
        if change.outcome is None:
            continue
        if change.refusal and not _has_reason_to_fail(change, contract, is_disturbed):
            contract.log.reject(FAILURE_PROMISE, change.outcome)
        if change.num not in contract.configs or change.num - 1 not in contract.configs:
            continue
        before, shown_before = contract.configs[change.num - 1]
        after, shown_after = contract.configs[change.num]
        if change.refusal and not _is_partly_done(change, before, after):
            promise = "a cancelled change does only a part of what was asked"
            contract.log.reject(promise, shown_before, change.outcome, shown_after)
        if not change.refusal and not _is_done(change, before, after):
            promise = "a change that is done has done what was asked, and nothing else"
            contract.log.reject(promise, shown_before, change.outcome, shown_after)
        for gid in _away_until_its_cancel(change, absences):
            if change.cancel and before.shards_of(gid) != after.shards_of(gid):
                promise = "a cancelled change moves no shard whose move had not begun"
                away = f"group {gid} was away from before the request until after its cancel"
                contract.log.reject(promise, away, shown_before, change.cancel, shown_after)


def _away_until_its_cancel(change: Change, absences: Sequence[Absence]) -> list[int]:
    cancelled_at = change.cancel.end if change.cancel else inf
    return [absence.gid for absence in absences if absence.begin < change.sent_at and cancelled_at < absence.end]


def _is_valid(change: Change, config: ShardConfig) -> bool:
    return (change.gid in config.groups) != (change.method is ControllerMethod.JOIN)


def _may_be_refused(change: Change, config: ShardConfig) -> bool:
    is_last_group = change.method is ControllerMethod.LEAVE and len(config.groups) == 1  # it may hold keys
    return is_last_group or not _is_valid(change, config)


def _has_reason_to_fail(change: Change, contract: Contract, is_disturbed: bool) -> bool:
    if change.is_cancel_sent or (is_disturbed and change.method is ControllerMethod.JOIN):
        return True
    if change.num:
        return is_disturbed or change.open_s >= SILENT_GROUP_LIMIT_S
    if change.last_config is None:  # it is judged once that is known
        return True
    numbers = range(change.first_config, change.last_config + 1)
    return any(num not in contract.configs or _may_be_refused(change, contract.configs[num][0]) for num in numbers)


def _members_after(change: Change, before: ShardConfig) -> set[int]:
    if change.method is ControllerMethod.LEAVE:
        return set(before.groups) - {change.gid}
    return {*before.groups, change.gid}


def _is_done(change: Change, before: ShardConfig, after: ShardConfig) -> bool:
    if not _is_valid(change, before) or set(after.groups) != _members_after(change, before):
        return False
    if change.method is ControllerMethod.MOVE:
        return after.shards == (*before.shards[: change.shard], change.gid, *before.shards[change.shard + 1 :])
    counts = [after.shards.count(gid) for gid in after.groups or [NO_OWNER_GID]]
    return sum(counts) == len(after.shards) and max(counts) - min(counts) <= 1


def _is_partly_done(change: Change, before: ShardConfig, after: ShardConfig) -> bool:
    """Return whether `after` can be the result of a cancelled change."""
    if change.method is ControllerMethod.MOVE:
        return (after.shards, after.groups) == (before.shards, before.groups)
    others_stay = set(after.groups) - {change.gid} == set(before.groups) - {change.gid}
    moved_to = {owner for was, owner in zip(before.shards, after.shards, strict=True) if was != owner}
    return _is_valid(change, before) and others_stay and moved_to <= _members_after(change, before)
