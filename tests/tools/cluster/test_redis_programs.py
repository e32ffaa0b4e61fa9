"""Programs that were written for Redis, unmodified, on a real cluster with one shard."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from threading import Event
from typing import NamedTuple

import pytest
import redis
import trio
from redis.backoff import NoBackoff
from redis.retry import Retry

import shardkv
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from tests.shardkv.redis.differential import compare, real_redis
from tests.support.pages import ROOT, Shell, code_blocks, commands
from tests.support.redis_port import redis_port
from tests.tools.installed import pip

pytestmark = [pytest.mark.system, pytest.mark.process]

EXAMPLES = ROOT / "docs/examples/redis"
PACKAGES = ("redis", "coredis", "trio", "django", "flask", "flask-session", "aiocache", "pytest", "pytest-asyncio")
PACKAGES += ("django-redis", "pottery")
OPTIONS = ("--quiet", "--disable-pip-version-check", "--no-input")
LIMIT_S = 200.0


class Served(NamedTuple):
    """A running cluster, where it answers Redis' clients, and the operator's token."""

    cluster: LocalCluster
    port: int
    token: str


@asynccontextmanager
async def serving(folder: Path) -> AsyncIterator[Served]:
    cluster, port = LocalCluster(folder), redis_port()
    try:
        await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=3, shards=1, redis=port))
        yield Served(cluster, port, (folder / "admin.token").read_text().strip())
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Of a cluster that runs until the end of this module."""
    folder = tmp_path_factory.mktemp("redis") / "data"
    port = redis_port()
    shardkv = (sys.executable, "-m", "shardkv.tools.cli.main")
    up = ("up", "--detach", "--ctrl-peers", "1", "--groups", "1", "--shards", "1", "--redis", str(port))
    subprocess.run([*shardkv, *up, "--dir", folder], check=True, timeout=LIMIT_S)
    yield f"redis://:{(folder / 'admin.token').read_text().strip()}@127.0.0.1:{port}"
    subprocess.run([*shardkv, "down", "--dir", folder], check=True, timeout=LIMIT_S)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment that has the programs."""
    folder = tmp_path_factory.mktemp("programs")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    install = [*pip(), "--python", folder / "bin/python", "install", "--no-compile", *OPTIONS, *PACKAGES]
    done = subprocess.run(install, capture_output=True, text=True, timeout=LIMIT_S)
    if done.returncode:
        pytest.skip(f"pip cannot install the programs: {done.stderr.strip().splitlines()[-1]}")
    return folder / "bin/python"


def run(*command: str | Path, cwd: Path | None = None, **environment: str) -> str:
    known = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PYTHON"))}
    done = subprocess.run(
        command, cwd=cwd, env={**known, **environment}, capture_output=True, text=True, timeout=LIMIT_S
    )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    return done.stdout


@pytest.mark.parametrize("example", sorted(path.name for path in EXAMPLES.glob("*.py")))
def test_the_examples(python: Path, url: str, example: str) -> None:
    assert run(python, EXAMPLES / example, REDIS_URL=url) == "ok\n"


def test_the_tests_of_the_locks_of_redis_py(python: Path, url: str, tmp_path: Path) -> None:
    """They are in its source package."""
    version = run(python, "-c", "import redis; print(redis.__version__)").strip()
    run(*pip(), "download", *OPTIONS, "--no-deps", "--no-binary", "redis", f"redis=={version}", cwd=tmp_path)
    run("tar", "--no-same-owner", "-xf", next(tmp_path.glob("*.tar.gz")), cwd=tmp_path)
    tests = ("tests/test_lock.py", "tests/test_asyncio/test_lock.py")
    folder = tmp_path / f"redis-{version}"
    said = run(python, "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests, f"--redis-url={url}/0", cwd=folder)
    assert int(re.findall(r"(\d+) passed", said)[-1]) >= 92


def test_the_programs_of_debian(url: str) -> None:
    if missing := [name for name in ("redis-cli", "redis-benchmark") if shutil.which(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    token, port = re.findall(r":(\w+)@.*:(\d+)", url)[0]
    cli = ("redis-cli", "-p", port)
    assert run(*cli, "SET", "typed", "a b", "EX", "100", REDISCLI_AUTH=token) == "OK\n"
    assert run(*cli, "-3", "GET", "typed", REDISCLI_AUTH=token) == "a b\n"
    assert "typed" in run(*cli, "--scan", "--pattern", "typ*", REDISCLI_AUTH=token)
    for more in (("-t", "ping_inline,ping_mbulk,set,get,incr,mset"), ("-t", "set,get", "-P", "16")):
        said = run("redis-benchmark", "-p", port, "-a", token, "-r", "1000", "-c", "20", "-n", "400", "-q", *more)
        assert said.count("requests per second") >= 2 and "rror" not in said, said


@pytest.mark.parametrize("peer", range(3))
def test_real_peers_answer_as_redis_does(url: str, peer: int, tmp_path: Path) -> None:
    token, port = re.findall(r":(\w+)@.*:(\d+)", url)[0]
    with real_redis(tmp_path) as theirs:
        compare(int(port) + peer, token, theirs, seed=100 + peer, protocol=2 + peer % 2, rounds=150)


def test_the_commands_of_the_page(tmp_path: Path) -> None:
    page = (ROOT / "docs/guide/redis.md").read_text(encoding="utf-8")
    port = str(redis_port())
    (tmp_path / "visits.py").write_text(code_blocks(page, "python")[0].replace("6379", port))
    shell = Shell(tmp_path)
    try:
        for line in (line for block in code_blocks(page) for line in commands(block)):
            if not line.startswith("redis-cli") or shutil.which("redis-cli"):
                shell.run(line.replace("6379", port).replace("redis-cli", f"redis-cli -p {port}"))
    finally:
        shell.end()


async def test_counters_while_leaders_die(tmp_path: Path, crash_moments: int) -> None:
    """What was acknowledged is there, and nothing else but writes whose outcome was reported as unknown."""
    acknowledged, unknown = Counter[int](), Counter[int]()
    stop = Event()

    def by_redis(number: int, port: int, token: str) -> None:
        client = redis.Redis(port=port, password=token, retry=Retry(NoBackoff(), 0))
        while not stop.is_set():
            try:
                client.incr("count")
                acknowledged[number] += 1
            except redis.exceptions.ClusterDownError:
                pass  # nothing was done
            except redis.ConnectionError as error:  # refused: nothing was sent
                unknown[number] += "refused" not in str(error)
                stop.wait(0.05)
            except redis.RedisError:
                unknown[number] += 1

    def by_shardkv(number: int, folder: Path) -> None:
        with shardkv.connect_sync(folder) as kv:
            while not stop.is_set():
                try:
                    kv.add("count")
                    acknowledged[number] += 1
                except shardkv.Maybe:
                    unknown[number] += 1
                except shardkv.Unavailable:
                    pass

    async with serving(tmp_path / "data") as (cluster, port, token):
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(trio.to_thread.run_sync, by_redis, number, port + number % 3, token)
            for number in (4, 5):
                nursery.start_soon(trio.to_thread.run_sync, by_shardkv, number, cluster.folder)
            for _ in range(crash_moments // 2):
                await trio.sleep(1.5)
                leader = await cluster.leader(1)
                await cluster.kill(leader)
                await cluster.start(leader)
            await trio.sleep(1)
            stop.set()
        await cluster.leader(1)
        found = int(redis.Redis(port=port, password=token).get("count") or 0)
    assert len(acknowledged) == 6 and unknown[4] + unknown[5] == 0
    assert acknowledged.total() <= found <= acknowledged.total() + unknown.total(), (acknowledged, found, unknown)
