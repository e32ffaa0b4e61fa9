"""All faults for real processes.

A fault is an asynchronous context manager. It causes the harm when it is entered, and undoes it when it is left.
Killed peers stay down until all faults of the step are over, and are then started again.

There are faults of processes (kill, pause, restart, wall clocks), of the network (through the proxy), and of disks,
and there are changes of the configuration in which controllers are killed.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from random import Random
from typing import Any

import trio

import shardkv
from shardkv.client.in_flight import call_each
from shardkv.config import shard_of
from shardkv.ctrler.api import ControllerClient
from shardkv.errors import KvError, Maybe, Refused, Unavailable, leaves
from shardkv.peer.status import WAS_OLD, PeerStatus
from shardkv.places import RUN_FOLDER
from shardkv.raftlog.sessions import SESSIONS_MAX
from shardkv.tools.chaos.arena import CLIENT, Arena, NotConverged
from shardkv.tools.chaos.arena import NotStruck as NotStruck
from shardkv.tools.chaos.clocked_peer import SEEN_S
from shardkv.tools.chaos.cluster import STORAGE, disarm, is_first, own, set_clock
from shardkv.tools.chaos.links import lossy_links, narrow_links, silent_links, slow_links
from shardkv.tools.chaos.places import ForgetfulDisk, Place, SmallDisk
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.cluster.remote import peer_calls
from shardkv.tools.cluster.remote.peer_calls import controller_client
from shardkv.tools.common.cuts import CUTS, Cut, Hosts, Link, between, describe
from shardkv.tools.common.fault_names import name_in
from shardkv.tools.inspect.ask import reader
from shardkv.tools.legacy import names as old_names
from shardkv.tools.proxy import CUT, PERFECT, Conditions


class Kind(Enum):
    """The kinds of faults. Two faults of different kinds may happen together if both kinds are in `PAIRED`."""

    KILL = "kill"
    PAUSE = "pause"
    PARTITION = "partition"
    LINK = "link"
    DISK = "disk"
    CLOCK = "clock"
    CHANGE = "change"
    RESTART = "restart"


PAIRED = (Kind.KILL, Kind.PARTITION, Kind.DISK)

Strike = Callable[[Arena, Random], AbstractAsyncContextManager[str]]
"""Starts a fault. The context manager gives a text that says whom it has hit, and how."""


@dataclass(frozen=True)
class Fault:
    """A fault. `missing` says why it is not possible on this machine, or "". It lasts for a random time from
    `last_s`, in seconds. `sharded` faults need controllers and shard groups, `bulk` faults need large writes, and `own`
    faults something else that only peers of shardkv have. `place` is where the data of a member must be."""

    name: str
    kind: Kind
    what: str
    strike: Strike
    needs: str = "nothing"
    missing: Callable[[], str] = lambda: ""
    last_s: tuple[float, float] = (0.3, 1.0)
    sharded: bool = False
    bulk: bool = False
    own: bool = False
    place: type[Place] | None = None

    @property
    def needs_shardkv(self) -> bool:
        """Whether it cannot happen to the members of somebody's `System`."""
        return self.own or self.sharded or self.bulk


def every_fault() -> list[Fault]:
    """All faults, by kind."""

    return [*PROCESS_FAULTS, *NETWORK_FAULTS, *DISK_FAULTS, *CHANGE_FAULTS]


class UnknownFault(ValueError):
    """There is no fault with this name. The text lists all names."""


def chosen_faults(text: str | None) -> list[Fault]:
    """The faults in a list of names or kinds, separated by commas. None means all. Raises `UnknownFault`."""
    every = every_fault()
    if text is None:
        return every
    found: list[Fault] = []
    for word in (word.strip() for word in text.split(",")):
        name = name_in(old_names.FAULTS.get(word, word), [fault.name for fault in every])
        matching = [fault for fault in every if name in (fault.name, fault.kind.value)]
        if not matching:
            names = ", ".join([*(kind.value for kind in Kind), *(fault.name for fault in every)])
            raise UnknownFault(f"there is no fault {word!r}: there are {names}")
        found += [fault for fault in matching if fault not in found]
    return found


LEFT_BEHIND_S = 60.0
"""How long a follower may be away until it needs a snapshot."""
FILLED_S = 20.0
"""How long a peer that was put back to an old copy may need to catch up."""
ACKNOWLEDGED_S = 0.3
"""After this time, a leader has the acknowledgement of what a follower has committed."""
CLOCK_STEPS_S = (-86_400, -3_600, -5, 5, 3_600, 86_400)
NOTICED_S = 1.5
"""After this time an idle peer has noticed that its clock was set, and has stored the time again."""
ELECTED_S = 20.0
"""How long a call may take while its group elects a leader."""
LONG_S, BRIEF_S, AWAY_S = 1800.0, 1.0, 2.5
"""The times to live of two keys, and for how long their peers are away."""


@asynccontextmanager
async def kill_one(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill any peer."""
    name = rng.choice(arena.names())
    await arena.kill([name])
    yield name


@asynccontextmanager
async def kill_minority(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the largest minority of each group. All groups must continue."""
    names = [name for gid in arena.gids for name in rng.sample(arena.names(gid), (len(arena.names(gid)) - 1) // 2)]
    if not names:
        raise NotStruck("each group has fewer than three members")
    await arena.kill(names)
    yield ", ".join(names)


@asynccontextmanager
async def kill_leader(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the leader of a group, and measure how long it takes until there is another one."""
    gid = rng.choice(arena.gids)
    name = await arena.some_leader(gid)
    begun = trio.current_time()
    await arena.kill([name])
    yield name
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
async def leave_behind(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill a follower, and wait until the others have compacted entries that it needs."""
    gid = rng.choice([gid for gid in arena.gids if gid])
    leader = await arena.some_leader(gid)
    name = rng.choice([name for name in arena.names(gid) if name != leader])
    before = await own(arena).cluster.peer(name)
    if before is None:
        raise NotStruck(f"{name} does not answer")
    await arena.kill([name])
    others = {other: address for other, address in own(arena).cluster.addresses(gid).items() if other != name}
    left_behind = False
    with trio.move_on_after(LEFT_BEHIND_S):
        while not left_behind:
            await trio.sleep(0.5)
            statuses = (await peer_calls.peer_statuses(own(arena).rpc, others)).values()
            leading = [status for status in statuses if status["role"] == "leader"]
            left_behind = any(status["log_from"] > before["last"][1] + 1 for status in leading)
    if not left_behind:
        raise NotStruck(f"in {LEFT_BEHIND_S:.0f} s nothing was dropped that {name} needs")
    yield name


@asynccontextmanager
async def old_copy(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Put a follower back to a copy of its databases, while all other peers stay up. If its leader stays too, the follower
    must find that out, and be filled again."""
    gid = rng.choice([gid for gid in arena.gids if gid] or arena.gids)
    if len(arena.names(gid)) < 3:
        raise NotStruck("the group has fewer than three members")
    leader = await arena.some_leader(gid)
    name = rng.choice([name for name in arena.names(gid) if name != leader])
    files = [arena.folder / name / part / "data.mdb" for part in ("log", "state")]
    with tempfile.TemporaryDirectory(prefix="copy-", dir=arena.folder / RUN_FOLDER) as folder:
        copies = [Path(folder) / file.parent.name for file in files]
        await arena.kill([name])
        await trio.to_thread.run_sync(_copy_synced, files, copies)
        before = await _status_when(arena, leader, lambda status: status["role"] == "leader")
        await arena.start([name])
        first = await _status_when(arena, name, lambda status: status["commit"] > before["last"][1])
        await _status_when(arena, name, lambda status: status["commit"] > first["last"][1])
        await trio.sleep(ACKNOWLEDGED_S)
        await arena.kill([name])
        # The others must have all that it had: if they elect another leader now, nobody has the proof.
        now = await _status_when(arena, leader, lambda status: status["role"] == "leader")
        await _status_when(arena, leader, lambda status: status["commit"] > now["last"][1])
        await trio.to_thread.run_sync(_copy_synced, copies, files)
    await arena.start([name])
    try:
        await _status_when(arena, name, lambda status: WAS_OLD in status["repaired"] and status["health"] == "ok")
    except NotStruck:
        await _status_when(arena, leader, lambda status: status["term"] == before["term"])
        arena.findings.append(f"{name} was put back to an old copy, and was not filled again in {FILLED_S:.0f} s")
    yield name


async def _status_when(arena: Arena, name: str, holds: Callable[[PeerStatus], bool]) -> PeerStatus:
    """The first status of a peer for which this holds. Raises `NotStruck` after `FILLED_S`."""
    with trio.move_on_after(FILLED_S):
        while (status := await own(arena).cluster.peer(name)) is None or not holds(status):
            await trio.sleep(0.05)
        return status
    raise NotStruck(f"{name} had no writes in {FILLED_S:.0f} s, or its group has another leader")


def _copy_synced(sources: list[Path], targets: list[Path]) -> None:
    for source, target in zip(sources, targets, strict=True):
        with source.open("rb") as old, target.open("wb") as new:
            shutil.copyfileobj(old, new, 1 << 20)
            new.flush()
            os.fsync(new.fileno())  # a later fault may lose what is not synced


@asynccontextmanager
async def _paused(arena: Arena, names: list[str]) -> AsyncIterator[str]:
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
    async with _paused(arena, [await arena.some_leader(rng.choice(arena.gids))]) as text:
        yield text


@asynccontextmanager
async def pause_some(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Pause some or all peers of a group with SIGSTOP."""
    names = arena.names(rng.choice(arena.gids))
    async with _paused(arena, sorted(rng.sample(names, rng.randint(1, len(names))))) as text:
        yield text


@asynccontextmanager
async def clock_step(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Change the wall clocks of some peers, at most one of each group, and change them back."""
    names = [name for name in arena.names() if is_first(name)]
    names = sorted(rng.sample(names, rng.randint(1, len(names))))
    step = rng.choice(CLOCK_STEPS_S)
    for name in names:
        set_clock(arena.folder, name, step)
    await trio.sleep(SEEN_S)
    try:
        yield f"{step:+d} s: {', '.join(names)}"
    finally:
        for name in names:
            set_clock(arena.folder, name, 0)


@asynccontextmanager
async def _keys_expire_on_time(arena: Arena) -> AsyncIterator[None]:
    """The block takes all shard groups away for `AWAY_S`. One key must then have the right time left, and another one must
    be gone."""
    controllers, brief, long = client_of(arena), b"{time}brief", b"{time}long"
    error = None
    try:
        async with shardkv.connect(list(own(arena).cluster.addresses(0).values()), deadline_s=CHANGED_S) as kv:
            before, began = await controllers.query(deadline_s=CHANGED_S), trio.current_time()
            await kv.put(long, b"", ttl=LONG_S)
            await kv.put(brief, b"", ttl=BRIEF_S)
            yield
            read = await kv.get(brief, default=None)
            left_s = await kv.get(long, default=None) and await kv.ttl(long)
            passed_s = trio.current_time() - began
            after = await controllers.routing(deadline_s=CHANGED_S)
    except* KvError as group:
        error = leaves(group)[0]
    if error is not None:
        raise NotStruck(f"keys that expire were not checked: {error}") from error
    if not left_s or left_s < LONG_S - 1.1 * passed_s - 1:
        arena.findings.append(f"a key for {LONG_S:g} s has {left_s or 0:.0f} s left after {passed_s:.0f} s")
    # The time does not count for which the last step of a move waits in the socket of a paused peer.
    shard = shard_of(brief, len(before.shards))
    owners = {config.shards[shard] for config in (before, after.current, after.next) if config is not None}
    if read is not None and len(owners) == 1 and after.current.num <= before.num + 1:
        arena.findings.append(f"a key for {BRIEF_S:g} s was read after more than {AWAY_S:g} s")


def _shard_peers(arena: Arena) -> list[str]:
    return [member.name for member in arena.members() if member.group]


@asynccontextmanager
async def clock_restart(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Set the wall clocks of all shard groups, and then kill and start their peers. The step is no downtime."""
    names, step = _shard_peers(arena), rng.choice((-3_600, 3_600, 86_400))
    try:
        async with _keys_expire_on_time(arena):
            for name in names:
                set_clock(arena.folder, name, step)
            await trio.sleep(NOTICED_S)
            await arena.kill(names)
            await trio.sleep(AWAY_S - NOTICED_S)
            await arena.start(names)
        yield f"{step:+d} s"
    finally:
        for name in names:
            set_clock(arena.folder, name, 0)
    await trio.sleep(NOTICED_S)  # or the next kill would make downtime of it


@asynccontextmanager
async def suspend(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Pause all shard groups at once. Their clocks go on, as the one that a peer uses does during a suspend."""
    async with _keys_expire_on_time(arena), _paused(arena, _shard_peers(arena)):
        await trio.sleep(AWAY_S)
    yield "all shard groups"


@asynccontextmanager
async def controllers_down(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill the only controller that a client was given: it must find the others. Then kill them, too, and the leader of the
    client's group, which is started again at once. The client's calls must go on, unless its shard was moving."""
    controllers, key, given = client_of(arena), b"{outage}key", await arena.some_leader(0)
    async with shardkv.connect(own(arena).cluster.address(given), deadline_s=ELECTED_S) as kv:
        try:
            before = await controllers.query(deadline_s=CHANGED_S)
            await kv.put(key, b"before")
        except KvError as error:
            raise NotStruck(f"the client could not begin: {error}") from error
        await arena.kill([given])
        with trio.move_on_after(ELECTED_S) as asking:
            if len(arena.names(0)) > 2:
                await kv._router.refresh()
        if asking.cancelled_caught:
            arena.findings.append(f"a client that was given {given} found no other controller in {ELECTED_S:g} s")
        leader = await arena.some_leader(kv._router.owner(key))
        await arena.kill([leader, *(name for name in arena.names(0) if name != given)])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(arena.start, [leader])
            failure = await _failure_of_calls(kv, key)
    if failure:
        await arena.start(arena.names(0))
        after = await controllers.routing(deadline_s=CHANGED_S)
        if after.next is None and after.current.num == before.num:
            arena.findings.append(f"while the controllers were down, a call to a group that is well failed: {failure}")
    yield f"all controllers, and {leader}"


async def _failure_of_calls(kv: shardkv.Client, key: bytes) -> str:
    """Why a lock, a put, a get or a watch has failed, or "" if none has."""
    with trio.move_on_after(2 * ELECTED_S):
        try:
            async with kv.lock(key + b" lock", ttl=CHANGED_S, deadline_s=ELECTED_S) as lock:
                await kv.put(key, b"after", lock=lock)
            await kv.get(key)
            await anext(kv.watch(key))
        except KvError as error:
            return repr(error)
        return ""
    return f"no end after {2 * ELECTED_S:g} s"


@asynccontextmanager
async def aged_shard(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """More clients write to a shard than it remembers. Then its peers are paused, so that a new client sends its first
    requests twice. Its write must not end in `Maybe`."""
    key = b"{aged}key"
    async with shardkv.connect(list(own(arena).cluster.addresses(0).values())) as kv:
        visitors = [shardkv.Client(kv._router, deadline_s=CHANGED_S) for _ in range(SESSIONS_MAX + 2)]

        async def first_write() -> None:
            try:
                await visitors[-1].put(key, b"first")
            except KvError as error:
                arena.findings.append(f"the first write of a client to an aged shard has failed: {error!r}")

        await call_each(visitors[:-1], lambda visitor: visitor.put(key, b""))
        async with trio.open_nursery() as nursery, _paused(arena, arena.names(kv._router.owner(key))):
            nursery.start_soon(first_write)
            await trio.sleep(0.5)
    yield f"{SESSIONS_MAX + 1} clients"


@asynccontextmanager
async def rolling_restart(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Stop the peers of a group and start them again, one after another. Each leader hands over before it stops."""
    gid = rng.choice(arena.gids)
    names = arena.names(gid)
    for name in rng.sample(names, len(names)):
        arena.dead.add(name)
        try:
            await arena.stop(name)
        except ProcessError as error:
            raise NotStruck(str(error)) from error  # it has ended by itself, which is looked into later
        await arena.start([name])
        await arena.some_leader(gid)
    yield f"group {gid}"


PROCESS_FAULTS = [
    Fault("kill-one", Kind.KILL, "kill -9 of one peer", kill_one),
    Fault("kill-minority", Kind.KILL, "kill -9 of a minority of every group at once", kill_minority),
    Fault("kill-leader", Kind.KILL, "kill -9 of a group's leader", kill_leader),
    Fault("kill-all", Kind.KILL, "kill -9 of a whole group, or of everything", kill_all),
    Fault("leave-behind", Kind.RESTART, "kill -9 of a follower until it needs a snapshot", leave_behind, bulk=True),
    Fault("old-copy", Kind.RESTART, "a follower is put back to a copy of its databases", old_copy, own=True),
    Fault("pause-leader", Kind.PAUSE, "SIGSTOP of a leader, then SIGCONT", pause_leader, last_s=(0.2, 1.5)),
    Fault("pause-some", Kind.PAUSE, "SIGSTOP of some or all peers of a group", pause_some, last_s=(0.2, 1.5)),
    Fault("clock-step", Kind.CLOCK, "wall clocks jump by seconds, an hour or a day, and back", clock_step, own=True),
    Fault(
        "clock-restart", Kind.CLOCK, "wall clocks are set, then all shard groups restart", clock_restart, sharded=True
    ),
    Fault("suspend", Kind.PAUSE, "SIGSTOP of all shard groups while a key expires", suspend, sharded=True),
    Fault(
        "controllers-down",
        Kind.RESTART,
        "kill -9 of all controllers and a group's leader",
        controllers_down,
        sharded=True,
    ),
    Fault("aged-shard", Kind.PAUSE, "SIGSTOP of a group that has forgotten sessions", aged_shard, sharded=True),
    Fault("rolling-restart", Kind.RESTART, "a graceful stop and a start of each peer of a group", rolling_restart),
]


@asynccontextmanager
async def _cut(arena: Arena, links: set[Link]) -> AsyncIterator[str]:
    """Cut these links. Afterwards all links are open."""
    if not links:
        raise NotStruck("there is nothing to cut: the group has one peer")
    arena.proxy.set_all(links, CUT)
    try:
        yield describe(links)
    finally:
        arena.proxy.mend()


def _partition(cut: Cut) -> Strike:
    """A fault that cuts the network like this. Half of the time it is about a leader."""

    @asynccontextmanager
    async def strike(arena: Arena, rng: Random) -> AsyncIterator[str]:
        gid = rng.choice([gid for gid in arena.gids if len(arena.names(gid)) > 1] or arena.gids)
        names = arena.names(gid)
        peer = await arena.some_leader(gid) if rng.random() < 0.5 else rng.choice(names)
        async with _cut(arena, cut.draw(Hosts(arena.proxy.hosts, [CLIENT], names, peer), rng)) as text:
            yield text

    return strike


@asynccontextmanager
async def partition_controllers(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Cut the controllers off from a shard group, or from everybody."""
    gid = rng.choice([*(gid for gid in arena.gids if gid), None])
    others = arena.proxy.hosts if gid is None else arena.names(gid)
    controllers = arena.names(0)
    async with _cut(arena, between(controllers, [name for name in others if name not in controllers])) as text:
        yield text


LAST_S = (0.5, 1.5)

NETWORK_FAULTS = [
    *(
        Fault(f"partition-{name}", Kind.PARTITION, cut.what, _partition(cut), last_s=LAST_S)
        for name, cut in CUTS.items()
    ),
    Fault(
        "partition-controllers",
        Kind.PARTITION,
        "the controllers are cut off from a group, or from everybody",
        partition_controllers,
        last_s=LAST_S,
        sharded=True,
    ),
    Fault("slow-links", Kind.LINK, "every message takes up to 0.2 s", slow_links, last_s=LAST_S),
    Fault("lossy-links", Kind.LINK, "5 to 30 % of all messages lost, others overtake", lossy_links, last_s=LAST_S),
    Fault("narrow-links", Kind.LINK, "each link carries only 2 to 10 Mbit/s", narrow_links, last_s=(1, 3), own=True),
    Fault("silent-links", Kind.LINK, "connections stay open, and pass nothing on", silent_links, sharded=True),
]

STRUCK_S = 4.0
"""How long a fault waits until a peer reaches its next system call or step."""
GONE_S = 10.0
"""A peer whose disk hangs must have ended after this time, which is twice its own limit."""
CALLS = ("fdatasync", "pwrite64", "write", "read", "epoll_wait", "futex")
STEPS = ("save.begin", "save.commit", "save.done", "flush.begin", "flush.commit", "flush.done", "reply")


@asynccontextmanager
async def disk_full(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Fill a small disk. Either little room is left, so that the peer refuses writes, or none, so that a commit may
    fail and end the peer. Then free the room again."""
    name = _drawn(rng, arena.placed(SmallDisk))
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
    """A power cut: kill peers, and let their disks lose writes that were not synced, all of them or a random half."""
    names = arena.placed(ForgetfulDisk)
    if not names:
        raise NotStruck("no peer is on a disk that forgets")
    names = sorted(rng.sample(names, rng.randint(1, len(names))))
    share = rng.choice((1.0, 0.5))
    await arena.kill(names)
    lost = 0
    for name in names:
        place = arena.places[name]
        assert isinstance(place, ForgetfulDisk)
        lost += await trio.to_thread.run_sync(place.forget, share, rng)
    arena.measured("blocks lost with unsynced writes", lost)
    yield f"{', '.join(names)}: {lost} blocks lost"


@asynccontextmanager
async def hung_disk(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Let the commits of a leader hang. Another peer must take over soon, and the hanging one must end itself. Both
    times are measured."""
    gid = rng.choice([gid for gid in arena.gids if len(arena.names(gid)) > 2] or arena.gids)
    name = await arena.some_leader(gid)
    arena.dead.add(name)
    if not await own(arena).arm(name, "save.commit=sleep:30"):
        await disarm(arena, name, "save.commit")
        raise NotStruck(f"{name} could not be armed")
    hang = _Hang(arena, name)
    await hang.succeeded(gid)
    yield name
    await hang.ended()


class _Hang:
    """A peer that hangs at its next save. In an idle group that may take a while, so all times are measured from that
    save."""

    def __init__(self, arena: Arena, name: str) -> None:
        self._arena = arena
        self._name = name
        self._armed = trio.current_time()
        self._begun = self._armed
        """The last time at which it was known not to hang yet."""
        self._hangs = False

    async def _look(self, timeout_s: float) -> None:
        """Ask the peer whether it hangs. A hanging peer may not answer."""
        asked = trio.current_time()
        self._hangs = await own(self._arena).reached(self._name, "save.commit", timeout_s)
        if not self._hangs:
            self._begun = asked

    async def _watch(self) -> None:
        while not self._hangs:
            await self._look(0.1)
            await trio.sleep(0.02)

    async def succeeded(self, gid: int) -> None:
        """Measure how long it takes until another peer leads."""
        with trio.move_on_after(STRUCK_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                while await self._arena.leader(gid, but=self._name) is None:
                    await trio.sleep(0.02)
                took_s = trio.current_time() - self._begun
                self._arena.measured("another leader after the disk of the first hung", took_s)
                nursery.cancel_scope.cancel()

    async def ended(self) -> None:
        """Measure how long it takes until the peer has ended itself. If it does not, that is a finding."""
        arena, name = self._arena, self._name
        while not await arena.wait_dead(name, 0.2):
            await self._look(1.0)
            waited_s = trio.current_time() - self._begun
            if self._hangs and waited_s > GONE_S:
                arena.findings.append(f"{name}: its disk hangs, and it is still there after {waited_s:.1f} s")
                await arena.kill([name])
            elif not self._hangs and trio.current_time() - self._armed > GONE_S + STRUCK_S:
                await disarm(arena, name, "save.commit")
                raise NotStruck(f"{name} had nothing to save")
        if arena.process(name).exit_code() == STORAGE:  # it ended by itself, not because of another fault
            arena.measured("a peer whose disk hung is gone", trio.current_time() - self._begun)


@asynccontextmanager
async def slow_disk(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Make each commit of a peer slower."""
    name = _drawn(rng, arena.busy())
    slower = rng.choice((0.01, 0.05, 0.2))
    arena.dead.add(name)
    try:
        if not await own(arena).arm(name, f"save.commit=sleep:{slower}", f"flush.commit=sleep:{slower}"):
            raise NotStruck(f"{name} could not be armed")
        yield f"{name}, {slower * 1000:.0f} ms"
    finally:
        await disarm(arena, name, "save.commit", "flush.commit")


@asynccontextmanager
async def kill_at_step(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """End a peer at a certain step: by SIGKILL, by its own exit, or by a failed commit."""
    name = _drawn(rng, arena.busy())
    step = rng.choice(STEPS)
    action = rng.choice(("kill", "exit", "error") if step != "reply" else ("kill", "exit"))
    nth = rng.randint(1, 5) if step.startswith("save") else 1
    if step == "reply":
        name = await arena.some_leader(rng.choice(arena.gids[1:] or arena.gids))
    arena.dead.add(name)
    armed = await own(arena).arm(name, f"{step}={action}@{nth}")
    if not await arena.wait_dead(name, STRUCK_S if armed else 0.0):
        await disarm(arena, name, step)
        raise NotStruck(f"{name} did not come to {step}")
    yield f"{name} at {step}, {action}"


@asynccontextmanager
async def kill_at_call(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill a peer in its N-th system call of a certain kind."""
    name, call, nth = _drawn(rng, arena.busy()), rng.choice(CALLS), rng.randint(1, 20)
    async with _traced(arena, name, call, f"signal=KILL:when={nth}"):
        if not await arena.wait_dead(name, STRUCK_S):
            raise NotStruck(f"{name} made fewer than {nth} calls of {call}")
        yield f"{name} at {call} {nth}"


@asynccontextmanager
async def disk_error(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Let a system call of a peer on its disk fail with EIO or ENOSPC. The peer must end, and must not try again."""
    name, call = _drawn(rng, arena.busy()), rng.choice(("fdatasync", "pwrite64"))
    error, nth = rng.choice(("EIO", "ENOSPC")), rng.randint(1, 10)
    async with _traced(arena, name, call, f"error={error}:when={nth}") as trace:
        if not await arena.wait_dead(name, STRUCK_S):
            if "(INJECTED)" in trace.read_text(encoding="utf-8", errors="replace"):
                arena.findings.append(f"{name}: {error} from {call}, and it is still there after {STRUCK_S:.0f} s")
            raise NotStruck(f"{name} made fewer than {nth} calls of {call}")
        yield f"{name}: {error} from {call} {nth}"


@asynccontextmanager
async def _traced(arena: Arena, name: str, call: str, how: str) -> AsyncIterator[Path]:
    """Attach strace to a peer, and let it change one of the peer's calls. The file lists the calls that strace has
    seen."""
    pid = arena.process(name).pid()
    if pid is None:
        raise NotStruck(f"{name} does not run")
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


def _drawn(rng: Random, names: list[str]) -> str:
    if not names:
        raise NotStruck("no such peer runs")
    return rng.choice(names)


def _missing_strace() -> str:
    if not shutil.which("strace"):
        return "needs the Debian package strace"
    guard = Path("/proc/sys/kernel/yama/ptrace_scope")
    closed = os.geteuid() != 0 and guard.exists() and guard.read_text(encoding="ascii").strip() != "0"
    return f"needs root, or 0 in {guard}" if closed else ""


DISK_FAULTS = [
    Fault(
        "disk-full",
        Kind.DISK,
        "a small disk is filled, then emptied",
        disk_full,
        needs="root (tmpfs)",
        missing=SmallDisk.missing,
        place=SmallDisk,
        last_s=(1.0, 2.0),
    ),
    Fault(
        "disk-error",
        Kind.DISK,
        "EIO or ENOSPC from a peer's N-th write or sync",
        disk_error,
        needs="strace",
        missing=_missing_strace,
        own=True,
    ),
    Fault(
        "lost-writes",
        Kind.DISK,
        "kill -9, and what was not synced is lost",
        lost_writes,
        needs="fuse3, mfusepy",
        missing=ForgetfulDisk.missing,
        place=ForgetfulDisk,
    ),
    Fault("hung-disk", Kind.DISK, "a leader's commits do not return", hung_disk, last_s=(0.0, 0.1), own=True),
    Fault("slow-disk", Kind.DISK, "a peer's commits take 10 to 200 ms longer", slow_disk, own=True),
    Fault("kill-at-step", Kind.KILL, "a peer dies at a durable step", kill_at_step, own=True),
    Fault(
        "kill-at-call",
        Kind.KILL,
        "kill -9 at a peer's N-th system call",
        kill_at_call,
        needs="strace",
        missing=_missing_strace,
    ),
]

CHANGED_S = 60.0
"""How long a change of the configuration may take, faults included."""
IN_MOVES = (
    *("config.next", "config.record", "config.current", "config.cleaned"),
    *("move.probe", "move.freeze", "move.read", "move.copy", "move.install", "move.delete"),
)
KILLED = "kills of a controller peer"
IN_CHANGE = "kills of a controller peer in the middle of a change"


def client_of(arena: Arena) -> ControllerClient:
    """A client of the controllers that does not go through the proxy."""
    return controller_client(own(arena).rpc, list(own(arena).cluster.addresses(0).values()))


async def random_move(arena: Arena, rng: Random) -> str:
    """Move a shard to another group, and wait until that is done. Raises `NotStruck` if there is only one group, and
    `NotConverged` if it takes too long."""
    client = client_of(arena)
    try:
        config = await client.query(deadline_s=CHANGED_S)
        shard = rng.randrange(len(config.shards))
        others = sorted(set(config.groups) - {config.shards[shard]})
        if not others:
            raise NotStruck("there is one group only")
        target = rng.choice(others)
        await client.move(shard, target, deadline_s=CHANGED_S)
    except Refused as refused:
        return f"refused: {refused}"  # another change was first
    except (Maybe, Unavailable) as error:
        raise NotConverged(f"a move was not done in {CHANGED_S:.0f} s: {error}") from error
    return f"shard {shard} to group {target}"


@asynccontextmanager
async def move(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Move a few shards, one after another."""
    yield "; ".join([await random_move(arena, rng) for _ in range(rng.randint(1, 3))])


@asynccontextmanager
async def leave_join(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Let a group leave, so that all its shards move, and join again."""
    client = client_of(arena)
    groups = own(arena).cluster.manifest.groups
    try:
        config = await client.query(deadline_s=CHANGED_S)
        if len(config.groups) < 2:
            raise NotStruck("there is one group only")
        gid = rng.choice(sorted(config.groups))
        await client.leave([gid], deadline_s=CHANGED_S)
        try:
            yield f"group {gid}"
        finally:
            with trio.CancelScope(shield=True):
                await client.join({gid: groups[gid].addresses}, deadline_s=CHANGED_S)
    except Refused as refused:
        raise NotStruck(f"refused: {refused}") from refused  # another change was first
    except (Maybe, Unavailable) as error:
        raise NotConverged(f"a change was not done in {CHANGED_S:.0f} s: {error}") from error


@asynccontextmanager
async def kill_in_change(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill controllers while shards move. Each must have everything on its disk that it needs to continue.

    Slow links between controllers and groups make the change last longer. The fault kills the leader, any controller,
    a minority, or all, or it kills the leader at a failpoint. Then it looks at the directories of the dead
    controllers. After its start, a controller must report exactly the configuration that was in its directory.
    """
    names = arena.names(0)
    groups = [name for name in arena.names() if name not in names]
    slowness = rng.uniform(0.1, 0.15)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(random_move, arena, rng)
        arena.proxy.set_all(between(names, groups), Conditions(delay_s=(slowness, 2 * slowness)))
        try:
            victims = await _kill_some(arena, rng, names)
        finally:
            arena.proxy.set_all(between(names, groups), PERFECT)
        wanted = await _on_disks(arena, victims)
        await arena.start(victims)
        for name, info in wanted.items():
            _recovered(arena, name, info)
    text = ", ".join(f"{name}{' in a change' if _in_change(info) else ''}" for name, info in wanted.items())
    yield text


async def _kill_some(arena: Arena, rng: Random, names: list[str]) -> list[str]:
    leader = await arena.some_leader(0)
    way = rng.randrange(6)
    if way == 0:
        where = f"{rng.choice(IN_MOVES)}.{rng.choice(('begin', 'done'))}"
        arena.dead.add(leader)
        if await own(arena).arm(leader, f"{where}=kill") and await arena.wait_dead(leader, 3.0):
            return [leader]
        await disarm(arena, leader, where)
    if not await _wait_change(arena, leader):
        raise NotStruck("no change came about")
    # A peer writes its state a little later than its log. After a second the state on its disk shows the change.
    await trio.sleep(rng.choice((rng.uniform(0.0, 1.0), *4 * [rng.uniform(1.05, 1.4)])))
    majority = len(names) // 2
    victims = {1: [leader], 2: [rng.choice(names)], 3: rng.sample(names, max(majority, 1))}.get(way, names)
    await arena.kill(victims)
    return list(victims)


async def _wait_change(arena: Arena, leader: str) -> bool:
    """Wait until a change is running."""
    client = client_of(arena)
    with trio.move_on_after(5.0):
        while (await client.routing(deadline_s=None)).next is None:
            await trio.sleep(0.02)
        return True
    return False


async def _on_disks(arena: Arena, names: list[str]) -> dict[str, dict[str, Any]]:
    """What `inspect info` says about the directories of these peers."""
    found: dict[str, dict[str, Any]] = {}

    async def look(name: str) -> None:
        try:
            found[name] = await trio.to_thread.run_sync(reader.peer_info, arena.folder / name)
        except reader.Unreadable as problem:
            arena.findings.append(f"{name} was killed in a change, and inspect info cannot read it: {problem}")
            found[name] = {"config": None, "config_committed": None}

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(look, name)
    return dict(sorted(found.items()))


def _in_change(info: dict[str, Any]) -> bool:
    """Whether a change was running, according to the committed log in the directory."""
    config = info["config_committed"] or info["config"]
    return config is not None and config["next"] is not None and config["next"] > config["num"]


def _recovered(arena: Arena, name: str, info: dict[str, Any]) -> None:
    """Compare what a peer reported after its start with what was in its directory."""
    arena.measured(KILLED, 1)
    if _in_change(info):
        arena.measured(IN_CHANGE, 1)
    said = own(arena).cluster.process(name).event("recovered")
    told = None if said is None else said.get("config")
    if told != info["config"]:
        arena.findings.append(f"{name} recovered configuration {told!r}; its directory had {info['config']!r}")


CHANGE_FAULTS = [
    Fault("move", Kind.CHANGE, "shards move between groups", move, last_s=(0.0, 0.2), sharded=True),
    Fault(
        "leave-join",
        Kind.CHANGE,
        "a group leaves with all its shards and joins again",
        leave_join,
        last_s=(0.0, 0.3),
        sharded=True,
    ),
    Fault(
        "kill-in-change",
        Kind.CHANGE,
        "controllers killed in the middle of a change",
        kill_in_change,
        last_s=(0.0, 0.1),
        sharded=True,
    ),
]
