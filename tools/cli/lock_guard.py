"""The guard of `shardkv lock`: the process that runs the command, and ends it before its lock can expire.

The *holder* is the process `shardkv lock`, which renews the lock. It can be killed or stopped at any moment, so the
guard is a separate process in a session of its own, where no signal for the holder's job reaches it. It runs this file
as a script, with the standard library only, so that it starts quickly.

At a terminal, the command stays in the holder's process group. Only one group can be in the foreground, and the command
must share the keyboard with a pager after it and with the script that called it. So its processes are found by descent:
see `CommandProcesses`. A signal that a program sends to that whole group can reach the command twice: directly, and
passed on by the holder. Without a terminal, the command leads a process group.

The holder sends these messages:

* `start`, with the arguments of `_Guard`.
* `until`, with the time on `now` until which the lock is certainly held.
* `signal`, with its number and whether the terminal has sent it to the holder's whole process group.
* `finish`, the answer to `exited`. All signals that came before the command's exit have been reported by then.

It closes its side to have the command ended, as the kernel does if the holder dies. The guard sends these:

* `exited`, with the command's `returncode`, or `failed`, with the `errno` of a command that did not start.
* `waiting`, with the ids of the processes that keep the lock held after the command's exit.
* `done`, with whether it had to end the command.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT, signal.SIGQUIT)
EXIT_POLL_INTERVAL_S = 0.02
"""The interval for polling whether the processes have exited after SIGTERM."""
CLOCK_CHECK_INTERVAL_S = 0.25
"""The guard's longest sleep. Timers stop while the machine is suspended, and nothing reports a `setsid`."""
QUIET_WAIT_S = 2.0
"""How long the guard waits for what a command has left running before it says so."""
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36  # options of prctl(2)


def now() -> float:
    """Return the time on a clock that all processes share, and that counts a suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)  # type: ignore[attr-defined, unused-ignore]


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals to pass on. One that is ignored, as SIGHUP under nohup, stays so, also in the command."""
    return [number for number in FORWARDED_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]


class Channel:
    """One end of the connection between the holder and the guard. A message is a JSON list on one line."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.is_closed = False
        """Whether the other side will send no more."""
        self._rest = b""

    def send(self, *message: object) -> None:
        """Send a message, or drop it if the other side is gone."""
        with suppress(ConnectionError):
            self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> list[list[Any]]:
        """Return the messages that have arrived, without waiting."""
        with suppress(BlockingIOError):
            with suppress(ConnectionResetError):  # the other side has ended without reading everything
                while data := self.socket.recv(1 << 16, socket.MSG_DONTWAIT):
                    self._rest += data
            self.is_closed = True
        *lines, self._rest = self._rest.split(b"\n")
        return [json.loads(line) for line in lines]


class CommandProcesses:
    """The descendants of this process from now on, except daemons, which have begun a session of their own.

    This process adopts orphans, so a process is found even if its parent has ended. If it has children already, as
    after `helper & exec shardkv lock`, it adopts their orphans too. Then a child counts only if it has `mark` in its
    environment, or has been found before.
    """

    def __init__(self) -> None:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
        self.command: subprocess.Popen[bytes] | None = None
        self._session, self._holders_group = os.getsid(0), os.getpgrp()
        self.mark = ("_SHARDKV_LOCK_HOLDER", str(os.getpid()))
        self._found: Collection[int] = ()
        self._has_other_children = False
        with suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # type: ignore[attr-defined, unused-ignore]
            self._has_other_children = True

    def reap(self) -> None:
        """Collect the children that have exited, and set the command's `returncode`."""
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if self.command is not None and self.command.returncode is None and child[0] == self.command.pid:
                    self.command.returncode = os.waitstatus_to_exitcode(child[1])

    def find(self) -> dict[int, int]:
        """Return the process group of each process, by its id.

        Zombies count. So the result is not empty if a process forks and exits during the search.
        """
        found: dict[int, int] = {}
        sessions = {self._session}
        if self.command is not None:
            sessions.add(self.command.pid)  # the command itself is never a daemon
            if self.command.returncode is None:  # /proc may hide it, if it runs as another user
                found[self.command.pid] = os.getpgid(self.command.pid)
        children: dict[int, dict[int, int]] = defaultdict(dict)
        for folder in Path("/proc").glob("[0-9]*"):  # tidy: these are processes, not files
            with suppress(OSError, ValueError):  # it has ended meanwhile
                parent, group, session = map(int, (folder / "stat").read_bytes().rpartition(b")")[2].split()[1:4])
                if session in sessions and (parent != os.getpid() or self._is_of_command(folder)):
                    children[parent][int(folder.name)] = group
        parents = [os.getpid()]
        while parents:
            generation = children.pop(parents.pop(), {})
            found |= generation
            parents += generation
        self._found = set(found)
        return found

    def _is_of_command(self, child: Path) -> bool:
        """Return whether the child with this directory in /proc belongs to the command."""
        if not self._has_other_children or int(child.name) in self._found:
            return True
        return "=".join(self.mark).encode() in (child / "environ").read_bytes().split(b"\0")

    def send(self, number: int, *, except_holders_group: bool = False) -> bool:
        """Send a signal to the processes, and wake those that are stopped. Return whether there are any."""
        found = self.find()
        # A signal for a whole group cannot miss a fork. But the holder's group also has processes of others.
        targets = [-group for group in set(found.values()) - {self._holders_group}]
        if not except_holders_group:
            targets += [pid for pid, group in found.items() if group == self._holders_group]
        for one in (number, signal.SIGCONT):
            for target in targets:
                with suppress(ProcessLookupError, PermissionError):  # another user's process can only be waited for
                    os.kill(target, one)
        return bool(found)

    def end(self, kill_at: float) -> None:
        """Send SIGTERM, and SIGKILL from the time `kill_at` on. Return when no process is left."""
        if now() < kill_at:
            self.send(signal.SIGTERM)
        while self.find() if now() < kill_at else self.send(signal.SIGKILL):
            time.sleep(EXIT_POLL_INTERVAL_S)
            self.reap()


def _has_terminal() -> bool:
    """Return whether this process has a controlling terminal, wherever its standard input comes from."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


class _Guard:
    """One run of a command. `blocked` is its signal mask, and `grace_s` its time between SIGTERM and SIGKILL."""

    def __init__(self, holder: Channel, command: Sequence[str], blocked: Sequence[int], grace_s: float) -> None:
        self._holder, self._command, self._blocked, self._grace_s = holder, command, blocked, grace_s
        self._processes = CommandProcesses()
        self._until = -math.inf
        self._was_signalled = self._may_finish = False

    def run(self, until: float, messages: list[list[Any]]) -> None:
        """Run the command, and report to the holder. `messages` are those that came together with `start`."""
        self._until = until
        if not self._is_held():
            self._holder.send("done", True)
            return
        wakeup, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer)
        handled = [*forwarded_signals(), signal.SIGCHLD]
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the command's exit code is dropped
        try:
            self._processes.command = command = self._start()
        except OSError as error:
            self._holder.send("failed", error.errno)
            self._holder.send("done", False)
            return
        os.setsid()  # only now, so that the command has the holder's terminal
        for number in handled:
            signal.signal(number, lambda number, frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
        is_complete = self._watch(command, wakeup, messages)
        if not is_complete:
            self._processes.end(min(now(), self._until) + self._grace_s)
        self._holder.send("done", not is_complete)

    def _start(self) -> subprocess.Popen[bytes]:
        prctl = ctypes.CDLL(None).prctl

        def prepare() -> None:
            prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM))  # in case the holder and the guard die together
            if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)

        group = None if _has_terminal() else 0
        return subprocess.Popen(self._command, close_fds=False, process_group=group, preexec_fn=prepare)

    def _is_held(self) -> bool:
        return not self._holder.is_closed and now() < self._until

    def _watch(self, command: subprocess.Popen[bytes], wakeup: int, messages: list[list[Any]]) -> bool:
        """Wait until the lock may be released, and return True. Return False if the command must be ended."""
        tell_at: float | None = None
        while True:
            for message in (*messages, *self._holder.receive()):
                self._obey(message)
            messages = []
            self._processes.reap()
            if command.returncode is not None and tell_at is None:
                self._holder.send("exited", command.returncode)
                tell_at = now() + QUIET_WAIT_S
            if self._may_finish and tell_at is not None:
                # A command that ends by itself may leave a daemon on purpose. But a shell ends at a signal, while the
                # program that it has started may still finish its work. A shell that traps signal N exits with 128 + N.
                code = command.returncode
                is_interrupted = self._was_signalled or code < 0 or 128 < code < 128 + signal.NSIG
                if not is_interrupted or not (left := self._processes.find()):
                    return True
                if now() >= tell_at:
                    self._holder.send("waiting", sorted(left))
                    tell_at = math.inf
            if not self._is_held():
                return False
            sleep_s = max(0.0, min(self._until - now(), CLOCK_CHECK_INTERVAL_S))
            if wakeup in select.select([wakeup, self._holder.socket.fileno()], [], [], sleep_s)[0]:
                for number in set(os.read(wakeup, 4096)) - {signal.SIGCHLD}:
                    self._obey(["signal", number, False])

    def _obey(self, message: list[Any]) -> None:
        match message:
            case ["until", until]:
                self._until = until
            case ["signal", number, is_from_terminal]:
                self._was_signalled = True
                self._processes.send(number, except_holders_group=is_from_terminal)
            case ["finish"]:
                self._may_finish = True


def _main(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as connection:
        connection.set_inheritable(False)  # in the command, it would hide the guard's death from the holder
        holder = Channel(connection)
        while not (messages := holder.receive()):
            if holder.is_closed:
                return
            select.select([connection], [], [])
        (_, command, blocked, grace_s, until), *later = messages
        _Guard(holder, command, blocked, grace_s).run(until, later)


if __name__ == "__main__":
    _main(int(sys.argv[1]))
