"""The time of a group: it never runs back, and a wrong wall clock does not matter."""

from __future__ import annotations

import pytest

from shardkv.raftlog.group_clock import (
    CLOCK_JUMP_THRESHOLD_MS,
    MAX_SLEW_RATE,
    SLEW_SETTLED_AFTER_S,
    STORE_TIME_ALWAYS,
    STORE_TIME_IN_OWN_COMMIT,
    STORE_TIME_WHILE_ALARM_SET,
    STORE_TIME_WITH_OTHER_COMMIT,
    TIME_FRESH_FOR_S,
    GroupClock,
    StoredTime,
    StoreTimeThreshold,
    VoterClockOffsets,
)

DAY_MS = 86_400_000


class Host:
    """A host with a monotonic clock in seconds, and a wall clock in ms."""

    def __init__(self, wall_ms: int) -> None:
        self.seconds = 50.0
        self.wall_ms = wall_ms

    def clock(self, stored: StoredTime | None = None) -> GroupClock:
        return GroupClock(lambda: self.seconds, lambda: self.wall_ms, stored)

    def go_on(self, seconds: float) -> None:
        self.seconds += seconds
        self.wall_ms += round(seconds * 1000)


def walls(*ahead_ms: int) -> list[VoterClockOffsets]:
    """Voters that have heard no leader."""
    return [VoterClockOffsets(None, ahead) for ahead in ahead_ms]


@pytest.mark.parametrize(
    ("ahead", "wanted"),
    [
        ((), 0),
        ((-4 * DAY_MS,), -4 * DAY_MS),
        ((4 * DAY_MS,), 0),
        ((-4 * DAY_MS, -3 * DAY_MS), -3 * DAY_MS),
        ((-9 * DAY_MS, DAY_MS), 0),
    ],
)
def test_the_first_term_begins_at_the_median_wall_clock(ahead: tuple[int, ...], wanted: int) -> None:
    clock = Host(9 * DAY_MS).clock()
    clock.begin(0, walls(*ahead))
    assert clock.time_ms() == 9 * DAY_MS + wanted


def test_a_term_never_begins_before_the_log_ends() -> None:
    clock = Host(DAY_MS).clock()
    clock.begin(2 * DAY_MS, walls(0))
    assert clock.time_ms() == 2 * DAY_MS


def test_a_new_leader_goes_on_where_the_old_one_was() -> None:
    """Also if that is not what the wall clocks say: keys and locks must not expire early because the leader changes."""
    host = Host(2 * DAY_MS)
    clock = host.clock()
    clock.follow(DAY_MS)
    host.go_on(2)
    clock.begin(DAY_MS, walls(DAY_MS, DAY_MS))
    assert clock.time_ms() == DAY_MS + 2_000


def test_a_peer_that_was_cut_off_for_long_does_not_decide_alone() -> None:
    """Meanwhile the time has run slower, which a voter that has just restarted has stored."""
    host = Host(DAY_MS)
    clock = host.clock()
    clock.follow(DAY_MS)
    host.go_on(600)
    clock.begin(DAY_MS, walls(-50_000))
    assert clock.time_ms() == DAY_MS + 550_000


@pytest.mark.parametrize(("was_paused", "wanted_ms"), [(False, 0), (True, -50_000)])
def test_a_winner_that_was_paused_does_not_decide_alone(was_paused: bool, wanted_ms: int) -> None:
    clock = Host(DAY_MS).clock(StoredTime(DAY_MS, DAY_MS))
    clock.begin(0, [])
    clock.begin(0, walls(-50_000), was_paused=was_paused)
    assert clock.time_ms() == DAY_MS + wanted_ms


@pytest.mark.parametrize(("advanced_ms", "downtime_ms"), [(7_000, 7_000), (-DAY_MS, 0)])
def test_downtime_is_what_the_own_wall_clock_has_advanced(advanced_ms: int, downtime_ms: int) -> None:
    host = Host(5 * DAY_MS + advanced_ms)
    clock = host.clock(StoredTime(DAY_MS, 5 * DAY_MS))
    host.wall_ms += DAY_MS  # it runs again, so this is no downtime
    assert clock.fresh_time_ms() == 0
    clock.begin(0, ())
    assert clock.time_ms() == DAY_MS + downtime_ms


@pytest.mark.parametrize(
    ("behind_ms", "wall_ms", "wanted_ms"),
    [
        pytest.param(8 * DAY_MS, 9 * DAY_MS + 7_000, 9 * DAY_MS + 7_000, id="corrected"),
        pytest.param(DAY_MS + 1, 9 * DAY_MS, 9 * DAY_MS, id="just corrected"),
        pytest.param(8 * DAY_MS, DAY_MS + 7_000, 9 * DAY_MS + 7_000, id="still wrong"),
        pytest.param(8 * DAY_MS, 9 * DAY_MS - 60_000, 9 * DAY_MS, id="corrected roughly"),
        pytest.param(8 * DAY_MS, 5 * DAY_MS, 9 * DAY_MS, id="halfway"),
        pytest.param(8 * DAY_MS, 5 * DAY_MS - 1, 13 * DAY_MS - 1, id="nearer to where it was"),
        pytest.param(DAY_MS + 7_000, 8 * DAY_MS, 9 * DAY_MS, id="within a day"),
        pytest.param(DAY_MS + 7_000, 8 * DAY_MS - 1, 9 * DAY_MS + 6_999, id="not within a day"),
        pytest.param(DAY_MS, 9 * DAY_MS, 10 * DAY_MS, id="a wrong time zone"),
        pytest.param(-2 * DAY_MS, 11 * DAY_MS + 7_000, 9 * DAY_MS + 7_000, id="ahead"),
    ],
)
def test_a_wall_clock_that_was_days_behind_and_has_come_near_the_stored_time_was_corrected(
    behind_ms: int, wall_ms: int, wanted_ms: int
) -> None:
    clock = Host(wall_ms).clock(StoredTime(9 * DAY_MS, 9 * DAY_MS - behind_ms))
    assert clock.guess_ms() == wanted_ms


def test_a_heartbeat_that_has_waited_through_a_suspend_does_not_undo_it() -> None:
    host = Host(DAY_MS)
    clock = host.clock()
    clock.follow(DAY_MS, term=1)
    host.go_on(3600)
    clock.follow(DAY_MS + 100, term=1)
    assert clock.known_time_ms() == DAY_MS + 3_600_000
    clock.follow(DAY_MS - 100, term=2)  # whatever a new leader says is the time
    assert clock.known_time_ms() == DAY_MS - 100


def test_a_leader_makes_up_no_adjustment_after_a_pause() -> None:
    host = Host(DAY_MS)
    clock = host.clock()
    clock.begin(0, ())
    host.wall_ms += DAY_MS
    host.go_on(3600)
    assert clock.time_ms() == DAY_MS + 3_600_000 + MAX_SLEW_RATE * TIME_FRESH_FOR_S * 1000


def test_the_time_is_stored_again_only_for_a_reason() -> None:
    host = Host(DAY_MS)
    clock = host.clock()
    assert clock.take_time_to_store(STORE_TIME_WHILE_ALARM_SET) is None
    clock.follow(1000)
    assert clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) is None
    assert clock.take_time_to_store(STORE_TIME_WHILE_ALARM_SET) == (1000, DAY_MS)
    host.go_on(60)
    assert clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) is None
    assert clock.take_time_to_store(STORE_TIME_WHILE_ALARM_SET) == (61_000, DAY_MS + 60_000)
    host.wall_ms -= 500
    assert clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) is None, "it may be the beginning of an adjustment"
    host.go_on(10)
    assert clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) == (71_000, DAY_MS + 69_500)
    host.wall_ms -= 1500
    assert clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) == (71_000, DAY_MS + 68_000)


def test_a_leader_that_has_just_started_asks_its_voters() -> None:
    clock = Host(2 * DAY_MS).clock()
    clock.begin(DAY_MS, [VoterClockOffsets(-DAY_MS + 70_000, 0), VoterClockOffsets(None, 0)])
    assert clock.time_ms() == DAY_MS + 70_000


def test_time_follows_the_monotonic_clock_and_approaches_the_wall_slowly() -> None:
    host = Host(DAY_MS)
    clock = host.clock()
    clock.begin(0, ())
    host.go_on(10)
    assert clock.time_ms() == DAY_MS + 10_000
    host.wall_ms += 750  # somebody sets the clock
    host.go_on(5)
    assert clock.time_ms() == DAY_MS + 15_000 + MAX_SLEW_RATE * 5_000
    host.go_on(5)
    assert clock.time_ms() == DAY_MS + 20_000 + 750
    host.wall_ms -= DAY_MS
    before = clock.time_ms()
    host.go_on(4 * (1 + MAX_SLEW_RATE))
    assert clock.time_ms() == pytest.approx(before + 4_000, abs=1)


def test_an_alarm_is_never_late() -> None:
    """A wall clock that is far ahead makes time run faster. Who sleeps until `clock_at` wakes early enough."""
    host = Host(DAY_MS)
    clock = host.clock()
    clock.begin(0, ())
    host.wall_ms += DAY_MS
    host.go_on(clock.clock_at(DAY_MS + 5_000) - host.seconds)
    assert DAY_MS + 4_990 <= clock.time_ms() <= DAY_MS + 5_000


def following(host: Host) -> GroupClock:
    """It has heard the time, which is that of its wall clock, and has stored it."""
    clock = host.clock()
    clock.follow(host.wall_ms, 1)
    assert clock.take_time_to_store(STORE_TIME_ALWAYS) == (host.wall_ms, host.wall_ms)
    return clock


@pytest.mark.parametrize(
    ("slack", "seconds", "set_ms", "stores"),
    [
        (STORE_TIME_WITH_OTHER_COMMIT, 1, 20, False),
        (STORE_TIME_WITH_OTHER_COMMIT, 1, 21, True),
        (STORE_TIME_WITH_OTHER_COMMIT, 1.125, 0, True),
        (STORE_TIME_IN_OWN_COMMIT, 99, 200, False),
        (STORE_TIME_IN_OWN_COMMIT, 99, CLOCK_JUMP_THRESHOLD_MS, False),
        (STORE_TIME_IN_OWN_COMMIT, 99, CLOCK_JUMP_THRESHOLD_MS + 1, True),
    ],
)
def test_the_time_is_stored_just_beyond_each_slack(
    slack: StoreTimeThreshold, seconds: float, set_ms: int, stores: bool
) -> None:
    clock = following(host := Host(DAY_MS))
    host.go_on(seconds)
    host.wall_ms += set_ms
    assert clock.has_jumped() == (set_ms > CLOCK_JUMP_THRESHOLD_MS)
    assert (clock.take_time_to_store(slack) is not None) == stores


def test_a_small_correction_is_stored_when_it_has_settled() -> None:
    clock = following(host := Host(DAY_MS))
    host.wall_ms += 500
    stored = []
    for _ in range(3):
        stored.append(clock.take_time_to_store(STORE_TIME_IN_OWN_COMMIT) is not None)
        host.go_on(SLEW_SETTLED_AFTER_S / 2)
    assert stored == [False, False, True]


@pytest.mark.parametrize(("term", "ahead_ms", "taken"), [(1, 900, True), (1, 899, False), (2, -5000, True)])
def test_a_heartbeat_is_too_late_only_if_no_leader_can_be_so_slow(term: int, ahead_ms: int, taken: bool) -> None:
    clock = following(host := Host(DAY_MS))
    host.go_on(2)
    clock.follow(DAY_MS + ahead_ms, term)
    assert clock.known_time_ms() == DAY_MS + (ahead_ms if taken else 2000)
