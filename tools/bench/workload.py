"""The workloads of the benchmarks (clients, operations and keys), and the plans that say which of them `bench kv`
measures."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import accumulate, product
from random import Random
from typing import Any

from shardkv.user_files import size_text

GET_SHARE_BY_OPERATION = {"put": 0.0, "get": 1.0, "95/5": 0.95, "50/50": 0.5}
"""The share of gets in each operation mix, by the mix's name."""
ZIPF_EXPONENT = 0.99
"""How fast the popularity of keys falls, as in the common cloud-serving benchmarks."""
KEYS_MAX = 10_000
DATA_BYTES_MAX = 64 << 20
"""The maximum total size of a workload's values. Workloads with large values get fewer keys, so that all data stays in
memory on every peer."""
PREDRAWN_KEY_COUNT = 1 << 14
"""How many key numbers are drawn in advance and then cycled through. Drawing for each request would cost as much as
sending it."""


@dataclass(frozen=True)
class Workload:
    """A load of `clients` clients, each with one single-key request outstanding.

    `operation` names a mix in `GET_SHARE_BY_OPERATION`, and `choice` the key distribution, "uniform" or "zipf".
    `driver` is "wire" to speak the protocol directly, as wrk does HTTP, or "client" for the Python client.
    `connections` is how many TCP connections to a server the clients share; 0 gives each its own.

    Two options are for the wire driver only. `rate_per_s` is how many requests all clients together start per second,
    as long as one is free; 0 means as many as possible. `without_shard` is a shard whose keys are left out.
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
        return GET_SHARE_BY_OPERATION[self.operation]

    def name(self) -> str:
        """Return a label for tables, such as "put, 64 clients, 128 B, uniform"."""
        words = [self.operation, f"{self.clients} clients", size_text(self.value_bytes), self.choice]
        if self.driver != "wire":
            words.append(self.driver)
        if self.connections != 1:
            words.append(f"{self.connections or self.clients} connections")
        return ", ".join(words)


def benchmark_key(number: int, value_bytes: int) -> bytes:
    """Return the benchmark key `number` for values of `value_bytes`. Each value size has its own set of keys."""
    return f"bench-{value_bytes}-{number:08}".encode()


def random_value_bytes(rng: Random, size: int) -> bytes:
    """Return `size` random bytes, which no compression can shrink."""
    return rng.randbytes(size)


def draw_key_numbers(choice: str, keys: int, rng: Random, count: int = PREDRAWN_KEY_COUNT) -> list[int]:
    """Draw `count` key numbers below `keys`, uniformly if `choice` is "uniform", and otherwise from a Zipf
    distribution. The popular keys are chosen at random, so that they are not neighbours in the store."""
    if choice == "uniform":
        return [rng.randrange(keys) for _ in range(count)]
    order = list(range(keys))
    rng.shuffle(order)
    below = list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, keys + 1)))
    return [order[min(keys - 1, bisect(below, rng.random() * below[-1]))] for _ in range(count)]


@dataclass(frozen=True)
class LoadGeneratorJob:
    """The task of one load generator, which it reads as a line of JSON from standard input. Times are in seconds.

    With `fill` set to (first, end), the generator instead puts each key with a number in that range once, and measures
    nothing.
    """

    controllers: tuple[str, ...]
    workload: Workload
    warm_up_s: float
    measure_s: float
    seed: int
    fill: tuple[int, int] | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the job as JSON data, which `read` turns back into a job."""
        return asdict(self)

    @classmethod
    def read(cls, given: dict[str, Any]) -> LoadGeneratorJob:
        """Build a job from the JSON data `given`, as `to_json` returns it."""
        controllers: Sequence[str] = given["controllers"]
        fill = None if given["fill"] is None else (int(given["fill"][0]), int(given["fill"][1]))
        workload = Workload(**given["workload"])
        return cls(**{**given, "controllers": tuple(controllers), "workload": workload, "fill": fill})


BASE_WORKLOAD = Workload()
CLIENT_COUNTS = (1, 8, 64, 512)
VALUE_SIZES_BYTES = (16, 128, 1024, 65536)
MULTI_GROUP_COUNT = 2
"""The number of groups in the standard plan's load points with more than one group."""


@dataclass(frozen=True)
class LoadPoint:
    """A load, how many groups serve it, and whether their leaders answer gets under a lease."""

    workload: Workload
    groups: int = 1
    lease_reads: bool = False

    @property
    def cluster(self) -> tuple[int, bool]:
        """The kind of cluster that this point needs, as (groups, lease reads). Points of the same kind share one
        cluster."""
        return self.groups, self.lease_reads

    def name(self) -> str:
        """Return a label for tables: the workload's name, with the number of groups and lease reads if they apply."""
        groups = f", {self.groups} groups" if self.groups > 1 else ""
        return f"{self.workload.name()}{groups}{', lease reads' if self.lease_reads else ''}"


@dataclass(frozen=True)
class Plan:
    """The load points that `bench kv` measures in turn, for `rounds` rounds. Times are in seconds, for each point in
    each round."""

    points: tuple[LoadPoint, ...]
    rounds: int = 3
    warm_up_s: float = 1.0
    measure_s: float = 3.0

    def seconds(self, systems: int) -> float:
        """Estimate how many seconds the measurements take if `systems` systems are compared."""
        # Another system gets only the points with one group and no leases.
        played = sum(systems if point.cluster == (1, False) else 1 for point in self.points)
        turns = len(self.points) if systems > 1 else len({point.cluster for point in self.points}) - 1
        return self.rounds * (played * (self.warm_up_s + self.measure_s + 0.6) + 1.5 * turns)


def _points(workloads: Sequence[Workload], groups: int = 1) -> list[LoadPoint]:
    return [LoadPoint(workload, groups) for workload in workloads]


def quick_plan() -> Plan:
    """Return a plan of about two minutes: puts and gets with 1, 64 and 512 clients, the two mixes, and a lease read."""
    loads = [replace(BASE_WORKLOAD, operation=o, clients=c) for o, c in product(("put", "get"), (1, 64, 512))]
    loads += [replace(BASE_WORKLOAD, operation=operation) for operation in ("95/5", "50/50")]
    lease = LoadPoint(replace(BASE_WORKLOAD, operation="get", clients=1), lease_reads=True)
    return Plan((*_points(loads), lease), rounds=3, warm_up_s=0.5, measure_s=2.0)


def standard_plan() -> Plan:
    """Return a plan of about ten minutes, which mostly varies one factor at a time around 64 clients, 128 B values,
    uniform keys and one group."""
    both = ("put", "get")
    loads = [replace(BASE_WORKLOAD, operation=operation) for operation in (*both, "95/5", "50/50")]
    loads += [
        replace(BASE_WORKLOAD, operation=o, clients=c)
        for o, c in product(both, CLIENT_COUNTS)
        if c != BASE_WORKLOAD.clients
    ]
    loads += [
        replace(BASE_WORKLOAD, operation=o, value_bytes=v)
        for o, v in product(both, VALUE_SIZES_BYTES)
        if v != BASE_WORKLOAD.value_bytes
    ]
    loads += [replace(BASE_WORKLOAD, operation=o, choice="zipf") for o in both]
    loads += [replace(BASE_WORKLOAD, operation=o, connections=0) for o in both]
    loads += [replace(BASE_WORKLOAD, operation=o, driver="client", clients=c) for o, c in product(both, (1, 64))]
    several = [replace(BASE_WORKLOAD, operation=operation) for operation in both]
    lease = [
        LoadPoint(replace(BASE_WORKLOAD, operation="get", clients=clients), lease_reads=True) for clients in (1, 64)
    ]
    return Plan((*_points(loads), *_points(several, MULTI_GROUP_COUNT), *lease), rounds=3, warm_up_s=0.7, measure_s=2.3)


def full_plan() -> Plan:
    """Return a plan of one to two hours: every operation with every number of clients and every value size, and the
    other factors varied around the base workload."""
    loads = [
        replace(BASE_WORKLOAD, operation=o, clients=c, value_bytes=v)
        for o, c, v in product(("put", "get", "95/5", "50/50"), CLIENT_COUNTS, VALUE_SIZES_BYTES)
    ]
    loads += [
        replace(BASE_WORKLOAD, operation=o, clients=c, choice="zipf") for o, c in product(("put", "get"), (64, 512))
    ]
    loads += [
        replace(BASE_WORKLOAD, operation=o, clients=c, connections=0) for o, c in product(("put", "get"), (64, 512))
    ]
    loads += [
        replace(BASE_WORKLOAD, operation=o, clients=c, driver="client")
        for o, c in product(("put", "get"), CLIENT_COUNTS)
    ]
    several = [
        LoadPoint(replace(BASE_WORKLOAD, operation=o, clients=c), groups)
        for o, c, groups in product(("put", "get"), (64, 512), (2, 4))
    ]
    lease = [
        LoadPoint(replace(BASE_WORKLOAD, operation="get", clients=clients), lease_reads=True)
        for clients in CLIENT_COUNTS
    ]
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
    """Return `plan` with its points replaced by all combinations of the given options, or unchanged if none is given.
    Options that are left out are as in `BASE_WORKLOAD`, except that `operations` defaults to both puts and gets."""
    if not any((operations, clients, values, choices, drivers, connections, groups, lease_reads)):
        return plan
    loads = product(
        operations or ("put", "get"),
        clients or (BASE_WORKLOAD.clients,),
        values or (BASE_WORKLOAD.value_bytes,),
        choices or (BASE_WORKLOAD.choice,),
        drivers or (BASE_WORKLOAD.driver,),
        connections or (BASE_WORKLOAD.connections,),
    )
    workloads = [Workload(*load) for load in loads]
    return replace(plan, points=tuple(LoadPoint(w, g, lease_reads) for g, w in product(groups or (1,), workloads)))
