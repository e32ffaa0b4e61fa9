"""The parameters of a simulated world: its cluster, its load, its network and disks, and the settings of Raft.

To add a property, add a field to `SimParameters`, and lines to `draw_parameters` and `coverage_labels`, which counts
the worlds that have it. Each property has its own random numbers, `of("its name")`, so a new one does not change the
others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.features import LEVEL_IN_MEMBERSHIP
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL
from shardkv.store.writer import FAST_COMMIT_S
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import sub_rng

MAX_DISK_COMMIT_S = 0.45
"""The longest time that a commit takes without a fault. With slower disks the last phase would not end in time."""

FAULT_PHASE_MAX_EVENTS, TCP_FAULT_PHASE_MAX_EVENTS = 10_000, 7_000
"""How many trace events end the fault phase of an ordinary world, without and with TCP. Over TCP an event costs about
twice as much CPU time."""
LONG_RUN_SEED_SHARE, LONG_RUN_EVENT_FACTOR = 0.1, 4
"""The share of worlds that get a higher event limit, and the factor by which it is higher. Some bugs need a long
run."""

RngByProperty = Callable[[str], Random]
"""A function that returns the random generator for a property, given the property's name."""


@dataclass(frozen=True, slots=True)
class SimParameters:
    """The properties of a world. Times are in seconds."""

    seed: int
    store: str
    """Group 0: "kvsrv", a single server without a log, or "kvraft"."""
    controllers: int
    """The number of peers of group 0."""
    service: bool
    """Whether the peers of group 0 are the controllers. Otherwise controllers run on hosts of clients, as in the
    labs."""
    store_sessions: bool
    """Whether a controller on a client's host uses sessions. Without them, it does not know whether a put took effect
    if the reply is lost."""
    groups: int
    """The number of shard groups. At first group 1 has all shards."""
    replicas: int
    """The number of peers of a shard group."""
    shards: int
    page_bytes: int
    """The size of a page when a shard moves."""
    clients: int
    keys: int
    """How many keys the clients use."""
    sessions: bool
    sessions_max: int
    """How many sessions a shard remembers."""
    resend: bool
    """Whether clients without sessions repeat conditional writes. That is safe if nobody deletes keys."""
    deletes: bool
    scans: bool
    many: bool
    """Whether clients also use `get_many` and `put_many`."""
    recipes: bool
    """Whether there are clients that use counters, transactions, expiry, watches and locks."""
    value_bytes: int
    """The length in bytes to which values are padded."""
    rows: int
    """How many extra rows are stored as ballast. No client writes them later."""
    crowd: int
    """How many extra clients write once each, all within two seconds. A shard usually cannot keep sessions for all of
    them."""
    lease_reads: bool
    mixed_timeouts: bool
    """Whether peers sometimes start with longer timeouts than `raft`. Such peers do not use lease reads."""
    changers: int
    """How many simulated operators request configuration changes at the same time."""
    change_every_s: float
    think_s: float
    """The mean pause between two operations of a client."""
    deadline_s: float
    drift: float
    """The largest fraction by which a monotonic clock runs fast or slow."""
    wall_clocks_apart: bool
    fault_every_s: float
    """The usual time between two faults. `nemesis.py` uses it."""
    fault_s: float
    """The mean length of a fault."""
    events: float
    """The number of trace events after which the faults end at the latest. Without it, the busiest worlds would take as
    long as ten others."""
    turns_at_once: bool
    """Whether a peer processes each message as soon as it arrives, like real peers."""
    returning: bool
    """Whether a peer that is down after the last fault, if there is one, comes back while clients write."""
    small_disk: bool
    """Whether the disk of the returning peer is too small for two copies of the state."""
    full_leaders: bool
    """Whether the leaders are short of space after the last fault, while other peers have room."""
    forming: bool
    """Whether each peer creates its own disk, as with `serve --new`. Otherwise a group's disks are created together."""
    liar: Role
    """The role of a fuzz client, which sends random requests to random peers. A second fuzz client has no token. NOBODY
    means that there is neither."""
    wrong_addresses: bool
    """Whether one address in each shard group's list is replaced by that of another group. This needs several groups
    with several peers each."""
    upgrade: bool
    """Whether the cluster begins at `old_level`, and is upgraded during the faults."""
    old_level: int
    tcp: bool
    """Whether complete production peers run on simulated sockets. Then the peers of group 0 are the controllers, as in
    production."""
    net: NetConditions
    disk: DiskConditions
    raft: RaftConfig
    limits: NodeLimits

    @property
    def has_write_floods(self) -> bool:
        """Whether a client makes thousands of changes that nobody watches. Small pages would make its keys slow to
        move."""
        return self.recipes and self.page_bytes >= 1 << 20 and not self.tcp

    @property
    def extra_client_pause_factor(self) -> float:
        """The factor by which fuzz and feature clients lengthen their pauses. Over TCP they would otherwise use up most
        of `events`, and leave few for the faults."""
        return 3.0 if self.tcp else 1.0

    @property
    def ends_nearly_full(self) -> bool:
        """Whether a disk may be nearly full after the faults. Then the last phases that need room are left out."""
        return self.returning or self.full_leaders

    def __str__(self) -> str:
        store = (
            self.store if self.store == "kvsrv" else f"kvraft {self.controllers}{' service' if self.service else ''}"
        )
        return (
            f"store {store}, {self.groups} groups of {self.replicas}, {self.shards} shards, {self.clients} clients"
            f"{' with sessions' if self.sessions else ''}{', leases' if self.lease_reads else ''}, "
            f"{self.changers} changers"
        )


def coverage_labels(params: SimParameters) -> list[str]:
    """Return a label for each notable property of the world `params`, except its faults. A campaign counts these
    labels."""
    net = params.net
    found = {
        "loss": net.request_loss > 0 or net.reply_loss > 0,
        "loss without a word": net.silent and (net.request_loss > 0 or net.reply_loss > 0),
        "duplication": net.duplicate > 0,
        "reordering": net.reorder > 0,
        "callers that read slowly": net.slow_reader > 0,
        "slow network": net.delay_s[1] > 0.01,
        "slow disks": params.disk.commit_s[1] > 0.01,
        "commits as slow as elections": params.disk.commit_s[1] > params.raft.election_min_s / 2,
        "saves on the loop's thread": params.disk.at_once,
        "turns with the delivery": params.turns_at_once,
        "clocks that drift": params.drift > 0,
        "lease reads": params.lease_reads,
        "time-outs that differ": params.mixed_timeouts,
        "no sessions": not params.sessions,
        "no sessions, sent again": params.resend,
        "sessions that are evicted": params.sessions and params.sessions_max < params.clients,
        "deletes": params.deletes,
        "shards that move": params.groups > 1 and params.changers > 0,
        "scans": params.scans,
        "calls on many keys": params.many,
        "counters, transactions, expiry, watches and locks": params.recipes,
        "thousands of unrelated writes": params.has_write_floods,
        "large values": params.value_bytes > 0,
        "many rows": params.rows > 0,
        "more clients than sessions": params.crowd > params.sessions_max,
        "wall clocks that differ": params.wall_clocks_apart,
        "several controllers at once": params.changers > 1,
        "one change on the heels of another": params.changers > 0 and params.change_every_s < 1,
        "small pages of a move": params.page_bytes < 1000,
        "controller peers": params.service,
        "controllers that must ask what they did": not params.service and not params.store_sessions,
        "a kvsrv as the store": params.store == "kvsrv",
        "leaders short of space at the end": params.full_leaders,
        "groups that form": params.forming,
        "a client that lies": params.liar > Role.NOBODY,
        "an upgrade": params.upgrade,
        "an upgrade from level 2": params.upgrade and params.old_level == LEVEL_IN_MEMBERSHIP,
        "our TCP code": params.tcp,
        "addresses of other groups": params.wrong_addresses and params.groups > 1,
        "entries that wait to be applied": params.limits.apply_s == 0,
        "small logs and snapshots": params.limits.log_bytes < 10_000,
        "a peer that returns under load": params.returning and params.replicas > 2,
        "a disk that holds one state": params.returning and params.replicas > 2 and params.small_disk,
    }
    return [name for name, there in found.items() if there]


def draw_parameters(seed: int) -> SimParameters:
    """Draw the parameters of a seed."""

    def of(trait: str) -> Random:
        return sub_rng(seed, "trait", trait)

    params = _draw_with_rng_per_property(seed, of, tcp=of("tcp").random() < 0.27)
    return _scale_down_for_tcp(params) if params.tcp else params


def _draw_with_rng_per_property(seed: int, of: RngByProperty, *, tcp: bool) -> SimParameters:
    # Over TCP, group 0 must be the controller peers, as in production.
    store = "kvsrv" if of("store").random() < 0.12 and not tcp else "kvraft"
    sessions = of("sessions").random() < 0.75
    deletes = of("deletes").random() < 0.4
    hurry = of("crowd of changers").random() < 0.12  # each asks for a change while another one is still running
    value_bytes = of("value bytes").choice((0, 0, 0, 0, 3_000, 50_000))
    raft, disk, rows = _draw_raft_disk_and_rows(of)
    service = tcp or (store == "kvraft" and of("service").random() < 0.4)
    least_page = rows * max(20, value_bytes) // 20  # otherwise a move takes minutes
    return SimParameters(
        seed=seed,
        store=store,
        controllers=1 if store == "kvsrv" else of("controllers").choice((3, 3, 3, 5)),
        service=service,
        store_sessions=of("store sessions").random() < 0.5,
        groups=of("groups").choice((1, 2, 2, 2, 3)),
        replicas=of("replicas").choice((1, 2, 3, 3, 3, 3, 4, 5)),
        shards=of("shards").choice((1, 2, 4, 12)),
        page_bytes=max(of("pages").choice((1, 30, 1 << 20)), least_page),
        clients=of("clients").randint(2, 5),
        keys=of("keys").choice((1, 2, 4, 8)),
        sessions=sessions,
        sessions_max=of("most sessions").choice((2, 3, 50, 4096)),
        # Resending a conditional write without a session is safe only if nobody deletes keys.
        resend=not sessions and not deletes and of("resend").random() < 0.5,
        deletes=deletes,
        lease_reads=of("leases").random() < 0.4,
        mixed_timeouts=of("time-outs 234").random() < 0.1,  # this name leaves the seeds that tests pin unchanged
        changers=4 if hurry else of("changers").choice((0, 1, 1, 1, 2, 2, 3)),
        change_every_s=0.15 if hurry else of("pace of changes").choice((0.5, 1.5, 1.5)),
        think_s=of("think time").choice((0.02, 0.1, 0.2)),
        # On a slow disk, a shorter deadline would leave calls no time to succeed.
        deadline_s=max(of("deadline").choice((0.5, 2.0, 5.0)), 4 * disk.commit_s[1]),
        scans=of("scans").random() < 0.4,
        many=of("many keys").random() < 0.25,
        recipes=of("recipes").random() < 0.35,
        value_bytes=value_bytes,
        rows=rows,
        crowd=of("crowd").choice((0, 0, 0, 0, 0, 0, 0, 60, 60, 200)),
        drift=_random_or_zero(of("drift"), 0.045, 0.5),
        wall_clocks_apart=of("wall clocks").random() < 0.5,
        fault_every_s=of("pace of faults").choice((0.3, 0.8, 2.0)),
        fault_s=of("length of faults").choice((0.3, 1.0, 2.5)),
        events=(TCP_FAULT_PHASE_MAX_EVENTS if tcp else FAULT_PHASE_MAX_EVENTS)
        * (LONG_RUN_EVENT_FACTOR if of("long").random() < LONG_RUN_SEED_SHARE else 1),
        turns_at_once=of("turns at once").random() < 0.5,
        returning=of("returning").random() < 0.3,
        small_disk=of("small disk").random() < 0.5,
        full_leaders=of("full leaders").random() < 0.25,
        forming=of("forming").random() < 0.3,
        liar=of("liar").choice((Role.NOBODY, Role.NOBODY, Role.READ, Role.WRITE)),
        wrong_addresses=of("wrong addresses").random() < 0.25,
        upgrade=service and of("upgrade").random() < 0.6,
        old_level=of("old level").choice((FIRST_LEVEL, of("later level").randrange(FIRST_LEVEL + 1, HIGHEST_LEVEL))),
        tcp=tcp,
        net=_draw_network(of),
        disk=disk,
        raft=raft,
        limits=_draw_node_limits(of),
    )


def _scale_down_for_tcp(params: SimParameters) -> SimParameters:
    """Return `params` with a smaller cluster and load. Over TCP, peers and calls cost several times as much, so the
    largest cases are left to other seeds."""
    return replace(
        params,
        controllers=3,
        replicas=params.replicas if params.groups == 1 else min(params.replicas, 3),
        crowd=min(params.crowd, 20),
        think_s=max(params.think_s, 0.1),
        raft=replace(params.raft, reads_max=RaftConfig().reads_max),  # all peers ask the controllers at once
    )


def _draw_raft_disk_and_rows(of: RngByProperty) -> tuple[RaftConfig, DiskConditions, int]:
    raft = _draw_raft_config(of)
    disk, rows = _draw_disk(of, raft.election_min_s), of("rows").choice((0, 0, 0, 0, 0, 15, 40))
    if disk.commit_s[1] > raft.election_min_s / 2:
        rows = 0  # work that has piled up would take minutes if each entry needs its own commit
        raft = replace(raft, append_bytes_max=2 << 20, effects_bytes_max=4 << 20)
    return raft, disk, rows


def _random_or_zero(rng: Random, most: float, share: float = 0.4) -> float:
    return rng.uniform(0, most) if rng.random() < share else 0.0


def _draw_network(of: RngByProperty) -> NetConditions:
    return NetConditions(
        delay_s=(0.001, of("net delay").choice((0.004, 0.004, 0.027))),
        request_loss=_random_or_zero(of("request loss"), 0.12),
        reply_loss=_random_or_zero(of("reply loss"), 0.12),
        duplicate=_random_or_zero(of("duplication"), 0.2),
        reorder=_random_or_zero(of("reordering"), 0.1),
        reorder_s=(0.01, of("reordering delay").choice((0.1, 1.0))),
        silent=of("silent loss").random() < 0.5,
        slow_reader=_random_or_zero(of("slow readers"), 0.8, 0.3),
    )


def _draw_disk(of: RngByProperty, election_min_s: float) -> DiskConditions:
    """Draw the disk's speed. In most worlds two commits fit into the shortest election timeout; in some, a single
    commit can take longer."""
    # 0.0034 s is two commits at the usual speed, each with its announcement.
    slow = min(of("slow disks").choice((1, 1, 10, 40, 100)), election_min_s / 0.0034)
    if of("disks slower than elections").random() < 0.08:
        slow = min(of("how much slower").uniform(0.7, 1.4) * election_min_s, MAX_DISK_COMMIT_S) / 0.0012
    commit_s = (0.0003 * slow, 0.0012 * slow)
    at_once = commit_s[1] < FAST_COMMIT_S and of("commits at once").random() < 0.6
    return DiskConditions(commit_s=commit_s, announce_s=(0.0001 * slow, 0.0005 * slow), at_once=at_once)


def _draw_raft_config(of: RngByProperty) -> RaftConfig:
    """Draw Raft's timeouts and limits. The limits are sometimes tiny, to split what usually fits into one message or
    one save."""
    heartbeat = of("heartbeat").choice((0.05, 0.1, 0.1, 0.2))
    shortest = heartbeat * of("shortest election").choice((2, 3, 4))
    return RaftConfig(
        heartbeat_s=heartbeat,
        election_min_s=shortest,
        election_max_s=shortest * of("longest election").choice((1.5, 2, 3)),
        idle_after_s=of("idle after").choice((0.02, 0.3, 1.0)),
        idle_heartbeat_s=heartbeat * of("idle heartbeat").choice((1, 4, 10)),
        window_messages=of("window messages").choice((1, 4, 64)),
        reads_max=of("most reads").choice((1, 3, 8192)),
        read_rounds_max=of("read rounds").choice((1, 2, 16)),
        append_bytes_max=of("append bytes").choice((1, 200, 2 << 20)),
        window_bytes=of("window bytes").choice((2 << 20, 8 << 20)),
        effects_bytes_max=of("take bytes").choice((1, 300, 4 << 20)),
        storage_stall_s=5.0,
    )


def _draw_node_limits(of: RngByProperty) -> NodeLimits:
    log_bytes = of("log bytes").choice((600, 2_000, 10_000, 16 << 20))
    limits = NodeLimits(
        batch_operations=of("batches").choice((1, 4, 128)),
        log_bytes=log_bytes,
        keep_bytes=of("kept log").choice((0, log_bytes // 2)),
        flush_bytes=of("flush bytes").choice((200, 4_000, 1 << 20)),
        flush_idle_s=of("idle flush").choice((0.05, 0.3, 1.0)),
    )
    if of("applying waits").random() < 0.2:  # no virtual time passes in a turn, so only 0 ends one early
        limits = replace(limits, apply_s=0.0, pending_bytes=limits.flush_bytes)
    return limits
