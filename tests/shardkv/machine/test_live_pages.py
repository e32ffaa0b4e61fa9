"""The copy of a shard that is still served, on the state machines alone."""

import tracemalloc
from random import Random

import pytest

from shardkv.machine import notes
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import shard_key_prefix
from shardkv.machine.versioned import encode_row
from shardkv.raftlog.machine import Operation, plain
from shardkv.store.records import prefix_stop
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_ENCODED_COMMAND_BYTES, MAX_KEY_BYTES, MAX_PAGE_BYTES, MAX_VALUE_BYTES
from shardkv.wire.protocol import (
    Delete,
    DeleteShard,
    DeleteStep,
    Expire,
    ExpireStep,
    Freeze,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Method,
    Note,
    Put,
    SetStep,
    Transact,
    encode_command,
    wrap_with_epoch,
    wrap_with_identity,
)
from shardkv.wire.shard_copy import (
    decode_entries,
    encode_entries,
    encode_live_copy_position,
    is_live_position,
    unpack_summary,
)
from tests.shardkv.boxes import Box, install_empty

FREEZE, ROW = Freeze(0, 2, 2, ("b",)), encode_row(1, b"v")


class Copy:
    """Two peers of the source, and a target."""

    def __init__(self, rows):
        *self.peers, self.target = (Box(GroupMachine(1)) for _ in range(3))
        self.leader = self.peers[0]
        for peer in self.peers:
            install_empty(peer, shards=1)
        self.do(*(Put(*row) for row in rows.items()), Note(0, 2))

    def do(self, *commands):
        for command in commands:
            operation = command if isinstance(command, Operation) else plain(encode_command(command))
            first, second = (peer.run(operation) for peer in self.peers)
            assert first == second
        return first

    @property
    def position(self):
        return self.target.do(InstallChunk(0, 2, b"", b""))[1]

    def read(self, size=MAX_PAGE_BYTES, *, after=None, rows_first=False):
        after = self.position if after is None else after
        reply = self.leader.read(Method.READ_LIVE, 0, 2, after, size, rows_first)
        patches, entries, reached = (b"", b"", b"") if reply[0] == Code.BEHIND else reply[1:4]
        return LiveChunk(0, 2, after, reached, patches, entries)

    def page(self, size=MAX_PAGE_BYTES, **options):
        chunk = self.read(size, **options)
        assert self.target.do(chunk)[0] == Code.OK
        return chunk

    def finish(self, size=MAX_PAGE_BYTES):
        summary = unpack_summary(self.do(FREEZE)[1])
        for _ in range(500):
            if (reply := self.target.do(Install(0, 2, summary))) == [Code.OK]:
                break
            code, after = reply
            assert code == Code.RESUME, reply
            if is_live_position(after):
                self.page(size)
            else:
                self.target.do(InstallChunk(0, 2, after, self.leader.read(Method.READ_SHARD, 0, 2, after, size)[2]))
        assert reply == [Code.OK] and tables(self.target) == tables(self.leader)


def tables(box):
    with box.engine.read() as txn:
        scope = shard_key_prefix(0, box.machine.record(txn, 0))
        return {
            table: [
                (key[len(scope) :], value)
                for key, value in txn.scan(table, scope + b"\0" * (table == "sessions"), prefix_stop(scope))
            ]
            for table in ("rows", "expiry", "sessions", "session_order")
        }


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(25))
def test_a_copy_ends_equal_with_late_and_repeated_pages_new_leaders_and_lost_notes(monkeypatch, seed):
    rng = Random(seed)
    monkeypatch.setattr(notes, "MAX_NOTES_BYTES", rng.choice((3000, 1 << 20)))
    keys = [b"", *(b"%02d" % n for n in range(20))]
    copy, size = Copy(dict.fromkeys(keys[::2], b"v")), rng.choice((1, 100, 300))
    chunks = [copy.read(size)]

    def step():
        key, ttl_ms = rng.choice(keys), rng.choice((None, 30, 10_000))
        return rng.choice((SetStep(key, rng.randbytes(9), ttl_ms), DeleteStep(key), ExpireStep(key, ttl_ms)))

    for number in range(1, rng.randrange(5, 60)):
        for peer in copy.peers:
            peer.time_ms += 10
        write = encode_command(Transact((), tuple(step() for _ in range(rng.randint(1, 4)))))
        copy.do(Operation(seed % 2 * number, 1, 0, 0, write), rng.choice((Expire(), Expire(), Note(0, 2))))
        if rng.random() < 0.05:
            rng.choice(copy.peers).machine = GroupMachine(1)
        copy.leader = rng.choice(copy.peers)
        chunks.append(copy.read(size, after=rng.choice((None, chunks[-1].reached))))
        for chunk in rng.choices(chunks[-3:], k=3):
            assert copy.target.do(chunk)[0] in (Code.OK, Code.RESUME)
    copy.finish(size)


@pytest.mark.parametrize("gone", [[b"b"], [b"a", b"b"]])
def test_the_last_copied_keys_may_be_deleted(gone):
    copy = Copy({b"a": b"1", b"b": b"2"})
    copy.page()
    copy.do(*map(Delete, gone))
    copy.finish()


def test_a_page_that_overtakes_another_one_at_the_same_row_is_not_taken():
    copy = Copy({b"a": b"1", b"b": b"2"})
    copy.page()
    copy.do(Put(b"a", b"3"), Put(b"b", b"4"))
    first = copy.read(1)
    assert copy.target.do(copy.read(1, after=first.reached)) == [Code.RESUME, first.after]
    copy.finish()


def test_a_peer_does_not_answer_for_marks_before_or_after_its_notes():
    copy = Copy({b"a": b"1"})
    copy.page()
    copy.peers[1].machine = GroupMachine(1)
    copy.do(Put(b"a", b"2"), Note(0, 2))

    def answer():
        return copy.peers[1].read(Method.READ_LIVE, 0, 2, copy.position, 100, False)[0]

    assert answer() == Code.BEHIND
    copy.page()
    assert answer() == Code.OK
    copy.leader.do(Put(b"a", b"3"))
    copy.page()
    assert answer() == Code.BEHIND


def test_deletes_count_with_the_size_of_the_rows_that_the_target_must_read():
    keys = [b"%d" % n for n in range(10)]
    copy = Copy(dict.fromkeys(keys, bytes(1000)))
    copy.page()
    copy.do(*(Put(key, b"") for key in keys), *map(Delete, keys))
    assert len(decode_entries(copy.page(3500).patches)) == 3


def test_a_key_that_was_large_counts_as_small_once_it_is_patched():
    keys = [b"%d" % n for n in range(4)]
    copy, counts = Copy(dict.fromkeys(keys, bytes(1000))), []
    copy.page()
    for pages in (4, 1):
        copy.do(*(Put(key, b"") for key in keys))
        counts += [len(decode_entries(copy.page(1500).patches)) for _ in range(pages)]
    assert counts == [1, 1, 1, 1, 4]


@pytest.mark.medium
def test_the_largest_rows_and_patches_take_turns_and_fit_into_a_command():
    keys = [bytes([n]) * MAX_KEY_BYTES for n in range(4)]
    copy = Copy(dict.fromkeys(keys, bytes(MAX_VALUE_BYTES)))
    copy.page()
    for rows_first in (False, True):
        copy.do(Transact((), (ExpireStep(keys[0], 5000 + rows_first),)))
        chunk = copy.page(rows_first=rows_first)
        assert (bool(chunk.entries), bool(chunk.patches)) == (rows_first, not rows_first)
    longest = chunk._replace(entries=bytes(MAX_VALUE_BYTES + 2048))
    assert len(wrap_with_epoch(1, wrap_with_identity(1, encode_command(longest)))) <= MAX_ENCODED_COMMAND_BYTES
    copy.finish()


@pytest.mark.medium
def test_the_memory_of_notes_is_bounded(monkeypatch):
    monkeypatch.setattr(notes, "MAX_NOTES_BYTES", 1 << 20)
    taken = notes.ChangedKeyNotes()
    for shard in range(2):
        taken.begin(shard, b"", 1, 0)
    tracemalloc.start()
    try:
        for index in range(2, 12_000):
            taken.begin_entry(index, 0)
            taken.shards[index % 2].add(b"key%020d" % index, 1000 + index)
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert notes.MAX_NOTES_BYTES / 2 < used < notes.MAX_NOTES_BYTES


@pytest.mark.parametrize(
    ("later_ms", "end"), [(0, [Keep(0, 2)]), (0, [FREEZE, DeleteShard(0, 2)]), (notes.NOTES_LIFETIME_MS, [Expire()])]
)
def test_notes_end_with_their_move_or_when_nobody_renews_them(later_ms, end):
    copy = Copy({b"a": b"1"})
    assert copy.leader.machine.notes.shards
    copy.leader.time_ms += later_ms
    copy.do(*end)
    if not later_ms:
        assert copy.do(Note(0, 2))[0] != Code.OK
    assert not copy.leader.machine.notes.shards


@pytest.mark.parametrize(
    "wrong",
    [
        {"patches": b"\xff"},
        {"patches": encode_entries([(b"\0z", ROW)])},
        {"patches": encode_entries([(b"\0a", b"short")])},
        {"entries": encode_entries([(b"\0a", ROW)])},
        {"entries": encode_entries([(b"\0z", ROW)])},
        {"reached": encode_live_copy_position(b"\0z", 1)},
        {"reached": encode_live_copy_position(b"\1session", 1)},
        {"reached": b"\2"},
        {"reached": b"\3" * 20},
        {"after": b"\0a"},
    ],
)
def test_a_malformed_chunk_changes_nothing(wrong):
    copy = Copy({b"a": b"1"})
    copy.page()
    assert copy.target.do(copy.read()._replace(**wrong))[0] == Code.BAD_REQUEST
    copy.finish()
