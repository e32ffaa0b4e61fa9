"""Bytes from outside: read, or refused with the error that callers expect."""

from __future__ import annotations

import subprocess
import sys
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.raftlog.codec import MAX_CBOR_ITEMS_FROM_DISK, dumps, encode_head
from tests.fuzz import odd_values
from tests.fuzz.targets import FINDINGS, NEXT, RECORDS, TARGETS, check
from tests.support.pages import ROOT

pytestmark = pytest.mark.virtual

EXAMPLES = {name: [*target.examples, *FINDINGS.get(name, [])] for name, target in TARGETS.items()}


@pytest.mark.parametrize("name", TARGETS)
def test_what_was_found_once_is_refused_now_and_examples_are_read(name: str) -> None:
    for example in TARGETS[name].examples:
        TARGETS[name].read(example)
    for finding in FINDINGS.get(name, []):
        with pytest.raises(TARGETS[name].expected):
            TARGETS[name].read(finding)


@pytest.mark.medium
@given(st.data())
def test_a_changed_example_is_read_or_refused(data: st.DataObject) -> None:
    name = data.draw(st.sampled_from(sorted(TARGETS)))
    example = bytearray(data.draw(st.sampled_from(EXAMPLES[name])))
    at = data.draw(st.integers(0, len(example) - 1))
    example[at : at + data.draw(st.integers(0, 4))] = data.draw(st.binary(max_size=4))
    check(TARGETS[name], bytes(example))


@pytest.mark.medium
def test_values_of_wrong_types_are_refused() -> None:
    assert len([*odd_values.decoded(), *odd_values.served()]) > 2000


@pytest.mark.parametrize("wide", RECORDS, ids=str)
def test_a_start_decodes_no_record_of_too_many_items(wide: object) -> None:
    items = encode_head(4, MAX_CBOR_ITEMS_FROM_DISK) + b"\x80" * MAX_CBOR_ITEMS_FROM_DISK
    data = NEXT.join(items if key == wide else dumps(value) for key, value in RECORDS.items())
    tracemalloc.start()
    try:
        check(TARGETS["records"], data)
        assert tracemalloc.get_traced_memory()[1] < 20 * len(items), "decoded, they take 60 times their size"
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_start_repairs_or_refuses_records_with_values_of_wrong_types() -> None:
    """With and without the last entry, because then the log must be repaired in any case."""
    for missing in ({}, {max(key for key in RECORDS if key[1] == "entries"): None}):
        for key, value in RECORDS.items():
            for other in odd_values.changed(value):
                records = {**RECORDS, key: other, **missing}.values()
                check(TARGETS["records"], NEXT.join(b"" if one is None else dumps(one) for one in records))


@pytest.mark.system
@pytest.mark.long
@pytest.mark.parametrize("name", TARGETS)
def test_ten_seconds_of_fuzzing_find_nothing(name: str) -> None:
    pytest.importorskip("atheris", reason="the package atheris is not installed: make test-system does it")
    done = subprocess.run(
        [sys.executable, "-m", "tests.fuzz", name],
        cwd=ROOT,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=200,
    )
    assert done.returncode == 0, done.stderr[-3000:]
