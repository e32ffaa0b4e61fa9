"""Draw the picture of docs/internals/lab-5d.md: `python -m tests.measure.demo_picture [FILE]`, by default
`docs/demo.svg`.

It runs the demo on a terminal, and draws what that prints. If the demo fails, the picture stays as it is.
"""

from __future__ import annotations

import io
import os
import pty
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.text import Text

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "demo.svg"
ARGUMENTS = ("demo", "--peers", "3")
COLUMNS = 100


def on_a_terminal() -> tuple[int, str]:
    """The exit code of the demo, and what it has printed."""
    ours, its = pty.openpty()
    environment = {**os.environ, "COLUMNS": str(COLUMNS), "TERM": "xterm", "PYTHONIOENCODING": "utf-8"}
    environment["TMPDIR"] = "/tmp"  # the demo prints this path, and `make figures` sets it to one in the checkout
    # The demo's hints give the command's whole path, unless the command is on the PATH.
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    demo = subprocess.Popen([sys.executable, "-m", "shardkv", *ARGUMENTS], stdout=its, env=environment)
    os.close(its)
    printed = b""
    with suppress(OSError):  # which is how a terminal ends
        while more := os.read(ours, 4096):
            printed += more
    os.close(ours)
    return demo.wait(), printed.decode().replace("\r\n", "\n")


def picture(printed: str) -> str:
    """An SVG of a terminal with this text. It loads no font."""
    console = Console(record=True, width=COLUMNS, file=io.StringIO())
    console.print(Text.from_ansi(printed.rstrip()))
    svg = console.export_svg(title=" ".join(("shardkv", *ARGUMENTS)), unique_id="demo")
    svg = re.sub(r"\s*(@font-face \{.*?\}|<!--.*?-->)", "", svg, flags=re.DOTALL)
    svg = svg.replace("Fira Code", "DejaVu Sans Mono, Menlo, Consolas")
    return "".join(f"{line.rstrip()}\n" for line in svg.splitlines() if line.strip())


def main(arguments: list[str]) -> int:
    """Run the program, and return its exit code."""
    code, printed = on_a_terminal()
    print(printed, end="")
    if code == 0:
        Path(arguments[0] if arguments else PICTURE).write_text(picture(printed), encoding="utf-8")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
