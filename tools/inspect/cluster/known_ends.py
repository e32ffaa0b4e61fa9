"""Evidence from outside a peer's disk (its event log, a failed test's record) of how its processes ended.
`timeline.peer_runs` matches it to the peer's runs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from shardkv.tools.inspect.cluster.discovery import canonical_peer_path
from shardkv.tools.inspect.cluster.event_log import EventLogSummary
from shardkv.tools.inspect.cluster.scenario_record import (
    EXIT_AT_CRASH_POINT,
    EXIT_BY_ERROR,
    EXIT_BY_TEST_STEP,
    read_record,
)


@dataclass(frozen=True)
class KnownProcessExit:
    """The end of one of a peer's processes, at the wall time `time_ms`.

    `how` is "error" if the peer logged one, "kill" if a test killed it as a fault, and "teardown" if it still ran when
    its test ended. It is "stop" if the peer logged a clean stop. `text` is the error, or else the timeline's words for
    the event.
    """

    how: Literal["error", "kill", "teardown", "stop"]
    time_ms: int
    text: str
    is_exact: bool = True
    """If false, the process ended at an unknown time after `time_ms`."""
    launched_ms: int = 0
    """When the process was launched, if that is known. A run that started earlier belongs to another process."""
    had_started: bool = True
    """Whether the process is known to have read its disk."""
    boot: int = 0
    """Of a stop: the number of the start that it ends."""


def known_process_exits(place: Path, events: EventLogSummary | None) -> list[KnownProcessExit]:
    """Return the recorded ends of the processes of the peer at `place`: the fatal errors and the stops in its event
    log summary `events`, and the ends that a failed test has recorded."""
    deaths = events.deaths if events else ()
    logged = [KnownProcessExit("error", one.time_ms, one.why, one.is_exact, one.launched_ms, one.ran) for one in deaths]
    logged += (
        KnownProcessExit("stop", run.time_ms, "stops cleanly: logs/ records that, but this disk does not", boot=boot)
        for boot, run in (events.runs if events else {}).items()
        if run.has_stopped
    )
    return [*logged, *_exits_recorded_by_test(canonical_peer_path(place))]


def _exits_recorded_by_test(place: Path) -> Iterator[KnownProcessExit]:
    """Yield the ends in the record that a failed test has left beside the directory."""
    if (record := read_record(place.parent)) is None:
        return
    for known in record.exits:
        if known.peer == place.name and known.how in (EXIT_BY_TEST_STEP, EXIT_AT_CRASH_POINT):
            yield KnownProcessExit("kill", known.time_ms, f"is down: {known.why}")
        elif (
            known.peer == place.name and known.how == EXIT_BY_ERROR and record.is_virtual
        ):  # a real peer logs its errors
            yield KnownProcessExit("error", known.time_ms, known.why.removeprefix("it ended with "))
    if place.name in record.running:
        yield KnownProcessExit("teardown", record.end_ms, "still runs when its test ends")
