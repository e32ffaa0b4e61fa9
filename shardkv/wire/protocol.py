"""The requests to a group's peers, and the commands in its log: their numbers and encoding.

docs/internals/protocol.md has the arguments and replies of each method and command, and the order of the commands that
move a shard. Each command and each step of a transaction has one row in `COMMAND_SPECS` or `STEP_SPECS`; encoding,
decoding and levels come from there. `shardkv.wire.limits` checks their fields. `shardkv.wire.codes` has the codes of
replies, and `shardkv.wire.replies` decodes them.

**The rule**: the log stores commands as they were sent, and they are applied forever. So a new command or field needs a
new level (`shardkv.raftlog.levels`). A new method does not, but peers of the previous release refuse it: for one
release, its callers must be able to do without.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, IntEnum, auto
from operator import call
from typing import Any, NamedTuple

from shardkv.config import MAX_CONFIG_NUM, MAX_GID, MAX_SHARDS
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError, checked_array, dumps, dumps_large, loads, short_repr
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL
from shardkv.wire.limits import (
    INT64_MAX,
    MAX_CBOR_ITEMS_PER_COMMAND,
    MAX_KEY_BYTES,
    MAX_SHARD_CHUNK_BYTES,
    MAX_STEPS,
    MAX_TTL_MS,
    TooLarge,
    checked_addresses,
    checked_bytes,
    checked_config_num,
    checked_int,
    checked_key,
    checked_level,
    checked_shard,
    checked_shard_position,
    checked_value,
    checked_version,
)
from shardkv.wire.shard_copy import (
    ShardSummary,
    checked_copy_position,
    counter_base_of_config,
    pack_summary,
    unpack_summary,
)


class Method(IntEnum):
    """The calls that a group's peers answer. Each has a row in `shardkv.wire.methods`."""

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
    READ_LIVE = 14
    EXPIRY = 30
    LOCK_TURN = 15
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
    PEER_COMPACT = 82
    PEER_FLUSH = 83


class LockTurnAction(IntEnum):
    """What a LOCK_TURN request wants: ASK for its place in a lock's queue now, WAIT until its turn comes, or LEAVE the
    queue."""

    ASK = 0
    WAIT = 1
    LEAVE = 2


CONTROLLER_METHOD_NUMBERS = range(32, 64)
"""The calls of the controllers, which `shardkv.ctrler.methods` defines."""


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
    NOTE = 22
    LIVE_CHUNK = 23
    RAISE_FLOOR = 25
    IN_EPOCH = 29
    LIST_SHARDS = 30
    IDENTIFY = 31
    FOR_GROUP = 32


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
"""The `ttl_ms` of a `SetStep` that leaves the key's expiry unchanged."""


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


IF_NO_EXPIRY, IF_HAS_EXPIRY, IF_EXPIRY_LATER, IF_EXPIRY_EARLIER = 1, 2, 4, 8
"""The conditions of an `ExpireIfStep`: the key has no expiry; it has one; the new expiry is later than the current one;
it is earlier. A key without an expiry counts as expiring last of all."""


class ExpireIfStep(NamedTuple):
    """Let a key expire after `ttl_ms`, if it exists and all conditions in `only` hold. If that time has come, remove
    the key. `at_ms` is the same moment as a time of day. It is taken instead if the group's time agrees
    (`MAX_CLOCK_SKEW_MS`). A `value` is stored first."""

    key: bytes
    ttl_ms: int
    at_ms: int | None = None
    only: int = 0
    value: bytes | None = None


class ExpiryStep(NamedTuple):
    """Read when a key expires, in the group's time; 0 if it does not, or is missing."""

    key: bytes


class Transact(NamedTuple):
    """If all checks hold, do `steps`, otherwise `otherwise`: all or nothing. All keys are in one shard. It may be a
    step of another transaction, but then its own steps are simple ones."""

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
NESTED_TOO_DEEP_MESSAGE = "a transaction inside of another one has only simple steps"


def keys_of(parts: Iterable[Check | Step]) -> Iterator[bytes]:
    """Yield the keys of checks and steps, in order. Some may come twice."""
    for part in parts:
        if isinstance(part, Transact):
            yield from keys_of((*part.checks, *part.steps, *part.otherwise))
        else:
            yield part.key


class Expire(NamedTuple):
    """The command that removes expired keys in all shards that this group serves, a limited number at a time."""


class Freeze(NamedTuple):
    """Stop serving the shard. Configuration `num` gives it to group `gid` at `addresses`."""

    shard: int
    num: int
    gid: int
    addresses: tuple[str, ...]
    level: int = HIGHEST_LEVEL


class InstallChunk(NamedTuple):
    """Add entries that follow position `after` to the copy of a shard."""

    shard: int
    num: int
    after: bytes
    entries: bytes
    level: int = HIGHEST_LEVEL


class Note(NamedTuple):
    """Keep track of the keys that change in a shard, so that it can be copied while it is served. Nothing is stored."""

    shard: int
    num: int
    level: int = HIGHEST_LEVEL


class LiveChunk(NamedTuple):
    """Bring a live copy from position `after` to `reached`: patch its rows, and add entries. An empty `reached` drops
    the copy. See `shardkv.machine.live_pages`."""

    shard: int
    num: int
    after: bytes
    reached: bytes
    patches: bytes
    entries: bytes
    level: int = HIGHEST_LEVEL


class Install(NamedTuple):
    """Serve the copy, if its contents agree with `summary`."""

    shard: int
    num: int
    summary: ShardSummary
    level: int = HIGHEST_LEVEL


class DeleteShard(NamedTuple):
    """Delete the shard, unless it is served. After this, an INSTALL of the same `num` is refused."""

    shard: int
    num: int


class Keep(NamedTuple):
    """The command that cancels a move at its source: keep serving the shard that configuration `num` was to take away,
    and unfreeze it if necessary."""

    shard: int
    num: int


class Revoke(NamedTuple):
    """The command that deletes a shard as `DeleteShard` does, even if it is served, provided that it arrived with
    configuration `num`."""

    shard: int
    num: int


class RaiseFloor(NamedTuple):
    """The command that raises the version floor (`restored_summary_with_floor`) of all served or frozen shards to at
    least `floor`, or only that of `shard`. The shards keep their sessions."""

    floor: int
    shard: int | None = None


class ListShards(NamedTuple):
    """Change nothing, and reply with the group's epoch and the records of its shards."""


class Identify(NamedTuple):
    """The command that gives the group this `identity` unless it has one. The reply has the group's identity. It is
    refused unless the group serves or has frozen all `shards`, which are packed as two bytes each."""

    identity: int
    shards: bytes = b""


KeyCommand = Put | Delete | Transact
"""The commands of clients. Each has a `key`, and all its keys are in one shard. `versioned.APPLY_BY_COMMAND_TYPE` says
what they do."""

ShardHandoverCommand = Freeze | InstallChunk | Install | Note | LiveChunk
"""The commands that take a shard from one group to another."""

GroupWideCommand = Expire | RaiseFloor | ListShards | Identify
"""The commands that can concern all shards of the group."""

Command = KeyCommand | ShardHandoverCommand | DeleteShard | Keep | Revoke | GroupWideCommand

# --- the table of commands and steps ---------------------------------------------------------------------------------


class ProposerKind(Enum):
    """Who proposes a command."""

    CLIENTS = auto()
    LEADER = auto()
    CONTROLLERS = auto()


FieldChecker = Callable[[Any], Any]
"""A function that checks one decoded item, and returns the field. Raises `CodecError`."""


def _always(result: Any) -> bool:
    return True


def _never(result: Any) -> bool:
    return False


class CommandOrStepSpec(NamedTuple):
    """The spec of one type of command or step, which is encoded as `[code, field ...]`."""

    cls: type[Any]
    code: int
    fields: tuple[FieldChecker, ...]
    sender: ProposerKind = ProposerKind.CLIENTS
    since: int = FIRST_LEVEL
    """The first feature level that has this command or step (`shardkv.raftlog.features`)."""
    together: Callable[..., None] | None = None
    """An optional check of all raw items together, which runs before the check of each field."""
    grows: Callable[[Any], bool] = _always
    """A function that says whether a given command or step needs disk space. If not, it is accepted while disks are
    short of space."""
    light: bool = False
    """For a command: whether it is quick to apply, whatever its fields are."""
    ok_fields: int = 1
    """Of a command: how many fields its OK reply has."""
    result: type[Any] = int
    """Of a step: the type of its result."""
    writes: Callable[[Any], bool] = _always
    """For a step: a function that says, from the step's result, whether it has written."""


def int_checker(least: int, most: int, what: str) -> FieldChecker:
    """Make the check for an integer from `least` to `most`. `what` names it in the error."""
    return lambda value: checked_int(value, least, most, what)


def optional_checker(field: FieldChecker) -> FieldChecker:
    """Return a check that accepts None, or whatever `field` accepts."""
    return lambda value: None if value is None else field(value)


def _tuple_checker(field: FieldChecker) -> FieldChecker:
    return lambda values: tuple(map(field, values))


def _ttl_checker(least: int) -> FieldChecker:
    return int_checker(least, MAX_TTL_MS, "a time until a key expires, in ms,")


def _checked_chunk(value: Any) -> bytes:
    return checked_bytes(value, MAX_SHARD_CHUNK_BYTES, "a chunk")


def checked_identity(value: Any) -> int:
    """Return `value` if it can be the identity of a group."""
    return checked_int(value, 1, INT64_MAX, "an identity")


def _checked_shard_list(value: Any) -> bytes:
    if len(checked_bytes(value, 2 * MAX_SHARDS, "a list of shards")) % 2:
        raise CodecError("a list of shards has two bytes for each")
    return bytes(value)


def _decode_check(value: Any) -> Check:
    key, version, wanted = checked_array(value, 3)
    return Check(checked_key(key), checked_version(version), None if wanted is None else checked_value(wanted))


def _decode_step(value: Any) -> Step:
    code, *items = checked_array(value) or [None]
    kind = _STEP_SPEC_BY_CODE.get(code) if type(code) is int else None
    if kind is None or len(kind.fields) != len(items):
        raise CodecError(f"not a step of a transaction: {short_repr(value)}")
    step: Step = _build_from_fields(kind, items)
    return step


def _decode_unnested_step(value: Any) -> Step:
    if checked_array(value)[:1] == [STEP_SPECS[Transact].code]:
        raise CodecError(NESTED_TOO_DEEP_MESSAGE)
    return _decode_step(value)


def _check_step_count(checks: Any, steps: Any, otherwise: Any) -> None:
    if not 0 < len(checked_array(checks)) + len(checked_array(steps)) + len(checked_array(otherwise)) <= MAX_STEPS:
        raise TooLarge(f"a transaction must have 1..{MAX_STEPS} checks and steps")


def _check_summary_fits_level(shard: Any, num: Any, summary: Any, level: int) -> None:
    if level < features.VERSION_FLOORS:
        checked_array(summary, 11)


def _any_step_grows(command: Transact) -> bool:
    # Appending nothing to a key that exists only gives it a new version, as the Redis port does for a new expiry.
    harmless = [AppendStep(check.key, b"") for check in command.checks if check.version != 0]
    steps = [step for step in command.steps if type(step) is not AppendStep or step not in harmless]
    return any(STEP_SPECS[type(step)].grows(step) for step in (*steps, *command.otherwise))


def _specs_by_class(*kinds: CommandOrStepSpec) -> dict[type, CommandOrStepSpec]:
    assert len({kind.code for kind in kinds}) == len(kinds), "two rows have one code"
    assert all(len(kind.fields) == len(kind.cls._fields) for kind in kinds), "each field needs its check"
    assert all(kind.since <= HIGHEST_LEVEL for kind in kinds), (
        "a new level needs a higher LEVEL, or nothing would refuse it"
    )
    return {kind.cls: kind for kind in kinds}


_SHARD_AND_NUM_CHECKS = (checked_shard, checked_config_num)
_SENDER_CONTROLLERS = ProposerKind.CONTROLLERS

COMMAND_SPECS = _specs_by_class(
    CommandOrStepSpec(Put, Tag.PUT, (checked_key, checked_value, checked_version), light=True),
    CommandOrStepSpec(Delete, Tag.DELETE, (checked_key, checked_version), grows=_never, light=True),
    CommandOrStepSpec(
        Transact,
        Tag.TRANSACT,
        (_tuple_checker(_decode_check), _tuple_checker(_decode_step), _tuple_checker(_decode_step)),
        together=_check_step_count,
        grows=_any_step_grows,
    ),
    CommandOrStepSpec(Expire, Tag.EXPIRE, (), ProposerKind.LEADER, grows=_never),
    CommandOrStepSpec(
        Freeze,
        Tag.FREEZE,
        (*_SHARD_AND_NUM_CHECKS, int_checker(0, MAX_GID, "a group"), checked_addresses, int),
        _SENDER_CONTROLLERS,
        grows=_never,
    ),
    CommandOrStepSpec(
        InstallChunk,
        Tag.INSTALL_CHUNK,
        (*_SHARD_AND_NUM_CHECKS, checked_shard_position, _checked_chunk, int),
        _SENDER_CONTROLLERS,
    ),
    CommandOrStepSpec(
        Install,
        Tag.INSTALL,
        (*_SHARD_AND_NUM_CHECKS, unpack_summary, int),
        _SENDER_CONTROLLERS,
        together=_check_summary_fits_level,
        grows=_never,
        ok_fields=0,
    ),
    CommandOrStepSpec(
        Note,
        Tag.NOTE,
        (*_SHARD_AND_NUM_CHECKS, int),
        _SENDER_CONTROLLERS,
        since=features.LIVE_MOVES,
        grows=_never,
        ok_fields=2,
    ),
    CommandOrStepSpec(
        LiveChunk,
        Tag.LIVE_CHUNK,
        (*_SHARD_AND_NUM_CHECKS, checked_copy_position, checked_copy_position, _checked_chunk, _checked_chunk, int),
        _SENDER_CONTROLLERS,
        since=features.LIVE_MOVES,
        ok_fields=2,
    ),
    CommandOrStepSpec(
        DeleteShard, Tag.DELETE_SHARD, _SHARD_AND_NUM_CHECKS, _SENDER_CONTROLLERS, grows=_never, ok_fields=0
    ),
    CommandOrStepSpec(Keep, Tag.KEEP, _SHARD_AND_NUM_CHECKS, _SENDER_CONTROLLERS, grows=_never, ok_fields=0),
    CommandOrStepSpec(Revoke, Tag.REVOKE, _SHARD_AND_NUM_CHECKS, _SENDER_CONTROLLERS, grows=_never, ok_fields=0),
    CommandOrStepSpec(
        RaiseFloor,
        Tag.RAISE_FLOOR,
        (int_checker(1, counter_base_of_config(MAX_CONFIG_NUM), "a floor"), optional_checker(checked_shard)),
        _SENDER_CONTROLLERS,
        since=features.VERSION_FLOORS,
        grows=_never,
        ok_fields=0,
    ),
    CommandOrStepSpec(
        ListShards,
        Tag.LIST_SHARDS,
        (),
        _SENDER_CONTROLLERS,
        since=features.CONTROLLER_REBUILDS,
        grows=_never,
        ok_fields=3,
    ),
    CommandOrStepSpec(
        Identify,
        Tag.IDENTIFY,
        (checked_identity, _checked_shard_list),
        _SENDER_CONTROLLERS,
        since=features.GROUP_IDENTITIES,
        grows=_never,
    ),
)
"""The spec of each command, by its class. IN_EPOCH and FOR_GROUP are not listed, because they only wrap a command
(`wrap_with_epoch`, `wrap_with_identity`)."""

STEP_SPECS = _specs_by_class(
    CommandOrStepSpec(GetStep, 1, (checked_key,), result=list, writes=_never),
    CommandOrStepSpec(SetStep, 2, (checked_key, checked_value, optional_checker(_ttl_checker(KEEP_TTL)))),
    CommandOrStepSpec(DeleteStep, 3, (checked_key,), grows=_never, writes=bool),
    CommandOrStepSpec(AddStep, 4, (checked_key, int_checker(-1 - INT64_MAX, INT64_MAX, "an amount"))),
    CommandOrStepSpec(AppendStep, 5, (checked_key, checked_value)),
    CommandOrStepSpec(
        ExpireStep, 6, (checked_key, optional_checker(_ttl_checker(0))), grows=_never, result=bool, writes=bool
    ),
    CommandOrStepSpec(
        Transact,
        7,
        (_tuple_checker(_decode_check), _tuple_checker(_decode_unnested_step), _tuple_checker(_decode_unnested_step)),
        together=_check_step_count,
        grows=_any_step_grows,
        result=list,
        writes=_never,  # its steps do
    ),
    CommandOrStepSpec(
        ExpireIfStep,
        25,
        (
            checked_key,
            _ttl_checker(0),
            optional_checker(int_checker(0, INT64_MAX, "a time of day, in ms,")),
            int_checker(0, 15, "the conditions of an expiry"),
            optional_checker(checked_value),
        ),
        since=features.TRANSACTION_EXPIRY_STEPS,
        grows=lambda step: step.value is not None,
        writes=bool,
    ),
    CommandOrStepSpec(ExpiryStep, 26, (checked_key,), since=features.TRANSACTION_EXPIRY_STEPS, writes=_never),
)
"""All steps of transactions, by their class."""

_COMMAND_SPEC_BY_TAG = {int(kind.code): kind for kind in COMMAND_SPECS.values()}
_STEP_SPEC_BY_CODE = {kind.code: kind for kind in STEP_SPECS.values()}


def required_feature_level(command: Command) -> int:
    """Return the first level that has this command, and all its steps."""
    return _level_of_steps(command) if type(command) is Transact else COMMAND_SPECS[type(command)].since


def _level_of_steps(command: Transact) -> int:
    level = FIRST_LEVEL
    for step in (*command.steps, *command.otherwise):
        level = max(level, _level_of_steps(step) if type(step) is Transact else STEP_SPECS[type(step)].since)
    return level


def encoded_prefixes(which: Callable[[CommandOrStepSpec], bool]) -> tuple[bytes, ...]:
    """Return the byte prefixes with which the commands that `which` selects begin, when they are encoded without an
    epoch.

    With these, such commands can be recognized without decoding.
    """
    found = []
    for kind in filter(which, COMMAND_SPECS.values()):
        count = len(kind.fields)
        # At first without a level.
        for fields in (count, count - 1) if issubclass(kind.cls, ShardHandoverCommand) else (count,):
            found.append(bytes((0x81 + fields,)) + dumps(int(kind.code)))
    return tuple(found)


_CLIENT_COMMAND_PREFIXES = encoded_prefixes(lambda kind: kind.sender is ProposerKind.CLIENTS)
_NON_GROWING_PREFIXES = encoded_prefixes(lambda kind: kind.grows is _never)
_MAYBE_GROWING_PREFIXES = encoded_prefixes(lambda kind: kind.grows not in (_never, _always))


def moves_shards(data: bytes) -> bool:
    """Return whether this is an encoded command that clients may not send."""
    return not data.startswith(_CLIENT_COMMAND_PREFIXES)


def grows(data: bytes) -> bool:
    """Return whether an encoded command needs room on the disk. It is decoded only if that depends on its fields."""
    if not data.startswith(_MAYBE_GROWING_PREFIXES):
        return not split_epoch(data[:_COMMAND_HEADER_PEEK_BYTES])[1].startswith(_NON_GROWING_PREFIXES)
    try:
        command = decode_command(data)
    except CodecError:
        return False
    return COMMAND_SPECS[type(command)].grows(command)


# --- encoding and decoding -------------------------------------------------------------------------------------------

MAX_EPOCH = INT64_MAX
_EPOCH_WRAPPER_PREFIX = dumps([int(Tag.IN_EPOCH), bytes(8), None])[:-9]
_IDENTITY_WRAPPER_PREFIX = dumps([int(Tag.FOR_GROUP), bytes(8), None])[:-9]
_COMMAND_HEADER_PEEK_BYTES = 32
"""Enough for an epoch, an identity and the tag of a command. Looking at more would copy the entries of a chunk."""
_ENCODED_PUT_PREFIX = encoded_prefixes(lambda kind: kind.cls is Put)[0]


def wrap_with_epoch(epoch: int, command: bytes) -> bytes:
    """Wrap a command of controllers that come from a rebuild: `[29, epoch as 8 bytes, command]`.

    A group refuses the commands of a lower epoch than the highest that it has seen. Other controllers have epoch 0, and
    send the command as it is.
    """
    return _EPOCH_WRAPPER_PREFIX + epoch.to_bytes(8, "big") + command if epoch else command


def wrap_with_identity(identity: int, command: bytes) -> bytes:
    """Wrap a command for only the group with this identity: `[32, identity as 8 bytes, command]`. An epoch goes around
    it."""
    return _IDENTITY_WRAPPER_PREFIX + identity.to_bytes(8, "big") + command


def _split_wrapper(head: bytes, data: bytes) -> tuple[int | None, bytes]:
    if not data.startswith(head):
        return None, data
    return int.from_bytes(data[len(head) : len(head) + 8], "big"), data[len(head) + 8 :]


def split_epoch(data: bytes) -> tuple[int, bytes]:
    """Return the epoch of a command, and the command without it and without an identity."""
    epoch, rest = _split_wrapper(_EPOCH_WRAPPER_PREFIX, data)
    return epoch or 0, _split_wrapper(_IDENTITY_WRAPPER_PREFIX, rest)[1]


def target_identity(data: bytes) -> int | None:
    """Return the identity that a command names, if it does."""
    return _split_wrapper(
        _IDENTITY_WRAPPER_PREFIX, _split_wrapper(_EPOCH_WRAPPER_PREFIX, data[:_COMMAND_HEADER_PEEK_BYTES])[1]
    )[0]


def encode_command(command: Command) -> bytes:
    """Encode a command. Limits are checked when it is decoded."""
    tag = int(COMMAND_SPECS[type(command)].code)
    if isinstance(command, Transact):
        return dumps_large([tag, *_pack_transaction(command)])
    if isinstance(command, (Put, Delete)):
        return dumps_large([tag, *command])
    fields: tuple[Any, ...] = command
    if isinstance(command, ShardHandoverCommand) and command.level < features.LEVEL_IN_MOVE_COMMANDS:
        fields = fields[:-1]
    return dumps_large([tag, *map(_pack_field, fields)])


def _pack_field(field: Any) -> Any:
    if not isinstance(field, tuple):
        return field
    return pack_summary(field) if isinstance(field, ShardSummary) else list(field)


def _pack_transaction(command: Transact) -> list[list[Any]]:
    return [
        [list(check) for check in command.checks],
        *(
            [
                [STEP_SPECS[type(step)].code, *(_pack_transaction(step) if isinstance(step, Transact) else step)]
                for step in steps
            ]
            for steps in (command.steps, command.otherwise)
        ),
    ]


def decode_command(data: bytes) -> Command:
    """Decode a command. Raises `CodecError`, and `TooLarge` if something is over its limit. An epoch and an identity
    are left out."""
    return _decode_plain_put(data) or _decode_wrapped(data)


def _decode_wrapped(data: bytes) -> Command:
    epoch, data = _split_wrapper(_EPOCH_WRAPPER_PREFIX, data)
    identity, data = _split_wrapper(_IDENTITY_WRAPPER_PREFIX, data)
    command = _build_command(checked_array(loads(data, MAX_CBOR_ITEMS_PER_COMMAND)))
    if epoch is not None and (
        COMMAND_SPECS[type(command)].sender is not _SENDER_CONTROLLERS or not 0 < epoch <= MAX_EPOCH
    ):
        raise CodecError(f"only a command of the controllers has an epoch, in 1..{MAX_EPOCH}")
    if identity is not None and not (identity and isinstance(command, ShardHandoverCommand | DeleteShard)):
        raise CodecError("only a command that hands a shard over or deletes it names an identity, which is not 0")
    return command


def _decode_plain_put(data: bytes) -> Put | None:
    """Decode `data` if it is a put without a version condition, as nearly all are; otherwise return None.

    This takes a quarter of the usual time.
    """
    last = len(data) - 1
    if data[:2] != _ENCODED_PUT_PREFIX or last < 4 or data[last] != 0xF6:  # the version is null
        return None
    head = data[2]
    begin, end = (3, head - 0x3D) if 0x40 <= head < 0x58 else _bytes_span_at(data, 2)
    if end >= last or end - begin > MAX_KEY_BYTES:
        return None
    value_begin, value_end = _bytes_span_at(data, end)
    # `tuple.__new__` takes half the time of the constructor.
    return tuple.__new__(Put, (data[begin:end], data[value_begin:last], None)) if value_end == last else None


def _bytes_span_at(data: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of the contents of the CBOR byte string at offset `at`.

    For another type, and for 64 KiB or more, the end is that of `data`.
    """
    head = data[at]
    if 0x40 <= head < 0x58:
        return at + 1, at + head - 0x3F
    if head == 0x58:
        return at + 2, at + 2 + data[at + 1]
    if head == 0x59:
        return at + 3, at + 3 + int.from_bytes(data[at + 1 : at + 3], "big")
    return at, len(data)


def _build_command(items: list[Any]) -> Command:
    tag, *fields = items or [None]
    kind = _COMMAND_SPEC_BY_TAG.get(tag) if type(tag) is int else None
    if kind is None:
        raise CodecError(f"unknown command {short_repr(tag)}")
    if issubclass(kind.cls, ShardHandoverCommand):  # the last field is the level, which the first level leaves out
        if len(fields) == len(kind.fields) - 1:
            fields.append(FIRST_LEVEL)
        else:
            checked_level(items[-1])
    if len(fields) != len(kind.fields):
        raise CodecError(f"command {tag} with {len(fields)} fields, not {len(kind.fields)}")
    command: Command = _build_from_fields(kind, fields)
    return command


def _build_from_fields(kind: CommandOrStepSpec, items: list[Any]) -> Any:
    if kind.together is not None:
        kind.together(*items)
    return tuple.__new__(kind.cls, map(call, kind.fields, items, strict=False))
