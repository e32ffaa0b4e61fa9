"""Wait until the peers of a cluster that was copied from another one accept the tokens that came with the copy."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from shardkv.errors import KvError
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster.files.manifest import Manifest
from shardkv.tools.cluster.remote.peer_calls import controller_client, peer_statuses
from shardkv.tools.common.failure import warn


async def wait_until_peers_know_tokens(rpc: RpcClient, manifest: Manifest, names: Sequence[str]) -> None:
    """Wait until the peers called `names` know the cluster's access tokens, so that they do not refuse a client that
    has one. `manifest` describes the cluster and gives the peers' addresses, and `rpc` makes the calls.

    The controllers keep the list of tokens, and each peer fetches it only every `TOKEN_POLL_INTERVAL_S` seconds. This
    returns at once if the list is empty, and does not wait for a peer that does not answer. After five such intervals
    it prints a warning and returns.
    """
    from shardkv.peer.admin import STATUS_CACHE_S  # it loads much of a peer

    began, waiting = trio.current_time(), {name: at for name, at in manifest.addresses().items() if name in names}
    with trio.move_on_after(5 * TOKEN_POLL_INTERVAL_S), suppress(KvError):
        if waiting and not await controller_client(rpc, manifest.controllers).tokens(deadline_s=None):
            return
        while waiting:
            waited_s = trio.current_time() - began - STATUS_CACHE_S  # a status may be this old
            statuses = await peer_statuses(rpc, waiting)
            unheard_s = {name: status.get("controllers_unheard_s", -inf) for name, status in statuses.items()}
            waiting = {name: waiting[name] for name in statuses if unheard_s[name] >= waited_s}
            await trio.sleep(2 * STATUS_CACHE_S * bool(waiting))
    if waiting:
        warn(f"{', '.join(waiting)} may not know the tokens yet, and would refuse them until the controllers answer")
