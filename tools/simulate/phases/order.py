"""The last phases of a seed. They come when the faults are over, and the cluster works again.

To add one, write a function that yields its steps, or none in worlds that do not have it, and give it a row in
`PHASES`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from shardkv.tools.simulate.backups import BackupOperator
from shardkv.tools.simulate.clients import RandomClient
from shardkv.tools.simulate.ledger import Ledger
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.phases import (
    controller_rebuild,
    downtime,
    expiry_and_lock_load,
    gray_failures,
    live_move,
    long_absence,
    lost_leader,
    member_race,
    members,
    operator_procedures,
    outage,
    peer_recovery,
    races,
    two_operators,
)
from shardkv.tools.simulate.phases.drills import DRILLS, THREE_GROUP_DRILLS, DrillContext
from shardkv.tools.testkit.sim_cluster.world import SimWorld

DRILL_SEED_SHARE = 0.7
SLOW_DISK_COMMIT_S, SLOW_DISK_MIN_PAGE_BYTES = 0.1, 300
"""On disks whose commits can take longer than `SLOW_DISK_COMMIT_S`, a drill's pages have at least
`SLOW_DISK_MIN_PAGE_BYTES`. A drill may copy a shard twice, and with one record in each page that takes more commits
than a step has time for."""

PhaseSteps = Iterator[tuple[str, Callable[[], Awaitable[None]]]]
"""The steps of a phase in order, each as (what is true when it ends, async function). Each step has its own time
limit."""


@dataclass(frozen=True, slots=True)
class PhaseContext:
    """The parts of a run that the phases use after the faults have ended."""

    nemesis: Nemesis
    clients: Sequence[RandomClient]
    ledger: Ledger
    backups: BackupOperator | None
    use_every_key: Callable[[], Awaitable[None]]
    restart_limit: Callable[[], None]
    """A function that restarts the current step's time limit. A step that first prepares a fault calls it, so that the
    time to recover counts from that fault."""
    extend_limits: Callable[[float], None]
    """A function that adds so many seconds to the limits of the current step and of the run, for a fault that long."""


Phase = Callable[[PhaseContext], PhaseSteps]


def _drill(context: PhaseContext) -> PhaseSteps:
    nemesis, params, cluster = context.nemesis, context.nemesis.params, context.nemesis.cluster
    rng = nemesis.world.rng("drill")
    if rng.random() < DRILL_SEED_SHARE:
        drills = DRILLS
    elif params.groups >= 3:
        drills = THREE_GROUP_DRILLS  # few worlds have three groups, so each of them gets a drill
    else:
        drills = {}
    if params.ends_nearly_full or not drills:
        return
    name = rng.choice(list(drills))
    alive = sorted(cluster._groups.keys() - nemesis.gone)
    drill_context = DrillContext(cluster, cluster._controller().controller, context.ledger, alive, rng)

    async def drill() -> None:
        context.ledger.min_page_bytes = SLOW_DISK_MIN_PAGE_BYTES if params.disk.commit_s[1] > SLOW_DISK_COMMIT_S else 0
        if await drills[name](drill_context):
            nemesis.record_event(name)
        context.ledger.min_page_bytes = 0

    yield name, drill


def _downtime(context: PhaseContext) -> PhaseSteps:
    nemesis = context.nemesis
    if (what := downtime.choose_downtime(nemesis.params.seed)) and not nemesis.params.ends_nearly_full:
        phase = downtime.DowntimePhase(nemesis, nemesis.cluster._controller().controller, nemesis.world.rng("downtime"))
        yield f"keys are read after {what}", partial(phase.run, what)


def _outages(context: PhaseContext) -> PhaseSteps:
    nemesis = context.nemesis
    for what in outage.choose_outages(nemesis.params):
        phase = outage.OutagePhase(nemesis, nemesis.cluster._controller().controller, nemesis.world.rng(what))
        yield f"calls end when {what}", partial(phase.run, what)


def _restores(context: PhaseContext) -> PhaseSteps:
    if (backups := context.backups) is not None:
        yield "there is a backup", backups.choose
        backups.check()
        for name in ("restored once", "restored twice"):
            yield f"a backup is {name}", partial(backups.restore, name.replace(" ", "-"))


def _rebuild(context: PhaseContext) -> PhaseSteps:
    """Yield the steps of the controller rebuild, if the world has one. Worlds with `_operator_procedures` skip it,
    because that phase rebuilds controllers itself."""
    if controller_rebuild.has_rebuild(context.nemesis.params) and not operator_procedures.has_procedures_phase(
        context.nemesis.params
    ):
        phase = controller_rebuild.RebuildPhase(context.nemesis, context.clients, context.nemesis.world.rng("rebuild"))
        yield "the controllers are rebuilt", partial(phase.rebuild, context.restart_limit)
        yield "the old controllers have tried their luck", phase.revive_old_controllers
        yield "the new controllers have moved a shard", phase.use_new_controllers
        yield "every key can be read and written after the rebuild", context.use_every_key


def _members(context: PhaseContext) -> PhaseSteps:
    nemesis = context.nemesis
    drawn = members.has_member_changes(nemesis.params) and not operator_procedures.has_procedures_phase(nemesis.params)
    if drawn and (groups := members.changeable_groups(nemesis)):
        rng = nemesis.world.rng("members")
        yield from members.MembershipPhase(nemesis, rng.choice(groups), context.clients, rng).steps()
        yield "every key can be read and written at the new members", context.use_every_key


def _lost_leader(context: PhaseContext) -> PhaseSteps:
    world, params = context.nemesis.world, context.nemesis.params
    if lost_leader.has_lost_leader_phase(params.seed):
        yield from lost_leader.LostLeaderPhase(
            world, params.raft, world.rng("lost leader"), params.mixed_timeouts
        ).steps()
        context.nemesis.record_event(lost_leader.PHASE_EVENT_NAME)


async def _run_with_old_peers_paused(world: SimWorld, drill: Callable[[], Awaitable[None]]) -> None:
    """Pause all existing peers for good, and run `drill`. Their heartbeats would cost more CPU time than the drill
    itself. Every later phase therefore needs a cluster of its own."""
    await trio.sleep(0.001)  # a peer that was started in this moment has no tasks yet that a pause could hold
    for name, host in world.net.hosts.items():
        if name.startswith("server") and host.alive and not host.paused:
            host.pause()
    await drill()


def _gray_failures(context: PhaseContext) -> PhaseSteps:
    """Yield a step for each of the world's drills from `gray_failures`."""
    world = context.nemesis.world
    for what in gray_failures.choose_gray_failures(context.nemesis.params):
        yield (
            f"a group goes on when {what}",
            partial(_run_with_old_peers_paused, world, partial(gray_failures.run_gray_failure, world, what)),
        )
        context.nemesis.record_event(what)


def _scripted_race(context: PhaseContext) -> PhaseSteps:
    """Yield the step for the world's race from `races`, if it has one."""
    world, hosts = context.nemesis.world, context.nemesis.cluster._hosts
    if what := races.choose_race(context.nemesis.params):
        drill = partial(races.run_race, world, what, hosts, strict=context.ledger.strict)
        yield f"a cluster goes on when {what}", partial(_run_with_old_peers_paused, world, drill)
        context.nemesis.record_event(what)


def _expiry_and_lock_load(context: PhaseContext) -> PhaseSteps:
    """Yield a step for each of the world's loads from `expiry_and_lock_load`."""
    world, hosts = context.nemesis.world, context.nemesis.cluster._hosts
    for what in expiry_and_lock_load.choose_load_scenarios(context.nemesis.params):
        yield (
            f"a group keeps up when {what}",
            partial(
                _run_with_old_peers_paused, world, partial(expiry_and_lock_load.run_load_scenario, world, what, hosts)
            ),
        )
        context.nemesis.record_event(what)


def _live_move(context: PhaseContext) -> PhaseSteps:
    world, rng = context.nemesis.world, context.nemesis.world.rng("live move")
    if rng.random() < live_move.LIVE_MOVE_SEED_SHARE:
        phase = live_move.LiveMovePhase(world, rng, context.ledger.other_moves.append, strict=context.ledger.strict)
        yield "a shard has moved while it was written", partial(_run_with_old_peers_paused, world, phase.run)


def _two_operators(context: PhaseContext) -> PhaseSteps:
    nemesis = context.nemesis
    if what := two_operators.choose_operator_drill(nemesis.params.seed):
        drill = partial(two_operators.run_operator_drill, nemesis.cluster, what)
        yield f"each success has its effect when {what}", partial(_run_with_old_peers_paused, nemesis.world, drill)
        nemesis.record_event(what)


def _member_race(context: PhaseContext) -> PhaseSteps:
    world = context.nemesis.world
    if context.nemesis.params.tcp:
        for number, (what, step) in enumerate(member_race.MemberRace(world, world.rng("member race")).steps()):
            # Pause only before the first step. Later, that would pause this phase's own group too.
            yield what, step if number else partial(_run_with_old_peers_paused, world, step)
        context.nemesis.record_event(member_race.PHASE_EVENT_NAME)


def _peer_recovery(context: PhaseContext) -> PhaseSteps:
    """Yield a step for each of the world's drills from `peer_recovery`."""
    world = context.nemesis.world
    for what in peer_recovery.choose_recovery_drills(context.nemesis.params):
        yield (
            f"a majority serves when {what}",
            partial(_run_with_old_peers_paused, world, partial(peer_recovery.run_recovery_drill, world, what)),
        )
        context.nemesis.record_event(what)


PHASES: tuple[Phase, ...] = (
    _drill,
    _downtime,
    _outages,
    _restores,
    _rebuild,
    _members,
    _lost_leader,
    _gray_failures,
    _scripted_race,
    _expiry_and_lock_load,
    _live_move,
    _two_operators,
    _member_race,
    _peer_recovery,
)
"""The phases that follow the faults, in the order in which they run. `FINAL_PHASES` come after them."""

COSTLY_PHASES = frozenset((_drill, _downtime, _outages, _rebuild, _members))
"""The phases that cost most in the busiest worlds. They are skipped once the world has had twice its
`SimParameters.events`."""


def phases_until(last: str) -> tuple[Phase, ...]:
    """Return `PHASES` up to and including the one named `last`. A phase has the name of its function, without the
    leading underscore. "liveness" is the recovery from the faults, which comes before all of them."""
    names = ["liveness", *(phase.__name__.removeprefix("_") for phase in PHASES)]
    if last not in names:
        raise ValueError(f"a run cannot end after {last!r}; choose one of {', '.join(names)}")
    return PHASES[: names.index(last)]


def _operator_procedures(context: PhaseContext) -> PhaseSteps:
    if operator_procedures.has_procedures_phase(context.nemesis.params):
        yield from operator_procedures.ProceduresPhase(context.nemesis, context.nemesis.world.rng("operations")).steps()


def _long_absence(context: PhaseContext) -> PhaseSteps:
    world = context.nemesis.world

    async def run() -> None:
        context.extend_limits(long_absence.LONGEST_PHASE_S)
        await long_absence.LongAbsencePhase(world, world.rng("long absence")).run()

    yield "a group works after its peers were away for long", partial(_run_with_old_peers_paused, world, run)
    context.nemesis.record_event(long_absence.PHASE_EVENT_NAME)


FINAL_PHASES: tuple[Phase, ...] = (_operator_procedures, _long_absence)
"""The phases that run after the world's cluster has been checked. The first destroys that cluster."""
