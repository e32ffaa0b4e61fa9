"""A client's first calls import nothing. A fork during another thread's import leaves the child with half a module, and
with a lock that nobody releases."""

import pytest

import shardkv
from shardkv.store.data_file import FAILED_COMMIT_FILE
from tests.shardkv.served import Cluster
from tests.support.client_programs import program_output

pytestmark = [pytest.mark.medium, pytest.mark.real_starts]

BEGINNING = """
import sys, shardkv
from contextlib import suppress

kind, where = sys.argv[1:]
options = {"shared": True} if kind == "shared" else {}
imported = []

def listen():
    sys.addaudithook(lambda event, arguments: event == "import" and imported.append(arguments[0]))
"""

IN_THREADS = """
with (shardkv.connect_sync if kind == "cluster" else shardkv.open_sync)(where, **options) as kv:
    listen()
    kv.put("key", b"1", ttl=60), kv.get("key"), kv.add("n"), kv.put_many({"other": b""}), list(kv.scan())
    with kv.lock("lock", ttl=60), suppress(shardkv.NoKey):
        kv.get("missing")
print(*imported)
"""

IN_TASKS = """
import {loop}

async def main():
    async with (shardkv.connect if kind == "cluster" else shardkv.open)(where, **options) as kv:
        listen()
        await kv.put("key", b"1", ttl=60), await kv.get("key"), await kv.add("n"), await kv.put_many({{"other": b""}})
        [row async for row in kv.scan()]
        async with kv.lock("lock", ttl=60):
            with suppress(shardkv.NoKey):
                await kv.get("missing")
    print(*imported)

{loop}.run({main})
"""
PROGRAMS = {
    "threads": IN_THREADS,
    "trio": IN_TASKS.format(loop="trio", main="main"),
    "asyncio": IN_TASKS.format(loop="asyncio", main="main()"),
}

OF_CONTROLLERS = """
import trio

async def main():
    async with shardkv.connect_controllers(where) as control:
        listen()
        await control.query()
    print(*imported)

trio.run(main)
"""


@pytest.fixture
def address():
    cluster = Cluster()
    yield cluster.address
    cluster.end()


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_first_calls_to_a_cluster_import_nothing(program, address):
    assert program_output(BEGINNING + PROGRAMS[program], "cluster", address) == "\n"


@pytest.mark.parametrize("kind", ["exclusive", pytest.param("shared", marks=pytest.mark.linux("a shared store"))])
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_first_calls_to_an_embedded_store_import_nothing(program, kind, tmp_path):
    assert program_output(BEGINNING + PROGRAMS[program], kind, tmp_path) == "\n"


def test_the_first_call_to_a_used_store_imports_nothing(tmp_path):
    """Its opening reads files that a new store lacks."""
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("earlier", b"")
    (tmp_path / "state" / FAILED_COMMIT_FILE).write_text("0")
    assert program_output(BEGINNING + IN_THREADS, "exclusive", tmp_path) == "\n"


def test_the_first_call_to_the_controllers_imports_nothing(address):
    assert program_output(BEGINNING + OF_CONTROLLERS, "cluster", address) == "\n"


@pytest.mark.parametrize("program", ["threads", "trio"])
def test_a_client_has_loaded_what_only_its_rare_calls_need(program, address):
    modules = program_output(BEGINNING + PROGRAMS[program] + "print(*sys.modules)", "cluster", address).split()
    assert {"shardkv.client.compare", "shardkv.shell", "logging"} <= set(modules)
