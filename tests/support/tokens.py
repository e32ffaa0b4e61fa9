"""Grant tokens in a cluster of real processes."""

from __future__ import annotations

import trio

from shardkv.raftlog.net.access import Role, Token
from shardkv.tools.cluster.files.settings import new_token
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client, peer_status

CHANGES_S = 10.0
"""How long a test waits until a new token works, or a withdrawn one is out. The command promises 5 s."""


def first_peer_address(cluster: LocalCluster, gid: int) -> str:
    """The address of the group's first peer."""
    return next(iter(cluster.addresses(gid).values()))


async def wait_for_token(cluster: LocalCluster, token: Token, gid: int, *, known: bool) -> None:
    """Until that peer accepts the token, or does not."""
    async with open_rpc_client(cluster.manifest.cluster, token) as rpc:
        with trio.fail_after(CHANGES_S):
            while (await peer_status(rpc, first_peer_address(cluster, gid)) is not None) is not known:
                await trio.sleep(0.1)


async def grant_role_tokens(cluster: LocalCluster, *roles: Role) -> dict[Role, Token]:
    """A new token for each role. The controller accepts them; other peers will soon."""
    tokens = {role: new_token() for role in roles}
    async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
        for role, token in tokens.items():
            await controller_client(rpc, cluster.manifest.controllers).grant(role.name, token, role)
    await wait_for_token(cluster, tokens[roles[-1]], 0, known=True)
    return tokens
