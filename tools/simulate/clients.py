"""Simulated clients that read and write a few keys, and record the answers. They never write the same value twice.

There is also a crowd of clients that write once each, and a fuzz client that sends random requests.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any

import trio

from shardkv.client.api import Client
from shardkv.config import MAX_CONFIG_NUM
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable, VersionMismatch
from shardkv.raftlog.codec import loads
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.history.history import History
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    CONTROLLER_METHOD_NUMBERS,
    AddStep,
    Check,
    Delete,
    DeleteShard,
    Freeze,
    GetStep,
    Method,
    Put,
    Revoke,
    Tag,
    Transact,
    encode_command,
)

FUZZ_PAUSE_S = 0.05
"""The mean pause between two calls of a fuzz client, in seconds, before `SimParameters.extra_client_pause_factor` is
applied."""

WriteCall = Callable[[], Awaitable[int]]


def key_name(number: int) -> bytes:
    """Return the key with this `number`, such as b"k3"."""
    return b"k%d" % number


def unique_value(params: SimParameters, client: str, number: int) -> bytes:
    """Return the unique value that `client` writes in its operation `number`, padded to the world's `value_bytes`."""
    return f"{client}:{number}".encode().ljust(params.value_bytes, b".")


async def run_one_shot_clients(client: Client, params: SimParameters, rng: Random) -> None:
    """After a random delay, let `params.crowd` new clients each write once within two seconds. Each leaves a session
    behind, which puts pressure on the shards' session limit."""

    async def one(number: int) -> None:
        await trio.sleep(rng.uniform(0, 2))
        with suppress(KvError):
            # A new `Client` has a session of its own.
            await Client(client._router).put(f"crowd{number % 20}", b"from %d" % number, deadline_s=params.deadline_s)

    await trio.sleep(rng.uniform(1, 10))
    async with trio.open_nursery() as nursery:
        for number in range(params.crowd):
            nursery.start_soon(one, number)


FUZZED_METHODS = [one for one in Method if one not in (Method.PEER_MEMBERS, Method.PEER_ADD, Method.PEER_REMOVE)]
"""The RPC methods that a fuzz client draws from. Adding one would change the run of every seed that has a fuzz
client."""


class RightsBroken(AssertionError):
    """A peer did not refuse a call that the caller may not make."""


class FuzzClient:
    """A client that sends random requests to random peers. They must not crash a peer, or change what other clients
    see.

    It writes only keys that nobody else uses. `role` is the role of its token, or NOBODY if it has no valid token.
    """

    def __init__(
        self, rpc: RpcClient, groups: Mapping[int, Sequence[str]], rng: Random, role: Role, pause: float
    ) -> None:
        self._pause_s = pause * FUZZ_PAUSE_S
        self.role = role
        self.rpc = rpc
        self.groups = groups
        self.rng = rng
        self.calls = 0

    async def run(self) -> None:
        """Send random calls until cancelled. Raises `RightsBroken` if a forbidden call is not denied."""
        while True:
            await trio.sleep(self.rng.expovariate(1 / self._pause_s))
            self.calls += 1
            gid = self.rng.choice(sorted(self.groups))
            method, args = self.random_call()
            with suppress(CallFailed):
                body = await self.rpc.call(self.rng.choice(self.groups[gid]), method, args, gid=gid, timeout_s=1.0)
                self.check_denied(gid, method, args, loads(body) if type(body) is bytes else body)

    def check_denied(self, gid: int, method: int, args: list[Any], body: Any) -> None:
        """Raise `RightsBroken` if the reply `body` shows that a forbidden call was not denied.

        Without a token, every call is forbidden. With one, every call about the keys of group 0 is: even "no such key"
        would reveal too much. And a command that moves shards must never be accepted as a write.
        """
        forbidden = self.role is Role.NOBODY or (gid == 0 and method < CONTROLLER_METHOD_NUMBERS.start)
        if forbidden and body[0] != Code.DENIED:
            raise RightsBroken(f"group {gid} answered method {method} for the role {self.role.name}: {body!r:.80}")
        if method == Method.WRITE and body[0] == Code.OK and loads(args[4])[0] >= Tag.FREEZE:
            raise RightsBroken(f"group {gid} took a command that moves shards as a write: {loads(args[4])}")

    def random_call(self) -> tuple[int, list[Any]]:
        """Return a random method number and arguments for it, which are sometimes valid and sometimes not."""
        rng = self.rng
        method = rng.choice((Method.WRITE, Method.WRITE, *FUZZED_METHODS, *range(32, 48), 99))
        shard = rng.choice((0, 1, self.random_number()))
        known: dict[int, list[Any]] = {
            Method.GET: [b"k0"],
            Method.GET_MANY: [[b"k0", b"k1"]],
            Method.TTL: [rng.choice((b"k0", b"current"))],
            Method.TICK: [shard],
            Method.WATCH: [
                shard,
                rng.choice((b"", b"k0")),
                rng.random() < 0.3,
                rng.choice((None, 0, self.random_number())),
            ],
            Method.SCAN: [shard, b"", None, self.random_number(), self.random_number()],
            Method.READ_SHARD: [shard, self.random_number(), b"", self.random_number()],
            Method.READ_LIVE: [shard, 1, b"", 100, False],
            Method.WRITE: [*rng.choice(([0] * 4, [self.random_number() for _ in range(4)])), self.random_command()],
            Method.MOVE: [0, 0, 0, 0, self.random_command()],
        }
        args = known.get(method) or [self.random_value() for _ in range(rng.randrange(4))]
        if rng.random() < 0.2 and args:
            args[rng.randrange(len(args))] = self.random_value()
        return int(method), args

    def random_command(self) -> bytes:
        """Return a random encoded command. One in ten has a flipped bit."""
        rng = self.rng
        key, num, shard = b"liar%d" % rng.randrange(9), rng.choice((1, 2, 9, MAX_CONFIG_NUM)), rng.randrange(2)
        data = bytearray(
            encode_command(
                rng.choice(
                    (
                        Put(key, b"lie %d" % self.calls, rng.choice((None, 0, 1))),
                        Delete(key, None),
                        Transact((), (GetStep(b"current"),)),
                        Transact((Check(key),), (GetStep(key),), (AddStep(key, 1),)),
                        Freeze(shard, num, 1, ("nowhere",)),
                        DeleteShard(shard, num),
                        Revoke(shard, num),
                    )
                )
            )
        )
        if rng.random() < 0.1:
            data[rng.randrange(min(4, len(data)))] ^= 1 << rng.randrange(8)
        return bytes(data)

    def random_number(self) -> int:
        """Return a random integer that is either small or at a 32-bit or 64-bit boundary."""
        return self.rng.choice((0, 1, 2, 1000, 1 << 31, (1 << 63) - 1, (1 << 64) - 1))

    def random_value(self) -> Any:
        """Return a random value of one of CBOR's types, as a junk argument."""
        return self.rng.choice(
            (None, True, -1, 0.5, b"", b"x" * 500, "text", [], [[[]]], {"a": 1}, self.random_number())
        )


class RandomClient:
    """A client that does random operations and records them in `history`. It remembers the versions that it has seen,
    so that its conditional writes often succeed."""

    def __init__(
        self,
        name: str,
        client: Client,
        params: SimParameters,
        history: History,
        rng: Random,
        on_result: Callable[[str, str], None],
    ) -> None:
        self.name = name
        self._on_result = on_result
        self.client = client
        self.params = params
        self.history = history
        self.rng = rng
        self.ops = 0
        self._seen_versions: dict[bytes, int] = {}

    async def run(self) -> None:
        """Do random operations, with random pauses between them, until cancelled."""
        while True:
            await trio.sleep(self.rng.expovariate(1 / self.params.think_s))
            await self.run_one_operation()

    async def run_one_operation(self) -> None:
        """Do a random operation."""
        self.ops += 1
        key = key_name(self.rng.randrange(self.params.keys))
        what = self.rng.random()
        if self.params.scans and self.rng.random() < 0.06:
            await self.scan()
            return
        if self.params.many and self.rng.random() < 0.2:
            keys = [key_name(number) for number in range(self.params.keys) if self.rng.random() < 0.8]
            await (self.get_many(keys) if what < 0.5 else self.put_many(keys))
            return
        version = None if self.rng.random() < 0.5 else self._seen_versions.get(key, 0)
        if what < 0.45:
            await self.get(key)
        elif what < 0.92 or not self.params.deletes:
            await self.put(key, unique_value(self.params, self.name, self.ops), version)
        else:
            await self.delete(key, version)

    async def get(self, key: bytes) -> bool:
        """Read `key`, and record the result. Return False if the cluster was unavailable."""
        number = self.history.begin(self.name, "get", key, trio.current_time())
        try:
            value, version = await self.client.get(key, deadline_s=self.params.deadline_s)
        except NoKey:
            self._seen_versions[key] = 0
            self._record_end(number, "no key")
            return True
        except Unavailable:
            self._record_end(number, "failed")
            return False
        self._seen_versions[key] = version
        self._record_end(number, "ok", value=value, version=version)
        return True

    async def get_many(self, keys: Sequence[bytes]) -> None:
        """Read `keys` in one call. The history records one get for each key, lasting as long as the whole call."""
        numbers = {key: self.history.begin(self.name, "get", key, trio.current_time()) for key in keys}
        for key, found in (await self.client.get_many(keys, check=False, deadline_s=self.params.deadline_s)).items():
            if isinstance(found, NoKey):
                self._seen_versions[key] = 0
                self._record_end(numbers[key], "no key")
            elif isinstance(found, Unavailable):
                self._record_end(numbers[key], "failed")
            elif isinstance(found, KvError):
                raise found
            else:
                self._seen_versions[key] = found.version
                self._record_end(numbers[key], "ok", value=found.value, version=found.version)

    async def put_many(self, keys: Sequence[bytes]) -> None:
        """Write a unique value to each of `keys` in one call. The history records one put for each key, lasting as long
        as the whole call."""
        values = {key: unique_value(self.params, f"{self.name}/{key.decode()}", self.ops) for key in keys}
        now = trio.current_time()
        numbers = {key: self.history.begin(self.name, "put", key, now, value=values[key], version=None) for key in keys}
        for key, found in (await self.client.put_many(values, check=False, deadline_s=self.params.deadline_s)).items():
            if isinstance(found, Maybe):
                self._record_end(numbers[key], "maybe")
            elif isinstance(found, Unavailable | Refused):
                self._record_end(numbers[key], "failed")
            elif isinstance(found, KvError):
                raise found
            else:
                self._seen_versions[key] = found
                self._record_end(numbers[key], "ok", version=found)

    async def scan(self) -> None:
        """Scan all keys. In the history each key counts as a get that took as long as the scan."""
        keys = [key_name(number) for number in range(self.params.keys)]
        numbers = {key: self.history.begin(self.name, "get", key, trio.current_time()) for key in keys}
        found: dict[bytes, tuple[bytes, int]] = {}
        scan = self.client.scan(prefix="k", deadline_s=self.params.deadline_s)
        # Tiny pages make even a scan of a few keys take several requests.
        scan._page_rows = self.rng.choice((1, 2, 1000))
        while True:
            try:
                async for key, value, version in scan:
                    assert key not in found and key in numbers, f"a scan told {key!r} twice, or for nothing"
                    found[key] = value, version
                break
            except Unavailable:
                if self.rng.random() < 0.7:
                    continue  # a scan resumes where it stopped
                for number in numbers.values():
                    self._record_end(number, "failed")
                return
        for key, number in numbers.items():
            if key in found:
                self._seen_versions[key] = found[key][1]
                self._record_end(number, "ok", value=found[key][0], version=found[key][1])
            else:
                self._seen_versions[key] = 0
                self._record_end(number, "no key")

    async def put(self, key: bytes, value: bytes, version: int | None) -> bool:
        """Write `key`, conditional on `version` unless that is None, and record the result. Return False if the outcome
        is unknown, or the cluster was unavailable or refused the write."""
        number = self.history.begin(self.name, "put", key, trio.current_time(), value=value, version=version)
        return await self._write(
            number, key, lambda: self.client.put(key, value, version, deadline_s=self.params.deadline_s)
        )

    async def delete(self, key: bytes, version: int | None) -> bool:
        """Delete `key`, conditional on `version` unless that is None, and record the result. Return False if the
        outcome is unknown, or the cluster was unavailable or refused the delete."""
        number = self.history.begin(self.name, "delete", key, trio.current_time(), version=version)
        deadline_s = self.params.deadline_s
        return await self._write(
            number, key, lambda: self.client.delete(key, version, deadline_s=deadline_s), gone=True
        )

    def _record_end(self, number: int, result: str, *, value: bytes | None = None, version: int | None = None) -> None:
        self.history.end(number, trio.current_time(), result, value=value, version=version)
        self._on_result(self.name, str(self.history[number]))

    async def _write(self, number: int, key: bytes, call: WriteCall, *, gone: bool = False) -> bool:
        try:
            new = await call()
        except NoKey:
            self._seen_versions[key] = 0
            self._record_end(number, "no key")
        except VersionMismatch as error:
            self._seen_versions[key] = error.current
            self._record_end(number, "mismatch", version=error.current)
        except Maybe:
            self._record_end(number, "maybe")
            return False
        except Unavailable, Refused:
            self._record_end(number, "failed")
            return False
        else:
            self._seen_versions[key] = 0 if gone else new
            self._record_end(number, "ok", version=new)
        return True
