"""This module reads and writes the controllers' records, such as the current configuration and the running change.

Several controllers may use one store at the same time, so each write is conditional: it succeeds only if the record still
has the version that was read. `shardkv.ctrler.config_store` has the format of the records.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import (
    CURRENT,
    NEXT,
    Change,
    ChangeOutcome,
    ConfigStore,
    config_key,
    pack_outcome,
    request_key,
    unpack_change,
    unpack_config,
    unpack_outcome,
    unpack_past,
)
from shardkv.errors import Maybe, NoKey, Refused, VersionMismatch


class ConfigState(NamedTuple):
    """This is the controllers' state as it was read from the store: the current configuration and the last change. It
    includes the versions of both records, which a conditional write needs."""

    current: ShardConfig
    """This is the configuration that is in force."""
    current_version: int
    """This is the version of the record `current`, or 0 if that record does not exist yet."""
    change: Change | None
    """This is the change that was stored last, whether it runs or has ended. It is None if there has been no change."""
    next_version: int
    """This is the version of the record `next`, which holds the last change, or 0 if that record does not exist yet."""

    @property
    def running(self) -> Change | None:
        """Return the change that has begun but whose configuration is not in force yet. Returns None if no change is
        running."""
        return self.change if self.change is not None and self.change.config.num > self.current.num else None

    @property
    def members(self) -> set[int]:
        """Return the numbers of all groups that are in the current configuration or in the one that the running change
        leads to."""
        return {*self.current.groups, *(() if self.running is None else self.running.config.groups)}


class Records:
    """This class reads and writes the controllers' records in `store`. `shards` is the cluster's number of shards, from
    which it makes the empty configuration 0 that a new cluster has."""

    def __init__(self, store: ConfigStore, shards: int) -> None:
        self.store = store
        self._initial = ShardConfig.initial(shards)
        self.refusing: list[bytes] = []
        """These are the ids of the requests whose refusal is being written to the store right now."""

    async def get(self, key: str, *, newest: bool = True) -> tuple[bytes | None, int]:
        """Return the value and the version of the record `key`, or None and 0 if it does not exist. With `newest=False`,
        the read is cheaper, but may miss what was written since the previous read of this store."""
        try:
            return await self.store.get(key, newest=newest)
        except NoKey:
            return None, 0

    async def current(self, *, newest: bool = True) -> tuple[ShardConfig, int]:
        """Return the configuration that is in force, and the version of its record. A new cluster has configuration 0,
        which has no groups. With `newest=False`, the result may be as old as the previous read of this store."""
        value, version = await self.get(CURRENT, newest=newest)
        return (self._initial if value is None else unpack_config(value)), version

    async def _next(self) -> tuple[Change | None, int]:
        value, version = await self.get(NEXT)
        return (None if value is None else unpack_change(value)), version

    async def read_state(self) -> ConfigState:
        """Read the current configuration and the last stored change. The result includes every write that finished before
        the call."""
        # In this order, so that `current` is at least as new as the configuration that the change was made from.
        change, next_version = await self._next()
        current, current_version = await self.current(newest=False)
        return ConfigState(current, current_version, change, next_version)

    async def past(self, num: int, *, newest: bool = True) -> PastConfig:
        """Read the configuration with the number `num` from the history. Number 0 is the empty one of a new cluster.
        Raises `NoKey` if the history has no such number.

        With `newest=False`, the read is cheaper, but may miss an entry that was added since the previous read of the
        store.
        """
        if num == 0:
            return PastConfig(self._initial, b"", 0, 0)
        value, _ = await self.store.get(config_key(num), newest=newest)
        return unpack_past(value)

    # --- conditional writes ------------------------------------------------------------------------------------------

    async def try_put(self, key: str, value: bytes, version: int) -> int | None:
        """Write a record if it still has this `version`, and return its new version. Returns None if the write failed, or
        if its outcome is unknown. The caller must then read the record again, and decide anew."""
        try:
            return await self.store.put(key, value, version)
        except (VersionMismatch, NoKey, Maybe):
            return None

    async def update(self, key: str, change: Callable[[bytes | None], bytes]) -> None:
        """Replace the record `key` by `change(old value)`, and retry until a write is confirmed. The old value is None if
        the record does not exist. After a lost reply, `change` may get its own result, so applying it twice must be
        harmless."""
        while True:
            value, version = await self.get(key)
            if await self.try_put(key, change(value), version):
                return

    async def create(self, key: str, value: bytes) -> bool:
        """Write a record unless it exists already. Returns True if this call certainly wrote it. False means that the
        record exists, although an earlier try of this call, whose reply was lost, may have written it."""
        while True:
            try:
                await self.store.put(key, value, 0)
                return True
            except VersionMismatch:
                return False
            except Maybe:
                continue

    # --- the outcomes of requests ------------------------------------------------------------------------------------

    async def outcome_of(self, request: bytes) -> ChangeOutcome | None:
        """Return the stored outcome of the change with the request id `request`. Returns None if the id is empty or
        unknown, or if the change has not ended."""
        if not request:
            return None
        value, _ = await self.get(request_key(request), newest=False)
        return None if value is None else unpack_outcome(value)

    async def replay(self, request: bytes) -> int | None:
        """Give a repeated request the same answer as before: return the number of the configuration that it made, or raise
        `Refused` if it was cancelled or refused. Returns None if no outcome is stored for this request id."""
        outcome = await self.outcome_of(request)
        return None if outcome is None else num_of(outcome)

    async def refuse(self, request: bytes, why: str) -> None:
        """Store that the request with this id is refused for the reason `why`, so that no repeat of it makes a change. This
        does nothing if the id is empty, or if the request has an outcome already."""
        if request:
            self.refusing.append(request)
            try:
                await self.create(request_key(request), pack_outcome(ChangeOutcome(0, why)))
            finally:
                self.refusing.remove(request)

    @asynccontextmanager
    async def recording_refusal(self, request: bytes) -> AsyncIterator[None]:
        """If the `async with` block raises `Refused`, store that refusal as the outcome of the request with this id, and
        raise it again. Otherwise a delayed repeat of the request could succeed after the client was told no."""
        try:
            yield
        except Refused as error:
            await self.refuse(request, str(error))
            raise


def num_of(outcome: ChangeOutcome) -> int:
    """Return the number of the configuration that a change has made. Raises `Refused`, with the stored reason, if the
    outcome says that the change was cancelled or refused."""
    if outcome.cancelled:
        raise Refused(outcome.cancelled)
    return outcome.num
