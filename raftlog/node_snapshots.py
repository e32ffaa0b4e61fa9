"""This module connects the sending and the receiving of snapshots to one node.

A leader sends a *snapshot*, a copy of its whole state, to a peer that needs entries which are no longer in the log.
`shardkv.raftlog.snapshot` does the transfer. This module chooses the sender for each transfer, and keeps the node's Raft
core, state machine and journal in step with each stage of an installation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import trio

from shardkv.raftlog.journal_lines import SNAPSHOT_AT, SNAPSHOT_REPLACES
from shardkv.raftlog.messages import Envelope, SnapshotChunk, SnapshotReply, SnapshotSpace
from shardkv.raftlog.rsm import Backlog
from shardkv.raftlog.snapshot import SendingNode, SnapshotName, SnapshotReceiver, SnapshotSender
from shardkv.raftlog.storage import JournalRecord
from shardkv.raftlog.types import LogId, Membership, PeerId
from shardkv.store.engine import Writer


class _Node(SendingNode, Protocol):
    """This protocol lists the parts of a `Node`, the object that runs one Raft peer, that `NodeSnapshots` needs to receive
    and install snapshots. The parts that are needed to send them are inherited from `SendingNode`."""

    log: Writer
    _backlog: Backlog
    _stopping: bool
    _ring: Callable[[], Any]

    def note(self, name: str) -> None: ...
    def journal_with(self, name: str) -> list[JournalRecord]: ...


class NodeSnapshots:
    """This handles the snapshots that one Raft peer (`node`) sends and receives. It holds the objects that do the
    transfers, one `SnapshotReceiver` and two `SnapshotSender`s, and passes incoming messages to them. The receiver calls
    back into this object to reply to the leader and to install a snapshot in the node."""

    def __init__(self, node: _Node) -> None:
        self._node = node
        self.receiver = SnapshotReceiver(
            self, node.rsm.machine, node.log, node.rsm.writer, lambda: node.limits.snapshot_reserve_bytes
        )
        self._to_voter, self._to_learner = self._senders = SnapshotSender(node), SnapshotSender(node)

    def on_message(self, envelope: Envelope) -> None:
        """Handle an incoming message of a snapshot transfer. A chunk of a snapshot goes to the object that collects
        snapshots for this peer. A reply to a chunk goes to the objects that send snapshots to other peers."""
        if isinstance(envelope.message, SnapshotChunk):
            self.receiver.on_chunk(envelope)
            return
        assert isinstance(envelope.message, SnapshotReply)
        for sender in self._senders:
            sender.on_reply(envelope.sender, envelope.message)

    # --- sending -----------------------------------------------------------------------------------------------------

    def send_to(self, peer: PeerId, nursery: trio.Nursery) -> None:
        """Start a task in `nursery` that sends a snapshot to `peer`. If that is not possible now, tell the Raft core, which
        asks again when it next hears from the peer.

        One snapshot to a voter and one to a learner (a member that does not vote yet) can be under way at the same time,
        because a majority may need a voter, which must not wait for a learner. Cancelling the learner's snapshot instead
        would not do: a voter that asks again and again would keep out the learner that is to replace it.
        """
        core = self._node.core
        state = core.state
        sender = self._to_voter if state.membership.is_voter(peer) else self._to_learner
        must_wait = any(other.peer == peer or other.waits(peer) for other in self._senders)
        if must_wait or sender.peer is not None or state.needs_snapshot:
            core.snapshot_ended(peer)  # the core asks again when the peer is heard
        else:
            sender.peer = peer
            nursery.start_soon(sender.send, peer)

    @property
    def pin(self) -> int | None:
        """Return the index after which the log must be kept for the peers that are getting a snapshot, or None if no
        snapshot is being sent."""
        return min((sender.pin for sender in self._senders if sender.pin is not None), default=None)

    # --- what the receiver calls -------------------------------------------------------------------------------------

    def has(self, at: LogId) -> bool:
        """Return whether a snapshot of position `at` is unnecessary, because this peer has not lost its state machine's
        data, and knows all entries up to there to be committed."""
        state = self._node.core.state
        return at.index <= state.commit and not state.needs_snapshot

    def reply(
        self,
        to: PeerId,
        snapshot: SnapshotName,
        wanted: int,
        *,
        installed: bool = False,
        after: bytes = b"",
        space: SnapshotSpace = SnapshotSpace.ENOUGH,
    ) -> None:
        """Answer a chunk of a snapshot that the peer `to` has sent, in the present term.

        `snapshot` identifies the transfer, as the chunk did. `wanted` is the number of the next chunk that this peer needs,
        and `after` is the row after which that chunk must begin. `installed` says that the whole snapshot is installed and
        durable. `space` says whether this peer's disk has room for the snapshot.
        """
        core = self._node.core
        core.acknowledge_snapshot(to, SnapshotReply(core.state.term, snapshot, wanted, installed, after, space))
        self._node._ring()

    def make_room(self, size_bytes: int) -> None:
        """Free disk space for a snapshot of `size_bytes` that the leader offers. A peer may keep a record of its latest
        writes, for `shardkv inspect`; that record is deleted if the disk cannot hold both it and the snapshot."""
        self._node.rsm.make_room(size_bytes)

    def drop_state(self) -> bool:
        """Ask whether the state machine's present data can be deleted now, to make room for a snapshot. That needs all
        committed entries to be applied. If the result is true, the caller must empty the state machine's database (state/)
        and then call `state_dropped`."""
        return not self._node._backlog.entries and self._node.core.drop_state()

    def state_dropped(self) -> None:
        """Tell the node that the state machine's database (state/) was durably emptied to make room for a snapshot. The
        node reads the database again, and notes the event in the peer's journal of events."""
        self._node.rsm.reopen()
        self._node.note("state dropped")
        self._node._ring()

    def refresh_view(self) -> None:
        """Replace the long-lived read transaction through which the node reads the state machine's database with a fresh
        one. LMDB cannot reuse freed pages while an older read transaction is open."""
        if not self._node._stopping:
            self._node.rsm.overlay.refresh()

    def begin_install(self, at: LogId) -> bool:
        """Ask whether the received snapshot of position `at` can be installed now. It cannot during a compaction, or while
        entries wait to be applied. If the result is true, the caller must install it and then call `finish_install`."""
        node = self._node
        return not (node.maintenance.compacting or node._backlog.entries) and node.core.begin_install(at)

    def finish_install(self, at: LogId, membership: Membership) -> None:
        """Make the Raft core and the state machine continue from the snapshot of position `at`, which is now durable."""
        node = self._node
        node.core.installed(at, membership)
        node.maintenance.forget()
        node.rsm.reopen()
        node._ring()

    def journal_with(self, name: str) -> list[JournalRecord]:
        """Hand over the journal lines that are not written yet, followed by a new line with the text `name`. The node
        forgets the returned lines, so the caller must write them to disk.

        The lines before the new one describe the snapshot that is being installed.
        """
        state = self._node.core.state
        if (at := state.installing) is not None:
            self._node.note(SNAPSHOT_AT.format(at.index))
            if state.log.last.index > state.commit and state.log.term_at(at.index) != at.term:
                self._node.note(SNAPSHOT_REPLACES.format(state.commit + 1, state.log.last.index))
        return self._node.journal_with(name)

    def trouble(self, text: str) -> None:
        """Report a problem to the operator, in one line."""
        self._node.trouble(text)
