"""Forks that skip Python's hooks, as those of uWSGI do."""

import pytest

from tests.shardkv.served import Cluster
from tests.support.client_programs import FORK_IN_C, program_output

pytestmark = pytest.mark.slow

BEGINNING = f"""
import asyncio, ctypes, os, signal, sys, shardkv

def in_a_child(work):
    sys.stdout.flush()
    if ({FORK_IN_C})():
        assert os.wait()[1] == 0
        return
    signal.alarm(60)
    try:
        print(work())
    except (RuntimeError, shardkv.Unavailable) as error:
        print(error)
    sys.exit()

sys.setswitchinterval(1000)  # a child would wait for a thread that has asked for the GIL
"""
ANY_CLIENT = """
place, shared = sys.argv[2], {"shared": True} if sys.argv[1] == "open" else {}
kv = getattr(shardkv, sys.argv[1] + "_sync")(place, deadline_s=60, **shared)
lock = kv.lock("turn", ttl=60)
kv.add("n")

def locked():
    with lock:
        return kv.add("n")

async def on_asyncio():
    async with getattr(shardkv, sys.argv[1])(place, deadline_s=60, **shared) as new:
        return await new.add("n")

for work in (lambda: kv.add("n"), locked, lambda: asyncio.run(on_asyncio()), lambda: "no call"):
    in_a_child(work)
inner = kv.opened()
in_a_child(lambda: inner.add("n").send(None))
print(kv.add("n"))
"""


@pytest.mark.parametrize("opener", ["open", "connect"])
def test_a_child_uses_its_own_client_and_exits(opener, tmp_path):
    cluster = Cluster()
    try:
        place = (
            tmp_path if opener == "open" else cluster.address.replace("127.0.0.1", "localhost")
        )  # a lookup needs a thread
        *worked, refused, last = program_output(BEGINNING + ANY_CLIENT, opener, place).splitlines()
    finally:
        cluster.end()
    assert (worked, last) == (["2", "3", "4", "no call"], "5")
    assert "before a fork" in refused


def test_a_child_is_refused_the_exclusive_store_of_its_parent(tmp_path):
    program = 'kv = shardkv.open_sync(sys.argv[1]); kv.add("n"); in_a_child(lambda: kv.add("n")); print(kv.add("n"))'
    refused, last = program_output(BEGINNING + program, tmp_path).splitlines()
    assert "in use by another process" in refused and last == "2"


WITHOUT_THE_NAME = """
kv = shardkv.open_sync(sys.argv[1], shared=True)
kv.add("n")
envid = sys.modules["lmdb._envid"]
envid.env_keys.__code__ = (lambda path, subdir: tuple(map(_key, [f"{path}/data.mdb"]))).__code__
envid._key = vars(envid).pop("_file_key")
in_a_child(lambda: kv.add("n"))
"""


def test_the_error_says_if_py_lmdb_has_dropped_its_private_name(tmp_path):
    (refused,) = program_output(BEGINNING + WITHOUT_THE_NAME, tmp_path).splitlines()
    assert "lacks the private `lmdb._envid._file_key`" in refused


WITH_A_REUSED_ID = """
import os, sys
ids = [os.getpid()]
os.getpid = lambda: ids[-1]
import shardkv

kv = shardkv.connect_sync(sys.argv[1], deadline_s=60)
kv.add("n")
for child_id in (1, ids[0]):  # the child makes no call, and the grandchild has the id of the first process
    os.register_at_fork(before=lambda: ids.append(child_id))
    if os.fork():
        os._exit(os.wait()[1] != 0)
print(kv.add("n"))
"""


def test_a_grandchild_with_the_id_of_the_first_process_has_its_own_client():
    cluster = Cluster()
    try:
        assert program_output(WITH_A_REUSED_ID, cluster.address) == "2\n"
    finally:
        cluster.end()
