"""Take the README's picture: `python -m tests.measure.inspect_picture [FILE]`, by default `docs/inspect.png`.

It is the first screen of the page that the README's two commands write, as Debian's chromium shows it.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.chromium import chromium

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "inspect.png"
SIZE = 1440, 900


def main(arguments: list[str]) -> None:
    """Stage the accident, write its page, and take the picture."""
    if not shutil.which("chromium"):
        sys.exit("chromium is not installed")
    shardkv = [sys.executable, "-m", "shardkv"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*shardkv, "story", "lost-vote", "lost-vote"], cwd=folder, check=True)
        if subprocess.run([*shardkv, "inspect", "lost-vote", "--html", "verdict.html"], cwd=folder).returncode != 1:
            sys.exit("inspect has not found the fault")
        with chromium(Path(folder, "browser")) as tab:
            tab.resize(*SIZE)
            tab.open(Path(folder, "verdict.html"))
            Path(arguments[0] if arguments else PICTURE).write_bytes(tab.screenshot())


if __name__ == "__main__":
    main(sys.argv[1:])
