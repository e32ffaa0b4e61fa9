"""How far the copy of one shard is, and when a live copy must give up. It does no I/O, and nothing of it is stored."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from math import inf

from shardkv.limits import MAX_COPY_ROWS

SENT_TIMES = 3
"""A live copy gives up when it has sent so many times the shard's first size."""
LOSSES_MAX = 3
"""It also gives up when the source has lost its notes so often."""

_ROW_BYTES = 25
"""What a row needs in a page, besides its key and value."""


class Phase(StrEnum):
    """What `shardkv ctrl status` shows. Clients wait only while a shard is frozen."""

    WAITING = "waiting"
    COPYING = "copying"
    CATCHING_UP = "catching up"
    FROZEN = "frozen"
    MOVED = "moved"


@dataclass(slots=True)
class CopyProgress:
    """One shard of a change, as the controller that moves it knows it."""

    phase: Phase = Phase.WAITING
    copied: int = 0
    size: int = 0
    """The bytes of the shard's keys and values."""
    planned: int = 0
    """The bytes of all pages, by the size at the start of the live copy. 0 if the copy is not live."""
    sent: int = 0
    losses: int = 0
    caught_up: bool = False
    """The last page had everything that the source had when it was read."""
    rows_first: bool = False
    """The last page had no new rows. If a patch and a row are too large for one page, they take turns."""
    held_up: bool = False
    """The next page has waited long for a frozen shard. It says nothing about the copy's speed, so it hardly counts."""
    note_at: float = -inf
    """When the next NOTE is due."""
    fallback: str = ""
    """Why the shard is copied while it is frozen, although it is large."""

    def took(self, page_bytes: int, *, has_rows: bool, more: bool) -> None:
        """The target has taken a live page."""
        self.sent += 1 if self.held_up else page_bytes
        self.held_up = False
        self.caught_up = not more
        if self.phase is not Phase.FROZEN:
            self.phase = Phase.COPYING if has_rows and more else Phase.CATCHING_UP

    def start_again(self) -> None:
        """The source has lost its notes, and the target has dropped its copy."""
        self.losses += 1
        self.sent, self.copied, self.caught_up, self.note_at = 0, 0, False, -inf

    def why_give_up(self) -> str:
        """Empty while the live copy should go on."""
        if self.losses >= LOSSES_MAX or (self.losses and self.phase is Phase.FROZEN and not self.sent):
            return "its source has lost track of the changed keys"
        if self.sent > SENT_TIMES * self.planned > 0 and not self.caught_up and self.phase is not Phase.FROZEN:
            return "clients write faster than it is copied"
        return ""

    @property
    def is_throttled(self) -> bool:
        """Whether the live copy can afford to leave half of the time to clients."""
        return self.sent < self.planned and not self.losses


def page_bytes_of(rows: int, size: int) -> int:
    """About how many bytes the pages of a shard have together."""
    return size + rows * _ROW_BYTES


def fits_a_page(rows: int, size: int, page_bytes: int) -> bool:
    """Whether a shard is so small that a live copy would not shorten its pause."""
    return rows <= MAX_COPY_ROWS and page_bytes_of(rows, size) <= page_bytes
