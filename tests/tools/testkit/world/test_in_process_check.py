"""`check_crashes`: what it finds, what it reports, and what it refuses."""

from __future__ import annotations

import io
import os
import re
import runpy
import sqlite3
import tempfile
import threading
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

import pytest
import trio

from shardkv.testing import NotSimulated, check_crashes
from tests.support.inner_pytest import run_test_file

ROOT = Path(__file__).parents[4]


@pytest.fixture(autouse=True)
def temporary(tmp_path, monkeypatch):
    """Failures keep their folders."""
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


def example(page, name):
    return re.search(rf"`{name}`:\n\n```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)[1]


def run_example(text, name):
    (file := Path(tempfile.gettempdir(), name)).write_text(text)
    runpy.run_path(str(file))["test_save"]()


def save(text="new"):
    Path("new").write_text(text)
    os.sync()
    Path("new").replace("note")
    os.sync()


def check(returned):
    Path("new").unlink(missing_ok=True)  # a recovery, which must not be crashed
    assert Path("note").read_text() in (["new"] if returned else ["old", "new"])


sweep_of = partial(check_crashes, setup=lambda: Path("note").write_text("old"), check=check)


def failure_of(action, **options):
    with pytest.raises(AssertionError) as raised:
        sweep_of(action, **options)
    return str(raised.value)


NOTE = (ROOT / "docs/examples/note/test_note.py").read_text()


@pytest.mark.medium
def test_the_example_of_a_note_needs_both_of_its_syncs() -> None:
    run_example(text := NOTE, "test_note.py")
    for sync, lost in zip(re.findall(r"os\.fsync\(.*", text), ("write", "replace"), strict=True):
        with pytest.raises(AssertionError, match=f"LOST  {lost} note.new"):
            run_example(text.replace(sync, "pass"), "test_note.py")


CURRENT = """\
import os
from pathlib import Path

from shardkv.testing import check_crashes


def sync(path):
    fd = os.open(path, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def save(name, text):
    Path(name).write_text(text)
    sync(name)
    Path("CURRENT.new").write_text(name)
    sync("CURRENT.new")
    os.replace("CURRENT.new", "CURRENT")
    sync(".")


def check(returned):
    text = Path(Path("CURRENT").read_text()).read_text()
    assert text in (["new"] if returned else ["old", "new"])


def test_save():
    check_crashes(lambda: save("v2", "new"), setup=lambda: save("v1", "old"), check=check)
"""

REPORT = """\
the check fails after a power cut: FileNotFoundError: [Errno 2] No such file or directory: 'v2'
  raised at test_current.py:23
  program crashes in fsync, at test_current.py:9 (sync). Its file calls until then:
    LOST  open v2                           test_current.py:14 (save)
          write v2 (3 bytes at 0)           test_current.py:14 (save)
          fsync v2                          test_current.py:9 (sync)
          open CURRENT.new                  test_current.py:16 (save)
          write CURRENT.new (2 bytes at 0)  test_current.py:16 (save)
          fsync CURRENT.new                 test_current.py:9 (sync)
          replace CURRENT.new -> CURRENT    test_current.py:18 (save)
  after the crash: v2 is gone
  a copy of that folder: /tmp/world-0lzvmx3p/program.crash-1

9 of 9 points of program, all 32 disk states; the test fails at 1 point"""


@pytest.mark.medium
def test_the_report_shows_a_new_file_that_is_lost_behind_a_rename() -> None:
    with pytest.raises(AssertionError) as raised:
        run_example(CURRENT, "test_current.py")
    assert re.sub(r"/\S+/", "/tmp/world-0lzvmx3p/", str(raised.value)) == REPORT
    run_example(CURRENT.replace("    sync(name)", '    sync(name); sync(".")'), "test_current.py")


@pytest.mark.medium
def test_a_correct_function_passes_and_leaves_nothing_behind(temporary) -> None:
    def with_scratch():
        with tempfile.TemporaryDirectory() as scratch, tempfile.NamedTemporaryFile():
            Path(scratch, "draft").write_text("new")
            save(Path(scratch, "draft").read_text())

    async def with_await():
        await trio.sleep(1)
        save()

    for action in (save, with_scratch, with_await):
        assert sweep_of(action) == "6 of 6 points of program, all 11 disk states"
    assert list(temporary.iterdir()) == []


@pytest.mark.medium
def test_each_cause_is_shown_once_with_the_folder_as_the_crash_left_it() -> None:
    def destroying_check():
        data = Path("note").read_bytes()
        Path("note").unlink()
        assert data, "empty"
        assert len(data) != 512, "short"

    report = failure_of(lambda: Path("note").write_text("x" * 600), check=destroying_check)
    assert re.findall("AssertionError: (.*)", report) == ["empty", "short"]
    assert [len(Path(copy, "note").read_bytes()) for copy in re.findall("that folder: (.*)", report)] == [0, 512]
    assert "TORN  write note (600 bytes at 0)" in report and "LOST" not in report


@pytest.mark.medium
def test_other_ways_to_fail_count() -> None:
    def overwrite():
        Path("note").write_text("new")

    async def later():
        assert Path("note").read_text()

    assert "returned False" in failure_of(overwrite, check=lambda: Path("note").read_text() != "")
    assert "Failed: empty" in failure_of(
        overwrite, check=lambda: Path("note").read_text() != "" or pytest.fail("empty")
    )
    assert "after a power cut" in failure_of(overwrite, check=later)
    with pytest.raises(pytest.skip.Exception):
        sweep_of(overwrite, check=lambda: Path("note").read_text() != "" or pytest.skip())


@cache
def cached_note():
    return Path("note").read_text()


@pytest.mark.medium
def test_a_check_that_would_pass_on_any_disk_does_not() -> None:
    overwrite, memory = partial(Path("note").write_text, "new"), {}

    def remembering():
        if Path("note").exists() and not memory:
            memory["note"] = Path("note").read_text()
        assert memory["note"]

    assert "returned False" in failure_of(overwrite, check=lambda right=("old", "new"): cached_note() in right)
    with pytest.raises(NotSimulated, match="read 'note' in its first run"):
        sweep_of(overwrite, check=remembering)
    with pytest.raises(NotSimulated, match="never looked at a file"):
        sweep_of(overwrite, check=lambda: memory["note"] == "new")
    with pytest.raises(TypeError, match="the check returned 3: use `assert`"):
        sweep_of(overwrite, check=lambda: Path("note").stat().st_size)


def test_an_unsynced_folder_of_a_database_is_named() -> None:
    def create(sync):
        Path("data").mkdir()
        sync()
        sqlite3.connect("data/db").close()

    for sync in (os.sync, tuple):
        summary = sweep_of(partial(create, sync), check=lambda: Path("note").exists())
        assert ("not tried: the loss of the unsynced folder data" in summary) == (sync is tuple)


@pytest.mark.medium
def test_a_function_that_catches_its_crash_has_not_returned() -> None:
    def careless():
        with suppress(BaseException):  # tidy: the mistake under test
            save()

    assert ", all " in sweep_of(careless)


@pytest.mark.medium
def test_what_cannot_be_swept_is_refused_with_advice_that_works(tmp_path) -> None:
    def raw():
        with io.FileIO("note", "w") as file:
            file.write(b"new")

    def logs_outside():
        (tmp_path / "log").write_text("saving")
        save()

    assert "relative paths" in failure_of(lambda: (tmp_path / "note").write_text("new"))
    for action in (raw, lambda: threading.Thread().start()):
        with pytest.raises(NotSimulated, match="folder="):
            sweep_of(action)
    with pytest.raises(NotSimulated, match="strict=False"):
        sweep_of(logs_outside)
    with pytest.warns(UserWarning, match="outside of its folder"):
        assert ", all " not in sweep_of(logs_outside, strict=False)
    with pytest.raises(TypeError, match="must be a function"):
        sweep_of(None)
    with pytest.raises(TypeError, match="generator"):
        sweep_of(save, check=lambda: (yield))
    with pytest.raises(ValueError, match="at least 1"):
        sweep_of(save, runs=0)


INSERT = "INSERT INTO t VALUES (';');"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("send", "counts"),
    [
        (lambda db: db.executescript(INSERT * 3), {0, 1, 2, 3}),
        (lambda db: db.cursor().executescript(f"BEGIN; {INSERT * 2} COMMIT; {INSERT[:-1]} -- ;"), {0, 2, 3}),
        (lambda db: db.execute("BEGIN").execute(INSERT).executescript(INSERT), {0, 1, 2}),
        (lambda db: db.executemany("INSERT INTO t VALUES (?)", "abc"), {0, 1, 2, 3}),
        (lambda db: db.execute("BEGIN").executemany("INSERT INTO t VALUES (?)", "abc").execute("END"), {0, 3}),
        (lambda db: list(map(db.execute, [INSERT] * 3)), {0, 1, 2, 3}),
    ],
)
def test_each_statement_that_commits_is_a_point(send, counts) -> None:
    def using(act):
        db = sqlite3.connect("db", isolation_level=None)
        act(db)
        db.close()

    found = set()
    with pytest.warns(UserWarning, match="the action writes with SQLite"):
        summary = check_crashes(
            lambda: using(send),
            setup=lambda: using(lambda db: db.execute("CREATE TABLE t (x)")),
            check=lambda: using(lambda db: found.update(*db.execute("SELECT count(*) FROM t"))),
            strict=False,
        )
    assert found == counts
    assert re.search("disk states; not tried: points inside SQLite, and the loss of its commits .*folder=", summary)


WITH_HYPOTHESIS = """
from hypothesis import given, settings, strategies as st

@settings(deadline=None, max_examples=3, database=None)
@given(st.integers())
def test_right(number):
    check_crashes(lambda: save(str(number)), check=lambda done: not done or Path("note").read_text() == str(number))

@settings(deadline=None, database=None)
@given(st.integers(0, 3))
def test_wrong(size):
    note = Path("note")
    check_crashes(lambda: note.write_text("x" * size), setup=note.touch, check=lambda: "\\0" not in note.read_text())
"""


@pytest.mark.slow
def test_it_works_under_hypothesis_and_xdist(tmp_path, temporary) -> None:
    said = run_test_file(tmp_path, NOTE + WITH_HYPOTHESIS, "-n", "1", others=True)
    assert "1 failed, 2 passed" in said and "size=1," in said, said
    assert "test_save: 6 of 6 points of program, all 13 disk states\n" in said
    assert said.count("check_crashes has left out: a kill and a restart, and then a power cut") == 1
    assert "test_right: 3 sweeps, each of all points and disk states\n" in said
    assert [f"that folder: {kept}/" in said for kept in temporary.glob("world-*")] == [True]


def test_a_failure_that_only_reads_like_a_timeout_is_explained() -> None:
    def check(returned):
        if not Path("a").exists() and returned:
            pytest.fail("Timeout setting is lost")

    with pytest.raises(AssertionError, match=r"(?s)fails after a power cut.*Timeout setting is lost"):
        check_crashes(lambda: Path("a").write_text("1"), check=check)
