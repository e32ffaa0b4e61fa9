"""Store work that kill -9 has interrupted, with the installed release of shardkv (0.7.0 or later).

    python write_interrupted.py COMMIT && tar -cJf interrupted-COMMIT.tar.xz COMMIT

    manifest.json    what must be found
    moving/          a controller and two groups of one peer, in the middle of the live copy of their only shard
    shared/          a store of `shardkv.open(shared=True)` that three processes had open, with its lock files

Put the archive into this folder: `test_interrupted.py` opens each one. Its tokens open only this cluster.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import trio
from write_data import Writer, cli, rows

import shardkv
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.testkit.harness.snapshots import snapshot_real_peers

CONTROLLER, AFTER_A_PAGE = "server-0-0", "move.copy.done=kill"
COUNTING = """
import sys, shardkv
kv = shardkv.open_sync(sys.argv[1], shared=True)
while True:
    print(kv.add("shared count", 1), flush=True)
"""


async def until_killed(name: str) -> None:
    with trio.fail_after(60):
        while subprocess.run(["shardkv", "failpoints", name], capture_output=True).returncode == 0:
            await trio.sleep(0.1)


async def write_moving(folder: Path) -> dict:
    """The controller dies after each of two pages, and then copied keys change. So the second page has patches, and the
    copy is out of date at the end."""
    cli("ctrl", "move", 0, 1)
    pids = [row["pid"] for row in rows("status") if row["gid"]]
    async with shardkv.connect(folder, deadline_s=60) as kv:
        writer = Writer(kv)
        await writer.first_part()
        for number in range(48):  # these sort after the keys that change
            await writer.put(b"padding/%02d" % number, bytes([number]) * 65536)
        await snapshot_real_peers(LocalCluster(folder), 1)  # now only past/ has these writes
        cli("failpoints", CONTROLLER, AFTER_A_PAGE)
        with subprocess.Popen(["shardkv", "ctrl", "move", "0", "2"]) as move:
            await until_killed(CONTROLLER)
            move.kill()
        await writer.put(b"key/02", b"in a patch")
        await writer.delete(b"key/03")
        subprocess.run(["shardkv", "peer", "start", CONTROLLER], env=os.environ | {"SHARDKV_FAILPOINTS": AFTER_A_PAGE})
        await until_killed(CONTROLLER)
        await writer.last_part()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    return writer.expected()


async def write_shared(folder: Path) -> None:
    """In a process of its own. Two others count until they are killed, so each may have one unacknowledged write."""
    async with shardkv.open(folder, shared=True) as kv:
        others = [subprocess.Popen([sys.executable, "-c", COUNTING, folder], stdout=subprocess.PIPE) for _ in range(2)]
        counts = [other.stdout.readline() for other in others]
        writer = Writer(kv)
        await writer.first_part()
        await writer.last_part()
        for other in others:
            other.kill()
        counts += [line for other in others for line in other.stdout]
        json.dump(writer.expected() | {"count": max(map(int, counts))}, sys.stdout)
        sys.stdout.flush()
        os.kill(os.getpid(), signal.SIGKILL)


def main(top: Path) -> None:
    top.mkdir(parents=True)
    os.environ.pop("SHARDKV_TOKEN", None)
    os.environ.update(SHARDKV_DIR=str(top / "moving"), SHARDKV_FAILPOINTS="")
    manifest = {"format": 1, "release": cli("--version").strip()}
    try:
        cli("up", "--detach", "--ctrl-peers", 1, "--replicas", 1, "--shards", 1)
        manifest["moving"] = trio.run(write_moving, top / "moving")
    finally:
        subprocess.run(["shardkv", "down"], capture_output=True)
    done = subprocess.run([sys.executable, __file__, "--shared", top / "shared"], stdout=subprocess.PIPE)
    manifest["shared"] = json.loads(done.stdout)
    for name in ("ballast", "moving/*/*/lock.mdb", "run", "logs"):  # not data; a start makes them again
        for path in list(top.rglob(name)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    (top / "manifest.json").write_text(json.dumps(manifest, sort_keys=True))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--shared"]:
        trio.run(write_shared, Path(sys.argv[2]))
    elif len(sys.argv) == 2 and not sys.argv[1].startswith("-"):
        main(Path(sys.argv[1]).absolute())
    else:
        sys.exit(__doc__)
