"""Lab 3, parts A and B: elections and agreement (MIT 6.5840, `raft1`), by the names of the originals.

Lab 3, parts C and D: crashes, unreliable networks, snapshots (MIT 6.5840, `raft1`), by the names of the originals.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.lab import require
from tests.scenarios.raft_lab import MAX_LOG_BYTES, RaftLab
from tests.tools.testkit.sim_cluster.lab_networks import LONG_REORDERING

ELECTION_S = 1.0
"""The labs' RaftElectionTimeout."""


def number(value: int) -> bytes:
    """A command."""
    return str(value).encode()


async def initial_election_3a(world: SimWorld) -> None:
    """One leader; equal terms of at least 1; still one leader 2 s later."""
    lab = RaftLab(world, 3)
    await lab.check_one_leader()
    await trio.sleep(0.05)
    require(lab.check_terms() >= 1, "the term is below 1")
    await trio.sleep(2 * ELECTION_S)
    lab.check_terms()  # a later one than before is only worth a warning, there
    await lab.check_one_leader()


async def re_election_3a(world: SimWorld) -> None:
    """A leader whenever a quorum is connected, none when not."""
    lab = RaftLab(world, 3)
    first = await lab.check_one_leader()
    lab.disconnect(first)
    await lab.check_one_leader()
    lab.connect(first)
    second = await lab.check_one_leader()
    lab.disconnect(second, (second + 1) % 3)
    await trio.sleep(2 * ELECTION_S)
    lab.check_no_leader()
    lab.connect((second + 1) % 3)
    await lab.check_one_leader()
    lab.connect(second)
    await lab.check_one_leader()


async def many_elections_3a(world: SimWorld) -> None:
    """7 peers, 9 times 3 random ones disconnected: always exactly one leader."""
    lab = RaftLab(world, 7)
    rng = world.rng("many elections")
    await lab.check_one_leader()
    for _ in range(9):
        chosen = [rng.randrange(7) for _ in range(3)]
        lab.disconnect(*chosen)
        await lab.check_one_leader()
        lab.connect(*chosen)
    await lab.check_one_leader()


async def basic_agree_3b(world: SimWorld) -> None:
    """Command i is committed at index i by all, and nothing before it was started."""
    lab = RaftLab(world, 3)
    for index in (1, 2, 3):
        require(lab.committed_by(index)[0] == 0, "something is committed before Start")
        found = await lab.one(number(index * 100), 3, retry=False)
        require(found == index, f"got index {found}, expected {index}")


async def rpc_bytes_3b(world: SimWorld) -> None:
    """Each command is sent to each peer once."""
    lab = RaftLab(world, 3)
    await lab.one(b"99", 3, retry=False)
    before = world.net.bytes_total
    rng = world.rng("bytes")
    for index in range(2, 12):
        found = await lab.one(rng.randbytes(2500).hex().encode(), 3, retry=False)
        require(found == index, f"got index {found}, expected {index}")
    sent = world.net.bytes_total - before
    require(sent <= 3 * 50_000 + 50_000, f"{sent} bytes for ten commands of 5000, at most 200,000")


async def follower_failure_3b(world: SimWorld) -> None:
    """Agreement with one follower away, none with both away."""
    lab = RaftLab(world, 3)
    await lab.one(b"101", 3, retry=False)
    leader = await lab.check_one_leader()
    lab.disconnect((leader + 1) % 3)
    await lab.one(b"102", 2, retry=False)
    await trio.sleep(ELECTION_S)
    await lab.one(b"103", 2, retry=False)
    leader = await lab.check_one_leader()
    lab.disconnect((leader + 1) % 3, (leader + 2) % 3)
    taken = lab.start(leader, b"104")
    require(taken is not None and taken[0] == 4, f"the leader took the command as {taken}, expected index 4")
    await trio.sleep(2 * ELECTION_S)
    require(lab.committed_by(4)[0] == 0, "committed without a majority")


async def leader_failure_3b(world: SimWorld) -> None:
    """Agreement without the first leader, none without the second."""
    lab = RaftLab(world, 3)
    await lab.one(b"101", 3, retry=False)
    lab.disconnect(await lab.check_one_leader())
    await lab.one(b"102", 2)
    await trio.sleep(ELECTION_S)
    await lab.one(b"103", 2)
    lab.disconnect(await lab.check_one_leader())
    for peer in lab.everybody():
        lab.start(peer, b"104")
    await trio.sleep(2 * ELECTION_S)
    require(lab.committed_by(4)[0] == 0, "committed without a majority")


async def fail_agree_3b(world: SimWorld) -> None:
    """A follower that was away catches up."""
    lab = RaftLab(world, 3)
    await lab.one(b"101", 3, retry=False)
    leader = await lab.check_one_leader()
    away = (leader + 1) % 3
    lab.disconnect(away)
    await lab.one(b"102", 2, retry=False)
    await lab.one(b"103", 2, retry=False)
    await trio.sleep(ELECTION_S)
    await lab.one(b"104", 2, retry=False)
    await lab.one(b"105", 2, retry=False)
    lab.connect(away)
    await lab.one(b"106", 3)
    await trio.sleep(ELECTION_S)
    await lab.one(b"107", 3)


async def fail_no_agree_3b(world: SimWorld) -> None:
    """No agreement with three of five followers away; agreement at index 2 or 3 once they are back."""
    lab = RaftLab(world, 5)
    await lab.one(b"10", 5, retry=False)
    leader = await lab.check_one_leader()
    away = [(leader + i) % 5 for i in (1, 2, 3)]
    lab.disconnect(*away)
    taken = lab.start(leader, b"20")
    require(taken is not None and taken[0] == 2, f"the leader took the command as {taken}, expected index 2")
    await trio.sleep(2 * ELECTION_S)
    require(lab.committed_by(2)[0] == 0, "committed without a majority")
    lab.connect(*away)
    leader = await lab.check_one_leader()
    taken = lab.start(leader, b"30")
    require(taken is not None and taken[0] in (2, 3), f"the leader took the command as {taken}, expected index 2 or 3")
    await lab.one(b"1000", 5)


async def concurrent_starts_3b(world: SimWorld) -> None:
    """Five commands started in one term are all committed."""
    lab = RaftLab(world, 3)
    for attempt in range(5):
        if attempt:
            await trio.sleep(3.0)
        leader = await lab.check_one_leader()
        first = lab.start(leader, b"1")
        if first is None:
            continue
        taken = [lab.start(leader, number(100 + i)) for i in range(5)]
        if any(t is None or t[1] != first[1] for t in taken):
            continue
        found = [await lab.wait(t[0], 3, first[1]) for t in taken if t is not None]
        if None in found:
            continue
        require(found == [number(100 + i) for i in range(5)], f"committed {found}")
        return
    require(False, "the term changed too often")


async def rejoin_3b(world: SimWorld) -> None:
    """A leader that was cut off drops what it could not commit."""
    lab = RaftLab(world, 3)
    await lab.one(b"101", 3)
    first = await lab.check_one_leader()
    lab.disconnect(first)
    for value in (102, 103, 104):
        lab.start(first, number(value))
    await lab.one(b"103", 2)
    second = await lab.check_one_leader()
    lab.disconnect(second)
    lab.connect(first)
    await lab.one(b"104", 2)
    lab.connect(second)
    await lab.one(b"105", 3)


async def backup_3b(world: SimWorld) -> None:
    """Long conflicting suffixes are replaced fast."""
    lab = RaftLab(world, 5)
    rng = world.rng("backup")

    def command() -> bytes:
        return number(rng.getrandbits(40))

    await lab.one(command(), 5)
    leader = await lab.check_one_leader()
    lab.disconnect(*((leader + i) % 5 for i in (2, 3, 4)))
    for _ in range(50):
        lab.start(leader, command())
    await trio.sleep(ELECTION_S / 2)
    lab.disconnect(leader, (leader + 1) % 5)
    lab.connect(*((leader + i) % 5 for i in (2, 3, 4)))
    for _ in range(50):
        await lab.one(command(), 3)
    second = await lab.check_one_leader()
    other = (leader + 2) % 5 if second != (leader + 2) % 5 else (leader + 3) % 5
    lab.disconnect(other)
    for _ in range(50):
        lab.start(second, command())
    await trio.sleep(ELECTION_S / 2)
    lab.disconnect(*lab.everybody())
    lab.connect(leader, (leader + 1) % 5, other)
    for _ in range(50):
        await lab.one(command(), 3)
    lab.connect(*lab.everybody())
    await lab.one(command(), 5)


async def count_3b(world: SimWorld) -> None:
    """Elections, agreement and idleness cost few requests."""
    lab = RaftLab(world, 3)
    leader = await lab.check_one_leader()
    count = lab.requests_received()
    require(1 <= count <= 30, f"{count} requests to elect the first leader")
    for attempt in range(5):
        if attempt:
            await trio.sleep(3.0)
        leader = await lab.check_one_leader()
        before = lab.requests_received()
        first = lab.start(leader, b"1")
        if first is None:
            continue
        taken = [lab.start(leader, number(2 + i)) for i in range(11)]
        found = [await lab.wait(first[0] + 1 + i, 3, first[1]) for i in range(10)]
        if any(t is None or t[1] != first[1] for t in taken) or None in found:
            continue
        require(found == [number(2 + i) for i in range(10)], f"committed {found}")
        after = lab.requests_received()
        require(after - before <= (10 + 1 + 3) * 3, f"{after - before} requests for 10 commands")
        break
    else:
        require(False, "the term changed too often")
    await trio.sleep(ELECTION_S)
    count = lab.requests_received() - after
    require(count <= 3 * 20, f"{count} requests in an idle second")


AGREE = (
    initial_election_3a,
    re_election_3a,
    many_elections_3a,
    basic_agree_3b,
    rpc_bytes_3b,
    follower_failure_3b,
    leader_failure_3b,
    fail_agree_3b,
    fail_no_agree_3b,
    concurrent_starts_3b,
    rejoin_3b,
    backup_3b,
    count_3b,
)


async def persist1_3c(world: SimWorld) -> None:
    """All restart, then the leader, then the other leader, then a follower; nothing committed is lost."""
    lab = RaftLab(world, 3)
    await lab.one(b"11", 3)
    lab.crash()
    lab.restart(*lab.everybody())
    await lab.one(b"12", 3)
    leader = await lab.check_one_leader()
    lab.crash(leader)
    lab.restart(leader)
    await lab.one(b"13", 3)
    leader = await lab.check_one_leader()
    lab.crash(leader)
    await lab.one(b"14", 2)
    lab.restart(leader)
    await lab.wait(4, 3, None)
    follower = (await lab.check_one_leader() + 1) % 3
    lab.crash(follower)
    await lab.one(b"15", 2)
    lab.restart(follower)
    await lab.one(b"16", 3)


async def persist2_3c(world: SimWorld) -> None:
    """Two of five crash, then the other three, and come back piecemeal, five times."""
    lab = RaftLab(world, 5)
    value = 10
    for _ in range(5):
        await lab.one(number(value), 5)
        value += 1
        leader = await lab.check_one_leader()
        lab.crash((leader + 1) % 5, (leader + 2) % 5)
        await lab.one(number(value), 3)
        value += 1
        lab.crash(*((leader + i) % 5 for i in (0, 3, 4)))
        lab.restart((leader + 1) % 5, (leader + 2) % 5)
        await trio.sleep(ELECTION_S)
        lab.restart((leader + 3) % 5)
        await lab.one(number(value), 3)
        value += 1
        lab.restart((leader + 4) % 5, leader)
    await lab.one(b"1000", 5)


async def persist3_3c(world: SimWorld) -> None:
    """A cut-off follower and a crashed leader agree once they are the two that are up."""
    lab = RaftLab(world, 3)
    await lab.one(b"101", 3)
    leader = await lab.check_one_leader()
    lab.disconnect((leader + 2) % 3)
    await lab.one(b"102", 2)
    lab.crash(leader, (leader + 1) % 3)
    lab.connect((leader + 2) % 3)
    lab.restart(leader)
    await lab.one(b"103", 2)
    lab.restart((leader + 1) % 3)
    await lab.one(b"104", 3)


async def figure8_3c(world: SimWorld) -> None:
    """1000 rounds of starting everywhere and crashing the leader: figure 8's trap is not stepped into."""
    lab = RaftLab(world, 5)
    rng = world.rng("figure 8")
    await lab.one(number(rng.getrandbits(40)), 1)
    for _ in range(1000):
        leader = None
        for peer in lab.everybody():
            if lab.start(peer, number(rng.getrandbits(40))) is not None:
                leader = peer
        await trio.sleep(rng.random() * 0.5 if rng.random() < 0.1 else rng.random() * 0.013)
        if leader is not None:
            lab.crash(leader)
        if len(lab.group.peers) < 3:
            peer = rng.randrange(5)
            if peer not in lab.group.peers:
                lab.restart(peer)
    lab.restart(*(p for p in lab.everybody() if p not in lab.group.peers))
    await lab.one(number(rng.getrandbits(40)), 5)


async def unreliable_agree_3c(world: SimWorld) -> None:
    """200 commands, four at a time, over a lossy network."""
    lab = RaftLab(world, 5, unreliable=True)
    async with trio.open_nursery() as nursery:
        for round_number in range(1, 50):
            for j in range(4):
                nursery.start_soon(partial(lab.one, number(100 * round_number + j), 1))
            await lab.one(number(round_number), 1)
        lab.set_network(unreliable=False)
    await lab.one(b"100", 5)


async def figure8_unreliable_3c(world: SimWorld) -> None:
    """As figure 8, by disconnecting, over a lossy network that reorders from the 200th round on."""
    lab = RaftLab(world, 5, unreliable=True)
    rng = world.rng("figure 8 unreliable")
    await lab.one(number(rng.randrange(10000)), 1)
    up = 5
    for turn in range(1000):
        if turn == 200:
            lab.set_network(unreliable=True, reply_reorder=LONG_REORDERING.reply_reorder)
        leader = None
        for peer in lab.everybody():
            if lab.start(peer, number(rng.randrange(10000))) is not None and lab.connected[peer]:
                leader = peer
        await trio.sleep(rng.random() * 0.5 if rng.random() < 0.1 else rng.random() * 0.013)
        if leader is not None and rng.random() < 0.5:
            lab.disconnect(leader)
            up -= 1
        if up < 3:
            peer = rng.randrange(5)
            if not lab.connected[peer]:
                lab.connect(peer)
                up += 1
    lab.connect(*lab.everybody())
    await lab.one(number(rng.randrange(10000)), 5)


async def _churn(world: SimWorld, *, unreliable: bool) -> None:
    lab = RaftLab(world, 5, unreliable=unreliable)
    rng = world.rng("churn")
    stop = trio.Event()
    values: list[bytes] = []

    async def client(me: int) -> None:
        draws = world.rng("churn client", me)
        while not stop.is_set():
            command = number(draws.getrandbits(40))
            taken = None
            for peer in lab.everybody():
                taken = lab.start(peer, command) or taken
            if taken is None:
                await trio.sleep(0.079 + 0.017 * me)
                continue
            for pause in (0.01, 0.02, 0.05, 0.1, 0.2):
                found = lab.committed_by(taken[0])[1]
                if found is not None:
                    require(found.isdigit(), f"wrong command type: {found!r}")
                    if found == command:
                        values.append(command)
                    break
                await trio.sleep(pause)

    async with trio.open_nursery() as nursery:
        for me in range(3):
            nursery.start_soon(client, me)
        for _ in range(20):
            if rng.random() < 0.2:
                lab.disconnect(rng.randrange(5))
            if rng.random() < 0.5:
                peer = rng.randrange(5)
                if peer not in lab.group.peers:
                    lab.restart(peer)
                lab.connect(peer)
            if rng.random() < 0.2:
                lab.crash(rng.randrange(5))
            await trio.sleep(0.7)
        await trio.sleep(ELECTION_S)
        lab.set_network(unreliable=False)
        lab.restart(*(p for p in lab.everybody() if p not in lab.group.peers))
        lab.connect(*lab.everybody())
        stop.set()
    await trio.sleep(ELECTION_S)
    last = await lab.one(number(rng.getrandbits(40)), 5)
    kept = {await lab.wait(index, 5, None) for index in range(1, last + 1)}
    lost = [value for value in values if value not in kept]
    require(not lost, f"{len(lost)} values that were seen committed are not in the log")
    require(bool(values), "no client ever saw its value committed")


async def reliable_churn_3c(world: SimWorld) -> None:
    """Three clients while peers come and go: what a client saw committed stays."""
    await _churn(world, unreliable=False)


async def unreliable_churn_3c(world: SimWorld) -> None:
    """The same over a lossy network."""
    await _churn(world, unreliable=True)


async def _snapshots(world: SimWorld, *, disconnect: bool, unreliable: bool, crash: bool) -> None:
    """30 rounds of 5 to 14 commands; the log stays short; a victim that was away catches up by a snapshot."""
    lab = RaftLab(world, 3, unreliable=unreliable, snapshots=True)
    rng = world.rng("snapshots")
    await lab.one(number(rng.getrandbits(40)), 3)
    leader = await lab.check_one_leader()
    for turn in range(30):
        victim, sender = (leader + 1) % 3, leader
        if turn % 3 == 1:
            sender, victim = (leader + 1) % 3, leader
        if disconnect:
            lab.disconnect(victim)
            await lab.one(number(rng.getrandbits(40)), 2)
        if crash:
            lab.crash(victim)
            await lab.one(number(rng.getrandbits(40)), 2)
        for _ in range(5 + rng.randrange(10)):
            lab.start(sender, number(rng.getrandbits(40)))
        if disconnect or crash:
            await lab.one(number(rng.getrandbits(40)), 2)
        else:
            await lab.one(number(rng.getrandbits(40)), 3)
        size = lab.log_bytes()
        require(size < MAX_LOG_BYTES, f"the log holds {size} bytes, below {MAX_LOG_BYTES} is asked")
        if disconnect:
            lab.connect(victim)
            await lab.one(number(rng.getrandbits(40)), 3)
            leader = await lab.check_one_leader()
        if crash:
            lab.restart(victim)
            await lab.one(number(rng.getrandbits(40)), 3)
            leader = await lab.check_one_leader()
    if disconnect or crash:
        require(lab.snapshots_sent() > 0, "no snapshot was ever sent: the scenario tests nothing")


async def snapshot_all_crash_3d(world: SimWorld) -> None:
    """All crash after some commands, five times, over a lossy network: the index goes on from where it was."""
    lab = RaftLab(world, 3, unreliable=True, snapshots=True)
    rng = world.rng("all crash")
    await lab.one(number(rng.getrandbits(40)), 3)
    for _ in range(5):
        for _ in range(5 + rng.randrange(10)):
            await lab.one(number(rng.getrandbits(40)), 3)
        before = await lab.one(number(rng.getrandbits(40)), 3)
        lab.crash()
        lab.restart(*lab.everybody())
        after = await lab.one(number(rng.getrandbits(40)), 3)
        require(after >= before + 1, f"index {after} after the crash, {before} before it")


async def snapshot_init_3d(world: SimWorld) -> None:
    """The state survives a crash with a compacted log, and another one right after it."""
    lab = RaftLab(world, 3, unreliable=True, snapshots=True)
    rng = world.rng("init")
    await lab.one(number(rng.getrandbits(40)), 3)
    count = 11
    for _ in range(count):
        await lab.one(number(rng.getrandbits(40)), 3)
    for _ in range(2):
        lab.crash()
        lab.restart(*lab.everybody())
        await lab.one(number(rng.getrandbits(40)), 3)
    require(lab.committed_by(1)[0] == 3, "the first command is lost")


async def snapshot_basic_3d(world: SimWorld) -> None:
    """The log stays short without any snapshot being sent."""
    await _snapshots(world, disconnect=False, unreliable=False, crash=False)


async def snapshot_install_3d(world: SimWorld) -> None:
    """A disconnected peer catches up by a snapshot."""
    await _snapshots(world, disconnect=True, unreliable=False, crash=False)


async def snapshot_install_unreliable_3d(world: SimWorld) -> None:
    """The same over a lossy network."""
    await _snapshots(world, disconnect=True, unreliable=True, crash=False)


async def snapshot_install_crash_3d(world: SimWorld) -> None:
    """A crashed peer catches up by a snapshot."""
    await _snapshots(world, disconnect=False, unreliable=False, crash=True)


async def snapshot_install_un_crash_3d(world: SimWorld) -> None:
    """The same over a lossy network."""
    await _snapshots(world, disconnect=False, unreliable=True, crash=True)


PERSIST: tuple[Callable[[SimWorld], object], ...] = (
    persist1_3c,
    persist2_3c,
    persist3_3c,
    figure8_3c,
    unreliable_agree_3c,
    figure8_unreliable_3c,
    reliable_churn_3c,
    unreliable_churn_3c,
    snapshot_basic_3d,
    snapshot_install_3d,
    snapshot_install_unreliable_3d,
    snapshot_install_crash_3d,
    snapshot_install_un_crash_3d,
    snapshot_all_crash_3d,
    snapshot_init_3d,
)
