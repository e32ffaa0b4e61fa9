"""The record that a failed test leaves beside the disks of its cluster: what it did, and when and how it ended.

The file is private to shardkv, and may change with each release, but those of older releases stay readable. **The
rule**: a record that cannot be read counts as missing.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, is_dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from shardkv.places import parse_peer_name
from shardkv.store.presence import is_file
from shardkv.tools.common.client_calls import RecordedCalls
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.user_files import read_text

RECORD_FILE = "test.json"
MAX_RECORD_FILE_BYTES = 32 << 20
MAX_TIMESTAMP_MS = 253_402_300_799_000
"""The end of the year 9999. No number in a record is greater."""
EXIT_BY_TEST_STEP, EXIT_AT_CRASH_POINT, EXIT_BY_ERROR, EXIT_UNEXPLAINED = "ordered", "planned", "error", "unexplained"
"""How a peer can end: at once by a step such as `kill`, at a crash point, by an error of its own, or in another way."""


@dataclass(frozen=True)
class KnownExit:
    """The end of a peer's process as the test recorded it, which is more exact than what the disk shows.

    `why` is worded to follow "is down: ". `how` is `EXIT_BY_TEST_STEP`, `EXIT_AT_CRASH_POINT`, `EXIT_BY_ERROR` or
    `EXIT_UNEXPLAINED`. `source` is the source location of the test step that ordered it.
    """

    time_ms: int
    peer: str
    why: str
    how: str
    source: str = ""


@dataclass(frozen=True)
class FailedCheck:
    """A problem that a peer or a client (`who`) ran into during the test. `is_cause` is true if the test failed because
    of it."""

    time_ms: int
    who: str
    text: str
    is_cause: bool = False


@dataclass(frozen=True)
class ScenarioRecord:
    """What a test or the demo has done to a cluster. All times are wall times in ms, which a simulation invents.

    The test got its cluster at `ready_ms`. At `end_ms` it was over, and the teardown killed the peers that were still
    `running`. `run` says what kind of run it was. `wipes` are the moments at which the test erased a disk.
    `error_ms` is when the test's error was first seen.
    """

    end_ms: int
    ready_ms: int = 0
    running: list[str] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    exits: list[KnownExit] = field(default_factory=list)
    wipes: list[KnownExit] = field(default_factory=list)
    checks: list[FailedCheck] = field(default_factory=list)
    is_virtual: bool = False
    run: str = ""
    failure: FailedTest | None = None
    client_calls: RecordedCalls = field(default_factory=RecordedCalls)
    error_ms: int = 0

    @property
    def raised_ms(self) -> int:
        """The time by which the test had raised its error. The record of an older release has only its steps."""
        return self.error_ms or next((round(step.time_ms) for step in self.steps if step.is_cleanup), self.end_ms)

    def as_json(self) -> str:
        """Return the text of the file."""
        return json.dumps(asdict(self))


def read_record(folder: Path) -> ScenarioRecord | None:
    """Return the record in a cluster's directory, or None if it has no readable one."""
    file = folder / RECORD_FILE
    try:
        # To open a pipe of that name would block.
        return _read_file(file.absolute(), file.stat().st_mtime_ns) if is_file(file) else None
    except OSError:
        return None


@lru_cache(maxsize=4)
def _read_file(file: Path, modified_ns: int) -> ScenarioRecord | None:
    """Parse the record in `file`, or return None if it is invalid. `modified_ns` is only part of the cache key, so that
    a changed file is read again."""
    try:
        stored = json.loads(read_text(file, MAX_RECORD_FILE_BYTES))
        record: ScenarioRecord = _typed_value_from_json(ScenarioRecord, stored)
        if record.failure and "raised_at" in stored["failure"]:  # which only 1.0.0 wrote
            failure = _with_innermost_line(record.failure, _typed_value_from_json(str, stored["failure"]["raised_at"]))
            return replace(record, failure=failure, steps=[_with_call(step, record.exits) for step in record.steps])
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return record


def _with_innermost_line(failure: FailedTest, raised_at: str) -> FailedTest:
    """Convert a failure of 1.0.0, whose `source` is the test's own line. It has no code for the line `raised_at`."""
    if not raised_at:
        return failure
    return replace(failure, source=raised_at, excerpt="", callers={failure.source: failure.excerpt})


def _with_call(step: Step, exits: list[KnownExit]) -> Step:
    """Complete a step of 1.0.0 from its text, such as "kill server-1-0" or "crash_group 1"."""
    call, _, target = step.text.partition(" ")
    peers = [target] if parse_peer_name(target) else []
    if call == "crash_group":
        peers = [known.peer for known in exits if (known.time_ms, known.source) == (round(step.time_ms), step.source)]
    return replace(step, call=call, peers=peers)


_field_types = lru_cache(get_type_hints)


def _typed_value_from_json(kind: Any, value: Any) -> Any:
    """Build a value of this type from its JSON. Raises `ValueError`, `TypeError` or `KeyError` if it does not fit."""
    if isinstance(kind, type) and is_dataclass(kind) and type(value) is dict:
        # The record of an older release lacks the newer fields, which have defaults.
        hints = {name: hint for name, hint in _field_types(kind).items() if name in value}
        return kind(**{name: _typed_value_from_json(hint, value[name]) for name, hint in hints.items()})
    if get_origin(kind) is dict and type(value) is dict:
        return {key: _typed_value_from_json(get_args(kind)[1], item) for key, item in value.items()}
    if get_origin(kind) is list and type(value) is list:
        return [_typed_value_from_json(get_args(kind)[0], item) for item in value]
    if type(None) in get_args(kind):
        return None if value is None else _typed_value_from_json(get_args(kind)[0], value)
    is_right_type = type(value) is kind or (kind, type(value)) == (float, int)
    if not is_right_type or (kind in (int, float) and not 0 <= value <= MAX_TIMESTAMP_MS):
        raise ValueError(f"{value!r:.40} is no {kind}")
    return value
