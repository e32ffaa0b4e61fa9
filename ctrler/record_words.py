"""The line that `shardkv inspect log` shows for a write of each record. `shardkv.ctrler.record_table` assigns them.

Each function gets the `name`, which is the part of the key after the slash, the decoded value, and `earlier`: by kind,
the last value that was written before it in the part of the log that was read. The first word of a line is a kind that
`inspect log --kind` takes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    CancelMode,
    Change,
    ChangeOutcome,
    CleanupRecord,
)
from shardkv.ctrler.repairs import Repairs
from shardkv.number_lists import format_group, format_noun_with_numbers
from shardkv.peer.tokens import Grant

EarlierRecords = Mapping[str, Any]

_CANCEL_DETAILS = {
    CancelMode.SILENCE: ": a group did not accept its shard, or has lost it",
    CancelMode.YES: "",
    CancelMode.ACCEPT_LOSS: ", accepting the loss of writes",
}


def describe_next(name: str, change: Change, earlier: EarlierRecords) -> str:
    """Say whether the write posts the change, cancels it, or allows more of its shards to be installed."""
    num = change.config.num
    if change.cancelled:
        return f"change {num} cancelled{_CANCEL_DETAILS[change.cancelled]}"
    if change.installs:
        # The controller adds a shard to this set before it sends the INSTALL, so only the new ones are named. The
        # record of another change says nothing about what is new.
        before = earlier.get(NEXT_CHANGE_KEY)
        known = before.installs if before is not None and before.config.num == num else frozenset()
        return f"change {num}: {format_noun_with_numbers('shard', change.installs - known)} may now be installed"
    # Moves can be named only if the preceding configuration is known. Its entry may be compacted, or not read.
    old = ShardConfig.initial(len(change.config.shards)) if num == 1 else earlier.get(CURRENT_CONFIG_KEY)
    if old is not None and old.num == num - 1:
        return f"change {num} posted: {_format_difference(old, change.config)}"
    return f"change {num} posted: {_format_owners(change.config)}"


def describe_current(name: str, config: ShardConfig, earlier: EarlierRecords) -> str:
    """Name the configuration that comes into force, with the shards of each group."""
    return f"change {config.num} ends, configuration {config.num} is in force: {_format_owners(config)}"


def describe_given_up(name: str, shards: frozenset[int], earlier: EarlierRecords) -> str:
    """Name the shards that a cancelled change takes back from a lost target."""
    return f"change {int(name)} gives up the target's writes to {format_noun_with_numbers('shard', shards)}"


def describe_past_config(name: str, past: PastConfig, earlier: EarlierRecords) -> str:
    """Name the change that goes into the history."""
    return f"change {past.config.num} recorded in the history"


def describe_outcome(name: str, outcome: ChangeOutcome, earlier: EarlierRecords) -> str:
    """Say whether a request has succeeded, or why it has failed."""
    result = f"failed: {outcome.cancelled}" if outcome.cancelled else "succeeded"
    return f"change {outcome.num}: request {name[:8]} {result}"


def describe_cleanup(name: str, cleanup: CleanupRecord, earlier: EarlierRecords) -> str:
    """Say how far the cleanup has come."""
    shards = {task.shard for task in cleanup.tasks}
    left = f", except for {format_noun_with_numbers('shard', shards)}" if shards else ""
    return f"change {cleanup.num} cleaned up{left}"


def describe_addresses(name: str, stored: tuple[dict[str, str], int], earlier: EarlierRecords) -> str:
    """List a group's addresses, and its identity if it has one."""
    addresses, identity = stored
    known = f"; its identity is {identity:016x}" if identity else ""
    return f"addresses of group {int(name)}: {', '.join(addresses.values()) or 'none'}{known}"


def describe_tokens(name: str, grants: Iterable[Grant], earlier: EarlierRecords) -> str:
    """List the names and roles of the tokens. Their verifiers are secret."""
    listed = ", ".join(f"{grant.name} ({grant.role.name.lower()})" for grant in grants)
    return f"tokens are now: {listed or 'none'}"


def describe_repairs(name: str, repairs: Repairs, earlier: EarlierRecords) -> str:
    """Name the epoch, the retired groups, the last repair and the last request for a recovery."""
    text = f"repairs: epoch {repairs.epoch}, given up: {format_noun_with_numbers('group', repairs.retired)}"
    if repairs.made:
        text += f"; the last one is change {repairs.made[-1].num}, {repairs.made[-1].text}"
    if repairs.asked:
        text += f"; request {repairs.asked[-1].id.hex()[:8]}: {repairs.asked[-1]}"
    return text


def describe_restore(name: str, restore: tuple[str, list[int]], earlier: EarlierRecords) -> str:
    """Name the backup whose restore begins."""
    source, _ = restore
    return f"a restore begins: {source}"


def _format_owners(config: ShardConfig) -> str:
    gids = sorted({*config.groups, *config.shards})
    return "; ".join(
        f"{format_group(gid)} has {format_noun_with_numbers('shard', config.shards_of(gid))}" for gid in gids
    )


def _format_difference(old: ShardConfig, new: ShardConfig) -> str:
    parts = [f"group {gid} joins" for gid in sorted(new.groups.keys() - old.groups.keys())]
    parts += [f"group {gid} leaves" for gid in sorted(old.groups.keys() - new.groups.keys())]
    ways: dict[tuple[int, int], list[int]] = {}
    for shard, (source, target) in enumerate(zip(old.shards, new.shards, strict=True)):
        if source != target:
            ways.setdefault((source, target), []).append(shard)
    for (source, target), shards in sorted(ways.items()):
        origin = f" from group {source}" if source else ""
        parts.append(f"{format_noun_with_numbers('shard', shards)}{origin} to {format_group(target)}")
    return "; ".join(parts) or "no shard moves"
