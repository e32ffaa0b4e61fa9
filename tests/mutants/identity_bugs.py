"""Bugs by which something empty is taken for new."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

IDENTITIES = (
    Mutant(
        "any-group-bears-a-number",
        "the controllers believe any address for a number: an empty twin takes the clients of a living group",
        (Edit("shardkv.ctrler.directory", "if not await any_peer_has_identity(peers, identity):", "if not peers:"),),
    ),
    Mutant(
        "renewed-controllers-are-new",
        "renewed controllers let a spare group join while the old groups are down: all keys read as missing",
        (Edit("shardkv.ctrler.first_change", "if renewed or epoch else", "if epoch else"),),
    ),
)
