"""The hooks through which a test follows a node's promises and writes. An ordinary peer has no observer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shardkv.raftlog.messages import Envelope
from shardkv.raftlog.types import LogId, Membership
from shardkv.store.failpoints import DurableStepFailpoints


class Observer(Protocol):
    """A test's listener on one node. Its methods are called on the event loop's thread, and must neither raise nor
    change the node."""

    def sending(self, envelopes: Sequence[Envelope]) -> None:
        """Note that these messages of the core are about to leave."""

    def flushing(self) -> None:
        """Note that a flush of the current state has just begun."""

    def installing(self, at: LogId, membership: Membership, state_hash: bytes, time_ms: int) -> None:
        """Note that the installation of a snapshot begins. The arguments are the sender's description of the
        snapshot."""

    def committed(self, step: DurableStepFailpoints) -> None:
        """Note that a save, a flush, a compaction or a step of an installation is durable, and that the node knows
        it."""
