"""Finds the number of shards of a peer's cluster. A group's log does not record it, and its state does only once it has
received a shard."""

from __future__ import annotations

from contextlib import suppress

from shardkv.config import MAX_SHARDS
from shardkv.machine.group_machine import stored_shard_count
from shardkv.places import MANIFEST_FILE
from shardkv.raftlog.codec import CodecError
from shardkv.store.engine import StoreError
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer
from shardkv.user_files import read_toml


class ShardsUnknown(NothingToRead):
    """The answer depends on the number of shards, which neither the peer's state nor a settings file records."""

    def __init__(self) -> None:
        super().__init__("neither its state nor a settings file beside it has the number of shards: give --shards")


def shard_count(peer: OpenPeer, given: int | None = None) -> int | None:
    """Return the cluster's number of shards from the first source that has it: `given`, the peer's state, or a settings
    file next to its directory. Return None if none has it."""
    if given is not None:
        return given
    if peer.stamp.gid and not peer.without_state:
        with suppress(StoreError, CodecError), peer.view() as view:
            if (stored := stored_shard_count(view.state)) is not None:
                return stored
    directory = peer.directory.absolute()
    for name in (f"{directory.name}.toml", MANIFEST_FILE):
        with suppress(OSError, ValueError):
            settings = read_toml(directory.parent / name)
            count = settings.get("shards")
            if settings.get("cluster") == peer.stamp.cluster.hex() and type(count) is int and 1 <= count <= MAX_SHARDS:
                return count
    return None
