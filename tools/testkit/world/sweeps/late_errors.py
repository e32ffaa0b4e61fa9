"""Exceptions of hosts that react to a sweep's fault after the test has returned.

By then the test may have closed a file or a channel that they use. So only a network error fails the run.
"""

from __future__ import annotations

import errno
import socket
import ssl
from asyncio import IncompleteReadError
from collections.abc import Awaitable, Callable

import trio

from shardkv.tools.testkit.world.base.current import HostDown
from shardkv.tools.testkit.world.sweeps.sweep_run import SweepRun

NETWORK_ERRORS = (ConnectionError, IncompleteReadError, socket.gaierror, ssl.SSLError)
"""The exception classes that count as network errors.

`trio.BrokenResourceError` is not listed, because memory channels raise it too. It counts only if its cause is a network
error.
"""
NETWORK_ERRNOS = (errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTUNREACH, errno.ENETUNREACH)
TASK_ENDING_EXCEPTIONS = (trio.Cancelled, HostDown, KeyboardInterrupt, GeneratorExit)


async def run_excusing_test_end_errors(run: SweepRun, host: str, program: Callable[[], Awaitable[object]]) -> None:
    """Run a host's program, and turn an exception that the test's end may have caused into a remark."""
    __tracebackhide__ = True
    try:
        await program()
    except BaseException as error:  # tidy: `pytest.fail` raises no `Exception`
        if not run.hosts_are_reacting:
            raise
        members = _leaf_errors(error)
        if any(isinstance(member, TASK_ENDING_EXCEPTIONS) for member in members) or _is_from_network(error, set()):
            raise
        run.late_remark = run.late_remark or (
            f"{host} raised {members[0]!r:.200} after the test had returned "
            "(to make that a failure, wait a moment before the test ends)"
        )


def _leaf_errors(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [member for inner in error.exceptions for member in _leaf_errors(inner)]
    return [error]


def _is_from_network(error: BaseException | None, seen: set[int]) -> bool:
    if error is None or id(error) in seen:  # causes can form a cycle
        return False
    seen.add(id(error))
    if isinstance(error, NETWORK_ERRORS) or (isinstance(error, OSError) and error.errno in NETWORK_ERRNOS):
        return True
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return any(_is_from_network(inner, seen) for inner in (error.__cause__, *members))
