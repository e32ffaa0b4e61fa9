"""Take the picture of chapter 2: `python -m tests.measure.failure_picture`.

It is the first screen of the page that the chapter's `test_credit.py` writes, as Debian's chromium shows it.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.chromium import chromium
from tests.support.pages import ROOT, SAVED


def main() -> None:
    """Run the test, and take the picture of its page."""
    chapter = (ROOT / "docs/testing/controllers.md").read_text(encoding="utf-8")
    # `make figures` sets TMPDIR to a folder in the checkout, where pytest would put that path into the test's name.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        (folder / "test_credit.py").write_text(dict(SAVED.findall(chapter))["test_credit.py"])
        command = [sys.executable, "-m", "pytest", "-k", "[sim", "--basetemp=runs"]
        subprocess.run(command, cwd=folder, env={**os.environ, "PYTHONHASHSEED": "0"}, capture_output=True, check=False)
        (page,) = folder.glob("runs/shardkv-pages/*.html")
        with chromium(folder / "browser") as tab:
            tab.resize(1440, 900)
            tab.open(page)
            (ROOT / "docs/failure.png").write_bytes(tab.screenshot())


if __name__ == "__main__":
    main()
