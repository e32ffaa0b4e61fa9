"""A client on Trio, on asyncio or in threads, behind the same blocking calls; and a cluster whose faults a test
chooses."""

import asyncio
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import trio
import trio.testing

import shardkv
from shardkv.raftlog.machine import Operation
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from tests.shardkv.served import LIMIT_S, Cluster


class Faulty(Cluster):
    """Its group has a second peer, and there is a second group. All have the same keys. `faults` are what happens to
    the next requests. `asked` has the name of the server and the arguments of each request."""

    async def _run(self, started):
        self.faults, self.asked, self.connections, self.others = deque(), [], set(), {}
        async with trio.open_nursery() as self._nursery:
            await super()._run(started)
            self._nursery.cancel_scope.cancel()

    def other(self, name, gid):
        """Start one more server. Returns its address."""
        server = self._server(gid, partial(self._from_network, name=name))
        return "{}:{}".format(
            *trio.from_thread.run(self._nursery.start, server.serve, ("127.0.0.1", 0), trio_token=self._token)
        )

    def _from_network(self, requests, name="first"):
        for request in requests:
            self.asked.append((name, request.args))
            self.connections.add(request._client)
            if self.faults:
                self.faults.popleft()(request)
            else:
                super()._from_network([request])

    def lose_reply(self, request):
        if request.method == Method.WRITE:
            self.box.run(Operation(*request.args))

    def lose_connection(self, request):
        self.lose_reply(request)
        request._client.set_deadline(0)

    def close_connections(self):
        async def close():
            for connection in self.connections:
                connection.set_deadline(0)
            await trio.testing.wait_all_tasks_blocked()

        trio.from_thread.run(close, trio_token=self._token)

    def new_leader(self):
        address = self.other("leader", 1)
        return lambda request: request.reply([Code.NOT_LEADER, 1, address])

    def new_group(self):
        address = self.other("group", 2)
        return lambda request: request.reply([Code.WRONG_GROUP, 2, 2, [address]])


class Caller:
    """`start` begins a call, and returns its `Future`. `in_loop` counts the calls that went to the client's loop."""

    def __init__(self, client, start):
        self.client, self.start, self.in_loop = client, start, 0
        run = client._runtime.run

        def counted(work):
            self.in_loop += 1
            return run(work)

        client._runtime.run = counted

    def __getattr__(self, name):
        return lambda *args, **options: self.start(name, *args, **options).result(LIMIT_S)


async def _call(kv, future, name, args, options):
    try:
        call = getattr(kv, name)(*args, **options)
        future.set_result([row async for row in call] if name == "scan" else await call)
    except Exception as error:  # noqa: BLE001  # tidy: the test gets it
        future.set_exception(error)


@contextmanager
def _in_a_loop(run, main):
    """`main` gets a future for the client, a function that starts a task, and one that ends it."""
    opened = Future()
    thread = threading.Thread(target=run, args=(partial(main, opened),))
    thread.start()
    kv, spawn, stop = opened.result(LIMIT_S)

    def start(name, *args, **options):
        spawn(partial(_call, kv, future := Future(), name, args, options))
        return future

    try:
        yield Caller(kv, start)
    finally:
        stop()
        thread.join(LIMIT_S)


def on_trio(where, **options):
    async def main(opened):
        soon, done = trio.lowlevel.current_trio_token().run_sync_soon, trio.Event()
        async with trio.open_nursery() as nursery, shardkv.connect(where, **options) as kv:
            opened.set_result((kv, partial(soon, nursery.start_soon), partial(soon, done.set)))
            await done.wait()

    return _in_a_loop(trio.run, main)


def on_asyncio(where, **options):
    async def main(opened):
        soon, done = asyncio.get_running_loop().call_soon_threadsafe, asyncio.Event()
        async with asyncio.TaskGroup() as tasks, shardkv.connect(where, **options) as kv:
            opened.set_result((kv, lambda work: soon(tasks.create_task, work()), partial(soon, done.set)))
            await done.wait()

    return _in_a_loop(lambda main: asyncio.run(main()), main)


@contextmanager
def in_threads(where, **options):
    def call(name, *args, **options):
        found = getattr(kv, name)(*args, **options)
        return list(found) if name == "scan" else found

    with ThreadPoolExecutor(16) as pool, shardkv.connect_sync(where, **options) as kv:
        yield Caller(kv.opened(), partial(pool.submit, call))
