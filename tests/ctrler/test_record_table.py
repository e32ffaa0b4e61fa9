"""The table of the controllers' records is complete, and its decisions can be carried out."""

from __future__ import annotations

import pkgutil
from collections.abc import Sequence
from importlib import import_module

import pytest

from shardkv import ctrler
from shardkv.config import ShardConfig
from shardkv.ctrler import config_store
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import Change, ChangeOutcome, CleanupRecord
from shardkv.ctrler.record_table import RECORDS, Fate, RecordSpec, decode_record
from shardkv.raftlog.codec import CodecError
from shardkv.tools.backup.file import Header

CONFIG = ShardConfig(7, (1, 1), {1: ("server-1-0",)})


def undecided(records: Sequence[RecordSpec]) -> set[str]:
    """Return the names of the controllers' keys and encoders that have no row in `records`."""
    keys, packers = {spec.key for spec in records}, [spec.pack for spec in records]
    missing = set()
    for module in pkgutil.iter_modules(ctrler.__path__, "shardkv.ctrler."):
        for name, value in vars(import_module(module.name)).items():
            is_unlisted_key = name.endswith(("_KEY", "_KEY_PREFIX")) and isinstance(value, str) and value not in keys
            if is_unlisted_key or (name.startswith("pack_") and value not in packers):
                missing.add(name)
    return missing


def test_each_record_has_a_row() -> None:
    assert undecided(RECORDS) == set(), "add a row to RECORDS in ctrler/record_table.py"
    assert len({spec.kind for spec in RECORDS}) == len(RECORDS)


def test_a_record_without_a_row_is_found() -> None:
    others = [spec for spec in RECORDS if spec.kind != "given-up"]
    assert undecided(others) == {"GIVEN_UP_KEY_PREFIX", "pack_given_up"}


@pytest.mark.parametrize("spec", RECORDS, ids=lambda spec: spec.kind)
def test_each_decision_can_be_carried_out(spec: RecordSpec) -> None:
    assert isinstance(spec.backup, Fate) and isinstance(spec.point_in_time, Fate)
    if Fate.CARRIED in (spec.backup, spec.point_in_time):
        assert spec.key in Header._fields, "a backup has no place for this record"
    assert spec.rebuild in (Fate.REMADE, Fate.LOST) or callable(spec.rebuild), "a rebuild begins with no records"
    assert spec.recovery is Fate.CARRIED or callable(spec.recovery), "a recovery keeps all records"
    if callable(spec.rebuild) or callable(spec.recovery):
        assert not spec.key.endswith("/"), "an update needs a single key"


@pytest.mark.parametrize(
    ("key", "value", "kind", "num"),
    [
        ("next", config_store.pack_change(Change(CONFIG)), "next", 7),
        ("current", config_store.pack_config(CONFIG), "current", 7),
        (config_store.given_up_key(7), config_store.pack_given_up([1]), "given-up", 7),
        (config_store.config_key(7), config_store.pack_past_config(PastConfig(CONFIG, b"", 1, 2)), "config", 7),
        ("request/ab", config_store.pack_outcome(ChangeOutcome(7)), "request", 7),
        ("request/ab", config_store.pack_outcome(ChangeOutcome(0, "refused")), "request", None),
        ("cleaned", config_store.pack_cleanup(CleanupRecord(7, frozenset())), "cleaned", 7),
        (config_store.addresses_key(7), config_store.pack_addresses({}, b"id"), "addresses", None),
        ("tokens", config_store.pack_grants([]), "tokens", None),
    ],
)
def test_a_record_has_its_kind_and_its_change(key: str, value: bytes, kind: str, num: int | None) -> None:
    record = decode_record(key.encode(), value)
    assert record is not None and (record.kind, record.num) == (kind, num)


@pytest.mark.parametrize("key", [b"other", b"next/1", b"config", b"\xff"])
def test_another_key_is_no_record(key: bytes) -> None:
    assert decode_record(key, config_store.pack_config(CONFIG)) is None


@pytest.mark.parametrize(("key", "value"), [(b"next", b"\xff"), (b"given-up/x", config_store.pack_given_up([1]))])
def test_a_malformed_record_is_a_codec_error(key: bytes, value: bytes) -> None:
    with pytest.raises(CodecError):
        decode_record(key, value)
