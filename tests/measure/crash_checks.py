"""What `check_crashes` costs: states per CPU second with and without a folder, memory, and the time to reach the limit.

python -m tests.measure.crash_checks
"""

import os
import re
import tempfile
import tracemalloc
from functools import partial
from pathlib import Path

from shardkv.testing import NotSimulated, check_crashes


def cpu_s() -> float:
    return sum(os.times()[:4])


def save(size_bytes: int) -> None:
    with Path("new").open("wb", 0) as file:
        file.write(b"x" * size_bytes)
        os.fsync(file.fileno())
    Path("new").replace("note")


def append(count: int) -> None:
    with Path("log").open("wb", 0) as file:
        for _ in range(count):
            file.write(b"x" * 20)


def main() -> None:
    sweep = partial(check_crashes, setup=partial(save, 1), check=lambda: bool(Path("note").read_bytes()))
    with tempfile.TemporaryDirectory() as folder:
        for where in (None, folder):
            began_s, summary = cpu_s(), sweep(partial(save, 4000), folder=where, runs=200)
            rate = int(re.findall(r"(\d+) disk", summary)[0]) / (cpu_s() - began_s)
            print(f"{'with' if where else 'without'} a folder: {rate:.0f} states per CPU second")
        for kind in ("kill", "interrupt", "disk-full"):
            began_s, summary = cpu_s(), sweep(partial(append, 50), folder=folder, kinds=kind, runs=50)
            rate = int(re.findall(r"(\d+) (?:disk|runs)", summary)[0]) / (cpu_s() - began_s)
            print(f"{kind}: {rate:.0f} states per CPU second")
        for count in (500, 5000):
            tracemalloc.start()
            sweep(partial(append, count), folder=folder, runs=10)
            print(f"{count} writes: {tracemalloc.get_traced_memory()[1] / 2**20:.1f} MiB")
            tracemalloc.stop()
        began_s = cpu_s()
        try:
            sweep(partial(append, 10**7), folder=folder, timeout_s=600)
        except NotSimulated as error:
            print(f"after {cpu_s() - began_s:.1f} CPU seconds: {error}")


if __name__ == "__main__":
    main()
