"""All states of a shard's copy, without a cluster: each action gets every kind of answer, and every kind of fault."""

import re
from copy import copy as clone
from graphlib import TopologicalSorter
from itertools import product
from math import inf
from pathlib import Path

import pytest

from shardkv import ctrler
from shardkv.ctrler import copy_progress
from shardkv.ctrler.copy_progress import (
    MAX_CATCH_UP_PAGES,
    MAX_FROZEN_BYTES_PER_GROUP,
    MAX_LIVE_COPY_RESTARTS,
    MAX_SENT_TO_SHARD_SIZE_RATIO,
    RENEW_CHANGE_TRACKING_INTERVAL_S,
    RESTART_COPY_PAGE,
    CopyAction,
    CopyProgress,
    fits_a_page,
)
from shardkv.raftlog.features import LIVE_MOVES
from shardkv.wire.limits import MAX_SHARD_PAGE_ROWS
from shardkv.wire.replies import ShardPage, ShardStatus
from shardkv.wire.shard_copy import EMPTY_SUMMARY, encode_live_copy_position

pytestmark = pytest.mark.virtual

PAGE, SMALL, LARGE = 100, 10, 101
HALF, END = b"\0m", b"\0z"
LIVE = encode_live_copy_position(HALF, 1)
POSITIONS = b"", LIVE, HALF, END
TIMES = 0.0, RENEW_CHANGE_TRACKING_INTERVAL_S
"""Each NOTE is at 0, so the next one is due only at the second time."""
WITH_ROOM = (
    CopyAction.CATCH_UP,
    CopyAction.RECHECK,
    CopyAction.FREEZE,
    CopyAction.COPY_FROZEN,
    CopyAction.INSTALL,
    CopyAction.RESTART,
)

ROWS = ShardPage(bytes(PAGE), LIVE, True, patches=b"")
DELETES = ShardPage(b"", LIVE, True, patches=b"x")
CAUGHT_UP = ShardPage(b"", LIVE, False, patches=b"")
FROZEN_AFTER = {
    b"": ShardPage(bytes(PAGE), HALF, True),
    LIVE: ShardPage(b"", HALF, True, patches=b"x"),
    HALF: ShardPage(bytes(PAGE), END, False),
}


def event(name, *args, **options):
    return [(name, args, options)]


def sent(copy, page, at=None):
    """The page, at each time and as a first or a later one, and then the end of its action if the copy says so. With
    `at`, the target is there instead."""
    one = event("page_sent", page, page.last if at is None else at, None, PAGE)
    ends = {
        now
        for now, count in product(TIMES, (1, MAX_CATCH_UP_PAGES))
        if at is not None or not copy.should_read_more(page, count, now)
    }
    goes_on = at is None and copy.should_read_more(page, 1, 0.0)
    return [one + event("pages_ended", now) for now in ends] + [one] * goes_on


def answers(copy):
    """What can come of the action without a fault. Clients may write at any speed, even until the source's notes
    overflow."""
    match copy.action:
        case CopyAction.PROBE | CopyAction.RECHECK:
            return [event("probed", copy.position)]
        case CopyAction.RESTART:
            return [event("probed", b"")]
        case CopyAction.MEASURE:
            kinds = product(("serving", "frozen"), (SMALL, LARGE))
            return [event("measured", ShardStatus(0, state, 1, None, 0, size, 0, 0), 0.0) for state, size in kinds]
        case CopyAction.NOTE:
            return [event("tracking_started", 0, size, 0.0) for size in (SMALL, LARGE)]
        case CopyAction.COPY_LIVE | CopyAction.CATCH_UP:
            return [events for page in (ROWS, DELETES, CAUGHT_UP, RESTART_COPY_PAGE) for events in sent(copy, page)]
        case CopyAction.RESERVE:
            return [event("reserved", waited=waited) for waited in (False, True)]
        case CopyAction.FREEZE:
            return [event("frozen", EMPTY_SUMMARY._replace(last=END))]
        case CopyAction.COPY_FROZEN:
            return sent(copy, FROZEN_AFTER[copy.position])
        case CopyAction.INSTALL:
            return [event("installed")]
    return []


def faults(copy):
    """Another controller has changed the position, the source has lost its notes, there is no room, or the copy is
    wrong."""
    match copy.action:
        case CopyAction.PROBE | CopyAction.RECHECK | CopyAction.RESTART:
            return [event("probed", position) for position in POSITIONS]
        case CopyAction.MEASURE:
            return [event("measured", None, 0.0)]
        case CopyAction.COPY_LIVE | CopyAction.CATCH_UP | CopyAction.COPY_FROZEN:
            late = ROWS._replace(last=encode_live_copy_position(HALF, 0))
            return [
                *sent(copy, RESTART_COPY_PAGE),
                *(events for position in POSITIONS for events in sent(copy, late, at=position)),
            ]
        case CopyAction.RESERVE if copy.waits_for_room and copy.room_timeout_s < inf:
            return [event("no_room", copy.room_timeout_s)]
        case CopyAction.INSTALL:
            return [event("refused", "it differs"), *(event("probed", position) for position in POSITIONS[:-1])]
    return []


def state_of(copy):
    """Without what only operators see. Counters end where they no longer matter."""
    fields = vars(copy) | dict.fromkeys(("phase", "size", "copied", "trouble", "refusals"))
    fields |= {
        "fallback": bool(copy.fallback),
        "_losses": min(copy._losses, MAX_LIVE_COPY_RESTARTS),
        "_sent": min(copy._sent, 10 * LARGE),
    }
    if copy.summary.last or copy.fallback:
        fields["_sent"] = None
    return tuple(fields.values())


@pytest.fixture(scope="module")
def search():
    """The transitions that were taken, and for each state those that follow without a fault."""
    kinds = product((LIVE_MOVES - 1, LIVE_MOVES), (False, True))
    left = [CopyProgress(PAGE, level, len, has_clients=has_clients) for level, has_clients in kinds]
    transitions, follows = set(), {state_of(copy): set() for copy in left}
    while left:
        copy = left.pop()
        usual, following = answers(copy), follows[state_of(copy)]
        assert usual or copy.action is CopyAction.DONE
        assert copy.holds_room == (copy.action in WITH_ROOM), "it would wait for itself, or freeze beyond the limit"
        for number, events in enumerate(usual + faults(copy)):
            after = clone(copy)
            for name, args, options in events:
                getattr(after, name)(*args, **options)
            if name != "page_sent":
                transitions.add(("any" if name == "installed" else copy.action.name, name, after.action.name))
            if (state := state_of(after)) not in follows:
                follows[state] = set()
                left.append(after)
            if number < len(usual):
                following.add(state)
    return transitions, follows


def test_every_copy_ends_once_faults_stop(search):
    """Only DONE has no next state, so a copy that never ends would have to go round in a cycle."""
    _, follows = search
    assert len(list(TopologicalSorter(follows).static_order())) == len(follows) > 500


def test_the_written_table_has_exactly_the_transitions_of_the_code(search):
    transitions, _ = search
    assert (
        set(re.findall(r"^ +(any|[A-Z_]+) +([a-z_]+) +([A-Z_]+)", copy_progress.__doc__, re.MULTILINE)) == transitions
    )


def live_copy():
    copy = CopyProgress(PAGE, LIVE_MOVES, len, has_clients=True)
    copy.probed(b"")
    copy.measured(None, 0.0)
    copy.tracking_started(0, LARGE, 0.0)
    return copy


def test_pages_that_wait_for_a_frozen_shard_lead_to_a_fallback_but_much_later():
    copy, fallbacks = live_copy(), []
    for _ in range(10 * LARGE):
        copy.page_waited()
        copy.page_sent(ROWS, LIVE, None, PAGE)
        fallbacks.append(copy.fallback)
    assert not fallbacks[LARGE] and fallbacks[-1]


def test_after_a_page_without_rows_the_rows_come_first():
    copy, turns = live_copy(), []
    for page in (DELETES, ROWS, RESTART_COPY_PAGE, DELETES, FROZEN_AFTER[b""]):
        copy.page_read(page)
        turns.append(copy.rows_first)
    assert turns == [True, False, False, True, True]


def test_only_the_events_of_the_table_end_an_action():
    """Another one could lead to an install before the freeze."""
    table = set(re.findall(r"^ +([A-Z_]+) +([a-z_]+)", copy_progress.__doc__, re.MULTILINE))
    events = {"probed": [b""], "measured": [None, 0], "tracking_started": [0, 0, 0], "pages_ended": [0], "no_room": [0]}
    events |= {"reserved": [], "frozen": [EMPTY_SUMMARY], "refused": [""]}
    for action, (name, args) in product(CopyAction, events.items()):
        if (action.name, name) not in table:
            copy = live_copy()
            copy.action = action
            with pytest.raises(AssertionError, match=action.name):
                getattr(copy, name)(*args, **{"waited": False} if name == "reserved" else {})


def test_a_shard_is_small_up_to_a_full_page():
    assert fits_a_page(0, PAGE, PAGE) and not fits_a_page(0, PAGE + 1, PAGE)
    assert fits_a_page(MAX_SHARD_PAGE_ROWS, 0, 1 << 20) and not fits_a_page(MAX_SHARD_PAGE_ROWS + 1, 0, 1 << 20)


def test_a_live_copy_rests_for_one_size_of_its_shard_and_falls_back_beyond_several_unless_it_has_caught_up():
    copy, throttled = live_copy(), []
    for _ in range(MAX_SENT_TO_SHARD_SIZE_RATIO):
        throttled.append(copy.is_throttled)
        copy.page_sent(ROWS._replace(entries=bytes(LARGE)), LIVE, None, PAGE)
    assert (throttled[:2], copy.fallback) == ([True, False], "")
    copy.page_sent(CAUGHT_UP._replace(patches=b"x"), LIVE, None, PAGE)
    assert (copy.phase, copy.fallback) == ("catching up", "")
    copy.page_sent(DELETES, LIVE, None, PAGE)
    assert copy.fallback


@pytest.mark.parametrize(("page", "falls_back"), [(DELETES, True), (ROWS._replace(entries=b"x"), False)])
def test_a_full_page_of_short_patches_counts_as_half_a_page(page, falls_back):
    copy = live_copy()
    for _ in range(2 * MAX_SENT_TO_SHARD_SIZE_RATIO + 1):
        copy.page_sent(page, LIVE, None, PAGE)
    assert bool(copy.fallback) == falls_back


def test_a_page_that_the_target_has_not_taken_counts_for_nothing():
    copy = live_copy()
    for _ in range(MAX_SENT_TO_SHARD_SIZE_RATIO + MAX_LIVE_COPY_RESTARTS):
        for page in (ROWS, RESTART_COPY_PAGE):
            copy.page_sent(page, encode_live_copy_position(END, 2), None, PAGE)
    assert (copy.copied, copy.fallback, copy.is_throttled) == (0, "", True)


def test_only_the_last_catching_up_is_limited_to_a_few_pages():
    copy = live_copy()
    assert copy.should_read_more(ROWS, MAX_CATCH_UP_PAGES, 0.0)
    copy.page_sent(CAUGHT_UP, LIVE, None, PAGE)
    copy.pages_ended(0.0)
    copy.reserved(waited=False)
    assert [copy.should_read_more(ROWS, count, 0.0) for count in (MAX_CATCH_UP_PAGES - 1, MAX_CATCH_UP_PAGES)] == [
        True,
        False,
    ]


def test_only_a_copy_that_has_caught_up_twice_is_frozen():
    copy, actions = live_copy(), []
    for page in (CAUGHT_UP, None, ROWS, CAUGHT_UP, None, CAUGHT_UP):
        if page is None:
            copy.reserved(waited=False)
        else:
            copy.page_sent(page, LIVE, None, PAGE)
            copy.pages_ended(0.0)
        actions.append(copy.action.name)
    assert actions == ["RESERVE", "CATCH_UP", "COPY_LIVE", "RESERVE", "CATCH_UP", "FREEZE"]


def test_a_copy_that_has_begun_stays_live_and_keeps_its_phase_if_the_shard_shrinks():
    copy = live_copy()
    copy.page_sent(DELETES, LIVE, None, PAGE)
    copy.pages_ended(RENEW_CHANGE_TRACKING_INTERVAL_S)
    copy.tracking_started(0, SMALL, RENEW_CHANGE_TRACKING_INTERVAL_S)
    assert (copy.action, copy.phase) == (CopyAction.COPY_LIVE, "catching up")


def test_a_live_copy_that_another_controller_has_frozen_waits_for_no_room_and_is_no_fallback():
    copy = live_copy()
    copy.page_sent(ROWS, HALF, None, PAGE)
    copy.pages_ended(0.0)
    assert (copy.action, copy.waits_for_room) == (CopyAction.RESERVE, False)
    copy.reserved(waited=False)
    copy.frozen(EMPTY_SUMMARY._replace(size=2 * MAX_FROZEN_BYTES_PER_GROUP, last=END))
    for _ in range(2 * MAX_SENT_TO_SHARD_SIZE_RATIO):
        copy.page_sent(ROWS, LIVE, None, PAGE)
    assert (copy.phase, copy.fallback) == ("frozen", "")
    copy.page_sent(RESTART_COPY_PAGE, b"", None, PAGE)
    assert "lost track" in copy.fallback


@pytest.mark.parametrize(
    ("level", "size", "warnings"),
    [
        (LIVE_MOVES, MAX_FROZEN_BYTES_PER_GROUP, [0, 1]),
        (LIVE_MOVES, MAX_FROZEN_BYTES_PER_GROUP + 1, [1, 1]),
        (LIVE_MOVES - 1, 1 << 30, [0, 0]),
    ],
)
def test_a_frozen_or_refused_copy_is_a_fallback_only_if_it_could_have_been_live(level, size, warnings):
    told = []
    copy = CopyProgress(PAGE, level, told.append, has_clients=True)
    copy.probed(b"")
    copy.measured(ShardStatus(0, "frozen", 1, 2, 0, size, 0, 0), 0.0)
    copy.reserved(waited=False)
    copy.frozen(EMPTY_SUMMARY._replace(size=size))
    before = len(told)
    copy.refused("it differs")
    assert [before, len(told)] == warnings


def test_the_map_of_the_package_names_each_module():
    modules = [path.stem for path in Path(ctrler.__file__).parent.glob("[!_]*.py")]
    assert sorted(re.findall(r"^ +(\w+)  ", ctrler.__doc__, re.MULTILINE)) == sorted(modules)
