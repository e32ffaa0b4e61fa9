"""A peer's output never blocks it, whether that goes to a pipe, a socket, a terminal or a file."""

from __future__ import annotations

import io
import json
import os
import socket
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from shardkv.peer import output
from shardkv.peer.output import QueuedStream
from shardkv.peer.replica import FATAL_EXIT_CODE
from shardkv.store.failpoints import EXIT_CODE
from shardkv.tools.cluster.files.settings import write_peer_settings
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import child_environment
from tests.support.waiting import LIMIT_S


class HangingFile(io.StringIO):
    """A file whose disk hangs until `goes_on` is set. Like every file, it claims to be ready."""

    def __init__(self) -> None:
        super().__init__()
        self.entered, self.goes_on = threading.Event(), threading.Event()

    def write(self, text: str) -> int:
        self.entered.set()
        assert self.goes_on.wait(LIMIT_S)
        return super().write(text)


def fill(descriptor: int) -> None:
    os.set_blocking(descriptor, False)
    with suppress(BlockingIOError):
        for _ in range(1 << 20):
            os.write(descriptor, b"\n" * 512)
    os.set_blocking(descriptor, True)


@pytest.fixture(params=["pipe", "socket", "terminal"])
def blocked(request) -> Iterator[tuple[int, int]]:
    """The reading and the writing descriptor of something to which a write would block."""
    if request.param == "terminal":
        reader, writer = os.openpty()
        termios.tcflow(writer, termios.TCOOFF)
    else:
        reader, writer = os.pipe() if request.param == "pipe" else (end.detach() for end in socket.socketpair())
        fill(writer)
    yield reader, writer
    os.close(reader)
    os.close(writer)


def test_a_line_is_written_when_print_returns(monkeypatch):
    monkeypatch.setattr(output, "WRITE_WAIT_S", LIMIT_S)
    stream = QueuedStream(file := io.StringIO(), str)
    for number in range(20):
        print("line", number, file=stream)
        assert file.getvalue().endswith(f"line {number}\n")
    stream.end()


def test_lines_wait_for_a_blocked_reader_and_the_descriptor_stays_blocking(blocked, monkeypatch):
    monkeypatch.setattr(output, "WRITE_WAIT_S", 1e6)  # the caller must not wait at all
    reader, writer = blocked
    with open(writer, "w", closefd=False) as file:
        stream = QueuedStream(file, str)
        print("first\nsecond", file=stream, flush=True)
        assert not stream.wait(0) and os.get_blocking(writer)
        if os.isatty(writer):
            termios.tcflow(writer, termios.TCOON)
        read = b""
        while b"second" not in read:
            read += os.read(reader, 1 << 16)
        assert read.split() == [b"first", b"second"] and stream.wait(LIMIT_S)
        stream.end()


def test_the_oldest_lines_are_dropped_and_counted_while_a_file_hangs(monkeypatch):
    monkeypatch.setattr(output, "MAX_QUEUED_CHARACTERS", 12)
    stream = QueuedStream(file := HangingFile(), lambda text: f"<{text}>\n")
    print(100, file=stream)
    assert file.entered.wait(LIMIT_S)
    for number in range(101, 200):
        print(number, file=stream)
    file.goes_on.set()
    assert stream.wait(LIMIT_S)
    notice = "<lines dropped here, because the output was blocked: 96>"
    assert file.getvalue().splitlines() == ["100", notice, "197", "198", "199"]
    stream.end()


PROGRAM = """
import logging, sys, threading, warnings
from shardkv.peer.replica import die
from shardkv.store.failpoints import UNNAMED_WRITE_STEP
from shardkv.tools.serve import main

logging.basicConfig()

async def run(settings, on_event, stop):
    on_event({{"event": "leader"}})
    logging.error("logged")
    warnings.warn("warned")
    (thread := threading.Thread(target=lambda: 1 / 0)).start()
    thread.join()
    {end}

def create(settings):
    (settings.directory / "log").mkdir(parents=True)

sys.exit(main([sys.argv[1], "--json", "--new", "--failpoints=job.begin=exit"], lambda settings: (run, create)))
"""
ENDS = {
    "return": 0,
    "raise KeyError('a bug')": 1,
    "die('peer', on_event, KeyError('a bug'))": FATAL_EXIT_CODE,
    "UNNAMED_WRITE_STEP.begin.reach()": EXIT_CODE,
}


def start(folder, end, **streams) -> subprocess.Popen[bytes]:
    write_peer_settings(folder, Layout(ctrl_peers=1).local_manifest().settings(folder, 0, 0), folder)
    file = folder / "server-0-0.toml"
    return subprocess.Popen([sys.executable, "-c", PROGRAM.format(end=end), file], env=child_environment(), **streams)


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("blocked", ["pipe"], indirect=True)
@pytest.mark.parametrize("end", ENDS)
def test_a_peer_whose_output_nobody_reads_runs_and_ends_with_its_exit_code(tmp_path, blocked, end):
    with ExitStack() as undo:
        peer = undo.enter_context(start(tmp_path, end, stdout=blocked[1], stderr=blocked[1]))
        undo.callback(peer.kill)
        assert peer.wait(LIMIT_S) == ENDS[end]


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("blocked", ["pipe"], indirect=True)
def test_the_line_of_a_failpoint_is_written_though_standard_error_is_blocked(tmp_path, blocked):
    with ExitStack() as undo:
        peer = undo.enter_context(
            start(tmp_path, "UNNAMED_WRITE_STEP.begin.reach()", stdout=subprocess.PIPE, stderr=blocked[1])
        )
        undo.callback(peer.kill)
        lines = peer.communicate(timeout=LIMIT_S)[0].splitlines()
    assert [json.loads(line)["event"] for line in lines[-2:]] == ["leader", "failpoint"]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["die('peer', report, OSError('it hangs'))", "UNNAMED_WRITE_STEP.begin.reach()"])
def test_a_sudden_exit_waits_for_the_queue(end):
    program = f"""
import os, sys
from shardkv.peer import output, replica
from shardkv.peer.replica import die
from shardkv.store.failpoints import UNNAMED_WRITE_STEP
from shardkv.tools import serve

def wait(stream, timeout_s):
    if timeout_s > output.WRITE_WAIT_S:
        os.write(1, b"it waits")
    return True

replica.FATAL_LOG_TIMEOUT_S = output.EXIT_FLUSH_TIMEOUT_S = {LIMIT_S}
output.QueuedStream.wait, sys.stdout = wait, output.QueuedStream(sys.stderr, str)
serve._arm_failpoints("job.begin=exit", report := serve.EventWriter(False))
{end}
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=LIMIT_S).stdout == b"it waits"
