"""Which run a logged error belongs to, in the timeline and in the verdict's incidents alike."""

import pytest

from shardkv import disks
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.disks import write_event_log
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, journal_record

TRACEBACK = ["Traceback (most recent call last):", '  File "a.py", line 1, in f', "KeyError: 7"]
THREE_RUNS = [journal_record(10_000 * boot, "start", 1, boot=boot) for boot in (1, 2, 3)]


@pytest.fixture(autouse=True)
def _no_processes():
    with read_in_process():
        yield


def start(boot):
    return [
        {"event": "imported", "time": NOON_MS + 10_000 * boot - 100},
        {"event": "recovered", "time": NOON_MS + 10_000 * boot + 1, "boot": boot, "term": 1},
    ]


def error(ms, text, code=3):
    return {"event": "error", "time": NOON_MS + ms, "text": text, "exit": code}


def write_peer(folder, peer, journal, events):
    PeerBuilder(peer, journal=journal).write(folder)
    write_event_log(folder, f"server-1-{peer}", *events)


def ends(folder):
    """Return the number of the start, the time and the beginning of the text for each crash and error."""
    events = (event for event in disks.open(folder).timeline() if event.kind in ("crash", "error"))
    return [(event.boot, event.time_ms - NOON_MS, event.text.partition(" between")[0][:30]) for event in events]


def test_each_error_ends_the_run_in_which_it_was_logged(tmp_path):
    events = [*start(1), error(12_000, "first"), *start(2), *start(3), error(33_000, "third")]
    write_peer(tmp_path, 0, THREE_RUNS, events)
    assert ends(tmp_path) == [
        (1, 12_000, "ends with an error: first"),
        (2, 20_000, "crashed or was killed"),
        (3, 33_000, "ends with an error: third"),
    ]


@pytest.mark.parametrize(
    "refused",
    [[error(15_000, "bad", code=2)], [{"event": "imported", "time": NOON_MS + 14_900}, error(15_000, "bad")]],
    ids=["wrong settings", "a port in use"],
)
def test_a_refused_start_is_not_the_end_of_the_run_before_it(tmp_path, refused):
    write_peer(tmp_path, 0, THREE_RUNS[:2], [*start(1), *refused, *start(2)])
    assert ends(tmp_path)[:2] == [(1, 10_000, "crashed or was killed"), (None, 15_000, "cannot start: bad")]


def test_an_error_that_the_journal_outlasts_is_not_the_end(tmp_path):
    journal = [THREE_RUNS[0], journal_record(18_000, "pre-candidate", 1), THREE_RUNS[1]]
    write_peer(tmp_path, 0, journal, [*start(1), error(12_000, "ouch"), *start(2)])
    assert ends(tmp_path)[:2] == [
        (None, 12_000, "logs an error, and goes on: ou"),
        (1, 18_000, "crashed or was killed"),
    ]


@pytest.mark.parametrize(
    ("before", "text"), [([], "ends with an error"), (["Exception ignored in: <generator>"], "crashed or was killed")]
)
def test_a_traceback_ends_a_run_after_its_last_line_unless_python_ignored_it(tmp_path, before, text):
    journal = [THREE_RUNS[0], journal_record(18_000, "pre-candidate", 1), THREE_RUNS[1]]
    write_peer(tmp_path, 0, journal, [*start(1), *before, *TRACEBACK, *start(2)])
    assert ends(tmp_path)[0] == (1, 18_000, text)


def test_peers_that_logged_an_error_are_not_blamed_on_a_power_cut_after_their_restart(tmp_path):
    for peer in range(3):
        journal = [*THREE_RUNS[:2], journal_record(25_000, "stop", 1, boot=2)]
        write_peer(tmp_path, peer, journal, [*start(1), error(12_000, f"server-1-{peer}: no log/"), *start(2)])
    (together,) = (one for one in judge([tmp_path]).incidents if one.kind == "ended-together")
    assert together.title == "All 3 peers exited with an error"
    assert together.cause == 'server-1-0, server-1-1 and server-1-2 exited with the error "no log/"'
