"""Record the calls of the clients that a test has asked its cluster for, for the page of a failed test.

The methods are wrapped in their classes, when a test first gets such a client. A wrapper on the client itself would
hide a mock that the test puts into the class, and a subclass would change the client's type.
"""

from __future__ import annotations

import inspect
import sys
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import wraps
from types import FunctionType
from typing import Any, NamedTuple, TypeVar, cast

from shardkv.client.api import Client
from shardkv.client.background import run_in_current_loop
from shardkv.client.connecting import _AsyncOnlyContext
from shardkv.client.lock import Lock
from shardkv.client.session import WRITE_OBSERVER, SessionHeader, Write
from shardkv.ctrler.api import ControllerClient
from shardkv.tools.common.cleanup_steps import mark_step_count_on_active_error
from shardkv.tools.common.client_calls import CONFIGURATION_KEY, ClientCall, RecordedCalls, SentWrite
from shardkv.tools.common.user_code import SourceLine, calling_test_line
from shardkv.tools.inspect.text.call_values import show_key
from shardkv.tools.testkit.harness.call_arguments import MAX_KEPT_ITEMS, bounded_copy, keys_in_copy, show_copy

F = TypeVar("F", bound=Callable[..., Any])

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


@dataclass(slots=True, eq=False)
class _Call:
    """A call as it was recorded. While it runs, it is its task's `WRITE_OBSERVER`."""

    client_name: str
    method: str
    is_read: bool
    line: SourceLine | None
    arguments: list[Any]
    options: dict[str, Any]
    begin_s: float
    client: Any
    """The client, until the call has ended."""
    is_of_controllers: bool
    end_s: float | None = None
    answer: Any = None
    error: str = ""
    running: dict[bytes, Write] = field(default_factory=dict)
    writes: list[SentWrite] = field(default_factory=list)

    def __call__(self, write: Write | bytes) -> None:
        if self.end_s is not None:  # a task that the call has started lives on, such as a lock's
            return
        if isinstance(write, Write):
            # A write that was given up before it was sent is begun again, with the same command.
            self.running[write.data] = write
        elif type(write) is bytes and write:
            self.writes.append(SentWrite(request_id=write.hex()))

    def sent_writes(self) -> list[SentWrite]:
        """Return what identifies the call's writes so far. A write's number can change while it runs."""
        if not self.running:
            return self.writes
        if self.client._runtime.run is not run_in_current_loop:  # some of its writes begin in another thread
            return [SentWrite(untraceable="only the calls of Trio tasks are found in the logs")]
        shard_of = self.client._router.shard_of
        return [_sent_write(write.header, shard_of(write.command.key)) for write in self.running.values()]

    def end(self, answer: Any, error: str = "") -> None:
        """Record how the call has ended, and let go of its data."""
        self.answer, self.error, self.end_s = bounded_copy(answer), error, time.time()
        self.writes, self.client = self.sent_writes(), None
        self.running.clear()

    def shown(self, hide: Callable[[str], str]) -> ClientCall:
        """Return the call as the page shows it."""
        words = [show_copy(copy, hide) for copy in self.arguments]
        words += (f"{name}={show_copy(copy, hide)}" for name, copy in self.options.items())
        has_answer = self.end_s is not None and not self.error
        return ClientCall(
            self.client_name,
            self.line.place if self.line else "",
            f"{self.method}({', '.join(words)})",
            self.begin_s * 1000,
            None if self.end_s is None else self.end_s * 1000,
            show_copy(self.answer, hide) if has_answer else "",
            self.error,
            self._keys(hide),
            self.is_read,
            self.sent_writes(),
        )

    def _keys(self, hide: Callable[[str], str]) -> list[str]:
        if self.is_of_controllers:
            return [] if self.method in _NOT_ABOUT_THE_CONFIGURATION else [CONFIGURATION_KEY]
        # The arguments of a transaction are its steps. Any other call begins with its keys.
        copies = self.arguments if self.method == "txn" else self.arguments[:1]
        copies = [*copies, *(self.options.get(name) for name in ("key", "keys", "values", "when", "otherwise"))]
        keys = (keys_in_copy(copy)[: 1 if self.method == "txn" else None] for copy in copies)
        return list(dict.fromkeys(show_key(key, hide) for some in keys for key in some))


def _sent_write(header: SessionHeader, shard: int) -> SentWrite:
    if not header.client:
        return SentWrite(untraceable="with sessions=False, nothing in the log identifies a write")
    return SentWrite(f"{header.client:x}", shard, header.seq)


class CallLog:
    """The newest `MAX_RECORDED_CALLS` calls of a test's own clients."""

    def __init__(self) -> None:
        self._calls: deque[_Call] = deque(maxlen=MAX_RECORDED_CALLS)
        self._count = 0
        self._clients: Counter[str] = Counter()

    def watch(self, client: Any) -> None:
        """Record the calls of `client` from now on."""
        _wrap_methods()
        kind = "controller client" if isinstance(client, ControllerClient) else "client"
        self._clients[kind] += 1
        client._recorder = _Recorder(self, f"{kind} {self._clients[kind]}", id(client))

    def recorded(self, hide: Callable[[str], str]) -> RecordedCalls:
        """Return the calls as a page shows them. `hide` removes the secrets from a text."""
        lines = {call.line for call in self._calls if call.line}
        found = {(line.place, line.excerpt(EXCERPT_LINES_AROUND, EXCERPT_LINES_AROUND)) for line in lines}
        # Files in two folders can have the same name, and no excerpt is better than a wrong one.
        places = Counter(place for place, _ in found)
        excerpts = {place: text for place, text in sorted(found) if places[place] == 1}
        calls = [call.shown(hide) for call in self._calls]
        return RecordedCalls(calls, self._count - len(calls), excerpts)


def records_calls(make_client: F) -> F:
    """Decorate a cluster's method that returns a client, or a context manager for one. The client's calls go into the
    cluster's `CallLog`, unless our own code has asked for it, as a workload or a churn does."""

    @wraps(make_client)
    def make(cluster: Any, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        made = make_client(cluster, *arguments, **options)
        if str(sys._getframe(1).f_globals.get("__name__")).startswith(_OWN_PACKAGE_PREFIX):
            return made
        if isinstance(made, ControllerClient):
            cluster._faults.calls.watch(made)
            return made
        return _AsyncOnlyContext(_watched(made, cluster._faults), "connect")

    return cast(F, make)


@asynccontextmanager
async def _watched(connection: Any, faults: Any) -> AsyncIterator[Client]:
    __tracebackhide__ = True
    async with connection as client:
        faults.calls.watch(client)
        try:
            yield client
        finally:
            mark_step_count_on_active_error(faults.steps)  # now, because closing a client can take a second


def _wrap_methods() -> None:
    for table in (_READS, _WRITES):
        for kind, names in table.items():
            for name in names.split():
                method = vars(kind).get(name)
                # Leave alone what is wrapped already, and what the test has replaced for the moment.
                if type(method) is FunctionType and method.__globals__["__name__"] == kind.__module__:
                    setattr(kind, name, _recording(method, is_read=table is _READS))


def _recording(method: FunctionType, *, is_read: bool) -> Callable[..., Any]:
    name = _LOCK_METHOD_NAMES.get(method.__name__, method.__name__)

    @wraps(method)
    async def awaited(self: Any, /, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        if (call := _begin_call(self, name, is_read, arguments, options)) is None:
            return await method(self, *arguments, **options)
        # It is never reset, because an abandoned call ends in whichever task collects it.
        WRITE_OBSERVER.set(call)
        try:
            answer = await method(self, *arguments, **options)
        except GeneratorExit:
            raise
        except BaseException as error:  # tidy: it is raised again
            call.end(None, type(error).__name__)
            raise
        call.end(None if isinstance(self, Lock) else answer)
        return answer

    @wraps(method)
    def iterated(self: Any, /, *arguments: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        iterator = method(self, *arguments, **options)
        if (call := _begin_call(self, name, is_read, arguments, options)) is not None:
            call.end("an iterator; its rows are not recorded")
        return iterator

    return awaited if inspect.iscoroutinefunction(method) else iterated


def _begin_call(
    owner: Any, method: str, is_read: bool, arguments: tuple[Any, ...], options: dict[str, Any]
) -> _Call | None:
    """Record that a call of a client or of its lock begins. Return None if it is not to be recorded."""
    client = owner
    if isinstance(owner, Lock):
        client, arguments, options = owner._caller, (owner._key,), {}
    recorder = vars(client).get("_recorder")
    if recorder is None or recorder.client_id != id(client):
        return None
    if isinstance(outer := WRITE_OBSERVER.get(), _Call) and outer.end_s is None:  # as `add` calls `txn`
        return None
    copies = [bounded_copy(argument) for argument in arguments[: 2 * MAX_KEPT_ITEMS]]
    if len(arguments) > len(copies):
        copies.append(f"and {len(arguments) - len(copies):,} more")
    named = {name: bounded_copy(value) for name, value in options.items()}
    line, is_of_controllers = calling_test_line(), isinstance(client, ControllerClient)
    call = _Call(recorder.name, method, is_read, line, copies, named, time.time(), client, is_of_controllers)
    recorder.log._calls.append(call)
    recorder.log._count += 1
    return call
