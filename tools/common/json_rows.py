"""The JSON row that `shardkv scan --json` writes and `shardkv load` reads. It loses nothing.

Example: {"key": "a", "version": 3, "value": "text", "expires_ms": 1767225600000}

A key or value that is not UTF-8 is in `key_base64` or `value_base64` instead. `expires_ms` is wall time, in ms since
1970, and only a key that expires has it. A row of `shardkv inspect undo` also has the fields of an `UndoCondition`.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64, b2a_base64
from hashlib import blake2b
from typing import Any, NamedTuple

from shardkv.user_files import BadText, without_secrets


class UndoCondition(NamedTuple):
    """What an accident has left under a key. A load writes the row only while the key is still like that.

    `if_version` is the version of the bad value, or 0 if the accident deleted the key. `if_expires_ms` is the wall time
    at which the bad value expires, or None. From then on, a missing key is what the accident has left. `if_hash` is
    the `value_hash` of the bad value, if there is one: in another store, an unrelated value may have the same version.
    """

    if_version: int
    if_expires_ms: int | None = None
    if_hash: str | None = None

    def json_fields(self) -> dict[str, int | str]:
        """Return the fields that add this condition to a row."""
        return {name: field for name, field in self._asdict().items() if field is not None}


def value_hash(value: bytes) -> str:
    """Return the hash of `value` for an `UndoCondition`: BLAKE2b with 8 bytes, in hex."""
    return blake2b(value, digest_size=8).hexdigest()


ParsedRow = tuple[bytes, bytes, int | None, UndoCondition | None]
"""A row's key, value, `expires_ms` and condition."""

_ROW_FIELDS = frozenset(("key", "key_base64", "value", "value_base64", "version", "expires_ms", *UndoCondition._fields))
_DECODER = json.JSONDecoder(object_pairs_hook=tuple)  # a dict would hide a repeated field
_scan_json_value = _DECODER.scan_once  # type: ignore[attr-defined]  # `raw_decode` without its Python wrapper


def text_or_base64_field(name: str, data: bytes) -> dict[str, str]:
    """Represent `data` for JSON: return `{name: text}`, or `{name_base64: ...}` if it is not UTF-8."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b2a_base64(data, newline=False).decode()}


def json_row(key: bytes, value: bytes, version: int, expires_ms: int | None = None) -> dict[str, Any]:
    """Return the JSON object for one key. `expires_ms` is None or 0 if the key does not expire."""
    row = {**text_or_base64_field("key", key), "version": version, **text_or_base64_field("value", value)}
    if expires_ms:
        row["expires_ms"] = expires_ms
    return row


def parse_row(line: str) -> ParsedRow:
    """Parse a JSON line. Raises `BadText` if it is invalid, including for an unknown field, whose data would be
    lost."""
    try:  # the usual row, in less than half the time
        pairs, end = _scan_json_value(line, 0)
        count, expires_ms = len(pairs), None
        if pairs[-1][0] == "expires_ms" and type(pairs[-1][1]) is int:
            count, expires_ms = count - 1, pairs[-1][1]
        (first, key), (last, value) = pairs[0], pairs[count - 1]
        is_usual = first == "key" and (count == 2 or (count == 3 and pairs[1][0] == "version"))
        if is_usual and end == len(line) and type(pairs) is tuple:
            if last == "value":
                return key.encode(), value.encode(), expires_ms, None
            if last == "value_base64":
                return key.encode(), a2b_base64(value, strict_mode=True), expires_ms, None
    except ValueError, TypeError, LookupError, AttributeError, RecursionError, StopIteration:
        return _parse_row_fields(_decode_json(line))
    return _parse_row_fields(pairs if end == len(line) else _decode_json(line))


def _decode_json(line: str) -> Any:
    try:
        return _DECODER.decode(line)
    except json.JSONDecodeError as error:
        what = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        raise BadText(f"invalid JSON ({what}); each line must be one complete object") from None
    except ValueError, RecursionError:
        raise BadText("the JSON is nested too deeply, or has a number that is too long") from None


def _parse_row_fields(pairs: Any) -> ParsedRow:
    if type(pairs) is not tuple:
        raise BadText('each line must be one object, such as {"key": "a", "value": "1"}')
    row = dict(pairs)
    if len(row) < len(pairs):
        raise BadText("the object has the same field twice")
    if not _ROW_FIELDS.issuperset(row):
        raise BadText(_unknown_field_message(row))
    expires_ms = _time_field(row, "expires_ms") if "expires_ms" in row else None
    condition = None if row.keys().isdisjoint(UndoCondition._fields) else _condition(row)
    return _field_bytes(row, "key", "key_base64"), _field_bytes(row, "value", "value_base64"), expires_ms, condition


def _time_field(row: dict[str, Any], name: str) -> int | None:
    time_ms = row.get(name)
    if type(time_ms) is float and time_ms.is_integer():  # pandas writes a column with gaps like this
        return int(time_ms)
    if time_ms is not None and type(time_ms) is not int:
        raise BadText(f"{name} must be a whole number of milliseconds since 1970")
    return time_ms


def _condition(row: dict[str, Any]) -> UndoCondition:
    version = row.get("if_version")
    # A float may have been rounded to the version of a newer value.
    if type(version) is not int or not 0 <= version < 1 << 63:
        raise BadText("if_version must be a version, or 0 for a missing key")
    digest = row.get("if_hash")
    if digest is not None and not (type(digest) is str and re.fullmatch("[0-9a-f]{16}", digest)):
        raise BadText("if_hash must be 16 hex digits, as `shardkv inspect undo` writes them")
    return UndoCondition(version, _time_field(row, "if_expires_ms"), digest)


def from_base64(name: str, text: str) -> bytes:
    """Decode the base64 `text`. Raises `BadText`, whose message names the field `name`."""
    try:
        return a2b_base64(text, strict_mode=True)
    except ValueError:
        raise BadText(f"{name} is not valid base64") from None


def _unknown_field_message(row: dict[str, Any]) -> str:
    if any(row.keys() >= fields for fields in ({"peer", "at"}, {"shard", "bytes"}, {"shown", "next"})):
        return "this is output of `inspect scan --json`, which does not keep keys and values exactly: run it with --at"
    name = without_secrets(min(row.keys() - _ROW_FIELDS))
    return f"unknown field {name!r:.60}; a row has key or key_base64, value or value_base64, and optionally expires_ms"


def _field_bytes(row: dict[str, Any], plain: str, encoded: str) -> bytes:
    if (plain in row) == (encoded in row):
        raise BadText(f"the row has both {plain} and {encoded}" if plain in row else f"the row has no {plain}")
    name = plain if plain in row else encoded
    text = row[name]
    if type(text) is not str:
        raise BadText(f"{name} must be a JSON string")
    try:
        return text.encode() if name is plain else from_base64(name, text)
    except UnicodeEncodeError:
        raise BadText(f"{plain} is not valid Unicode: use {encoded} for binary data") from None
