"""Store small clusters with the first release, in states that are hard to migrate. Run it with that release installed.

    python write_first_cases.py DIR

Each has one controller and two groups of one peer. DIR/NAME.json has its keys and the configuration that it is to get.

    DIR/move.STEP/    killed while group 2 was leaving, at this failpoint of the controller
    DIR/kvsrv/        a kvsrv has the configuration
    DIR/init/         made by `init` and run by `serve`
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import trio

import shardkv

STEPS = ("move.freeze.done", "move.copy.done", "move.install.done", "move.delete.done")


def cli(*words):
    return subprocess.run(["shardkv", *map(str, words)], stdout=subprocess.PIPE, text=True, check=True).stdout


async def write_keys(folder, keys, part):
    """Also deletes, and keys that come back. Returns soon after the last write, so that the logs are ahead."""
    async with shardkv.connect(
        tomllib.loads((folder / "cluster.toml").read_text())["groups"]["0"]["addresses"], deadline_s=60
    ) as kv:
        for number in range(40):
            key = f"key/{number}"
            if key in keys and number % 5 == 0:
                await kv.delete(key)
                del keys[key]
            if number % 10 or part == "first":
                keys[key] = [f"{part} {number}", await kv.put(key, f"{part} {number}".encode())]


def finish(folder, keys, shards, num):
    for name in ("ballast", "lock.mdb", "run", "logs"):
        for path in list(folder.rglob(name)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    Path(f"{folder}.json").write_text(json.dumps({"keys": keys, "config": {"num": num, "shards": shards}}))


def write_local(folder, step=None, *options):
    os.environ["SHARDKV_DIR"], keys = str(folder), {}
    cli("up", "--detach", "--ctrl-peers", 1, "--replicas", 1, *options)
    pids = [json.loads(line)["pid"] for line in cli("status", "--json").splitlines()]
    try:
        trio.run(write_keys, folder, keys, "first")
        config = json.loads(cli("ctrl", "query", "--json"))
        if step:
            cli("failpoints", "server-0-0", f"{step}=kill@3")
        trio.run(write_keys, folder, keys, "second")
        if step:
            subprocess.run(["shardkv", "ctrl", "leave", "2", "--deadline", "1"], check=False)
            config = {"num": config["num"] + 1, "shards": [1] * len(config["shards"])}
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    finish(folder, keys, config["shards"], config["num"])


def free_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def write_init(folder):
    os.environ["SHARDKV_DIR"], keys = str(folder), {}
    cli("init", "--out", folder, "--ctrl", free_address(), "--group", free_address(), "--group", free_address())
    files = sorted(folder.glob("server-*.toml"))
    peers = [subprocess.Popen(["shardkv", "serve", "--new", file], stdout=subprocess.DEVNULL) for file in files]
    try:
        cli("ctrl", "join", 1)
        trio.run(write_keys, folder, keys, "first")
        cli("ctrl", "join", 2)
        config = json.loads(cli("ctrl", "query", "--json"))
        trio.run(write_keys, folder, keys, "second")
    finally:
        for peer in peers:
            peer.kill()
            peer.wait()
    finish(folder, keys, config["shards"], config["num"])


if __name__ == "__main__":
    top = Path(sys.argv[1]).absolute()
    os.environ["SHARDKV_FAILPOINTS"] = ""
    for name in STEPS:
        write_local(top / name, name)
    write_local(top / "kvsrv", None, "--store", "kvsrv")
    write_init(top / "init")
