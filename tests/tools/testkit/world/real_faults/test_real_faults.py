"""Each kind of fault breaks the same programs in a sweep as in reality. `-m long -s` prints the real counts."""

import asyncio
from contextlib import suppress
from random import Random

import pytest
import trio

from shardkv.testing import HostCrashed
from tests.support.inner_pytest import run_sweep
from tests.tools.testkit.world.real_faults import loopback
from tests.tools.testkit.world.real_faults.programs import CLIENTS, HANDLERS, LINE, NETWORK, Setting, echo

PROGRAMS = CLIENTS | HANDLERS
TRIES = 300


def kinds_for(name):
    return ("cancel", "reset", "kill", "pause") if name in CLIENTS else ("reset", "kill")


async def simulate_client(world, program):
    world.host("peer", trio.serve_tcp, echo, 7)
    await world.host("client", backend=program.backend).run(
        program.function, Setting(("peer", 7), world.cancellable, 30)
    )


async def simulate_handler(world, program):
    async def serve():
        try:
            await trio.serve_tcp(program.function, 7)
        except ExceptionGroup as errors:
            raise AssertionError("the server has died") from errors

    async def visit():
        async with await trio.open_tcp_stream("server", 7) as stream:
            await stream.send_all(LINE)
            await stream.send_eof()
            while await stream.receive_some():
                pass

    server = world.host("server", backend=program.backend)
    if program.backend == "trio":
        server.add(serve)
    else:
        server.add(asyncio.start_server, program.function, "0.0.0.0", 7)
    with suppress(HostCrashed, *NETWORK):
        await world.host("peer").run(visit)
    await trio.sleep(1)
    assert not server.unhandled_errors()


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_sweep_finds_the_faults_that_break_a_program(name) -> None:
    simulate = simulate_client if name in CLIENTS else simulate_handler
    sweep = run_sweep(simulate, PROGRAMS[name], hosts=["peer"], kinds=kinds_for(name), most_failures=None)
    assert sweep.is_exhaustive, sweep.summary()
    assert {play.cuts[0].loss for play, _ in sweep.failures} == PROGRAMS[name].broken_by


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_same_faults_break_it_on_real_sockets(name) -> None:
    run = loopback.run_client if name in CLIENTS else loopback.run_handler
    failures = dict.fromkeys(kinds_for(name), 0)
    for kind in failures:
        for seed in range(TRIES):
            try:
                run(PROGRAMS[name], kind, Random(seed))
            except (AssertionError, *NETWORK):
                failures[kind] += 1
    print(f"{name}: of {TRIES} tries each, these failed: {failures}")  # noqa: T201
    assert {kind for kind, count in failures.items() if count} == PROGRAMS[name].broken_by
