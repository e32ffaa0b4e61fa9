"""One cluster's directories, made once: three peers of a group with data, deletions and a restart behind them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import trio

from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from tests.support.clusters import clients
from tests.tools.inspect.helpers import read_in_process
from tests.tools.installed import made_once


async def _make_cluster(folder: Path) -> None:
    layout = Layout(ctrl_peers=1, groups=1, replicas=3)
    cluster = LocalCluster(folder)
    await cluster.up(layout)
    try:
        async with clients(cluster) as (kv, _, _):
            await kv.put_many({f"key-{n}": b"value-%06d" % n * (1 + n % 40) for n in range(300)})
            for n in range(0, 300, 7):
                await kv.delete(f"key-{n}")
            await kv.put("big", b"x" * 60_000)
        await cluster.kill("server-1-2")
        await cluster.up(layout)
    finally:
        await cluster.down()


@pytest.fixture(scope="session")
def cluster_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return made_once(tmp_path_factory, "inspected", lambda folder: trio.run(partial(_make_cluster, folder)))


@pytest.fixture
def reads_in_process(request: pytest.FixtureRequest) -> Iterator[None]:
    """For tests of what is concluded from disks: a reader process for each question would take most of their time. A
    test that is marked `process` or `real_starts` keeps these processes. One that holds a database open needs them,
    because a process cannot open it twice."""
    keeps_readers = any(map(request.node.get_closest_marker, ("process", "real_starts")))
    with nullcontext() if keeps_readers else read_in_process():
        yield
