"""Power cuts leave a peer's tokens, epoch and addresses whole and up to date, and each planted bug is found."""

import shutil

import pytest

from tests.support.powercut import powercut

pytestmark = [pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"), pytest.mark.system]


def test_each_file_has_its_old_or_its_new_contents() -> None:
    code, (report,) = powercut("lists", "--states", "200", "--jobs", "1")
    assert code == 0, report["failures"][:3]
    assert report["covered"]["editions"] >= 6 and report["covered"]["retirements"] == 1


@pytest.mark.parametrize(
    ("bug", "words"),
    [
        ("small-file-not-synced", "neither its old nor its new contents"),
        ("small-file-name-not-synced", "the peer stopped with edition"),
        ("epoch-before-its-list", "vouches for an older list"),
    ],
)
def test_a_planted_bug_is_found(bug: str, words: str) -> None:
    code, (report,) = powercut("--plant", bug, "--states", "200", "--jobs", "1")
    assert code == 1
    shutil.rmtree(report["recording"])
    assert any(words in text for failure in report["failures"] for text in failure["wrong"])
