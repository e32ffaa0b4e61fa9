"""What clients' commands do, once more and simply: a dict of rows, without any table, hash or transaction."""

from __future__ import annotations

from typing import Any

from shardkv.config import shard_of
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    KEEP_TTL,
    AddStep,
    AppendStep,
    Check,
    Delete,
    DeleteStep,
    Expire,
    ExpireStep,
    GetStep,
    Put,
    SetStep,
    Step,
    Transact,
)


class Model(dict[bytes, tuple[bytes, int]]):
    """Value and version of each key. `expires` has the time of those that expire."""

    def __init__(self, shards: int = 1) -> None:
        super().__init__()
        self.shards = shards
        self.expires: dict[bytes, int] = {}
        self.changes = [0] * shards
        self.removed = [0] * shards
        self.time = [0] * shards
        self.floor = self.removed
        """The versions of new keys begin above these numbers."""

    def do(self, command: Put | Delete | Transact | Expire, now_ms: int = 0) -> list[Any]:
        """The reply to a command, without a tick."""
        if isinstance(command, Expire):
            return self._expire(now_ms)
        if isinstance(command, Transact):
            return self._transact(command, now_ms)
        key = command.key
        self._look(key, now_ms)
        current = self.get(key, (b"", 0))[1]
        if command.version is not None and command.version != current:
            return [Code.VERSION, current] if current else [Code.NO_KEY]
        if isinstance(command, Put):
            return [Code.OK, self._put(key, command.value, 0)]
        if not current:
            return [Code.NO_KEY]
        self._remove(key)
        return [Code.OK, current]

    def _look(self, key: bytes, now_ms: int) -> None:
        """Only keys that expire move their shard's time."""
        if key in self.expires:
            shard = shard_of(key, self.shards)
            self.time[shard] = max(self.time[shard], now_ms)
            if self.expires[key] <= self.time[shard]:
                self._remove(key)

    def _remove(self, key: bytes) -> None:
        shard = shard_of(key, self.shards)
        del self[key]
        self.expires.pop(key, None)
        self.changes[shard] += 1
        self.removed[shard] = self.changes[shard]

    def _put(self, key: bytes, value: bytes, expires_ms: int) -> int:
        shard = shard_of(key, self.shards)
        version = self[key][1] + 1 if key in self else self.floor[shard] + 1
        self[key] = value, version
        self.changes[shard] += 1
        self.expires.pop(key, None)
        if expires_ms:
            self.expires[key] = expires_ms
        return version

    def _expire(self, now_ms: int) -> list[Any]:
        for shard in range(self.shards):
            mine = [key for key in self.expires if shard_of(key, self.shards) == shard]
            if any(self.expires[key] <= max(self.time[shard], now_ms) for key in mine):
                self.time[shard] = max(self.time[shard], now_ms)
                for key in sorted(mine, key=lambda key: (self.expires[key], key)):
                    if self.expires[key] <= self.time[shard]:
                        self._remove(key)
        return [Code.OK, False]

    def _transact(self, command: Transact, now_ms: int) -> list[Any]:
        """Only for keys that a transaction writes once."""
        for part in (*command.checks,):
            self._look(part.key, now_ms)
        held = all(self._holds(check) for check in command.checks)
        steps = command.steps if held else command.otherwise
        for step in steps:
            self._look(step.key, now_ms)
        for step in steps:
            if isinstance(step, AddStep) and not self.get(step.key, (b"0", 0))[0].isdigit():
                return [Code.NOT_A_NUMBER]
        self.floor = list(self.removed)
        results = [self._step(step, now_ms) for step in steps]
        self.floor = self.removed
        return [Code.OK, [held, *results]]

    def _holds(self, check: Check) -> bool:
        value, version = self.get(check.key, (None, 0))
        return (
            check.version in (None, version)
            and check.value in (None, value)
            and (version > 0 or (check.version == 0 and check.value is None))
        )

    def _step(self, step: Step, now_ms: int) -> Any:
        key, shard = step.key, shard_of(step.key, self.shards)
        value, version = self.get(key, (b"", 0))
        expires = self.expires.get(key, 0)

        def due(ttl_ms: int | None) -> int:
            if ttl_ms is None:
                return 0
            self.time[shard] = max(self.time[shard], now_ms)
            return self.time[shard] + ttl_ms

        match step:
            case Transact():
                raise NotImplementedError("tests/shardkv/machine/test_transactions.py has these by themselves")
            case GetStep():
                return [value, version, expires - self.time[shard] if expires else None] if version else None
            case SetStep(_, new, ttl_ms):
                return self._put(key, new, expires if ttl_ms == KEEP_TTL else due(ttl_ms))
            case DeleteStep():
                if version:
                    self._remove(key)
                return version
            case AddStep(_, amount):
                self._put(key, b"%d" % (int(value or b"0") + amount), expires)
                return int(value or b"0") + amount
            case AppendStep(_, tail):
                self._put(key, value + tail, expires)
                return len(value + tail)
            case ExpireStep(_, ttl_ms):
                if version:
                    self.expires.pop(key, None)
                    if found := due(ttl_ms):
                        self.expires[key] = found
                return version > 0
