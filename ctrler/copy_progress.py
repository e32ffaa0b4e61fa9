"""The copy of one shard from its source to its target: events in, the next action out.

A `CopyProgress` does no I/O and has no clock. `shardkv.ctrler.copier` does what its `action` says, and reports the result by
calling an event's method. Nothing of it is stored: only the target knows the copy's *position*, so any controller can
continue it. A position is empty at first, *live* while patches may be missing, and then *frozen* (`shardkv.shard_copy`).

A small shard takes PROBE, MEASURE, RESERVE, FREEZE, COPY_FROZEN, INSTALL. From level 7 on, a shard of more than one
page is first copied while it is served (`shardkv.machine.live_pages`). If that *live copy* does not catch up, it *falls
back*: the shard is frozen for all that is left.

These are all transitions. For each event, the first row that fits counts. A test compares the first three columns with
the code.

    action       event        next action  when
    PROBE        probed       FREEZE       no client uses the source, as in a restore
    PROBE        probed       MEASURE
    MEASURE      measured     NOTE         the shard is large and served, and the level has live copies
    MEASURE      measured     RESERVE
    NOTE         noted        RESERVE      the shard is small after all, and nothing is copied yet
    NOTE         noted        COPY_LIVE
    COPY_LIVE    pages_ended  RESERVE      the copy has caught up or fallen back, or its position is frozen
    COPY_LIVE    pages_ended  NOTE         it is due
    COPY_LIVE    pages_ended  COPY_LIVE
    RESERVE      no_room      RESERVE      the copy has fallen back
    RESERVE      no_room      NOTE         it is due after such a wait
    RESERVE      reserved     CATCH_UP     a live copy had caught up
    RESERVE      reserved     RECHECK      it had to wait
    RESERVE      reserved     FREEZE
    CATCH_UP     pages_ended  FREEZE       the copy has caught up again
    CATCH_UP     pages_ended  RESERVE      it has fallen back, or its position is frozen
    CATCH_UP     pages_ended  NOTE         it is due
    CATCH_UP     pages_ended  COPY_LIVE
    RECHECK      probed       FREEZE
    FREEZE       frozen       COPY_FROZEN  the target lacks something
    FREEZE       frozen       INSTALL
    COPY_FROZEN  pages_ended  COPY_FROZEN  the target lacks something
    COPY_FROZEN  pages_ended  INSTALL
    INSTALL      probed       COPY_FROZEN  the target lacks something
    INSTALL      refused      RESTART
    RESTART      probed       COPY_FROZEN  the target lacks something
    RESTART      probed       INSTALL
    any          installed    DONE

The three actions that send pages also report each one, by the events `page_...`. These leave the action as it is, and
`reads_on` says when it ends.

The rules behind the table:

1. **Only the target ends a copy**, by saying that it serves the shard. Another controller may get there first, at any time.
2. **The target answers before the freeze**, also after a wait. So a dead target does not take the shard out of service.
3. **A copy ends once faults stop**, however fast clients write: `SENT_TIMES` and `LOSSES_MAX` bound a live copy, and no
   row leads back from FREEZE to a live copy.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, StrEnum, auto
from math import inf

from shardkv.limits import MAX_COPY_ROWS
from shardkv.raftlog import features
from shardkv.replies import ShardPage, ShardStatus
from shardkv.shard_copy import EMPTY_SUMMARY, Summary, is_frozen_position, is_live_position

SENT_TIMES = 3
"""A live copy gives up when it has sent so many times the shard's first size."""
LOSSES_MAX = 3
"""It also gives up when the source has lost its notes so often."""
NOTE_EVERY_S = 3.0
"""How often NOTE is repeated during a live copy. So a peer that has restarted takes notes again, and can take over."""
URGENT_PAGES = 4
"""How many pages a shard may take to catch up just before its freeze. Other shards wait meanwhile."""
FROZEN_BYTES = 2 << 20
"""The most frozen bytes that one group sends or receives at a time. A larger shard moves alone."""
LAST_PAGE_BYTES = FROZEN_BYTES // 4
"""What a shard counts for in the `FreezeLimit` when its live copy has caught up."""
COPIES_AT_ONCE = 2
"""If the target refuses to install a copy, the shard is copied again. After this many copies there is a pause."""
COPY_PAUSE_S = (1.0, 60.0)
"""The first and the longest of these pauses."""

_ROW_BYTES = 25
"""What a row needs in a page, besides its key and value."""

START_AGAIN = ShardPage(b"", b"", False, patches=b"")
"""The page that drops a live copy, because the source's leader does not know what has changed since."""


class Action(Enum):
    """What the controller must do next for a copy."""

    PROBE = auto()
    """Ask the target for the position."""
    MEASURE = auto()
    """Ask the source how large the shard is."""
    NOTE = auto()
    """Let the source track the keys that change."""
    COPY_LIVE = auto()
    """Send pages of the served shard, until there are no more or a NOTE is due."""
    RESERVE = auto()
    """Wait for room in the `FreezeLimit`. The copy keeps that room while `holds_room` says so."""
    CATCH_UP = auto()
    """Send at most `URGENT_PAGES` of the served shard, while other shards give way."""
    RECHECK = auto()
    """Probe again: the target may have gone down during the wait."""
    FREEZE = auto()
    """Let the source stop serving the shard."""
    COPY_FROZEN = auto()
    """Send the remaining pages."""
    INSTALL = auto()
    """Let the target compare its copy with the source's summary, and serve it."""
    RESTART = auto()
    """The target has dropped a wrong copy. Wait for `pause_s`, and probe again."""
    DONE = auto()


class Phase(StrEnum):
    """What `shardkv ctrl status` shows. Clients wait only while a shard is frozen."""

    NEW = "new"
    """Not shown, because the shard's size is not known yet."""
    WAITING = "waiting"
    COPYING = "copying"
    CATCHING_UP = "catching up"
    FROZEN = "frozen"
    MOVED = "moved"


class CopyProgress:
    """One shard's copy, as the controller that moves it knows it. Only its events change its fields. `has_clients`: whether
    anybody waits for the source. `fell_back` gets the `fallback`, once. `now` is in seconds of any one clock."""

    def __init__(self, page_bytes: int, level: int, fell_back: Callable[[str], None], *, has_clients: bool) -> None:
        self._page_bytes = page_bytes
        self._fell_back = fell_back
        self._has_clients = has_clients
        self._can_be_live = has_clients and level >= features.LIVE_MOVES
        self.action = Action.PROBE
        self.position = b""
        self.summary = EMPTY_SUMMARY
        """The source's reply to the freeze."""
        self.refusals = 0
        """How many copies the target has refused to install."""
        self._found_frozen = False
        """Another controller had frozen the shard before it was measured."""

        # The live copy.
        self.rows_first = False
        """The last page had no new rows. If a patch and a row are too large for one page, they take turns."""
        self._planned = 0
        """The bytes of all pages, by the size at the start of the live copy. 0 if the copy is not live."""
        self._sent = 0
        self._losses = 0
        self._caught_up = False
        """The last page had everything that the source had when it was read."""
        self._held_up = False
        self._note_at = -inf
        """When the next NOTE is due."""

        # What operators see.
        self.phase = Phase.NEW
        self.size = 0
        """The bytes of the shard's keys and values."""
        self.copied = 0
        self.fallback = ""
        """Why the shard is copied while it is frozen, although it is large."""
        self.trouble = ""
        """Why the target has refused the last copy."""

    # --- the events of the table -------------------------------------------------------------------------------------

    def probed(self, position: bytes) -> None:
        """The target has said where the copy continues."""
        self._ends(Action.PROBE, Action.RECHECK, Action.INSTALL, Action.RESTART)
        self.position = position
        if self.action is Action.PROBE and self._has_clients:
            self.action = Action.MEASURE
        elif self.action in (Action.PROBE, Action.RECHECK):
            self.action = Action.FREEZE
        else:
            self.action = self._next_frozen()

    def measured(self, status: ShardStatus | None, now: float) -> None:
        """The source has described the shard. If it could not, the shard counts as large."""
        self._ends(Action.MEASURE)
        self.phase, self.size = Phase.WAITING, FROZEN_BYTES if status is None else status.size
        self._found_frozen = status is not None and status.state == "frozen"
        small = status is not None and fits_a_page(status.rows, status.size, self._page_bytes)
        live = self._can_be_live and not self._found_frozen and not small
        self.action = self._next_live(now) if live else Action.RESERVE

    def noted(self, rows: int, size: int, now: float) -> None:
        """The source tracks the changes of the shard, which has so many keys and bytes."""
        self._ends(Action.NOTE)
        self.size, self._note_at = size, now + NOTE_EVERY_S
        if not self.position and fits_a_page(rows, size, self._page_bytes):
            self.action = Action.RESERVE
            return
        if not self._sent:
            self.phase = Phase.COPYING
        self._planned = self._planned or max(page_bytes_of(rows, size), self._page_bytes)
        self.action = Action.COPY_LIVE

    def pages_ended(self, now: float) -> None:
        """The last page that was read is sent, or the target is at another position."""
        self._ends(Action.COPY_LIVE, Action.CATCH_UP, Action.COPY_FROZEN)
        if self.action is Action.COPY_FROZEN:
            self.action = self._next_frozen()
        elif self.action is Action.CATCH_UP and self._caught_up:
            self.action = Action.FREEZE
        else:
            self.action = self._next_live(now)

    def no_room(self, now: float) -> None:
        """`room_timeout_s` has passed. The pages that this wait makes necessary do not count towards a fallback."""
        self._ends(Action.RESERVE)
        self._sent, self._caught_up = min(self._sent, self._planned), False
        self.action = self._next_live(now)

    def reserved(self, *, waited: bool) -> None:
        """The shard may be frozen now."""
        self._ends(Action.RESERVE)
        if self._caught_up and is_live_position(self.position):
            self.action, self._caught_up = Action.CATCH_UP, False
        else:
            self.action = Action.RECHECK if waited else Action.FREEZE

    def frozen(self, summary: Summary) -> None:
        """The source no longer serves the shard."""
        self._ends(Action.FREEZE)
        if not self.position and summary.size > FROZEN_BYTES and self._can_be_live:
            self._fall_back("it was frozen before its copy began")
        self.phase, self.size, self.summary = Phase.FROZEN, summary.size, summary
        self.action = self._next_frozen()

    def refused(self, why: str) -> None:
        """The target has not installed the copy."""
        self._ends(Action.INSTALL)
        if self._can_be_live:
            self._fall_back("its first copy differs from the source")
        self.refusals += 1
        self.action, self.copied, self.trouble = Action.RESTART, 0, why

    def installed(self) -> None:
        """The target serves the shard. `status` also counts a shard that has left its source without a copy in this way."""
        self.action, self.phase, self.copied = Action.DONE, Phase.MOVED, self.size

    def _ends(self, *actions: Action) -> None:
        assert self.action in actions, f"this event does not end {self.action}"

    def _next_live(self, now: float) -> Action:
        if self._caught_up or self.fallback or is_frozen_position(self.position):
            return Action.RESERVE
        return Action.NOTE if now >= self._note_at else Action.COPY_LIVE

    def _next_frozen(self) -> Action:
        lacks_something = is_live_position(self.position) or self.position < self.summary.last
        return Action.COPY_FROZEN if lacks_something else Action.INSTALL

    def _fall_back(self, why: str) -> None:
        if not self.fallback:
            self.fallback = why
            self._fell_back(why)

    # --- the events of one page --------------------------------------------------------------------------------------

    def page_read(self, page: ShardPage) -> None:
        """The source has given a page. The one before it may still be on its way."""
        if page.patches is not None and page is not START_AGAIN:
            self.rows_first = not page.entries

    def page_waited(self) -> None:
        """The next page has waited long for a frozen shard. It says nothing about the copy's speed, so it hardly counts."""
        self._held_up = True

    def page_sent(self, page: ShardPage, position: bytes, staged: int | None, full_bytes: int) -> None:
        """After this page the target is at `position`. It has `staged` bytes, if it has said so. `full_bytes` is the size of
        a full page."""
        taken = position == page.last  # perhaps by an earlier try, whose reply was lost
        self.position = position
        if staged is not None:
            self.copied = staged
        elif taken:
            self.copied += len(page.entries)
        if taken and page is START_AGAIN:
            self._start_again()
        elif taken and page.patches is not None:
            self._count_live(page, full_bytes)
        self._held_up = False

    def _start_again(self) -> None:
        self._losses += 1
        self._sent, self.copied, self._caught_up, self._note_at = 0, 0, False, -inf
        if self._losses >= LOSSES_MAX or self.action is Action.COPY_FROZEN:
            self._fall_back("its source has lost track of the changed keys")

    def _count_live(self, page: ShardPage, full_bytes: int) -> None:
        if self.action is Action.COPY_FROZEN:
            return
        size = bytes_of(page)
        if page.more and not page.entries:  # it was full, perhaps of short patches for large rows
            size = max(size, full_bytes // 2)
        self._sent += 1 if self._held_up else size
        self._caught_up = not page.more
        self.phase = Phase.COPYING if page.entries and page.more else Phase.CATCHING_UP
        if page.more and self._sent > SENT_TIMES * self._planned:
            self._fall_back("clients write faster than it is copied")

    # --- how to do an action -----------------------------------------------------------------------------------------

    def reads_on(self, page: ShardPage, count: int, asked_at: float) -> bool:
        """Whether the action goes on after this page, the last of `count`, for which the source was asked at `asked_at`."""
        if self.action is Action.COPY_FROZEN:
            return page.more
        if self.action is Action.CATCH_UP and count >= URGENT_PAGES:
            return False
        return page.more and is_live_position(page.last) and not self.fallback and asked_at < self._note_at

    @property
    def began_live(self) -> bool:
        """Whether this controller has begun to copy the shard while it was served."""
        return self._planned > 0

    @property
    def is_throttled(self) -> bool:
        """Whether the live copy can afford to leave half of the time to clients."""
        return self._sent < self._planned and not self._losses

    @property
    def room_bytes(self) -> int:
        """What the shard counts for in the `FreezeLimit`."""
        return min(self.size, LAST_PAGE_BYTES) if self._caught_up else self.size

    @property
    def room_timeout_s(self) -> float:
        """How long to wait for room. A live copy must catch up in between, or the source's notes would overflow."""
        return NOTE_EVERY_S if self._caught_up else inf

    @property
    def waits_for_room(self) -> bool:
        """Not if another controller has frozen the shard: its clients wait already."""
        return not (self._found_frozen or is_frozen_position(self.position))

    @property
    def holds_room(self) -> bool:
        """Whether the copy keeps the room that it has reserved."""
        return self.action in (Action.CATCH_UP, Action.RECHECK, Action.FREEZE) or self.phase is Phase.FROZEN

    @property
    def pause_s(self) -> float:
        """The pause before a new copy. If several were refused, the source may be damaged, so it grows each time."""
        if self.refusals < COPIES_AT_ONCE:
            return 0.0
        first, longest = COPY_PAUSE_S
        return min(longest, first * 2.0 ** min(self.refusals - COPIES_AT_ONCE, 10))


def bytes_of(page: ShardPage) -> int:
    """The size of a page, with its patches."""
    return len(page.entries) + len(page.patches or b"")


def page_bytes_of(rows: int, size: int) -> int:
    """About how many bytes the pages of a shard have together."""
    return size + rows * _ROW_BYTES


def fits_a_page(rows: int, size: int, page_bytes: int) -> bool:
    """Whether a shard is so small that a live copy would not shorten its pause."""
    return rows <= MAX_COPY_ROWS and page_bytes_of(rows, size) <= page_bytes
