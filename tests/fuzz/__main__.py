"""`python -m tests.fuzz TARGET [SECONDS]` looks for input that reaches new lines of our code, and shows it if the code fails.

Needs the package `atheris`. The targets are in `targets.py`. A run tries new input each time, unless `FUZZ_SEED` is a
number above 0.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import atheris  # type: ignore[import-untyped, unused-ignore]

with atheris.instrument_imports(include=["shardkv"]):
    from tests.fuzz.targets import FINDINGS, TARGETS, check


def main() -> None:
    """Fuzz one target; the exit code is not 0 after a finding."""
    if len(sys.argv) not in (2, 3) or sys.argv[1] not in TARGETS:
        sys.exit(f"{__doc__}\nTargets: {', '.join(TARGETS)}")
    name, seconds = sys.argv[1], sys.argv[2] if len(sys.argv) == 3 else "10"
    target = TARGETS[name]
    with TemporaryDirectory() as corpus:
        for number, example in enumerate([*target.examples, *FINDINGS.get(name, [])]):
            Path(corpus, str(number)).write_bytes(example)
        options = [
            f"-max_total_time={seconds}",
            f"-seed={os.environ.get('FUZZ_SEED', '0')}",
            "-reload=0",
            "-max_len=4096",
            "-rss_limit_mb=1024",
            "-timeout=10",
            "-print_final_stats=1",
        ]
        atheris.Setup([sys.argv[0], *options, "-artifact_prefix=/dev/null", corpus], lambda data: check(target, data))
        atheris.Fuzz()


if __name__ == "__main__":
    main()
