"""Run one seed, and give the verdict.

In the first phase everything may fail, and nothing that was acknowledged may be lost. In the second phase the faults
are over. In each group a random majority is repaired, and most or all of the rest stays down. Then everything must work
again within a certain time.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from time import process_time

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import CancelMode
from shardkv.ctrler.controller import Controller
from shardkv.errors import KvError, flatten_exception_group
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId
from shardkv.store.engine import StoreError
from shardkv.tools.simulate.backups import BackupOperator, has_backups
from shardkv.tools.simulate.catch_up_deadlines import extend_deadlines_for_catch_up
from shardkv.tools.simulate.clients import FuzzClient, RandomClient, key_name, run_one_shot_clients, unique_value
from shardkv.tools.simulate.config_changes import RandomReconfigurer, SimOperators
from shardkv.tools.simulate.faults import draw_faults
from shardkv.tools.simulate.feature_workload import FeatureWorkload
from shardkv.tools.simulate.ledger import Ledger, RecordingMachine, state_inconsistencies
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters, coverage_labels, draw_parameters
from shardkv.tools.simulate.phases.catch_up import CatchUpPhase, choose_peer_to_restart
from shardkv.tools.simulate.phases.order import COSTLY_PHASES, FINAL_PHASES, PHASES, Phase, PhaseContext, phases_until
from shardkv.tools.simulate.upgrade import UpgradeOperator
from shardkv.tools.testkit.history.history import History, Op
from shardkv.tools.testkit.history.linearizability import HistoryBroken, Verdict, VersionedModel
from shardkv.tools.testkit.history.linearizability import judge as judge_history
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, SimHost
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate, sub_rng

FAULT_PHASE_MIN_S = 15.0
FAULT_PHASE_MAX_S = 300.0
FAULT_PHASE_MIN_OPERATIONS = 200
POST_FAULT_STEP_LIMIT_S = 40.0
"""The basic time limit in virtual seconds for each step after the faults. See also
`STEP_LIMIT_EXTRA_COMMIT_TIMES`."""
STEP_LIMIT_EXTRA_COMMIT_TIMES = 200
"""How many commit times are added to `POST_FAULT_STEP_LIMIT_S`. Shards move in small pages, and on slow disks each page
takes 0.4 s."""
RUN_MAX_VIRTUAL_S = 600.0
"""The limit in virtual seconds for all phases together; `FINAL_PHASES` get as much again. No limit counts the time
granted by `shardkv.tools.simulate.catch_up_deadlines`."""
RUN_MAX_CPU_S = 300.0
"""The CPU time limit of one seed. A seed that needs more has stopped advancing virtual time, and would never end."""

VERDICT_PASSED, VERDICT_VIOLATION, VERDICT_NO_CONVERGENCE, VERDICT_UNEXPECTED_EXCEPTION = (
    "passed",
    "violation",
    "no convergence",
    "crash",
)


class NoConvergence(Exception):
    """The cluster did not recover in time after the faults. The text says what was missing."""


@dataclass
class SeedOutcome:
    """The result of a seed. `check` is the name of the exception class that ended a failed run. `virtual_s` and `cpu_s`
    say how long the run took."""

    seed: int
    verdict: str = VERDICT_PASSED
    check: str = ""
    text: str = ""
    shape: str = ""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    operations: int = 0
    steps: int = 0
    trace: str = ""
    marks: dict[str, int] = field(default_factory=dict)


def run_seed(
    seed: int, *, invariants: bool = True, story: Callable[[SeedRun], None] | None = None, until: str | None = None
) -> SeedOutcome:
    """Run a seed. With `invariants=False`, Raft's invariants, the ledger's rules and the configurations are not
    checked; the clients' history, the time limits and the phases' own checks still are. `story` is called with the run
    before it begins. With `until`, the run ends after that phase (see `phases_until`). Up to there it is the same as
    the whole run, and its logs and history are still checked."""
    phases = (PHASES, FINAL_PHASES) if until is None else (phases_until(until), ())
    outcome = SeedOutcome(seed)
    began = process_time()
    try:
        simulate(
            lambda world: SeedRun(world, outcome, invariants, story).run(*phases),
            seed=seed,
            limit_s=10 * RUN_MAX_VIRTUAL_S,  # the run's own limit comes first, and says what was missing
            tcp=draw_parameters(seed).tcp,
        )
    except BaseException as group:  # tidy: any exception is the result of the seed
        if isinstance(group, KeyboardInterrupt):
            raise
        record_failure(outcome, group)
    outcome.cpu_s = process_time() - began
    return outcome


@contextmanager
def _cpu_time_limit(cpu_s: float) -> Iterator[None]:
    """Cancel the block after `cpu_s` seconds of CPU time, and raise `NoConvergence`. Outside the main thread there is
    no limit, because only that thread receives signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    scope = trio.CancelScope()
    soon = trio.lowlevel.current_trio_token().run_sync_soon
    late = NoConvergence(f"no end after {cpu_s:g} s of CPU time")

    def over(number: int, frame: object) -> None:
        if scope.cancel_called:
            raise late  # second signal: the code never reached a checkpoint to be cancelled at
        soon(scope.cancel)

    before = signal.signal(signal.SIGPROF, over)
    signal.setitimer(signal.ITIMER_PROF, cpu_s, RUN_MAX_CPU_S)
    try:
        with scope:
            yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    if scope.cancelled_caught:
        raise late


def record_failure(outcome: SeedOutcome, error: BaseException) -> None:
    """Store in `outcome` the verdict and message for the exception `error` that ended a run. Of several exceptions, a
    failed assertion takes priority."""
    errors = flatten_exception_group(error)
    worst = next((e for e in errors if isinstance(e, AssertionError)), errors[0])
    outcome.text = f"{type(worst).__name__}: {worst}"
    outcome.check = type(worst).__name__
    if isinstance(worst, AssertionError):
        outcome.verdict = VERDICT_VIOLATION
    elif isinstance(worst, NoConvergence | trio.TooSlowError):
        outcome.verdict = VERDICT_NO_CONVERGENCE
    else:
        outcome.verdict = VERDICT_UNEXPECTED_EXCEPTION
        where = worst.__traceback__
        while where is not None and where.tb_next is not None:
            where = where.tb_next
        if where is not None:
            outcome.text += f" at {where.tb_frame.f_code.co_qualname}, line {where.tb_lineno}"


class SeedRun:
    """The run of one seed, with its cluster, clients, nemesis and checkers."""

    def __init__(
        self, world: SimWorld, outcome: SeedOutcome, invariants: bool, story: Callable[[SeedRun], None] | None = None
    ) -> None:
        self.world = world
        self.outcome = outcome
        self.invariants = invariants
        self.params: SimParameters = draw_parameters(world.seed)
        faults = draw_faults(world.seed)
        outcome.shape = f"{self.params}; faults: {', '.join(fault.name for fault in faults) or 'none'}"
        self.history = History()
        self._versions_may_jump = False
        self.ledger = Ledger(exactly_once=self.params.sessions, strict=invariants)
        self.watch = world._watch = InvariantMonitor(invariants=invariants)
        self.cluster = self._build_cluster()
        self.clients: list[RandomClient] = []
        on_client_hosts = range(0 if self.params.service else self.params.changers)
        self.reconfigurers = [
            RandomReconfigurer(self.cluster, self.params, world.rng("changer", n)) for n in on_client_hosts
        ]
        self.operators = SimOperators(self.cluster, self.params, world.rng("operators"), lambda: self.nemesis.gone)
        self._first_joins = 0
        """How often the configuration had no group left after the faults."""
        self.nemesis = Nemesis(world, self.cluster, self.params, self.reconfigurers, faults)
        calm = not (self.params.drift or self.params.wall_clocks_apart)
        clocks_agree = calm and all(fault.name != "set a wall clock" for fault in faults)
        self.feature_workload = FeatureWorkload(
            self.cluster,
            world.rng("recipes"),
            self.params.deadline_s,
            clocks_agree,
            self.params.has_write_floods,
            self.params.extra_client_pause_factor,
        )
        self.upgrade = UpgradeOperator(self.cluster, self.nemesis)
        self.backups: BackupOperator | None = None
        self.verdict = Verdict()
        self._awaited = "the cluster is set up"
        self._whole_limit, self._step_limit = trio.CancelScope(), trio.CancelScope()
        self._step_s = 0.0
        if story is not None:
            story(self)

    def _build_cluster(self) -> SimCluster:
        params, ledger = self.params, self.ledger
        cluster = SimCluster(
            self.world,
            controllers=params.controllers,
            store=params.store,
            replicas=params.replicas,
            shards=params.shards,
            service=params.service,
            config=params.raft,
            limits=params.limits,
            lease_reads=params.lease_reads,
            sessions_max=params.sessions_max,
            store_sessions=params.store_sessions,
            page_bytes=params.page_bytes,
            forming=params.forming,
            machine_of=lambda shards, gid: RecordingMachine(shards, gid, ledger),
            level=params.old_level if params.upgrade else HIGHEST_LEVEL,
        )
        for gid in range(1, params.groups + 1):
            cluster.group(gid)
        for group in cluster._raft_groups():
            group._mixes_timeouts = params.mixed_timeouts
        if params.wrong_addresses:
            cluster._wrong_addresses = addresses_with_one_wrong_peer(cluster, sub_rng(params.seed, "wrong addresses"))
        for name in [name for group in (*cluster._groups.values(), cluster.store) for name in group.names.values()]:
            if params.drift:
                self.world._clocks[name] = drifting_clock(
                    sub_rng(params.seed, "clock", name), params.drift, self.world.now
                )
            if params.wall_clocks_apart:
                self.world.wall_offsets_s[name] = random_wall_offset_s(sub_rng(params.seed, "wall clock", name))
        return cluster

    # --- the phases -----------------------------------------------------------------------------------------------

    async def run(self, phases: Sequence[Phase] = PHASES, afterwards: Sequence[Phase] = FINAL_PHASES) -> None:
        """Run the faults, the recovery and `phases`, check the logs and the history, and then run the phases
        `afterwards`. Raise an exception if a check fails."""
        self.world._disk_conditions = self.params.disk
        self.world._turns_at_once = self.params.turns_at_once
        missing = None
        try:
            with _cpu_time_limit(RUN_MAX_CPU_S), trio.fail_after(RUN_MAX_VIRTUAL_S) as self._whole_limit:
                await self._start_cluster_and_clients()
                await self._run_safety_phase()
                await self._run_liveness_phase()
                await self._run_last_phases(phases)
                self._check_end()
                # The final phases run a new cluster, and get a time budget of their own.
                self._whole_limit.deadline += RUN_MAX_VIRTUAL_S
                await self._run_last_phases(afterwards)
        except* trio.TooSlowError:  # `wait_leader` raises this too, at its own limit
            missing = self._no_convergence_error(f"at {self.world.now():.0f} virtual s")
        finally:
            self._record_statistics()
        if missing is not None:
            raise missing

    async def _start_cluster_and_clients(self) -> None:
        cluster = self.cluster
        for group in cluster._groups.values():
            group.start()
        await cluster._set_up(cluster._controller().controller)
        if self.params.rows:
            row = b".".rjust(max(20, self.params.value_bytes), b".")
            await cluster.client(own_controller=True).put_many({f"row{n}": row for n in range(self.params.rows)})
        if self.params.service:
            await self.operators.begin()
        # The network becomes unreliable only after the setup.
        self.world.net.conditions = self.params.net
        for number in range(self.params.clients):
            client = cluster.client(sessions=self.params.sessions, resend=self.params.resend)
            rng = self.world.rng("client", number)
            self.clients.append(
                RandomClient(f"c{number}", client, self.params, self.history, rng, self._trace_client_event)
            )

    def _trace_client_event(self, client: str, text: str) -> None:
        self.world._trace.add("client", self.world.now(), client, text)

    async def _run_safety_phase(self) -> None:
        """Run the first phase, with faults, configuration changes and clients all at once.

        It ends when both `FAULT_PHASE_MIN_S` and `FAULT_PHASE_MIN_OPERATIONS` are reached, or earlier after
        `SimParameters.events` trace events, or after `FAULT_PHASE_MAX_S`.
        """
        began, trace = self.world.now(), self.world._trace
        most = trace.count + self.params.events
        self._awaited = "the first phase is over"
        async with trio.open_nursery() as nursery:
            tasks = [client.run for client in self.clients] + [changer.run for changer in self.reconfigurers]
            for task in (*tasks, self.nemesis.run, self._compare_replicas):
                nursery.start_soon(task)
            if self.params.service:
                nursery.start_soon(self.operators.run)
            if self.params.liar > Role.NOBODY:
                nursery.start_soon(self._new_fuzz_client("liar", self.params.liar).run)
                nursery.start_soon(self._new_fuzz_client("stranger", Role.NOBODY).run)
            if self.params.recipes:
                nursery.start_soon(self.feature_workload.run)
            if self.params.upgrade:
                nursery.start_soon(self.upgrade.run_during_faults, self.world.rng("upgrade"), FAULT_PHASE_MIN_S)
            if has_backups(self.params.seed):
                self.backups = BackupOperator(self.nemesis, self.history, self.ledger)
                nursery.start_soon(self.backups.run_during_faults)
            if self.params.crowd:
                nursery.start_soon(run_one_shot_clients, self.clients[0].client, self.params, self.world.rng("crowd"))
            while self.world.now() - began < FAULT_PHASE_MAX_S and trace.count < most:
                await trio.sleep(0.5)
                enough = sum(client.ops for client in self.clients) >= FAULT_PHASE_MIN_OPERATIONS
                if enough and self.world.now() - began >= FAULT_PHASE_MIN_S:
                    break
            nursery.cancel_scope.cancel()

    def _new_fuzz_client(self, name: str, role: Role) -> FuzzClient:
        host = self.cluster._client_host()
        host.role = role
        groups = {
            group._gid: tuple(group.names.values()) for group in (*self.cluster._groups.values(), self.cluster.store)
        }
        return FuzzClient(
            self.world.net.rpc(host), groups, self.world.rng(name), role, self.params.extra_client_pause_factor
        )

    async def _compare_replicas(self) -> None:
        """Periodically compare the state hashes of peers that have applied the same entries, until cancelled."""
        hashed: dict[SimHost, LogId] = {}
        while True:
            await trio.sleep(0.21)
            for group in self.nemesis.groups():
                for peer in group.peers.values():
                    rsm = peer.node.rsm
                    if hashed.get(peer.host) != rsm.applied and not self.nemesis.is_lost_or_damaged(peer.host.name):
                        hashed[peer.host] = rsm.applied
                        self.ledger.check_state_hash(group._gid, rsm.applied, rsm.state_hash())

    async def _run_liveness_phase(self) -> None:
        """Run the second phase: end the faults, keep only a random majority of each group running (one peer more with
        `full_leaders`), and check that the cluster works again in time."""
        rng = self.world.rng("liveness")
        self.nemesis.faults_ended = True
        self.world.net.heal()
        self.world.net.links.clear()
        self.world.net.conditions = RELIABLE
        for group in self.nemesis.groups():
            self._keep_a_quorum(group, rng)
            group._died.clear()
        if not isinstance(self.cluster.store, SimGroup):
            self.cluster.store.start()
        await self._run_with_deadline("every group has a leader", self._wait_for_leaders)
        controller = self.cluster._controller().controller
        await self._run_with_deadline("the running change is finished", lambda: self._finish_pending_change(controller))
        if self.params.upgrade:
            await self._run_with_deadline("the upgrade is finished", self._finish_upgrade)
        await self._run_with_deadline("a group is there", lambda: self._ensure_one_group(controller))
        await self._run_with_deadline(
            "every key can be read and written", lambda: self._wait_until_keys_served(controller)
        )
        if self.params.recipes and not self.nemesis.gone:
            await self._run_with_deadline("a watch shows what is stored", self.feature_workload.check)
        await self._run_with_deadline("what moved away is deleted", lambda: self._wait_for_shard_cleanup(controller))
        if self.params.returning:
            await self._run_with_deadline("a peer that was away has caught up", lambda: self._run_catch_up_phase(rng))
        self._awaited = "the history of the configurations can be read"
        await self._check_configurations(controller)
        for group in self.nemesis.groups():
            for number, peer in sorted(group.peers.items()):
                if isinstance(peer.machine, VersionedMachine):
                    wrong = list(state_inconsistencies(peer.machine, peer.node.view))
                    self._require(not wrong, f"peer {number} of group {group._gid}: {wrong}")

    async def _run_last_phases(self, phases: Sequence[Phase]) -> None:
        context = PhaseContext(
            self.nemesis,
            self.clients,
            self.ledger,
            self.backups,
            self._use_every_key,
            self._reset_deadline,
            self._extend,
        )
        for phase in phases:
            if phase in COSTLY_PHASES and self.world._trace.count > 2 * self.params.events:
                continue
            for what, step in phase(context):
                await self._run_with_deadline(what, step)

    def _keep_a_quorum(self, group: SimGroup, rng: Random) -> None:
        good = [peer for peer, name in sorted(group.names.items()) if not self.nemesis.is_lost_or_damaged(name)]
        kept = set(rng.sample(good, group._membership.quorum))
        if self.params.full_leaders:  # the others must be a majority without the leader
            kept.update([peer for peer in good if peer not in kept][:1])
        for peer in sorted(group.names):
            if peer not in kept:
                group.crash(peer)
                continue
            before = group.peers.get(peer)
            if before is not None and (before.log.stuck() or before.state.stuck()):
                group.crash(peer)  # its disk hangs, so it would end in the middle of this phase
            if peer not in group.peers:
                group.start(peer)
            alive = group.peers[peer]
            alive.log.conditions = alive.state.conditions = self.params.disk
            alive.host.resume()  # only now: the peer may begin a commit in this call, which must not hang or fail
            alive._fill_disk(None)

    async def _run_with_deadline(self, what: str, wait: Callable[[], Awaitable[None]]) -> None:
        self._awaited, self._step_limit = what, trio.CancelScope()
        self._reset_deadline()
        with self._step_limit as scope, extend_deadlines_for_catch_up(self.nemesis, [scope, self._whole_limit]):
            await wait()
        if scope.cancelled_caught:
            raise self._no_convergence_error(f"{self._step_s:.0f} s after the last fault")

    def _reset_deadline(self) -> None:
        self._step_s = (
            POST_FAULT_STEP_LIMIT_S
            + (STEP_LIMIT_EXTRA_COMMIT_TIMES + 2 * self._max_uncommitted()) * self.params.disk.commit_s[1]
        )
        self._step_limit.deadline = trio.current_time() + self._step_s

    def _extend(self, seconds: float) -> None:
        self._step_limit.deadline += seconds
        self._whole_limit.deadline += seconds

    def _no_convergence_error(self, when: str) -> NoConvergence:
        """Return an error that says what the run was waiting for at the time `when`, which groups have no leader, and
        which peers have died."""
        parts = [f"{when} it is not so that {self._awaited}"]
        for group in self.nemesis.groups():
            if group._leader_with_quorum() is None:
                states = {group.names[number]: peer.node.core.state for number, peer in sorted(group.peers.items())}
                up = [
                    f"{name} is {state.role_name.name.lower()} in term {state.term}" for name, state in states.items()
                ]
                parts.append(f"group {group._gid} has no leader, and {len(up)} of {len(group.names)} peers run: {up}")
        died = [f"{g.names[p]}: {e}" for g in self.nemesis.groups() for p, e in g._died]
        return NoConvergence("; ".join([*parts, f"died: {died[:3]}"]))

    def _max_uncommitted(self) -> int:
        """Return the largest number of uncommitted entries on any peer. It can be large, because some worlds save one
        entry at a time while clients keep writing."""
        cores = [peer.node.core.state for group in self.nemesis.groups() for peer in group.peers.values()]
        return max(core.log.last.index - core.commit for core in cores)

    async def _wait_for_leaders(self) -> None:
        """Wait until each group has a leader. In worlds with `full_leaders`, then make that leader short of space, so
        that another peer must take over.

        That is done only if the other running peers are a majority. Otherwise it would be right to refuse writes
        forever.
        """
        for group in self.nemesis.groups():
            node = group.peers[await group.wait_leader(POST_FAULT_STEP_LIMIT_S + 1)].node
            if self.params.full_leaders and len(group.peers) > group._membership.quorum:
                node.no_space = True

    async def _finish_pending_change(self, controller: Controller) -> None:
        """Wait until no configuration change is running. Controller peers finish it by themselves; in other worlds the
        new `controller` does."""
        client = self.cluster.controller_client()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_stuck_changes)
            running = True
            while running:
                with suppress(KvError):
                    if self.params.service:
                        routing = await client.routing(deadline_s=5.0)
                    else:
                        await controller.init_controller()
                        routing = await controller.query()
                    running = routing.next is not None
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()

    async def _finish_upgrade(self) -> None:
        """Finish the upgrade, and meanwhile cancel changes that are stuck on a lost group.

        An upgrade waits for the running change. A change that was requested during the faults may be posted only now,
        and may wait for a group that is permanently down.
        """

        async def operator() -> None:
            while True:
                await self._cancel_stuck_changes()

        if not self.nemesis.gone:
            await self.upgrade.finish()
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operator)
            await self.upgrade.finish()
            nursery.cancel_scope.cancel()

    async def _cancel_stuck_changes(self) -> None:
        """Look twice, 3 s apart, for a change that includes a group that is down for good, and cancel it, the second
        time with `ACCEPT_LOSS`. A cancel that fails is tried again: the controllers' leader may still be short of
        space."""
        controller = self.cluster._controller().controller
        steps = [CancelMode.YES, CancelMode.ACCEPT_LOSS]
        while steps:
            await trio.sleep(3.0)
            change = (await controller.read_state()).running
            with suppress(KvError):
                if change is not None and self.nemesis.gone & change.config.groups.keys():
                    # A shard that the lost group may have served gets a version floor.
                    if steps[0] is CancelMode.ACCEPT_LOSS and change.installs:
                        self._versions_may_jump = True
                    await controller.cancel(steps[0], num=change.config.num)
                del steps[0]

    async def _wait_for_shard_cleanup(self, controller: Controller) -> None:
        """Wait until every surviving group has deleted its frozen and half-copied shards, even if other groups are
        lost."""
        for group in self.cluster._groups.values():
            while group._gid not in self.nemesis.gone:
                leader = group.peers[await group.wait_leader(POST_FAULT_STEP_LIMIT_S + 1)]
                if not self.nemesis.shard_states(leader) & {State.STAGING, State.FROZEN}:
                    break
                with suppress(KvError):  # a leader without space hands over first
                    await controller.cleaner.clean()
                await trio.sleep(0.1)

    async def _ensure_one_group(self, controller: Controller) -> None:
        """Join a group if the configuration has none. That can happen when two controllers each remove one."""
        gid = min(self.cluster._groups.keys() - self.nemesis.gone)
        while True:
            with suppress(KvError):
                if (await controller.current())[0].groups:
                    return
                await controller.join({gid: self.cluster._servers(gid)})
                self._first_joins += 1

    async def _run_catch_up_phase(self, rng: Random) -> None:
        found = choose_peer_to_restart(self.nemesis.groups(), self.nemesis.lost | self.nemesis.damaged, rng)
        if found is not None:
            await CatchUpPhase(self.world, *found, small_disk=self.params.small_disk).run()
            self.nemesis.record_event("a peer returned under load")

    async def _wait_until_keys_served(self, controller: Controller) -> None:
        """Wait until each client has read and written each key.

        After a cancelled change, a shard's source may not know yet that it keeps the shard. Controller peers tell it
        when they clean up; in other worlds `controller` does.
        """
        async with trio.open_nursery() as nursery:
            if not self.params.service:
                nursery.start_soon(self._clean_up, controller)
            await self._use_every_key()
            nursery.cancel_scope.cancel()

    async def _clean_up(self, controller: Controller) -> None:
        while True:
            with suppress(KvError):
                await controller.cleaner.clean()
            await trio.sleep(1.0)

    async def _use_every_key(self) -> None:
        for client in self.clients:
            for number in range(self.params.keys):
                while not await client.get(key_name(number)):
                    pass
                client.ops += 1
                while not await client.put(key_name(number), unique_value(self.params, client.name, client.ops), None):
                    client.ops += 1

    # --- the verdict ----------------------------------------------------------------------------------------------

    async def _check_configurations(self, controller: Controller) -> None:
        """Check that the history of configurations has no gap, that each follows from the one before, and that callers
        were told the truth about their changes."""
        current, _ = await controller.current()
        pasts = await controller.history(1, current.num)
        history = [past.config for past in pasts]
        require = self._require
        require([c.num for c in history] == list(range(1, current.num + 1)), f"numbers {[c.num for c in history]}")
        require(not history or history[-1] == current, f"the last of the history is not the one in force: {current}")
        for before, after in pairwise(history):
            require(is_valid_next_config(before, after), f"{after} does not follow from {before}")
        if self.params.service and self.invariants:
            await self.operators.check()

    def _require(self, holds: bool, text: str) -> None:
        if self.invariants and not holds:
            raise ConfigurationsBroken(text)

    def _check_end(self) -> None:
        for group in self.nemesis.groups():
            self.watch.check_logs(group._gid, [p.node.core for p in group.peers.values()])
            for peer, error in group._died:
                if not isinstance(error, StoreError):
                    raise error
                assert self.nemesis.is_lost_or_damaged(group.names[peer]), f"{group.names[peer]} died in peace: {error}"
        self.verdict = judge_history(self.resolved_history(), VersionedModel(jumps=self._versions_may_jump))
        if self.verdict.verdict != "ok":
            raise HistoryBroken(self.verdict)

    def resolved_history(self) -> list[Op]:
        """Return the clients' history, with each put of unknown outcome resolved from the ledger. Deletes stay unknown,
        because the ledger does not record them."""
        for number, op in enumerate(self.history.ops):
            if op.op == "put" and op.result == "maybe" and op.value is not None:
                version = self.ledger.versions.get((op.key, op.value))
                self.history.settle(number, version is not None, version)
        return self.history.ops

    def _record_statistics(self) -> None:
        outcome = self.outcome
        outcome.virtual_s = self.world.now()
        outcome.operations = len(self.history.ops)
        outcome.steps = self.watch.steps
        outcome.trace = self.world._trace.hexdigest()
        marks = {f"fault: {name}": count for name, count in self.nemesis.marks.items()}
        marks |= {f"core: {name}": count for name, count in self.watch.marks.items()}
        marks |= {f"world: {name}": 1 for name in coverage_labels(self.params)}
        for name, count in self.ledger.shard_move_labels().items():
            marks[name] = marks.get(name, 0) + count
        if self.feature_workload.watch_resets:
            marks["client: watch reset"] = self.feature_workload.watch_resets
        for changer in self.reconfigurers:
            for name, count in changer.done.items():
                marks[f"change: {name}"] = marks.get(f"change: {name}", 0) + count
        marks |= self.operators.marks()
        if self._first_joins:
            marks["change: join of the first, again"] = self._first_joins
        for op in self.history.ops:
            marks[f"client: {op.op} {op.result}"] = marks.get(f"client: {op.op} {op.result}", 0) + 1
        outcome.marks = dict(sorted(marks.items()))


class ConfigurationsBroken(AssertionError):
    """The history of configurations is wrong, or a peer's state is inconsistent."""


def is_valid_next_config(before: ShardConfig, after: ShardConfig) -> bool:
    """Return whether one join, leave or move leads from `before` to `after`. A cancelled change may have been carried
    out only in part."""
    joined = {gid: names for gid, names in after.groups.items() if gid not in before.groups}
    left = [gid for gid in before.groups if gid not in after.groups]
    stay = [shard for shard, gid in enumerate(after.shards) if gid == before.shards[shard]]
    if not joined and not left:
        moved = len(after.shards) - len(stay)
        if moved <= 1:
            return after.groups == before.groups and after.num == before.num + 1
        # Several shards moved, but no group joined or left: this can only be a leave that was cancelled halfway.
        left = sorted({gid for gid, now in zip(before.shards, after.shards, strict=True) if gid != now})
    if (joined and left) or len(left) > 1:
        return False
    made = before.join(joined) if joined else before.leave(left)
    return after in (made, made.keeping(before, stay))


def addresses_with_one_wrong_peer(cluster: SimCluster, rng: Random) -> dict[int, tuple[str, ...]]:
    """Return address lists by gid in which one address is replaced by that of a peer of another group. The remaining
    addresses suffice, because each peer knows its leader."""
    listed = {}
    for gid, group in cluster._groups.items():
        strangers = [name for other in cluster._groups.values() if other is not group for name in other._addresses]
        if strangers and len(group._addresses) > 1:
            addresses = list(group._addresses)
            addresses[rng.randrange(len(addresses))] = rng.choice(strangers)
            listed[gid] = tuple(addresses)
    return listed


def random_wall_offset_s(rng: Random) -> float:
    """Draw the error of a wall clock in seconds: none, a few seconds, up to a year, or a clock that was never set
    (1970)."""
    return rng.choice((0.0, rng.uniform(-5, 5), rng.uniform(-3e7, 3e7), -2e9))


def drifting_clock(rng: Random, most: float, now: Callable[[], float]) -> Callable[[], float]:
    """Return a clock based on `now` that has a random offset, and runs fast or slow by up to the fraction `most`."""
    speed, offset = 1 + rng.uniform(-most, most), rng.uniform(0, 1000)
    return lambda: offset + speed * now()
