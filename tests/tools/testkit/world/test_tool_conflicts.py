"""A world beside time-machine, pyfakefs and debugpy. They bring plugins for pytest, so `make test-tools` puts them into
folders of their own, and only the processes of these tests see them."""

from __future__ import annotations

import json
import socket
import subprocess
import sys

import pytest

from tests.support.inner_pytest import run_test_file, use_installed_tools

pytestmark = pytest.mark.system


HEAD = """
import time
from datetime import date, datetime
from pathlib import Path

import pytest

async def clocks():
    return time.time(), time.clock_gettime(0), datetime.now().year, date.today().year, time.strftime("%Y")

VIRTUAL = 1.8e9, 1.8e9, 2027, 2027, "2027"

def refused(tool):
    from shardkv.testing import NotSimulated
    return pytest.raises(NotSimulated, match=f"^[^\\n]*{tool} is not possible in a simulated world: [^\\n]*$")
"""

TRAVELS = """
import time_machine as machine

def test_the_fixture_in_a_world(world, time_machine):
    async def main():
        time_machine.move_to(2e9)
    with refused("time-machine"):
        world.run(main)

def test_a_travel_in_a_world(world):
    async def main():
        with machine.travel(2e9):
            await clocks()
    with refused("time-machine"):
        world.run(main)

def test_a_world_in_a_travel(world):
    with machine.travel(2e9):
        assert world.run(clocks) == VIRTUAL
        assert datetime.now().year == 2033

def test_a_travel_that_ends_in_a_world(world):
    async def main():
        travel.stop()
        return await clocks()
    travel = machine.travel(2e9)
    travel.start()
    assert world.run(main) == VIRTUAL

def test_afterwards(time_machine):
    assert abs(time.time() - Path(__file__).stat().st_mtime) < 10_000
    time_machine.move_to(2e9)
    assert datetime.now().year == 2033
"""

FAKE_FILES = """
def test_before_the_simulator_is_loaded(fs, world):
    with pytest.raises(RuntimeError, match="^pyfakefs is not possible"):
        world.run(clocks)

def test_before_the_world(world, fs):
    with refused("pyfakefs"):
        world.run(clocks)

def test_in_a_world(world, request):
    async def main():
        request.getfixturevalue("fs")
    with refused("pyfakefs"):
        world.run(main)

async def test_a_world_afterwards(world):
    host = world.host("a")
    (host.folder / "file").write_text("1")
    host.crash()
    assert (host.folder / "file").read_text() == "1" and await clocks() == VIRTUAL

def test_fake_files_afterwards(fs):
    assert not Path(__file__).exists()
"""


@pytest.mark.parametrize("tests", [TRAVELS, FAKE_FILES], ids=["time-machine", "pyfakefs"])
def test_a_tool_that_patches_works_or_is_refused_and_leaves_all_whole(tests, tmp_path, monkeypatch) -> None:
    use_installed_tools("other-tools", monkeypatch)
    assert " 5 passed in " in (said := run_test_file(tmp_path, HEAD + tests)), said


STOPPED = """import os, sys, debugpy, trio
from shardkv.tools.testkit.world import World

async def program(seen):
    seen.append(os.urandom(4))
    await trio.sleep(1)
    seen.append(trio.current_time())

def play():
    world, seen = World(), []
    world.host("server", program, seen)
    world.run(trio.sleep, 2)
    return seen, world.report()

alone = play()
debugpy.configure(subProcess=False)
print(debugpy.listen(("127.0.0.1", 0))[1], flush=True)
debugpy.wait_for_client()
print(play() == alone)
"""


def test_a_debugger_stops_in_a_program_and_the_seed_goes_on_as_without_it(tmp_path, monkeypatch) -> None:
    use_installed_tools("other-tools", monkeypatch)
    (file := tmp_path / "stopped.py").write_text(STOPPED)

    def send(command, **arguments):
        body = json.dumps({"seq": next(numbers), "type": "request", "command": command, "arguments": arguments})
        connection.sendall(f"Content-Length: {len(body)}\r\n\r\n{body}".encode())

    def wait(name):
        while header := incoming.readline():
            message = json.loads(incoming.read(int(header.split()[1]) + 2))
            if name in (message.get("event"), message.get("command")):
                return message.get("body")
        raise AssertionError(f"the debugger has gone before {name}")

    numbers, command = iter(range(1, 100)), [sys.executable, "-Xfrozen_modules=off", file]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            connection = socket.create_connection(("127.0.0.1", int(process.stdout.readline())), timeout=120)
            with connection, connection.makefile("rb") as incoming:
                send("initialize", adapterID="test", pathFormat="path", linesStartAt1=True)
                send("attach", justMyCode=True)
                wait("initialized")
                send("setBreakpoints", source={"path": str(file)}, breakpoints=[{"line": 6}])
                send("configurationDone")
                thread = wait("stopped")["threadId"]
                send("stackTrace", threadId=thread)
                frame = wait("stackTrace")["stackFrames"][0]["id"]
                send("evaluate", expression="__import__('time').sleep(0.01) or len(seen)", frameId=frame)
                assert wait("evaluate")["result"] == "1"
                send("next", threadId=thread)
                wait("stopped")
                send("continue", threadId=thread)
                assert process.stdout.readline() == "True\n"
                assert process.wait(120) == 0
        finally:
            process.kill()


C_LIBRARIES = """
import asyncio, os
import pytest
from shardkv.testing import NotSimulated, World

@pytest.mark.parametrize("call", [  # the first world of each library imports it
    "grpc.aio.server()", "grpc.aio.insecure_channel('unix:socket')", "uvloop.new_event_loop()", "uvloop.run(asyncio.sleep(1))"
])
def test_refused(call):
    name, world, before = call.partition(".")[0], World(), os.listdir("/proc/self/fd")
    with pytest.raises(NotSimulated, match=f"^{name}.* is not possible"):
        world.run(world.host("app", backend="asyncio").run, exec, f"import asyncio, {name}; {call}", {})
    assert os.listdir("/proc/self/fd") == before

def test_afterwards():
    import uvloop
    assert uvloop.run(asyncio.sleep(0, 5)) == 5
"""


@pytest.mark.system
def test_grpc_and_uvloop_are_refused_before_they_open_anything(tmp_path, monkeypatch):
    use_installed_tools("services", monkeypatch)
    assert "5 passed" in (said := run_test_file(tmp_path, C_LIBRARIES)) and "failed" not in said, said
