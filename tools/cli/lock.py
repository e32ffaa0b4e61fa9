"""`shardkv lock`: run a command while holding a distributed lock, so that only one such command runs at a time across
all machines."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import click
import trio

from shardkv.errors import LockLost
from shardkv.tools.cli import lock_guard
from shardkv.tools.cli.common import argument_bytes, json_option, location_options
from shardkv.tools.cli.data import has_embedded_store, run_with_client
from shardkv.tools.common.failure import EXIT_UNREACHABLE, EXIT_USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.client.api import Client
    from shardkv.client.lock import Lock

MIN_LOCK_WAIT_S = 1.0
"""The minimum timeout for acquiring the lock, which gives the cluster time to answer. It does not apply to `--wait 0`,
which tries once."""
GRACE_FRACTION_OF_TTL = 1 / 12
"""The fraction of the lock's ttl that the command gets to exit after the lock is lost. It is then killed, just before
someone else can acquire the lock (see `shardkv.client.lock.SAFE_TTL_FRACTION`)."""
RENEWAL_POLL_FRACTION_OF_TTL = 1 / 50
"""The fraction of the lock's ttl within which the guard learns of a renewal."""
EXIT_CANNOT_RUN, EXIT_COMMAND_NOT_FOUND = 126, 127
"""Exit codes for a command that did not start. Shells use the same."""
_SI_KERNEL = 0x80  # the `si_code` of a signal that a terminal has sent
_SIGSET_BYTES = 128


class _WrapperCommand(click.Command):
    """A command whose own options end at its second argument, where the command to run begins."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put the missing `--` into `args`, and parse them. Click can end the options only at the first argument."""
        options = [one for one in self.params if isinstance(one, click.Option) and not one.is_flag]
        with_value = {name for option in options for name in option.opts}
        words, has_name = enumerate(args), False
        for at, word in words:
            if word == "--":
                if not has_name and args[at + 2 : at + 3] == ["--"]:  # one before the name, and one before the command
                    return super().parse_args(ctx, [*args[: at + 2], *args[at + 3 :]])
                break
            if word in with_value:
                next(words, None)
            elif word == "-" or not word.startswith("-"):
                if has_name:
                    return super().parse_args(ctx, [*args[:at], "--", *args[at:]])
                has_name = True
        return super().parse_args(ctx, args)


@click.command(cls=_WrapperCommand)
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    type=click.FloatRange(min=1),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="The lock expires this long after its holder crashes or becomes unreachable.",
)
@click.option(
    "--wait",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Give up if the lock is not free after this time, but not before one second. With 0, try once.  "
    "[default: wait forever]",
)
@location_options
@json_option
def lock(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    folder: Path,
    connect: str | None,
    as_json: bool,
) -> None:
    """Run COMMAND while holding the lock NAME. Other commands under this lock wait, on all machines that use the
    cluster.

    The exit code is that of the command; 128 + N if signal N ended it; 127 if there is no such command, and 126 if it
    cannot be run. If the lock is lost, for example because the network is down, the command is ended, first with
    SIGTERM and then with SIGKILL. So are the processes that it has started, and the same happens if `shardkv lock` is
    killed. Other signals are passed on to all of them, and the lock is then held until the last one has ended.

    Options of `shardkv lock` stand before COMMAND. All words after it belong to the command.

    The command gets a fencing token in SHARDKV_LOCK_TOKEN: a number that increases with each holder of the lock.

    \b
    Example: shardkv lock backup --ttl 60 -- ./backup.sh
             shardkv lock backup --wait 0 -- ./backup.sh

    Exit code 3: the lock was not free in time, or was lost.
    --json: name, token, exit_code, on standard error at the end.
    """
    from shardkv.wire.limits import MAX_TTL_MS

    if ttl > MAX_TTL_MS / 1000:
        fail(f"--ttl {ttl:g}: this is too long", EXIT_USAGE)
    if connect is None and has_embedded_store(folder):
        fail(f"{folder}: a lock needs a cluster. On a single machine, flock(1) does the same", EXIT_USAGE)

    async def work(kv: Client) -> _Outcome:
        held = kv.lock(argument_bytes(name), ttl, deadline_s=max(wait, MIN_LOCK_WAIT_S) if wait else wait)
        outcome = _Outcome()
        try:
            async with held:
                outcome.token = held.token
                await _run_guarded(command, held, ttl, signals, outcome)
        except LockLost:
            if outcome.was_ended is False:
                fail(
                    f"the lock {name!r} was lost, so the command may not have run alone. "
                    f"Its exit code was {outcome.exit_code}",
                    EXIT_UNREACHABLE,
                )
        if outcome.was_ended is None:
            fail("the process that guards the command has died, so the command was ended", EXIT_UNREACHABLE)
        if outcome.was_ended:
            fail(f"the lock {name!r} was lost, so the command was ended", EXIT_UNREACHABLE)
        return outcome

    with _SignalRelay().running() as signals:
        outcome = run_with_client(folder, connect, None, work)
    if as_json:
        click.echo(json.dumps({"name": name, "token": outcome.token, "exit_code": outcome.exit_code}), err=True)
    if outcome.returncode == -signal.SIGINT and signals.saw_ctrl_c:
        # After Ctrl-C, bash goes on with its script unless the program that it waits for dies of that signal.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    sys.exit(outcome.exit_code)


@dataclass
class _Outcome:
    """What has become of the command."""

    token: int = 0
    returncode: int = 0
    was_ended: bool | None = None
    """Whether the guard had to end the command. None if the guard has not said."""

    @property
    def exit_code(self) -> int:
        """The exit code as a shell shows it."""
        return self.returncode if self.returncode >= 0 else 128 - self.returncode


class _SignalRelay:
    """The receiver of the signals that the command should get. Without a guard, they have their usual effect.

    A command has already got what the terminal has sent, and a second Ctrl-C would interrupt its cleanup. Python's
    handlers are not told who has sent a signal. So the signals are blocked, and a thread fetches them.
    """

    def __init__(self) -> None:
        self.saw_ctrl_c = False
        self.blocked_before = sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))
        self.mutex = threading.RLock()
        """Held to fetch signals, to set `guard`, and to send to it."""
        self.guard: lock_guard.Channel | None = None
        self._numbers = lock_guard.forwarded_signals()

    @contextmanager
    def running(self) -> Iterator[_SignalRelay]:
        """Receive signals during the block. Enter it before any thread starts, so that all inherit the signal mask."""
        libc, mask = ctypes.CDLL(None, use_errno=True), ctypes.create_string_buffer(_SIGSET_BYTES)
        for number in self._numbers:
            libc.sigaddset(mask, number)
        if (pending := libc.signalfd(-1, mask, os.O_CLOEXEC)) < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        stopped, stop = os.pipe()

        def relay() -> None:
            while stopped not in select.select([pending, stopped], [], [])[0]:
                self.send()

        signal.pthread_sigmask(signal.SIG_BLOCK, self._numbers)
        thread = threading.Thread(target=relay, name="signals", daemon=True)
        thread.start()
        try:
            yield self
        finally:
            os.close(stop)
            thread.join()
            os.close(stopped)
            os.close(pending)
            signal.pthread_sigmask(signal.SIG_SETMASK, self.blocked_before)

    def send(self, *message: object) -> None:
        """Deal with the signals that have arrived. Then send `message` to the guard, if one is given."""
        with self.mutex:
            while (info := signal.sigtimedwait(self._numbers, 0)) is not None:  # type: ignore[attr-defined, unused-ignore]
                if self.guard is None:
                    signal.pthread_sigmask(signal.SIG_UNBLOCK, [info.si_signo])
                    signal.raise_signal(info.si_signo)
                    signal.pthread_sigmask(signal.SIG_BLOCK, [info.si_signo])
                    continue
                # A terminal that hangs up signals only the session's leader, which may be this process.
                is_from_keyboard = info.si_code == _SI_KERNEL and info.si_signo in (signal.SIGINT, signal.SIGQUIT)
                self.saw_ctrl_c |= is_from_keyboard and info.si_signo == signal.SIGINT
                self.guard.send("signal", info.si_signo, is_from_keyboard)
            if message and self.guard is not None:
                self.guard.send(*message)


async def _run_guarded(
    command: Sequence[str], held: Lock, ttl: float, signals: _SignalRelay, outcome: _Outcome
) -> None:
    """Have a guard run `command`, and fill in `outcome`. If this task is cancelled, the guard ends the command first."""
    hold, grace_s = held._hold, GRACE_FRACTION_OF_TTL * ttl
    assert hold is not None

    def held_until() -> float:
        moment, left_s = lock_guard.now(), hold.left_s()
        return moment + left_s if left_s else 0.0  # after a suspend, a lost lock may have expired long ago

    orphans = lock_guard.CommandProcesses()
    ours, theirs = socket.socketpair()
    with ours:
        guard = lock_guard.Channel(ours)
        with theirs, signals.mutex:
            # The command is not among the arguments, so that `pkill -f COMMAND` spares the guard.
            theirs.set_inheritable(True)
            process = subprocess.Popen(
                [sys.executable, "-P", "-S", lock_guard.__file__, str(theirs.fileno())],
                env={**os.environ, "SHARDKV_LOCK_TOKEN": str(outcome.token), **dict([orphans.mark])},
                close_fds=False,  # the caller's descriptors are for the command, as in `cat <(echo hi)`
            )
            theirs.close()
            guard.send("start", command, signals.blocked_before, grace_s, held_until())
            signals.guard = guard
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_report_renewals, signals, held_until, RENEWAL_POLL_FRACTION_OF_TTL * ttl)
                await _follow_guard(guard, command[0], signals, outcome)
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                ours.shutdown(socket.SHUT_WR)
                process.send_signal(signal.SIGCONT)  # somebody may have stopped it
                await _follow_guard(guard, command[0], signals, outcome)
                process.wait()
                if outcome.was_ended is None:  # the guard has died, and this process has inherited its children
                    await trio.to_thread.run_sync(orphans.end, lock_guard.now() + grace_s)
            with signals.mutex:
                signals.guard = None


async def _report_renewals(signals: _SignalRelay, held_until: Callable[[], float], interval_s: float) -> None:
    reported = 0.0
    while True:
        if (until := held_until()) > reported + interval_s:
            signals.send("until", until)
            reported = until
        await trio.sleep(interval_s)


async def _follow_guard(guard: lock_guard.Channel, program: str, signals: _SignalRelay, outcome: _Outcome) -> None:
    """Act on the guard's messages until it has ended."""
    while not guard.is_closed:
        await trio.lowlevel.wait_readable(guard.socket)
        for message in guard.receive():
            match message:
                case ["exited", returncode]:
                    outcome.returncode = returncode
                    signals.send("finish")
                case ["failed", number]:
                    warn(f"{program}: {os.strerror(number)}")
                    outcome.returncode = EXIT_COMMAND_NOT_FOUND if number == errno.ENOENT else EXIT_CANNOT_RUN
                case ["waiting", pids]:
                    warn(
                        "the lock is held until the other processes of the command end. "
                        f"To end them now: kill -9 {' '.join(map(str, pids))}"
                    )
                case ["done", was_ended]:
                    outcome.was_ended = was_ended
