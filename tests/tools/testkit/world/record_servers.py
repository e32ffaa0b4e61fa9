"""A server that stores records in a file or a directory, on Trio or asyncio, with a choice of durability bugs."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import trio

NO_DIRECTORY_SYNC, TRUSTS_ITS_FILES, EARLY_RETRY = BUGS = ("no-directory-sync", "trusts-its-files", "early-retry")


def sync(*paths):
    for path in paths:
        fd = os.open(path, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)


def records_in(folder):
    return {line for path in folder.iterdir() for line in path.read_bytes().splitlines(True)}


class Store:
    def __init__(self, layout, bug, lock, in_thread):
        self.layout, self.bug, self.lock, self.in_thread = layout, bug, lock, in_thread
        self.directory = [] if bug == NO_DIRECTORY_SYNC else ["."]
        self.seen = records_in(Path())
        if bug != TRUSTS_ITS_FILES:
            sync(*Path().iterdir(), *self.directory)

    async def put(self, record):
        if self.bug == EARLY_RETRY and record in self.seen:
            return
        async with self.lock:
            if record not in self.seen:
                path = Path("log" if self.layout == "file" else record[:2].decode())
                with path.open("ab") as file:
                    file.write(b"\n" + record)  # the first byte ends a torn record
                self.seen.add(record)
                await self.in_thread(sync, path, *self.directory)


async def serve_on_trio(layout, bug):
    async def answer(stream):
        with suppress(trio.BrokenResourceError):
            record = b""
            async for data in stream:
                if (record := record + data).endswith(b"\n"):
                    await store.put(record)
                    await stream.send_all(b"+")

    store = Store(layout, bug, trio.Lock(), trio.to_thread.run_sync)
    await trio.serve_tcp(answer, 7)


async def serve_on_asyncio(layout, bug):
    async def answer(reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            await store.put(await reader.readuntil())
            writer.write(b"+")
        writer.close()

    store = Store(layout, bug, asyncio.Lock(), asyncio.to_thread)
    await (await asyncio.start_server(answer, "0.0.0.0", 7)).serve_forever()


async def send(record):
    while True:
        with trio.move_on_after(20), suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream("server", 7) as stream:
                await stream.send_all(record)
                if await stream.receive_some():
                    return
        await trio.sleep(0.1)


async def keeps_records(world, bug="", backend="trio", layout="file", records=(b"r1\n",), crashes=True):
    host = world.host("server", serve_on_trio if backend == "trio" else serve_on_asyncio, layout, bug, backend=backend)
    for record in records:
        await send(record)
    await trio.sleep(0.1)  # so that only a long wait for a sync loses anything
    if crashes:
        host.crash()
    assert records_in(host.folder) >= set(records)
