"""The cluster's tokens for programs: the record `tokens`."""

from __future__ import annotations

from collections.abc import Callable

from shardkv.ctrler.config_store import TOKENS, pack_grants, unpack_grants
from shardkv.ctrler.records import Records
from shardkv.errors import Refused
from shardkv.peer.tokens import TOKENS_MAX, Grant


async def read_tokens(records: Records) -> tuple[Grant, ...]:
    """The cluster's tokens for programs."""
    value, _ = await records.get(TOKENS)
    return () if value is None else unpack_grants(value)


async def change_tokens(records: Records, change: Callable[[dict[str, Grant]], None]) -> None:
    """Let `change` edit the tokens, which are by name, and store the result. It may raise `Refused`."""

    def changed(value: bytes | None) -> bytes:
        grants = {grant.name: grant for grant in (() if value is None else unpack_grants(value))}
        change(grants)
        if len(grants) > TOKENS_MAX:
            raise Refused(f"there are {TOKENS_MAX} tokens already")
        return pack_grants(grants.values())

    await records.update(TOKENS, changed)
