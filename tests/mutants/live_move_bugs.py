"""Bugs in the copy of a shard that is still served."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

PAGES, ROWS = "shardkv.machine.live_pages", "shardkv.machine.versioned"

LIVE_MOVES = (
    Mutant(
        "patches-skip-the-expiry-index",
        "a patch changes only the row: the digests agree, and the key expires at the wrong time",
        (
            Edit(
                PAGES,
                "contents.replace(txn, key, old, payload)",
                "txn.put(ROWS_TABLE, contents.scope + key, payload); contents.count(key, old, payload)",
            ),
        ),
    ),
    Mutant(
        "a-new-expiry-is-not-noted",
        "only the changes that watches see are noted, so a live copy misses a renewed lock",
        (
            Edit(
                ROWS,
                "if self.notes is not None:",
                "if self.notes is not None and not (old and new and old[1:8] == new[1:8]):",
            ),
        ),
    ),
    Mutant(
        "incomplete-notes-are-used",
        "a leader continues a live copy although its notes do not cover the copy's mark",
        (Edit(PAGES, " or (position and not notes.since <= mark <= notes.until)", ""),),
    ),
    Mutant(
        "marks-are-not-compared",
        "the target takes a live page at the right row, but with another mark",
        (
            Edit(
                "shardkv.machine.group_machine",
                "if chunk.after != record.position:",
                "if chunk.after[:1] + chunk.after[13:] != record.position[:1] + record.position[13:]:",
            ),
        ),
    ),
    Mutant(
        "a-copy-ends-after-the-last-key",
        "the last copied key is deleted, and the copy is refused because it has come too far",
        (Edit(PAGES, "min(position, frozen_end)", "position"),),
    ),
)
