"""The JSON row of `scan --json` and `load`."""

import json

import pytest

from shardkv.tools.common.json_rows import json_row, parse_row


@pytest.mark.parametrize("data", [b"", b"0x00", b"\0", b"a\r\nb\n", "é\u2028😀".encode(), b"\xed\xa0\x80", b'"\\'])
@pytest.mark.parametrize("expires_ms", [None, 1_767_225_600_000])
def test_a_row_survives_the_round_trip(data: bytes, expires_ms: int | None) -> None:
    assert parse_row(json.dumps(json_row(data, data * 2, 7, expires_ms))) == (data, data * 2, expires_ms)
