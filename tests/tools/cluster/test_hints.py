"""Two of three machines are lost, each with a folder of its own. The operator only does what commands say."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.places import read_controllers_and_cluster_id
from shardkv.tools.cluster.files.settings import need_manifest, read_settings
from shardkv.tools.cluster.processes import child_environment, free_ports, serve_command
from tests.support.cli import call
from tests.support.disasters import CheckedLoad, last_puts
from tests.support.waiting import LIMIT_S, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(400)]

STEPS_MAX = 6


class Machines:
    """`a`, `b` and `c` have the cluster. `d` and `e` are bought later. A machine is a folder and its ports."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.machine_of: dict[str, str] = {}
        self.processes: dict[tuple[str, str], subprocess.Popen[bytes]] = {}
        self._ports = iter(free_ports(14))

    def address_on(self, machine: str) -> str:
        address = f"127.0.0.1:{next(self._ports)}"
        self.machine_of[address] = machine
        return address

    def start_new(self, file: Path) -> None:
        """Copy a peer's file to the machine with its address, and run `shardkv serve --new` there."""
        settings = read_settings(file)
        machine = self.machine_of[settings.address_of(settings.peer)]
        (self.root / machine).mkdir(exist_ok=True)
        if file.parent.name != machine:
            shutil.copy(file, self.root / machine)
        self.serve(machine, settings.name, "--new")

    def serve(self, machine: str, name: str, *words: str) -> None:
        if (machine, name) in self.processes:
            self.processes[machine, name].wait(LIMIT_S)
        log = self.root / machine / f"{name}.log"
        with log.open("wb") as out:
            command = [*serve_command(self.root / machine / f"{name}.toml"), *words]
            self.processes[machine, name] = subprocess.Popen(command, stdout=out, stderr=out, env=child_environment())

    def until_started(self) -> None:
        for (machine, name), process in self.processes.items():
            log = self.root / machine / f"{name}.log"
            until(lambda log=log, process=process: process.poll() is not None or "listening" in log.read_text())

    def switch_off(self, machines: str) -> None:
        for (machine, _), process in self.processes.items():
            if machine in machines:
                process.kill()
                process.wait()


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    monkeypatch.delenv("SHARDKV_TOKEN", raising=False)
    monkeypatch.chdir(tmp_path)
    made = Machines(tmp_path)
    yield made
    made.switch_off("abcde")


def deploy(machines: Machines) -> None:
    controllers = [f"--ctrl={machines.address_on(machine)}" for machine in "abc"]
    groups = [f"--group={','.join(map(machines.address_on, 'abc'))}" for _ in range(2)]
    assert call("init", "--out", "first", "--shards", "4", *controllers, *groups).exit_code == 0
    for machine in "abc":
        shutil.copytree("first", machine, ignore=shutil.ignore_patterns("server-*"))
    for file in Path("first").glob("server-*.toml"):
        machines.start_new(file)
    machines.until_started()
    shutil.rmtree("first")
    for gid in "12":
        assert call("ctrl", "join", gid, "--dir", "a", "--deadline", "60").exit_code == 0


async def write_until_the_accident(machines: Machines) -> set[bytes]:
    async with shardkv.connect("a") as kv, trio.open_nursery() as nursery:
        load = CheckedLoad(kv)
        for writer in range(3):
            nursery.start_soon(load.write, writer)
        await load.wait_for_calls(600)
        machines.switch_off("bc")
        nursery.cancel_scope.cancel()
    return set(load.acknowledged)


def follow_the_hints(machines: Machines) -> list[str]:
    """Returns the commands that were run."""
    typed = []
    for _ in range(STEPS_MAX):
        status = call("status", "--dir", "a")
        if status.exit_code == 0:
            return typed
        for line in re.findall(r"^  \$ shardkv (.*)", status.stdout.replace("\\\n", ""), re.MULTILINE):
            new = iter("dea")
            words = shlex.split(re.sub("HOST:PORT", lambda _, new=new: machines.address_on(next(new)), line))
            done = call(*words, input="yes\n")
            assert done.exit_code == 0, f"{status.stdout}\n{line}\n{done.output}"
            typed.append(" ".join(words[: 1 if words[0] == "recover" else 2]))
            for pattern in re.findall(r"(\S+\.toml).*`shardkv serve --new`", done.stdout):
                for file in Path().glob(str(Path(pattern).resolve().relative_to(Path.cwd()))):
                    machines.start_new(file)
            machines.until_started()
    raise AssertionError(f"after {typed}:\n{status.stdout}")


def test_an_operator_who_only_follows_the_hints_gets_all_surviving_keys_back(machines: Machines) -> None:
    deploy(machines)
    acknowledged = trio.run(write_until_the_accident, machines)
    typed = follow_the_hints(machines)
    assert [one for one in typed if one != "peer stop"] == ["ctrl renew", "ctrl rebuild", "group add", "recover"]
    assert need_manifest(Path("a")).groups[0].created  # so `status` no longer takes the controllers for new ones
    survived = last_puts(Path("a/server-1-0")) | last_puts(Path("a/server-2-0"))
    assert survived.keys() == acknowledged
    with shardkv.connect_sync("a") as kv:
        assert {row.key: int(row.value) for row in kv.scan()} == survived

    # The lost machines boot again, with their old files. These name one controller that is new: that of `a`.
    for machine, peer in (("b", 1), ("c", 2)):
        machines.serve(machine, f"server-0-{peer}")
    machines.until_started()
    machines.serve("b", "server-1-1")
    assert machines.processes["b", "server-1-1"].wait(LIMIT_S) == 3
    log = Path("b/server-1-1.log").read_text()
    assert "group 1 was given up" in log and "listening" not in log
    status = call("status", "--dir", "b")
    assert status.exit_code == 1 and "given up answer: server-0-1 at" in " ".join(status.stdout.split()), status.stdout
    with shardkv.connect_sync(
        read_controllers_and_cluster_id(Path("b"))[0][::-1], token=Path("b/admin.token").read_text().strip()
    ) as kv:
        kv.put("order", b"paid")
    assert call("get", "order", "--dir", "a").stdout.strip() == "paid"
