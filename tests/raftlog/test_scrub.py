"""A running peer finds each kind of damaged record, and writes it again only if it knows what is right."""

from dataclasses import replace

import pytest
import trio

from shardkv.raftlog.integrity import Scrub, ScrubPace, StateDiffers
from shardkv.raftlog.membership import read_disk_ids, write_disk_ids
from shardkv.raftlog.messages import Heartbeat, StateHash
from shardkv.raftlog.storage import (
    HARD_STATE_COPY_KEY,
    CorruptLog,
    format_version_for_level,
    index_key,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, VotingMode
from shardkv.store.engine import CorruptRecord, StoreError
from shardkv.store.stamp import STAMP_KEY, Stamp, write_stamp
from tests.raftlog.lone_node import LoneNode, commands

STAMP = Stamp("log", bytes(16), 1, 0, 100)


async def used():
    """The log begins after 2, and ends at 4. All is flushed."""
    peer = LoneNode()
    await peer.hear(1, Heartbeat(1, 0, time_ms=5000))
    await peer.append(*commands(3))
    for _ in range(2):
        peer.node.compact_to(2, False)
        await peer.wait()
    with peer.log.engine.write() as txn:
        write_stamp(txn, replace(STAMP, version=format_version_for_level(HIGHEST_LEVEL)))
        write_disk_ids(txn, {0: 7})
        write_snapshot_install_intent(txn, LogId(1, 9), peer.members)
    return peer


async def scrubbed(peer, stamp=STAMP):
    scrub = Scrub(peer.node, stamp)
    scrub.scrub_all()
    await peer.wait()
    return scrub


def record(peer, table, key):
    return peer.log.disk.tables[table].records.get(key)


@pytest.mark.parametrize(
    ("table", "key", "stays"),
    [
        *(("meta", key, True) for key in (b"base", b"boot", b"clock", STAMP_KEY)),
        *(("meta", key, False) for key in (b"intent", b"disks")),
        ("entries", index_key(3), True),
        ("entries", index_key(4), True),
        ("journal", index_key(1), False),
    ],
)
async def test_a_damaged_record_of_the_log_is_written_as_it_was_or_deleted(autojump_clock, table, key, stays):
    peer = await used()
    before = record(peer, table, key)
    peer.log.disk.corrupt(table, key)
    scrub = await scrubbed(peer)
    assert (scrub.found, scrub.repaired, record(peer, table, key)) == (1, 1, before if stays else None)
    assert len(peer.troubles) == 1 and peer.troubles[0].endswith("written again" if stays else "deleted")


@pytest.mark.parametrize(("table", "key"), [("meta", b"hard"), ("journal", HARD_STATE_COPY_KEY)])
async def test_a_damaged_copy_of_the_hard_state_is_saved_again(autojump_clock, table, key):
    peer = await used()
    peer.log.disk.corrupt(table, key)
    assert [(await scrubbed(peer)).found for _ in range(2)] == [1, 0] and record(peer, table, key)


@pytest.mark.parametrize("step", ["compact", "snapshot.flip"])
async def test_nothing_old_is_written_over_a_compaction_or_an_installation(autojump_clock, step):
    peer = await used()
    peer.log.held = peer.store.held = step
    if step == "compact":
        peer.node.compact_to(3, False)
    else:
        await peer.chunk(0, [b"a"], [b"a"])
    peer.log.disk.corrupt("meta", b"base")
    peer.log.disk.corrupt("entries", index_key(3))
    damaged = record(peer, "entries", index_key(3))
    await scrubbed(peer)
    assert peer.troubles[0].endswith("not repaired in this pass")
    await peer.log.go_on()
    if step == "compact":
        assert peer.stored == [4] and LoneNode(disks=[disk.copy() for disk in peer.disks]).state.log.base.index == 3
    else:
        assert "rewrite" not in peer.log.steps and record(peer, "entries", index_key(3)) == damaged


async def test_an_entry_that_is_being_overwritten_is_left_to_its_save(autojump_clock):
    peer = LoneNode()
    await peer.append(b"a", commit=False)
    peer.log.disk.corrupt("entries", index_key(2))
    peer.log.held = "save"
    peer.state.truncate(2)
    await peer.append(b"b", commit=False, term=2)
    await scrubbed(peer)
    await peer.log.go_on()
    assert "rewrite" not in peer.log.steps and not (await scrubbed(peer)).found


async def test_a_damaged_entry_below_the_base_goes_with_those_before_it(autojump_clock):
    peer = LoneNode(log_bytes=1000, keep_bytes=0)
    await peer.hear(1, Heartbeat(1, 0, keep_from=1))
    for command in commands(10, 160):
        await peer.append(command)
    assert (peer.stored[0], peer.state.log.base.index) == (1, 10)
    for index, left in ((1, [6, 7, 8, 9, 10, 11]), (10, [11])):
        peer.log.disk.corrupt("entries", index_key(index))
        await scrubbed(peer)
        assert peer.stored == left and peer.troubles.pop().endswith("only peers that are behind needed it")


async def test_a_record_that_the_peer_cannot_know_is_left_alone(autojump_clock):
    peer = await used()
    with peer.log.engine.write() as txn:
        txn.put("meta", b"of a later release", b"")
    for stamp, key in ((STAMP, b"of a later release"), (None, STAMP_KEY)):
        peer.log.disk.corrupt("meta", key)
        before = dict(peer.log.disk.tables["meta"].records)
        scrub = await scrubbed(peer, stamp)
        assert not scrub.repaired and all(line.endswith("not repaired in this pass") for line in peer.troubles)
        assert peer.log.disk.tables["meta"].records == before


@pytest.mark.parametrize("table", ["entries", "journal"])
async def test_a_table_that_cannot_be_read_is_reported_and_not_written(autojump_clock, table):
    peer = await used()
    del peer.log.disk.tables[table]
    peer.log.steps.clear()
    await scrubbed(peer)
    assert f"log/{table} cannot be read to its end" in peer.troubles[0] and not peer.log.steps


@pytest.mark.parametrize(("forked", "error"), [("", CorruptRecord), ("a fork", StoreError)])
async def test_a_damaged_state_ends_the_peer_also_after_a_snapshot_and_for_good_after_a_fork(
    autojump_clock, forked, error
):
    peer = LoneNode()
    scrub = Scrub(peer.node, None)
    await peer.chunk(0, [b"a"], [b"a"])
    peer.state.forked = forked
    peer.store.disk.corrupt("rows@1", b"a")
    scrub.scrub_all()
    assert ([type(death) for death in peer.deaths], scrub.rounds) == ([error], 1)


@pytest.mark.parametrize(
    ("heal", "forked", "errors"), [(True, "", [StateDiffers]), (False, "", []), (False, "a fork", [StoreError])]
)
async def test_a_state_that_differs_ends_the_peer_unless_healing_is_off(autojump_clock, heal, forked, errors):
    peer = await used()
    peer.node.comparison.heal, peer.state.forked = heal, forked
    for sender in (1, 2):
        assert not peer.deaths
        await peer.hear(sender, StateHash(1, LogId(1, 4), b"other"))
    assert [type(death) for death in peer.deaths] == errors


async def test_the_scrub_hurries_once_rests_between_rounds_and_ends_with_its_peer(autojump_clock):
    peer, rounds = await used(), []
    scrub = Scrub(peer.node, STAMP, hurry=True, pace=ScrubPace(pause_s=0.125, hurry_s=0.01, rest_s=0.5))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scrub.run)
        for seconds in (0.025, 0.01, 0.75, 0.125):
            await peer.wait(seconds)
            rounds.append(scrub.rounds)
        records = scrub.records
        await peer.node.stop()
        await peer.wait()
        peer.log.engine.fence()
    assert rounds == [0, 1, 1, 2] and scrub.records == records > 0


async def test_the_next_start_of_a_forming_peer_still_sees_that_its_disk_ids_are_damaged(autojump_clock):
    peer = await used()
    peer.state.mode = VotingMode.FORMING
    peer.log.disk.corrupt("meta", b"disks")
    await scrubbed(peer)
    with peer.log.engine.read() as txn, pytest.raises(CorruptLog, match="a new peer may not vote"):
        read_disk_ids(txn, VotingMode.FORMING)
