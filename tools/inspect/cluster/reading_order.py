"""Decide which replica of a group is read first. The others are asked only for what that one lacks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class ReplicaCoverage(NamedTuple):
    """What a replica has. A question leaves out the fields that do not matter to it.

    `first` and `last` are the indexes of its entries, with those of its recent past. `term` is that of the last one.
    """

    last: int
    term: int = 0
    first: int = 0
    has_state: bool = True


def reading_order(replicas: Mapping[T, ReplicaCoverage]) -> list[T]:
    """Sort replicas, the most useful one first. Equal ones keep their order.

    Only a replica with a state knows outcomes, and the one that reaches back furthest knows the most. Among those, the most
    up-to-date log wins, as in an election.
    """

    def rank(replica: T) -> tuple[bool, int, int, int]:
        held = replicas[replica]
        return not held.has_state, held.first, -held.term, -held.last

    return sorted(replicas, key=rank)
