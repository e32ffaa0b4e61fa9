"""`shardkv lock`: run a command while holding a distributed lock, so that only one such command runs at a time across
all machines."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
import trio

from shardkv.errors import LockLost
from shardkv.tools.cli.common import argument_bytes, json_option, location_options
from shardkv.tools.cli.data import has_embedded_store, run_with_client
from shardkv.tools.cluster.processes import open_pidfd
from shardkv.tools.common.failure import EXIT_UNREACHABLE, EXIT_USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.client.api import Client

MIN_LOCK_WAIT_S = 1.0
"""The minimum timeout for acquiring the lock, which gives the cluster time to answer. It does not apply to `--wait 0`,
which tries once."""
GRACE_FRACTION_OF_TTL = 1 / 12
"""The fraction of the lock's ttl that the command gets to exit after the lock is lost. It is then killed, just before
someone else can acquire the lock (see `shardkv.client.lock.SAFE_TTL_FRACTION`)."""
CHILD_EXIT_POLL_INTERVAL_S = 0.02
"""The interval for polling whether the command has exited after SIGTERM."""
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT, signal.SIGQUIT)
KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
"""The signals that a terminal generates from the keyboard. It sends them to the child command too, so they need no
forwarding there."""
EXIT_CANNOT_RUN, EXIT_COMMAND_NOT_FOUND = 126, 127
"""Exit codes for a command that did not start. Shells use the same."""
_PR_SET_PDEATHSIG = 1  # the prctl(2) option that signals a child when its parent dies


@click.command()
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
    SIGTERM and then with SIGKILL. Signals are passed on to the command.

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

    async def work(kv: Client) -> int:
        held = kv.lock(argument_bytes(name), ttl, deadline_s=max(wait, MIN_LOCK_WAIT_S) if wait else wait)
        code = None
        try:
            async with held:
                token = held.token
                code = await _run_child_command(
                    command, {**os.environ, "SHARDKV_LOCK_TOKEN": str(token)}, GRACE_FRACTION_OF_TTL * ttl
                )
        except LockLost:
            if code is None:
                fail(f"the lock {name!r} was lost, so the command was ended", EXIT_UNREACHABLE)
            warn(f"the lock {name!r} was lost when the command ended")
        assert code is not None
        if as_json:
            click.echo(json.dumps({"name": name, "token": token, "exit_code": code}), err=True)
        return code

    sys.exit(run_with_client(folder, connect, None, work))


async def _run_child_command(command: Sequence[str], environment: dict[str, str], grace_s: float) -> int:
    """Run `command` as a child process, forward signals to it, and return its exit code as a shell would.

    If this task is cancelled, the child gets SIGTERM, and SIGKILL after `grace_s`.
    """
    # Without a terminal, the command leads a process group. So signals also reach the processes that it has started.
    alone = not sys.stdin.isatty()
    prctl = ctypes.CDLL(None).prctl
    # What is ignored here, as SIGHUP under nohup, stays ignored, and the command inherits that.
    passed_on = [number for number in FORWARDED_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
    with trio.open_signal_receiver(*passed_on) as signals:
        try:
            child = subprocess.Popen(
                command,
                env=environment,
                process_group=0 if alone else None,
                preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM),
            )
        except OSError as error:
            warn(f"{command[0]}: {error.strerror}")
            return EXIT_COMMAND_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_CANNOT_RUN

        def send(number: int) -> bool:
            """Send signal `number` to the child, or to its process group. Return False if no such process exists any
            more."""
            child.poll()
            try:
                (os.killpg if alone else os.kill)(child.pid, number)
            except ProcessLookupError:
                return False
            return True

        async def pass_on() -> None:
            async for number in signals:
                if alone or number not in KEYBOARD_SIGNALS:
                    send(number)

        ended = open_pidfd(child.pid)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pass_on)
                await trio.lowlevel.wait_readable(ended)
                nursery.cancel_scope.cancel()
        finally:
            os.close(ended)
            if child.poll() is None:
                send(signal.SIGTERM)
                with trio.CancelScope(shield=True, deadline=trio.current_time() + grace_s):
                    while send(0):
                        await trio.sleep(CHILD_EXIT_POLL_INTERVAL_S)
                send(signal.SIGKILL)
    code = child.wait()
    return code if code >= 0 else 128 - code
