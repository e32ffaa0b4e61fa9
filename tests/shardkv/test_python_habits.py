"""What a Python programmer tries first."""

import gc
import rlcompleter
from pathlib import Path

import pytest

import shardkv
from shardkv.wire.arguments import ttl_ms


def test_dir_and_tab_completion_show_the_public_names() -> None:
    assert {*shardkv.__all__, "txn", "SyncLock", "__version__"} <= set(dir(shardkv))
    assert "TYPE_CHECKING" not in dir(shardkv)
    assert "shardkv.open_sync(" in rlcompleter.Completer({"shardkv": shardkv}).attr_matches("shardkv.op")


@pytest.mark.parametrize(("ttl", "why"), [(1e13, "at most"), (float("inf"), "at most"), (float("nan"), "positive")])
def test_a_wrong_ttl_is_refused_for_its_own_reason(ttl: float, why: str) -> None:
    with pytest.raises(TypeError, match=why):
        ttl_ms(ttl)


@pytest.mark.medium
def test_a_blocking_lock_has_acquire_and_release(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path / "store") as kv:
        lock, other = kv.lock("job", ttl=600), kv.lock("job", ttl=600, deadline_s=0)
        lock.release()
        assert lock.acquire() is True
        gc.collect()
        first = lock.token
        kv.put("result", b"1", lock=lock)
        with pytest.raises(shardkv.LockHeld):
            other.acquire()
        lock.release()
        assert lock.lost and other.acquire() and other.token > first
        lock.release()
        assert kv.get("job").version == other.token
        other.release()
        with lock:
            lock.check()
