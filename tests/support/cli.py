"""Run the command line in the test's own process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from click.testing import CliRunner, Result

from shardkv.tools.cli.main import cli

ROOT = Path(__file__).resolve().parents[2]


def call(*arguments: str | Path, **options: object) -> Result:
    return CliRunner().invoke(cli, [str(argument) for argument in arguments], **options)  # type: ignore[arg-type]


INIT = ("--ctrl", "127.0.0.1:7000", "--group", "127.0.0.1:7100,127.0.0.1:7101", "--group", "127.0.0.1:7200")


def serve(*arguments: str | Path, optimize: bool = False) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *(["-O"] if optimize else []), "-m", "shardkv.tools.serve", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


def file_names(folder):
    return sorted(path.name for path in folder.iterdir())
