"""A peer that dies of a fatal signal says so, and whoever reads its log finds the cause."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from shardkv.tools.cluster.processes import PeerProcess, last_error
from shardkv.tools.inspect.cluster.event_log import _summarize_events
from shardkv.tools.testkit.harness.crash_points import DOWN_REASON_KILLED
from shardkv.tools.testkit.harness.peer_exits import unexpected_exits

DIES = """
import resource, signal, sys
from shardkv.peer.fatal_signals import reporting_fatal_signals
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
def read_page():
    signal.raise_signal(int(sys.argv[1]))
with reporting_fatal_signals():
    read_page()
"""
IMPORTED = '{"event":"imported","time":1}\n'


def die_of(number, stderr):
    done = subprocess.run([sys.executable, "-E", "-c", DIES, str(int(number))], stderr=stderr, text=True, timeout=60)
    assert done.returncode == -number
    return done.stderr


@pytest.mark.medium
@pytest.mark.parametrize(
    ("number", "name"),
    [(signal.SIGSEGV, "Segmentation fault"), (signal.SIGBUS, "Bus error"), (signal.SIGABRT, "Aborted")],
)
def test_each_reader_of_the_log_names_the_signal_and_the_line(tmp_path, number, name):
    cause = f"a fatal signal: {name} (<string>, line 6, in read_page)"
    survived = 'Traceback (most recent call last):\n  File "a.py", line 1, in f\nValueError: survived\n'
    log = IMPORTED + survived + die_of(number, subprocess.PIPE)
    assert last_error(log) == cause
    assert [death.why for death in _summarize_events(tmp_path, log.splitlines()).deaths] == [cause]
    process = PeerProcess("server-1-0", tmp_path)
    process.log_file.parent.mkdir(exist_ok=True)
    process.log_file.write_text(log)
    for ended_by_test in {}, {("server-1-0", 0): DOWN_REASON_KILLED}:  # the kill has met a dying peer
        (end,) = unexpected_exits(process, ended_by_test)
        assert end.why == f"it ended with {cause}" and "read_page" in end.traceback


@pytest.mark.medium
@pytest.mark.linux("a second descriptor of a pipe")
def test_a_full_pipe_does_not_keep_a_dying_peer_alive():
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"), os.fdopen(writer, "wb"):
        os.set_blocking(writer, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writer, bytes(4096))
        os.set_blocking(writer, True)
        die_of(signal.SIGSEGV, writer)
