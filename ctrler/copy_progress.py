"""The rules for copying one shard, as a state machine that takes events and says which action comes next.

A `CopyProgress` does no I/O and has no clock. `shardkv.ctrler.copier` does what its `action` says, and reports the
result by calling an event's method. Nothing of it is stored: only the target knows the copy's *position*, so any
controller can continue it. A position is empty at first, *live* while patches may be missing, and then *frozen*
(`shardkv.wire.shard_copy`).

A small shard takes PROBE, MEASURE, RESERVE, FREEZE, COPY_FROZEN, INSTALL. From level 7 on, a shard of more than one
page first gets a live copy (`shardkv.machine.live_pages`).

These are all transitions. For each event, the first row that fits counts. A test compares the first three columns with
the code.

    action       event             next action  when
    PROBE        probed            FREEZE       no client uses the source, as in a restore
    PROBE        probed            MEASURE
    MEASURE      measured          NOTE         the shard is large and served, and the level has live copies
    MEASURE      measured          RESERVE
    NOTE         tracking_started  RESERVE      the shard is small after all, and nothing is copied yet
    NOTE         tracking_started  COPY_LIVE
    COPY_LIVE    pages_ended       RESERVE      the copy has caught up or fallen back, or its position is frozen
    COPY_LIVE    pages_ended       NOTE         it is due
    COPY_LIVE    pages_ended       COPY_LIVE
    RESERVE      no_room           RESERVE      the copy has fallen back
    RESERVE      no_room           NOTE         it is due after such a wait
    RESERVE      reserved          CATCH_UP     a live copy had caught up
    RESERVE      reserved          RECHECK      it had to wait
    RESERVE      reserved          FREEZE
    CATCH_UP     pages_ended       FREEZE       the copy has caught up again
    CATCH_UP     pages_ended       RESERVE      it has fallen back, or its position is frozen
    CATCH_UP     pages_ended       NOTE         it is due
    CATCH_UP     pages_ended       COPY_LIVE
    RECHECK      probed            FREEZE
    FREEZE       frozen            COPY_FROZEN  the target lacks something
    FREEZE       frozen            INSTALL
    COPY_FROZEN  pages_ended       COPY_FROZEN  the target lacks something
    COPY_FROZEN  pages_ended       INSTALL
    INSTALL      probed            COPY_FROZEN  the target lacks something
    INSTALL      refused           RESTART
    RESTART      probed            COPY_FROZEN  the target lacks something
    RESTART      probed            INSTALL
    any          installed         DONE

The three actions that send pages also report each one, by the events `page_...`. These leave the action as it is, and
`should_read_more` says when it ends.

The rules behind the table:

1. **Only the target ends a copy**, by saying that it serves the shard. Another controller may get there first, at any
   time.
2. **The target answers before the freeze**, also after a wait. So a dead target does not take the shard out of service.
3. **A copy ends once faults stop**, however fast clients write: `MAX_SENT_TO_SHARD_SIZE_RATIO` and
   `MAX_LIVE_COPY_RESTARTS` bound a live copy, and no row leads back from FREEZE to a live copy.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, StrEnum, auto
from math import inf

from shardkv.raftlog import features
from shardkv.wire.limits import MAX_SHARD_PAGE_ROWS
from shardkv.wire.replies import ShardPage, ShardStatus
from shardkv.wire.shard_copy import EMPTY_SUMMARY, ShardSummary, is_frozen_position, is_live_position

MAX_SENT_TO_SHARD_SIZE_RATIO = 3
"""The multiple of its shard's initial size that a live copy may send before it falls back."""
MAX_LIVE_COPY_RESTARTS = 3
"""The number of restarts, because the source lost track of the changed keys, at which a live copy falls back."""
RENEW_CHANGE_TRACKING_INTERVAL_S = 3.0
"""The interval at which a live copy repeats the NOTE command. That makes a restarted peer of the source track changed
keys again, in case it becomes the leader."""
MAX_CATCH_UP_PAGES = 4
"""The most pages with which a copy may catch up just before its freeze. Other copies wait meanwhile."""
MAX_FROZEN_BYTES_PER_GROUP = 2 << 20
"""The freeze limit: the frozen bytes that one group may send or receive at a time. A larger shard waits until it is the
only one. A shard that is frozen already never waits."""
CAUGHT_UP_COPY_FREEZE_COST_BYTES = MAX_FROZEN_BYTES_PER_GROUP // 4
"""The most that a live copy counts in the freeze limit once it has caught up, since little is left to send."""
REFUSALS_BEFORE_BACKOFF = 2
"""The number of refused copies of a shard after which the controller pauses before each further one."""
REFUSED_COPY_BACKOFF_RANGE_S = (1.0, 60.0)
"""The first and the longest pause before a refused copy is retried. The pause doubles with each refusal."""

_ROW_OVERHEAD_BYTES = 25
"""The approximate overhead of a row in a page, beyond its key and value."""

RESTART_COPY_PAGE = ShardPage(b"", b"", False, patches=b"")
"""The page that makes the target drop its partial copy, when the source's leader has lost track of the changed keys."""


class CopyAction(Enum):
    """The controller's next step in the copy of a shard."""

    PROBE = auto()
    """Ask the target for its position."""
    MEASURE = auto()
    """Ask the source for the shard's size, to decide on a live copy."""
    NOTE = auto()
    """Tell the source to track which keys change, for the patches."""
    COPY_LIVE = auto()
    """Send pages of the served shard, until none are left, the copy falls back, or NOTE is due again."""
    RESERVE = auto()
    """Wait for a share of the freeze limit. The copy keeps it while `holds_room` is true."""
    CATCH_UP = auto()
    """Send the latest writes just before the freeze, in at most `MAX_CATCH_UP_PAGES` pages."""
    RECHECK = auto()
    """Probe again before the freeze, because the target may have gone down while the copy waited."""
    FREEZE = auto()
    """Tell the source to freeze the shard."""
    COPY_FROZEN = auto()
    """Send the pages of the frozen shard that the target lacks."""
    INSTALL = auto()
    """Tell the target to install the shard."""
    RESTART = auto()
    """Wait for `pause_s` and probe again, because the target has dropped a copy that did not match."""
    DONE = auto()
    """Do nothing more: the target serves the shard."""


class Phase(StrEnum):
    """The stage of a move, as `shardkv ctrl status` shows it. Clients wait from FROZEN on, or sooner if an earlier
    attempt has frozen the shard."""

    NEW = "new"
    """The move has begun, but the shard's size is not known yet. The status does not list a shard in this phase."""
    WAITING = "waiting"
    COPYING = "copying"
    CATCHING_UP = "catching up"
    FROZEN = "frozen"
    MOVED = "moved"


class CopyProgress:
    """The state machine of one shard's copy.

    The caller does what `action` says, and reports the result to the matching event, such as `probed`. Only events
    change the fields. The module's table says which action follows each.

    `page_bytes` is the size limit of a page. Unless the source `has_clients`, the shard is frozen at once.
    `fell_back(reason)` is called at most once. Each `now` is in seconds of the same clock.
    """

    def __init__(self, page_bytes: int, level: int, fell_back: Callable[[str], None], *, has_clients: bool) -> None:
        self._page_bytes = page_bytes
        self._fell_back = fell_back
        self._has_clients = has_clients
        self._can_be_live = has_clients and level >= features.LIVE_MOVES
        self.action = CopyAction.PROBE
        """The controller's next step."""
        self.position = b""
        """The position that the target last reported. Empty at the start."""
        self.summary = EMPTY_SUMMARY
        """The source's reply to the freeze."""
        self.refusals = 0
        """The number of copies that the target has refused to install."""
        self._found_frozen = False
        """Whether the shard was already frozen when it was measured."""

        # The live copy.
        self.rows_first = False
        """Whether the last page had only patches. Rows and patches take turns if one page cannot hold both."""
        self._planned = 0
        """The estimated bytes of all pages when the live copy began, or 0 if none has."""
        self._sent = 0
        """The sent bytes that count towards a fallback. See `MAX_SENT_TO_SHARD_SIZE_RATIO`."""
        self._losses = 0
        self._caught_up = False
        """Whether the last page gave the target all that the source had when the page was read."""
        self._held_up = False
        self._note_at = -inf
        """The time at which the next NOTE is due."""

        # What operators see.
        self.phase = Phase.NEW
        self.size = 0
        """The bytes of the shard's keys and values, as far as known."""
        self.copied = 0
        self.fallback = ""
        """The reason why the copy has fallen back, if it has."""
        self.trouble = ""
        """The target's reason for its last refusal to install."""

    # --- the events of the table -------------------------------------------------------------------------------------

    def probed(self, position: bytes) -> None:
        """Record the target's position, which is empty if nothing has arrived."""
        self._assert_action(CopyAction.PROBE, CopyAction.RECHECK, CopyAction.INSTALL, CopyAction.RESTART)
        self.position = position
        if self.action is CopyAction.PROBE and self._has_clients:
            self.action = CopyAction.MEASURE
        elif self.action in (CopyAction.PROBE, CopyAction.RECHECK):
            self.action = CopyAction.FREEZE
        else:
            self.action = self._next_frozen_action()

    def measured(self, status: ShardStatus | None, now: float) -> None:
        """Record the shard's size and state at the source, and decide on a live copy. None counts as a large shard."""
        self._assert_action(CopyAction.MEASURE)
        self.phase, self.size = Phase.WAITING, MAX_FROZEN_BYTES_PER_GROUP if status is None else status.size
        self._found_frozen = status is not None and status.state == "frozen"
        small = status is not None and fits_a_page(status.rows, status.size, self._page_bytes)
        live = self._can_be_live and not self._found_frozen and not small
        self.action = self._next_live_action(now) if live else CopyAction.RESERVE

    def tracking_started(self, rows: int, size: int, now: float) -> None:
        """Record that the source tracks the changed keys, and that the shard has `rows` keys and `size` bytes."""
        self._assert_action(CopyAction.NOTE)
        self.size, self._note_at = size, now + RENEW_CHANGE_TRACKING_INTERVAL_S
        if not self.position and fits_a_page(rows, size, self._page_bytes):
            self.action = CopyAction.RESERVE
            return
        if not self._sent:
            self.phase = Phase.COPYING
        self._planned = self._planned or max(estimate_transfer_bytes(rows, size), self._page_bytes)
        self.action = CopyAction.COPY_LIVE

    def pages_ended(self, now: float) -> None:
        """Record that the caller has sent all pages that it read, or that the target is at an unexpected position."""
        self._assert_action(CopyAction.COPY_LIVE, CopyAction.CATCH_UP, CopyAction.COPY_FROZEN)
        if self.action is CopyAction.COPY_FROZEN:
            self.action = self._next_frozen_action()
        elif self.action is CopyAction.CATCH_UP and self._caught_up:
            self.action = CopyAction.FREEZE
        else:
            self.action = self._next_live_action(now)

    def no_room(self, now: float) -> None:
        """Record that the freeze limit had no room within `room_timeout_s`.

        The copy goes back to sending what clients wrote meanwhile. Its count of sent bytes is lowered, so that these
        extra writes do not make it fall back.
        """
        self._assert_action(CopyAction.RESERVE)
        self._sent, self._caught_up = min(self._sent, self._planned), False
        self.action = self._next_live_action(now)

    def reserved(self, *, waited: bool) -> None:
        """Record that the shard has its share of the freeze limit, and whether it `waited` for other shards."""
        self._assert_action(CopyAction.RESERVE)
        if self._caught_up and is_live_position(self.position):
            self.action, self._caught_up = CopyAction.CATCH_UP, False
        else:
            self.action = CopyAction.RECHECK if waited else CopyAction.FREEZE

    def frozen(self, summary: ShardSummary) -> None:
        """Record that the source has frozen the shard."""
        self._assert_action(CopyAction.FREEZE)
        if not self.position and summary.size > MAX_FROZEN_BYTES_PER_GROUP and self._can_be_live:
            self._fall_back("it was frozen before its copy began")
        self.phase, self.size, self.summary = Phase.FROZEN, summary.size, summary
        self.action = self._next_frozen_action()

    def refused(self, why: str) -> None:
        """Record that the target has refused to install its copy, which then starts again."""
        self._assert_action(CopyAction.INSTALL)
        if self._can_be_live:
            self._fall_back("its first copy differs from the source")
        self.refusals += 1
        self.action, self.copied, self.trouble = CopyAction.RESTART, 0, why

    def installed(self) -> None:
        """Record that the target serves the shard. Also call this for a shard without a target, to count it as
        moved."""
        self.action, self.phase, self.copied = CopyAction.DONE, Phase.MOVED, self.size

    def _assert_action(self, *actions: CopyAction) -> None:
        assert self.action in actions, f"this event does not end {self.action}"

    def _next_live_action(self, now: float) -> CopyAction:
        if self._caught_up or self.fallback or is_frozen_position(self.position):
            return CopyAction.RESERVE
        return CopyAction.NOTE if now >= self._note_at else CopyAction.COPY_LIVE

    def _next_frozen_action(self) -> CopyAction:
        lacks_something = is_live_position(self.position) or self.position < self.summary.last
        return CopyAction.COPY_FROZEN if lacks_something else CopyAction.INSTALL

    def _fall_back(self, why: str) -> None:
        if not self.fallback:
            self.fallback = why
            self._fell_back(why)

    # --- the events of one page --------------------------------------------------------------------------------------

    def page_read(self, page: ShardPage) -> None:
        """Record a page from the source. After one with only patches, rows go first, so that both make progress."""
        if page.patches is not None and page is not RESTART_COPY_PAGE:
            self.rows_first = not page.entries

    def page_waited(self) -> None:
        """Record that the next page was held back for long by a more urgent shard.

        That is not this copy's fault, so the page counts as only one byte towards a fallback.
        """
        self._held_up = True

    def page_sent(self, page: ShardPage, position: bytes, staged: int | None, full_bytes: int) -> None:
        """Record that `page` was sent, and that the target is at `position`.

        `staged` is the bytes that the target has, or None if it did not say. `full_bytes` is the current size limit of
        a page.
        """
        taken = position == page.last  # the target has this page, perhaps from a try whose reply was lost
        self.position = position
        if staged is not None:
            self.copied = staged
        elif taken:
            self.copied += len(page.entries)
        if taken and page is RESTART_COPY_PAGE:
            self._start_again()
        elif taken and page.patches is not None:
            self._count_live_page(page, full_bytes)
        self._held_up = False

    def _start_again(self) -> None:
        self._losses += 1
        self._sent, self.copied, self._caught_up, self._note_at = 0, 0, False, -inf
        if self._losses >= MAX_LIVE_COPY_RESTARTS or self.action is CopyAction.COPY_FROZEN:
            self._fall_back("its source has lost track of the changed keys")

    def _count_live_page(self, page: ShardPage, full_bytes: int) -> None:
        if self.action is CopyAction.COPY_FROZEN:
            return
        size = page_size_bytes(page)
        if page.more and not page.entries:  # the page was full, perhaps of short patches for large rows
            size = max(size, full_bytes // 2)
        self._sent += 1 if self._held_up else size
        self._caught_up = not page.more
        self.phase = Phase.COPYING if page.entries and page.more else Phase.CATCHING_UP
        if page.more and self._sent > MAX_SENT_TO_SHARD_SIZE_RATIO * self._planned:
            self._fall_back("clients write faster than it is copied")

    # --- how to do an action -----------------------------------------------------------------------------------------

    def should_read_more(self, page: ShardPage, count: int, asked_at: float) -> bool:
        """Return whether the action goes on after `page`, its `count`th, which was requested at the time `asked_at`."""
        if self.action is CopyAction.COPY_FROZEN:
            return page.more
        if self.action is CopyAction.CATCH_UP and count >= MAX_CATCH_UP_PAGES:
            return False
        return page.more and is_live_position(page.last) and not self.fallback and asked_at < self._note_at

    @property
    def began_live(self) -> bool:
        """Whether a live copy has begun in this attempt."""
        return self._planned > 0

    @property
    def is_throttled(self) -> bool:
        """Whether the live copy pauses between pages, to leave half of a busy group's time to clients.

        It stops pausing once it has sent the shard's initial size or had to start again, because it must then catch up.
        """
        return self._sent < self._planned and not self._losses

    @property
    def room_bytes(self) -> int:
        """The shard's share of the freeze limit: its size, or less if most of it is copied already."""
        return min(self.size, CAUGHT_UP_COPY_FREEZE_COST_BYTES) if self._caught_up else self.size

    @property
    def room_timeout_s(self) -> float:
        """The longest wait for a share of the freeze limit.

        A live copy that has caught up must soon send the latest writes, or the source's notes would overflow. Any other
        copy waits without limit.
        """
        return RENEW_CHANGE_TRACKING_INTERVAL_S if self._caught_up else inf

    @property
    def waits_for_room(self) -> bool:
        """Whether the shard obeys the freeze limit. If it is frozen already, waiting would only delay its clients."""
        return not (self._found_frozen or is_frozen_position(self.position))

    @property
    def holds_room(self) -> bool:
        """Whether the shard counts in the freeze limit, as it does from just before its freeze until its install."""
        return self.action in (CopyAction.CATCH_UP, CopyAction.RECHECK, CopyAction.FREEZE) or self.phase is Phase.FROZEN

    @property
    def pause_s(self) -> float:
        """The wait after a refused copy: none at first, then doubling, because the source's data may be damaged."""
        if self.refusals < REFUSALS_BEFORE_BACKOFF:
            return 0.0
        first, longest = REFUSED_COPY_BACKOFF_RANGE_S
        return min(longest, first * 2.0 ** min(self.refusals - REFUSALS_BEFORE_BACKOFF, 10))


def page_size_bytes(page: ShardPage) -> int:
    """Return the size of a page's entries and patches."""
    return len(page.entries) + len(page.patches or b"")


def estimate_transfer_bytes(rows: int, size: int) -> int:
    """Estimate how many bytes it takes to send a whole shard that has `rows` keys, and `size` bytes of keys and
    values."""
    return size + rows * _ROW_OVERHEAD_BYTES


def fits_a_page(rows: int, size: int, page_bytes: int) -> bool:
    """Return whether a shard fits into one page, so that a live copy would not shorten its clients' wait."""
    return rows <= MAX_SHARD_PAGE_ROWS and estimate_transfer_bytes(rows, size) <= page_bytes
