"""Loads: how many clients do what to which keys, and which loads each form of `bench kv` measures."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import accumulate, product
from random import Random
from typing import Any

OPERATIONS = {"put": 0.0, "get": 1.0, "95/5": 0.95, "50/50": 0.5}
"""The operations of a load by name, and the share of gets in them."""
ZIPF_EXPONENT = 0.99
"""How fast the popularity of keys falls, as in the common cloud-serving benchmarks."""
KEYS_MAX = 10_000
DATA_BYTES_MAX = 64 << 20
"""Large values have fewer keys, so that all of them together stay in memory on every peer."""
DRAWS = 1 << 14
"""So many keys are drawn beforehand and used again and again, or drawing would cost as much as sending."""


@dataclass(frozen=True)
class Workload:
    """`clients` sessions with one single-key request outstanding each.

    `driver`: "wire" speaks the protocol itself, as wrk does HTTP; "client" is the Python client. `connections`: how many
    TCP connections to a server the clients share, 0 for one each. `rate_per_s`: so many requests a second are begun by all
    clients together, as long as clients are free; 0: as many as they can. `without_shard`: keys of this shard are left out.
    The last two are the wire driver's.
    """

    operation: str = "put"
    clients: int = 64
    value_bytes: int = 128
    choice: str = "uniform"
    driver: str = "wire"
    connections: int = 1
    rate_per_s: float = 0.0
    without_shard: int = -1
    keys_max: int = KEYS_MAX

    @property
    def keys(self) -> int:
        """How many different keys there are."""
        return max(1, min(self.keys_max, DATA_BYTES_MAX // max(1, self.value_bytes)))

    @property
    def reads(self) -> float:
        """The share of gets."""
        return OPERATIONS[self.operation]

    def name(self) -> str:
        """In words, for a table."""
        words = [self.operation, f"{self.clients} clients", size_text(self.value_bytes), self.choice]
        if self.driver != "wire":
            words.append(self.driver)
        if self.connections != 1:
            words.append(f"{self.connections or self.clients} connections")
        return ", ".join(words)


def size_text(size: int) -> str:
    """16 B, 1 KiB, 64 KiB."""
    return f"{size >> 10} KiB" if size >= 1024 and size % 1024 == 0 else f"{size} B"


def key_of(number: int, value_bytes: int) -> bytes:
    """The key with this number among those whose values have this size."""
    return f"bench-{value_bytes}-{number:08}".encode()


def value_of(rng: Random, size: int) -> bytes:
    """A value that no compression makes smaller."""
    return rng.randbytes(size)


def draw_key_numbers(choice: str, keys: int, rng: Random, count: int = DRAWS) -> list[int]:
    """Numbers of keys as `choice` picks them. Which keys are the popular ones is shuffled: not neighbours in the store."""
    if choice == "uniform":
        return [rng.randrange(keys) for _ in range(count)]
    order = list(range(keys))
    rng.shuffle(order)
    below = list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, keys + 1)))
    return [order[min(keys - 1, bisect(below, rng.random() * below[-1]))] for _ in range(count)]


@dataclass(frozen=True)
class Job:
    """What one load generator is to do, as the line of JSON that it gets on standard input. Times in seconds.

    With `fill`, the keys with the numbers from its first up to its second are put once instead, and nothing is measured.
    """

    controllers: tuple[str, ...]
    workload: Workload
    warm_up_s: float
    measure_s: float
    seed: int
    fill: tuple[int, int] | None = None

    def to_json(self) -> dict[str, Any]:
        """As a JSON object."""
        return asdict(self)

    @classmethod
    def read(cls, given: dict[str, Any]) -> Job:
        """From a JSON object."""
        controllers: Sequence[str] = given["controllers"]
        fill = None if given["fill"] is None else (int(given["fill"][0]), int(given["fill"][1]))
        workload = Workload(**given["workload"])
        return cls(**{**given, "controllers": tuple(controllers), "workload": workload, "fill": fill})


BASE = Workload()
CLIENTS = (1, 8, 64, 512)
VALUES = (16, 128, 1024, 65536)
SEVERAL = 2
"""How many groups are "several"."""


@dataclass(frozen=True)
class LoadPoint:
    """A load, how many groups serve it, and whether their leaders answer gets under a lease."""

    workload: Workload
    groups: int = 1
    lease_reads: bool = False

    @property
    def cluster(self) -> tuple[int, bool]:
        """What kind of cluster it needs: points of the same kind share one."""
        return self.groups, self.lease_reads

    def name(self) -> str:
        """In words."""
        groups = f", {self.groups} groups" if self.groups > 1 else ""
        return f"{self.workload.name()}{groups}{', lease reads' if self.lease_reads else ''}"


@dataclass(frozen=True)
class Plan:
    """The points, played in turn for so many rounds. Times in seconds, per point and round."""

    points: tuple[LoadPoint, ...]
    rounds: int = 3
    warm_up_s: float = 1.0
    measure_s: float = 3.0

    def seconds(self, systems: int) -> float:
        """About how long the measuring takes."""
        played = sum(systems if point.cluster == (1, False) else 1 for point in self.points)
        turns = len(self.points) if systems > 1 else len({point.cluster for point in self.points}) - 1
        return self.rounds * (played * (self.warm_up_s + self.measure_s + 0.6) + 1.5 * turns)


def _points(workloads: Sequence[Workload], groups: int = 1) -> list[LoadPoint]:
    return [LoadPoint(workload, groups) for workload in workloads]


def quick_plan() -> Plan:
    """Two minutes: puts and gets by clients, the mixes, a lease read."""
    loads = [replace(BASE, operation=o, clients=c) for o, c in product(("put", "get"), (1, 64, 512))]
    loads += [replace(BASE, operation=operation) for operation in ("95/5", "50/50")]
    lease = LoadPoint(replace(BASE, operation="get", clients=1), lease_reads=True)
    return Plan((*_points(loads), lease), rounds=3, warm_up_s=0.5, measure_s=2.0)


def standard_plan() -> Plan:
    """Ten minutes: one factor varied at a time around 64 clients, 128 B, uniform keys, one group."""
    both = ("put", "get")
    loads = [replace(BASE, operation=operation) for operation in (*both, "95/5", "50/50")]
    loads += [replace(BASE, operation=o, clients=c) for o, c in product(both, CLIENTS) if c != BASE.clients]
    loads += [replace(BASE, operation=o, value_bytes=v) for o, v in product(both, VALUES) if v != BASE.value_bytes]
    loads += [replace(BASE, operation=o, choice="zipf") for o in both]
    loads += [replace(BASE, operation=o, connections=0) for o in both]
    loads += [replace(BASE, operation=o, driver="client", clients=c) for o, c in product(both, (1, 64))]
    several = [replace(BASE, operation=operation) for operation in both]
    lease = [LoadPoint(replace(BASE, operation="get", clients=clients), lease_reads=True) for clients in (1, 64)]
    return Plan((*_points(loads), *_points(several, SEVERAL), *lease), rounds=3, warm_up_s=0.7, measure_s=2.3)


def full_plan() -> Plan:
    """An hour or two: every operation with every number of clients and every size; the rest around the base."""
    loads = [
        replace(BASE, operation=o, clients=c, value_bytes=v)
        for o, c, v in product(("put", "get", "95/5", "50/50"), CLIENTS, VALUES)
    ]
    loads += [replace(BASE, operation=o, clients=c, choice="zipf") for o, c in product(("put", "get"), (64, 512))]
    loads += [replace(BASE, operation=o, clients=c, connections=0) for o, c in product(("put", "get"), (64, 512))]
    loads += [replace(BASE, operation=o, clients=c, driver="client") for o, c in product(("put", "get"), CLIENTS)]
    several = [
        LoadPoint(replace(BASE, operation=o, clients=c), groups)
        for o, c, groups in product(("put", "get"), (64, 512), (2, 4))
    ]
    lease = [LoadPoint(replace(BASE, operation="get", clients=clients), lease_reads=True) for clients in CLIENTS]
    return Plan((*_points(loads), *several, *lease), rounds=5, warm_up_s=1.0, measure_s=5.0)


def custom_plan(
    plan: Plan,
    *,
    operations: Sequence[str] = (),
    clients: Sequence[int] = (),
    values: Sequence[int] = (),
    choices: Sequence[str] = (),
    drivers: Sequence[str] = (),
    connections: Sequence[int] = (),
    groups: Sequence[int] = (),
    lease_reads: bool = False,
) -> Plan:
    """With any of these given, all their combinations instead of the plan's points; what is not given is as in the base."""
    if not any((operations, clients, values, choices, drivers, connections, groups, lease_reads)):
        return plan
    loads = product(
        operations or ("put", "get"),
        clients or (BASE.clients,),
        values or (BASE.value_bytes,),
        choices or (BASE.choice,),
        drivers or (BASE.driver,),
        connections or (BASE.connections,),
    )
    workloads = [Workload(*load) for load in loads]
    return replace(plan, points=tuple(LoadPoint(w, g, lease_reads) for g, w in product(groups or (1,), workloads)))
