"""An ordinary day of a cluster with default settings and 200 MB, through the public client and commands alone."""

import itertools
import json
import re
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest
import trio

import shardkv

pytestmark = pytest.mark.real_starts

VALUE_BYTES = 10_000
KEYS = [b"data/%d/%04d" % (part, number) for part in range(10) for number in range(2000)]
MISTAKE = "data/3/"
TTL_S = 2.0


def value_of(key, edition=0):
    return Random(b"%b %d" % (key, edition)).randbytes(VALUE_BYTES)


class Applications:
    """Programs that run all day. Any failed call or wrong answer ends the test."""

    def __init__(self, folder):
        self.folder = folder
        self.ending = False
        self.turns = self.token = self.watched = self.expired = 0

    async def cache(self):
        async with shardkv.connect(self.folder) as kv:
            written = []
            for number in itertools.takewhile(lambda _: not self.ending, itertools.count()):
                rows, began = {f"cache/{number}/{row}": bytes([row]) * 200 for row in range(20)}, time.time()
                await kv.put_many(rows, ttl=TTL_S, check=True)
                written.append((time.time(), key := f"cache/{number}/{number % 20}"))
                item = await kv.get(key, None)
                assert item.value == rows[key] if item else time.time() > began + TTL_S - 0.1
                while written and written[0][0] < time.time() - TTL_S - 1:
                    assert await kv.get(written.pop(0)[1], None) is None
                    self.expired += 1
                await trio.sleep(0.1)

    async def count_under_a_lock(self):
        async with shardkv.connect(self.folder) as kv:
            while not self.ending:
                async with kv.lock("{job}lock", ttl=30) as lock:
                    assert lock.token > self.token
                    self.token, item = lock.token, await kv.get("{job}count", None)
                    assert (int(item.value) if item else 0) == self.turns
                    await trio.sleep(0.1)
                    assert self.token == lock.token
                    await kv.put("{job}count", b"%d" % (self.turns + 1), lock=lock)
                    self.turns += 1

    async def watch(self):
        async with shardkv.connect(self.folder) as kv, kv.watch(prefix="{job}count") as changes:
            async for change in changes:
                if not change.reset:
                    assert self.watched <= int(change.value) <= self.turns + 1
                    self.watched = int(change.value)


class Operator:
    def __init__(self, folder, kv):
        self.folder, self.kv = folder, kv

    async def run(self, *words, check=True):
        done = await trio.run_process(
            [sys.executable, "-m", "shardkv", *map(str, words)],
            cwd=self.folder.parent,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
        assert not check or done.returncode == 0, (words, done.stdout[-2000:].decode(), done.stderr.decode())
        return done.stdout

    async def rows(self, *words, check=True):
        return [json.loads(line) for line in (await self.run(*words, "--json", check=check)).splitlines()]

    async def healthy_peers(self):
        with trio.fail_after(120):
            while True:
                rows = await self.rows("status", check=False)
                if rows and all(row.get("health") == "ok" for row in rows):
                    return rows
                await trio.sleep(0.5)

    async def catch_up(self):
        goals = {}
        for row in await self.healthy_peers():
            goals[row["gid"]] = max(goals.get(row["gid"], 0), row["applied"][1])
        with trio.fail_after(120):
            while any(row["applied"][1] < goals[row["gid"]] for row in await self.healthy_peers()):
                await trio.sleep(0.5)

    async def write_all(self, edition):
        for first in range(0, len(KEYS), 500):
            await self.kv.put_many({key: value_of(key, edition) for key in KEYS[first : first + 500]}, check=True)

    async def check_all(self, edition):
        found = [row.key async for row in self.kv.scan(prefix="data/") if row.value == value_of(row.key, edition)]
        assert sorted(found) == KEYS

    async def fill_and_look(self):
        """Later the files reuse their pages, so only now does `inspect` read files that grow."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.write_all, 0)
            while not await self.kv.get(KEYS[3000], None):
                await trio.sleep(0.2)
            await self.run("inspect", "history", self.folder, KEYS[0].decode())

    async def join_kill_and_back_up(self):
        leader = next(row["name"] for row in await self.healthy_peers() if (row["gid"], row["role"]) == (1, "leader"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run, "group", "add", 3)
            with trio.fail_after(60):
                while not (await self.rows("ctrl", "status"))[0]["next"]:
                    await trio.sleep(0.1)
            nursery.start_soon(self.run, "backup", "day.backup")
            began = time.time()
            await self.run("peer", "kill", leader)
            killed = time.time()
        await self.run("peer", "start", leader)
        await self.catch_up()
        (crash,) = [row for row in await self.rows("inspect", "timeline", self.folder) if row["kind"] == "crash"]
        assert crash["peer"] == leader and began - 2 < crash["time_ms"] / 1000 < killed + 2, (crash, began, killed)
        await self.run("restore", "day.backup", "--folder", "restored")
        async with shardkv.open(self.folder.parent / "restored") as restored:
            await Operator(self.folder, restored).check_all(0)

    async def delete_and_undo(self):
        before, file = time.time(), self.folder.parent / "before.jsonl"
        assert await self.rows("delete", "--prefix", MISTAKE) == [{"deleted": 2000}]
        file.write_bytes(await self.run("inspect", "scan", self.folder, "--at", before, "--prefix", MISTAKE, "--json"))
        await self.run("load", file, "--skip-locks")
        await self.check_all(0)
        history = (await self.rows("inspect", "history", self.folder, f"{MISTAKE}0000"))[1:-1]
        assert [row["outcome"]["version_after"] > 0 for row in history if row["time_ms"] > before * 1000] == [
            False,
            True,
        ]

    async def resources(self):
        """The anonymous memory and the disk space of all peers, in MB."""
        texts = [Path(f"/proc/{row['pid']}/status").read_text() for row in await self.healthy_peers()]
        disk = await trio.run_process(["du", "-sm", self.folder], capture_stdout=True, check=False)  # files come and go
        return sum(int(re.search(r"RssAnon:\s*(\d+)", text)[1]) for text in texts) >> 10, int(disk.stdout.split()[0])

    async def overwrite_until_level(self):
        used = []
        for edition in range(1, 5):
            await self.write_all(edition)
            used.append(await self.resources())
        print("memory and disk in MB, after each 200 MB of overwrites:", used)  # noqa: T201
        assert all(last < 1.15 * second for second, last in zip(used[1], used[3], strict=True)), used
        await self.check_all(4)


@pytest.fixture
def folder(tmp_path):
    command = [sys.executable, "-m", "shardkv"]
    try:
        subprocess.run([*command, "up", "--detach"], cwd=tmp_path, check=True)
        yield tmp_path / "shardkv-data"
    finally:
        subprocess.run([*command, "down"], cwd=tmp_path)


@pytest.mark.long
@pytest.mark.system
@pytest.mark.process
@pytest.mark.timeout(1800)
async def test_an_ordinary_day(folder):
    programs = Applications(folder)
    async with shardkv.connect(folder) as kv, trio.open_nursery() as watching:
        operator = Operator(folder, kv)
        watching.start_soon(programs.watch)
        async with trio.open_nursery() as nursery:
            for program in (programs.cache, *[programs.count_under_a_lock] * 4):
                nursery.start_soon(program)
            await operator.fill_and_look()
            await operator.join_kill_and_back_up()
            await operator.delete_and_undo()
            await operator.overwrite_until_level()
            programs.ending = True
        with trio.fail_after(30):
            while programs.watched < programs.turns or [row async for row in kv.scan(prefix="cache/")]:
                await trio.sleep(0.2)
        watching.cancel_scope.cancel()
    assert programs.turns > 50 and programs.expired > 50
    await operator.run("down")
    await operator.run("inspect", folder)
    await operator.run("inspect", "lost", folder)
