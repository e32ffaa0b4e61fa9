"""When state that survives a crash fails a test, and how a test declares it harmless."""

from __future__ import annotations

import asyncio
import logging.handlers
import os
import re
import sqlite3
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from shardkv.testing import HostCrashed, NotSimulated
from tests.support.hosts import files_after_restart, run_world
from tests.support.inner_pytest import run_sweep

REQUESTS, ORDERS, TASKS = [], set(), set()


@pytest.fixture(autouse=True)
def empty_variables():
    REQUESTS.clear()
    ORDERS.clear()


def order(outside):
    REQUESTS.append(1)
    ORDERS.add(len(REQUESTS))
    (outside / "metrics").write_text("1")
    with closing(sqlite3.connect("cache.db")) as db:
        db.executescript("PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")


def crash_after_an_order(outside, *harmless, starts=True):
    async def main(world):
        world.declare_harmless(*harmless)
        await (host := world.host("shop")).run(order, outside)
        host.crash()
        if starts:
            host.start()

    run_world(main)


def advised_names(outside, *harmless):
    with pytest.raises(NotSimulated) as failure:
        crash_after_an_order(outside, *harmless)
    return re.findall('"(.*?)"', str(failure.value).partition("world.declare_harmless")[2])


def test_the_line_in_the_message_mends_the_test_and_resets_nothing(tmp_path) -> None:
    names = advised_names(tmp_path)
    assert names == ["metrics", "cache.db", f"{__name__}.ORDERS", f"{__name__}.REQUESTS"]
    crash_after_an_order(tmp_path, *names)
    assert REQUESTS == [1, 1]


def test_the_message_says_how_to_mend_each_kind_before_it_offers_the_declaration(tmp_path) -> None:
    with pytest.raises(NotSimulated, match=r"a relative path.*assigns a variable anew.*declare_harmless"):
        crash_after_an_order(tmp_path)


def test_a_declaration_leaves_the_other_checks_on(tmp_path) -> None:
    assert advised_names(tmp_path, f"{__name__}.REQUESTS", tmp_path) == ["cache.db", f"{__name__}.ORDERS"]


def test_a_host_that_stays_down_fails_nothing(tmp_path) -> None:
    crash_after_an_order(tmp_path, "metrics", "cache.db", starts=False)
    with pytest.warns(UserWarning, match="metrics.*cache.db"):
        crash_after_an_order(tmp_path, starts=False)


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("cache.db", lambda host, outside: sqlite3.connect(Path(host.folder, "cache.db")).close()),
        ("metrics", lambda host, outside: (outside / "metrics").read_text()),
        ("metrics", lambda host, outside: os.close(os.open(outside / "metrics", os.O_RDONLY))),
    ],
)
def test_a_host_that_stays_down_fails_the_test_that_reads_what_has_survived(tmp_path, name, read) -> None:
    async def main(world, *harmless):
        world.declare_harmless(*harmless)
        await (host := world.host("shop")).run(order, tmp_path)
        host.crash()
        read(host, tmp_path)

    with pytest.raises(NotSimulated, match=name):
        run_world(main)
    with pytest.warns(UserWarning):  # about the other one
        run_world(lambda world: main(world, name))


def test_a_sweep_finds_a_variable_to_which_each_run_adds_the_same() -> None:
    def save():
        ORDERS.add("tea")
        os.sync()

    async def test(world):
        with suppress(HostCrashed):
            await world.host("shop").run(save)

    assert f'world.declare_harmless("{__name__}.ORDERS")' in run_sweep(test).first.error


@pytest.mark.parametrize(
    "new_handler",
    [
        logging.FileHandler,
        lambda path: logging.handlers.RotatingFileHandler(path, maxBytes=5, backupCount=2),
        lambda path: logging.StreamHandler(path.open("a")),
    ],
    ids=["file", "rotating", "stream"],
)
def test_the_log_that_two_hosts_write_elsewhere_never_counts(new_handler, tmp_path) -> None:
    async def program():
        logger = logging.Logger("of a program")
        logger.addHandler(new_handler(tmp_path / "log"))
        for _ in range(4):
            logger.error("a line")
        await trio.sleep_forever()

    async def main(world):
        hosts = [world.host(name, program) for name in "ab"]
        await trio.sleep(1)
        for host in hosts:
            host.crash()
            host.start()
        await trio.sleep(1)

    run_world(main)
    assert "a line" in (tmp_path / "log").read_text()


def test_a_set_of_background_tasks_does_not_count() -> None:
    async def main(world):
        host = world.host("shop", backend="asyncio")
        await host.run(lambda: TASKS.add(asyncio.create_task(asyncio.sleep(5))))
        host.restart()

    run_world(main)
    assert TASKS.pop()


def test_a_crash_deletes_temporary_files(tmp_path) -> None:
    found = []

    async def program():
        found.append(list(tmp_path.iterdir()))
        Path(tempfile.mkdtemp(dir=tmp_path), "upload").write_text("1")

    files_after_restart(program)
    assert found == [[], []]
