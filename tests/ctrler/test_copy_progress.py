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
from shardkv.ctrler.copy_progress import LOSSES_MAX, NOTE_EVERY_S, START_AGAIN, URGENT_PAGES, Action, CopyProgress
from shardkv.raftlog.features import LIVE_MOVES
from shardkv.replies import ShardPage, ShardStatus
from shardkv.shard_copy import EMPTY_SUMMARY, live_position

PAGE, SMALL, LARGE = 100, 10, 101
HALF, END = b"\0m", b"\0z"
LIVE = live_position(HALF, 1)
POSITIONS = b"", LIVE, HALF, END
TIMES = 0.0, NOTE_EVERY_S
"""Each NOTE is at 0, so the next one is due only at the second time."""
WITH_ROOM = Action.CATCH_UP, Action.RECHECK, Action.FREEZE, Action.COPY_FROZEN, Action.INSTALL, Action.RESTART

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
        now for now, count in product(TIMES, (1, URGENT_PAGES)) if at is not None or not copy.reads_on(page, count, now)
    }
    goes_on = at is None and copy.reads_on(page, 1, 0.0)
    return [one + event("pages_ended", now) for now in ends] + [one] * goes_on


def answers(copy):
    """What can come of the action without a fault. Clients may write at any speed, even until the source's notes overflow."""
    match copy.action:
        case Action.PROBE | Action.RECHECK:
            return [event("probed", copy.position)]
        case Action.RESTART:
            return [event("probed", b"")]
        case Action.MEASURE:
            kinds = product(("serving", "frozen"), (SMALL, LARGE))
            return [event("measured", ShardStatus(0, state, 1, None, 0, size, 0, 0), 0.0) for state, size in kinds]
        case Action.NOTE:
            return [event("noted", 0, size, 0.0) for size in (SMALL, LARGE)]
        case Action.COPY_LIVE | Action.CATCH_UP:
            return [events for page in (ROWS, DELETES, CAUGHT_UP, START_AGAIN) for events in sent(copy, page)]
        case Action.RESERVE:
            return [event("reserved", waited=waited) for waited in (False, True)]
        case Action.FREEZE:
            return [event("frozen", EMPTY_SUMMARY._replace(last=END))]
        case Action.COPY_FROZEN:
            return sent(copy, FROZEN_AFTER[copy.position])
        case Action.INSTALL:
            return [event("installed")]
    return []


def faults(copy):
    """Another controller has changed the position, the source has lost its notes, there is no room, or the copy is wrong."""
    match copy.action:
        case Action.PROBE | Action.RECHECK | Action.RESTART:
            return [event("probed", position) for position in POSITIONS]
        case Action.MEASURE:
            return [event("measured", None, 0.0)]
        case Action.COPY_LIVE | Action.CATCH_UP | Action.COPY_FROZEN:
            late = ROWS._replace(last=live_position(HALF, 0))
            return [
                *sent(copy, START_AGAIN),
                *(events for position in POSITIONS for events in sent(copy, late, at=position)),
            ]
        case Action.RESERVE if copy.waits_for_room and copy.room_timeout_s < inf:
            return [event("no_room", copy.room_timeout_s)]
        case Action.INSTALL:
            return [event("refused", "it differs"), *(event("probed", position) for position in POSITIONS[:-1])]
    return []


def state_of(copy):
    """Without what only operators see. Counters end where they no longer matter."""
    fields = vars(copy) | dict.fromkeys(("phase", "size", "copied", "trouble", "refusals"))
    fields |= {
        "fallback": bool(copy.fallback),
        "_losses": min(copy._losses, LOSSES_MAX),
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
        assert usual or copy.action is Action.DONE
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
    copy.noted(0, LARGE, 0.0)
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
    for page in (DELETES, ROWS, DELETES):
        copy.page_read(page)
        turns.append(copy.rows_first)
    assert turns == [True, False, True]


def test_an_event_of_another_action_cannot_lead_to_an_install_before_the_freeze():
    with pytest.raises(AssertionError, match="COPY_LIVE"):
        live_copy().probed(b"")


def test_the_map_of_the_package_names_each_module():
    modules = [path.stem for path in Path(ctrler.__file__).parent.glob("[!_]*.py")]
    assert sorted(re.findall(r"^ +(\w+)  ", ctrler.__doc__, re.MULTILINE)) == sorted(modules)
