"""Who may do what to a cluster of real processes: its operator, a program with a token, a stranger."""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner, Result

from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.frames import ConnectionKind, Deframer, Hello, decode_welcome
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_status
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Freeze, Method, Put, encode_command
from tests.support.clusters import running_cluster
from tests.support.tokens import CHANGES_S, first_peer_address, grant_role_tokens, wait_for_token

pytestmark = pytest.mark.process

SMALL = Layout(ctrl_peers=1, groups=1, replicas=1)


async def token_command(cluster: LocalCluster, *words: str) -> Result:
    """`shardkv token WORDS`, as the operator types it."""
    done: Result = await trio.to_thread.run_sync(
        CliRunner().invoke, cli, ["token", *words, "--dir", str(cluster.folder)]
    )
    assert done.exit_code == 0, done.output
    return done


@pytest.mark.slow
async def test_each_token_allows_what_its_role_says_and_no_more(tmp_path: Path) -> None:
    freeze = encode_command(Freeze(0, (1 << 23) - 1, 77, ("127.0.0.1:1",)))
    attacks: dict[str, tuple[int, Method, list[object], Role]] = {
        "read a key": (1, Method.GET, [b"key"], Role.READ),
        "write a key": (1, Method.WRITE, [0, 0, 0, 0, encode_command(Put(b"key", b"value", 0))], Role.WRITE),
        "freeze a shard": (1, Method.MOVE, [0, 0, 0, 0, freeze], Role.PEER),
        "freeze a shard by a write": (1, Method.WRITE, [0, 0, 0, 0, freeze], Role.PEER),
        "write a record": (0, Method.WRITE, [0, 0, 0, 0, encode_command(Put(b"current", b"oops", 0))], Role.PEER),
        "read a disk": (1, Method.PEER_VIEW, ["open", ["info"]], Role.ADMIN),
        "replace a peer": (1, Method.PEER_REPLACE, [0, 99], Role.ADMIN),
        "end a peer": (1, Method.PEER_SHUTDOWN, [], Role.ADMIN),
    }
    async with running_cluster(tmp_path, SMALL) as cluster:
        for role in (Role.READ, Role.WRITE, Role.ADMIN):
            token = Token.parse((await token_command(cluster, "add", role.name, "--role", role.name.lower())).stdout)
            for gid in (0, 1):
                await wait_for_token(cluster, token, gid, known=True)
            async with open_rpc_client(cluster.manifest.cluster, token) as rpc:
                for name, (gid, method, args, needed) in attacks.items():
                    about = None if method in (Method.PEER_VIEW, Method.PEER_SHUTDOWN) else gid
                    body = await rpc.call(first_peer_address(cluster, gid), int(method), args, gid=about, timeout_s=10)
                    refused = body[0] in (Code.DENIED, Code.BAD_REQUEST)
                    assert refused is (role < needed), (name, role, body)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["kvraft", "kvsrv"])
async def test_no_method_shows_the_records_of_the_controllers(tmp_path: Path, store: str) -> None:
    for_all = {Method.PEER_INFO, Method.PEER_STATUS, Method.PEER_MEMBERS}
    names = ("TRANSFER", "SHUTDOWN", "FAILPOINTS", "REPLACE", "VIEW", "ADD", "REMOVE", "COMPACT", "FLUSH")
    for_admins = {Method[f"PEER_{name}"] for name in names}
    async with running_cluster(tmp_path, replace(SMALL, store=store)) as cluster:
        for role, token in (await grant_role_tokens(cluster, Role.READ, Role.WRITE, Role.ADMIN)).items():
            allowed = set()
            async with open_rpc_client(cluster.manifest.cluster, token) as rpc:
                for method in sorted(Method, key=lambda method: method is Method.PEER_SHUTDOWN):
                    if (await rpc.call(first_peer_address(cluster, 0), int(method), [], gid=0, timeout_s=10))[
                        0
                    ] != Code.DENIED:
                        allowed.add(method)
            assert allowed == (for_all | for_admins if role is Role.ADMIN else for_all), role


@pytest.mark.slow
async def test_a_token_lasts_until_it_is_withdrawn_also_without_the_controllers(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, SMALL) as cluster:
        token = Token.parse((await token_command(cluster, "add", "shop")).stdout)
        again = await trio.to_thread.run_sync(
            CliRunner().invoke, cli, ["token", "add", "shop", "--dir", str(cluster.folder)]
        )
        assert again.exit_code == 2 and "there is a token 'shop' already" in again.stderr
        assert "shop  write" in (await token_command(cluster, "list")).stdout
        await wait_for_token(cluster, token, 1, known=True)
        await cluster.kill_all()
        (data,), (controller,) = cluster.addresses(1), cluster.addresses(0)
        await cluster.start(data)
        await wait_for_token(cluster, token, 1, known=True)  # the last list that the peer has seen holds
        await cluster.start(controller)
        async with open_rpc_client(cluster.manifest.cluster, token) as rpc:
            assert await peer_status(rpc, first_peer_address(cluster, 1), 5) is not None
            await token_command(cluster, "remove", "shop")
            with trio.fail_after(CHANGES_S):  # over the connection that is open
                while await peer_status(rpc, first_peer_address(cluster, 1)) is not None:
                    await trio.sleep(0.1)
        for gid in (0, 1):
            await wait_for_token(cluster, token, gid, known=False)
        assert (await token_command(cluster, "list")).stdout == ""


async def test_a_stranger_is_told_nothing_and_changes_nothing(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, SMALL) as cluster:
        host, _, port = first_peer_address(cluster, 1).rpartition(":")
        cluster_id = cluster.manifest.cluster
        peer = Hello(ConnectionKind.PEER, cluster_id, 1, sender=0, incarnation=(1 << 63) - 1, to=0, token=os.urandom(8))
        for attack in (
            b"GET / HTTP/1.0\r\n\r\n",
            b"\xff" * 4,
            (1 << 20).to_bytes(4, "big") + b"\x81" * (1 << 20),
            Hello(ConnectionKind.CLIENT).encode(),
            peer.encode(),
        ):
            stream = await trio.open_tcp_stream(host, int(port))
            said = bytearray()
            with trio.fail_after(10):
                try:
                    await stream.send_all(attack)
                    while data := await stream.receive_some(4096):
                        said += data
                except trio.BrokenResourceError:
                    pass
                await trio.aclose_forcefully(stream)
            for body in Deframer().feed(bytes(said)):
                assert "token" in decode_welcome(body).reason
            assert cluster_id not in said
        async with open_rpc_client(cluster_id, cluster.manifest.token) as rpc:
            assert await peer_status(rpc, first_peer_address(cluster, 1), 5) is not None


async def test_what_a_cluster_keeps_is_for_nobody_else_on_the_machine(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    async with running_cluster(tmp_path, SMALL) as cluster:
        token = cluster.manifest.token
        assert token is not None
        open_to_others = []
        for root, folders, files in os.walk(tmp_path):
            folders[:] = [name for name in folders if not _is_private(Path(root, name))]
            open_to_others += [Path(root, name) for name in files if not _is_private(Path(root, name))]
        assert not [file for file in open_to_others if file.suffix == ".mdb" or token.secret.hex() in file.read_text()]


def _is_private(path: Path) -> bool:
    return not stat.S_IMODE(path.lstat().st_mode) & 0o077
