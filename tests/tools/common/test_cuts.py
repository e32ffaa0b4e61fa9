"""What each kind of network cut leaves connected, for groups of all sizes."""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise
from random import Random

import pytest
import trio

from shardkv.testing import Simulation, World
from shardkv.tools.common.cuts import (
    CLIENTS_CUT,
    CUTS,
    ISOLATE_PEER_CUT,
    MINORITY_CUT,
    ONE_WAY_CUT,
    RANDOM_SPLIT_CUT,
    RING_CUT,
    Cut,
    CutLinks,
    HostsAroundPeer,
    Link,
    describe,
    links_across,
    links_between,
)

CLIENT_HOSTS = ["client-1", "client-2"]
SIZES = range(1, 10)


def hosts(size: int, peer: int = 0) -> HostsAroundPeer:
    group = [f"server-1-{number}" for number in range(size)]
    return HostsAroundPeer([*CLIENT_HOSTS, "server-0-0", *group], CLIENT_HOSTS, group, group[peer])


def drawn(cut: Cut, size: int, peer: int = 0, seeds: int = 30) -> list[set[Link]]:
    return [cut.draw(hosts(size, peer), Random(seed)) for seed in range(seeds)]


def reached(links: set[Link], peer: str, group: list[str]) -> set[str]:
    """The peers that this one can talk to, itself included."""
    return {other for other in group if not {(peer, other), (other, peer)} & links}


@pytest.mark.parametrize("cut", CUTS.values(), ids=lambda cut: cut.name)
@pytest.mark.parametrize("size", SIZES)
def test_a_cut_depends_on_the_seed_alone_and_is_between_the_hosts(cut: Cut, size: int) -> None:
    known = hosts(size)
    for links in drawn(cut, size):
        assert all(source != target and {source, target} <= set(known.everybody) for source, target in links)
    assert drawn(cut, size) == drawn(cut, size)
    if size > 2:
        assert any(drawn(cut, size))


def test_an_isolated_peer_reaches_nobody_of_its_group_and_sometimes_no_client() -> None:
    found = drawn(ISOLATE_PEER_CUT, 3, peer=1)
    group = list(hosts(3).group)
    assert all(reached(links, group[1], group) == {group[1]} for links in found)
    assert {(group[1], "client-1") in links for links in found} == {True, False}
    assert all((group[0], group[2]) not in links for links in found)


@pytest.mark.parametrize("size", range(3, 10))
def test_a_peer_stays_with_a_minority_and_the_others_are_one_side(size: int) -> None:
    group = list(hosts(size).group)
    for links in drawn(MINORITY_CUT, size):
        near = reached(links, group[0], group)
        assert len(near) == size // 2
        assert all(reached(links, other, group) == set(group) - near for other in set(group) - near)


@pytest.mark.parametrize("size", range(3, 10))
def test_in_a_ring_each_peer_reaches_a_majority_and_no_two_neighbours_the_same(size: int) -> None:
    group = list(hosts(size).group)
    (links,) = {frozenset(found) for found in drawn(RING_CUT, size)}
    near = [reached(set(links), peer, group) for peer in group]
    assert all(len(side) > size / 2 for side in near)
    assert all(one != other for one, other in pairwise(near))


def test_one_way_a_peer_is_heard_or_hears_but_not_both() -> None:
    to, by = {("server-1-0", "server-1-1")}, {("server-1-1", "server-1-0")}
    assert {frozenset(links) for links in drawn(ONE_WAY_CUT, 2)} == {frozenset(to), frozenset(by)}


def test_a_split_has_two_sides_and_any_host_can_be_on_either() -> None:
    everybody = list(hosts(3).everybody)
    found = drawn(RANDOM_SPLIT_CUT, 3)
    for links in found:
        sides = {frozenset(reached(links, host, everybody)) for host in everybody}
        assert len(sides) <= 2 and sum(map(len, sides)) == len(everybody)
    assert {("client-1", "client-2") in links for links in found} == {True, False}


def test_clients_lose_requests_replies_or_both_of_at_least_all_peers_but_one() -> None:
    group = set(hosts(3).group)
    kinds = set()
    for links in drawn(CLIENTS_CUT, 3):
        requests = {target for source, target in links if source == "client-1"}
        replies = {source for source, target in links if target == "client-1"}
        assert len(requests | replies) >= 2 and requests | replies <= group
        kinds.add((bool(requests), bool(replies)))
    assert kinds == {(True, True), (True, False), (False, True)}


def test_a_cut_in_words() -> None:
    assert describe(links_between(["b"], ["a", "c"])) == "a, c | b"
    assert describe({("a", "b"), ("c", "b")}) == "a, c cannot reach b"
    assert describe(links_between(["a"], ["b"]) | {("a", "c")}) == "a cannot reach b, c; b cannot reach a"
    assert describe(set()) == ""


def test_cut_links_say_what_has_changed() -> None:
    links = CutLinks()
    assert links.cut([("a", "b")]) == {("a", "b")}
    assert links.cut(links_across(["a", "bc"])) == {("b", "a"), ("a", "c"), ("c", "a")}
    assert links.mend([("b", "c"), *links.of_host("c")]) == {("a", "c"), ("c", "a")}
    assert links == links_between("a", "b")


@pytest.mark.medium
def test_a_host_on_no_side_reaches_all_in_one_simulated_network_and_nobody_in_the_other() -> None:
    async def messages(world) -> None:
        for name in "abcd":
            world.net.host(name)
        world.net.partition(["a"], ["b"])
        assert not any(world.net.reaches(*link) for link in links_between("abcd", "abcd"))

    async def sockets() -> None:
        a, b, c = (world.host(name, trio.sleep_forever) for name in "abc")
        world.net.partition(["a"], ["b"])
        assert world.net.reaches(c, a) and world.net.reaches(b, c) and not world.net.reaches(a, b)

    Simulation(1, 60)(messages)
    with closing(World()) as world:
        world.run(sockets)
