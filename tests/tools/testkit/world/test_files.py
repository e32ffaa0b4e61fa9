"""The files of simulated hosts: Python's own calls work, and a crash leaves what was synced, and some of the rest."""

from __future__ import annotations

import fcntl
import gc
import io
import logging
import mmap
import os
import pathlib._os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.tools.testkit.world import NotSimulated, World
from shardkv.tools.testkit.world.disk.model import File
from tests.support.hosts import crash_outcomes, files_after_crash, host_files, sync_folder


def write_at(path: str, data: bytes, at: int) -> None:
    fd = os.open(path, os.O_WRONLY)
    os.pwrite(fd, data, at)
    os.close(fd)


def write_inside(path: str, data: bytes, at: int) -> None:
    with Path(path).open("r+b") as file:
        file.seek(at)
        file.write(data)
        file.truncate()


def append(path: str, data: bytes) -> None:
    with Path(path).open("ab") as file:
        file.write(data)


ACTS: dict[str, Callable[[str, str, bytes, int], object]] = {
    "append": lambda one, other, data, at: append(one, data),
    "copy": lambda one, other, data, at: shutil.copy(one, other),
    "folder": lambda one, other, data, at: Path(one).mkdir(),
    "link": lambda one, other, data, at: os.link(one, other),
    "move": lambda one, other, data, at: shutil.move(one, other),
    "remove": lambda one, other, data, at: Path(one).unlink(),
    "remove all": lambda one, other, data, at: shutil.rmtree(one),
    "rename": lambda one, other, data, at: Path(one).rename(other),
    "truncate": lambda one, other, data, at: os.truncate(one, at),
    "write": lambda one, other, data, at: Path(one).write_bytes(data),
    "write at": lambda one, other, data, at: write_at(one, data, at),
    "write inside": lambda one, other, data, at: write_inside(one, data, at),
}


def synced(path: str, data: bytes) -> None:
    """Write a file as one should."""
    with Path(path).open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    sync_folder(".")


@pytest.mark.medium
def test_each_host_has_its_own_folder() -> None:
    async def program(word: str) -> None:
        await trio.Path("word").write_text(word)
        await trio.sleep(1)
        async with await trio.open_file("word") as file:
            assert await file.read() == word
        assert Path.cwd().name == word

    async def main() -> None:
        for name in "ab":
            world.host(name, program, name)
        await trio.sleep(2)
        assert Path.cwd() == here
        assert [(world.net.hosts[name].folder / "word").read_text() for name in "ab"] == ["a", "b"]

    here, world = Path.cwd(), World()
    world.run(main)
    assert Path.cwd() == here


def test_nothing_is_left_of_a_closed_world() -> None:
    world = World()
    (world.host("a").folder / "file").write_text("1")
    world.run(trio.sleep, 1)
    assert (world.net.hosts["a"].folder / "file").read_text() == "1"
    world.close()
    assert world._disks.folder is not None and not Path(world._disks.folder).exists()


def test_all_usual_calls_work() -> None:
    def program() -> None:
        Path("x/y").mkdir(parents=True)
        synced("x/y/one", b"1")
        shutil.copy("x/y/one", "two")
        Path("two").rename("three")
        with io.open("three", "r+", encoding="utf-8") as file:  # noqa: UP020
            file.seek(1)
            file.write("2\n")
            file.seek(0)
            assert file.read() == "12\n"
        with tempfile.NamedTemporaryFile(dir=".", delete=False) as temporary:
            temporary.write(b"temporary")
        shutil.move(temporary.name, "x/four")
        fd = os.open("five", os.O_WRONLY | os.O_CREAT, 0o600)
        os.write(fd, b"12345")
        os.ftruncate(fd, 2)
        os.close(fd)
        assert os.listdir() == ["five", "three", "x"]  # noqa: PTH208
        assert abs(Path("five").stat().st_mtime - time.time()) < 1
        handler = logging.FileHandler("log")
        handler.emit(logging.makeLogRecord({"msg": "hello"}))
        handler.close()
        shutil.rmtree("x/y")
        Path("log").unlink()
        os.sync()

    found, _ = files_after_crash(program)
    assert found == {"three": b"12\n", "five": b"12", "x/four": b"temporary"}


NAMES = st.sampled_from(["a", "b", "d", "d/a", "d/b", "e", "e/d"])
BYTES = st.binary(max_size=700)


@pytest.mark.slow
@settings(max_examples=80, deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.sampled_from(sorted(ACTS)), NAMES, NAMES, BYTES, st.integers(0, 900)), max_size=25))
def test_what_programs_do_is_known_at_the_next_crash(steps: list[tuple[str, str, str, bytes, int]]) -> None:
    """Otherwise the crash would be refused. With a sync at the end, everything is left."""
    expected: dict[str, bytes] = {}

    def program() -> None:
        for act, one, other, data, at in steps:
            with suppress(OSError):
                ACTS[act](one, other, data, at)
        os.sync()
        expected.update(host_files(world.net.hosts["a"]))

    async def main() -> None:
        host = world.host("a")
        await host.run(trio.to_thread.run_sync, program)
        host.crash()
        assert host_files(host) == expected

    world = World()
    world.run(main)


@pytest.mark.slow
def test_what_was_synced_is_left_and_the_rest_perhaps() -> None:
    def program() -> None:
        synced("file", b"1" * 600)
        with Path("file").open("ab", buffering=0) as file:
            file.write(b"2" * 600)
            file.write(b"3" * 600)

    found = {dict(state)["file"] for state in crash_outcomes(program)}
    assert all(state.startswith(b"1" * 600) for state in found)
    assert {b"1" * 600, b"1" * 600 + b"2" * 600 + b"3" * 600} < found
    assert any(0 < state.count(b"2") + state.count(b"3") < 1200 for state in found)


def test_a_program_that_writes_for_ever_takes_little_memory() -> None:
    async def main() -> None:
        host = world.host("a")

        def program() -> None:
            for _ in range(40):
                Path("new").write_bytes(bytes(1 << 20))
                Path("new").rename("old")

        await host.run(trio.to_thread.run_sync, program)
        assert sum(isinstance(each, File) for each in gc.get_objects()) < 20
        host.crash()

    world = World()
    world.run(main)


@pytest.mark.slow
def test_a_new_name_needs_a_sync_of_its_folder() -> None:
    def program() -> None:
        synced("old", b"old")
        with Path("new").open("wb") as file:
            file.write(b"new")
            file.flush()
            os.fsync(file.fileno())
        Path("new").replace("old")

    assert crash_outcomes(program) == {
        (("old", b"old"),),
        (("old", b"new"),),
        (("new", b"new"), ("old", b"old")),
    }


def test_a_killed_program_loses_only_what_it_had_not_written() -> None:
    async def program() -> None:
        with Path("file").open("w") as file:
            file.write("written")
            file.flush()
            file.write("buffered")
            forgotten.append(Path("other").open("w"))  # noqa: SIM115
            forgotten[0].write("buffered")
            try:
                await trio.sleep_forever()
            finally:
                with suppress(ValueError):
                    file.write("last words")
                Path("epilogue").write_text("reaches nobody")

    async def main() -> None:
        host = world.host("a", program)
        await trio.sleep(1)
        host.kill()
        await trio.sleep(1)
        assert host_files(host) == {"file": b"written", "other": b""}

    forgotten: list[io.TextIOWrapper] = []
    world = World()
    world.run(main)


def test_what_the_test_prepares_is_durable() -> None:
    async def main() -> None:
        (late.folder / "inside").write_text("1")
        for host in (early, late):
            host.crash()
            host.start()
        assert host_files(early) == {"before": b"0"}
        assert host_files(late) == {"inside": b"1"}

    for seed in range(10):
        world = World(seed)
        early, late = world.host("early"), world.host("late")
        (early.folder / "before").write_text("0")
        world.run(main)


def test_a_restart_fails_for_files_elsewhere(tmp_path: Path) -> None:
    def program() -> None:
        (tmp_path / "data").write_text("1")
        with tempfile.TemporaryFile() as file:
            file.write(b"2")

    with pytest.raises(NotSimulated, match=r"a has written to .*/data, outside of its folder: a crash loses nothing"):
        files_after_crash(program)
    assert (tmp_path / "data").read_text() == "1"


def test_what_c_code_writes_is_reported_when_the_power_fails() -> None:
    def database() -> None:
        synced("bank.db", b"1")
        with Path("bank.db").open("r+b") as file, mmap.mmap(file.fileno(), 1) as mapped:
            mapped[:] = b"2"

    async def main() -> None:
        host = world.host("a")
        await host.run(trio.to_thread.run_sync, database)
        host.kill()
        host.start()
        assert list(host_files(host)) == ["bank.db"]
        host.crash()
        await trio.sleep(1)

    world = World()
    with pytest.raises(NotSimulated, match=r"a crash of a, .* \(bank.db has other contents\), .* use host.kill\(\)"):
        world.run(main)


def test_the_report_says_what_was_lost() -> None:
    def program() -> None:
        synced("kept", b"1")
        Path("lost").write_bytes(b"2")

    stories = {files_after_crash(program, seed)[1]._story[-2][1] for seed in range(10)}
    assert stories >= {"a crashes", "a had not synced everything: lost is gone"}


def with_descriptors(copy: Callable[[int, int], int]) -> None:
    with Path("one").open("rb") as one, Path("two").open("wb") as two:
        while copy(one.fileno(), two.fileno()):
            pass


def clone(one: int, two: int) -> int:
    with pytest.raises(OSError, match="not supported"):
        fcntl.ioctl(two, 0x40049409, one)  # FICLONE
    return os.write(two, os.read(one, 4))


COPIES: dict[str, Callable[[], object]] = {
    "sendfile": lambda: with_descriptors(lambda one, two: os.sendfile(two, one, None, 4)),
    "sendfile at": lambda: with_descriptors(lambda one, two: os.sendfile(two, one, os.fstat(two).st_size, 4)),
    "clone": lambda: with_descriptors(clone),
    "Path.copy": lambda: Path("one").copy("two"),
    "Path.move": lambda: Path("one").copy("new").move("two"),
}
if hasattr(os, "copy_file_range"):
    COPIES["range"] = lambda: with_descriptors(
        lambda one, two: os.copy_file_range(one, two, 4, offset_dst=os.fstat(two).st_size)
    )


def test_path_copy_does_not_take_the_way_of_macos_through_c(monkeypatch) -> None:
    def copy() -> None:
        Path("one").write_bytes(b"0123456789")
        Path("one").copy("two")
        os.sync()

    monkeypatch.setattr(pathlib._os, "_fcopyfile", lambda source, target: pytest.fail("it would copy unseen"))
    assert files_after_crash(copy)[0]["two"] == b"0123456789"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("how", COPIES)
def test_a_copy_by_the_system_is_a_write_like_any_other(how: str) -> None:
    def copy() -> None:
        Path("one").write_bytes(b"0123456789")
        os.sync()
        COPIES[how]()
        assert Path("two").read_bytes() == b"0123456789"

    assert {None, b"0123456789"} <= {files_after_crash(copy, seed)[0].get("two") for seed in range(12)}
