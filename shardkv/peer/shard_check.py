"""The check of a peer's number of shards.

A peer with a wrong `shards` in its settings would put keys into other shards than its group does. So it ends."""

from __future__ import annotations

from contextlib import suppress

from shardkv.client.controller_caller import ControllerCaller
from shardkv.client.router import QUERY_METHOD, QUERY_REPLY_FIELDS, decode_routing_reply
from shardkv.errors import Refused
from shardkv.raftlog.codec import CodecError
from shardkv.store.engine import FormatMismatch
from shardkv.wire.codes import Code
from shardkv.wire.replies import code_in, decode_reply


async def check_shard_count(controllers: ControllerCaller, shards: int) -> None:
    """Raise `FormatMismatch` if the controllers' number of shards is not `shards`. A new peer has no number on its disk
    to compare with."""
    with suppress(Refused, CodecError):
        body = await controllers.call(QUERY_METHOD, [None], deadline_s=None)
        if code_in(body) is Code.OK:
            theirs = len(decode_routing_reply(decode_reply(body, QUERY_REPLY_FIELDS)).current.shards)
            if theirs != shards:
                raise FormatMismatch(f"the controllers have {theirs} shards, but its settings say `shards = {shards}`")
