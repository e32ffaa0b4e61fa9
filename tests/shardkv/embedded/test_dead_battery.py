"""An embedded store on a machine whose wall clock is wrong by years, and is corrected while the store is closed."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.tools.cli.main import cli

DAY_S = 86_400
pytestmark = pytest.mark.medium


@pytest.fixture
def set_clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """A function that puts the wall clock so many days ahead of the right time."""
    time_ns = time.time_ns
    return lambda days: monkeypatch.setattr(time, "time_ns", lambda: time_ns() + days * DAY_S * 10**9)


def days_left(kv: shardkv.SyncClient, key: str) -> int:
    return round((kv.ttl(key) or 0) / DAY_S)


def run(*words: str) -> str:
    done = CliRunner().invoke(cli, words)
    assert done.exit_code == 0, done.output
    return done.stdout


def days_until_expiry(folder: str, key: str) -> int:
    """How long the wall clock needs to reach the stored time of the key's expiry."""
    expires_ms = json.loads(run("inspect", "get", folder, key, "--json"))["expires_ms"]
    return round((expires_ms / 1000 - time.time()) / DAY_S)


@pytest.mark.parametrize("shared", [False, True])
def test_the_correction_of_a_clock_that_was_years_behind_is_no_downtime(
    tmp_path: Path, set_clock: Callable[[int], None], shared: bool
) -> None:
    with shardkv.open_sync(tmp_path, shared=shared) as kv:
        kv.put("before", b"", ttl=30 * DAY_S)
    set_clock(-3650)
    with shardkv.open_sync(tmp_path, shared=shared) as kv:
        kv.put("meanwhile", b"", ttl=20 * DAY_S)
    set_clock(2)
    with shardkv.open_sync(tmp_path, shared=shared) as kv:
        assert (days_left(kv, "before"), days_left(kv, "meanwhile")) == (28, 18)


def test_a_restore_brings_the_time_back_from_the_future(tmp_path: Path, set_clock: Callable[[int], None]) -> None:
    old, new, file = (str(tmp_path / name) for name in ("old", "new", "backup"))
    set_clock(3650)
    with shardkv.open_sync(old) as kv:
        kv.put("month", b"", ttl=30 * DAY_S)
    set_clock(0)
    with shardkv.open_sync(old) as kv:
        kv.put("week", b"", ttl=7 * DAY_S)
    run("backup", file, "--folder", old)
    run("restore", file, "--folder", new)
    assert (days_until_expiry(old, "week"), days_until_expiry(new, "week")) == (3657, 7)
    with shardkv.open_sync(new) as kv:
        assert (days_left(kv, "month"), days_left(kv, "week")) == (30, 7)
