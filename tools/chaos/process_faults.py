"""Faults of processes: kills, pauses, restarts and wrong wall clocks."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import trio

import shardkv
from shardkv.client.in_flight import call_each_concurrently
from shardkv.config import shard_of
from shardkv.errors import KvError, flatten_exception_group
from shardkv.peer.status import ROLLED_BACK_NOTE, PeerStatus
from shardkv.places import RUN_FOLDER
from shardkv.raftlog.sessions import MAX_SESSIONS_PER_SCOPE
from shardkv.tools.chaos.arena import Arena
from shardkv.tools.chaos.arena import FaultSkipped as FaultSkipped
from shardkv.tools.chaos.clocked_peer import OFFSET_REREAD_INTERVAL_S
from shardkv.tools.chaos.cluster import as_shardkv_system, is_peer_zero, set_clock
from shardkv.tools.chaos.fault import ChaosFault, FaultKind
from shardkv.tools.chaos.reconfig_faults import (
    CONFIG_CHANGE_LIMIT_S,
    unproxied_controller_client,
)
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.cluster.remote import peer_calls

COMPACTION_WAIT_S = 60.0
"""How long to wait for a leader to compact its log past a killed follower, before the fault is skipped."""
ROLLBACK_CATCH_UP_LIMIT_S = 20.0
"""How long a peer that was rolled back to an old copy may take to catch up."""
FOLLOWER_ACK_WAIT_S = 0.3
"""How long to wait so that the leader has surely received a follower's acknowledgements."""
CLOCK_STEPS_S = (-86_400, -3_600, -5, 5, 3_600, 86_400)
CLOCK_STEP_NOTICE_WAIT_S = 1.5
"""The time within which an idle peer notices a step of its clock, and stores the time again."""
FAILOVER_CALL_DEADLINE_S = 20.0
"""How long a call may take while its group elects a leader."""
LONG_TTL_S, SHORT_TTL_S, EXPIRY_OUTAGE_S = 1800.0, 1.0, 2.5
"""The TTLs of a long-lived and a short-lived key, and the length of the outage across which they are checked."""


@asynccontextmanager
async def kill_one(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill a random peer."""
    name = rng.choice(arena.names())
    await arena.kill([name])
    yield name


@asynccontextmanager
async def kill_minority(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the largest minority of each group, so that all groups can still continue."""
    names = [name for gid in arena.gids for name in rng.sample(arena.names(gid), (len(arena.names(gid)) - 1) // 2)]
    if not names:
        raise FaultSkipped("each group has fewer than three members")
    await arena.kill(names)
    yield ", ".join(names)


@asynccontextmanager
async def kill_leader(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the leader of a group. If the others can elect a new one, measure how long that takes."""
    gid = rng.choice(arena.gids)
    name = await arena.some_leader(gid)
    begun = trio.current_time()
    await arena.kill([name])
    yield name
    # A smaller group has no majority until the killed member is back.
    if len(arena.names(gid)) > 2 and arena.has_leaders:
        with trio.move_on_after(5.0):
            while await arena.leader(gid) is None:
                await trio.sleep(0.02)
            arena.measured("a leader after kill -9 of the last", trio.current_time() - begun)


@asynccontextmanager
async def kill_all(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill all peers of a group, or of all groups."""
    if rng.random() < 0.3:
        await arena.kill(arena.names())
        yield "all"
    else:
        gid = rng.choice(arena.gids)
        await arena.kill(arena.names(gid))
        yield f"group {gid}"


@asynccontextmanager
async def lag_past_compaction(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill a follower, and wait until the others have compacted entries that it needs."""
    gid = rng.choice([gid for gid in arena.gids if gid])
    leader = await arena.some_leader(gid)
    name = rng.choice([name for name in arena.names(gid) if name != leader])
    before = await as_shardkv_system(arena).cluster.peer(name)
    if before is None:
        raise FaultSkipped(f"{name} does not answer")
    await arena.kill([name])
    others = {
        other: address for other, address in as_shardkv_system(arena).cluster.addresses(gid).items() if other != name
    }
    left_behind = False
    with trio.move_on_after(COMPACTION_WAIT_S):
        while not left_behind:
            await trio.sleep(0.5)
            statuses = (await peer_calls.peer_statuses(as_shardkv_system(arena).rpc, others)).values()
            leading = [status for status in statuses if status["role"] == "leader"]
            left_behind = any(status["log_from"] > before["last"][1] + 1 for status in leading)
    if not left_behind:
        raise FaultSkipped(f"in {COMPACTION_WAIT_S:.0f} s nothing was dropped that {name} needs")
    yield name


@asynccontextmanager
async def roll_back_follower(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Roll a follower back to an earlier copy of its databases, while all other peers stay up. Unless the leader
    changes, the follower must detect the rollback and catch up again."""
    gid = rng.choice([gid for gid in arena.gids if gid] or arena.gids)
    if len(arena.names(gid)) < 3:
        raise FaultSkipped("the group has fewer than three members")
    leader = await arena.some_leader(gid)
    name = rng.choice([name for name in arena.names(gid) if name != leader])
    files = [arena.folder / name / part / "data.mdb" for part in ("log", "state")]
    with tempfile.TemporaryDirectory(prefix="copy-", dir=arena.folder / RUN_FOLDER) as folder:
        copies = [Path(folder) / file.parent.name for file in files]
        await arena.kill([name])
        await trio.to_thread.run_sync(_copy_and_fsync, files, copies)
        before = await _wait_for_status(arena, leader, lambda status: status["role"] == "leader")
        await arena.start([name])
        # Let the follower acknowledge entries that the copy lacks, or there would be no rollback to detect.
        first = await _wait_for_status(arena, name, lambda status: status["commit"] > before["last"][1])
        await _wait_for_status(arena, name, lambda status: status["commit"] > first["last"][1])
        await trio.sleep(FOLLOWER_ACK_WAIT_S)
        await arena.kill([name])
        # Wait until the others have committed everything that it had. If they then elect another leader, that one
        # cannot prove the rollback, so no write may depend on the follower's lost entries.
        now = await _wait_for_status(arena, leader, lambda status: status["role"] == "leader")
        await _wait_for_status(arena, leader, lambda status: status["commit"] > now["last"][1])
        await trio.to_thread.run_sync(_copy_and_fsync, copies, files)
    await arena.start([name])
    try:
        await _wait_for_status(
            arena, name, lambda status: ROLLED_BACK_NOTE in status["repaired"] and status["health"] == "ok"
        )
    except FaultSkipped:
        # If the term has changed, this skips the fault: only the old leader could prove the rollback.
        await _wait_for_status(arena, leader, lambda status: status["term"] == before["term"])
        arena.findings.append(
            f"{name} was put back to an old copy, and was not filled again in {ROLLBACK_CATCH_UP_LIMIT_S:.0f} s"
        )
    yield name


async def _wait_for_status(arena: Arena, name: str, holds: Callable[[PeerStatus], bool]) -> PeerStatus:
    """Poll the status of the peer `name` until `holds(status)` is true, and return that status. Raises `FaultSkipped`
    after `ROLLBACK_CATCH_UP_LIMIT_S`."""
    with trio.move_on_after(ROLLBACK_CATCH_UP_LIMIT_S):
        while (status := await as_shardkv_system(arena).cluster.peer(name)) is None or not holds(status):
            await trio.sleep(0.05)
        return status
    raise FaultSkipped(f"{name} had no writes in {ROLLBACK_CATCH_UP_LIMIT_S:.0f} s, or its group has another leader")


def _copy_and_fsync(sources: list[Path], targets: list[Path]) -> None:
    for source, target in zip(sources, targets, strict=True):
        with source.open("rb") as old, target.open("wb") as new:
            shutil.copyfileobj(old, new, 1 << 20)
            new.flush()
            os.fsync(new.fileno())  # a later fault may lose what is not synced


@asynccontextmanager
async def _pause_peers(arena: Arena, names: list[str]) -> AsyncIterator[str]:
    for name in names:
        arena.signal(name, signal.SIGSTOP)
    try:
        yield ", ".join(names)
    finally:
        for name in names:
            arena.signal(name, signal.SIGCONT)


@asynccontextmanager
async def pause_leader(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Pause a leader with SIGSTOP. Afterwards it must notice that it no longer leads."""
    async with _pause_peers(arena, [await arena.some_leader(rng.choice(arena.gids))]) as text:
        yield text


@asynccontextmanager
async def pause_some(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Pause some or all peers of a group with SIGSTOP."""
    names = arena.names(rng.choice(arena.gids))
    async with _pause_peers(arena, sorted(rng.sample(names, rng.randint(1, len(names))))) as text:
        yield text


@asynccontextmanager
async def clock_step(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Change the wall clocks of some peers, at most one of each group, and change them back."""
    names = [name for name in arena.names() if is_peer_zero(name)]
    names = sorted(rng.sample(names, rng.randint(1, len(names))))
    step = rng.choice(CLOCK_STEPS_S)
    for name in names:
        set_clock(arena.folder, name, step)
    await trio.sleep(OFFSET_REREAD_INTERVAL_S)
    try:
        yield f"{step:+d} s: {', '.join(names)}"
    finally:
        for name in names:
            set_clock(arena.folder, name, 0)


@asynccontextmanager
async def _check_expiry_across_outage(arena: Arena) -> AsyncIterator[None]:
    """Write a long-lived and a short-lived key before the block, which must take the shard groups away, and must last
    at least `EXPIRY_OUTAGE_S`. Afterwards, record a finding if the first has lost too much of its TTL, or the second
    can still be read although its shard has not moved."""
    controllers, brief, long = unproxied_controller_client(arena), b"{time}brief", b"{time}long"
    error = None
    try:
        async with shardkv.connect(
            list(as_shardkv_system(arena).cluster.addresses(0).values()), deadline_s=CONFIG_CHANGE_LIMIT_S
        ) as kv:
            before, began = await controllers.query(deadline_s=CONFIG_CHANGE_LIMIT_S), trio.current_time()
            await kv.put(long, b"", ttl=LONG_TTL_S)
            await kv.put(brief, b"", ttl=SHORT_TTL_S)
            yield
            read = await kv.get(brief, default=None)
            left_s = await kv.get(long, default=None) and await kv.ttl(long)
            passed_s = trio.current_time() - began
            after = await controllers.routing(deadline_s=CONFIG_CHANGE_LIMIT_S)
    except* KvError as group:
        error = flatten_exception_group(group)[0]
    if error is not None:
        raise FaultSkipped(f"keys that expire were not checked: {error}") from error
    if not left_s or left_s < LONG_TTL_S - 1.1 * passed_s - 1:
        arena.findings.append(f"a key for {LONG_TTL_S:g} s has {left_s or 0:.0f} s left after {passed_s:.0f} s")
    # Skip this check if the shard may have moved: the time that a move's last step waits in a paused peer's socket does
    # not count towards expiry.
    shard = shard_of(brief, len(before.shards))
    owners = {config.shards[shard] for config in (before, after.current, after.next) if config is not None}
    if read is not None and len(owners) == 1 and after.current.num <= before.num + 1:
        arena.findings.append(f"a key for {SHORT_TTL_S:g} s was read after more than {EXPIRY_OUTAGE_S:g} s")


def _shard_group_peer_names(arena: Arena) -> list[str]:
    return [member.name for member in arena.members() if member.group]


@asynccontextmanager
async def clock_step_and_restart(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Step the wall clocks of all shard groups, and then kill and restart their peers. They must not mistake the step
    for downtime when they expire keys."""
    names, step = _shard_group_peer_names(arena), rng.choice((-3_600, 3_600, 86_400))
    try:
        async with _check_expiry_across_outage(arena):
            for name in names:
                set_clock(arena.folder, name, step)
            await trio.sleep(CLOCK_STEP_NOTICE_WAIT_S)
            await arena.kill(names)
            await trio.sleep(EXPIRY_OUTAGE_S - CLOCK_STEP_NOTICE_WAIT_S)
            await arena.start(names)
        yield f"{step:+d} s"
    finally:
        for name in names:
            set_clock(arena.folder, name, 0)
    await trio.sleep(CLOCK_STEP_NOTICE_WAIT_S)  # let the peers notice, or the next kill turns the step into downtime


@asynccontextmanager
async def simulate_machine_suspend(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Pause all shard groups at once, and check that keys still expire on time. Their clocks keep running, as the clock
    that a peer uses does during a system suspend."""
    async with _check_expiry_across_outage(arena), _pause_peers(arena, _shard_group_peer_names(arena)):
        await trio.sleep(EXPIRY_OUTAGE_S)
    yield "all shard groups"


@asynccontextmanager
async def controllers_down(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the only controller that a client was given: it must find the others. Then kill them, too, and the leader of
    the client's group, which is started again at once. The client's calls must go on, unless its shard was moving."""
    controllers, key, given = unproxied_controller_client(arena), b"{outage}key", await arena.some_leader(0)
    async with shardkv.connect(
        as_shardkv_system(arena).cluster.address(given), deadline_s=FAILOVER_CALL_DEADLINE_S
    ) as kv:
        try:
            before = await controllers.query(deadline_s=CONFIG_CHANGE_LIMIT_S)
            await kv.put(key, b"before")
        except KvError as error:
            raise FaultSkipped(f"the client could not begin: {error}") from error
        await arena.kill([given])
        with trio.move_on_after(FAILOVER_CALL_DEADLINE_S) as asking:
            # With fewer than three controllers, the others have no majority to answer with.
            if len(arena.names(0)) > 2:
                await kv._router.refresh()
        if asking.cancelled_caught:
            arena.findings.append(
                f"a client that was given {given} found no other controller in {FAILOVER_CALL_DEADLINE_S:g} s"
            )
        leader = await arena.some_leader(kv._router.owner(key))
        await arena.kill([leader, *(name for name in arena.names(0) if name != given)])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(arena.start, [leader])
            failure = await _probe_calls_for_failure(kv, key)
    if failure:
        await arena.start(arena.names(0))
        after = await controllers.routing(deadline_s=CONFIG_CHANGE_LIMIT_S)
        # A failure is excused if the configuration was changing, because a moving shard needs the controllers.
        if after.next is None and after.current.num == before.num:
            arena.findings.append(f"while the controllers were down, a call to a group that is well failed: {failure}")
    yield f"all controllers, and {leader}"


async def _probe_calls_for_failure(kv: shardkv.Client, key: bytes) -> str:
    """Try a lock, a put, a get and a watch on `key`. Return a description of the first failure or timeout, or "" if all
    succeed."""
    with trio.move_on_after(2 * FAILOVER_CALL_DEADLINE_S):
        try:
            async with kv.lock(key + b" lock", ttl=CONFIG_CHANGE_LIMIT_S, deadline_s=FAILOVER_CALL_DEADLINE_S) as lock:
                await kv.put(key, b"after", lock=lock)
            await kv.get(key)
            await anext(kv.watch(key))
        except KvError as error:
            return repr(error)
        return ""
    return f"no end after {2 * FAILOVER_CALL_DEADLINE_S:g} s"


@asynccontextmanager
async def overflow_sessions(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Write to a shard from more clients than it keeps sessions for. Then pause its peers, so that a new client sends
    its first request twice. That client's write must not end in `Maybe`."""
    key = b"{aged}key"
    async with shardkv.connect(list(as_shardkv_system(arena).cluster.addresses(0).values())) as kv:
        visitors = [
            shardkv.Client(kv._router, deadline_s=CONFIG_CHANGE_LIMIT_S) for _ in range(MAX_SESSIONS_PER_SCOPE + 2)
        ]

        async def first_write() -> None:
            try:
                await visitors[-1].put(key, b"first")
            except KvError as error:
                arena.findings.append(f"the first write of a client to an aged shard has failed: {error!r}")

        await call_each_concurrently(visitors[:-1], lambda visitor: visitor.put(key, b""))
        async with trio.open_nursery() as nursery, _pause_peers(arena, arena.names(kv._router.owner(key))):
            nursery.start_soon(first_write)
            await trio.sleep(0.5)
    yield f"{MAX_SESSIONS_PER_SCOPE + 1} clients"


@asynccontextmanager
async def rolling_restart(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Stop the peers of a group and start them again, one after another. A leader of shardkv hands over first."""
    gid = rng.choice(arena.gids)
    names = arena.names(gid)
    for name in rng.sample(names, len(names)):
        arena.dead.add(name)
        try:
            await arena.stop(name)
        except ProcessError as error:
            raise FaultSkipped(str(error)) from error  # it had already exited; `converge` deals with that
        await arena.start([name])
        await arena.wait_for_leader(gid)
    yield f"group {gid}"


PROCESS_FAULTS = [
    ChaosFault("kill-one", FaultKind.KILL, "kill -9 of one peer", kill_one),
    ChaosFault("kill-minority", FaultKind.KILL, "kill -9 of a minority of every group at once", kill_minority),
    ChaosFault("kill-leader", FaultKind.KILL, "kill -9 of a group's leader", kill_leader, aims_at_leader=True),
    ChaosFault("kill-all", FaultKind.KILL, "kill -9 of a whole group, or of everything", kill_all),
    ChaosFault(
        "leave-behind",
        FaultKind.RESTART,
        "kill -9 of a follower until it needs a snapshot",
        lag_past_compaction,
        bulk=True,
    ),
    ChaosFault(
        "old-copy", FaultKind.RESTART, "a follower is put back to a copy of its databases", roll_back_follower, own=True
    ),
    ChaosFault(
        "pause-leader",
        FaultKind.PAUSE,
        "SIGSTOP of a leader, then SIGCONT",
        pause_leader,
        last_s=(0.2, 1.5),
        aims_at_leader=True,
    ),
    ChaosFault("pause-some", FaultKind.PAUSE, "SIGSTOP of some or all peers of a group", pause_some, last_s=(0.2, 1.5)),
    ChaosFault(
        "clock-step", FaultKind.CLOCK, "wall clocks jump by seconds, an hour or a day, and back", clock_step, own=True
    ),
    ChaosFault(
        "clock-restart",
        FaultKind.CLOCK,
        "wall clocks are set, then all shard groups restart",
        clock_step_and_restart,
        sharded=True,
    ),
    ChaosFault(
        "suspend",
        FaultKind.PAUSE,
        "SIGSTOP of all shard groups while a key expires",
        simulate_machine_suspend,
        sharded=True,
    ),
    ChaosFault(
        "controllers-down",
        FaultKind.RESTART,
        "kill -9 of all controllers and a group's leader",
        controllers_down,
        sharded=True,
    ),
    ChaosFault(
        "aged-shard", FaultKind.PAUSE, "SIGSTOP of a group that has forgotten sessions", overflow_sessions, sharded=True
    ),
    ChaosFault(
        "rolling-restart", FaultKind.RESTART, "a graceful stop and a start of each peer of a group", rolling_restart
    ),
]
