"""How long a move freezes a shard: `python -m tests.measure.pause [MB ...]`. Prints a Markdown table.

This is one result of `shardkv bench recovery --parts move`, alone and for any sizes.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from shardkv.tools.bench.recovery import measure_move_pauses

SIZES_MB = (10.0, 500.0)
ROUNDS = 2


def main(sizes_mb: list[float]) -> None:
    sizes = sorted(int(size * 1e6) for size in sizes_mb or SIZES_MB)
    with TemporaryDirectory() as folder:
        results = trio.run(
            measure_move_pauses, Path(folder, "cluster"), sizes, ROUNDS, lambda line: print(line, file=sys.stderr)
        )
    print("| the shard, MB | the longest pause, s | its range |\n|--:|--:|--:|")
    for result in results:
        pause = result["figures"]["pause_s"]
        rounds = pause["rounds"]
        print(f"| {result['bytes'] / 1e6:g} | {pause['median']:.2f} | {min(rounds):.2f} to {max(rounds):.2f} |")


if __name__ == "__main__":
    main([float(word) for word in sys.argv[1:]])
