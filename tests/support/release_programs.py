"""Unpack and run the example programs of earlier releases."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tarfile
from functools import cache
from pathlib import Path

from shardkv.tools.cluster.processes import child_environment, is_locked

FIRST = "b7a370e"


@cache
def release_files(release: str) -> dict[str, str]:
    with tarfile.open(Path(__file__).parents[1] / "releases" / f"programs-{release}.tar.xz") as archive:
        return {one.name: archive.extractfile(one).read().decode() for one in archive if one.isfile()}


def first_release_blocks(page: str, kind: str) -> list[str]:
    """The blocks of code on a page of the first release."""
    return re.findall(rf"^```{kind}\n(.*?)^```$", release_files(FIRST)[page], re.DOTALL | re.MULTILINE)


def write_files(folder: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


def run_python(words: str | list[str], folder: Path, code: int = 0, **more: str) -> str:
    """Run Python with these words, and return what it prints."""
    env = {name: value for name, value in child_environment().items() if not name.startswith("PYTEST_")}
    command = [sys.executable, *(shlex.split(words) if isinstance(words, str) else words)]
    done = subprocess.run(command, cwd=folder, env=env | more, text=True, capture_output=True, timeout=200)
    assert done.returncode == code, done.stdout + done.stderr
    assert not [file for file in folder.rglob("run/*.pid") if is_locked(file)]
    return done.stdout + done.stderr
