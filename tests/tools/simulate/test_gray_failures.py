"""The drills with links and disks that half work, without the rest of a seed."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from shardkv.raftlog import leadership
from shardkv.raftlog.messages import SnapshotChunk
from shardkv.raftlog.net.keepalive import ServerSilenceDetector
from shardkv.raftlog.node import Node
from shardkv.raftlog.snapshot import SnapshotReceiver
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.gray_failures import (
    DRILLS_FOR_ANY_NETWORK,
    TCP_ONLY_DRILLS,
    ProgressBroken,
    choose_gray_failures,
    run_gray_failure,
)
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = pytest.mark.virtual

SNAPSHOTS, SPACE, STATE = DRILLS_FOR_ANY_NETWORK
NARROW, SILENT = TCP_ONLY_DRILLS


def play(what: str, seed: int = 1) -> None:
    simulate(partial(run_gray_failure, what=what), seed=seed, tcp=what in TCP_ONLY_DRILLS, limit_s=60)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("what", DRILLS_FOR_ANY_NETWORK | TCP_ONLY_DRILLS)
def test_a_group_gets_through_each_drill_and_many_seeds_over_tcp_have_it(what: str) -> None:
    play(what)
    assert sum(what in choose_gray_failures(replace(draw_parameters(seed), tcp=True)) for seed in range(100)) >= 10


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("what", "owner", "name", "instead", "found"),
    [
        (NARROW, Node, "_on_partial_message", lambda node, peer: None, "no end of writes"),
        (
            SILENT,
            ServerSilenceDetector,
            "heard",
            property(lambda silence: True, lambda silence, heard: None),
            "went silent",
        ),
        (SPACE, leadership, "_quorum_lacks_space", lambda state, leader: False, "a put was accepted"),
        (STATE, Node, "_hand_over_to_next_voter", lambda node, now: None, "has not handed over"),
    ],
    ids=["narrow", "silent", "space", "state"],
)
def test_a_drill_notices_a_broken_rule(
    monkeypatch: pytest.MonkeyPatch, what: str, owner: object, name: str, instead: object, found: str
) -> None:
    monkeypatch.setattr(owner, name, instead)
    with pytest.RaisesGroup(
        pytest.RaisesExc(ProgressBroken, match=found), flatten_subgroups=True, allow_unwrapped=True
    ):
        play(what)


@pytest.mark.slow
def test_it_notices_a_first_chunk_that_is_sent_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    take = SnapshotReceiver._accept_chunk

    def ask_again(receiver: SnapshotReceiver, sender: int, chunk: SnapshotChunk) -> None:
        monkeypatch.setattr(SnapshotReceiver, "_accept_chunk", take)
        receiver.host.reply(sender, chunk.snapshot, 0)

    monkeypatch.setattr(SnapshotReceiver, "_accept_chunk", ask_again)
    with pytest.RaisesGroup(
        pytest.RaisesExc(ProgressBroken, match="bytes went from"), flatten_subgroups=True, allow_unwrapped=True
    ):
        play(NARROW)
