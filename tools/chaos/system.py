"""What `shardkv chaos` must know about the servers that it crashes: the class `System`.

For servers of your own, write a subclass with `command` and `client`, and run `shardkv chaos --system MODULE:CLASS`.
`shardkv.tools.chaos.cluster` is the subclass for shardkv itself.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from inspect import iscoroutinefunction
from math import inf
from pathlib import Path
from typing import Any, Protocol

import trio

from shardkv.tools.cluster.processes import POLL_S, ProcessError, is_listening, last_line
from shardkv.tools.testkit.harness.watchdog import Watchdog
from shardkv.tools.testkit.history.search import Model

LISTEN_TIMEOUT_S = 30.0
"""How long a server may take until it listens."""


class Process(Protocol):
    """The process of a member, whether it runs or not."""

    def is_running(self) -> bool:
        """Return whether the process exists. A paused process counts as running."""
        ...

    def pid(self) -> int | None:
        """Return the process id, or None if the process is not running."""
        ...

    def exit_code(self) -> int | None:
        """Return the exit code, or None if the process has not exited."""
        ...

    def last_words(self) -> str:
        """Return one line from the process's output that explains its exit."""
        ...

    def signal(self, number: signal.Signals) -> bool:
        """Send the signal `number`, and return whether the process was running."""
        ...

    async def wait_ended(self, limit_s: float) -> bool:
        """Wait at most `limit_s` for the process to exit, and return whether it has."""
        ...


class ServerProcess:
    """A process that was started by a command, with all its children. What it writes goes to a log file. With a
    `watchdog`, its process group ends if this process is killed."""

    def __init__(self, log_file: Path, watchdog: Watchdog | None = None) -> None:
        self.log_file = log_file
        self._watchdog = watchdog
        self._child: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    def start(self, command: Sequence[str | Path | int]) -> None:
        """Run the command in the current folder. Raises `OSError`."""
        self.log_file.parent.mkdir(parents=True, exist_ok=True)
        with self.log_file.open("ab") as log:
            self._log_start = log.tell()
            self._child = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        if self._watchdog is not None:
            self._watchdog.watch_process_group(self._child.pid)

    def is_running(self) -> bool:
        """See `Process`."""
        return self._child is not None and self._child.poll() is None

    def pid(self) -> int | None:
        """See `Process`."""
        return self._child.pid if self._child is not None and self.is_running() else None

    def exit_code(self) -> int | None:
        """See `Process`."""
        return None if self._child is None else self._child.poll()

    def last_words(self) -> str:
        """See `Process`."""
        with suppress(FileNotFoundError), self.log_file.open("rb") as file:
            file.seek(self._log_start)
            if words := last_line(file.read().decode(errors="replace")):
                return words
        return f"it wrote nothing to {self.log_file}"

    def signal(self, number: signal.Signals) -> bool:
        """See `Process`. The children get it too."""
        pid = self.pid()
        if pid is not None:
            with suppress(ProcessLookupError):
                os.killpg(pid, number)  # not reaped yet, so the pid cannot have been reused
        return pid is not None

    async def wait_ended(self, limit_s: float) -> bool:
        """See `Process`."""
        with trio.move_on_after(limit_s):
            while self.is_running():
                await trio.sleep(POLL_S)
        return not self.is_running()


@dataclass(frozen=True, eq=False)
class Member:
    """One server of a `System`.

    It must listen on `port`, at 127.0.0.1. The other members and the clients must use `proxy_port`, which leads there
    through a network that can fail. If it needs several ports, `ports` and `proxy_ports` have all of them.
    """

    name: str
    folder: Path
    """The folder for the member's data. Its content is kept across restarts."""
    process: Process
    ports: Sequence[int] = ()
    proxy_ports: Sequence[int] = ()
    group: int = 0
    """Members with the same number replicate the same data."""

    @property
    def port(self) -> int:
        """The first of `ports`."""
        return self.ports[0]

    @property
    def proxy_port(self) -> int:
        """The first of `proxy_ports`."""
        return self.proxy_ports[0]


class ServerClient(Protocol):
    """A client of a key/value store. An exception means that nobody knows whether the call took effect."""

    def get(self, key: str) -> Any:
        """Return the value of `key` as text, or None if the key does not exist."""
        ...

    def put(self, key: str, value: str) -> Any:
        """Store `value` under `key`. Once this returns, the value must never be lost."""
        ...


class System:
    """Servers that `shardkv chaos` starts, crashes and checks. Write a subclass with `command` and `client`.

    A method without `async` runs in a thread, so it may block. A method with `async` runs in Trio's event loop.
    """

    size: int = 1
    """How many members there are."""
    ports_each: int = 1
    """How many ports a member needs."""
    network_faults: bool = True
    """Set this to False if a member cannot listen on one port and be known to the others under another. Then only
    processes and disks fail."""
    model: Model | None = None
    """What the members keep if it is not a key/value store, for example `CounterModel()`. The clients then have the
    methods in `operations`, instead of `get` and `put`."""
    operations: Mapping[str, Sequence[Any]] = {}
    """For a `model`: the names of the operations, each with the values that it can take, as in
    `{"add": [1, 2], "read": []}`. The clients are called with a key and, if there are any, one of the values:
    `add(key, 2)`."""
    objects: int = 16
    """For a `model`: how many objects are used at a time. Each key is one. With 1, the key is always the same."""
    members: Sequence[Member] = ()
    """All members. Set before the first method is called."""
    checked: str = ""
    """What `check` has compared, for the report."""

    def command(self, member: Member) -> Sequence[str | Path | int]:
        """The command that runs a member. It is the same for the first start and for each later one. It runs in the
        current folder, and must not go into the background."""
        raise NotImplementedError(f"{type(self).__name__} needs a method `command`")

    def client(self, member: Member) -> Any:
        """Connect a client to this member. Return an object with `get(key)` and `put(key, value)`; see
        `ServerClient`. After an exception a new client is connected."""
        raise NotImplementedError(f"{type(self).__name__} needs a method `client`")

    def ready(self) -> bool | Awaitable[bool]:
        """Whether all members work together again after a fault. An exception means that they do not, yet. By default,
        each member must listen on its first port."""
        return all(is_listening(member.port) for member in self.members)

    def leader(self, members: Sequence[Member]) -> Any:
        """Which of these members leads. All of them are running. None if there is no leader, or if you do not know.

        A fault that is aimed at the leader hits any member if this method names none within five seconds, and the
        report says how often that happened. If it never names one, the run is `incomplete`. Without this method, a
        system of several members cannot ask for `kill-leader` or `pause-leader` by name.
        """
        return None

    async def start(self, member: Member) -> None:
        """Start a member, and wait until it listens on its first port."""
        process = member.process
        assert isinstance(process, ServerProcess)
        process.start(self.command(member))
        with trio.move_on_after(LISTEN_TIMEOUT_S):
            while not is_listening(member.port):
                if not process.is_running():
                    raise ProcessError(f"{member.name} ended, exit code {process.exit_code()}: {process.last_words()}")
                await trio.sleep(POLL_S)
            return
        raise ProcessError(f"{member.name} does not listen on port {member.port} after {LISTEN_TIMEOUT_S:.0f} s")

    def stop(self, member: Member) -> Any:
        """Ask a member to end, in good order. By default with SIGTERM."""
        member.process.signal(signal.SIGTERM)

    def kill(self, member: Member) -> Any:
        """End a member at once, like a crash. By default with SIGKILL."""
        member.process.signal(signal.SIGKILL)

    def check(self) -> Any:
        """Called once at the end, when all faults are over. Return a list of what is wrong, as text."""
        return []


_user_call_limiter = trio.CapacityLimiter(inf)  # a call that hangs must not keep others waiting


async def call_user_function(function: Callable[..., Any], *args: Any) -> Any:
    """Call a user's `function` with `args`, and return its result. A function that is not async runs in a thread, which
    is abandoned if the call is cancelled."""
    if iscoroutinefunction(function):
        return await function(*args)
    return await trio.to_thread.run_sync(function, *args, abandon_on_cancel=True, limiter=_user_call_limiter)


class NoSystem(ValueError):
    """There is no such class, or it is not a `System`. The text says what is wrong."""


def load_system(name: str) -> type[System]:
    """The class that "MODULE:CLASS" names. Modules are also looked for in the current folder. Raises `NoSystem`."""
    module, _, attribute = name.partition(":")
    if str(Path.cwd()) not in sys.path:
        sys.path.insert(0, str(Path.cwd()))
    try:
        found = getattr(import_module(module), attribute or "System")
    except (ImportError, AttributeError, ValueError) as error:
        raise NoSystem(f"{name}: {error}; write MODULE:CLASS, such as my_server:MyServer") from error
    if not isinstance(found, type) or not issubclass(found, System):
        raise NoSystem(f"{name} is not a subclass of shardkv.testing.System")
    return found
