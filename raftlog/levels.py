"""Feature levels: how the rules for applying entries change, while all peers of a group keep the same state.

Each entry has a level, and is applied by the rules of that level forever. The level of a group is a part of its
`Membership`. So it is in the log, in the log's base and in snapshots, and a new peer learns it with the rest. A leader
gives each entry the level of the latest membership in its log. To raise the level, it appends the same members with a
higher one. `shardkv.raftlog.features` says what each level has added.

**The rule**: an entry of level N holds nothing that the first program of level N cannot read, and is applied as that
program does. So a new command, a new stored field and a new result each need a new level. A message need only be
understood by the previous release.

A program *offers* all levels up to its `HIGHEST_LEVEL`. One that does not offer the level of its group is kept out:

* The stamp of a database rises in the transaction that first stores something of the new level
  (`shardkv.raftlog.storage`). An older program does not open it.
* Peers name the level that they offer in the handshake, and are refused if a higher one is committed.
* A peer that gets an entry or a snapshot of an unknown level stops before it stores it (`UnknownLevel`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import trio

from shardkv.raftlog.membership import COMMIT_POLL_S
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL, PeerId

RAISE_LEVEL_TIMEOUT_S = 5.0
"""How long a leader tries to raise the level of its group."""


class NotRaised(Exception):
    """The group's feature level was not raised, or not yet. The message says why. If `later` is true, a retry may
    succeed, perhaps at another peer."""

    def __init__(self, why: str, *, later: bool) -> None:
        super().__init__(why)
        self.later = later


class FeatureLevelControl(Protocol):
    """The interface through which a peer reads and raises its group's feature level."""

    def committed(self) -> int:
        """Return the level, as far as this peer knows. It never falls while the peer runs."""
        ...

    async def raise_to(self, level: int) -> None:
        """Return when this level or a higher one is committed. Raises `NotRaised`. After that, or if it is cancelled,
        the level may still rise."""
        ...


def check_level_supported(level: int) -> None:
    """Raise `NotRaised` unless this program offers the level."""
    if not FIRST_LEVEL <= level <= HIGHEST_LEVEL:
        raise NotRaised(f"this peer offers levels up to {HIGHEST_LEVEL}, not {level}", later=False)


class GroupLevelControl:
    """The `FeatureLevelControl` of a Raft group. `offered(peer)` is the highest level of another member, None if it is
    not connected.

    An unreachable member does not block the change. Every program that can connect offers `LOWEST_SERVED_LEVEL`. For a
    higher level, `shardkv upgrade` has asked all peers before, and a group that joins later has no choice.
    """

    def __init__(self, node: Node, offered: Callable[[PeerId], int | None]) -> None:
        self._node = node
        self._offered = offered

    def committed(self) -> int:
        """See `FeatureLevelControl`."""
        return self._node.core.state.committed_level

    async def raise_to(self, level: int) -> None:
        """See `FeatureLevelControl`. Only the leader can raise it."""
        check_level_supported(level)
        with trio.move_on_after(RAISE_LEVEL_TIMEOUT_S):
            while self.committed() < level:
                if not self._node.is_leader():
                    raise NotRaised("this peer does not lead", later=True)
                if self._members_offer(level):
                    self._node.propose_level(level)
                await trio.sleep(COMMIT_POLL_S)
            return
        raise NotRaised(f"no majority has accepted level {level} within {RAISE_LEVEL_TIMEOUT_S:g} s", later=True)

    def _members_offer(self, level: int) -> bool:
        """Return whether a majority is known to offer the level. Raises `NotRaised` if a member is known not to."""
        state = self._node.core.state
        offers = {peer: offer for peer in state.peers() if (offer := self._offered(peer)) is not None}
        if old := [str(peer) for peer, offer in offers.items() if offer < level]:
            raise NotRaised(f"the program of peer {', '.join(old)} does not offer level {level}", later=False)
        return sum(map(state.membership.is_voter, (state.me, *offers))) >= state.membership.quorum
