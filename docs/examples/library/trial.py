"""A test of any client library or server: concurrent callers share one client, while faults happen.

1. Each reply belongs to its request.
2. A cancellation fails no other call.
3. Calls succeed again after the faults.
4. On the server no handler is left, and no exception is unhandled.
"""

import asyncio
import itertools

import trio

CALLERS = 3
MARKED_CALLS = 2  # of each caller; a sweep can cancel these
DEADLINE_S = 1
RECOVERY_S = 120  # must be longer than the library's own timeouts


class Trial:
    """`serve(handlers)` runs the server, which keeps an item in the set `handlers` for each handler that runs.
    `async with connect() as call` opens a client, and `await call(number)` returns the number in the server's reply."""

    def __init__(self, world, serve, connect, backend="asyncio"):
        self.world, self.serve, self.connect, self.on_trio = world, serve, connect, backend == "trio"
        self.sleep = trio.sleep if self.on_trio else asyncio.sleep
        self.numbers, self.failures, self.has_cancelled = itertools.count(1), [], False
        self.handlers, self.calm_since = set(), None
        self.server = world.host("server", self.start_server, backend=backend)
        self.client = world.host("client", backend=backend)

    async def start_server(self):
        self.handlers = set()  # a restarted server has none
        await self.serve(self.handlers)

    async def run(self, faults=None):
        """`await faults()` causes random faults. A sweep needs none."""
        await trio.sleep(0.1)  # the server starts
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.client.run, self.use_client)
            if faults is not None:
                await faults()
            self.calm_since = self.world.now()
        assert not (self.has_cancelled and self.failures), f"a cancellation failed another call: {self.failures[0]!r}"
        for _ in range(RECOVERY_S):
            await trio.sleep(1)
            if not self.handlers:
                break
        assert not self.handlers, "a handler is left on the server"
        assert not self.server.unhandled_errors(), "the server has an unhandled exception"

    async def use_client(self):
        async with self.connect() as call:
            if self.on_trio:
                async with trio.open_nursery() as nursery:
                    for _ in range(CALLERS):
                        nursery.start_soon(self.caller, call)
            else:
                await asyncio.gather(*(self.caller(call) for _ in range(CALLERS)))

    async def caller(self, call):
        for _ in range(MARKED_CALLS):
            error = None
            with self.world.cancellable() as marked:
                error = await self.attempt(call)
            self.has_cancelled |= marked.cancelled
            if error is not None and not marked.cancelled:
                self.failures.append(error)
        successes = 0
        while successes < 2:  # a sweep can strike at these calls, too, so one failure means nothing
            await self.sleep(0.3)
            if (error := await self.attempt(call)) is None:
                successes += self.calm_since is not None
                continue
            successes = 0
            self.failures.append(error)
            is_late = self.calm_since is not None and self.world.now() > self.calm_since + RECOVERY_S
            assert not is_late, f"calls still fail long after the faults: {error!r}"

    async def attempt(self, call):
        """Make one call. Returns its exception, or None if it has succeeded."""
        number = next(self.numbers)
        try:
            if self.on_trio:
                with trio.fail_after(DEADLINE_S):
                    reply = await call(number)
            else:
                async with asyncio.timeout(DEADLINE_S):
                    reply = await call(number)
        except Exception as error:  # noqa: BLE001  # name the exceptions that your library documents
            return error
        assert reply == number, f"request {number} got the reply to request {reply}"
        return None
