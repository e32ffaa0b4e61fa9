"""Processes in different containers can have the same id, by which LMDB tells its readers apart."""

import os
import struct
from contextlib import closing

import pytest

from shardkv.store import lmdb_engine
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.read_guard import ReadGuard
from tests.store.boxes import STAMP, TABLES, content, opened, put
from tests.store.other_process import READER, other_process, taken_process_ids

pytestmark = pytest.mark.linux("containers")

NAMES_THE_CAUSE = r"another container uses it and also has the process id \d+"


def test_a_writer_starts_beside_a_reader_with_its_id_and_that_reader_notices(path):
    with opened(path) as engine:
        put(engine, "a", (b"old", b"1"))
    guard = ReadGuard(path, lock=True)
    with other_process(READER, path), taken_process_ids(path, os.getpid()), opened(path) as engine:
        put(engine, "a", (b"new", b"2"))
        assert content(engine, "a") == {b"old": b"1", b"new": b"2"}
        assert not engine.files.has_lost_any() and not guard.is_valid()


def test_a_writer_names_the_cause_if_its_id_is_taken_in_each_new_lock_file(path, monkeypatch):
    open_env = lmdb_engine._open_env

    def open_beside_a_reader(*arguments, **options):
        with taken_process_ids(path, os.getpid()):
            return open_env(*arguments, **options)

    monkeypatch.setattr(lmdb_engine, "_open_env", open_beside_a_reader)
    with pytest.raises(CannotOpen, match=NAMES_THE_CAUSE):
        LmdbEngine.open(path, TABLES, STAMP)


def test_a_reader_names_the_cause(path):
    with taken_process_ids(path, os.getpid()), pytest.raises(CannotOpen, match=NAMES_THE_CAUSE):
        LmdbEngine.open_readonly(path, TABLES)


def test_a_writer_frees_the_slot_of_a_killed_reader_that_had_its_id(path):
    with other_process(READER, path):  # it keeps the table of readers from being emptied
        with other_process(f"{READER}; txn = env.begin()", path):
            pass
        give_own_id_to_the_only_reader(path)
        before = (path / "lock.mdb").stat()
        with closing(LmdbEngine.open(path, TABLES, STAMP)) as engine:
            assert engine._env.readers() == "(no active readers)\n"
            assert os.path.samestat(before, (path / "lock.mdb").stat())


def give_own_id_to_the_only_reader(path):
    with closing(LmdbEngine.open_readonly(path, TABLES)) as engine:
        process_id = int(engine._env.readers().splitlines()[1].split()[0])
    with (path / "lock.mdb").open("r+b") as table:
        table.seek(table.read().rindex(struct.pack("i", process_id)))
        table.write(struct.pack("i", os.getpid()))
