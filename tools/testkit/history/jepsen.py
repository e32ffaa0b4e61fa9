"""The conversion of Jepsen's events into operations. For example, these two events are one write:

{:type :invoke, :f :write, :value 3, :process 0, :time 12345}
{:type :ok, :f :write, :value 3, :process 0, :time 23456}
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from shardkv.tools.testkit.history.history import (
    FOREVER,
    NOT_TOLD,
    BadHistory,
    Op,
    check_operation_name,
    format_value,
    to_hashable,
)
from shardkv.tools.testkit.history.linearizability import VersionedModel
from shardkv.tools.testkit.history.models import is_built_in_model
from shardkv.tools.testkit.history.search import Model

RESULT_BY_EVENT_TYPE = {"invoke": "", "ok": "ok", "fail": "failed", "info": "maybe"}
"""For each `:type` of a Jepsen event, the result that it gives the operation."""
KNOWN_EVENT_FIELDS = frozenset(("type", "f", "value", "process", "time", "key", "index", "error", "exception", "node"))
"""The fields of an event that are either read or known to be irrelevant. Any other field is reported as unused."""
REFUSED_SHARDKV_OUTCOME_FIELDS = frozenset(("answer", "result", "version", "now", "happened"))
"""The fields that hold an outcome in shardkv's own format. An `:ok` event with one is refused, because it would be
ignored."""

Event = dict[Any, Any]


def _without_nemesis(forms: Iterable[Any]) -> list[tuple[int, Event]]:
    """Number the events, and drop those of Jepsen's fault injector. Raises `BadHistory` if one has no valid type."""
    events: list[Any] = []
    for form in forms:
        # A file has its events one after another, or all in one list.
        events.extend(form if isinstance(form, tuple | list) else (form,))
    for number, event in enumerate(events, 1):
        if (
            not isinstance(event, dict)
            or not isinstance(kind := event.get("type"), str)
            or kind not in RESULT_BY_EVENT_TYPE
        ):
            raise BadHistory(
                f"event {number} has no :type of {', '.join(RESULT_BY_EVENT_TYPE)}: {format_value(to_hashable(event)):.80}"
            )
    return [(number, event) for number, event in enumerate(events, 1) if event.get("process") != "nemesis"]


class EventConverter:
    """A converter of Jepsen events into operations, which the constructor leaves in `ops`. It raises `BadHistory`.

    `forms` are events, or lists of events. `model` defines the valid operation names. With `by_key`, each value is
    [KEY, VALUE], as `jepsen.independent` writes it.
    """

    def __init__(self, forms: Iterable[Any], model: Model, *, by_key: bool = False) -> None:
        self.ops: list[Op] = []
        """The operations, in the order of the file."""
        self.left_out: set[str] = set()
        """The names of the processes whose events were skipped because they are not clients. The nemesis is not
        listed."""
        self.unused: set[str] = set()
        """The names of the fields in clients' events that are not in `KNOWN_EVENT_FIELDS`, and were ignored."""
        self._model = model
        self._by_key = by_key
        self._running: dict[str, int] = {}
        """For each client with an unfinished operation, the index of that operation in `ops`."""
        self._clients = _DistinctStringsForValues()
        self._keys = _DistinctStringsForValues()
        self._values = _DistinctStringsForValues()
        numbered = _without_nemesis(forms)
        times = _event_times([event for _, event in numbered])
        for (number, event), time in zip(numbered, times, strict=True):
            try:
                self._add_event(event, time)
            except ValueError as error:
                raise BadHistory(f"event {number}: {error}") from error

    def _add_event(self, event: Event, time: float) -> None:
        """Begin or end an operation with `event`. Events of processes that are not clients are skipped."""
        # Events without a process count as one client's.
        process = to_hashable(event.get("process", 0))
        client = self._clients.name_for(process)
        ops = self._model.ops
        name = event.get("f", ops[0] if len(ops) == 1 else None)  # histories for Elle may leave it out
        # Jepsen numbers its clients. A process with a name may be a client too, or something like a second nemesis.
        # If it has begun an operation, its :info must end that one.
        is_surely_client = isinstance(process, int) or client in self._running
        # A nemesis logs :info without an :invoke. Any other event is a client's, and to skip it could hide an answer.
        if event["type"] == "info" and not is_surely_client:
            self.left_out.add(client)
            return
        try:
            name = check_operation_name(name, ops)
        except BadHistory as error:
            raise BadHistory(f"{error}: rename it, or remove its events if it is no client's operation") from None
        # Only an :ok has an answer that could be missed. On other events, such a field is only listed as unused.
        if event["type"] == "ok" and (ours := REFUSED_SHARDKV_OUTCOME_FIELDS.intersection(event)):
            raise BadHistory(f":{min(ours)} would not be checked: in a history of Jepsen the answer is in :value")
        self.unused.update(map(format_value, event.keys() - KNOWN_EVENT_FIELDS))
        key, value = self._key_and_value(event, name)
        if event["type"] == "invoke":
            self._running[client] = len(self.ops)
            self.ops.append(Op(client, name, key or b"", self._invoke_argument(name, value), start=time))
        else:
            self._end_operation(client, name, key, value, RESULT_BY_EVENT_TYPE[event["type"]], time)

    def _end_operation(self, client: str, name: str, key: bytes | None, value: Any, result: str, time: float) -> None:
        """End the client's running operation. Raises `BadHistory` if it has none that fits."""
        if client not in self._running:
            raise BadHistory(f"process {format_value(client)} has not begun what ends here")
        place = self._running.pop(client)
        op = self.ops[place]
        keys_differ = op.key and key not in (None, op.key)  # either event may leave the key out
        if op.op != name or keys_differ:
            raise BadHistory(f"process {format_value(client)} has begun another operation, or on another key: {op}")
        if time < op.start:
            raise BadHistory("its :time is before that of its :invoke")
        ended = self._completed_op(replace(op, key=key or op.key), result, time, value)
        # `_normalize_file_op` refuses or drops answers that a built-in model (`is_built_in_model`) cannot check. A
        # user's subclass inherits it, but may check just those, as a queue does whose enqueue returns the length.
        self.ops[place] = self._model._normalize_file_op(ended) if is_built_in_model(self._model) else ended

    def _key_and_value(self, event: Event, name: str) -> tuple[bytes | None, Any]:
        """Return an event's key, or None, and its value. The key comes from `:key`, from [KEY VALUE], or from both."""
        value = to_hashable(event.get("value"))
        key_parts = [to_hashable(event["key"])] if "key" in event else []
        is_pair = isinstance(value, tuple) and len(value) == 2
        is_answer = event["type"] == "ok" and name in self._model.reads
        if self._by_key and is_pair:
            key, value = value
            key_parts.append(key)
        elif self._by_key:
            # A nil says nothing, except as the answer of a read. An :info has no answer, and its :invoke has the key.
            value_counts = (value is not None or is_answer) and event["type"] != "info"
            if value_counts:
                raise BadHistory(f"with --by-key each :value is [KEY VALUE], not {format_value(value):.40}")
        elif is_pair and value[1] is None and event["type"] == "invoke" and name in self._model._without_value:
            # `jepsen.independent` begins a read with [KEY nil]. An operation that takes nothing would lose that key.
            raise BadHistory(f"a {name} takes no value: if {format_value(value):.40} is [KEY VALUE], add --by-key")
        if not key_parts:
            return None, value
        key = key_parts[0] if len(key_parts) == 1 else tuple(key_parts)
        # An escape in a string can give a lone surrogate, which UTF-8 cannot encode.
        return self._keys.name_for(key).encode(errors="backslashreplace"), value

    def _invoke_argument(self, name: str, value: Any) -> Any:
        """Return the argument of an operation whose :invoke has `value`."""
        # Only the model of keys and values needs bytes. What an operation that takes nothing begins with is a
        # placeholder.
        if not isinstance(self._model, VersionedModel):
            return None if name in self._model._without_value else value
        if name == "put" and value is None:
            raise BadHistory("a put needs a value")
        return self._value_bytes(value) if name == "put" else None

    def _value_bytes(self, value: Any) -> bytes:
        return self._values.name_for(value).encode(errors="backslashreplace")

    def _completed_op(self, op: Op, result: str, time: float, value: Any) -> Op:
        """Return `op` with the result, time and value of the event that ends it."""
        if result != "ok":
            # After an :info, the operation may still take effect at any time.
            return replace(op, result=result, end=FOREVER if result == "maybe" else time)
        op = replace(op, result="ok", end=time)
        if isinstance(self._model, VersionedModel):
            # This model has no `answer`: what a get has read belongs in `value`.
            return self._completed_kv_op(op, value)
        # In Jepsen an operation that returns nothing echoes the value with which it began. A read of nil and a
        # transaction whose lists were all empty look the same, but their values are answers. So is the nil of any
        # operation that takes nothing (`_without_value`), such as a dequeue from an empty queue. Any other nil, also in
        # place of a transaction's steps, means that no answer was recorded.
        always_answers = op.op in (*self._model._without_value, *self._model.reads)
        if always_answers or (op.op == "txn" and value is not None):
            return replace(op, answer=value)
        is_echo = value == op.value and isinstance(value, bool) == isinstance(op.value, bool)  # true equals 1
        return replace(op, answer=NOT_TOLD if value is None or is_echo else value)

    def _completed_kv_op(self, op: Op, value: Any) -> Op:
        """Return a get, put or delete whose :ok has `value`. A get of nil has found no key."""
        # The :ok of a put need not repeat the value.
        if op.op == "put" and value is not None and self._value_bytes(value) != op.value:
            raise BadHistory(f"a put ends with another :value than it began with: {op}")
        if op.op != "get":
            return op
        return replace(op, result="no key") if value is None else replace(op, value=self._value_bytes(value))


class _DistinctStringsForValues:
    """A mapping of values to distinct strings, so that the number 1 and the string "1" remain different keys."""

    def __init__(self) -> None:
        self._names: dict[tuple[type, Any], str] = {}
        self._used_names: set[str] = set()

    def name_for(self, value: Any) -> str:
        """Return the string that stands for `value`. The same value always gets the same string."""
        if (name := self._names.get((type(value), value))) is None:
            name = value if isinstance(value, str) else format_value(value)
            while name in self._used_names:
                name += "'"
            self._names[type(value), value] = name
            self._used_names.add(name)
        return name


def _event_times(events: Sequence[Event]) -> Iterator[float]:
    """Yield each event's time in seconds. Ties are broken by file order if the file is sorted by time.

    If any event lacks a valid time, all events get their position in the file as their time.
    """
    times: list[Any] = [event.get("time") for event in events]
    # Jepsen counts nanoseconds. The bound excludes NaN, infinity and integers that no float can hold.
    if not all(type(time) in (int, float) and abs(time) < 1e30 for time in times):
        yield from map(float, range(1, len(events) + 1))
    elif all(one <= other for one, other in pairwise(times)):
        # Equal times would count as concurrent, so the order of the file breaks their ties.
        yield from _increasing_seconds(times)
    else:
        # The file is not sorted by time, so its order cannot break ties.
        distinct = sorted(set(times))
        seconds = dict(zip(distinct, _increasing_seconds(distinct), strict=True))
        yield from (seconds[time] for time in times)


def _increasing_seconds(sorted_times_ns: Iterable[float]) -> Iterator[float]:
    """Yield each time in seconds, and at least a little later than the one before. A float alone would round Unix times
    that are close together to the same number."""
    last = -FOREVER
    for time_ns in sorted_times_ns:
        yield (last := max(time_ns / 1e9, math.nextafter(last, FOREVER)))
