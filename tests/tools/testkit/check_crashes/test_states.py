"""The states and verdicts of `check_crashes(..., folder=)`."""

import json
import os
import re
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.testing import NotSimulated
from shardkv.tools.testkit.check_crashes.forks import ForkRunner
from shardkv.tools.testkit.check_crashes.replay import AcknowledgedProgress, PowerCutReplay
from shardkv.tools.testkit.check_crashes.strace_parser import FAULTS_BEGIN_MARK, TraceParser
from shardkv.tools.testkit.powercut.disk import BEGIN, END, NameChanges, NewNode, ProgramOutputMark, Step, Sync, Write
from tests.support.pages import ROOT
from tests.tools.testkit.check_crashes.corpus import CASES, sync
from tests.tools.testkit.world.brute_force import do, files_in, prepare, random_program


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("sweep")
def test_a_user_who_is_not_root_gets_the_right_verdicts():
    command = [sys.executable, "-m", "tests.tools.testkit.check_crashes.verdicts"]
    user, verdicts = json.loads(subprocess.check_output(command, cwd=ROOT))
    assert user != 0 and verdicts == {name: case[0] for name, case in CASES.items()}


@pytest.mark.system
@pytest.mark.parametrize("seed", range(0, 25, 2))
def test_the_states_are_those_of_the_brute_force_model(sweep, folder, monkeypatch, seed):
    def action(acknowledge):
        for call in calls:
            do(*call)
            acknowledge(None)

    calls, expected = random_program(seed)[:2]
    tried = [set() for _ in expected]
    monkeypatch.setattr(
        ForkRunner, "run", lambda _, check: tried[check.args[0].acknowledged].add(files_in(folder)) or [[], [], []]
    )
    prepare(folder)
    summary = sweep(None, action, lambda returned, acknowledged: Path("d").exists(), runs=1000)
    assert "all " in summary
    model = [states[0] for states in expected]
    assert tried == [set().union(*model[at : at + 2]) for at in range(len(model))]  # the next call may have begun


@pytest.mark.parametrize(
    ("node", "late", "left"),
    [(1, Write(1, 0, b"b"), {b"a", b"b"}), (0, NameChanges(0, (("f", None),)), {b"", b"\0", b"a", None})],
)
def test_a_sync_does_not_cover_a_call_that_is_made_while_it_runs(node, late, left):
    actions = [
        ProgramOutputMark(FAULTS_BEGIN_MARK),
        NewNode(1, False),
        NameChanges(0, (("f", 1),)),
        Sync(0),
        Write(1, 0, b"a"),
        Sync(node),
        late,
    ]
    steps = [Step(call, moment, action) for call, action in enumerate(actions) for moment in (BEGIN, END)]
    steps.append(steps.pop(-3))
    replay = PowerCutReplay(
        SimpleNamespace(steps=steps, lines={}, targets={}), AcknowledgedProgress(), set()
    ).advance_to(len(steps))
    assert {replay.tree(state).get("f", [None])[0] for state in replay.states()} == left


@pytest.mark.parametrize("real", [b"ab", b"ba"])
@pytest.mark.linux("check_crashes with a folder")
def test_overlapping_appends_get_the_order_that_the_file_has(folder, tmp_path, real):
    (folder / "f").write_bytes(real)
    (trace := tmp_path / "trace").write_text(
        '1 open("\\x66", O_WRONLY|O_CREAT|O_APPEND) = 9\n'
        '1 write(9, "\\x61", 1 <unfinished ...>\n'
        '2 write(9, "\\x62", 1) = 1\n'
        "1 <... write resumed>) = 1\n"
    )
    (watcher := TraceParser(folder, {}, -1)).read(trace)
    assert (
        PowerCutReplay(watcher, AcknowledgedProgress(), set()).advance_to(len(watcher.steps)).tree()["f"].content
        == real
    )


@pytest.mark.system
def test_threads_may_append_to_one_file(sweep):
    def append(letter):
        with open("log", "ab", 0) as file:
            file.writelines(f"{letter}{number};".encode() for number in range(30))

    def action():
        with ThreadPoolExecutor() as pool:
            list(pool.map(append, "abc"))

    assert "a sample of 1 " in sweep(None, action, lambda: Path("log").read_text().count(";") == 90, runs=1)


def many_files(count):
    for number in range(count):
        Path(f"f{number}").write_text("x")
        sync(f"f{number}")


@pytest.mark.system
def test_ten_times_the_calls_take_at_most_ten_times_the_memory(sweep, monkeypatch):
    monkeypatch.setattr("gc.get_objects", list)  # its list would be the peak
    peaks = []
    for count in (20, 200):
        tracemalloc.start()
        try:
            assert "a sample of 8 " in sweep(
                None, lambda count=count: many_files(count), lambda: not Path("g").exists()
            )
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] <= 10 * peaks[0]


@pytest.mark.system
@pytest.mark.parametrize(
    ("limit", "value", "size"), [("MAX_RECORDED_CALLS", 500, 1), ("MAX_RECORDED_BYTES", 1 << 20, 50_000)]
)
def test_a_recording_is_stopped_at_its_limit(sweep, monkeypatch, tmp_path, limit, value, size):
    def action():
        fd = os.open("f", os.O_WRONLY | os.O_CREAT)
        for _ in range(10**9 // max(size, 1000)):
            os.pwrite(fd, bytes(size), 0)
        (tmp_path / "ended").touch()

    monkeypatch.setattr(f"shardkv.tools.testkit.check_crashes.forks.{limit}", value)
    with pytest.raises(NotSimulated, match=r"limit of (500 file calls|1 MiB)"):
        sweep(None, action, lambda: None)
    assert not (tmp_path / "ended").exists()


@pytest.mark.system
@pytest.mark.parametrize("options", [{}, {"folder": None}], ids=["forks", "world"])
def test_each_failure_has_its_line_also_beyond_those_shown_in_full(sweep, options):
    def action():
        for name in "abcde":
            Path(name).touch()
            sync(".")

    def check():
        count = len(os.listdir())
        assert count != 1
        assert count != 2
        assert count != 3
        assert count != 4

    with pytest.raises(AssertionError) as raised:
        sweep(lambda: None, action, check, runs=50, **options)
    lines = re.findall(r"raised at test_states.py:(\d+)", str(raised.value))
    assert sorted(int(line) - check.__code__.co_firstlineno for line in lines) == [2, 3, 4, 5]
    assert "also: AssertionError" in str(raised.value)
