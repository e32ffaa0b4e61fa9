"""The facts in the names of a journal's lines. The names are spelled out, because they are on disk."""

import pytest

from shardkv.raftlog.journal_lines import ElectionCause
from shardkv.raftlog.start_facts import StartFacts
from shardkv.tools.inspect.messages import journal

FACTS = {
    "paused for ms: 4000": journal.Paused(length_ms=4000),
    "compacted up to 7": journal.Compacted(last=7),
    "compacted repeatedly, now up to 7": journal.Compacted(last=7, is_repeated=True),
    "asked by ann to remove peer 12": journal.Asked(removes=12),
    "asked by ann to replace the disk of peer 0": journal.Asked(replaces=0),
    "asked by remove peer 1 to add peer 3": journal.Asked(),
    "last heartbeat was sent at ms: 5": journal.HeartbeatSent(sent_ms=5),
    "disk 2 answered the heartbeat sent at ms: 5": journal.HeartbeatAnswered(incarnation=2, sent_ms=5),
    "group's time was 5 at wall time 9": journal.ClockReading(group_ms=5, wall_ms=9),
    "dropped entries 2 to 3": journal.Truncated(first=2, last=3),
    "snapshot reaches entry 9": journal.SnapshotReaches(last=9),
    "snapshot replaces entries 2 to 3": journal.SnapshotReplaces(first=2, last=3),
    "caught up at entry 2": journal.CaughtUp(last=2),
    "election cause: hand-over": ElectionCause.HAND_OVER,
    StartFacts(True, 4, 1, 6).name(): StartFacts(True, 4, 1, 6),
    "start": None,
    "start facts: {": None,
    "election cause: of a later release": None,
    "paused for ms: soon": None,
    "paused for ms: \N{ARABIC-INDIC DIGIT FOUR}": None,
    f"paused for ms: {'9' * 20}": None,
}


@pytest.mark.parametrize("name", FACTS)
def test_a_name_is_decoded_into_its_fact_or_left_alone(name):
    fact = journal.JournalLine(1, 1, name, 1, None).fact
    assert (type(fact), fact) == (type(FACTS[name]), FACTS[name])
