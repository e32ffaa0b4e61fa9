"""Writes that a program's thread hands straight to the writer thread, without the event loop. That halves their CPU
time.

They share the writer's queue with the jobs of the loop, so no later write overtakes them. The caller holds no lock, and
can give up at any time (see the rule of `shardkv.store.caller_commits`).
"""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, cast

from shardkv.embedded.kvsrv_direct import EmbeddedWriter
from shardkv.peer.kvsrv import MAX_OPERATIONS_PER_COMMIT
from shardkv.store.writer import _Job
from shardkv.wire.protocol import KeyCommand


class HandedOffWrite:
    """A write that a program's thread hands directly to the writer thread.

    If the writer claims it, `outcome` receives the reply or the commit's error. An empty reply means that nothing was
    written, and the caller must send a request.
    """

    __slots__ = ("_claims", "command", "outcome")

    def __init__(self, command: KeyCommand) -> None:
        self.command = command
        self.outcome: SimpleQueue[list[Any] | Exception] = SimpleQueue()
        self._claims = iter((True,))

    def claim(self) -> bool:
        """Return True only once: for the writer that applies the write, or for the caller that withdraws it."""
        return next(self._claims, False)


class HandoffWriter(EmbeddedWriter):
    """A writer that also takes handoffs. Those that wait together share a commit."""

    commit_handoffs: Callable[[list[HandedOffWrite]], None]
    """The function that commits a batch of handoffs. It runs on the writer's thread, and must not raise. Set it before
    the first handoff."""

    @property
    def inbox(self) -> SimpleQueue[_Job | HandedOffWrite | None]:
        """The writer's queue. Any thread may put a handoff here."""
        return cast("SimpleQueue[_Job | HandedOffWrite | None]", self._jobs)

    def _next_job(self) -> _Job | None:
        inbox, batch = self.inbox, []
        while isinstance(item := inbox.get(), HandedOffWrite):
            batch.append(item)
            if inbox.empty() or len(batch) == MAX_OPERATIONS_PER_COMMIT:
                self.commit_handoffs(batch)
                batch = []
        if batch:
            self.commit_handoffs(batch)
        return item
