"""Scenarios on real processes, and what users and strangers do wrong to them."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import cbor2
import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv.config import NSHARDS
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.frames import ConnectionKind, Hello, encode_batch, encode_request
from shardkv.raftlog.storage import LOG_TABLES
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import STAMP_KEY
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import PeerProcess, ProcessError
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, set_and_list_failpoints
from shardkv.tools.demos.demo import DemoRun, run_demo, write_page
from shardkv.tools.demos.demo import put_and_check_demo_keys as demo_spread
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place
from shardkv.wire.protocol import Method
from tests.support.clusters import check_values, clients, controller_addresses, running_cluster, spread_puts
from tests.support.waiting import growing_deadlines
from tests.tools.page_contents import PageContents

pytestmark = pytest.mark.process

SMALL = Layout(ctrl_peers=1, groups=1, replicas=1)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("peers", "store", "down"),
    [(3, "kvraft", "follower"), (5, "kvraft", "leader"), (1, "kvsrv", "follower")],
)
async def test_raft_peer_down_5d(tmp_path: Path, peers: int, store: str, down: str) -> None:
    told: list[tuple[int, str]] = []
    kills = []
    outcome = await run_demo(
        tmp_path / "c",
        kills=kills,
        peers=peers,
        store=store,
        down=down,
        tell=lambda line: told.append((time.time_ns() // 10**6, line)),
    )
    assert outcome.passed, (outcome.error, outcome.findings)
    assert outcome.recovered and outcome.ops == 120
    assert outcome.recovered_config == (1 if store == "kvsrv" else 2)  # its own: the others are two further
    assert store == "kvsrv" or outcome.snapshot_index > 0
    assert sum("no majority without" in line for _, line in told) == (store == "kvraft")  # only after the last kill
    write_page(tmp_path / "run.html", tmp_path / "c", told, kills)
    html = (tmp_path / "run.html").read_text(encoding="utf-8")
    rows = re.findall(r"<td>([^<]*)</td><td>([^<]*)</td>(?:<td>[^<]*</td>){2}<td>is down: the demo killed it", html)
    killed = [(time_ms, line.split()[1]) for time_ms, line in told if line.startswith("Killed ")]
    assert ">Passed<" in html and [peer for _, peer in rows] == [peer for _, peer in killed] != []
    for (shown, _), kill, (told_ms, _) in zip(rows, kills, killed, strict=True):
        assert format_time(kill.time_ms) <= shown <= format_time(told_ms)
    page = PageContents((tmp_path / "run.html").read_text())
    assert [span.text for span in page.spans if span.lane == "step"] == [
        f"{n}: {line}" for n, (_, line) in enumerate(told, 1)
    ]
    logs = 6 + peers * (store == "kvraft")
    assert sum(lane.startswith("server-") for lane in page.lanes) == 6 + peers + logs


@pytest.mark.slow
async def test_a_peer_that_dies_of_itself_fails_the_demo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other two of its group go on, so the scenario itself sees nothing."""

    async def spread_and_break(at: DemoRun) -> None:
        await demo_spread(at)
        leader = await at.cluster.leader(1)
        follower = next(name for name in at.cluster.addresses(1) if name != leader)
        await set_and_list_failpoints(at.rpc, at.cluster.address(follower), ["save.commit=error"])

    monkeypatch.setenv("SHARDKV_FAILPOINTS", "")
    monkeypatch.setattr("shardkv.tools.demos.demo.put_and_check_demo_keys", spread_and_break)
    outcome = await run_demo(tmp_path / "c", peers=3, store="kvraft", down="follower", tell=lambda line: None)
    assert outcome.recovered and not outcome.passed
    assert len(outcome.findings) == 1 and "died of its own error: fatal: " in outcome.findings[0]


@pytest.mark.medium
async def test_shutdown_5a(tmp_path: Path) -> None:
    """Every group is shut down at once and started again: all keys are back."""
    layout = Layout(ctrl_peers=3, groups=3, replicas=1)
    async with running_cluster(tmp_path / "c", layout) as cluster, clients(cluster) as (kv, ctl, _):
        values = await spread_puts(kv)
        assert set((await ctl.query()).groups) == {1, 2, 3}
        for name in [n for gid in (1, 2, 3) for n in cluster.running(gid)]:
            await cluster.kill(name)
        await cluster.up(layout)
        await check_values(kv, values)


@pytest.mark.slow
async def test_join_leave_5b(tmp_path: Path) -> None:
    """A join waits for its dead source, a leave for its dead destination; both end within 2 s of its return."""
    layout = Layout(ctrl_peers=3, groups=2, replicas=1, join=False)
    async with running_cluster(tmp_path / "c", layout) as cluster, clients(cluster) as (kv, ctl, _):
        values = await spread_puts(kv)
        await waits_for(cluster, 1, ctl.join, {2: list(cluster.addresses(2).values())})
        config = await ctl.query()
        assert config.num == 2 and 2 in config.groups
        await waits_for(cluster, 2, ctl.leave, [1])
        assert set((await ctl.query()).groups) == {2}
        await check_values(kv, values)


async def waits_for(cluster: LocalCluster, gid: int, change: object, argument: object) -> None:
    (name,) = cluster.running(gid)
    await cluster.kill(name)
    done = trio.Event()

    async def run() -> None:
        await change(argument)  # type: ignore[operator]
        done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        with trio.move_on_after(1.0):
            await done.wait()
        assert not done.is_set(), f"the change ended although group {gid} is dead"
        await cluster.start(name)
        with trio.fail_after(2.0 + 1.0):  # 2 s, and the election of a peer that restarts alone on a busy machine
            await done.wait()


# --- what goes wrong -------------------------------------------------------------------------------------------------


def serve(file: Path) -> subprocess.CompletedProcess[str]:
    """`shardkv serve FILE`, which must end by itself."""
    return subprocess.run(
        [sys.executable, "-m", "shardkv.tools.serve", str(file)],
        capture_output=True,
        text=True,
        timeout=30,
        cwd=Path.cwd(),
    )


def one_line(done: subprocess.CompletedProcess[str], code: int) -> str:
    assert done.returncode == code, done
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1, lines
    return lines[0]


async def made(folder: Path) -> LocalCluster:
    """A small cluster that has data and is down."""
    async with running_cluster(folder, SMALL) as cluster:
        async with clients(cluster) as (kv, _, _):
            await spread_puts(kv, 12)
        await cluster.down()
    return cluster


def make_newer(path: Path) -> None:
    """As a later version of this program would have left it."""
    engine = LmdbEngine.open(path, LOG_TABLES, None)
    try:
        with engine.write() as txn:
            txn.put("meta", STAMP_KEY, cbor2.dumps([99, *cbor2.loads(txn.get("meta", STAMP_KEY) or b"")[1:]]))
    finally:
        engine.close()


@pytest.mark.slow
async def test_wrong_directories_are_refused_in_one_line(tmp_path: Path) -> None:
    cluster = await made(tmp_path / "a")
    stranger = await made(tmp_path / "b")
    mine, theirs = cluster.folder / "server-1-0", stranger.folder / "server-1-0"
    file = cluster.folder / "server-1-0.toml"
    kept = tmp_path / "kept"
    mine.rename(kept)
    assert "missing or empty" in one_line(serve(file), 3)
    mine.mkdir()
    assert "missing or empty" in one_line(serve(file), 3)
    mine.rmdir()
    shutil.copytree(theirs, mine)
    assert "belongs to cluster" in one_line(serve(file), 3)
    shutil.rmtree(mine)
    shutil.copytree(cluster.folder / "server-0-0", mine)
    assert "belongs to group 0, not to group 1" in one_line(serve(file), 3)
    shutil.rmtree(mine)
    shutil.copytree(kept, mine)
    make_newer(mine / "log")
    assert "has format 99, but this program reads up to" in one_line(serve(file), 3)
    shutil.rmtree(mine)
    shutil.copytree(kept, mine)
    data = mine / "log" / "data.mdb"
    os.truncate(data, data.stat().st_size // 3)
    assert "damaged" in one_line(serve(file), 3)
    shutil.rmtree(mine)
    kept.rename(mine)
    async with running_cluster(cluster.folder, SMALL) as again, clients(again) as (kv, _, _):
        await check_values(kv, {f"k{i}": f"value-{i:014}".encode() for i in range(12)})


@pytest.mark.medium
async def test_a_flipped_bit_is_found_named_and_repaired_from_the_state(tmp_path: Path) -> None:
    cluster = await made(tmp_path / "c")
    directory = cluster.folder / "server-1-0"
    data = directory / "log" / "data.mdb"
    content = bytearray(data.read_bytes())
    wanted = b"value-00000000000003"
    assert wanted in content
    data.write_bytes(content.replace(wanted, b"walue-00000000000003"))
    found = problem_texts_by_place([directory])
    assert any("checksum" in finding for told in found.values() for finding in told), found
    async with running_cluster(cluster.folder, SMALL) as again, clients(again) as (kv, _, _):
        told = [event["text"] for event in again.process("server-1-0").events() if event["event"] == "repaired"]
        assert len(told) == 1 and "entries" in told[0] and "checksum" in told[0]
        await check_values(kv, {f"k{i}": f"value-{i:014}".encode() for i in range(12)})
    assert not any(problem_texts_by_place([directory]).values())


async def test_an_interrupted_up_leaves_no_peer(tmp_path: Path) -> None:
    with trio.CancelScope() as interrupted:
        cluster = LocalCluster(tmp_path / "c", lambda line: interrupted.cancel() if "server-1-0" in line else None)
        await cluster.up(SMALL)
    assert interrupted.cancelled_caught and cluster.addresses().keys() == {"server-0-0", "server-1-0"}
    assert cluster.running() == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
@pytest.mark.real_starts
async def test_an_interrupted_demo_leaves_nothing(tmp_path: Path, number: int) -> None:
    command = [sys.executable, "-m", "shardkv.tools.cli.main", "demo", "--peers", "3"]
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            demo = await nursery.start(
                partial(trio.run_process, command, env={**os.environ, "TMPDIR": str(tmp_path)}, check=False)
            )
            while not list(tmp_path.glob("*/cluster/server-0-0")):
                await trio.sleep(0.01)
            demo.send_signal(number)
    assert demo.returncode == 130 and not list(tmp_path.iterdir())


@pytest.mark.slow
async def test_a_join_names_the_group_that_it_waits_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.tools.cli.ctrl.SLOW_GROUP_WARNING_S", 0.2)
    words = ("ctrl", "join", "2", "--address", "127.0.0.1:1", "--deadline", "2.5", "--dir", str(tmp_path / "c"))
    async with running_cluster(tmp_path / "c", SMALL):
        done = await trio.to_thread.run_sync(CliRunner().invoke, cli, words)
    assert done.exit_code == 4 and done.stderr.count("the change waits for group 2") == 1, done.stderr


async def test_a_cancel_that_comes_too_late_says_so(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path / "c", SMALL) as cluster,
        open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc,
    ):
        (first,) = await ControllerClient(rpc, list(cluster.addresses(0).values())).history(1, 1)
        words = ("ctrl", "cancel", first.request.hex(), "--dir", str(tmp_path / "c"))
        done = await trio.to_thread.run_sync(CliRunner().invoke, cli, words)
    assert (done.exit_code, done.output) == (1, "too late: change 1 was carried out\n")


@pytest.mark.slow
async def test_a_command_finds_the_cluster_by_the_address_of_any_peer(tmp_path: Path) -> None:
    """And `status` says with its exit code whether every group can serve."""

    async def told(*words: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "shardkv.tools.cli.main", *words]
        done = await trio.run_process(command, check=False, capture_stdout=True)
        return done.returncode, done.stdout.decode()

    async with running_cluster(tmp_path / "c", SMALL) as cluster:
        anybody = ("--connect", cluster.address("server-1-0"))
        assert await told("put", "k", "v", *anybody) == (0, "version 1\n")
        assert await told("get", "k", *anybody) == (0, "v")
        assert (await told("status", *anybody))[0] == 0
        await cluster.kill("server-1-0")
        code, text = await told("status", "--dir", str(cluster.folder))
        assert code == 1 and "group 1: CANNOT SERVE" in text


@pytest.mark.medium
async def test_a_port_in_use_and_a_typo_are_one_line(tmp_path: Path) -> None:
    cluster = await made(tmp_path / "c")
    file = cluster.folder / "server-1-0.toml"
    host, port = cluster.address("server-1-0").split(":")
    with socket.create_server((host, int(port))):
        assert "cannot listen" in one_line(serve(file), 4)
    typo = cluster.folder / "typo.toml"
    typo.write_text(file.read_text().replace("controllers", "controlers"))
    assert "controlers" in one_line(serve(typo), 2)


@pytest.mark.medium
async def test_hostile_connections_are_closed_and_nothing_is_lost(tmp_path: Path) -> None:
    async with running_cluster(tmp_path / "c", SMALL) as cluster, clients(cluster) as (kv, _, _):
        values = await spread_puts(kv, 12)
        host, port = cluster.address("server-1-0").split(":")
        hello = Hello(ConnectionKind.CLIENT).encode()
        for attack in (b"\xff" * 64, b"GET / HTTP/1.1\r\n\r\n", hello + b"\xff\xff\xff\xff", hello + b"\0\0\0\1\xff"):
            stream = await trio.open_tcp_stream(host, int(port))
            async with stream:
                await stream.send_all(attack)
                with trio.fail_after(8):
                    while await stream.receive_some(4096):
                        pass
        await check_values(kv, values)
        for deadline_s in growing_deadlines(1.5):
            async with shardkv.connect(
                controller_addresses(cluster), cluster=bytes(16), deadline_s=deadline_s
            ) as stranger:
                with pytest.raises(shardkv.Unavailable) as refused:
                    await stranger.get("k0")
            if "this is cluster" in str(refused.value):
                break


def memory_mb(pid: int | None) -> int:
    """What a process uses."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) >> 10


@pytest.mark.medium
async def test_a_client_that_stops_reading_costs_a_few_megabytes_and_nobody_else(tmp_path: Path) -> None:
    async with running_cluster(tmp_path / "c", SMALL) as cluster, clients(cluster) as (kv, _, _):
        big = b"x" * (1 << 20)
        await kv.put("big", big)
        peer = cluster.process("server-1-0")
        host, port = cluster.address("server-1-0").split(":")
        stream = await trio.open_tcp_stream(host, int(port))
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        async with stream:
            await stream.send_all(Hello(ConnectionKind.CLIENT, gid=1).encode())
            assert await stream.receive_some(512)  # a request before the server's welcome would end the connection
            requests = [encode_request(i, int(Method.GET), [b"big"]) for i in range(200)]
            before = memory_mb(peer.pid())
            await stream.send_all(b"".join(encode_batch(requests)))
            for _ in range(50):
                assert await kv.get("big") == (big, 1)
            assert memory_mb(peer.pid()) - before < 50, "of 200 MB that were asked for"


async def test_too_large_a_value_is_refused_at_every_edge(tmp_path: Path) -> None:
    async with running_cluster(tmp_path / "c", SMALL) as cluster, clients(cluster) as (kv, _, rpc):
        with pytest.raises(shardkv.Refused, match="at most"):
            await kv.put("k", b"x" * ((1 << 20) + 1))
        too_large = dumps([1, b"k", b"x" * ((1 << 20) + 1), None])
        address = cluster.address("server-1-0")
        reply = await rpc.call(address, int(Method.WRITE), [0, 0, 0, 0, too_large], gid=1, timeout_s=5)
        assert b"at most" in (reply if isinstance(reply, bytes) else json.dumps(reply).encode())
        await kv.put("k", b"x" * (1 << 20))
        with pytest.raises(shardkv.NoKey):
            await kv.get("other")
        assert len((await kv._router.config()).shards) == NSHARDS


async def test_a_failed_start_reaps_a_peer_that_released_its_lock_before_it_exited(tmp_path: Path) -> None:
    program = "import os, time; print('refused', flush=True); os.closerange(3, 1024); time.sleep(0.2); os._exit(3)"
    process = PeerProcess("server-1-0", tmp_path, program=("-c", program))
    process.start(tmp_path / "server-1-0.toml")
    with pytest.raises(ProcessError, match="refused"):
        await process.wait_event("listening", 60)
    assert process.child.returncode == 3


@pytest.mark.slow
def test_a_python_that_was_built_for_old_systems_simulates_and_ends_its_peers() -> None:
    """conda's Python lacks functions of newer kernels."""
    program = """
import os, signal
for name in ("pidfd_open", "pidfd_send_signal", "copy_file_range", "getrandom", "memfd_create"):
    vars(os).pop(name, None), vars(signal).pop(name, None)
import shardkv.tools.testkit.world
from shardkv.tools.cli.main import main
raise SystemExit(main())
"""
    done = subprocess.run([sys.executable, "-c", program, "demo", "--peers", "3"], capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr
