"""Damage that kills a reader of LMDB must not kill `shardkv recover`, nor stop a recovery that does not read it."""

import mmap
from contextlib import ExitStack

import pytest
import trio

from shardkv.config import shard_of
from shardkv.store.engine import StoreError
from shardkv.tools.inspect.cluster.sibling_peers import read_peer_summary
from shardkv.tools.recovery.copies import ClusterBeingRecovered, open_sources
from tests.tools.inspect.helpers import run
from tests.tools.inspect.write_scenarios import run_write_scenario

SHARDS = 4
KEYS = [b"key/%03d" % number for number in range(200)]


@pytest.mark.medium
def test_a_page_of_zeros_in_a_survivor_is_an_error_only_for_its_own_shard(tmp_path):
    async def story(world, cluster):
        await cluster.client().put_many(dict.fromkeys(KEYS, b"v" * (mmap.PAGESIZE // 8)), check=True)
        await trio.sleep(10)  # until state/ has the keys

    survivor = run_write_scenario(tmp_path, story) / "server-1-0"
    cluster = ClusterBeingRecovered(bytes.fromhex(read_peer_summary(survivor).cluster), SHARDS, [1])
    with ExitStack() as stack:
        (source,) = open_sources(stack, [survivor], cluster, lambda: 1)
        damaged, intact = source.shards

    # LMDB aborts when a cursor steps from one leaf to a page that is none, so take a key in the middle of the shard.
    key = [key for key in KEYS if shard_of(key, SHARDS) == damaged][20]
    file = survivor / "state" / "data.mdb"
    data = file.read_bytes()
    pages = [data[at : at + mmap.PAGESIZE] for at in range(0, len(data), mmap.PAGESIZE)]
    file.write_bytes(b"".join(bytes(len(page)) if key in page and b"vvvv" in page else page for page in pages))

    with ExitStack() as stack:
        (source,) = open_sources(stack, [survivor], cluster, lambda: 1)
        assert source.keys([intact]).summary(intact).rows == sum(shard_of(key, SHARDS) == intact for key in KEYS)
        with pytest.raises(StoreError, match=r"server-1-0: reading it killed the reader with SIG") as refusal:
            source.keys([damaged])
    assert "repair" not in str(refusal.value).removeprefix(str(survivor))

    repaired = tmp_path / "repaired"
    code, _, error = run("repair", survivor, repaired / survivor.name)
    assert code == 1 and "it is damaged, and cannot be repaired: use" in error
    assert [*repaired.iterdir()] == []

    file.write_bytes(data.replace(b"vvvv", b"wvvv"))
    with ExitStack() as stack, pytest.raises(StoreError, match=r"server-1-0: corrupt record in table"):
        open_sources(stack, [survivor], cluster, lambda: 1)[0].keys([intact])
