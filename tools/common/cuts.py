"""Network cuts: which hosts do not reach which others.

A *link* is a pair of hosts, `(source, target)`. A cut is a set of links on which nothing arrives. Everything that cuts
a network takes its cuts from here: the simulation (`shardkv simulate`), chaos with real processes, and the faults for
users' tests. This module chooses the links, and `CutLinks` holds them for both simulated networks.

To add a kind, write a function that draws it, and a `Cut` with its name and description in `CUTS`. Chaos and users'
tests then have it. The simulation also needs a function in `shardkv.tools.simulate.faults`, which says how often it
comes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations
from random import Random

Link = tuple[str, str]
"""A directed network link: the names of the source host and the target host."""


@dataclass(frozen=True, slots=True)
class HostsAroundPeer:
    """The hosts of a network, from the point of view of one peer. All sequences need a fixed order, or equal seeds
    would give different cuts."""

    everybody: Sequence[str]
    """All hosts: the peers of all groups, and the clients."""
    clients: Sequence[str] = ()
    group: Sequence[str] = ()
    """All peers of the group that the cut targets, including those that are down."""
    peer: str = ""
    """The peer of `group` that the cut targets. Prefer the leader, because cutting it off does the most harm."""


@dataclass(frozen=True, slots=True)
class Cut:
    """A kind of network partition. `what` describes it, and `draw` randomly chooses the links to cut. That set can be
    empty, for example in a group of one peer."""

    name: str
    what: str
    draw: Callable[[HostsAroundPeer, Random], set[Link]]


def links_between(some: Iterable[str], others: Iterable[str]) -> set[Link]:
    """Return all links between a host in `some` and a host in `others`, in both directions."""
    others = list(others)
    return {link for a in some for b in others if a != b for link in ((a, b), (b, a))}


class CutLinks(set[Link]):
    """The links of a simulated network that are cut now. It is a set, because each packet is looked up in it."""

    def __init__(self, links: Iterable[Link] = ()) -> None:
        super().__init__(links)
        self.mended = 0
        """How many cuts of a link have ended."""
        self.isolated: dict[str, frozenset[str]] = {}
        """For each isolated host, the hosts that existed when it was isolated."""
        self.leaks: dict[str, str] = {}
        """A warning for each isolated host that was reached by a host created after the isolation."""

    def passes(self, source: str, target: str) -> bool:
        """Return whether a packet from `source` reaches `target`. Record a warning in `leaks` if `target` is isolated
        and `source` was created after that."""
        if (source, target) in self:
            return False
        if target in self.isolated and source != target and source not in self.isolated[target]:
            why = "`net.isolate` cuts only the hosts that exist, so make that host or client first"
            self.leaks.setdefault(target, f"{source} has reached the isolated {target}: {why}")
        return True

    def clear(self) -> None:
        """Open all links."""
        self.mend(set(self))

    def cut(self, links: Iterable[Link]) -> set[Link]:
        """Cut `links`, and return those that were not cut already."""
        new = set(links) - self
        self.update(new)
        return new

    def mend(self, links: Iterable[Link]) -> set[Link]:
        """Open these links. Returns those that were cut."""
        closed = self.intersection(links)
        self.difference_update(closed)
        self.mended += len(closed)
        self.isolated = {name: hosts for name, hosts in self.isolated.items() if self.of_host(name)}
        return closed

    def of_host(self, name: str) -> set[Link]:
        """Return the cut links from or to the host `name`."""
        return {link for link in self if name in link}


def links_across(sides: Iterable[Iterable[str]]) -> set[Link]:
    """Return all links between hosts on different `sides`."""
    parts = [list(side) for side in sides]
    return {link for one, other in combinations(parts, 2) for link in links_between(one, other)}


def partition_links(sides: Iterable[Iterable[str]], everybody: Iterable[str], others: str) -> set[Link]:
    """Return the links that `partition` cuts in both simulated networks. A host that is on no side keeps all of its
    links if `others` is "connected", and loses all if it is "cut"."""
    if others not in ("connected", "cut"):
        raise ValueError(f'others is "connected" or "cut", not {others!r}')
    parts = [list(side) for side in sides]
    named = {name for part in parts for name in part}
    return links_across([*parts, *([name] for name in everybody if others == "cut" and name not in named)])


def _draw_isolate_peer_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    return links_between([hosts.peer], hosts.everybody if rng.random() < 0.4 else hosts.group)


def _draw_minority_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    others = [name for name in hosts.group if name != hosts.peer]
    near = rng.sample(others, max(len(hosts.group) // 2 - 1, 0))
    return links_between([hosts.peer, *near], [name for name in others if name not in near])


def _draw_ring_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    names = list(hosts.group)
    if len(names) == 3:
        return links_between(names[:1], names[1:2])
    reach = (len(names) // 2 + 1) // 2  # with this many neighbours on each side a peer reaches a majority
    near = {(a, names[(i + n) % len(names)]) for i, a in enumerate(names) for n in range(-reach, reach + 1)}
    return links_between(names, names) - near


def _draw_one_way_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    others = [name for name in hosts.group if name != hosts.peer]
    hears_nobody = rng.random() < 0.5
    return {(other, hosts.peer) if hears_nobody else (hosts.peer, other) for other in others}


def _draw_split_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    side = [name for name in hosts.everybody if rng.random() < 0.5]
    return links_between(side, [name for name in hosts.everybody if name not in side])


def _draw_client_links(hosts: HostsAroundPeer, rng: Random) -> set[Link]:
    names = list(hosts.group) if rng.random() < 0.3 else rng.sample(hosts.group, max(len(hosts.group) - 1, 1))
    requests, replies = rng.choice(((True, True), (True, False), (False, True)))
    links = [(client, name) for client in hosts.clients for name in names]
    return {link for link in links if requests} | {(name, client) for client, name in links if replies}


ISOLATE_PEER_CUT = Cut("isolate", "one peer is cut off from its group, or from everybody", _draw_isolate_peer_links)
MINORITY_CUT = Cut(
    "minority", "a peer and a minority of its group are cut off from the rest of the group", _draw_minority_links
)
RING_CUT = Cut("ring", "each peer of a group reaches a majority of it, and each a different one", _draw_ring_links)
ONE_WAY_CUT = Cut("one-way", "a peer does not hear its group, or its group does not hear it", _draw_one_way_links)
RANDOM_SPLIT_CUT = Cut("split", "all hosts, clients too, are on one of two sides", _draw_split_links)
CLIENTS_CUT = Cut(
    "clients", "clients are cut off from a group, or from all but one of its peers, one way or both", _draw_client_links
)

CUTS = {cut.name: cut for cut in (ISOLATE_PEER_CUT, MINORITY_CUT, RING_CUT, ONE_WAY_CUT, RANDOM_SPLIT_CUT, CLIENTS_CUT)}
"""All kinds of cuts, by name."""


def describe(links: Iterable[Link]) -> str:
    """Describe the cut `links` in words: "a | b, c" if neither side can reach the other, "a cannot reach b, c" if only
    b and c can reach a."""
    targets: dict[str, set[str]] = {}
    for source, target in links:
        targets.setdefault(source, set()).add(target)
    sides: dict[tuple[str, ...], list[str]] = {}  # the sources, grouped by the targets that they cannot reach
    for source in sorted(targets):
        sides.setdefault(tuple(sorted(targets[source])), []).append(source)
    texts = []
    for others, some in sides.items():
        both = sides.get(tuple(some)) == list(others)
        if not both or tuple(some) < others:
            texts.append(f"{', '.join(some)} {'|' if both else 'cannot reach'} {', '.join(others)}")
    return "; ".join(texts)
