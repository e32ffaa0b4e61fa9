"""Ctrl-C after a step of a command, and then the same command again. A step is a sync, a reply, or a peer's start or
end."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import chdir, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

import shardkv
from shardkv.client.group_caller import GroupCaller
from shardkv.tools.cli.interruptions import INTERRUPT_MESSAGE_BY_COMMAND
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import PeerProcess, child_environment
from tests.support.cli import INIT, call
from tests.support.waiting import until
from tests.surface.names import commands

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning"),  # peers outlive commands
]

SMALL = "--ctrl-peers 1 --groups 1 --replicas 1 --shards 2"
STEPS = ((os, "fsync"), (GroupCaller, "record_reply"), (PeerProcess, "start"), (PeerProcess, "signal"))
ANSWERS = ((json, "loads"),)
"""The steps of `inspect`, which leaves the work to another process."""


def do(line):
    done = call(*line.split(), catch_exceptions=False)
    assert done.exit_code == 0, f"{line}: {done.output}"
    return done.stdout


def running(gid=None, folder="shardkv-data"):
    return LocalCluster(Path(folder)).running(gid)


def owners():
    config = json.loads(do("ctrl query --json"))
    assert config["next"] is None
    return config["shards"]


def has_the_key(folder="new"):
    return do(f"get k --dir {folder}") == "v"


def changes():
    return json.loads(do("ctrl status --json"))


def join_a_dead_group():
    for line in (ADD, "ctrl leave 2", "peer kill server-2-0"):
        do(line)
    until(lambda: "continues" in call("ctrl", "join", "2", "--deadline", "0.3").stderr)


def leave_a_shard_behind():
    join_a_dead_group()
    do("ctrl cancel --accept-loss")
    until(lambda: changes()["left"])


def is_a_copy(folder="new"):
    return do(f"inspect verify {folder}") and do(f"inspect scan {folder}") == do("inspect scan notes")


class Case(NamedTuple):
    """After the lines in `before`, which may fail, `effect` does not hold. If the first run has done it all, the rerun
    may be refused with the words in `done`. Where a try is costly, only every `stride`th step is tried."""

    arguments: str
    effect: Callable[[], object]
    before: tuple[str | Callable[[], None], ...] = ()
    done: str | None = None
    stride: int = 1


UP = f"up --detach {SMALL} --dir new"
ADD = "group add 2 --replicas 1"
CASES = {
    "put": Case("p 1", lambda: do("get p") == "1", ("delete p",)),
    "delete": Case("--prefix p", lambda: not do("scan --prefix p"), ("put p 1", "put p2 1")),
    "load": Case("rows.csv", lambda: do("get p") == "2", ("delete p",)),
    "token add": Case("t", lambda: do("token list"), ("token remove t",), "revoke it first"),
    "token remove": Case("t", lambda: not do("token list"), ("token add t",), "there is no token"),
    "backup": Case("new", lambda: "fine" in do("inspect verify new"), done="exists already"),
    "restore --folder": Case("new first.backup", has_the_key, done="already"),
    "restore": Case("first.backup --dir new", has_the_key, done="has a cluster already", stride=9),
    "init": Case(f"--out new {' '.join(INIT)}", lambda: len([*Path("new").glob("*.toml")]) == 5, done="made once"),
    "up": Case(UP.removeprefix("up "), lambda: do("put k v --dir new"), stride=9),
    "up --from": Case(
        f"notes {UP.removeprefix('up ')}", lambda: do(UP) and has_the_key(), done="a cluster already", stride=9
    ),
    "inspect export": Case(
        "notes new", lambda: Path("new").stat().st_size == Path("notes.skv").stat().st_size, done="exists"
    ),
    "inspect import": Case("notes.skv new", is_a_copy, done="exists"),
    "inspect copy": Case("notes new", is_a_copy, done="exists"),
    "inspect repair": Case(
        "new/server-1-0 new/copy",
        lambda: "k" in do("inspect scan new/copy").split(),
        (UP, "put k v --dir new", "down --dir new"),
        "exists",
    ),
    "down": Case("--dir new", lambda: not running(folder="new"), (UP,)),
    "group add": Case("2 --replicas 1", lambda: 2 in owners() and running(2), ("group remove 2",), stride=2),
    "group remove": Case("2", lambda: 2 not in owners() and not running(2), (ADD,), stride=2),
    "ctrl join": Case("2", lambda: 2 in owners(), (ADD, "ctrl leave 2"), "member already"),
    "ctrl leave": Case("2", lambda: 2 not in owners(), (ADD,), "not a member"),
    "ctrl move": Case("0 2", lambda: owners()[0] == 2, (ADD, "ctrl move 0 1")),
    "ctrl cancel": Case("--accept-loss", lambda: 2 not in owners(), (join_a_dead_group,), "no change runs", stride=2),
    "ctrl forget": Case("2", lambda: not changes()["left"], (leave_a_shard_behind,)),
    "peer stop": Case("server-1-0 --dir new", lambda: not running(1, "new"), (UP,), "does not run"),
    "peer start": Case(
        "server-1-0 --dir new", lambda: do("put k v --dir new"), (UP, "peer kill server-1-0 --dir new"), "runs already"
    ),
    "peer replace": Case(
        "server-1-2 --dir new",
        lambda: len(running(1, "new")) == 3 and Path("new/server-1-2.replaced").exists() and has_the_key(),
        (f"{UP} --replicas 3", "put k v --dir new", "peer kill server-1-2 --dir new"),
        stride=7,
    ),
    "ctrl renew": Case(
        "--yes --dir new",
        lambda: do("ctrl rebuild --dir new") and has_the_key(),
        (UP, "put k v --dir new", "peer kill server-0-0 --dir new"),
        stride=7,
    ),
}


def remove(folder):
    if (folder / "run").exists():
        cluster = LocalCluster(folder)
        cluster.running()  # `kill_all` ends only the peers that it has seen
        trio.run(cluster.kill_all)
    shutil.rmtree(folder) if folder.is_dir() else folder.unlink(missing_ok=True)


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("interrupted")
    yield folder
    remove(folder / "shardkv-data")


@pytest.fixture(autouse=True)
def cluster(place, monkeypatch):
    """The tests share one cluster in ./shardkv-data. What a test makes beside it is named `new`."""
    monkeypatch.setattr("shardkv.tools.cluster.procedures.renewal.OLD_CONTROLLERS_TIMEOUT_S", 0.2)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with chdir(place):
        if not Path("rows.csv").exists():
            with shardkv.open_sync("notes") as notes:
                notes.put("k", b"v")
            for line in (f"up --detach {SMALL}", "put k v", "backup first.backup", "inspect export notes notes.skv"):
                do(line)
            Path("rows.csv").write_text("key,value\np,2\n")
        yield
    remove(place / "new")
    for number, handler in handlers.items():
        signal.signal(number, handler)


@contextmanager
def ctrl_c_after(step, kinds):
    steps = count(1)

    def counted(real):
        def wrapper(*arguments, **options):
            result = real(*arguments, **options)
            if next(steps) == step:
                signal.raise_signal(signal.SIGINT)
            return result

        return wrapper

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in kinds:
            patch.setattr(owner, name, counted(getattr(owner, name)))
        yield


@pytest.mark.parametrize("name", CASES)
def test_an_interrupted_command_says_what_goes_on_and_a_rerun_finishes_it(name, monkeypatch):
    if name == "token remove":
        # It asks again until the peers' next poll. Each reply is a step, whose try has to wait for such a poll too.
        monkeypatch.setattr("shardkv.tools.cluster.remote.tokens.ASK_AGAIN_S", 0.7)
    case = CASES[name]
    words = f"{name} {case.arguments}".split()
    for step in range(1, 300, case.stride):
        remove(Path("new"))
        for line in case.before:
            line() if callable(line) else call(*line.split(), catch_exceptions=False)
        with ctrl_c_after(step, ANSWERS if words[0] == "inspect" else STEPS):
            first = call(*words, catch_exceptions=False)
        if first.exit_code:
            assert first.stderr.count("shardkv: interrupted; ") == 1, (step, first.output)
            again = call(*words, catch_exceptions=False)
            assert again.exit_code == 0 or (case.done and case.done in again.stderr), (step, again.output)
        assert case.effect() and has_the_key("shardkv-data"), step
        if not first.exit_code:
            break
    assert step > 1 and first.exit_code == 0


def test_each_text_belongs_to_a_command():
    assert {f"shardkv {name}" for name in INTERRUPT_MESSAGE_BY_COMMAND} <= dict(commands()).keys()


def test_waiting_commands_name_the_fate_of_their_changes_and_let_a_peer_start():
    started = []

    def begin(line, holds):
        words = [sys.executable, "-m", "shardkv", *line.split()]
        started.append(subprocess.Popen(words, stderr=subprocess.PIPE, text=True, env=child_environment()))
        until(lambda: holds(changes()))
        return started[-1]

    for line in (ADD, "ctrl move 0 2", "peer kill server-2-0"):
        do(line)
    try:
        removal = begin("group remove 2", lambda status: status["next"] > status["current"])
        queued = begin("ctrl move 1 1", lambda status: status["waiting"])
        queued.send_signal(signal.SIGINT)
        assert "was dropped" in queued.communicate(timeout=60)[1] and queued.returncode == 130
        late = call("ctrl", "move", "1", "1", "--deadline", "1")
        assert "was dropped" in late.stderr and late.exit_code == 4
        do("peer start server-2-0")
        assert removal.wait(60) == 0 and owners() == [1, 1] and not running(2)
    finally:
        for process in started:
            with process:
                process.kill()


def test_a_revocation_that_times_out_is_not_known():
    do(UP)
    do("peer pause server-0-0 --dir new")
    done = call("token", "remove", "t", "--deadline", "0.1", "--dir", "new")
    assert done.exit_code == 3 and "not known whether the token is revoked" in done.stderr


def test_a_removal_stops_no_peers_for_which_a_join_is_on_its_way(monkeypatch):
    async def remove_first(cluster, *arguments):
        with pytest.raises(ClusterError, match="adds group 2 again"):
            await LocalCluster(cluster.folder).remove_group(2)

    do(ADD)
    do("group remove 2")
    monkeypatch.setattr(LocalCluster, "wait_leaders", remove_first)
    do(ADD)
    assert 2 in owners() and running(2)


def test_an_add_refuses_another_size_for_a_group_that_exists():
    done = call("group", "add", "1", "--replicas", "3")
    assert done.exit_code == 2 and "--replicas 3: group 1 exists already" in done.stderr


def test_up_advises_no_replacement_without_a_majority():
    do(UP)
    do("peer kill server-0-0 --dir new")
    shutil.rmtree("new/server-0-0")
    told = call(*UP.split()).stderr
    assert "missing or empty" in told and "ctrl renew" in told and "peer replace" not in told
