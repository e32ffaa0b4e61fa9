"""Random faults for a world: drawing them, injecting them, and shrinking a failing plan.

All faults are drawn before the first one happens, so that one can be left out without changing the others. A *strike*
is one occasion on which a crash or a kill takes a host down.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from shardkv.tools.common.cuts import CLIENTS_CUT, CUTS, Cut, HostsAroundPeer
from shardkv.tools.testkit.world.files.crash_points import POINT_AFTER_SEND
from shardkv.tools.testkit.world.net.connection_faults import can_break_at_a_packet
from shardkv.tools.testkit.world.net.tcp import TcpEndpoint

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.host import Host
    from shardkv.tools.testkit.world.world import World

MIN_SHRUNK_FAULT_S = 0.1
"""The shortest duration to which a fault is reduced when a failing plan is shrunk."""
WAIT_FOR_CRASH_POINT_PROBABILITY = 0.8
"""The fraction of crashes and kills that wait for a crash point: a file call or a send. The others strike at their
scheduled time.

If faults overlap, all of them wait, and this is the fraction that aim for an especially harmful point.
"""
CRASH_IN_RESTART_PROBABILITY = 0.25
"""The fraction of crashes and kills of a host with files that strike a second time while its program is restarting,
unless faults overlap."""
SHORT_CRASH_POINT_WAIT_S = 0.05
"""The short timeout for a crash that waits for a crash point, as during a restart, or for a send of a host that has no
files."""
HOST_DOWN_KINDS = ("crash", "kill")
MAX_CRASHES_PER_FAULT = 8
"""The maximum number of times that one crash or kill fault takes a host down, if faults overlap."""
CRASH_POINT_WAIT_RANGE_S = (0.5, 2.0)
"""The range of how long each repeated crash or kill waits for a crash point. A client may need a second to retry."""
RESTART_DELAY_RANGE_S = (0.001, 0.02)
"""The range of how long a host stays down between repeated crashes or kills."""
STAY_DOWN_PROBABILITY = 0.03
"""The probability that, after a repeated crash or kill, the host stays down for the rest of the fault instead of
restarting."""
GROUP_RECRASH_PROBABILITY = 0.8
"""The probability that a repeated crash again hits all hosts that first lost their power together, instead of only
one."""
SYNCED_SENDS_BEFORE_CRASH = (1, 2, 2, 3)
"""The choices for how many times a host may sync and then send before it is crashed.

Always crashing at the first such send would never let an exchange get far.
"""
FSYNC_POINT_NAMES = ("in fsync", "in fdatasync")
BREAK_AT_PACKET_PROBABILITY = 0.3
"""A random fault that waits for a packet breaks the connection of each packet with this probability."""
MAX_DRAWS_FOR_A_FIRST_FAULT = 10_000
"""How often a world's first random faults are drawn again while there is none among them."""

CrashPointChooser = Callable[[str, float], float]
"""A function that takes the name and the weight of a crash point, and returns the probability of crashing there."""
FaultStarter = Callable[["World", str, Random], Callable[[], None]]
"""A function that starts a fault, given the world, the name of the target host and a random generator. It returns a
function that ends the fault."""


class Fault(NamedTuple):
    """One planned fault: its kind, the name of its target host, and when it begins and ends."""

    kind: str
    host: str
    begin_s: float
    end_s: float


@dataclass
class FaultPeriod:
    """What one call of `World.inject_faults` has done until it ended or was cancelled."""

    every_s: float
    lasted_s: float
    is_cancelled: bool
    has_begun_a_fault: bool
    lacked_connections: bool
    """Whether all its kinds need a connection, and no host had made one yet."""
    lacked_writes: bool = False
    """Whether all its kinds hit only the commits of a cluster's peers, and no log has grown meanwhile."""


def why_no_fault_was_tested(periods: Sequence[FaultPeriod]) -> str:
    """Return an error message if the test itself has kept its random faults from having any effect, and otherwise "".

    A seed whose first fault comes late, or whose faults miss all connections, is no mistake of the test.
    """
    if periods and all(period.lacked_connections for period in periods):
        return (
            "No fault was tested: `inject_faults` was to break connections, but no host had made one when it ended. "
            "Run the clients at the same time, in a nursery."
        )
    if periods and all(period.lacked_writes for period in periods):
        return (
            "No fault was tested: `inject_faults` was to disturb the peers' disks, but nothing was written meanwhile. "
            "Run it inside `cluster.workload()`, or beside your own writes."
        )
    if any(period.has_begun_a_fault for period in periods) or not any(period.is_cancelled for period in periods):
        return ""
    if sum(period.lasted_s / period.every_s for period in periods) >= 1:
        return ""
    return (
        f"No fault was tested: `inject_faults` was cancelled after {sum(period.lasted_s for period in periods):.3f} s, "
        "before its first fault. Keep the test busy until that call returns, or lower its `every_s`."
    )


def _crash(world: World, name: str, rng: Random) -> Callable[[], None]:
    host = world.net.hosts[name]
    host.crash()
    return host.start


def _kill(world: World, name: str, rng: Random) -> Callable[[], None]:
    host = world.net.hosts[name]
    host.kill()
    return host.start


def _pause(world: World, name: str, rng: Random) -> Callable[[], None]:
    host = world.net.hosts[name]
    host.pause()
    return host.resume


def _skew_clock(world: World, name: str, rng: Random) -> Callable[[], None]:
    host = world.net.hosts[name]
    host.set_clock(
        ahead_s=round(rng.choice((-1, 1)) * 10 ** rng.uniform(-1, 5), 3), speed=round(rng.uniform(0.9, 1.1), 3)
    )
    return host.set_clock


def _degrade_network(world: World, what: str, **conditions: Any) -> Callable[[], None]:
    net = world.net
    before, net.conditions = net.conditions, replace(net.conditions, **conditions)
    world.note(f"the network {what}")

    def end() -> None:
        net.conditions = before
        world.note("the network is as before")

    return end


def _lose_packets(world: World, name: str, rng: Random) -> Callable[[], None]:
    return _degrade_network(world, "loses a tenth of all packets", loss=0.1)


def _slow_network(world: World, name: str, rng: Random) -> Callable[[], None]:
    longest_s = rng.uniform(0.05, 1.0)
    return _degrade_network(world, f"takes up to {longest_s:.2f} s", latency_s=(0.0, longest_s))


def _start_disk_fault(world: World, name: str, what: str, owner: object, **state: Any) -> Callable[[], None]:
    vars(owner).update(state)
    world.note(f"the disk of {name} {what}")

    def end() -> None:
        vars(owner).update(dict.fromkeys(state))
        world.note(f"the disk of {name} works again")

    return end


def _slow_disk(world: World, name: str, rng: Random) -> Callable[[], None]:
    return _start_disk_fault(world, name, "is slow", world.net.hosts[name]._system.latency, slow=True)


def _disk_full(world: World, name: str, rng: Random) -> Callable[[], None]:
    room_bytes = rng.choice((0, int(2 ** rng.uniform(0, 14))))
    what = f"has only {room_bytes} bytes left" if room_bytes else "is full"
    return _start_disk_fault(world, name, what, world.net.hosts[name]._files.disk, room_bytes=room_bytes)


def _disk_error(world: World, name: str, rng: Random) -> Callable[[], None]:
    what = rng.choice(("writes", "syncs", "writes and syncs"))
    return _start_disk_fault(
        world, name, f"fails half of all {what}", world.net.hosts[name]._files.disk, errors=(what, rng)
    )


def _partition(cut: Cut, world: World, name: str, rng: Random) -> Callable[[], None]:
    everybody = list(world.net.hosts)
    group = everybody[1:] if len(everybody) > 3 else everybody  # the test's own host is the first
    clients = [world.here.name]
    if cut is CLIENTS_CUT and not world.here._ports.has_connected:
        ports = world.net._ports.values()
        found = [host.name for host in ports if host.has_connected and not host.has_listened]
        servers = [host.name for host in ports if host.has_listened]
        clients, group = (found, servers) if found and servers else (clients, group)
    links = cut.draw(HostsAroundPeer(everybody, clients, group, name), rng)
    return partial(world.net.mend, world.net.cut(links))


def _break_connections(kind: str, world: World, name: str, rng: Random) -> Callable[[], None]:
    """Inject a random fault of this `kind` into the connections of the host `name`, and return the function that ends
    it.

    The fault either breaks all of the host's connections now, or waits for a packet and breaks only its connection.
    Short connections would escape the first way, and idle ones the second.
    """
    net = world.net

    def at_a_packet(end: TcpEndpoint, when: str, is_arriving: bool) -> None:
        is_chosen = name in (end.host.name, end.remote_host.name) and can_break_at_a_packet(end, kind)
        if is_chosen and rng.random() < BREAK_AT_PACKET_PROBABILITY:
            stop_waiting()
            net._break(end, kind)

    def stop_waiting() -> None:
        if at_a_packet in net._packet_watchers:
            net._packet_watchers.remove(at_a_packet)

    if rng.random() < 0.5 or not net._break_all(kind, name):
        net._packet_watchers.append(at_a_packet)
    return stop_waiting


def _unreachable(world: World, name: str, rng: Random) -> Callable[[], None]:
    world.net.make_unreachable(name)
    return partial(world.net._end_unreachable, name)


def _dns_error(world: World, name: str, rng: Random) -> Callable[[], None]:
    world.net.fail_lookups(name)
    return partial(world.net._end_failing_lookups, name)


FAULTS: dict[str, FaultStarter] = {
    "crash": _crash,
    "kill": _kill,
    "pause": _pause,
    "clock": _skew_clock,
    "loss": _lose_packets,
    "slow": _slow_network,
    **{name: partial(_partition, cut) for name, cut in CUTS.items()},
}
"""The function that starts each kind of fault, by name. `docs/reference/faults.md` describes the kinds."""
DEFAULT_FAULT_KINDS = tuple(FAULTS)
"""The kinds of fault that are injected unless the test names others. Never add a kind, or existing seeded tests would
change."""
DISK_FAULTS: dict[str, FaultStarter] = {"slow-disk": _slow_disk, "disk-full": _disk_full, "disk-error": _disk_error}
FAULTS |= DISK_FAULTS
KINDS_THAT_NEED_A_CONNECTION = ("reset", "silent-links", "clogged-links")
FAULTS |= {kind: partial(_break_connections, kind) for kind in KINDS_THAT_NEED_A_CONNECTION}
FAULTS |= {"unreachable": _unreachable, "dns-error": _dns_error}


def draw_faults(
    rng: Random,
    hosts: Sequence[str],
    begin_s: float,
    seconds: float,
    kinds: Sequence[str],
    every_s: float,
    lasts_s: float,
) -> Iterator[Fault]:
    """Yield random faults that follow each other without overlap, for `seconds` from `begin_s`.

    `every_s` is the mean pause between faults, and `lasts_s` their mean duration. Times are whole milliseconds, so that
    they are easy to copy into a test.
    """
    at_s = begin_s
    while (at_s := round(at_s + max(rng.expovariate(1 / every_s), 0.001), 3)) < begin_s + seconds:
        end_s = round(min(at_s + rng.expovariate(1 / lasts_s), begin_s + seconds), 3)
        yield Fault(rng.choice(kinds), rng.choice(hosts), at_s, end_s)
        at_s = end_s


def draw_overlapping_faults(
    rng: Random,
    hosts: Sequence[str],
    begin_s: float,
    seconds: float,
    kinds: Sequence[str],
    every_s: float,
    lasts_s: float,
) -> Iterator[Fault]:
    """Return random faults that may overlap, each with further faults that begin while it lasts. The arguments are as
    for `draw_faults`.

    Crashes with the same start time are one power cut of several hosts.
    """
    faults: list[Fault] = []
    downs, at_s, until_s = [kind for kind in HOST_DOWN_KINDS if kind in kinds], begin_s, begin_s + seconds

    def add(kind: str, names: Iterable[str], first_s: float, length_s: float) -> None:
        last_s = round(min(first_s + length_s, until_s), 3)
        faults.extend(Fault(kind, name, round(first_s, 3), last_s) for name in names)

    while (at_s := round(at_s + max(rng.expovariate(1 / every_s), 0.001), 3)) < until_s:
        first_s, length_s = rng.expovariate(1 / lasts_s), rng.expovariate(1 / lasts_s)
        add(rng.choice(kinds), [rng.choice(hosts)], at_s, first_s)
        during_s, other = at_s + rng.random() * first_s, rng.choice(kinds)
        if "crash" in downs and rng.random() < 0.5:
            add("crash", dict.fromkeys(hosts), during_s, length_s)
            # In a ring, majorities still form but hosts know different things, so what a restart forgets matters.
            other = "ring" if "ring" in kinds and rng.random() < 0.75 else other
        elif downs:
            add(rng.choice(downs), [rng.choice(hosts)], during_s, length_s)
        if other not in HOST_DOWN_KINDS:
            add(other, [rng.choice(hosts)], during_s, length_s)
    return _trim_conflicting_faults(fault for fault in faults if fault.begin_s < until_s)


def _trim_conflicting_faults(faults: Iterable[Fault]) -> Iterator[Fault]:
    """Return `faults` in order of time, shortened or dropped so that two faults that change the same setting never
    overlap."""
    kept: list[Fault] = []
    next_s: dict[tuple[str, str], float] = {}
    for fault in sorted(faults, key=lambda fault: fault.begin_s, reverse=True):
        what = (
            ("loss", "")
            if fault.kind in ("loss", "slow")
            else ("crash" if fault.kind in HOST_DOWN_KINDS else fault.kind, fault.host)
        )
        end_s = min(fault.end_s, round(next_s.get(what, inf) - 0.001, 3))
        if end_s >= fault.begin_s:
            kept.append(fault._replace(end_s=end_s))
            next_s[what] = fault.begin_s
    return reversed(kept)


async def inject(world: World, faults: Iterable[Fault], *, overlapping: Sequence[str] = ()) -> None:
    """Inject `faults` into `world` at their planned times. All have ended when this returns, even if it is cancelled.

    `overlapping` has the kinds that the test allows if its faults may overlap, and is empty otherwise.
    """
    together: dict[tuple[str, float], list[Host]] = {}
    async with trio.open_nursery() as nursery:
        for fault in faults:
            if overlapping and fault.kind in HOST_DOWN_KINDS:
                group = together.setdefault((fault.kind, fault.begin_s), [])
                group.append(world.net.hosts[fault.host])
                nursery.start_soon(_crash_or_kill_repeatedly, world, fault, group, overlapping)
            else:
                nursery.start_soon(_run_fault, world, fault)


async def _run_fault(world: World, fault: Fault) -> None:
    await trio.sleep_until(fault.begin_s)
    rng = world.rng("fault", fault.kind, fault.begin_s)
    if FAULTS[fault.kind] in (_crash, _kill):
        await _crash_or_kill(world, fault, rng)
        return
    end = FAULTS[fault.kind](world, fault.host, rng)
    try:
        await trio.sleep_until(fault.end_s)
    finally:
        end()


async def _crash_or_kill(world: World, fault: Fault, rng: Random) -> None:
    """Carry out the crash or kill `fault`, and restart the host at its end.

    Usually it waits for a crash point, for up to half of the fault's duration. Sometimes a host with files is restarted
    early and taken down again, because a program's recovery must be crash-safe too.
    """
    host, length_s = world.net.hosts[fault.host], fault.end_s - fault.begin_s
    crash_points, strike = host._crash_points, partial(FAULTS[fault.kind], world, fault.host, rng)
    timeout_s = (
        length_s / 2 if crash_points.uses_files else min(length_s / 2, SHORT_CRASH_POINT_WAIT_S) * crash_points.has_sent
    )
    try:
        await _inject_at_next_point(
            host, strike, rng, timeout_s if rng.random() < WAIT_FOR_CRASH_POINT_PROBABILITY else 0.0
        )
        if crash_points.uses_files and rng.random() < CRASH_IN_RESTART_PROBABILITY:
            await trio.sleep_until(fault.end_s - length_s / 4)
            host.start()
            await _inject_at_next_point(host, strike, rng, min(length_s / 8, SHORT_CRASH_POINT_WAIT_S))
        await trio.sleep_until(fault.end_s)
    finally:
        host.start()


async def _crash_or_kill_repeatedly(world: World, fault: Fault, group: list[Host], kinds: Sequence[str]) -> None:
    """Carry out the crash or kill `fault` in a run with overlapping faults, by taking the host down several times.

    The host restarts before the others have noticed, so what it has forgotten still matters. If `kinds` allows both,
    kills and power cuts alternate: a kill leaves unsynced data, which the next power cut can lose. `group` has the
    hosts that go down together.
    """
    await trio.sleep_until(fault.begin_s)
    host, kind, before = world.net.hosts[fault.host], fault.kind, ""
    rng = world.rng("fault", kind, fault.begin_s, host.name)
    turns = cycle([kind, *(other for other in HOST_DOWN_KINDS if other != kind and other in kinds and len(group) == 1)])

    def strike(kind: str, victims: list[Host]) -> None:
        for victim in sorted(victims, key=lambda victim: victim is host):  # this one last: the call may be its own
            FAULTS[kind](world, victim.name, rng)

    try:
        for kind in islice(turns, MAX_CRASHES_PER_FAULT):
            act = partial(strike, kind, group if not before or rng.random() < GROUP_RECRASH_PROBABILITY else [host])
            timeout_s = (
                rng.uniform(*CRASH_POINT_WAIT_RANGE_S)
                if before or len(group) == 1
                else rng.random() * SHORT_CRASH_POINT_WAIT_S
            )
            await _inject_at_next_point(
                host, act, rng, min(timeout_s, fault.end_s - world.now()), _make_crash_point_chooser(kind, before, rng)
            )
            back_s = (
                fault.end_s
                if rng.random() < STAY_DOWN_PROBABILITY
                else world.now() + rng.uniform(*RESTART_DELAY_RANGE_S)
            )
            await trio.sleep_until(min(back_s, fault.end_s))
            if back_s >= fault.end_s:
                break
            host.start()
            before = kind
    finally:
        group.remove(host)
        host.start()


def _make_crash_point_chooser(kind: str, before: str, rng: Random) -> CrashPointChooser | None:
    """Return a `CrashPointChooser` that picks the most harmful crash point for a strike of this `kind`, after one of
    the kind `before`.

    None means that any crash point will do.
    """
    if rng.random() >= WAIT_FOR_CRASH_POINT_PROBABILITY:
        return None
    if (before, kind) == ("kill", "crash"):  # crash once it has reported data that may be unsynced
        return lambda what, weight: what == POINT_AFTER_SEND
    if kind == "kill" and rng.random() < 0.75:  # kill it between a write and its sync
        return lambda what, weight: 0.5 * (what in FSYNC_POINT_NAMES)
    synced, left = False, rng.choice(SYNCED_SENDS_BEFORE_CRASH)

    def at_a_promise(what: str, weight: float) -> float:
        """Return True once the host has synced and then sent a packet the chosen number of times."""
        nonlocal synced, left
        left -= synced and what == POINT_AFTER_SEND
        synced = what in FSYNC_POINT_NAMES or (synced and what != POINT_AFTER_SEND)
        return left <= 0

    return at_a_promise


async def _inject_at_next_point(
    host: Host, strike: Callable[[], object], rng: Random, timeout_s: float, aim: CrashPointChooser | None = None
) -> None:
    """Call `strike` at one of the next crash points of `host`, which `aim` may choose, or after `timeout_s` at the
    latest."""
    if host._running and timeout_s > 0:
        with trio.move_on_after(timeout_s):
            await host._crash_points.inject_at_next_point(strike, rng, aim)
            return
    strike()


# --- the smallest world that fails
# ---------------------------------------------------------------------------------------


class Plan(NamedTuple):
    """An explicit list of faults for a world, to use instead of those that its seed would draw, and the hosts to leave
    switched `off`."""

    faults: tuple[Fault, ...]
    off: tuple[str, ...] = ()


def _simpler_plans(plan: Plan, hosts: Sequence[str]) -> Iterator[Plan]:
    """Yield variants of `plan` with fewer faults, fewer hosts or shorter faults, the largest reductions first."""
    faults, off = plan
    yield Plan((), off)
    for kind in sorted({fault.kind for fault in faults}):
        yield Plan(tuple(fault for fault in faults if fault.kind != kind), off)
    for host in hosts:
        if host not in off:
            yield Plan(tuple(fault for fault in faults if fault.host != host), (*off, host))
        yield Plan(tuple(fault for fault in faults if fault.host != host), off)
    for fault in faults:
        yield Plan(tuple(other for other in faults if other is not fault), off)
    for fault in faults:
        half_s = round((fault.end_s - fault.begin_s) / 2, 3)
        if half_s >= MIN_SHRUNK_FAULT_S:
            shorter = fault._replace(end_s=round(fault.begin_s + half_s, 3))
            yield Plan(tuple(shorter if other is fault else other for other in faults), off)


def shrink_plan(plan: Plan, hosts: Sequence[str], fails: Callable[[Plan], bool]) -> Plan:
    """Return a minimal variant of the failing `plan` for which `fails` is still true.

    It drops kinds of faults, hosts and single faults, and shortens faults, until no single step helps. A host stays on
    if the test fails without it even when there is no fault, because that would be a different failure.
    """
    known = {plan}
    while True:
        for simpler in _simpler_plans(plan, hosts):
            if simpler not in known:
                known.add(simpler)
                is_needed = plan.faults and simpler.off != plan.off and fails(Plan((), simpler.off))
                if not is_needed and fails(simpler):
                    plan = simpler
                    break
        else:
            return plan
