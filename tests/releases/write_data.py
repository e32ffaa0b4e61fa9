"""Store data with the installed release of shardkv, for the tests of later releases.

    python write_data.py COMMIT && tar -cJf data-COMMIT.tar.xz COMMIT

    manifest.json    what must be found
    cluster/         3 controllers and 2 groups of 3, with moved shards and deleted keys, ended by kill -9
    exports/         an export of each peer, from before the last writes
    settings/        the files of `shardkv init`, never started
    history.jsonl    a linearizable history of real calls, for `shardkv check`
    folder/          a store of `shardkv.open`, ended by kill -9 (if the release has it)
    cluster.backup   a backup, from the same moment as the exports (if the release has it)

Put the archive into this folder: `test_releases.py` opens each one.

Keys that expire, tokens and changed members are added if the release has them. The tokens are random and open only this
cluster.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import trio

import shardkv

LONG_TTL_S = 20 * 365 * 86400
SHORT_TTL_S = 3


def cli(*words) -> str:
    done = subprocess.run(["shardkv", *map(str, words)], capture_output=True, text=True, timeout=120)
    if done.returncode:
        raise SystemExit(f"shardkv {' '.join(map(str, words))}: exit {done.returncode}: {done.stderr}{done.stdout}")
    return done.stdout


def rows(*words) -> list[dict]:
    return [json.loads(line) for line in cli(*words, "--json").splitlines()]


class Writer:
    """Writes, and remembers what was acknowledged. Keys and values are in hex."""

    def __init__(self, kv) -> None:
        self.kv, self.keys, self.deleted, self.expiring = kv, {}, {}, []

    async def put(self, key: bytes, value: bytes, **options) -> None:
        version = await self.kv.put(key, value, **options)
        self.keys[key.hex()] = {"value": value.hex(), "version": version, **options, "written": time.time()}
        self.deleted.pop(key.hex(), None)

    async def delete(self, key: bytes) -> None:
        self.deleted[key.hex()] = await self.kv.delete(key)
        del self.keys[key.hex()]

    async def first_part(self) -> None:
        for number in range(48):
            await self.put(b"key/%02d" % number, b"value %d" % number)
        for key in (b"", b"\0", b"\xff\0\xfe", "grüße/鍵".encode(), b"k" * 400, b"{tag}one", b"{tag}two"):
            await self.put(key, b"of " + key[:20])
        await self.put(b"empty", b"")
        await self.put(b"large", bytes(range(256)) * 40)
        for number in range(5):
            await self.put(b"often", b"%d" % number)
        for number in range(0, 48, 8):
            await self.put(b"key/%02d" % number, b"to be deleted")
            await self.delete(b"key/%02d" % number)
        await self.put(b"key/00", b"back again")
        if hasattr(self.kv, "ttl"):
            for number in range(12):
                await self.put(b"ttl/%02d" % number, b"expires in 20 years", ttl=LONG_TTL_S)
            await self.kv.add(b"counter", 41)
            await self.put(b"counter", b"42")

    async def last_part(self) -> None:
        """The writes just before the kill. Most are only in the log."""
        for number in range(1, 48, 8):
            await self.delete(b"key/%02d" % number)
        await self.put(b"key/01", b"deleted and written again, in the log")
        if hasattr(self.kv, "ttl"):
            await self.kv.put(b"ttl/short", b"expires while nothing runs", ttl=SHORT_TTL_S)
            self.expiring.append(b"ttl/short".hex())
        async with trio.open_nursery() as nursery:
            for number in range(24):
                nursery.start_soon(self.put, b"last/%02d" % number, b"just before the kill")

    def expected(self) -> dict:
        found = {"keys": self.keys, "deleted": self.deleted, "expiring": self.expiring}
        found["no_version_twice"] = self.keys[b"key/00".hex()]["version"] > 1  # it was deleted and written again
        return json.loads(json.dumps(found))


async def write_history(writer: Writer, file: Path) -> None:
    lines, key = [], b"history"
    for op, value in (("put", "one"), ("put", "two"), ("get", None), ("delete", None), ("put", "three"), ("get", None)):
        line = {"client": "a", "op": op, "key": key.decode(), "start": time.monotonic(), "result": "ok"}
        if op == "put":
            await writer.put(key, value.encode())
            line |= {"value": value, "now": writer.keys[key.hex()]["version"]}
        elif op == "delete":
            await writer.delete(key)
            line["now"] = writer.deleted[key.hex()]
        else:
            found, version = await writer.kv.get(key)
            line |= {"value": found.decode(), "now": version}
        lines.append(json.dumps({**line, "end": time.monotonic()}) + "\n")
    file.write_text("".join(lines))


async def write_cluster(top: Path) -> dict:
    folder = top / "cluster"
    controllers = tomllib.loads((folder / "cluster.toml").read_text())["groups"]["0"]["addresses"]
    found: dict = {"tokens": {}}
    async with shardkv.connect(controllers, deadline_s=60) as kv:
        writer = Writer(kv)
        await writer.first_part()
        await write_history(writer, top / "history.jsonl")
        owners = rows("ctrl", "query")[0]["shards"]
        for shard in (0, len(owners) - 1):
            cli("ctrl", "move", shard, 3 - owners[shard])
        if subprocess.run(["shardkv", "token", "--help"], capture_output=True).returncode == 0:
            for name, role in (("reader", "read"), ("writer", "write"), ("removed", "write")):
                found["tokens"][name] = cli("token", "add", name, "--role", role).strip()
            cli("token", "remove", "removed")
        if subprocess.run(["shardkv", "backup", "--help"], capture_output=True).returncode == 0:
            for gid in (0, 1):
                cli("peer", "add", f"server-{gid}-3")
                cli("peer", "remove", f"server-{gid}-0")
            cli("backup", top / "cluster.backup")
        config = rows("ctrl", "query")[0]
        found["config"] = {"num": config["num"], "shards": config["shards"]}
    cli("down")
    (top / "exports").mkdir()
    peers = sorted(path for path in folder.glob("server-*") if path.is_dir() and not path.suffix)
    for peer in peers:
        cli("inspect", "export", peer, top / "exports" / f"{peer.name}.skv")
    exported = {**found, **writer.expected()}
    cli("up", "--detach")
    pids = [row["pid"] for row in rows("status")]
    async with shardkv.connect(controllers, deadline_s=60) as writer.kv:
        await writer.last_part()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    await trio.sleep(1)
    infos = {peer.name: rows("inspect", "info", peer)[0] for peer in peers if not peer.name.startswith("server-0-")}
    ahead = {name: info["last"][1] - info["applied"][1] for name, info in infos.items()}
    if not any(ahead.values()):
        raise SystemExit("no log is ahead of its state: run this again")
    return {"cluster": {**found, **writer.expected(), "entries_only_in_log": ahead}, "exports": exported}


async def write_folder(folder: Path) -> None:
    """In a process of its own, which ends without closing the store."""
    async with shardkv.open(folder) as kv:
        writer = Writer(kv)
        await writer.first_part()
        await writer.last_part()
        json.dump(writer.expected(), sys.stdout)
        sys.stdout.flush()
        os.kill(os.getpid(), signal.SIGKILL)


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def main(top: Path) -> None:
    top.mkdir(parents=True)
    os.environ.pop("SHARDKV_TOKEN", None)
    os.environ["SHARDKV_DIR"] = str(top / "cluster")
    manifest = {"format": 1, "release": cli("--version").strip()}
    try:
        cli("up", "--detach")
        manifest |= trio.run(write_cluster, top)
    except BaseException:  # tidy: ends the peers, and raises it again
        subprocess.run(["shardkv", "down"], capture_output=True)
        raise
    if hasattr(shardkv, "open"):
        done = subprocess.run([sys.executable, __file__, "--folder", top / "folder"], stdout=subprocess.PIPE)
        manifest["folder"] = json.loads(done.stdout)
    cli("init", "--out", top / "settings", "--ctrl", free_address(), "--group", free_address())
    for name in ("ballast", "lock.mdb", "run", "logs"):  # not data; a start makes them again
        for path in list(top.rglob(name)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    (top / "manifest.json").write_text(json.dumps(manifest, sort_keys=True))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--folder"]:
        trio.run(write_folder, Path(sys.argv[2]))
    elif len(sys.argv) == 2 and not sys.argv[1].startswith("-"):
        main(Path(sys.argv[1]).absolute())
    else:
        sys.exit(__doc__)
