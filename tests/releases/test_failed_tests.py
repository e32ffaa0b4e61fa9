"""The folder of a test that failed with a release gives a true page. `write_failed_test.py` has the test."""

import pytest

from tests.releases.stored import HERE, call, unpack
from tests.tools.page_contents import PageContents

WITHOUT_CALLS = "failed-test-796c340"
FAULTS = (
    "In force: server-1-0 is down: the test killed it (test_balance.py:9); pause server-1-1 (test_balance.py:10); "
    "isolate server-1-2 (test_balance.py:11)."
)


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(path.name.removesuffix(".tar.xz") for path in HERE.glob("failed-test-*")))
def test_the_page_has_the_error_and_exactly_the_faults_that_were_in_force(archive, tmp_path):
    call("inspect", unpack(archive, tmp_path), "--html", tmp_path / "page.html")
    page = PageContents((tmp_path / "page.html").read_text(encoding="utf-8"))
    # Neither the removed peer nor the group that the cleanup has crashed is among them.
    assert FAULTS in page.words
    assert "ValueError at app.py:2" in page.words and "app.check(balance)" in page.words
    for peer, fault in [("server-1-1", "is paused by the test"), ("server-1-2", "is isolated by the test")]:
        assert [span.lane for span in page.spans if fault in span.text] == [peer]
    assert ("none → 5" in page.words) == (archive != WITHOUT_CALLS)
