"""A simulated host: its addresses and ports, its clocks, its programs, and what can happen to it."""

from __future__ import annotations

import contextvars
import errno
import inspect
import socket
import warnings
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, overload
from weakref import WeakKeyDictionary

import trio
from outcome import Outcome, acapture

from shardkv.tools.simnet.base import tasks
from shardkv.tools.simnet.base.current import HOST, HostCrashed, NotSimulated, playing, refuse
from shardkv.tools.simnet.base.doubts import Doubt, Doubts
from shardkv.tools.simnet.disk.model import SWEPT_VERSIONS, VERSIONS
from shardkv.tools.simnet.files.folder import Folder
from shardkv.tools.simnet.files.handles import Handles
from shardkv.tools.simnet.files.moments import Moments
from shardkv.tools.simnet.net.tcp import End, Listener, Options
from shardkv.tools.simnet.net.udp import UdpPort
from shardkv.tools.simnet.net.waiting import ANYWHERE, fail

if TYPE_CHECKING:
    from shardkv.tools.simnet.asyncio.process import Process
    from shardkv.tools.simnet.base.clocks import Speed
    from shardkv.tools.simnet.network import Address
    from shardkv.tools.simnet.world import World

T = TypeVar("T")
AsyncFn = Callable[..., Awaitable[Any]]

WALL_S = 1_800_000_000.0
"""Wall time when a world begins: 15 January 2027, 08:00 UTC."""
FIRST_PORT = 32768
"""Where the ports begin that the system chooses."""
TIME_WAIT_S = 60.0
"""How long a port stays busy after a connection that this side has ended, unless SO_REUSEADDR is set."""


@dataclass(eq=False, slots=True)
class Claim:
    """A socket's hold on a port. `both`: an IPv6 one that also gets what is sent to the IPv4 addresses."""

    address: Address
    options: Options
    both: bool
    user: Listener | UdpPort | None = None

    def covers(self, address: str) -> bool:
        """Whether what is sent to this IP address comes here."""
        own = self.address[0]
        if own not in ANYWHERE:
            return own == address
        return self.both or (":" in own) == (":" in address)

    def overlaps(self, other: Claim) -> bool:
        """Whether something could be meant for both."""
        return self.covers(other.address[0]) or other.covers(self.address[0])

    def shares(self, other: Claim) -> bool:
        """Whether both may use the port nevertheless. With SO_REUSEADDR they may, as long as neither listens."""

        def both_set(name: int) -> bool:
            option = (socket.SOL_SOCKET, name)
            return bool(self.options.get(option) and other.options.get(option))

        listens = isinstance(self.user, Listener) or isinstance(other.user, Listener)
        return both_set(socket.SO_REUSEPORT) or (not listens and both_set(socket.SO_REUSEADDR))


async def _called(program: Callable[..., Any], *args: Any) -> Any:
    __tracebackhide__ = True
    result = program(*args)
    if inspect.isawaitable(result):
        return await result
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{program!r} returns a generator, whose code would not run on the host")
    return result


class Host:
    """One machine. Made by `World.host`.

    A program on it is an async function; it sees the host's name, addresses and clocks, and its sockets belong to the host.
    """

    _has_foreign_code = True
    """Whether its programs may map files, or write in a `__del__`. Then their end costs a search through all objects."""
    _has_current_folder = True
    """Whether its programs may use relative paths. That costs a system call whenever it is their turn."""

    def __init__(self, world: World, name: str, addresses: tuple[str, ...]) -> None:
        self._world = world
        self.name = name
        self._number = len(world.net.hosts)
        self.addresses = addresses
        self._net = world.net
        self._rng = world.rng("host", name)
        self.up = False
        """It has power: its system answers packets, also while no program runs."""
        self._running = False
        self.paused = False
        self._states: list[tuple[float, str]] = []
        """What it became when, for people: "up", "killed", "off" or "paused"."""
        self._ends: dict[End, None] = {}
        self._speed: Speed | None = None
        """Its clocks, if they do not run as fast as the world's."""
        self._in_thread = False
        """A function runs that the program gave to `trio.to_thread.run_sync`."""
        self._asleep_s = 0.0
        """How far a function in `trio.to_thread.run_sync` has slept ahead of the world."""
        self._disk: Folder | None = None
        """Its files. Only the test's own host has none: it uses the real ones."""
        self._current_folder = ""
        self._handles = Handles()
        self._moments = Moments(self)
        self._doubts = Doubts()
        self._programs: list[partial[Awaitable[Any]]] = []
        self._new_process: Callable[[Host], Process] | None = None
        self._process: Process | None = None
        """On an asyncio host that runs: what runs its programs."""
        self._claims: dict[tuple[str, int], list[Claim]] = {}
        self._busy_ports: dict[int, float] = {}
        self._next_port = FIRST_PORT
        self._wall_offset_s = 0.0
        self._life = 0
        """How often it has started."""
        self._root: trio.lowlevel.Task | None = None
        self._nursery: trio.Nursery | None = None
        self._ready = trio.Event()
        self._generators: WeakKeyDictionary[object, None] = WeakKeyDictionary()
        """The asynchronous ones that its programs have begun."""
        self._runs: dict[trio.Event, None] = {}
        """What the callers of `run` wait for."""

    def __repr__(self) -> str:
        return f"<host {self.name}>"

    # --- files -------------------------------------------------------------------------------------------------------

    @property
    def folder(self) -> Path:
        """Its files, in a real folder. Its programs start there: relative paths are in it."""
        assert self._disk is not None, "the test itself uses the real files"
        return self._disk.path

    def _add_disk(self, path: Path) -> None:
        """Keep its files there."""
        self._disk = Folder(path, VERSIONS if self._world._sweep is None else SWEPT_VERSIONS)
        self._current_folder = str(path)

    # --- programs ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the programs that were given to `World.host` and `add`, and the machine if it is off. Nothing, if they
        run."""
        if not self._running:
            self.up = self._running = True
            if self._disk is not None:
                self._disk.be_there()
            self._ready = trio.Event()
            self._becomes("up", "starts")
            self._life += 1
            self._in_context(self._world._spawn, self._live, self._life, self._ready)

    def _adopt(self, nursery: trio.Nursery) -> None:
        """This is the host of the test itself, whose tasks Trio keeps without our help. It cannot go down."""
        self.up = self._running = True
        self._nursery = nursery
        self._ready.set()

    def add(self, program: AsyncFn, *args: Any) -> None:
        """Run a program now and after each start of the host. An exception in it ends the world."""
        self._programs.append(partial(program, *args))
        if self._nursery is not None:
            self._watch(self._programs[-1])
            self._in_context(self._nursery.start_soon, self._on_backend(partial(program, *args)))

    @property
    def _on_asyncio(self) -> bool:
        return self._new_process is not None

    def _on_backend(self, program: AsyncFn) -> AsyncFn:
        return program if self._process is None else partial(self._process.run_or_fail, program)

    def _watch(self, program: partial[Any]) -> None:
        if self._disk is not None:
            self._doubts.modules.watch(program)

    @overload
    async def run(self, program: Callable[..., Awaitable[T]], *args: Any) -> T: ...

    @overload
    async def run(self, program: Callable[..., T], *args: Any) -> T: ...

    async def run(self, program: Callable[..., Awaitable[T] | T], *args: Any) -> T:
        """Run a function once, to its end, whether it is async or not; return what it returns and raise what it raises.
        Raises `HostCrashed` if the host goes down before that."""
        __tracebackhide__ = True
        result: Outcome[T] | None = None
        scope, over = trio.CancelScope(), trio.Event()

        async def to_its_end() -> None:
            nonlocal result
            try:
                with scope:
                    call = _called if self._process is None else partial(self._process.run, _called)
                    result = await acapture(call, program, *args)
                if self._moments.busy_until_s > self._world.now():  # its last sync takes time, too
                    await trio.lowlevel.cancel_shielded_checkpoint()
            finally:
                over.set()

        await self._ready.wait()
        life = self._nursery
        if life is None:
            raise HostCrashed(f"{self.name} is down")
        self._watch(partial(program, *args))
        changes, syncs = self._moments.changes, self._moments.syncs
        self._in_context(life.start_soon, to_its_end)
        self._runs[over] = None
        try:
            await over.wait()
        finally:
            del self._runs[over]
            scope.cancel()
        if self._nursery is not life:
            raise HostCrashed(f"{self.name} went down while it ran {getattr(program, '__qualname__', program)}")
        if result is None:  # the world ends
            await trio.sleep_forever()
        assert result is not None
        value = result.unwrap()
        if self._moments.changes > changes and self._moments.syncs == syncs and HOST.get(None) is not self:
            self._moments.returns_without_a_sync()
        return value

    def _in_context(self, act: Callable[..., None], *args: Any) -> None:
        """Start a task that belongs to this host, whoever calls."""
        context = contextvars.copy_context()
        context.run(HOST.set, self)
        context.run(act, *args)

    async def _live(self, life: int, ready: trio.Event) -> None:
        """The root of all tasks of the host, from a start to the next crash."""
        if life != self._life or not self._running:
            ready.set()  # it was down again before this task had its first turn
            return
        self._root = trio.lowlevel.current_task()
        if self.paused:
            tasks.hold(self._root)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._process = None if self._new_process is None else self._new_process(self)
            self._doubts.modules.restart()
            for program in self._programs:
                self._watch(program)
                nursery.start_soon(self._on_backend(program))
            ready.set()
            await (trio.sleep_forever() if self._process is None else self._process.live(nursery))

    # --- what can happen to it ---------------------------------------------------------------------------------------

    def _becomes(self, state: str, text: str) -> None:
        self._states.append((self._world.now(), state))
        self._world.note(f"{self.name} {text}")

    def kill(self) -> None:
        """Kill its processes, as `kill -9` does: they end at once. The system closes their connections and refuses new ones,
        so the other sides soon know."""
        __tracebackhide__ = True
        if self._running:
            self._check_it_can_end()
            self._becomes("killed", f"is killed{self._moments.where}")
            claims = self._end()
            for end in list(self._ends):
                end.close()
            for claim in claims:
                if claim.user is not None:
                    claim.user.close()
            self._warn(self._doubts.at_kill(self.name))

    def crash(self) -> None:
        """Cut its power: its processes end at once. Other hosts hear nothing. Only when it is up again, it answers packets
        for the old connections with a reset. What was not synced to its disk is there, or not, or in part."""
        __tracebackhide__ = True
        if self.up:
            self._check_it_can_end()
            self._moments.before_a_crash()
            self._becomes("off", f"crashes{self._moments.where}")
            claims = self._end()
            for end in self._ends:
                end.vanish(sent_arrives=bool(self._moments.where))
            for claim in claims:
                if isinstance(claim.user, UdpPort):
                    claim.user.close()
            self._ends.clear()
            self._busy_ports.clear()
            self.up = False
            self._lose_files()
            self._warn(self._doubts.at_crash(self.name))

    def _check_it_can_end(self) -> None:
        __tracebackhide__ = True
        if self._moments.callbacks:
            raise refuse(
                f"the end of {self.name} inside of a callback of SQLite", "end it before or after the statement"
            )

    def _lose_files(self) -> None:
        __tracebackhide__ = True
        assert self._disk is not None
        play = self._world._sweep
        self._handles.remove_scratch()
        self._disk.before_a_crash(self.name, swept=play is not None)
        if play is not None and play.sweeps(self):
            lost = play.lose_files(self, self._disk)
        else:
            lost = self._disk.crash(self._world.rng("disk", self.name, self._life, self._world.now()))
        if lost:
            call, line = self._moments.last_call
            if line is not None and " at " not in self._moments.where:
                self._world.note(f"the last file call of {self.name} was {call}, at {line}")
            self._world.note(f"{self.name} had not synced everything: {', '.join(lost)}")

    def _warn(self, doubts: Iterable[Doubt]) -> None:
        """The test may pass although the real program would fail."""
        __tracebackhide__ = True
        for text, is_about_memory in doubts:
            if self._world.strict:
                error = NotSimulated(text)
                error._is_doubt, error._is_about_memory = True, is_about_memory
                if playing.world is self._world:  # the test may catch it
                    self._world._fail(error)
                raise error
            if self._world._sweep is not None:
                self._world._sweep.gaps.add("the loss of what its warnings name")
            warnings.warn(text, stacklevel=3)

    def _end(self) -> list[Claim]:
        """End its programs. Returns the ports that they had."""
        assert self is not self._world.here, "the host of the test itself cannot go down"
        self._running = self.paused = False
        claims = [claim for claims in self._claims.values() for claim in claims]
        self._claims.clear()
        self._end_tasks(self._world._spawn)
        self._moments.end()
        self._handles.drop(self.folder, with_leftovers=self._has_foreign_code)
        self._current_folder = str(self.folder)
        self._world._clock.at_host = None
        return claims

    def _end_tasks(self, start: Callable[..., None]) -> None:
        """End its tasks. `start` starts the task that does it."""
        root, self._root, self._nursery, self._process = self._root, None, None, None
        if root is not None:
            remains = list(self._generators)
            self._generators.clear()
            tasks.seize(root, remains)
            self._in_context(start, self._bury, root, remains, list(self._runs))

    async def _bury(self, root: trio.lowlevel.Task, remains: list[object], runs: list[trio.Event]) -> None:
        await tasks.end(root, remains, self._on_asyncio or (self._has_foreign_code and self._moments.uses_files))
        for over in runs:  # a program that never had a turn has not said it
            over.set()

    def restart(self) -> None:
        """Kill its processes and start its programs again."""
        self.kill()
        self.start()

    def pause(self) -> None:
        """Stop its processes, as SIGSTOP does. The system still accepts connections and data for them."""
        assert self is not self._world.here, "the host of the test itself cannot be paused"
        if self._running and not self.paused:
            self._becomes("paused", "is paused")
            self.paused = True
            if self._root is not None:
                tasks.hold(self._root)

    def resume(self) -> None:
        """Let its processes continue."""
        if self.paused:
            self._becomes("up", "continues")
            self.paused = False
            if self._root is not None:
                tasks.release(self._root)

    # --- clocks --------------------------------------------------------------------------------------------------------

    def _monotonic_s(self) -> float:
        """What `time.monotonic` says there."""
        now = self._world._clock.now
        if self._moments.busy_until_s > now and HOST.get() is self:  # the program has just synced
            now = self._moments.busy_until_s
        return (now if self._speed is None else self._speed.own(now)) + self._asleep_s

    def _wall_s(self) -> float:
        """What `time.time` says there."""
        return WALL_S + self._wall_offset_s + self._monotonic_s()

    def set_clock(self, *, ahead_s: float = 0.0, speed: float = 1.0) -> None:
        """Set its wall clock to the right time plus `ahead_s`, which may be negative. From now on all its clocks run at this
        speed, timeouts too: with 1.1, ten seconds last only nine."""
        now = self._world._clock.now
        if speed != 1.0 or self._speed is not None:
            from shardkv.tools.simnet.base.clocks import (
                set_speed,  # it imports private names of Trio, which may be gone
            )

            set_speed(self._world, self, speed)
        self._wall_offset_s = now + ahead_s - self._monotonic_s()
        wrong = [f"{abs(ahead_s):g} s {'ahead' if ahead_s > 0 else 'behind'}"] if ahead_s else []
        wrong += [f"too {'fast' if speed > 1 else 'slow'} by {abs(speed - 1):.1%}"] if speed != 1.0 else []
        self._world.note(f"the clock of {self.name} is {' and '.join(wrong) or 'right'}")

    # --- ports -----------------------------------------------------------------------------------------------------------

    def _claim(self, protocol: str, address: Address, options: Options, *, both: bool = False) -> Claim:
        """Bind a port; port 0 stands for any that is free. Raises `OSError`."""
        ip, port = address
        if ip not in ANYWHERE and ip not in self.addresses and ip != "::1" and not ip.startswith("127."):
            fail(errno.EADDRNOTAVAIL)
        port = port or self._free_port(protocol)
        claim = Claim((ip, port), options, both)
        self._check(protocol, claim)
        if protocol == "tcp" and not options.get((socket.SOL_SOCKET, socket.SO_REUSEADDR)) and self._is_busy(port):
            fail(errno.EADDRINUSE)
        self._claims.setdefault((protocol, port), []).append(claim)
        return claim

    def _check(self, protocol: str, claim: Claim) -> None:
        """Raise `OSError` if another socket has the port."""
        for other in self._claims.get((protocol, claim.address[1]), ()):
            if other is not claim and other.overlaps(claim) and not other.shares(claim):
                fail(errno.EADDRINUSE)

    def _release(self, protocol: str, claim: Claim) -> None:
        """The socket is closed."""
        claims = self._claims.get((protocol, claim.address[1]), [])
        if claim in claims:
            claims.remove(claim)

    def _free_port(self, protocol: str) -> int:
        while True:
            port = self._next_port
            self._next_port = port + 1 if port < 60999 else FIRST_PORT
            if not self._claims.get((protocol, port)):
                return port

    def _free_tcp_port(self) -> int:
        """A port for the near end of a connection."""
        return self._free_port("tcp")

    def _keep_port_busy(self, port: int) -> None:
        """This side has ended a connection."""
        self._busy_ports[port] = self._world._clock.now + TIME_WAIT_S

    def _is_busy(self, port: int) -> bool:
        if self._busy_ports.get(port, 0.0) > self._world._clock.now:
            return True
        return any(end.local[1] == port for end in self._ends)

    def _at(self, protocol: str, address: Address) -> list[Claim]:
        claims = [claim for claim in self._claims.get((protocol, address[1]), ()) if claim.covers(address[0])]
        exact = [claim for claim in claims if claim.address[0] == address[0]]
        return exact or claims

    def _listener_at(self, address: Address) -> Listener | None:
        """Who gets a connection to an address; one of several by chance (SO_REUSEPORT)."""
        found = [claim.user for claim in self._at("tcp", address) if isinstance(claim.user, Listener)]
        return found[0] if len(found) == 1 else self._rng.choice(found) if found else None

    def _udp_port_at(self, address: Address) -> UdpPort | None:
        """Who gets a datagram to an address."""
        found = [claim.user for claim in self._at("udp", address) if isinstance(claim.user, UdpPort)]
        return found[-1] if found else None

    def _address_towards(self, target: str) -> str:
        """The IP address that another host sees when this one talks to `target`."""
        if target.startswith("127.") or target in ("::1", *ANYWHERE):
            return "::1" if ":" in target else "127.0.0.1"
        same_kind = [address for address in self.addresses if (":" in address) == (":" in target)]
        return target if target in self.addresses else same_kind[0] if same_kind else fail(errno.ENETUNREACH)
