"""Peers are added, removed and moved in clusters of real processes."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trio

import shardkv
from shardkv.errors import Refused, flatten_exception_group
from shardkv.peer.members import find_members
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster, UpReport
from shardkv.tools.cluster.peer_failures import peer_deaths
from shardkv.tools.cluster.procedures import replacement
from shardkv.tools.cluster.procedures.member_change import MemberChange
from shardkv.tools.cluster.procedures.members import _quorum_warning_without_peer, add_peer, remove_peer
from shardkv.tools.cluster.procedures.renewal import renew_controllers
from shardkv.tools.cluster.remote.health import judge_group
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client, peer_row
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.tools.testkit.history.history import History
from shardkv.tools.testkit.history.linearizability import judge as judge_history
from tests.support.pages import Shell
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    set_token_env_for_new_clusters()
    made = LocalCluster(tmp_path / "shardkv-data")
    yield made
    if (made.folder / "cluster.toml").exists():
        made.running()  # so that it knows the processes that commands have started
    trio.run(made.kill_all)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    made = Shell(tmp_path)
    yield made
    made.end()


def voters(cluster: LocalCluster, gid: int) -> tuple[int, ...]:
    async def ask() -> tuple[int, ...]:
        async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
            found = await find_members(rpc, gid, cluster.addresses(gid).values())
        return () if found is None else found.membership.voting

    return trio.run(ask)


async def listed(cluster: LocalCluster, gid: int) -> set[str]:
    """Where the controllers say that a group is."""
    async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
        return set((await controller_client(rpc, cluster.manifest.controllers).routing()).addresses[gid])


@pytest.mark.medium
def test_a_client_follows_a_group_and_controllers_whose_only_peers_are_exchanged(cluster: LocalCluster) -> None:
    async def play() -> None:
        await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1))
        async with shardkv.connect(list(cluster.manifest.controllers), deadline_s=30) as kv:
            await kv.put("a", b"1")
            with pytest.raises(Refused, match="the only voter"):
                await remove_peer(cluster, "server-1-0")
            with pytest.raises(Refused, match="has the number 1, not 5"):
                await add_peer(cluster, "server-1-5")
            for gid in (0, 1):
                assert await add_peer(cluster, f"server-{gid}-1")
                await remove_peer(cluster, f"server-{gid}-0")
                if not gid:  # an idle client must find one of the two while it still knows a peer of the other
                    await kv._router.refresh()
            assert (await kv.get("a")).value == b"1"
        with pytest.raises(Refused, match="no number is used twice"):
            await add_peer(cluster, "server-1-0")
        assert cluster.running() == await cluster.down() == ["server-0-1", "server-1-1"]

    trio.run(play)
    assert (cluster.folder / "server-1-0.removed").is_dir() and not (cluster.folder / "server-1-0.toml").exists()
    verdict = judge([cluster.folder])
    assert verdict.result == "fine", verdict.findings
    (cluster.folder / "server-1-0.removed").rename(cluster.folder / "server-1-0")  # as it stays on another machine
    verdict = judge([cluster.folder])
    assert verdict.result == "fine" and any("was removed" in one.text for one in verdict.findings), verdict.findings


@pytest.mark.slow
def test_new_controllers_refuse_an_old_one_whose_number_is_new_to_them(cluster: LocalCluster, shell: Shell) -> None:
    old = cluster.folder / "old"

    async def play() -> None:
        await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1))
        await add_peer(cluster, "server-0-1")
        old.mkdir()
        shutil.copy(cluster.folder / "server-0-1.toml", old)
        await remove_peer(cluster, "server-0-1")
        await renew_controllers(cluster)

    trio.run(play)
    (cluster.folder / "server-0-1.removed").rename(old / "server-0-1")
    shell.run(f"shardkv serve {old}/server-0-1.toml &")
    until(lambda: (status := trio.run(cluster.peer, "server-0-0")) and status["port"]["refused"] > 3)
    status = trio.run(cluster.peer, "server-0-0")
    assert status["role"] == "leader" and [member[0] for member in status["members"]] == [0]


@pytest.mark.slow
def test_all_commands_stay_true_after_members_have_changed(cluster: LocalCluster, shell: Shell) -> None:
    shell.run("shardkv up --detach --ctrl-peers 1 --groups 1")
    shell.run("shardkv put color red")
    for line in ("add server-1-3", "add server-1-3", "remove server-1-0", "remove server-1-0", "add server-1-4"):
        shell.run(f"shardkv peer {line}")
    shell.run("shardkv peer remove server-1-4")
    assert "has the number 5, not 4" in shell.run("shardkv peer add server-1-4", 2)
    assert "never had a peer 9" in shell.run("shardkv peer remove server-1-9", 2)
    names = ["server-0-0", "server-1-1", "server-1-2", "server-1-3"]
    assert [json.loads(line)["name"] for line in shell.run("shardkv status --json").splitlines()] == names
    assert [peer["name"] for peer in json.loads(shell.run("shardkv top --count 1 --json"))["peers"]] == names
    assert "already" in shell.run("shardkv upgrade")
    until(lambda: trio.run(listed, cluster, 1) == set(cluster.addresses(1).values()))

    assert "cannot serve" not in shell.run("shardkv peer stop server-1-3")
    assert "no majority" in shell.run("shardkv peer remove server-1-2", 2)
    assert "cannot serve" in shell.run("shardkv peer stop server-1-2")
    shell.run("shardkv peer start server-1-2")
    shutil.rmtree(cluster.folder / "server-1-3")
    assert "peer replace server-1-3" in shell.run("shardkv inspect shardkv-data", 1)
    shell.run("shardkv peer replace server-1-3")

    for line in ("group add 2 --replicas 1", "ctrl leave 1", "ctrl join 1", "group remove 2", "down", "up --detach"):
        shell.run(f"shardkv {line}")
    assert shell.run("shardkv get color").strip() == "red"
    until(lambda: trio.run(listed, cluster, 1) == set(cluster.addresses(1).values()))
    shell.run("shardkv status")
    shell.run("shardkv down")
    for line in ("shardkv-data", "verify shardkv-data", "timeline shardkv-data", "diff shardkv-data/server-1-[123]"):
        shell.run(f"shardkv inspect {line}")

    shell.run("mkdir new")
    for name in names:
        shell.run(f"shardkv inspect export shardkv-data/{name} {name}.export")
        shell.run(f"shardkv inspect import {name}.export new/{name}")
    shell.run("shardkv up --detach --dir new")
    assert shell.run("shardkv get color --dir new").strip() == "red"


@pytest.mark.slow
async def test_adding_a_voter_again_warns_if_it_is_dead(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=3))
    capsys.readouterr()  # `up` may warn of the token in the environment
    assert await add_peer(cluster, "server-1-2") and not capsys.readouterr().err
    await cluster.kill("server-1-2")
    assert await add_peer(cluster, "server-1-2")
    assert "server-1-2 is a voter already, but does not answer" in capsys.readouterr().err


@pytest.mark.slow
def test_the_commands_can_be_killed_and_run_again(cluster: LocalCluster, shell: Shell) -> None:
    """Each is killed when one of its steps shows: the commit, the new directory, the new manifest."""
    shell.run("shardkv up --detach --ctrl-peers 1 --groups 1 --replicas 1")
    folder = cluster.folder

    def killed(line: str, reached: Callable[[], bool]) -> None:
        words = [sys.executable, "-m", "shardkv", *line.split()]
        with subprocess.Popen(words, cwd=shell.folder, env=shell.environment, stdout=subprocess.DEVNULL) as command:
            while command.poll() is None and not reached():
                with suppress(subprocess.TimeoutExpired):
                    command.wait(0.001)
            command.send_signal(signal.SIGKILL)
        disk = folder / line.split()[-1]
        made = {path.name for path in disk.glob("*")}
        shell.run(f"shardkv {line}")
        if "add" in line and made and "log" not in made:  # the kill has come while the new disk was being made
            half_made = disk.with_suffix(".replaced").rename(shell.folder / f"half of {disk.name}")
            assert {path.name for path in half_made.iterdir()} == made

    killed("peer add server-1-1", (folder / "server-1-1").exists)
    killed("peer add server-1-2", lambda: "server-1-2" in cluster.manifest.names())
    killed("peer add server-1-3", (folder / "logs" / "server-1-3.jsonl").exists)
    assert voters(cluster, 1) == (0, 1, 2, 3)
    killed("peer remove server-1-0", lambda: 0 not in voters(cluster, 1))
    killed("peer remove server-1-3", lambda: "server-1-3" not in cluster.manifest.names())
    assert voters(cluster, 1) == (1, 2)
    assert sorted(path.name for path in folder.glob("server-1-*")) == [
        *("server-1-0.removed", "server-1-1", "server-1-1.toml", "server-1-2", "server-1-2.toml", "server-1-3.removed")
    ]
    shell.run("shardkv status")


@pytest.mark.slow
async def test_an_interrupted_add_says_so_is_shown_and_is_finished(
    cluster: LocalCluster, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    admit = MemberChange.admit

    async def interrupted(change: MemberChange, *arguments: object) -> None:
        settings, at = await admit(change, *arguments)
        create_peer_directory(settings, recover_to=at)
        shutil.rmtree(settings.directory / "log")  # which is made last
        with cluster.locked(), pytest.raises(ClusterError, match="adds or replaces server-1-1 now"):
            replacement.disk_creation_lock(cluster, change.name).__enter__()
        raise KeyboardInterrupt

    await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1))
    with monkeypatch.context() as patch:
        patch.setattr(MemberChange, "admit", interrupted)
        with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)) as raised:
            await add_peer(cluster, "server-1-1")
    assert "server-1-1 stays a learner" in str(flatten_exception_group(raised.value)[0])
    status = shell.run("shardkv status", 1)
    assert await add_peer(cluster, "server-1-1")
    address = cluster.address("server-1-1")
    assert address in status and "`shardkv peer add` has asked for it" in status
    await cluster.down()
    assert json.loads(shell.run("shardkv inspect info --json shardkv-data/server-1-0"))["additions"] == [[1, address]]
    assert f"added as a learner at {address}" in shell.run("shardkv inspect log shardkv-data/server-1-0")


@pytest.mark.slow
async def test_a_peer_that_starts_while_replace_waits_keeps_its_directory(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    agreed_disk = replacement.negotiate_incarnation

    async def and_start(*arguments: object) -> object:
        agreed = await agreed_disk(*arguments)
        await cluster.start("server-1-2")
        return agreed

    await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=3))
    await cluster.kill("server-1-2")
    monkeypatch.setattr(replacement, "negotiate_incarnation", and_start)
    with pytest.raises(ClusterError, match=r"runs: end it first.*has given up the old disk"):
        await replacement.replace_peer(cluster, "server-1-2")
    assert not list(cluster.folder.glob("*.replaced"))


# --- under load and kills
# ----------------------------------------------------------------------------------------------


async def use_keys(name: str, controllers: list[str], history: History, done: trio.Event) -> None:
    """Any call that fails ends the test."""
    rng = Random(name)
    async with shardkv.connect(controllers, deadline_s=30) as kv:
        while not done.is_set():
            key, value = f"key{rng.randrange(8)}", f"{name} {len(history.ops)}".encode()
            if rng.random() < 0.5:
                number = history.begin(name, "put", key, time.monotonic(), value=value)
                version = await kv.put(key, value)
                history.end(number, time.monotonic(), "ok", version=version)
            else:
                number = history.begin(name, "get", key, time.monotonic())
                try:
                    found = await kv.get(key)
                    history.end(number, time.monotonic(), "ok", value=found.value, version=found.version)
                except shardkv.NoKey:
                    history.end(number, time.monotonic(), "no key")
            await trio.sleep(0.02)


async def move_shards(cluster: LocalCluster, moves: list[int], done: trio.Event) -> None:
    """With one client, which was told only the first controllers. So the others need the controllers all the time."""
    rng = Random(1)
    async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
        client = controller_client(rpc, cluster.manifest.controllers)
        while not done.is_set():
            moves.append(await client.move(rng.randrange(4), rng.choice((1, 2)), deadline_s=30))
            await trio.sleep(0.3)


async def kill_minorities(cluster: LocalCluster, kills: list[str], done: trio.Event) -> None:
    rng = Random(2)
    while not done.is_set():
        await trio.sleep(rng.uniform(1.0, 2.5))
        names = cluster.running(0)
        victims = rng.sample(names, rng.randint(1, max(1, (len(names) - 2) // 2)))
        for name in victims:
            with suppress(ClusterError):  # it was just removed
                await cluster.kill(name)
                kills.append(name)
        await trio.sleep(rng.uniform(0.2, 1.0))
        for name in victims:
            with suppress(ClusterError):
                cluster.start_one(name, UpReport())


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_controllers_go_from_3_to_5_to_7_to_3_under_load_and_kills(cluster: LocalCluster) -> None:
    history, moves, kills, done = History(), [], [], trio.Event()

    async def change(do: Callable, name: str) -> None:
        """A kill may end the learner, or leave too few voters. Then the operator waits, and does as the command
        says."""
        while True:
            try:
                return await do(cluster, name)
            except (ClusterError, Refused) as error:
                if "run this command again" not in str(error) and "no majority" not in str(error):
                    raise
                await trio.sleep(0.5)

    async def play() -> None:
        await cluster.up(Layout(ctrl_peers=3, groups=2, replicas=1, shards=4))
        first = list(cluster.manifest.controllers)
        async with trio.open_nursery() as nursery:
            for name in ("c0", "c1", "c2"):
                nursery.start_soon(use_keys, name, first, history, done)
            nursery.start_soon(move_shards, cluster, moves, done)
            nursery.start_soon(kill_minorities, cluster, kills, done)
            for peer in (3, 4, 5, 6):
                await change(add_peer, f"server-0-{peer}")
                await trio.sleep(1.0)
            assert len(cluster.manifest.controllers) == 7
            for peer in (0, 1, 2, 6):
                await change(remove_peer, f"server-0-{peer}")
                await trio.sleep(1.0)
            before = len(moves), len(history.ops)
            while len(moves) < before[0] + 5 or len(history.ops) < before[1] + 100:
                await trio.sleep(0.1)
            done.set()
        assert not set(first) & set(cluster.manifest.controllers)
        await cluster.up(Layout())

    trio.run(play)
    assert voters(cluster, 0) == (3, 4, 5) and len(kills) >= 3
    assert judge_history(history.ops).verdict == "ok"
    assert not peer_deaths(cluster)
    trio.run(cluster.down)
    verdict = judge([cluster.folder])
    assert verdict.result == "fine", verdict.findings


@pytest.mark.parametrize(("denied", "start"), [("a wrong token", "it is not known whether group 1"), (None, "")])
def test_a_stop_is_not_called_safe_if_only_other_groups_take_the_token(denied: str | None, start: str) -> None:
    rows = [peer_row(1, peer, f"127.0.0.1:{peer + 1}", None, denied) for peer in range(3)]
    assert _quorum_warning_without_peer(judge_group(1, rows), 0).partition(" can ")[0] == start
