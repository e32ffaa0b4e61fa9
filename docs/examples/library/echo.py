"""A small library to test: a server that echoes lines, and a client whose callers share one connection."""

import asyncio
from contextlib import suppress

IDLE_S = 60


async def answer(reader, writer):
    with suppress(OSError):  # not only ConnectionError: an unreachable host raises a plain OSError
        while line := await asyncio.wait_for(reader.readline(), IDLE_S):
            writer.write(line)
    writer.close()


class Client:
    def __init__(self, host, port):
        self.address, self.lock, self.connection = (host, port), asyncio.Lock(), None

    async def echo(self, line):
        async with self.lock:
            reader, writer = self.connection = self.connection or await asyncio.open_connection(*self.address)
            try:
                writer.write(line + b"\n")
                return (await reader.readuntil(b"\n"))[:-1]
            except BaseException:  # also if it is cancelled, or the next call would get this one's reply
                self.close()
                raise

    def close(self):
        if self.connection is not None:
            self.connection[1].close()
            self.connection = None
