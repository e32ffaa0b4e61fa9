"""Simulated hosts, where the system has other calls than Linux."""

import fcntl
import mmap
import os
from pathlib import Path

import lmdb
import pytest

from shardkv.testing import NotSimulated, check_crashes


def check_a_save(sync):
    def save():
        with Path("note").open("ab", buffering=0) as file:
            file.write(b"new")
            sync(file.fileno())

    def check(returned):
        assert not returned or Path("note").read_bytes() == b"new"

    check_crashes(save, setup=lambda: Path("note").touch(), check=check)


def test_a_full_sync_counts_as_a_sync():
    check_a_save(lambda fd: fcntl.fcntl(fd, fcntl.F_FULLFSYNC))
    with pytest.raises(AssertionError):
        check_a_save(os.fstat)


def test_real_crashes_are_refused(tmp_path):
    with pytest.raises(NotSimulated, match="folder= needs Linux"):
        check_crashes(lambda: None, check=lambda: None, folder=tmp_path)


def test_a_crash_releases_the_views_of_a_database():
    kept = []

    def read():
        environment = lmdb.open("database")
        with environment.begin(write=True) as txn:
            txn.put(b"key", b"value")
        txn = environment.begin(buffers=True)
        kept.append((txn, txn.get(b"key")))
        Path("note").write_text("read")

    with pytest.warns(UserWarning, match="the action writes with LMDB"):
        check_crashes(read, check=lambda: lmdb.open("database").close(), strict=False)
    assert {"released" in repr(view) for _, view in kept} == {True}


def test_a_crash_beside_a_map_is_refused():
    def write():
        with Path("note").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
            Path("other").write_text("new")

    with pytest.raises(NotSimulated, match="open memory map"):
        check_crashes(write, setup=lambda: Path("note").write_text("old"), check=lambda: None)
