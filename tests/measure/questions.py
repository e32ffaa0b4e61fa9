"""The CPU time of the common questions of `inspect`, beside a bare decoder:
`python -m tests.measure.questions [WRITES]`."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

import shardkv
from tests.measure import bare_decoder
from tests.measure.cpu_time import cpu_seconds
from tests.measure.figures import markdown

QUESTIONS = (
    "info PEER",
    "timeline DIR",
    "verdict DIR",
    "verdict DIR --html PAGE",
    "verify DIR",
    "log DIR",
    "log DIR --last 20",
    "log DIR --key KEY",
    "history DIR KEY",
    "history DIR --prefix PREFIX",
    "get DIR KEY --at TIME",
)
ROUNDS = 3


def command(python: str | Path, *words: object) -> list[str]:
    """Return the line for the shardkv of this Python's environment, whatever the current directory has."""
    return [str(python), "-P", "-m", "shardkv", *map(str, words)]


@contextmanager
def running(python: str | Path, folder: Path, *options: object) -> Iterator[None]:
    try:
        subprocess.run(command(python, "up", "--detach", "--dir", folder, *options), stdout=subprocess.PIPE, check=True)
        yield
    finally:
        subprocess.run(command(python, "down", "--dir", folder), stdout=subprocess.PIPE)


async def put_each_key(folder: Path, keys: int, value: bytes) -> None:
    numbers = iter(range(keys))

    async def put_some(kv: shardkv.Client) -> None:
        for number in numbers:
            await kv.put(f"user/{number:07}", value)

    async with shardkv.connect(folder, deadline_s=120) as kv, trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(put_some, kv)


def prepare(python: str | Path, place: Path, writes: int) -> dict[str, list[object]]:
    """Write a cluster's disks, with four puts to each key. Return the arguments of `inspect` for each question."""
    folder, ends = place / "questioned", []
    with running(python, folder, "--election-timeout-ms", 2000):
        for turn in range(4):
            trio.run(put_each_key, folder, writes // 4, b"%0100d" % turn)
            ends.append(time.time())
    values = {"DIR": folder, "PEER": folder / "server-0-0", "PAGE": "page.html", "TIME": ends[1]}
    values |= {"KEY": "user/0000012", "PREFIX": "user/00000"}
    return {question: [values.get(word, word) for word in question.split()] for question in QUESTIONS}


def main(writes: int = 200_000) -> None:
    with TemporaryDirectory() as name:
        place = Path(name)
        questions = prepare(sys.executable, place, writes)
        lines = {
            "the bare decoder": [sys.executable, "-P", bare_decoder.__file__, *map(str, place.glob("*/server-[12]-0"))]
        }
        lines |= {f"`{question}`": command(sys.executable, "inspect", *words) for question, words in questions.items()}
        seconds = {what: median(cpu_seconds(line, place) for _ in range(ROUNDS)) for what, line in lines.items()}
    rows = [(what, f"{used:.2f}", f"{used / seconds['the bare decoder']:.1f}") for what, used in seconds.items()]
    print(markdown(("question", "CPU seconds", "times the bare decoder"), rows))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
