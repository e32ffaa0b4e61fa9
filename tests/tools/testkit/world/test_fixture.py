"""The fixture `world` in other people's suites: beside every plugin that wants asynchronous tests for itself."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.inner_pytest import run_pytest, run_test_file

SUITE = """
import pytest, trio

async def echo(stream):
    async for data in stream:
        await stream.send_all(data)

@pytest.fixture
def server(world):
    return world.host("server", trio.serve_tcp, echo, 7)

@pytest.fixture
async def client(server):
    async with await trio.open_tcp_stream("server", 7) as stream:
        yield stream
    gone.append(trio.current_time())

@pytest.fixture
def question(client):
    return b"for " + str(client.socket.getpeername()[1]).encode()

gone = []

async def test_a_question(client, question):
    await client.send_all(question)
    assert await client.receive_some() == b"for 7"
    await trio.sleep(1000)

class TestMethods:
    @pytest.mark.parametrize("size", [1, 2])
    async def test_sizes(self, client, size):
        await client.send_all(bytes(size))
        assert len(await client.receive_some(1)) == 1
"""

WITHOUT_ASYNC = """
def test_its_fixtures_are_gone():
    assert len(gone) == 3 and gone[0] > 1000 > gone[1]

def test_without_async(world):
    world.run(trio.sleep, 100)
    assert world.now() == 100
"""

FAILING = """
import pytest, trio

async def test_it_fails(world):
    server = world.host("server", trio.serve_tcp, lambda stream: stream.receive_some(), 7)
    stream = await trio.open_tcp_stream("server", 7)
    await stream.send_all(b"1")
    await trio.sleep(1)
    server.crash()
    assert world.seed != 2

async def test_it_hangs(world):
    if world.seed == 1:
        await trio.sleep_forever()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("head", "tail", "options"),
    [
        ("", WITHOUT_ASYNC, ()),
        ("", "", ("-o", "trio_mode=true", "-n", "1")),
        ("", WITHOUT_ASYNC, ("-o", "anyio_mode=auto")),
        ("import pytest\npytestmark = pytest.mark.trio\n", "", ()),
        ("import pytest\npytestmark = pytest.mark.anyio\n", "", ()),
    ],
    ids=["alone", "trio_mode and xdist", "anyio_mode", "marked trio", "marked anyio"],
)
def test_asynchronous_tests_run_in_their_world(tmp_path: Path, head: str, tail: str, options: tuple[str, ...]) -> None:
    said = run_test_file(tmp_path, head + SUITE + tail, *options, others=True)
    assert f" {5 if tail else 3} passed in" in said, said


@pytest.mark.medium
def test_a_failure_shows_its_seed_its_faults_and_the_command(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, FAILING, "--sim-seeds", "2", "--sim-limit", "50")
    assert "2 failed, 2 passed" in said, said
    assert "seed 2: ended after 1.0" in said
    assert re.search(r" 1\.0\d+ s  server crashes\n", said)
    assert re.search(r"\|-+ data 1 -+>\|", said)
    assert "\nPYTHONHASHSEED=0 pytest test_suite.py::test_it_fails --sim-seed 2 --sim-limit 50\n" in said
    assert "set PYTHONHASHSEED" not in said
    assert "the test did not end within 50 virtual seconds" in said
    assert re.search(r"what the tasks were waiting for:\n +test: test_it_hangs \(.*test_suite.py:14\)", said)


NOT_DETERMINISTIC = """
import trio

def test_the_order_of_a_set(world):
    async def main():
        for name in {"ann", "bob", "cyd", "dee", "eva"}:
            world.host(name)
    world.run(main)

async def test_the_order_of_a_dictionary(world):
    for name in {"ann": 1, "bob": 2}:
        world.host(name)
"""


@pytest.mark.slow
def test_what_no_seed_controls_is_named(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, NOT_DETERMINISTIC, "--sim-twice")
    assert "1 failed, 1 passed" in said, said
    assert re.search(
        r"event that differs is number [1-4]:\n  here:   0\.0+ s  (\w+) starts\n  there:  0\.0+ s  (?!\1)", said
    )


SWEPT_WITH_OWN_CRASH = """
import pathlib, pytest, trio

async def write_log():
    pathlib.Path("log").write_text("x" * 5000)

@pytest.mark.sim_sweep(runs=1)
async def test_crashes_with_an_unsynced_file(world):
    host = world.host("server", write_log)
    await trio.sleep(1)
    host.crash()
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--sim-points", "none"]], ids=["sweep", "no sweep"])
def test_the_own_power_cut_of_a_swept_test_loses_the_same_in_the_second_process(tmp_path: Path, options) -> None:
    output = run_test_file(tmp_path, SWEPT_WITH_OWN_CRASH, "--sim-twice", "--sim-events", "events", *options)
    assert "1 passed" in output, output
    assert ("had not synced everything" in (tmp_path / "events").read_text()) == bool(options)


SHRINKABLE = """
import functools, pytest, trio

@pytest.fixture
def servers(world):
    return [world.host(name) for name in ("a", "b", "c")]

@pytest.mark.parametrize("least", [0])
async def test_nobody_is_killed(world, servers, least):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(functools.partial(world.inject_faults, 100, every_s=1, lasts_s=1))
    assert sum(state == "killed" for _, state in servers[1]._states) <= least
"""


@pytest.mark.slow
def test_the_smallest_world_that_fails_is_written_as_a_test(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, SHRINKABLE, "--sim-seed", "2", "--shrink", "--sim-events", "run.html")
    assert re.search(r"the smallest world that fails has 1 of \d\d random faults, without the hosts a, c", said), said
    assert "the same as a test: pytest test_nobody_is_killed_seed_2.py" in said
    assert "the report above shows that world, but its command with the seed repeats the original run" in said
    written = (tmp_path / "test_nobody_is_killed_seed_2.py").read_text()
    assert re.search(r'^    \("kill", "b", [\d.]+, [\d.]+\),\n    off=\["a", "c"\],$', written, re.MULTILINE), written
    page = (tmp_path / "run.html").read_text()
    assert "a random fault" in page and "b is killed" in page
    again = run_pytest(tmp_path, "test_nobody_is_killed_seed_2.py", "--sim-seeds", "2").stdout
    assert "1 failed" in again and len(re.findall("b is killed", again)) == 1, again


@pytest.mark.slow
def test_a_search_that_runs_out_of_time_does_not_call_its_world_the_smallest(tmp_path: Path) -> None:
    slow_clock = """
import itertools, types
from shardkv.tools.pytest_plugin import shrink
shrink.time = types.SimpleNamespace(monotonic=itertools.count(step=40).__next__)
"""
    said = run_test_file(tmp_path, SHRINKABLE + slow_clock, "--sim-seed", "2", "--shrink")
    assert re.search(r"ran out of time after 60 s; its smallest world so far has (\d\d) of \1 random", said), said
    assert "smallest" not in (tmp_path / "test_nobody_is_killed_seed_2.py").read_text()


@pytest.mark.slow
def test_a_shrunk_test_replaces_neither_a_users_file_nor_that_of_another_parameter(tmp_path: Path) -> None:
    edited = tmp_path / "test_fails_seed_2.py"
    edited.write_text("# edited by hand\n")
    suite = (
        "import pytest\n@pytest.mark.parametrize('size', [7, 8])\nasync def test_fails(world, size): assert not size"
    )
    for _ in range(2):  # the second run finds its files, and adds none
        output = run_test_file(tmp_path, suite, "test_suite.py", "--sim-seed", "2", "--shrink")
        names = re.findall(r"the same as a test: pytest (\S+)", output)
        assert names == ["test_fails_seed_2_2.py", "test_fails_seed_2_3.py"], output
        assert "the original run" not in output, "nothing was left out, so there is only one run"
    assert "[7]" in (tmp_path / names[0]).read_text() and "[8]" in (tmp_path / names[1]).read_text()
    assert edited.read_text() == "# edited by hand\n"


@pytest.mark.slow
def test_a_shrunk_test_that_cannot_be_written_is_a_line_of_the_report(tmp_path: Path) -> None:
    # Root may write into a read-only folder, but no file name may be this long.
    output = run_test_file(tmp_path, f"async def test_{'x' * 250}(world): assert False", "--shrink")
    assert re.search(r"it is not written as a test: .*File name too long", output) and "1 failed" in output, output


@pytest.mark.slow
def test_an_async_test_with_the_wrong_fixture_is_told_so(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, "async def test_x(shardkv_sim):\n    pass\n")
    assert "shardkv_sim has an event loop of its own: write `def test_...`" in said
    assert "natively supported" not in said


KEEPS_STATE = """
import trio

NOTES = []

async def program():
    NOTES.append(1)

async def test_state(world):
    host = world.host("server", program)
    await trio.sleep(1)
    host.restart()
"""


@pytest.mark.slow
def test_state_that_survives_a_restart_fails_a_test_by_default(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, KEEPS_STATE)
    assert "1 failed" in said and 'world.declare_harmless("test_suite.NOTES")' in said, said


STORES_THE_SAME = """
import pytest, trio

NOTES = {}

async def program(stores):
    if stores:
        NOTES["a"] = 1

@pytest.mark.parametrize("stores", [True, False])
async def test_state(world, stores):
    host = world.host("server", program, stores)
    await trio.sleep(1)
    host.restart()
"""


@pytest.mark.slow
def test_a_variable_that_fails_one_seed_fails_the_next_but_no_test_that_leaves_it_alone(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, STORES_THE_SAME, "--sim-seeds", "2")
    assert "2 failed, 2 passed" in said and not re.search("FAILED .*False", said), said


FAILS_ONCE = """
import pytest

RUNS = []

@pytest.mark.sim_sweep
async def test_once(world):
    RUNS.append(1)
    assert len(RUNS) > 1, "its own error"
"""


@pytest.mark.slow
def test_a_sweep_shows_the_traceback_of_a_run_that_does_not_fail_again(tmp_path: Path) -> None:
    said = run_test_file(tmp_path, FAILS_ONCE)
    assert re.search(r"(?s)E +AssertionError: its own error.* crash points .*passes now.*1 failed", said), said


IGNORED = """
import socket, pytest, trio

@pytest.fixture
def anyio_backend(): return "trio"

@pytest.fixture
async def prepared(world):
    yield trio.current_time()

@pytest.fixture
async def derived(prepared): return prepared + 1

@pytest.fixture
async def returned(): pass

@pytest.mark.usefixtures("prepared")
async def test_only_named(world): pass

async def test_used(world, derived): assert derived == 1

async def test_used_with_anyio(world, anyio_backend, derived): assert derived == 1

@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_outside(world, anyio_backend, returned): pass

async def test_clock(world, mock_clock): pass

class TestAutouse:
    @pytest.fixture(autouse=True)
    async def everywhere(self, anyio_backend):
        yield

    async def test_autouse(self, world): pass

@pytest.fixture
def real_socket():
    near, far = socket.socketpair()
    with near, far:
        yield near

async def test_real_socket(world, real_socket):
    await trio.lowlevel.wait_readable(real_socket)
"""


@pytest.mark.slow
def test_what_a_world_ignores_is_named(tmp_path) -> None:
    said = run_test_file(tmp_path, IGNORED, "--tb=short", others=True)
    assert "1 failed, 6 passed" in said
    assert "on a real socket or pipe, for which virtual time does not wait" in said
    assert dict(re.findall(r"::(test_\w+)\S*: (the [^:,]*)", said)) == {
        "test_outside": "the fixture `returned` of anyio runs outside of the world",
    }


NOT_ARGUMENTS = """
import pytest, trio

@pytest.fixture
def steps(): return []

@pytest.fixture(autouse=True)
async def checked(nursery, steps):
    steps.append("autouse")
    yield
    assert "overdrawn" not in steps

@pytest.fixture
async def named(steps): steps.append("named")

@pytest.fixture
async def argument(steps): steps.append("argument")

@pytest.fixture
async def real(): await trio.open_tcp_stream("database", 5432)

@pytest.mark.usefixtures("named")
async def test_order(world, argument, steps): assert steps == ["autouse", "named", "argument"]

async def test_wrong(world, steps): steps.append("overdrawn")

@pytest.mark.usefixtures("real")
async def test_real(world): pass
"""


@pytest.mark.slow
def test_fixtures_from_autouse_and_usefixtures_run_in_the_world(tmp_path) -> None:
    said = run_test_file(tmp_path, NOT_ARGUMENTS, "--tb=short", others=True)
    assert "2 failed, 1 passed" in said and "assert 'overdrawn' not in" in said, said
    assert "The fixture `real` runs inside the world. If it must not, override it." in said
