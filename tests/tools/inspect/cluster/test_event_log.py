"""A peer's log of events is read whole, as a stream, with the same result as if each line were parsed."""

from __future__ import annotations

import json
import subprocess
import traceback
import tracemalloc
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.places import log_file
from shardkv.tools.cluster.processes import last_error
from shardkv.tools.common.failure import EXIT_USAGE
from shardkv.tools.inspect.cluster import event_log
from shardkv.tools.inspect.cluster.event_log import (
    CHAINED_TRACEBACK_PREFIXES,
    NONFATAL_TRACEBACK_PREFIXES,
    TRACEBACK_HEADER,
    EventLogSummary,
    read_event_log,
)
from tests.reference.pages import section
from tests.support.disks import start_event
from tests.support.pages import code_blocks

REFUSAL = {"event": "trouble", "text": "refused a connection of 127.0.0.1: its token is not known"}
TRACEBACK = [TRACEBACK_HEADER, '  File "peer.py", line 7, in run', "    save()", "KeyError: 7"]


class WholeText:
    """A stand-in for `_Tracebacks` that keeps every line."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.add = self.lines.append

    @property
    def any_fatal(self) -> bool:
        is_survived = False
        for before, line in pairwise(["", *filter(str.strip, self.lines)]):
            if TRACEBACK_HEADER in line and not line.lstrip().startswith("|"):
                is_chained = before.startswith(CHAINED_TRACEBACK_PREFIXES)
                is_survived = before.startswith(NONFATAL_TRACEBACK_PREFIXES) or (is_survived and is_chained)
                if not is_survived:
                    return True
        return False

    def last_error(self) -> str:
        return event_log._truncate_to_printable_line(last_error("\n".join(self.lines)))


def summary_of_every_line(file: Path) -> EventLogSummary:
    with mock.patch.object(event_log, "_Tracebacks", WholeText):
        return event_log._summarize_events(file, file.read_bytes().decode(errors="replace").splitlines())


def write_and_read(folder: Path, content: bytes) -> EventLogSummary:
    file = log_file(folder, "server-1-0")
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content)
    summary = read_event_log(folder / "server-1-0")
    assert summary is not None
    return summary


def as_line(event: dict[str, Any]) -> bytes:
    return json.dumps(event, separators=(",", ":")).encode() + b"\n"


SMALL = st.integers(0, 4)
EVENTS = st.fixed_dictionaries(
    {
        "time": st.integers(1, 1000) | st.sampled_from([0, None]),
        "event": st.sampled_from(
            ["imported", "recovered", "recovered", "leader", "error", "stopped", "end", "follower", *["trouble"] * 5]
        ),
        "boot": SMALL,
        "term": SMALL,
        "last": st.lists(SMALL, max_size=2),
        "mode": st.just("voter"),
        "exit": st.sampled_from([1, EXIT_USAGE]),
        "text": st.sampled_from(["no space", '"event":"error"', "é", TRACEBACK_HEADER]),
    }
)
SPELLINGS = st.sampled_from(
    [
        *[lambda event: as_line(event)[:-1]] * 4,
        lambda event: b" " + json.dumps(event, separators=(" , ", "\t: "), ensure_ascii=False).encode(),
        lambda event: as_line(event)[:-1].replace(b"r", rb"\u0072"),
        lambda event: as_line(event)[:-1].replace(b"event", rb"\u0065vent"),
        lambda event: as_line(event)[:-9],  # cut by a full disk
    ]
)
PLAIN_TEXT = st.sampled_from(
    [
        *TRACEBACK,
        *["\n".join(TRACEBACK)] * 4,
        *(f"{prefix} 1\n{TRACEBACK_HEADER}" for prefix in NONFATAL_TRACEBACK_PREFIXES + CHAINED_TRACEBACK_PREFIXES),
        f"  + Exception Group {TRACEBACK_HEADER}",
        f"    | {TRACEBACK_HEADER}",
        '    |   File "group.py", line 9, in member',
        '|   File "later.py", line 3, in other',
        "    | ValueError: 3",
        "| ",
        "",
        "",
        "12:00:00.000 trouble: refused",
        '{"time": 5}',
    ]
).map(str.encode)
LINES = st.builds(lambda spell, event: spell(event), SPELLINGS, EVENTS) | PLAIN_TEXT | st.just(b"\xff\0\xc3")
LINE_ENDS = st.sampled_from([*[b"\n"] * 12, b"\r\n", b"\r", b"\x0c", "\u2028".encode(), b""])


@pytest.mark.slow
@settings(max_examples=400)
@given(st.lists(st.tuples(LINES, LINE_ENDS), min_size=8, max_size=30), st.sampled_from([1, 200, 100_000]))
def test_skipping_lines_does_not_change_the_summary(
    tmp_path_factory: pytest.TempPathFactory, lines: list[tuple[bytes, bytes]], block_chars: int
) -> None:
    with mock.patch.object(event_log, "READ_BLOCK_CHARS", block_chars):
        summary = write_and_read(tmp_path_factory.getbasetemp(), b"".join(map(b"".join, lines)))
    assert summary == summary_of_every_line(summary.file)


def two_runs_with_tracebacks() -> bytes:
    printed = "\n".join([*TRACEBACK, ""]).encode()
    first_run = as_line(start_event(0, 3)) + printed + b"".join(as_line({"time": ms, **REFUSAL}) for ms in (7, 8, 9))
    second_run = as_line({"time": 20, "event": "imported"}) + as_line(start_event(0, 3)) + printed
    return first_run + second_run


def test_the_command_in_the_manual_shortens_a_file_in_place_and_keeps_its_summary(tmp_path: Path) -> None:
    (cluster := tmp_path / "shardkv-data").mkdir()
    content = two_runs_with_tracebacks() + as_line({"time": 30, **REFUSAL}) * 100
    summary = write_and_read(cluster, content)
    (command,) = code_blocks(section("inspect-details.md", "The files in `logs/`"))
    with summary.file.open("ab", buffering=0) as output_of_peer:
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        assert read_event_log(cluster / "server-1-0") == summary
        output_of_peer.write(b"later\n")
    assert summary.file.read_text().endswith("}\nlater\n") and summary.file.read_text().count("refused") == 2


def test_any_event_dates_a_run_and_shows_that_a_traceback_was_survived(tmp_path: Path) -> None:
    summary = write_and_read(tmp_path, two_runs_with_tracebacks())
    assert [start.since_ms for start in summary.stale_starts] == [9]
    assert [(death.launched_ms, death.why) for death in summary.deaths] == [
        (20, "KeyError: 7 (peer.py, line 7, in run)")
    ]


@pytest.mark.parametrize("has_empty_lines", [True, False], ids=["a file", "systemd's journal"])
@pytest.mark.parametrize("link", ["__cause__", "__context__"])
def test_a_chained_exception_is_survived_with_the_one_before_but_a_later_one_is_not(
    tmp_path: Path, link: str, has_empty_lines: bool
) -> None:
    with pytest.raises(KeyError) as first:
        {}.pop("one")
    with pytest.raises(KeyError) as second:
        {}.pop("two")
    setattr(second.value, link, first.value)
    survived = "Exception in thread Thread-1:\n" + "".join(traceback.format_exception(second.value))
    for text, deaths in (survived, 0), ("\n".join([survived, *TRACEBACK]), 1):
        printed = text if has_empty_lines else text.replace("\n\n", "\n")
        assert len(write_and_read(tmp_path, as_line(start_event(0, 3)) + printed.encode()).deaths) == deaths


@pytest.mark.parametrize(("boot", "is_start"), [(3, True), (None, True), ("3", False), (3.0, False)])
def test_a_start_whose_number_cannot_be_read_does_not_count(tmp_path: Path, boot: object, is_start: bool) -> None:
    summary = write_and_read(tmp_path, as_line(start_event(0, 3) | {"boot": boot}))
    assert summary.lacks_start != is_start and bool(summary.first_ms) == is_start


def test_a_byte_order_mark_does_not_hide_the_first_start(tmp_path: Path) -> None:
    content = two_runs_with_tracebacks()
    assert write_and_read(tmp_path, b"\xef\xbb\xbf" + content) == write_and_read(tmp_path, content)


@pytest.mark.medium
@pytest.mark.parametrize(
    "filler",
    [as_line({"time": 9, **REFUSAL}), b"12:00:00.000 trouble: refused" * 20 + b"\n", b"\0"],
    ids=["events", "plain text", "zero bytes"],
)
def test_a_long_file_is_read_from_its_beginning_but_neither_kept_nor_parsed(tmp_path: Path, filler: bytes) -> None:
    size = 16 << 20
    beginning = as_line(start_event(0, 3)) + "\n".join(["Exception ignored", *TRACEBACK, ""]).encode()
    content = beginning + filler * (size // len(filler))
    with mock.patch.object(json, "loads", wraps=json.loads) as loads:
        tracemalloc.start()
        try:
            summary = write_and_read(tmp_path, content)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert summary.boot == 3 and not summary.lacks_start and not summary.deaths
    assert peak < size / 2 and loads.call_count < 1000
