"""An operator who has lost controllers does what `inspect`, `status` or a refused start prints, and keeps all keys."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

import shardkv
from shardkv.config import shard_of
from shardkv.places import lost_majority_advice
from shardkv.raftlog.net.address import parse_address
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import PeerProcess, child_environment
from shardkv.tools.cluster.remote.unfinished import ClusterSituation, pending_operator_steps
from shardkv.tools.inspect.checks.peer_findings import group_without_usable_state
from shardkv.tools.inspect.cluster.event_log import MAX_ERROR_TEXT_CHARS, read_event_log
from tests.support.backups import backup_bytes
from tests.support.cli import call, serve
from tests.support.clusters import clients
from tests.support.waiting import LIMIT_S, until
from tests.tools.inspect.verdict.advice_cluster import KEYS, AdviceCluster

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(400)]

VALUES = {b"key-%d" % number: b"%d" % number for number in range(8)}
LAYOUTS = {
    "three": Layout(groups=1, replicas=1, shards=2),
    "one": Layout(ctrl_peers=1, groups=2, replicas=1, shards=2),
    "kvsrv": Layout(ctrl_peers=1, store="kvsrv", groups=1, replicas=1, shards=2),
}
START, REPLACE, RENEW = [], ["peer replace"], ["ctrl renew", "ctrl rebuild"]
"""The repairs, from the one that loses least."""


class ShortLogs(LocalCluster):
    def process(self, name: str) -> PeerProcess:
        process = super().process(name)
        process.program = ("-m", "tests.support.short_log_peer")
        return process


async def build(folder: Path, layout: Layout) -> None:
    """Leave a stopped cluster with `VALUES`. Three controllers have compacted their logs, and a single one has not."""
    cluster = ShortLogs(folder) if layout.ctrl_peers > 1 else LocalCluster(folder)
    try:
        await cluster.up(layout)
        async with clients(cluster) as (kv, ctrl, _):
            await kv.put_many(VALUES)
            while layout.ctrl_peers > 1 and any(not row["base"][1] for row in await cluster.status() if not row["gid"]):
                await ctrl.move(0, 1)
        await cluster.down()
    finally:
        await cluster.kill_all()


@pytest.fixture(scope="module")
def originals(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    @cache
    def original(name: str) -> Path:
        folder = tmp_path_factory.mktemp(name) / "cluster"
        trio.run(build, folder, LAYOUTS[name])
        return folder

    return original


def commands_in(text: str, *, has_majority: bool) -> list[str]:
    """The commands of a printed text, without those whose condition is false."""
    text = re.sub(r"If not, as in a group.*" if has_majority else r"If the other peers are a majority.*?`\. ", "", text)
    return re.findall(r"`(shardkv [^`]*)`", text)


def repairs_in(commands: Iterable[str]) -> list[str]:
    names = (" ".join(command.split()[1:3]) for command in commands)
    return list(dict.fromkeys(name for name in names if name not in ("up --detach", "peer start")))


class Operator:
    """Runs printed commands as they are, and remembers them. `capitals` has the words to put for placeholders."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.up = shlex.join(["shardkv", "up", "--detach", "--dir", str(folder)])
        self.done: list[str] = []
        self.capitals: dict[str, str] = {}

    def run(self, command: str) -> str:
        """Return what it prints. Only a start may be refused."""
        words = [sys.executable, "-m", *(self.capitals.get(word, word) for word in shlex.split(command))]
        ended = subprocess.run(words, env=child_environment(), input="yes\n", capture_output=True, text=True)
        assert ended.returncode in ((0,) if repairs_in([command]) else (0, 3)), (command, ended.stdout, ended.stderr)
        self.done.append(command)
        return ended.stdout + ended.stderr

    def by_inspect(self) -> list[str]:
        """The commands of all faults. Each must name the same ones."""
        told = call("inspect", self.folder).stdout
        assert "backup" not in told
        faults = [fault for fault in told.split("\n\n") if fault.startswith("FAULT")]
        # `up` is the way to start the other peers.
        advice = [
            fault.replace("start the other peers", f"`{self.up}`").partition("what to do:")[2] for fault in faults
        ]
        (commands,) = {tuple(found) for text in advice if (found := re.findall(r"`(shardkv [^`]*)`", text))}
        return list(commands)

    def by_status(self) -> list[str]:
        """Wait until all is well, or until there are commands."""
        commands: list[str] = []

        def is_clear() -> bool:
            told = call("status", "--dir", self.folder)
            commands[:] = re.findall(r"^  \$ (.*)", re.sub(r" \\\n +", " ", told.stdout), re.MULTILINE)
            return bool(commands) or told.exit_code == 0

        until(is_clear)
        return commands

    def follow_status(self, commands: list[str]) -> None:
        """Run these commands of `status`, and then its further ones, until it is content."""
        seen = []
        while commands:
            assert commands not in seen, "the advice leads in a circle"
            seen.append(commands)
            for command in commands:
                self.run(command)
            commands = self.by_status()

    def values(self) -> dict[bytes, bytes]:
        with shardkv.connect_sync(self.folder, deadline_s=LIMIT_S) as kv:
            return {row.key: row.value for row in kv.scan()}


@pytest.fixture
def operator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Operator]:
    monkeypatch.chdir(tmp_path)  # a command without --dir finds no cluster
    yield Operator(tmp_path / "cluster")
    cluster = LocalCluster(tmp_path / "cluster")
    cluster.running()  # so that it knows the processes that commands have started
    trio.run(cluster.kill_all)


def lose(folder: Path, pattern: str) -> None:
    """Delete these folders, or cut these files short."""
    paths = list(folder.glob(pattern))
    assert paths
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else os.truncate(path, 8192)


@pytest.mark.parametrize(
    ("layout", "lost", "repairs", "followed"),
    [
        ("three", "server-0-1/log", REPLACE, "start"),
        ("three", "server-0-1/log/data.mdb", REPLACE, "status"),
        ("three", "server-0-1/state", START, "status"),
        ("three", "server-0-1", REPLACE, "inspect"),
        ("three", "server-0-[12]/log", RENEW, "inspect"),
        ("three", "server-0-?/log", RENEW, "start"),
        ("three", "server-0-?/state", RENEW, "status"),
        ("three", "server-0-?", RENEW, "inspect"),
        ("one", "server-0-0/state", START, "inspect"),
        ("kvsrv", "server-0-0/state", RENEW, "start"),
        ("kvsrv", "server-0-0/state/data.mdb", RENEW, "status"),
        ("kvsrv", "server-0-0", RENEW, "inspect"),
    ],
)
def test_all_advice_names_the_mildest_repair_and_it_keeps_all_keys(
    originals, operator, layout, lost, repairs, followed
):
    """All three sources must name the same repair, so it is carried out once: as the `followed` source prints it."""
    shutil.copytree(originals(layout), operator.folder)
    lose(operator.folder, lost)
    by_inspect = operator.by_inspect()
    assert repairs_in(by_inspect) == repairs

    by_start = commands_in(operator.run(operator.up), has_majority=repairs != RENEW)
    by_status = operator.by_status()
    # After a renewal, `ctrl renew` and `status` name the rebuild.
    assert repairs_in(by_start) in (repairs, repairs[:1]) and repairs_in(by_status) == repairs[:1]
    assert {*by_start, *by_status} <= {*by_inspect, operator.up}

    if followed == "inspect":  # its advice is for a stopped cluster
        assert call("down", "--dir", operator.folder).exit_code == 0
        for command in by_inspect:
            operator.run(command)
    elif followed == "start":
        printed = [operator.run(command) for command in dict.fromkeys(by_start)]
        for command in re.findall(r"Next: `(.*?)`", printed[-1]):
            operator.run(command)
    else:
        operator.follow_status(by_status)
    assert operator.by_status() == [] and operator.values() == VALUES and repairs_in(operator.done) == repairs


def test_status_names_the_start_of_a_peer_and_why_the_last_one_failed(originals, operator):
    shutil.copytree(originals("three"), operator.folder)
    lose(operator.folder, "server-0-1/state")
    operator.follow_status(operator.by_status())
    address = LocalCluster(operator.folder).address("server-0-1")
    assert call("peer", "stop", "server-0-1", "--dir", operator.folder).exit_code == 0
    with socket.create_server(parse_address(address)):
        operator.run(operator.up)
        told = " ".join(call("status", "--dir", operator.folder).stdout.split())
    assert "it ended with an error" in told and "Remove the cause" in told and "peer replace" not in told
    operator.follow_status(operator.by_status())
    assert operator.values() == VALUES and not repairs_in(operator.done)


def test_with_a_shard_group_lost_too_only_that_group_goes_back_to_the_backup(originals, operator):
    shutil.copytree(originals("one"), operator.folder)
    operator.run(operator.up)
    assert call("backup", "backup", "--dir", operator.folder).exit_code == 0
    with shardkv.connect_sync(operator.folder, deadline_s=LIMIT_S) as kv:
        kv.put_many(dict.fromkeys(VALUES, b"new"))
    owners = json.loads(call("ctrl", "query", "--json", "--dir", operator.folder).stdout)["shards"]
    assert call("down", "--dir", operator.folder).exit_code == 0
    lose(operator.folder, "server-[02]-0/log")

    assert "Restore" not in call("inspect", operator.folder).stdout
    assert "ctrl renew" in operator.run(f"shardkv peer start server-0-0 --dir {shlex.quote(str(operator.folder))}")
    operator.capitals = {"SURVIVOR_OR_BACKUP": "backup"}
    operator.follow_status(operator.by_status())
    assert repairs_in(operator.done) == [*RENEW, "recover 2"]
    kept = {key: b"new" for key in VALUES if owners[shard_of(key, len(owners))] == 1}
    assert 0 < len(kept) < len(VALUES) and operator.values() == VALUES | kept


def test_a_controller_with_a_settings_file_is_renewed_as_inspect_and_its_refused_start_say(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = AdviceCluster(tmp_path / "cluster")
    try:
        site.begin("serve", 1)
        site.stop("server-0-0", how="kill")
        lose(site.folder, "server-0-0/log")
        file = site.folder / "server-0-0.toml"
        renew, rebuild = commands_in(serve(file).stderr, has_majority=False)
        (fault,) = site.findings_of("missing")
        assert (
            f"`{renew}`, then start the new controllers as it says, and all other peers, then `{rebuild}`"
            in fault.advice
        )
        assert f"{file}: copy it to its machine, move old data there away, and run `shardkv serve --new`" in site.run(
            shlex.split(renew)[1:]
        )
        site.serve(file, "--new")
        site.run(shlex.split(rebuild)[1:])
        site.wait_until_healthy()
        assert site.keys_with(b"old") == KEYS
    finally:
        site.end()


@pytest.mark.parametrize("lost", ["server-0-1/log", "server-0-1/log/data.mdb"])
def test_one_controller_that_is_inspected_alone_does_not_prove_a_lost_majority(originals, tmp_path, lost):
    folder = shutil.copytree(originals("three"), tmp_path / "cluster")
    lose(folder, lost)
    told = call("inspect", folder / "server-0-1").stdout
    advice = told.partition("what to do:")[2].splitlines()[0]
    assert "have no majority" not in advice and repairs_in(commands_in(advice, has_majority=True)) == REPLACE + RENEW


def status_text(folder: Path) -> str:
    return " ".join(call("status", "--dir", folder).stdout.replace("\\\n", "").split())


@pytest.mark.parametrize("names", [["server-1-0"], ["server-0-1", "server-0-2"]])
def test_logs_that_are_put_back_after_a_refused_start_need_only_a_start(originals, operator, tmp_path, names):
    shutil.copytree(originals("three"), operator.folder)
    for name in names:
        (operator.folder / name / "log").rename(tmp_path / name)
    assert "cannot be used" in operator.run(operator.up)
    for name in names:
        (tmp_path / name).rename(operator.folder / name / "log")
    assert operator.by_status() == [operator.up] and "ended with an error" not in status_text(operator.folder)
    operator.follow_status([operator.up])
    assert operator.values() == VALUES


def test_status_sends_the_operator_to_inspect_if_two_directories_were_swapped(originals, operator, tmp_path):
    shutil.copytree(originals("three"), operator.folder)
    first, second, aside = operator.folder / "server-0-1", operator.folder / "server-0-2", tmp_path / "aside"
    for source, target in ((first, aside), (second, first), (aside, second)):
        source.rename(target)
    assert "cannot be used" in operator.run(operator.up)
    assert f"First run `shardkv inspect {operator.folder}`" in status_text(operator.folder)
    assert f"move it to {second}" in call("inspect", operator.folder).stdout


def test_a_directory_with_neither_a_state_nor_a_whole_log_is_no_source_of_a_recovery(operator):
    backup = operator.folder.with_name("backup")
    backup.write_bytes(backup_bytes())
    assert (
        call("restore", backup, "--dir", operator.folder, "--ctrl-peers", 1, "--groups", 2, "--replicas", 1).exit_code
        == 0
    )
    call("peer", "stop", "server-1-0", "--dir", operator.folder)
    lose(operator.folder, "server-1-0/state")
    assert operator.by_status() == [f"shardkv recover 1 --from SURVIVOR_OR_BACKUP --dir {operator.folder}"]


@pytest.mark.parametrize(("after_ms", "error"), [(0, "bad"), (-1, "")])
def test_an_error_counts_only_until_the_files_change(tmp_path, after_ms, error):
    process, file = PeerProcess("server-1-0", tmp_path), tmp_path / "server-1-0/log/data.mdb"
    file.parent.mkdir(parents=True)
    file.touch()
    event = {"event": "error", "text": "bad", "time": file.stat().st_ctime_ns // 10**6 + after_ms}
    process.log_file.parent.mkdir()
    process.log_file.write_text(json.dumps(event))
    assert process.failure()[0] == error


def test_a_refused_directory_with_a_log_stays_a_source_of_a_recovery():
    one, name = frozenset({1}), "server-1-0"
    now = ClusterSituation(local=True, members=one, down=one, on_disk={name: Path(name)}, refused=frozenset({name}))
    (step,) = pending_operator_steps(now)
    assert f"--from {name}" in step.advice and "--empty" not in step.text and "a backup instead" in step.text


def test_the_keys_in_a_state_without_a_log_are_named_before_they_are_given_up(originals, operator):
    shutil.copytree(originals("three"), operator.folder)
    lose(operator.folder, "server-1-0/log")
    scan = f"shardkv inspect scan {operator.folder / 'server-1-0'}"
    by_up = operator.run(operator.up)
    by_start = call("peer", "start", "server-1-0", "--dir", operator.folder).stderr
    for told in (by_up, by_start, status_text(operator.folder), call("inspect", operator.folder).stdout):
        assert scan in told.partition("shardkv recover 1")[0]
    assert by_up.count("shardkv recover") == 1
    assert all(key.decode() in call(*scan.split()[1:]).stdout for key in VALUES)


def test_the_advice_for_lost_controllers_names_the_tokens():
    assert "loses the access tokens" in lost_majority_advice(0, None)


def test_with_three_logs_gone_each_tool_says_it_once_and_inspect_names_a_rebuild_that_works(originals, operator):
    shutil.copytree(originals("three"), operator.folder)
    lose(operator.folder, "server-0-[12]/log")
    lose(operator.folder, "server-1-0/log")
    faults = call("inspect", operator.folder).stdout.partition("FAULT")[2]
    renew, up, rebuild = re.findall(r"`(shardkv [^`]*)`", faults)[:3]
    assert "--lost 1" in rebuild
    by_up = operator.run(up)
    assert by_up.count("ctrl renew") == 1 and "peer replace" not in by_up
    assert re.search("server-0-2.* lost their log.* mount its disk.*ctrl renew", status_text(operator.folder))
    assert call("down", "--dir", operator.folder).exit_code == 0
    operator.run(renew)
    operator.run(up)
    operator.run(rebuild)


def test_a_long_error_is_cut_before_a_command_and_says_so(tmp_path):
    file = PeerProcess("server-1-0", tmp_path).log_file
    file.parent.mkdir()
    start = "x" * (MAX_ERROR_TEXT_CHARS - 20)
    file.write_text(json.dumps({"event": "error", "text": f"{start} `shardkv recover 1 --from backup`"}))
    assert read_event_log(tmp_path / "server-1-0").deaths[0].why == f"{start} ..."


def test_a_group_without_a_state_gets_a_whole_command():
    advice = group_without_usable_state(SimpleNamespace(gid=2, place="group 2"), ["server-2-0"]).advice
    assert "`shardkv recover 2 --from SURVIVOR_OR_BACKUP --dir DIR`" in advice
