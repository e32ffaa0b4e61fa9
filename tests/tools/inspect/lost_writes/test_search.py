"""The list of lost writes, against what the clients of a simulated cluster were told. Nothing of the truth uses
`inspect`."""

from __future__ import annotations

import json
import re
import shutil
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio
from click.testing import CliRunner

from shardkv import disks, txn
from shardkv.client.group_caller import GroupCaller
from shardkv.config import shard_of
from shardkv.errors import NoKey, Refused, VersionMismatch
from shardkv.raftlog.types import LogId
from shardkv.tools.backup.file import Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.demos import stories
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings, read_peer_summary
from shardkv.tools.inspect.lost_writes.database import SegmentDatabase
from shardkv.tools.inspect.lost_writes.search import _LostWriteSearch
from shardkv.tools.recovery.copies import ClusterBeingRecovered, newer_copy_warnings, open_sources
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Method
from tests.support.reconfiguration import Operator
from tests.support.recovery import IN, SHARDS, recover, source_from_disk
from tests.tools.inspect.peer_builder import PeerBuilder, command, noop

pytestmark = [pytest.mark.virtual, pytest.mark.usefixtures("reads_in_process")]

TAG = next(tag for n in range(99) if shard_of(tag := b"{%d}" % n, SHARDS) == 0)
KEYS = [TAG + name for name in (b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"\xff\x00", b"\x1b[2J", b"h", b"i", b"j")]
"""All in shard 0, which group 1 has at first."""


class Accident:
    """Writes that are kept, then writes that are lost, then writes that are kept again."""

    def __init__(self, cluster: SimCluster, folder: Path, rng: Random, stack: ExitStack) -> None:
        self.cluster, self.folder, self.rng, self.stack = cluster, folder, rng, stack
        self.lost: dict[bytes, tuple[bytes | None, bool]] = {}
        self.since: set[bytes] = set()
        self.count = 0

    async def write(self, most: int) -> set[bytes]:
        """Returns the keys that were changed."""
        kv, rng, changed = self.cluster.client(), self.rng, set()
        for _ in range(rng.randint(most // 2, most)):
            key, other = rng.sample(KEYS, 2)
            self.count += 1
            value, kind = b"%d" % self.count + b"." * 60, rng.randrange(8)
            with suppress(NoKey, VersionMismatch):
                if kind == 0:
                    await kv.put(key, value, version=1 << 30)
                elif kind == 1:
                    await kv.txn(txn.put(key, value), when=[txn.check(other, value=b"never")])
                    continue
                elif kind == 2:
                    await kv.txn(txn.put(key, value), txn.put(other, value), txn.get(KEYS[0]))
                    changed.add(other)
                elif kind in (3, 4):
                    if await kv.get(key, default=None) is None:
                        continue
                    await kv.delete(key)
                else:
                    await kv.put(key, value, ttl=9999 if kind == 5 else None)
                changed.add(key)
        await kv.put(TAG + b"lock", b"holder", ttl=0.05)
        await trio.sleep(0.5)
        return changed

    async def lose(self, *, everything: bool = False) -> None:
        kv, changed = self.cluster.client(), await self.write(10)
        for key in KEYS if everything else changed:
            found = await kv.get(key, default=None)
            self.lost[key] = (None, False) if found is None else (found.value, await kv.ttl(key) is not None)

    async def go_on(self, most: int) -> None:
        self.since |= await self.write(most) if most else set()

    def copy(self, name: str, gid: int) -> None:
        write_directories([self.cluster.group(gid)], self.folder / name)

    async def move(self, gid: int) -> None:
        await self.cluster.controller_client().move(0, gid)

    async def nothing(self) -> None:
        self.copy("old", 1)
        await self.write(8)
        await self.move(2)
        await self.write(8)
        self.copy("older", 2)
        await self.move(1)
        await self.write(8)

    async def rollback(self) -> None:
        world, group = self.cluster._world, self.cluster.group(1)
        old = {place: disk.copy() for place, disk in world._disks.items() if place[0] in group.names.values()}
        await self.lose()
        self.copy("newer", 1)
        group.crash()
        world._disks |= old
        group.start()
        await group.wait_leader()

    async def recovered(self, sources: list, *, everything: bool = False) -> None:
        await self.lose(everything=everything)
        self.cluster.group(1).crash()
        await recover(self.cluster, [1], sources, empty=everything)

    async def survivor(self) -> None:
        self.copy("survivor", 1)
        await self.survivor_gone()

    async def survivor_gone(self) -> None:
        await self.recovered([source_from_disk(self.cluster, self.stack, 1)])

    async def empty(self) -> None:
        await self.recovered([], everything=True)

    async def backup(self) -> None:
        await self.recovered(await self.backed_up(1))

    async def backed_up(self, gid: int) -> list:
        file = self.folder.with_suffix(".backup")
        with file.open("w+b") as stream:
            await ClusterBackup(self.cluster.client()._router, lambda: 1).write(stream, Header(b"id", SHARDS, 1, 1))
        return open_sources(self.stack, [file], ClusterBeingRecovered(b"id", SHARDS, [gid]), lambda: 1)

    async def accepted_loss(self, returns: bool = False) -> None:
        async with trio.open_nursery() as nursery:
            operator = Operator(self.cluster, nursery)
            with pytest.MonkeyPatch.context() as patch:
                await operator.move_to_a_group_that_is_then_cut_off(patch)
            await self.lose()
            await operator.client.cancel(accept_loss=True)
            await trio.sleep(10)
            if returns or self.rng.random() < 0.5:  # its copy is deleted, and only the log has the writes
                self.copy("cut off", 2)
                operator.net.heal()
                await trio.sleep(15)
            nursery.cancel_scope.cancel()


ACCIDENTS = ["nothing", "rollback", "survivor", "survivor_gone", "empty", "backup", "accepted_loss"]
LOGS = ["whole", "long", "short", "kept", "kept a little"]
"""Kept logs are as short as can be, but the peers keep their past as they do by default, or only its last few flushes.
The others have no past. Long logs are compacted, so they cannot be replayed,
but they reach back to the accident. Short ones may not."""


def check(folder: Path, name: str, seed: int, logs: str) -> tuple[int, int]:
    """Returns how many writes are lost, and how many are listed."""
    rng, compact = Random(f"{name} {seed}"), logs not in ("whole", "kept")

    async def body(world) -> tuple[Accident, dict]:
        limits = stories.STORY_NODE_LIMITS
        if logs != "whole":
            world._past_bytes = {"kept": world._past_bytes, "kept a little": 6000}.get(logs, 0)
            size, keep = (rng.choice((600, 2000)), 100) if logs != "long" else (40_000, 20_000)
            limits = replace(limits, log_bytes=size, keep_bytes=keep, behind_bytes=0)
        cluster = SimCluster(world, controllers=1, replicas=1, shards=SHARDS, service=True, limits=limits)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        with ExitStack() as stack:
            accident = Accident(cluster, folder, rng, stack)
            for shard in (0, 1) * 5 if logs == "long" else ():
                await cluster.client().put(IN[shard], bytes(9000))
            await accident.write(14)
            await getattr(accident, name)()
        await accident.go_on(rng.choice((0, 4, 12)))
        if name == "rollback" and rng.random() < 0.5:
            await accident.move(2)
            await accident.go_on(2)
        write_directories(cluster._raft_groups(), folder / "cluster")
        return accident, {key: await cluster.client().get(key, default=None) for key in KEYS}

    folder.mkdir()
    accident, now = simulate(body, seed=seed, limit_s=400.0)
    others = [peer for path in folder.iterdir() if path.name != "cluster" for peer in path.iterdir()]
    found = disks.open(folder / "cluster").lost_writes(*others)
    truth = {key: state for key, state in accident.lost.items() if state[0] is not None or now[key] is not None}
    listed = {write.key: write for write in found.writes}
    assert len(listed) == len(found.writes)
    if name == "empty" and logs == "long":
        assert listed.pop(IN[0]).value == bytes(9000)
    for key, write in listed.items():
        assert (write.value, write.expires_ms is not None) == truth[key]
        assert (write.current_value, write.current_version) == tuple(now[key] or (None, 0))
        assert write.written_since in ("yes" if key in accident.since else "no", "unknown" if compact else "")
        assert compact or (write.author and write.time_ms)
    missing = {key for key in truth.keys() - listed.keys() if truth[key][0] is not None or name != "empty"}
    assert not missing or (compact and found.limits)
    assert compact or not found.limits
    return len(truth), len(listed)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("name", "logs"),
    [
        *((name, logs) for logs in ("whole", "kept") for name in ACCIDENTS),
        ("rollback", "long"),
        ("accepted_loss", "long"),
        ("survivor_gone", "short"),
    ],
)
def test_the_list_is_the_truth_as_far_as_the_logs_reach(tmp_path, name, logs):
    lost, listed = check(tmp_path / "case", name, 2, logs)
    assert bool(lost) == bool(listed) == (name != "nothing")


@pytest.mark.medium
def test_a_backup_is_found_in_the_log_although_it_has_moved_times_of_expiry(tmp_path):
    assert check(tmp_path / "case", "backup", 11, "whole") == (1, 1)


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize("seed", range(2, 22))
def test_the_list_is_the_truth_in_many_cases(tmp_path, seed):
    for name in ACCIDENTS:
        for logs in LOGS:
            check(tmp_path / f"{name}-{logs}", name, seed, logs)


def played(folder: Path, script, replicas: int = 1, limits=None, past: bool = True) -> Path:
    """The cluster's directory after `script(accident, kv)`."""

    async def body(world) -> None:
        world._past_bytes *= past
        options = {"limits": limits} if limits else {}
        cluster = SimCluster(world, controllers=1, replicas=replicas, shards=SHARDS, service=True, **options)
        for gid in (0, 1, 2, 3):
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2, 3)}, deadline_s=30.0)
        with ExitStack() as stack:
            await script(Accident(cluster, folder, Random(0), stack), cluster.client())
        await trio.sleep(3)
        write_directories(cluster._raft_groups(), folder / "cluster")

    simulate(body, seed=1, limit_s=400.0)
    return folder / "cluster"


def put_back(folder: Path, *names: str) -> None:
    for name in names:
        shutil.rmtree(folder / name)
        shutil.copytree(folder.parent / "old" / name, folder / name)


def answers(folder: Path) -> list[tuple[bytes, bytes | None, str]]:
    return [(one.key[len(TAG) :], one.value, one.written_since) for one in disks.open(folder).lost_writes().writes]


@pytest.mark.medium
def test_two_losses_in_a_row(tmp_path):
    async def script(accident: Accident, kv) -> None:
        cluster, (a, b, c, d, e, f) = accident.cluster, KEYS[:6]
        await kv.put(e, b"base")
        old = source_from_disk(cluster, accident.stack, 1)
        for key in (a, b, c, d):
            await kv.put(key, b"first")
        await trio.sleep(3)
        cluster.group(1).crash()
        await recover(cluster, [1], [old])
        await accident.move(2)
        assert (await kv.get(e)).value == b"base"  # finds the new owner: a write to the lost group would raise Maybe
        for key in (a, f, b):  # after the first delete, the hash is that of the old copy again
            await kv.put(key, b"second")
            await kv.put(c, b"first") if key == f else await kv.delete(key)
        await kv.put(e, b"short", ttl=0.05)
        await trio.sleep(3)
        await accident.move(3)
        await trio.sleep(3)
        cluster.group(3).crash()
        await recover(cluster, [3], [old], empty=True)

    folder = played(tmp_path, script)
    assert answers(folder) == [
        (b"a", b"first", "yes"),
        (b"b", b"first", "yes"),
        (b"c", b"first", "no"),
        (b"d", b"first", "unknown"),
        (b"e", b"short", "no"),
        (b"f", b"second", "no"),
    ]
    assert "lacks writes of 6 keys" in CliRunner().invoke(inspect, [str(folder)]).output


@pytest.mark.slow
def test_a_delete_that_found_no_key_and_voters_that_are_not_at_hand(tmp_path):
    async def script(accident: Accident, kv) -> None:
        await kv.put(KEYS[3], b"base")
        await trio.sleep(3)
        old = source_from_disk(accident.cluster, accident.stack, 1)
        accident.cluster.group(1).crash(0)
        for key in KEYS[:3]:
            await kv.put(key, b"lost")
        await trio.sleep(3)
        accident.cluster.group(1).crash()
        await recover(accident.cluster, [1], [old])
        kv = accident.cluster.client()  # the other would try the dead group first, and could rightly raise `Maybe`
        await kv.delete(KEYS[0], missing_ok=True)
        await kv.txn(txn.delete(KEYS[1]))
        await trio.sleep(3)
        accident.copy("old", 3)
        accident.cluster.group(3).crash()
        accident.cluster.group(3).start()
        await accident.cluster.group(3).wait_leader()

    folder = played(tmp_path, script, replicas=3)
    assert answers(folder) == [(b"a", b"lost", "unknown"), (b"b", b"lost", "unknown"), (b"c", b"lost", "no")]
    shutil.rmtree(folder / "server-1-1")
    assert "not known" not in lost(folder)[1]
    shutil.copytree(folder, both := tmp_path / "both")
    put_back(both, "server-3-0", "server-3-1")
    assert re.search("not known: .*group 3.*: .* Give its newer directories", lost(both)[1])
    shutil.rmtree(folder / "server-1-2")
    code, text = lost(folder)
    assert (code, "may have committed more on server-1-1 and server-1-2" in text) == (3, True)


@pytest.mark.medium
@pytest.mark.parametrize("knows", [True, False])
def test_the_last_write_is_in_doubt_if_the_only_disk_with_it_lacks_its_commit(tmp_path, knows):
    async def script(accident: Accident, kv) -> None:
        await kv.put(KEYS[0], b"old")
        await trio.sleep(3)
        accident.copy("old", 1)
        await kv.put(KEYS[0], b"new")
        await trio.sleep(3)
        await kv.put(KEYS[0], b"last")
        await trio.sleep(3 if knows else 0.02)
        accident.cluster.group(1).crash()

    folder = played(tmp_path, script, replicas=3)
    put_back(folder, "server-1-1", "server-1-2")
    assert answers(folder) == [(b"a", b"last" if knows else b"new", "no")]
    assert ("server-1-0 ends with writes that are not known to be committed" in lost(folder)[1]) != knows


@pytest.mark.medium
def test_a_group_of_which_only_an_empty_replacement_is_left_is_not_known(tmp_path):
    async def script(accident: Accident, kv) -> None:
        await kv.put(KEYS[0], b"value")
        accident.cluster._world.net.isolate("server-1-0")
        await trio.sleep(3)
        assert await accident.cluster.group(1)._replace(0)

    folder = played(tmp_path, script, replicas=3)
    for name in ("server-1-1", "server-1-2"):
        shutil.rmtree(folder / name)
    code, text = lost(folder)
    assert (code, "no majority of group 1 is at hand" in text) == (3, True)


@pytest.mark.medium
def test_a_key_that_one_loss_leaves_missing_is_still_in_doubt_after_another(tmp_path):
    async def script(accident: Accident, kv) -> None:
        cluster, (a, b, c) = accident.cluster, KEYS[:3]
        old = source_from_disk(cluster, accident.stack, 1)
        await kv.put(a, b"first")
        await kv.delete(a)
        await trio.sleep(3)
        cluster.group(1).crash()
        await recover(cluster, [1], [old])
        await accident.move(3)
        kv = cluster.client()
        await kv.put(b, b"kept")
        await kv.put(a, b"second")
        await trio.sleep(3)
        accident.copy("old", 3)
        await kv.delete(a)
        await kv.put(c, b"kept")
        sources = await accident.backed_up(3)
        cluster.group(3).crash()
        await recover(cluster, [3], sources)

    folder = played(tmp_path, script)
    put_back(folder, "server-3-0")
    assert "server-3-0 differs from the cluster in 1 key, such as" in lost(folder)[1]


@pytest.mark.slow
@pytest.mark.parametrize("past", [True, False])
def test_a_shard_that_was_revoked_after_a_compaction_is_never_called_fine(tmp_path, past):
    async def script(accident: Accident, kv) -> None:
        for _ in range(5):
            await kv.put(IN[1], bytes(9000))
        await accident.accepted_loss(returns=True)

    folder = played(tmp_path, script, 1, replace(stories.STORY_NODE_LIMITS, log_bytes=40_000, keep_bytes=20_000), past)
    code, text = lost(folder)
    assert (code, "server-2-0 has writes to shard 0 in entries" in text) == ((1, False) if past else (3, True))


@pytest.mark.slow
@pytest.mark.parametrize("rolled_back", [0, 1, 3])
def test_a_removed_peer_that_shares_no_entry_is_doubted_only_if_its_group_may_have_gone_back(tmp_path, rolled_back):
    """One old disk is enough for a loss if the other member was cut off, although that one's journal has no gap."""

    async def script(accident: Accident, kv) -> None:
        world, group = accident.cluster._world, accident.cluster.group(1)
        await kv.put(KEYS[0], b"first")
        await trio.sleep(3)
        old = {place: disk.copy() for place, disk in world._disks.items() if place[0] in group.names.values()}
        if rolled_back == 1:
            world.net.isolate("server-1-1")
        await kv.put(KEYS[0], b"second")
        await trio.sleep(3)
        accident.copy("old", 1)
        if rolled_back == 1:
            group.crash(0, 2)
            world._disks |= {place: disk for place, disk in old.items() if place[0] == "server-1-0"}
            world.net.heal()
            group.start(0)
        elif rolled_back:
            group.crash()
            world._disks |= old
            group.start()
        await trio.sleep(3)
        rpc = world.net.rpc(accident.cluster._client_host("operator"))
        await GroupCaller(rpc, 1, group._addresses, rng=accident.rng).call(Method.PEER_REMOVE, [2], deadline_s=None)
        group.crash(2)
        del group.names[2]
        for _ in range(30):
            await accident.cluster.client().put(KEYS[0], bytes(200))
        await accident.move(2)

    folder = played(
        tmp_path, script, 3, replace(stories.STORY_NODE_LIMITS, log_bytes=600, keep_bytes=100, behind_bytes=0), False
    )
    (tmp_path / "old" / "server-1-2").rename(folder / "server-1-2.removed")
    code, text = lost(folder)
    assert (code != 0, "server-1-2.removed" in text) == (rolled_back > 0, rolled_back > 0), text


@pytest.mark.parametrize("shares_a_command", [False, True])
def test_a_command_proves_a_common_past_only_if_both_logs_have_it(tmp_path, monkeypatch, shares_a_command):
    """Both sides of a fork can write the same no-op."""
    monkeypatch.setattr(PeerWithSiblings, "shards", SHARDS)  # these disks have no settings file
    shared = command(4, 3) if shares_a_command else noop(4, 3, 0)
    entries = [noop(2, 2, 0), command(3, 2), shared]
    behind = PeerBuilder(2, [*entries, command(5, 3)], commit=4).write(tmp_path)
    for peer in (0, 1):
        PeerBuilder(peer, [*entries, noop(5, 4, 1)], commit=5, compact=LogId(2, 3)).write(tmp_path)
    search = _LostWriteSearch(discover_peers([tmp_path]))
    search.run(lambda done, total: None)
    assert (behind in search.past) == shares_a_command


@pytest.mark.slow
@pytest.mark.process
def test_a_healthy_cluster_in_use_needs_no_replay(used_disks, monkeypatch):
    monkeypatch.setattr(SegmentDatabase, "add", lambda *_: pytest.fail("a disk was replayed"))
    assert lost(used_disks.folder) == (0, "These disks hold no committed write that the cluster has lost.\n")


def lost(*words) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["lost", *map(str, words)], catch_exceptions=False)
    return done.exit_code, done.output


@pytest.fixture(scope="module")
def forked(tmp_path_factory) -> Path:
    stories.simulate_story_to_disks("lost-vote", folder := tmp_path_factory.mktemp("forked") / "cluster")
    return folder


@pytest.mark.slow
def test_after_a_fork_both_sides_are_shown(forked, tmp_path):
    shutil.copytree(forked, folder := tmp_path / "cluster")
    code, text = lost(folder, "--json")
    *rows, end = map(json.loads, text.splitlines())
    assert (code, end["count"]) == (1, 4)
    assert [(row["lost"], row["key"], row["written_since"]) for row in rows] == [
        *((True, f"noon-{n}", "no") for n in (0, 2, 4, 6)),
        *((False, f"evening-{n}", "no") for n in (1, 3, 5, 7)),
    ]
    shutil.rmtree(folder / "server-1-1")
    code, text = lost(folder)
    assert "written since: no" not in text.partition("The other side")[0]
    assert "not known: no majority of group 1" in text


@pytest.mark.medium
def test_writes_that_were_never_committed_are_not_lost_and_damage_is_not_none(tmp_path):
    stories.simulate_story_to_disks("partitioned-leader", folder := tmp_path / "cluster")
    assert lost(folder) == (0, "These disks hold no committed write that the cluster has lost.\n")
    (folder / "server-1-0" / "log" / "data.mdb").write_bytes(b"no database")
    code, text = lost(folder)
    assert (code, "not everything is known" in text, "server-1-0 cannot be read" in text) == (3, True, True)
    assert lost(tmp_path / "nowhere")[0] == 3


@pytest.mark.medium
def test_a_recovery_is_warned_of_and_named_and_no_byte_of_a_key_reaches_the_terminal(tmp_path):
    check(tmp_path / "case", "survivor", 2, "whole")
    folder, given = tmp_path / "case" / "cluster", tmp_path / "case" / "survivor" / "server-1-0"
    code, text = lost(folder)
    assert (code, text.replace("\n", "").isprintable()) == (1, True)
    assert "0x" + KEYS[7].hex() in text or "0x" + KEYS[8].hex() in text
    history = CliRunner().invoke(inspect, ["history", str(folder), KEYS[0].decode()]).output
    assert "in the recovery of group 1: shards 0, 2 from server-1-0 up to entry" in history

    cluster = ClusterBeingRecovered(bytes.fromhex(read_peer_summary(given).cluster), SHARDS, [1])

    def warnings(path: Path, beside: Path, accept_loss: bool = False) -> list[str]:
        with ExitStack() as stack:
            (source,) = open_sources(stack, [path], cluster, lambda: 1)
        taken = {shard: one.changes for shard, one in source.shards.items()}
        return list(newer_copy_warnings([path], beside, cluster, taken, accept_loss=accept_loss))

    with pytest.raises(Refused, match=r"NEWER copy of shard 0\. .* `--from \S+/cluster/server-1-0`.* `--accept-loss`"):
        warnings(given, folder)
    assert warnings(given, folder, accept_loss=True) == [f"{folder / 'server-1-0'} has a NEWER copy of shard 0"]
    assert warnings(folder / "server-1-0", given.parent) == []
    (folder / "server-1-0" / "log" / "data.mdb").write_bytes(b"no database")
    assert "may have a newer copy, but it cannot be read" in warnings(given, folder)[0]


def test_the_page_shows_a_fork_side_by_side_and_has_lanes_for_lost_and_old_disks(forked, tmp_path):
    shutil.copytree(forked, folder := tmp_path / "cluster")
    shutil.rmtree(folder / "server-2-2")
    shutil.copytree(folder / "server-1-0", folder / "<img src=x>\\")
    CliRunner().invoke(inspect, [str(folder), "--html", str(tmp_path / "page.html")], catch_exceptions=False)
    page = (tmp_path / "page.html").read_text()
    assert page.count("<h2>The logs of group 1 fork at entry 18</h2>") == page.count(" fork at entry 18</h2>") == 1
    assert re.search(r"<tr><td>19</td><td>[^<]* put noon-0 [^<]*</td><td>[^<]* put evening-1 [^<]*</td></tr>", page)
    assert page.count('title="parts from other logs at entry 18"') == 4
    assert re.search(r"<b>server-2-2</b>\s*<div[^>]*>\s*<i[^>]*is lost, or not at hand", page)
    assert "<b>&lt;img src=x&gt;\\</b>" in page and "<img" not in page
