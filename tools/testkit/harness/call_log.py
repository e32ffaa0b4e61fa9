"""Record the calls of the clients that a test has asked its cluster for, for the page of a failed test.

The methods are wrapped in their classes, when a test first gets such a client. A wrapper on the client itself would
hide a mock that the test puts into the class, and a subclass would change the client's type.
"""

from __future__ import annotations

import inspect
import sys
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from types import FunctionType
from typing import Any, NamedTuple, cast

from shardkv.client.api import Client
from shardkv.client.background import run_in_current_loop
from shardkv.client.connecting import _AsyncOnlyContext
from shardkv.client.lock import Lock
from shardkv.client.router import Router
from shardkv.client.scan import Scan
from shardkv.client.session import WRITE_OBSERVER, Write
from shardkv.client.watch import Watch
from shardkv.ctrler.api import ControllerClient
from shardkv.errors import flatten_exception_group
from shardkv.tools.common.cleanup_steps import mark_step_count_on_active_error, wall_time_ms
from shardkv.tools.common.client_calls import CONFIGURATION_KEY, ClientCall, RecordedCalls, SentWrite, request_digest
from shardkv.tools.common.user_code import SourceLine, calling_test_line
from shardkv.tools.inspect.text.call_values import show_key
from shardkv.tools.testkit.harness.call_arguments import MAX_KEPT_ITEMS, Items, bounded_copy, keys_in_copy, show_copy

MAX_RECORDED_CALLS = 2000
EXCERPT_LINES_AROUND = 2
_READS = {
    Client: "get get_many ttl scan watch",
    ControllerClient: "routing query history status request_state tokens",
    Lock: "",
}
_WRITES = {
    Client: "put delete add append get_and_put get_and_delete expire txn put_many delete_many",
    ControllerClient: "init join leave move cancel forget grant withdraw report",
    Lock: "acquire release __aenter__ __aexit__",
}
_LOCK_METHOD_NAMES = {"__aenter__": "acquire", "__aexit__": "release"}
_NOT_ABOUT_THE_CONFIGURATION = ("tokens", "grant", "withdraw", "report")
_OWN_PACKAGE_PREFIX = f"{__name__.partition('.')[0]}."


class _Recorder(NamedTuple):
    """The attribute `_recorder` of a recorded client. Its copies, which renew locks, have another `client_id`."""

    log: CallLog
    name: str
    client_id: int
    is_on_trio: bool
    """On asyncio, some writes begin in another thread, where `WRITE_OBSERVER` is not set."""


@dataclass(slots=True, eq=False)
class _Call:
    """A call as it was recorded. While it runs, it is its task's `WRITE_OBSERVER`."""

    recorder: _Recorder
    router: Router | None
    """None for a client of the controllers."""
    method: str
    is_read: bool
    line: SourceLine | None
    arguments: Items
    options: dict[str, Any]
    begin_ms: float
    end_ms: float | None = None
    calls_at_end: int = 0
    answer: Any = None
    error: str = ""
    running: list[Write] = field(default_factory=list)
    writes: list[SentWrite] = field(default_factory=list)

    def __call__(self, write: Write | bytes) -> None:
        if self.end_ms is not None:  # a task that the call has started lives on, such as a lock's
            return
        if isinstance(write, Write):
            self.running.append(write)
        elif type(write) is bytes and write:
            self.writes.append(SentWrite(request=request_digest(write)))
            self.recorder.log.requests[self.writes[-1].request] += 1

    def sent_writes(self) -> list[SentWrite]:
        """Return what identifies the call's writes so far. A write's number can change while it runs."""
        if not (self.recorder.is_on_trio or self.is_read):
            return [SentWrite(untraceable="only the calls of Trio tasks are found in the logs")]
        if not self.running or self.router is None:
            return self.writes
        # A write that was given up before it was sent is begun again, with the same command.
        last = {write.data: write for write in self.running}
        sent = (write for write in self.running if write.uncertain or write.is_answered or last[write.data] is write)
        return [_sent_write(write, self.router.shard_of(write.command.key)) for write in sent]

    def end(self, answer: Any, error: BaseException | None = None) -> None:
        """Record how the call has ended, and let go of its data. `answer` is a `bounded_copy`."""
        # A call on many keys has several tasks, so its cancellation is a group.
        self.answer, self.error = answer, "" if error is None else type(flatten_exception_group(error)[0]).__name__
        self.end_ms, self.calls_at_end = wall_time_ms(), self.recorder.log.count
        self.writes = self.sent_writes()
        self.running.clear()

    def shown(self, hide: Callable[[str], str], dropped: int) -> ClientCall:
        """Return the call as the page shows it. `dropped` calls are missing from the start of the record."""
        words = [show_copy(self.arguments, hide)] if self.arguments.items else []
        words += (f"{name}={show_copy(copy, hide)}" for name, copy in self.options.items())
        has_answer = self.end_ms is not None and not self.error
        requests = self.recorder.log.requests
        return ClientCall(
            self.recorder.name,
            self.line.place if self.line else "",
            f"{self.method}({', '.join(words)})",
            self.begin_ms,
            self.end_ms,
            show_copy(self.answer, hide) if has_answer else "",
            self.error,
            self._keys(hide),
            self.is_read,
            [replace(write, is_shared=requests[write.request] > 1) for write in self.sent_writes()],
            max(self.calls_at_end - dropped, 0),
        )

    def _keys(self, hide: Callable[[str], str]) -> list[str]:
        if self.router is None:
            return [] if self.method in _NOT_ABOUT_THE_CONFIGURATION else [CONFIGURATION_KEY]
        # The arguments of a transaction are its steps. Any other call begins with its keys.
        copies: list[Any] = [self.arguments] if self.method == "txn" else self.arguments.items[:1]
        copies += (self.options.get(name) for name in ("key", "keys", "values", "when", "otherwise"))
        if self.method in ("scan", "watch"):
            copies.append(self.answer)
        return list(dict.fromkeys(show_key(key, hide) for copy in copies for key in keys_in_copy(copy)))


def _sent_write(write: Write, shard: int) -> SentWrite:
    if not write.header.client:
        return SentWrite(untraceable="with sessions=False, nothing in the log identifies a write")
    # After a redirect, a later attempt may still be on its way.
    is_answered = write.is_answered and not write.uncertain
    return SentWrite(f"{write.header.client:x}", shard, write.header.seq, is_answered=is_answered)


class CallLog:
    """The newest `MAX_RECORDED_CALLS` calls of a test's own clients."""

    def __init__(self) -> None:
        self._calls: deque[_Call] = deque(maxlen=MAX_RECORDED_CALLS)
        self.count = 0
        """How many calls have begun, including the dropped ones."""
        self.requests: Counter[str] = Counter()
        """How many of them have sent each request to the controllers."""
        self._clients: Counter[str] = Counter()

    def watch(self, client: Any) -> None:
        """Record the calls of `client` from now on."""
        _wrap_methods()
        kind = "controller client" if isinstance(client, ControllerClient) else "client"
        self._clients[kind] += 1
        is_on_trio = isinstance(client, ControllerClient) or client._runtime.run is run_in_current_loop
        client._recorder = _Recorder(self, f"{kind} {self._clients[kind]}", id(client), is_on_trio)

    def recorded(self, hide: Callable[[str], str]) -> RecordedCalls:
        """Return the calls as a page shows them. `hide` removes the secrets from a text."""
        lines = {call.line for call in self._calls if call.line}
        found = {(line.place, line.excerpt(EXCERPT_LINES_AROUND, EXCERPT_LINES_AROUND)) for line in lines}
        # Files in two folders can have the same name, and no excerpt is better than a wrong one.
        places = Counter(place for place, _ in found)
        excerpts = {place: text for place, text in sorted(found) if places[place] == 1}
        dropped = self.count - len(self._calls)
        return RecordedCalls([call.shown(hide, dropped) for call in self._calls], dropped, excerpts)


def records_calls[F: Callable[..., Any]](make_client: F) -> F:
    """Decorate a cluster's method that returns a client, or a context manager for one. The client's calls go into the
    cluster's `CallLog`, and are watched for a missing `await`, unless our own code has asked for the client, as a
    workload or a churn does."""

    @wraps(make_client)
    def make(cluster: Any, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        made = make_client(cluster, *arguments, **options)
        if str(sys._getframe(1).f_globals.get("__name__")).startswith(_OWN_PACKAGE_PREFIX):
            return made
        if isinstance(made, ControllerClient):
            cluster._faults.calls.watch(cluster._faults.awaits.watch(made))
            return made
        return _AsyncOnlyContext(_watched(made, cluster._faults), "connect")

    return cast(F, make)


@asynccontextmanager
async def _watched(connection: Any, faults: Any) -> AsyncIterator[Client]:
    __tracebackhide__ = True
    async with connection as client:
        if issubclass(type(client), Client):  # a test can replace `shardkv.connect`
            faults.calls.watch(faults.awaits.watch(client))
        try:
            yield client
        finally:
            mark_step_count_on_active_error(faults.steps)  # now, because closing a client can take a second


def _wrap_methods() -> None:
    for kind in _READS:
        for name in f"{_READS[kind]} {_WRITES[kind]}".split():
            _wrap(kind, name, partial(_recording, is_read=name in _READS[kind].split()))
    for kind in (Scan, Watch):
        _wrap(kind, "__anext__", _recording_rows)


def _wrap(kind: type, name: str, wrapped: Callable[[FunctionType], object]) -> None:
    method = vars(kind).get(name)
    # Leave alone what is wrapped already, and what the test has replaced for the moment.
    if type(method) is FunctionType and method.__globals__.get("__name__") == kind.__module__:
        setattr(kind, name, wrapped(method))


def _recording(method: FunctionType, *, is_read: bool) -> Callable[..., Any]:
    name = _LOCK_METHOD_NAMES.get(method.__name__, method.__name__)

    @wraps(method)
    async def awaited(self: Any, line: SourceLine | None, /, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        if (call := _begin_call(self, line, name, is_read, arguments, options)) is None:
            return await method(self, *arguments, **options)
        # It is never reset, because an abandoned call ends in whichever task collects it.
        WRITE_OBSERVER.set(call)
        try:
            answer = await method(self, *arguments, **options)
        except GeneratorExit:
            raise
        except BaseException as error:  # tidy: it is raised again
            call.end(None, error)
            raise
        call.end(None if isinstance(self, Lock) else bounded_copy(answer))
        return answer

    @wraps(method)
    def called(self: Any, /, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        method(self, *arguments, **options).close()  # runs nothing, but wrong arguments fail here and not at `await`
        # Now, because the task that `nursery.start_soon` makes of the call has no frame of the user's.
        return awaited(self, _calling_line(self), *arguments, **options)

    @wraps(method)
    def iterated(self: Any, /, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        iterator = method(self, *arguments, **options)
        if (call := _begin_call(self, _calling_line(self), name, is_read, arguments, options)) is not None:
            call.end(Items("[", [], " ..."))
            iterator._recorded_call = call
        return iterator

    return _mark_as_coroutine_function(called) if inspect.iscoroutinefunction(method) else iterated


def _mark_as_coroutine_function[F: Callable[..., Any]](function: F) -> F:
    """Make `inspect.iscoroutinefunction`, and so `unittest.mock`, accept a plain function that returns a coroutine."""
    inspect.markcoroutinefunction(function)
    return function


def _recording_rows(method: FunctionType) -> Callable[..., Any]:
    """Wrap `__anext__`, so that the answer of a scan or a watch is the rows that the test has taken so far."""

    @wraps(method)
    async def next_row(self: Any) -> Any:
        __tracebackhide__ = True
        if (call := vars(self).get("_recorded_call")) is None:
            return await method(self)
        try:
            row = await method(self)
        except StopAsyncIteration:
            call.end(call.answer._replace(closing="]"))
            raise
        except GeneratorExit:
            raise
        except BaseException as error:  # tidy: it is raised again
            # A watch has no end and is often left by a timeout, so its rows say more than the cancellation.
            is_left_watch = isinstance(self, Watch) and call.answer.size and not isinstance(error, Exception)
            if not is_left_watch:
                call.end(call.answer, error)
            raise
        if len(call.answer.items) < MAX_KEPT_ITEMS:
            call.answer.items.append(Items("", [bounded_copy(row.key), bounded_copy(row.value)], separator=": "))
        call.end(call.answer._replace(size=call.answer.size + 1))
        return row

    return next_row


def _recorder_of(owner: Any) -> _Recorder | None:
    """Return the recorder of a client or of its lock, or None if its calls are not recorded."""
    client = owner._caller if isinstance(owner, Lock) else owner
    recorder: _Recorder | None = vars(client).get("_recorder")
    return recorder if recorder is not None and recorder.client_id == id(client) else None


def _calling_line(owner: Any) -> SourceLine | None:
    return calling_test_line() if _recorder_of(owner) else None  # a workload makes too many calls to search for each


def _begin_call(
    owner: Any, line: SourceLine | None, method: str, is_read: bool, arguments: tuple[Any, ...], options: dict[str, Any]
) -> _Call | None:
    """Record that a call of a client or of its lock begins. Return None if it is not to be recorded."""
    if (recorder := _recorder_of(owner)) is None:
        return None
    client = owner
    if isinstance(owner, Lock):
        client, arguments, options = owner._caller, (owner._key,), {}
    if isinstance(outer := WRITE_OBSERVER.get(), _Call) and outer.end_ms is None:  # as `add` calls `txn`
        return None
    copies = Items("", [bounded_copy(argument) for argument in arguments[:MAX_KEPT_ITEMS]], size=len(arguments))
    named = {name: bounded_copy(value) for name, value in options.items()}
    router = None if isinstance(client, ControllerClient) else client._router
    call = _Call(recorder, router, method, is_read, line, copies, named, wall_time_ms())
    recorder.log._calls.append(call)
    recorder.log.count += 1
    return call
