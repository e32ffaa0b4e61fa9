"""Lets a test cut a real peer off from others. Each peer applies the cuts to the connections that it has dialled."""

from __future__ import annotations

from collections.abc import Callable

import trio

from shardkv.raftlog.net.address import Address, address_text

LOOK_S = 0.02

RULES: list[Callable[[str], bool]] = []
"""They say whether this process is cut off from an address. Only the peers of a test have one."""


def is_cut(address: Address | str) -> bool:
    """Whether nothing may pass between this process and that address now."""
    if not RULES:
        return False
    return any(rule(address if isinstance(address, str) else address_text(address)) for rule in RULES)


async def while_cut(address: Address | str) -> None:
    """Wait for the end of a cut. Without one, this is no checkpoint."""
    while is_cut(address):
        await trio.sleep(LOOK_S)
