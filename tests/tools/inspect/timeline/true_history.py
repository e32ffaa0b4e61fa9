"""Play a random history of mostly idle controllers, and record what really happens, without a look at any journal."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from random import Random

import trio

from shardkv.raftlog.state import Leader
from shardkv.tools.cluster.files.claim import REMOVED_PEER_SUFFIX, REPLACED_PEER_SUFFIX
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor, MonitoredCore
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.tools.testkit.world.base.current import unpatched
from shardkv.wire.protocol import Method
from tests.support.disks import write_event_log

FAULTS = ("restart", "stop", "pause", "cut_off", "kill_unseen", "blackout", "replace", "remove", "kill_successor")
OUTAGES = ("kill_two", "stop_two", "pause_two", "split", "shut_down")
GROUP_CRASHES = ("blackout", "kill_in_turn", "crash_loop")
LAST_OUTAGES = ("kill_two", "pause_two", "split")
"""The outages in the middle of which a history may end."""
SAMPLE_S = 0.1


def crash_faults(seed: int) -> tuple[str, ...]:
    """Choose a short history: some fault, the crash of a whole group, and an outage that may last to the end."""
    rng = Random(seed)
    before = rng.choice(("restart", "stop", "cut_off", "crash_shard_group", "crash_shard_group", *OUTAGES))
    ending = [f"end_in:{rng.choice(LAST_OUTAGES)}"] if seed % 2 else []
    return before, GROUP_CRASHES[seed % 3], *ending


class HistoryEnds(Exception):
    """Ends a history in the middle of an outage."""


@dataclass
class TrueEvent:
    """`key` tells it from others of its kind in one run. It is `saved` when the peer's log was written after it."""

    kind: str
    time_ms: int
    key: object = None
    saved: bool = True
    needs_index: int = 0


@dataclass
class ControllerRun:
    """A controller from a start to its end. `disk` is the directory that has its journal in the end, if any has."""

    peer: str
    disk: str | None
    boot: int
    committed_before: int
    facts: list[TrueEvent]
    log: dict[int, int] = field(default_factory=dict)
    reached: dict[int, int] = field(default_factory=dict)
    """When its log first ended at each index with an entry of the present term."""
    witnessed: bool = False
    """It was killed while the others ran, and they have written to their disks since."""
    died_unseen: bool = False
    """It was killed while the others were paused, so no disk may tell that from a pause."""
    error: str = ""
    """What it logged when it ended."""
    recovers: bool = False
    """It has followed a leader after a restart, and has written to its disk since."""


class History:
    """The faults of one seed, and the truth about them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.runs: dict[MonitoredCore, ControllerRun] = {}
        self.changes: dict[int, tuple[int, int]] = {}
        """By the number of a configuration: when it was asked for, and when the answer came."""
        self.committed_terms: set[int] = set()
        self.outages: list[list[float]] = []
        """From when to when no leader could commit."""
        self.proved: list[int] = []
        """A time within each long outage of which the disks must have a record."""
        self.shutdowns: list[int] = []
        self.blackouts: list[int] = []
        self.removed_ms: dict[str, int] = {}
        """From when each removed peer was no voter."""
        self._silent: set[str] = set()
        """The peers that are paused or cut off."""
        self.event_logs: dict[str, list[dict]] = {}
        """What real peers would have written to logs/, for those that have ended with an error."""
        self.shard_outages: list[tuple[int, int]] = []
        """When the only peer of group 1 was killed, and when it was started again."""
        self._ends_in_outage = False
        self.end_ms = inf
        """When the last controllers were killed."""

    def play(self, seed: int, monkeypatch, faults: tuple[str, ...] = ()) -> None:
        """Play five random faults and an outage, or else these `faults`, which strike the leader and lose no disk."""
        self.chosen = faults
        start = MonitoredCore.__init__

        def look(core):
            self._observe_core(core)

        def start_and_look(core, *args):
            start(core, *args)
            look(core)

        with monkeypatch.context() as patch:
            patch.setattr(MonitoredCore, "__init__", start_and_look)
            patch.setattr(MonitoredCore, "_check_step", look)
            simulate(self._run_scenario, seed=seed, tcp=True)

    # --- the record
    # ----------------------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return self.world._wall_ms("")

    def _observe_core(self, core: MonitoredCore) -> None:
        if core._gid:
            return
        state, now_ms = core.state, self._now_ms()
        if core not in self.runs:
            name, committed = f"server-0-{state.me}", max((one.state.commit for one in self.runs), default=0)
            self.runs[core] = ControllerRun(name, name, state.boot, committed, [TrueEvent("start", now_ms)])
        run = self.runs[core]
        if isinstance(state.role, Leader) and all(fact.key != state.term for fact in run.facts):
            run.facts.append(TrueEvent("leader", now_ms, state.term, False, state.role.term_start))
        if run.log.get(state.log.last.index) != state.log.last.term:
            log = {
                index: state.log.term_at(index) for index in range(state.log.base.index + 1, state.log.last.index + 1)
            }
            gone = [index for index, term in run.log.items() if log.get(index, term) != term]
            if gone:
                run.facts.append(TrueEvent("truncation", now_ms, (gone[0], max(run.log)), False, gone[0]))
            run.log = log
        if state.log.last.term == state.term:
            run.reached.setdefault(state.log.last.index, now_ms)
        for fact in run.facts:
            fact.saved |= state.durability.stable >= fact.needs_index
        self.committed_terms.add(state.log.term_at(state.commit))

    def _can_commit(self) -> bool:
        group = self.cluster._group(0)
        able = {peer: one.node.core.state for peer, one in group.peers.items() if group.names[peer] not in self._silent}
        for state in able.values():
            if isinstance(state.role, Leader) and state.commit >= state.role.term_start:
                members = state.log.membership
                if (
                    sum(peer in members.voting and one.term <= state.term for peer, one in able.items())
                    >= members.quorum
                ):
                    return True
        return False

    async def _watch_service(self) -> None:
        while True:
            is_out = bool(self.outages) and self.outages[-1][1] == inf
            if self._can_commit() == is_out:
                if is_out:
                    self.outages[-1][1] = self._now_ms()
                else:
                    self.outages.append([self._now_ms(), inf])
            await trio.sleep(SAMPLE_S)

    def _run_of(self, name: str) -> ControllerRun:
        return [run for run in self.runs.values() if run.peer == name][-1]

    # --- the faults
    # ----------------------------------------------------------------------------------------------------

    async def _run_scenario(self, world) -> None:
        self.world, self.rng, world._watch = world, world.rng("history"), InvariantMonitor(invariants=False)
        self.cluster = await start_cluster(world, groups=2, replicas=1, shards=2)
        self.control = self.cluster.controller_client()
        world._nursery.start_soon(self._watch_service)
        faults = self.chosen or [*self.rng.sample(FAULTS, 5), world.rng("outage").choice(OUTAGES)]
        with suppress(HistoryEnds):
            await self._play_faults(faults)
            await self._idle()
        self.end_ms = self._now_ms()
        for name in self.cluster.addresses(0):
            if self._run_of(name).facts[-1].kind != "crash":
                await self._kill(name)
        with unpatched():
            write_directories(self.cluster._raft_groups(), self.folder)
            for name, events in self.event_logs.items():
                write_event_log(self.folder, name, *events)

    async def _play_faults(self, faults) -> None:
        for fault in faults:
            self._ends_in_outage = fault.startswith("end_in:")
            await self.cluster.settle(0)
            await trio.sleep(self.rng.choice((1.5, 4, 15)) + self.rng.random())
            leader = await self.cluster.leader(0)
            victim = leader if self.chosen else self.rng.choice([leader, leader, *self.cluster.addresses(0)])
            await getattr(self, f"_{fault.removeprefix('end_in:')}")(victim)
            self._silent.clear()

    async def _idle(self) -> None:
        await trio.sleep(self.rng.uniform(3, 8))

    async def _kill(self, name: str) -> ControllerRun:
        run = self._run_of(name)
        run.facts.append(TrueEvent("crash", self._now_ms()))
        await self.cluster.kill(name)
        return run

    async def _change(self) -> None:
        asked_ms, config = self._now_ms(), await self.control.query()
        num = await self.control.move(0, 3 - config.shards[0])
        self.changes[num] = asked_ms, self._now_ms()

    async def _restart(self, name: str) -> None:
        (await self._kill(name)).witnessed = True
        await self._idle()
        await self._change()
        if self.rng.random() < 0.3:
            await self.cluster.snapshot(0)
        await self.cluster.start(name)
        await self._idle()
        await self._change()
        self._run_of(name).recovers = True

    async def _stop(self, name: str) -> None:
        await self._stop_cleanly(name)
        await self._idle()
        await self.cluster.start(name)

    async def _pause(self, name: str) -> None:
        self.cluster.pause(name)
        self._silent.add(name)
        await self._idle()
        if self.rng.random() < 0.5:
            self.cluster.resume(name)
        else:
            await self._kill(name)
            await self.cluster.start(name)

    async def _cut_off(self, name: str) -> None:
        """A leader appends entries that reach nobody. It may outlive the election of its successor."""
        group, peer = self.cluster._find(name)
        self.cluster.isolate(name)
        self._silent.add(name)
        for _ in range(self.rng.randint(1, 3)):
            group.peers[peer].node.compact_to(1 << 30, prepare=True)
        await self._idle()
        if self.rng.random() < 0.5:
            await self._kill(name)
            await self.cluster.start(name)
        self.cluster.heal()

    async def _kill_unseen(self, name: str) -> None:
        """The others are paused, so they get its last messages and miss it only much later."""
        others = [other for other in self.cluster.addresses(0) if other != name]
        for other in others:
            self.cluster.pause(other)
        self._silent.update(others)
        await trio.sleep(self.rng.uniform(0, 1.5))
        (await self._kill(name)).died_unseen = True
        await trio.sleep(10)
        for other in others:
            self.cluster.resume(other)
        self._silent.clear()
        await self._idle()
        await self.cluster.start(name)

    def _pick_two(self, name: str) -> list[str]:
        """This peer and another one, or the two others."""
        others = [other for other in self.cluster.addresses(0) if other != name]
        return self.rng.choice([others, [name, others[0]]])

    async def _long_outage(self) -> None:
        await trio.sleep(4)
        self.proved.append(self._now_ms())
        await self._idle()
        if self._ends_in_outage:
            raise HistoryEnds

    async def _kill_two(self, name: str) -> None:
        for one in (two := self._pick_two(name)):
            await self._kill(one)
        await self._long_outage()
        for one in two:
            await self.cluster.start(one)

    async def _stop_cleanly(self, name: str) -> None:
        await self.cluster.stop(name)
        if name in self.cluster.addresses(0):
            self._run_of(name).facts.append(TrueEvent("stop", self._now_ms()))

    async def _stop_two(self, name: str) -> None:
        for one in (two := self._pick_two(name)):
            await self._stop_cleanly(one)
        await self._long_outage()
        for one in two:
            await self.cluster.start(one)

    async def _pause_two(self, name: str) -> None:
        for one in (two := self._pick_two(name)):
            self.cluster.pause(one)
        self._silent.update(two)
        await self._long_outage()
        for one in two:
            self.cluster.resume(one)

    async def _split(self, name: str) -> None:
        for one in (two := self._pick_two(name)):
            self.cluster.isolate(one)
        self._silent.update(two)
        await self._long_outage()
        self.cluster.heal()
        self._silent.clear()

    async def _shut_down(self, _: str) -> None:
        names = [name for gid in range(3) for name in self.cluster.addresses(gid)]
        for name in self.rng.sample(names, len(names)):
            await self._stop_cleanly(name)
            await trio.sleep(self.rng.uniform(0.1, 1.5))
        self.shutdowns.append(self._now_ms())
        await trio.sleep(20)
        for name in self.rng.sample(names, len(names)):
            await self.cluster.start(name)
            await trio.sleep(self.rng.uniform(0, 1.5))

    async def _blackout(self, _: str) -> None:
        self.blackouts.append(self._now_ms())
        for name in self.cluster.addresses(0):
            await self._kill(name)
        await self._idle()
        for name in self.cluster.addresses(0):
            await self.cluster.start(name)

    async def _kill_in_turn(self, _: str) -> None:
        """The followers die, and then the leader. One peer is back some seconds before the others."""
        leader = await self.cluster.leader(0)
        self.blackouts.append(self._now_ms() + 300)
        names = sorted(self.cluster.addresses(0), key=lambda name: name == leader)
        for name in names:
            await self._kill(name)
            await trio.sleep(0.1)
        for name in self.rng.sample(names, len(names)):
            await self._idle()
            await self.cluster.start(name)

    async def _crash_loop(self, _: str) -> None:
        """All peers log an error and exit, three times. They may live long enough to elect a leader."""
        names = self.cluster.addresses(0)
        for _ in range(3):
            for name in names:
                run = await self._kill(name)
                run.error = f"the disk is on fire at {run.facts[-1].time_ms // 1000}"
                self.event_logs.setdefault(name, []).extend(
                    [
                        {"event": "recovered", "time": run.facts[0].time_ms, "boot": run.boot},
                        {"event": "error", "time": run.facts[-1].time_ms, "text": f"{name}: {run.error}"},
                    ]
                )
            await self._long_outage()
            for name in names:
                self.event_logs[name].append({"event": "imported", "time": self._now_ms()})
                await self.cluster.start(name)
            await trio.sleep(self.rng.choice((0.1, 3)))

    async def _crash_shard_group(self, _: str) -> None:
        killed_ms = self._now_ms()
        await self.cluster.kill("server-1-0")
        await self._idle()
        self.shard_outages.append((killed_ms, self._now_ms()))
        await self.cluster.start("server-1-0")

    async def _kill_successor(self, _: str) -> None:
        """The next leader dies at once, perhaps before it has saved its election."""
        group, first = self.cluster._group(0), await self.cluster.leader(0)
        await self._kill(first)
        await self.world._until(lambda: bool(group.leaders()), 0.0005)
        await self._kill(second := group.names[group.leaders()[0]])
        await self._idle()
        for name in (first, second):
            await self.cluster.start(name)

    async def _replace(self, name: str) -> None:
        await self._kill(name)
        await self._idle()
        self._set_aside(name, name + REPLACED_PEER_SUFFIX if self.chosen or self.rng.random() < 0.7 else None)
        await self.cluster.replace(name)

    async def _remove(self, name: str) -> None:
        await self.cluster.add_peer(0)
        await self._kill(name)
        await self._idle()
        await self._remove_dead_peer(name)

    async def _remove_dead_peer(self, name: str) -> None:
        self._set_aside(name, name + REMOVED_PEER_SUFFIX)
        await self.cluster.remove_peer(name)
        self.removed_ms[name] = self._now_ms()

    async def _remove_after_outages(self, name: str) -> None:
        """A peer dies for good. Later, each of two leaders dies and comes back. Only then is the first peer removed."""
        await self._kill(name)
        for lead_s in (20, 0.7):
            await self.cluster.settle(0)
            await trio.sleep(lead_s)
            await self._kill(leader := await self.cluster.leader(0))
            await self._long_outage()
            await self.cluster.start(leader)
        await self.cluster.settle(0)
        await self.cluster.add_peer(0)
        await self._remove_dead_peer(name)

    async def _remove_new_disk_after_outages(self, name: str) -> None:
        await self._replace_elsewhere(name)
        await self.cluster.settle(0)
        await self._remove_after_outages(name)
        self._name_old_disk_after_its_peer(name)

    async def _remove_learner_after_split(self, name: str) -> None:
        """A learner dies before its promotion, so it has no part in the outage that follows."""
        group = self.cluster._group(0)
        group._add(3, await self.cluster._change_members(group, Method.PEER_ADD, 3, 1))
        self.cluster._members_changed(group)
        await self.world._until(lambda: 3 in group.peers and group.peers[3].node.core.state.term > 1, 0.0002)
        await self._kill("server-0-3")
        await trio.sleep(20)
        await self._split(name)
        await self.cluster.settle(0)
        await self._remove_dead_peer("server-0-3")
        self.removed_ms["server-0-3"] = 0

    async def _replace_elsewhere(self, name: str) -> None:
        """The new disk is on another machine, so the old one is not marked as replaced."""
        await self._kill(name)
        await self._idle()
        self._set_aside(name, f"{name}.old")
        group, peer = self.cluster._find(name)
        # The command sends this request, which the leader records. A simulated `replace` does without it.
        await self.cluster._change_members(group, Method.PEER_REPLACE, peer, group._incarnations[peer] + 1)
        await self.cluster.replace(name)

    async def _replace_elsewhere_split_and_remove(self, name: str) -> None:
        await self._replace_split_and_remove(name, elsewhere=True)
        self._name_old_disk_after_its_peer(name)

    def _name_old_disk_after_its_peer(self, name: str) -> None:
        """`inspect` does so if the directory is not marked. Call this last, when no other disk can take the name."""
        for run in self.runs.values():
            if run.disk == f"{name}.old":
                run.disk = name

    async def _replace_split_and_remove(self, name: str, *, elsewhere: bool = False) -> None:
        """Of a removed peer, only the disk that it had long before the outage is kept."""
        await (self._replace_elsewhere if elsewhere else self._replace)(name)
        await self.cluster.settle(0)
        await trio.sleep(20)
        await self._split(await self.cluster.leader(0))
        await self.cluster.settle(0)
        await self.cluster.add_peer(0)
        await self._kill(name)
        self._set_aside(name, None)
        await self.cluster.remove_peer(name)

    async def _replace_after_outage(self, name: str, *, survivor_too: bool = False) -> None:
        """One peer has long been dead when a second one dies. Only the second comes back with its disk. The first has
        been replaced before."""
        first, second = self._pick_two(name)
        (survivor,) = set(self.cluster.addresses(0)) - {first, second}
        for one in (first, survivor) if survivor_too else (first,):
            await self._kill(one)
            self._set_aside(one, f"{one}.1{REPLACED_PEER_SUFFIX}")
            await self.cluster.replace(one)
            await self.cluster.settle(0)
            await self._idle()
        await self._kill(first)
        await trio.sleep(10)
        await self._kill(second)
        await self._long_outage()
        await self.cluster.start(second)
        await self._idle()
        self._set_aside(first, first + REPLACED_PEER_SUFFIX)
        await self.cluster.replace(first)

    async def _replace_before_and_after_outage(self, name: str) -> None:
        """The peer that survives the outage has an old disk too, which has long been dead."""
        await self._replace_after_outage(name, survivor_too=True)

    async def _remove_at_once(self, name: str) -> None:
        """A peer is removed right after its end, so no disk has a later sign of life of the others."""
        name = self._pick_two(name)[0]
        await self.cluster.add_peer(0)
        await trio.sleep(2)
        await self.rng.choice((self._kill, self._stop_cleanly))(name)
        await trio.sleep(1)
        await self._remove_dead_peer(name)
        await self._idle()

    async def _split_after_blackout(self, name: str) -> None:
        """The new leader leads so briefly that the journals do not prove that it had a majority."""
        await self._blackout(name)
        await self.cluster.settle(0)
        await trio.sleep(1)
        await self._split(await self.cluster.leader(0))

    async def _restart_while_cut_off(self, name: str) -> None:
        """An idle follower asks for votes in vain, and saves nothing when it finds its leader after a restart."""
        follower = next(other for other in self.cluster.addresses(0) if other != name)
        self.cluster.isolate(follower)
        self._silent.add(follower)
        await self._idle()
        await self._kill(follower)
        self.cluster.heal()
        await self.cluster.start(follower)

    async def _replace_twice(self, name: str) -> None:
        """The disk that the peer had during an outage is lost, and only the one before it is kept."""
        follower, other = (other for other in self.cluster.addresses(0) if other != name)
        await self._replace(follower)
        await self.cluster.settle(0)
        await trio.sleep(20)
        await self._change()
        await self._idle()
        for one in (name, other):
            await self._stop_cleanly(one)
        await self._long_outage()
        for one in (name, other):
            await self.cluster.start(one)
        await self._idle()
        await self._kill(follower)
        self._set_aside(follower, None)
        await self.cluster.replace(follower)

    def _set_aside(self, name: str, directory: str | None) -> None:
        """Keep a peer's disk under another name, as the commands do, or lose it."""
        for run in self.runs.values():
            if run.disk == name:
                run.disk = directory
        if directory:
            group, peer = self.cluster._find(name)
            alone = copy(group)
            alone.names = {peer: name}
            with unpatched():
                write_directories([alone], self.folder)[0].rename(self.folder / directory)
