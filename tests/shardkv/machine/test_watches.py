"""Which changes a peer remembers, which waiting requests they wake, and how many requests may wait."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.watches import (
    MAX_DISTINCT_PREFIX_LENGTHS,
    MAX_RECENT_CHANGES,
    WAKEUPS_PER_YIELD,
    BufferedNotifications,
    RecentlyChangedKeys,
    WaitingRequest,
    Watch,
    Watchers,
)
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.protocol import Delete, Expire, Freeze, Method, Put, RaiseFloor, SetStep, Transact
from tests.shardkv.boxes import Box, install_empty


class Peer:
    """Watchers that run. `woken` and `ended` have (name, position) of the requests that were called."""

    def __init__(self, nursery):
        self.leads, self.woken, self.ended = True, [], []
        self.roles = trio.lowlevel.ParkingLot()
        self.watchers = Watchers(self)
        nursery.start_soon(self.watchers.run)

    def is_leader(self):
        return self.leads

    async def role_change(self):
        await self.roles.park()

    def wait(self, name, position=0, *, shard=0, seconds=60, token=b""):
        """A name that ends with * is a prefix."""
        calls = (partial(lambda calls, at: calls.append((name, at)), calls) for calls in (self.woken, self.ended))
        watch = Watch(shard, name.removesuffix("*").encode(), not name.endswith("*"))
        return self.watchers.add(watch, WaitingRequest(token, trio.current_time() + seconds, *calls), position)

    async def wakes(self):
        await wait_all_tasks_blocked()
        woken, self.woken[:] = sorted(self.woken), []
        return woken


def test_changes_are_known_from_the_oldest_that_is_remembered_to_the_last():
    recent = RecentlyChangedKeys(b"", 5)
    assert [recent.between(*span) for span in ((9, 9), (4, 5), (5, 6))] == [[], None, None]
    last = 6 + MAX_RECENT_CHANGES
    recent.add_all((number, b"k") for number in range(6, last + 1))
    assert recent.between(6, 8) == [(7, b"k"), (8, b"k")]
    assert recent.between(last - 1, last) == [(last, b"k")]
    assert [recent.between(*span) for span in ((5, 8), (8, 7), (8, last + 1))] == [None] * 3


async def test_a_change_wakes_only_the_requests_for_its_key_with_the_position_before_it(nursery, autojump_clock):
    peer = Peer(nursery)
    for name in ("a", "ab", "ab", "ab*", "a*", "abc*", "b"):
        peer.wait(name, 3)
    peer.wait("ab", shard=1)
    peer.watchers.changed(0, [b"x", b"ab"], 5)
    assert await peer.wakes() == [("a*", 4), ("ab", 4), ("ab", 4), ("ab*", 4)]
    peer.watchers.changed(0, [b"ab", b"abcd", b"a", b"b", b"b"], 10)
    assert await peer.wakes() == [("a", 7), ("abc*", 6), ("b", 8)]
    peer.watchers.changed(0, [b"ab"], 20)
    peer.wait("b", 20)
    peer.watchers.changed(0, [b"b"], 21)
    assert await peer.wakes() == [("b", 20)]


async def test_a_request_that_has_read_a_change_before_it_is_told_keeps_its_position(nursery, autojump_clock):
    peer = Peer(nursery)
    peer.wait("a", 5)
    peer.watchers.changed(0, [b"x"], 4)
    peer.watchers.changed(0, [b"a"], 6)
    assert await peer.wakes() == [("a", 5)]


async def test_changes_that_a_snapshot_has_skipped_wake_all_requests_of_that_shard(nursery, autojump_clock):
    peer = Peer(nursery)
    peer.wait("a", 3)
    peer.wait("b", 3, shard=1)
    peer.watchers.changed(0, [b"x"], 5)
    assert await peer.wakes() == [("a", 3)]


async def test_a_request_ends_at_its_time_with_the_last_position_and_all_end_with_the_leadership(
    nursery, autojump_clock
):
    peer = Peer(nursery)
    await trio.sleep(5)
    peer.wait("a", seconds=60)
    await trio.sleep(0.1)
    peer.wait("a", seconds=0.25)
    peer.wait("woken", seconds=0.25)
    peer.wait("later", seconds=0.5)
    peer.watchers.changed(0, [b"woken", b"x"], 2)
    await trio.sleep(0.3)
    assert peer.ended == [("a", 2)]
    peer.leads = False
    peer.roles.unpark_all()
    await wait_all_tasks_blocked()
    assert (peer.ended, peer.watchers.waiting) == ([("a", 2), ("later", 2), ("a", 2)], {})


async def test_a_token_gets_half_of_the_places_that_others_leave(nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr("shardkv.machine.watches.MAX_WAITING_REQUESTS", 8)
    peer = Peer(nursery)

    def places(token):
        return sum(bool(peer.wait(token.decode(), token=token)) for _ in range(9))

    assert [places(b"a"), places(b"b")] == [4, 2]
    assert peer.watchers.remove(Watch(0, b"b", True), 5) and not peer.watchers.remove(Watch(0, b"b", True), 5)
    assert places(b"b") == 1
    peer.watchers.changed(0, [b"a", b"b"], 2)
    assert places(b"a") == 4


async def test_long_prefixes_are_cut_only_while_a_shard_has_too_many_lengths(nursery, autojump_clock):
    peer = Peer(nursery)

    async def is_cut(length, end="*"):
        """Whether a key wakes it that differs in the last byte."""
        name = "p" * length + end
        peer.wait(name)
        peer.watchers.changed(0, [b"p" * (length - 1) + b"x"], 1)
        return name in dict(await peer.wakes())

    for length in range(1, MAX_DISTINCT_PREFIX_LENGTHS):
        peer.wait("q" * length + "*")
    assert not await is_cut(MAX_DISTINCT_PREFIX_LENGTHS + 9)  # the last free length
    assert not await is_cut(MAX_DISTINCT_PREFIX_LENGTHS + 9)
    assert not await is_cut(MAX_DISTINCT_PREFIX_LENGTHS - 1)
    assert await is_cut(MAX_DISTINCT_PREFIX_LENGTHS + 5)
    peer.wait(key := "k" * (MAX_DISTINCT_PREFIX_LENGTHS + 5))
    peer.watchers.changed(0, [key.encode(), b"q"], 2)
    assert dict(await peer.wakes()).keys() == {key, "q*"}
    assert not await is_cut(MAX_DISTINCT_PREFIX_LENGTHS + 5)


async def test_others_may_work_while_many_requests_are_woken(nursery, autojump_clock):
    peer = Peer(nursery)
    for _ in range(3 * WAKEUPS_PER_YIELD + 1):
        peer.wait("a")
    peer.watchers.changed(0, [b"a"], 1)
    seen = set()
    for _ in range(10):
        await trio.lowlevel.checkpoint()
        seen.add(len(peer.woken))
    assert 3 * WAKEUPS_PER_YIELD + 1 in seen and seen & {
        WAKEUPS_PER_YIELD,
        2 * WAKEUPS_PER_YIELD,
        3 * WAKEUPS_PER_YIELD,
    }


@pytest.mark.parametrize("command", [Delete(b"k"), Expire(), Freeze(0, 2, 2, ("b",)), RaiseFloor(1 << 41)])
async def test_a_request_is_woken_by_whatever_changes_its_answer(nursery, autojump_clock, command):
    peer, box = Peer(nursery), Box(GroupMachine(1))
    install_empty(box, shards=1)
    box.machine.watchers = peer.watchers
    box.do(Transact((), (SetStep(b"k", b"v", 10),)))
    peer.wait("k", 1)
    box.do(Put(b"k", b"v", 7))
    box.do(Put(b"other", b"v"))
    assert await peer.wakes() == []
    box.time_ms += 10
    box.do(command)
    assert await peer.wakes() == [("k", 2)]


async def test_changes_of_another_thread_wake_requests_when_they_are_told(nursery, autojump_clock):
    peer, box = Peer(nursery), Box(KvMachine())
    box.machine.watchers = elsewhere = BufferedNotifications()
    peer.wait("k")
    box.do(Put(b"k", b"v"))
    assert await peer.wakes() == []
    elsewhere.deliver_to(peer.watchers)
    assert await peer.wakes() == [("k", 0)]


def test_a_reply_has_the_keys_in_the_order_of_their_last_changes_and_goes_on_where_it_was_full(monkeypatch):
    monkeypatch.setattr("shardkv.machine.kv_machine.MAX_PAGE_ROWS", 3)
    box = Box(KvMachine())
    for key in (b"a", b"b", b"a", b"c", b"d"):
        box.do(Put(key, b""))
    for key, size in ((b"e", MAX_PAGE_BYTES - 1), (b"f", 0), (b"g", 0)):
        box.do(Put(key, bytes(size)))

    def page(after):
        _, position, rows, complete = box.read(Method.CHANGES, 0, b"", False, after)
        return position, b"".join(row[0] for row in rows), complete

    assert [page(0), page(5), page(7)] == [(4, b"bac", False), (7, b"ef", False), (8, b"g", True)]
    assert box.read(Method.CHANGES, 0, b"", False, 9) == [Code.BEHIND, 8]
