"""Wait until the peers of a cluster have the controllers' list of tokens, which they fetch only every few seconds."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from shardkv.ctrler.api import ControllerClient
from shardkv.errors import KvError, Refused, Unavailable
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S, hash_grants
from shardkv.raftlog.net.base import CallFailed, Denied, RpcClient, was_turned_away
from shardkv.tools.cluster.files.manifest import Manifest
from shardkv.tools.cluster.remote.peer_calls import (
    STATUS_TIMEOUT_S,
    PeerRow,
    controller_client,
    peer_statuses,
    running_peer_rows,
)
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.common.failure import warn
from shardkv.tools.common.words import join_words
from shardkv.wire.protocol import Method

ASK_AGAIN_S = 0.1


async def _wait_for_current_list(
    rpc: RpcClient, controllers: ControllerClient, waiting: dict[str, str], *, for_revocation: bool = False
) -> None:
    """Remove each peer from `waiting`, {name: address}, once it has a list of tokens that the controllers have had since
    this call. Return when none is left; there is no deadline.

    With `for_revocation`, a peer must also have heard the controllers since this call: the same list may be from before
    the token was added, with a later one on its way. Without it, peers that report no list are removed too.
    """
    recent: set[str | None] = set() if for_revocation else {None}
    began = trio.current_time()
    while waiting:
        recent.add(hash_grants(await controllers.tokens(deadline_s=None)))
        max_age_s = trio.current_time() - began if for_revocation else inf
        statuses = await peer_statuses(rpc, waiting, held=True)
        # Another peer may have got the address of a silent one.
        hashes = {
            name: status.get("tokens_hash")
            for name, status in statuses.items()
            if status["name"] == name and status.get("controllers_unheard_s", 0) <= max_age_s
        }
        for name in [name for name in waiting if hashes.get(name) in recent]:
            del waiting[name]
        await trio.sleep(ASK_AGAIN_S * bool(waiting))


async def _wait_until_denied(rpc: RpcClient, waiting: dict[str, str]) -> None:
    """Remove each peer from `waiting` once it refuses the token of `rpc`. Return when none is left."""

    async def wait_for(name: str) -> None:
        while True:
            try:
                await rpc.call(waiting[name], Method.PEER_STATUS, [], timeout_s=STATUS_TIMEOUT_S)
            except Denied:
                del waiting[name]
                return
            except CallFailed:  # also a wrong certificate, which says nothing about the token
                pass
            await trio.sleep(ASK_AGAIN_S)

    async with trio.open_nursery() as nursery:
        for name in list(waiting):
            nursery.start_soon(wait_for, name)


async def wait_until_peers_know_tokens(rpc: RpcClient, manifest: Manifest, names: Sequence[str]) -> None:
    """Wait until the peers called `names` know the cluster's access tokens, so that they do not refuse a client that
    has one. `manifest` describes the cluster and gives the peers' addresses, and `rpc` makes the calls.

    This returns at once if the list is empty, and does not wait for a peer that does not answer. After five of the
    peers' polls it prints a warning and returns.
    """
    controllers = controller_client(rpc, manifest.controllers)
    waiting = {name: at for name, at in manifest.addresses().items() if name in names}
    with trio.move_on_after(5 * TOKEN_POLL_INTERVAL_S), suppress(KvError):
        if waiting and not await controllers.tokens(deadline_s=None):
            return
        await _wait_for_current_list(rpc, controllers, waiting)
    if waiting:
        warn(f"{', '.join(waiting)} may not know the tokens yet, and would refuse them until the controllers answer")


async def revoke_token(cluster: RunningCluster, name: str, deadline_s: float) -> tuple[bool, str]:
    """Revoke the token `name`, and wait up to `deadline_s` until the peers of `_peers_to_ask` have confirmed that. If
    there is no such token, still wait, because an earlier call may have revoked it.

    Return whether there was such a token, and which peers have not confirmed and what to do, in words, or "" if all
    have. Raises `Unavailable` and `Refused` only if the revocation itself fails, or may have failed.
    """
    controllers, own = cluster.controllers, cluster.known.token
    grant = next((one for one in await controllers.tokens(deadline_s=deadline_s) if one.name == name), None)
    is_own = grant is not None and own is not None and grant.verifier == own.verifier
    # A revoked token can no longer search for the peers. Any other revocation does not wait for that search.
    rows = await _peers_to_ask(cluster) if is_own else None
    if grant is not None:
        try:
            await controllers.withdraw(name, deadline_s=deadline_s)
        except (Refused, Unavailable) as error:
            if is_own and was_turned_away(error):
                pass  # the revocation has closed the connection before its reply
            elif isinstance(error, Unavailable) or grant in await controllers.tokens(deadline_s=deadline_s):
                raise
    if not is_own:
        rows = await _peers_to_ask(cluster)
    if rows is None:
        return grant is not None, "peers that could not be found (see `shardkv status`)"
    # A refusal confirms something only if the same peer has accepted the token before.
    asked = running_peer_rows(rows) if is_own else [row for row in rows if row["address"]]
    waiting = {row["name"]: row["address"] for row in asked}
    unasked = {row["name"] for row in rows} - waiting.keys()
    why = (
        f"No confirmation came within {deadline_s:g} s. A peer asks the controllers every {TOKEN_POLL_INTERVAL_S:g} s: "
        "check that it can reach them"
    )
    try:
        with trio.move_on_after(deadline_s):
            if is_own:
                await _wait_until_denied(cluster.rpc, waiting)
            else:
                await _wait_for_current_list(cluster.rpc, controllers, waiting, for_revocation=True)
    except (KvError, Denied) as error:
        why = f"The wait for them has failed: {error}"
    late = sorted({*waiting, *unasked})
    again = "Run this again with another admin token" if is_own else "Run this again"
    return grant is not None, f"{join_words(late)}. {why}. {again}" if late else ""


async def _peers_to_ask(cluster: RunningCluster) -> list[PeerRow] | None:
    """Return the peers of the controllers and of the configuration's groups, and those of other groups that answer. A
    group that has left may be gone for good. Return None if the search fails."""
    with suppress(KvError, Denied):
        rows = await cluster.serving_peers()
        gids = {row["gid"] for row in rows}
        return rows + [row for row in running_peer_rows(await cluster.peers()) if row["gid"] not in gids]
    return None
