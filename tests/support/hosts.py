"""Run programs on a simulated host, crash it, and read what is left of its files."""

from __future__ import annotations

import os
from collections.abc import Callable

import h11
import trio

from shardkv.testing import Host, World


def files_after_crash(write: Callable[[], None], seed: int = 1) -> tuple[dict[str, bytes], World]:
    """What is in a host's folder when it is up again after a crash."""
    found: dict[str, bytes] = {}

    async def main() -> None:
        host = world.host("a")
        await host.run(trio.to_thread.run_sync, write)
        host.crash()
        host.start()
        found.update(host_files(host))

    world = World(seed)
    world.run(main)
    return found, world


def host_files(host: Host) -> dict[str, bytes]:
    return {str(path.relative_to(host.folder)): path.read_bytes() for path in host.folder.rglob("*") if path.is_file()}


def crash_outcomes(write: Callable[[], None]) -> set[tuple[tuple[str, bytes], ...]]:
    """What several seeds leave."""
    return {tuple(sorted(files_after_crash(write, seed)[0].items())) for seed in range(40)}


def sync_folder(path: str) -> None:
    folder = os.open(path, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)


def run_world(main, seed=1, **options):
    world = World(seed, **options)
    try:
        return world.run(main, world)
    finally:
        world.close()


def files_after_restart(program, *args, how="crash", **options):
    """The program runs, its host goes down, and it runs again. Returns the files then."""

    async def main(world):
        host = world.host("a", program, *args)
        await trio.sleep(1)
        getattr(host, how)()
        host.start()
        await trio.sleep(1)
        return host_files(host)

    return run_world(main, **options)


def fault_descriptions(program, kind="crash", seeds=4):
    async def main(world):
        world.host("a", program)
        await world.inject_faults(10, kinds=[kind], every_s=0.5, lasts_s=1)
        return [text for _, text in world._story]

    return [text for seed in range(seeds) for text in run_world(main, seed)]


async def serve_http(stream: trio.SocketStream) -> None:
    """Serve one HTTP connection with h11."""
    connection = h11.Connection(h11.SERVER)
    target = b""
    while True:
        match connection.next_event():
            case h11.NEED_DATA:
                connection.receive_data(await stream.receive_some())
            case h11.Request(target=target):
                pass
            case h11.EndOfMessage():
                body = b"you asked for " + target
                head = h11.Response(status_code=200, headers=[("content-length", str(len(body)))])
                parts = [connection.send(event) for event in (head, h11.Data(data=body), h11.EndOfMessage())]
                await stream.send_all(b"".join(part for part in parts if part))
                connection.start_next_cycle()
            case h11.ConnectionClosed():
                return
