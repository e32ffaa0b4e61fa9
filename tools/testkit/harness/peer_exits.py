"""The exits of a real peer that the test has not ordered, and their causes, as the peer's log file shows them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from shardkv.peer.fatal_signals import FATAL_SIGNAL_HEADER
from shardkv.tools.cluster.cut_file import DISK_ERROR_EVENT
from shardkv.tools.cluster.peer_failures import TRACEBACK_WRITE_WAIT_S
from shardkv.tools.cluster.processes import POLL_S, PeerProcess, _parse_event, last_error
from shardkv.tools.inspect.cluster.event_log import TRACEBACK_HEADER
from shardkv.tools.testkit.harness.crash_points import DOWN_REASON_STOPPED, format_crash_reason


class PeerExit(NamedTuple):
    """One exit of a peer: when it happened and why.

    `traceback` is empty unless a bug or a fatal signal, such as SIGSEGV, was the cause. `is_planned` is true if the
    peer crashed at a point that the test had set. `is_error` is true if it ended with an error message.
    `has_met_disk_error` is true if the test's `disk_error` has made a commit of that process fail.
    """

    time_ms: int
    peer: str
    why: str
    traceback: str = ""
    is_planned: bool = False
    is_error: bool = False
    has_met_disk_error: bool = False


class _ProcessLog(NamedTuple):
    """The part of a peer's log file that one process wrote, from its start until the peer's next start.

    `events` are the structured lines, and `text` the others, such as those of a traceback.

    `after` and `upto` are byte offsets that match this part to a process that the test has started. When that process
    was started, the file's size was above `after` and at most `upto`.
    """

    after: int
    upto: int
    events: list[dict[str, Any]]
    text: list[str]


def unexpected_exits(process: PeerProcess, ended_by_test: Mapping[tuple[str, int], str]) -> Iterator[PeerExit]:
    """Read the log file of a real peer, and yield each exit that was not simply a kill or stop by the test.

    `ended_by_test` says how the test has ended each process that it killed or stopped. All processes of one peer append
    to the same log file, so a key identifies a process by the peer's name and the file's size when the process was
    started.
    """
    if not process.log_file.exists():  # as for a peer that was never started
        return
    is_running, runs = _read_process_logs(process)
    for run in runs:
        has_fatal_signal = any(FATAL_SIGNAL_HEADER in line for line in run.text)
        # The last run of a running peer has no exit yet, unless it only takes long to die, as with a core dump.
        if is_running and run is runs[-1] and not has_fatal_signal:
            return
        orders = (
            how for (name, at), how in ended_by_test.items() if name == process.name and run.after < at <= run.upto
        )
        ordered_end = next(orders, "")
        last = {event["event"]: event for event in run.events}
        time_ms = int(run.events[-1].get("time", 0))
        # A peer logs "failpoint" before a planned crash, "error" before it exits with a message, and "stopped" at a
        # clean end. It also logs tracebacks of tasks whose failure it survives. So a traceback is not the cause if the
        # peer then stopped cleanly, or lived until the test killed it. But a stop by the test runs the peer's shutdown,
        # in which a bug can still strike.
        may_have_died = ordered_end in ("", DOWN_REASON_STOPPED) and "stopped" not in last
        # No peer survives a fatal signal, so that is the cause whatever else has happened.
        if "failpoint" in last and not has_fatal_signal:
            yield PeerExit(time_ms, process.name, format_crash_reason(last["failpoint"]["point"]), is_planned=True)
        elif (text := _logged_traceback(run)) and (may_have_died or has_fatal_signal):
            if run is runs[-1]:  # a traceback has no time of its own, but this one is the file's last write
                time_ms = max(time_ms, process.log_file.stat().st_mtime_ns // 10**6)
            why = last_error(text)
            # SIGINT leaves a traceback too, but is no bug.
            is_signal = why.startswith("KeyboardInterrupt")  # tidy: Python's words
            yield PeerExit(time_ms, process.name, f"it ended with {why}", "" if is_signal else text)
        elif "error" in last:
            why = str(last["error"].get("text")).removeprefix(f"{process.name}: ")
            why = f"it ended with an error: {why}"
            yield PeerExit(time_ms, process.name, why, is_error=True, has_met_disk_error=DISK_ERROR_EVENT in last)
        elif not ordered_end:
            why = "a command or a signal stopped it" if "stopped" in last else "something killed it after this event"
            yield PeerExit(time_ms, process.name, why)


def _read_process_logs(process: PeerProcess) -> tuple[bool, list[_ProcessLog]]:
    """Return whether the peer runs, and the runs in its log file. After a traceback, give it `TRACEBACK_WRITE_WAIT_S`
    to exit."""
    until = time.monotonic() + TRACEBACK_WRITE_WAIT_S
    while True:
        is_running = process.is_running()
        runs = _split_by_process(process.log_file.read_bytes())
        seems_to_be_dying = is_running and runs and _logged_traceback(runs[-1])
        if not seems_to_be_dying or time.monotonic() >= until:
            return is_running, runs
        time.sleep(POLL_S)


def _split_by_process(log: bytes) -> list[_ProcessLog]:
    runs: list[_ProcessLog] = []
    offset = 0
    for line in log.splitlines(keepends=True):
        kind = (event := _parse_event(line) or {}).get("event")
        # This is the first event that each process logs.
        if kind == "imported":
            # -1, because the first process was started when the file's size was 0.
            runs.append(_ProcessLog(runs[-1].upto if runs else -1, offset, [], []))
        # Lines before the first start belong to no run.
        if runs and kind is None:
            runs[-1].text.append(line.decode(errors="replace"))
        elif runs:
            runs[-1].events.append(event)
        offset += len(line)
    return runs


def _logged_traceback(run: _ProcessLog) -> str:
    """Return the run's plain text if that has a traceback or the report of a fatal signal, or else ""."""
    text = "".join(run.text)
    return text.rstrip() if TRACEBACK_HEADER in text or FATAL_SIGNAL_HEADER in text else ""
