"""Tries a single state of a campaign again, by its name."""

from pathlib import Path
from time import monotonic

from shardkv.tools.testkit.powercut.campaign import Recorded, Report, Survivors, _Batch, _by_kind, recoverers


def one_state(recorded: Recorded, *, seed: int, state: Survivors, keep: Path | None = None) -> Report:
    """Recover one state. `ValueError` if there is no such state."""
    began = monotonic()
    recording = recorded.recording
    report = Report(recorded.target, seed, len(recording.steps), _by_kind([state]))
    if not 0 < state.cut <= len(recording.steps):
        raise ValueError(f"{state}: the recording has {len(recording.steps)} steps")
    contents: set[str] = set()
    with recoverers(recorded.make_check, recording.root, 1) as working:
        work = _Batch(recording, recorded.make_witness(), seed, report, keep, working)
        work.run([state], set(), contents, lambda: None)
    report.distinct = len(contents)
    report.seconds = round(monotonic() - began, 2)
    return report
