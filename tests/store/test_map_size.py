"""How large a database may grow, and who says so."""

import resource
import subprocess
import sys
from contextlib import closing

import pytest

from shardkv.peer.disk import open_shrinking_if_needed
from shardkv.store import map_size as sizes
from shardkv.store.engine import CannotOpen, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.map_size import MAP_HEADROOM_BYTES, MAP_SIZE_ENV_VAR, map_size, reader_map_size
from shardkv.store.space import SpaceStatus, format_shortage
from shardkv.store.stamp import Stamp

MIB, GIB = 1 << 20, 1 << 30
TABLES, STAMP = ("meta", "rows"), Stamp("state", bytes(16), 1, 0, 1)


@pytest.mark.parametrize(
    ("file", "limit", "size"),
    [
        (MIB, resource.RLIM_INFINITY, 16 * GIB),
        (15 * GIB, resource.RLIM_INFINITY, 30 * GIB),
        (0, 100 * GIB, 16 * GIB),
        (GIB, 8 * GIB, 3 * GIB),
        (7 * GIB, 8 * GIB, 7 * GIB + MAP_HEADROOM_BYTES),
    ],
)
def test_the_default_fits_the_file_and_the_address_space(monkeypatch, file, limit, size):
    monkeypatch.setattr(resource, "getrlimit", lambda which: (limit, limit))
    monkeypatch.setattr(sizes, "_used_address_space", lambda: GIB)
    assert map_size(file) == size


def test_the_setting_beats_the_variable_and_neither_goes_below_the_file(tmp_path, monkeypatch):
    LmdbEngine.create(tmp_path / "state", TABLES, STAMP, lambda txn: None)
    monkeypatch.setenv(MAP_SIZE_ENV_VAR, f" {GIB} ")
    for setting, size in ((None, GIB), (40 * GIB, 40 * GIB)):
        with closing(open_shrinking_if_needed(tmp_path / "state", TABLES, STAMP, map_bytes=setting)) as engine:
            assert engine.info().map_size_bytes == size
    assert map_size(5 * GIB) == map_size(5 * GIB, 2 * GIB) == 5 * GIB + MAP_HEADROOM_BYTES


@pytest.mark.parametrize("text", ["16G", "-1", "0", "1000", "1e12", "9" * 5000, "²"])
def test_a_wrong_variable_is_refused_and_nothing_is_created(tmp_path, monkeypatch, text):
    monkeypatch.setenv(MAP_SIZE_ENV_VAR, text)
    with pytest.raises(CannotOpen, match=f"^{MAP_SIZE_ENV_VAR} must be a number of bytes"):
        LmdbEngine.create(tmp_path / "state", TABLES, STAMP, lambda txn: None)
    assert not list(tmp_path.iterdir())


def test_a_map_that_is_full_or_nearly_so_names_the_setting(tmp_path):
    assert "`map_bytes`" in format_shortage([SpaceStatus(50 * MIB, GIB, alarm=True)])
    LmdbEngine.create(tmp_path / "state", TABLES, STAMP, lambda txn: None)
    engine = LmdbEngine.open(tmp_path / "state", TABLES, STAMP, map_size_bytes=MIB)
    with (
        closing(engine),
        pytest.raises(StoreError, match=f"its map is full.*{MAP_SIZE_ENV_VAR}"),
        engine.write() as txn,
    ):
        txn.put("rows", b"k", bytes(2 * MIB))


def test_readers_leave_a_limited_address_space_to_the_program(tmp_path, monkeypatch):
    assert reader_map_size(GIB) == 16 * GIB
    LmdbEngine.create(tmp_path / "state", TABLES, STAMP, lambda txn: None)
    with closing(LmdbEngine.open_readonly(tmp_path / "state", TABLES)) as stopped:
        assert stopped.info().map_size_bytes == 10 * MIB
    monkeypatch.setattr("resource.getrlimit", lambda _: (8 * GIB, 8 * GIB))
    assert reader_map_size(GIB) == GIB + MAP_HEADROOM_BYTES


LIMITED = """
import resource, sys
from pathlib import Path
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
folder, tables = Path(sys.argv[1]), ("meta", "rows")
try:
    LmdbEngine.open(folder / "own", tables, None, map_size_bytes=2 << 30)
except CannotOpen as error:
    print(error)
own, other = LmdbEngine.open(folder / "own", tables, None), LmdbEngine.open_readonly(folder / "other", tables)
print(own.info().map_size_bytes >> 20, flush=True)
input()
with other.read() as txn:
    print(len(txn.get("rows", b"k")) >> 20)
"""


@pytest.mark.medium
def test_a_process_with_little_address_space_writes_and_follows_a_file_that_grows(tmp_path):
    for name in ("own", "other"):
        LmdbEngine.create(tmp_path / name, TABLES, STAMP, lambda txn: None)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", LIMITED, tmp_path], **pipes) as child:
        assert "raise `ulimit -v`, or lower `map_bytes`" in child.stdout.readline()
        assert 200 < int(child.stdout.readline()) < 342
        with closing(LmdbEngine.open(tmp_path / "other", TABLES, STAMP)) as engine, engine.write() as txn:
            txn.put("rows", b"k", bytes(12 * MIB))
        assert child.communicate("\n")[0] == "12\n"
