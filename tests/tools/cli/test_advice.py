"""Commands tell the truth about unfinished work, and name only commands that work in the state at hand."""

import json
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardkv.tools.cli import cluster as cluster_commands
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters, write_manifest
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.cluster.remote.running import open_cluster
from shardkv.tools.cluster.remote.unfinished import pending_operator_steps
from tests.support.waiting import until


def said(*words, code):
    done = CliRunner().invoke(cli, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


def stopped_cluster(folder, **changes):
    cluster = LocalCluster(folder)
    with cluster.locked():
        write_manifest(folder, replace(cluster.prepare(Layout(ctrl_peers=1, groups=1, replicas=1)), **changes))
    return cluster


@pytest.fixture
def cluster(tmp_path):
    set_token_env_for_new_clusters()
    made = LocalCluster(tmp_path / "cluster")
    yield made
    made.running()
    trio.run(made.kill_all)


@pytest.mark.parametrize("words", [("get", "a"), ("group", "add", 2)])
def test_a_half_restored_cluster_is_not_told_to_run_up(tmp_path, words):
    stopped_cluster(tmp_path, source="restore:00:5")
    text = said(*words, "--dir", tmp_path, code=3)
    assert f"`shardkv restore BACKUP --dir {tmp_path}`" in text and "shardkv up" not in text


def test_peers_without_their_cluster_file_are_not_told_to_run_up(tmp_path):
    stopped_cluster(tmp_path)
    (tmp_path / "cluster.toml").unlink()
    text = said("status", "--dir", tmp_path, code=2)
    assert "put that file back" in text and "shardkv up" not in text


def test_a_new_group_on_other_machines_is_told_that_it_needs_addresses(tmp_path):
    controller, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    said("init", "--out", tmp_path, "--ctrl", controller, "--group", peer, code=0)
    assert "`shardkv group add 5 --address HOST:PORT --dir" in said("ctrl", "join", 5, "--dir", tmp_path, code=2)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_advice_says_whose_state_it_is_if_this_user_cannot_open_it():
    with tempfile.TemporaryDirectory() as name:  # pytest's own folders are closed to other users
        store, cluster = Path(name, "store"), stopped_cluster(Path(name, "cluster"), published=True)
        (store / "state").mkdir(parents=True)
        for path in (Path(name), *Path(name).rglob("*")):
            shutil.chown(path, 65534)
        for state in (store / "state", cluster.folder / "server-1-0" / "state"):
            shutil.chown(state, 0)
            state.chmod(0o700)
        said("status", "--dir", name, code=2)  # this loads the modules, which the other user may be unable to read
        os.seteuid(65534)
        try:
            of_store, situation = said("status", "--dir", store, code=2), cluster._situation()
        finally:
            os.seteuid(0)
    assert "state belongs to the Unix user root" in of_store and "shardkv up" not in of_store
    (step,) = pending_operator_steps(replace(situation, stopped=frozenset({1})))
    assert "server-1-0/state belongs to the Unix user root: run this as that user: `shardkv up" in str(step)


@pytest.mark.slow
@pytest.mark.process
def test_two_stops_at_once_warn_if_together_they_take_the_majority(cluster, capsys):
    stop, arrived = cluster.stop, []

    async def stop_together(name):
        """Both commands have looked at the group before either peer stops."""
        arrived.append(name)
        while len(arrived) < 2:
            await trio.sleep(0.01)
        await stop(name)

    async def both():
        await cluster.up(Layout(ctrl_peers=1, groups=1))
        cluster.stop, leader = stop_together, await cluster.leader(1)
        async with trio.open_nursery() as nursery:
            for name in cluster.addresses(1).keys() - {leader}:
                nursery.start_soon(cluster_commands._stop_peer, cluster, name)

    trio.run(both)
    assert "only 1 of the 3 voters of group 1 work: it cannot serve" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.process
def test_after_a_cancelled_join_the_advice_leads_to_a_balanced_cluster(cluster):
    here = ("--dir", cluster.folder)

    def ask(*words):
        return json.loads(said("ctrl", *words, "--json", *here, code=0))

    async def cancel_a_join():
        await cluster.up(Layout(ctrl_peers=1, groups=3, replicas=1, shards=6))
        async with open_cluster(cluster.manifest) as remote, trio.open_nursery() as nursery:
            await remote.controllers.leave([3])
            cluster.pause("server-2-0")
            nursery.start_soon(remote.controllers.join, {3: cluster.manifest.groups[3].addresses})
            with trio.fail_after(60):
                while not (await remote.controllers.status())["moved"][0]:  # the shard of group 1
                    await trio.sleep(0.05)
            await remote.controllers.cancel()
            nursery.cancel_scope.cancel()

    trio.run(cancel_a_join)
    cluster.resume("server-2-0")
    until(lambda: ask("query")["num"] == 3)
    assert f"which `shardkv group add 3 --dir {cluster.folder}` moves" in said("ctrl", "join", 3, *here, code=2)
    said("group", "add", 3, *here, code=0)
    assert sorted(ask("query")["shards"]) == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize("host", ["1=127.0.0.1", "me@db", "db..example", "127.0.0.256", "[1=::1]"])
def test_init_refuses_what_cannot_be_a_host(tmp_path, host):
    told = said("init", "--out", tmp_path, "--ctrl", "127.0.0.1:1", "--group", f"{host}:2", code=2)
    assert f"--group: {host.strip('[]')!r} is neither a host name" in told and not any(tmp_path.iterdir())


def test_init_takes_every_kind_of_host(tmp_path):
    group = "my_db-1:2,1.db.example.:2,bücher.example:2,[::1]:2,[fe80::1%eth0]:2"
    said("init", "--insecure", "--out", tmp_path, "--ctrl", "localhost:1", "--group", group, code=0)
