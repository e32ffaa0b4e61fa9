"""A cluster of an earlier release, installed from git, is upgraded peer by peer while clients of both versions
write."""

import json
import shutil
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.config import shard_of
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.storage import read_entries
from shardkv.raftlog.types import HIGHEST_LEVEL, EntryKind
from shardkv.store.stamp import FORMAT_VERSION
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.inspect.disk.peer_directory import open_log
from shardkv.version import VERSION
from tests.releases.stored import call
from tests.support.waiting import until
from tests.tools.installed import CHECKOUT, install_release, made_once

PEERS = [f"server-{gid}-{peer}" for peer in range(3) for gid in range(3)]
TOO_NEW = f"has format {FORMAT_VERSION}, but this program reads up to"
LEVELS = {
    "e46a157": 2,
    "1c59ec7": 3,
    "0df18e5": 4,
    "d33f166": 5,
    "5b3992d": 6,
    "d585126": 7,
    "023e727": 8,
    "ed7a4d5": 8,
    "e416081": 8,
    "f325438": 8,
    "796c340": 8,
    "09fd167": 8,
    "c5bae62": 8,
}
VERSIONS = {commit: f"0.{minor}.0" for minor, commit in enumerate(LEVELS, start=2)} | {
    "796c340": "1.0.0",
    "09fd167": "1.1.0",
    "c5bae62": "1.2.0",
}
PAUSE_S = 4
"""Long enough for a peer to notice that it was paused."""

LOAD = """
import select, sys, time, shardkv

name, count = sys.argv[2], 0
with shardkv.connect_sync(sys.argv[1], deadline_s=60) as kv:
    kv.put(f"{name}/word", b"abc")
    print("writing", flush=True)
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        count += 1
        kv.put(f"{name}/{count}", b"%d" % count)
        assert kv.add(f"{name}/count", 1) == count
        try:
            kv.add(f"{name}/word", 1)
        except shardkv.NotANumber as error:
            assert str(error) == f"b'{name}/word' is not an integer", error
        else:
            raise AssertionError("a word was added to")
print(count)
"""


class Program:
    """One version of the command, for one cluster."""

    def __init__(self, python, folder):
        self.python, self.folder = python, folder

    def run(self, *words):
        # In this form, today's commands and the peers that they start are forks, which saves their imports.
        command = [self.python, "-P", "-m", "shardkv.tools.cli.main", *map(str, words)]
        return subprocess.run(command, cwd=self.folder.parent, capture_output=True, text=True, timeout=120)

    def __call__(self, *words):
        done = self.run(*words, "--dir", self.folder)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def status(self):
        rows = map(json.loads, self.run("status", "--json", "--dir", self.folder).stdout.splitlines())
        return {row["name"]: row for row in rows}

    def until(self, holds):
        """Wait until this is true of the status."""
        end = time.monotonic() + 60
        while not holds(status := self.status()):
            assert time.monotonic() < end, status
            threading.Event().wait(0.1)
        return status

    def restart(self, *names):
        """Both writers must get on after each restart."""
        for name in names:
            self("peer", "stop", name)
            self("peer", "start", name)
            wait_for_writers(self.folder)

    @contextmanager
    def load(self, name, counts, program=LOAD):
        """Write meanwhile. A call that fails ends the writer, and the test."""
        command = [self.python, "-P", "-c", program, self.folder, name]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
            try:
                assert writer.stdout.readline() == "writing\n"
                yield
                counts[name] = int(writer.communicate("end\n", timeout=90)[0])
            finally:
                writer.kill()


class Today(Program):
    """This version. Most of its commands run in the test's process, because the writers and the peers use the
    processor for as long as a command takes to start."""

    def __init__(self, folder):
        super().__init__(sys.executable, folder)

    def run(self, *words):
        if words[:2] in (("peer", "start"), ("peer", "replace"), ("group", "add")):
            return super().run(*words)  # the peers that it starts must outlive it
        done = CliRunner().invoke(cli, list(map(str, words)), catch_exceptions=False)
        return subprocess.CompletedProcess(words, done.exit_code, done.stdout, done.stderr)


def wait_for_writers(folder):
    """Wait until both writers have begun and finished a write."""
    with shardkv.connect_sync(folder, deadline_s=60) as kv:

        def counts():
            return [int(row.value) if (row := kv.get(f"{name}/count", None)) else 0 for name in ("old", "new")]

        before = counts()
        until(lambda: all(now > then + 1 for now, then in zip(counts(), before, strict=True)))


@pytest.fixture
def released(commit, tmp_path_factory):
    """The Python of an environment that has this commit."""
    return made_once(tmp_path_factory, commit, lambda folder: install_release(folder, commit)) / "bin/python"


def healthy(status):
    return all(row.get("health") == "ok" for row in status.values())


def at_rest(status, groups=4):
    return healthy(status) and len({(row["gid"], *row["applied"]) for row in status.values()}) == groups


def assert_all_writes_are_stored(folder, counts):
    with shardkv.connect_sync(folder, deadline_s=60) as kv:
        stored = {key.decode(): value for key, value, _ in kv.scan()}
    for name, count in counts.items():
        assert count > 20 and stored[f"{name}/count"] == b"%d" % count
        assert all(stored[f"{name}/{number}"] == b"%d" % number for number in range(1, count + 1))


def formats(new, names=PEERS):
    found = new.run("inspect", "info", "--json", *(new.folder / name for name in names))
    return [json.loads(line)["format"] for line in found.stdout.splitlines()]


def authors(directory):
    """The levels of a peer's operations, each with whether it is known who has sent them."""
    with open_log(directory) as peer, peer.log.read() as txn:
        entries = [entry for entry in read_entries(txn) if entry.kind is EntryKind.COMMAND]
    return {(entry.level, op.token is not None) for entry in entries for op in decode_operations(entry.data)}


def compact_group_1(folder):
    """Write until the logs of group 1 have lost their beginning, so that a new disk needs a snapshot."""
    with shardkv.connect_sync(folder, deadline_s=60) as kv:
        for _ in range(24):
            kv.put("large", bytes(1 << 20))


@pytest.mark.system
@pytest.mark.process
def test_a_cluster_under_load_is_upgraded_peer_by_peer(tmp_path):
    folder = tmp_path / "cluster"
    old, new = Program(install_release(tmp_path / "old", "68f5d17"), folder), Today(folder)
    counts = {}
    with ExitStack() as running:
        running.callback(new, "down")
        old("up", "--detach", "--shards", 4)
        old("ctrl", "move", shard := shard_of(b"large", 4), 2)
        old("ctrl", "move", shard, 1)
        with old.load("old", counts), new.load("new", counts):
            compact_group_1(folder)
            new.until(lambda status: all(status[f"server-1-{peer}"]["log_from"] > 1 for peer in range(3)))
            new("peer", "kill", "server-1-0")
            new("peer", "replace", "server-1-0")
            assert new.until(healthy)["server-1-0"]["snapshots"] == 1  # from an old peer to a new one
            new.restart("server-0-0", "server-2-0", "server-0-1", "server-1-1", "server-2-1")
            new("ctrl", "move", shard, 2)

            refused = new.run("upgrade", "--dir", folder)
            assert refused.returncode == 1
            assert "version 0.1.0 still runs on server-0-2, server-1-2, server-2-2." in refused.stderr
            assert [new.status()[name]["version"] for name in PEERS[5:7]] == [VERSION, "0.1.0"]
            assert "\nlevel: 1\n" in new("status")

            new.restart(*PEERS[6:])
            assert formats(new) == [2] * 9
            old.restart(*PEERS[:3])  # back, also the peer whose disk the new version has made
            old.until(healthy)
            new.restart(*PEERS[:3])

            assert new("upgrade") == f"the cluster is at level {HIGHEST_LEVEL} now\n"
            assert new("upgrade") == f"the cluster is at level {HIGHEST_LEVEL} already\n"
            assert formats(new) == [FORMAT_VERSION] * 9
            an_old_peer_is_kept_out(old, new)
            new("group", "add", 3)
        status = new.until(at_rest)
        assert {row["level"] for row in status.values()} == {HIGHEST_LEVEL}
        assert len({(row["gid"], row["state_hash"]) for row in status.values()}) == 4
        assert not [name for name, row in status.items() if row["diverged"] or row["repaired"]]
        assert_all_writes_are_stored(folder, counts)
    assert "differs from the majority" not in "".join(log.read_text() for log in (folder / "logs").iterdir())
    assert new.run("inspect", "verify", folder).returncode == 0
    assert new("upgrade") == f"the cluster is at level {HIGHEST_LEVEL} already\n"


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize(("commit", "level"), LEVELS.items())
def test_a_small_cluster_under_load_is_upgraded_peer_by_peer(tmp_path, released, commit, level):
    """A release that has today's level needs no `upgrade`, and a peer can always go back to it. From 0.6.0 on, a
    shard also moves: to a group of the old version before the upgrade, and back after it. From 0.7.0 on, it has
    enough keys for a live copy."""
    version = VERSIONS[commit]
    moves = level >= LEVELS["5b3992d"]
    many = {b"many/%d" % number: b"v" for number in range(4400)} if level >= LEVELS["d585126"] else {}
    folder, names = tmp_path / "cluster", ["server-0-0", "server-1-0", "server-1-1", "server-1-2"]
    old, new = Program(released, folder), Today(folder)
    counts = {}
    with ExitStack() as running:
        running.callback(new, "down")
        old("up", "--detach", "--ctrl-peers", 1, "--groups", 1, "--shards", 2)
        if many:
            with shardkv.connect_sync(folder, deadline_s=60) as kv:
                kv.put_many(many, check=True)
        with old.load("old", counts), new.load("new", counts):
            new.restart(*names[:3])
            status = new.until(healthy)
            assert [status[name]["version"] for name in names] == [*[VERSION] * 3, version]
            if level < HIGHEST_LEVEL:
                refused = new.run("upgrade", "--dir", folder)
                assert refused.returncode == 1 and f"version {version} still runs on server-1-2." in refused.stderr
            if moves:
                old("group", "add", 2, "--replicas", 1)
                assert 2 in json.loads(new("ctrl", "query", "--json"))["shards"]
                new.restart("server-2-0")
            new.restart(names[3])
            assert formats(new, names) == [level + 1] * 4
            assert (
                new("upgrade")
                == f"the cluster is at level {HIGHEST_LEVEL} {'now' if level < HIGHEST_LEVEL else 'already'}\n"
            )
            wait_for_writers(folder)
            if moves:
                old("ctrl", "leave", 2)
            assert new.run("upgrade", "--dir", folder).stderr == ""
            new("peer", "stop", names[3])
            again = new.run("upgrade", "--dir", folder)
            assert (again.returncode, again.stdout) == (0, f"the cluster is at level {HIGHEST_LEVEL} already\n")
            assert again.stderr == f"shardkv: not every peer's version was checked: no answer from {names[3]}\n"
            back = old.run("peer", "start", names[3], "--dir", folder)
            if level < HIGHEST_LEVEL:
                assert back.returncode and f"{TOO_NEW} {level + 1}" in back.stderr
            else:
                assert back.returncode == 0, back.stderr
                new.until(healthy)
        for name, count in counts.items():
            assert old("get", f"{name}/count").split()[0] == str(count)
        if many:
            with shardkv.connect_sync(folder, deadline_s=60) as kv:
                assert {key: value for key, value, _ in kv.scan(prefix="many/")} == many
            assert all(" live: " in call("inspect", "log", folder / name) for name in ("server-2-0", "server-1-0"))
    assert all(authors(folder / name) == {(level, level >= 3), (HIGHEST_LEVEL, True)} for name in names[1:3])
    assert "differs from the majority" not in "".join(log.read_text() for log in (folder / "logs").iterdir())
    assert new.run("inspect", "verify", folder).returncode == 0


def leaders(status):
    """The leader of each group that has one."""
    return {row["gid"]: name for name, row in status.items() if row.get("role") == "leader"}


def pause_leaders_other_than(new, spared, their_version):
    """Pause the leaders of groups 0 and 1 until their successors have served for some seconds. A peer in `spared` that
    leads is restarted first, so that it hands over."""
    while True:
        paused = leaders(new.until(lambda status: healthy(status) and len(leaders(status)) == 2)).values()
        if not (wrong := set(paused) & set(spared)):
            break
        their_version.restart(*wrong)
    with ExitStack() as pauses:
        for name in paused:
            new("peer", "pause", name)
            pauses.callback(new, "peer", "resume", name)
        wait_for_writers(new.folder)  # it needs both successors, because its client is new
        threading.Event().wait(PAUSE_S)
    wait_for_writers(new.folder)
    new.until(healthy)


@pytest.mark.long
@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize("commit", ["09fd167", "c5bae62"])
def test_leaders_of_both_versions_are_paused_during_an_upgrade_and_the_cluster_goes_back(tmp_path, released, commit):
    folder, counts = tmp_path / "cluster", {}
    first, second, third = ([f"server-{gid}-{peer}" for gid in (0, 1)] for peer in range(3))
    old, new = Program(released, folder), Today(folder)
    with ExitStack() as running:
        running.callback(new, "down")
        old("up", "--detach", "--groups", 1, "--shards", 2)
        kv = running.enter_context(shardkv.connect_sync(folder, deadline_s=60))
        earliest_expiry = time.monotonic() + 3600
        kv.put("lease", b"held", ttl=3600)
        with old.load("old", counts), new.load("new", counts):
            new.restart(*first)
            pause_leaders_other_than(new, first, new)  # old leaders
            new.restart(*second)
            pause_leaders_other_than(new, third, old)  # new leaders
            new.restart(*third)
            assert {row["version"] for row in new.until(healthy).values()} == {VERSION}
            assert new("upgrade") == f"the cluster is at level {LEVELS[commit]} already\n"
            old.restart(*first, *second, *third)
        status = old.until(lambda status: at_rest(status, groups=2))
        assert {row["version"] for row in status.values()} == {VERSIONS[commit]}
        assert len({(row["gid"], row["state_hash"]) for row in status.values()}) == 2
        assert not [name for name, row in status.items() if row["diverged"] or row["repaired"]]
        assert kv.ttl("lease") + time.monotonic() > earliest_expiry - 1
        assert_all_writes_are_stored(folder, counts)
    assert "differs from the majority" not in "".join(log.read_text() for log in (folder / "logs").iterdir())
    for program in (old, new):
        assert (done := program.run("inspect", "verify", folder)).returncode == 0, done


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize(
    "commit", ["d585126", "023e727", "ed7a4d5", "e416081", "f325438", "796c340", "09fd167", "c5bae62"]
)
def test_processes_of_two_versions_share_a_store(tmp_path, released):
    folder, counts, mine = tmp_path / "store", {}, []
    program = LOAD.replace("connect_sync(sys.argv[1]", "open_sync(sys.argv[1], shared=True")
    with ExitStack() as stack:
        with Program(released, folder).load("old", counts, program):
            kv = stack.enter_context(shardkv.open_sync(folder, shared=True, deadline_s=60))
            before = kv.add("old/count", 0)

            def both_have_written():
                mine.append(kv.add("new/count", 1))
                return kv.add("old/count", 0) > before + 10

            until(both_have_written)
        assert mine == list(range(1, len(mine) + 1))
        assert all(kv.get(f"old/{number}").value == b"%d" % number for number in range(1, counts["old"] + 1))


@pytest.mark.system
@pytest.mark.process
@pytest.mark.real_starts
@pytest.mark.parametrize("commit", ["e416081", "f325438", "796c340", "09fd167", "c5bae62"])
def test_a_running_peer_shows_its_disk_and_exports_after_its_package_was_replaced(tmp_path, released, commit):
    """For both, the old peer starts a module by name, and gets today's."""
    environment, folder = shutil.copytree(released.parents[1], tmp_path / "env", symlinks=True), tmp_path / "cluster"
    installed = Program(environment / "bin/python", folder)
    with ExitStack() as running:
        running.callback(installed, "down")
        installed(
            "up", "--detach", "--ctrl-peers", 1, "--groups", 1, "--replicas", 1, "--shards", 1, "--keep-exports", 1
        )
        installed("put", "tea", "green")
        (package,) = environment.glob("lib/python*/site-packages/shardkv")
        shutil.rmtree(package)
        shutil.copytree(CHECKOUT / "shardkv", package, ignore=shutil.ignore_patterns("*.pyc.*"))  # being written
        assert VERSION in installed.run("--version").stdout

        peer = installed.status()["server-1-0"]
        assert peer["version"] == VERSIONS[commit]
        for question, answer in (("verdict", "shows no fault"), ("log", "green")):
            done = installed.run("inspect", question, peer["address"])
            assert done.returncode == 0 and answer in done.stdout, done
        compact_group_1(folder)
        until(lambda: list(folder.glob("server-1-0/exports/export-*.skv")))
        assert installed.status()["server-1-0"]["pid"] == peer["pid"]
    export = max(folder.glob("server-1-0/exports/export-*.skv")).rename(tmp_path / "export.skv")
    shutil.rmtree(folder / "server-1-0")
    call("inspect", "import", "--same-cluster", export, folder / "server-1-0")
    assert "green" in call("inspect", "get", folder / "server-1-0", "tea")


def an_old_peer_is_kept_out(old, new):
    name = "server-2-1"
    new("peer", "stop", name)
    refused = old.run("peer", "start", name, "--dir", old.folder)
    assert refused.returncode and f"{TOO_NEW} 2" in refused.stderr
    old("peer", "replace", name)  # a new disk has no stamp that could tell it
    log = old.folder / "logs" / f"{name}.jsonl"
    status = new.until(lambda _: f"group 2 is at level {HIGHEST_LEVEL}, which peer 1 does not offer" in log.read_text())
    assert status[name]["mode"] == "recovering"
    for command, words in (("status", "its group refuses it"), ("upgrade", f"0.1.0 still runs on {name}")):
        told = new.run(command, "--dir", new.folder)
        assert told.returncode == 1 and words in told.stdout + told.stderr
    new.restart(name)
    new.until(healthy)


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize("commit", ["d585126"])
@pytest.mark.parametrize("upgraded", [False, True])
def test_a_peer_add_that_recorded_nothing_is_finished(released, upgraded, tmp_path):
    """0.7.0 was the last release to record none. Under an old leader, and in a group at today's level."""
    folder = tmp_path / "cluster"
    old, new = Program(released, folder), Today(folder)
    first, at = new if upgraded else old, [f"127.0.0.1:{port}" for port in free_ports(4)]
    assert first.run("init", "--out", folder, "--ctrl", at[0], "--group", at[1]).returncode == 0
    with ExitStack() as running:

        def serve(program, name):
            command = [program.python, "-P", "-m", "shardkv", "serve", "--new", folder / f"{name}.toml"]
            peer = running.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            running.callback(peer.kill)
            assert any("listening" in line for line in peer.stdout)

        serve(first, "server-0-0")
        old("peer", "add", "server-0-1", "--address", at[2])
        serve(new, "server-0-1")
        assert new("peer", "add", "server-0-1", "--wait") == "server-0-1 is a voter\n"
        other = new.run("peer", "add", "server-0-1", "--address", at[3], "--dir", folder)
        assert other.returncode == 2 and f"a member already, at {at[2]}" in other.stderr
