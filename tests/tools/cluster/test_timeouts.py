"""The time-outs of elections and heartbeats as settings."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.raft_replica import health_text, raft_config
from shardkv.raftlog.config import (
    DEFAULT_ELECTION_TIMEOUT_MS,
    DEFAULT_HEARTBEAT_MS,
    MAX_ELECTION_TIMEOUT_MS,
    MAX_HEARTBEAT_MS,
    RaftConfig,
    scale_timeouts,
)
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.cluster.files.settings import need_manifest, read_settings
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster, UpReport
from shardkv.tools.cluster.procedures.added_peer_files import _write_group_files
from shardkv.tools.cluster.procedures.members import add_peer
from shardkv.tools.cluster.procedures.renewal import renew_controllers
from shardkv.tools.cluster.procedures.replacement import replace_peer
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.run import run_seed
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.invariants import InvariantBroken, InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.support.cluster_files import edit, prepare_cluster

FAR = {"election_timeout_ms": 1000, "heartbeat_ms": 200}
USUAL = RaftConfig()
SLOWEST = scale_timeouts(
    USUAL, MAX_ELECTION_TIMEOUT_MS / DEFAULT_ELECTION_TIMEOUT_MS, MAX_HEARTBEAT_MS / DEFAULT_HEARTBEAT_MS
)


def in_files(folder: Path) -> dict[str, tuple[int, int]]:
    found = map(read_settings, sorted(folder.glob("server-*.toml")))
    return {one.name: (one.election_timeout_ms, one.heartbeat_ms) for one in found}


def init(folder: Path, options: str):
    return CliRunner().invoke(cli, ["init", "--out", str(folder), *f"--ctrl [::1]:1 --group [::1]:2 {options}".split()])


# --- files -----------------------------------------------------------------------------------------------------------


def test_they_reach_the_core_and_change_nothing_else(tmp_path: Path) -> None:
    settings = prepare_cluster(tmp_path).settings(tmp_path, 1, 0)
    assert raft_config(settings) == USUAL
    assert (USUAL.election_min_s, USUAL.heartbeat_s) == (
        DEFAULT_ELECTION_TIMEOUT_MS / 1000,
        DEFAULT_HEARTBEAT_MS / 1000,
    )
    far = raft_config(replace(settings, **FAR))
    assert (far.election_min_s, far.election_max_s, far.heartbeat_s) == pytest.approx((1, 2, 0.2))
    assert replace(far, election_min_s=0.3, election_max_s=0.6, heartbeat_s=0.1) == USUAL
    assert SLOWEST.heartbeat_s < USUAL.election_min_s


def test_they_reach_the_later_files_of_a_cluster_of_init(tmp_path: Path) -> None:
    assert init(tmp_path, "--election-timeout-ms 1000 --heartbeat-ms 200").exit_code == 0
    _write_group_files(tmp_path, need_manifest(tmp_path), 2, ("[::1]:3",))
    trio.run(renew_controllers, LocalCluster(tmp_path), ["[::1]:4"])
    assert in_files(tmp_path) == {f"server-{gid}-0": (1000, 200) for gid in range(3)}
    assert need_manifest(tmp_path).election_timeout_ms == 1000


@pytest.mark.linux("the Redis port")
def test_up_follows_the_file_of_the_cluster_and_keeps_own_values(tmp_path: Path) -> None:
    prepare_cluster(tmp_path, **FAR)
    edit(tmp_path / "server-1-1.toml", "heartbeat_ms = 200 #", "heartbeat_ms = 100 # mine, not")
    prepare_cluster(tmp_path)
    assert list(in_files(tmp_path).values()) == [(1000, 200), (1000, 200), (1000, 100)]
    edit(tmp_path / "cluster.toml", "heartbeat_ms = 200\n", "")
    edit(tmp_path / "cluster.toml", "election_timeout_ms = 1000", "election_timeout_ms = 300  # as it was")
    prepare_cluster(tmp_path, redis=6379)
    assert "_ms" not in (tmp_path / "server-1-0.toml").read_text()
    assert "300  # as it was" in (tmp_path / "cluster.toml").read_text()


def test_up_names_the_running_peers_that_lack_a_new_value(tmp_path: Path, monkeypatch, capsys) -> None:
    prepare_cluster(tmp_path)
    capsys.readouterr()  # a new cluster may say where its token is from
    monkeypatch.setattr(LocalCluster, "running", lambda self: ["server-1-1"])
    prepare_cluster(tmp_path)
    assert not capsys.readouterr().err
    edit(tmp_path / "cluster.toml", "join =", "election_timeout_ms = 1000\njoin =")
    prepare_cluster(tmp_path)
    assert capsys.readouterr().err.endswith("`shardkv peer start` of server-1-1\n")


def test_an_option_of_up_is_judged_by_the_existing_cluster(tmp_path: Path, monkeypatch) -> None:
    async def start_nothing(self: LocalCluster, layout: Layout) -> UpReport:
        return UpReport()

    prepare_cluster(tmp_path, **FAR)
    monkeypatch.setattr(LocalCluster, "up", start_nothing)
    words = ["up", "--detach", "--dir", str(tmp_path), "--heartbeat-ms"]
    assert CliRunner().invoke(cli, [*words, "200"]).exit_code == 0
    done = CliRunner().invoke(cli, [*words, "250"])
    assert done.exit_code == 2 and f"set `heartbeat_ms` in {tmp_path}/cluster.toml" in done.stderr


@pytest.mark.parametrize(
    ("values", "told"),
    [
        ({"election_timeout_ms": 299}, "300"),
        ({"election_timeout_ms": 2001}, "2000"),
        ({"election_timeout_ms": 1000.5}, "1000.5"),
        ({"election_timeout_ms": 2000, "heartbeat_ms": 251}, "250"),
        ({"heartbeat_ms": 101}, "of at least 303, not 300"),
        ({"election_timeout_ms": 301, "lease_reads": True}, "during the lease"),
    ],
)
def test_wrong_values_are_refused_on_every_way_in(values: dict, told: str, tmp_path: Path) -> None:
    with pytest.raises(WrongCall, match=told):
        Layout(**values)
    done = init(tmp_path, " ".join(f"--{k.replace('_', '-')} {v}".removesuffix("True") for k, v in values.items()))
    assert done.exit_code == 2 and told in done.output and not list(tmp_path.iterdir())
    init(tmp_path, "")
    for name in ("cluster.toml", "server-1-0.toml"):
        text = (tmp_path / name).read_text().replace("lease_reads = false\n", "")
        (tmp_path / name).write_text("".join(f"{k} = {str(v).lower()}\n" for k, v in values.items()) + text)
    with pytest.raises(SettingsError, match=told):
        need_manifest(tmp_path)
    with pytest.raises(SettingsError, match=told):
        read_settings(tmp_path / "server-1-0.toml")


def test_up_does_not_put_a_time_out_beside_an_own_lease(tmp_path: Path) -> None:
    prepare_cluster(tmp_path)
    edit(file := tmp_path / "server-1-0.toml", "gid = 1", "gid = 1\nlease_reads = true")
    edit(tmp_path / "cluster.toml", "join =", "election_timeout_ms = 1000\njoin =")
    with pytest.raises(SettingsError, match=r"server-1-0\.toml: lease_reads: cannot be used"):
        prepare_cluster(tmp_path)
    assert read_settings(file).lease_reads


@pytest.mark.slow
@pytest.mark.process
def test_running_peers_have_them_also_those_that_come_later(tmp_path: Path) -> None:
    async def main() -> None:
        try:
            await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=3, **FAR))
            await cluster.kill("server-1-2")
            await replace_peer(cluster, "server-1-2")
            await add_peer(cluster, "server-0-1")
            await cluster.add_group(2, 1)
            await renew_controllers(cluster)
            assert [row["election_timeout_ms"] for row in await cluster.status()] == [1000] * 6
        finally:
            await cluster.kill_all()

    cluster = LocalCluster(tmp_path)
    trio.run(main)
    assert list(in_files(tmp_path).values()) == [(1000, 200)] * 6


# --- groups whose peers differ ---------------------------------------------------------------------------------------


def cut_off_a_lease(leaders: RaftConfig, followers: RaftConfig, *, restart: bool) -> None:
    """A leader with a lease is cut off. The watch raises if the others elect another one during the lease."""

    async def body(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine, config=leaders, lease_reads=True)
        group.start()
        old = await group.wait_leader()
        others = [peer for peer in group.names if peer != old]
        group._config, group._lease_reads = followers, False
        for peer in others:
            group.peers[peer].node.core.state.config = followers
        await trio.sleep(0.5)
        assert group.peers[old].node.core.lease_until() > world.now()
        world.net.isolate(group.names[old], [group.names[peer] for peer in others])
        if restart:
            group.crash(*others)
            group.start(*others)
        await world._until(lambda: set(group.leaders()) - {old}, 0.01)

    simulate(body, limit_s=60)


@pytest.mark.medium
@pytest.mark.parametrize("restart", [False, True])
def test_a_lease_holds_if_and_only_if_no_follower_has_a_shorter_time_out(restart: bool) -> None:
    cut_off_a_lease(USUAL, SLOWEST, restart=restart)
    with pytest.RaisesGroup(pytest.RaisesExc(InvariantBroken, match="has a lease"), flatten_subgroups=True):
        cut_off_a_lease(scale_timeouts(USUAL, 6, 1), USUAL, restart=restart)


def test_a_leader_without_a_lease_is_not_blamed_when_its_followers_become_slower() -> None:
    async def body(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine, config=USUAL)
        group.start()
        old = await group.wait_leader()
        others = [peer for peer in group.names if peer != old]
        group.peers[old].node.core.state.config = group._config = SLOWEST
        await trio.sleep(0.3)
        world.net.isolate(group.names[old], [group.names[peer] for peer in others])
        await world._until(lambda: set(group.leaders()) - {old}, 0.01)
        group.crash(*others)
        group.start(*others)
        assert group.peers[old].node.core.lease_until() > world.now() + 2 * SLOWEST.heartbeat_s
        await trio.sleep(2 * SLOWEST.heartbeat_s)

    simulate(body, limit_s=60)


def test_a_restarted_peer_is_not_well_before_it_can_take_over() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, config=SLOWEST)
        group.start()
        leader = await group.wait_leader()
        others = [peer for peer in group.names if peer != leader]
        group.crash(*others)
        group.start(*others)
        await trio.sleep(1)
        assert all(health_text(group.peers[peer].node).startswith("restarted") for peer in others)
        await world._until(lambda: all(health_text(peer.node) == "ok" for peer in group.peers.values()), 0.01)
        began = world.now()
        assert await group.peers[leader].node.hand_over() and world.now() - began < SLOWEST.heartbeat_s

    simulate(body, limit_s=60)


@pytest.mark.slow
def test_a_seed_with_mixed_time_outs() -> None:
    assert draw_parameters(9).mixed_timeouts
    outcome = run_seed(9)
    assert outcome.verdict == "passed", outcome.text
