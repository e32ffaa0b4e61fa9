"""Reads and conditional writes of the controllers' records (`shardkv.ctrler.config_store`)."""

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
    """What the store says: the current configuration and the last posted change, with the versions of both records."""

    current: ShardConfig
    current_version: int
    change: Change | None
    next_version: int

    @property
    def running(self) -> Change | None:
        """The last change, if it has not ended."""
        return self.change if self.change is not None and self.change.config.num > self.current.num else None

    @property
    def members(self) -> set[int]:
        """The groups of the current configuration and of the running change."""
        return {*self.current.groups, *(() if self.running is None else self.running.config.groups)}


class Records:
    """The records in the store of a cluster with this number of shards."""

    def __init__(self, store: ConfigStore, shards: int) -> None:
        self.store = store
        self._initial = ShardConfig.initial(shards)
        self.refusing: list[bytes] = []
        """The requests whose refusal is being written."""

    async def get(self, key: str, *, newest: bool = True) -> tuple[bytes | None, int]:
        """A record and its version; None and 0 if there is none."""
        try:
            return await self.store.get(key, newest=newest)
        except NoKey:
            return None, 0

    async def current(self, *, newest: bool = True) -> tuple[ShardConfig, int]:
        """The current configuration and the version of its record. Before the first one: number 0, without groups."""
        value, version = await self.get(CURRENT, newest=newest)
        return (self._initial if value is None else unpack_config(value)), version

    async def _next(self) -> tuple[Change | None, int]:
        value, version = await self.get(NEXT)
        return (None if value is None else unpack_change(value)), version

    async def read_state(self) -> ConfigState:
        """What the store says now."""
        # In this order, so that `current` is at least as new as the configuration that the change was made from.
        change, next_version = await self._next()
        current, current_version = await self.current(newest=False)
        return ConfigState(current, current_version, change, next_version)

    async def past(self, num: int, *, newest: bool = True) -> PastConfig:
        """A configuration of the history. Raises `NoKey`."""
        if num == 0:
            return PastConfig(self._initial, b"", 0, 0)
        value, _ = await self.store.get(config_key(num), newest=newest)
        return unpack_past(value)

    # --- conditional writes ------------------------------------------------------------------------------------------

    async def try_put(self, key: str, value: bytes, version: int) -> int | None:
        """Write a record if it still has this version, and return the new one. None if it was not written, or perhaps was:
        read it again, and decide again."""
        try:
            return await self.store.put(key, value, version)
        except (VersionMismatch, NoKey, Maybe):
            return None

    async def update(self, key: str, change: Callable[[bytes | None], bytes]) -> None:
        """Store what `change` makes of a record. It may be called again, also with its own result."""
        while True:
            value, version = await self.get(key)
            if await self.try_put(key, change(value), version):
                return

    async def create(self, key: str, value: bytes) -> bool:
        """Write a record that is written only once. True if certainly this call wrote it."""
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
        """The outcome of a request. None if there is no change for it, or if the change is not over."""
        if not request:
            return None
        value, _ = await self.get(request_key(request), newest=False)
        return None if value is None else unpack_outcome(value)

    async def replay(self, request: bytes) -> int | None:
        """Answer a repeated request as before: see `num_of`. None if it has no outcome yet."""
        outcome = await self.outcome_of(request)
        return None if outcome is None else num_of(outcome)

    async def refuse(self, request: bytes, why: str) -> None:
        """Record that no change will ever be made for this request."""
        if request:
            self.refusing.append(request)
            try:
                await self.create(request_key(request), pack_outcome(ChangeOutcome(0, why)))
            finally:
                self.refusing.remove(request)

    @asynccontextmanager
    async def recording_refusal(self, request: bytes) -> AsyncIterator[None]:
        """If the block raises `Refused`, that is the request's outcome. Otherwise a late repeat could succeed, after the
        caller was told no."""
        try:
            yield
        except Refused as error:
            await self.refuse(request, str(error))
            raise


def num_of(outcome: ChangeOutcome) -> int:
    """The number of the new configuration. Raises `Refused` if the change was cancelled or refused."""
    if outcome.cancelled:
        raise Refused(outcome.cancelled)
    return outcome.num
