"""Members come and go while a peer goes back in time: cores that are moved by hand."""

from __future__ import annotations

import pytest

from shardkv.raftlog import member_rules
from shardkv.raftlog.codec import decode_message, encode_message
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import HardState, Member, Membership, VotingMode
from tests.raftlog.script_runner import Peer, Script


class Changing(Script):
    """Peer 0 leads, and changes the members."""

    def __init__(self, count):
        super().__init__()
        self.run(f"cluster {count}\ntimeout 0\ndeliver all")
        self.beats(2)

    def beats(self, count):
        self.run("tick 0\ndeliver all\n" * int(count))

    def add(self):
        state = self.core(0).state
        at = member_rules.add_learner(state, state.role, Member(len(self.peers), 1), 0, self.now)
        peer = Peer(len(self.peers), state.membership, [])
        peer.entries, peer.hard = [], HardState(mode=VotingMode.RECOVERING, recover_to=at)
        self.peers.append(peer)
        self.settle(0)
        self.deliver("all")
        peer.start(self.now)

    def remove(self, peer):
        state = self.core(0).state
        member_rules.propose_removal(state, state.role, int(peer), 0, self.now)
        self.settle(0)
        self.crash(peer)
        self.beats(2)

    def serves(self):
        """Whether peer 0 is elected if it must be, and commits."""
        for _ in range(3):
            if not isinstance(self.core(0).state.role, Leader):
                self.run("pass 2\ntimeout 0\ndeliver all")
            self.beats(30)
        state = self.core(0).state
        return isinstance(state.role, Leader) and state.commit == state.log.last.index


@pytest.mark.parametrize("first", [1, 2])
def test_a_copy_from_before_the_group_grew_stops_voting(first):
    script = Changing(first)
    if first == 1:
        script.add()
        script.beats(8)
    script.run("copy 1\nadd\nbeats 8\npropose 0 x\nbeats 2\nput_back 1\ntick 0\ndeliver 0->1")
    assert script.core(0).state.membership.voting == (0, 1, 2)
    assert script.core(1).state.went_back and not script.core(1).state.may_vote
    assert script.serves() and script.core(1).state.may_vote


def test_a_copy_from_before_the_group_shrank_to_two_does_not_block_it():
    script = Changing(3)
    script.run("copy 1\nremove 2\npropose 0 x\nbeats 2\nput_back 1\ntick 0\ndeliver all\npropose 0 y")
    assert script.serves() and script.core(1).state.times_gone_back


@pytest.mark.parametrize(("level", "peers", "needed"), [(3, 2, True), (4, 2, True), (4, 3, False)])
def test_only_a_small_group_has_the_other_heartbeat(level, peers, needed):
    script = Script()
    members = Membership(tuple(Member(peer, 1) for peer in range(peers)), level=level)
    script.peers = [Peer(peer, members, []) for peer in range(peers)]
    script.run("".join(f"restart {peer}\n" for peer in range(peers)) + "timeout 0\ndeliver all\ntick 0")
    (sent,) = script.wires[0, 1]
    assert encode_message(sent.message)[0] == (12 if needed else 5)
    assert decode_message(encode_message(sent.message)).needed == needed
