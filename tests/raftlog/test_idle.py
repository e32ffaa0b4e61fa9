"""Idle groups, whose leader is silent for a second: the cases that an independent reader found."""

from __future__ import annotations

from random import Random

from tests.raftlog.script_runner import Script

IDLE = "cluster 3\ntimeout 0\ndeliver all\npass 0.55\nlook 0\ndeliver all\npass 0.55\nlook 0"


def test_no_follower_wins_while_the_leader_reads_by_its_lease() -> None:
    """A client asks a follower right after an idle heartbeat, which the other follower has not got. Then the leader is
    cut off."""
    elected = 0
    for seed in range(40):
        script = Script()
        script.run(IDLE)  # peer 0 leads, and sends its first idle heartbeat
        script.run("drop 0->2\npass 0.001\ndeliver all")
        script.core(1).state.rng = Random(seed)
        script.run("wake 1\ndrop 1->0")
        script.pass_until(script.core(1).state.election_deadline + 0.0001)
        script.run("look 1\ndrop 1->0")
        for _ in range(6):
            script.run("pass 0.001")
            script.run("deliver 1->2\ndeliver 2->1\ndrop 1->0\ndrop 2->0")
        if script.core(1).state.role_name.name == "LEADER":
            elected += 1
            assert script.core(0).lease_until() <= script.now
    assert elected


def test_a_follower_asks_its_silent_leader_before_it_helps_to_replace_it() -> None:
    """One lost message must not be enough to replace a living leader."""
    script = Script()
    script.run(IDLE)
    script.run("deliver all\npass 0.5\nwake 1\ndrop 1->0")  # its question to the leader is lost
    script.pass_until(script.core(1).state.election_deadline + 0.0001)
    script.run("look 1\ndeliver all\npass 0.01\ndeliver all\npass 0.01\ndeliver all")
    assert script.core(0).state.role_name.name == "LEADER"
    assert len({script.core(peer).state.term for peer in range(3)}) == 1


def test_a_follower_that_has_just_asked_its_silent_leader_waits_for_the_answer() -> None:
    """A client has woken it, or another candidate."""
    script = Script()
    script.run(IDLE)
    script.run("deliver all\npass 0.35\nwake 1\ndrop 1->0")
    script.pass_until(script.core(1).state.election_deadline + 0.0001)
    script.run("wake 2\nlook 1\ndeliver 1->2\ndeliver 2->1\ndeliver all\nlook 0\ndeliver all")
    assert script.core(0).state.role_name.name == "LEADER"
    assert len({script.core(peer).state.term for peer in range(3)}) == 1
