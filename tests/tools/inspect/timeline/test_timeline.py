"""`inspect timeline` and `shiviz`: the order of what happened, the page that shows it, and what provably came first."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from shardkv import disks
from shardkv.config import ShardConfig
from shardkv.raftlog.journal_lines import (
    CAUGHT_UP_LINE,
    DROPPED_ENTRIES_LINE,
    LAST_HEARTBEAT_ANSWER_LINE,
    LAST_HEARTBEAT_SENT_LINE,
    PEER_UNREACHABLE_LINE,
)
from shardkv.raftlog.types import LogId
from shardkv.tools.common.failure import Failure
from shardkv.tools.inspect.cluster import peer_traces
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.journal import JournalLine
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.report.shiviz import HostEvent, order_with_vector_clocks
from shardkv.tools.inspect.report.timeline_page import build_timeline_page
from shardkv.tools.inspect.timeline.merge_events import timeline_events
from shardkv.wire.protocol import Freeze
from tests.support.disks import put_current_config, put_next_config
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, commands, journal_record, noop
from tests.tools.inspect.small_peer import damage_record
from tests.tools.page_contents import PageContents

pytestmark = pytest.mark.usefixtures("reads_in_process")

LOG = [noop(2, 2, 0), *commands(3, 6, 2), noop(7, 3, 1, 2), *commands(8, 9, 3)]


def cluster(folder: Path) -> list[Path]:
    """Peer 0 leads term 2 and crashes; peer 1 leads term 3 by the vote of peer 2; peer 0 comes back."""
    journals = [
        [
            journal_record(0, "start", 1),
            journal_record(100, "pre-candidate", 1),
            journal_record(110, "candidate", 2),
            journal_record(130, "leader", 2, 0),
            journal_record(900, "start", 2, boot=2),
            journal_record(950, "follow", 3, 1, boot=2),
            journal_record(1000, "stop", 3, boot=2),
        ],
        [
            journal_record(5, "start", 1),
            journal_record(120, "vote", 2, 0),
            journal_record(140, "follow", 2, 0),
            journal_record(500, "candidate", 3),
            journal_record(540, "leader", 3, 1),
            journal_record(1000, "stop", 3),
        ],
        [
            journal_record(6, "start", 1),
            journal_record(141, "follow", 2, 0),
            journal_record(520, "vote", 3, 1),
            journal_record(545, "follow", 3, 1),
        ],
    ]
    return [PeerBuilder(peer, LOG, 8, journal=journals[peer]).write(folder) for peer in range(3)]


def told(*arguments: object, doubts: int = 0) -> list[dict[str, Any]]:
    code, out, err = run("timeline", "--json", *arguments)
    assert (code, err.count("\n"), err.count("not known: ")) == (3 if doubts else 0, doubts, doubts)
    return [json.loads(line) for line in out.splitlines()]


def test_one_process_reads_traces_until_a_failure_or_unknown_compacted_entries(tmp_path: Path) -> None:
    a, b, c = cluster(tmp_path)
    gone = tmp_path / "gone"
    compacted = PeerBuilder(0, LOG, 8, gid=2, compact=LogId(2, 4)).write(tmp_path)
    alone = [peer_traces.read_trace(place) for place in (a, b, c, compacted)]
    with mock.patch.object(peer_traces, "answer_to", wraps=peer_traces.answer_to) as ask:
        traces, code = peer_traces.read_traces([a, b, gone, c, compacted])
    assert [call.args[0].places[0] for call in ask.call_args_list] == [a, gone, c, compacted]
    assert code == 3
    assert [vars(one) | {"digests": None} for one in traces] == [vars(one) | {"digests": None} for one in alone]


def test_events_are_in_the_order_of_time(tmp_path: Path) -> None:
    found = told(*cluster(tmp_path))
    assert [e["time_ms"] for e in found] == sorted(e["time_ms"] for e in found)
    kinds = [(e["time_ms"] - NOON_MS, e["peer"], e["kind"], e["term"]) for e in found if e["time_ms"]]
    assert (130, "server-1-0", "leader", 2) in kinds
    assert (520, "server-1-2", "vote", 3) in kinds
    assert (1000, "server-1-1", "stop", 3) in kinds


def test_a_start_without_a_stop_is_a_crash_between_two_times(tmp_path: Path) -> None:
    crashes = [e for e in told(*cluster(tmp_path)) if e["kind"] == "crash"]
    assert [(e["peer"], e["time_ms"] - NOON_MS, e.get("until_ms")) for e in crashes] == [
        ("server-1-0", 130, NOON_MS + 900),
        ("server-1-2", 545, None),  # nobody runs it, and it recorded no stop
    ]


def test_a_peer_that_nobody_runs_lived_until_the_youngest_entry_that_it_holds(tmp_path: Path) -> None:
    log = [noop(2, 2, 0), command(3, 2, time_ms=NOON_MS + 7000)]
    (crash,) = [
        e
        for e in told(PeerBuilder(2, log, 3, journal=[journal_record(6, "start", 1)]).write(tmp_path))
        if e["kind"] == "crash"
    ]
    assert (crash["time_ms"], "until_ms" in crash) == (NOON_MS + 7000, False)


def test_a_leader_whose_journal_is_lost_is_told_by_its_entry(tmp_path: Path) -> None:
    directory = PeerBuilder(2, LOG, 8, journal=[journal_record(6, "start", 1), journal_record(7, "stop", 1)]).write(
        tmp_path
    )
    leaders = [(e["peer"], e["term"], e["index"]) for e in told(directory) if e["kind"] == "leader"]
    assert leaders == [("server-1-0", 2, 2), ("server-1-1", 3, 7)]


def test_an_entry_that_nobody_has_committed_says_so(tmp_path: Path) -> None:
    freeze = command(10, 3, Freeze(4, 2, 7, ()))
    for peer in range(2):
        PeerBuilder(
            peer,
            LOG if peer else [*LOG, freeze],
            9,
            journal=[journal_record(0, "start", 1), journal_record(1, "stop", 1)],
        ).write(tmp_path)
    (move,) = [e for e in told(*tmp_path.iterdir()) if e["kind"] == "move"]
    assert move["text"] == "shard 4, configuration 2: frozen, for group 7 (not known to be committed)"


@pytest.mark.parametrize("verb", ["timeline", "shiviz", "config-history"])
def test_bad_input_is_one_line(tmp_path: Path, verb: str) -> None:
    one = PeerBuilder(0).write(tmp_path / "a")
    other = PeerBuilder(1, cluster=bytes(16)).write(tmp_path / "b")
    copy = tmp_path / "c"
    shutil.copytree(one, copy)
    for directories, code in (([tmp_path / "nowhere"], 3), ([one, other], 2), ([one, copy], 2)):
        found, out, err = run(verb, *directories)
        assert (found, out, err.count("\n")) == (code, "", 1), (directories, err)


def test_a_damaged_peer_is_told_and_the_others_are_shown(tmp_path: Path) -> None:
    directories = cluster(tmp_path)
    file = directories[1] / "log" / "data.mdb"
    file.write_bytes(file.read_bytes()[:5000])
    code, out, err = run("timeline", *directories)
    assert code == 1 and err.count("\n") == 1 and "server-1-1" in err
    assert "server-1-0" in out and "leads term 2" in out


def test_the_steps_of_a_change_have_its_number_and_other_events_have_none(tmp_path: Path) -> None:
    first, second = (ShardConfig(num, (1,), {1: ("server-1-0",)}) for num in (1, 2))
    puts = put_next_config(first, 0), put_current_config(first, 0), put_next_config(second, 1)
    PeerBuilder(0, [command(index, 2, put) for index, put in enumerate(puts, 2)], 4, gid=0).write(tmp_path)
    PeerBuilder(0, [noop(2, 2, 0), command(3, 2, Freeze(0, 2, 7, ()))], 3).write(tmp_path)
    events = map(json.loads, run("timeline", "--json", tmp_path)[1].splitlines())
    numbered = sorted((event["num"], event["kind"]) for event in events if "num" in event)
    assert numbered == [(1, "config"), (1, "in-force"), (2, "config"), (2, "move"), (2, "unfinished")]


def test_a_damaged_entry_is_told_and_the_rest_of_its_peer_is_shown(tmp_path: Path) -> None:
    directory = cluster(tmp_path)[1]
    damage_record(directory, "log", "entries", (4).to_bytes(8, "big"))
    code, out, err = run("timeline", directory)
    assert code == 1 and "entry 4 cannot be read" in err and "leads term 3" in out


def first_crash(folder: Path, *journals: list) -> disks.Event:
    for peer, journal in enumerate(journals):
        PeerBuilder(peer, LOG[:1], 2, journal=[journal_record(0, "start", 1), *journal]).write(folder)
    with read_in_process():
        return next(one for one in disks.open(folder).timeline() if (one.kind, one.peer) == ("crash", "server-1-0"))


@pytest.mark.parametrize(
    ("lines", "since_ms", "likely_ms"),
    [
        ([LAST_HEARTBEAT_SENT_LINE.format(NOON_MS + 59_500), PEER_UNREACHABLE_LINE], 59_500, NOON_MS + 60_000),
        ([LAST_HEARTBEAT_SENT_LINE.format(NOON_MS + 7000)], 7000, None),
        ([LAST_HEARTBEAT_SENT_LINE.format(NOON_MS + 99_000)], 60_000, None),
        ([LAST_HEARTBEAT_ANSWER_LINE.format(77, NOON_MS + 59_000)], 55_000, None),
        ([], 55_000, None),
    ],
    ids=["killed", "the follower was paused", "the group's time is ahead", "of another disk", "an older release"],
)
def test_a_follower_dates_its_leaders_crash(tmp_path: Path, lines: list[str], since_ms: int, likely_ms: int) -> None:
    follower = [
        journal_record(20, "follow", 2, 0),
        *(journal_record(60_000, name, 2, 0) for name in lines),
        journal_record(60_000, "pre-candidate", 2),
    ]
    crash = first_crash(tmp_path, [journal_record(10, "leader", 2, 0)], follower)
    assert (crash.time_ms - NOON_MS, crash.likely_until_ms, crash.until_ms) == (since_ms, likely_ms, None)
    assert ("or earlier, if its followers were paused" in crash.text) == (since_ms == 55_000)


def test_a_leader_has_outlived_the_start_of_a_peer_that_then_follows_it(tmp_path: Path) -> None:
    follower = [
        journal_record(30_000, "start", 2, boot=2),
        journal_record(40_000, "follow", 2, 0, boot=2),
        journal_record(50_000, "start", 2, boot=3),
    ]
    assert first_crash(tmp_path, [journal_record(10, "leader", 2, 0)], follower).time_ms == NOON_MS + 30_000


def test_the_steps_of_an_election_within_one_millisecond_are_in_the_order_of_their_causes(tmp_path: Path) -> None:
    first_crash(
        tmp_path,
        [journal_record(9, "vote", 2, 1), journal_record(9, "follow", 2, 1)],
        [journal_record(9, "candidate", 2), journal_record(9, "leader", 2, 1)],
    )
    kinds = [one["kind"] for one in told(tmp_path, doubts=3) if one["term"] == 2]
    assert kinds == ["candidate", "vote", "leader", "follow", "crash", "crash"]


@pytest.mark.medium
def test_a_range_keeps_each_crash_that_may_lie_in_it_in_the_command_and_in_python(tmp_path: Path) -> None:
    cluster(tmp_path)
    since, until = f"{NOON_MS + 520}ms", f"{NOON_MS + 540}ms"
    expected = [("server-1-0", "crash"), ("server-1-2", "vote"), ("server-1-1", "leader")]
    with read_in_process():
        out = run("timeline", tmp_path, "--json", "--since", since, "--until", until, "--group", 1)[1]
        assert [(one["peer"], one["kind"]) for one in map(json.loads, out.splitlines())] == expected
        opened = disks.open(tmp_path)
        assert [(one.peer, one.kind) for one in opened.timeline(since=since, until=until, gid=1)] == expected
        assert [one.kind for one in opened.timeline(since="end")] == ["crash", "stop", "stop"]
        assert run("timeline", tmp_path, "--until", "end")[1] == run("timeline", tmp_path)[1]
        for wrong in (["--group", 7], ["--since", "soon"], ["--group", 1, "--html", tmp_path / "page"]):
            assert run("timeline", tmp_path, *wrong)[:2] == (2, "")
        with pytest.raises(disks.DiskError, match="no peer of group 7"):
            opened.timeline(gid=7)
        with pytest.raises(ValueError, match="is not a time"):
            opened.timeline(since=NOON_MS)


# --- the page --------------------------------------------------------------------------------------------------------


def html(folder: Path, *directories: Path) -> str:
    file = folder / "t.html"
    code, _, err = run("timeline", "--html", file, *directories)
    assert (code, err) == (0, "")
    return file.read_text(encoding="utf-8")


def test_the_page_shows_every_peer_and_its_log(tmp_path: Path) -> None:
    found = PageContents(html(tmp_path, *cluster(tmp_path)))
    names = [f"server-1-{peer}" for peer in range(3)]
    assert found.lanes == names * 2  # over time, and their logs
    has = [(span.lane, span.text) for span in found.spans if span.text.startswith("has ") and span.look == "block"]
    runs = ("has 1 to 1 of term 1", "has 2 to 6 of term 2", "has 7 to 9 of term 3")
    assert has == [(name, run) for name in names for run in runs]
    assert [span.text for span in found.spans if span.look == "line"] == ["knows that 1 to 8 are committed"] * 3
    led = {(span.lane, span.text.partition(" (")[0]) for span in found.spans if span.text.startswith("leads")}
    assert led == {("server-1-0", "leads in term 2"), ("server-1-1", "leads in term 3")}
    assert [span.lane for span in found.spans if span.look == "dashed"] == ["server-1-0", "server-1-2"]
    assert "crashed or was killed between this and its next start" in found.words


def test_the_page_follows_a_crash_to_the_end_of_its_recovery(tmp_path: Path) -> None:
    journal = [
        journal_record(0, "start", 1),
        journal_record(10, "leader", 2, 0),
        journal_record(900, "start", 2, boot=2),
    ]
    journal += [
        journal_record(950, name, 3, 1, boot=2)
        for name in ("follow", DROPPED_ENTRIES_LINE.format(7, 8), CAUGHT_UP_LINE.format(9), "stop")
    ]
    table = html(tmp_path, PeerBuilder(0, LOG, 8, journal=journal).write(tmp_path)).partition("Crashes and recoveries")[
        2
    ]
    story = "leader of term 2.*server-1-1 leads term 3.*starts.*drops entries 7 to 8.*caught up with peer 1, at entry 9"
    assert re.search(story, table.partition("</table>")[0], re.DOTALL)
    assert "never committed" not in table.partition("</table>")[0], "one peer's journal cannot know that"


def test_what_is_on_the_disk_cannot_be_markup(tmp_path: Path) -> None:
    evil = "<script>alert(1)</script>\"'&"
    directory = PeerBuilder(0, LOG, 8, journal=[journal_record(0, "start", 1), journal_record(5, evil, 2)]).write(
        tmp_path
    )
    text = html(tmp_path, directory)
    assert "<script>alert" not in text and "&lt;script&gt;alert(1)" in text


@pytest.mark.slow
def test_the_page_of_a_large_log_is_small() -> None:
    head = {"name": "server-1-0", "cluster": "00" * 16, "gid": 1, "peer": 0, "running": False, "store": "kvraft"}
    head |= {"base": [0, 0], "last": [99, 1_000_000], "applied": [99, 1_000_000], "commit": 1_000_000, "directory": "d"}
    runs = [{"first": n * 10 + 1, "last": n * 10 + 10, "term": n + 1, "from_ms": 1, "to_ms": 2} for n in range(100_000)]
    journal = [
        JournalLine(NOON_MS + n, boot=1, name=name, term=n, peer=0)
        for n, name in enumerate(["candidate", "leader", "vote", "follow"] * 1024)
    ]
    traces = [PeerTrace(PeerSummary.from_row(head | {"name": f"server-1-{n}"}), journal, runs) for n in range(3)]
    shards = [1 + shard % 2 for shard in range(1000)]
    config = Configuration(1, 1, 2, "", None, None, "log", True, {}, shards)
    text = build_timeline_page(traces, timeline_events(traces[:1]), [config] * 1000).html()
    assert len(text.encode()) < 2_000_000
    cells = [
        span.text
        for span in PageContents(text).spans
        if span.text.startswith("has 1 to ") or " to 1000000 of " in span.text
    ]
    assert len(cells) >= 6 and "The last 50 of 1000 configurations" in text


# --- shiviz ----------------------------------------------------------------------------------------------------------


def clocks(*directories: Path) -> list[tuple[str, dict[str, int], str]]:
    code, out, err = run("shiviz", *directories)
    assert code == 0 and all(line.endswith("are compacted") for line in err.splitlines())
    objects = [json.loads(line) for line in run("shiviz", "--json", *directories)[1].splitlines()]
    parser, empty, *rest = out.splitlines()
    assert empty == ""
    found = re.compile(parser.replace("(?<", "(?P<")).finditer("\n".join(rest))
    events_found = [(m["host"], json.loads(m["clock"]), m["event"]) for m in found]
    assert events_found == [(one["host"], one["clock"], one["event"]) for one in objects]
    return events_found


def happened_before(a: dict[str, int], b: dict[str, int]) -> bool:
    return a != b and all(count <= b.get(host, 0) for host, count in a.items())


def of(found: Sequence[tuple[str, dict[str, int], str]], host: str, words: str) -> dict[str, int]:
    return next(clock for name, clock, text in found if name == host and words in text)


def test_the_clocks_say_what_provably_came_first(tmp_path: Path) -> None:
    found = clocks(*cluster(tmp_path))
    asked, vote = of(found, "server-1-1", "asks for votes in term 3"), of(found, "server-1-2", "votes for peer 1")
    leads, follows = of(found, "server-1-1", "leads term 3"), of(found, "server-1-0", "follows peer 1")
    assert happened_before(asked, vote) and happened_before(vote, leads) and happened_before(leads, follows)
    appended, holds = (
        of(found, "server-1-1", "has appended the entries 7..9"),
        of(found, "server-1-2", "7..9 of term 3"),
    )
    assert happened_before(appended, holds)
    crash = of(found, "server-1-0", "crashed")
    assert not happened_before(crash, vote) and not happened_before(vote, crash)  # only the wall clocks order these


def test_each_host_counts_its_own_events_by_one(tmp_path: Path) -> None:
    found = clocks(*cluster(tmp_path))
    for peer in range(3):
        own = [clock[host] for host, clock, _ in found if host == f"server-1-{peer}"]
        assert own == list(range(1, len(own) + 1)) and len(own) > 6


def test_a_vote_that_was_not_needed_is_no_proof(tmp_path: Path) -> None:
    """With both others' votes recorded, either one may have come after the leadership."""
    journals = [
        [
            journal_record(0, "start", 1),
            journal_record(10, "candidate", 2),
            journal_record(20, "leader", 2, 0),
            journal_record(90, "stop", 2),
        ],
        [journal_record(0, "start", 1), journal_record(15, "vote", 2, 0), journal_record(90, "stop", 2)],
        [journal_record(0, "start", 1), journal_record(16, "vote", 2, 0), journal_record(90, "stop", 2)],
    ]
    directories = [
        PeerBuilder(p, LOG[:3], 3, compact=LogId(2, 3), journal=journals[p]).write(tmp_path) for p in range(3)
    ]
    found = clocks(*directories)
    leads = of(found, "server-1-0", "leads term 2")
    assert not happened_before(of(found, "server-1-1", "votes"), leads)


@pytest.mark.parametrize("third", ["whole", "trimmed", "replaced"])
def test_a_vote_was_needed_only_if_the_third_journal_would_show_another(tmp_path: Path, third: str) -> None:
    leader = [journal_record(0, "start", 1), journal_record(10, "candidate", 2), journal_record(20, "leader", 2, 0)]
    PeerBuilder(0, LOG[:3], 3, journal=leader).write(tmp_path)
    PeerBuilder(1, LOG[:3], 3, journal=[journal_record(0, "start", 1), journal_record(30, "vote", 2, 0)]).write(
        tmp_path
    )
    third_disks = {
        "whole": PeerBuilder(2, LOG[:3], 3, journal=[journal_record(0, "start", 1)]),
        "trimmed": PeerBuilder(2, LOG[:3], 3, journal=[journal_record(50, "start", 2, boot=7)]),
        "replaced": PeerBuilder(2, LOG[:3], 3, journal=[journal_record(50, "start", 0)], incarnation=9),
    }
    third_disks[third].write(tmp_path)
    found = clocks(*tmp_path.iterdir())
    vote, leads = of(found, "server-1-1", "votes for"), of(found, "server-1-0", "leads term 2")
    assert happened_before(vote, leads) == (third == "whole")


def test_a_contradiction_is_found() -> None:
    one, other = HostEvent("a", "one", "vote", 1), HostEvent("b", "other", "vote", 1)
    one.after.append(other)
    other.after.append(one)
    with pytest.raises(Failure, match="before itself"):
        order_with_vector_clocks([one, other])


def test_the_order_of_a_journal_counts_and_not_its_clock(tmp_path: Path) -> None:
    """A wall clock that was set back does not turn a peer's own events round."""
    journal = [journal_record(500, "start", 1), journal_record(100, "candidate", 2), journal_record(120, "stop", 2)]
    found = clocks(PeerBuilder(0, LOG[:2], 2, journal=journal).write(tmp_path))
    texts = [text for _, _, text in found]
    assert ["starts" in texts[0], "asks" in texts[1], "stops" in texts[2]] == [True] * 3
    assert all(happened_before(a[1], b[1]) for a, b in pairwise(found))
