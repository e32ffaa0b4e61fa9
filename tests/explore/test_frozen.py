"""No field of the core's state is left out of the search, and what the search cannot handle is an error."""

from __future__ import annotations

import io
from collections import deque

import pytest

from shardkv.raftlog import storage
from shardkv.raftlog.types import Member, Membership
from tests.explore.disk import new_disk
from tests.explore.frozen import NotModelled, freeze, thaw
from tests.explore.peer import FIRST, Node, config_with, peer_of

pytestmark = [pytest.mark.pure, pytest.mark.virtual]


def leader():
    members = Membership((Member(0, FIRST),), (Member(1, FIRST),))
    node = Node(0, FIRST, new_disk(0, FIRST, storage.init_log_of_new_voter, members), config_with(False), alone=False)
    node.run("time_out")
    return node


def test_a_copy_is_equal_and_independent():
    frozen = freeze(leader())
    copy = thaw(frozen)
    assert freeze(copy) is frozen
    copy.core.state.role.progress[1].match += 1
    assert freeze(copy) is not frozen
    assert freeze(thaw(frozen)) is frozen


@pytest.mark.parametrize("part", ["log", "durability", None])
def test_a_new_field_tells_states_apart_also_after_a_rest(part):
    def with_field(value):
        node = leader()
        (getattr(node.core.state, part) if part else node.core.state).novel = value
        return peer_of(node).rested()

    assert with_field([1]) is with_field([1])
    assert with_field([1]) is not with_field([2])


@pytest.mark.parametrize(
    ("value", "text"),
    [
        *((timer, r"CoreState\.novel may be a timer") for timer in (0.5, {1: 0.5}, (1, 0.5), [(1, 0.5)])),
        (io.BytesIO(), "cannot copy a BytesIO"),
        (deque(maxlen=1), "maxlen"),
    ],
)
def test_a_new_timer_or_a_foreign_object_is_refused(value, text):
    node = leader()
    node.core.state.novel = value
    with pytest.raises(NotModelled, match=text):
        peer_of(node)
