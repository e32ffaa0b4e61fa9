"""Which disk of a member may speak for it.

A member keeps its number when its disk is replaced, and the new disk gets a higher *incarnation*
(`shardkv.raftlog.membership`). The transport asks `refusal` before it passes a message to the Raft core.
"""

from __future__ import annotations

from typing import NamedTuple

from shardkv.raftlog.types import Membership, PeerId


class Sender(NamedTuple):
    """What a peer says about itself when it connects."""

    id: PeerId
    incarnation: int


def refusal(committed: Membership, latest: Membership, sender: Sender, *, request: bool, first: int = 0) -> str:
    """Return why a peer takes no requests (`messages.Request`), or no replies, from `sender`; "" if it does.

    `committed` is the receiver's membership at its commit index, and `latest` the last one in its log. If it has no log
    yet, it goes by `first`, the lowest incarnation that its settings allow. A higher incarnation than the expected one is
    always accepted, because the receiver may be behind.
    """
    if committed.has_removed(sender.id):
        return f"peer {sender.id} is no member of this group"
    agreed, added = committed.incarnation_of(sender.id), latest.addition_of(sender.id)
    if not latest.voters:
        lowest = first
    elif agreed is None and not (added and added.disk):  # a disk is admitted only after its learner is committed
        lowest = 0
    else:
        lowest = latest.incarnation_of(sender.id) or agreed or 0
    if sender.incarnation < lowest:
        return f"peer {sender.id} has incarnation {sender.incarnation}; the membership says {lowest}"
    return ""
