"""Histories: records of the operations that clients sent, with their times and results.

`docs/reference/history-format.md` describes the file format of `shardkv check`: one JSON object per line.
`NON_KV_OPERATION_FIELDS` and `KV_OPERATION_FIELDS` are its fields. `shardkv.tools.testkit.history.history_file` reads a
whole file, in this format or in Jepsen's.

The rules of keys with versions: a missing key has version 0. The first put gives it any version that is greater than
all that the key ever had, and each further put adds 1.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Final

FOREVER = float("inf")
KV_OP_NAMES = ("get", "put", "delete")
"""The names of the operations of a key/value store with versions."""
KV_RESULTS = ("ok", "no key", "mismatch", "maybe", "failed")
"""The possible results of a get, put or delete."""
NON_KV_RESULTS = ("ok", "refused", "maybe", "failed")
"""The possible results of any operation other than get, put and delete."""


class NotTold(Enum):
    """The type of `NOT_TOLD`."""

    NOT_TOLD = "not told"


NOT_TOLD: Final = NotTold.NOT_TOLD
"""The placeholder for an answer that nobody knows, and that is therefore not checked."""


class BadHistory(ValueError):
    """A history is malformed, too large, or recorded in a way that cannot be checked. The text says what is wrong, and
    usually where."""


@dataclass(frozen=True, slots=True)
class Op:
    """One operation. `docs/reference/history-format.md` describes the fields. `end` is `FOREVER` if there was no
    answer.

    `value` is what the operation takes, and `answer` what it returned. A "get" has what it returned in `value`, though.
    """

    client: str
    op: str
    key: bytes
    value: Any = None
    version: int | None = None
    start: float = 0.0
    end: float = FOREVER
    result: str = "maybe"
    now: int | None = None
    happened: bool | None = None
    answer: Any = NOT_TOLD

    def __str__(self) -> str:
        client = format_value(self.client)
        asked = f"{format_value(self.op)} {format_value(self.key)}".rstrip()
        if self.op == "put":
            asked += f"={format_value(self.value)}"
        elif self.op == "txn":
            # A transaction's answer repeats its steps, with what the reads have found.
            steps = self.value if self.answer is NOT_TOLD else self.answer
            return f"{client}: {_format_txn_steps(steps)} -> {self.result} {self._format_times()}"
        elif self.op not in KV_OP_NAMES and self.value is not None:
            # Not for a get, whose value is its outcome, nor for a delete, which takes none.
            asked += f" {format_value(self.value)}"
        if self.version is not None:
            asked += f" if version {self.version}"
        outcome = self.result
        if self.result == "ok" and self.op == "get":
            outcome = f"{format_value(self.value)}"
        elif self.answer is not NOT_TOLD:
            outcome = f"{format_value(self.answer)}"
        if self.now is not None:
            outcome += f", version {self.now}"
        return f"{client}: {asked} -> {outcome} {self._format_times()}"

    def _format_times(self) -> str:
        return f"[{self.start:.4f}..{'never' if self.end == FOREVER else f'{self.end:.4f}'}]"


class OpWithDroppedValue(Op):
    """An operation whose result was passed to `History.end` as `value`, and was dropped: only a "get" stores it
    there."""

    __slots__ = ()


def _format_txn_steps(steps: Any) -> str:
    """Format the steps of a transaction, as in "r x [1, 2], append y 3"."""
    # Errors about malformed steps print them too, so a step may be anything. An unanswered read has None.
    parts = [step if isinstance(step, tuple) else (step,) for step in steps or ()]
    return ", ".join(" ".join(format_value(part) for part in step if part is not None) for step in parts)


def format_value(data: Any) -> str:
    """Format a value without control characters. Bytes become text, or hex if they are not printable."""
    match data:
        case None:
            return "nothing"
        case bytes():
            try:
                text = data.decode()
            except UnicodeDecodeError:
                return "0x" + data.hex()
            return text if text.isprintable() else "0x" + data.hex()
        case str():
            return data if data.isprintable() else json.dumps(data)
        case tuple():
            return f"[{', '.join(map(format_value, data))}]"
        case frozenset():
            return f"{{{', '.join(sorted(map(format_value, data)))}}}"
    return str(data)


def key_bytes(key: str | bytes) -> bytes:
    """Return a key as bytes."""
    return key.encode() if isinstance(key, str) else key


def to_hashable(value: Any) -> Any:
    """Make a value hashable: lists become tuples, sets become frozensets, and mappings frozensets of pairs."""
    match value:
        case str() | bytes():
            return value
        case list() | tuple():
            return tuple(map(to_hashable, value))
        case Mapping():
            return frozenset((to_hashable(key), to_hashable(item)) for key, item in value.items())
        case AbstractSet():
            return frozenset(map(to_hashable, value))
    return value


class History:
    """A record of operations, written while they run. `begin` returns a number for `end`. An operation that never
    ends has an unknown outcome."""

    def __init__(self) -> None:
        self._ops: list[Op] = []

    def begin(
        self,
        client: str,
        op: str,
        key: str | bytes,
        now: float,
        *,
        value: Any = None,
        version: int | None = None,
    ) -> int:
        """Record that a client has sent an operation at time `now`, and return its number for `end`.

        `op` is its name, for example "put", and `value` is what it takes. `version` is the condition of a put or
        delete.
        """
        self._ops.append(Op(client, op, key_bytes(key), to_hashable(value), version, now))
        return len(self._ops) - 1

    def end(
        self,
        number: int,
        now: float,
        result: str = "ok",
        *,
        value: bytes | None = None,
        version: int | None = None,
        answer: Any = NOT_TOLD,
    ) -> None:
        """Record that the answer has come at time `now`.

        `result` is "ok", "refused" (the object did not allow it), "maybe" (the outcome is unknown) or "failed" (it had
        no effect). `answer` is what the operation returned; without it, that is not checked.

        An operation of a key/value store has "no key" or "mismatch" instead of "refused", and other arguments: `value`
        is what a get has found, and `version` is the version that the answer named.
        """
        op = self._ops[number]
        # The reply to a write may have an empty value.
        is_told = value is not None and not (op.op in KV_OP_NAMES and value in (b"", ""))
        if op.op != "get" and is_told and answer is NOT_TOLD and to_hashable(value) != op.value:
            op = OpWithDroppedValue(op.client, op.op, op.key, op.value, op.version, op.start, happened=op.happened)
        self._ops[number] = replace(
            op,
            end=now,
            result=result,
            now=version,
            value=value if op.op == "get" else op.value,
            answer=to_hashable(answer),
        )

    def settle(self, number: int, happened: bool, version: int | None = None) -> None:
        """Record what the servers' logs show about an unknown outcome: whether it took effect, and with which
        version."""
        self._ops[number] = replace(self._ops[number], happened=happened, now=version)

    def __getitem__(self, number: int) -> Op:
        return self._ops[number]

    def __iter__(self) -> Iterator[Op]:
        return iter(self._ops)

    @property
    def ops(self) -> list[Op]:
        """All operations, in the order in which they started."""
        return list(self._ops)


# --- the file format ------------------------------------------------------------------------------------------------

NON_KV_OPERATION_FIELDS = frozenset(
    ("client", "op", "key", "key_hex", "value", "start", "end", "result", "happened", "answer")
)
"""The JSON fields that a history file allows for an operation other than get, put and delete."""
KV_OPERATION_FIELDS = (NON_KV_OPERATION_FIELDS | {"value_hex", "version", "now"}) - {"answer"}
"""The JSON fields that a history file allows for a get, put or delete."""
MAX_NESTING_DEPTH = 100
"""How deeply lists and maps may be nested."""
TOO_DEEP_MESSAGE = f"lists and maps are nested more than {MAX_NESTING_DEPTH} deep"


def _reject_duplicate_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        twice = Counter(name for name, _ in pairs).most_common(1)[0][0]
        raise BadHistory(f"the field {twice!r:.40} is there twice")
    return found


STRICT_JSON_DECODER = json.JSONDecoder(object_pairs_hook=_reject_duplicate_fields)


def check_nesting_depth(value: Any) -> None:
    """Raise `BadHistory` if the decoded JSON `value` is nested more than `MAX_NESTING_DEPTH` levels deep."""
    inner = [value]
    for _ in range(MAX_NESTING_DEPTH + 1):
        containers = [item for item in inner if isinstance(item, dict | list)]
        if not containers:
            return
        inner = []
        for container in containers:
            inner.extend(container.values() if isinstance(container, dict) else container)
    raise BadHistory(TOO_DEEP_MESSAGE)


def op_to_json_line(op: Op) -> str:
    """Write an operation as a line of the file format."""
    row: dict[str, Any] = {"client": op.client, "op": op.op}
    _set_bytes_field(row, "key", op.key)
    if op.value is not None:
        if op.op in KV_OP_NAMES:
            _set_bytes_field(row, "value", op.value)
        else:
            row["value"] = _to_json_value(op.value)
    if op.version is not None:
        row["version"] = op.version
    answered = op.end != FOREVER
    row |= {"start": op.start, "end": op.end if answered else None, "result": op.result if answered else None}
    if op.now is not None:
        row["now"] = op.now
    if op.answer is not NOT_TOLD:
        row["answer"] = _to_json_value(op.answer)
    if op.happened is not None:
        row["happened"] = op.happened
    return json.dumps(row, ensure_ascii=False)


def _set_bytes_field(row: dict[str, Any], name: str, data: bytes) -> None:
    try:
        row[name] = data.decode()
    except UnicodeDecodeError:
        row[f"{name}_hex"] = data.hex()


def _to_json_value(value: Any) -> Any:
    """Convert a value for JSON. A set becomes a list, and bytes become text."""
    match value:
        case bytes():
            return format_value(value)
        case tuple():
            return [_to_json_value(item) for item in value]
        case frozenset():
            return sorted((_to_json_value(item) for item in value), key=str)
    return value


def check_operation_name(name: object, ops: tuple[str, ...]) -> str:
    """Return `name`. Raises `BadHistory` if it is not a string, or not one of `ops`. An empty `ops` allows every
    name."""
    if not isinstance(name, str) or (ops and name not in ops):
        raise BadHistory(f"op is one of {', '.join(ops) or 'your names'} for this model, not {name!r:.40}")
    return name


def parse_op(row: dict[str, Any], ops: tuple[str, ...]) -> Op:
    """Parse `row`, one JSON object of a history file, as an operation whose name is one of `ops`.

    Raises `ValueError` if it is invalid, or if it has a field that the checker would silently ignore.
    """
    kind = check_operation_name(row.get("op"), ops)
    unknown = sorted(set(row) - (KV_OPERATION_FIELDS if kind in KV_OP_NAMES else NON_KV_OPERATION_FIELDS))
    if unknown:
        raise BadHistory(f"unknown field {unknown[0]!r}")
    start = _parse_time(row, "start")
    end = FOREVER if row.get("end") is None else _parse_time(row, "end")
    if end < start:
        raise BadHistory(f"it ends at {end} before it starts at {start}")
    result = "maybe" if row.get("result") is None else row["result"]
    results = KV_RESULTS if kind in KV_OP_NAMES else NON_KV_RESULTS
    if result not in results:
        raise BadHistory(f"result is one of {', '.join(results)}, not {result!r:.40}")
    happened = row.get("happened")
    if happened not in (None, True, False):
        raise BadHistory("happened is true, false or null")
    _check_outcome(row, kind, result, end)
    if end == FOREVER and happened:
        result = "maybe"  # the client got no reply, so an "ok" only repeats `happened`
    client = str(row.get("client", ""))
    key = _parse_bytes(row, "key")
    if kind not in KV_OP_NAMES:
        value = to_hashable(row.get("value"))
        answer = to_hashable(row.get("answer", NOT_TOLD))
        # Other objects have no versions, and need a key only if there are several.
        return Op(client, kind, key or b"", value, None, start, end, result, None, happened, answer)

    if key is None:
        raise BadHistory("there is no key")
    value = _parse_bytes(row, "value")
    if value is None and (kind == "put" or (kind, result) == ("get", "ok")):
        raise BadHistory(f"a {kind} needs a value")
    # A get has no condition that could mismatch, and no effect that could be in doubt. Only one without a reply is
    # "maybe", like every such operation.
    if kind == "get" and result in ("mismatch", "maybe") and end != FOREVER:
        raise BadHistory(f"the result of a get is not {result!r}")
    return Op(
        client,
        kind,
        key,
        value,
        _parse_non_negative_int(row, "version"),
        start,
        end,
        result,
        _parse_non_negative_int(row, "now"),
        happened,
    )


def _check_outcome(row: dict[str, Any], kind: str, result: str, end: float) -> None:
    """Raise `BadHistory` if a field contradicts the result, or cannot be checked without one."""
    given = {name.removesuffix("_hex") for name, value in row.items() if value is not None}
    # Some programs write all fields of a struct, with 0 or "" in the unused ones.
    filled = {name.removesuffix("_hex") for name, value in row.items() if value}
    happened = row.get("happened")

    # "maybe" and "failed" have no answer to place in time. `happened` comes from the servers' logs, which can know a
    # result that the client never got.
    needs_reply = result not in ("maybe", "failed") and not happened
    if needs_reply and end == FOREVER:
        raise BadHistory(f"the result is {result!r}, but there is no end: without one, the answer cannot be checked")

    # Only for a get is `value` a part of the reply. `now` is the version that the reply named.
    reply_fields = {"answer", "now", "value"} if kind == "get" else {"answer", "now"}
    # If a reply came, even 0 or "" may be its answer.
    recorded = reply_fields & (filled if end == FOREVER else given)
    # A missing result counts as "maybe", whose answer is ignored. With `happened`, these fields come from the logs.
    if recorded and "result" not in given and "happened" not in given:
        raise BadHistory(
            f'there is no result, so {min(recorded)} would not be checked: add "result": "ok" if it is the answer'
        )
    # Only "ok" has taken effect. "maybe" fits both.
    if happened is not None and result != "maybe" and happened != (result == "ok"):
        raise BadHistory(f"happened contradicts the result {result!r}")
    _check_unused_fields(row, kind, result, filled)


def _check_unused_fields(row: dict[str, Any], kind: str, result: str, filled: set[str]) -> None:
    """Raise `BadHistory` if a get or delete sets a field that the checker would ignore. `filled` names the non-empty
    fields."""
    # A version that only repeats `now` is checked there.
    if kind == "get" and "version" in filled and row["version"] != row.get("now"):
        raise BadHistory("a get has no condition, so version would not be checked: put what it found into now")
    if kind == "get" and result == "no key" and filled & {"value", "now"}:
        raise BadHistory("a get that found no key has no value and no version")
    if kind == "delete" and "value" in filled:
        raise BadHistory("the value of a delete would not be checked: leave it out")


def _parse_time(row: dict[str, Any], name: str) -> float:
    found = row.get(name)
    if isinstance(found, bool) or not isinstance(found, int | float):
        raise BadHistory(f"{name} is a number of seconds, not {found!r:.40}")
    # This form of the test catches NaN, Infinity and integers that no float can hold, which the JSON decoder accepts.
    if not abs(found) <= sys.float_info.max:
        raise BadHistory(f"{name} is {found!r:.40}")
    # A float would round a Unix time in nanoseconds, and so make an operation concurrent with the next one.
    # A time with a decimal point is rounded already. The decoder's `parse_float=Decimal` would keep it, but would also
    # change the values, so that a recorded 0.1 would no longer equal a model's 0.1.
    return float(found) if float(found) == found else found


def _parse_non_negative_int(row: dict[str, Any], name: str) -> int | None:
    found = row.get(name)
    if found is None:
        return None
    if isinstance(found, bool) or not isinstance(found, int) or found < 0:
        raise BadHistory(f"{name} is an integer from 0 on, not {found!r:.40}")
    return found


def _parse_bytes(row: dict[str, Any], name: str) -> bytes | None:
    found = row.get(name)
    if (digits := row.get(f"{name}_hex")) is not None:
        # "?" makes another type fail like bad digits, with the `ValueError` that callers report.
        data = bytes.fromhex(digits if isinstance(digits, str) else "?")
        if found is not None and str(found).encode() != data:
            raise BadHistory(f"{name} and {name}_hex differ")
        return data
    if found is None:
        return None
    if not isinstance(found, str):
        raise BadHistory(f"{name} is text, not {found!r:.40}")
    return found.encode()
