"""The failures that docs/testing/controllers.md shows are the reports of real simulated runs."""

import re

import pytest

from tests.support.inner_pytest import run_pytest
from tests.support.pages import ROOT, SAVED, code_blocks
from tests.support.samples import assert_is_excerpt

PAGE = (ROOT / "docs/testing/controllers.md").read_text(encoding="utf-8")


def without_trace(report):
    """The hash changes with any byte of a message, and explains nothing to the reader."""
    return re.sub(r"trace \w+", "trace", report).replace("PYTHONHASHSEED=0 ", "")


@pytest.mark.slow
@pytest.mark.real_starts
def test_the_sample_failures_are_real(tmp_path):
    files = "test_credit.py", "test_lost.py"
    for file in files:
        (tmp_path / file).write_text(dict(SAVED.findall(PAGE))[file])
    samples = [block for block in code_blocks(PAGE, "text") if "AssertionError" in block]
    assert len(samples) == len(files)
    done = run_pytest(tmp_path, *files, "-k", "[sim", "--tb=short", f"--basetemp={tmp_path / 'runs'}", others=True)
    for sample in samples:
        assert_is_excerpt(without_trace(sample), without_trace(done.stdout))
