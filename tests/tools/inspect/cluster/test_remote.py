"""What `inspect` shows of a directory it shows of a running peer over the network, without its files."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner, Result

from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import open_pidfd
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask, is_address
from tests.support.clusters import clients, running_cluster
from tests.support.processes import children

pytestmark = pytest.mark.process

OF_ONE = [["info", "--json"], ["log", "--json"], ["replay", "--to-index", "applied", "--key", "key-2"]]
OF_ALL = [["verify"], ["timeline", "--json"]]
"""The others (get, scan, sessions, history, diff, config-history, shiviz) ask the same reader in the same way."""


@asynccontextmanager
async def at_rest(folder: Path) -> AsyncIterator[LocalCluster]:
    """A cluster whose peers have something on their disks and nothing more to write."""
    async with running_cluster(folder, Layout(ctrl_peers=1, groups=1, replicas=2)) as cluster:
        async with clients(cluster) as (kv, _, _):
            await kv.put_many({f"key-{n}": b"value-%d" % n * 400 for n in range(60)})
        with trio.fail_after(30):
            while not all(peer["flushed"] == peer["last"] for peer in await cluster.status()):
                await trio.lowlevel.checkpoint()
        yield cluster


async def run(*words: str) -> Result:
    return await trio.to_thread.run_sync(partial(CliRunner().invoke, inspect, words))


def plain(text: str, places: dict[str, str]) -> str:
    """What two looks may differ in: the place's name, and what counts looks and LMDB's own commits."""
    for address, directory in places.items():
        text = text.replace(address, directory)
    return re.sub(r'"(log|state)_(readers|txnid)": \d+', "", text)


@pytest.mark.slow
async def test_every_view_of_a_directory_is_given_by_its_running_peer(tmp_path: Path) -> None:
    async with at_rest(tmp_path / "c") as cluster:
        places = {
            address: str(tmp_path / "c" / f"server-{gid}-{peer}")
            for gid in (0, 1)
            for peer, address in enumerate(cluster.addresses(gid).values())
        }
        address, directory = list(places.items())[1]
        for verb, *words in OF_ONE:
            here, there = await run(verb, directory, *words), await run(verb, address, *words)
            assert (there.exit_code, there.stderr) == (here.exit_code, here.stderr) == (0, ""), (verb, there.output)
            assert plain(there.output, places) == plain(here.output, places), verb
        controllers = ",".join(cluster.addresses(0).values())
        for verb, *words in OF_ALL:
            here, there = (
                await run(verb, str(tmp_path / "c"), *words),
                await run(verb, "--connect", controllers, *words),
            )
            assert (there.exit_code, there.stderr) == (here.exit_code, here.stderr) == (0, ""), (verb, there.output)
            assert plain(there.output, places) == plain(here.output, places), verb
        await refusals(address, directory, tmp_path)


@pytest.mark.slow
async def test_one_reader_answers_all_questions_and_ends_with_its_peer(tmp_path: Path) -> None:
    async with running_cluster(tmp_path / "c", Layout(ctrl_peers=1, groups=1, replicas=1)) as cluster:
        address, peer = cluster.address("server-1-0"), cluster.process("server-1-0").pid()

        async def readers() -> set[int]:
            assert (await run("info", address)).exit_code == 0
            return children(peer)

        (reader,) = await readers()
        with pytest.raises(Unreadable, match="running peers do not answer 'unknown'"):
            await trio.to_thread.run_sync(lambda: list(ask("unknown", address)))
        assert await readers() == {reader}
        assert str(tmp_path / "c" / "server-1-0") not in Path(f"/proc/{reader}/maps").read_text()
        with os.fdopen(open_pidfd(reader)) as ended, trio.fail_after(60):
            await cluster.kill("server-1-0")
            await trio.lowlevel.wait_readable(ended)


@pytest.mark.slow
async def test_a_majority_of_each_group_settles_the_configurations(tmp_path: Path) -> None:
    async with running_cluster(tmp_path / "c", Layout(ctrl_peers=1, groups=1, replicas=3)) as cluster:
        codes = []
        for peer in range(3):
            await cluster.kill(f"server-1-{peer}")
            result = await run("config-history", "--connect", cluster.address("server-0-0"))
            assert "configuration 1:" in result.stdout and "does not answer" in result.stderr
            codes.append(result.exit_code)
        assert codes == [0, 3, 3]


async def refusals(address: str, directory: str, tmp_path: Path) -> None:
    """What a peer does not do for callers, and what has no peer behind it."""
    export = await run("replay", address, "--to-index", "applied", "--export", str(tmp_path / "file"))
    assert export.exit_code == 2 and "--export names a file" in export.stderr
    with pytest.raises(Unreadable, match="running peers do not answer 'repair'"):
        await trio.to_thread.run_sync(lambda: list(ask("repair", address)))
    nobody = await run("info", "127.0.0.1:1")
    assert nobody.exit_code == 3 and "127.0.0.1:1 does not answer" in nobody.stderr
    mixed = await run("verify", directory, "127.0.0.1:1", "--json")
    assert mixed.exit_code == 3 and json.loads(mixed.stdout)[directory] == []


@pytest.mark.medium
@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["copy", "{}"], "running peers do not answer 'copy'"),
        (["verify", '{"compared": false}', "/etc"], "running peers do not answer 'verify'"),
        (["log", ' {"form": "table", "machine": "os:system"}'], "--machine names a file"),
        (["history", '["export"]'], "not a JSON object"),
        (["info", "{"], "not a JSON object"),
    ],
)
def test_a_caller_over_the_network_names_no_file_and_no_code(tmp_path: Path, words: list[str], why: str) -> None:
    command = [sys.executable, "-m", "shardkv.tools.inspect.verbs", "--viewer", *words, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True)
    answer = json.loads(done.stdout)
    assert (done.returncode, answer["exit"]) == (2, 2) and why in answer["error"]


def test_a_directory_with_the_name_of_an_address_is_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert (
        is_address("host:7000") and not is_address("a/host:7000") and not is_address("host") and not is_address("c:x")
    )
    (tmp_path / "host:7000").mkdir()
    assert not is_address("host:7000")
