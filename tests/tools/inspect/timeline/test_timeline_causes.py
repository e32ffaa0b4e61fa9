"""`inspect` says why there was an election, what became of the old leader, who asked for a change, and when a log was
compacted. Of journals that do not record this, it claims nothing."""

import json

import pytest
import trio

from shardkv.ctrler.methods import METHODS, ControllerMethod
from shardkv.peer.change_authors import CHANGE_DESCRIBER_BY_METHOD
from shardkv.raftlog.journal_lines import (
    NO_MAJORITY_HEARD_LINE,
    PAUSED_LINE_PREFIX,
    REPEATED_COMPACTION_PREFIX,
    ElectionCause,
)
from shardkv.testing import ProcessCluster
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.methods import Dispatch
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, commands, journal_record, noop


def timeline(folder, *kinds):
    with read_in_process():
        found = map(json.loads, run("timeline", folder, "--json")[1].splitlines())
    return [event for event in found if event["kind"] in kinds]


def page(folder):
    with read_in_process():
        run(folder, "--html", folder / "page.html")
    return (folder / "page.html").read_text()


@pytest.mark.slow
def test_each_end_of_a_leader_is_told_with_its_cause():
    async def body(world):
        cluster, leaders = await start_cluster(world, ctrl_peers=1, groups=1, shards=2), []
        kv = cluster.client()

        async def next_leader():
            await kv.put("key", b"value")
            await cluster.settle(1)
            leaders.append(await cluster.leader(1))
            await kv.put("key", b"value")  # so that the group is not idle
            return leaders[-1]

        await cluster.kill(await next_leader())
        await trio.sleep(3)
        await cluster.start(leaders[-1])
        await trio.sleep(3)
        cluster.pause(await next_leader())
        await trio.sleep(3)
        cluster.resume(leaders[-1])
        cluster.isolate(await next_leader())
        await trio.sleep(3)
        cluster.heal()
        await trio.sleep(3)
        await cluster.stop(await next_leader())
        await cluster.start(leaders[-1])
        await next_leader()
        await cluster.snapshot(1)
        folder = cluster._all_disks()
        return leaders, timeline(folder, "leader", "pause", "deposed", "step-down", "compaction"), page(folder)

    leaders, found, html = simulate(body, tcp=True, limit_s=120)
    of = {
        kind: [one for one in found if (one["gid"], one["kind"]) == (1, kind)]
        for kind in {one["kind"] for one in found}
    }
    causes = ["start", "dead-leader", "timeout", "timeout", "hand-over"]
    assert [(one["peer"], one["cause"]) for one in of["leader"]] == list(zip(leaders, causes, strict=True))
    assert all(f"peer {old[-1]}" in new["text"] for old, new in zip(leaders, of["leader"][1:], strict=False))
    (pause,), (deposed, cut_off) = of["pause"], of["deposed"]
    assert (cut_off["peer"], cut_off["cause"]) == (leaders[2], "cut-off")
    assert pause["peer"] == leaders[1] and 2800 <= pause["until_ms"] - pause["time_ms"] <= 3000
    assert (deposed["peer"], deposed["cause"], deposed["until_ms"]) == (leaders[1], "paused", pause["until_ms"])
    downs = [(one["peer"], one["cause"]) for one in of["step-down"] if "cause" in one]
    assert downs == [(leaders[1], "paused"), (leaders[2], "no-majority")]
    assert len({one["peer"] for one in of["compaction"]}) == 3
    assert (
        f"{leaders[1]}, the leader of term {deposed['term']}, was paused, and another leader was elected meanwhile."
        in html
    )
    assert f"{leaders[2]}, the leader of term {of['leader'][2]['term']}, was cut off, and another" in html


def two_leaders(folder, old_end, cause=()):
    """Peer 0 leads term 2, and its journal ends with `old_end`. Peer 1 leads term 3 from 500 ms on."""
    log = [noop(2, 2, 0), *commands(3, 4, 2), noop(5, 3, 1)]
    old = [
        journal_record(0, "start", 1),
        journal_record(10, "candidate", 2),
        journal_record(20, "leader", 2, 0),
        *old_end,
        journal_record(9000, "stop", 3),
    ]
    new = [
        journal_record(0, "start", 1),
        journal_record(490, "candidate", 3),
        *cause,
        journal_record(500, "leader", 3, 1),
        journal_record(9000, "stop", 3),
    ]
    for peer, journal in enumerate((old, new)):
        PeerBuilder(peer, log, 5, journal=journal).write(folder)
    return folder


@pytest.mark.medium
@pytest.mark.parametrize(
    ("lines", "cause", "words"),
    [
        (
            [f"{PAUSED_LINE_PREFIX}2900", NO_MAJORITY_HEARD_LINE],
            "paused",
            "was paused, and another leader was elected meanwhile",
        ),
        ([NO_MAJORITY_HEARD_LINE], "cut-off", "was cut off, and another leader was elected meanwhile"),
        ([], None, "was replaced by another leader"),
    ],
)
def test_a_leader_that_outlasts_its_successors_election_is_explained_and_not_drawn_as_a_second_one(
    tmp_path, lines, cause, words
):
    two_leaders(
        tmp_path,
        [*(journal_record(3000, name, 2) for name in (*lines, "follow")), journal_record(3000, "follow", 3, 1)],
    )
    (one,) = timeline(tmp_path, "deposed")
    assert (one["peer"], one["time_ms"], one["until_ms"]) == ("server-1-0", NOON_MS + 500, NOON_MS + 3000)
    assert one.get("cause") == cause
    html = page(tmp_path)
    assert f"server-1-0, the leader of term 2, {words}." in html
    assert "leads in term 2 (22:13:20.020 to 22:13:20.500 UTC)" in html


@pytest.mark.parametrize(
    ("old_end", "cause"),
    [
        (
            [
                journal_record(400, NO_MAJORITY_HEARD_LINE, 2),
                journal_record(400, "follow", 2),
                journal_record(495, "vote", 3, 1),
            ],
            [],
        ),
        ([journal_record(510, "follow", 3)], []),
        ([journal_record(900, "follow", 3)], [journal_record(490, ElectionCause.HAND_OVER, 3, 0)]),
        ([journal_record(3000, "start", 2, boot=2)], []),
    ],
    ids=["stepped down, and voted", "heard of it at once", "handed over, with a clock that is ahead", "crashed"],
)
def test_no_other_leader_counts_as_deposed(tmp_path, old_end, cause):
    assert not timeline(two_leaders(tmp_path, old_end, cause), "deposed")


def test_of_an_older_releases_elections_no_cause_is_claimed(tmp_path):
    found = timeline(two_leaders(tmp_path, [journal_record(400, "follow", 2)]), "leader", "candidate", "step-down")
    assert len(found) == 5 and not any("cause" in one or "cause" in one["text"] or ":" in one["text"] for one in found)


def test_merged_compactions_say_so_and_a_line_that_cannot_be_understood_is_shown_as_it_is(tmp_path):
    names = [
        "start",
        f"{REPEATED_COMPACTION_PREFIX}7",
        f"{PAUSED_LINE_PREFIX}soon",
        "election cause: of a later release",
        "stop",
    ]
    PeerBuilder(0, journal=[journal_record(ms, name, 1) for ms, name in enumerate(names)]).write(tmp_path)
    assert [one["text"] for one in timeline(tmp_path, "compaction", "pause", "journal")] == [
        "compacts its log up to entry 7, after more compactions not listed",
        "paused for ms: soon in term 1",
        "election cause: of a later release in term 1",
    ]


def test_the_verdict_counts_the_crashes_that_the_timeline_lists(tmp_path):
    journals = [["start", "start", "stop", "start"], ["start", "stop", "start", "stop"], ["start", "start", "stop"]]
    for peer, names in enumerate(journals):
        PeerBuilder(peer, journal=[journal_record(ms, name, 1) for ms, name in enumerate(names)]).write(tmp_path)
    with read_in_process():
        assert "\nThe journals record 3 crashes: 2 of server-1-0 and 1 of server-1-2.\n" in run(tmp_path)[1]
        assert [peer["crashes"] for peer in json.loads(run(tmp_path, "--json")[1])["peers"]] == [2, 0, 1]
    assert len(timeline(tmp_path, "crash")) == 3


def test_the_old_disks_of_a_peer_are_not_counted_as_further_peers(tmp_path):
    journal = [journal_record(ms, name, 1) for ms, name in enumerate(["start", "start", "stop"])]
    for old_name in ("server-1-0.replaced", "server-1-0.1.replaced"):
        PeerBuilder(0, journal=journal).write(tmp_path)
        (tmp_path / "server-1-0").rename(tmp_path / old_name)
    for peer in range(3):
        PeerBuilder(peer, journal=journal).write(tmp_path)
    with read_in_process():
        text = run(tmp_path, "--html", tmp_path / "verdict.html")[1]
    assert "\nRead 3 peers (5 disks) of group 1" in text and "\nThe journals record 5 crashes on 3 peers.\n" in text
    assert "5 crashes on 3 of 3 peers" in (tmp_path / "verdict.html").read_text()


def test_each_call_that_changes_the_configuration_has_words():
    changes = {method for method, row in METHODS.items() if row.way is Dispatch.CHANGE} | {ControllerMethod.CANCEL}
    assert {method for method in CHANGE_DESCRIBER_BY_METHOD if method in set(ControllerMethod)} == changes


@pytest.mark.medium
@pytest.mark.process
async def test_the_timeline_names_who_asked_for_each_change_once(tmp_path):
    async with ProcessCluster(tmp_path, ctrl_peers=1, groups=2, replicas=1, shards=2) as cluster:
        control = cluster.controller_client()
        request = control.request_id()
        for _ in range(2):
            await control.leave([2], request=request)
        await cluster.add_peer(1)
    assert [(one["peer"], one["text"]) for one in timeline(tmp_path, "request")][1:] == [
        ("server-0-0", "is asked by the operator at 127.0.0.1 to let group 2 leave"),
        ("server-1-0", "is asked by the operator at 127.0.0.1 to add peer 1"),
    ]
