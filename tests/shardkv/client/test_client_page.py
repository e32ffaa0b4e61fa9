"""The async programs of docs/guide/using-it.md, and all of docs/examples/client, are run as a user would run them."""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

import shardkv
from tests.shardkv.served import LIMIT_S, Cluster
from tests.support.pages import ROOT, code_blocks
from tests.support.samples import assert_is_excerpt

EXAMPLES = ROOT / "docs/examples/client"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.end()


def run(*command: str | Path) -> str:
    done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=LIMIT_S, cwd=EXAMPLES)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["asyncio.run(main())", "import trio; trio.run(main)"], ids=["asyncio", "trio"])
@pytest.mark.parametrize("name", ["jobs.py", "pay.py", "follow.py", "report.py"])
def test_a_program_of_the_chapter_prints_its_sample_in_each_loop(
    name: str, loop: str, cluster: Cluster, tmp_path: Path
) -> None:
    rest = (ROOT / "docs/guide/using-it.md").read_text(encoding="utf-8").partition(f"`{name}`:")[2]
    program, sample = code_blocks(rest, "python")[0], code_blocks(rest, "text")[0]
    definitions, _ = program.split("asyncio.run(main())")
    # The cluster in memory has no timer that expires keys. tests/test_pages.py runs the chapter on a real one.
    store = f'open("{tmp_path}")' if name == "follow.py" else f'connect("{cluster.address}")'
    assert_is_excerpt(sample, run("-c", definitions.replace('connect("shardkv-data")', store) + loop))


@pytest.mark.medium
def test_the_other_calls_from_a_thread(cluster: Cluster) -> None:
    program = f"""
import shardkv
from shardkv import txn
with shardkv.connect_sync("{cluster.address}") as kv:
    print(kv.add("n", 2), kv.append("text", b"ab"), kv.get_and_put("text", b"c", ttl=900).value, round(kv.ttl("text") / 100))
    print(kv.txn(txn.get("n"), when=[txn.check("n", version=7)], otherwise=[txn.add("n")]))
    watch = kv.watch("n")
    print(next(watch).value, kv.put("n", b"x"), next(watch).value)
    with kv.lock("job", ttl=600) as lock:
        lock.check()
        print(lock.token > 0, kv.get("job").version == lock.token)
    print(lock.lost, kv.get("job", default=None))
    try:
        kv.put("result", b"late", lock=lock)
    except shardkv.LockLost:
        print("lost")
"""
    assert run("-c", program).splitlines() == [
        "2 2 b'ab' 9",
        "TxnResult(held=False, results=[3])",
        "b'3' 3 b'x'",
        "True True",
        "True None",
        "lost",
    ]


@pytest.mark.slow
def test_the_script(cluster: Cluster) -> None:
    assert [run("count_runs.py", cluster.address) for _ in range(2)] == ["run 1\n", "run 2\n"]


@pytest.mark.medium
def test_the_example_counts_exactly_although_its_writes_arrive_late(cluster: Cluster) -> None:
    count = runpy.run_path(str(EXAMPLES / "count_exactly.py"))["count"]
    with shardkv.connect_sync(cluster.address) as kv:
        count(kv, "ann")
        txn, unknown = kv.txn, []

        def held_back(*steps: Any, **options: Any) -> Any:
            """The first attempt reaches the group only when it has ended in `Maybe`."""
            cluster.holding = not unknown
            try:
                return txn(*steps, **options | {"deadline_s": LIMIT_S if unknown else 0.3})
            except shardkv.Maybe as error:
                unknown.append(str(error))
                cluster.holding = False
                cluster.answer(cluster.held.get(timeout=LIMIT_S))
                raise

        kv.txn = held_back
        count(kv, "ann")
    assert len(unknown) == 1 and unknown[0].endswith("only with version=, the same each time")
    assert run("count_exactly.py", cluster.address, "bob") == "12\n"


@pytest.mark.slow
@pytest.mark.process
def test_the_pytest_trio_test(tmp_path: Path) -> None:
    assert "1 passed" in run("-m", "pytest", "-p", "no:cacheprovider", "--basetemp", tmp_path / "data", "test_stock.py")


@pytest.mark.slow
def test_the_fastapi_application(cluster: Cluster) -> None:
    if missing := [name for name in ("fastapi", "uvicorn") if find_spec(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    server = subprocess.Popen(
        [sys.executable, "-m", "uvicorn", "--port", "0", "notes:app"],
        cwd=EXAMPLES,
        env={**os.environ, "SHARDKV": cluster.address},
        stderr=subprocess.PIPE,
        text=True,
    )
    assert server.stderr is not None
    try:
        log = iter(server.stderr.readline, "")
        address = next(found[0] for line in log if (found := re.search(r"http://[\d.:]+", line)))
        notes = f"{address}/notes/shopping"
        assert asked(f"{notes}?text=milk", "PUT") == (200, {"version": 1})
        assert asked(notes) == (200, {"text": "milk", "version": 1})
        assert asked(f"{notes}?text=bread&version=7", "PUT") == (409, {"detail": "the key has version 1"})
        assert asked(f"{address}/notes/absent") == (404, {"detail": "no such note"})
    finally:
        server.terminate()
        rest = server.communicate(timeout=LIMIT_S)[1]
    assert "Application shutdown complete" in rest


def asked(url: str, method: str = "GET") -> tuple[int, object]:
    try:
        with urlopen(Request(url, method=method), timeout=LIMIT_S) as answer:
            return answer.status, json.load(answer)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)
