"""The timeline, its chart and the incidents, against what the simulator knows to have happened."""

import re
from collections import Counter
from itertools import pairwise
from math import inf

import pytest

from shardkv import disks
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.peer_traces import old_disk_traces, readable_traces
from shardkv.tools.inspect.incidents import collect, commit_gaps, crash_causes, outages
from shardkv.tools.inspect.report.timeline_page import build_timeline_page
from shardkv.tools.inspect.timeline import merge_events
from shardkv.tools.inspect.timeline.peer_runs import _LifeEvidence
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.timeline.true_history import OUTAGES, SAMPLE_S, History, crash_faults

pytestmark = pytest.mark.virtual

SLACK_MS = 20
"""The record and a peer read the clock at different steps, and the group's time is a little behind the wall clocks."""
SAMPLED_MS = SLACK_MS + 1000 * SAMPLE_S
"""The true outages are sampled."""
IDLE_HEARTBEAT_MS = 1000
IN_CI = (0, 2, 3, 22, 113, 39, 162, 189, 193)
"""The last four have a blackout: after a replacement (39), after a peer was cut off and restarted (162), after a
removal (189), and before a replacement (193). In 22, a disk that restarted long before an outage was replaced. In 113,
a new disk crashes soon after the replacement."""
CRASHES_IN_CI = (1, 3, 5)


def compare(history):
    with read_in_process():
        found = disks.open(history.folder).timeline(gid=0)
        scope = discover_peers([history.folder])
        traces = readable_traces(scope.places)
        old = old_disk_traces(readable_traces(scope.aside), traces)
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
    check_chart(history, build_timeline_page(traces, merge_events.timeline_events(traces, old), [], old=old).blocks[0])


def check_outages(history, listed):
    assert listed == sorted(listed, key=lambda one: (one.groups == (0,), bool(one.doubt))), "the ranks are wrong"
    for time_ms in history.shutdowns:
        assert not any(covers(one, time_ms) for one in listed), "a shutdown is an incident"
    check_shard_outages(history, [one for one in listed if one.groups != (0,)])
    listed = [one for one in listed if one.groups == (0,)]
    by_truth = {}
    for one in listed:
        begin_ms, end_ms = true_outage(history, one)
        assert by_truth.setdefault(begin_ms, one) is one, ("an outage is listed twice", one)
        assert one.earliest_ms - SAMPLED_MS <= begin_ms and end_ms <= (one.latest_ms or inf) + SAMPLED_MS, (
            one,
            begin_ms,
        )
        assert one.ongoing == (end_ms == inf)
        assert not any(begin_ms <= time_ms <= end_ms for time_ms in history.shutdowns), "a shutdown is an incident"
        check_peers_and_cause(history, one, begin_ms, min(end_ms, history.end_ms - 1))
    if all(run.disk for run in history.runs.values()):  # a lost disk takes its evidence with it
        for time_ms in (*history.proved, *history.blackouts):
            (begin_ms,) = (a for a, b in history.outages if a - SAMPLED_MS <= time_ms <= b)
            assert begin_ms in by_truth, ("an outage is missed", time_ms)
            assert time_ms in history.blackouts or covers(by_truth[begin_ms], time_ms), (
                "an outage is too short",
                time_ms,
            )


def covers(outage, time_ms):
    if outage.since_ms is None:
        return outage.earliest_ms <= time_ms <= outage.latest_ms
    return outage.since_ms <= time_ms <= (inf if outage.ongoing else outage.until_ms)


def true_outage(history, one):
    """Return when the outage that is listed as `one` really began and ended."""
    if one.since_ms:
        around = [
            (a, b) for a, b in history.outages if a - SAMPLED_MS <= one.since_ms and one.until_ms <= b + SAMPLED_MS
        ]
    else:
        assert one.doubt and "up to" in one.title
        around = [(a, b) for a, b in history.outages if one.earliest_ms < b <= one.latest_ms + SAMPLED_MS][-1:]
    assert around, ("an outage is invented", one, history.outages)
    return around[0]


def check_peers_and_cause(history, one, begin_ms, end_ms):
    runs = list(history.runs.values())
    down = []
    for at, run in enumerate(runs):
        back_ms = next((later.facts[0].time_ms for later in runs[at + 1 :] if later.peer == run.peer), inf)
        is_removed = history.removed_ms.get(run.peer, inf) <= begin_ms
        if run.disk and not is_removed and run.facts[-1].time_ms <= end_ms and back_ms > begin_ms:
            down.append(run)
    down = [run for run in down if run.disk in one.peers or not run.died_unseen]
    assert set(one.peers) == {run.disk for run in down}, ("the peers are wrong", one)
    errors = {run.error for run in down if run.error}
    quoted = set(re.findall(r'"(.*?)"', one.cause))
    assert quoted <= errors and bool(quoted) == bool(errors), ("the cause is wrong", one)
    was_killed = any(run.facts[-1].kind == "crash" and not run.error for run in down)
    assert ("kill -9" in one.cause) == was_killed, ("the cause is wrong", one)
    assert ("stopped" in one.cause) == any(run.facts[-1].kind == "stop" for run in down), ("the cause is wrong", one)
    assert ("paused" in one.cause) == (len({run.peer for run in down}) < 2), ("the cause is wrong", one)


def check_shard_outages(history, listed):
    assert len(listed) <= len(history.shard_outages), ("an outage is invented", listed)
    assert len(listed) == len(history.shard_outages), "an outage is missed"
    for one, (killed_ms, started_ms) in zip(listed, history.shard_outages, strict=True):
        assert (one.groups, one.peers) == ((1,), ("server-1-0",)) and "kill -9" in one.cause
        assert one.earliest_ms <= killed_ms and started_ms <= one.latest_ms


def check_joint_ends(history, listed):
    for one in (one for one in listed if not one.ongoing and one.groups == (0,)):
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
        if run.error and event.kind == "crash":
            assert (event.time_ms, event.text) == (true_ms, f"ends with an error: {run.peer}: {run.error}")
        elif event.kind == "crash":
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
        listed = [(event.num, event.time_ms) for event in found if event.kind == kind]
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
    assert all(one[1] <= later[0] + merge_events.IMMEDIATE_STEP_DOWN_MS for one, later in pairwise(led)), (
        "two leaders are drawn at once"
    )
    end_ms = chart.axis.zero_ms + int(1000 * chart.axis.end)
    for name, lane in lanes.items():
        runs = [run for run in history.runs.values() if run.disk == name]
        lives = [(run.facts[0].time_ms - SLACK_MS, run.facts[-1].time_ms + 1) for run in runs]
        for since, until in spans(lane, "leader", "candidate", "follower"):
            assert any(start <= since and until <= end for start, end in lives), f"{name} has a role while it is down"
        errors_ms = [run.facts[-1].time_ms for run in runs if run.error]
        for crash_ms in {fact.time_ms for run in runs for fact in run.facts if fact.kind == "crash"}.difference(
            errors_ms
        ):
            assert any(since - 1 <= min(crash_ms, end_ms) <= until for since, until in spans(lane, "unknown", "down"))
        noticed = {span.end for span in lane.spans if span.kind == "unknown"}
        noticed |= {(time_ms - chart.axis.zero_ms) / 1000 for time_ms in errors_ms}
        assert all(span.begin in noticed for span in lane.spans if span.kind == "crash"), "a crash's time is guessed"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=() if seed in IN_CI else CAMPAIGN) for seed in range(200)])
def test_the_timeline_of_a_random_history_is_true(tmp_path, monkeypatch, seed):
    history = History(tmp_path)
    history.play(seed, monkeypatch)
    compare(history)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(n, marks=() if n in CRASHES_IN_CI else CAMPAIGN) for n in range(50)])
def test_the_incidents_of_a_crashed_group_are_true(tmp_path, monkeypatch, seed):
    history = History(tmp_path)
    history.play(seed, monkeypatch, faults=crash_faults(seed))
    compare(history)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(n, marks=CAMPAIGN if n else ()) for n in range(10)])
@pytest.mark.parametrize(
    "faults",
    [
        "replace_after_outage",
        "remove_at_once,blackout",
        "remove_at_once,split_after_blackout",
        "remove_after_outages",
        "remove_learner_after_split",
        "replace_split_and_remove",
        "replace_elsewhere_split_and_remove",
        "remove_new_disk_after_outages",
        "restart_while_cut_off",
        "replace_twice",
        "replace_before_and_after_outage",
    ],
)
def test_the_incidents_are_true_if_a_fault_follows_closely_on_another(tmp_path, monkeypatch, faults, seed):
    history = History(tmp_path)
    history.play(seed, monkeypatch, faults=tuple(faults.split(",")))
    compare(history)


@pytest.mark.slow
def test_the_comparison_finds_invented_and_missed_outages(tmp_path, monkeypatch):
    history = History(tmp_path)
    history.play(1, monkeypatch, faults=("stop", *OUTAGES, "blackout"))
    compare(history)
    for module, name, bug, complaint in (
        (collect, "cluster_shutdowns", lambda groups: [], "a shutdown is an incident"),
        (outages, "MIN_OUTAGE_MS", 60_000, "an outage is missed"),
        (
            commit_gaps,
            "_when_leader_stopped_leading",
            lambda term, _: commit_gaps._OutageStart(term.lines[0].time_ms),
            "an outage is invented",
        ),
        (outages, "crash_cause", lambda runs: crash_causes.UNKNOWN_CRASH_CAUSE_TEXT, "the cause is wrong"),
        (outages, "_disk_names", lambda runs: (), "the peers are wrong"),
        (outages, "_crashes_began_ms", lambda *args: None, "an outage is missed"),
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
    monkeypatch.setattr(_LifeEvidence, "_read_run", lambda self, run: None)
    with pytest.raises(AssertionError, match="a crash is listed too early"):
        compare(history)
