"""When a node makes a read, how often, and what becomes of it if its caller or the lead is gone."""

from dataclasses import dataclass, field

import pytest

from shardkv.raftlog import reads
from shardkv.raftlog.machine import NotLeader
from shardkv.raftlog.messages import Heartbeat, HeartbeatReply
from shardkv.raftlog.reads import MAX_EARLY_RESULT_BYTES
from tests.raftlog.lone_node import LoneNode


@dataclass
class Reader:
    """A caller. While it is `full`, it cannot receive."""

    value: object = "value"
    token: bytes = b""
    gone: bool = False
    full: bool = False
    made: int = 0
    got: list = field(default_factory=list)
    again: object = None

    def postpone(self, again):
        self.again = again
        return self.full

    def read(self, view):
        self.made += 1
        return self.value

    def ask(self, peer, **options):
        peer.node.when_readable(self.read, self.got.append, caller=self, **options)
        return self


async def unconfirmed(**options):
    peer = await LoneNode(**options).leading()
    peer.puppets.clear()
    return peer


async def confirm(peer):
    await peer.wait()
    await peer.hear(1, HeartbeatReply(2, 2, peer.state.role.context, received=2))


@pytest.mark.parametrize(
    ("value", "made"),
    [
        ([0, bytes(MAX_EARLY_RESULT_BYTES)], 1),
        ([0, bytes(MAX_EARLY_RESULT_BYTES + 1)], 2),
        ([0], 1),
        ([0, None], 1),
        (None, 1),
    ],
    ids=range(5),
)
async def test_a_small_read_is_made_while_its_round_is_out_and_a_large_result_is_not_kept(autojump_clock, value, made):
    peer = await unconfirmed()
    first, second = Reader(value).ask(peer, early=True), Reader().ask(peer, early=True)
    await peer.wait()
    assert (first.made, first.got, second.made) == (1, [], 2 - made)
    await confirm(peer)
    assert (first.made, first.got, second.made) == (made, [value], 1)


async def test_a_read_needs_no_caller_and_results_of_a_lost_lead_make_room_for_new_ones(autojump_clock, monkeypatch):
    monkeypatch.setattr(reads, "MAX_EARLY_READ_RESULTS", 1)
    peer = await unconfirmed(lease=True)
    Reader().ask(peer, early=True)
    await peer.wait()
    await peer.hear(1, Heartbeat(3, 0))
    await peer.leading()
    peer.puppets.clear()
    peer.node.when_readable(peer.outcomes.append, print, early=True)
    await peer.wait()
    assert len(peer.outcomes) == 2  # for the lease, which there is not yet, and for the round


@pytest.mark.parametrize("end", ["answered", "postponed"])
async def test_only_so_many_results_are_kept_at_a_time(autojump_clock, monkeypatch, end):
    monkeypatch.setattr(reads, "MAX_EARLY_READ_RESULTS", 2)
    peer = await unconfirmed()
    for _ in range(2):
        readers = [Reader(full=end == "postponed").ask(peer, early=True) for _ in range(3)]
        await peer.wait()
        assert [reader.made for reader in readers] == [1, 1, 0]
        await confirm(peer)


async def test_no_read_is_made_early_before_the_leader_has_applied_all_that_is_committed(autojump_clock):
    peer = await LoneNode(pending_bytes=0, flush_bytes=0).leading()
    peer.puppets.clear()
    peer.store.held = "flush"
    await peer.write(b"a", b"b")
    await peer.hear(1, HeartbeatReply(2, 4, received=4))
    peer.node.when_readable(lambda view: view.get("rows", b"b"), peer.outcomes.append, early=True)
    await confirm(peer)
    await peer.store.go_on()
    assert peer.outcomes[-1] == b"b"


async def test_a_read_is_refused_by_a_follower_and_when_the_lead_is_lost_unless_any_state_will_do(autojump_clock):
    peer = await unconfirmed()
    waiting = Reader().ask(peer, early=True)
    await peer.wait()
    await peer.hear(1, Heartbeat(3, 0))
    late, anywhere = Reader().ask(peer), Reader().ask(peer, anywhere=True)
    assert waiting.got == late.got == [NotLeader(1)]
    await peer.wait()
    assert anywhere.got == ["value"]


@pytest.mark.parametrize(("dropped", "got"), [(False, "newer"), (True, NotLeader(0))])
async def test_a_read_whose_caller_is_full_is_made_again_later_if_there_still_is_a_state(autojump_clock, dropped, got):
    peer = await unconfirmed()
    reader = Reader(full=True).ask(peer, early=True)
    await confirm(peer)
    reader.full, reader.value, peer.state.needs_snapshot = False, "newer", dropped
    reader.again()
    await peer.wait()
    assert reader.got == [got]


async def test_a_lease_answers_at_once_while_it_lasts_but_not_for_a_caller_that_is_gone(autojump_clock):
    peer = await LoneNode(lease=True).leading()
    await peer.wait(0.13)
    peer.puppets.clear()
    assert Reader().ask(peer, early=True).got == ["value"] and not Reader(gone=True).ask(peer, early=True).made
    peer.spent_s = 0.5
    assert not Reader().ask(peer, early=True).got


async def test_long_reads_of_callers_that_have_left_do_not_pile_up(autojump_clock, monkeypatch):
    monkeypatch.setattr(reads, "PURGE_ABANDONED_ABOVE_READS", 3)
    monkeypatch.setattr(reads, "MAX_READS_PER_TURN", 1)
    peer = LoneNode()
    await peer.wait()
    readers = [
        Reader(token=token, gone=gone).ask(peer, anywhere=True)
        for token, gone in ((b"a", 1), (b"b", 1), (b"b", 0), (b"c", 0))
    ]
    await peer.wait()
    assert [(reader.again is not None, reader.made) for reader in readers] == [(False, 0)] * 2 + [(True, 1)] * 2
