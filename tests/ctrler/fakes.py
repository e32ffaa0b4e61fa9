"""Controllers and groups on the real state machines, without Raft and without a network.

A test takes milliseconds here, and can put any event between any two calls. Give it `@on_fakes`, and it gets a `Rig`.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from itertools import count, islice
from typing import Any

import trio

from shardkv.config import ShardConfig, shard_of
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, Change, LocalStore, pack_change
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.repairs import REPAIRS_KEY, Repairs, unpack_repairs
from shardkv.errors import KvError, Maybe, Unavailable
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.members import GroupMembers
from shardkv.raftlog.codec import dumps, loads
from shardkv.raftlog.machine import Applied, NotLeader, plain
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, Member, Membership
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import InstallChunk, LiveChunk, Method, Put, decode_command
from tests.shardkv.boxes import Box

CALL_S = 0.001
"""How long a call of a group takes."""
_PAGES = (Method.READ_SHARD, Method.READ_LIVE, InstallChunk, LiveChunk)


async def _done(action: Any) -> Any:
    """An action is a value, a function, or a coroutine function."""
    result = action() if callable(action) else action
    return await result if inspect.isawaitable(result) else result


class Hooks:
    """Actions that happen once, when something is next asked for."""

    def __init__(self) -> None:
        self._actions: dict[Any, list[Any]] = defaultdict(list)

    def __call__(self, what: Any, *actions: Any) -> None:
        """One action for each of the next times. None lets a time pass."""
        self._actions[what] += actions

    async def run(self, what: Any) -> Any:
        return await _done(self._actions[what].pop(0)) if self._actions[what] else None

    @property
    def unused(self) -> list[Any]:
        return [what for what, actions in self._actions.items() if actions]


class SinglePeerGroup:
    """The controllers' group: a `ReplicatedStateMachine` of one peer, and its feature level."""

    def __init__(self, level: int) -> None:
        self.box = Box(KvMachine())
        self.level = level
        self.leads = True
        self.rounds = 0
        """How many reads a majority would have had to confirm."""
        self.held: list[Callable[[], None]] | None = None
        """While this is a list, writes wait in it."""
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def view(self) -> Any:
        return self

    def get(self, table: str, key: bytes) -> bytes | None:
        with self.box.engine.read() as txn:
            return txn.get(table, key)

    def submit(self, operation: Any, done: Callable[[Any], Any]) -> None:
        if self.held is not None:
            self.held.append(partial(self.submit, operation, done))
        else:
            done(Applied(dumps(self.box.run(operation)), LogId(1, 1)) if self.leads else NotLeader(1))

    def release(self) -> None:
        held, self.held = self.held or [], None
        for write in held:
            write()

    def when_readable(self, read: Any, done: Any, *, anywhere: bool = False, caller: Any = None) -> None:
        self.rounds += not anywhere
        done(read(self.view) if self.leads or anywhere else NotLeader(1))

    def is_leader(self) -> bool:
        return self.leads

    def leader(self) -> int:
        return 0 if self.leads else 1

    async def role_change(self) -> None:
        await self._changed.park()

    async def lead(self, leads: bool) -> None:
        self.leads = leads
        self._changed.unpark_all()
        await trio.sleep(0.1)

    def committed(self) -> int:
        return self.level

    async def raise_to(self, level: int) -> None:
        self.level = max(self.level, level)

    def repairs(self) -> Repairs:
        reply = self.box.get(REPAIRS_KEY.encode())
        return unpack_repairs(reply[1] if reply[0] == Code.OK else None)


class Store(LocalStore):
    """One controller's way to the records. The hooks are by key; `before` and `after` are for puts."""

    def __init__(self, solo: SinglePeerGroup) -> None:
        super().__init__(solo, solo.box.machine)
        self.before, self.after, self.before_get = Hooks(), Hooks(), Hooks()
        self.written: list[str] = []

    async def get(self, key: str, *, newest: bool = True) -> Any:
        await self.before_get.run(key)
        return await super().get(key, newest=newest)

    async def put(self, key: str, value: bytes, version: int) -> int:
        await self.before.run(key)
        version = await super().put(key, value, version)
        self.written.append(key)
        await self.after.run(key)
        return version


def lost() -> None:
    """As a hook of a `Store`: the put, or its reply, is lost."""
    raise Maybe("lost")


def silence() -> None:
    """As a hook: nobody answers this call."""
    raise Unavailable("no answer")


class Group:
    """A shard group. The hooks are by `Method`, or by the class of a command. A list from `before` is the reply."""

    def __init__(self, gid: int, shards: int, level: int) -> None:
        self.gid, self._shards = gid, shards
        self.addresses = [f"at-{gid}"]
        self.members: dict[int, str] = {}
        """The HOST:PORT of its peers by their numbers. Without any, it answers as a peer that has no log yet."""
        self.down = False
        self.busy = False
        """It asks for a rest after each page."""
        self.before, self.after = Hooks(), Hooks()
        self.asked: list[Any] = []
        """All commands and methods, also those that got no answer."""
        self.box = Box(GroupMachine(shards))
        self.box.level = level

    def wipe(self) -> None:
        """It runs on new disks."""
        level, self.box = self.box.level, Box(GroupMachine(self._shards))
        self.box.level = level

    async def answer(self, method: int, args: list[Any], deadline_s: float) -> list[Any]:
        asked = decode_command(args[0]) if method == Method.MOVE else method
        what = type(asked) if method == Method.MOVE else method
        self.asked.append(asked)
        await trio.sleep(CALL_S)
        reply = None if self.down else await self.before.run(what)
        if self.down:
            await trio.sleep(deadline_s)
            raise Unavailable(f"group {self.gid} is down")
        if type(reply) is not list:
            reply = loads(dumps(self._reply(method, args)))
        await self.after.run(what)
        return [*reply, 1] if self.busy and what in _PAGES else reply

    def _reply(self, method: int, args: list[Any]) -> list[Any]:
        match method:
            case Method.MOVE:
                return self.box.run(plain(args[0]))
            case Method.PEER_INFO:
                return [0, {"level": self.box.level}]
            case Method.PEER_MEMBERS:
                membership = Membership(tuple(Member(peer, 1) for peer in sorted(self.members)))
                return [0, *GroupMembers(0, 1, membership, self.members, frozenset()).encode()]
            case Method.PEER_UPGRADE:
                self.box.level = max(self.box.level, args[0])
                return [0]
        return self.box.read(Method(method), *args)

    def got(self, kind: type) -> list[Any]:
        return [one for one in self.asked if type(one) is kind]

    def shards(self, state: str = "serving") -> list[int]:
        return [row[0] for row in self.box.read(Method.STATUS)[1] if row[1] == state]

    def rows(self, shard: int) -> int:
        return self.box.read(Method.STATUS)[1][shard][4]

    def fill(self, shard: int, rows: int = 1, size: int = 1) -> list[bytes]:
        keys = list(islice((key for n in count() if shard_of(key := b"k%d" % n, self._shards) == shard), rows))
        for key in keys:
            assert self.box.do(Put(key, bytes(size)))[0] == Code.OK
        return keys


class Caller:
    """A `ShardGroup`: it calls the group that listens at the first of its addresses that has one."""

    def __init__(self, groups: list[Group], gid: int, addresses: tuple[str, ...]) -> None:
        self._groups, self.gid, self.addresses = groups, gid, addresses
        self.wrong_servers: dict[str, str] = {}

    async def call(self, method: int, args: list[Any], *, deadline_s: float, attempt_s: float = 0) -> list[Any]:
        for address in self.addresses:
            for group in (one for one in self._groups if address in one.addresses):
                if group.gid == self.gid:
                    return await group.answer(method, args, deadline_s)
                self.wrong_servers[address] = f"{address} is of group {group.gid}"
        await trio.sleep(deadline_s)
        raise Unavailable(f"nobody of group {self.gid} is there")

    async def command(self, command: bytes, *, deadline_s: float, attempt_s: float = 0) -> list[Any]:
        return await self.call(Method.MOVE, [command], deadline_s=deadline_s)


class Job:
    """Work beside the test. `result` is None while it runs, and then what it has returned or raised."""

    def __init__(self) -> None:
        self.result: Any = None
        self.scope = trio.CancelScope()
        self._ended = trio.Event()

    async def run(self, work: Callable[[], Awaitable[Any]]) -> None:
        with self.scope:
            try:
                self.result = await work()
            except (KvError, UnexpectedReply) as error:
                self.result = error
        self._ended.set()

    async def end(self, within_s: float = 30) -> Any:
        with trio.fail_after(within_s):
            await self._ended.wait()
        return self.result

    async def kill(self) -> None:
        self.scope.cancel()
        await self._ended.wait()


def at(*gids: int) -> dict[int, list[str]]:
    """The argument of a join."""
    return {gid: [f"at-{gid}"] for gid in gids}


def peers(*gids: int) -> dict[int, dict[str, str]]:
    """The same by the peers' names."""
    return {gid: {f"server-{gid}-0": f"at-{gid}"} for gid in gids}


class Rig:
    """The controllers' store and any number of groups: `rig[gid]`. Set `shards` and `solo.level` before the first
    use."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.shards = 4
        self.solo = SinglePeerGroup(HIGHEST_LEVEL)
        self.groups: list[Group] = []
        self.stores: list[Store] = []
        self.warnings: list[str] = []

    def __getitem__(self, gid: int) -> Group:
        return next((one for one in self.groups if one.gid == gid), None) or self.new_group(gid, f"at-{gid}")

    def new_group(self, gid: int, *addresses: str) -> Group:
        self.groups.append(group := Group(gid, self.shards, self.solo.level))
        group.addresses = list(addresses)
        return group

    def group_of(self, gid: int, addresses: tuple[str, ...] = ()) -> Caller:
        self[gid]
        return Caller(self.groups, gid, addresses or (f"at-{gid}",))

    def controller(self, **options: Any) -> Controller:
        self.stores.append(store := Store(self.solo))
        given = {"level": self.solo.committed, "repairs": self.solo.repairs, "warn": self.warnings.append}
        return Controller(store, self.group_of, nonce=b"%d" % len(self.stores), shards=self.shards, **given | options)

    async def cluster(self, *gids: int, **options: Any) -> Controller:
        """A controller with configuration 1."""
        controller = self.controller(**options)
        assert await controller.join(at(*gids)) == 1
        return controller

    def lose_controllers(self) -> None:
        self.solo = SinglePeerGroup(self.solo.level)

    async def begin(self, work: Callable[..., Awaitable[Any]], *args: Any, wait_s: float = 0.9) -> Job:
        job = Job()
        self.nursery.start_soon(job.run, partial(work, *args))
        await trio.sleep(wait_s)
        return job

    async def post(self, config: ShardConfig, **fields: Any) -> None:
        """A controller has posted this change, and died."""
        other = self.controller()
        await other.records.store.put(
            NEXT_CHANGE_KEY, pack_change(Change(config, **fields)), (await other.read_state()).next_version
        )

    async def config(self) -> ShardConfig:
        return (await self.controller().current())[0]

    async def owners(self) -> tuple[int, ...]:
        """Those of the current configuration. Each must serve exactly its shards, unless it is down."""
        config = await self.config()
        for group in (one for one in map(self.__getitem__, config.groups) if not one.down):
            assert group.shards() == list(config.shards_of(group.gid))
        return config.shards


def on_fakes(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test in virtual time. It fails if one of its hooks was not reached."""

    @wraps(test)
    def run(**arguments: Any) -> None:
        async def body(world: Any) -> None:
            async with trio.open_nursery() as nursery:
                await test(rig := Rig(nursery), **arguments)
                nursery.cancel_scope.cancel()
            hooks = [hook for one in (*rig.groups, *rig.stores) for hook in vars(one).values() if type(hook) is Hooks]
            assert not [what for hook in hooks for what in hook.unused]

        simulate(body, limit_s=400.0)

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    del run.__wrapped__
    return run
