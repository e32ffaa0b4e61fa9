"""Exceptions of hosts that react to a sweep's fault after the test has returned.

By then the test may have closed a file or a channel that they use. So only a network error or a failed
`assert` fails the run. No class tells the other exceptions apart: a closed file raises `ValueError`, as does a parser
that meets half a message.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from shardkv.tools.testkit.world.base.current import HostDown
from shardkv.tools.testkit.world.base.network_errors import is_from_network, leaf_errors
from shardkv.tools.testkit.world.sweeps.sweep_run import SweepRun

NEVER_EXCUSED = (AssertionError, trio.Cancelled, HostDown, KeyboardInterrupt, GeneratorExit)


async def run_excusing_test_end_errors(run: SweepRun, host: str, program: Callable[[], Awaitable[object]]) -> None:
    """Run a host's program, and turn an exception that the test's end may have caused into a remark."""
    __tracebackhide__ = True
    try:
        await program()
    except BaseException as error:  # tidy: `pytest.fail` raises no `Exception`
        if not run.hosts_are_reacting:
            raise
        if is_from_network(error) or not excuse_late_error(run, host, error):
            raise


def excuse_late_error(run: SweepRun, host: str, error: BaseException) -> bool:
    """Turn `error`, which `host` has raised after the test returned, into a remark. Return False if it must not be."""
    members = leaf_errors(error)
    if any(isinstance(member, NEVER_EXCUSED) for member in members):
        return False
    run.late_remark = run.late_remark or (
        f"{host} raised {members[0]!r:.200} after the test had returned "
        "(to make that a failure, wait a moment before the test ends)"
    )
    return True
