"""shardkv itself as the system that `shardkv chaos` crashes: a cluster behind a proxy, with failpoints, disks that
can fail, and clocks that can be changed."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random

import trio

from shardkv.errors import Refused
from shardkv.peer.atomic_file import write_file_atomically
from shardkv.places import RUN_FOLDER, parse_peer_name, peer_name, settings_file
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.raftlog.rollback import FORKED_JOURNAL_LINE
from shardkv.tools.chaos.arena import Arena, NotConverged
from shardkv.tools.chaos.places import Place, PowerLossDisk, SmallDisk
from shardkv.tools.chaos.system import Member, System
from shardkv.tools.cluster.files.settings import Manifest, set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.peer_failures import has_given_up_a_slow_disk, peer_damage
from shardkv.tools.cluster.processes import child_environment
from shardkv.tools.cluster.remote import peer_calls
from shardkv.tools.inspect.cluster import reader_client
from shardkv.tools.inspect.cluster.peer_traces import read_trace
from shardkv.tools.inspect.verdict import run_checks
from shardkv.tools.proxy import Proxy, behind_proxy
from shardkv.tools.testkit.harness.watchdog import Watchdog

PEER_START_LIMIT_S = 30.0
MAX_LAG_ENTRIES = 500
"""How many entries a peer may lag behind its group and still count as caught up."""
INTERNAL_ERROR_EXIT_CODE, STORAGE_ERROR_EXIT_CODE = 1, 3
"""The exit codes for an internal error, and for a disk that cannot be used."""


class ChaosCluster(LocalCluster):
    """A local cluster whose peers keep their data on special disks. `place_of(name, peer number, group size)` returns
    each peer's `Place`."""

    def __init__(self, folder: Path, place_of: Callable[[str, int, int], Place]) -> None:
        super().__init__(folder)
        self.places: dict[str, Place] = {}
        self._place_of = place_of

    def group_sizes(self, layout: Layout) -> dict[int, int]:
        """Return the number of peers of each group in `layout`, by gid."""
        return {0: layout.ctrl_peers, **dict.fromkeys(range(1, layout.groups + 1), layout.replicas)}

    async def mount(self, layout: Layout) -> None:
        """Create and mount the `Place` (data directory) of each peer in `layout`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        for gid, size in self.group_sizes(layout).items():
            for peer in range(size):
                name = peer_name(gid, peer)
                place = self.places[name] = self._place_of(name, peer, size)
                await place.mount()

    async def unmount(self) -> None:
        """Turn all places into normal directories."""
        for place in self.places.values():
            await place.unmount()

    def _plan(self, layout: Layout) -> Manifest:
        return self._planned(layout)  # the directories exist already: they are the places


class ShardkvSystem(System):
    """A running cluster of shardkv, for `Arena`. Its groups are those of the cluster, with the
    controllers as group 0."""

    def __init__(self, cluster: ChaosCluster, rpc: RpcClient) -> None:
        self.cluster = cluster
        self.rpc = rpc
        self.snapshots: dict[tuple[str, int], int] = {}
        """How many snapshots each peer has installed, by its name and its number of starts."""
        self.members = [
            Member(name, cluster.folder / name, cluster.process(name), group=gid)
            for gid in sorted(cluster.manifest.groups)
            for name in cluster.manifest.names(gid)
        ]

    # --- see `System` ------------------------------------------------------------------------------------------------

    async def start(self, member: Member) -> None:
        """Start a peer, and wait until it listens."""
        process = self.cluster.process(member.name)
        if process.start(settings_file(self.cluster.folder, member.name)):
            await process.wait_event("listening", PEER_START_LIMIT_S)

    async def stop(self, member: Member) -> None:
        """Shut the peer `member` down gracefully, so that it hands over leadership first."""
        await self.cluster.stop(member.name)

    async def leader(self, members: Sequence[Member]) -> Member | None:
        """Return the one of `members` that claims to lead in the highest term, or None if none does."""
        addresses = {member.name: self.cluster.address(member.name) for member in members}
        statuses = await peer_calls.peer_statuses(self.rpc, addresses, 0.3)
        leading = [
            member for member in members if member.name in statuses and statuses[member.name]["role"] == "leader"
        ]
        return max(leading, key=lambda member: statuses[member.name]["term"], default=None)

    async def ready(self) -> bool:
        """Return True if all peers answer, have caught up and have space, and each group agrees on a leader. Otherwise
        raise `NotConverged`, which says what is missing."""
        statuses = await peer_calls.peer_statuses(self.rpc, self.cluster.addresses(), 1.0)
        self.snapshots |= {
            (name, status["boot"]): status["snapshots"] for name, status in statuses.items() if status["boot"]
        }
        if silent := [member.name for member in self.members if member.name not in statuses]:
            raise NotConverged(f"no answer from {', '.join(silent)}")
        for gid in self.cluster.manifest.groups:
            members = {name: statuses[name] for name in self.cluster.manifest.names(gid)}
            leaders = {status.get("leader") for status in members.values()}
            terms = {status.get("term") for status in members.values()}
            if len(leaders) != 1 or None in leaders or len(terms) != 1:
                raise NotConverged(f"group {gid} has no leader that all its peers follow")
            most = max(status["commit"] for status in members.values())
            if behind := [name for name, status in members.items() if most - status["applied"][1] > MAX_LAG_ENTRIES]:
                raise NotConverged(f"{', '.join(behind)} still more than {MAX_LAG_ENTRIES} entries behind")
            if low := [name for name, status in members.items() if status.get("no_space")]:
                raise NotConverged(f"{', '.join(low)} still low on space")
        return True

    async def check(self) -> list[str]:
        """Stop the peers, check their disks with the tools of `shardkv inspect`, and return a line for each problem."""
        wrong = await peer_damage(self.cluster)  # any damage is a finding, because no fault corrupts synced data
        await self.cluster.down()
        self.checked, found = await trio.to_thread.run_sync(check_peer_disks, self.cluster)
        return wrong + found

    # --- what only some faults need ----------------------------------------------------------------------------------

    async def set_failpoints(self, name: str, *specs: str) -> bool:
        """Set failpoints of a peer. Returns whether it accepted them."""
        try:
            await peer_calls.set_and_list_failpoints(self.rpc, self.cluster.address(name), specs)
        except CallFailed, Refused:
            return False
        return True

    async def has_reached_failpoint(self, name: str, place: str, timeout_s: float = 2.0) -> bool:
        """Return whether the peer `name` has reached the failpoint `place`. A peer that does not answer within
        `timeout_s`, or refuses, counts as having reached it."""
        try:
            rows = await peer_calls.set_and_list_failpoints(self.rpc, self.cluster.address(name), [], timeout_s)
        except CallFailed, Refused:
            return True
        return any(row[0] == place and row[3] > 0 for row in rows)


def as_shardkv_system(arena: Arena) -> ShardkvSystem:
    """Return the system of `arena`, asserting that it is a `ShardkvSystem`."""
    assert isinstance(arena.system, ShardkvSystem), "the fault is for shardkv only"
    return arena.system


async def clear_failpoints(arena: Arena, name: str, *places: str) -> None:
    """Turn off the failpoints `places` of the peer `name`. Kill the peer if it does not confirm, because they could
    otherwise trigger much later."""
    off = [f"{place}=off" for place in places]
    if arena.process(name).is_running() and not await as_shardkv_system(arena).set_failpoints(name, *off):
        await arena.kill([name])


MakeCluster = Callable[[Path, Callable[[str, int, int], Place]], ChaosCluster]


@asynccontextmanager
async def open_cluster(
    folder: Path,
    layout: Layout,
    rng: Random,
    make: MakeCluster = ChaosCluster,
    make_system: type[ShardkvSystem] = ShardkvSystem,
    disks: tuple[type[Place], ...] | None = None,
) -> AsyncIterator[Arena]:
    """Start a cluster in an empty folder, behind a proxy and with failpoints. The peers get the kinds of places in
    `disks` in turn; the default is a normal directory, a small disk and a power-loss disk, as far as this machine
    supports them, but only a normal directory for a group of one peer. At the end of the block the processes are
    killed, and all places become normal directories."""
    offset = rng.randrange(3)
    here: list[type[Place]] = [Place, *(kind for kind in (SmallDisk, PowerLossDisk) if not kind.missing())]

    def place_of(name: str, peer: int, size: int) -> Place:
        kinds = disks or (here if size > 1 else [Place])
        return kinds[(peer + offset) % len(kinds)](folder / name)

    set_token_env_for_new_clusters()
    cluster = make(folder, place_of)
    try:
        await cluster.mount(layout)
        async with AsyncExitStack() as stack:
            proxy = await stack.enter_async_context(behind_proxy(cluster, layout, Random(rng.getrandbits(32))))
            rpc = await stack.enter_async_context(
                peer_calls.open_rpc_client(cluster.manifest.cluster, cluster.manifest.token)
            )
            _enable_failpoints_and_clocks(cluster)
            watchdog = Watchdog(cluster.folder)
            stack.callback(watchdog.dismiss)
            try:
                await cluster.up(layout)
                yield _new_system_under_test(make_system(cluster, rpc), proxy, rng)
            finally:
                with trio.CancelScope(shield=True):
                    await cluster.kill_all()
    finally:
        with trio.CancelScope(shield=True):
            await cluster.unmount()


def _new_system_under_test(system: ShardkvSystem, proxy: Proxy, rng: Random) -> Arena:
    def is_finding(member: Member, expected: bool) -> bool:
        code = member.process.exit_code()
        if code == STORAGE_ERROR_EXIT_CODE and has_given_up_a_slow_disk(member.process.last_words()):
            arena.measured("peers ended since a disk hung", 1)  # correct, even if the machine was merely slow
            return False
        # An internal error is a bug even in a peer that a fault was allowed to kill.
        return code == INTERNAL_ERROR_EXIT_CODE or not expected

    arena = Arena(system, system.cluster.folder, proxy, rng, system.cluster.places, is_finding)
    return arena


def _enable_failpoints_and_clocks(cluster: ChaosCluster) -> None:
    """Give all peers failpoints, and wall clocks of their own."""
    for name in cluster.manifest.names():
        process = cluster.process(name)
        # An empty value enables failpoints without setting any.
        process.environment["SHARDKV_FAILPOINTS"] = ""
        set_clock(cluster.folder, name, 0)
        clock = str(clock_file(cluster.folder, name))
        process.program = ("-m", "shardkv.tools.chaos.clocked_peer", clock, *process.program[1:])


def is_peer_zero(name: str) -> bool:
    """Return whether `name` is the name of peer 0 of a group."""
    numbers = parse_peer_name(name)
    return numbers is not None and numbers[1] == 0


def clock_file(folder: Path, name: str) -> Path:
    """The file from which a peer reads the offset of its clock."""
    return folder / RUN_FOLDER / f"{name}.clock"


def set_clock(folder: Path, name: str, offset_s: int) -> None:
    """Offset the wall clock of the peer `name` by `offset_s` seconds, by writing its clock file under `folder`."""
    path = clock_file(folder, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    # The peer may read the file at any moment. It need not be durable, and a sync could stall the run.
    write_file_atomically(path, f"{offset_s:+d}\n".encode(), 0o666, lambda sync: None)


def check_peer_disks(cluster: LocalCluster) -> tuple[str, list[str]]:
    """Check the disks of the stopped peers of `cluster` with the tools of `shardkv inspect`. Return a summary of what
    was checked, and a line for each problem."""
    manifest = cluster.manifest
    directories = [cluster.folder / name for name in manifest.names()]
    wrong = [
        f"inspect verify: {place}: {finding}"
        for place, findings in run_checks.problem_texts_by_place(directories).items()
        for finding in findings
    ]
    wrong += [
        f"{place.name} saw its group contradict its own history"
        for place in directories
        if journal_records_log_fork(place)
    ]
    entries = 0
    for gid in manifest.groups:
        members = [str(cluster.folder / name) for name in manifest.names(gid)]
        if len(members) > 1:
            found, text = _compare_logs(gid, members)
            entries += found
            wrong += text
    return (
        f"{len(directories)} directories verified, {entries} log entries of {len(manifest.groups)} groups compared",
        wrong,
    )


def journal_records_log_fork(directory: Path) -> bool:
    """Return whether the journal in a peer's `directory` records a fork of the log. Only the journal shows it reliably:
    the peer keeps running, and a later snapshot hides the fork from the logs."""
    with suppress(reader_client.Unreadable):  # `inspect verify` reports that
        return any(line.name == FORKED_JOURNAL_LINE for line in read_trace(directory).journal)
    return False


def _compare_logs(gid: int, members: list[str]) -> tuple[int, list[str]]:
    """Compare the logs of one group with `inspect diff`. Returns the number of entries, and what is wrong."""
    command = [
        sys.executable,
        "-P",
        "-m",
        "shardkv.tools.cli.main",
        "inspect",
        "diff",
        "--group",
        str(gid),
        "--json",
        *members,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=child_environment())
    lines = done.stdout.splitlines()
    if not lines:
        return 0, [f"inspect diff: group {gid}: {done.stderr.strip() or f'exit code {done.returncode}'}"]
    last = json.loads(lines[-1])
    bad = [json.loads(line) for line in lines[:-1] if '"fatal": true' in line]
    return int(last.get("entries", 0)), [f"inspect diff: group {gid}: {found}" for found in bad]
