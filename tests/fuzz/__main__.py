"""`python -m tests.fuzz TARGET [SECONDS [FOLDER]]` looks for input that makes our code fail.

With a FOLDER, the inputs that reached new code are kept there, and the next run goes on from them. So is a finding.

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
    if len(sys.argv) not in (2, 3, 4) or sys.argv[1] not in TARGETS:
        sys.exit(f"{__doc__}\nTargets: {', '.join(TARGETS)}")
    name, seconds = sys.argv[1], sys.argv[2] if sys.argv[2:] else "10"
    target = TARGETS[name]
    with TemporaryDirectory() as temporary:
        corpus = Path(sys.argv[3] if sys.argv[3:] else temporary, name)
        corpus.mkdir(parents=True, exist_ok=True)
        for number, example in enumerate([*target.examples, *FINDINGS.get(name, [])]):
            (corpus / str(number)).write_bytes(example)
        options = [
            f"-max_total_time={seconds}",
            f"-seed={os.environ.get('FUZZ_SEED', '0')}",
            "-reload=0",
            "-max_len=4096",
            "-rss_limit_mb=1024",
            "-timeout=10",
            "-print_final_stats=1",
            f"-artifact_prefix={corpus}-",
        ]
        atheris.Setup([sys.argv[0], *options, str(corpus)], lambda data: check(target, data))
        atheris.Fuzz()


if __name__ == "__main__":
    main()
