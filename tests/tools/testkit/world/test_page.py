"""The pages on worlds and `check_crashes`: a reader's files and commands in their order, and what they say."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.support.inner_pytest import run_pytest
from tests.support.samples import assert_is_excerpt

DOCS = Path(__file__).parents[4] / "docs"
STEP = re.compile(r"(?:(?:Save\sit\sas|Change)\s`(\S+)`:\n\n)?^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
NEEDS_STRACE = pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")


def changed(program: str, diff: str) -> str:
    """Each part of the diff must fit in exactly one place."""
    for part in diff.split("@@\n"):
        old, new = ("".join(line[1:] for line in part.splitlines(True) if line[0] != sign) for sign in "+-")
        assert program.count(old) == 1, old
        program = program.replace(old, new)
    return program


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "count"),
    [
        pytest.param("testing/crash-sweeps.md", 5, marks=NEEDS_STRACE),
        ("testing/simulated-network.md", 10),
        ("testing/testing-asyncio.md", 2),
        ("testing/testing-libraries.md", 3),
        ("reference/world.md", 1),
    ],
)
@pytest.mark.real_starts
def test_the_page_is_true(tmp_path: Path, name: str, count: int) -> None:
    page = (DOCS / name).read_text(encoding="utf-8")
    commands, said = 0, ""
    for file, kind, block in STEP.findall(page):
        if file:
            (tmp_path / file).write_text(changed((tmp_path / file).read_text(), block) if kind == "diff" else block)
        assert file or kind not in ("python", "diff"), f"nobody runs this: {block}"
        for line in block.splitlines() if kind == "sh" else ():
            command, _, comment = line.partition("   # ")
            done = run_pytest(tmp_path, *command.split()[1:])
            assert done.returncode == (comment == "fails"), done.stdout
            commands, said = commands + 1, done.stdout
        if kind == "text":
            assert_is_excerpt(block, said)
    assert commands == count
