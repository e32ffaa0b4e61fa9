"""Many clients with TLS connect to a new leader at once, which begins only about 100 handshakes a second."""

import json
import subprocess
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.tools.cluster.processes import child_environment, free_ports, serve_command
from tests.support.cluster_files import run_command

CLIENTS, TTL_S = 250, 30


def output(*words: object) -> str:
    done = run_command(*words)
    assert done.exit_code == 0, done.output
    return done.stdout.strip()


@pytest.mark.long
@pytest.mark.system
@pytest.mark.process
@pytest.mark.timeout(300)
def test_250_clients_with_tls_keep_their_locks_when_the_leader_is_killed(tmp_path: Path) -> None:
    def leader() -> str:
        rows = map(json.loads, run_command("status", "--json", "--dir", tmp_path).stdout.splitlines())
        return next(row["name"] for row in rows if row["gid"] == 1 and row.get("role") == "leader")

    async def work() -> None:
        async with AsyncExitStack() as stack:
            stack.enter_context(trio.fail_after(240))
            clients = [await stack.enter_async_context(shardkv.connect(ctrl, token=token)) for _ in range(CLIENTS)]
            for kv in clients:
                await kv.get("job", default=None)
            first = await trio.to_thread.run_sync(leader)
            locks = [kv.lock(f"job{number}", ttl=TTL_S) for number, kv in enumerate(clients)]
            async with trio.open_nursery() as nursery:  # together, so that all renew in the same moment
                for lock in locks:
                    nursery.start_soon(lock.acquire)
            await trio.sleep(7)  # just before that moment
            peers[first].kill()
            await trio.sleep(TTL_S)
            assert sum(lock.lost for lock in locks) == 0
            assert sorted([row.version async for row in clients[0].scan()]) == sorted(lock.token for lock in locks)

    ctrl, *group = (f"127.0.0.1:{port}" for port in free_ports(4))
    output("init", "--tls", "--out", tmp_path, "--ctrl", ctrl, "--group", ",".join(group))
    peers = {}
    with ExitStack() as running:
        for file in sorted(tmp_path.glob("server-*.toml")):
            process = subprocess.Popen([*serve_command(file), "--new"], env=child_environment())
            peers[file.stem] = running.enter_context(process)
            running.callback(process.kill)
        output("ctrl", "join", "1", "--dir", tmp_path, "--deadline", "60")
        token = output("token", "add", "web", "--role", "write", "--dir", tmp_path, "--deadline", "60")
        assert token.startswith("tls:")
        trio.run(work)
