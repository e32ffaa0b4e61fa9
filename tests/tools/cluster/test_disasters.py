"""Real processes under load lose their controllers, or two of three machines. docs/operating/quorum-loss.md has the
procedures."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from functools import partial
from random import Random

import pytest
import trio

import shardkv
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import child_environment
from tests.support.clusters import clients, controller_addresses, running_cluster
from tests.support.disasters import DEADLINE_S, KILLED_AFTER_ONE_SHARD, CheckedLoad

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.trio, pytest.mark.timeout(400)]


async def cli(cluster, *words, code=0, typed=b"", program=("-m", "shardkv")):
    command = [sys.executable, *program, *map(str, words)]
    environment = {**child_environment(), "SHARDKV_DIR": str(cluster.folder)}
    done = await trio.run_process(
        command, stdin=typed, capture_stdout=True, stderr=subprocess.STDOUT, check=False, env=environment
    )
    assert done.returncode == code, done.stdout.decode()
    return done.stdout.decode()


async def during_the_question(cluster, meanwhile, *words, code):
    """Answer yes after `meanwhile(process)`. Returns what the command says then."""
    environment = {**child_environment(), "SHARDKV_DIR": str(cluster.folder)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    run = partial(
        trio.run_process, [sys.executable, "-m", "shardkv", *map(str, words)], env=environment, check=False, **pipes
    )
    async with trio.open_nursery() as nursery:
        process, said = await nursery.start(run), b""
        async with process.stdin, process.stdout:
            async for more in process.stdout:
                if (said := said + more).endswith(b"Type yes: "):
                    await meanwhile(process)
                    if process.returncode is None:
                        await process.stdin.send_all(b"yes\n")
    assert process.returncode == code, said.decode()
    return said.decode().partition("Type yes: ")[2]


async def kill_minorities(cluster, gids, rng):
    """One peer at a time. It starts without the directory's lock, which the commands of the test need."""
    while True:
        name = rng.choice(cluster.manifest.names(rng.choice(gids)))
        with trio.CancelScope(shield=True):
            await cluster.kill(name)
            await trio.sleep(rng.uniform(0, 0.5))
            cluster.process(name).start(cluster.folder / f"{name}.toml")
            await cluster.process(name).wait_event("listening", DEADLINE_S)
        await trio.sleep(rng.uniform(1, 2))


async def destroy(cluster, names):
    for name in names:
        await cluster.kill(name)
    for name in names:
        shutil.rmtree(cluster.folder / name)


async def values(cluster):
    async with shardkv.connect(controller_addresses(cluster), deadline_s=DEADLINE_S) as kv:
        return {row.key: int(row.value) async for row in kv.scan()}


async def test_all_controllers_are_wiped_during_a_move_and_rebuilt(tmp_path):
    async with running_cluster(tmp_path / "data", Layout()) as cluster, clients(cluster) as (kv, control, _):
        token = (await cli(cluster, "token", "add", "app", "--role", "read", "--json")).splitlines()[-1]
        load = CheckedLoad(kv)
        async with trio.open_nursery() as nursery:
            for writer in range(3):
                nursery.start_soon(load.write, writer)
            nursery.start_soon(kill_minorities, cluster, [1, 2], Random(1))
            await load.wait_for_calls()
            async with trio.open_nursery() as moving:
                moving.start_soon(control.leave, [2])
                while not {"freeze", "read", "copy", "install"} & {
                    step[1] for step in (await control.status())["steps"]
                }:
                    pass
                moving.cancel_scope.cancel()
            await destroy(cluster, cluster.manifest.names(0))
            assert "Lost with the old controllers" in await cli(cluster, "ctrl", "rebuild")
            await load.wait_for_calls()
            members = (await control.query()).groups
            await cli(cluster, "ctrl", *(("move", 1, 1) if 2 in members else ("join", 2)))
            await load.wait_for_calls()
            nursery.cancel_scope.cancel()
        found = await values(cluster)
        assert all(found[key] in (number, number + 24) for key, number in load.acknowledged.items())
        with pytest.raises(shardkv.Refused):
            async with shardkv.connect(controller_addresses(cluster), token=json.loads(token)["token"]) as old:
                await old.get("a")
        assert "controllers work" in await cli(cluster, "ctrl", "renew", "--yes", code=2)
        assert "rebuilt from groups 1, 2" in await cli(cluster, "ctrl", "history")
        await cluster.down()
        assert "rebuilt from groups 1, 2" in await cli(cluster, "inspect", cluster.folder)
        timeline = await cli(cluster, "inspect", "timeline", cluster.folder)
        assert "rebuilt from groups 1, 2" in timeline and "obeys rebuilt controllers" in timeline


async def test_a_cluster_of_up_loses_its_controllers_and_all_groups(tmp_path):
    """test_hints.py has the same for machines under load."""
    async with running_cluster(tmp_path / "data", Layout(ctrl_peers=1, replicas=1, shards=4)) as cluster:
        folder, keys = cluster.folder, {b"k%d" % number: number for number in range(40)}
        sources = [f"--from={folder}/server-{gid}-0" for gid in (1, 2)]
        async with clients(cluster) as (kv, _, _):
            await kv.put_many({key: b"%d" % number for key, number in keys.items()})
        await destroy(cluster, ["server-0-0"])
        assert f"`shardkv ctrl renew --dir {folder}`" in await cli(cluster, "up", "--detach", code=3)
        for gid in (1, 2):
            await cluster.kill(f"server-{gid}-0")
        await cli(cluster, "ctrl", "rebuild", "--lost", 1, "--lost", 2)
        assert "group 1 and group 2 came back" in await cli(cluster, "up", "--detach")
        assert "server-1-0, server-2-0 still run" in await cli(cluster, "recover", 1, 2, *sources, "--to", 3, code=2)
        for gid in (1, 2):
            await cluster.kill(f"server-{gid}-0")
        assert "--to GID" in await cli(cluster, "recover", 1, 2, *sources, code=2)
        hinted = f"`shardkv recover 1 2 --from {folder}/server-1-0 --from {folder}/server-2-0 --to 3 --dir {folder}`"
        assert hinted in await cli(cluster, "inspect", folder, code=1)
        asked = await cli(cluster, "recover", 1, 2, *sources, "--to", 3, code=2, typed=b"no\n")
        assert "May be lost: writes that never reached server-1-0" in asked and "Stop all machines" in asked
        assert "server-1-0, whose last entry is from 20" in asked
        assert 3 not in cluster.manifest.groups
        await cli(cluster, "recover", 1, 2, *sources, "--to", 3, typed=b"yes\n")
        assert await values(cluster) == keys
        await cli(cluster, "recover", 1, 2, *sources, "--to", 3)  # nothing is left to do
        assert "group 2 was given up" in await cli(cluster, "group", "add", 2, code=2)
        assert not cluster.manifest.groups[2].active and not cluster.running(2)
        for _ in range(2):  # it hears it from the controllers, and remembers it
            old = cluster.process("server-1-0")
            old.start(folder / "server-1-0.toml")
            assert await old.wait_ended(DEADLINE_S) and "group 1 was given up" in old.last_words()
            await cluster.down()
        verdict = await cli(cluster, "inspect", folder)
        assert "recovery of groups 1, 2" in verdict and "given up" in verdict
        assert "from server-1-0 up to entry" in await cli(cluster, "inspect", "timeline", folder)
        await cli(cluster, "up", "--detach")
        assert await values(cluster) == keys
        await cluster.down()


async def test_wrong_ways_are_refused_and_a_killed_recovery_goes_on(tmp_path):
    async with running_cluster(tmp_path / "data", Layout(ctrl_peers=1, replicas=1, shards=4)) as cluster:
        folder, keys = cluster.folder, {b"k%d" % number: number for number in range(40)}
        async with clients(cluster) as (kv, _, _):
            await kv.put_many({key: b"%d" % number for key, number in keys.items()})
        await cli(cluster, "backup", tmp_path / "backup")
        await cluster.kill("server-0-0")
        assert "nothing was changed" in await cli(cluster, "ctrl", "renew", code=2)
        await cli(cluster, "ctrl", "renew", "--yes")
        assert "shardkv ctrl rebuild" in await cli(cluster, "ctrl", "join", 1, code=2)
        assert "ctrl rebuild" in await cli(cluster, "inspect", folder, code=1)
        await cluster.stop("server-0-0")
        shutil.copytree(folder / "server-0-0", tmp_path / "before")
        await cli(cluster, "ctrl", "rebuild")
        await destroy(cluster, ["server-2-0"])
        assert "not named as lost" in await cli(cluster, "recover", 2, "--from", folder / "server-1-0", code=2)
        assert "no copy of shard" in await cli(cluster, "recover", 2, "--yes", code=2)
        (tmp_path / "cut").write_bytes((tmp_path / "backup").read_bytes()[:-9])
        assert "cut" in await cli(cluster, "recover", 2, "--from", tmp_path / "cut", "--yes", code=3)
        recover = ("recover", 2, "--from", tmp_path / "backup", "--yes")
        await cli(cluster, *recover, code=-9, program=("-c", KILLED_AFTER_ONE_SHARD))
        assert "`shardkv recover` copies the shards" in await cli(cluster, "ctrl", "status")
        assert "The recovery of group 2 from the backup of" in " ".join((await cli(cluster, "status", code=1)).split())
        assert "another request came first" in await cli(cluster, "recover", 2, "--empty", "--yes", code=2)
        await cli(cluster, "recover", 2, "--from", (tmp_path / "backup").rename(tmp_path / "moved"), "--yes")
        assert await values(cluster) == keys
        await cli(cluster, "status")
        await cluster.down()
        await cli(cluster, "inspect", folder)
        shutil.rmtree(folder / "server-0-0")
        shutil.copytree(tmp_path / "before", folder / "server-0-0")
        assert "older than the last rebuild" in await cli(cluster, "inspect", folder, code=1)


async def test_commands_check_again_after_their_question(tmp_path):
    async with running_cluster(tmp_path / "data", Layout(ctrl_peers=1, replicas=1, shards=2)) as cluster:
        keys = {b"k%d" % number: number for number in range(10)}

        async def start_and_write(name):
            await cluster.start(name)
            async with clients(cluster) as (kv, _, _):
                await kv.put_many({key: b"%d" % number for key, number in keys.items()}, check=True)

        async def come_and_go(process):
            await start_and_write("server-2-0")
            await cluster.kill("server-2-0")

        async def interrupt(process):
            process.send_signal(signal.SIGINT)
            await process.wait()

        await cluster.kill("server-0-0")
        said = await during_the_question(cluster, lambda _: start_and_write("server-0-0"), "ctrl", "renew", code=2)
        assert "the controllers work" in said
        await cluster.kill("server-2-0")
        survivor = cluster.folder / "server-2-0"
        for meanwhile, source, code, words in (
            (come_and_go, shutil.copytree(survivor, tmp_path / "copies" / "server-2-0"), 2, "has a NEWER copy"),
            (come_and_go, survivor, 3, "its peer has started"),
            (interrupt, survivor, 130, "has given up no group"),
        ):
            assert words in await during_the_question(cluster, meanwhile, "recover", 2, "--from", source, code=code)
        await cluster.start("server-2-0")
        assert await values(cluster) == keys
