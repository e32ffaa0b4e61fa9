"""Servers that are not shardkv: a small one here, and the examples in docs/examples/servers."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from click.testing import CliRunner

from shardkv.tools.chaos import nemesis, run
from shardkv.tools.chaos.arena import Arena
from shardkv.tools.chaos.outcome import INCOMPLETE, PASSED, ChaosOutcome, ChaosPlan
from shardkv.tools.chaos.process_faults import rolling_restart
from shardkv.tools.chaos.run import choose_faults, run_chaos
from shardkv.tools.chaos.servers import open_servers
from shardkv.tools.chaos.system import Member, NoSystem, ServerProcess, System, call_user_function, load_system
from shardkv.tools.cli.chaos import _print_outcome
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT, ProcessError
from shardkv.tools.proxy import CUT
from tests.tools.page_contents import PageContents

EXAMPLES = PACKAGE_IMPORT_ROOT / "docs" / "examples" / "servers"

SERVER = """
import json, os, socketserver, sys
file = open(sys.argv[2], "a+b", buffering=0)
file.seek(0)
values = dict(json.loads(line) for line in file)

class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            key, *value = json.loads(line)
            if value:
                values[key] = value[0]
                if "forgets" not in sys.argv:
                    file.write(line)
            self.wfile.write(json.dumps(values.get(key)).encode() + b"\\n")

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


class Small(System):
    """One server with a log file."""

    options: tuple[str, ...] = ()

    def command(self, member: Member) -> Sequence[str | Path | int]:
        return [sys.executable, "-c", SERVER, member.port, member.folder / "log", *self.options]

    def client(self, member: Member) -> SmallClient:
        return SmallClient(member.proxy_port)


class SmallClient:
    def __init__(self, port: int) -> None:
        self.port = port

    async def ask(self, *words: str) -> str | None:
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream:
            await stream.send_all(json.dumps(words).encode() + b"\n")
            await stream.send_eof()
            found: str | None = json.loads(b"".join([part async for part in stream]))
            return found

    async def get(self, key: str) -> str | None:
        return await self.ask(key)

    async def put(self, key: str, value: str) -> None:
        await self.ask(key, value)


class Forgets(Small):
    """It acknowledges writes, and keeps them in memory only."""

    options = ("forgets",)


def played(folder: Path, system: type[System], **plan: object) -> ChaosOutcome:
    options = {"seed": 1, "clients": 8, "cycles": 2, **plan}
    return trio.run(run_chaos, ChaosPlan(system=system, **options), folder)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.process
def test_a_server_that_forgets_is_caught(tmp_path: Path) -> None:
    outcome = played(tmp_path, Forgets, faults="kill-one")
    assert outcome.verdict == "violation" and any("illegal" in line for line in outcome.findings)
    where = json.loads((tmp_path / "report.json").read_text())["where"]
    assert where and all(one["faults"] == ["kill-one"] and one["members"] and one["answered_by"] for one in where)


@pytest.mark.process
@pytest.mark.system
def test_a_server_that_keeps_its_promise_passes(tmp_path: Path) -> None:
    outcome = played(tmp_path, Small, faults="kill-one,pause,partition-clients,slow-links", cycles=1)
    assert outcome.verdict == "passed", outcome.findings
    assert outcome.meter is not None and outcome.meter.acknowledged > 0


class Shared(Small):
    """Two servers that never talk to each other, and whose clients all ask the first."""

    size = 2

    def client(self, member: Member) -> SmallClient:
        return SmallClient(self.members[0].proxy_port)


@pytest.mark.process
@pytest.mark.system
@pytest.mark.parametrize(("fault", "verdict"), [("partition-isolate", INCOMPLETE), ("partition-clients", PASSED)])
def test_a_partition_of_members_that_do_not_use_the_proxy_is_no_pass(tmp_path: Path, fault: str, verdict: str) -> None:
    outcome = played(tmp_path, Shared, faults=fault, cycles=1, clients=2)
    assert (outcome.verdict, outcome.skipped) == (verdict, {}), outcome.findings
    assert verdict == PASSED or "no member has reached another one at its proxy_port" in outcome.findings[0]


@pytest.mark.parametrize(
    ("system", "faults", "words"),
    [
        (Small, "kill-at-step", "kill-at-step is for peers of shardkv only"),
        (Small, "kill,clock", "'clock' cannot be tested here: clock-step is for peers"),
        (Shared, "pause-leader", "give your system a method `leader`"),
    ],
)
def test_a_fault_that_is_asked_for_and_impossible_is_refused(tmp_path, system, faults, words) -> None:
    with pytest.raises(ValueError, match=words):
        played(tmp_path, system, faults=faults)


def test_a_kind_needs_only_one_possible_fault_and_names_the_others() -> None:
    choice = choose_faults(ChaosPlan(faults="partition", layout=Layout(groups=1)))
    assert list(choice.skipped) == ["partition-controllers"] and choice.wanted == {"partition": choice.possible}
    assert choose_faults(ChaosPlan(system=Shared, faults="kill,pause")).possible
    assert choose_faults(ChaosPlan(system=Small, faults="kill-leader")).skipped == {}


@pytest.mark.process
@pytest.mark.system
@pytest.mark.linux("shardkv chaos")
def test_a_run_goes_on_for_each_fault_that_is_asked_for_and_is_no_pass_if_one_always_misses(tmp_path, monkeypatch):
    monkeypatch.setattr(nemesis, "MAX_EXTRA_ATTEMPTS", 2)
    words = ["--faults", "kill-minority,slow-links", "--minutes", "1e-9", "--report", str(tmp_path / "report")]
    done = CliRunner().invoke(cli, ["chaos", "--system", f"{__name__}:Small", "--clients", "2", "--json", *words])
    found = json.loads(done.stdout)
    assert (done.exit_code, found["verdict"], found["cycles"]) == (3, INCOMPLETE, {"slow-links": 1})
    (finding,) = found["findings"]
    assert finding.startswith("kill-minority has missed in all 2 attempts: each group has fewer than three members")


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        ([OSError("down"), "the member"], ""),
        ([None], "1 of 1 attempt, .*; `leader` returned None, or took too long"),
        ([OSError("down"), TypeError("a\nb"), None], "1 of 1 attempt, .*; the last error of `leader`: TypeError: a"),
        (["member-0"], "1 of 1 attempt, .*: it returned 'member-0', which is none of the members that it was given"),
    ],
)
async def test_a_search_that_finds_no_leader_takes_any_member_and_is_told(autojump_clock, tmp_path, answers, words):
    class Scripted(Small):
        async def leader(self, members):
            answer = script.pop(0) if len(script) > 1 else script[0]
            if isinstance(answer, Exception):
                raise answer
            return members[0] if answer == "the member" else answer

    script, system = list(answers), Scripted()
    system.members = [Member("member-0", tmp_path, SimpleNamespace(is_running=lambda: True), [1], [1])]
    arena = Arena(system, tmp_path, None, Random(0), {})
    assert await arena.some_leader(0) == "member-0"
    assert re.fullmatch(words and f"no leader was found in {words}", arena._format_missing_leaders())


async def test_a_rolling_restart_aims_at_no_leader_and_so_misses_none(autojump_clock, tmp_path):
    system = BrokenLeader()
    system.members = [Member("member-0", tmp_path, SimpleNamespace(is_running=lambda: False), [1], [1])]
    arena = Arena(system, tmp_path, None, Random(0), {})
    arena.stop = arena.start = AsyncMock()
    arena.leader = AsyncMock(return_value=None)
    async with rolling_restart(arena, Random(0)):
        assert arena.leader.await_count > 1 and arena._format_missing_leaders() == ""


class BrokenLeader(Small):
    def leader(self, members: Sequence[Member]) -> Member:
        raise AttributeError("is_the_boss")


@pytest.mark.medium
@pytest.mark.process
def test_a_run_with_a_broken_leader_method_is_no_pass(tmp_path, monkeypatch):
    monkeypatch.setattr(Arena.some_leader, "__defaults__", (0.5,))
    monkeypatch.setattr(run, "RECOVERY_LIMIT_S", 0.5)
    outcome = played(tmp_path, BrokenLeader, faults="kill-leader", cycles=1, clients=1)
    assert outcome.verdict == INCOMPLETE and "`leader` never named one" in outcome.findings[0]
    assert "is_the_boss" in outcome._missing_leaders


class LateLeader(Small):
    """It has no leader until its member has been restarted."""

    first_pid = None

    async def leader(self, members: Sequence[Member]) -> Member | None:
        self.first_pid = self.first_pid or members[0].process.pid()
        return None if members[0].process.pid() == self.first_pid else members[0]


@pytest.mark.medium
@pytest.mark.process
def test_a_run_whose_leader_is_only_late_passes_and_says_that_it_found_none(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(Arena.some_leader, "__defaults__", (0.5,))
    outcome = played(tmp_path, LateLeader, faults="kill-leader", cycles=1, clients=1)
    assert (outcome.verdict, outcome.tally.faults, outcome.skipped) == (PASSED, {"kill-leader": 1}, {})
    said = "no leader was found in 1 of 1 attempt"
    assert said in PageContents((tmp_path / "report.html").read_text()).words
    _print_outcome(outcome, tmp_path, as_json=False)
    assert said in capsys.readouterr().out
    _print_outcome(outcome, tmp_path, as_json=True)
    printed = capsys.readouterr()
    assert json.loads(printed.out)["verdict"] == PASSED and said in printed.err


ASKS = """
import socket, sys
answer = b""
while not answer:  # the other server may not listen yet
    try:
        held = socket.create_connection(("127.0.0.1", int(sys.argv[3])))
        held.sendall(b'["a"]\\n')
        answer = held.recv(1)
    except ConnectionError:
        pass
"""


class Pair(Small):
    """Two servers. The second one connects to the first."""

    size = 2

    def command(self, member: Member) -> Sequence[str | Path | int]:
        first, second = self.members
        program = (ASKS if member is second else "") + SERVER
        return [sys.executable, "-c", program, member.port, member.folder / "log", first.proxy_port]


@pytest.mark.medium
@pytest.mark.process
async def test_the_network_knows_who_has_connected_and_cuts_only_that_link(tmp_path: Path) -> None:
    system = Pair()
    async with open_servers(tmp_path, system, Random(1)) as arena:
        first, second = system.members
        kv = system.client(first)
        assert await kv.ask("a", "1") == "1"
        passed = arena.proxy.counts()
        assert passed["client", first.name].passed > 0 and passed[second.name, first.name].passed > 0
        assert arena.proxy.hosts == ["client", first.name, second.name]
        arena.proxy.set(second.name, first.name, CUT)
        assert await kv.ask("a") == "1"
        arena.proxy.set("client", first.name, CUT)
        with trio.move_on_after(0.2) as scope:
            await kv.ask("a")
        assert scope.cancelled_caught
        arena.proxy.mend()
        assert await kv.ask("a") == "1"
    assert not first.process.is_running() and not second.process.is_running()


class Broken(Small):
    """It ends at once."""

    def command(self, member: Member) -> Sequence[str]:
        return [sys.executable, "-c", "raise SystemExit('no such table')"]


@pytest.mark.process
def test_a_server_that_does_not_start_is_told_with_its_last_words(tmp_path: Path) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(ProcessError, match="exit code 1: no such table"), flatten_subgroups=True):
        played(tmp_path, Broken)


@pytest.mark.process
async def test_a_broken_kill_method_leaves_no_server_and_no_mount(tmp_path: Path) -> None:
    class Unkillable(System):
        size, model = 2, object()  # with a model, no client is tried

        async def start(self, member):
            member.process.start(["sleep", "60"])

        def ready(self):
            return True

        def kill(self, member):
            raise RuntimeError("a typo")

    system, place = Unkillable(), AsyncMock()
    try:
        with pytest.RaisesGroup(RuntimeError, flatten_subgroups=True, allow_unwrapped=True):
            async with open_servers(tmp_path, system, Random(1), [lambda _: place]):
                pass
        assert [member.process.exit_code() for member in system.members] == [-signal.SIGKILL] * 2
        assert place.unmount.await_count == 2
    finally:
        for member in system.members:
            member.process.signal(signal.SIGKILL)


async def test_methods_may_block_or_be_async() -> None:
    async def twice(number: int) -> int:
        return 2 * number

    assert await call_user_function(twice, 2) == 4 and await call_user_function(lambda number: number + 1, 2) == 3


@pytest.mark.linux("shardkv chaos")
def test_a_wrong_name_is_told_in_a_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, words in (
        ("no_such_module:X", "No module named"),
        ("json:X", "has no attribute 'X'"),
        ("json:JSONDecoder", "not a subclass"),
    ):
        with pytest.raises(NoSystem, match=words):
            load_system(name)
        assert CliRunner().invoke(cli, ["chaos", "--system", name]).exit_code == 2


async def test_a_signal_reaches_the_children_of_a_command(tmp_path: Path) -> None:
    process = ServerProcess(tmp_path / "log")
    process.start(["sh", "-c", "sleep 60 & echo started; wait"])
    with trio.fail_after(10):
        while "started" not in process.last_words():
            await trio.sleep(0.01)
        process.signal(signal.SIGKILL)
        assert await process.wait_ended(10)
    assert not process.is_running() and process.exit_code() == -9


def example(name: str, report: Path, *words: str) -> tuple[int, dict[str, Any]]:
    """Run an example, as its docstring says."""
    command = [sys.executable, "-m", "shardkv.tools.cli.main", "chaos", "--system", name, "--seed", "1", "--json"]
    done = subprocess.run([*command, "--report", report, *words], cwd=EXAMPLES, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stderr
    return done.returncode, json.loads(done.stdout)


@pytest.mark.process
@pytest.mark.system
@pytest.mark.long
@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd-server is not installed")
def test_etcd_passes_and_is_caught_when_clients_read_without_consensus(tmp_path: Path) -> None:
    code, found = example(
        "etcd_system:Etcd", tmp_path / "a", "--cycles", "1", "--faults", "kill-leader,partition-isolate"
    )
    assert code == 0 and found["verdict"] == PASSED, found["findings"]
    # Old values need a follower that is cut off while the others write, and etcd chooses its leader at random. This
    # seed begins by cutting off each member in turn, for more than a second. A busy machine writes too little in one
    # such round.
    words = ["--cycles", "12", "--faults", "partition-minority", "--seed", "2134"]
    code, found = example("etcd_system:StaleReads", tmp_path / "b", *words)
    assert code == 1 and "illegal" in str(found["findings"])


@pytest.mark.process
@pytest.mark.system
@pytest.mark.long
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_redis_is_caught_losing_acknowledged_writes(tmp_path: Path) -> None:
    words = ["--cycles", "1", "--faults", "pause-leader", "--seed", "46"]  # which pauses the master for 1.5 seconds
    code, found = example("redis_system:Redis", tmp_path / "a", *words)
    assert code == 1 and "illegal" in str(found["findings"])
