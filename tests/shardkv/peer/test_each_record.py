"""One bit flips in each record of a used disk in turn, and the peer starts beside a healthy majority.

The peers are the real ones, on LMDB and loopback, and all run in the test's process. Each case begins with a fresh copy
of all their disks. The damaged peer is made the leader as early as possible, because only a leader serves its state.
"""

import shutil
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.config import shard_of
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.process import create_controller_directory, run_controller
from shardkv.errors import flatten_exception_group
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.hardware import Hardware
from shardkv.peer.host import run_peer
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.storage import LOG_TABLES, state_tables
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.files.peer_directory import set_aside
from shardkv.tools.cluster.procedures.replacement import negotiate_incarnation
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.cluster.remote.peer_calls import peer_status
from shardkv.wire.protocol import Method
from tests.support.waiting import LIMIT_S
from tests.tools.inspect.small_peer import damage_record

pytestmark = [pytest.mark.slow, pytest.mark.process]

CLUSTER, SHARDS = b"c" * 16, 2
VICTIM = 2
PARTS = ("log/entries", "log/journal", "log/meta", "state/")


# --- peers in this process -------------------------------------------------------------------------------------------


class _Hardware(Hardware):
    def core(self, me, *arguments):
        """Let the first election begin at once. It would take most of a case's time."""
        core = super().core(me, *arguments)
        core.state.quiet_until = core.state.now  # no peer here reads by lease
        if me == 0:
            core.state.election_deadline = core.state.now + 0.05
        return core

    def die(self, name, on_event, error):
        raise AssertionError(f"{name} has died") from error


def group_at(folder, gid, ports, controllers=()):
    peers = {peer: ("127.0.0.1", port) for peer, port in enumerate(ports)}
    incarnations = {peer: 1 + peer for peer in peers}
    return [
        PeerSettings(CLUSTER, gid, peer, folder / f"{gid}-{peer}", at, peers, incarnations, controllers, shards=SHARDS)
        for peer, at in peers.items()
    ]


def addresses(group):
    return tuple(address_text(peer.listen) for peer in group)


def create(peer, **options):
    (create_peer_directory if peer.gid else create_controller_directory)(peer, **options)


async def serve(peer, stop, events):
    await (run_peer if peer.gid else run_controller)(peer, on_event=events.append, stop=stop, hardware=_Hardware())


@asynccontextmanager
async def running(peers, events=None, limit_s=LIMIT_S):
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(serve, peer, stop, [] if events is None else events)
        with trio.fail_after(limit_s):
            async with TcpRpcClient(CLUSTER) as rpc:
                yield rpc
        stop.set()


async def call(rpc, peer, method, *arguments):
    return await rpc.call(address_text(peer.listen), method, list(arguments), gid=peer.gid, timeout_s=LIMIT_S)


async def caught_up(rpc, group):
    """Wait until all peers have applied the same, whole log. Return their statuses."""
    while True:
        statuses = [await peer_status(rpc, address) for address in addresses(group)]
        if all(statuses) and len({tuple(one[key]) for one in statuses for key in ("applied", "last")}) == 1:
            return statuses
        await trio.sleep(0.02)


# --- the used disks --------------------------------------------------------------------------------------------------


@dataclass
class Used:
    folder: Path
    controllers: list
    group: list
    configurations: list
    """Those that the cluster has had, as JSON, by number."""
    routing: object
    values: dict


async def use(folder):
    """Leave each victim a snapshot, applied and unapplied entries, and the controllers a change that is stuck."""
    ports = free_ports(7)
    controllers = group_at(folder, 0, ports[:3])
    group = group_at(folder, 1, ports[3:6], addresses(controllers))
    absent = group_at(folder, 2, ports[6:], addresses(controllers))
    victims = [controllers[VICTIM].directory, group[VICTIM].directory]
    for peer in controllers + group + absent:
        create(peer, forming=True)
    values = {b"key-%d" % number: b"old" for number in range(6)}

    async with running(controllers + group + absent) as rpc, shardkv.connect(addresses(controllers)) as kv:
        control = ControllerClient(rpc, addresses(controllers))
        await control.join({1: addresses(group)})
        for number, (key, value) in enumerate(values.items()):
            await kv.put(key, value, ttl=10**7 if number % 2 else None)
        for peers in (controllers, group):
            index = (await caught_up(rpc, peers))[0]["applied"][1]
            for peer in peers:
                while not (await call(rpc, peer, Method.PEER_COMPACT, index, False))[1]:
                    await trio.sleep(0.02)
        await control.join({2: addresses(absent)})
        for peers in (controllers, group):
            await caught_up(rpc, peers)
    for directory in victims:
        shutil.copytree(directory / "state", directory / "earlier")

    async with running(controllers + group) as rpc, shardkv.connect(addresses(controllers)) as kv:
        control = ControllerClient(rpc, addresses(controllers))
        owners = (await control.query()).shards
        values = {key: value for key, value in values.items() if owners[shard_of(key, SHARDS)] == 1}
        values[min(values)] = b"new"
        await kv.put(min(values), b"new")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(control.leave, [2])
            while (routing := await control.routing()).next is None:
                await trio.sleep(0.02)
            nursery.cancel_scope.cancel()
        configurations = [(await control.query(num)).to_json() for num in range(routing.current.num + 1)]
        for peers in (controllers, group):
            await caught_up(rpc, peers)
    for directory in victims:  # as after a crash, state/ lags behind the log
        shutil.rmtree(directory / "state")
        (directory / "earlier").rename(directory / "state")
    return Used(folder, controllers, group, configurations, routing, values)


@pytest.fixture(scope="module")
def used(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("SHARDKV_TOKEN", raising=False)  # these peers have no tokens
        yield trio.run(use, tmp_path_factory.mktemp("used"))


def tables_of(peer):
    """Yield (database, table, open engine) for each table of a stopped peer."""
    machine = GroupMachine(SHARDS) if peer.gid else KvMachine()
    for database, tables in (("log", LOG_TABLES), ("state", state_tables(machine.tables))):
        with closing(LmdbEngine.open_readonly(peer.directory / database, tables)) as engine:
            for table in tables:
                yield database, table, engine


def records_in(part, peer):
    """Return the payloads by their places: (database, table, key)."""
    records = {}
    for database, table, engine in tables_of(peer):
        if f"{database}/{table}".startswith(part):
            with engine.read() as txn:
                records |= {(database, table, key): payload for key, payload in txn.scan(table)}
    assert len(records) >= 4
    return records


def damaged_records(peer):
    return [
        (database, table, key) for database, table, engine in tables_of(peer) for key, _, _ in engine.damaged(table)
    ]


def damaged_copy(group, folder, place):
    """Copy the disks of a group, and flip a bit on the victim's. Return the settings of the copies."""
    shutil.rmtree(folder, ignore_errors=True)
    copies = [replace(peer, directory=shutil.copytree(peer.directory, folder / peer.name)) for peer in group]
    damage_record(copies[VICTIM].directory, *place)
    assert damaged_records(copies[VICTIM]) == [place]
    return copies


# --- one case --------------------------------------------------------------------------------------------------------


async def until_it_serves(rpc, group, check_answers):
    """Check the group's answers until the victim has given them, and has found its whole disk in order."""
    address = addresses(group)[VICTIM]
    while True:
        before = await peer_status(rpc, address)
        if before and before["role"] == "leader":
            await check_answers(rpc)
            after = await peer_status(rpc, address)
            if after and (after["role"], after["term"]) == ("leader", before["term"]) and after["scrub"]["rounds"]:
                break
        elif before and before["health"] == "ok" and before["leader"] is not None:
            with suppress(CallFailed):
                await call(rpc, group[before["leader"]], Method.PEER_TRANSFER, VICTIM)
        await trio.sleep(0.03)
    assert len({status["state_hash"] for status in await caught_up(rpc, group)}) == 1


async def heal(group, place, check_answers):
    """Start the group, and follow the victim's advice if it stops. Return the victim's events."""
    print("damaged:", place)  # noqa: T201  # pytest shows it if the case fails
    victim, events, refusal = group[VICTIM], [], ""
    async with running(group[:VICTIM]) as rpc:
        try:
            async with running([victim], events):
                await until_it_serves(rpc, group, check_answers)
        except* StoreError as errors:
            refusal = str(flatten_exception_group(errors)[0])
        assert bool(refusal) == (place == ("log", "meta", b"format")), refusal
        if refusal:
            assert f"`shardkv peer replace {victim.name} " in refusal
            # That command's steps.
            victim, position = await negotiate_incarnation(rpc, victim, addresses(group), LIMIT_S, print)
            set_aside(victim.directory)
            create(victim, recover_to=position)
            async with running([victim], events):
                await until_it_serves(rpc, group, check_answers)
    assert damaged_records(victim) == []
    return events


@pytest.mark.parametrize("part", PARTS)
async def test_a_controller_gets_its_groups_configuration_whichever_record_is_damaged(used, tmp_path, part):
    async def check_answers(rpc):
        control = ControllerClient(rpc, addresses(used.controllers)[::-1])
        assert await control.routing() == used.routing
        for num, configuration in enumerate(used.configurations):
            assert (await control.query(num)).to_json() == configuration

    for place in records_in(part, used.controllers[VICTIM]):
        events = await heal(damaged_copy(used.controllers, tmp_path / "case", place), place, check_answers)
        reported = [event["config"] for event in events if event["event"] == "recovered"]
        assert reported and all(config["json"] == used.configurations[config["num"]] for config in reported)


def kind_of(place, payload):
    """Tell records apart that other code reads, or that are repaired in another way."""
    database, table, key = place
    name = table.partition("@")[0]
    if name == "journal":
        return name, any(key)  # line 0 is the hard state
    if name == "rows":
        return name, payload[0]  # this byte says whether it expires
    if name in ("sessions", "session_order", "expiry"):
        return name, len(key)
    return database, name, key


@pytest.mark.parametrize("part", PARTS)
async def test_a_peer_of_a_shard_group_gets_its_keys_whichever_kind_of_record_is_damaged(used, tmp_path, part):
    async def check_answers(rpc):
        async with shardkv.connect(addresses(used.controllers)) as kv:
            assert {key: (await kv.get(key)).value for key in used.values} == used.values

    places = {kind_of(place, payload): place for place, payload in records_in(part, used.group[VICTIM]).items()}
    controllers = [
        replace(peer, directory=shutil.copytree(peer.directory, tmp_path / peer.name)) for peer in used.controllers
    ]
    async with running(controllers, limit_s=len(places) * LIMIT_S):
        for place in places.values():
            await heal(damaged_copy(used.group, tmp_path / "case", place), place, check_answers)
