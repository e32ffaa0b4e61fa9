"""Decide which replica of a group is read first. The others are asked only for what that one lacks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class ReplicaCoverage(NamedTuple):
    """The entries and the state that a replica has, for ranking it. Callers omit the fields that do not matter to them.

    `first` and `last` are the indexes of its entries, including those in its recent past. `term` is the term of the
    last entry.
    """

    last: int
    term: int = 0
    first: int = 0
    has_state: bool = True


def reading_order[T](replicas: Mapping[T, ReplicaCoverage]) -> list[T]:
    """Return the keys of `replicas`, the most useful replica first. Equal ones keep their order.

    Only a replica with a state knows outcomes, and the one that reaches back furthest knows the most. Among those, the
    most up-to-date log wins, as in an election.
    """

    def rank(replica: T) -> tuple[bool, int, int, int]:
        held = replicas[replica]
        return not held.has_state, held.first, -held.term, -held.last

    return sorted(replicas, key=rank)
