"""Take the picture of chapter 2: `python -m tests.measure.failure_picture`.

It is the first screen of the page that the chapter's `test_lost.py` writes, as Debian's chromium shows it.
"""

import tempfile
from pathlib import Path

from tests.support.chromium import chromium
from tests.support.inner_pytest import run_pytest
from tests.support.pages import ROOT, SAVED


def main() -> None:
    """Run the test, and take the picture of its page."""
    chapter = (ROOT / "docs/testing/controllers.md").read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "test_lost.py").write_text(dict(SAVED.findall(chapter))["test_lost.py"])
        run_pytest(folder, "-k", "[sim", "--basetemp=runs", others=True)
        (page,) = folder.glob("runs/shardkv-pages/*.html")
        with chromium(folder / "browser") as tab:
            tab.resize(1440, 900)
            tab.open(page)
            (ROOT / "docs/failure.png").write_bytes(tab.screenshot())


if __name__ == "__main__":
    main()
