"""Why a running cluster is still below `LOWEST_SERVED_LEVEL`, to which it raises itself (`shardkv.ctrler.upgrade`)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shardkv.raftlog import features
from shardkv.raftlog.types import LOWEST_SERVED_LEVEL
from shardkv.shell import command
from shardkv.tools.cluster.remote.health import GroupHealth, Health
from shardkv.tools.cluster.remote.peer_calls import group_feature_levels
from shardkv.tools.cluster.remote.unfinished import OperatorStep


def old_level_steps(health: Health, folder: Path | None) -> list[OperatorStep]:
    """Say what keeps the controllers, or else each group of the configuration, below the level."""
    levels = group_feature_levels(health.rows)
    members = sorted(health.routing.addresses) if health.routing else []
    low = [gid for gid in (0, *members) if levels.get(gid, LOWEST_SERVED_LEVEL) < LOWEST_SERVED_LEVEL]
    # The groups only follow the controllers.
    return [_step(health, health.groups[gid], levels[gid], folder) for gid in ([0] if 0 in low else low)]


def _step(health: Health, group: GroupHealth, level: int, folder: Path | None) -> OperatorStep:
    def step(why: str, commands: Sequence[str] = ()) -> OperatorStep:
        who = f"group {group.gid}" if group.gid else "the cluster"
        text = f"{who} keeps the unsafe rules of level {level}, and rises to {LOWEST_SERVED_LEVEL} {why}"
        return OperatorStep("upgrade", text, commands)

    if group.leader is None:
        return step(f"when {'it has' if group.gid else 'its controllers have'} a leader")
    if not group.gid and health.routing is not None and (change := health.routing.next) is not None:
        why = f"when change {change.num} has ended or is cancelled. "
        if level < features.CONTROLLER_REBUILDS:  # from that level on, a recovery ends the change by itself
            cancel = command("shardkv ctrl cancel", dir=folder)
            why += f"If it needs a group that is lost for good, run `{cancel}` before you recover that group. "
        return step(f"{why}See what the change waits for", [command("shardkv ctrl status", dir=folder)])
    why = f"when its leader {group.leader['name']}"
    if not group.gid:  # `upgrade` would only wait for the same raise
        return step(f"{why} can commit an entry. Look at that peer's log")
    return step(
        f"{why} can reach the controllers. Look at that peer's log, or let the controllers raise the group",
        [command("shardkv upgrade", dir=folder)],
    )
