"""What the controllers store: the records of a change, and the key/value stores that can keep them.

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
from typing import Any, NamedTuple, Protocol, assert_never

import trio

from shardkv.client.api import Client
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

# --- the records -----------------------------------------------------------------------------------------------------

FORMAT = 2
NEXT = "next"
CURRENT = "current"
CLEANED = "cleaned"
TOKENS = "tokens"


def config_key(num: int) -> str:
    """The key of a configuration in the history. The number has leading zeros, so the keys sort like the numbers."""
    return f"config/{num:015d}"


def request_key(request: bytes) -> str:
    """The key of a request's outcome."""
    return f"request/{request.hex()}"


def addresses_key(gid: int) -> str:
    """The key of a group's addresses."""
    return f"addresses/{gid:010d}"


class Cancel(IntEnum):
    """Whether a change is cancelled, and by whom."""

    NO = 0
    SILENCE = 1
    """By a controller. A shard was out of service because its new group did not accept it, or its old group has
    lost it. The effect is that of YES."""
    YES = 2
    """By an operator. Each shard goes back to its old group, unless its new group serves it."""
    ACCEPT_LOSS = 3
    """By an operator. A shard also goes back if its new group may serve it but does not answer. What was written
    there is lost."""


class Change(NamedTuple):
    """A change that was posted. The `nonce` tells it from the same change by another controller. `installs` are the
    shards for which an INSTALL may have been sent."""

    config: ShardConfig
    request: bytes = b""
    nonce: bytes = b""
    time_ms: int = 0
    installs: frozenset[int] = frozenset()
    cancelled: Cancel = Cancel.NO


class ChangeOutcome(NamedTuple):
    """The outcome of a request: the number of the configuration, and the reason if the change was cancelled."""

    num: int
    cancelled: str = ""


class CleanupTask(NamedTuple):
    """A group must still be told about a shard: that change `num` took it away, so that the group deletes it; or,
    with `keep`, that the group keeps it."""

    gid: int
    shard: int
    num: int
    keep: bool = False


class Cleanup(NamedTuple):
    """The changes up to `num` are cleaned up, except for these tasks. There may be several tasks for a shard, one for
    each change. None of them replaces another."""

    num: int
    tasks: frozenset[CleanupTask]


def unpack_record(value: bytes, fields: int) -> list[Any]:
    """The fields of a record after its format. Raises `CodecError`."""
    row = array(loads_stored(value))
    if row[:1] != [FORMAT]:
        raise CodecError(f"a record has format {(row or [None])[0]!r:.20}; this program knows format {FORMAT}")
    return array(row, fields + 1)[1:]


@lru_cache(maxsize=4)
def _parsed(text: str) -> ShardConfig:
    """The controllers read the same configuration for each peer that calls, and for each group of a change."""
    return ShardConfig.from_json(text)


def _config(text: Any) -> ShardConfig:
    try:
        return _parsed(text)
    except (ValueError, TypeError, AttributeError) as error:  # the last two if it is no text
        raise CodecError(f"not a configuration: {error}") from error


def pack_change(change: Change) -> bytes:
    """The value of `next`."""
    config, request, nonce, time_ms, installs, cancelled = change
    return dumps([FORMAT, config.to_json(), request, nonce, time_ms, sorted(installs), int(cancelled)])


@lru_cache(maxsize=2)
def unpack_change(value: bytes) -> Change:
    """The inverse of `pack_change`. Raises `CodecError`, like all functions here that decode."""
    text, request, nonce, time_ms, installs, cancelled = unpack_record(value, 6)
    shards = frozenset(checked_shard(shard) for shard in array(installs))
    return Change(
        _config(text), request, nonce, time_ms, shards, Cancel(checked_int(cancelled, 0, max(Cancel), "a cancel"))
    )


def pack_config(config: ShardConfig) -> bytes:
    """The value of `current`."""
    return dumps([FORMAT, config.to_json()])


def unpack_config(value: bytes) -> ShardConfig:
    """The inverse of `pack_config`."""
    return _config(unpack_record(value, 1)[0])


def pack_past(past: PastConfig) -> bytes:
    """The value of `config/<num>`."""
    return dumps([FORMAT, past.config.to_json(), past.request, past.begun_ms, past.in_force_ms])


def unpack_past(value: bytes) -> PastConfig:
    """The inverse of `pack_past`."""
    text, request, time_ms, end_ms = unpack_record(value, 4)
    return PastConfig(_config(text), request, time_ms, end_ms)


def pack_outcome(outcome: ChangeOutcome) -> bytes:
    """The value of `request/<hex id>`."""
    return dumps([FORMAT, outcome.num, outcome.cancelled] if outcome.cancelled else [FORMAT, outcome.num])


def unpack_outcome(value: bytes) -> ChangeOutcome:
    """The inverse of `pack_outcome`."""
    if len(array(loads_stored(value))) == 2:
        return ChangeOutcome(checked_int(unpack_record(value, 1)[0], 0, MAX_NUM, "a number"))
    num, why = unpack_record(value, 2)
    if type(num) is not int or type(why) is not str:
        raise CodecError(f"not the outcome of a request: {num!r:.40}, {why!r:.60}")
    return ChangeOutcome(num, why)


def pack_cleanup(cleanup: Cleanup) -> bytes:
    """The value of `cleaned`."""
    return dumps([FORMAT, cleanup.num, [list(task) for task in sorted(cleanup.tasks)]])


def unpack_cleanup(value: bytes) -> Cleanup:
    """The inverse of `pack_cleanup`."""
    num, rows = unpack_record(value, 2)
    tasks = set()
    for row in array(rows):
        gid, shard, of, keep = array(row, 4)
        tasks.add(
            CleanupTask(checked_int(gid, 1, MAX_GID, "a group"), checked_shard(shard), checked_num(of), keep is True)
        )
    return Cleanup(checked_int(num, 0, MAX_NUM, "a number"), frozenset(tasks))


def pack_grants(grants: Iterable[Grant]) -> bytes:
    """The value of `tokens`."""
    return dumps([FORMAT, [list(grant) for grant in sorted(grants)]])


def unpack_grants(value: bytes) -> tuple[Grant, ...]:
    """The inverse of `pack_grants`."""
    return checked_grants(unpack_record(value, 1)[0])


def pack_addresses(addresses: dict[str, str], cluster: bytes, identity: int = 0) -> bytes:
    """The value of `addresses/<gid>`."""
    return dumps([FORMAT, dict(sorted(addresses.items())), cluster, *([identity] if identity else [])])


def unpack_group(value: bytes | None, cluster: bytes | None) -> tuple[dict[str, str], int]:
    """The inverse of `pack_addresses`: addresses and identity. Empty and 0 if the record is missing, or if a `cluster` is
    named and the record is from another."""
    if value is None:
        return {}, 0
    addresses, written_in, *more = unpack_record(value, 3 if len(array(loads_stored(value))) == 4 else 2)
    if type(addresses) is not dict or any(type(k) is not str or type(v) is not str for k, v in addresses.items()):
        raise CodecError(f"not the addresses of a group: {addresses!r:.60}")
    return (addresses, checked_identity(more[0]) if more else 0) if cluster in (None, written_in) else ({}, 0)


# --- the stores ------------------------------------------------------------------------------------------------------

BUSY_S = 0.01
"""How long to wait if too many reads are waiting already. A change that failed here would have to start again."""


class ConfigStore(Protocol):
    """A linearizable key/value store. Calls may be repeated."""

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """The value and the version. Raises `NoKey`, `Unavailable`. Without `newest`, the answer may be as old as the
        last one of this store, which saves the question whether there is anything newer."""
        ...

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Store the value if the key has this `version`; 0 means that the key must be missing. Returns the new
        version. Raises `VersionMismatch`, `NoKey`, `Unavailable` (nothing was written), `Maybe` (read the key again)."""
        ...


class RemoteStore:
    """A kvsrv or a kvraft on the network. It waits for ever: without its store, a controller can do nothing."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """See `ConfigStore`."""
        return await self._client.get(key, deadline_s=None)

    async def put(self, key: str, value: bytes, version: int) -> int:
        """See `ConfigStore`."""
        return await self._client.put(key, value, version, deadline_s=None)


class LocalStore:
    """The group of this peer, without a network in between. Raises `Unavailable` if this peer does not lead."""

    def __init__(self, group: ReplicatedStateMachine, machine: VersionedMachine) -> None:
        self._group = group
        self._machine = machine

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """See `ConfigStore`."""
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
        """See `ConfigStore`. It needs no session: the operation is proposed only once."""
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
    """A value that one task sets and one task waits for."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._value: Any = None

    def set(self, value: Any) -> None:
        self._value = value
        self._event.set()

    async def wait(self) -> Any:
        await self._event.wait()
        return self._value
