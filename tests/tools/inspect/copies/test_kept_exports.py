"""A peer that keeps exports: its state at any index since the first of them can be shown, although its log is
compacted."""

from __future__ import annotations

import json
import re
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner, Result

from shardkv.peer.exports import kept_exports
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.cluster.layout import Layout
from tests.support.clusters import clients, running_cluster

pytestmark = [pytest.mark.process, pytest.mark.system]

VALUE_BYTES = 900_000
LOG_BYTES = 16 << 20
PUTS_MAX = 400
"""Puts of one key, each an entry of its own, until the log, which is compacted above 16 MiB, was so twice."""


async def run(*words: str) -> Result:
    return await trio.to_thread.run_sync(partial(CliRunner().invoke, inspect, words))


async def test_every_index_since_the_first_export_is_replayed(tmp_path: Path) -> None:
    layout = Layout(ctrl_peers=1, groups=1, replicas=1, keep_exports=20, past_bytes=LOG_BYTES)
    peer = tmp_path / "c" / "server-1-0"
    async with running_cluster(tmp_path / "c", layout) as cluster:
        async with clients(cluster) as (kv, _, _):
            for number in range(PUTS_MAX):
                await kv.put("key", b"%d " % number + b"x" * VALUE_BYTES)
                if len(kept_exports(peer)) == 2:
                    break
        with trio.fail_after(60):
            while (await cluster.status())[1]["log_bytes"] > LOG_BYTES:
                await trio.lowlevel.checkpoint()
        exports = kept_exports(peer)
        address = next(iter(cluster.addresses(1).values()))
        first = min(exports)
        shown = []
        for index in (first, first + 3, max(exports)):
            result = await run("replay", str(peer), "--to-index", str(index), "--key", "key", "--json")
            assert result.exit_code == 0, result.stderr
            summary, key = map(json.loads, result.stdout.splitlines())
            assert summary["at"][1] == index
            shown.append((index, key["version"]))
        offsets = {index - version for index, version in shown}
        assert len(offsets) == 1, shown  # each put is an entry: the version grows with the index
        far = await run("replay", address, "--to-index", str(first), "--json")
        assert far.exit_code == 0 and json.loads(far.stdout)["at"][1] == first
        # The first export has the log from its beginning.
        early = await run("replay", str(peer), "--to-index", "3", "--json")
        assert early.exit_code == 0 and json.loads(early.stdout)["start"] == "an empty state"
        # Exports, the kept past and the log overlap, and together have each put once.
        history = await run("history", str(peer), "key")
        assert re.findall(r"done, version (\d+)", history.stdout) == [str(n + 1) for n in range(number + 1)]
        exports[first].unlink()
        gone = await run("replay", str(peer), "--to-index", "3")
        assert gone.exit_code == 3 and len(gone.stderr.splitlines()) == 1, gone.output
