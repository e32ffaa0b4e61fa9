"""A test of any client library or server: concurrent callers share one client, while faults happen.

1. Each reply belongs to its request.
2. A cancellation fails no other call.
3. Calls succeed again after the faults.
4. On the server no handler is left, and no exception is unhandled.
5. No assertion fails, and no exception is logged as an error.
6. After a reset, a kill or a pause, each call ends by itself.
"""

import asyncio
import itertools
import logging
import math
from contextlib import asynccontextmanager, contextmanager

import trio

CALLERS = 3
MARKED_CALLS = 2  # of each caller; a sweep can cancel these
DEADLINE_S = 1
CONNECT_S = 30
RECOVERY_S = 120  # must be longer than the library's own timeouts, and than a sweep's pause of 65 s


class Trial:
    """`serve(handlers)` runs the server, which keeps an item in the set `handlers` for each handler that runs.
    `async with connect() as call` opens a client, and `await call(number)` returns the number in the server's reply.
    `may_log` lists the classes of the exceptions that the library may log as errors."""

    def __init__(self, world, serve, connect, backend="asyncio", may_log=()):
        self.logged, self.deadlines = LoggedErrors(may_log), True
        self.world, self.serve, self.connect, self.on_trio = world, serve, connect, backend == "trio"
        self.sleep = trio.sleep if self.on_trio else asyncio.sleep
        self.numbers, self.failures, self.has_cancelled = itertools.count(1), [], False
        self.handlers, self.calm_since = set(), None
        self.server = world.host("server", self.start_server, backend=backend)
        self.client = world.host("client", backend=backend)

    async def start_server(self):
        self.handlers = set()  # a restarted server has none
        await self.serve(self.handlers)

    async def run(self, faults=None, deadlines=True):
        """`await faults()` causes random faults. A sweep needs none.

        A silent connection needs the callers' `deadlines`. But they hide calls that hang, and the library's own timeouts."""
        self.deadlines = deadlines
        await trio.sleep(0.1)  # the server starts
        with self.logged.watching():
            await self.check_client(faults)
            await self.check_server()
        assert not self.logged.errors, f"an exception that is not in `may_log` was logged: {self.logged.errors[0]!r}"

    async def check_client(self, faults):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.client.run, self.use_client)
            if faults is not None:
                await faults()
            self.calm_since = self.world.now()
        assert not (self.has_cancelled and self.failures), f"a cancellation failed another call: {self.failures[0]!r}"

    async def check_server(self):
        for _ in range(RECOVERY_S):
            await trio.sleep(1)
            if not self.handlers:
                break
        assert not self.handlers, "a handler is left on the server"
        assert not self.server.unhandled_errors(), "the server has an unhandled exception"

    async def use_client(self):
        is_connected = False
        while not is_connected:  # a fault can strike `connect`, too
            began = self.world.now()
            try:
                async with self.time_limit(CONNECT_S) as lift_limit, self.connect() as call:
                    lift_limit()
                    is_connected = True
                    await self.run_callers(call)
            except Exception as error:
                if is_connected:
                    raise
                self.check_failure(error, began)
                self.check_not_late(error)
                await self.sleep(0.3)

    async def run_callers(self, call):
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
            self.check_not_late(error)

    async def attempt(self, call):
        """Make one call. Returns its exception, or None if it has succeeded."""
        number, began = next(self.numbers), self.world.now()
        try:
            async with self.time_limit(DEADLINE_S):
                reply = await call(number)
        except Exception as error:  # noqa: BLE001  # name the exceptions that your library documents
            self.check_failure(error, began)
            return error
        assert reply == number, f"request {number} got the reply to request {reply}"
        return None

    def check_failure(self, error, began):
        if ExceptionGroup("", [error]).subgroup(AssertionError):
            raise error
        assert self.deadlines or self.world.now() - began <= RECOVERY_S, f"a call hangs for more than {RECOVERY_S} s"

    def check_not_late(self, error):
        is_late = self.calm_since is not None and self.world.now() > self.calm_since + RECOVERY_S
        assert not is_late, f"calls still fail long after the faults: {error!r}"

    @asynccontextmanager
    async def time_limit(self, deadline_s):
        """Raise an exception if the block takes too long. Yields a function that lifts the limit."""
        seconds = deadline_s if self.deadlines else RECOVERY_S + 1
        if self.on_trio:
            with trio.fail_after(seconds) as scope:
                yield lambda: setattr(scope, "deadline", math.inf)
        else:
            async with asyncio.timeout(seconds) as timeout:
                yield lambda: timeout.reschedule(None)


class LoggedErrors(logging.Handler):
    def __init__(self, allowed):
        super().__init__(logging.ERROR)
        self.allowed, self.errors = tuple(allowed), []

    def emit(self, record):
        error = record.exc_info[1] if record.exc_info else record.msg
        if isinstance(error, Exception) and ExceptionGroup("", [error]).split(self.allowed)[1]:
            self.errors.append(error)

    @contextmanager
    def watching(self):
        named = logging.root.manager.loggerDict.values()
        loggers = [logging.root, *(logger for logger in named if not getattr(logger, "propagate", True))]
        for logger in loggers:
            logger.addHandler(self)
        try:
            yield
        finally:
            for logger in loggers:
                logger.removeHandler(self)
