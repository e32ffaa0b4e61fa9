"""The replies of `shardkv.wire.protocol` as typed values.

`decode_reply` checks the code and the number of fields. The caller looks at the code, and then lets one of the `..._of`
functions make a value of the fields. The `..._in` functions look into a reply that is still a plain array. The calls of
the controllers have their decoders beside their formats, in `shardkv.client.router` and `shardkv.ctrler.methods`.

**The rule**: only a decoder reads a reply by position. It returns what its type says, or raises `CodecError`.

This module is not compiled: mypyc would drop the docstrings of the public `Versioned`, `Row` and `Change`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from shardkv.config import MAX_CONFIG_NUM, MAX_GID
from shardkv.raftlog.codec import CodecError, checked_array, loads, short_repr
from shardkv.raftlog.types import FIRST_LEVEL
from shardkv.wire.codes import FIELD_COUNT_BY_ERROR_CODE, MAX_REASON_CHARS, Code
from shardkv.wire.limits import (
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    checked_addresses,
    checked_int,
    checked_key,
    checked_shard,
    checked_value,
)
from shardkv.wire.protocol import COMMAND_SPECS, STEP_SPECS, Command, GetStep, Method, Step, Transact
from shardkv.wire.shard_copy import ShardSummary, checked_copy_position, unpack_summary

_CODE_BY_NUMBER = {int(code): code for code in Code}
_UINT64_MAX = (1 << 64) - 1

# --- every reply ------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Reply:
    """A reply with a known code, and as many fields as belong to it. `fields` is without the tick; `tick` is None if
    there is none. It is not frozen, because then it would take three times as long to make."""

    code: Code
    fields: tuple[Any, ...]
    tick: int | None = None

    @property
    def why(self) -> str:
        """The code's name and the fields, for people."""
        return ": ".join([self.code.name, *(str(item)[:MAX_REASON_CHARS] for item in self.fields)])


def decode_reply_array(body: Any) -> list[Any]:
    """Return the array in a reply's body. The body of a reply to WRITE may be the bytes from the log. Raises
    `CodecError`."""
    return checked_array(loads(body) if type(body) is bytes else body)


def decode_reply(body: Any, fields: int) -> Reply:
    """Decode a reply whose OK has `fields` fields. Raises `CodecError`."""
    items = decode_reply_array(body)
    code = code_in(items)
    if code is None:
        raise CodecError(f"unknown reply code {items[0] if items else None!r:.60}")
    count = FIELD_COUNT_BY_ERROR_CODE.get(code, fields)
    if len(items) == count + 1:
        return Reply(code, tuple(items[1:]))
    if len(items) == count + 2:
        return Reply(code, tuple(items[1:-1]), checked_int(items[-1], 0, _UINT64_MAX, "a tick"))
    raise CodecError(f"a reply {code.name} must have {count} fields, not {len(items) - 1}")


OK_FIELD_COUNT_BY_METHOD: dict[Method, int] = {
    Method.GET: 2,
    Method.SCAN: 2,
    Method.READ_SHARD: 4,
    Method.READ_LIVE: 4,
    Method.STATUS: 1,
    Method.GET_MANY: 1,
    Method.TTL: 1,
    Method.EXPIRY: 1,
    Method.TICK: 1,
    Method.IDENTITY: 1,
    Method.WATCH: 2,
    Method.CHANGES: 3,
    Method.LOCK_TURN: 1,
    Method.BACKUP_OPEN: 6,
    Method.BACKUP_PAGE: 3,
}
"""How many fields the OK reply of each call has. For WRITE see `ok_field_count`."""


def ok_field_count(command: Command) -> int:
    """Return how many fields the OK reply to a command has."""
    return COMMAND_SPECS[type(command)].ok_fields


def version_number_of(reply: Reply) -> int:
    """Decode the version in the OK reply to a put or a delete, or in VERSION.

    Also the tick of TICK and the position in BEHIND."""
    return checked_int(reply.fields[0], 0, _UINT64_MAX, "the number in a reply")


def reason_of(reply: Reply) -> str:
    """Return what a reply that is not OK says, for people. If it has no field, this is the name of its code."""
    return str(reply.fields[0]) if reply.fields else reply.code.name


class WrongGroupHint(NamedTuple):
    """The fields of WRONG_GROUP: as of configuration `num`, the shard went to the group `gid` at `addresses`, if these
    are known."""

    num: int
    gid: int | None
    addresses: tuple[str, ...] | None


def wrong_group_hint_of(reply: Reply) -> WrongGroupHint:
    """Decode the hint in a WRONG_GROUP reply. Raises `CodecError`."""
    num, gid, addresses = reply.fields
    return WrongGroupHint(
        checked_int(num, 0, MAX_CONFIG_NUM, "a number"),
        None if gid is None else checked_int(gid, 0, MAX_GID, "a group"),
        None if addresses is None else checked_addresses(addresses),
    )


def _decode_int(value: Any, what: str) -> int:
    if type(value) is not int:
        raise CodecError(f"{what} must be an integer, not {short_repr(value)}")
    return value


def _decode_bool(value: Any, what: str) -> bool:
    if type(value) is not bool:
        raise CodecError(f"{what} must be true or false, not {short_repr(value)}")
    return value


# --- replies that are still arrays ------------------------------------------------------------------------------------


def code_in(reply: list[Any]) -> Code | None:
    """Return the reply's code, or None if it has none that this program knows."""
    number: Any = reply[0] if reply else None
    # A reply from this process was never encoded, so it may have the member itself.
    return _CODE_BY_NUMBER.get(number) if type(number) is int or type(number) is Code else None


def leader_in(reply: list[Any]) -> str | None:
    """Return the address in NOT_LEADER, if there is one."""
    return reply[2] if len(reply) > 2 and type(reply[2]) is str else None


def reason_in(reply: list[Any]) -> str:
    """Return the reason in an error reply such as MAYBE or REFUSED; "unknown outcome" if it has no field."""
    return str(reply[1]) if len(reply) > 1 else "unknown outcome"


def level_in(reply: Any) -> int:
    """Return the level in a reply to PEER_INFO, or `FIRST_LEVEL` for a refusal, as from a peer without a disk."""
    match reply:
        case [Code.OK, {"level": int(level)}]:
            return level
    return FIRST_LEVEL


def controllers_in(reply: list[Any]) -> tuple[str, ...]:
    """Return the addresses of the controllers in a reply to PEER_INFO. A peer without a disk names them in its
    refusal."""
    match reply:
        case [Code.REFUSED, _, [_, _, _, _, controllers, _]]:
            return checked_addresses(controllers)
    if code_in(reply) is not Code.OK or len(reply) < 2 or type(reply[1]) is not dict:
        raise CodecError(f"not what a peer says about itself: {short_repr(reply)}")
    return checked_addresses(reply[1].get("controllers"))


def idle_watch_position_in(reply: list[Any]) -> int | None:
    """Return the position in a reply to WATCH that is OK and has no changes. None for any other reply."""
    return _decode_int(reply[1], "a position") if code_in(reply) is Code.OK and reply[2:] == [[]] else None


# --- keys -------------------------------------------------------------------------------------------------------------


class Versioned(NamedTuple):
    """A value and its version."""

    value: bytes
    version: int


class Row(NamedTuple):
    """A key with its value and version, as a scan returns it."""

    key: bytes
    value: bytes
    version: int


class Change(NamedTuple):
    """The newest state of a key. A removed or missing key has the value None and the version 0.

    If `reset` is true, the other fields are empty: the client may have missed changes, for example because it was away
    for long. Forget all keys. Their current state follows.
    """

    key: bytes
    value: bytes | None
    version: int
    reset: bool = False


class Page(NamedTuple):
    """Some rows of a shard, and the key at which the next page begins; None after the last page."""

    rows: list[Row]
    after: bytes | None


class Changes(NamedTuple):
    """The changes of watched keys up to a position. Only a reply to CHANGES can be `complete`."""

    position: int
    changes: list[Change]
    complete: bool


def versioned_of(reply: Reply) -> Versioned:
    """Decode the OK reply to GET."""
    value, version = reply.fields
    if type(value) is not bytes or type(version) is not int:
        raise CodecError(f"not a value and its version: {short_repr(value)}, {short_repr(version)}")
    return Versioned(value, version)


def ttl_ms_of(reply: Reply) -> int | None:
    """Decode the OK reply to TTL: the ms until the key expires, None if it does not.

    Also the time in the OK reply to EXPIRY."""
    return _decode_ttl_ms(reply.fields[0])


def _decode_ttl_ms(value: Any) -> int | None:
    return None if value is None else _decode_int(value, "the time until a key expires")


def _decode_row(row: Any) -> tuple[bytes, bytes | None, int]:
    key, value, version = checked_array(row, 3)
    if value is None:
        return checked_key(key), None, checked_int(version, 0, _UINT64_MAX, "a version")
    return checked_key(key), checked_value(value), checked_int(version, 1, _UINT64_MAX, "a version")


def page_of(reply: Reply) -> Page:
    """Decode the OK reply to SCAN, without the keys that have expired."""
    listed, more = reply.fields
    rows: list[Row] = []
    key: bytes | None = None
    for row in checked_array(listed):
        # The checks of `_decode_row` are written out, so that a valid row costs no call of it.
        key, value, version = row if type(row) is list and len(row) == 3 else _decode_row(row)
        if (
            type(key) is type(value) is bytes
            and type(version) is int
            and len(key) <= MAX_KEY_BYTES
            and len(value) <= MAX_VALUE_BYTES
            and 0 < version <= _UINT64_MAX
        ):
            rows.append(tuple.__new__(Row, row))  # in half the time of the constructor
        else:
            _decode_row(row)  # raises, unless the value is None: so a peer lists a key that has expired
    if not _decode_bool(more, "whether more rows follow"):
        return Page(rows, None)
    if key is None:  # the scan would not know where to continue
        raise CodecError("a page without rows says that more follow")
    return Page(rows, key + b"\0")  # directly after the last key, also if that has expired


def changes_of(reply: Reply) -> Changes:
    """Decode the OK reply to WATCH or CHANGES."""
    changes: list[Change] = []
    for row in checked_array(reply.fields[1]):
        key, value, version = _decode_row(row)
        changes.append(Change(key, value, version))
    complete = len(reply.fields) > 2 and _decode_bool(reply.fields[2], "whether the changes are complete")
    return Changes(version_number_of(reply), changes, complete)


# --- transactions -----------------------------------------------------------------------------------------------------


class KeyRead(NamedTuple):
    """What a `GetStep` has read of a key that exists. `ttl_ms` is None if it does not expire."""

    value: bytes
    version: int
    ttl_ms: int | None = None


class TxnOutcome(NamedTuple):
    """Whether all checks of a transaction held, and the result of each step that was done then."""

    held: bool
    results: list[StepResult]


StepResult = KeyRead | TxnOutcome | bool | int | None
"""The result of one step. `outcome_of` has checked that it fits its step; `as_read`, `as_number` and `as_outcome`
narrow its type."""


def outcome_of(command: Transact, reply: Reply) -> TxnOutcome:
    """Decode the OK reply to a transaction."""
    return _decode_outcome(command, reply.fields[0])


def versions_of(count: int, reply: Reply) -> list[int]:
    """Decode the OK reply to a transaction of `count` `SetStep`s without checks."""
    held, *versions = checked_array(reply.fields[0], count + 1)
    if held is not True or set(map(type, versions)) != {int}:
        raise CodecError(f"not the versions of {count} keys: {short_repr(reply.fields[0])}")
    return versions


def _decode_outcome(command: Transact, value: Any) -> TxnOutcome:
    items = checked_array(value)
    held = _decode_bool(items[0] if items else None, "whether the checks held")
    if not held and not command.checks:
        raise CodecError("a check has failed in a transaction that has none")
    steps = command.steps if held else command.otherwise
    if len(items) != len(steps) + 1:
        raise CodecError(f"{len(items) - 1} results for {len(steps)} steps")
    return TxnOutcome(held, [_decode_step_result(step, items[at]) for at, step in enumerate(steps, 1)])


def _decode_step_result(step: Step, value: Any) -> StepResult:
    if isinstance(step, GetStep):
        if value is None:
            return None
        data, version, ttl_ms = checked_array(value, 3)
        return KeyRead(checked_value(data), _decode_int(version, "a version"), _decode_ttl_ms(ttl_ms))
    if isinstance(step, Transact):
        return _decode_outcome(step, value)
    if type(value) is not (wanted := STEP_SPECS[type(step)].result):
        raise CodecError(f"the result of this step must be {wanted.__name__}, not {short_repr(value)}")
    result: StepResult = value
    return result


def as_read(result: StepResult) -> KeyRead | None:
    """Narrow the type of `result`, which must be that of a `GetStep`: the row, or None if the key is missing."""
    assert result is None or isinstance(result, KeyRead), "not the result of a GetStep"
    return result


def as_number(result: StepResult) -> int:
    """Return the result of a step that writes. That of an `ExpireStep` is 1 if the key exists, otherwise 0."""
    assert isinstance(result, int), "not the result of a step that writes"
    return result + 0  # no bool


def as_outcome(result: StepResult) -> TxnOutcome:
    """Narrow the type of `result`, which must be that of a nested transaction."""
    assert isinstance(result, TxnOutcome), "not the result of a transaction"
    return result


def get_many_partial_reads_of(reply: Reply) -> list[KeyRead | None]:
    """Decode the OK reply to GET_MANY as the results of `GetStep`s without `ttl_ms`, up to the first key that was not
    read."""
    reads: list[KeyRead | None] = []
    for one in checked_array(reply.fields[0]):
        code = code_in(checked_array(one))
        if code is Code.OK:
            _, value, version = checked_array(one, 3)
            reads.append(KeyRead(checked_value(value), _decode_int(version, "a version")))
        elif code is Code.NO_KEY:
            reads.append(None)
        else:
            break
    return reads


def get_many_results_of(count: int, reply: Reply) -> list[Versioned | Code | None]:
    """Decode the OK reply to a GET_MANY of `count` keys.

    None for a missing key; LATER or WRONG_GROUP for one that was not read."""
    found: list[Versioned | Code | None] = []
    for one in checked_array(reply.fields[0], count):
        code = code_in(checked_array(one))
        if code is Code.OK and len(one) == 3 and type(one[1]) is bytes and type(one[2]) is int:
            found.append(Versioned(one[1], one[2]))
        elif code in (Code.NO_KEY, Code.LATER, Code.WRONG_GROUP):
            found.append(None if code is Code.NO_KEY else code)
        else:
            raise CodecError(f"not the reply for a key: {short_repr(one)}")
    return found


def txn_reply_has_values(reply: Reply) -> bool:
    """Return whether there is a value of a key anywhere in the OK reply to a transaction."""
    return _contains_bytes(reply.fields[0])


def _contains_bytes(result: Any) -> bool:
    if type(result) is not list:
        return type(result) is bytes
    kinds = set(map(type, result))
    return bytes in kinds or (list in kinds and any(map(_contains_bytes, result)))


# --- shards -----------------------------------------------------------------------------------------------------------


class ShardStatus(NamedTuple):
    """The state of a shard: a row of STATUS, in this order. `size` is in bytes. `gid` is the group that the shard
    went to."""

    shard: int
    state: str
    num: int
    gid: int | None
    rows: int
    size: int
    sessions: int
    tick: int


class ShardPage(NamedTuple):
    """Some entries of a shard that moves, the position of the last one, and whether more follow. `busy` means that the
    peer asks the caller to pause. Only the page of a live copy has `patches`."""

    entries: bytes
    last: bytes
    more: bool
    busy: bool = False
    patches: bytes | None = None


class ListedShard(NamedTuple):
    """A shard's record in the reply to LIST_SHARDS. `state` is a `shardkv.machine.shards.State`, `brought_by` the
    change that brought its rows, and `gid` the group that it went to."""

    state: int
    num: int
    brought_by: int
    gid: int | None
    changes: int

    @property
    def came_with_num(self) -> bool:
        """Whether the group was the target of the last change that it has seen for this shard."""
        return self.brought_by == self.num


class ShardListing(NamedTuple):
    """The reply to LIST_SHARDS: the group's epoch, the shards that were ever there, and the addresses of the groups
    that they went to."""

    epoch: int
    shards: dict[int, ListedShard]
    addresses: dict[int, tuple[str, ...]]


def shard_listing_of(reply: Reply) -> ShardListing:
    """Decode the OK reply to LIST_SHARDS."""
    epoch, rows, groups = reply.fields
    if type(rows) is not bytes:
        raise CodecError(f"not a list of shards: {short_repr(rows)}")
    pairs = (checked_array(pair, 2) for pair in checked_array(groups))
    addresses = {_decode_int(gid, "a group"): checked_addresses(at) for gid, at in pairs}
    shards = {}
    for shard, *fields, gid, changes in (checked_array(row, 6) for row in checked_array(loads(rows))):
        state, num, brought_by, changes = (_decode_int(field, "a number of a shard") for field in (*fields, changes))
        if gid is not None and _decode_int(gid, "a group") and gid not in addresses:
            raise CodecError(f"no addresses of group {gid}")
        shards[checked_shard(shard)] = ListedShard(state, num, brought_by, gid, changes)
    return ShardListing(checked_int(epoch, 0, _UINT64_MAX, "an epoch"), shards, addresses)


def statuses_of(reply: Reply) -> list[ShardStatus]:
    """Decode the OK reply to STATUS."""
    return [_decode_shard_status(row) for row in checked_array(reply.fields[0])]


def _decode_shard_status(row: Any) -> ShardStatus:
    # A later release may add more.
    shard, state, num, gid, rows, size, sessions, tick = checked_array(checked_array(row)[:8], 8)
    numbers = (num, 0 if gid is None else gid, rows, size, sessions, tick)
    if type(state) is not str or any(type(number) is not int for number in numbers):
        raise CodecError(f"not the state of a shard: {short_repr(row)}")
    return ShardStatus(checked_shard(shard), state, num, gid, rows, size, sessions, tick)


def freeze_summary_of(reply: Reply) -> ShardSummary:
    """Decode the OK reply to FREEZE."""
    return unpack_summary(reply.fields[0])


def copy_resume_position_of(reply: Reply) -> bytes:
    """Decode where the copy of a shard continues, from RESUME or from the OK reply to INSTALL_CHUNK."""
    return checked_copy_position(reply.fields[0])


def shard_page_of(position: bytes, reply: Reply) -> ShardPage:
    """Decode the OK reply to a READ_SHARD after `position`, without its summary."""
    _, entries, last, more = reply.fields
    if type(entries) is not bytes or type(last) is not bytes or type(more) is not bool or (more and last <= position):
        raise CodecError(f"not a page after {position!r:.60}")
    return ShardPage(entries, last, more, bool(reply.tick))


def live_page_of(reply: Reply) -> ShardPage:
    """Decode the OK reply to READ_LIVE."""
    patches, entries, reached, more = reply.fields
    if type(patches) is not bytes or type(entries) is not bytes:
        raise CodecError("not a page of a live copy")
    return ShardPage(entries, checked_copy_position(reached), _decode_bool(more, "`more`"), bool(reply.tick), patches)


def shard_size_of(reply: Reply) -> tuple[int, int]:
    """Decode the numbers of keys and bytes of a shard or its copy, from the OK reply to NOTE or LIVE_CHUNK."""
    return _decode_int(reply.fields[0], "a number of keys"), _decode_int(reply.fields[1], "a size")
