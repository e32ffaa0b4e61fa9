"""A run of chaos that is killed leaves no process and no mount behind."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from shardkv.tools.chaos.places import PowerLossDisk, SmallDisk
from shardkv.tools.cluster.processes import open_pidfd, session_pids
from tests.support.waiting import until

pytestmark = [pytest.mark.linux("shardkv chaos"), pytest.mark.process, pytest.mark.slow]

RUN = """
import os, signal, sys
from pathlib import Path
from random import Random
import trio
from shardkv.tools.chaos import places
from shardkv.tools.chaos.cluster import open_cluster
from shardkv.tools.chaos.servers import open_servers
from shardkv.tools.chaos.system import System
from shardkv.tools.cluster.layout import Layout

class Wrapped(System):
    size, model = 2, object()  # with a model, no client is tried

    def command(self, member):
        server = f"import socket, time; s = socket.create_server(('127.0.0.1', {member.port})); time.sleep(600)"
        return ["sh", "-c", '"$@" & wait', "sh", sys.executable, "-c", server]

async def main(folder, kind, disk):
    disks = (getattr(places, disk),)
    if kind == "servers":
        system = open_servers(Path(folder), Wrapped(), Random(1), disks)
    else:
        system = open_cluster(Path(folder), Layout(ctrl_peers=1, groups=1, replicas=1), Random(1), disks=disks)
    async with system as arena:
        first, second = arena.names()
        await arena.kill([first])
        await arena.start([first])
        arena.signal(second, signal.SIGSTOP)
        if os.fork() == 0:  # it has all descriptors of the run, and outlives it
            sys.stdin.read()
            os._exit(0)
        print(*(arena.process(name).pid() for name in arena.names()), flush=True)
        await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""


@contextmanager
def watching(pid: int) -> Iterator[int]:
    """Yield a descriptor that becomes readable at the end of the process `pid`. Kill the process if it is left."""
    with os.fdopen(open_pidfd(pid)) as process:
        try:
            yield process.fileno()
        finally:
            if not has_ended(process.fileno()):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def has_ended(process: int) -> bool:
    return bool(select.select([process], [], [], 0)[0])


def mounts_in(folder: Path) -> list[str]:
    """Ask the kernel's table, because `is_mount` overlooks a FUSE file system whose process has ended."""
    targets = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    return [target for target in targets if Path(target).is_relative_to(folder)]


@pytest.mark.parametrize(
    ("kind", "disk"),
    [
        ("servers", "Place"),
        ("peers", "Place"),
        pytest.param("servers", "SmallDisk", marks=pytest.mark.system),
        pytest.param("servers", "PowerLossDisk", marks=pytest.mark.system),
    ],
)
def test_nothing_outlives_a_killed_run(kind: str, disk: str, tmp_path: Path) -> None:
    if disk != "Place" and (why := {"SmallDisk": SmallDisk, "PowerLossDisk": PowerLossDisk}[disk].missing()):
        pytest.skip(why)
    command = [sys.executable, "-W", "ignore", "-c", RUN, str(tmp_path / "cluster"), kind, disk]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run, ExitStack() as stack:
        stack.callback(lambda: [subprocess.run(["umount", "-l", target]) for target in mounts_in(tmp_path)])
        stack.callback(run.kill)
        assert run.stdout is not None
        leaders = map(int, run.stdout.readline().split())
        processes = [stack.enter_context(watching(pid)) for leader in leaders for pid in session_pids(leader)]
        assert len(processes) >= (4 if kind == "servers" else 2)
        assert len(mounts_in(tmp_path)) == (0 if disk == "Place" else 2)
        run.kill()
        until(lambda: all(map(has_ended, processes)) and not mounts_in(tmp_path))
