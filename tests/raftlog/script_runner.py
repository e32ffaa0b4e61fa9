"""Golden scripts for the core: a tiny language that moves a group of cores by hand, and says what they say.

    cluster 3 [log 1 1 2]   peers 0..2, optionally all with entries of these terms beside the bootstrap entry
    timeout 0               let time pass until peer 0's election time-out, and fire it
    tick 0                  let a heartbeat's time pass at peer 0
    look 0                  peer 0 does what is due by now
    pass 0.7                let time pass (seconds); the peers run, but no timer fires
    pause 1, resume 1       peer 1's process stands still while time passes, and its messages wait; it goes on
    clocks                  the running peers keep the group's time from now on, and say which times they believe
    deliver 0->1            deliver what waits from 0 to 1; `deliver all` until nothing moves
    drop 0->1               lose what waits
    save 0                  peer 0's save in flight becomes durable and is announced
    auto on | off           announce every save at once
    propose 0 x             a client proposes at peer 0
    read 0 r                a client reads at peer 0
    transfer 0 1            peer 0 is asked to hand over to peer 1
    wake 1                  peer 1 ends the silence of an idle group
    unreachable 1->0        peer 1's connection to peer 0 broke, and a new dial has failed
    crash 0, restart 0      what was not saved is lost
    delay 0->1, late 0->1   keep what waits aside; deliver a copy of all that was kept aside
    copy 1                  remember peer 1's disk and process
    put_back 1              peer 1 starts from the disk that was remembered
    restore 1               the process that was remembered goes on, with its disk
    unwatched               do not check the group as a whole: it is going to lose writes
    quiet, loud             do not print what the cores hand out; print it again
    show                    the state of everybody

Each command is echoed with what it made the cores hand out.
"""

from __future__ import annotations

from copy import deepcopy
from random import Random

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.invariants import GroupHistoryChecker, check_core
from shardkv.raftlog.messages import Envelope, Message
from shardkv.raftlog.state import CoreState, Save
from shardkv.raftlog.storage import EMPTY_MEMBERSHIP, bootstrap_entry
from shardkv.raftlog.types import (
    ZERO_LOG_ID,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    LogId,
    Member,
    Membership,
    Proposal,
    VotingMode,
)
from tests.raftlog.lone_core import pass_time_until


class Peer:
    """A core, and the disk beside it."""

    def __init__(self, me: int, membership: Membership, terms: list[int]) -> None:
        self.me = me
        entries = [bootstrap_entry(membership)]
        entries += [Entry(LogId(t, i + 2), EntryKind.COMMAND, b"e%d" % (i + 2)) for i, t in enumerate(terms)]
        self.entries = entries
        self.hard = HardState(term=max([1, *terms]), commit=1)
        self.boots = 0
        self.core: RaftCore | None = None
        self.save: Save | None = None

    def start(self, now: float) -> None:
        self.boots += 1
        initial = InitialState(self.hard, ZERO_LOG_ID, EMPTY_MEMBERSHIP, tuple(self.entries), ZERO_LOG_ID, self.boots)
        self.core = RaftCore(self.me, RaftConfig(), initial, Random(self.me * 100 + self.boots), now)

    def write(self, save: Save) -> None:
        self.hard = save.hard
        if save.first is not None:
            self.entries = [e for e in self.entries if e.index < save.first] + list(save.entries)


class Script:
    """Runs the commands of one script."""

    def __init__(self) -> None:
        self.now = 0.0
        self.peers: list[Peer] = []
        self.wires: dict[tuple[int, int], list[Envelope]] = {}
        self.auto = True
        self.out: list[str] = []
        self.witness = GroupHistoryChecker()
        self.watched = self.printing = True
        self.delayed: dict[tuple[int, int], list[Envelope]] = {}
        self.copies: dict[int, Peer] = {}
        self.paused: set[int] = set()

    def run(self, text: str) -> str:
        """The script with its output in place of the old one (lines that begin with a space)."""
        for line in text.splitlines():
            if line.startswith("  "):
                continue
            self.out.append(line)
            if line and not line.startswith("#"):
                name, *words = line.split()
                getattr(self, {"auto": "auto_", "pass": "pass_"}.get(name, name))(*words)
        return "\n".join(self.out) + "\n"

    def say(self, text: str) -> None:
        if self.printing:
            self.out.append(f"  {text}")

    def core(self, peer: str | int) -> RaftCore:
        found = self.peers[int(peer)].core
        assert found is not None, f"peer {peer} is down"
        return found

    # --- commands ------------------------------------------------------------------------------------------------

    def cluster(self, count: str, *rest: str) -> None:
        membership = Membership(tuple(Member(i, 1) for i in range(int(count))))
        self.peers = [Peer(i, membership, [int(t) for t in rest[1:]]) for i in range(int(count))]
        for peer in self.peers:
            peer.start(self.now)

    def timeout(self, peer: str) -> None:
        self.pass_until(max(self.now, self.core(peer).state.election_deadline))
        self.look(peer)

    def tick(self, peer: str) -> None:
        self.pass_until(self.now + RaftConfig().heartbeat_s)
        self.look(peer)

    def look(self, peer: str) -> None:
        self.core(peer).on_time(self.now)
        self.settle(int(peer))

    def auto_(self, word: str) -> None:
        self.auto = word == "on"

    def pass_(self, seconds: str) -> None:
        self.pass_until(self.now + float(seconds))

    def pass_until(self, end: float) -> None:
        self.now = end
        for peer in self.peers:
            if peer.core is not None and peer.me not in self.paused:
                pass_time_until(peer.core, end)

    def pause(self, peer: str) -> None:
        self.paused.add(int(peer))

    def resume(self, peer: str) -> None:
        self.paused.remove(int(peer))
        self.core(peer).state.at(self.now)

    def clocks(self) -> None:
        for peer in self.peers:
            self._give_clock(self.core(peer.me).state)

    def _give_clock(self, state: CoreState) -> None:
        """The true time begins at 1000 ms. A leader knows it, and a follower counts on from what it has believed."""

        def true_ms() -> int:
            return 1000 + round(1000 * self.now)

        def hear_time(time_ms: int) -> None:
            error_ms = time_ms - true_ms()
            state.guess_ms = state.time_ms = lambda: true_ms() + error_ms
            self.say(f"{state.me} believes the time {time_ms}")

        state.guess_ms, state.time_ms, state.hear_time = true_ms, true_ms, hear_time

    def deliver(self, which: str) -> None:
        if which == "all":
            for _ in range(200):
                wires = [w for w, envelopes in sorted(self.wires.items()) if envelopes and w[1] not in self.paused]
                if not wires:
                    return
                for a, b in wires:
                    self._deliver(a, b)
            raise AssertionError("it never ends")
        a, b = which.split("->")
        self._deliver(int(a), int(b))

    def _deliver(self, a: int, b: int) -> None:
        assert b not in self.paused, f"peer {b} is paused"
        envelopes, self.wires[a, b] = self.wires.get((a, b), []), []
        if self.peers[b].core is None:
            return
        for envelope in envelopes:
            self.core(b).step(envelope, self.now)
        self.settle(b)

    def drop(self, which: str) -> None:
        a, b = which.split("->")
        self.wires[int(a), int(b)] = []

    def delay(self, which: str) -> None:
        a, b = map(int, which.split("->"))
        self.delayed.setdefault((a, b), []).extend(self.wires.pop((a, b)))

    def late(self, which: str) -> None:
        a, b = map(int, which.split("->"))
        for envelope in self.delayed[a, b]:
            self.core(b).step(envelope, self.now)
        self.settle(b)

    def save(self, peer: str) -> None:
        self._saved(self.peers[int(peer)])
        self.settle(int(peer))

    def _saved(self, peer: Peer) -> None:
        save, peer.save = peer.save, None
        assert save is not None and peer.core is not None, f"peer {peer.me} has no save in flight"
        peer.write(save)
        peer.core.saved(save.ticket, self.now)

    def propose(self, peer: str, data: str) -> None:
        (outcome,) = self.core(peer).propose_many([Proposal(data.encode())], self.now)
        self.say(f"{peer}: {outcome.name if not isinstance(outcome, LogId) else position(outcome)}")
        self.settle(int(peer))

    def read(self, peer: str, token: str) -> None:
        self.core(peer).read(token, self.now)
        self.settle(int(peer))

    def transfer(self, peer: str, to: str) -> None:
        self.core(peer).transfer(int(to), self.now)
        self.settle(int(peer))

    def wake(self, peer: str) -> None:
        self.core(peer).end_idle(self.now)
        self.settle(int(peer))

    def unreachable(self, which: str) -> None:
        a, b = map(int, which.split("->"))
        self.core(a).unreachable(b, self.now)
        self.settle(a)

    def crash(self, peer: str) -> None:
        self.peers[int(peer)].core = self.peers[int(peer)].save = None
        for a, b in list(self.wires):
            if int(peer) in (a, b):
                self.wires[a, b] = []

    def restart(self, peer: str) -> None:
        self.peers[int(peer)].start(self.now)
        self.settle(int(peer))

    def copy(self, peer: str) -> None:
        self.copies[int(peer)] = deepcopy(self.peers[int(peer)])

    def restore(self, peer: str) -> None:
        me = int(peer)
        self.crash(peer)
        self.witness.put_back[me] = self.peers[me].entries[-1].id
        self.witness.forget(me)
        self.peers[me] = deepcopy(self.copies[me])

    def put_back(self, peer: str) -> None:
        self.restore(peer)
        self.restart(peer)

    def unwatched(self) -> None:
        self.watched = False

    def quiet(self) -> None:
        self.printing = False

    def loud(self) -> None:
        self.printing = True

    def show(self) -> None:
        for peer in self.peers:
            if peer.core is None:
                self.say(f"{peer.me}: down")
                continue
            s = peer.core.state
            log = " ".join(str(s.log.term_at(i)) for i in range(1, s.log.last.index + 1))
            mode = " went back" if s.went_back else "" if s.mode is VotingMode.VOTER else f" {s.mode.name.lower()}"
            self.say(
                f"{peer.me}: {s.role_name.name.lower()} term {s.term} vote {s.vote} log [{log}] stable "
                f"{s.durability.stable} commit {s.commit} applied {s.applied}{mode}{s.forked and ': '}{s.forked}"
            )

    # --- what comes out ------------------------------------------------------------------------------------------

    def settle(self, me: int) -> None:
        peer = self.peers[me]
        core = self.core(me)
        while True:
            while effects := core.take_effects():
                for envelope in effects.send:
                    self.say(f"{me}->{envelope.to} {shown(envelope.message)}")
                    self.wires.setdefault((me, envelope.to), []).append(envelope)
                if effects.save is not None:
                    peer.save = effects.save
                for entry in effects.committed:
                    core.applied(entry.index)
                if effects.committed:
                    self.say(f"{me} applies to {effects.committed[-1].index}")
                for read in effects.reads:
                    self.say(f"{me} answers {read.token}: {'read' if read.ready else 'not leader'}")
                check_core(core)
                if self.watched:
                    self.witness.observe(core)
            if peer.save is None or not self.auto:
                return
            self._saved(peer)


def position(at: LogId) -> str:
    return f"{at.term}:{at.index}"


def shown(message: Message) -> str:
    """A message in a few words."""
    words = []
    for field in message.__slots__:  # type: ignore[union-attr]
        value = getattr(message, field)
        if field == "entries":
            words.append("entries [" + " ".join(position(e.id) for e in value) + "]")
        elif isinstance(value, LogId):
            words.append(f"{field} {position(value)}")
        elif value not in (False, None, 0) and (field, value) != ("counts", True):
            words.append(field if value is True else f"{field} {value}")
    return " ".join([type(message).__name__, *words])
