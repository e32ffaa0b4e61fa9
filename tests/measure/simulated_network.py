"""How fast simulated networks are, in processor time: `python -m tests.measure.simulated_network`.

Requests with httpx to h11 and to hypercorn, and what a second of an idle world costs: ten hosts with open connections that
are probed every ten seconds, and a task on each that sleeps a second at a time.
"""

from __future__ import annotations

import resource
import socket
from collections.abc import Awaitable, Callable

import httpx
import trio

from shardkv.tools.simnet import World
from tests.tools.simnet.test_programs import answer, web


def processor_s() -> float:
    """In a world, the clocks of the module `time` are virtual."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


REQUESTS = 3000
IDLE_S = 3000


async def requests(world: World) -> None:
    """One after another, on one connection."""
    world.host("h11", trio.serve_tcp, answer, 8000)
    world.host("hypercorn", web)
    for name, path in (("h11", "/"), ("hypercorn", "/slow?s=0")):
        async with httpx.AsyncClient(base_url=f"http://{name}:8000") as client:
            await client.get(path)
            began = processor_s()
            for _ in range(REQUESTS):
                await client.get(path)
            print(f"httpx and {name}: {REQUESTS / (processor_s() - began):,.0f} requests per second")


async def idle(world: World) -> None:
    """Nothing but time passes."""

    async def ticks() -> None:
        while True:
            await trio.sleep(1)

    async def silent(stream: trio.SocketStream) -> None:
        await stream.receive_some()

    streams = []
    for number in range(10):
        world.host(f"host-{number}", trio.serve_tcp, silent, 7).add(ticks)
        streams.append(await trio.open_tcp_stream(f"host-{number}", 7))
        streams[-1].setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        streams[-1].setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 10)
    began = processor_s()
    await trio.sleep(IDLE_S)
    print(f"an idle world: {IDLE_S / (processor_s() - began):,.0f} virtual seconds per second")


def main() -> None:
    """Measure both."""
    measured: tuple[Callable[[World], Awaitable[None]], ...] = (requests, idle)
    for one in measured:
        world = World()
        world.run(one, world)
    began = processor_s()
    for seed in range(50):
        World(seed).run(trio.sleep, 0)
    print(f"an empty world: {(processor_s() - began) / 50 * 1000:.1f} ms")


if __name__ == "__main__":
    main()
