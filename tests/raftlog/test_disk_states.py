"""A table of what a start may find in log/, also two kinds of damage at once, and records that have a right
checksum."""

from dataclasses import replace

import pytest

from shardkv.raftlog import features, storage
from shardkv.raftlog.codec import dumps, pack_entry, pack_hard_state
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.membership import init_log_of_forming_peer
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.start_facts import MAX_REPAIR_NOTES, START_FACTS_LINE_PREFIX, StartFacts, parse_start_facts
from shardkv.raftlog.storage import (
    HARD_STATE_COPY_KEY,
    CorruptLog,
    JournalRecord,
    StateLost,
    UnknownLevel,
    append_entries,
    bootstrap_entry,
    index_key,
    read_entries,
    read_entry_batch,
    read_group_and_wall_time,
    read_journal,
    read_snapshot_install_intent,
    write_applied,
    write_compaction,
    write_group_and_wall_time,
    write_hard_state,
    write_journal,
    write_log_reset_to_snapshot,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import HIGHEST_LEVEL, ZERO_LOG_ID, LogId, Member, Membership, VotingMode
from shardkv.store import failpoints
from shardkv.store.engine import CorruptRecord
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import BASE_FORMAT_VERSION, Stamp, read_stamp, write_stamp
from tests.raftlog.used_disk import HARD, MEMBERS, Disk, entry, last

ALONE = Membership((Member(0, 7),))


def written(job, *arguments):
    def step(disk):
        with disk.writing() as txn:
            job(txn, *arguments)

    return step


def put(table, key, value):
    return written(lambda txn: txn.put(table, key, dumps(value)))


def gone(table, key):
    return written(lambda txn: txn.delete(table, key))


def flipped(table, key):
    return lambda disk: disk.log.corrupt(table, key)


def hard(**fields):
    return written(write_hard_state, replace(HARD, **fields))


def stored(index, one):
    return put("entries", index_key(index), pack_entry(one))


def state_at(at):
    def step(disk):
        with MemoryEngine(disk.state).write() as txn:
            write_applied(txn, at, MEMBERS, b"hash")

    return step


def after(*steps, **options):
    disk = Disk(**options)
    for step in steps:
        step(disk)
    return disk


def journal(disk):
    with MemoryEngine(disk.log).read() as txn:
        return list(read_journal(txn))


def facts(disk):
    return next(filter(None, (parse_start_facts(line.name) for line in reversed(journal(disk)))))


BAD_BOOT, BAD_BASE, TORN = flipped("meta", b"boot"), flipped("meta", b"base"), put("meta", b"intent", "torn")
BAD_8, END = flipped("entries", index_key(8)), LogId(4, 10)
OTHER_6, INTENT = LogId(2, 6), written(write_snapshot_install_intent, LogId(6, 20), MEMBERS)

# The base before, and what happens to the disk. Then the base, the last entry, the position that is owed, and the
# report.
REPAIRS = {
    "state at the base": (6, [BAD_BOOT], 6, 10, None, "record boot"),
    "state at the base, and a bad entry": (6, [BAD_8], 6, 7, END, "log/entries, record 8"),
    "state above the base": (3, [BAD_BOOT], 3, 10, None, "record boot"),
    "the entry after the state is bad": (3, [flipped("entries", index_key(7))], 3, 6, END, "record 7"),
    "the applied entry is bad": (3, [flipped("entries", index_key(6))], 6, 10, None, "record 6"),
    "state at a bad last entry": (3, [state_at(END), flipped("entries", index_key(10))], 10, 10, None, "record 10"),
    "no base": (3, [gone("meta", b"base")], 6, 10, None, "meta/base is missing"),
    "no number of starts": (0, [put("meta", b"boot", 1 << 63)], 0, 10, None, "not a number"),
    "text for a number": (0, [put("meta", b"boot", "7")], 0, 10, None, "not a number"),
    "no hard state": (0, [put("meta", b"hard", [1])], 0, 10, None, "record hard"),
    "no entry": (0, [put("entries", index_key(8), [1])], 0, 7, END, "record 8: an array"),
    "an entry in the wrong place": (0, [stored(8, entry(7))], 0, 7, END, "record 8: holds entry 7"),
    "a term that falls": (0, [stored(8, entry(8)._replace(id=LogId(2, 8)))], 0, 7, END, "ends at 7"),
    "no last entry": (0, [gone("entries", index_key(10))], 0, 9, END, "ends at 9, it had reached 10"),
    "another last entry": (0, [hard(log_end=LogId(5, 10))], 0, 10, None, "it had reached"),
    "commit beyond the log": (0, [hard(commit=11)], 0, 10, None, "commit 11 is past"),
    "format 1": (0, [hard(highest=ZERO_LOG_ID, log_end=ZERO_LOG_ID), BAD_8], 0, 7, LogId(5, 10), "record 8"),
    "a recovering peer": (
        0,
        [hard(mode=VotingMode.RECOVERING, recover_to=LogId(5, 20)), BAD_8],
        0,
        7,
        LogId(5, 20),
        "8",
    ),
    "an old copy": (0, [hard(mode=VotingMode.RECOVERING), BAD_8], 0, 7, ZERO_LOG_ID, "record 8"),
    "a new peer": (0, [hard(mode=VotingMode.FORMING), BAD_8], 0, 7, None, "record 8"),
    "a torn intent, not installed": (3, [TORN], 3, 10, None, "corrupt"),
    "a torn intent, installed": (0, [TORN, state_at(LogId(5, 10)), BAD_BOOT], 10, 10, None, "boot"),
    "an intent and no base, installed": (0, [INTENT, state_at(LogId(6, 20)), BAD_BASE], 20, 20, None, "corrupt"),
    "an intent and no base, not installed": (0, [INTENT, BAD_BASE], 6, 10, None, "corrupt"),
}


@pytest.mark.parametrize("case", REPAIRS)
def test_a_start_repairs_and_the_next_one_finds_nothing(case):
    base_before, steps, base, end, owed, said = REPAIRS[case]
    disk = after(*steps, base=base_before)
    initial = disk.recover()
    aim = initial.hard.recover_to if initial.hard.mode is VotingMode.RECOVERING else None
    assert (initial.base.index, last(initial), aim) == (base, end, owed)
    assert len(initial.repaired) == 1 and said in initial.repaired[0] and said in journal(disk)[-1].name
    with MemoryEngine(disk.log).read() as txn:
        assert ([*read_entries(txn, 1)], read_snapshot_install_intent(txn)) == ([*initial.entries], None)
    again = disk.recover()
    assert (again.repaired, again.hard, again.boot) == ((), initial.hard, initial.boot + 1)


JOINED = bootstrap_entry(MEMBERS)._replace(id=LogId(1, 3))
LEFT = bootstrap_entry(ALONE)._replace(id=LogId(1, 3))


def test_voters_behind_the_damage_count_more_than_the_settings() -> None:
    def grown(members):
        disk = Disk(applied=0, members=ALONE)
        stored(3, bootstrap_entry(members)._replace(id=LogId(1, 3)))(disk)
        disk.log.corrupt("entries", index_key(1))
        return disk

    assert grown(MEMBERS).recover(alone=True).hard.recover_to == END
    with pytest.raises(CorruptLog, match="no other peer"):  # a learner may have nothing yet
        grown(Membership(MEMBERS.voters[:1], MEMBERS.voters[1:2])).recover(alone=True)


REFUSALS = {
    "a state of another history": ({}, [state_at(OTHER_6), BAD_BOOT], CorruptLog, "but the log has"),
    "a state of another history at the base": ({"base": 6}, [state_at(OTHER_6)], CorruptLog, "but the log has"),
    "a state below the base": ({"base": 7}, [BAD_8], CorruptLog, "below the log's base"),
    "a state just after the log": ({}, [state_at(LogId(4, 11))], CorruptLog, "older than state/"),
    "the others have left": ({}, [stored(3, LEFT), BAD_8], CorruptLog, "record 8.*no other peer"),
    "the others have left after the damage": (
        {"applied": 0},
        [stored(3, LEFT), flipped("entries", index_key(2))],
        CorruptLog,
        "record 2.*no other peer",
    ),
    "alone, without an end": (
        {"members": ALONE},
        [gone("entries", index_key(10))],
        CorruptLog,
        "end of the log is missing",
    ),
    "a newer level behind damage": (
        {},
        [BAD_8, stored(9, entry(9)._replace(level=HIGHEST_LEVEL + 1))],
        UnknownLevel,
        "entry 4:9",
    ),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_start_refuses_and_changes_nothing(case):
    options, steps, error, said = REFUSALS[case]
    disk = after(*steps, **options)
    before = disk.log.last_txnid
    with pytest.raises(error, match=said):
        disk.recover()
    assert disk.log.last_txnid == before


@pytest.mark.parametrize(
    ("fill", "mode", "end"),
    [
        (written(storage.init_log_of_new_voter, MEMBERS), VotingMode.VOTER, 1),
        (written(init_log_of_forming_peer, MEMBERS, 0, 7), VotingMode.FORMING, 1),
        (written(storage.init_log_of_recovering_peer, END), VotingMode.RECOVERING, 0),
    ],
)
def test_a_new_disk_needs_no_repair(fill, mode, end):
    disk = Disk(applied=0)
    disk.log = MemoryDisk(storage.LOG_TABLES)
    fill(disk)
    initial = disk.recover()
    assert (initial.repaired, initial.boot, initial.hard.mode, last(initial)) == ((), 1, mode, end)


def test_a_peer_that_began_alone_gets_its_entries_back_from_those_that_have_joined():
    assert last(after(stored(3, JOINED), BAD_8, members=ALONE).recover()) == 7


@pytest.mark.parametrize(("key", "value"), [(b"slot", 2), (b"slot", -1), (b"applied", [[1, 1], [[], []], "hash"])])
def test_a_state_with_an_impossible_record_is_lost(key, value):
    disk = Disk()
    with MemoryEngine(disk.state).write() as txn:
        txn.put("meta", key, dumps(value))
    with pytest.raises(StateLost, match="cannot be used"):
        disk.recover()


def test_of_two_hard_states_each_field_is_the_safer_one():
    older = replace(HARD, term=4, commit=9, mode=VotingMode.RECOVERING, recover_to=LogId(4, 12), highest=LogId(4, 12))
    assert after(put("journal", HARD_STATE_COPY_KEY, pack_hard_state(older))).recover().hard == replace(older, term=5)


@pytest.mark.parametrize(("at", "base", "said"), [(LogId(3, 6), 6, "finished"), (LogId(3, 7), 0, "dropped")])
def test_a_start_ends_an_interrupted_installation_without_a_repair_and_says_so(at, base, said):
    disk = after(written(write_snapshot_install_intent, at, MEMBERS))
    initial = disk.recover()
    assert (initial.base.index, last(initial), initial.repaired) == (base, 10, ())
    assert facts(disk).repaired == (f"the interrupted installation of a snapshot was {said}",)
    disk.recover()
    assert facts(disk).repaired == ()


def test_each_write_of_a_start_has_a_crash_point_before_it_before_its_commit_and_after_it(monkeypatch):
    disk, seen = after(INTENT, BAD_BOOT), []
    first = disk.log.last_txnid
    monkeypatch.setattr(
        failpoints, "FAILPOINT_OBSERVERS", [lambda point, by: seen.append((point.name, disk.log.last_txnid - first))]
    )
    disk.recover()
    assert seen == [
        (f"{step}.{point}", commits + (point == "done"))
        for commits, step in enumerate(["start.redo", "start.repair", "start"])
        for point in ("begin", "commit", "done")
    ]


def test_a_snapshot_beyond_the_log_is_its_new_end_and_damage_there_is_not_taken_for_that_of_the_state():
    disk = after(written(write_log_reset_to_snapshot, LogId(5, 20), MEMBERS))
    assert disk.hard() == replace(HARD, log_end=LogId(5, 20), highest=LogId(5, 20))
    with pytest.raises(CorruptLog):
        after(BAD_8, written(write_log_reset_to_snapshot, LogId(3, 8), MEMBERS))


def test_a_start_tells_what_it_will_replay_and_a_failing_report_does_not_stop_it():
    def start(disk, config_after):
        recover(MemoryEngine(disk.log), MemoryEngine(disk.state), 99, config_after=config_after)
        return facts(disk)

    assert start(Disk(base=3), lambda state, entries: (entries[0].index, 1)) == StartFacts(False, 6, 2, 10, (), 7, 1)
    assert start(Disk(), lambda state, entries: 1 / 0).problem == "ZeroDivisionError: division by zero"
    assert start(Disk(applied=0, base=3), None) == StartFacts(False, None, 0, 10)


def test_the_facts_of_a_start_are_short_and_other_lines_are_none():
    many = StartFacts(True, 1, 2, 3, ("x" * 300,) * (MAX_REPAIR_NOTES + 2))
    assert parse_start_facts(many.name()).repaired == (*("x" * 200,) * MAX_REPAIR_NOTES, "2 more")
    assert [
        parse_start_facts(name) for name in ("start", START_FACTS_LINE_PREFIX + "{}", many._replace(last="3").name())
    ] == [None] * 3


@pytest.mark.parametrize(
    ("entry_ms", "clock_boot", "line", "alive"),
    [
        (5030, 0, "vote", [50]),
        (9000, 0, "vote", [99]),
        (5000, 0, "vote", []),
        (5030, 0, "stop", []),
        (5030, 7, "vote", []),
    ],
)
def test_a_crash_is_dated_by_the_last_entry_on_the_own_wall_clock(entry_ms, clock_boot, line, alive):
    disk = after(
        stored(9, entry(9)._replace(time_ms=entry_ms)),
        written(write_group_and_wall_time, StoredTime(5000, 20), clock_boot),
        written(write_journal, [JournalRecord(20, 0, line, 5, None)]),
    )
    disk.recover()
    assert [record.time_ms for record in journal(disk) if record.name == "alive"] == alive
    with MemoryEngine(disk.log).read() as txn:
        assert (read_group_and_wall_time(txn, 1), read_group_and_wall_time(txn, 7)) == (
            None if clock_boot else (5000, 20),
            None,
        )


@pytest.mark.parametrize("row", [[0, 0, 7, 0, None], [0, 0, "vote", 0, "peer"]])
def test_a_line_of_the_journal_with_a_wrong_type_is_damage_and_no_clean_stop(row):
    disk = after(put("journal", index_key(3), row))
    assert not disk.recover().clean
    with pytest.raises(CorruptRecord, match="not a n"):
        journal(disk)


def test_the_journal_loses_a_line_as_soon_as_it_has_one_too_many_and_never_the_hard_state(monkeypatch):
    monkeypatch.setattr(storage, "MAX_JOURNAL_LINES", 2)
    disk = after(written(write_journal, [JournalRecord(2, 3, "stop", 5, None)]), flipped("meta", b"hard"))
    assert ([line.name for line in journal(disk)], disk.hard()) == (["vote", "stop"], HARD)


@pytest.mark.parametrize(
    ("first", "entries_max", "bytes_max", "missing", "found"),
    [
        (1, 2, 999, None, (0, [1, 2])),
        (3, 9, 72, None, (2, [3, 4])),
        (3, 9, 73, None, (2, [3, 4, 5])),
        (3, 9, 0, None, (2, [3])),
        (9, 9, 999, None, (8, [9, 10])),
        (3, 9, 999, 5, (2, [3, 4])),
        (3, 9, 999, 3, (2, [])),
        (3, 9, 999, 2, (0, [])),
    ],
)
def test_a_batch_ends_at_its_limits_and_at_a_hole(first, entries_max, bytes_max, missing, found):
    disk = after(gone("entries", index_key(missing or 99)))
    with MemoryEngine(disk.log).read() as txn:
        prev, entries = read_entry_batch(txn, first, entries_max, bytes_max)
    assert (prev.index, [one.index for one in entries]) == found


def test_no_reader_gets_an_entry_from_the_place_of_another():
    with MemoryEngine(after(stored(8, entry(9))).log).read() as txn, pytest.raises(CorruptLog, match="8 holds entry 9"):
        read_entry_batch(txn, 7, 9, 999)


def test_a_long_compaction_takes_several_transactions(monkeypatch):
    monkeypatch.setattr(storage, "MAX_ROWS_PER_COMPACTION_COMMIT", 3)
    with Disk().writing() as txn:
        assert [write_compaction(txn, entry(8).id, MEMBERS) for _ in range(3)] == [False, False, True]
        assert [one.index for one in read_entries(txn, 1)] == [9, 10]


@pytest.mark.parametrize(
    "write",
    [
        lambda txn, members: write_snapshot_install_intent(txn, END, members),
        lambda txn, members: write_compaction(txn, END, members),
        lambda txn, members: write_applied(txn, END, members, b""),
        lambda txn, members: append_entries(txn, [bootstrap_entry(members)], append=False),
    ],
)
def test_whatever_stores_a_level_keeps_older_programs_out(write):
    with Disk().writing() as txn:
        write_stamp(txn, Stamp("log", bytes(16), 1, 0, 7, version=BASE_FORMAT_VERSION))
        write(txn, replace(MEMBERS, level=features.LEVEL_IN_MEMBERSHIP))
        assert read_stamp(txn, "log").version == BASE_FORMAT_VERSION + 1


def test_a_start_raises_the_stamp_of_format_1_because_it_writes_a_newer_hard_state():
    disk = after(written(write_stamp, Stamp("log", bytes(16), 1, 0, 7, version=1)))
    disk.recover()
    with MemoryEngine(disk.log).read() as txn:
        assert read_stamp(txn, "log").version == BASE_FORMAT_VERSION
    assert [line.owner for line in journal(disk)] == [None, None, 7, 7]
