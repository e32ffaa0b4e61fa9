"""The requests and replies of a group's peers, and the commands in its log: their numbers, limits and encoding.

docs/protocol.md has the arguments and replies of each method and command, and the order of the commands that move a shard.
Each command and each step of a transaction has one row in `COMMANDS` or `STEPS`; encoding, decoding and levels come from
there. `shardkv.replies` makes typed values of replies.

**The rule**: the log stores commands as they were sent, and they are applied for ever. So a new command or field needs a new
level (`shardkv.raftlog.levels`). A new method does not, but peers of earlier releases refuse it, as 0.1.0 refuses CHANGES
and TICK: its callers must be able to do without.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, IntEnum, auto
from operator import call, lt
from typing import Any, NamedTuple

from shardkv.config import MAX_GID, MAX_NAME_BYTES, MAX_NUM, MAX_SERVERS, MAX_SHARDS
from shardkv.raftlog import features
from shardkv.raftlog.codec import MAX_INT, CodecError, array, dumps, dumps_plain, loads, loads_stored, shown
from shardkv.raftlog.types import FIRST_LEVEL, LEVEL, MAX_COMMAND_BYTES, MAX_ENTRY_BYTES

# --- requests --------------------------------------------------------------------------------------------------------


class Method(IntEnum):
    """The calls that a group's peers answer. Each has a row in `shardkv.methods`."""

    GET = 1
    WRITE = 2
    SCAN = 3
    READ_SHARD = 4
    STATUS = 5
    GET_MANY = 6
    MOVE = 7
    """Like WRITE, for the commands that move shards. It needs another role."""
    TTL = 8
    WATCH = 9
    CHANGES = 10
    TICK = 12
    IDENTITY = 13
    EXPIRY = 30
    PEER_INFO = 64
    PEER_STATUS = 65
    PEER_TRANSFER = 66
    PEER_SHUTDOWN = 67
    PEER_FAILPOINTS = 72
    PEER_REPLACE = 73
    PEER_VIEW = 74
    PEER_DISK_IDS = 75
    PEER_UPGRADE = 76
    PEER_MEMBERS = 77
    PEER_ADD = 78
    PEER_REMOVE = 79
    BACKUP_OPEN = 80
    BACKUP_PAGE = 81


CONTROL_METHODS = range(32, 64)
"""The calls of the controllers, which `shardkv.ctrler.api` defines."""

VERSION = 1

MAX_KEY_BYTES = 400
"""The longest key, in bytes. The empty key is allowed."""

COMMAND_ITEMS = 4096
"""The most CBOR items in a command. The longest has a list of addresses."""

MAX_VALUE_BYTES = MAX_COMMAND_BYTES
"""The largest value, in bytes. The client, the server and the state machine check it."""

COMMAND_BYTES_MAX = MAX_ENTRY_BYTES - 256
"""The longest command. An entry must have room for it and its numbers."""

MAX_PAGE_BYTES = 1 << 20
"""The most bytes in one reply to SCAN, READ_SHARD or GET_MANY. A single larger row is still sent."""

MAX_PAGE_ROWS = 1000
"""The most rows of a SCAN, and keys of a GET_MANY. To read that many takes about 2 ms. Others wait meanwhile."""

MAX_COPY_ROWS = 2_000
"""The most entries of a READ_SHARD, which only controllers send."""

MAX_RESULT_BYTES = MAX_VALUE_BYTES + 1024
"""The most bytes that a transaction returns. Each result counts 32 bytes more than its value."""

MAX_WORK_BYTES = 4 << 20
"""The most bytes that a transaction reads and writes."""

MAX_STEPS = 512
"""The most checks and steps of a transaction, all together."""

MAX_TTL_MS = 1 << 50
"""The longest time until a key expires: 35,000 years."""

CLOCK_GAP_MS = 5000
"""A time of day counts as a time of the group if the two clocks are at most so far apart, with the way of the command."""

WATCH_S = 20.0
"""How long a WATCH waits for a change."""

MAX_ENTRIES_BYTES = MAX_VALUE_BYTES + 2048
"""The largest `entries` of an INSTALL_CHUNK, in bytes."""


# --- checks, all raise `CodecError` ----------------------------------------------------------------------------------


class TooLarge(CodecError):
    """A key, a value or a chunk is over its limit. The text says by how much. The reply to it is TOO_LARGE."""


class KeysInSeveralShards(CodecError):
    """The keys of a transaction are in several shards. The reply to it is SEVERAL_SHARDS."""


def checked_key(key: Any) -> bytes:
    """Return `key` if it is a valid key."""
    if type(key) is not bytes:
        raise CodecError(f"a key must be bytes, not {shown(key)}")
    if len(key) > MAX_KEY_BYTES:
        raise TooLarge(f"a key of {len(key)} bytes; at most {MAX_KEY_BYTES}")
    return key


def checked_value(value: Any) -> bytes:
    """Return `value` if it is a valid value."""
    if type(value) is not bytes:
        raise CodecError(f"a value must be bytes, not {shown(value)}")
    if len(value) > MAX_VALUE_BYTES:
        raise TooLarge(f"a value of {len(value)} bytes; at most {MAX_VALUE_BYTES}")
    return value


def checked_int(value: Any, least: int, most: int, what: str) -> int:
    """Return `value` if it is an integer from `least` to `most`. `what` names it in the error."""
    if type(value) is not int or not least <= value <= most:
        raise CodecError(f"{what} must be an integer in {least}..{most}, not {shown(value)}")
    return value


def _bytes(value: Any, most: int, what: str) -> bytes:
    if type(value) is not bytes:
        raise CodecError(f"{what} must be bytes, not {shown(value)}")
    if len(value) > most:
        raise TooLarge(f"{what} of {len(value)} bytes; at most {most}")
    return value


def _version(value: Any) -> int | None:
    return None if value is None else checked_int(value, 0, (1 << 64) - 1, "a version")


def checked_shard(value: Any) -> int:
    """Return `value` if it can be the number of a shard."""
    return checked_int(value, 0, MAX_SHARDS - 1, "a shard")


def checked_num(value: Any) -> int:
    """Return `value` if it can be the number of a configuration that moves shards."""
    return checked_int(value, 1, MAX_NUM, "the number of a change")


def checked_level(value: Any) -> int:
    """Return `value` if it can be a level that a group is raised to, in this program or a later one."""
    return checked_int(value, features.STORED_LEVELS, 1 << 16, "a level")


def checked_position(value: Any) -> bytes:
    """Return `value` if it can be a position among the entries of a shard."""
    return _bytes(value, MAX_KEY_BYTES + 1, "a position")


def checked_addresses(value: Any) -> tuple[str, ...]:
    """Return `value` as the addresses of a group."""
    found = tuple(array(value))
    if len(found) > MAX_SERVERS or any(type(a) is not str or len(a) > MAX_NAME_BYTES for a in found):
        raise CodecError(f"a group has at most {MAX_SERVERS} addresses, all text; not {shown(value)}")
    return found


# --- commands --------------------------------------------------------------------------------------------------------


class Tag(IntEnum):
    """The first item of a command."""

    PUT = 1
    DELETE = 2
    TRANSACT = 3
    EXPIRE = 4
    FREEZE = 16
    INSTALL_CHUNK = 17
    INSTALL = 18
    DELETE_SHARD = 19
    KEEP = 20
    REVOKE = 21
    RAISE_FLOOR = 25
    IN_EPOCH = 29
    LIST_SHARDS = 30
    IDENTIFY = 31
    FOR_GROUP = 32


class Summary(NamedTuple):
    """What a frozen shard contains. The source sends it, and the target compares its copy with it.

    `size` counts the bytes of all keys and values. `hash` and `session_hash` are sums over all rows and all sessions,
    so they do not depend on the order. `changes`, `removed`, `time_ms` and `floor` are those of the shard's record. `last` is
    the last position, b"" if the shard is empty. Send it with `pack_summary`.
    """

    rows: int
    size: int
    hash: bytes
    sessions: int
    session_hash: bytes
    tick: int
    horizon: int
    changes: int
    removed: int
    time_ms: int
    last: bytes
    floor: int = 0


EMPTY_SUMMARY = Summary(0, 0, bytes(16), 0, bytes(16), 0, 0, 0, 0, 0, b"")
"""The summary of a shard that nobody ever wrote to."""

_TICK_BITS = 40


def first_count(num: int) -> int:
    """A number above all ticks and change numbers that a shard can have reached before configuration `num`."""
    return 0 if num == 1 else num << _TICK_BITS


def continues(before: int, after: int) -> bool:
    """Whether a shard has come from one change number to the other by ordinary changes, without `first_count`."""
    return before <= after and before >> _TICK_BITS == after >> _TICK_BITS


def summary_without_source(num: int) -> Summary:
    """The summary with which change `num` creates a shard that has no source.

    The shard may have existed before, and clients may repeat writes from that time. So its ticks start at `num` *
    2^40, which is above all earlier ticks, and its sessions count as expired. A repeated write is then refused
    instead of applied again. The changes
    start there, too, so that no old version fits a new key. For change 1 there was no earlier time, so all start at 0.
    """
    count = first_count(num)
    return EMPTY_SUMMARY._replace(tick=count, horizon=count, changes=count, removed=count)


def with_floor(summary: Summary, floor: int) -> Summary:
    """The summary with which a shard comes back from an old copy, without its sessions. It needs level 4.

    The shard has gone on since the copy was made. `floor` must be above all versions and ticks that it has reached:
    `first_count(num)` is, for the change `num` that brings it back. The keys keep their versions, and the next write of
    each gets one above the floor. Watches reset, and writes that clients repeat from before are refused.
    """
    floor = max(floor, summary.changes, summary.tick, summary.floor)
    rows = summary._replace(sessions=0, session_hash=bytes(16))
    return rows._replace(tick=floor, horizon=floor, changes=floor, removed=floor, floor=floor)


def pack_summary(summary: Summary) -> list[Any]:
    """The summary as an array. Without a floor it has 11 items, as the programs before level 4 need."""
    items: list[Any] = list(summary)
    return items if summary.floor else items[:-1]


def unpack_summary(value: Any) -> Summary:
    """Decode a summary. Raises `CodecError`."""
    items, floor = (value[:11], value[11]) if len(array(value)) == 12 else (value, 0)
    rows, size, digest, sessions, session_digest, tick, horizon, changes, removed, time_ms, last = array(items, 11)
    for number in (rows, size, sessions, tick, horizon, changes, removed, time_ms, floor):
        checked_int(number, 0, _INT64_MAX, "a number of a summary")
    for found in (digest, session_digest):
        if type(found) is not bytes or len(found) != 16:
            raise CodecError(f"a hash must be 16 bytes, not {shown(found)}")
    at = checked_position(last)
    return Summary(rows, size, digest, sessions, session_digest, tick, horizon, changes, removed, time_ms, at, floor)


class Put(NamedTuple):
    """Store `value`. With a `version`, only if the key has it; 0 means that the key must be missing."""

    key: bytes
    value: bytes
    version: int | None = None


class Delete(NamedTuple):
    """Remove the key. With a `version`, only if the key has it."""

    key: bytes
    version: int | None = None


class Check(NamedTuple):
    """A condition of a transaction: the key has this version (0 means that it is missing) and this value. Without both,
    the key must exist."""

    key: bytes
    version: int | None = None
    value: bytes | None = None


KEEP_TTL = -1
"""The `ttl_ms` of a `SetStep` that leaves the time as it is."""


class GetStep(NamedTuple):
    """Read a key."""

    key: bytes


class SetStep(NamedTuple):
    """Store a value. `ttl_ms` None: it does not expire."""

    key: bytes
    value: bytes
    ttl_ms: int | None = None


class DeleteStep(NamedTuple):
    """Remove a key if it exists."""

    key: bytes


class AddStep(NamedTuple):
    """Add to a number. It is stored as decimal text, and has 64 bits."""

    key: bytes
    amount: int


class AppendStep(NamedTuple):
    """Add bytes at the end of a value."""

    key: bytes
    value: bytes


class ExpireStep(NamedTuple):
    """Let a key expire after this time, or never. Its version stays the same."""

    key: bytes
    ttl_ms: int | None


IF_LASTING, IF_EXPIRING, IF_LATER, IF_EARLIER = 1, 2, 4, 8
"""The conditions of an `ExpireIfStep`: the key does not expire; it does; the new time is later than its present one; it is
earlier. No time is later than that of a key that does not expire."""


class ExpireIfStep(NamedTuple):
    """Let a key expire after `ttl_ms`, if it exists and all conditions in `only` hold. If that time has come, remove the
    key. `at_ms` is the same moment as a time of day. It is taken instead if the group's time agrees (`CLOCK_GAP_MS`). A
    `value` is stored first."""

    key: bytes
    ttl_ms: int
    at_ms: int | None = None
    only: int = 0
    value: bytes | None = None


class ExpiryStep(NamedTuple):
    """Read when a key expires, in the group's time; 0 if it does not, or is missing."""

    key: bytes


class Transact(NamedTuple):
    """If all checks hold, do `steps`, otherwise `otherwise`: all or nothing. All keys are in one shard. It may be a step of
    another transaction, but then its own steps are simple ones."""

    checks: tuple[Check, ...]
    steps: tuple[Step, ...]
    otherwise: tuple[Step, ...] = ()

    @property
    def keys(self) -> set[bytes]:
        """All keys of the transaction. There is at least one."""
        return set(keys_of([self]))

    @property
    def key(self) -> bytes:
        """One of the keys."""
        return next(keys_of([self]))


Step = GetStep | SetStep | DeleteStep | AddStep | AppendStep | ExpireStep | ExpireIfStep | ExpiryStep | Transact
"""What a transaction does with a key."""


def keys_of(parts: Iterable[Check | Step]) -> Iterator[bytes]:
    """The keys of checks and steps, in order. Some may come twice."""
    for part in parts:
        if isinstance(part, Transact):
            yield from keys_of((*part.checks, *part.steps, *part.otherwise))
        else:
            yield part.key


class Expire(NamedTuple):
    """Remove keys whose time is over, in all shards that this group serves. A limited number at a time."""


class Freeze(NamedTuple):
    """Stop serving the shard. Configuration `num` gives it to group `gid` at `addresses`."""

    shard: int
    num: int
    gid: int
    addresses: tuple[str, ...]
    level: int = LEVEL


class InstallChunk(NamedTuple):
    """Add entries that follow position `after` to the copy of a shard."""

    shard: int
    num: int
    after: bytes
    entries: bytes
    level: int = LEVEL


class Install(NamedTuple):
    """Serve the copy, if its contents agree with `summary`."""

    shard: int
    num: int
    summary: Summary
    level: int = LEVEL


class DeleteShard(NamedTuple):
    """Delete the shard, unless it is served. After this, an INSTALL of the same `num` is refused."""

    shard: int
    num: int


class Keep(NamedTuple):
    """Serve the shard again, or still. Configuration `num` was to take it away."""

    shard: int
    num: int


class Revoke(NamedTuple):
    """Like `DeleteShard`, but also if the shard is served since configuration `num`."""

    shard: int
    num: int


class RaiseFloor(NamedTuple):
    """Give all shards that this group serves or has frozen at least this floor (`with_floor`). They keep their sessions.
    With a `shard`, only that one."""

    floor: int
    shard: int | None = None


class ListShards(NamedTuple):
    """Change nothing, and reply with the group's epoch and the records of its shards."""


class Identify(NamedTuple):
    """Take this identity, unless the group has one, and reply with the one that it has. It is refused unless the group serves
    or has frozen all `shards`, which are numbers of two bytes."""

    identity: int
    shards: bytes = b""


KeyCommand = Put | Delete | Transact
"""The commands of clients. Each has a `key`, and all its keys are in one shard. `versioned.APPLY` says what they do."""

Handover = Freeze | InstallChunk | Install
"""The commands that take a shard from one group to another."""

GroupCommand = Expire | RaiseFloor | ListShards | Identify
"""The commands that are not for one shard."""

Command = KeyCommand | Handover | DeleteShard | Keep | Revoke | GroupCommand

# --- the table of commands and steps ---------------------------------------------------------------------------------


class Sender(Enum):
    """Who proposes a command."""

    CLIENTS = auto()
    LEADER = auto()
    CONTROLLERS = auto()


Field = Callable[[Any], Any]
"""Checks one decoded item, and returns the field. Raises `CodecError`."""


def _always(result: Any) -> bool:
    return True


def _never(result: Any) -> bool:
    return False


class Kind(NamedTuple):
    """A command or a step, which is encoded as `[code, field ...]`."""

    cls: type[Any]
    code: int
    fields: tuple[Field, ...]
    sender: Sender = Sender.CLIENTS
    since: int = FIRST_LEVEL
    """The first level that has it (`shardkv.raftlog.features`)."""
    together: Callable[..., None] | None = None
    """Checks what the items must be together, before each is checked."""
    grows: Callable[[Any], bool] = _always
    """Whether this one needs room on the disk. If not, it is accepted while disks are short of space."""
    light: bool = False
    """Of a command: it takes little time, whatever its fields are."""
    ok_fields: int = 1
    """Of a command: how many fields its OK reply has."""
    result: type[Any] = int
    """Of a step: the type of its result."""
    writes: Callable[[Any], bool] = _always
    """Of a step: whether it has written, by its result."""


def number(least: int, most: int, what: str) -> Field:
    """An integer from `least` to `most`. `what` names it in the error."""
    return lambda value: checked_int(value, least, most, what)


def optional(field: Field) -> Field:
    """Null, or what `field` takes."""
    return lambda value: None if value is None else field(value)


def _each(field: Field) -> Field:
    return lambda values: tuple(map(field, values))


def _ttl(least: int) -> Field:
    return number(least, MAX_TTL_MS, "a time until a key expires, in ms,")


def _chunk(value: Any) -> bytes:
    return _bytes(value, MAX_ENTRIES_BYTES, "a chunk")


def checked_identity(value: Any) -> int:
    """Return `value` if it can be the identity of a group."""
    return checked_int(value, 1, _INT64_MAX, "an identity")


def _shards(value: Any) -> bytes:
    if len(_bytes(value, 2 * MAX_SHARDS, "a list of shards")) % 2:
        raise CodecError("a list of shards has two bytes for each")
    return bytes(value)


def _check(value: Any) -> Check:
    key, version, wanted = array(value, 3)
    return Check(checked_key(key), _version(version), None if wanted is None else checked_value(wanted))


def _step(value: Any) -> Step:
    code, *items = array(value) or [None]
    kind = _STEP_CODES.get(code) if type(code) is int else None
    if kind is None or len(kind.fields) != len(items):
        raise CodecError(f"not a step of a transaction: {shown(value)}")
    step: Step = _made(kind, items)
    return step


def _simple_step(value: Any) -> Step:
    if array(value)[:1] == [STEPS[Transact].code]:
        raise CodecError("a transaction inside of another one has only simple steps")
    return _step(value)


def _not_too_many(checks: Any, steps: Any, otherwise: Any) -> None:
    if not 0 < len(array(checks)) + len(array(steps)) + len(array(otherwise)) <= MAX_STEPS:
        raise TooLarge(f"a transaction must have 1..{MAX_STEPS} checks and steps")


def _no_early_floor(shard: Any, num: Any, summary: Any, level: int) -> None:
    if level < features.FLOORS:
        array(summary, 11)


def _a_step_grows(command: Transact) -> bool:
    return any(STEPS[type(step)].grows(step) for step in (*command.steps, *command.otherwise))


def _table(*kinds: Kind) -> dict[type, Kind]:
    assert len({kind.code for kind in kinds}) == len(kinds), "two rows have one code"
    assert all(len(kind.fields) == len(kind.cls._fields) for kind in kinds), "each field needs its check"
    assert all(kind.since <= LEVEL for kind in kinds), "a new level needs a higher LEVEL, or nothing would refuse it"
    return {kind.cls: kind for kind in kinds}


_INT64_MAX = MAX_INT - 1
_SHARD_AND_NUM = (checked_shard, checked_num)
_CONTROLLERS = Sender.CONTROLLERS

COMMANDS = _table(
    Kind(Put, Tag.PUT, (checked_key, checked_value, _version), light=True),
    Kind(Delete, Tag.DELETE, (checked_key, _version), grows=_never, light=True),
    Kind(
        Transact,
        Tag.TRANSACT,
        (_each(_check), _each(_step), _each(_step)),
        together=_not_too_many,
        grows=_a_step_grows,
    ),
    Kind(Expire, Tag.EXPIRE, (), Sender.LEADER, grows=_never),
    Kind(
        Freeze,
        Tag.FREEZE,
        (*_SHARD_AND_NUM, number(0, MAX_GID, "a group"), checked_addresses, int),
        _CONTROLLERS,
        grows=_never,
    ),
    Kind(InstallChunk, Tag.INSTALL_CHUNK, (*_SHARD_AND_NUM, checked_position, _chunk, int), _CONTROLLERS),
    Kind(
        Install,
        Tag.INSTALL,
        (*_SHARD_AND_NUM, unpack_summary, int),
        _CONTROLLERS,
        together=_no_early_floor,
        grows=_never,
        ok_fields=0,
    ),
    Kind(DeleteShard, Tag.DELETE_SHARD, _SHARD_AND_NUM, _CONTROLLERS, grows=_never, ok_fields=0),
    Kind(Keep, Tag.KEEP, _SHARD_AND_NUM, _CONTROLLERS, grows=_never, ok_fields=0),
    Kind(Revoke, Tag.REVOKE, _SHARD_AND_NUM, _CONTROLLERS, grows=_never, ok_fields=0),
    Kind(
        RaiseFloor,
        Tag.RAISE_FLOOR,
        (number(1, first_count(MAX_NUM), "a floor"), optional(checked_shard)),
        _CONTROLLERS,
        since=features.FLOORS,
        grows=_never,
        ok_fields=0,
    ),
    Kind(ListShards, Tag.LIST_SHARDS, (), _CONTROLLERS, since=features.REPAIRS, grows=_never, ok_fields=3),
    Kind(Identify, Tag.IDENTIFY, (checked_identity, _shards), _CONTROLLERS, since=features.IDENTITIES, grows=_never),
)
"""All commands, by their class. IN_EPOCH and FOR_GROUP are none: they contain one (`in_epoch`, `for_group`)."""

STEPS = _table(
    Kind(GetStep, 1, (checked_key,), result=list, writes=_never),
    Kind(SetStep, 2, (checked_key, checked_value, optional(_ttl(KEEP_TTL)))),
    Kind(DeleteStep, 3, (checked_key,), grows=_never, writes=bool),
    Kind(AddStep, 4, (checked_key, number(-1 - _INT64_MAX, _INT64_MAX, "an amount"))),
    Kind(AppendStep, 5, (checked_key, checked_value)),
    Kind(ExpireStep, 6, (checked_key, optional(_ttl(0))), grows=_never, result=bool, writes=bool),
    Kind(
        Transact,
        7,
        (_each(_check), _each(_simple_step), _each(_simple_step)),
        together=_not_too_many,
        grows=_a_step_grows,
        result=list,
        writes=_never,  # its steps do
    ),
    Kind(
        ExpireIfStep,
        25,
        (
            checked_key,
            _ttl(0),
            optional(number(0, _INT64_MAX, "a time of day, in ms,")),
            number(0, 15, "the conditions of an expiry"),
            optional(checked_value),
        ),
        since=features.EXPIRY_STEPS,
        grows=lambda step: step.value is not None,
        writes=bool,
    ),
    Kind(ExpiryStep, 26, (checked_key,), since=features.EXPIRY_STEPS, writes=_never),
)
"""All steps of transactions, by their class."""

_TAGS = {int(kind.code): kind for kind in COMMANDS.values()}
_STEP_CODES = {kind.code: kind for kind in STEPS.values()}


def level_of(command: Command) -> int:
    """The first level that has this command, and all its steps."""
    return _level_of_steps(command) if type(command) is Transact else COMMANDS[type(command)].since


def _level_of_steps(command: Transact) -> int:
    level = FIRST_LEVEL
    for step in (*command.steps, *command.otherwise):
        level = max(level, _level_of_steps(step) if type(step) is Transact else STEPS[type(step)].since)
    return level


def prefixes(which: Callable[[Kind], bool]) -> tuple[bytes, ...]:
    """How some commands begin when they are encoded without an epoch. So they can be told from others without decoding."""
    found = []
    for kind in filter(which, COMMANDS.values()):
        count = len(kind.fields)
        for fields in (count, count - 1) if issubclass(kind.cls, Handover) else (count,):  # at first without a level
            found.append(bytes((0x81 + fields,)) + dumps(int(kind.code)))
    return tuple(found)


_OF_CLIENTS = prefixes(lambda kind: kind.sender is Sender.CLIENTS)
_NEVER_GROW = prefixes(lambda kind: kind.grows is _never)
_MAY_GROW = prefixes(lambda kind: kind.grows not in (_never, _always))


def moves_shards(data: bytes) -> bool:
    """Whether this is an encoded command that clients may not send."""
    return not data.startswith(_OF_CLIENTS)


def grows(data: bytes) -> bool:
    """Whether an encoded command needs room on the disk. It is decoded only if that depends on its fields."""
    if not data.startswith(_MAY_GROW):
        return not split_epoch(data[:_HEAD_BYTES])[1].startswith(_NEVER_GROW)
    try:
        command = decode_command(data)
    except CodecError:
        return False
    return COMMANDS[type(command)].grows(command)


# --- encoding and decoding -------------------------------------------------------------------------------------------

MAX_EPOCH = _INT64_MAX
_IN_EPOCH = dumps([int(Tag.IN_EPOCH), bytes(8), None])[:-9]
_FOR_GROUP = dumps([int(Tag.FOR_GROUP), bytes(8), None])[:-9]
_HEAD_BYTES = 32
"""Enough for an epoch, an identity and the tag of a command. To look at more would copy the entries of a chunk."""
_PUT = prefixes(lambda kind: kind.cls is Put)[0]


def in_epoch(epoch: int, command: bytes) -> bytes:
    """A command of controllers that come from a rebuild: `[29, epoch as 8 bytes, command]`. A group refuses the commands of
    a lower epoch than the highest that it has seen. Other controllers have epoch 0, and send the command as it is."""
    return _IN_EPOCH + epoch.to_bytes(8, "big") + command if epoch else command


def for_group(identity: int, command: bytes) -> bytes:
    """A command for only the group with this identity: `[32, identity as 8 bytes, command]`. An epoch goes around it."""
    return _FOR_GROUP + identity.to_bytes(8, "big") + command


def _opened(head: bytes, data: bytes) -> tuple[int | None, bytes]:
    if not data.startswith(head):
        return None, data
    return int.from_bytes(data[len(head) : len(head) + 8], "big"), data[len(head) + 8 :]


def split_epoch(data: bytes) -> tuple[int, bytes]:
    """The epoch of a command, and the command without it and without an identity."""
    epoch, rest = _opened(_IN_EPOCH, data)
    return epoch or 0, _opened(_FOR_GROUP, rest)[1]


def meant_for(data: bytes) -> int | None:
    """The identity that a command names, if it does."""
    return _opened(_FOR_GROUP, _opened(_IN_EPOCH, data[:_HEAD_BYTES])[1])[0]


def encode_command(command: Command) -> bytes:
    """The command as bytes. Limits are checked when it is decoded."""
    tag = int(COMMANDS[type(command)].code)
    if isinstance(command, Transact):
        return dumps_plain([tag, *_parts(command)])
    if isinstance(command, (Put, Delete)):
        return dumps_plain([tag, *command])
    fields: tuple[Any, ...] = command
    if isinstance(command, Handover) and command.level < features.MOVES_NAME_LEVEL:
        fields = fields[:-1]
    return dumps_plain([tag, *map(_packed, fields)])


def _packed(field: Any) -> Any:
    if not isinstance(field, tuple):
        return field
    return pack_summary(field) if isinstance(field, Summary) else list(field)


def _parts(command: Transact) -> list[list[Any]]:
    return [
        [list(check) for check in command.checks],
        *(
            [[STEPS[type(step)].code, *(_parts(step) if isinstance(step, Transact) else step)] for step in steps]
            for steps in (command.steps, command.otherwise)
        ),
    ]


def decode_command(data: bytes) -> Command:
    """Decode a command. Raises `CodecError`, and `TooLarge` if something is over its limit. An epoch and an identity are
    left out."""
    return _plain_put(data) or _decoded(data)


def _decoded(data: bytes) -> Command:
    epoch, data = _opened(_IN_EPOCH, data)
    identity, data = _opened(_FOR_GROUP, data)
    command = _build(array(loads(data, COMMAND_ITEMS)))
    if epoch is not None and (COMMANDS[type(command)].sender is not _CONTROLLERS or not 0 < epoch <= MAX_EPOCH):
        raise CodecError(f"only a command of the controllers has an epoch, in 1..{MAX_EPOCH}")
    if identity is not None and not (identity and isinstance(command, Handover | DeleteShard)):
        raise CodecError("only a command that hands a shard over or deletes it names an identity, which is not 0")
    return command


def _plain_put(data: bytes) -> Put | None:
    """The command, if it is a put for any version, as nearly all are. This takes a quarter of the usual time. Everything
    else gives None."""
    last = len(data) - 1
    if data[:2] != _PUT or last < 4 or data[last] != 0xF6:  # the version is null
        return None
    head = data[2]
    begin, end = (3, head - 0x3D) if 0x40 <= head < 0x58 else _bytes_at(data, 2)
    if end >= last or end - begin > MAX_KEY_BYTES:
        return None
    value_begin, value_end = _bytes_at(data, end)
    # `tuple.__new__` takes half the time of the constructor.
    return tuple.__new__(Put, (data[begin:end], data[value_begin:last], None)) if value_end == last else None


def _bytes_at(data: bytes, at: int) -> tuple[int, int]:
    """Where the bytes begin and end that are encoded at `at`. For another type, and for more than 64 KiB, the end is that of
    `data`."""
    head = data[at]
    if 0x40 <= head < 0x58:
        return at + 1, at + head - 0x3F
    if head == 0x58:
        return at + 2, at + 2 + data[at + 1]
    if head == 0x59:
        return at + 3, at + 3 + int.from_bytes(data[at + 1 : at + 3], "big")
    return at, len(data)


def _build(items: list[Any]) -> Command:
    tag, *fields = items or [None]
    kind = _TAGS.get(tag) if type(tag) is int else None
    if kind is None:
        raise CodecError(f"unknown command {shown(tag)}")
    if issubclass(kind.cls, Handover):  # the last field is the level, which the first level leaves out
        if len(fields) == len(kind.fields) - 1:
            fields.append(FIRST_LEVEL)
        else:
            checked_level(items[-1])
    if len(fields) != len(kind.fields):
        raise CodecError(f"command {tag} with {len(fields)} fields, not {len(kind.fields)}")
    command: Command = _made(kind, fields)
    return command


def _made(kind: Kind, items: list[Any]) -> Any:
    if kind.together is not None:
        kind.together(*items)
    return tuple.__new__(kind.cls, map(call, kind.fields, items))


def encode_entries(entries: Sequence[tuple[bytes, bytes]]) -> bytes:
    """The entries of a chunk, (position, payload) pairs, as bytes."""
    return dumps([item for entry in entries for item in entry]) if entries else b""


def split_entries(data: bytes) -> tuple[list[bytes], list[bytes]]:
    """The positions and the payloads of a chunk. Raises `CodecError`, also if the positions do not ascend."""
    items = array(loads_stored(data)) if data else []
    if len(items) % 2 or set(map(type, items)) - {bytes}:
        raise CodecError("a chunk must be an array of positions and payloads")
    positions = items[::2]
    if not all(map(lt, [b"", *positions], positions)):
        raise CodecError("the positions of a chunk do not ascend")
    return positions, items[1::2]


def decode_entries(data: bytes) -> list[tuple[bytes, bytes]]:
    """The inverse of `encode_entries`. Raises as `split_entries`."""
    positions, payloads = split_entries(data)
    return list(zip(positions, payloads, strict=True))


# --- replies ---------------------------------------------------------------------------------------------------------

MAX_REASON_CHARS = 200
"""The longest reason in a reply, in characters."""


class Code(IntEnum):
    """The first item of a reply. Each text begins with the fields that follow the code."""

    OK = 0
    """The fields depend on the method and the command; see docs/protocol.md."""
    NO_KEY = 1
    """[] The key is missing."""
    VERSION = 2
    """[current version] The key has another version. Nothing was changed."""
    WRONG_GROUP = 3
    """[num, gid | null, [address ...] | null] As of configuration `num`, this group does not serve the shard. It went
    to group `gid`."""
    NOT_LEADER = 4
    """[peer | null, address | null] This peer does not lead, and has not taken the request. The fields name the
    leader if it is known."""
    MAYBE = 5
    """[why] The outcome is unknown: the write may have taken effect, or may still do so."""
    SESSION_EXPIRED = 6
    """[] No effect. The session is gone, and `as_of` is too old to tell whether the write was applied before."""
    STALE = 7
    """[num] No effect. The shard has already seen this greater `num`."""
    GONE = 8
    """[] The shard was frozen and deleted here under the same `num`."""
    REFUSED = 9
    """[why] No effect. This is not allowed in the present state."""
    TOO_LARGE = 10
    """[why] No effect. Something is over a limit."""
    NO_SPACE = 11
    """[] No effect. The disks are short of space, here or at too many other peers. Deletes are still accepted."""
    BAD_REQUEST = 12
    """[why] No effect. The request or command does not have this format."""
    RESUME = 13
    """[position] The copy continues after this position. Send the entries that follow it."""
    INSTALLED = 14
    """[] The shard is already installed under this `num`. There is nothing more to send."""
    NOT_YET = 15
    """[num] This peer has not applied a freeze with this `num` yet. Ask another peer, or ask later."""
    LATER = 16
    """[] No effect. The peer has too much to do, or this reply to GET_MANY would be too large. Ask again."""
    DENIED = 17
    """[why] No effect. The caller's token does not allow this."""
    NOT_A_NUMBER = 18
    """[why] No effect. A transaction adds to a value that is not an integer of 64 bits, or the sum is none."""
    SEVERAL_SHARDS = 19
    """[why] No effect. The keys of a transaction are in several shards."""
    BEHIND = 20
    """[position] A WATCH cannot continue after its position. The present one is `position`. Read the keys again."""


ERROR_FIELDS: dict[Code, int] = {
    Code.NO_KEY: 0,
    Code.VERSION: 1,
    Code.WRONG_GROUP: 3,
    Code.NOT_LEADER: 2,
    Code.MAYBE: 1,
    Code.SESSION_EXPIRED: 0,
    Code.STALE: 1,
    Code.GONE: 0,
    Code.REFUSED: 1,
    Code.TOO_LARGE: 1,
    Code.NO_SPACE: 0,
    Code.BAD_REQUEST: 1,
    Code.RESUME: 1,
    Code.INSTALLED: 0,
    Code.NOT_YET: 1,
    Code.LATER: 0,
    Code.DENIED: 1,
    Code.NOT_A_NUMBER: 1,
    Code.SEVERAL_SHARDS: 1,
    Code.BEHIND: 1,
}
"""How many fields each reply has that is not OK."""

WOULD_HAVE = " would have "
"""In the text of TOO_LARGE if a step would make a value too long. Logs and sessions have these words, so they stay."""


def error(code: Code, *fields: Any) -> list[Any]:
    """The array of a reply that is not OK."""
    assert len(fields) == ERROR_FIELDS[code], f"{code.name} has {ERROR_FIELDS[code]} fields, not {len(fields)}"
    return [int(code), *fields]


def bad_request(problem: BaseException) -> list[Any]:
    """The reply to a request that could not be decoded: TOO_LARGE, SEVERAL_SHARDS or BAD_REQUEST, with the reason."""
    codes: dict[type, Code] = {TooLarge: Code.TOO_LARGE, KeysInSeveralShards: Code.SEVERAL_SHARDS}
    return error(codes.get(type(problem), Code.BAD_REQUEST), str(problem)[:MAX_REASON_CHARS])
