"""A group's time that differs from the wall clock: what the journals record, and which commands warn of it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from shardkv import disks
from shardkv.raftlog.group_clock import STORE_TIME_ALWAYS, StoredTime
from shardkv.raftlog.journal_lines import CLOCK_OFFSET_LINE
from shardkv.raftlog.storage import LOG_TABLES, JournalRecord, read_journal, read_start_count, write_group_and_wall_time
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.timeline.clock_offsets import clock_warnings
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import START_WALL_TIME_MS, SimWorld, simulate
from tests.raftlog.lone_node import LoneNode
from tests.support.cli import call
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")

HOUR_MS = 3_600_000
BEHIND = "the clock of group 1 was behind the wall clock, so writes are dated up to about 3600.0 s too early"


def play(folder: Path, story: Callable[[SimCluster], Awaitable[None]]) -> None:
    """Write the directories of a simulated cluster that has stored a key, lived through `story`, and deleted it."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3, shards=1)
        kv = cluster.client()
        await kv.put("key", b"value")
        await trio.sleep(10)
        await story(cluster)
        await kv.delete("key")
        await trio.sleep(2)
        write_directories(cluster._raft_groups(), folder)

    simulate(body)


async def set_clocks(cluster: SimCluster, offset_s: float, *peers: int) -> None:
    names = cluster._group(1).names
    cluster._world.wall_offsets_s.update({names[peer]: offset_s for peer in peers or names})
    await trio.sleep(3)


def warned_seconds(folder: Path, seconds: range) -> list[int]:
    return [second for second in seconds if clock_warnings([folder], START_WALL_TIME_MS + 1000 * second)]


@pytest.fixture(scope="module")
def stepped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directories of a cluster in which the wall clocks of group 1 were set forward by an hour."""
    folder = tmp_path_factory.mktemp("stepped")
    play(folder, lambda cluster: set_clocks(cluster, 3600))
    return folder


def behind_in(text: str) -> bool:
    return BEHIND.removesuffix("3600.0 s too early") in text and "s too early" in text


@pytest.mark.medium
@pytest.mark.parametrize(
    "words",
    [
        "inspect get DIR key --at",
        "inspect scan DIR --at",
        "backup FILE --from DIR --at",
        *(
            f"inspect {command} {option}"
            for command in ("log DIR", "log DIR --stats", "log PEER", "history DIR", "timeline DIR", "undo DIR RUN")
            for option in ("--since", "--until")
        ),
    ],
)
def test_each_command_warns_of_a_time_in_the_span_and_of_no_other(stepped: Path, tmp_path: Path, words: str) -> None:
    runs = [json.loads(line) for line in run("history", stepped, "--json")[1].splitlines()]
    names = {"DIR": stepped, "PEER": stepped / "server-1-0", "RUN": runs[-2]["run"]}
    for second, suffix, is_doubted in ((5, "", False), (13, "", True), (13, "@log", False)):
        names["FILE"] = tmp_path / f"backup-{second}"
        time = f"{START_WALL_TIME_MS + 1000 * second}ms{suffix}"
        found = call(*(names.get(word, word) for word in words.split()), time)
        assert behind_in(found.stderr) == is_doubted
        code = (1 if "undo" in words else 3) if is_doubted else 0
        # `undo` refuses a range that ends before its run.
        assert found.exit_code == (2 if words.endswith("RUN --until") else code), found.stderr


@pytest.mark.medium
def test_the_commands_that_history_prints_are_not_in_doubt(stepped: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    delete = json.loads(run("history", stepped, "--json")[1].splitlines()[-2])
    assert clock_warnings([stepped], delete["first_ms"])
    for line in (delete["undo"], delete["command"].partition(" > ")[0]):
        assert call(*shlex.split(line)[1:]).exit_code == 0, line


@pytest.mark.medium
def test_programs_are_warned_too(stepped: Path) -> None:
    ten_minutes_ago = START_WALL_TIME_MS / 1000 + 3000
    last = json.loads(run("history", stepped, "--since", ten_minutes_ago, "--json")[1].splitlines()[-1])
    assert list(map(behind_in, last["limits"])) == [True]
    assert any(map(behind_in, disks.cluster_state(stepped, at=ten_minutes_ago).limits))
    assert disks.cluster_state(stepped, at=f"{START_WALL_TIME_MS + 13_000}ms@log").limits == ()
    opened = disks.open(stepped)
    assert opened.timeline(since=ten_minutes_ago, gid=0).limits == opened.timeline(until="end").limits == ()
    assert not behind_in(run("log", stepped, "--until", "end")[2])
    assert list(map(behind_in, opened.timeline(since=ten_minutes_ago).limits)) == [True]


@pytest.mark.medium
@pytest.mark.parametrize(("step_s", "side"), [(5, "behind"), (-5, "ahead of")])
def test_the_warning_and_the_timeline_follow_a_step_until_it_is_made_up(tmp_path: Path, step_s: int, side: str) -> None:
    async def story(cluster: SimCluster) -> None:
        await set_clocks(cluster, step_s)
        for _ in range(35):
            await cluster.client().put("other", b"")
            await trio.sleep(2)

    play(tmp_path, story)
    assert warned_seconds(tmp_path, range(2, 90, 20)) == [22, 42]
    (warning,) = clock_warnings([tmp_path], START_WALL_TIME_MS + 22_000)
    assert f"was {side} the wall clock" in warning and warning.endswith("early" if step_s > 0 else "late")
    events = disks.open(tmp_path).timeline()
    first, second = (event.text for event in events if (event.peer, event.kind) == ("server-1-0", "journal"))
    assert first.startswith("the group's time, as it knows it, is 4.") and first.endswith(f" s {side} its wall clock")
    assert second == "the group's time is within a second of its wall clock again"
    assert not any(event.kind == "clock" for event in events)


async def restart_all(cluster: SimCluster) -> None:
    cluster._group(1).crash()
    await trio.sleep(30)
    cluster._group(1).start()


async def correct_as_ntp_does(cluster: SimCluster) -> None:
    for offset_s in (0.4, 0.8, 0.3, -0.2):
        await set_clocks(cluster, offset_s)
        await cluster.client().put("other", b"")


async def set_one_follower(cluster: SimCluster) -> None:
    await set_clocks(cluster, -3600, (await cluster._group(1).wait_leader() + 1) % 3)


@pytest.mark.medium
@pytest.mark.parametrize("story", [restart_all, correct_as_ntp_does, set_one_follower])
def test_what_misdates_no_write_gives_no_warning(
    tmp_path: Path, story: Callable[[SimCluster], Awaitable[None]]
) -> None:
    play(tmp_path, story)
    assert warned_seconds(tmp_path, range(0, 60, 3)) == []


async def restart_leader(cluster: SimCluster) -> None:
    group = cluster._group(1)
    leader = await group.wait_leader()
    group.crash(leader)
    await trio.sleep(3)
    group.start(leader)


def clock_events(folder: Path) -> list[tuple[str, str]]:
    return [(event.peer, event.text) for event in disks.open(folder).timeline() if event.kind == "clock"]


@pytest.mark.medium
def test_clocks_that_were_set_back_together_are_not_said_to_differ(tmp_path: Path) -> None:
    async def story(cluster: SimCluster) -> None:
        await set_clocks(cluster, -3600)
        await restart_leader(cluster)

    play(tmp_path, story)
    assert [text.split(" by ")[0] for _, text in clock_events(tmp_path)] == ["its clock went back"] * 3


@pytest.mark.medium
@pytest.mark.parametrize(("step_s", "is_during"), [(3600, False), (3600, True), (5, True)])
def test_a_step_adds_nothing_to_the_proven_length_of_an_outage(tmp_path: Path, step_s: int, is_during: bool) -> None:
    async def story(cluster: SimCluster) -> None:
        group = cluster._group(1)
        await set_clocks(cluster, 0 if is_during else step_s)
        leader = await group.wait_leader()
        followers = [peer for peer in range(3) if peer != leader]
        for peer in followers:
            group.crash(peer)
        await trio.sleep(10)
        await set_clocks(cluster, step_s)
        await trio.sleep(10)
        for peer in followers:
            group.start(peer)

    play(tmp_path, story)
    (outage,) = (one for one in judge([tmp_path]).incidents if one.kind == "outage" and one.groups == (1,))
    assert ("a clock was set" in outage.cause) == is_during
    assert outage.since_ms and outage.until_ms and 15_000 < outage.until_ms - outage.since_ms < 25_000


@pytest.mark.medium
def test_an_election_shows_the_follower_whose_clock_is_a_day_ahead(tmp_path: Path) -> None:
    wrong = []

    async def story(cluster: SimCluster) -> None:
        follower = (await cluster._group(1).wait_leader() + 1) % 3
        wrong.append(f"server-1-{follower}")
        await set_clocks(cluster, 86_400, follower)
        await restart_leader(cluster)

    play(tmp_path, story)
    told = {(peer, text.split(", ")[-1]) for peer, text in clock_events(tmp_path)}
    assert told == {(*wrong, "by 24.0 h or more")}


def offset_line(wall_ms: int, offset_ms: int) -> JournalRecord:
    return journal_record(wall_ms, CLOCK_OFFSET_LINE.format(NOON_MS + wall_ms + offset_ms, NOON_MS + wall_ms), 2)


@pytest.mark.parametrize("end", ["stop", "start"])
def test_a_span_covers_both_clocks_and_ends_with_its_run(tmp_path: Path, end: str) -> None:
    journal = [offset_line(2 * HOUR_MS, -HOUR_MS), journal_record(3 * HOUR_MS, end, 1)]
    PeerBuilder(0, journal=journal).write(tmp_path)
    warned = [clock_warnings([tmp_path], NOON_MS + minutes * 60_000) for minutes in (59, 61, 179, 181)]
    assert warned == [[], [f"around this time, {BEHIND}"], [f"around this time, {BEHIND}"], []]


MINUTE_MS = 60_000
STEPS = {
    "forward, and back 3 minutes later": ([(70, -60), (13, 0), (100, "stop")], [(10, 13), (70, 73)]),
    "back, and forward 3 minutes later": ([(10, 60), (73, 0), (100, "stop")], [(10, 13), (70, 73)]),
    "back for good": ([(10, 60), (13, "stop")], [(10, 13), (70, 73)]),
    "forward for good": ([(70, -60), (73, "stop")], [(10, 73)]),
    "forward, and made up by slewing": ([(15, -5), (65, 0), (100, "stop")], [(10, 65)]),
    "forward, and back after a crash": ([(70, -60), (73, "vote"), (15, "start"), (100, "stop")], [(10, 13), (70, 73)]),
}
"""Journals of (minute of the wall clock, offset in minutes or name), and the ranges of minutes that get a warning."""


@pytest.mark.parametrize("name", STEPS)
def test_a_span_has_only_the_times_that_a_clock_showed(tmp_path: Path, name: str) -> None:
    lines, ranges = STEPS[name]
    journal = [
        journal_record(at * MINUTE_MS, what, 1)
        if isinstance(what, str)
        else offset_line(at * MINUTE_MS, what * MINUTE_MS)
        for at, what in lines
    ]
    PeerBuilder(0, journal=journal).write(tmp_path)
    minutes = (9, 10, 12, 14, 40, 64, 66, 69, 70, 72, 74, 90)
    warned = [at for at in minutes if clock_warnings([tmp_path], NOON_MS + at * MINUTE_MS)]
    assert warned == [at for at in minutes if any(first <= at <= last for first, last in ranges)]


@pytest.mark.parametrize(
    ("offsets", "is_warned"), [((-1, 0), True), ((-1, -1, 0), True), ((-1, 0, 0), False), ((-1, 1, 0), False)]
)
def test_half_of_the_disks_must_agree(tmp_path: Path, offsets: tuple[int, ...], is_warned: bool) -> None:
    for peer, hours in enumerate(offsets):
        PeerBuilder(peer, journal=[offset_line(0, hours * HOUR_MS)]).write(tmp_path)
    assert bool(clock_warnings([tmp_path], NOON_MS)) == is_warned


def test_a_disk_of_an_older_release_has_its_last_stored_time(tmp_path: Path) -> None:
    directory = PeerBuilder(0, journal=[journal_record(0, "start", 1), journal_record(2 * HOUR_MS, "stop", 1)]).write(
        tmp_path
    )
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_group_and_wall_time(txn, StoredTime(NOON_MS + HOUR_MS, NOON_MS + 2 * HOUR_MS), read_start_count(txn))
    log.close()
    assert [bool(clock_warnings([tmp_path], NOON_MS + minutes * 60_000)) for minutes in (110, 130)] == [True, False]


LEADS = [journal_record(0, "start", 1), journal_record(1, "leader", 2, 0)]
FOLLOWS = [journal_record(0, "start", 1), journal_record(2, "follow", 2, 0)]
STOP = journal_record(9000, "stop", 2)
RESTART = [STOP, journal_record(9500, "start", 2, boot=2)]
SET_BACK = journal_record(15_000 - HOUR_MS, "stop", 3, boot=2)
NO_OUTAGES = {
    "a restart, a step back and a stop": (
        [
            [*LEADS, *RESTART, journal_record(9600, "leader", 3, 0, 2), SET_BACK],
            [*FOLLOWS, *RESTART, journal_record(9601, "follow", 3, 0, 2), SET_BACK],
        ],
        0,
    ),
    "one clock is ahead at the stop": (
        [
            [*LEADS, STOP],
            [*FOLLOWS, STOP],
            [
                *FOLLOWS,
                offset_line(HOUR_MS + 5000, -HOUR_MS),
                journal_record(HOUR_MS + 9000, "stop", 2),
            ],
        ],
        1,
    ),
    "the group has half followed a clock that is ahead": (
        [
            [*LEADS, offset_line(5000, HOUR_MS // 2), journal_record(8000, "stop", 2)],
            [*FOLLOWS, offset_line(HOUR_MS + 5000, -HOUR_MS // 2), journal_record(HOUR_MS + 9000, "stop", 2)],
        ],
        1,
    ),
    "an older release is set back, and one peer has stopped before": (
        [[*LEADS, journal_record(15_000 - HOUR_MS, "stop", 2)], [*FOLLOWS, STOP]],
        1,
    ),
}


@pytest.mark.parametrize("name", NO_OUTAGES)
def test_a_step_proves_no_outage(tmp_path: Path, name: str) -> None:
    journals, doubtful = NO_OUTAGES[name]
    found = [one for one in judge([write_group(tmp_path, (), journals)]).incidents if one.kind == "outage"]
    told = [
        ("perhaps down" in one.title, "a clock was set" in one.cause, bool(one.doubt), one.since_ms) for one in found
    ]
    assert told == [(True, True, True, None)] * doubtful


@pytest.mark.parametrize(
    ("offsets_ms", "is_warned"),
    [
        ((0, -1100, -2900), False),
        ((-1100, -1100, -1100), True),
        ((-1100, 0, 0), False),
        ((0, -3100, -3100), True),
        ((0, 1100, 1100), True),
    ],
    ids=["a busy link", "the leader agrees", "only the leader", "more than a delay", "no delay puts it ahead"],
)
def test_a_follower_may_hear_the_time_late(tmp_path: Path, offsets_ms: tuple[int, ...], is_warned: bool) -> None:
    journals = [
        [*role, offset_line(5000, offset_ms), STOP]
        for role, offset_ms in zip((LEADS, FOLLOWS, FOLLOWS), offsets_ms, strict=True)
    ]
    write_group(tmp_path, (), journals)
    assert bool(clock_warnings([tmp_path], NOON_MS + 6000)) == is_warned
    told = {event.peer for event in disks.open(tmp_path).timeline() if "wall clock" in event.text}
    assert ("server-1-0" in told, "server-1-2" in told) == (bool(offsets_ms[0]), is_warned and offsets_ms[2] != -1100)


def outages_in(folder: Path, journals: list[list[JournalRecord]]) -> list[Incident]:
    return [one for one in judge([write_group(folder, (), journals)]).incidents if one.kind == "outage"]


@pytest.mark.parametrize(("offset_ms", "is_blamed"), [(-1500, False), (-3500, True)])
def test_a_delay_is_no_wrong_clock_in_the_cause_of_an_outage(tmp_path: Path, offset_ms: int, is_blamed: bool) -> None:
    end = journal_record(31_000, "stop", 3)
    leader = [*LEADS, journal_record(10_000, "follow", 2), journal_record(30_000, "leader", 3, 0), end]
    follower = [*FOLLOWS, offset_line(5000, offset_ms), journal_record(30_001, "follow", 3, 0), end]
    (outage,) = outages_in(tmp_path, [leader, follower])
    assert ("clock" in outage.cause) == is_blamed


def test_an_outage_at_a_time_that_a_clock_showed_twice_gets_no_figure_or_cause(tmp_path: Path) -> None:
    def journal(first_run: list[JournalRecord], role: str) -> list[JournalRecord]:
        second_run = [journal_record(200_000, "start", 2, boot=2), journal_record(200_100, role, 3, 0, 2)]
        set_back = journal_record(300_000 - HOUR_MS, offset_line(300_000 - HOUR_MS, HOUR_MS).name, 3, boot=2)
        stop = journal_record(310_000 - HOUR_MS, "stop", 3, boot=2)
        third_run = [journal_record(320_000, "start", 3, boot=3), journal_record(320_100, role, 4, 0, 3)]
        return [*first_run, *second_run, set_back, stop, *third_run, journal_record(330_000, "stop", 4, boot=3)]

    (outage,) = outages_in(tmp_path, [journal(LEADS, "leader"), journal(FOLLOWS, "follow"), journal(FOLLOWS, "follow")])
    assert outage.title == "Group 1 was perhaps down"
    assert outage.cause == "not known: a clock was set back, so the journals cannot date this outage or give its cause"
    assert not any((outage.since_ms, outage.until_ms, outage.earliest_ms, outage.latest_ms, outage.peers))
    run(tmp_path, "--html", tmp_path / "page.html")
    assert outage.cause in (tmp_path / "page.html").read_text()


async def test_the_line_comes_after_the_waiting_ones_and_before_the_stop(autojump_clock) -> None:
    peer = await LoneNode(1).leading()
    await peer.write(b"command")
    peer.node.note("waiting")
    peer.wall_ahead_ms = HOUR_MS
    peer.node.store_time(STORE_TIME_ALWAYS)
    peer.wall_ahead_ms = 2 * HOUR_MS
    await peer.node.stop()
    peer.wall_ahead_ms = 3 * HOUR_MS
    peer.node.store_time(STORE_TIME_ALWAYS)
    await peer.wait(0.1)
    with peer.log.engine.read() as txn:
        assert [line.name.split()[0] for line in read_journal(txn)][-4:] == ["waiting", "group's", "group's", "stop"]
