"""How running peers find damage: they compare their states, and read all their records again and again.

**Comparing states.** Each peer sends the others the hash of its state at agreed positions: at every
`rsm.STATE_HASH_INTERVAL_ENTRIES`-th entry, and where a flush ends. (In an idle group all peers flush at the same
position.) If a majority of the voters has the same hash, a peer with another one has *diverged*, and deletes its state
to get a new one. Without a majority nobody is blamed. This costs about 0.1 ms and one small message per peer and
position.

**The scrub** reads both databases, record by record, and checks them:

    log/      A damaged record is written again from memory, which has the hard state and the whole log after the
              base. A damaged compacted entry or line of the journal is deleted.
    state/    Damage ends the peer. It starts again with an empty state/ and gets everything from the log or from
              another peer. A single record is not repaired: if one is damaged, others may be, too.

**The rule of this module**: a peer replaces damaged data only with data that is known to be right. Otherwise it
discards the damaged copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Protocol

import trio

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.group_clock import STORE_TIME_ALWAYS, StoreTimeThreshold
from shardkv.raftlog.maintenance import Maintenance
from shardkv.raftlog.messages import Envelope, StateHash
from shardkv.raftlog.net.base import Transport
from shardkv.raftlog.node_time import NodeTime
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import (
    HARD_STATE_COPY_KEY,
    LOG_TABLES,
    append_entries,
    format_version_for_level,
    index_key,
    write_log_base,
)
from shardkv.raftlog.types import ZERO_LOG_ID, LogId, Membership, PeerId, VotingMode
from shardkv.store.engine import CorruptRecord, EngineFenced, StoreError, Writer, WriteTxn
from shardkv.store.failpoints import durable_step_failpoints
from shardkv.store.scrub import Scrubber
from shardkv.store.stamp import STAMP_KEY, Stamp, write_stamp

# --- comparing states ------------------------------------------------------------------------------------------------


HASHES_KEPT_PER_PEER = 64
"""How many hashes of each peer are remembered."""


class StateDiffers(CorruptRecord):
    """The majority has another state at this position. So this peer's state is wrong, even if all its records are
    readable."""

    def __init__(self, at: LogId) -> None:
        super().__init__("state", b"", f"at {at.term}:{at.index} it differs from the majority's")
        self.args = (f"the state at {at.term}:{at.index} differs from the majority's",)


class HashComparison:
    """One peer's record of the state hashes of all peers in its group, and of which peers have diverged."""

    def __init__(self, me: PeerId) -> None:
        self.me = me
        self.agreed = ZERO_LOG_ID
        """The last position at which a majority had the same state."""
        self.diverged: dict[PeerId, LogId] = {}
        """The peers whose state differs from the majority's, and where. This peer may be among them."""
        self.undecided: LogId | None = None
        """A position at which states differ and no majority is known."""
        self._hashes: dict[PeerId, dict[LogId, bytes]] = {}

    def record_hash(self, peer: PeerId, at: LogId, state_hash: bytes, membership: Membership) -> None:
        """Record the hash of `peer`, which may be this peer, and judge the position `at`."""
        known = self._hashes.setdefault(peer, {})
        known[at] = state_hash
        while len(known) > HASHES_KEPT_PER_PEER:
            del known[min(known)]
        self._forget_removed(membership)
        self._compare_hashes(at, membership)

    def _forget_removed(self, membership: Membership) -> None:
        """Forget removed peers. They send no more hashes, so nothing else would clear their marks in `diverged` and
        `undecided`."""
        for peer in [peer for peer in self._hashes if membership.has_removed(peer)]:
            del self._hashes[peer]
            self.diverged.pop(peer, None)
            at = self.undecided
            if at is not None and len({known[at] for known in self._hashes.values() if at in known}) < 2:
                self.undecided = None

    def _compare_hashes(self, at: LogId, membership: Membership) -> None:
        """Compare the voters' hashes at `at`, and update `agreed`, `diverged` and `undecided`."""
        hashes = {m.id: known[at] for m in membership.voters if at in (known := self._hashes.get(m.id, {}))}
        if len(hashes) < 2 or at < self.agreed:
            return  # nothing to compare, or a later position has been judged
        commonest, count = Counter(hashes.values()).most_common(1)[0]
        if count >= membership.quorum:
            self.agreed = at
            differing = {peer: at for peer, state_hash in sorted(hashes.items()) if state_hash != commonest}
            # Only a matching hash clears a peer that has diverged before.
            not_cleared = {peer: where for peer, where in self.diverged.items() if peer not in hashes}
            self.diverged = differing | not_cleared
            # A majority settles an earlier disagreement, but says nothing about a later one.
            if self.undecided is not None and self.undecided <= at:
                self.undecided = None
        elif count < len(hashes):  # otherwise they are equal, and only too few have come
            self.undecided = at  # without a majority nobody is blamed


class _IntegrityNode(Protocol):
    """What the comparison and the scrub use of their node."""

    core: RaftCore
    rsm: Rsm
    log: Writer
    maintenance: Maintenance
    time: NodeTime
    transport: Transport
    fatal: Callable[[Exception], Any]
    trouble: Callable[[str], Any]

    def save_again(self) -> None: ...
    def store_time(self, threshold: StoreTimeThreshold) -> None: ...


FORK_RECOVERY_ADVICE = "Replace it, or accept the loss: delete the file `forked` in its directory, and start it again"


def fork_error(forked: str, why: str) -> StoreError:
    """Return the fatal error for a peer that has seen a fork of the log, described by `forked`. `why` is the problem
    after which any other peer would restart by itself."""
    return StoreError(f"writes may be lost: {forked}, and {why}. Copy its directory. {FORK_RECOVERY_ADVICE}")


def _stop_damaged_peer(node: _IntegrityNode, damage: CorruptRecord) -> None:
    """End a peer whose state is wrong. After a `CorruptRecord` it starts again by itself, with an empty state. A peer
    that has seen a fork must not: it would forget what it has committed, and may be the last one with some acknowledged
    writes."""
    if forked := node.core.state.forked:
        node.fatal(fork_error(forked, str(damage)))
    else:
        node.fatal(damage)


class NodeStateHashChecker(HashComparison):
    """The `HashComparison` of a running node. If the node's state has diverged, the node stops with `StateDiffers`,
    unless `heal` is off. A peer that has seen a fork stops even then: it could lead, and serve a state that the
    majority lacks."""

    def __init__(self, node: _IntegrityNode) -> None:
        super().__init__(node.core.state.me)
        self.heal = True
        self._node = node

    def broadcast_hash(self, at: LogId, state_hash: bytes) -> None:
        """Send this peer's hash to the others, and compare it with theirs."""
        state = self._node.core.state
        message = StateHash(state.term, at, state_hash)
        self._node.transport.send([Envelope(self.me, peer, message) for peer in state.peers()])
        self.compare(self.me, at, state_hash)

    def compare(self, peer: PeerId, at: LogId, state_hash: bytes) -> None:
        """Record the hash of `peer`'s state at position `at`. If this node's own state turns out to have diverged, stop
        the node, provided that `heal` is on or it has seen a fork."""
        self.record_hash(peer, at, state_hash, self._node.core.state.membership)
        if self.me in self.diverged and (self.heal or self._node.core.state.forked):
            _stop_damaged_peer(self._node, StateDiffers(self.diverged[self.me]))


# --- the scrub -------------------------------------------------------------------------------------------------------


REWRITE_RECORD_STEP = durable_step_failpoints("rewrite", "a damaged record of log/ is written again")

_OUTCOME_REWRITTEN, _OUTCOME_DELETED, _OUTCOME_NOT_REPAIRED = "written again", "deleted", "not repaired in this pass"
"""The outcomes for a damaged record, as the operator reads them."""


@dataclass(frozen=True, slots=True)
class ScrubPace:
    """How fast the scrub is. A step reads `step_records` or `step_bytes`, and `pause_s` follows. After an unclean
    stop the pause is `hurry_s` in the first round. `rest_s` is the pause between two rounds."""

    step_records: int = 64
    step_bytes: int = 64 << 10
    pause_s: float = 0.05
    hurry_s: float = 0.005
    rest_s: float = 600.0


class Scrub:
    """The background task that reads all records of one peer to find damage, and repairs those of log/. `stamp` is the
    stamp of its log/, or None in simulations, which have none."""

    def __init__(
        self, node: _IntegrityNode, stamp: Stamp | None, *, hurry: bool = False, pace: ScrubPace | None = None
    ) -> None:
        self.pace = pace or ScrubPace()
        self.found = 0
        """The number of damaged records found."""
        self.repaired = 0
        """The number of damaged records that were rewritten or deleted, not counting the hard state and compacted
        entries."""
        self._node = node
        self._stamp = stamp
        self._hurry = hurry
        self._log = Scrubber(node.log.engine, LOG_TABLES)
        self._state = self._new_state_scrubber()

    def _new_state_scrubber(self) -> Scrubber:
        rsm = self._node.rsm
        self._slot = rsm.slot
        return Scrubber(rsm.writer.engine, ("meta", *(f"{table}@{rsm.slot}" for table in rsm.machine.tables)))

    @property
    def records(self) -> int:
        """The number of records read, in both databases. The count for state/ starts again when a snapshot replaces
        it."""
        return self._log.records + self._state.records

    @property
    def rounds(self) -> int:
        """The number of complete passes over both databases."""
        return min(self._log.passes, self._state.passes)

    def step(self) -> None:
        """Do one step in each database."""
        self._step_log()
        self._step_state()

    def _step_log(self) -> None:
        for error in self._log.step(self.pace.step_records, self.pace.step_bytes):
            self.found += 1
            self._repair(error)

    def _step_state(self) -> None:
        if self._slot != self._node.rsm.slot:  # a snapshot has replaced the state
            passes, self._state = self._state.passes, self._new_state_scrubber()
            self._state.passes = passes
        for error in self._state.step(self.pace.step_records, self.pace.step_bytes):
            self.found += 1
            _stop_damaged_peer(self._node, error)

    async def run(self) -> None:
        """Scrub until the peer ends."""
        while True:
            rounds = self.rounds
            while self.rounds == rounds:
                await trio.sleep(self.pace.hurry_s if self._hurry and not rounds else self.pace.pause_s)
                try:
                    self.step()
                except EngineFenced:
                    return  # the peer is ending
            await trio.sleep(self.pace.rest_s)

    def scrub_all(self) -> None:
        """Read everything now. For simulations."""
        passes = self._log.passes, self._state.passes
        while self._log.passes == passes[0]:
            self._step_log()
        while self._state.passes == passes[1]:
            self._step_state()

    # --- log/ --------------------------------------------------------------------------------------------------------

    def _repair(self, error: CorruptRecord) -> None:
        """Rewrite or delete a damaged record of log/, and report it. An error without a key concerns the whole
        table."""
        node, table, key = self._node, error.table, error.key
        if not key:
            node.trouble(
                f"log/{table} cannot be read to its end: {error.why}. The peer has everything in memory until it stops"
            )
            return
        number = int.from_bytes(key, "big")
        name = str(number) if table in ("entries", "journal") else key.decode("ascii", "replace")
        if (table, key) in (("meta", b"hard"), ("journal", HARD_STATE_COPY_KEY)):
            node.save_again()  # a save writes both copies of the hard state
            outcome = _OUTCOME_REWRITTEN
        elif table == "entries" and number <= node.core.state.log.base.index:
            # A compacted entry is no longer in memory, so it cannot be written again.
            node.maintenance.damaged(number)
            outcome = f"{_OUTCOME_DELETED}; only peers that are behind needed it"
        elif table == "entries":
            outcome = self._write_entry(number)
        elif table == "journal":
            # Nor is a line of the journal in memory.
            self._submit_repair(lambda txn: txn.delete("journal", key))
            outcome = _OUTCOME_DELETED
        elif key == b"clock":
            # The deletion is for a peer that does not know the time, and so stores none.
            self._submit_repair(lambda txn: txn.delete("meta", key))
            node.store_time(STORE_TIME_ALWAYS)
            outcome = _OUTCOME_REWRITTEN if node.time.group_clock.known_time_ms() else _OUTCOME_DELETED
        else:
            outcome = self._write_meta(key)
        node.trouble(f"log/{table}, record {name}: {error.why}: {outcome}")

    def _submit_repair(self, job: Callable[[WriteTxn], object]) -> None:
        self._node.log.submit(job, self._count_repair, REWRITE_RECORD_STEP)

    def _count_repair(self, _: object) -> None:
        self.repaired += 1

    def _write_entry(self, index: int) -> str:
        """Write an entry above the base again, and return the outcome. If it is not durable yet, a save will write it.
        During an installation, the log in memory may no longer be that on the disk."""
        state = self._node.core.state
        if index > state.durability.stable or state.installing is not None:
            return _OUTCOME_NOT_REPAIRED
        (entry,) = state.log.slice(index, index, 0)

        def job(txn: WriteTxn) -> None:
            if not txn.delete("entries", index_key(index)):
                return  # compacted meanwhile
            append_entries(txn, [entry], append=False)

        self._submit_repair(job)
        return _OUTCOME_REWRITTEN

    def _write_meta(self, key: bytes) -> str:
        """Write a record of the table meta again, and return the outcome. A compaction or an installation writes the
        same records, so do nothing during one: if there still is damage, the next round finds it."""
        node, stamp = self._node, self._stamp
        state, log = node.core.state, node.core.state.log
        if node.maintenance.compacting or state.installing is not None:
            return _OUTCOME_NOT_REPAIRED
        base, membership = log.base, log.membership_at(log.base.index)
        match key:
            case b"base":
                self._submit_repair(lambda txn: write_log_base(txn, base, membership))
            case b"boot":
                self._submit_repair(lambda txn: txn.put("meta", key, dumps(state.boot)))
            # A forming peer needs its disk ids. Its next start must see the damage, and refuse (`read_disk_ids`).
            case b"disks" if state.mode is VotingMode.FORMING:
                return _OUTCOME_NOT_REPAIRED
            # An intent matters only during an installation, and none is under way. A formed peer needs no disk ids.
            case b"intent" | b"disks":
                self._submit_repair(lambda txn: txn.delete("meta", key))
                return _OUTCOME_DELETED
            case _ if key == STAMP_KEY and stamp is not None:
                self._submit_repair(
                    lambda txn: write_stamp(txn, replace(stamp, version=format_version_for_level(log.membership.level)))
                )
            case _:
                return _OUTCOME_NOT_REPAIRED  # its content is not known here: a later release may have written it
        return _OUTCOME_REWRITTEN
