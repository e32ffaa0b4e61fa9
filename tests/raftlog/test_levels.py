"""The level of a group: how it rises, where it is kept, and what a peer does with one that it does not know."""

from dataclasses import replace

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.codec import CodecError, dumps, loads, pack_entry, pack_membership, unpack_entry, unpack_membership
from shardkv.raftlog.levels import GroupLevelControl, NotRaised
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import AppliedAt, Operation
from shardkv.raftlog.messages import AppendEntries, Envelope, SnapshotChunk
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import (
    LOG_TABLES,
    UnknownLevel,
    append_entries,
    bootstrap_entry,
    init_empty_state,
    init_log_of_new_voter,
    read_entries,
    state_tables,
    write_applied,
    write_log_base,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import HIGHEST_LEVEL, Entry, EntryKind, LogId, Member, Membership
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp, read_stamp, write_stamp
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.group import start_group
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import AddStep, Put, Transact, encode_command

OLD = Membership((Member(0, 1),), level=1)
NEW = replace(OLD, level=2)


def test_a_membership_of_level_1_is_encoded_as_the_second_release_wants_it():
    assert dumps(pack_membership(OLD)).hex() == "828182000180"
    assert dumps(pack_membership(NEW)).hex() == "83818200018002"


@pytest.mark.parametrize("rest", [[0], [1], [True], [2, "more"], ["2"]])
def test_a_level_has_one_encoding(rest):
    with pytest.raises(CodecError):
        unpack_membership([[[0, 1]], [], *rest])


def test_an_entry_and_its_membership_have_the_same_level():
    with pytest.raises(CodecError, match="another level"):
        unpack_entry(loads(dumps(pack_entry(bootstrap_entry(NEW)._replace(level=1)))))


def test_the_time_of_an_entry_still_unpacks_into_two():
    at = AppliedAt(LogId(1, 2), 3, 1)
    position, time_ms = at
    assert (position, time_ms, at.level, AppliedAt(position).level) == ((1, 2), 3, 1, 2)


@pytest.mark.parametrize(
    "write",
    [
        lambda txn, members: append_entries(txn, [bootstrap_entry(members)]),
        lambda txn, members: write_log_base(txn, LogId(1, 1), members),
        lambda txn, members: write_snapshot_install_intent(txn, LogId(1, 1), members),
        lambda txn, members: write_applied(txn, LogId(1, 1), members, b""),
    ],
    ids=["entry", "base", "intent", "applied"],
)
@pytest.mark.parametrize(
    ("members", "version"), [(OLD, 2), (NEW, 3), *((replace(OLD, level=n), n + 1) for n in (3, 4, 5))]
)
def test_the_stamp_rises_with_the_first_record_of_a_level_and_not_before(write, members, version):
    with MemoryEngine(MemoryDisk(LOG_TABLES)).write() as txn:
        write_stamp(txn, Stamp("log", bytes(16), 1, 0, 1))
        write(txn, members)
        assert read_stamp(txn, "log").version == version


def test_a_start_does_not_take_an_unknown_level_for_damage():
    log, state = MemoryEngine(MemoryDisk(LOG_TABLES)), MemoryEngine(MemoryDisk(state_tables(())))
    with log.write() as txn, state.write() as other:
        init_log_of_new_voter(txn, Membership((Member(0, 1), Member(1, 1))))
        append_entries(txn, [Entry(LogId(1, 2), EntryKind.MEMBERSHIP, b"of a later form", 0, HIGHEST_LEVEL + 1)])
        init_empty_state(other)
    with pytest.raises(
        UnknownLevel, match=f"entry 1:2 has level {HIGHEST_LEVEL + 1}, but this program offers levels up to"
    ):
        recover(log, state, 0)
    with log.read() as txn:
        assert len(list(read_entries(txn))) == 2


async def do(group, client, command):
    """Commit a command as the only operation of a session. Returns the reply that the session keeps."""
    outcomes = []
    leader = group.peers[await group.wait_leader()]
    leader.node.submit(Operation(client, 1, 1, 0, encode_command(command)), outcomes.append)
    await group._world._until(lambda: outcomes, 5)
    return loads(outcomes[0].reply)


ADD = Transact((), (AddStep(b"word", 1),))


def test_each_entry_is_applied_by_its_own_level_also_from_a_log_that_is_played_again():
    async def main(world):
        group = start_group(world, KvMachine, level=1)
        await do(group, 1, Put(b"word", b"abc"))
        assert (await do(group, 2, ADD))[1] == "b'word' is not an integer"
        await group.peers[await group.wait_leader()].level.raise_to(2)
        assert (await do(group, 3, ADD))[1] == [5, b"word"]
        group.crash()
        group._damaged |= {0, 1}
        group.start()
        assert (await do(group, 4, ADD))[1] == [5, b"word"]
        await settle(group)
        check_peers(group)

    simulate(main)


@pytest.mark.slow
def test_a_peer_that_was_away_or_replaced_learns_the_level_from_a_snapshot():
    async def main(world):
        group = start_group(
            world, KvMachine, 5, level=1, limits=NodeLimits(log_bytes=300, keep_bytes=0, behind_bytes=0)
        )
        away, lost = sorted(set(group.names) - {await group.wait_leader()})[:2]
        group.crash(away, lost)
        await group.peers[await group.wait_leader()].level.raise_to(2)
        for client in range(1, 30):
            await do(group, client, Put(b"word", b"abc"))
        await trio.sleep(3)
        group.start(away)
        assert group.peers[away].level.committed() == 1
        assert await group._replace(lost)
        await trio.sleep(5)
        for peer in (away, lost):
            assert (group.peers[peer].node.status().snapshots, group.peers[peer].level.committed()) == (1, 2)
        group.crash(*sorted(set(group.names) - {away, lost})[:2])
        assert (await do(group, 40, ADD))[1] == [5, b"word"]

    simulate(main)


def test_a_level_that_was_not_committed_goes_with_its_entry():
    async def main(world):
        group = start_group(world, KvMachine, level=1)
        await do(group, 1, Put(b"word", b"abc"))
        first = await group.wait_leader()
        others = sorted(set(group.names) - {first})
        group.crash(*others)
        with pytest.raises(NotRaised) as refusal:
            await group.peers[first].level.raise_to(2)
        state = group.peers[first].node.core.state
        assert (refusal.value.later, state.membership.level, state.committed_level) == (True, 2, 1)
        group.crash(first)
        group.start(*others)
        assert (await do(group, 2, ADD))[1] == "b'word' is not an integer"
        group.start(first)
        await settle(group)
        check_peers(group)
        assert group.peers[first].node.core.state.membership.level == 1

    simulate(main)


@pytest.mark.parametrize(
    ("offers", "why"),
    [([2, 1], "the program of peer . does not offer level 2"), ([None, None], "no majority"), ([2, None], "")],
)
def test_a_leader_needs_a_majority_that_offers_the_level_and_no_member_that_does_not(offers, why):
    async def main(world):
        group = start_group(world, KvMachine, level=1)
        node = group.peers[await group.wait_leader()].node
        level = GroupLevelControl(node, dict(zip(node.core.state.peers(), offers, strict=True)).get)
        if why:
            with pytest.raises(NotRaised, match=why):
                await level.raise_to(2)
        else:
            await level.raise_to(2)
        assert node.core.state.membership.level == (1 if why else 2)
        with pytest.raises(NotRaised, match=f"up to {HIGHEST_LEVEL}, not {HIGHEST_LEVEL + 1}"):
            await level.raise_to(HIGHEST_LEVEL + 1)

    simulate(main)


@pytest.mark.parametrize("kind", ["command", "membership", "snapshot"])
def test_a_peer_that_gets_an_unknown_level_stops_before_it_stores_anything(kind):
    async def main(world):
        group = start_group(world, KvMachine)
        await do(group, 1, Put(b"word", b"abc"))
        await settle(group)
        check_peers(group)
        leader = await group.wait_leader()
        peer = (leader + 1) % 3
        node = group.peers[peer].node
        last, later = node.core.state.log.last, replace(group._membership, level=HIGHEST_LEVEL + 1)
        following = LogId(last.term, last.index + 1)
        entries = {
            "command": Entry(following, EntryKind.COMMAND, b"\x80", 0, HIGHEST_LEVEL + 1),
            "membership": bootstrap_entry(later)._replace(id=following),
        }
        if kind == "snapshot":
            message = SnapshotChunk(last.term, (1, following), later, 0, True, b"", 0)
        else:
            message = AppendEntries(last.term, last, (entries[kind],), following.index)
        node.deliver([Envelope(leader, peer, message)])
        await trio.sleep(1)
        ((who, why),) = group._died
        assert who == peer and f"has level {HIGHEST_LEVEL + 1}, but this program offers" in str(why)
        group.start(peer)
        assert group.peers[peer].node.core.state.log.last == last

    simulate(main)
