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

    def changed(value: bytes | None) -> bytes:
        grants = {grant.name: grant for grant in (() if value is None else unpack_grants(value))}
        change(grants)
        if len(grants) > TOKENS_MAX:
            raise Refused(f"there are {TOKENS_MAX} tokens already")
        return pack_grants(grants.values())

    await records.update(TOKENS_KEY, changed)
