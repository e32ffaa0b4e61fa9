"""One core, peer 0. The test plays its group, its disk and its clock."""

from dataclasses import replace
from random import Random

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.incarnations import Sender, reason_to_ignore_sender
from shardkv.raftlog.invariants import check_core, check_effects
from shardkv.raftlog.messages import AppendReply, Envelope, HeartbeatReply, VoteReply
from shardkv.raftlog.state import Leader
from shardkv.raftlog.storage import EMPTY_MEMBERSHIP, bootstrap_entry
from shardkv.raftlog.types import (
    HIGHEST_LEVEL,
    ZERO_LOG_ID,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    LogId,
    Proposal,
    VotingMode,
)
from tests.raftlog.core_disk import membership_of

TIMES = {"heartbeat_s": 0.125, "election_min_s": 0.5, "election_max_s": 1.0, "read_hedge_s": 1 / 32}
"""Their sums are exact."""


def entry(term, index, data=b"data"):
    return Entry(LogId(term, index), EntryKind.COMMAND, data)


def pass_time_until(core, end):
    """Advance the core's clock in steps that are too short for a pause. No timer fires."""
    state = core.state
    while state.now < end:
        state.at(min(state.now + state.doubt.turn_s, end))


class LoneCore:
    """Entry 1 has the members, and `terms` are those of the further entries. Those up to `base` are compacted."""

    def __init__(
        self,
        voters=3,
        learners=0,
        *,
        terms=(),
        base=0,
        level=HIGHEST_LEVEL,
        boot=1,
        stateless=False,
        hard=None,
        **config,
    ):
        members = replace(membership_of(voters, learners), level=level)
        log = [bootstrap_entry(members), *(entry(term, index) for index, term in enumerate(terms, 2))]
        at = log[base - 1].id if base else ZERO_LOG_ID
        hard = hard or HardState(log[-1].term, commit=1)
        initial = InitialState(hard, at, members if base else EMPTY_MEMBERSHIP, tuple(log[base:]), at, boot, stateless)
        self.now = 0.0
        self.core = RaftCore(0, RaftConfig(**TIMES | config), initial, Random(1), self.now)
        self.state = self.core.state
        self.saves = self.applies = True
        """Whether the disk and the state machine keep up."""
        self.effects = []
        """Those of the last call."""
        self.settle()

    def settle(self):
        """Carry out the effects. Returns the messages."""
        self.effects = []
        while True:
            if effects := self.core.take_effects():
                check_effects(self.core, effects)
                self.effects.append(effects)
            elif self.saves and self.state.durability.in_flight:
                self.core.saved(self.state.durability.in_flight.ticket, self.now)
            elif self.applies and self.state.applied < self.state.delivered:
                self.core.applied(self.state.delivered)
            else:
                check_core(self.core)
                return [envelope.message for envelope in self.got("send")]

    def got(self, field):
        return [item for effects in self.effects for item in getattr(effects, field)]

    def sent(self, kind, to=None):
        return [one.message for one in self.got("send") if isinstance(one.message, kind) and to in (None, one.to)]

    def told(self, kind):
        """Who was sent such a message."""
        return [one.to for one in self.got("send") if isinstance(one.message, kind)]

    @property
    def notes(self):
        return [event.name for event in self.got("events")]

    @property
    def saved(self):
        """The hard state of the last call's last save, or None."""
        return next((effects.save.hard for effects in reversed(self.effects) if effects.save), None)

    @property
    def leads(self):
        return isinstance(self.state.role, Leader)

    @property
    def last(self):
        return self.state.log.last.index

    def call(self, method, *arguments):
        """Call a method of the core that takes the time last."""
        result = getattr(self.core, method)(*arguments, self.now)
        self.settle()
        return result

    def hear(self, sender, message):
        self.core.step(Envelope(sender, 0, message), self.now)
        return self.settle()

    def pass_time(self, seconds):
        """Time passes while the process runs. No timer fires."""
        self.now += seconds
        pass_time_until(self.core, self.now)

    def pause(self, seconds):
        """The process stands still. The core finds that out with its next call."""
        self.now += seconds

    def wait(self, seconds):
        """Time passes, and then the timers that are due fire."""
        self.pass_time(seconds)
        self.core.on_time(self.now)
        return self.settle()

    def time_out(self):
        return self.wait(max(self.state.election_deadline - self.now, 0) + 1e-9)

    # --- as the leader -------------------------------------------------------------------------------------------

    def elected(self):
        """It has won, at a whole second. Nobody has answered its first append."""
        self.now = float(int(self.state.election_deadline) + 1)
        self.wait(0)
        term = self.state.term + 1
        for pre in (True, False):
            for voter in self.state.membership.voting[1 : self.state.membership.quorum]:
                self.hear(voter, VoteReply(term, True, pre))
        assert self.leads
        return self

    def leading(self):
        """All voters have its first entry."""
        self.elected()
        self.ack(*self.state.membership.voting[1:])
        return self

    def propose(self, data=b"x"):
        return self.call("propose_many", [Proposal(data)])[0]

    def ack(self, *peers, match=None, **fields):
        for peer in peers:
            self.hear(peer, AppendReply(self.state.term, self.last if match is None else match, **fields))

    def answer(self, *peers, **fields):
        """They answer the last heartbeat, with what they have acknowledged."""
        for peer in peers:
            match = self.state.role.progress[peer].match
            usual = {"match": match, "context": self.state.role.context, "received": match}
            self.hear(peer, HeartbeatReply(self.state.term, **usual | fields))

    def beats(self, count, *peers, **fields):
        """So many heartbeats, which these peers answer."""
        for _ in range(count):
            self.wait(self.state.config.heartbeat_s)
            self.answer(*peers, **fields)


def recovering(to):
    return HardState(1, commit=1, mode=VotingMode.RECOVERING, recover_to=to)


def needed_incarnation(state, peer):
    """The lowest incarnation of `peer` whose replies are taken in this state; None if none are."""
    committed, latest = state.committed_membership, state.membership
    return next(
        (n for n in range(200) if not reason_to_ignore_sender(committed, latest, Sender(peer, n), request=False)), None
    )
