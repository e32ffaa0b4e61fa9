"""A client that has been used reaches another process: by a fork that closes all descriptors, or in a pickle."""

import pickle  # tidy: it loads only what the test itself has pickled

import pytest

import shardkv
from tests.shardkv.served import Cluster
from tests.support.client_programs import said

DAEMON = """
import asyncio, ctypes, gc, os, sys, warnings, shardkv

where, logs, kind, fork, action = sys.argv[1:]
parent_has_closed = os.pipe()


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
FORKS = {"python": "os.fork", "c": "ctypes.PyDLL(None).fork"}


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
    said(DAEMON, place, logs, kind, FORKS[fork], action)
    assert [log.read_text() for log in logs.iterdir()] == ["a line"] * 40
    with client(kind, place) as kv:
        assert kv.get("k").value == (b"child" if action == "put" else b"parent")


@pytest.mark.parametrize("kind", ["exclusive", "shared", "cluster"])
def test_a_used_client_is_pickled_as_a_new_one(kind, place):
    with client(kind, place) as kv:
        unused = pickle.dumps(kv)
        kv.put("k", b"1")
        assert pickle.dumps(kv) == unused
        with pickle.loads(unused) as copy:  # noqa: S301
            assert copy.put("k", b"2") == 2
        assert kv.get("k") == (b"2", 2)
    with pytest.raises(RuntimeError, match="closed"):
        pickle.loads(pickle.dumps(kv)).get("k")  # noqa: S301
