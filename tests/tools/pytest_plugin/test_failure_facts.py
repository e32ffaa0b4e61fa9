"""The lines, the time and the faults that the page of a failed test gives for its error."""

import json
import re

import pytest

from shardkv.tools.common.user_code import SourceLine
from shardkv.tools.inspect.cluster.scenario_record import RECORD_FILE, read_record
from tests.support.inner_pytest import run_test_file
from tests.tools.page_contents import PageContents

APP = """
import dataclasses, json, trio

@dataclasses.dataclass(frozen=True)
class Job:
    name: str

async def parse():
    await trio.sleep(2)
    json.loads("no json")  # the bad text

async def rename():
    Job("a").name = "b"  # the frozen field

async def hang():
    await trio.sleep_forever()  # the hang
"""
SUITE = """
import app, pytest, trio
from pathlib import Path

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}

async def test_host(world):
    world.host("server", app.parse)
    await trio.sleep(9)

async def test_generated(world):
    await app.rename()  # the caller

async def test_timeout(world):
    with trio.fail_after(1):
        async with trio.open_nursery() as tasks:
            tasks.start_soon(trio.sleep_forever)
            tasks.start_soon(app.parse)
            tasks.start_soon(app.hang)
            await app.hang()  # the wait

async def test_timeout_of_tasks(world):
    with trio.fail_after(1):
        async with trio.open_nursery() as tasks:  # the nursery
            tasks.start_soon(app.parse)
            tasks.start_soon(app.hang)

@pytest.fixture
async def slow_teardown(world):
    yield
    await trio.sleep(5)

async def test_teardown(world, slow_teardown):
    await app.parse()

async def test_limit(world):
    world.host("server", trio.sleep_forever)
    world.net.block("server", "test")
    try:
        await trio.sleep_forever()
    finally:
        world.net.heal()

@pytest.mark.sim_sweep("disk")
async def test_swept(world):
    host = world.host("disk")
    await host.run(Path("note").write_text, "milk")
    host.crash()
    assert (host.folder / "note").exists()

async def test_sibling(shardkv_both):
    async with shardkv_both(**ONE) as cluster, trio.open_nursery() as tasks:
        async def keep_down():
            await cluster.kill("server-1-0")
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await cluster.start("server-1-0")
                    await trio.sleep(3)

        tasks.start_soon(keep_down)
        await app.parse()

async def test_no_cluster(shardkv_both):
    assert False
"""


def place(comment):
    for file, source in ("app.py", APP), ("test_suite.py", SUITE):
        for number, line in enumerate(source.splitlines(), 1):
            if line.endswith(f"# {comment}"):
                return f"{file}:{number}"
    raise KeyError(comment)


@pytest.mark.slow
def test_a_page_has_the_users_frames_and_the_time_of_the_error(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    output = run_test_file(
        tmp_path, SUITE, "--tb=line", f"--basetemp={tmp_path / 'runs'}", "-k", "not [real", others=True
    )
    assert "9 failed" in output, output
    files = tmp_path.glob("runs/shardkv-pages/*.html")
    pages = {re.match(r"test_(\w+)", file.name)[1]: PageContents(file.read_text()).words for file in files}

    assert f"JSONDecodeError at {place('the bad text')}" in pages["host"] and "decoder.py" not in pages["host"]
    assert "2.000 s into the test" in pages["host"]
    assert f"FrozenInstanceError at {place('the frozen field')}" in pages["generated"]
    assert place("the caller") in pages["generated"] and "await app.rename()" in pages["generated"]
    assert f"TooSlowError at {place('the hang')}" in pages["timeout"] and place("the wait") in pages["timeout"]
    assert f"TooSlowError at {place('the nursery')}" in pages["timeout_of_tasks"]
    assert "5.000 s before the test ended" in pages["teardown"]
    assert "In force: the cut" in pages["limit"]
    assert re.search(r"LOST +\w+ note", pages["swept"])
    assert "In force: server-1-0 is down" in pages["sibling"] and f"at {place('the bad text')}" in pages["sibling"]
    assert " s before the test" not in pages["no_cluster"] and " s into the test" not in pages["no_cluster"]

    (record,) = map(read_record, {file.resolve().parent for file in tmp_path.rglob(RECORD_FILE)})
    kill, start = record.steps
    assert (kill.call, kill.peers, kill.is_cleanup, start.is_cleanup) == ("kill", ["server-1-0"], False, True)
    assert record.error_ms == pytest.approx(kill.time_ms + 2000, abs=1) and record.error_ms <= record.end_ms - 3000


def test_an_excerpt_marks_a_line_that_it_cuts(tmp_path):
    (file := tmp_path / "app.py").write_text(f"a = 1\nb = '{'x' * 300}'\n")
    line = SourceLine(compile(file.read_text(), file, "exec"), 2)
    assert line.excerpt(5, 5) == f"  1 a = 1\n> 2 b = '{'x' * 195}..."


def test_the_record_of_release_1_0_0_is_read(tmp_path):
    step = {"time_ms": 7, "text": "heal", "source": "test_a.py:3", "depth": 0, "is_fault": False, "until_ms": 0}
    failure = {"name": "test_a", "error": "KeyError", "message": "", "command": "pytest", "source": "test_a.py:2"}
    steps = [step | {"is_swept": False, "is_cleanup": True}]
    old = {"end_ms": 9, "steps": steps, "failure": failure | {"excerpt": "> 2 f()", "raised_at": "app.py:1"}}
    (tmp_path / RECORD_FILE).write_text(json.dumps(old))
    record = read_record(tmp_path)
    assert (record.raised_ms, record.steps[0].peers, record.failure.source) == (7, [], "app.py:1")
    assert record.failure.callers == {"test_a.py:2": "> 2 f()"}
