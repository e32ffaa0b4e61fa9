"""Extracts the events in a log entry: elections, membership changes, shard moves and configurations. Used by
`read_facts` and `event_trace`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    TOKENS_KEY,
    config_key,
    unpack_change,
    unpack_config,
    unpack_grants,
    unpack_past_config,
)
from shardkv.ctrler.repairs import REPAIRS_KEY, unpack_repairs
from shardkv.machine.kv_machine import ShardMoveCommand
from shardkv.raftlog.codec import CodecError, pack_membership
from shardkv.raftlog.machine import Operation, decode_operations
from shardkv.raftlog.net.access import token_id
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.tools.inspect.disk.readable_entries import decode_membership_entry, decode_noop_leader
from shardkv.tools.inspect.messages.configs import config_record_of
from shardkv.tools.inspect.messages.json_lines import (
    ConfigRecord,
    Elected,
    EntryEvent,
    MembersChanged,
    MoveStepEvent,
    NewEpoch,
    RepairsRecorded,
    TokensRecorded,
)
from shardkv.wire.protocol import (
    DeleteShard,
    Freeze,
    Install,
    InstallChunk,
    ListShards,
    LiveChunk,
    Put,
    decode_command,
    encoded_prefixes,
    split_epoch,
)

PAST_CONFIG_KEY_PREFIX = config_key(0)[: -len("0" * 15)].encode()
"""The prefix of the keys under which the controllers keep old configurations."""
PROBE_MOVE_STEP = "probe"
"""The name of the move step for a chunk without rows, which only asks how much of the shard has arrived. The later
pages of a live copy get this name too."""
COPY_ONLY_MOVE_STEPS = (PROBE_MOVE_STEP, "chunk", "note")
"""The move steps that only copy a shard, and do not change which group serves it."""

_EVENT_COMMAND_PREFIXES = encoded_prefixes(lambda kind: issubclass(kind.cls, ShardMoveCommand | ListShards))
_EVENT_PREFIX_PATTERN = re.compile(b"|".join(map(re.escape, _EVENT_COMMAND_PREFIXES)))
_PREFIX_BYTE_POSITIONS = {prefix[at]: at + 1 for prefix in _EVENT_COMMAND_PREFIXES for at in (0, 1)}
_PREFIX_TRANSLATE_TABLE = bytes(_PREFIX_BYTE_POSITIONS.get(byte, 0) for byte in range(256))
"""A table for `bytes.translate` that maps the first byte of an event command's prefix to 1, its second byte to 2, and
all others to 0. No byte can be both: in CBOR the first begins an array, and the second a number."""
_MOVE_STEP_NAMES = {InstallChunk: "chunk", LiveChunk: "chunk", DeleteShard: "delete"}


def events_of(entry: Entry, *, controller: bool = False) -> list[EntryEvent]:
    """Return the events in an entry.

    An operation that cannot be decoded had no effect, and gives no event. A shard group's entry with only clients'
    commands is usually not decoded at all.
    """
    found: list[EntryEvent] = []
    if entry.kind is EntryKind.COMMAND and not controller and not _may_have_events(entry.data):
        return found
    with suppress(CodecError):
        if entry.kind is EntryKind.NOOP:
            found.append(Elected(*decode_noop_leader(entry)))
        elif entry.kind is EntryKind.MEMBERSHIP:
            voters, learners = pack_membership(decode_membership_entry(entry))[:2]
            found.append(MembersChanged(voters, learners, entry.level))
        else:
            for operation in decode_operations(entry.data):
                with suppress(CodecError):
                    found += _controller_events(operation) if controller else _shard_group_events(operation.command)
    return [replace(one, index=entry.index, term=entry.term, time_ms=entry.time_ms) for one in found]


def _may_have_events(data: bytes) -> bool:
    # The first test rules out most entries, in a quarter of the time that the regular expression takes.
    return b"\1\2" in data.translate(_PREFIX_TRANSLATE_TABLE) and _EVENT_PREFIX_PATTERN.search(data) is not None


def _shard_group_events(data: bytes) -> Iterator[EntryEvent]:
    epoch, bare = split_epoch(data)
    match command := decode_command(data) if bare.startswith(_EVENT_COMMAND_PREFIXES) else None:
        case ListShards() if epoch:
            yield NewEpoch(epoch)
        case Freeze(shard, num, gid):
            yield MoveStepEvent("freeze", shard, num, gid)
        case Install(shard, num, summary):
            yield MoveStepEvent("install", shard, num, rows=summary.rows)
        case InstallChunk(shard, num, _, b""):
            yield MoveStepEvent(PROBE_MOVE_STEP, shard, num)
        # It must not be mistaken for the first rows, if those are compacted.
        case LiveChunk(shard, num, after) if after:
            yield MoveStepEvent(PROBE_MOVE_STEP, shard, num)
        case _ if isinstance(command, ShardMoveCommand):
            yield MoveStepEvent(
                _MOVE_STEP_NAMES.get(type(command), type(command).__name__.lower()), command.shard, command.num
            )


def _controller_events(operation: Operation) -> Iterator[EntryEvent]:
    put = decode_command(operation.command)
    if isinstance(put, Put) and (found := controller_record_event(put.key, put.value)):
        if isinstance(found, ConfigRecord):
            client = f"{operation.client:016x}" if operation.client else None
            token = None if operation.token is None else operation.token.hex()
            found = replace(found, client=client, seq=operation.seq, version=put.version, token=token)
        yield found


def controller_record_event(key: bytes, value: bytes) -> EntryEvent | None:
    """Return the event that a controllers' record (`key` and `value`, from a put or from the state) represents, or None
    if it represents none. Raises `CodecError`."""
    if key == REPAIRS_KEY.encode():
        made = unpack_repairs(value).made
        return RepairsRecorded([[one.kind, one.num, one.text] for one in made], [one.after for one in made])
    if key == TOKENS_KEY.encode():
        return TokensRecorded({token_id(grant.verifier).hex(): grant.name for grant in unpack_grants(value)})
    if key == CURRENT_CONFIG_KEY.encode():
        return config_record_of(unpack_config(value), "current")
    if key == NEXT_CHANGE_KEY.encode():
        change = unpack_change(value)
        steps = {
            "installs": sorted(change.installs),
            "cancelled": change.cancelled.name.lower() if change.cancelled else "",
        }
        return config_record_of(change.config, "next", request=change.request.hex(), begun_ms=change.time_ms, **steps)
    if key.startswith(PAST_CONFIG_KEY_PREFIX):
        past = unpack_past_config(value)
        return config_record_of(
            past.config, "past", request=past.request.hex(), time_ms=past.begun_ms, end_ms=past.in_force_ms
        )
    return None
