"""The controllers' records, and the key/value stores that can keep them.

The keys are text. The values are CBOR arrays that begin with the format's version, 2:

    next              [2, config JSON, request id, nonce, time_ms, [shard ...], cancelled]
                                                                     the last change: it runs, or it was the last to run
    current           [2, config JSON]                               the current configuration
    given-up/<num>    [2, [shard ...]]                               the shards that a cancelled change takes back from
                                                                     a lost target, which may have accepted writes
    config/<num>      [2, config JSON, request id, time_ms, end_ms]  the history; each record is written once
    request/<hex id>  [2, num] or [2, num, why]                      the outcome of a request; `why` if it was cancelled
    cleaned           [2, num, [[gid, shard, num, keep] ...]]        the cleanup: changes up to `num` are cleaned up,
                                                                     except for this list
    addresses/<gid>   [2, {peer name: address}, cluster id]          where the peers of a group listen. Ignored if the
                                                                     cluster id is another one: this is a restored copy.
                                                                     From level 6 on, the group's identity may follow
    tokens            [2, [[name, verifier, role, made_ms] ...]]     the cluster's tokens for programs (`shardkv.peer.tokens`)
    repairs           see `shardkv.ctrler.repairs`
    restoring         see `shardkv.ctrler.first_change`

Each record also has a row in `shardkv.ctrler.record_table`.

* The shards in `next` are those that their target groups may already serve. A shard is added before the first INSTALL
  is sent for it, and after its probe. Many that are created empty are added together. `cancelled` is a `CancelMode`.
  Both only grow, and no shard is added after the change was cancelled.
* A change writes its records in this order: `next`, `config/<num>`, `request/...`, `current`, `cleaned`. A crash can
  interrupt it anywhere. Each step may be repeated.
* `given-up/<num>` exists only if there are such shards. It only grows, and is written before `config/<num>`, so
  whoever sends a KEEP for one of them knows that a floor must go first.

**The rule**: the controllers need nothing but a linearizable get and a put by version (`ConfigStore`). So a kvsrv, a
kvraft of any size, or another store can keep the configuration.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, assert_never

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.config import MAX_CONFIG_NUM, MAX_GID, ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.authors import current_author
from shardkv.errors import Maybe, NoKey, Unavailable
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.peer.tokens import Grant, checked_grants
from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads_stored
from shardkv.raftlog.machine import (
    Applied,
    NotLeader,
    NotTaken,
    OperationOutcome,
    ReplicatedStateMachine,
    Unknown,
    plain,
)
from shardkv.wire.limits import checked_config_num, checked_int, checked_shard
from shardkv.wire.protocol import Method, Put, checked_identity, encode_command
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, Versioned, decode_reply, version_number_of
lazy from shardkv.client.session import decode_get_reply, result_of  # which loads Trio

if TYPE_CHECKING:  # a controller restarts faster without it
    from shardkv.client.api import Client

# --- the records -----------------------------------------------------------------------------------------------------

RECORD_FORMAT_VERSION = 2
NEXT_CHANGE_KEY = "next"
CURRENT_CONFIG_KEY = "current"
CLEANUP_KEY = "cleaned"
TOKENS_KEY = "tokens"
CONFIG_KEY_PREFIX = "config/"
GIVEN_UP_KEY_PREFIX = "given-up/"
REQUEST_KEY_PREFIX = "request/"
ADDRESSES_KEY_PREFIX = "addresses/"


def config_key(num: int) -> str:
    """Return the key of configuration `num` in the history. Leading zeros make the keys sort like the numbers."""
    return f"{CONFIG_KEY_PREFIX}{num:015d}"


def given_up_key(num: int) -> str:
    """Return the key of the shards that change `num` takes back from lost targets."""
    return f"{GIVEN_UP_KEY_PREFIX}{num:015d}"


def request_outcome_key(request: bytes) -> str:
    """Return the key of a request's outcome."""
    return f"{REQUEST_KEY_PREFIX}{request.hex()}"


def addresses_key(gid: int) -> str:
    """Return the key of a group's addresses and identity."""
    return f"{ADDRESSES_KEY_PREFIX}{gid:010d}"


class CancelMode(IntEnum):
    """The ways in which a change can be cancelled. A change's stored value can only rise."""

    NO = 0
    SILENCE = 1
    """Cancelled by a controller, because a target did not accept a shard for too long or a group has lost its data. It
    acts like `YES`."""
    YES = 2
    """Cancelled by an operator, or because the change needs a retired group. Each shard returns to its source, unless
    its target serves it already."""
    ACCEPT_LOSS = 3
    """Cancelled by an operator who accepts data loss. A shard returns to its source even if its silent target may have
    served it. What was written there is lost."""


class Change(NamedTuple):
    """A posted change, as in the record `next`: everything that another controller needs to finish it."""

    config: ShardConfig
    """The configuration that the change leads to."""
    request: bytes = b""
    """The request id, under which the outcome will be stored. If it is empty, none is stored."""
    nonce: bytes = b""
    """Bytes unique to one post. After a lost reply, they tell a controller whether the stored change is its own."""
    time_ms: int = 0
    """The time at which the change began, in milliseconds since 1970."""
    installs: frozenset[int] = frozenset()
    """The shards for which an INSTALL may have been sent. A cancel must ask the target before it takes one back."""
    cancelled: CancelMode = CancelMode.NO
    """Whether the change is cancelled, and by whom."""


class ChangeOutcome(NamedTuple):
    """The result of a request for a change. It is stored, so that a repeat gets the same answer."""

    num: int
    """The number of the configuration that the change ended with, or 0 if it never began."""
    cancelled: str = ""
    """The reason why the change was cancelled or refused. Empty if it succeeded."""


class CleanupTask(NamedTuple):
    """A command that group `gid` must still get after change `num`: to delete its copy of a shard, or to `keep` it."""

    gid: int
    shard: int
    num: int
    keep: bool = False


class CleanupRecord(NamedTuple):
    """The record `cleaned`: the changes up to `num` are cleaned up, except for `tasks`.

    A shard may have one task for each change, and none of them replaces another.
    """

    num: int
    tasks: frozenset[CleanupTask]


def unpack_record(value: bytes, fields: int) -> list[Any]:
    """Return a record's fields without its format version. Raises `CodecError` for another version or count."""
    row = checked_array(loads_stored(value))
    if row[:1] != [RECORD_FORMAT_VERSION]:
        raise CodecError(
            f"a record has format {(row or [None])[0]!r:.20}; this program knows format {RECORD_FORMAT_VERSION}"
        )
    return checked_array(row, fields + 1)[1:]


@lru_cache(maxsize=4)
def _parse_config_cached(text: str) -> ShardConfig:
    """Parse a configuration, with a cache: the same one is read for each calling peer, and each group of a change."""
    return ShardConfig.from_json(text)


def _decode_config(text: Any) -> ShardConfig:
    try:
        return _parse_config_cached(text)
    except (ValueError, TypeError, AttributeError) as error:  # the last two are raised if the value is not a text
        raise CodecError(f"not a configuration: {error}") from error


def pack_change(change: Change) -> bytes:
    """Encode the record `next`."""
    config, request, nonce, time_ms, installs, cancelled = change
    return dumps([RECORD_FORMAT_VERSION, config.to_json(), request, nonce, time_ms, sorted(installs), int(cancelled)])


@lru_cache(maxsize=2)
def unpack_change(value: bytes) -> Change:
    """Decode the record `next`. Raises `CodecError` if it is malformed."""
    text, request, nonce, time_ms, installs, cancelled = unpack_record(value, 6)
    shards = frozenset(checked_shard(shard) for shard in checked_array(installs))
    return Change(
        _decode_config(text),
        request,
        nonce,
        time_ms,
        shards,
        CancelMode(checked_int(cancelled, 0, max(CancelMode), "a cancel")),
    )


def pack_config(config: ShardConfig) -> bytes:
    """Encode the record `current`."""
    return dumps([RECORD_FORMAT_VERSION, config.to_json()])


def unpack_config(value: bytes) -> ShardConfig:
    """Decode the record `current`. Raises `CodecError` if it is malformed."""
    return _decode_config(unpack_record(value, 1)[0])


def pack_past_config(past: PastConfig) -> bytes:
    """Encode a record `config/<num>`."""
    return dumps([RECORD_FORMAT_VERSION, past.config.to_json(), past.request, past.begun_ms, past.in_force_ms])


def unpack_past_config(value: bytes) -> PastConfig:
    """Decode a record `config/<num>`. Raises `CodecError` if it is malformed."""
    text, request, time_ms, end_ms = unpack_record(value, 4)
    return PastConfig(_decode_config(text), request, time_ms, end_ms)


def pack_given_up(shards: Iterable[int]) -> bytes:
    """Encode a record `given-up/<num>`."""
    return dumps([RECORD_FORMAT_VERSION, sorted(shards)])


def unpack_given_up(value: bytes | None) -> frozenset[int]:
    """Decode a record `given-up/<num>`. A missing one counts as empty. Raises `CodecError` if it is malformed."""
    return frozenset(() if value is None else map(checked_shard, checked_array(unpack_record(value, 1)[0])))


def pack_outcome(outcome: ChangeOutcome) -> bytes:
    """Encode a record `request/<hex id>`."""
    return dumps(
        [RECORD_FORMAT_VERSION, outcome.num, outcome.cancelled]
        if outcome.cancelled
        else [RECORD_FORMAT_VERSION, outcome.num]
    )


def unpack_outcome(value: bytes) -> ChangeOutcome:
    """Decode a record `request/<hex id>`. Raises `CodecError` if it is malformed."""
    if len(checked_array(loads_stored(value))) == 2:
        return ChangeOutcome(checked_int(unpack_record(value, 1)[0], 0, MAX_CONFIG_NUM, "a number"))
    num, why = unpack_record(value, 2)
    if type(num) is not int or type(why) is not str:
        raise CodecError(f"not the outcome of a request: {num!r:.40}, {why!r:.60}")
    return ChangeOutcome(num, why)


def pack_cleanup(cleanup: CleanupRecord) -> bytes:
    """Encode the record `cleaned`."""
    return dumps([RECORD_FORMAT_VERSION, cleanup.num, [list(task) for task in sorted(cleanup.tasks)]])


def unpack_cleanup(value: bytes) -> CleanupRecord:
    """Decode the record `cleaned`. Raises `CodecError` if it is malformed."""
    num, rows = unpack_record(value, 2)
    tasks = set()
    for row in checked_array(rows):
        gid, shard, of, keep = checked_array(row, 4)
        tasks.add(
            CleanupTask(
                checked_int(gid, 1, MAX_GID, "a group"), checked_shard(shard), checked_config_num(of), keep is True
            )
        )
    return CleanupRecord(checked_int(num, 0, MAX_CONFIG_NUM, "a number"), frozenset(tasks))


def pack_grants(grants: Iterable[Grant]) -> bytes:
    """Encode the record `tokens`, sorted by name."""
    return dumps([RECORD_FORMAT_VERSION, [list(grant) for grant in sorted(grants)]])


def unpack_grants(value: bytes) -> tuple[Grant, ...]:
    """Decode the record `tokens`. Raises `CodecError` if it is malformed."""
    return checked_grants(unpack_record(value, 1)[0])


def pack_addresses(addresses: dict[str, str], cluster: bytes, identity: int = 0) -> bytes:
    """Encode a record `addresses/<gid>`, with the id of the `cluster` that writes it. An identity of 0 is left out."""
    return dumps([RECORD_FORMAT_VERSION, dict(sorted(addresses.items())), cluster, *([identity] if identity else [])])


def unpack_addresses_and_identity(value: bytes | None, cluster: bytes | None) -> tuple[dict[str, str], int]:
    """Decode a record `addresses/<gid>` to {peer name: address} and the group's identity, 0 if it has none.

    Returns no addresses and 0 if `value` is None, or if the record was written by a cluster with another id than
    `cluster`, as in a restored copy. With `cluster=None`, the id is not checked. Raises `CodecError` if the value is
    malformed.
    """
    if value is None:
        return {}, 0
    addresses, written_in, *more = unpack_record(value, 3 if len(checked_array(loads_stored(value))) == 4 else 2)
    if type(addresses) is not dict or any(type(k) is not str or type(v) is not str for k, v in addresses.items()):
        raise CodecError(f"not the addresses of a group: {addresses!r:.60}")
    if cluster not in (None, written_in):
        return {}, 0
    return addresses, checked_identity(more[0]) if more else 0


# --- the stores ------------------------------------------------------------------------------------------------------

BUSY_READ_RETRY_S = 0.01
"""The pause before a read is retried because too many reads wait. Failing would make a running change start again."""


class ConfigStore(Protocol):
    """A linearizable store for the records, with a get and a conditional put. Both calls may be repeated."""

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Return the value and version of `key`. Raises `NoKey`, or `Unavailable` if the store cannot answer.

        With `newest=False`, no majority need confirm the read. It is then cheaper and may be stale, but it is never
        older than the previous read through this object. A change may rely on such reads, because every write is a
        compare-and-swap, and groups reject old configuration numbers.
        """
        ...

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Store the value if the key has this `version` (0 if it must not exist), and return the new version.

        If it raises `VersionMismatch`, `NoKey` or `Unavailable`, nothing was written. If it raises `Maybe`, the outcome
        is unknown, and the caller must read the key again.
        """
        ...


class RemoteStore:
    """A `ConfigStore` over the network. Its calls have no deadline: a controller can do nothing without its store."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Read as `ConfigStore.get` does, but always the newest value. Wait until the server answers."""
        return await self._client.get(key, deadline_s=None)

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Write as `ConfigStore.put` does. Wait until the server answers."""
        return await self._client.put(key, value, version, deadline_s=None)


class LocalStore:
    """A `ConfigStore` in the Raft group of the controller's own peer.

    Writes, and reads of the newest value, raise `Unavailable` if this peer does not lead.
    """

    def __init__(self, group: ReplicatedStateMachine, machine: VersionedMachine) -> None:
        self._group = group
        self._machine = machine

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Read as `ConfigStore.get` does. With `newest`, first confirm that this peer still leads."""
        args = [key.encode()]
        while True:
            answer = _ResultFuture()
            if newest:
                self._group.when_readable(lambda view: self._machine.read(view, Method.GET, args), answer.set)
            else:
                answer.set(self._machine.read(self._group.view, Method.GET, args))
            result = await answer.wait()
            if not isinstance(result, NotLeader | Unknown):
                break
            if not self._group.is_leader():
                raise Unavailable("this peer does not lead")
            await trio.sleep(BUSY_READ_RETRY_S)
        row = decode_get_reply(decode_reply(result, OK_FIELD_COUNT_BY_METHOD[Method.GET]))
        if row is None:
            raise NoKey(f"no such key: {key!r}")
        return row

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Write as `ConfigStore.put` does. The write is proposed only once, so it needs no session."""
        operation = plain(encode_command(Put(key.encode(), value, version)))
        operation.token = current_author()
        answer = _ResultFuture()
        self._group.submit(operation, answer.set)
        outcome: OperationOutcome = await answer.wait()
        match outcome:
            case Applied(reply=body):
                return result_of(decode_reply(body, 1), version_number_of)
            case Unknown(why):
                raise Maybe(why)
            case NotLeader() | NotTaken():
                raise Unavailable("this peer does not lead, or cannot accept the write now")
            case _:
                assert_never(outcome)


class _ResultFuture:
    """One result, which a callback sets and a task waits for."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._value: Any = None

    def set(self, value: Any) -> None:
        self._value = value
        self._event.set()

    async def wait(self) -> Any:
        await self._event.wait()
        return self._value
