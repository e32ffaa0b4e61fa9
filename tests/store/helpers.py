"""Small tools for tests that use the store."""

from shardkv.store.failpoints import FAILPOINTS


def u32(value: int) -> bytes:
    """4 bytes, big-endian."""
    return value.to_bytes(4, "big")


def disarm_all() -> None:
    """Remove the actions of all failpoints."""
    for point in FAILPOINTS.values():
        point.set("", None)
