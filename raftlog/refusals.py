"""This module has the texts with which a group refuses to change its members, where other code must recognize them."""

from __future__ import annotations

from shardkv.raftlog import features

NEEDS_UPGRADE = f"a group changes its members from level {features.MEMBER_CHANGES} on: run `shardkv upgrade` first"
"""With this text a group refuses to add or remove a member, if its feature level is too low for that."""

TOO_FEW = "no majority"
"""These words occur in every refusal of a change of members for which too few peers are working."""

NO_MAJORITY = f"{TOO_FEW} without peer"
"""These words in a refusal say that the other peers are too few to replace a peer, so it is useless to ask again. The reply
to PEER_REPLACE has only the text, so the words are a part of the protocol and must not change."""
