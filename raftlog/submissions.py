"""This module sizes the operations that clients have submitted to a leader, and divides them into log entries."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import Operation, OperationOutcome

Submitted = tuple[Operation, Callable[[OperationOutcome], Any]]
"""An operation that waits to be proposed is kept together with the callback that will get its outcome."""


def submitted_size(operation: Operation) -> int:
    """Return an upper bound for the bytes that an operation takes in the log."""
    return len(operation.command) + 96


def in_batches(
    submitted: Sequence[Submitted], limits: NodeLimits, weight: Callable[[bytes], int]
) -> Iterator[Sequence[Submitted]]:
    """Divide operations that wait to be proposed, in order, into batches that each become one log entry. Each item of
    `submitted` is an operation with the callback for its outcome.

    `limits` bounds the bytes and the number of operations in a batch. `weight(command)` returns how many operations a
    command counts as, because one command may do the work of many.
    """
    first = size = count = 0
    for number, (operation, _) in enumerate(submitted):
        grown = size + len(operation.command) + 24
        if number > first and (count >= limits.batch_operations or grown > limits.batch_bytes):
            yield submitted[first:number]
            first, grown, count = number, len(operation.command) + 24, 0
        size, count = grown, count + weight(operation.command)
    yield submitted[first:]
