"""Reads and writes of the controllers' records.

Several controllers may use one store at the same time, so each write is conditional: it succeeds only if the record
still has the version that was read. `shardkv.ctrler.config_store` has the format of the records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    Change,
    ChangeOutcome,
    ConfigStore,
    config_key,
    given_up_key,
    pack_given_up,
    pack_outcome,
    request_outcome_key,
    unpack_change,
    unpack_config,
    unpack_given_up,
    unpack_outcome,
    unpack_past_config,
)
from shardkv.errors import Maybe, NoKey, Refused, VersionMismatch
from shardkv.peer.tokens import TOKENS_MAX


class ConfigState(NamedTuple):
    """The records `current` and `next` as they were read, with the versions that conditional writes need."""

    current: ShardConfig
    """The configuration in force."""
    current_version: int
    """The version of the record `current`, or 0 if it does not exist yet."""
    change: Change | None
    """The last posted change, whether it runs or has ended. None if there has been none."""
    next_version: int
    """The version of the record `next`, or 0 if it does not exist yet."""

    @property
    def running(self) -> Change | None:
        """The change that is posted but not yet in force, if any."""
        return self.change if self.change is not None and self.change.config.num > self.current.num else None

    @property
    def members(self) -> set[int]:
        """The groups of the current configuration, and of the one that the running change leads to."""
        return {*self.current.groups, *(() if self.running is None else self.running.config.groups)}


class Records:
    """The records in `store`. `shards` is the cluster's number of shards, for the empty configuration 0."""

    def __init__(self, store: ConfigStore, shards: int) -> None:
        self.store = store
        self._initial = ShardConfig.initial(shards)
        self.refusing: list[bytes] = []
        """The ids of the requests whose refusal is being written right now."""
        self.token_turn = trio.StrictFIFOLock()
        """The lock that orders this controller's changes of the tokens."""
        self.withdrawn_tokens: deque[bytes] = deque(maxlen=TOKENS_MAX)
        """The verifiers of the last tokens that this controller has withdrawn. They are not stored."""

    async def get(self, key: str, *, newest: bool = True) -> tuple[bytes | None, int]:
        """Return a record's value and version, or None and 0. `ConfigStore.get` explains `newest`."""
        try:
            return await self.store.get(key, newest=newest)
        except NoKey:
            return None, 0

    async def current(self, *, newest: bool = True) -> tuple[ShardConfig, int]:
        """Return the configuration in force and its record's version. A new cluster has number 0, without groups."""
        value, version = await self.get(CURRENT_CONFIG_KEY, newest=newest)
        return (self._initial if value is None else unpack_config(value)), version

    async def _read_next_change(self) -> tuple[Change | None, int]:
        value, version = await self.get(NEXT_CHANGE_KEY)
        return (None if value is None else unpack_change(value)), version

    async def read_state(self) -> ConfigState:
        """Read the records `current` and `next`, with every write that finished before the call."""
        # In this order, so that `current` is at least as new as the configuration that the change was made from.
        change, next_version = await self._read_next_change()
        current, current_version = await self.current(newest=False)
        return ConfigState(current, current_version, change, next_version)

    async def past(self, num: int, *, newest: bool = True) -> PastConfig:
        """Read configuration `num` from the history, or raise `NoKey`. Number 0 is the empty one of a new cluster."""
        if num == 0:
            return PastConfig(self._initial, b"", 0, 0)
        value, _ = await self.store.get(config_key(num), newest=newest)
        return unpack_past_config(value)

    # --- conditional writes ------------------------------------------------------------------------------------------

    async def try_put(self, key: str, value: bytes, version: int) -> int | None:
        """Write a record if it still has this `version`, and return its new version.

        Returns None if the write failed or its outcome is unknown. The caller must then read the record again before it
        decides what to do.
        """
        try:
            return await self.store.put(key, value, version)
        except VersionMismatch, NoKey, Maybe:
            return None

    async def update(self, key: str, change: Callable[[bytes | None], bytes]) -> None:
        """Replace a record by `change(old value or None)`, and retry until a write is confirmed.

        After a lost reply, `change` may get its own result, so applying it twice must be harmless.
        """
        while True:
            value, version = await self.get(key)
            if await self.try_put(key, change(value), version):
                return

    async def create(self, key: str, value: bytes) -> bool:
        """Write a record unless it exists. Return True if this call certainly wrote it.

        After False the record exists, perhaps from a try of this call whose reply was lost.
        """
        while True:
            try:
                await self.store.put(key, value, 0)
                return True
            except VersionMismatch:
                return False
            except Maybe:
                continue

    # --- the shards that a cancel takes back from lost targets -------------------------------------------------------

    async def given_up(self, num: int, *, newest: bool = True) -> frozenset[int]:
        """Read which shards change `num` takes back although their targets may have accepted writes."""
        value, _ = await self.get(given_up_key(num), newest=newest)
        return unpack_given_up(value)

    async def add_given_up(self, num: int, shards: set[int]) -> None:
        """Add `shards` to those that `given_up` returns."""
        await self.update(given_up_key(num), lambda value: pack_given_up(unpack_given_up(value) | shards))

    # --- the outcomes of requests ------------------------------------------------------------------------------------

    async def outcome_of(self, request: bytes) -> ChangeOutcome | None:
        """Return a request's stored outcome, or None if the id is empty or unknown, or its change has not ended."""
        if not request:
            return None
        value, _ = await self.get(request_outcome_key(request), newest=False)
        return None if value is None else unpack_outcome(value)

    async def replay(self, request: bytes) -> int | None:
        """Answer a repeated request from its stored outcome, as `config_num_or_raise` does. Return None if it has
        none."""
        outcome = await self.outcome_of(request)
        return None if outcome is None else config_num_or_raise(outcome)

    async def refuse(self, request: bytes, why: str) -> None:
        """Store a refusal, so that no repeat makes a change. Do nothing if the id is empty or has an outcome
        already."""
        if request:
            self.refusing.append(request)
            try:
                await self.create(request_outcome_key(request), pack_outcome(ChangeOutcome(0, why)))
            finally:
                self.refusing.remove(request)

    @asynccontextmanager
    async def recording_refusal(self, request: bytes) -> AsyncIterator[None]:
        """Store a `Refused` from the block as the request's outcome, and raise it again.

        Otherwise a delayed repeat could succeed after the client was told no.
        """
        try:
            yield
        except Refused as error:
            await self.refuse(request, str(error))
            raise


def config_num_or_raise(outcome: ChangeOutcome) -> int:
    """Return the number of a successful change. Raises `Refused`, with the stored reason, for any other outcome."""
    if outcome.cancelled:
        raise Refused(outcome.cancelled)
    return outcome.num
