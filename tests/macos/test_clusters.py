"""Clusters, `inspect` and the crash tests, as a user runs them."""

import shutil
import subprocess
import sys

import psutil
import pytest
import trio

import shardkv
from shardkv.tools.cli.main import LINUX_ONLY_COMMANDS
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.testkit.harness.watchdog import find_peer_processes, kill_peers
from tests.macos.named import semaphores
from tests.support.pages import Shell
from tests.support.processes import has_ended

SMALL = "ctrl_peers=1, groups=1, replicas=1, shards=1"
KILLED_TEST = f"""
import os, trio
async def test_it(shardkv_both):
    async with shardkv_both({SMALL}) as cluster:
        cluster.pause("server-1-0")
        while not cluster._local.process("server-1-0").is_paused():
            await trio.sleep(0.01)
        if os.fork() == 0:  # it keeps the watchdog's socket open
            os.read(0, 1)
            os._exit(0)
        print("folder", cluster.folder, flush=True)
        await trio.sleep_forever()
"""


@pytest.fixture
def shell(tmp_path):
    shell = Shell(tmp_path)
    yield shell
    shell.end()


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.05)


def test_the_demo_passes(shell):
    assert "found no damage and no lost write" in shell.run("shardkv demo --peers 3")


def test_a_cluster_is_used_killed_inspected_and_stopped(shell, monkeypatch):
    monkeypatch.delenv("SHARDKV_TOKEN")  # as in the shell
    before = semaphores()
    shell.run("shardkv up --detach --ctrl-peers 1 --groups 1 --replicas 1 --shards 1")
    shell.run("shardkv put colour green")
    assert len(semaphores() - before) == 8
    shell.run("shardkv peer kill server-1-0")
    assert len(semaphores() - before) == 4
    shell.run("shardkv peer start server-1-0")
    assert shell.run("shardkv get colour").strip() == "green"
    for line in ("status", "ctrl query", "token list", "init --out new --ctrl 127.0.0.1:1 --group 127.0.0.1:2"):
        shell.run(f"shardkv {line}")
    (shell.folder / "new/cluster.toml").unlink()  # or the shell would try to stop it
    shell.run("shardkv inspect verify shardkv-data/server-1-0")
    (refusal,) = shell.run(
        "shardkv inspect copy shardkv-data/server-1-0 shardkv-data/server-1-0/saved", code=1
    ).splitlines()
    assert "choose another directory" in refusal
    address = LocalCluster(shell.folder / "shardkv-data").address("server-1-0")
    assert "colour" in shell.run(f"shardkv inspect log {address}")
    with shardkv.connect_sync(shell.folder / "shardkv-data") as kv, kv.lock("lock", ttl=30):
        kv.put("key", b"1", ttl=600)
    peer = find_peer_processes(shell.folder / "shardkv-data")[-1]
    (process := psutil.Process(peer.pid())).kill()
    trio.run(until, lambda: has_ended(process))
    (peer.folder / peer.name / "log/lock.mdb").unlink()
    shell.run("shardkv down")
    assert semaphores() <= before
    assert "green" in shell.run("shardkv inspect get shardkv-data colour --at end")


def test_down_cleans_up_after_peers_whose_folders_were_moved_or_deleted(shell):
    before = semaphores()
    shell.run("shardkv up --detach --ctrl-peers 1 --groups 1 --replicas 1 --shards 1")
    processes = [psutil.Process(peer.pid()) for peer in find_peer_processes(shell.folder / "shardkv-data")]
    for process in processes:
        process.kill()
    trio.run(until, lambda: all(map(has_ended, processes)))
    (shell.folder / "shardkv-data/server-1-0").rename(shell.folder / "moved")
    shutil.rmtree(shell.folder / "shardkv-data")
    assert len(semaphores() - before) == 8
    shell.run("shardkv down", code=2)
    assert semaphores() <= before


async def test_a_killed_controller_recovers_from_its_disk(shardkv_both):
    async with shardkv_both(groups=1, replicas=1, shards=1) as cluster:
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        assert "after a crash" in (await cluster.disk("server-0-0")).starts()[-1].text


def test_a_killed_pytest_leaves_no_peer_and_no_semaphore(tmp_path):
    before = semaphores()
    (tmp_path / "test_it.py").write_text(KILLED_TEST)
    command = [sys.executable, "-m", "pytest", "-qs", "-k", "real", "--basetemp", "temporary"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as test:
        peers = find_peer_processes(tmp_path / next(line[7:-1] for line in test.stdout if line.startswith("folder ")))
        try:
            made = semaphores() - before
            test.kill()
            trio.run(until, lambda: not made & semaphores())
            assert (len(made), [peer.is_running() for peer in peers]) == (8, [False, False])
        finally:
            kill_peers(peers)


def test_a_story_is_inspected(shell):
    shell.run("shardkv story lost-vote lost-vote")
    assert "vote" in shell.run("shardkv inspect lost-vote", code=1).replace("lost-vote", "")


@pytest.mark.parametrize("line", [*LINUX_ONLY_COMMANDS, "up --detach --groups 1 --shards 1 --redis 16379"])
def test_what_needs_linux_says_in_one_line_what_works(line, shell):
    (said,) = shell.run(f"shardkv {line}", code=3).splitlines()
    assert "needs Linux" in said and "`inspect`" in said
    assert not list(shell.folder.glob("*/cluster.toml"))
