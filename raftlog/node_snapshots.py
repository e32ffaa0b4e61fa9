"""The link between a node and the snapshots that it sends and receives.

`shardkv.raftlog.snapshot` does the transfer. This module chooses the sender for each transfer, and keeps the node's
core, state machine and journal in step with each stage of an installation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import trio

from shardkv.raftlog.backlog import ApplyBacklog
from shardkv.raftlog.group_clock import STORE_TIME_WITH_OTHER_COMMIT
from shardkv.raftlog.journal_lines import SNAPSHOT_LAST_INDEX_LINE, SNAPSHOT_REPLACED_ENTRIES_LINE
from shardkv.raftlog.messages import Envelope, SnapshotChunk, SnapshotReply, SnapshotSpace
from shardkv.raftlog.node_time import NodeTime
from shardkv.raftlog.snapshot import SendingNode, SnapshotId, SnapshotReceiver, SnapshotSender
from shardkv.raftlog.storage import JournalRecord
from shardkv.raftlog.types import LogId, Membership, PeerId
from shardkv.store.engine import Writer


class _SnapshotNode(SendingNode, Protocol):
    """What `NodeSnapshots` uses of its node, beyond what the senders do."""

    log: Writer
    time: NodeTime
    _backlog: ApplyBacklog
    _stopping: bool
    _ring: Callable[[], Any]

    def note(self, name: str) -> None: ...
    def journal_with(self, name: str) -> list[JournalRecord]: ...


class NodeSnapshots:
    """A node's `SnapshotReceiver` and its two `SnapshotSender`s. The receiver calls back here to reply and to
    install."""

    def __init__(self, node: _SnapshotNode) -> None:
        self._node = node
        self.receiver = SnapshotReceiver(
            self, node.rsm.machine, node.log, node.rsm.writer, lambda: node.limits.snapshot_reserve_bytes
        )
        self._to_voter, self._to_learner = self._senders = SnapshotSender(node), SnapshotSender(node)

    def on_message(self, envelope: Envelope) -> None:
        """Pass a chunk to the receiver, or a reply to the senders."""
        if isinstance(envelope.message, SnapshotChunk):
            self.receiver.on_chunk(envelope)
            return
        assert isinstance(envelope.message, SnapshotReply)
        for sender in self._senders:
            sender.on_reply(envelope.sender, envelope.message)

    # --- sending -----------------------------------------------------------------------------------------------------

    def send_to(self, peer: PeerId, nursery: trio.Nursery) -> None:
        """Start a task in `nursery` that sends `peer` a snapshot, or tell the core that this is not possible now.

        The core then asks again when it next hears from the peer.

        One snapshot to a voter and one to a learner can be under way at the same time, because a majority may need a
        voter, which must not wait for a learner. Cancelling the learner's snapshot instead would not do: a voter that
        asks again and again would keep out the learner that is to replace it.
        """
        core = self._node.core
        state = core.state
        sender = self._to_voter if state.membership.is_voter(peer) else self._to_learner
        must_wait = any(other.peer == peer or other.peer_lacks_space(peer) for other in self._senders)
        if must_wait or sender.peer is not None or state.needs_snapshot:
            core.snapshot_ended(peer)  # the core asks again when the peer is heard
        else:
            sender.peer = peer
            nursery.start_soon(sender.send, peer)

    @property
    def pin(self) -> int | None:
        """The index after which the log must be kept for the peers that are getting a snapshot. None if there are
        none."""
        return min((sender.pin for sender in self._senders if sender.pin is not None), default=None)

    # --- what the receiver calls -------------------------------------------------------------------------------------

    def has(self, at: LogId) -> bool:
        """Return whether this peer needs no snapshot of `at`: it has its state, and knows that index to be
        committed."""
        state = self._node.core.state
        return at.index <= state.commit and not state.needs_snapshot

    def reply(
        self,
        to: PeerId,
        snapshot: SnapshotId,
        wanted: int,
        *,
        installed: bool = False,
        after: bytes = b"",
        space: SnapshotSpace = SnapshotSpace.ENOUGH,
    ) -> None:
        """Send the peer `to` a `SnapshotReply` with these fields, in the current term."""
        core = self._node.core
        core.acknowledge_snapshot(to, SnapshotReply(core.state.term, snapshot, wanted, installed, after, space))
        self._node._ring()

    def make_room(self, size_bytes: int) -> None:
        """Free disk space for a snapshot of `size_bytes` that the leader offers. A peer may keep a record of its latest
        writes, for `shardkv inspect`; that record is deleted if the disk cannot hold both it and the snapshot."""
        self._node.rsm.make_room(size_bytes)

    def drop_state(self) -> bool:
        """Give up the state to make room for a snapshot, if that is possible now: all committed entries must be
        applied. After True, the caller must empty state/ and then call `state_dropped`."""
        return not self._node._backlog.entries and self._node.core.drop_state()

    def state_dropped(self) -> None:
        """Reopen state/, which was durably emptied for a snapshot, and note that in the journal."""
        self._node.rsm.reopen()
        self._node.note("state dropped")
        self._node._ring()

    def refresh_view(self) -> None:
        """Renew the node's long-lived read transaction on state/. LMDB cannot reuse freed pages while an older one is
        open."""
        if not self._node._stopping:
            self._node.rsm.overlay.refresh()

    def begin_install(self, at: LogId) -> bool:
        """Ask whether the received snapshot of position `at` can be installed now. It cannot during a compaction, or
        while entries wait to be applied. If the result is true, the caller must install it and then call
        `finish_install`."""
        node = self._node
        if node.maintenance.compacting or node._backlog.entries or not node.core.begin_install(at):
            return False
        # An election trusts the time of a peer with a complete log, so that time must reach the disk first.
        node.time.store(STORE_TIME_WITH_OTHER_COMMIT)
        return True

    def finish_install(self, at: LogId, membership: Membership) -> None:
        """Make the Raft core and the state machine continue from the snapshot of position `at`, which is now
        durable."""
        node = self._node
        node.core.installed(at, membership)
        node.maintenance.forget()
        node.rsm.reopen()
        node._ring()

    def journal_with(self, name: str) -> list[JournalRecord]:
        """Add the line `name` to the journal, and return all lines that are not on disk yet. The caller must write
        them.

        The lines before the new one describe the snapshot that is being installed.
        """
        state = self._node.core.state
        if (at := state.installing) is not None:
            self._node.note(SNAPSHOT_LAST_INDEX_LINE.format(at.index))
            if state.log.last.index > state.commit and state.log.term_at(at.index) != at.term:
                self._node.note(SNAPSHOT_REPLACED_ENTRIES_LINE.format(state.commit + 1, state.log.last.index))
        return self._node.journal_with(name)

    def trouble(self, text: str) -> None:
        """Report a problem to the operator, in one line."""
        self._node.trouble(text)
