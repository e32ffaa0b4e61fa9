"""Our port answers as Debian's redis-server does. `test_redis_programs.py` does the same with real peers."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random

import pytest

from shardkv.client.api import find_token
from shardkv.redis import commands
from shardkv.redis.patterns import compile_glob
from tests.shardkv.redis.differential import FORMS, Wire, compare, real_redis
from tests.shardkv.served import Cluster
from tests.support.campaigns import CAMPAIGN
from tests.support.pages import ROOT

pytestmark = pytest.mark.system

PAGE = (ROOT / "docs/guide/redis.md").read_text(encoding="utf-8")
OTHERS = {
    "DELEX",
    "IFEQ",
    "IFNE",
    "EVAL",
    "EVALSHA",
    "SCRIPT",
    "AUTH",
    "HELLO",
    "INFO",
    "CLIENT",
    "COMMAND",
    "CONFIG",
    "QUIT",
}
"""Redis 7 does not have them, or they are about the server and the connection. The page lists both as different."""


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(1)
    yield cluster
    cluster.end()


def run(cluster: Cluster, folder: Path, seed: int, rounds: int = 1000) -> set[str]:
    def tick() -> None:
        cluster.box.time_ms = int(1000 * time.time())

    token = find_token()
    assert token is not None
    with real_redis(folder) as theirs:
        port, protocol = cluster.redis[seed % 2], 2 + seed // 2 % 2
        return set(compare(port, token.text, theirs, seed=seed, protocol=protocol, rounds=rounds, tick=tick))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("rounds", [250, pytest.param(1000, marks=CAMPAIGN)])
def test_only_listed_differences(cluster: Cluster, tmp_path: Path, seed: int, rounds: int) -> None:
    seen = run(cluster, tmp_path, seed, rounds)
    table, different = PAGE.split("## Commands")[1].split("\n## ")[0], PAGE.split("## What is different")[1]
    named = set(re.findall(r"`([A-Z]+)", "".join(line for line in table.splitlines() if line.startswith("|"))))
    options = {option.split()[0] for _, options in FORMS.values() for option in options}
    assert named - options - OTHERS <= seen
    assert all(f"`{name}" in different for name in OTHERS)
    assert all(words in different.replace("*", "") for words in seen if " " in words)


def test_patterns_match_the_same_keys(tmp_path: Path) -> None:
    rng = Random(0)
    keys = ["".join(letters) for length in range(3) for letters in product("abc[]^-*\\", repeat=length)]
    with real_redis(tmp_path) as port, closing(Wire(port)) as theirs:
        theirs.ask(*(["SET", key, "1"] for key in keys))
        for _ in range(10_000):
            pattern = "".join(rng.choices("**?ac[[]]^--\\", k=rng.randrange(8)))
            prefix, matches = compile_glob(pattern.encode())
            ours = {key for key in map(str.encode, keys) if key.startswith(prefix) and matches(key)}
            assert ours == {key for _, key in theirs.ask(["KEYS", pattern])[0][1]}, pattern


def test_a_wrong_reply_is_found(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(commands._EXPIRE_OPTIONS, b"GT", commands._EXPIRE_OPTIONS[b"XX"])
    with pytest.raises(AssertionError, match="we say"):
        run(cluster, tmp_path, 0)
