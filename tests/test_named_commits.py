"""Each commit that a page, a comment or the table of planted bugs names is in the history.

A figure is often measured on a branch. If that branch is rebased afterwards, the figure names a commit that nobody can
check out.
"""

import re
import subprocess

import pytest

from tests.mutants import table
from tests.support.pages import ROOT

IN_PROSE = re.compile(r"(?<=commit `)[0-9a-f]{7,40}(?=`)|(?<=`)(?=\d*[a-f])[0-9a-f]{7,40}(?=`)")
"""A hash in backquotes. Without a letter it is taken for a number, unless it is called a commit."""


def git(*words):
    return subprocess.run(["git", "-C", ROOT, *words], capture_output=True, text=True, check=False).stdout


def named_commits():
    """Each hash, with a file that names it."""
    named = {row.commit.partition(",")[0]: table.FILE.name for row in table.read().values()}
    for file in git("grep", "-lE", "`[0-9a-f]{7,40}`", "--", "*.md", "*.py").splitlines():
        named |= dict.fromkeys(IN_PROSE.findall((ROOT / file).read_text(encoding="utf-8")), file)
    return named


def test_each_named_commit_is_an_ancestor():
    if not (ROOT / ".git").exists() or git("rev-parse", "--is-shallow-repository").strip() != "false":
        pytest.skip("this copy does not have the whole history")
    history = git("rev-list", "HEAD").split()
    named = named_commits()
    assert "b7a370e" in named, "the first release is on the page on upgrading, so the search is broken"
    assert not {name: file for name, file in named.items() if not any(one.startswith(name) for one in history)}
