"""`check_crashes` without `folder=`: caches, databases and modules, which outlive its crashes."""

from __future__ import annotations

import asyncio
import io
import os
import runpy
import sqlite3
import sys
import tempfile
from contextlib import closing
from functools import partial
from importlib.machinery import SourceFileLoader
from itertools import count
from pathlib import Path
from types import ModuleType

import lmdb
import pytest

from shardkv.testing import NotSimulated, check_crashes
from shardkv.tools.testkit.world.base.module_state import ModuleStateWatcher

NOTE = Path("note")
sweep_of = partial(check_crashes, setup=lambda: NOTE.write_text("old"), check=lambda: bool(NOTE.read_text()))


@pytest.fixture(autouse=True)
def temporary(tmp_path, monkeypatch):
    """Failures keep their folders."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def put(text):
    Path("new").write_text(text)
    os.sync()
    Path("new").replace(NOTE)
    os.sync()


class ByTime:
    def save(self, write, text):
        write(text)
        self.text, self.time = text, NOTE.stat().st_mtime

    def load(self):
        return NOTE.read_text() if NOTE.stat().st_mtime > self.time else self.text


class ByExistence(ByTime):
    def load(self):
        if NOTE.exists() and self.text is None:
            self.text = NOTE.read_text()
        return self.text


def through(cache, write):
    save = partial(cache.save, write)
    return check_crashes(partial(save, "new"), setup=partial(save, "old"), check=lambda: cache.load() in ("old", "new"))


@pytest.mark.slow
def test_a_cache_that_compares_times_reads_the_disk() -> None:
    with pytest.raises(AssertionError, match="fails after a power cut"):
        through(ByTime(), NOTE.write_text)
    with pytest.raises(AssertionError, match=r"(?s)a later modification time.*no write was lost"):
        through(ByTime(), lambda text: NOTE.write_text("garbage"))
    assert through(ByTime(), put).endswith("all 11 disk states")


class InTwoSteps(ByTime):
    def load(self):
        return NOTE.exists() and self.cached()

    def cached(self):
        return self.text or NOTE.read_text()


@pytest.mark.medium
@pytest.mark.parametrize(("cache", "loader"), [(ByExistence, "load"), (InTwoSteps, "cached")])
def test_a_cache_that_only_asks_whether_the_file_exists_is_refused(cache, loader) -> None:
    with pytest.raises(NotSimulated, match=rf"never opened 'note', and .*\({loader}\) answers from a cache"):
        through(cache(), NOTE.write_text)


@pytest.mark.medium
@pytest.mark.parametrize(("name", "value"), [("st_size", 3), ("st_mtime", 7)])
def test_a_check_that_could_read_but_need_not_passes_with_a_gap(name, value) -> None:
    def check():
        found = {}
        found[name] = getattr(NOTE.stat(), name)
        assert found == {name: value}, NOTE.read_text()

    summary = sweep_of(os.sync, setup=lambda: put("old") or os.utime(NOTE, (7, 7)), check=check)
    assert "program, 2 disk states; the check opened no file; not tried: the files' contents" in summary


def in_a_closure():
    text = None

    def save():
        nonlocal text
        NOTE.write_text(text := "new")

    def load():
        return NOTE.exists() and (text or NOTE.read_text())

    return save, load


def as_an_argument():
    def load(cached):
        return NOTE.exists() and (cached or NOTE.read_text())

    texts = []
    return lambda: texts.append(str(os.getuid())) or NOTE.write_text(texts[-1]), lambda: load(texts and texts[-1])


def in_a_stream():
    def save():
        stream.seek(0)
        stream.write("new")
        NOTE.write_text("new")

    def load():
        stream.seek(0)
        return NOTE.exists() and stream.read()

    stream = io.StringIO()
    return save, load


def library(source):
    (file := Path(tempfile.gettempdir(), "site-packages/library.py")).parent.mkdir()
    file.write_text(source)
    module = sys.modules["library"]
    module.__file__, module.NOTE = str(file), NOTE
    SourceFileLoader("library", str(file)).exec_module(module)
    return vars(module)


def in_an_object_of_a_library():
    cache = library("""class Cache:
    def save(self): self.text = "new"; NOTE.write_text("new")
    def load(self): return NOTE.exists() and (self.text or NOTE.read_text())
""")["Cache"]()
    return lambda: cache.save(), lambda: cache.load()


def in_a_module_of_a_library():
    found = library("""texts = {}
def save(): texts[0] = "new"; NOTE.write_text("new")
def load(): return NOTE.exists() and (texts[0] or NOTE.read_text())
""")
    return lambda: found["save"](), lambda: found["load"]()


@pytest.mark.medium
@pytest.mark.parametrize(
    "make", [in_a_closure, as_an_argument, in_a_stream, in_an_object_of_a_library, in_a_module_of_a_library]
)
def test_a_cache_is_refused_wherever_the_action_has_put_its_contents(make, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "library", ModuleType("library"))
    save, load = make()
    with pytest.raises(NotSimulated, match=r"\(load\) answers from a cache"):
        check_crashes(save, check=lambda: load() is not None)


@pytest.mark.medium
def test_the_expected_contents_may_come_from_an_object_that_the_action_only_reads() -> None:
    upload, acknowledged = io.StringIO("new"), []

    def body():
        upload.seek(0)
        return upload.read()

    def check():
        assert not acknowledged or NOTE.stat().st_size == len(body())

    summary = check_crashes(lambda: put(body()) or acknowledged.append("note"), setup=acknowledged.clear, check=check)
    assert "not tried: the files' contents, for which" in summary


@pytest.mark.medium
@pytest.mark.parametrize("strict", [True, False])
def test_a_check_may_decide_by_the_time_and_read_only_if_it_differs(strict) -> None:
    acknowledged = []

    def mirror():
        Path("new").write_text("new")
        os.utime("new", (7, 7))
        os.sync()
        Path("new").replace(NOTE)
        os.sync()
        acknowledged.append("note")

    def state():
        return "current" if NOTE.stat().st_mtime == 7 else NOTE.read_text()

    def check():
        assert state() in (["current"] if acknowledged else ["current", "old"])

    summary = check_crashes(mirror, setup=lambda: acknowledged.clear() or put("old"), check=check, strict=strict)
    assert "disk states" in summary


def test_the_expected_contents_may_come_from_another_folder(tmp_path) -> None:
    def expected():
        return (tmp_path / "expected").read_text()

    (tmp_path / "expected").write_text("old")
    assert ", all " in sweep_of(os.sync, check=lambda: NOTE.stat().st_size == len(expected()))


@pytest.mark.medium
@pytest.mark.parametrize("check", [NOTE.exists, lambda: NOTE.stat().st_size == 3, lambda: NOTE.stat().st_mtime == 7])
def test_checks_of_existence_size_and_time_are_valid(check) -> None:
    summary = sweep_of(os.sync, setup=lambda: put("old") or os.utime(NOTE, (7, 7)), check=check)
    assert summary.endswith("all 2 disk states; the check opened no file")


def test_a_check_that_asks_for_its_process_id_is_told_that_it_stays() -> None:
    assert "not tried: a new process id" in sweep_of(os.sync, check=lambda: NOTE.read_text() != str(os.getpid()))
    assert ", all " in sweep_of(lambda: os.getpid() and os.sync())


def test_names_may_differ_between_runs() -> None:
    numbers = count()
    summary = check_crashes(
        lambda: Path(f"file {next(numbers)}").touch(), check=lambda: not any(map(Path.read_text, Path().iterdir()))
    )
    assert summary.endswith("all 4 disk states; the folder began empty")


@pytest.mark.parametrize(
    ("action", "advice"),
    [
        (NOTE.read_text, "empty folder.*`folder=`"),
        (lambda: asyncio.sleep(1), "asyncio needs `folder=`"),
        (lambda: asyncio.run(asyncio.sleep(1)), r"asyncio.run\(\) is not possible.*\n.*folder=tmp_path"),
    ],
)
def test_an_error_from_the_empty_folder_or_from_asyncio_advises_a_folder(action, advice) -> None:
    with pytest.raises((OSError, RuntimeError), match=advice):
        sweep_of(action, setup=None)


@pytest.mark.medium
def test_sqlite_from_before_the_call_may_be_read_but_not_written(tmp_path) -> None:
    def action(sql):
        with closing(sqlite3.connect(":memory:")):
            db.execute(sql)

    with closing(sqlite3.connect(tmp_path / "db")) as db:
        assert "did not open itself" in sweep_of(partial(action, "SELECT replace('drop', 1, 2) -- update"))
        db.row_factory = lambda *_: None
        assert "did not open itself" in sweep_of(partial(action, "CREATE TEMP TABLE IF NOT EXISTS scratch (a)"))
        with pytest.raises(NotSimulated, match="db, which was opened before the call"):
            sweep_of(write := partial(action, "create table if not exists t (a)"))
        assert not db.execute("SELECT * FROM sqlite_master").fetchall()
        with pytest.warns(UserWarning, match="opened before the call"):
            assert "not tried" in sweep_of(write, strict=False)


def test_lmdb_from_before_the_call_may_be_read_but_not_written(tmp_path) -> None:
    with lmdb.open(str(tmp_path / "db")) as db:
        assert ", all " in sweep_of(lambda: db.begin().abort() or os.sync())
        with pytest.raises(NotSimulated, match="db, which was opened before the call"):
            sweep_of(lambda: db.begin(write=True).commit() or os.sync())


def in_sqlite(sql, journal="DELETE"):
    with closing(sqlite3.connect("db")) as db, db:
        db.execute(f"PRAGMA journal_mode = {journal}")
        db.execute("CREATE TABLE IF NOT EXISTS t (x)")
        db.execute(sql).fetchall()


def in_lmdb(*, write):
    with lmdb.open("db") as db, db.begin(write=write) as txn:
        txn.put(b"k", b"v") if write else txn.get(b"k")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("read", "write"),
    [
        (partial(in_sqlite, "SELECT * FROM t"), partial(in_sqlite, "INSERT INTO t VALUES (1)")),
        (partial(in_sqlite, "SELECT * FROM t", "WAL"), partial(in_sqlite, "CREATE TABLE u (x)", "WAL")),
        (partial(in_lmdb, write=False), partial(in_lmdb, write=True)),
    ],
)
def test_a_database_may_be_read_but_not_written(read, write) -> None:
    def sweep(use):
        return check_crashes(lambda: (use(), NOTE.write_text("new")), setup=read, check=lambda: not NOTE.is_dir())

    assert "not tried" not in sweep(read)
    with pytest.raises(NotSimulated, match=r"the action writes with .*folder=tmp_path.*strict=False"):
        sweep(write)


def save_of(source, **variables):
    """The function `save` of a module with this text."""
    (file := Path(tempfile.gettempdir(), "models.py")).write_text(source)
    return runpy.run_path(str(file), {"put": put, **variables}, "models")["save"]


@pytest.mark.medium
def test_objects_that_many_variables_reach_are_compared_once_and_in_one_run(monkeypatch) -> None:
    registry, parts, visits = [[] for _ in range(3000)], ModuleStateWatcher._summary_and_children, []
    fields = {f"field{n}": [registry] for n in range(30)}
    save = save_of(f"def save(): put('new'); return {', '.join(fields)}", **fields)
    monkeypatch.setattr(
        ModuleStateWatcher, "_summary_and_children", lambda self, thing: visits.append(id(thing)) or parts(self, thing)
    )
    assert ", all 11 " in sweep_of(save)
    assert visits.count(id(registry)) == 3
    with pytest.raises(NotSimulated, match=r"keeps in models\.field0"):
        sweep_of(lambda: save()[-1][0][-1].append(1))


def test_an_attribute_that_a_class_did_not_have_is_named() -> None:
    save = save_of("class Store: pass\ndef save(): put('new'); Store.latest = 1")
    with pytest.raises(NotSimulated, match=r"keeps in models\.Store\.latest is"):
        sweep_of(save)
