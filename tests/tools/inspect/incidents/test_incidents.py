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
from shardkv.tools.inspect.checks.incident import Incident, rank_incidents
from shardkv.tools.inspect.checks.member_check import classify_disks
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.history.write_runs import list_runs
from shardkv.tools.inspect.incidents import unusual_writes
from shardkv.tools.inspect.incidents.collect import collect_incidents
from shardkv.tools.inspect.report import verdict_page
from shardkv.tools.inspect.report.timeline_page import build_timeline_page
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites, read_peer_traces
from shardkv.tools.inspect.timeline.merge_events import timeline_events
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire import protocol as p
from tests.tools.inspect import peer_builder
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.incident_disks import delete, load, outage_and_delete, write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, journal_record


@pytest.fixture(autouse=True)
def _no_processes():
    with read_in_process():
        yield


def titles(folder):
    verdict = judge([folder])
    incidents = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).verdict.incidents
    # These writes have no session, so several requests may be of several clients.
    return [one.title.replace("One or more clients", "One client") for one in incidents]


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


# --- writes -----------------------------------------------------------------------------------------------------------

FILLED = [(10 + n, load(range(n, 600, 6))) for n in range(6)]
LATER = 60_000


def every(pause_ms, count, write, begin_ms=LATER):
    return [(begin_ms + pause_ms * n, write(n)) for n in range(count)]


def queue(pause_ms):
    puts = every(pause_ms, 150, lambda n: p.Put(b"job/%d" % n, b"x"))
    return puts + every(pause_ms, 150, lambda n: p.Delete(b"job/%d" % n), LATER + 5 * pause_ms)


def queue_of_jobs_with(*prefixes):
    """Each job has a key under each prefix. They are created together, and deleted one by one."""

    def keys(n):
        return [prefix + b"%d" % n for prefix in prefixes]

    writes = every(40, 200, lambda n: p.Transact((), tuple(p.SetStep(key, b"x") for key in keys(n))))
    return writes + [(LATER + 200 + 40 * n, p.Delete(key)) for n in range(200) for key in keys(n)]


def creations_that_also_update(prefix, updated):
    """Each transaction creates a key under `prefix`, and appends to the key `updated(n)`."""
    return every(
        40, 310, lambda n: p.Transact((), (p.SetStep(prefix + b"%d" % n, b"x"), p.AppendStep(updated(n), b"x")))
    )


def put_both(key, other):
    return p.Transact((), (p.SetStep(key, b"x"), p.SetStep(other, b"x")))


def paced_deletes(form):
    return every(40, 300, lambda n: p.Delete(form % n), LATER + 200)


WRITES = {
    "100 deletes": ([(LATER, delete(range(100)))], "deleted 100"),
    "99 deletes": ([(LATER, delete(range(99)))], None),
    "deletes of absent keys": ([(LATER, delete(range(550, 750)))], None),
    "a loop of deletes": (every(40, 200, lambda n: p.Delete(b"user/%04d" % n)), "deleted 200"),
    "a paced wipe": (every(1000, 10, lambda n: delete(range(n, 600, 10))), "deleted 600"),
    "a wipe with pauses of nine seconds": (every(9000, 10, lambda n: delete(range(n, 600, 10))), "deleted 600"),
    "a wipe of two prefixes beside another's new keys": (
        [
            (20, load(range(50), b"order/")),
            (LATER - 1000, delete(range(50), b"order/")),
            *every(1000, 10, lambda n: delete(range(n, 600, 10))),
            *every(1000, 10, lambda n: load(range(n, 600, 10), b"job/"), LATER - 500),
        ],
        "deleted 650",
    ),
    "a slow wipe": (every(300, 150, lambda n: p.Delete(b"user/%04d" % n)), "deleted 150"),
    "an overwriting load": ([(LATER, load(range(450, 650))), (LATER + 5, p.Put(b"user/0000", b""))], "overwrote 151"),
    "a load of new keys": ([(LATER, load(range(600, 800)))], None),
    "steady puts": (every(5, 200, lambda n: p.Put(b"user/%04d" % n, b"x")), None),
    "batches of the same keys": (every(20, 8, lambda n: load(range(100))), None),
    "batches of a new key and a counter": (every(5, 310, lambda n: put_both(b"audit/%d" % n, b"user/count")), None),
    "an overwrite with a counter": (
        every(5, 150, lambda n: put_both(b"user/%04d" % n, b"user/0599")),
        "overwrote 151",
    ),
    "a load that is sent twice": (every(20, 2, lambda n: load(range(100))), "overwrote 100"),
    "paced batches": (every(1000, 10, lambda n: load(range(n, 600, 10))), None),
    "a job every minute": (every(60_000, 4, lambda n: load(range(120))), None),
    "an overwrite after loads of new keys": (
        every(20_000, 4, lambda n: load(range(1000 - 200 * n, 1200 - 200 * n))),
        "overwrote 200",
    ),
    "a delete of uneven speed": (
        [*every(1000, 3, lambda n: delete(range(n, 30, 3))), (LATER + 3000, delete(range(30, 330)))],
        "deleted 330",
    ),
    "a fast queue": (queue(4), None),
    "a slow queue": (queue(300), None),
    "a queue with two keys for each job": (queue_of_jobs_with(b"body/", b"jobs/"), None),
    "a queue with three keys for each job": (queue_of_jobs_with(b"body/", b"jobs/", b"meta/"), None),
    "a queue with a counter": (
        creations_that_also_update(b"job/", lambda n: b"count/jobs") + paced_deletes(b"job/%d"),
        None,
    ),
    "a queue whose producer updates other keys": (
        creations_that_also_update(b"job/", lambda n: b"user/%04d" % n) + paced_deletes(b"job/%d"),
        None,
    ),
    "a wipe beside an audit log and a counter": (
        creations_that_also_update(b"audit/", lambda n: b"user/count") + paced_deletes(b"user/%04d"),
        "deleted 300",
    ),
    "a wipe beside an audit log and updates": (
        creations_that_also_update(b"audit/", lambda n: b"user/%04d" % (599 - n % 300)) + paced_deletes(b"user/%04d"),
        "deleted 300",
    ),
    "a queue's worker deletes much else": ([*queue(300), (LATER + 20_000, delete(range(200)))], "deleted 200"),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", WRITES)
def test_only_writes_that_destroy_much_and_stand_out_are_incidents(tmp_path, name):
    writes, deed = WRITES[name]
    assert titles(write_group(tmp_path, FILLED + writes)) == ([f"One client {deed} keys"] if deed else [])


@pytest.mark.medium
def test_a_wipe_of_two_nested_prefixes_that_passes_for_a_queue_gets_a_line(tmp_path):
    def limits(folder, writes):
        verdict = judge([write_group(folder, writes)])
        return VerdictWithMassWrites(verdict, read_peer_traces(verdict)).limits

    wipe = [
        *every(1, 6, lambda n: load(range(n, 600, 6), b"app/user/"), 10),
        (20, load(range(50), b"app/order/")),
        (LATER - 1000, delete(range(50), b"app/order/")),
        *every(1000, 10, lambda n: delete(range(n, 600, 10), b"app/user/")),
        *every(1000, 10, lambda n: load(range(n, 600, 10), b"app/job/"), LATER - 500),
    ]
    (limit,) = limits(tmp_path / "wipe", wipe)
    assert "looks like a queue: 650 delete requests under" in limit and "app/" in limit
    assert not limits(tmp_path / "queue", queue(300))


def report_of_queue_and(folder, mistakes):
    verdict = judge([write_group(folder, [*FILLED, *queue(50), *mistakes], journals=[()] * 3)])
    return VerdictWithMassWrites(verdict, read_peer_traces(verdict))


@pytest.mark.medium
def test_an_accident_of_a_queues_worker_is_counted_and_undone_without_the_queue(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Jobs are deleted between the two batches, so their times alone do not select the accident.
    report = report_of_queue_and(tmp_path / "disks", every(200, 2, lambda n: delete(range(n, 300, 2)), LATER + 3210))
    (incident,) = report.verdict.incidents
    assert (incident.keys, incident.until_ms - incident.since_ms) == (300, 200) and "all under user/" in incident.text
    assert "leave out 20 deletes" in incident.text and not incident.doubt
    code, out, _ = run(*shlex.split(incident.undo)[2:])
    assert code == 0 and "INCOMPLETE" not in out, out
    saved = [json.loads(line)["key"] for line in (tmp_path / "undo.jsonl").read_text().splitlines()]
    assert saved == [f"user/{n:04}" for n in range(300)]
    usual, left_out = report.limits
    assert "queue: 130 delete requests" in usual and "not counting 320" in usual and "leave out 20 deletes" in left_out


@pytest.mark.medium
@pytest.mark.parametrize("prefixes", [[b"job/old/"], [b"user/", b"order/"]], ids=["the queue's prefix", "two prefixes"])
def test_an_accident_that_no_prefix_separates_from_a_queue_says_so(tmp_path, prefixes):
    writes = [(20, load(range(300), prefix)) for prefix in prefixes if prefix != b"user/"]
    writes += [(LATER + 3210, delete(range(300), prefix)) for prefix in prefixes]
    (incident,) = report_of_queue_and(tmp_path, writes).verdict.incidents
    assert incident.keys == 300 * len(prefixes) + 20 and "--prefix" not in incident.undo
    assert "may include usual work" in incident.text


@pytest.mark.medium
def test_one_delete_under_another_prefix_does_not_take_the_place_of_an_accident(tmp_path):
    wipe = [(20, load(range(300), b"job/old/")), (LATER + 3210, delete(range(300), b"job/old/"))]
    (incident,) = report_of_queue_and(tmp_path, [*wipe, (LATER + 3210, delete(range(1)))]).verdict.incidents
    assert incident.keys == 321 and "--prefix" not in incident.undo and "may include usual work" in incident.text


@pytest.mark.medium
@pytest.mark.parametrize("strays", [0, 4])
def test_a_sample_of_a_busy_queue_does_not_hide_an_accident_that_is_too_small_for_a_spike(tmp_path, strays):
    writes = every(1000, 30, lambda n: load(range(40 * n, 40 * n + 40), b"job/"), LATER - 500)
    writes += every(1000, 30, lambda n: delete(range(40 * n, 40 * n + 40), b"job/"))
    # These are in the sample, and under the accident's prefix.
    writes += [(LATER + 28_010 - 1000 * n, delete([250 + n])) for n in range(strays)]
    writes += [(LATER + 27_300 - n, load([5000 + 2 * n, 5001 + 2 * n])) for n in range(strays)]
    verdict = judge([write_group(tmp_path, [*FILLED, *writes, (LATER + 3010, delete(range(200)))])])
    report = VerdictWithMassWrites(verdict, read_peer_traces(verdict))
    (limit,) = report.limits
    assert [incident.keys for incident in report.verdict.incidents] == [1400 + strays]
    assert "may include usual work" in limit


@pytest.mark.medium
@pytest.mark.parametrize(
    ("stray", "after_jobs_ms"),
    [([b"user/9999"], 210), ([b"user/9999"], 10), ([b"job/9999", b"user/0500"], 210)],
    ids=["absent key", "in the time bucket of jobs", "mixed batch"],
)
def test_a_stray_delete_does_not_hide_an_accident_beside_a_queue_with_two_prefixes(tmp_path, stray, after_jobs_ms):
    def jobs(n):
        return range(25 * n, 25 * n + 25)

    def delete_jobs(n):
        return p.Transact((), delete(jobs(n), b"body/").steps + delete(jobs(n), b"job/").steps)

    writes = [*FILLED, (20, load([9999], b"job/")), *every(1000, 30, delete_jobs)]
    writes += every(1000, 30, lambda n: load(jobs(n), b"body/"), LATER - 500)
    writes += every(1000, 30, lambda n: load(jobs(n), b"job/"), LATER - 499)
    writes.append((LATER + 3210, delete(range(200))))
    writes += [(LATER + 28_000 + after_jobs_ms, p.Transact((), tuple(map(p.DeleteStep, stray))))]
    verdict = judge([write_group(tmp_path, writes)])
    (incident,) = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).verdict.incidents
    assert incident.keys >= 200 and "may include usual work" in incident.text


@pytest.mark.medium
@pytest.mark.parametrize(("pause_ms", "jobs"), [(1000, 20), (3000, 50)])
def test_an_accident_of_several_seconds_is_undone_without_the_jobs_of_those_seconds(tmp_path, pause_ms, jobs):
    writes = every(1, 12, lambda n: load(range(300 * n, 300 * n + 300)), 10)
    writes += every(pause_ms, 30, lambda n: load(range(jobs * n, jobs * n + jobs), b"job/"), LATER - 500)
    writes += every(pause_ms, 30, lambda n: delete(range(jobs * n, jobs * n + jobs), b"job/"))
    writes += every(500, 12, lambda n: delete(range(300 * n, 300 * n + 300)), LATER + 5210)
    verdict = judge([write_group(tmp_path, writes)])
    (incident,) = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).verdict.incidents
    assert incident.keys == 3600 and "--prefix user/" in incident.undo


@pytest.mark.medium
def test_the_pauses_of_a_queue_count_for_its_usual_rate(tmp_path):
    writes = every(1, 12, lambda n: load(range(300 * n, 300 * n + 300)), 10)
    writes += [(30, load(range(9000, 9250), b"job/")), (LATER + 21_010, delete(range(9000, 9250), b"job/"))]
    writes += every(5000, 16, lambda n: load(range(50 * n, 50 * n + 50), b"job/"), LATER - 500)
    writes += every(5000, 16, lambda n: delete(range(50 * n, 50 * n + 50), b"job/"))
    writes += every(500, 12, lambda n: delete(range(300 * n, 300 * n + 300)), LATER + 21_210)
    verdict = judge([write_group(tmp_path, writes)])
    (incident,) = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).verdict.incidents
    assert incident.keys >= 3600 + 250 and "--prefix" not in incident.undo


def test_deletes_of_different_keys_are_no_habit(tmp_path):
    writes = every(1, 4, lambda n: load(range(100), b"%d" % n), 10) + every(
        20_000, 4, lambda n: delete(range(100), b"%d" % n)
    )
    assert titles(write_group(tmp_path, writes)) == ["One client deleted 100 keys"] * 4


def test_a_delete_of_the_rest_is_no_repetition_of_narrower_ones(tmp_path):
    writes = every(1, 5, lambda n: load(range(100), b"%d" % n), 10)
    writes += every(20_000, 3, lambda n: delete(range(100), b"%d" % (n + 1)))
    writes += every(1, 2, lambda n: delete(range(100), b"%d" % (4 * n)), LATER + 60_000)
    assert titles(write_group(tmp_path, writes))[0] == "One client deleted 200 keys"


def test_a_steady_load_is_not_replayed(tmp_path, monkeypatch):
    monkeypatch.delattr(unusual_writes, "list_runs")
    assert titles(write_group(tmp_path, WRITES["paced batches"][0])) == []


@pytest.mark.medium
@pytest.mark.parametrize("is_queue", [True, False])
def test_a_long_burst_of_steady_deletes_is_replayed_unless_a_sample_is_a_queue(tmp_path, monkeypatch, is_queue):
    def keys(n):
        return range(20 * n, 20 * n + 20)

    replayed_ms = []

    def list_runs_and_note(*args, around, **options):
        replayed_ms.append(around[1] - around[0])
        return list_runs(*args, around=around, **options)

    monkeypatch.setattr(unusual_writes, "list_runs", list_runs_and_note)
    # Either the keys are created shortly before their deletion, or an application is busy with other keys.
    writes = every(1000, 50, lambda n: load(keys(n), b"user/" if is_queue else b"order/"), LATER - 500)
    writes += every(1000, 50, lambda n: delete(keys(n))) + (
        [] if is_queue else every(1, 50, lambda n: load(keys(n)), 10)
    )
    verdict = judge([write_group(tmp_path, writes)])
    report = VerdictWithMassWrites(verdict, read_peer_traces(verdict))
    if is_queue:
        assert not report.verdict.incidents and sum(replayed_ms) < 15_000
        (limit,) = report.limits
        assert "1,000 delete requests under" in limit and "user/" in limit
    else:
        assert [one.title for one in report.verdict.incidents] == ["One or more clients deleted 1,000 keys"]


@pytest.mark.medium
def test_a_slow_queue_with_many_prefixes_passes_by_its_sample(tmp_path, monkeypatch):
    def keys(n):
        return [prefix + b"%d" % n for prefix in (b"body/", b"job/", b"meta/", b"state/", b"tags/")]

    replayed_ms = []

    def list_runs_and_note(*args, around, **options):
        replayed_ms.append(around[1] - around[0])
        return list_runs(*args, around=around, **options)

    monkeypatch.setattr(unusual_writes, "list_runs", list_runs_and_note)
    writes = every(1000, 200, lambda n: p.Transact((), tuple(p.SetStep(key, b"x") for key in keys(n))), LATER - 500)
    writes += every(1000, 200, lambda n: p.Transact((), tuple(map(p.DeleteStep, keys(n)))))
    assert titles(write_group(tmp_path, writes)) == [] and 0 < sum(replayed_ms) < 60_000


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
    scope = discover_peers([write_group(folder, (), journals)])
    disks = read_disk_facts(scope.places)
    for peer in running:
        disks[peer].facts = replace(disks[peer].facts, running=True)
    members = classify_disks(disks, scope)
    incidents = collect_incidents(members, None, [], process_runs_by_disk_path(disks, members, {}))
    return [one for one in incidents if one.kind == "outage"]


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
    traces[0].journal.append(traces[0].journal[-2] | {"time_ms": NOON_MS + 11_900})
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
