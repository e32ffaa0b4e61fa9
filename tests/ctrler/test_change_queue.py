"""The queue of changes on its own, without a service or a clock. A call is only a name here."""

import pytest

from shardkv.ctrler.change_queue import (
    ABANDONED_AFTER_S,
    MAX_CALLS_PER_CHANGE,
    MAX_WAITING_CHANGES,
    AddResult,
    ChangeQueue,
    QueueFull,
)
from shardkv.ctrler.request_types import Init, Join, MoveShard, Recover, RecoveryOrder

pytestmark = pytest.mark.virtual

NEW, REPEAT = AddResult(is_new=True, displaced=None), AddResult(is_new=False, displaced=None)


def move(request_id, shard=0):
    return MoveShard(request_id, shard, gid=1)


def recover(request_id, text):
    return Recover(request_id, RecoveryOrder([2], {}, 0, {}, text))


def queue_of(*request_ids, gone=()):
    """Each change is asked for at time 0, by a call that has the request id as its name."""
    queue = ChangeQueue(is_gone=lambda call: call in gone)
    for request_id in request_ids:
        assert queue.add(move(request_id), request_id, now=0) == NEW
    return queue


def test_changes_run_one_at_a_time_in_the_order_of_their_first_calls():
    queue = queue_of(b"a", b"b")
    queue.add(move(b"a"), "again", now=1)
    first = queue.start_next()
    assert (first.request, first.calls, queue.waiting_ids(now=1)) == (move(b"a"), [b"a", "again"], [b"b"])
    with pytest.raises(AssertionError, match="not finished"):
        queue.start_next()
    queue.finish(first)
    second = queue.start_next()
    assert (second.request, queue.has_waiting) == (move(b"b"), False)
    queue.finish(second)
    assert queue.start_next() is None


@pytest.mark.parametrize(
    ("first", "second", "result"),
    [
        (move(b"a"), move(b"a"), REPEAT),
        (move(b"a"), move(b"b"), NEW),
        (move(b"a"), move(b"a", shard=1), NEW),
        (move(b""), move(b""), NEW),
        (Init(b"a", {1: ("at-1",)}), Join(b"a", {1: ("at-1",)}), NEW),
        (recover(b"a", "at noon"), recover(b"a", "later"), REPEAT),
        (recover(b"a", ""), recover(b"b", ""), NEW),
        (recover(b"", ""), recover(b"", ""), NEW),
        (move(b"a"), recover(b"a", ""), NEW),
    ],
)
def test_a_repeat_has_the_same_kind_id_and_arguments_except_that_a_recovery_may_differ(first, second, result):
    queue = queue_of()
    queue.add(first, "first", now=0)
    assert queue.add(second, "second", now=0) == result


def test_a_repeat_joins_a_change_that_runs_or_is_being_cancelled_until_it_is_finished():
    queue = queue_of(b"runs", b"cancelled")
    running, cancelled = queue.start_next(), queue.find_waiting(b"cancelled")
    queue.start_cancel(cancelled)
    assert not queue.has_waiting
    for change in (cancelled, running):
        request_id = change.request.request_id
        assert queue.add(move(request_id), "again", now=0) == REPEAT and change.calls == [request_id, "again"]
        assert queue.knows(request_id) and queue.find_waiting(request_id) is None
        queue.finish(change)
        assert not queue.knows(request_id) and queue.add(move(request_id), "late", now=0) == NEW


def test_a_full_queue_takes_repeats_but_no_new_change_until_one_starts():
    queue = queue_of(*(b"%d" % number for number in range(MAX_WAITING_CHANGES)))
    with pytest.raises(QueueFull):
        queue.add(move(b"new"), "new", now=0)
    assert not queue.knows(b"new") and queue.add(move(b"7"), "again", now=0) == REPEAT
    queue.start_next()
    assert queue.add(move(b"new"), "new", now=0) == NEW


def test_too_many_repeats_displace_the_oldest_calls_and_no_call_is_lost():
    queue = queue_of()
    displaced = [queue.add(move(b"a"), call, now=0).displaced for call in range(200)]
    assert displaced == [None] * MAX_CALLS_PER_CHANGE + list(range(200 - MAX_CALLS_PER_CHANGE))
    assert queue.start_next().calls == list(range(200 - MAX_CALLS_PER_CHANGE, 200))


def test_a_waiting_change_is_wanted_only_while_its_client_keeps_asking():
    queue = queue_of(b"runs", b"repeated", b"forgotten")
    queue.start_next()
    queue.add(move(b"repeated"), "again", now=1)
    assert queue.waiting_ids(now=ABANDONED_AFTER_S - 0.5) == [b"repeated", b"forgotten"]
    assert queue.waiting_ids(now=ABANDONED_AFTER_S) == [b"repeated"]
    pending = [
        queue.is_pending(request_id, now=ABANDONED_AFTER_S)
        for request_id in (b"runs", b"repeated", b"forgotten", b"other")
    ]
    assert pending == [True, True, False, False]


def test_a_waiting_change_is_wanted_while_any_of_its_clients_is_connected():
    queue = queue_of(b"a", gone={b"a"})
    assert queue.waiting_ids(now=0) == []
    queue.add(move(b"a"), "connected", now=0)
    assert queue.waiting_ids(now=0) == [b"a"]


def test_dropping_the_waiting_changes_leaves_the_running_one():
    queue = queue_of(b"a", b"b", b"c")
    queue.start_next()
    assert [change.calls for change in queue.drop_waiting()] == [[b"b"], [b"c"]]
    assert queue.knows(b"a") and not queue.knows(b"b") and not queue.has_waiting
