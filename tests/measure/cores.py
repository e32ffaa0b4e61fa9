"""How long sweeps and `inspect` take on one core and on all: `python -m tests.measure.cores [ROUNDS]`."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.measure.figures import ROOT, markdown
from tests.measure.questions import command, prepare

PUTS = 100_000
QUESTIONS = ("verdict DIR", "verify DIR", "log DIR")
KILLS = """
import pytest

@pytest.mark.sim_cluster_sweep("server-0-*", 0, most=40)
async def test_kills(shardkv_both):
    async with shardkv_both() as cluster, cluster.client() as kv:
        await kv.put("key", b"value")
        await cluster.controller_client().leave([2])
        await cluster.settle()
        assert (await kv.get("key")).value == b"value"
"""
SWEEPS = {
    "40 kills of controllers while a group leaves, with `shardkv_both`": "test_kills.py",
    "[40 pauses](../testing/controllers.md), with `shardkv_sim`": "test_pauses.py",
    "[347 broken connections](../examples/library/test_echo.py), with `world`": (
        "test_echo.py::test_a_broken_connection_at_every_packet"
    ),
}


def write_sweeps(place: Path) -> None:
    (place / "test_kills.py").write_text(KILLS)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/testing/controllers.md").read_text(), re.DOTALL)
    (place / "test_pauses.py").write_text(next(block for block in blocks if 'kinds=["pause"]' in block))
    shutil.copytree(ROOT / "docs/examples/library", place, dirs_exist_ok=True)


def seconds_on(cores: set[int], line: Sequence[str], place: Path) -> float:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)  # which the command inherits
    try:
        began = time.monotonic()
        subprocess.run(line, cwd=place, stdout=subprocess.DEVNULL, check=True)
        return time.monotonic() - began
    finally:
        os.sched_setaffinity(0, before)


def main(rounds: int = 3) -> None:
    cores, rows = os.sched_getaffinity(0), []
    with TemporaryDirectory() as name:
        write_sweeps(place := Path(name))
        questions = prepare(sys.executable, place, PUTS)
        lines = {
            what: [sys.executable, "-m", "pytest", "-c", os.devnull, "--rootdir=.", test]
            for what, test in SWEEPS.items()
        }
        for question in QUESTIONS:
            lines[f"`inspect {question}` after {PUTS:,} puts"] = command(
                sys.executable, "inspect", *questions[question]
            )
        for what, line in lines.items():
            pairs = [[seconds_on(some, line, place) for some in ({min(cores)}, cores)] for _ in range(rounds)]
            one, every = (median(side) for side in zip(*pairs, strict=True))
            rows.append((what, f"{one:.1f}", f"{every:.1f}", f"{median(slow / fast for slow, fast in pairs):.1f}"))
    print(markdown(("a user waits for", "one core, s", f"{len(cores)} cores, s", "times as fast"), rows))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
