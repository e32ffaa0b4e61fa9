"""Bytes that move postpone time-outs, and do nothing else. A window follows the speed of its link."""

from __future__ import annotations

import pytest

from shardkv.raftlog.state import Candidate, Follower, Leader
from shardkv.raftlog.window import INITIAL_WINDOW_BYTES, MAX_WINDOW_GROWTH_FACTOR, Window
from tests.raftlog.script_runner import Script
from tests.support.raft_scripts import leaders, script_after_heartbeat


def only_bytes_move(script: Script, seconds: int, *pairs: tuple[int, int]) -> None:
    """No message arrives. The first peer of each pair learns that bytes move to or from the second."""
    for _ in range(seconds * 10):
        script.run("pass 0.1")
        for peer, other in pairs:
            script.core(peer).on_partial_message(other, script.now)
        script.run("look 0\nlook 1\nlook 2")


def test_moving_bytes_keep_the_leader_but_confirm_no_read_extend_no_lease_and_commit_nothing() -> None:
    script = script_after_heartbeat(leases=(0,))
    core = script.core(0)
    before = core.state.commit, core.lease_until()
    script.run("propose 0 x\nread 0 r")
    only_bytes_move(script, 5, (0, 1), (0, 2), (1, 0), (2, 0))
    assert leaders(script) == [(0, 2)] and [script.core(peer).state.leader for peer in (1, 2)] == [0, 0]
    assert (core.state.commit, core.lease_until()) == before
    assert isinstance(core.state.role, Leader) and core.state.role.waiting_reads() == 1
    assert "0 answers r: read" in script.run("deliver all")
    assert core.state.commit == before[0] + 1


def test_time_outs_go_on_when_the_bytes_stop() -> None:
    script = script_after_heartbeat()
    only_bytes_move(script, 2, (0, 1), (1, 0), (2, 0))
    only_bytes_move(script, 1)
    assert not leaders(script) and isinstance(script.core(1).state.role, Candidate)


def test_only_the_bytes_of_its_leader_hold_a_follower_back() -> None:
    script = script_after_heartbeat()
    only_bytes_move(script, 1, (1, 2), (2, 0))
    assert isinstance(script.core(1).state.role, Candidate) and isinstance(script.core(2).state.role, Follower)


def test_the_bytes_of_a_minority_do_not_keep_a_leader() -> None:
    script = script_after_heartbeat(5)
    only_bytes_move(script, 1, (0, 1))
    assert not leaders(script)


@pytest.mark.parametrize(
    ("bytes_per_s", "fitting"), [(1000, INITIAL_WINDOW_BYTES), (1 << 20, 1 << 20), (1 << 30, 8 << 20)], ids=str
)
def test_a_window_holds_what_its_link_carries_in_a_second(bytes_per_s: int, fitting: int) -> None:
    window = Window(8 << 20)
    for speed in (bytes_per_s, 1 << 40, bytes_per_s):
        for _ in range(3):
            before = window.size_bytes
            window.record_round_trip(before, before / speed)
            assert window.size_bytes <= MAX_WINDOW_GROWTH_FACTOR * before
    window.record_round_trip(100, 0.001)
    assert window.size_bytes == fitting
