"""The JSON row of `scan --json` and `load`."""

import json

import pytest

from shardkv.tools.common.json_rows import UndoCondition, json_row, parse_row
from shardkv.user_files import BadText


@pytest.mark.parametrize("data", [b"", b"0x00", b"\0", b"a\r\nb\n", "é\u2028😀".encode(), b"\xed\xa0\x80", b'"\\'])
@pytest.mark.parametrize("expires_ms", [None, 1_767_225_600_000])
def test_a_row_survives_the_round_trip(data: bytes, expires_ms: int | None) -> None:
    assert parse_row(json.dumps(json_row(data, data * 2, 7, expires_ms))) == (data, data * 2, expires_ms, None)
    for condition in (UndoCondition(0), UndoCondition((1 << 62) + 1, expires_ms, "0a" * 8)):
        line = json.dumps(json_row(data, data * 2, 7, expires_ms) | condition.json_fields())
        assert parse_row(line) == (data, data * 2, expires_ms, condition)


@pytest.mark.parametrize(
    "fields",
    [{"if_version": bad} for bad in (None, -1, 1 << 63, 2.0, True, "2")]
    + [{"if_expires_ms": 5}, {"if_version": 2, "if_expires_ms": "soon"}]
    + [{"if_hash": "0a" * 8}, {"if_version": 2, "if_hash": 5}, {"if_version": 2, "if_hash": "0a"}],
)
def test_a_bad_condition_is_refused(fields: dict) -> None:
    with pytest.raises(BadText, match=r"^if_\w+ must be"):
        parse_row(json.dumps({"key": "a", "value": "1"} | fields))
