"""Judge the disks that a test leaves behind, as `shardkv inspect` does."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from shardkv.tools.common.failed_test import Step
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.verdict.run_checks import judge

FAULT_CALLS_BY_FINDING = {
    "damaged": ("damage",),
    "missing": ("wipe",),
    "died": ("damage", "disk_error"),
    "no-state": ("damage", "wipe"),
}
"""For each kind of finding, the calls of a cluster that cause it on purpose."""


def unexpected_disk_findings(disks: Callable[[], AbstractContextManager[Path]], calls: Sequence[Step]) -> list[str]:
    """Describe each fault in the directory that `disks()` provides, except those that the test has ordered. `calls` are
    the steps of its fault log. If the disks cannot be judged, say that instead: never raise or warn."""
    try:
        with warnings.catch_warnings(action="ignore"), disks() as folder:
            findings = judge([folder]).findings
    except Exception as error:  # noqa: BLE001  # tidy: the test's outcome must not depend on a check that it did not ask for
        return [f"the disks could not be judged: {error!r}"]
    return [
        f"the disks have a fault ({finding.kind}): {Path(finding.place).name}: {finding.text}"
        for finding in findings
        if finding.severity == "fault" and not was_injected(finding, calls)
    ]


def was_injected(finding: Finding, calls: Sequence[Step]) -> bool:
    """Return whether the steps of a fault log explain a finding."""
    causes = FAULT_CALLS_BY_FINDING.get(finding.kind, ())
    harmed = {peer for step in calls if step.call in causes for peer in step.peers}
    return bool(finding.suspects) and harmed.issuperset(finding.suspects)
