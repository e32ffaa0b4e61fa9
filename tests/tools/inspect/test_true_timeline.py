"""The timeline, its chart and the incidents, against what the simulator knows to have happened."""

from collections import Counter
from itertools import pairwise
from math import inf

import pytest

from shardkv import disks
from shardkv.tools.inspect.incidents import collect, outages
from shardkv.tools.inspect.report.timeline_page import page
from shardkv.tools.inspect.timeline import merge_events
from shardkv.tools.inspect.timeline.peer_runs import _LifeEvidence
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.true_history import OUTAGES, SAMPLE_S, History

pytestmark = pytest.mark.virtual

SLACK_MS = 20
"""The record and a peer read the clock at different steps, and the group's time is a little behind the wall clocks."""
IDLE_HEARTBEAT_MS = 1000
IN_CI = (0, 2, 3, 4)


def compare(history):
    with read_in_process():
        opened = disks.open(history.folder)
        found = opened.timeline(gid=0)
        traces, old = opened._read_traces()
        incidents = judge([history.folder]).incidents
    check_outages(history, [one for one in incidents if one.kind == "outage"])
    check_joint_ends(history, [one for one in incidents if one.kind == "ended-together"])
    check_elections(history, found)
    for run in history.runs.values():
        if run.disk:
            check_run(history, run, [event for event in found if (event.peer, event.boot) == (run.disk, run.boot)])
    known = {(run.disk, run.boot) for run in history.runs.values()}
    assert all((event.peer, event.boot) in known for event in found if event.boot), "a run is invented"
    assert not [event for event in found if event.kind in ("clock", "journal", "error")]
    check_configurations(history, found)
    check_order(history, found)
    check_chart(history, page(traces, merge_events.timeline_events(traces, old), [], old=old).blocks[0])


def check_outages(history, listed):
    slack_ms = SLACK_MS + 1000 * SAMPLE_S
    for time_ms in history.shutdowns:
        assert not any(one.since_ms <= time_ms <= one.until_ms for one in listed), "a shutdown is an incident"
    for one in listed:
        around = [(a, b) for a, b in history.outages if a - slack_ms <= one.since_ms and one.until_ms <= b + slack_ms]
        assert around and one.groups == (0,), ("an outage is invented", one, history.outages)
        ((begin_ms, end_ms),) = around
        assert one.earliest_ms - slack_ms <= begin_ms and end_ms <= (one.latest_ms or inf) + slack_ms, (one, around)
        assert not any(begin_ms <= time_ms <= end_ms for time_ms in history.shutdowns), "a shutdown is an incident"
    if all(run.disk for run in history.runs.values()):  # a lost disk takes its evidence with it
        for time_ms in history.proved:
            assert sum(one.since_ms <= time_ms <= one.until_ms for one in listed) == 1, ("an outage is missed", time_ms)


def check_joint_ends(history, listed):
    for one in (one for one in listed if not one.ongoing):
        ends = [(run.disk, run.facts[-1].time_ms) for run in history.runs.values() if run.facts[-1].kind == "crash"]
        last_ends = [max(ms for disk, ms in ends if disk == name and ms <= one.latest_ms) for name in one.peers]
        assert one.earliest_ms - SLACK_MS <= max(last_ends) <= min(last_ends) + 2000, ("they ended apart", one)
    if all(run.disk for run in history.runs.values()):
        for time_ms in history.blackouts:
            assert any(one.earliest_ms <= time_ms <= (one.latest_ms or 0) for one in listed), "a blackout is missed"


def check_elections(history, found):
    true = {fact.key: run for run in history.runs.values() for fact in run.facts if fact.kind == "leader"}
    listed = [event for event in found if event.kind == "leader"]
    terms = Counter(event.term for event in listed)
    assert max(terms.values()) == 1, "an election is listed twice"
    assert all(event.peer in (true[event.term].disk, true[event.term].peer) for event in listed)
    assert true.keys() & history.committed_terms <= terms.keys()


def check_run(history, run, own):
    def key(event):
        return event.kind, {"leader": event.term, "truncation": (event.index, event.last_index)}.get(event.kind)

    true = {(fact.kind, fact.key): fact for fact in run.facts}
    listed = [event for event in own if event.kind in ("start", "stop", "crash", "leader", "truncation")]
    assert len(listed) == len({*map(key, listed)})
    assert {its for its, fact in true.items() if fact.saved} <= {*map(key, listed)} <= true.keys()
    for event in listed:
        true_ms = true[key(event)].time_ms
        if event.kind == "crash":
            assert event.time_ms <= true_ms + 1 and true_ms <= (event.until_ms or inf), (event, true_ms)
            if run.witnessed and all(other.disk for other in history.runs.values()):
                assert true_ms - event.time_ms <= IDLE_HEARTBEAT_MS + SLACK_MS, "a crash is listed too early"
                assert 0 <= event.likely_until_ms - true_ms <= IDLE_HEARTBEAT_MS
        elif event.kind == "stop":  # the process ends some time after its last line
            assert 0 <= true_ms - event.time_ms <= IDLE_HEARTBEAT_MS
        else:
            assert abs(event.time_ms - true_ms) <= SLACK_MS, (event, true_ms)
    caught_up = [event for event in own if event.kind == "caught-up"]
    assert run.recovers <= len(caught_up) <= 1
    for event in caught_up:
        assert event.index >= run.committed_before and event.time_ms >= run.reached[event.index], event


def check_configurations(history, found):
    for kind in ("config", "in-force"):
        listed = [(int(event.text.split()[1]), event.time_ms) for event in found if event.kind == kind]
        assert [num for num, _ in listed] == [1, *history.changes]
        for num, time_ms in listed[1:]:
            assert history.changes[num][0] - SLACK_MS <= time_ms <= history.changes[num][1] + SLACK_MS


def check_order(history, found):
    first_disks = {run.peer: run.disk for run in reversed(history.runs.values())}

    def causes(one, other):
        if one.boot and other.boot and one.peer == other.peer:
            within = one.kind == "start" or other.kind in ("crash", "stop")
            if one.boot < other.boot or (one.boot == other.boot and within):
                return True
        if (one.kind, one.boot) == ("start", 1) and " becomes a voter" in other.text:
            return one.peer == first_disks[other.text.split()[0]]  # a disk that replaces it starts later
        if one.kind == "leader" and one.term == other.term:
            is_its_crash = (other.kind, other.peer) == ("crash", one.peer)
            return is_its_crash or other.kind in ("follow", "truncation", "caught-up", "config", "in-force", "members")
        if one.kind == "candidate" and one.term == other.term:
            is_for_it = other.kind == "vote" and one.peer.startswith(f"server-0-{other.other}")
            return is_for_it or (other.kind, other.peer) == ("leader", one.peer)
        return one.kind == other.kind == "leader" and one.term < other.term

    assert not [(early, late) for at, late in enumerate(found) for early in found[:at] if causes(late, early)]


def check_chart(history, chart):
    def spans(lane, *kinds):
        zero_ms = chart.axis.zero_ms
        return [
            (zero_ms + round(1000 * one.begin), zero_ms + round(1000 * one.end))
            for one in lane.spans
            if one.kind in kinds
        ]

    lanes = {lane.name.removesuffix(" (removed)"): lane for lane in chart.lanes if lane.name.startswith("server-0-")}
    led = sorted(span for lane in lanes.values() for span in spans(lane, "leader"))
    assert all(one[1] <= later[0] + merge_events.AT_ONCE_MS for one, later in pairwise(led)), (
        "two leaders are drawn at once"
    )
    end_ms = chart.axis.zero_ms + int(1000 * chart.axis.end)
    for name, lane in lanes.items():
        runs = [run for run in history.runs.values() if run.disk == name]
        lives = [(run.facts[0].time_ms - SLACK_MS, run.facts[-1].time_ms + 1) for run in runs]
        for since, until in spans(lane, "leader", "candidate", "follower"):
            assert any(start <= since and until <= end for start, end in lives), f"{name} has a role while it is down"
        for crash_ms in (fact.time_ms for run in runs for fact in run.facts if fact.kind == "crash"):
            assert any(since - 1 <= min(crash_ms, end_ms) <= until for since, until in spans(lane, "unknown", "down"))
        noticed = {span.end for span in lane.spans if span.kind == "unknown"}
        assert all(span.begin in noticed for span in lane.spans if span.kind == "crash"), "a crash's time is guessed"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=() if seed in IN_CI else CAMPAIGN) for seed in range(200)])
def test_the_timeline_of_a_random_history_is_true(tmp_path, monkeypatch, seed):
    history = History(tmp_path)
    history.play(seed, monkeypatch)
    compare(history)


@pytest.mark.slow
def test_the_comparison_finds_invented_and_missed_outages(tmp_path, monkeypatch):
    history = History(tmp_path)
    history.play(1, monkeypatch, faults=("stop", *OUTAGES))
    compare(history)
    for module, name, bug, complaint in (
        (collect, "cluster_shutdowns", lambda groups: [], "a shutdown is an incident"),
        (outages, "LONG_MS", 60_000, "an outage is missed"),
        (
            outages,
            "_leader_step_down",
            lambda term, _: outages._OutageStart(term.lines[0].time_ms),
            "an outage is invented",
        ),
    ):
        with monkeypatch.context() as patch, pytest.raises(AssertionError, match=complaint):
            patch.setattr(module, name, bug)
            compare(history)


@pytest.mark.slow
def test_the_comparison_fails_without_the_old_journals_or_without_the_evidence_of_other_disks(tmp_path, monkeypatch):
    def apart(groups, old):
        return [*((group, list(group.traces.values())) for group in groups.values()), (None, old)]

    history = History(tmp_path)
    history.play(0, monkeypatch, faults=("restart", "replace"))
    compare(history)
    with monkeypatch.context() as patch:
        patch.setattr(merge_events, "_disks_by_raft_group", apart)
        with pytest.raises(AssertionError, match="an election is listed twice"):
            compare(history)
    monkeypatch.setattr(_LifeEvidence, "_read_journal", lambda self, disk: None)
    with pytest.raises(AssertionError, match="a crash is listed too early"):
        compare(history)
