"""The record `tokens`: the access tokens that the cluster accepts from programs."""

from __future__ import annotations

from collections.abc import Callable

from shardkv.ctrler.config_store import TOKENS_KEY, pack_grants, unpack_grants
from shardkv.ctrler.records import Records
from shardkv.errors import Refused
from shardkv.peer.tokens import TOKENS_MAX, Grant


async def read_tokens(records: Records) -> tuple[Grant, ...]:
    """Read the name, role and hash of each token. The result is empty if none was ever granted."""
    value, _ = await records.get(TOKENS_KEY)
    return () if value is None else unpack_grants(value)


async def change_tokens(records: Records, change: Callable[[dict[str, Grant]], None]) -> None:
    """Let `change` edit the tokens, by name, in place, and store them. It is called again if the write is retried.

    Raises `Refused` if `change` does, or if there would be more than `TOKENS_MAX`.
    """
    # A client repeats a request whose reply is late. If such a repeat could lose the race for the record against the
    # client's next request, its retry would undo that one. So the changes take turns, in their order.
    async with records.token_turn:
        while True:
            value, version = await records.get(TOKENS_KEY)
            grants = {grant.name: grant for grant in (() if value is None else unpack_grants(value))}
            change(grants)
            if len(grants) > TOKENS_MAX:
                raise Refused(f"there are {TOKENS_MAX} tokens already")
            changed = pack_grants(grants.values())
            # A repeat writes nothing, or the repeats would keep a slow disk busy.
            if changed == value or await records.try_put(TOKENS_KEY, changed, version):
                return
