"""Take the README's picture: `python -m tests.measure.inspect_picture [FILE]`, by default `docs/inspect.png`.

It is the top of the page that the README's two commands write, as Debian's chromium shows it.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "inspect.png"
SIZE = "1240,1120"


def main(arguments: list[str]) -> None:
    """Stage the accident, write its page, and take the picture."""
    browser = shutil.which("chromium") or sys.exit("chromium is not installed")
    shardkv = [sys.executable, "-m", "shardkv"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*shardkv, "story", "lost-vote", "lost-vote"], cwd=folder, check=True)
        if subprocess.run([*shardkv, "inspect", "lost-vote", "--html", "verdict.html"], cwd=folder).returncode != 1:
            sys.exit("inspect has not found the fault")
        options = ["--headless", "--no-sandbox", "--hide-scrollbars", f"--user-data-dir={folder}/browser"]
        options += ["--disable-background-networking", f"--window-size={SIZE}", "--screenshot=page.png"]
        options += ["--virtual-time-budget=10000"]  # the log browser unpacks its entries after the page has loaded
        subprocess.run([browser, *options, Path(folder, "verdict.html").as_uri()], cwd=folder, check=True, timeout=120)
        shutil.copyfile(Path(folder, "page.png"), arguments[0] if arguments else PICTURE)


if __name__ == "__main__":
    main(sys.argv[1:])
