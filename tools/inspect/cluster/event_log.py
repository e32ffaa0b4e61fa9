"""Summarizes a peer's event log (`logs/NAME.jsonl`): its last start and term, its fatal errors, and its starts on old
copies of its disk."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, pairwise
from pathlib import Path
from typing import NamedTuple, TextIO

from shardkv.peer.fatal_signals import FATAL_SIGNAL_HEADER
from shardkv.places import log_file, parse_peer_name
from shardkv.tools.common.failure import EXIT_USAGE
from shardkv.tools.inspect.cluster.discovery import canonical_peer_path
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.text.formatting import Row

READ_BLOCK_CHARS = 1 << 18
MAX_LINE_CHARS = 1 << 20
"""A longer line may be read as several. No event is that long, but a file that is emptied under a writer which does not
append begins with as many zero bytes as it had."""
TRACEBACK_HEADER = "Traceback (most recent call last):"
NONFATAL_TRACEBACK_PREFIXES = ("Exception ignored", "Exception in thread")
"""Python prints one of these before the traceback of an exception that does not end the process."""
CHAINED_TRACEBACK_PREFIXES = ("During handling of the above exception", "The above exception was the direct cause")
"""Python prints one of these between the tracebacks of chained exceptions."""
MAX_ERROR_TEXT_CHARS = 500
_KEY_EVENT = re.compile(r'"event"\s*:\s*"(?:imported|recovered|leader|follower|error|stopped|end)"')
"""The events that `_Summarizer` tells apart. Any other event shows only that its process was alive."""
_ESCAPED_LETTER = re.compile(r"\\u00[67]")
"""JSON's other spelling of a letter, which `_KEY_EVENT` would miss."""


@dataclass(frozen=True)
class FatalExit:
    """A peer process that ended with an error.

    `time_ms` is the time of the error if `is_exact`, and otherwise that of the last event before the error. `ran` is
    true if the process had read its disk, so that the journal records this start. `launched_ms` is the time of the
    process's first event, or 0 if that is not in the log.
    """

    time_ms: int
    why: str
    ran: bool
    launched_ms: int
    is_exact: bool


@dataclass(frozen=True)
class StaleDiskStart:
    """A start of a voter, at `time_ms`, on a disk that is older than the one its previous run left behind.

    `since_ms` is the time of the previous run's last event. `ahead` is true if this start found a later log entry than
    the previous start did. The disk may then be a copy made during the previous run, or a new disk that has run in
    between and logged its events elsewhere. `drop_false_stale_starts` clears `ahead` where the disk's journal rules
    out a new disk.
    """

    since_ms: int
    time_ms: int
    text: str
    ahead: bool


class LoggedRun(NamedTuple):
    """What a peer had logged in one run by `time_ms`: the last `term` that it followed, or 0, and whether it stopped.

    Neither proves a commit. A follower logs its term while it saves it, and a stop does not wait for a full disk. Since
    2.0.0, such a stop says so (`is_unsaved`).
    """

    time_ms: int
    term: int = 0
    has_stopped: bool = False
    is_unsaved: bool = False


@dataclass(frozen=True)
class EventLogSummary:
    """The summary of a peer's event log.

    `boot` (the number of starts) and `term` are what the peer found on its disk at its latest start, at `time_ms`.
    `term` is higher if the peer has been the leader since. `deaths` are the fatal errors, oldest first, and `dead` is
    true if no event follows the last of them. `stale_starts` are the starts on old copies of the disk. `unreadable`
    says why the file could not be read. `lacks_start` is true if it was read, and has no valid "recovered" event.
    `runs` has the latest run for each number of a start. `late_start` is the number of the file's first start if
    earlier ones are missing, and otherwise 0. `first_ms` is the time of the first start or numbered stop, or 0.
    If `is_from_stop`, the file lacks the latest start, and `boot` and `time_ms` are those of that run's stop.
    `last_ms` is the time of the file's last event. `has_run` is true if any event shows that the peer had a disk.
    """

    file: Path
    boot: int = 0
    term: int = 0
    time_ms: int = 0
    deaths: tuple[FatalExit, ...] = ()
    dead: bool = False
    stale_starts: tuple[StaleDiskStart, ...] = ()
    unreadable: str = ""
    lacks_start: bool = False
    runs: Mapping[int, LoggedRun] = field(default_factory=dict)
    late_start: int = 0
    first_ms: int = 0
    is_from_stop: bool = False
    last_ms: int = 0
    has_run: bool = False


def read_event_log(directory: Path) -> EventLogSummary | None:
    """Read the whole event log of the peer whose data is in `directory`. Return None if the cluster's directory has no
    event log for that peer."""
    directory = canonical_peer_path(directory)
    if parse_peer_name(directory.name) is None:
        return None
    file = log_file(directory.parent, directory.name)
    try:
        # An editor may have added a byte order mark.
        with file.open(encoding="utf-8-sig", errors="replace") as stream:
            return _summarize_events(file, _lines_that_matter(stream))
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        return EventLogSummary(file, unreadable=error.strerror or str(error))


def drop_false_stale_starts(
    event_logs: Mapping[Path, EventLogSummary | None], disks: Iterable[InspectedDisk]
) -> dict[Path, EventLogSummary | None]:
    """Return a copy of the event log summaries `event_logs` without the apparent rollbacks that were really a change to
    a new disk.

    A new disk counts its starts from 1 again, and its first start may be missing from the event log. The disk's journal
    has the time of that start, until the line is dropped for its age.
    """
    found = dict(event_logs)
    for disk in disks:
        if (summary := found.get(disk.place)) is None:
            continue
        journal = disk.facts.journal if disk.facts else ()
        first_ms = next((line.time_ms for line in journal if (line.boot, line.name) == (1, "start")), None)
        if first_ms is not None and 0 < summary.time_ms < first_ms:
            summary = replace(summary, boot=0, term=0)
        found[disk.place] = replace(summary, stale_starts=tuple(_stale_starts_on_disk(summary.stale_starts, first_ms)))
    return found


def _stale_starts_on_disk(stale_starts: Iterable[StaleDiskStart], first_ms: int | None) -> Iterator[StaleDiskStart]:
    for one in stale_starts:
        if first_ms is None or first_ms > one.time_ms:  # the current disk's journal does not cover this start
            yield one
        elif first_ms <= one.since_ms:
            yield replace(one, ahead=False)


def _lines_that_matter(stream: TextIO) -> Iterator[str]:
    """Yield the lines of an event log, without most of those that cannot change its summary."""
    while block := stream.read(READ_BLOCK_CHARS) + stream.readline(MAX_LINE_CHARS):
        marks = chain(_KEY_EVENT.finditer(block), _ESCAPED_LETTER.finditer(block))
        line_starts = sorted({0, *(block.rfind("\n", 0, mark.start()) + 1 for mark in marks)})
        for start, end in pairwise([*line_starts, len(block)]):
            first, newline, rest = block[start:end].partition("\n")
            yield from (first + newline).splitlines()
            yield from _from_last_dated_event(rest.splitlines())


def _from_last_dated_event(lines: list[str]) -> list[str]:
    """Return the end of `lines` that stands for them all. None of them may be a `_KEY_EVENT`.

    The last event with a time dates the run, and shows that its process has survived each traceback before it.
    """
    for at in reversed(range(len(lines))):
        if (event := _parse_event(lines[at])) and _int_field(event, "time"):
            return lines[at:]
    return lines


def _summarize_events(file: Path, lines: Iterable[str]) -> EventLogSummary:
    """Build the summary from the `lines` of an event log."""
    summarizer = _Summarizer()
    tracebacks = _Tracebacks()  # since the last event
    for line in chain(lines, ['{"event": "end"}']):  # the added event reveals a traceback at the end of the file
        if event := _parse_event(line):
            summarizer.add(event, tracebacks)
            tracebacks = _Tracebacks()
        else:
            tracebacks.add(line)
    return summarizer.summary(file)


class _Summarizer:
    """What the events of one file have shown so far. Each process logs "imported" first, and "recovered" when it has
    read its disk. The attributes without a comment are explained in `EventLogSummary` and `FatalExit`."""

    def __init__(self) -> None:
        self._boot = self._term = self._late_start = self._first_ms = self._launched_ms = 0
        self._now_ms = 0  # the time of the latest event
        self._boot_ms = 0  # the time of the event that `_boot` is from
        self._alive_ms = 0  # the last time at which a process had the disk open
        self._launches = 0  # the processes that have begun
        self._running = False  # whether the latest process has the disk open
        self._last_entry: list[int] = []  # what the latest start has found
        self._dead = self._is_from_stop = self._has_had_role = False
        self._lacks_start = True
        self._deaths: list[FatalExit] = []
        self._stale_starts: list[StaleDiskStart] = []
        self._runs: dict[int, LoggedRun] = {}

    def add(self, event: Row, tracebacks: _Tracebacks) -> None:
        """Take the next event, and the `tracebacks` between it and the one before."""
        kind = event["event"]
        # A traceback was fatal only if its process reported nothing after it. An "error" before it is the same death.
        if kind in ("imported", "end") and not self._dead and tracebacks.any_fatal:
            self._add_death(tracebacks.last_error(), is_exact=False)

        # The added event has no time, and a damaged line may have none.
        self._now_ms = _int_field(event, "time") or self._now_ms
        # Wrong settings end a new process before it reports "imported". That error does not belong to the process that
        # was killed before.
        if kind == "imported" or (kind == "error" and (self._dead or event.get("exit") == EXIT_USAGE)):
            self._launched_ms = self._now_ms
            self._running = False
        self._launches += kind == "imported"
        self._has_had_role |= kind in ("leader", "follower")  # a rotation may have removed the start
        if kind == "recovered":
            self._add_start(event)
        elif kind == "leader":
            # A peer stores its term before it leads, so its next start must find at least this one.
            self._term = _int_field(event, "term")
        elif kind == "follower" and self._running:
            self._runs[self._boot] = LoggedRun(self._now_ms, _int_field(event, "term"))
        elif kind == "stopped":
            self._add_stop(_int_field(event, "boot"), is_unsaved=event.get("saved") is False)
        elif kind == "error":
            self._add_death(_truncate_to_printable_line(str(event.get("text"))), is_exact=True)

        if self._running:
            self._alive_ms = self._now_ms
        if kind in ("error", "stopped"):
            self._running = False
        # The added event does not show that the peer is alive.
        if kind != "end":
            self._dead = kind == "error"

    def _add_death(self, why: str, *, is_exact: bool) -> None:
        self._deaths.append(FatalExit(self._now_ms, why, self._running, self._launched_ms, is_exact))
        self._dead = True

    def _add_start(self, event: Row) -> None:
        boot, last_entry = _int_field(event, "boot"), _int_list_field(event, "last")
        if older := _stale_disk_evidence(event, self._boot, self._term):
            # Without the previous start, nothing says where the log ended then.
            ahead = self._is_from_stop or last_entry > self._last_entry
            self._stale_starts.append(StaleDiskStart(self._alive_ms, self._now_ms, older, ahead))
        # Each earlier process in the file may have counted its start, and ended before it could log it.
        if self._lacks_start and boot > max(self._launches, 1):
            self._late_start = boot
        # A kvsrv has no number. Anything else was rewritten by another tool, and cannot be compared with the disk.
        self._lacks_start &= not isinstance(event.get("boot"), int | None)
        self._term, self._last_entry = _int_field(event, "term"), last_entry
        self._begin_run(boot, is_from_stop=False)

    def _add_stop(self, boot: int, *, is_unsaved: bool) -> None:
        """Take a stop. `boot` is 0 for a kvsrv, for a release up to 1.2.0, and if the process had no disk yet."""
        if boot and boot != self._boot:  # the run's start is missing, as after a rotation
            if self._boot:  # a term that was logged so far may be from an earlier disk
                self._term = 0
            self._begin_run(boot, is_from_stop=True)
        if self._running:
            self._runs[self._boot] = LoggedRun(
                self._now_ms, self._runs[self._boot].term, has_stopped=True, is_unsaved=is_unsaved
            )

    def _begin_run(self, boot: int, *, is_from_stop: bool) -> None:
        self._boot, self._boot_ms, self._is_from_stop = boot, self._now_ms, is_from_stop
        if is_from_stop or not self._lacks_start:  # a start whose number cannot be read shows nothing
            self._first_ms = self._first_ms or self._now_ms
        self._runs[boot] = LoggedRun(self._now_ms)
        self._running = True

    def summary(self, file: Path) -> EventLogSummary:
        """Return the summary of the events so far."""
        return EventLogSummary(
            file,
            self._boot,
            self._term,
            self._boot_ms,
            tuple(self._deaths),
            self._dead,
            tuple(self._stale_starts),
            lacks_start=self._lacks_start,
            runs=self._runs,
            late_start=self._late_start,
            first_ms=self._first_ms,
            is_from_stop=self._is_from_stop,
            last_ms=self._now_ms,
            has_run=self._has_had_role or bool(self._runs),
        )


class _Tracebacks:
    """The tracebacks in a stretch of plain text. The text is not kept: without `--json`, it is all that a peer prints.

    `any_fatal` is true if one of them was not introduced by a prefix in `NONFATAL_TRACEBACK_PREFIXES`. The report of a
    fatal signal counts as such a traceback.
    """

    def __init__(self) -> None:
        self.any_fatal = self._is_survived = self._awaits_message = False
        self._before = ""
        self._last_traceback: list[str] = []

    def add(self, line: str) -> None:
        """Take the next line of the text."""
        # Empty lines must not matter, because systemd's journal drops them.
        before, self._before = self._before, line if line.strip() else self._before
        if FATAL_SIGNAL_HEADER in line:
            self._last_traceback = [line]
            self._awaits_message = False
            self.any_fatal = True
        elif TRACEBACK_HEADER in line:
            self._last_traceback, self._awaits_message = [line], True
            if not line.lstrip().startswith("|"):  # that is a member of an exception group
                # A chained exception shares the fate of the one before.
                is_chained_to_survived = self._is_survived and before.startswith(CHAINED_TRACEBACK_PREFIXES)
                self._is_survived = before.startswith(NONFATAL_TRACEBACK_PREFIXES) or is_chained_to_survived
                self.any_fatal |= not self._is_survived
        elif self._awaits_message:
            self._last_traceback.append(line)
            self._awaits_message = line[:1] in ("", " ", "|")
        elif self._last_traceback and '  File "' in line:  # tidy: Python's words
            self._last_traceback.append(line)

    def last_error(self) -> str:
        """Return the last exception and its source location, as one line."""
        from shardkv.tools.cluster.processes import last_error  # which imports Trio

        return _truncate_to_printable_line(last_error("\n".join(self._last_traceback)))


def _stale_disk_evidence(start: Row, boot: int, term: int) -> str:
    """Return the evidence that the "recovered" event `start` found an older disk than the previous `boot` and `term`
    imply, or "". A new disk (first start) and a peer that does not vote are exempt."""
    now, found = _int_field(start, "boot"), _int_field(start, "term")
    if start.get("mode") != "voter" or now <= 1:
        return ""
    # Each start raises the number on the disk, and a stored term never falls.
    if now <= boot:
        return f"it made its start number {now} after its start number {boot}"
    return f"it started in term {found} after it had been in term {term}" if found < term else ""


def _parse_event(line: str) -> Row | None:
    line = line.lstrip("\0")  # see `MAX_LINE_CHARS`
    if not line.lstrip().startswith("{"):  # plain text, which `json` takes much longer to reject
        return None
    with suppress(ValueError, RecursionError):  # the second is for deeply nested brackets
        found = json.loads(line)
        if isinstance(found, dict) and "event" in found:
            return found
    return None


def _int_field(event: Row, key: str) -> int:
    return value if type(value := event.get(key)) is int else 0


def _int_list_field(event: Row, key: str) -> list[int]:
    return [one for one in value if type(one) is int] if isinstance(value := event.get(key), list) else []


def _truncate_to_printable_line(text: str) -> str:
    if len(text) > MAX_ERROR_TEXT_CHARS:
        text = text[:MAX_ERROR_TEXT_CHARS]
        if text.count("`") % 2:  # half a command must not be run
            text = text.rpartition("`")[0]
        text = f"{text.rstrip()} ..."
    return "".join(one if one.isprintable() else " " for one in text)
