"""A state machine of one's own under chaos: the counter of the example, and one that counts wrongly and is found."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT, child_environment
from tests.mutants.planting import Edit, changed

EXAMPLE = PACKAGE_IMPORT_ROOT / "docs" / "examples" / "counter"


def play(folder: Path, seconds: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "chaos.py", seconds],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
        env=child_environment(),
    )


@pytest.mark.process
@pytest.mark.system
def test_the_example_passes_and_leaves_its_report(tmp_path: Path) -> None:
    folder = tmp_path / "my-counter"
    shutil.copytree(EXAMPLE, folder)
    script = folder / "chaos.py"
    script.write_text(script.read_text().replace("machine=Counter)", "machine=Counter, seed=1)"))
    done = play(folder, "4")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "passed" in done.stdout and "the states of 3 peers compared" in done.stdout
    assert "shardkv chaos" in (folder / "chaos-report" / "report.html").read_text()


@pytest.mark.process
@pytest.mark.system
def test_a_counter_that_keeps_its_number_in_an_attribute_is_found(tmp_path: Path) -> None:
    """The bug that the guide plants: a restart forgets it."""
    folder = tmp_path / "my-counter"
    shutil.copytree(EXAMPLE, folder)
    text = (folder / "counter.py").read_text()
    bug = Edit(
        "docs.examples.counter.counter", "number = current(txn) + 1", 'number = self.n = getattr(self, "n", 0) + 1'
    )
    (folder / "counter.py").write_text(changed(text, [bug]))
    chaos = (folder / "chaos.py").read_text()
    short = chaos.replace("machine=Counter)", 'machine=Counter, faults="rolling-restart", cycles=1, seed=1)')
    (folder / "chaos.py").write_text(short)
    done = play(folder, "3")
    assert done.returncode == 1, done.stdout + done.stderr
    assert "violation" in done.stdout
    assert any(word in done.stdout for word in ("the same number", "different states", "the counter is at"))
