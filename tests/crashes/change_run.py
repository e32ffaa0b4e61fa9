"""One change of the configuration in a small simulated cluster, with at most one crash or pause, and the checks after it.

A *moment* is a controller at a named point, or the arrival of a message, request or reply that a controller has sent or
gets. The crash comes before the controller goes on, and before the receiver sees the message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count

import trio

from shardkv.config import ShardConfig, shard_of
from shardkv.ctrler.api import RequestState
from shardkv.ctrler.config_store import CLEANUP_KEY, unpack_cleanup
from shardkv.ctrler.directory import server_names
from shardkv.ctrler.routing import read_record, read_routing
from shardkv.errors import Maybe, Refused, Unavailable, flatten_exception_group
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.common.scheduler import seeded_scheduler
from shardkv.tools.simulate.ledger import Ledger, RecordingMachine
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.crash_points import kill_all, watch_named_points
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.network import SimNetwork
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng
from shardkv.tools.testkit.world.base.virtual_time import run_virtual

PATIENCE_S = 0.5
"""The caller's deadline. If all three controllers crash, they come back only after it: then the caller hears
`Maybe`."""
DOWN_S = 0.2
END_S = 30.0
"""How long the controllers may take to end the change and clean up."""
LATE_S = 3.0
"""How long the groups may be behind what the controllers have noted. Only what stays is a fault."""
WRITE_S = 0.02
"""The deadline of a write during the change. The client would ask for a frozen shard again and again."""
PAGE_BYTES = 400
LAST_KEY = b"z" * 200
"""A key that begins so makes its shard larger than a page, so it moves live. All later writes come before it, as
patches."""
LIMITS = NodeLimits(flush_idle_s=0.08)
"""So that snapshots are written in the middle of the change."""


Choice = Callable[[Sequence[str]], str | None]
"""Called with the moments so far, until it names the victims of a crash at the last one, or says "paused"."""


class CheckFailed(AssertionError):
    """A check has failed."""


def require(holds: object, text: str) -> None:
    if not holds:
        raise CheckFailed(text)


class ChangeRun:
    def __init__(self, world: SimWorld, change: str, shards: int, choose: Choice) -> None:
        world._watch = InvariantMonitor()
        self.world, self.change, self.shards, self.choose = world, change, shards, choose
        self.ledger = Ledger(exactly_once=False, strict=True)
        self.cluster = SimCluster(
            world,
            replicas=1,
            shards=shards,
            service=True,
            limits=LIMITS,
            page_bytes=PAGE_BYTES,
            machine_of=partial(RecordingMachine, ledger=self.ledger),
        )
        self.controllers = self.cluster.group(0)
        self.control, self.kv = self.cluster.controller_client(), self.cluster.client()
        self.request = self.control.request_id()
        self.moments: list[str] = []
        self.written: dict[bytes, int] = {}
        self.numbers = count()
        self.leader = 0
        self.crashed, self.moving, self.installing = trio.Event(), trio.Event(), trio.Event()
        self.told = ""

    async def run(self) -> ChangeRun:
        groups = {gid: self.cluster.start_group(gid)._addresses for gid in (1, 2)}
        self.controllers.start()
        self.leader = await self.controllers.wait_leader()
        await self.control.init({1: groups[1]} if self.change == "join" else groups)
        self.old = await self.control.query()
        self.goal = self.old.join({2: server_names(2, 1)}) if self.change == "join" else self.old.leave([2])
        for shard in range(self.shards):
            await self.write(shard, prefix=LAST_KEY)
        await self.until(self.is_over, "the first configuration is not cleaned up")
        await self.change_with_crash()
        await self.check()
        return self

    def is_paused(self) -> bool:
        return any(peer.host.paused for peer in self.controllers.peers.values())

    def leaders(self) -> list[int]:
        """A paused leader does not count."""
        return [peer for peer in self.controllers.leaders() if not self.controllers.peers[peer].host.paused]

    # --- the change --------------------------------------------------------------------------------------------------

    async def change_with_crash(self) -> None:
        net, trace = self.world.net, self.world.net.on_event
        ours = set(self.controllers.names.values())

        def arrives(kind: str, now: float, source: str, target: str, data: bytes) -> None:
            trace(kind, now, source, target, data)
            if source in ours or target in ours:
                self.reach(f"a {kind} from {source} to {target}")

        net.on_event = arrives
        with watch_named_points(self.controllers, self.at_point):
            async with trio.open_nursery() as nursery:
                for task in (self.keep_writing, self.cancel, self.restart):
                    nursery.start_soon(task)
                await self.act()
                await self.until(self.is_over, "the change or its cleanup does not end")
                with trio.move_on_after(LATE_S):
                    await self.world._until(lambda: self.is_over() and not self.misplaced(self.in_force()), 0.005)
                nursery.cancel_scope.cancel()
        net.on_event = trace
        net.heal()
        self.controllers.start()  # the last moments may have come after the last look
        await self.until(self.is_over, "the controllers do not come back")

    async def act(self) -> None:
        self.told = await self.ask(PATIENCE_S)

    def at_point(self, peer: int, point: str) -> None:
        if point == "move.install.begin" and self.change == "cancel" and not self.installing.is_set():
            self.world.net.isolate("server-1-0", self.controllers.names.values())
            self.installing.set()
        if point.startswith("move."):
            self.moving.set()
        self.reach(f"{self.controllers.names[peer]} at {point}")

    def reach(self, moment: str) -> None:
        if self.crashed.is_set():
            return
        self.moments.append(moment)
        if (which := self.choose(self.moments)) is None:
            return
        self.crashed.set()
        if which == "paused":
            self.controllers.peers[self.leader].host._pause_at_point()
        else:
            kill_all(self.controllers, self.victims(which, moment), f"it was killed at {moment}")

    def victims(self, which: str, moment: str) -> list[int]:
        """Of the followers, the one that has a part in the moment."""
        require(self.controllers.leaders() == [self.leader], "the leader has changed without a crash")
        names = self.controllers.names
        up = {peer for peer in names if peer in self.controllers.peers or names[peer] == self.world._starting}
        followers = sorted(up - {self.leader}, key=lambda peer: (names[peer] not in moment, peer))
        return {"leader": [self.leader], "follower": followers[:1], "all": sorted(up)}[which]

    async def restart(self) -> None:
        await self.crashed.wait()
        await trio.sleep(DOWN_S if self.controllers.peers else PATIENCE_S)
        self.controllers.start()

    async def ask(self, deadline_s: float) -> str:
        """What the caller is told."""
        try:
            if self.change == "join":
                groups = {2: self.cluster.group(2)._addresses}
                num = await self.control.join(groups, request=self.request, deadline_s=deadline_s)
            else:
                num = await self.control.leave([2], request=self.request, deadline_s=deadline_s)
        except (Maybe, Refused, Unavailable) as error:
            return type(error).__name__
        require(num == self.goal.num, f"the caller is told configuration {num}")
        return "OK"

    async def cancel(self) -> None:
        """The target falls silent just before its first install, until an operator has cancelled the change."""
        await self.installing.wait()
        await self.cluster.controller_client().cancel(self.request, deadline_s=END_S)
        await trio.sleep(0.01)  # what is on its way to the target is lost
        self.world.net.heal()

    async def write(self, shard: int, deadline_s: float = END_S, prefix: bytes = b"") -> None:
        keys = (prefix + b"%d" % number for number in self.numbers)
        key = next(key for key in keys if shard_of(key, self.shards) == shard)
        self.written[key] = await self.kv.put(key, key, ttl=3600, deadline_s=deadline_s)

    async def keep_writing(self) -> None:
        """Into the shards that move, while a controller works on them."""
        moving = [shard for shard in range(self.shards) if self.old.shards[shard] != self.goal.shards[shard]]
        for number in count():
            await self.moving.wait()
            with suppress(Maybe, Unavailable):
                await self.write(moving[number % len(moving)], WRITE_S)
            self.moving = trio.Event()

    async def until(self, holds: Callable[[], bool], otherwise: str) -> None:
        with trio.move_on_after(END_S):
            return await self.world._until(holds, 0.005)
        raise CheckFailed(f"after {END_S:.0f} s {otherwise}")

    def is_over(self) -> bool:
        """Whether all controllers run, and a leader that has applied its whole log has nothing left to do."""
        peers, leaders = self.controllers.peers, self.leaders()
        if len(peers) < len(self.controllers.names) or len(leaders) != 1:
            return False
        leader = peers[leaders[0]]
        state, view = leader.node.core.state, leader.node.view
        if leader.node.rsm.applied != state.log.last or state.log.last.term != state.term:
            return False
        assert leader.server is not None
        routing, cleaned = (
            read_routing(leader.server.machine, view, self.shards),
            read_record(leader.server.machine, view, CLEANUP_KEY),
        )
        return (
            routing.next is None
            and cleaned is not None
            and unpack_cleanup(cleaned) == (routing.current.num, frozenset())
        )

    # --- the checks --------------------------------------------------------------------------------------------------

    async def check(self) -> None:
        if not self.crashed.is_set():
            require(self.told == ("Refused" if self.change == "cancel" else "OK"), f"the caller is told {self.told}")
        if not self.is_paused():
            await self.check_recovered()
        now = await self.control.query()
        ends = {"OK": self.goal, "Refused": self.goal.keeping(self.old, set(range(self.shards))), "": self.old}
        outcome = "Refused" if self.change == "cancel" else "OK"
        allowed = {outcome: [outcome], "Maybe": [outcome, ""], "Unavailable": [""]}.get(self.told, [])
        require(
            now in [ends[end] for end in allowed],
            f"the caller is told {self.told}, and the configuration is {now.to_json()}",
        )
        state, _, _ = await self.control.request_state(self.request)
        known = (
            RequestState.UNKNOWN
            if now == self.old
            else RequestState.DONE
            if now == self.goal
            else RequestState.CANCELLED
        )
        require(state == known, f"configuration {now.num} is in force, and its request is called {state}")
        history = [past.config for past in await self.control.history(self.old.num)]
        require(history == [self.old, now][: now.num - self.old.num + 1], f"the history has {history}")
        await self.check_keys(now)
        if now != self.old:
            require((again := await self.ask(END_S)) == outcome, f"the same request again is told {again}")
        if self.is_paused():
            await self.check_waking(await self.move_all_away_and_back(now))

    async def move_all_away_and_back(self, config: ShardConfig) -> ShardConfig:
        """Make later changes, after which each shard is where the paused leader last saw it. A late step can do harm
        only there."""
        if 2 not in config.groups:
            await self.control.join({2: self.cluster.group(2)._addresses}, deadline_s=END_S)
        for shard, home in enumerate(self.old.shards):
            for gid in (3 - home, home):
                await self.control.move(shard, gid, deadline_s=END_S)
            await self.write(shard)
        await self.until(self.is_over, "the successor's changes or their cleanup do not end")
        return self.in_force()

    async def check_waking(self, config: ShardConfig) -> None:
        """The old leader wakes up with a query waiting for it, and later leads again."""
        old_leader = self.controllers.peers[self.leader]
        self.world.net.later(0.05, old_leader.host.resume)
        with suppress(Unavailable):
            told = await self.cluster.controller_client(peer=old_leader.host.name).query(deadline_s=0.1)
            require(told == config, f"after configuration {config.num}, the old leader answers with {told.num}")
        await trio.sleep(PATIENCE_S)  # for its late requests to arrive
        await self.check_keys(config)
        while (leader := await self.controllers.wait_leader()) != self.leader:
            node = self.controllers.peers[leader].node
            node.core.transfer(self.leader, node.clock())
            await trio.sleep(0.1)
        try:
            num = await self.control.move(0, 3 - config.shards[0], deadline_s=END_S)
        except Maybe:
            raise CheckFailed("the old leader leads again, and does not end a move") from None
        require(num == config.num + 1, f"after configuration {config.num}, the old leader makes {num}")
        await self.until(self.is_over, "the old leader's cleanup does not end")
        await self.check_recovered()
        await self.check_keys(self.in_force())

    async def check_recovered(self) -> None:
        """All controllers lose their memory once more, and come back with the configuration that was in force."""
        before = self.in_force()
        self.controllers.crash()
        await settle(self.cluster)
        check_peers(self.cluster)
        found = self.configurations()
        require(
            set(map(ShardConfig.to_json, found.values())) == {before.to_json()},
            f"after {before} the controllers have {found}",
        )

    def in_force(self) -> ShardConfig:
        return self.configurations()[self.leaders()[0]]

    def configurations(self) -> dict[int, ShardConfig]:
        servers = {peer: alive.server for peer, alive in self.controllers.peers.items() if alive.server is not None}
        return {
            peer: read_routing(server.machine, self.controllers.view(peer), self.shards).current
            for peer, server in servers.items()
        }

    def misplaced(self, config: ShardConfig) -> str:
        """Which group does not have exactly its shards. Empty if all do."""
        for gid in (1, 2):
            alive = self.cluster.group(gid).peers[0]
            assert alive.server is not None
            rows = alive.server.machine.shard_table(alive.node.view)
            held = {row.shard: row.state for row in rows if row.state not in ("absent", "deleted")}
            owned = {shard: "serving" for shard, owner in enumerate(config.shards) if owner == gid}
            if held != owned:
                return f"in configuration {config.num} group {gid} owns {sorted(owned)}, and has {held}"
        return ""

    async def check_keys(self, config: ShardConfig) -> None:
        require(not (wrong := self.misplaced(config)), wrong)
        for key, version in self.written.items():
            found = await self.kv.get(key, deadline_s=END_S)
            require(
                (found.value, found.version) == (key, version),
                f"{key!r} was written with version {version}, and is {found}",
            )


class Restart(ChangeRun):
    """A controller crashes in the installation of a snapshot, and misses a leave. Then the moments begin: the other two
    compact their logs, and it starts, finishes that installation, and installs the new snapshot."""

    async def change_with_crash(self) -> None:
        self.behind = min(set(self.controllers.names) - {self.leader})
        name = self.controllers.names[self.behind]
        await self.cluster.kill(name)
        await self.cluster.snapshot(0)
        async with self.cluster.crash_at(name, "snapshot.flip.done"):
            await self.cluster.start(name)
        self.told = await self.ask(END_S)
        leader = self.controllers.peers[self.leader].node
        await self.until(lambda: leader.snapshot_pin is None, "the leader does not give up the first snapshot")
        await super().change_with_crash()

    async def act(self) -> None:
        await self.cluster.snapshot(0)
        await settle(self.controllers)
        await trio.sleep(0.02)  # the replaced state is deleted afterwards


def run_change(
    change: str,
    shards: int,
    seed: int,
    choose: Choice = lambda moments: None,
    ended: Callable[[ChangeRun | str], None] = lambda result: None,
) -> ChangeRun | str:
    """The run if all is well, or else what is wrong. `ended` gets the same while Trio still runs."""

    async def main() -> ChangeRun | str:
        scheduler.seed(seed)  # as in a simulated world
        result: ChangeRun | str
        try:
            with trio.fail_after(10 * END_S):
                async with trio.open_nursery() as nursery:
                    world = SimWorld(seed, nursery, SimNetwork(sub_rng(seed, "net")), DiskConditions())
                    result = await (Restart if change == "snapshot" else ChangeRun)(world, change, shards, choose).run()
                    nursery.cancel_scope.cancel()
        except Exception as error:  # noqa: BLE001  # tidy: a peer's own error is a finding, too
            first = flatten_exception_group(error)[0]
            result = str(first) if isinstance(first, CheckFailed) else f"{type(first).__name__}: {first}"
        ended(result)
        return result

    with seeded_scheduler(seed) as scheduler:
        return run_virtual(main)
