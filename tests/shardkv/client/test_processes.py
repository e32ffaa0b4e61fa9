"""What a fork does to a client on Trio."""

from __future__ import annotations

import subprocess
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from shardkv.raftlog.net.base import Request
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from tests.raftlog.net.worlds import GID, LIMIT_S, Requests, TcpWorld
from tests.support.client_programs import FORK_IN_C, program_output

FORKED = """
import ctypes, os, sys
from random import Random
import trio
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.client.api import Client, make_group_client

async def main():
    async with TcpRpcClient() as rpc:
        kv = make_group_client(rpc, [sys.argv[1]], rng=Random(1), gid=int(sys.argv[2]))
        await kv.put("k", b"before")
        child = eval(sys.argv[3])()
        if child:
            assert os.waitpid(child, 0)[1] == 0
        await kv.put("k", b"parent" if child else b"child")
        if not child:
            os._exit(0)  # the end of a Trio loop would disturb the other one

trio.run(main)
"""


@pytest.mark.medium
@pytest.mark.parametrize("fork", ["os.fork", FORK_IN_C], ids=["python", "c"])
async def test_after_a_fork_the_new_process_has_a_session_and_a_connection_of_its_own(fork: str) -> None:
    """Otherwise a put of the child would have the number of one of the parent, and get the answer to that."""
    with trio.fail_after(LIMIT_S):
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            world = TcpWorld(nursery, stack)
            puts: dict[bytes, tuple[int, object]] = {}  # by command, because a put is sent again if its reply is late

            def answer(request: Request) -> list[int]:
                if request.method == Method.TICK:
                    return [Code.OK, 0]
                session, *_, command = request.args
                puts.setdefault(command, (session, getattr(request, "_client")))  # noqa: B009  # only TCP has it
                return [Code.OK, 1, 0]

            await world.start(0, Requests(answer))
            await trio.run_process(
                [sys.executable, "-c", FORKED, world.address(0), str(GID), fork], stderr=subprocess.STDOUT
            )
            nursery.cancel_scope.cancel()
    sessions, connections = zip(*puts.values(), strict=True)
    for first, child, parent in (sessions, connections):
        assert child != first == parent


OUTLIVES_ITS_MODULES = """
import os, sys, shardkv
kv = shardkv.open_sync(sys.argv[1], deadline_s=60)
print(kv.add("n"))
os.kept = kv, sys.modules["shardkv.client.presence"]
"""


@pytest.mark.medium
def test_a_client_that_is_freed_after_its_modules_ends_quietly(tmp_path) -> None:
    """That happens in a worker of uWSGI."""
    assert program_output(OUTLIVES_ITS_MODULES, tmp_path) == "1\n"
