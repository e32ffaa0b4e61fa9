"""What scenarios assert with, and the limits they keep, in virtual seconds.

How every scenario is played: in a world of its own, with a look at all its peers at the end.

A group of three answers with one peer dead, so what a scenario asserts does not show that a peer died of its own error.
The scenarios kill peers and damage no disk. So none may pass if a peer died otherwise, or had to repair its disk.

A client of the labs' tests: a client whose operations are recorded for the checker, and counted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from weakref import WeakKeyDictionary

import trio

from shardkv.client.api import Client
from shardkv.errors import Maybe, NoKey, VersionMismatch
from shardkv.tools.testkit.history.history import History
from shardkv.tools.testkit.history.linearizability import judge
from shardkv.tools.testkit.sim_cluster.cluster import SimKvServer
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate


class ScenarioFailed(AssertionError):
    """What a scenario asserts did not hold; the text says what."""


def require(holds: bool, text: str) -> None:
    """An assertion that also counts under `python -O`."""
    if not holds:
        raise ScenarioFailed(text)


async def ends_within[T](work: Callable[[], Awaitable[T]], seconds: float, what: str) -> T:
    """The result of `work`, which must end in time."""
    with trio.move_on_after(seconds):
        return await work()
    raise ScenarioFailed(f"{what} did not end within {seconds} s")


async def stays_open(scope_s: float, done: trio.Event, what: str) -> None:
    """`done` must not be set for a while."""
    with trio.move_on_after(scope_s):
        await done.wait()
        raise ScenarioFailed(f"{what} ended, it must not")


LIMIT_S = 120.0
"""Virtual seconds that a scenario may take: the labs' real ones."""


class Lab:
    """The base of the labs' testers. A scenario makes one, in its world. `ops` are the operations that the labs
    count."""

    def __init__(self, world: SimWorld) -> None:
        self.world = world
        self.history = History()
        self.ops = 0
        _labs.setdefault(world, []).append(self)

    def servers(self) -> Iterable[SimGroup | SimKvServer]:
        """All groups, and single servers, that there are."""
        raise NotImplementedError

    def check_history(self) -> None:
        """What the clients were told is linearizable, and surely so."""
        verdict = judge(self.history.ops)
        require(verdict.verdict == "ok", str(verdict))


_labs: WeakKeyDictionary[SimWorld, list[Lab]] = WeakKeyDictionary()


def play_in_world[T](scenario: Callable[[SimWorld], Awaitable[T]], seed: int) -> T:
    """Play a scenario in virtual time; raises what it raises, and `ScenarioFailed` if a peer was not well."""

    async def body(world: SimWorld) -> T:
        try:
            return await scenario(world)
        finally:
            check_peers(world)  # also after a failure: then this is why

    return simulate(body, seed=seed, limit_s=LIMIT_S)


def check_peers(world: SimWorld) -> None:
    """No peer has died of its own error, and none had to repair its disk."""
    labs = _labs.get(world, [])
    require(bool(labs), "the scenario has no tester: nobody knows its peers")
    wrong = [text for lab in labs for servers in lab.servers() for text in _wrong(world, servers)]
    require(not wrong, "; ".join(wrong))


def _wrong(world: SimWorld, servers: SimGroup | SimKvServer) -> Iterable[str]:
    if isinstance(servers, SimKvServer):
        (name,) = servers.names.values()
        if not world.net.hosts[name].alive:
            yield f"{name} is dead at the end"
        return
    for peer, error in servers._died:
        yield f"{servers.names[peer]} died of its own error: {type(error).__name__}: {error}"
    for peer, text in servers._repaired:
        yield f"{servers.names[peer]} had to repair its disk, which nobody damaged: {text}"


class LabClient:
    """It waits for each answer, for ever. `ok` and `maybe` count its puts in `one_put`."""

    def __init__(self, lab: Lab, name: str, client: Client | Client, *, sessions: bool) -> None:
        self.lab = lab
        self.name = name
        self.client = client
        self.sessions = sessions
        self.versions: dict[str, int] = {}
        self.ok = self.maybe = 0
        self._puts = 0

    async def get(self, key: str) -> tuple[bytes | None, int]:
        """(value, version), (None, 0) for a missing key."""
        record, now = self.lab.history, self.lab.world.now
        number = record.begin(self.name, "get", key.encode(), now())
        self.lab.ops += 1
        try:
            value, version = await self.client.get(key, deadline_s=None)
        except NoKey:
            record.end(number, now(), "no key")
            return None, 0
        record.end(number, now(), "ok", value=value, version=version)
        return value, version

    async def put(self, key: str, value: bytes, version: int) -> str:
        """ "ok", "no key", "mismatch" or, without sessions, "maybe"."""
        record, now = self.lab.history, self.lab.world.now
        number = record.begin(self.name, "put", key.encode(), now(), value=value, version=version)
        self.lab.ops += 1
        current = None
        try:
            current = await self.client.put(key, value, version, deadline_s=None)
            told = "ok"
        except NoKey:
            told = "no key"
        except VersionMismatch as error:
            told, current = "mismatch", error.current
        except Maybe:
            told = "maybe"
        record.end(number, now(), told, version=current)
        require(told != "maybe" or not self.sessions, f"{self.name}: a put ended in Maybe although its session lived")
        return told

    async def put_at_least_once(self, key: str, value: bytes, version: int) -> int:
        """Put until it is OK, with the version that is there; the new version."""
        while (told := await self.put(key, value, version)) != "ok":
            found, current = await self.get(key)
            if told == "maybe" and found == value:
                return current
            version = current
        return version + 1

    async def one_put(self, key: str) -> None:
        """What the labs' clerks do again and again (OneClientPut): put by the version that they know, and get after
        every put, until one was OK or may have been. Who reads the version of one's own put must read its value."""
        told = ""
        while told not in ("ok", "maybe"):
            self._puts += 1
            mine, before = f"{self.name} put {self._puts}".encode(), self.versions.get(key, 0)
            told = await self.put(key, mine, before)
            found, self.versions[key] = await self.get(key)
            if told == "ok" and self.versions[key] == before + 1:
                require(found == mine, f"{self.name} put {mine!r} to {key} and reads {found!r}, of the same version")
        self.ok += told == "ok"
        self.maybe += told == "maybe"
