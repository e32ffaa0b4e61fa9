"""Tries a single state of a campaign again, by its name."""

from pathlib import Path
from time import monotonic

from shardkv.tools.testkit.powercut.campaign import (
    CampaignReport,
    CrashStateId,
    RecordedProgram,
    _count_by_kind,
    _CrashStateBuildPass,
    open_checker_pool,
)


def one_state(recorded: RecordedProgram, *, seed: int, state: CrashStateId, keep: Path | None = None) -> CampaignReport:
    """Recover one state. `ValueError` if there is no such state."""
    began = monotonic()
    recording = recorded.recording
    report = CampaignReport(recorded.target, seed, len(recording.steps), _count_by_kind([state]))
    if not 0 < state.cut <= len(recording.steps):
        raise ValueError(f"{state}: the recording has {len(recording.steps)} steps")
    contents: set[str] = set()
    with open_checker_pool(recorded.make_check, recording.root, 1) as working:
        work = _CrashStateBuildPass(recording, recorded.make_tracker(), seed, report, keep, working)
        work.run([state], set(), contents, lambda: None)
    report.distinct = len(contents)
    report.seconds = round(monotonic() - began, 2)
    return report
