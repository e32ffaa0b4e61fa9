"""To test your own library, copy this file and `trial.py`, and change `serve` and `connect`."""

import asyncio
from contextlib import asynccontextmanager, closing

import echo
import pytest
from trial import Trial


async def serve(handlers):
    async def handle(reader, writer):
        handlers.add(writer)
        try:
            await echo.answer(reader, writer)
        finally:
            handlers.remove(writer)

    await asyncio.start_server(handle, "0.0.0.0", 7)


@asynccontextmanager
async def connect():
    async def call(number):
        return int(await client.echo(b"%d" % number))

    with closing(echo.Client("server", 7)) as client:
        yield call


@pytest.mark.sim_sweep(kinds=["cancel"])
async def test_a_cancellation_at_every_step(world):
    await Trial(world, serve, connect).run()


@pytest.mark.sim_sweep("server", kinds=["connections"])
async def test_a_broken_connection_at_every_packet(world):
    await Trial(world, serve, connect).run()


@pytest.mark.sim_sweep("server", kinds=["reset", "kill", "pause"])
async def test_calls_end_without_a_deadline(world):
    await Trial(world, serve, connect).run(deadlines=False)


async def test_random_faults(world):
    # The faults spare the client's host, because a restart would hide what the client has leaked.
    await Trial(world, serve, connect).run(lambda: world.inject_faults(60, hosts=["server"], kinds="all"))
