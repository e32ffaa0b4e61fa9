"""Twelve small servers, each with a classic mistake. With `wrong=False` each is its own correct twin.

All keep values under keys, and speak the same protocol (`serve`). `run_under_faults` writes to one of them under random
faults, and checks after each new connection that no acknowledged value is lost or damaged.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import zlib
from contextlib import closing, suppress
from pathlib import Path

import sniffio
import trio

from shardkv.testing import World

KINDS = ("crash", "crash", "crash", "kill", "slow-disk", "disk-full", "disk-error", "disk-error")
KEYS = (b"a", b"b")


def sync_folder():
    folder = os.open(".", os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def write_synced(path, data):
    with Path(path).open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def in_thread(function, *args):
    return (trio.to_thread.run_sync if sniffio.current_async_library() == "trio" else asyncio.to_thread)(
        function, *args
    )


class Store:
    """`save` returns when the value is safe. After an `OSError` the server calls `load` again."""

    def __init__(self, wrong):
        self.wrong = wrong

    async def put(self, key, value, answer):
        self.save(key, value)
        await answer()


# --- a file for each key
# -------------------------------------------------------------------------------------------------


class Files(Store):
    def load(self):
        return {key: path.read_bytes() for key in KEYS if (path := Path(key.decode())).exists()}

    def save(self, key, value):
        write_synced("new", value)
        Path("new").replace(key.decode())
        sync_folder()


class NoSyncOfTheFolder(Files):
    def save(self, key, value):
        write_synced("new", value)
        Path("new").replace(key.decode())
        if not self.wrong:
            sync_folder()


class RenameBeforeSync(Files):
    def save(self, key, value):
        with Path("new").open("wb") as file:
            file.write(value)
            file.flush()
            if not self.wrong:
                os.fsync(file.fileno())
            Path("new").replace(key.decode())
            with suppress(OSError):  # only a crash shows the mistake
                os.fsync(file.fileno())
        sync_folder()


class OverwriteInPlace(Files):
    async def put(self, key, value, answer):
        await in_thread(self.save, key, value)
        await answer()

    def save(self, key, value):
        write_synced(key.decode() if self.wrong else "new", value)
        if not self.wrong:
            Path("new").replace(key.decode())
        sync_folder()


class RemoveBeforeRename(Files):
    def save(self, key, value):
        write_synced("new", value)
        if self.wrong:
            Path(key.decode()).unlink(missing_ok=True)
        Path("new").rename(key.decode())
        sync_folder()


class SyncWithoutFlush(Files):
    def save(self, key, value):
        with Path("new").open("w") as file:
            file.write(value.decode())
            if not self.wrong:
                file.flush()
            os.fsync(file.fileno())
        Path("new").replace(key.decode())
        sync_folder()


class ShortWriteIgnored(Files):
    def save(self, key, value):
        fd = os.open("new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            done = os.write(fd, value)
            while done < len(value) and not self.wrong:
                done += os.write(fd, value[done:])
            os.fsync(fd)
        finally:
            os.close(fd)
        Path("new").replace(key.decode())
        sync_folder()


VALUES = {}


class StateInMemory(Store):
    def load(self):
        if self.wrong:
            return dict(VALUES)
        found = json.loads(Path("all").read_text()) if Path("all").exists() else {}
        return {key.encode(): value.encode() for key, value in found.items()}

    def save(self, key, value):
        if self.wrong:
            VALUES[key] = value
            return
        values = {**self.load(), key: value}
        write_synced("new", json.dumps({key.decode(): value.decode() for key, value in values.items()}).encode())
        Path("new").replace("all")
        sync_folder()


# --- a log
# ---------------------------------------------------------------------------------------------------------------


class Log(Store):
    """A record is a line: checksum, key, value."""

    cuts_tail = True

    def is_whole(self, line):
        return line.endswith(b"\n") and line[:9] == b"%08x " % zlib.crc32(line[9:])

    def load(self):
        """What it finds is written again: after a sync that has failed, it may be only in memory."""
        Path("log").touch()
        values, good = {}, b""
        with Path("log").open("r+b") as file:
            for line in file:
                if not self.is_whole(line):
                    break
                good += line
                values[line[9:10]] = line[11:-1]
            file.seek(0)
            file.write(good)
            if self.cuts_tail:
                file.truncate()
            file.flush()
            os.fsync(file.fileno())
        sync_folder()
        return values

    def append(self, file, key, value):
        record = b"%s %s\n" % (key, value)
        file.write(b"%08x %s" % (zlib.crc32(record), record))
        file.flush()

    def save(self, key, value):
        with Path("log").open("ab") as file:
            self.append(file, key, value)
            os.fsync(file.fileno())


class AnswerBeforeSync(Log):
    async def put(self, key, value, answer):
        with Path("log").open("ab") as file:
            self.append(file, key, value)
            if self.wrong:
                await answer()
            await in_thread(os.fsync, file.fileno())
        if not self.wrong:
            await answer()


class NoChecksum(Log):
    def is_whole(self, line):
        return len(line) > 11 if self.wrong else super().is_whole(line)


class TornTailKept(Log):
    @property
    def cuts_tail(self):
        return not self.wrong


class SyncErrorIgnored(Log):
    def save(self, key, value):
        with Path("log").open("ab") as file:
            self.append(file, key, value)
            while True:
                try:
                    return os.fsync(file.fileno())
                except OSError:
                    if not self.wrong:  # the next sync says that all is well, and has stored nothing
                        raise


# --- a database
# ------------------------------------------------------------------------------------------------------------


class TwoTransactions(Store):
    def load(self):
        self.db = sqlite3.connect("values.db")
        self.db.execute("CREATE TABLE IF NOT EXISTS kept (key, value)")
        with closing(self.db.execute("SELECT key, value FROM kept")) as rows:
            return dict(rows)

    def save(self, key, value):
        self.db.execute("DELETE FROM kept WHERE key = ?", (key,))
        if self.wrong:
            self.db.commit()
        self.db.execute("INSERT INTO kept VALUES (?, ?)", (key, value))
        self.db.commit()


SERVERS = (
    *(AnswerBeforeSync, SyncWithoutFlush, NoSyncOfTheFolder, RenameBeforeSync, OverwriteInPlace, RemoveBeforeRename),
    *(NoChecksum, TornTailKept, SyncErrorIgnored, ShortWriteIgnored, StateInMemory, TwoTransactions),
)


# --- what they share
# -------------------------------------------------------------------------------------------------------


async def read_line(stream):
    """Only one is on its way at a time."""
    line = b""
    while not line.endswith(b"\n"):
        if not (data := await stream.receive_some()):
            raise trio.BrokenResourceError
        line += data
    return line[:-1]


async def serve(kind, wrong):
    """`KEY` asks for a value, and `KEY VALUE` stores one. A new connection ends the old one, and so does an error."""
    store, values = kind(wrong), None

    async def talk(stream):
        nonlocal values
        while True:
            key, _, value = (await read_line(stream)).partition(b" ")
            values, known = None, store.load() if values is None else values
            if value:
                await store.put(key, value, lambda: stream.send_all(b"+\n"))
                known[key] = value
            else:
                await stream.send_all(known.get(key, b"").hex().encode() + b"\n")
            values = known

    async def until_an_error(stream):
        async with stream:
            with suppress(OSError, trio.BrokenResourceError):
                await talk(stream)

    (listener,) = await trio.open_tcp_listeners(8000, host="0.0.0.0")
    stream = await listener.accept()
    while True:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_an_error, stream)
            stream = await listener.accept()
            nursery.cancel_scope.cancel()


async def serve_on_asyncio(kind, wrong):
    """The same on asyncio's streams. Cancelling would not stop a thread, so a lock lets the old connection finish
    first."""
    store, values, newest, lock = kind(wrong), None, None, asyncio.Lock()

    async def talk(reader, writer):
        async def answer(line=b"+"):
            writer.write(line + b"\n")
            await writer.drain()

        nonlocal values, newest
        newest = writer
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            while True:
                key, _, value = (await reader.readuntil())[:-1].partition(b" ")
                async with lock:
                    if writer is not newest:
                        return
                    values, known = None, store.load() if values is None else values
                    if value:
                        await store.put(key, value, answer)
                        known[key] = value
                    else:
                        await answer(known.get(key, b"").hex().encode())
                    values = known

    await (await asyncio.start_server(talk, "0.0.0.0", 8000)).serve_forever()


def start(world, kind, wrong, backend):
    return world.host("server", serve if backend == "trio" else serve_on_asyncio, kind, wrong, backend=backend)


def value_of(number):
    """Longer than a page, so that it can be torn."""
    return b"%06d" % number * 800


class Client:
    def __init__(self):
        self.number = self.acknowledged = 0
        self.allowed = {key: [b""] for key in KEYS}
        """The last acknowledged value, and those that were sent since."""

    async def check(self, stream):
        for key in KEYS:
            await stream.send_all(key + b"\n")
            found = bytes.fromhex((await read_line(stream)).decode())
            assert found in self.allowed[key], f"{key.decode()} is lost or damaged"

    async def write(self, stream):
        self.number += 1
        key, value = KEYS[self.number % len(KEYS)], value_of(self.number)
        self.allowed[key].append(value)
        await stream.send_all(b"%s %s\n" % (key, value))
        await read_line(stream)
        self.allowed[key] = [value]
        self.acknowledged += 1

    async def run(self):
        while True:
            with suppress(OSError, trio.BrokenResourceError, trio.TooSlowError):
                with trio.fail_after(5):
                    stream = await trio.open_tcp_stream("server", 8000)
                async with stream:
                    with trio.fail_after(5):
                        await self.check(stream)
                    while True:
                        with trio.fail_after(5):
                            await self.write(stream)
                        await trio.sleep(2)
            await trio.sleep(1.5)


async def write_twice(world, kind, wrong, backend="trio"):
    """The form of a test for a sweep: it reconnects, and ends with a power cut and a check."""

    async def until_done(*steps):
        while True:
            with trio.move_on_after(5), suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream("server", 8000) as stream:
                    for step in steps:
                        await step(stream)
                    return
            await trio.sleep(1)

    async def write(stream):
        """A write that is tried again would repair what the crash has damaged: so look first."""
        if len(client.allowed[b"a"]) > 1:
            await client.check(stream)
        client.number |= 1  # always the key a
        await client.write(stream)

    VALUES.clear()
    host, client = start(world, kind, wrong, backend), Client()
    await until_done(write)
    await until_done(write)
    host.crash()
    host.start()
    await until_done(client.check)


def run_under_faults(kind, wrong, seed, backend="trio"):
    """Returns the number of acknowledged writes, and the report. Raises `AssertionError` if a value is lost, and
    `NotSimulated` if the server keeps values in its module."""

    async def main():
        start(world, kind, wrong, backend)
        client = Client()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.run)
            await world.inject_faults(60, kinds=KINDS, every_s=2)
            nursery.cancel_scope.cancel()
        async with await trio.open_tcp_stream("server", 8000) as stream:
            await client.check(stream)
        return client.acknowledged

    VALUES.clear()
    world = World(seed)
    try:
        return world.run(main), world.report()
    finally:
        world.close()
