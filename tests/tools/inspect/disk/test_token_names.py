"""The log names who has written, however the write came."""

import json
import socket

import pytest
import trio

import shardkv
from shardkv.ctrler.config_store import pack_grants
from shardkv.peer.tokens import Grant
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.net.access import Role, Token, token_id
from shardkv.raftlog.storage import read_entries
from shardkv.raftlog.types import EntryKind
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.inspect.disk.peer_directory import open_log
from shardkv.tools.inspect.disk.token_names import author_display_name, mask_token_verifiers
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.releases.stored import call
from tests.support.raft_groups import logged_commands
from tests.support.redis_port import redis_port


def written(directory):
    """Each command, with who has sent it."""
    with open_log(directory) as peer, peer.log.read() as txn:
        entries = [entry for entry in read_entries(txn) if entry.kind is EntryKind.COMMAND]
    return [
        (op.command, author_display_name(op.token, directory)) for one in entries for op in decode_operations(one.data)
    ]


def by_redis(port, token, keys):
    with socket.create_connection(("127.0.0.1", port), 30) as connection, connection.makefile("rwb", 0) as file:
        for line in (f"AUTH {token}", *(f"SET {key} by-redis" for key in keys)):
            file.write(f"{line}\r\n".encode())
            assert file.readline() == b"+OK\r\n"


async def until_accepted(folder, token):
    with trio.fail_after(30):
        while not all((folder / f"server-{gid}-0/tokens").exists() for gid in range(3)):
            await trio.sleep(0.05)
    async with shardkv.connect(folder, token=token, deadline_s=30) as kv:
        await kv.put("a", b"by-shop", ttl=0.01)
        with trio.fail_after(30):
            while [row async for row in kv.scan()]:
                await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.process
def test_each_way_to_write_is_named_and_no_token_is_stored(tmp_path, monkeypatch):
    monkeypatch.delenv("SHARDKV_TOKEN")
    monkeypatch.setenv("SHARDKV_DIR", str(folder := tmp_path / "data"))
    cluster, port = LocalCluster(folder), redis_port()
    try:
        trio.run(cluster.up, Layout(ctrl_peers=1, groups=2, replicas=1, shards=2, redis=port))
        token = json.loads(call("token", "add", "shop", "--role", "write", "--json"))["token"]
        trio.run(until_accepted, folder, token)
        call("put", "b", "by-operator")
        by_redis(port, token, "cdefgh")  # some are of the port's own group, and some are passed on
    finally:
        trio.run(cluster.down)
    groups = [written(folder / f"server-{gid}-0") for gid in (1, 2)]
    for rows in groups:
        assert {name for command, name in rows if b"by-redis" in command} == {"token shop"}
    names = {
        (command[command.find(b"by-") :][:7], name) for rows in groups for command, name in rows if b"by-" in command
    }
    assert names == {(b"by-shop", "token shop"), (b"by-oper", "the operator"), (b"by-redi", "token shop")}
    assert {name for rows in groups for command, name in rows if b"by-" not in command} >= {
        "a peer",
        "the leader itself",
    }
    assert {name for _, name in written(folder / "server-0-0")} == {"the leader itself", "the operator", "a peer"}
    files = b"".join(file.read_bytes() for file in folder.glob("server-[12]-0/log/data.mdb"))
    shop, operator = Token.parse(token), Token.parse((folder / "admin.token").read_text())
    for secret in (shop.secret, shop.verifier, operator.secret, operator.verifier, token_id(operator.verifier)):
        assert secret not in files


def test_a_name_that_a_caller_has_not_proved_is_not_stored(tmp_path):
    async def main(world):
        cluster = SimCluster(world, shards=1, service=True)
        for gid in (0, 1):
            cluster.start_group(gid)
        await cluster.controller_client().init({1: cluster._servers(1)})
        await cluster.client().put("key", b"value")
        group = cluster.group(1)
        return decode_operations(logged_commands(group.peers[await group.wait_leader()])[-1][1])[0].token

    assert author_display_name(simulate(main), tmp_path) == "a caller without a token"


def test_a_withdrawn_token_is_named_by_an_earlier_list_or_by_its_id(tmp_path):
    grant = Grant("shop", bytes(32), Role.WRITE, 0)
    token = token_id(grant.verifier)
    assert author_display_name(token, tmp_path) == f"a token with the id {token.hex()}"
    assert author_display_name(token, tmp_path, {token.hex(): grant.name}) == "token shop"
    assert author_display_name(None, tmp_path, {token.hex(): grant.name}) == "unknown"


def test_masking_a_list_of_tokens_changes_only_its_verifiers():
    grants = [Grant(f"app{number}", bytes([200 + number]) * 32, Role.WRITE, number) for number in range(20)]
    stored = wanted = pack_grants(grants)
    for grant in grants:
        wanted = wanted.replace(grant.verifier, f"hidden, its id: {token_id(grant.verifier).hex()}".encode())
    assert mask_token_verifiers(stored) == wanted != stored and len(wanted) == len(stored)
    assert mask_token_verifiers(b"another record") == b"another record"
