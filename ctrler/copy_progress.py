"""This module has the rules for copying one shard from its old group (the *source*) to its new group (the *target*). They
form a state machine: it takes events, and says which action comes next.

A shard is copied in *pages*, one per call. To *freeze* a shard means that the source stops serving it, so its clients wait.
A *patch* sends a key again that changed after it was copied.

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
"""A shard is copied while it is still served only until this many times its initial size has been sent. If clients write so
fast that the copy has not caught up by then, the shard is frozen for the rest."""
LOSSES_MAX = 3
"""A shard that is copied while it is served must start again if its old group loses track of the changed keys. After this
many such losses, the shard is frozen for its copy instead."""
NOTE_EVERY_S = 3.0
"""While a served shard is copied, the controller repeats NOTE, the command to track changed keys, after this many seconds.
So a peer that has restarted tracks them again, and the copy can go on if that peer becomes the leader."""
URGENT_PAGES = 4
"""Just before a shard is frozen, its copy may send this many pages to catch up with the latest writes. The copies of other
shards wait meanwhile."""
FROZEN_BYTES = 2 << 20
"""The frozen shards that one group sends or receives at a time may have this many bytes together, which keeps their
clients' wait short. A larger shard moves alone."""
LAST_PAGE_BYTES = FROZEN_BYTES // 4
"""If a shard was copied while it was served and the copy has caught up, little is left to send after its freeze. It then
counts for at most this many bytes in the limit on frozen bytes (`FreezeLimit`)."""
COPIES_AT_ONCE = 2
"""If the new group refuses to install a copy of a shard, the shard is copied again. After this many refused copies, the
controller pauses before each further one."""
COPY_PAUSE_S = (1.0, 60.0)
"""These are the first and the longest pause, in seconds, before a shard is copied again whose copies were refused several
times. The pause doubles with each refusal."""

_ROW_BYTES = 25
"""Each key takes about this many bytes in a page of a shard's copy, in addition to the key itself and its value."""

START_AGAIN = ShardPage(b"", b"", False, patches=b"")
"""This special page makes the new group drop its partial copy of a shard. It is sent when the old group's leader no longer
knows which keys have changed since they were copied."""


class Action(Enum):
    """An action is what the controller must do next to copy a shard from its old group (the source) to its new one (the
    target)."""

    PROBE = auto()
    """Ask the shard's new group how much of the shard it has already, which is the position at which the copy continues."""
    MEASURE = auto()
    """Ask the shard's old group how large the shard is, to decide whether to copy it while it is still served."""
    NOTE = auto()
    """Tell the shard's old group to track which keys change, so that these can be sent again during the copy."""
    COPY_LIVE = auto()
    """Send pages of the shard while its old group still serves it, until none are left or it is time to repeat NOTE."""
    RESERVE = auto()
    """Wait until the limit on frozen bytes (`FreezeLimit`) allows this shard to be frozen, and reserve its share. The copy
    keeps that share while `holds_room` is true."""
    CATCH_UP = auto()
    """Send the latest writes just before the shard is frozen, in at most `URGENT_PAGES` pages. The copies of other shards
    wait meanwhile."""
    RECHECK = auto()
    """Ask the shard's new group for its position again before the freeze, because it may have gone down while the copy
    waited."""
    FREEZE = auto()
    """Tell the shard's old group to stop serving the shard, so that its contents no longer change."""
    COPY_FROZEN = auto()
    """Send the pages of the frozen shard that its new group still lacks."""
    INSTALL = auto()
    """Tell the shard's new group to compare its copy with the old group's summary of the shard, and to serve it if they
    match."""
    RESTART = auto()
    """Begin the copy again, because the new group has dropped a copy that did not match. Wait for `pause_s`, and then ask
    that group for its position."""
    DONE = auto()
    """Nothing is left to do, because the shard's new group serves it."""


class Phase(StrEnum):
    """The phase tells an operator in `shardkv ctrl status` how far the move of a shard is. Clients wait only in the phase
    FROZEN."""

    NEW = "new"
    """The move has begun, but the shard's size is not known yet. The status does not list a shard in this phase."""
    WAITING = "waiting"
    COPYING = "copying"
    CATCHING_UP = "catching up"
    FROZEN = "frozen"
    MOVED = "moved"


class CopyProgress:
    """This state machine tracks the copy of one shard from its old group (the source) to its new one (the target). The
    caller does what `action` says, and reports the result to the matching method, such as `probed`. Only those methods
    change the fields.

    `page_bytes` is the most that one call copies, and `level` is the cluster's feature level. `has_clients` says whether
    clients use the source; if not, the shard is frozen at once. `fell_back(reason)` is called at most once, if a large
    shard has to be frozen for its copy. Each `now` is in seconds of the same clock.
    """

    def __init__(self, page_bytes: int, level: int, fell_back: Callable[[str], None], *, has_clients: bool) -> None:
        self._page_bytes = page_bytes
        self._fell_back = fell_back
        self._has_clients = has_clients
        self._can_be_live = has_clients and level >= features.LIVE_MOVES
        self.action = Action.PROBE
        """This is what the controller must do next for this shard."""
        self.position = b""
        """The shard's new group has received the shard up to this position, as it last reported. It is empty at the
        start."""
        self.summary = EMPTY_SUMMARY
        """This describes the frozen shard, as its old group replied to the freeze. The new group checks its copy against
        it."""
        self.refusals = 0
        """This counts the copies of this shard that its new group has refused to install."""
        self._found_frozen = False
        """This is true if the shard was already frozen when its size was asked for, because another controller had begun
        the move."""

        # The live copy.
        self.rows_first = False
        """This is true if the last page had only patches (keys that are sent again) and no new rows. The next page then
        begins with rows, so that rows and patches take turns if one page cannot hold both."""
        self._planned = 0
        """This estimates the bytes of all pages of the shard, from its size when it began to be copied while served. It is
        0 if no such live copy has begun."""
        self._sent = 0
        """This counts the bytes that were sent while the shard was still served. If it grows far beyond `_planned`, the
        shard is frozen."""
        self._losses = 0
        self._caught_up = False
        """This is true if the last page brought the new group up to date with everything that the old group had when that
        page was read."""
        self._held_up = False
        self._note_at = -inf
        """At this time, the shard's old group must be told again to track the changed keys (NOTE)."""

        # What operators see.
        self.phase = Phase.NEW
        self.size = 0
        """This is the size of the shard's keys and values in bytes, as far as it is known."""
        self.copied = 0
        self.fallback = ""
        """This says why the shard has to be frozen for its copy, although it is large. It is empty if that has not
        happened."""
        self.trouble = ""
        """This is the reason that the shard's new group gave when it last refused to install a copy."""

    # --- the events of the table -------------------------------------------------------------------------------------

    def probed(self, position: bytes) -> None:
        """Record how much of the moving shard its new group has received already, and set `action` to the next step of
        the copy. `position` is the group's marker for the place at which the copy continues; it is empty if nothing has
        arrived."""
        self._ends(Action.PROBE, Action.RECHECK, Action.INSTALL, Action.RESTART)
        self.position = position
        if self.action is Action.PROBE and self._has_clients:
            self.action = Action.MEASURE
        elif self.action in (Action.PROBE, Action.RECHECK):
            self.action = Action.FREEZE
        else:
            self.action = self._next_frozen()

    def measured(self, status: ShardStatus | None, now: float) -> None:
        """Record the size and state of the moving shard, as its old group has reported them, and set `action` to the next
        step. If `status` is None, the shard counts as large. `now` is the time in seconds.

        If possible, a large shard is next copied while clients still use it. Any other shard next waits for permission to
        be frozen, which takes it out of service for its copy.
        """
        self._ends(Action.MEASURE)
        self.phase, self.size = Phase.WAITING, FROZEN_BYTES if status is None else status.size
        self._found_frozen = status is not None and status.state == "frozen"
        small = status is not None and fits_a_page(status.rows, status.size, self._page_bytes)
        live = self._can_be_live and not self._found_frozen and not small
        self.action = self._next_live(now) if live else Action.RESERVE

    def noted(self, rows: int, size: int, now: float) -> None:
        """Record that the moving shard's old group now tracks which keys change, so that those can be sent again during
        the copy. The shard has `rows` keys and `size` bytes, and `now` is the time in seconds.

        The next step (`action`) is to copy the shard while clients still use it. That step is skipped if nothing is
        copied yet and the whole shard fits into one call.
        """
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
        """Record that the caller has stopped sending pages for now, and set `action` to the next step of the copy. A page
        is the part of a moving shard that one call copies. The caller stops when it has sent all pages that it read for
        this step, or when the shard's new group asks to continue at another place than expected. `now` is the time in
        seconds."""
        self._ends(Action.COPY_LIVE, Action.CATCH_UP, Action.COPY_FROZEN)
        if self.action is Action.COPY_FROZEN:
            self.action = self._next_frozen()
        elif self.action is Action.CATCH_UP and self._caught_up:
            self.action = Action.FREEZE
        else:
            self.action = self._next_live(now)

    def no_room(self, now: float) -> None:
        """Record that the moving shard got no permission to be frozen within `room_timeout_s` seconds. To freeze a shard
        means that its old group stops serving it, so its clients wait until it has moved. Only a limited number of bytes
        may be frozen at a time.

        The copy goes back to sending the writes that clients made meanwhile. A copy that has sent too many bytes gives up
        on keeping the shard in service, so its count is lowered here to allow for these extra writes. `now` is the time
        in seconds.
        """
        self._ends(Action.RESERVE)
        self._sent, self._caught_up = min(self._sent, self._planned), False
        self.action = self._next_live(now)

    def reserved(self, *, waited: bool) -> None:
        """Record that the moving shard may now be frozen, and set `action` to the next step of the copy. To freeze a
        shard means that its old group stops serving it, so its clients wait until it has moved. To keep that wait short,
        each group may send or receive only a limited number of frozen bytes at a time.

        `waited` says whether the shard had to wait for other shards. If so, its new group is contacted once more before
        the freeze, in case it has gone down meanwhile.
        """
        self._ends(Action.RESERVE)
        if self._caught_up and is_live_position(self.position):
            self.action, self._caught_up = Action.CATCH_UP, False
        else:
            self.action = Action.RECHECK if waited else Action.FREEZE

    def frozen(self, summary: Summary) -> None:
        """Record that the moving shard's old group has stopped serving it. `summary` is that group's description of the
        final contents, against which the new group will check its copy. The next step (`action`) is to copy what the new
        group still lacks, or else to tell that group to serve the shard."""
        self._ends(Action.FREEZE)
        if not self.position and summary.size > FROZEN_BYTES and self._can_be_live:
            self._fall_back("it was frozen before its copy began")
        self.phase, self.size, self.summary = Phase.FROZEN, summary.size, summary
        self.action = self._next_frozen()

    def refused(self, why: str) -> None:
        """Report that the shard's new group has refused to install its copy, for the reason `why`. The copy then starts
        again."""
        self._ends(Action.INSTALL)
        if self._can_be_live:
            self._fall_back("its first copy differs from the source")
        self.refusals += 1
        self.action, self.copied, self.trouble = Action.RESTART, 0, why

    def installed(self) -> None:
        """Report that the shard's new group serves it, which ends the copy. This is also called for a shard that needed no
        copy because it gets no new owner, so that the status counts it as moved."""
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
        """Record that a page was read from the shard's old group, in order to choose what the next page begins with. A
        page is the part of a moving shard that one call copies.

        While clients write, a page can hold both keys that were not sent yet and patches, which send changed keys again.
        If this page had only patches, the next one begins with unsent keys, so that both kinds make progress.
        """
        if page.patches is not None and page is not START_AGAIN:
            self.rows_first = not page.entries

    def page_waited(self) -> None:
        """Record that the next page of this shard's copy was held back for long, to let a more urgent shard go first. A
        page is the part of a moving shard that one call copies.

        A copy that has sent too many bytes without catching up with the clients' writes takes its shard out of service.
        This delay is not the copy's fault, so the next page counts as only one byte towards that limit.
        """
        self._held_up = True

    def page_sent(self, page: ShardPage, position: bytes, staged: int | None, full_bytes: int) -> None:
        """Record that one `page` was sent to the shard's new group. A page is the part of a moving shard that one call
        copies.

        `position` is the group's marker for the place at which the copy continues. `staged` is the number of bytes that
        the group has received so far, or None if it did not say. `full_bytes` is the present limit on the size of a page.
        """
        taken = position == page.last  # the target has this page, perhaps from a try whose reply was lost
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
        if page.more and not page.entries:  # the page was full, perhaps of short patches for large rows
            size = max(size, full_bytes // 2)
        self._sent += 1 if self._held_up else size
        self._caught_up = not page.more
        self.phase = Phase.COPYING if page.entries and page.more else Phase.CATCHING_UP
        if page.more and self._sent > SENT_TIMES * self._planned:
            self._fall_back("clients write faster than it is copied")

    # --- how to do an action -----------------------------------------------------------------------------------------

    def reads_on(self, page: ShardPage, count: int, asked_at: float) -> bool:
        """Return whether the caller should read another page from the shard's old group after `page`, or end the current
        step of the copy. A page is the part of a moving shard that one call copies. `count` is the number of pages that
        this step has read so far, and `asked_at` is the time in seconds at which `page` was requested."""
        if self.action is Action.COPY_FROZEN:
            return page.more
        if self.action is Action.CATCH_UP and count >= URGENT_PAGES:
            return False
        return page.more and is_live_position(page.last) and not self.fallback and asked_at < self._note_at

    @property
    def began_live(self) -> bool:
        """Return whether this controller has begun to copy the shard while its old group still served it."""
        return self._planned > 0

    @property
    def is_throttled(self) -> bool:
        """Return whether the copy of a shard that clients still use should pause between pages, to leave half of a busy
        group's time to clients. It stops pausing once it has sent the shard's initial size or had to start again, because
        it must then catch up with the clients' writes."""
        return self._sent < self._planned and not self._losses

    @property
    def room_bytes(self) -> int:
        """Return how many bytes to reserve before this moving shard is frozen: its size, or less if most of it is copied
        already. To freeze a shard means that its old group stops serving it, so its clients wait until it has moved. To
        keep that wait short, each group may send or receive only a limited number of frozen bytes at a time."""
        return min(self.size, LAST_PAGE_BYTES) if self._caught_up else self.size

    @property
    def room_timeout_s(self) -> float:
        """Return how many seconds this moving shard may wait for permission to be frozen (taken out of service), which
        only a limited number of bytes get at a time.

        If the shard was copied while in use and the copy is up to date, the wait is short. The copy must then send the
        latest writes, or the old group's list of changed keys would overflow. Any other copy waits without limit.
        """
        return NOTE_EVERY_S if self._caught_up else inf

    @property
    def waits_for_room(self) -> bool:
        """Return whether this moving shard needs permission before it is frozen. To freeze a shard means that its old
        group stops serving it, so its clients wait until it has moved. To keep that wait short, each group may send or
        receive only a limited number of frozen bytes at a time. A shard that another controller has already frozen needs
        no permission, because waiting would only delay its clients."""
        return not (self._found_frozen or is_frozen_position(self.position))

    @property
    def holds_room(self) -> bool:
        """Return whether this moving shard still counts towards the limit on how many bytes may be frozen (out of service
        for a move) at a time. It counts from just before its old group stops serving it until its new group serves it."""
        return self.action in (Action.CATCH_UP, Action.RECHECK, Action.FREEZE) or self.phase is Phase.FROZEN

    @property
    def pause_s(self) -> float:
        """Return how many seconds to wait before copying the shard again after its new group refused a copy. The first
        retry is immediate. After that the pause doubles each time, because the old group's data may be damaged."""
        if self.refusals < COPIES_AT_ONCE:
            return 0.0
        first, longest = COPY_PAUSE_S
        return min(longest, first * 2.0 ** min(self.refusals - COPIES_AT_ONCE, 10))


def bytes_of(page: ShardPage) -> int:
    """Return the size in bytes of one page. A page is the part of a moving shard that one call copies. The size covers
    the keys and values that are sent for the first time, and the patches that send keys again which changed during the
    copy."""
    return len(page.entries) + len(page.patches or b"")


def page_bytes_of(rows: int, size: int) -> int:
    """Estimate how many bytes it takes to send a whole shard that has `rows` keys, and `size` bytes of keys and values."""
    return size + rows * _ROW_BYTES


def fits_a_page(rows: int, size: int, page_bytes: int) -> bool:
    """Return whether a shard with `rows` keys and `size` bytes can be sent in one page of `page_bytes`. Such a shard is
    simply frozen for its move, because copying it beforehand would not shorten its clients' wait."""
    return rows <= MAX_COPY_ROWS and page_bytes_of(rows, size) <= page_bytes
