"""The sizes of the operations that wait at a leader, and their division into entries."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import Operation, OperationOutcome

SubmittedOperation = tuple[Operation, Callable[[OperationOutcome], Any]]
"""An operation that waits to be proposed, and the callback for its outcome."""


def submitted_size(operation: Operation) -> int:
    """Return an upper bound for the bytes that an operation takes in the log."""
    return len(operation.command) + 96


def split_into_entry_batches(
    submitted: Sequence[SubmittedOperation], limits: NodeLimits, weight: Callable[[bytes], int]
) -> Iterator[Sequence[SubmittedOperation]]:
    """Divide the waiting operations, in order, into batches that each become one entry.

    `limits` says at how many bytes or operations a batch ends. `weight(command)` returns how many operations a command
    counts as, because one command may do the work of many.
    """
    first = size = count = 0
    for number, (operation, _) in enumerate(submitted):
        grown = size + len(operation.command) + 24
        if number > first and (count >= limits.batch_operations or grown > limits.batch_bytes):
            yield submitted[first:number]
            first, grown, count = number, len(operation.command) + 24, 0
        size, count = grown, count + weight(operation.command)
    yield submitted[first:]
