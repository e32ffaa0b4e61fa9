"""`shardkv status` against peers that say what a test tells them to, in virtual time."""

import json
import subprocess
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from click.testing import CliRunner

from shardkv.client.router import Routing
from shardkv.errors import Refused
from shardkv.peer.status import PROBLEM_GRACE_PERIOD_S, WRITES_LOST_HEALTH_PREFIX
from shardkv.places import parse_peer_name
from shardkv.raftlog.net.base import Unresolved
from shardkv.tools.cli import common
from shardkv.tools.cli import status as command
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, write_manifest
from shardkv.tools.cluster.procedures.member_change import refuse_if_quorum_needs_peer
from shardkv.tools.cluster.procedures.members import _quorum_warning_without_peer
from shardkv.tools.cluster.remote import running, survey
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.cluster.remote.unfinished import ClusterSituation, pending_operator_steps
from tests.support.fake_peers import THREE, FakePeers, address, config, run_in_virtual_time


@pytest.fixture
def status(monkeypatch, tmp_path):
    """Runs the command. With `listed`, in a directory whose `cluster.toml` has these groups with so many peers."""
    real_run = command.run_async_or_fail
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        common,
        "run_async_or_fail",
        lambda work, **_: real_run(lambda: trio.to_thread.run_sync(run_in_virtual_time, work)),
    )

    def run(peers, listed=None):
        monkeypatch.setattr(running, "open_rpc_client", lambda cluster, token: nullcontext(peers))
        groups = {
            gid: GroupSpec.fresh(tuple(address(gid, n) for n in range(n))) for gid, n in (listed or {0: 1}).items()
        }
        write_manifest(tmp_path, Manifest(bytes(16), groups, local=False))
        words = ["--dir", "."] if listed else ["--connect", address(*next(reversed(peers.said)))]
        as_json = CliRunner().invoke(command.status, [*words, "--json"], catch_exceptions=False)
        done = CliRunner().invoke(command.status, words, catch_exceptions=False)
        assert max(map(len, done.stdout.splitlines())) <= 80 and as_json.exit_code == done.exit_code
        rows = {parse_peer_name(row["name"]): row for row in map(json.loads, as_json.stdout.splitlines())}
        problems = {peer: row["problems"] for peer, row in rows.items() if row["problems"]}
        return SimpleNamespace(
            code=done.exit_code, text=" ".join(done.stdout.replace("\\\n", "").split()), rows=rows, problems=problems
        )

    return run


def test_a_refusal_is_not_told_as_silence(status):
    peers = FakePeers(THREE)
    peers.refusing = [address(1, peer) for peer in THREE[1]]
    peers.said[0, 0]["refusal"] = "a wrong secret"
    told = status(peers, {0: 1, 1: 3})
    assert told.code == 1 and "server-1-2 refused" in told.text and "no such token" in told.text
    assert "group 1: NOT CHECKED, 0 of 3 peers answer, 3 refused shards NOT CHECKED: 0, 1" in told.text
    assert "a wrong secret" in told.text and "silent" not in told.text


@pytest.mark.parametrize("listed", [None, {0: 1, 1: 3}, {0: 1}])
def test_a_cluster_that_is_well_is_told_so_at_once(status, listed):
    peers = FakePeers(THREE)
    told = status(peers, listed)
    assert (told.code, told.problems, peers.took_s) == (0, {}, 0)
    assert (
        "group 1: 3 of 3 peers answer, server-1-0 leads, survives 1 more failure shards: all 2 are served" in told.text
    )
    assert [row["survives"] for row in told.rows.values()] == [0, 1, 1, 1]


@pytest.mark.parametrize(
    ("said", "problem", "survives", "words"),
    [
        ({"leader": None, "role": "pre_candidate"}, "cut_off", 0, "does not hear its leader server-1-0"),
        ({"term": 11}, "cut_off", 0, "cut off"),
        ({"term": 11, "refusal": "no such token"}, "cut_off", 0, "refused: it does not hear its leader"),
        ({"applied": [12, 8]}, "behind", 0, "has not applied: 42"),
        ({"state_hash": "bb"}, "diverged", 0, "differs from the majority's at 12:50"),
        ({"diverged": {"2": [12, 3]}, "health": "it differs"}, "diverged", 0, "it differs"),
        ({"mode": "recovering", "health": "recovering to 3:17"}, "recovering", 0, "recovering to 3:17"),
        ({"needs_snapshot": True, "health": "no state"}, "recovering", 0, "no state"),
        ({"level": 3, "level_max": 3}, "too_old", 0, "its group refuses it"),
        ({"health": "short of space: " + "only deletes pass " * 9}, "unhealthy", 1, "short of space"),
        ({"health": f"{WRITES_LOST_HEALTH_PREFIX}: two leaders"}, "unhealthy", 1, WRITES_LOST_HEALTH_PREFIX),
        ({"controllers_unheard_s": 10.2}, "no_controllers", 1, "has not heard the controllers for 10 s"),
        ({"port": {"certificate": None, "refusing": "at most 3"}}, "refusing", 1, "refuses new clients: at most 3"),
    ],
)
def test_a_peer_that_does_not_do_its_part_is_named(status, said, problem, survives, words):
    peers = FakePeers(THREE)
    peers.said[1, 2] |= said
    told = status(peers)
    assert (told.code, told.problems, told.rows[1, 0]["survives"]) == (1, {(1, 2): [problem]}, survives)
    assert words in told.text


@pytest.mark.parametrize("problem", ["cut_off", "behind", "recovering"])
def test_what_only_the_leader_knows_counts(status, problem):
    peers = FakePeers(THREE)
    peers.said[1, 0]["followers"][0][1] = problem
    assert status(peers).problems == {(1, 1): [problem]}


def test_a_follower_that_is_always_a_second_late_is_not_behind(status):
    peers = FakePeers(THREE)

    def load(now):
        for peer in range(3):
            at = int(1000 * (now + 1 - (peer == 2)))
            peers.said[1, peer] |= {"commit": at, "applied": [12, at]}

    peers.meanwhile = load
    assert status(peers).code == 0 and 1 <= peers.took_s < PROBLEM_GRACE_PERIOD_S


@pytest.mark.medium
@pytest.mark.parametrize(("told", "code"), [({}, 1), ({"election_timeout_ms": 2000}, 0)])
def test_an_election_may_take_longer_with_longer_time_outs(status, told, code):
    peers = FakePeers(THREE)
    peers.said[1, 2] |= told
    peers.meanwhile = lambda now: peers.said[1, 0].update(role="leader" if now > 9 else "candidate")
    assert status(peers).code == code


@pytest.mark.medium
@pytest.mark.parametrize(("lasts_s", "code"), [(2, 0), (60, 1)])
def test_a_brief_election_is_no_reason(status, lasts_s, code):
    peers = FakePeers(THREE)
    peers.meanwhile = lambda now: peers.said[1, 0].update(role="candidate" if now < lasts_s else "leader")
    told = status(peers)
    assert told.code == code and ("group 1: CANNOT SERVE, 3 of 3" in told.text) == bool(code)
    assert peers.took_s <= 2 * PROBLEM_GRACE_PERIOD_S


@pytest.mark.parametrize(("lasts_s", "code"), [(2, 0), (60, 1)])
def test_a_brief_move_is_no_reason(status, lasts_s, code):
    peers = FakePeers({0: [0], 1: [0], 2: [0]})
    peers.routing = Routing(config(1, 1, 1), config(2, 1, 2), peers.routing.addresses)
    peers.said[1, 0]["shards"][1][1] = "frozen"
    peers.meanwhile = lambda now: peers.said[2, 0].update(shards=[[1, "staging" if now < lasts_s else "serving"]])
    told = status(peers)
    assert told.code == code and ("NOT SERVED: 1: they are moving to group 2" in told.text) == bool(code)


def test_shards_that_their_owner_has_lost_are_named(status):
    peers = FakePeers({0: [0], 1: [0]})
    peers.said[1, 0]["shards"] = [[0, "absent"], [1, "absent"]]
    told = status(peers)
    assert (told.code, told.rows[1, 0]["unserved"]) == (1, [0, 1])
    assert "shards NOT SERVED: 0, 1: group 1 owns them, but does not serve them" in told.text
    assert "start it from its own" in told.text


def test_a_shard_that_stays_frozen_has_a_way_out(status):
    peers = FakePeers({0: [0], 1: [0]})
    peers.said[1, 0]["shards"][1][1] = "frozen"
    told = status(peers)
    assert told.code == 1 and "NOT SERVED: 1: " in told.text and "shardkv ctrl move SHARD GID" in told.text


def test_controllers_without_a_configuration_are_fine_only_in_a_new_cluster(status):
    peers = FakePeers({0: [0], 1: [0]})
    peers.routing = Routing(config(0, 0, 0), None, {})
    lost = status(peers, {0: 1, 1: 1})
    assert lost.code == 1 and "the controllers have no configuration" in lost.text
    peers.said[1, 0]["shards"] = [[0, "absent"], [1, "absent"]]
    new = status(peers, {0: 1, 1: 1})
    assert new.code == 0 and "no group has joined" in new.text
    assert status(peers, {0: 1, 1: 1, 2: 1}).problems == {(2, 0): ["silent"]}


@pytest.mark.parametrize("listed", [None, {0: 1, 1: 3}])
def test_without_controllers_the_shards_are_not_called_served(status, listed):
    peers = FakePeers(THREE)
    del peers.said[0, 0]
    told = status(peers, listed)
    assert (told.code, told.problems, told.rows[1, 0]["unserved"]) == (1, {(0, 0): ["silent"]}, None)
    assert "controllers: CANNOT SERVE" in told.text and "shards: not checked" in told.text


def test_a_leader_without_a_majority_does_not_serve(status):
    peers = FakePeers(THREE)
    del peers.said[1, 1], peers.said[1, 2]
    told = status(peers)
    assert (told.code, told.rows[1, 0]["survives"], peers.took_s) == (1, None, 0)
    assert "group 1: CANNOT SERVE, 1 of 3 peers answer shards NOT SERVED: 0, 1: group 1 cannot serve" in told.text


@pytest.mark.parametrize(("gid", "name"), [(0, "controllers"), (1, "group 1")])
@pytest.mark.parametrize(("third_follows", "verdict"), [(0, "NOT CHECKED"), (None, "CANNOT SERVE")])
def test_a_leader_that_only_the_command_cannot_reach_may_serve(status, gid, name, third_follows, verdict):
    peers = FakePeers({0: [0], 1: [0]} | {gid: [0, 1, 2]})
    del peers.said[gid, 0]
    peers.said[gid, 2]["leader"] = third_follows
    told = status(peers)
    assert (told.code, told.problems, told.rows[gid, 1]["survives"]) == (1, {(gid, 0): ["silent"]}, None)
    assert f"{name}: {verdict}, 2 of 3 peers answer" in told.text
    is_followed = verdict == "NOT CHECKED"
    assert (f"follows server-{gid}-0, which this command cannot reach" in told.text) == is_followed
    assert ("cannot serve" in told.text.lower()) != is_followed
    assert ("shards NOT CHECKED: 0, 1: group 1 has a leader" in told.text) == (is_followed and gid == 1)


def test_the_members_are_those_of_the_group_and_not_of_the_file(status):
    peers = FakePeers({0: [0, 4, 7], 1: [2, 5, 6, 8, 11, 12]})
    for peer in (2, 5, 6, 8, 11, 12):
        peers.said[1, peer]["members"][-1][1] = False
    peers.said[1, 1] = FakePeers(THREE).said[1, 1] | {"term": 3, "last": [3, 9]}  # it does not know that it was removed
    told = status(peers, {0: 3, 1: 3, 2: 3})
    assert told.code == 0 and [peer for gid, peer in told.rows if gid < 2] == [0, 4, 7, 1, 2, 5, 6, 8, 11, 12]
    assert told.rows[1, 1]["state"] == "removed" and "server-1-12 running learner" in told.text
    assert "6 of 6 peers answer, server-1-2 leads, survives 2" in told.text and "group 2: not in the conf" in told.text
    del peers.said[1, 8]
    told = status(peers, {0: 3, 1: 3})
    assert (told.problems, told.rows[1, 8]["address"], told.rows[1, 8]["survives"]) == (
        {(1, 8): ["silent"]},
        address(1, 8),
        1,
    )


def removing_peer_1():
    """Only peer 2 has the entry, and peer 0 is down."""
    peers = FakePeers({0: [0], 1: [2, 1, 0]})
    del peers.said[1, 0]
    members = [[peer, True, address(1, peer)] for peer in (0, 2)]
    peers.said[1, 2] |= {"last": [12, 51], "members": members, "followers": [[0, "cut_off", 0]]}
    return peers


@pytest.mark.parametrize("listed", [None, {0: 1, 1: 3}])
@pytest.mark.parametrize(("state", "problem", "answer"), [("running", "cut_off", 2), ("silent", "silent", 1)])
def test_a_peer_is_not_removed_before_that_is_committed(status, listed, state, problem, answer):
    peers = removing_peer_1()
    if state == "silent":
        del peers.said[1, 1]
    told = status(peers, listed)
    assert (told.code, told.rows[1, 1]["state"], told.problems[1, 1]) == (1, state, [problem])
    assert f"group 1: CANNOT SERVE, {answer} of 3 peers answer" in told.text
    assert "keep its files" in told.text and "learner" not in told.text


@pytest.mark.parametrize(("committed", "state"), [([0, 2], "removed"), (None, "running")])
def test_a_peer_is_removed_only_if_another_says_that_this_is_committed(status, committed, state):
    peers = removing_peer_1()
    peers.committed[1] = committed
    assert status(peers, {0: 1, 1: 3}).rows[1, 1]["state"] == state


def test_a_peer_that_is_added_between_two_questions_is_not_being_removed(status):
    peers = FakePeers(THREE)
    peers.committed[1] = [0, 1, 2, 3]
    assert "keep its files" not in status(peers).text


def test_a_new_peer_of_which_the_others_have_not_heard_is_not_removed(status):
    peers = FakePeers(THREE)
    peers.said[1, 3] = peers.said[1, 2] | {"peer": 3, "members": [], "last": [0, 0], "mode": "recovering"}
    assert status(peers, {0: 1, 1: 4}).rows[1, 3]["state"] == "running"


def test_a_peer_of_another_cluster_at_a_members_address_is_no_member(status):
    peers = FakePeers(THREE)
    peers.said[1, 2]["cluster"] = "cd"
    assert status(peers, {0: 1}).problems == {(1, 2): ["silent"]}


def settled(peers, known, only=None):
    return run_in_virtual_time(survey._poll_until_settled, RunningCluster(peers, known), ClusterSituation(), only)


def test_a_group_says_whether_it_can_do_without_a_peer():
    peers = FakePeers(THREE)
    peers.said[1, 2]["leader"] = None
    start = KnownPeers([address(0, 0)], {1: {1: address(1, 1)}})
    group = settled(peers, start, 1).groups[1]
    assert [group.survives(stopped=peer) for peer in range(3)] == [-1, -1, 0]
    assert [group.survives(removed=peer) for peer in range(3)] == [-1, -1, 0]


def test_no_peer_is_removed_while_another_that_must_stay_is_behind():
    peers = FakePeers(THREE)
    peers.said[1, 0]["followers"] = [[1, None, 0], [2, "behind", 9000]]
    group = settled(peers, KnownPeers([address(0, 0)]), 1).groups[1]
    with pytest.raises(Refused, match=r"only 1 of 2 voters .* server-1-2 \(behind\)"):
        refuse_if_quorum_needs_peer(group, 1)
    refuse_if_quorum_needs_peer(group, 2)


def with_broken_links(size, *links):
    """A group 1 of this size, in which the first peer of each link has no connection to the second."""
    peers = FakePeers({0: [0], 1: list(range(size))})
    for source, target in links:
        peers.said[1, source].setdefault("unreached", []).append(target)
    return peers


def unreached_in(told):
    return {peer: row["unreached"] for (_, peer), row in told.rows.items() if "unreached" in row}


@pytest.mark.parametrize("links", [[(1, 2)], [(2, 1)], [(1, 2), (2, 1)]])
def test_a_broken_link_between_followers_is_named_and_neither_is_cut_off(status, links):
    peers = with_broken_links(3, *links)
    told = status(peers)
    assert (told.code, told.problems, peers.took_s) == (1, {}, PROBLEM_GRACE_PERIOD_S)
    assert unreached_in(told) == {source: [target] for source, target in links}
    for source, target in links:
        assert f"{address(1, source)} broken link: it cannot connect to server-1-{target}." in told.text
    assert told.rows[1, 0]["survives"] == 0 and "server-1-0 leads, survives 0 more failures" in told.text


@pytest.mark.parametrize(
    ("size", "links", "survives"),
    [
        (4, [(1, 2)], 0),
        (5, [(1, 2)], 1),  # of three that are left, one end of the link may have the newest log
        (5, [(1, 2), (3, 4)], 1),
        (5, [(1, 2), (1, 3), (1, 4)], 1),
        (5, [(1, 2), (2, 3), (3, 4)], 0),
        (7, [(1, 2)], 2),
    ],
)
def test_a_group_survives_only_the_failures_after_which_it_is_sure_to_elect_a_leader(size, links, survives):
    group = settled(with_broken_links(size, *links), KnownPeers([address(0, 0)])).groups[1]
    assert group.failures_survived() == survives


def test_a_connection_that_is_made_during_the_wait_is_no_broken_link(status):
    peers = FakePeers(THREE)
    peers.meanwhile = lambda now: peers.said[1, 1].update(unreached=[2] if now < 2.9 else [])
    told = status(peers)
    assert (told.code, unreached_in(told), told.rows[1, 0]["survives"]) == (0, {}, 1)


@pytest.mark.parametrize("was", ["silent", "another process"])
@pytest.mark.parametrize(("connects_at", "broken"), [(5, set()), (60, {(1, 2)})])
def test_a_link_to_a_peer_that_starts_late_in_the_wait_gets_a_whole_wait(was, connects_at, broken):
    peers = FakePeers(THREE)
    late = peers.said.pop((1, 2))
    peers.said[1, 1]["health"] = "a problem that keeps the command waiting"

    def start_late(now):
        peers.said[1, 1]["unreached"] = [2] if now < connects_at else []
        if now > 2.6 or was == "another process":
            peers.said[1, 2] = late | {"boot": 1 + (now > 2.6)}

    peers.meanwhile = start_late
    assert settled(peers, KnownPeers([address(0, 0)])).groups[1].broken_links == broken


def test_a_peer_that_keeps_restarting_does_not_make_the_wait_endless():
    peers = with_broken_links(3, (1, 2))
    peers.meanwhile = lambda now: peers.said[1, 2].update(boot=int(min(now, 60)))
    assert not settled(peers, KnownPeers([address(0, 0)])).groups[1].broken_links
    assert peers.took_s < 3 * PROBLEM_GRACE_PERIOD_S


@pytest.mark.parametrize(("other", "code"), [("silent", 1), ("learner", 0), ("removed", 0)])
def test_only_links_between_voters_that_answer_count(status, other, code):
    peers = with_broken_links(4, (1, 3), (3, 2))
    if other == "silent":
        del peers.said[1, 3]
    elif other == "learner":
        peers.said[1, 0]["members"][3][1] = False
    else:
        del peers.said[1, 0]["members"][3]
        peers.committed[1] = [0, 1, 2, 4]
    told = status(peers, {0: 1, 1: 4})
    assert (told.code, unreached_in(told), peers.took_s) == (code, {}, 0) and "broken link" not in told.text


def test_a_broken_link_is_named_when_it_prevents_an_election(status):
    peers = with_broken_links(3, (1, 0), (1, 2))
    del peers.said[1, 0]
    for peer in (1, 2):
        peers.said[1, peer] |= {"role": "pre_candidate", "leader": None}
    told = status(peers)
    assert "group 1: CANNOT SERVE" in told.text and unreached_in(told) == {1: [2]}


def test_a_broken_link_warns_only_of_the_stop_after_which_no_leader_can_be_elected():
    group = settled(with_broken_links(3, (1, 2)), KnownPeers([address(0, 0)]), 1).groups[1]
    warning = "without server-1-0, group 1 cannot elect a leader: server-1-1 cannot connect to server-1-2"
    assert [_quorum_warning_without_peer(group, peer) for peer in range(3)] == [warning, "", ""]
    refuse_if_quorum_needs_peer(group, 1)
    refuse_if_quorum_needs_peer(group, 2)

    peers = with_broken_links(5, (1, 2))
    del peers.said[1, 4]
    group = settled(peers, KnownPeers([address(0, 0)]), 1).groups[1]
    assert [_quorum_warning_without_peer(group, peer) for peer in range(5)] == [""] * 5  # peer 3 reaches both ends


def test_no_peer_is_removed_if_broken_links_keep_the_others_from_electing_a_leader():
    def group_with(size, *links):
        return settled(with_broken_links(size, *links), KnownPeers([address(0, 0)]), 1).groups[1]

    with pytest.raises(Refused, match=r"cannot elect a leader: server-1-1 cannot connect to server-1-2$"):
        refuse_if_quorum_needs_peer(group_with(3, (1, 2)), 0)
    with pytest.raises(Refused, match="1-1 cannot connect to server-1-2 or server-1-3; server-1-3 cannot connect to"):
        refuse_if_quorum_needs_peer(group_with(4, (1, 2), (1, 3), (3, 2)), 0)

    # Two voters are a majority of the three that stay, but not of all four.
    group = group_with(4, (1, 2), (1, 3))
    refuse_if_quorum_needs_peer(group, 0)
    assert "cannot elect a leader" in _quorum_warning_without_peer(group, 0)


@pytest.mark.parametrize("retired", [frozenset(), frozenset({1})])
def test_a_group_that_the_file_has_given_up_is_unused_also_without_a_configuration(retired):
    peers = FakePeers({0: [0]})
    peers.routing = Routing(config(0, 0, 0), None, {})
    start = KnownPeers((), {gid: {0: address(gid, 0)} for gid in (0, 1)}, retired=retired)
    assert settled(peers, start).unused == retired


def test_a_paused_and_a_dead_peer_do_not_count():
    listed = {gid: {peer: address(gid, peer) for peer in range(count)} for gid, count in {0: 1, 1: 5}.items()}
    peers = FakePeers({0: [0], 1: [0, 1, 2, 3, 4]})
    del peers.said[1, 4]
    start = KnownPeers((), listed, pids={"server-1-3": 77, "server-1-4": None}, paused=frozenset({address(1, 3)}))
    health = settled(peers, start)
    assert [list(found) for _, found in sorted(health.groups[1].problems.items())] == [[], [], [], ["paused"], ["dead"]]
    assert health.groups[1].survives() == 0 and not health.is_fine()


def at_levels(levels):
    """Three controllers, group 1 with all shards, and group 2, which has not joined."""
    peers = FakePeers({0: [0, 1, 2], 1: [0, 1, 2], 2: [0]})
    peers.routing = Routing(config(1, 1, 1), None, {1: peers.routing.addresses[1]})
    for peer, said in peers.said.items():
        said["level"] = levels[peer[0]]
    return peers


@pytest.mark.parametrize(
    ("levels", "words"),
    [
        (
            (5, 5, 5),
            "the cluster keeps the unsafe rules of level 5, and rises to 8 when its leader server-0-0 can commit",
        ),
        ((8, 7, 8), "group 1 keeps the unsafe rules of level 7, and rises to 8 when its leader"),
        ((8, 1, 8), "its leader server-1-0 can reach the controllers"),
    ],
)
def test_an_old_level_fails_and_names_the_leader_that_should_raise_it(status, levels, words):
    peers = at_levels(levels)
    peers.nameless = [1]
    told = status(peers)
    assert "identity" not in told.text
    assert (told.code, told.rows[0, 0]["unfinished"]) == (1, ["upgrade"])
    assert words in told.text and f"level: {levels[0]}" in told.text and told.text.count("unsafe rules") == 1


def test_an_old_level_is_blamed_on_the_change_that_runs(status):
    peers = at_levels((1, 1, 1))
    peers.routing = Routing(config(1, 1, 1), config(2, 1, 1), peers.routing.addresses)
    told = status(peers)
    assert told.code == 1 and "when change 2 has ended or is cancelled" in told.text
    assert "$ shardkv ctrl status" in told.text


@pytest.mark.parametrize("level", [3, 4])
def test_a_change_is_to_be_cancelled_first_at_a_level_without_recoveries(status, level):
    peers = at_levels((level,) * 3)
    peers.routing = Routing(config(1, 1, 1), config(2, 1, 1), peers.routing.addresses)
    del peers.said[1, 0], peers.said[1, 1]
    before, recover, _ = status(peers).text.partition("$ shardkv recover 1")
    assert recover and ("shardkv ctrl cancel" in before) == (level == 3)


def test_an_old_level_is_blamed_on_a_missing_leader(status):
    peers = at_levels((8, 5, 8))
    del peers.said[1, 0], peers.said[1, 1]
    assert "level 5, and rises to 8 when it has a leader" in status(peers).text


def test_a_level_that_rises_meanwhile_and_that_of_a_group_without_shards_are_no_problem(status):
    peers = at_levels((1, 1, 1))

    def rise(now):
        for (gid, _), said in peers.said.items():
            said["level"] = 8 if gid != 2 and now > PROBLEM_GRACE_PERIOD_S / 2 else 1

    peers.meanwhile = rise
    told = status(peers, {0: 3, 1: 3, 2: 1})
    assert told.code == 0 and "level: 8, but group 2 at 1 controllers:" in told.text and "unsafe" not in told.text


def test_a_shard_counts_only_if_a_client_can_read_it(status):
    peers = FakePeers(THREE)
    peers.routing = Routing(config(1, 1, 1), None, {1: (address(7, 0),)})
    told = status(peers, {0: 1, 1: 3})
    assert (told.code, told.problems, told.rows[1, 0]["unserved"]) == (1, {}, [0, 1])
    assert "NOT SERVED: 0, 1: group 1 has them, but a client cannot read them: no answer in 4.0 s: group 1" in told.text


@pytest.mark.parametrize(("due", "hint"), [("restore", "restore BACKUP"), ("rebuild", "ctrl rebuild --lost 2")])
def test_controllers_that_wait_for_the_operator_are_not_fine(status, due, hint):
    peers = FakePeers({0: [0], 1: [0], 2: [0, 1, 2]})
    del peers.said[2, 1], peers.said[2, 2]
    peers.routing, peers.due, peers.said[1, 0]["shards"] = Routing(config(0, 0, 0), None, {}), due, []
    assert f"$ shardkv {hint} --dir ." in status(peers, {0: 1, 1: 1, 2: 3}).text
    del peers.said[2, 0]
    told = status(peers, {0: 1, 1: 1})
    assert (told.code, told.problems, told.rows[0, 0]["unfinished"]) == (1, {}, [due]) and "join" not in told.text


@pytest.mark.medium
def test_a_recovery_is_due_until_the_group_has_left_and_its_peers_must_stay_off(status):
    peers = FakePeers({0: [0], 1: [0], 2: [0]})
    peers.routing, peers.retired = Routing(config(2, 1, 2), None, {1: (address(1, 0),), 2: ()}), [2]
    told = status(peers, {0: 1, 1: 1, 2: 1})
    assert told.rows[0, 0]["unfinished"] == ["returned", "recover"]
    assert "$ shardkv peer stop server-2-0 --dir . $ shardkv recover 2 --from server-2-0 --dir ." in told.text
    peers.routing = Routing(config(3, 1, 1), None, {1: (address(1, 0),)})
    for peers.retired, shards in (([2], []), ([], [[1, "serving"]])):  # a later rebuild forgets it
        peers.said[2, 0]["shards"] = shards
        told = status(peers, {0: 1, 1: 1, 2: 1})
        assert told.code == 1 and f"given up answer: server-2-0 at {address(2, 0)}" in told.text
    del peers.said[2, 0]
    assert status(peers, {0: 1, 1: 1, 2: 1}).code == 0


@pytest.mark.parametrize(
    ("gid", "size", "recovering", "advice"),
    [(1, 2, [1], "shardkv recover 1"), (1, 3, [1, 2], "shardkv recover 1"), (0, 2, [1], "ctrl renew"), (1, 3, [1], "")],
)
def test_recovering_voters_that_block_every_election_are_named_with_a_way_out(status, gid, size, recovering, advice):
    sizes = {0: 1, 1: 1, gid: size}
    peers = FakePeers({one: list(range(count)) for one, count in sizes.items()})
    for peer in range(size):
        peers.said[gid, peer] |= {"role": "follower", "leader": None}
    for peer in recovering:
        peers.said[gid, peer]["mode"] = "recovering"
    told = status(peers, sizes)
    names = " and ".join(f"server-{gid}-{peer}" for peer in recovering)
    assert told.code == 1 and advice in told.text
    assert (f"can elect no leader: {names} lost log entries" in told.text) == bool(advice)


@pytest.mark.medium
@pytest.mark.parametrize(("recovering", "told_members"), [([0], 1), ([0, 1], 2), ([0, 1], 3)])
def test_no_group_is_called_stuck_while_a_voter_is_absent_whatever_a_cut_log_says(status, recovering, told_members):
    peers = FakePeers({0: [0], 1: [0, 1, 2]})
    for peer in range(3):
        said = peers.said.pop((1, peer))
        if peer in recovering:
            cut = {"role": "follower", "leader": None, "mode": "recovering", "members": said["members"][:told_members]}
            peers.said[1, peer] = said | cut
    told = status(peers, {0: 1, 1: 3})
    assert f"{len(recovering)} of 3 peers answer" in told.text and "can elect no leader" not in told.text


def leaderless(ids, recovering):
    peers = FakePeers({0: [0], 1: ids})
    for peer in ids:
        mode = "recovering" if peer in recovering else "voter"
        peers.said[1, peer] |= {"role": "follower", "leader": None, "mode": mode}
    return peers


def test_recovering_peers_alone_still_tell_the_numbers_of_the_members(status):
    told = status(leaderless([1, 2, 3], [1, 2, 3]))
    assert "3 of 3 peers answer" in told.text and "can elect no leader" in told.text


@pytest.mark.medium
@pytest.mark.parametrize("short_logs", [[0], [0, 1]])
def test_an_absent_voter_that_only_a_recovering_peer_or_the_controllers_know_may_still_help(status, short_logs):
    peers = leaderless([0, 1, 2], [1])
    del peers.said[1, 2]
    for peer in short_logs:
        peers.said[1, peer] |= {"members": peers.said[1, peer]["members"][:2], "last": [12, 40]}
    told = status(peers)
    assert told.code == 1 and "can elect no leader" not in told.text


@pytest.mark.medium
@pytest.mark.parametrize("runs", [False, True])
def test_an_absent_learner_may_know_of_its_promotion_and_lead(status, runs):
    peers = leaderless([0, 1, 2], [1])
    for peer in range(3):
        peers.said[1, peer]["members"][2][1] = False
    if not runs:
        del peers.said[1, 2]
    assert ("can elect no leader" in status(peers).text) == runs


def test_a_group_that_comes_back_after_a_rebuild_is_not_recovered(status):
    peers = FakePeers(THREE)
    peers.repairs = [["rebuild", 0, 1, [1], ""]]
    told = status(peers)
    assert told.code == 1 and "recover" not in told.text
    assert "$ shardkv ctrl rebuild --dir CLUSTER_DIR Then" in told.text


@pytest.mark.parametrize("name", ["my data", "it's --dir x", "a --to b's --from c", "$(x) `y`", "two  spaces\n."])
def test_a_long_command_can_be_pasted_whatever_its_folder_is_called(name):
    folder, lost = Path("x" * 70, name), frozenset({2})
    (step,) = pending_operator_steps(
        ClusterSituation(folder, num=1, members=lost | {1}, down=lost, on_disk={"server-2-0": folder / "old"})
    )
    printed = command._wrap_shell_command(step.commands[0]).replace("$ shardkv", "printf '%s|'", 1)
    words = subprocess.run(["sh", "-c", printed], capture_output=True, text=True, check=True).stdout
    assert words == f"recover|2|--from|{folder}/old|--dir|{folder}|" and printed.count("\\\n") == 2


def test_a_peer_whose_name_cannot_be_looked_up_is_shown_with_that_reason(status):
    class WithoutName(FakePeers):
        async def call(self, to, *args, **options):
            if to == address(1, 1):
                raise Unresolved("the DNS lookup failed")
            return await super().call(to, *args, **options)

    told = status(WithoutName(THREE))
    assert told.problems == {(1, 1): ["silent"]} and "the DNS lookup failed" in told.text


@pytest.mark.parametrize("gids", [(0, 1), (0,)])
def test_failed_lookups_are_blamed_before_the_peers_and_alone_if_all_fail(status, gids):
    class WithoutNames(FakePeers):
        async def call(self, to, *args, **options):
            if to in [address(gid, peer) for gid in gids for peer in THREE[gid]]:
                raise Unresolved("the DNS lookup failed")
            return await super().call(to, *args, **options)

    told = status(WithoutNames(THREE), {0: 1, 1: 3})
    _, advice, later = told.text.partition("First check this machine's name service")
    assert told.code == 1 and advice and ("ctrl renew" in later) == ("ctrl renew" in told.text) == (gids == (0,))


def test_with_connect_a_command_that_needs_the_directory_asks_for_it(status):
    peers = FakePeers(THREE)
    del peers.said[0, 0]
    assert "$ shardkv ctrl renew --ctrl HOST:PORT --dir CLUSTER_DIR Then" in status(peers).text
