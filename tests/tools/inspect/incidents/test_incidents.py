"""What counts as an incident, and how the verdict lists it. `test_true_timeline` compares outages with the truth."""

import json
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.raftlog.journal_lines import (
    LAST_HEARTBEAT_SENT_LINE,
    LEADERLESS_LINE,
    NO_MAJORITY_HEARD_LINE,
    PAUSED_LINE_PREFIX,
    PEER_UNREACHABLE_LINE,
    ElectionCause,
)
from shardkv.raftlog.types import Membership
from shardkv.tools.cli.inspect import verdict_commands
from shardkv.tools.common.failure import fail
from shardkv.tools.demos.stories import simulate_story_to_disks
from shardkv.tools.inspect.checks.disk_runs import process_runs_by_disk_path
from shardkv.tools.inspect.checks.findings import Finding, InspectedPeer, Verdict
from shardkv.tools.inspect.checks.incident import Incident, MassWriteIncident, rank_incidents
from shardkv.tools.inspect.checks.member_check import classify_disks
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.incidents.collect import collect_incidents
from shardkv.tools.inspect.report import verdict_page
from shardkv.tools.inspect.report.timeline_page import build_timeline_page
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites, read_peer_traces
from shardkv.tools.inspect.report.verdict_text import verdict_lines
from shardkv.tools.inspect.timeline.merge_events import timeline_events
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.tools.inspect import peer_builder
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.incident_disks import outage_and_delete, write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, journal_record


@pytest.fixture(autouse=True)
def _no_processes():
    with read_in_process():
        yield


@pytest.mark.slow
def test_a_plain_verdict_lists_the_outage_and_names_the_command_that_finds_the_delete(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = outage_and_delete(tmp_path / "my disks")
    code, out, _ = run(folder)
    plain = json.loads(run(folder, "--json")[1])
    listed = plain.pop("incidents")
    assert out.splitlines()[1:4] == [
        "incident  Group 1 was down for at least 15.0 s, from 2023-11-14 22:13:30.000",
        "  cause:        peers did not answer, and no disk says why: they may have been paused, cut off or down",
        f"Not looked for: mass deletes and overwriting loads. `{listed['command']}` finds them.",
    ]
    assert listed["not_looked_for"] == ["mass-delete", "mass-overwrite"]
    same_code, out, _ = run(*shlex.split(listed["command"])[2:], "--json")
    whole = json.loads(out)
    complete = whole.pop("incidents")
    assert (same_code, whole, complete["not_looked_for"]) == (code, plain, [])
    outage, mass = complete["found"]
    assert [outage] == listed["found"] and (mass["kind"], mass["keys"]) == ("mass-delete", 300)
    run(*shlex.split(mass["undo"])[2:])
    assert (tmp_path / "undo.jsonl").read_text().count("secret") == 300


@pytest.mark.medium
def test_the_page_is_written_although_the_output_is_closed_and_the_verdict_although_the_page_fails(
    tmp_path, monkeypatch
):
    def closed_pipe(*args):
        raise BrokenPipeError

    folder = write_group(tmp_path / "disks")
    with monkeypatch.context() as patch:
        patch.setattr(verdict_commands, "write_html_page", lambda file, html: fail("it cannot be written", 2))
        code, out, complaint = run(folder, "--html", tmp_path / "page.html")
    assert code == 2 and "Read 1 peer" in out and "cannot be written" in complaint
    monkeypatch.setattr(verdict_commands, "verdict_lines", closed_pipe)
    with suppress(BrokenPipeError):
        run(folder, "--html", tmp_path / "page.html")
    assert (tmp_path / "page.html").exists()


# --- journals ---------------------------------------------------------------------------------------------------------

LEADS = [journal_record(0, "start", 1), journal_record(1, "leader", 2, 0)]
FOLLOWS = [journal_record(0, "start", 1), journal_record(2, "follow", 2, 0)]
BACK = [
    journal_record(29_000, "start", 2, boot=2),
    journal_record(30_001, "follow", 3, 1, 2),
    journal_record(31_000, "stop", 3, boot=2),
]
ASKS = [*FOLLOWS, journal_record(10_000, PEER_UNREACHABLE_LINE, 2, 0), journal_record(10_000, "pre-candidate", 2)]
WINS = [journal_record(30_000, "leader", 3, 1), journal_record(31_000, "stop", 3)]
WINS_AGAIN = [journal_record(30_000, "leader", 3, 1, 2), BACK[2]]
LAST_HEARD = journal_record(10_000, LAST_HEARTBEAT_SENT_LINE.format(NOON_MS + 9500), 2, 0)
JOURNALS = {
    "two are killed": (
        [LEADS + BACK, ASKS + WINS, FOLLOWS + BACK],
        "Group 1 was down for up to 30.5 s",
    ),
    "two are killed, and the third has heard its leader last": (
        [LEADS + BACK, [*FOLLOWS, LAST_HEARD, *ASKS[2:], *WINS], FOLLOWS + BACK],
        "Group 1 was probably down for at least 20.0 s",
    ),
    "all are killed": (
        [LEADS + BACK, [*FOLLOWS, BACK[0], *WINS_AGAIN], FOLLOWS + BACK],
        "Group 1 was down for up to 30.5 s",
    ),
    "all disks simply end": ([LEADS, FOLLOWS, FOLLOWS], None),
    "two go on without the third": (
        [
            [*LEADS, journal_record(27_000, "alive", 2), *BACK],
            ASKS + WINS,
            [*FOLLOWS, journal_record(27_000, "alive", 2), *BACK],
        ],
        "Group 1 was down for up to 3.5 s",
    ),
    "the third has never reached the term": (
        [LEADS + BACK, ASKS + WINS, [FOLLOWS[0], journal_record(29_000, "start", 1, boot=2), *BACK[1:]]],
        "Group 1 was down for at least 20.0 s, and up to 30.5 s",
    ),
    "only a follower's disk": ([[*ASKS, journal_record(30_000, "follow", 3, 1)]], None),
    "a new leader notes the old one's heartbeat": (
        [[*LEADS, journal_record(5, LAST_HEARTBEAT_SENT_LINE.format(1), 1, 2), *BACK], FOLLOWS + WINS],
        None,
    ),
    "a hand-over to a fast clock": (
        [
            [*LEADS, journal_record(9000, "stop", 2)],
            [*FOLLOWS, journal_record(29_999, ElectionCause.HAND_OVER.value, 3, 0), *WINS],
        ],
        None,
    ),
    "all are paused": (
        [[*LEADS, journal_record(9000, f"{PAUSED_LINE_PREFIX}4000", 2)], FOLLOWS, FOLLOWS],
        "Group 1 was down for at least 4.0 s",
    ),
}


@pytest.mark.parametrize("name", JOURNALS)
def test_an_outage_needs_evidence(tmp_path, name):
    journals, title = JOURNALS[name]
    found = [one for one in judge([write_group(tmp_path, (), journals)]).incidents if one.kind == "outage"]
    assert [(one.title, bool(one.doubt)) for one in found] == (
        [(title, "was down for at least" not in title)] if title else []
    )


@pytest.mark.parametrize("fault", [("fault", "rolled-back"), ("fault", "old-group"), ("unchecked", "went-back")])
@pytest.mark.parametrize(
    ("old_disks", "title"), [(1, "down for at least 20.0 s, and up to 30.5 s"), (2, "perhaps down")]
)
def test_the_journals_of_a_group_that_went_back_in_time_prove_no_outage(tmp_path, fault, old_disks, title):
    """They lack the time after the copy was made, in which the group may have served."""
    scope = discover_peers([write_group(tmp_path, (), JOURNALS["the third has never reached the term"][0])])
    disks = read_disk_facts(scope.places)
    members = classify_disks(disks, scope)
    faults = [Finding(*fault, str(disk.place), "", (disk.label,)) for disk in disks[:old_disks]]
    incidents = collect_incidents(members, None, faults, process_runs_by_disk_path(disks, members, {}))
    (outage,) = (one for one in incidents if one.kind == "outage")
    assert outage.title == f"Group 1 was {title}"
    assert ("old copies" in outage.doubt) == (outage.since_ms is None) == (old_disks == 2)


@pytest.mark.medium
def test_the_restart_after_a_power_cut_is_not_called_the_beginning_of_the_outage(tmp_path):
    start = journal_record(20_000, "start", 2, boot=2)
    journals = [[*LEADS, start, *BACK[1:]], [*FOLLOWS, start, *WINS_AGAIN], [*FOLLOWS, start, *BACK[1:]]]
    out = run(write_group(tmp_path, (), journals), "--html", tmp_path / "page.html")[1]
    assert "down for at least 10.0 s, and up to 30.5 s, from 2023-11-14 22:13:40.000 or earlier" in out
    page = (tmp_path / "page.html").read_text()
    assert "22:13:40 or earlier" in page and "Earliest start" in page


ALONE = [journal_record(10_000, "pre-candidate", 2), journal_record(12_000, LEADERLESS_LINE, 2)]
HEALED = [*FOLLOWS, *ALONE, journal_record(15_000, "follow", 2, 0)]
DESERTED = [*LEADS, journal_record(9500, NO_MAJORITY_HEARD_LINE, 2), journal_record(9500, "follow", 2), *ALONE]
NOW = {
    "none runs": ([LEADS, FOLLOWS, FOLLOWS], (), False),
    "one runs, and has written nothing": ([LEADS, FOLLOWS, FOLLOWS], (0,), True),
    "two run": ([LEADS, FOLLOWS, FOLLOWS], (0, 1), False),
    "both followers are paused": ([DESERTED, FOLLOWS, FOLLOWS], (0, 1, 2), True),
    "the leader is down and a follower paused": ([LEADS, FOLLOWS + ALONE, FOLLOWS], (1, 2), True),
    "one follower is cut off": ([LEADS, FOLLOWS + ALONE, FOLLOWS], (0, 1, 2), False),
    "the followers are cut off in turn": ([LEADS, HEALED, FOLLOWS + ALONE], (0, 1, 2), False),
}


@pytest.mark.parametrize("name", NOW)
def test_an_outage_that_still_lasts_is_listed_if_the_running_peers_prove_it(tmp_path, name):
    journals, running, is_down = NOW[name]
    assert [one.title for one in outages_while(tmp_path, journals, running)] == ["Group 1 is down now"] * is_down


def outages_while(folder, journals, running):
    return outages_on_disks(write_group(folder, (), journals), running)


def outages_on_disks(folder, running, **facts):
    scope = discover_peers([folder])
    disks = read_disk_facts(scope.places)
    for peer in running:
        disks[peer].facts = replace(disks[peer].facts, running=True, **facts)
    members = classify_disks(disks, scope)
    incidents = collect_incidents(members, None, [], process_runs_by_disk_path(disks, members, {}))
    return [one for one in incidents if one.kind == "outage"]


@pytest.mark.parametrize(("is_own", "title"), [(False, "The controllers are down now"), (True, "Group 0 is down now")])
def test_a_group_0_with_a_users_state_machine_is_not_called_the_controllers(tmp_path, is_own, title):
    for peer, journal in enumerate([DESERTED, FOLLOWS, FOLLOWS]):
        PeerBuilder(peer, gid=0, journal=journal).write(tmp_path)
    assert [one.title for one in outages_on_disks(tmp_path, [0, 1, 2], own_machine=is_own)] == [title]


def test_a_lasting_outage_gets_no_date_that_a_clock_showed_twice(tmp_path):
    (dated,) = outages_while(tmp_path / "dated", [DESERTED, FOLLOWS, FOLLOWS], [0])
    set_back = [*DESERTED, journal_record(5000, "pre-candidate", 2), journal_record(7000, LEADERLESS_LINE, 2)]
    (outage,) = outages_while(tmp_path / "undated", [set_back, FOLLOWS, FOLLOWS], [0])
    assert dated.since_ms and outage.title == dated.title == "Group 1 is down now"
    assert (outage.since_ms, outage.earliest_ms, outage.evidence) == (None, None, ())
    assert outage.text.endswith("A clock was set back, so the journals cannot say since when.")


def test_an_outage_that_cannot_be_dated_still_names_the_pause_that_began_it(tmp_path):
    paused = [*LEADS, journal_record(9000, f"{PAUSED_LINE_PREFIX}4000", 2)]
    (dated,) = outages_while(tmp_path / "dated", [paused, FOLLOWS, FOLLOWS], [])
    set_back = [*paused, journal_record(3000, "alive", 2), journal_record(20_000, "stop", 2)]
    (outage,) = outages_while(tmp_path / "undated", [set_back, FOLLOWS, FOLLOWS], [])
    pause, undated = outage.cause.split("; ")
    assert dated.cause.startswith(pause) and undated == "a clock was set back, so the journals cannot date this outage"
    assert (outage.title, outage.since_ms) == ("Group 1 was perhaps down", None)


def test_a_lasting_outage_does_not_count_the_shutdown_before_it(tmp_path):
    stop = journal_record(5000, "stop", 2)
    journals = [[*LEADS, stop, BACK[0]], [*FOLLOWS, stop], [*FOLLOWS, stop]]
    (outage,) = outages_while(tmp_path, journals, [0])
    assert (outage.ongoing, outage.since_ms) == (True, BACK[0].time_ms)


def test_a_lasting_outage_names_the_crash_that_began_it_although_that_peer_was_stopped_later(tmp_path):
    restarted = [*FOLLOWS, BACK[0], journal_record(29_100, "stop", 2, boot=2)]
    (outage,) = outages_while(tmp_path, [DESERTED, restarted, [*FOLLOWS, journal_record(5000, "stop", 2)]], [0])
    assert "kill -9" in outage.cause and "server-1-1 and server-1-2 got stopped" in outage.cause


@pytest.mark.parametrize("ending", ["stop", "alive"])
def test_a_restart_during_a_lasting_outage_does_not_explain_it(tmp_path, ending):
    restarted = [*DESERTED, journal_record(28_000, ending, 2), BACK[0]]
    restarted += [
        journal_record(30_000, "pre-candidate", 2, boot=2),
        journal_record(32_000, LEADERLESS_LINE, 2, boot=2),
    ]
    (outage,) = outages_while(tmp_path, [restarted, [*FOLLOWS, journal_record(5000, "stop", 2)], FOLLOWS], [0, 2])
    assert "server-1-1 got stopped; other peers did not answer" in outage.cause and "server-1-0" not in outage.cause


def test_no_lane_shows_a_leader_or_its_silent_followers_after_it_has_stepped_down(tmp_path):
    traces = read_peer_traces(judge([write_group(tmp_path, (), [DESERTED, FOLLOWS, FOLLOWS])]))
    for trace in traces:
        trace.head = replace(trace.head, running=True)
    traces[0].journal.append(replace(traces[0].journal[-2], time_ms=NOON_MS + 11_900))
    lanes = build_timeline_page(traces, timeline_events(traces), []).blocks[0].lanes
    at_the_end = [[span.kind for span in lane.spans if span.end and span.begin < 11 < span.end] for lane in lanes]
    assert at_the_end == [["candidate"], ["unknown"], ["unknown"]]


@pytest.mark.medium
def test_the_crash_of_a_whole_group_is_shown_once_and_json_also_has_the_joint_end(tmp_path):
    folder = write_group(tmp_path, (), JOURNALS["all are killed"][0])
    *others, outage, joint = json.loads(run(folder, "--json")[1])["incidents"]["found"]
    assert (outage["kind"], joint["kind"], outage["since_ms"]) == ("outage", "ended-together", None)
    assert outage["peers"] == joint["peers"] == ["server-1-0", "server-1-1", "server-1-2"]
    assert run(folder)[1].count("incident  ") == len(others) + 1
    verdict = judge([folder])
    assert [card.title for card in VerdictWithMassWrites(verdict, read_peer_traces(verdict)).page().incidents][
        -1
    ] == outage["title"]


@pytest.mark.parametrize("restarts", [False, True], ids=["it died later", "it came back"])
def test_an_old_disk_is_not_blamed_for_an_outage_that_another_old_disk_explains(tmp_path, restarts):
    """Both followers are replaced after the outage. Peer 1 ran during it, on a disk that was lost afterwards."""
    log = [peer_builder.command(index, index, time_ms=NOON_MS + time_ms) for index, time_ms in ((2, 5), (3, 130_002))]
    restart = [journal_record(129_000, "start", 2, boot=2), journal_record(130_000, "leader", 3, 0, boot=2)]
    leads = [*LEADS, journal_record(100_000, "stop", 2), *restart, journal_record(200_000, "stop", 3, boot=2)]
    PeerBuilder(0, log, 3, journal=leads).write(tmp_path)
    for peer, stop_ms, start_ms in ((1, 10_000, 170_000), (2, 5000 if restarts else 60_000, 140_000)):
        stops = [*FOLLOWS, journal_record(stop_ms, "stop", 2)]
        if restarts and peer == 2:
            stops += [journal_record(129_000, "start", 2, boot=2), journal_record(135_000, "stop", 3, boot=2)]
        old = PeerBuilder(peer, log[:1], 2, journal=stops, incarnation=1).write(tmp_path)
        old.rename(f"{old}.replaced")
        follows = [journal_record(start_ms, "start", 0), journal_record(start_ms + 10, "follow", 3, 0)]
        follows.append(journal_record(200_000, "stop", 3))
        PeerBuilder(peer, log, 3, journal=follows).write(tmp_path)
    # Another group runs all the time, so the stop of peer 0 is no shutdown of the cluster.
    PeerBuilder(0, gid=2, journal=[*LEADS, journal_record(200_000, "stop", 2)]).write(tmp_path)
    (outage,) = (one for one in judge([tmp_path]).incidents if one.kind == "outage")
    assert outage.peers == ("server-1-0", "server-1-2.replaced")


def test_shard_groups_rank_before_the_controllers_and_then_proven_outages_before_the_others():
    ranked = [
        Incident("outage", "proven", groups=(1,), since_ms=1, until_ms=3000),
        Incident("outage", "a long upper bound", groups=(2,), earliest_ms=1, latest_ms=60_000, doubt="idle"),
        Incident("outage", "a short upper bound", groups=(1,), earliest_ms=1, latest_ms=9000, doubt="idle"),
        Incident("outage", "the controllers", groups=(0,), since_ms=1, ongoing=True),
    ]
    assert list(rank_incidents(reversed(ranked))) == ranked


OLD_OUTAGES = [
    Incident("outage", f"old {n}", groups=(1,), since_ms=n * 10**6, until_ms=n * 10**6 + 9000 - n) for n in range(1, 6)
]
SHORT = Incident("outage", "short", groups=(1,), since_ms=10**8, until_ms=10**8 + 2000)
BOUNDED = Incident("outage", "bounded", groups=(1,), earliest_ms=1, latest_ms=10**9, doubt="idle")
LASTING = Incident("outage", "lasting", groups=(0,), since_ms=10**7, ongoing=True)


@pytest.mark.parametrize(
    ("newer", "rest"),
    [
        ([], ["old 5"]),
        ([SHORT], ["short", "and 1 more"]),
        ([SHORT, BOUNDED], ["bounded", "and 2 more"]),
        ([SHORT, LASTING], ["lasting", "short", "and 1 more"]),
        ([replace(SHORT, until_ms=10**9)], ["old 3", "and 2 more"]),
    ],
)
def test_the_terminal_lists_the_latest_outage_after_the_four_worst(newer, rest):
    verdict = Verdict("fine", None, None, (), (), incidents=rank_incidents(OLD_OUTAGES + newer))
    titles = [line[10:].partition(",")[0] for line in verdict_lines(verdict) if line.startswith("incident")]
    assert titles[:4] == [one.title for one in verdict.incidents[:4]]
    assert titles[-len(rest) :] == rest and len(set(titles)) == len(titles)


def test_outages_do_not_hide_the_mass_writes_in_the_terminal():
    kinds = {"large": "mass-delete", "small": "mass-delete", "load": "mass-overwrite"}
    writes = [MassWriteIncident(kind, title, keys=900 - at) for at, (title, kind) in enumerate(kinds.items())]
    verdict = Verdict("fine", None, None, (), (), incidents=rank_incidents(OLD_OUTAGES + writes))
    titles = [line[10:].partition(",")[0] for line in verdict_lines(verdict) if line.startswith("incident")]
    assert titles[-3:] == ["large", "load", "and 1 more (1 mass write)"]


def test_the_tables_of_peers_are_in_the_order_of_their_numbers():
    names = ["server-2-9", "server-2-10", "server-10-0", "server-2-9.replaced", "server-2-10.replaced"]
    verdict = Verdict("fine", None, None, tuple(InspectedPeer(name, name, last=(1, 1)) for name in sorted(names)), ())
    assert [line.split()[0] for line in verdict_lines(verdict) if line.startswith("  server")] == names
    html = VerdictWithMassWrites(verdict, []).page().html()
    assert sorted(names, key=lambda name: html.index(f">{name}<")) == names


def test_the_crash_of_a_group_of_one_is_an_outage_of_unknown_length(tmp_path, monkeypatch):
    monkeypatch.setattr(peer_builder, "MEMBERS", Membership(peer_builder.MEMBERS.voters[:1]))
    write_group(tmp_path, (), [[*LEADS, BACK[0], journal_record(29_500, "leader", 3, 0, 2), BACK[2]]])
    (one,) = judge([tmp_path]).incidents
    assert (one.title, one.since_ms) == ("Group 1 was down for up to 30.0 s", None) and one.doubt


@pytest.mark.parametrize(("apart_ms", "wanted"), [(50, [("server-1-1", "server-2-1")]), (5000, [])])
def test_peers_of_two_groups_ended_together_if_they_were_missed_together(tmp_path, apart_ms, wanted):
    for gid in (1, 2):
        journal = [
            *LEADS,
            journal_record(gid * apart_ms, PEER_UNREACHABLE_LINE, 2, 1),
            journal_record(31_000, "stop", 2),
        ]
        PeerBuilder(0, gid=gid, journal=journal).write(tmp_path)
        PeerBuilder(1, gid=gid, journal=[*FOLLOWS, BACK[0], journal_record(31_000, "stop", 2, boot=2)]).write(tmp_path)
    assert [one.peers for one in judge([tmp_path]).incidents if one.kind == "ended-together"] == wanted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "kind"),
    [("full-disk", "no-space"), ("partitioned-leader", "lost-contact"), ("killed-in-a-move", "not-served")],
)
def test_a_story_with_fine_disks_has_its_incident_first(tmp_path, story, kind):
    simulate_story_to_disks(story, tmp_path / story)
    verdict = judge([tmp_path / story])
    assert (verdict.result, [one.kind for one in verdict.incidents]) == ("fine", [kind, "ended-together"])


@pytest.mark.medium
def test_the_undo_command_never_names_an_address(tmp_path, monkeypatch):
    monkeypatch.setattr(verdict_page, "_paths_for_suggested_commands", lambda places: [Path("127.0.0.1:1")])
    verdict = judge([outage_and_delete(tmp_path / "disks")])
    _, mass = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).verdict.incidents
    assert mass.undo.startswith("shardkv inspect undo DIR delete-")
