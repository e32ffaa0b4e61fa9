"""A client that has been used reaches another process: by a fork that closes all descriptors, or in a pickle."""

import pytest

import shardkv
from tests.shardkv.served import Cluster
from tests.support.client_programs import FORK_IN_C, program_output

DAEMON = """
import asyncio, ctypes, gc, os, sys, warnings, shardkv

where, logs, kind, fork, action = sys.argv[1:]
parent_has_closed = os.pipe()
sys.setswitchinterval(1000)  # after a fork in C, a child would wait for a thread that has asked for the GIL


def become_a_daemon():
    if child := eval(fork)():
        return child
    os.read(parent_has_closed[0], 1)
    os.closerange(3, 256)
    warnings.filterwarnings("ignore", "unclosed file")  # the logs are flushed only at the very end
    os.logs = [open(f"{logs}/{number}", "w") for number in range(40)]
    for log in os.logs:
        log.write("a line")


async def on_asyncio():
    async with shardkv.connect(where) as kv:
        await kv.put("k", b"0"), await kv.put("k", b"parent")
        if child := os.fork():
            return child
        os.closerange(3, 256)
        logs_of_child = [open(f"{logs}/{number}", "w") for number in range(40)]
        for copy in kv._router.rpc.copies:  # as the end of this block does
            copy.close()
        for log in logs_of_child:
            print(end="a line", file=log, flush=True)
        os._exit(not kv._router.rpc.copies)


if kind == "asyncio":
    child = asyncio.run(on_asyncio())
else:
    kv = shardkv.connect_sync(where) if kind == "cluster" else shardkv.open_sync(where, shared=kind == "shared")
    kv.put("k", b"parent")
    if not (child := become_a_daemon()):
        if action == "put":
            kv.put("k", b"child")
            kv.close()
        gc.collect()
        sys.exit()
    kv.close()
os.write(parent_has_closed[1], b"!")
assert os.waitpid(child, 0)[1] == 0
"""
FORKS = {"python": "os.fork", "c": FORK_IN_C}


@pytest.fixture
def place(kind, tmp_path):
    """Where the client of this kind finds its data."""
    if kind in ("exclusive", "shared"):
        yield tmp_path / "store"
    else:
        cluster = Cluster()
        yield cluster.address
        cluster.end()


def client(kind, place):
    if kind in ("exclusive", "shared"):
        return shardkv.open_sync(place, shared=kind == "shared", deadline_s=60)
    return shardkv.connect_sync(place, deadline_s=60)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "fork", "action"),
    [
        *((kind, fork, "put") for kind in ("exclusive", "shared", "cluster") for fork in FORKS),
        ("exclusive", "python", "exit"),
        ("asyncio", "python", "exit"),
    ],
)
def test_a_daemon_keeps_the_files_that_it_opens_under_the_numbers_of_its_parent(tmp_path, place, kind, fork, action):
    (logs := tmp_path / "logs").mkdir()
    program_output(DAEMON, place, logs, kind, FORKS[fork], action)
    assert [log.read_text() for log in logs.iterdir()] == ["a line"] * 40
    with client(kind, place) as kv:
        assert kv.get("k").value == (b"child" if action == "put" else b"parent")


SPAWNS = """
import multiprocessing, sys, shardkv
from concurrent.futures import ProcessPoolExecutor
from operator import methodcaller

kv = shardkv.open_sync(sys.argv[1], shared=True) if sys.argv[2] == "shared" else shardkv.connect_sync(sys.argv[1])
with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as worker:
    kv.put("k", b"1", deadline_s=60)
    print(worker.submit(methodcaller("put", "k", b"2", deadline_s=60), kv).result(), kv.get("k", deadline_s=60).value)
    kv.close()
    print(worker.submit(methodcaller("get", "k"), kv).exception())
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["shared", "cluster"])
def test_a_used_client_is_pickled_for_a_spawned_worker(kind, place):
    assert program_output(SPAWNS, place, kind) == "2 b'2'\nthis client is closed\n"
