"""Try out how a peer would vote after a restart from its disk.

An acknowledged entry is also a promise to elect nobody who lacks it. A real election tests that only if such a
candidate happens to ask first, which few tests ever see. So the audit asks a copy of the peer's Raft core, which sends
nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.messages import Envelope, RequestVote, VoteReply
from shardkv.raftlog.types import InitialState, LogId, PeerId, VotingMode


def vote_rule_violations(me: PeerId, config: RaftConfig, initial: InitialState) -> Iterator[str]:
    """Simulate vote requests to the peer `me` as restarted from `initial`, and yield a description of each answer that
    breaks Raft's election rules (sections 5.1, 5.2 and 5.4.1)."""
    voter = _TrialVoter(me, config, initial)
    state = voter.core.state
    last = state.log.last
    candidate, rival = me + 1, me + 2

    # It may have forgotten a leader that still has a lease, unless it is alone in its group.
    if state.membership.peers != (me,):
        yield from voter.expect(False, candidate, last, "right after its start")
    voter.now = 2 * config.election_max_s

    if state.mode is not VotingMode.VOTER:
        yield from voter.expect(False, candidate, last, "although it has not caught up yet")
        return
    if last.index > 1:
        yield from voter.expect(False, candidate, LogId(last.term, last.index - 1), "who lacks its last entry")
    if last.term > 1:
        older = LogId(last.term - 1, last.index + 1)
        yield from voter.expect(False, candidate, older, "whose log is longer, but ends in an older term")
    # Also as a learner: the group may have made it a voter without its knowledge, and need its vote.
    yield from voter.expect(True, candidate, last, "who has all its entries")
    if state.vote == candidate and voter.grants(rival, RequestVote(state.term, last)):
        yield "it would vote twice in one term"

    later_term = state.term + 1
    voter.core.step(Envelope(rival, me, VoteReply(later_term, False, pre=True)), voter.now)
    if state.term != later_term:  # it could then be refused for its old term forever
        yield "it would not learn a later term from the refusal of its pre-vote"


class _TrialVoter:
    """The core that a restart would build, on a clock of its own."""

    def __init__(self, me: PeerId, config: RaftConfig, initial: InitialState) -> None:
        self.core = RaftCore(me, config, replace(initial, boot=max(initial.boot, 2)), Random(0), 0.0)
        self.now = config.election_min_s / 2

    def expect(self, should_grant: bool, candidate: PeerId, last: LogId, case: str) -> Iterator[str]:
        """Ask for a pre-vote and a vote in the next term, with a log that ends at `last`. Describe a wrong answer."""
        term = self.core.state.term + 1
        for kind, pre in ("pre-vote", True), ("vote", False):
            if self.grants(candidate, RequestVote(term, last, pre)) != should_grant:
                yield f"it would {'refuse' if should_grant else 'grant'} a {kind} to a candidate {case}"
                return

    def grants(self, candidate: PeerId, request: RequestVote) -> bool:
        state = self.core.state
        self.core.step(Envelope(candidate, state.me, request), self.now)
        if not request.pre:  # the reply waits for a save
            return (state.term, state.vote) == (request.term, candidate)
        reply = state.outbox.pop().message if state.outbox else None
        return isinstance(reply, VoteReply) and reply.granted
