"""Check what the controllers' changes have left: each has its history and outcome, and each shard is only at its owner.

**The rule**: a missing history entry or outcome is a failure. So is a misplaced shard, but only if a change during the
workload has left it, and only after that change's cleanup, or if a second member serves it. Anything else that looks
wrong, or cannot be looked at, is a remark. No call goes to a peer that is down.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from random import Random
from typing import NamedTuple, Protocol

import trio

from shardkv.ctrler.api import ControllerClient, PastConfig, RequestState
from shardkv.errors import KvError, NoKey
from shardkv.peer.admin import STATUS_CACHE_S
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.tools.testkit.harness.progress import PeerProgress, leader_with_quorum
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, ShardStatus, decode_reply, statuses_of

CHECK_TIMEOUT_S = 10.0
CLEANUP_WAIT_S = 1.0
"""How long the check waits for a pending cleanup, if no fault is active."""
CHECK_SKIPPED_REMARK = "the workload did not check where the shards are"


class ChangeCheckClusterProtocol(Protocol):
    """The parts of `Cluster` that `ConfigChangeCheck` needs."""

    def addresses(self, gid: int | None = None) -> dict[str, str]: ...

    def _gids(self) -> list[int]: ...

    def _running(self, gid: int | None = None) -> list[str]: ...

    def _reaches(self, peer: str, other: str, /) -> bool: ...

    def _active_faults(self) -> list[str]: ...

    async def _progress(self, names: Sequence[str]) -> dict[str, PeerProgress]: ...


class ChangeFindings(NamedTuple):
    """The result of a `ConfigChangeCheck`: the `violations` that fail the test, and the `remarks` for its summary."""

    violations: list[str]
    remarks: list[str]


class ConfigChangeCheck:
    """The check of the changes after configuration `first`, in the controllers' generation `epoch`."""

    def __init__(self, cluster: ChangeCheckClusterProtocol, rpc: RpcClient, first: int, epoch: int) -> None:
        self._cluster, self._rpc, self._first, self._epoch = cluster, rpc, first, epoch
        self._with_outcome: set[int] = set()
        self._cleaned_groups: Collection[int] = ()

    async def run(self, cleaned_groups: Collection[int] = ()) -> ChangeFindings:
        """Check the cluster as it is now. Nobody has given up the cleanup at `cleaned_groups`, so even an unfinished
        copy that a change has left there is a violation."""
        self._cleaned_groups = cleaned_groups
        with trio.move_on_after(CHECK_TIMEOUT_S):
            try:
                if not (found := await self._collect_findings()).violations:
                    return found
                # A real peer repeats its status for a moment, and one that has just restarted shows an old state.
                await trio.sleep(2 * STATUS_CACHE_S)
                return await self._collect_findings()
            except KvError as error:
                return _findings_for_skipped_check(f"the controllers did not answer ({error})")
        return _findings_for_skipped_check(f"the cluster did not answer within {CHECK_TIMEOUT_S:g} s")

    async def _collect_findings(self) -> ChangeFindings:
        addresses = self._cluster.addresses(0)
        if not (running := [addresses[name] for name in self._cluster._running(0)]):
            return _findings_for_skipped_check("no controller runs")
        control = ControllerClient(self._rpc, running, Random(0))
        current, pending = await self._wait_for_cleanup(control)
        try:
            history = await control.history(min(self._first, current), current)
        except NoKey:
            history = []
        # A repair skips configuration numbers, and leaves old copies at the groups that it has given up.
        has_gap = bool(history) and len(history) != current - self._first + 1
        if has_gap or current < self._first or (await control.routing())._epoch != self._epoch:
            return _findings_for_skipped_check("a rebuild or a recovery came between")
        if not history:
            return ChangeFindings(["a configuration is missing from the controllers' history"], [])
        missing = [
            f"configuration {past.config.num} came into force, but its request {past.request.hex()} has no outcome"
            for past in history[1:]
            if not await self._has_outcome(control, past)
        ]
        found = _findings_for_skipped_check(pending) if pending else await self._check_groups(history)
        if not pending and (await control.status())["next"] != current:
            found = _findings_for_skipped_check("another change began")
        return ChangeFindings(missing + found.violations, found.remarks)

    async def _wait_for_cleanup(self, control: ControllerClient) -> tuple[int, str]:
        """Return the number of the configuration in force, and what is still pending, or ""."""
        until = trio.current_time() + CLEANUP_WAIT_S
        while True:
            status = await control.status()
            if status["next"] != status["current"]:  # the test's own, which it may want to find running
                return status["current"], f"change {status['next']} had not ended"
            left = [gid for gid in status["left"] if not self._cleaned_groups or int(gid) in self._cleaned_groups]
            if status["cleaned"] == status["current"] and not left:
                return status["current"], ""
            if trio.current_time() >= until or self._cluster._active_faults():
                return status["current"], "a cleanup was pending"
            await trio.sleep(STATUS_CACHE_S)

    async def _has_outcome(self, control: ControllerClient, past: PastConfig) -> bool:
        if past.request and past.config.num not in self._with_outcome:
            if (await control.request_state(past.request))[0] is RequestState.UNKNOWN:
                return False
            self._with_outcome.add(past.config.num)
        return True

    async def _check_groups(self, history: Sequence[PastConfig]) -> ChangeFindings:
        found, config = ChangeFindings([], []), history[-1].config
        for gid in sorted({*self._cluster._gids(), *config.groups} - {0}):
            if (statuses := await self._shard_states(gid)) is None:
                found.remarks.append(f"the workload did not check which shards group {gid} holds: no leader answered")
                continue
            for status in statuses:
                owner = config.shards[status.shard]
                if status.state in (("serving",) if owner == gid else ("absent", "deleted")):
                    continue
                # The cleanup of a group that has left may have been given up (`forget`).
                stayed = all(gid in past.config.groups for past in history if past.config.num >= status.num)
                # An unfinished copy is no key's home. That is harmless, except at the owner: nobody serves the shard.
                is_harmless = status.state == "staging" and owner != gid
                # Two members that serve one shard are wrong, however old the copy is.
                is_second_home = status.state == "serving" and gid in config.groups
                must_be_gone = gid in self._cleaned_groups or (stayed and not is_harmless)
                is_sure = is_second_home or (status.num > self._first and must_be_gone)
                (found.violations if is_sure else found.remarks).append(
                    f"configuration {config.num} gives shard {status.shard} to group {owner}, and no cleanup is pending, "
                    f"but the shard is {status.state} at group {gid} (keys: {status.rows})"
                )
        return found

    async def _shard_states(self, gid: int) -> Sequence[ShardStatus] | None:
        """Ask the group's leader for the states of its shards, once it has applied its current log."""
        cluster, goal = self._cluster, 0
        while gid in cluster._gids():
            progress = await cluster._progress(cluster._running(gid))
            if (leader := leader_with_quorum(progress, cluster._reaches)) is None:
                break
            goal = goal or progress[leader].last
            if progress[leader].applied >= goal:
                try:
                    body = await self._rpc.call(cluster.addresses(gid)[leader], Method.STATUS, [], gid=gid)
                except CallFailed:
                    break
                reply = decode_reply(body, OK_FIELD_COUNT_BY_METHOD[Method.STATUS])
                return statuses_of(reply) if reply.code is Code.OK else None
            await trio.sleep(STATUS_CACHE_S)
        return None


def _findings_for_skipped_check(why: str) -> ChangeFindings:
    return ChangeFindings([], [f"{CHECK_SKIPPED_REMARK}: {why}"])
