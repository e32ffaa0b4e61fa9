"""Reads the routing from a view of the controllers' store. The readers of `inspect` do that too, so it loads no peer."""

from __future__ import annotations

from functools import partial
from typing import Any

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    addresses_key,
    unpack_addresses_and_identity,
    unpack_change,
    unpack_config,
)
from shardkv.ctrler.repairs import REPAIRS_KEY, unpack_repairs
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.raftlog.codec import CodecError
from shardkv.store.engine import ReadTxn
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, decode_reply, versioned_of


def read_record(machine: VersionedMachine, view: ReadTxn, key: str) -> bytes | None:
    """Return the value of the controllers' record `key` in this view of the store, or None if there is no such
    record."""
    reply = decode_reply(machine.read(view, Method.GET, [key.encode()]), OK_FIELD_COUNT_BY_METHOD[Method.GET])
    return versioned_of(reply).value if reply.code is Code.OK else None


def read_routing(machine: VersionedMachine, view: ReadTxn, shards: int, cluster: bytes = b"") -> Routing:
    """Read the current configuration, the next one while a change runs, and the groups' addresses from one view.

    `shards` is the cluster's number of shards, and `cluster` is its id; addresses that another cluster stored are
    ignored. Raises `CodecError` if a record is damaged.
    """
    record = partial(read_record, machine, view)
    value = record(CURRENT_CONFIG_KEY)
    current = ShardConfig.initial(shards) if value is None else unpack_config(value)
    posted = record(NEXT_CHANGE_KEY)
    change = None if posted is None else unpack_change(posted)
    following = change.config if change is not None and change.config.num > current.num else None
    repairs = unpack_repairs(record(REPAIRS_KEY))
    addresses = {}
    for gid in sorted(set(current.groups) | (set(following.groups) if following is not None else set())):
        stored = None if gid in repairs.retired else record(addresses_key(gid))
        addresses[gid] = tuple(unpack_addresses_and_identity(stored, cluster)[0].values())
    return Routing(current, following, addresses, repairs.epoch if current.num else 0)


def describe_configuration(view: ReadTxn, shards: int) -> dict[str, Any]:
    """Describe the configuration in a view of the controllers' store, for logs and for `shardkv inspect`.

    The result has the keys `num`, `json` (the configuration as text) and `next` (the number of the running change, or
    None). If the records are damaged, this raises nothing, and the key `damaged` says why. Such a peer still starts,
    but refuses requests.
    """
    try:
        routing = read_routing(KvMachine(), view, shards)
    except CodecError as problem:
        return {"num": None, "next": None, "json": "", "damaged": str(problem)}
    following = None if routing.next is None else routing.next.num
    return {"num": routing.current.num, "next": following, "json": routing.current.to_json()}
