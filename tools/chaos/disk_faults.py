"""Faults of disks: full, slow, hung or failing ones, lost writes, and kills in the middle of a write."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import trio

from shardkv.places import RUN_FOLDER
from shardkv.store.presence import exists
from shardkv.tools.chaos.arena import Arena
from shardkv.tools.chaos.arena import FaultSkipped as FaultSkipped
from shardkv.tools.chaos.cluster import STORAGE_ERROR_EXIT_CODE, as_shardkv_system, clear_failpoints
from shardkv.tools.chaos.fault import ChaosFault, FaultKind
from shardkv.tools.chaos.places import PowerLossDisk, SmallDisk

TRIGGER_WAIT_S = 4.0
"""How long a fault waits for a peer to reach the chosen system call or failpoint."""
HUNG_PEER_EXIT_LIMIT_S = 10.0
"""The time within which a peer whose disk hangs must exit. It is twice the peer's own limit."""
KILL_SYSCALLS = ("fdatasync", "pwrite64", "write", "read", "epoll_wait", "futex")
KILL_FAILPOINTS = ("save.begin", "save.commit", "save.done", "flush.begin", "flush.commit", "flush.done", "reply")


@asynccontextmanager
async def disk_full(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Fill a small disk. Either little room is left, so that the peer refuses writes, or none, so that a commit may
    fail and end the peer. Then free the room again."""
    name = _choose_peer(rng, arena.placed(SmallDisk))
    place = arena.places[name]
    assert isinstance(place, SmallDisk)
    left = rng.choice((0, 0, 1 << 20, 32 << 20))
    arena.dead.add(name)
    await trio.to_thread.run_sync(place.fill, left)
    try:
        yield f"{name}, {left >> 20} MiB left"
    finally:
        place.empty()


@asynccontextmanager
async def lost_writes(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Simulate a power cut: kill some peers, and make their disks lose all unsynced writes, or a random half of
    them."""
    names = arena.placed(PowerLossDisk)
    if not names:
        raise FaultSkipped("no peer is on a disk that forgets")
    names = sorted(rng.sample(names, rng.randint(1, len(names))))
    share = rng.choice((1.0, 0.5))
    await arena.kill(names)
    lost = 0
    for name in names:
        place = arena.places[name]
        assert isinstance(place, PowerLossDisk)
        lost += await trio.to_thread.run_sync(place.lose_unsynced, share, rng)
    arena.measured("blocks lost with unsynced writes", lost)
    yield f"{', '.join(names)}: {lost} blocks lost"


@asynccontextmanager
async def hung_disk(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Make the commits of a leader hang. The peer must then end itself. Measure how long that takes, and how soon
    another peer takes over."""
    # Prefer a group that keeps a majority without the hung peer, so that another can take over.
    gid = rng.choice([gid for gid in arena.gids if len(arena.names(gid)) > 2] or arena.gids)
    name = await arena.some_leader(gid)
    arena.dead.add(name)
    # A call that failed may still have armed the failpoint, so clear it before giving up.
    if not await as_shardkv_system(arena).set_failpoints(name, "save.commit=sleep:30"):
        await clear_failpoints(arena, name, "save.commit")
        raise FaultSkipped(f"{name} could not be armed")
    hang = _HungPeerTimer(arena, name)
    await hang.measure_failover(gid)
    yield name
    await hang.measure_exit()


class _HungPeerTimer:
    """The measurements on a peer that is armed to hang at its next save. In an idle group that save may take a while to
    come, so all times are measured from it."""

    def __init__(self, arena: Arena, name: str) -> None:
        self._arena = arena
        self._name = name
        self._armed = trio.current_time()
        self._begun = self._armed
        """The last time at which the peer was known not to be hanging yet."""
        self._hangs = False

    async def _poll_hang(self, timeout_s: float) -> None:
        """Ask the peer whether it hangs. A hanging peer may not answer."""
        asked = trio.current_time()
        self._hangs = await as_shardkv_system(self._arena).has_reached_failpoint(self._name, "save.commit", timeout_s)
        if not self._hangs:
            self._begun = asked

    async def _wait_until_hung(self) -> None:
        while not self._hangs:
            await self._poll_hang(0.1)
            await trio.sleep(0.02)

    async def measure_failover(self, gid: int) -> None:
        """Measure how long it takes until another peer leads."""
        with trio.move_on_after(TRIGGER_WAIT_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_until_hung)
                while await self._arena.leader(gid, but=self._name) is None:
                    await trio.sleep(0.02)
                took_s = trio.current_time() - self._begun
                self._arena.measured("another leader after the disk of the first hung", took_s)
                nursery.cancel_scope.cancel()

    async def measure_exit(self) -> None:
        """Wait until the hung peer exits by itself, and record how long that took. Record a finding if it takes longer
        than `HUNG_PEER_EXIT_LIMIT_S`. Raises `FaultSkipped` if the peer never saves."""
        arena, name = self._arena, self._name
        while not await arena.wait_dead(name, 0.2):
            await self._poll_hang(1.0)
            waited_s = trio.current_time() - self._begun
            if self._hangs and waited_s > HUNG_PEER_EXIT_LIMIT_S:
                arena.findings.append(f"{name}: its disk hangs, and it is still there after {waited_s:.1f} s")
                await arena.kill([name])
            elif not self._hangs and trio.current_time() - self._armed > HUNG_PEER_EXIT_LIMIT_S + TRIGGER_WAIT_S:
                await clear_failpoints(arena, name, "save.commit")
                raise FaultSkipped(f"{name} had nothing to save")
        # It ended by itself, not because of another fault.
        if arena.process(name).exit_code() == STORAGE_ERROR_EXIT_CODE:
            arena.measured("a peer whose disk hung is gone", trio.current_time() - self._begun)


@asynccontextmanager
async def slow_disk(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Make each commit of a peer slower."""
    name = _choose_peer(rng, arena.busy())
    slower = rng.choice((0.01, 0.05, 0.2))
    arena.dead.add(name)
    try:
        if not await as_shardkv_system(arena).set_failpoints(
            name, f"save.commit=sleep:{slower}", f"flush.commit=sleep:{slower}"
        ):
            raise FaultSkipped(f"{name} could not be armed")
        yield f"{name}, {slower * 1000:.0f} ms"
    finally:
        await clear_failpoints(arena, name, "save.commit", "flush.commit")


@asynccontextmanager
async def kill_at_failpoint(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """End a peer at a random failpoint: by SIGKILL, by its own exit, or by a failed commit."""
    name = _choose_peer(rng, arena.busy())
    step = rng.choice(KILL_FAILPOINTS)
    action = rng.choice(("kill", "exit", "error") if step != "reply" else ("kill", "exit"))
    nth = rng.randint(1, 5) if step.startswith("save") else 1
    # Use a shard group's leader, because that is the peer that answers clients' writes.
    if step == "reply":
        name = await arena.some_leader(rng.choice(arena.gids[1:] or arena.gids))
    arena.dead.add(name)
    armed = await as_shardkv_system(arena).set_failpoints(name, f"{step}={action}@{nth}")
    if not await arena.wait_dead(name, TRIGGER_WAIT_S if armed else 0.0):
        await clear_failpoints(arena, name, step)
        raise FaultSkipped(f"{name} did not come to {step}")
    yield f"{name} at {step}, {action}"


@asynccontextmanager
async def kill_at_syscall(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill a peer in its N-th system call of a certain kind."""
    name, call, nth = _choose_peer(rng, arena.busy()), rng.choice(KILL_SYSCALLS), rng.randint(1, 20)
    async with _inject_with_strace(arena, name, call, f"signal=KILL:when={nth}"):
        if not await arena.wait_dead(name, TRIGGER_WAIT_S):
            raise FaultSkipped(f"{name} made fewer than {nth} calls of {call}")
        yield f"{name} at {call} {nth}"


@asynccontextmanager
async def disk_error(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Make one of a peer's writes or syncs fail with EIO or ENOSPC. The peer must exit rather than retry."""
    name, call = _choose_peer(rng, arena.busy()), rng.choice(("fdatasync", "pwrite64"))
    error, nth = rng.choice(("EIO", "ENOSPC")), rng.randint(1, 10)
    async with _inject_with_strace(arena, name, call, f"error={error}:when={nth}") as trace:
        if not await arena.wait_dead(name, TRIGGER_WAIT_S):
            # The peer is still alive: that is a finding only if strace really made a call fail.
            if "(INJECTED)" in trace.read_text(encoding="utf-8", errors="replace"):
                arena.findings.append(
                    f"{name}: {error} from {call}, and it is still there after {TRIGGER_WAIT_S:.0f} s"
                )
            raise FaultSkipped(f"{name} made fewer than {nth} calls of {call}")
        yield f"{name}: {error} from {call} {nth}"


@asynccontextmanager
async def _inject_with_strace(arena: Arena, name: str, call: str, how: str) -> AsyncIterator[Path]:
    """Attach strace to the peer `name` for the block, and inject `how` (in strace's syntax) into its system call
    `call`. Yield the file in which strace logs those calls."""
    pid = arena.process(name).pid()
    if pid is None:
        raise FaultSkipped(f"{name} does not run")
    arena.dead.add(name)
    trace = arena.folder / RUN_FOLDER / f"{name}.strace"
    trace.parent.mkdir(exist_ok=True)
    trace.write_bytes(b"")
    which = ["-e", f"trace={call}", "-e", f"inject={call}:{how}"]
    command = ["strace", "-f", "-qq", "-o", str(trace), "-p", str(pid), *which]
    tracer = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield trace
    finally:
        tracer.send_signal(signal.SIGTERM)
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(tracer.wait)


def _choose_peer(rng: Random, names: list[str]) -> str:
    if not names:
        raise FaultSkipped("no such peer runs")
    return rng.choice(names)


def _why_no_strace() -> str:
    if not shutil.which("strace"):
        return "needs the Debian package strace"
    guard = Path("/proc/sys/kernel/yama/ptrace_scope")
    closed = os.geteuid() != 0 and exists(guard) and guard.read_text(encoding="ascii").strip() != "0"
    return f"needs root, or 0 in {guard}" if closed else ""


DISK_FAULTS = [
    ChaosFault(
        "disk-full",
        FaultKind.DISK,
        "a small disk is filled, then emptied",
        disk_full,
        needs="root (tmpfs)",
        missing=SmallDisk.missing,
        place=SmallDisk,
        last_s=(1.0, 2.0),
    ),
    ChaosFault(
        "disk-error",
        FaultKind.DISK,
        "EIO or ENOSPC from a peer's N-th write or sync",
        disk_error,
        needs="strace",
        missing=_why_no_strace,
        own=True,
    ),
    ChaosFault(
        "lost-writes",
        FaultKind.DISK,
        "kill -9, and what was not synced is lost",
        lost_writes,
        needs="fuse3, mfusepy",
        missing=PowerLossDisk.missing,
        place=PowerLossDisk,
    ),
    ChaosFault("hung-disk", FaultKind.DISK, "a leader's commits do not return", hung_disk, last_s=(0.0, 0.1), own=True),
    ChaosFault("slow-disk", FaultKind.DISK, "a peer's commits take 10 to 200 ms longer", slow_disk, own=True),
    ChaosFault("kill-at-step", FaultKind.KILL, "a peer dies at a durable step", kill_at_failpoint, own=True),
    ChaosFault(
        "kill-at-call",
        FaultKind.KILL,
        "kill -9 at a peer's N-th system call",
        kill_at_syscall,
        needs="strace",
        missing=_why_no_strace,
    ),
]
