"""This module defines the records that the controllers store, and the key/value stores that can keep them.

The keys are text. The values are CBOR arrays that begin with the format's version, 2:

    next              [2, config JSON, request id, nonce, time_ms, [shard ...], cancelled]
                                                                     the last change: it runs, or it was the last to run
    current           [2, config JSON]                               the current configuration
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

* The shards in `next` are those that their target groups may already serve. A shard is added before the first INSTALL
  is sent for it, and after its probe. Many that are created empty are added together. `cancelled` is a `Cancel`.
  Both only grow, and no shard is added after the change was cancelled.
* A change writes its records in this order: `next`, `config/<num>`, `request/...`, `current`, `cleaned`. A crash can
  interrupt it anywhere. Each step may be repeated.

**The rule**: the controllers need nothing but a linearizable get and a put by version (`ConfigStore`). So a kvsrv, a
kvraft of any size, or another store can keep the configuration.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, assert_never

import trio

from shardkv.client.session import get_result, result_of
from shardkv.config import MAX_GID, MAX_NUM, ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.errors import Maybe, NoKey, Unavailable
from shardkv.limits import checked_int, checked_num, checked_shard
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.peer.tokens import Grant, checked_grants
from shardkv.protocol import Method, Put, checked_identity, encode_command
from shardkv.raftlog.authors import own
from shardkv.raftlog.codec import CodecError, array, dumps, loads_stored
from shardkv.raftlog.machine import Applied, NotLeader, NotTaken, OperationOutcome, ReplicatedStateMachine, Unknown
from shardkv.replies import OK_FIELDS, Versioned, decode_reply, number_of

if TYPE_CHECKING:  # a controller restarts faster without it
    from shardkv.client.api import Client

# --- the records -----------------------------------------------------------------------------------------------------

FORMAT = 2
NEXT = "next"
CURRENT = "current"
CLEANED = "cleaned"
TOKENS = "tokens"


def config_key(num: int) -> str:
    """Return the key under which the history keeps configuration `num`. The number has leading zeros, so that the keys sort
    like the numbers."""
    return f"config/{num:015d}"


def request_key(request: bytes) -> str:
    """Return the key of the record that holds the outcome of the change with the request id `request`."""
    return f"request/{request.hex()}"


def addresses_key(gid: int) -> str:
    """Return the key of the record that holds the addresses and the identity of the group `gid`."""
    return f"addresses/{gid:010d}"


class Cancel(IntEnum):
    """This says whether a change of the configuration is cancelled, and by whom: by nobody, by a controller, by an
    operator, or by an operator who accepts the loss of writes. The value that is stored with a change can only move
    forward in this order."""

    NO = 0
    SILENCE = 1
    """A controller has cancelled the change on its own, because a shard's new group did not accept the shard for too long,
    or because a group has lost its data. The shards are handled as after an operator's cancel (`YES`)."""
    YES = 2
    """An operator has cancelled the change. Each shard returns to its old group, unless its new group already serves it."""
    ACCEPT_LOSS = 3
    """An operator has cancelled the change, and accepts the loss of writes. A shard returns to its old group even if its
    new group does not answer and may have served it. Whatever was written there is lost."""


class Change(NamedTuple):
    """This is a change of the configuration as the controllers store it, under the key `next`, from the moment at which
    it begins. It has everything that another controller needs to finish the change."""

    config: ShardConfig
    """This is the configuration that the change leads to. Its number is also the number of the change."""
    request: bytes = b""
    """This is the id of the client's request, under which the outcome will be stored. If it is empty, none is stored."""
    nonce: bytes = b""
    """These bytes are unique to one write of one controller. After a lost reply, they tell that controller whether the
    stored change is its own."""
    time_ms: int = 0
    """The change began at this time, in milliseconds since 1970."""
    installs: frozenset[int] = frozenset()
    """The new groups may already serve these shards, because an INSTALL command may have been sent for them. A cancel must
    ask the new group before it returns such a shard to the old one."""
    cancelled: Cancel = Cancel.NO
    """This says whether the change is cancelled, and by whom."""


class ChangeOutcome(NamedTuple):
    """This is how a request for a change has ended. It is stored, so that a repeat of the request gets the same answer."""

    num: int
    """This is the number of the configuration that the change ended with, or 0 if the change never began."""
    cancelled: str = ""
    """This text says why the change was cancelled or refused. It is empty if the change succeeded."""


class CleanupTask(NamedTuple):
    """A cleanup task is a command that the group `gid` must still get about one shard, after change `num`. Usually the
    group must delete its copy of the shard. With `keep`, the shard did not move after all, and the group must serve it
    again."""

    gid: int
    shard: int
    num: int
    keep: bool = False


class Cleanup(NamedTuple):
    """This record says how far the controllers are with deleting moved shards at their old groups. The changes up to `num`
    are cleaned up, except for `tasks`. A shard may have one task for each change, and none of them replaces another."""

    num: int
    tasks: frozenset[CleanupTask]


def unpack_record(value: bytes, fields: int) -> list[Any]:
    """Decode a stored record, and return its fields without the leading format version. Raises `CodecError` if the record
    has another format version, or does not have exactly this number of `fields`."""
    row = array(loads_stored(value))
    if row[:1] != [FORMAT]:
        raise CodecError(f"a record has format {(row or [None])[0]!r:.20}; this program knows format {FORMAT}")
    return array(row, fields + 1)[1:]


@lru_cache(maxsize=4)
def _parsed(text: str) -> ShardConfig:
    """Parse a configuration from its JSON text. The result is cached, because the controllers read the same configuration
    for each peer that calls them, and for each group of a change."""
    return ShardConfig.from_json(text)


def _config(text: Any) -> ShardConfig:
    try:
        return _parsed(text)
    except (ValueError, TypeError, AttributeError) as error:  # the last two are raised if the value is not a text
        raise CodecError(f"not a configuration: {error}") from error


def pack_change(change: Change) -> bytes:
    """Encode a change of the configuration for the controllers' store, where the latest change is kept under the key
    `next`."""
    config, request, nonce, time_ms, installs, cancelled = change
    return dumps([FORMAT, config.to_json(), request, nonce, time_ms, sorted(installs), int(cancelled)])


@lru_cache(maxsize=2)
def unpack_change(value: bytes) -> Change:
    """Decode the latest change of the configuration from the value that the controllers store under the key `next`.
    Raises `CodecError` if it is malformed."""
    text, request, nonce, time_ms, installs, cancelled = unpack_record(value, 6)
    shards = frozenset(checked_shard(shard) for shard in array(installs))
    return Change(
        _config(text), request, nonce, time_ms, shards, Cancel(checked_int(cancelled, 0, max(Cancel), "a cancel"))
    )


def pack_config(config: ShardConfig) -> bytes:
    """Encode the configuration that is in force as the value of the record `current`."""
    return dumps([FORMAT, config.to_json()])


def unpack_config(value: bytes) -> ShardConfig:
    """Decode the value of the record `current` into a configuration. Raises `CodecError` if it is malformed."""
    return _config(unpack_record(value, 1)[0])


def pack_past(past: PastConfig) -> bytes:
    """Encode an entry of the history of configurations as the value of the record `config/<num>`."""
    return dumps([FORMAT, past.config.to_json(), past.request, past.begun_ms, past.in_force_ms])


def unpack_past(value: bytes) -> PastConfig:
    """Decode the value of a record `config/<num>` into an entry of the history of configurations. Raises `CodecError` if it
    is malformed."""
    text, request, time_ms, end_ms = unpack_record(value, 4)
    return PastConfig(_config(text), request, time_ms, end_ms)


def pack_outcome(outcome: ChangeOutcome) -> bytes:
    """Encode how a request for a change has ended, as the value of the record `request/<hex id>`."""
    return dumps([FORMAT, outcome.num, outcome.cancelled] if outcome.cancelled else [FORMAT, outcome.num])


def unpack_outcome(value: bytes) -> ChangeOutcome:
    """Decode the value of a record `request/<hex id>` into the outcome of that request. Raises `CodecError` if it is
    malformed."""
    if len(array(loads_stored(value))) == 2:
        return ChangeOutcome(checked_int(unpack_record(value, 1)[0], 0, MAX_NUM, "a number"))
    num, why = unpack_record(value, 2)
    if type(num) is not int or type(why) is not str:
        raise CodecError(f"not the outcome of a request: {num!r:.40}, {why!r:.60}")
    return ChangeOutcome(num, why)


def pack_cleanup(cleanup: Cleanup) -> bytes:
    """Encode how far moved shards are deleted at their old groups, as the value of the record `cleaned`."""
    return dumps([FORMAT, cleanup.num, [list(task) for task in sorted(cleanup.tasks)]])


def unpack_cleanup(value: bytes) -> Cleanup:
    """Decode the value of the record `cleaned`, which says how far moved shards are deleted at their old groups. Raises
    `CodecError` if it is malformed."""
    num, rows = unpack_record(value, 2)
    tasks = set()
    for row in array(rows):
        gid, shard, of, keep = array(row, 4)
        tasks.add(
            CleanupTask(checked_int(gid, 1, MAX_GID, "a group"), checked_shard(shard), checked_num(of), keep is True)
        )
    return Cleanup(checked_int(num, 0, MAX_NUM, "a number"), frozenset(tasks))


def pack_grants(grants: Iterable[Grant]) -> bytes:
    """Encode the access tokens that the cluster accepts, sorted by name, as the value of the record `tokens`."""
    return dumps([FORMAT, [list(grant) for grant in sorted(grants)]])


def unpack_grants(value: bytes) -> tuple[Grant, ...]:
    """Decode the value of the record `tokens` into the access tokens that the cluster accepts. Raises `CodecError` if it is
    malformed."""
    return checked_grants(unpack_record(value, 1)[0])


def pack_addresses(addresses: dict[str, str], cluster: bytes, identity: int = 0) -> bytes:
    """Encode a group's addresses, {peer name: address}, as the value of the record `addresses/<gid>`. The record also has
    the id of the cluster that wrote it, and the group's identity unless that is 0."""
    return dumps([FORMAT, dict(sorted(addresses.items())), cluster, *([identity] if identity else [])])


def unpack_group(value: bytes | None, cluster: bytes | None) -> tuple[dict[str, str], int]:
    """Decode what the controllers store about a group under the key `addresses/<gid>`. Returns the group's addresses by
    peer name, and its identity (0 if it has none). A group's identity is a random number that tells it from another group
    that was started with the same group number.

    Returns no addresses and 0 if `value` is None, or if the record was written by a cluster with another id than
    `cluster`, as in a restored copy. With `cluster=None`, the id is not checked. Raises `CodecError` if the value is
    malformed.
    """
    if value is None:
        return {}, 0
    addresses, written_in, *more = unpack_record(value, 3 if len(array(loads_stored(value))) == 4 else 2)
    if type(addresses) is not dict or any(type(k) is not str or type(v) is not str for k, v in addresses.items()):
        raise CodecError(f"not the addresses of a group: {addresses!r:.60}")
    if cluster not in (None, written_in):
        return {}, 0
    return addresses, checked_identity(more[0]) if more else 0


# --- the stores ------------------------------------------------------------------------------------------------------

BUSY_S = 0.01
"""If the leader cannot take a read of a record, because too many reads wait already, it tries again after this many
seconds. Failing instead would make a running change start again."""


class ConfigStore(Protocol):
    """The controllers keep their records in a store with this interface. It must be linearizable, and offer a get and a
    conditional put. Both calls may be repeated."""

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Return the value and the version of `key`. Raises `NoKey` if it does not exist, and `Unavailable` if the store
        cannot answer. With `newest=False`, the store need not confirm with a Raft majority that it is up to date. The
        read is then cheaper and may be stale, but it is never older than the previous read through this object."""
        ...

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Store the value if the key has this `version`, and return the new version. Version 0 means that the key must not
        exist.

        If it raises `VersionMismatch`, `NoKey` or `Unavailable`, nothing was written. If it raises `Maybe`, the outcome is
        unknown, and the caller must read the key again.
        """
        ...


class RemoteStore:
    """This `ConfigStore` reaches a key/value server or Raft group over the network, through `client`. Its calls have no
    deadline, because a controller can do nothing without its store."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Return the value and the version of `key`, or raise `NoKey`. This waits until the server answers, and always
        reads the newest value, whatever `newest` says."""
        return await self._client.get(key, deadline_s=None)

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Store the value if the key has this `version` (0 for a new key), and return the new version. This waits until the
        server answers. `ConfigStore.put` lists the errors."""
        return await self._client.put(key, value, version, deadline_s=None)


class LocalStore:
    """This `ConfigStore` uses the Raft group of the peer that the controller runs on, without a network client in between.
    Writes, and reads of the newest value, raise `Unavailable` if this peer does not lead."""

    def __init__(self, group: ReplicatedStateMachine, machine: VersionedMachine) -> None:
        self._group = group
        self._machine = machine

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """Return the value and the version of `key`, or raise `NoKey`. With `newest`, this peer first confirms that it
        still leads, and raises `Unavailable` if it does not. Otherwise it reads its own state at once."""
        args = [key.encode()]
        while True:
            answer = _Answer()
            if newest:
                self._group.when_readable(lambda view: self._machine.read(view, Method.GET, args), answer.set)
            else:
                answer.set(self._machine.read(self._group.view, Method.GET, args))
            result = await answer.wait()
            if not isinstance(result, NotLeader | Unknown):
                break
            if not self._group.is_leader():
                raise Unavailable("this peer does not lead")
            await trio.sleep(BUSY_S)
        row = get_result(decode_reply(result, OK_FIELDS[Method.GET]))
        if row is None:
            raise NoKey(f"no such key: {key!r}")
        return row

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Commit a write of the value through Raft if the key has this `version` (0 for a new key), and return the new
        version. `ConfigStore.put` lists the errors. The write is proposed only once, so it needs no session to filter
        duplicates."""
        operation = own(encode_command(Put(key.encode(), value, version)))
        answer = _Answer()
        self._group.submit(operation, answer.set)
        outcome: OperationOutcome = await answer.wait()
        match outcome:
            case Applied(reply=body):
                return result_of(decode_reply(body, 1), number_of)
            case Unknown(why):
                raise Maybe(why)
            case NotLeader() | NotTaken():
                raise Unavailable("this peer does not lead, or cannot accept the write now")
            case _:
                assert_never(outcome)


class _Answer:
    """This lets an async task wait for one result that a callback delivers: the callback calls `set`, and the task awaits
    `wait`."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._value: Any = None

    def set(self, value: Any) -> None:
        self._value = value
        self._event.set()

    async def wait(self) -> Any:
        await self._event.wait()
        return self._value
