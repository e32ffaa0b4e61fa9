"""This module reads and changes the access tokens that the cluster accepts from programs. The controllers keep them in the
record `tokens`."""

from __future__ import annotations

from collections.abc import Callable

from shardkv.ctrler.config_store import TOKENS, pack_grants, unpack_grants
from shardkv.ctrler.records import Records
from shardkv.errors import Refused
from shardkv.peer.tokens import TOKENS_MAX, Grant


async def read_tokens(records: Records) -> tuple[Grant, ...]:
    """Read the access tokens that the cluster accepts from programs. Each entry has a name, a role and a hash of the token.
    The result is empty if no token was ever granted."""
    value, _ = await records.get(TOKENS)
    return () if value is None else unpack_grants(value)


async def change_tokens(records: Records, change: Callable[[dict[str, Grant]], None]) -> None:
    """Update the access tokens that the cluster accepts. `change` gets them as a dictionary by name, and edits it in place;
    it is called again if the write has to be retried. Raises `Refused` if `change` does, or if there would be more than
    `TOKENS_MAX`."""

    def changed(value: bytes | None) -> bytes:
        grants = {grant.name: grant for grant in (() if value is None else unpack_grants(value))}
        change(grants)
        if len(grants) > TOKENS_MAX:
            raise Refused(f"there are {TOKENS_MAX} tokens already")
        return pack_grants(grants.values())

    await records.update(TOKENS, changed)
