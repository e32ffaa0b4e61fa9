"""Another process fills the real disk of a cluster: no peer ends, gets go on, and writes resume."""

import pytest
import trio

from shardkv.errors import Maybe, Unavailable
from shardkv.tools.cluster.layout import Layout
from tests.support.clusters import check_values, clients, running_cluster, spread_puts
from tests.support.small_disks import MIB, disk_filler, small_disk

pytestmark = [pytest.mark.process, pytest.mark.system]
PEERS = [f"server-1-{peer}" for peer in range(3)]


async def until_health(cluster, words, among=any):
    with trio.fail_after(60):
        while not among([words in (await cluster.peer(name))["health"] for name in PEERS]):
            await trio.sleep(0.2)


@pytest.mark.parametrize(("kind", "step_bytes", "pause_s"), [("tmpfs", 4 * MIB, 0.1), ("ext4", 1 << 30, 0.0)])
async def test_a_disk_that_another_process_fills_ends_no_peer(tmp_path, kind, step_bytes, pause_s):
    with small_disk(tmp_path / "disk", kind, 220) as disk:
        async with (
            running_cluster(disk / "c", Layout(ctrl_peers=1, groups=1)) as cluster,
            clients(cluster) as (kv, _, _),
        ):
            values = await spread_puts(kv)
            processes = {name: cluster.process(name).pid() for name in cluster.running()}
            with disk_filler(disk, step_bytes, pause_s) as wait_until_full:
                for number in range(20):  # these race with the other process
                    try:
                        await kv.put(f"large {number}", bytes(50_000), 0)
                    except Maybe, Unavailable:
                        break
                    values[f"large {number}"] = bytes(50_000)
                await trio.to_thread.run_sync(wait_until_full)
                await until_health(cluster, "only deletes are accepted: its disk has 0 MiB left", all)
                await kv.delete("k0", deadline_s=20)
                del values["k0"]

                with pytest.raises((Maybe, Unavailable), match="space"):  # long keys use the logs' reserves up
                    for number in range(100):
                        await kv.delete_many([f"{number} {key:300}" for key in range(1000)], check=True, deadline_s=20)
                await until_health(cluster, "not even deletes are accepted")
                await trio.sleep(6)  # longer than a save may take
                await check_values(kv, values)
                assert {name: cluster.process(name).pid() for name in cluster.running()} == processes

            await until_health(cluster, "ok", all)
            await kv.put("new", b"v", 0, deadline_s=20)
            await check_values(kv, values)
            assert {name: cluster.process(name).pid() for name in cluster.running()} == processes
