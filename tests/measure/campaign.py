"""One line that sums up a campaign, for docs/internals/testing.md, from what `shardkv simulate --json` printed:

shardkv simulate --seeds 3000 --json > campaign.jsonl
python -m tests.measure.campaign campaign.jsonl
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from shardkv.tools.simulate.faults import FAULTS


def summary(lines: Iterable[str]) -> str:
    """The sums over the seeds. A seed that comes twice counts once; the sums that the command itself printed are passed
    over. Raises `ValueError` for a fault that no seed has reached: the line would claim what was not tried."""
    rows = list({row["seed"]: row for row in map(json.loads, lines) if "seed" in row}.values())
    reached = {name for row in rows for name in row["marks"]}
    missing = sorted(name for name in FAULTS if f"fault: {name}" not in reached)
    if missing:
        raise ValueError(f"no seed reached {', '.join(missing)}")
    return _sums(rows)


def _sums(rows: list[dict[str, Any]]) -> str:
    failed = sorted(row["seed"] for row in rows if row["verdict"] != "passed")
    hours = sum(row["virtual_s"] for row in rows) / 3600
    cpu_s = sum(row["cpu_s"] for row in rows)
    return (
        f"{len(rows):,} seeds ({min(row['seed'] for row in rows)} to {max(row['seed'] for row in rows)}), "
        f"{hours:.1f} virtual hours, {sum(row['operations'] for row in rows):,} operations of clients, "
        f"{sum(row['steps'] for row in rows):,} checked steps of cores, {cpu_s / len(rows):.1f} s of CPU a seed. "
        f"Failed: {', '.join(map(str, failed)) or 'none'}."
    )


def _read(names: list[str]) -> Iterable[str]:
    for name in names:
        yield from Path(name).read_text(encoding="utf-8").splitlines()


if __name__ == "__main__":
    print(summary(_read(sys.argv[1:])))
