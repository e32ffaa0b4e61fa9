"""The texts with which a group refuses to change its members, where other code must recognize them."""

from __future__ import annotations

from shardkv.raftlog import features

NEEDS_UPGRADE_TEXT = f"a group changes its members from level {features.MEMBER_CHANGES} on: run `shardkv upgrade` first"
"""The refusal to add or remove a member at too low a level."""

NO_MAJORITY_TEXT = "no majority"
"""A part of the refusals which say that too few peers are working for a change."""

NO_MAJORITY_WITHOUT_PEER_TEXT = f"{NO_MAJORITY_TEXT} without peer"
"""A part of the refusal that says that the other peers are too few to replace a peer, so it is useless to ask again.
The reply to PEER_REPLACE has only the text, so the words belong to the protocol and must not change."""
