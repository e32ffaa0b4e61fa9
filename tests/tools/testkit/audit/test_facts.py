"""A difference between two long values shows what differs."""

from shardkv.raftlog.types import Addition, Member, Membership
from shardkv.tools.testkit.audit.differences import fact_differences
from shardkv.tools.testkit.audit.facts import abridge_to_differences, format_membership

PEERS = tuple(Member(peer, 10**12 + peer) for peer in range(4))


def test_two_lists_of_members_are_shortened_to_their_difference():
    promoted, learning = Membership(PEERS, next_id=4), Membership(PEERS[:3], PEERS[3:], next_id=4)
    assert list(fact_differences(*({"members": format_membership(one)} for one in (learning, promoted)))) == [
        "its members would be the voters [...] and the learners [3 on disk 1000000000003] (...), "
        "not the voters [..., 3 on disk 1000000000003] (...)"
    ]


def test_short_values_and_those_that_differ_only_in_order_stay_whole():
    assert abridge_to_differences("[1, 2]", "[1, 3]") == ("[1, 2]", "[1, 3]")
    first, second = (
        f"the voters [{', '.join(str(peer.incarnation) for peer in peers)}]" for peers in (PEERS, PEERS[::-1])
    )
    assert abridge_to_differences(first, second) == (first, second)


def test_members_that_differ_only_in_the_disk_of_an_addition_are_told_apart():
    one, other = (Membership(PEERS, additions=(Addition(3, "host:1", disk),)) for disk in (0, 7))
    assert format_membership(one) != format_membership(other)
