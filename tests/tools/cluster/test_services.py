"""The page on services: its unit is the shipped one, and its commands give `inspect` the output of real peers."""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.tools.cluster.processes import free_ports
from tests.reference.pages import ROOT, section
from tests.support import waiting
from tests.support.pages import Shell, code_blocks

SCRIPT = ROOT / "docs/examples/save-output.sh"
JOURNAL_REMOTE = Path("/lib/systemd/systemd-journal-remote")
NAMES = ("server-0-0", "server-1-0")


def test_the_page_shows_the_shipped_unit() -> None:
    (unit,) = code_blocks(section("services.md", "Run peers with systemd"), "ini")
    assert unit == (ROOT / "docs/examples/systemd/shardkv@.service").read_text()
    assert {"ExecStart=/opt/shardkv/bin/shardkv serve --json", "OOMPolicy=continue"} <= set(unit.splitlines())
    assert "StandardOutput" not in unit


@pytest.mark.parametrize(
    ("outputs", "saved"),
    [
        pytest.param(["{1} a {2}", "{1} a {2}"], "{1} a {2}", id="repeated"),
        pytest.param(["{1} a", "{1} a a {2} a"], "{1} a a {2} a", id="equal lines of text"),
        pytest.param(["{1} {2}", "{2} {3}", "{4}", ""], "{1} {2} {3} {4}", id="old lines dropped"),
        pytest.param(["{1} a b", "b {2}", "b {2}"], "{1} a b {2}", id="dropped within a traceback"),
        pytest.param(["{2}", "{1} a {2} {3}"], "{2} {3}", id="older lines left out once"),
        pytest.param(["{1} {2}", "{1}"], "{1} {2}", id="only the previous run"),
        pytest.param(["{1} a {1} a"], "{1} a", id="a new run twice"),
        pytest.param(["{1}", "{1} {2} a {1} {2} a"], "{1} {2} a", id="a known run twice"),
        pytest.param(["{1} {2", "{1} {2} {3}"], "{1} {2 {2} {3}", id="cut short"),
        pytest.param(["{1} {2}", "{1} {3}"], "{1} {2} {3}", id="the source was rolled back"),
        pytest.param(["{1} a  {1} a b"], "{1} a b", id="an empty line between two copies of a run"),
    ],
)
def test_the_script_keeps_each_line_once(tmp_path: Path, outputs: list[str], saved: str) -> None:
    """A word stands for a line, and one in braces for an event."""
    file = tmp_path / "my logs/server-1-0.jsonl"
    for output in outputs:
        lines = output.replace(" ", "\n")
        done = subprocess.run(["sh", SCRIPT, file], input=lines, capture_output=True, text=True, check=True)
        assert ("no event" in done.stderr) == (not output)
    assert file.read_text().splitlines() == saved.split()
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.parametrize("piece_bytes", [48 << 10, 16 << 10])
@pytest.mark.parametrize("event_bytes", [48 << 10, 50_000, 96 << 10, 100_000])
def test_the_script_joins_the_pieces_of_a_long_event(tmp_path: Path, piece_bytes: int, event_bytes: int) -> None:
    events = [f'{{"time":{time_ms},"config":"'.ljust(event_bytes - 2, "7") + '"}' for time_ms in (1, 2)]
    pieces = [event[at : at + piece_bytes] for event in events for at in range(0, event_bytes, piece_bytes)]
    for _ in range(2):
        subprocess.run(["sh", SCRIPT, tmp_path / "saved"], input="\n".join(pieces), text=True, check=True)
    assert (tmp_path / "saved").read_text().splitlines() == events


def test_a_complaint_of_kubectl_without_a_line_break_costs_no_event(tmp_path: Path) -> None:
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    kubectl = 'kubectl() { if [ "$3" ]; then printf "unable to retrieve container logs"; else echo {1}; fi; }'
    saving, _ = code_blocks(section("services.md", "From Kubernetes"), "console")
    subprocess.run(["sh", "-c", f"{kubectl}\n{saving}"], cwd=tmp_path, check=True)
    assert (tmp_path / "gathered/logs/server-1-0.jsonl").read_text() == "{1}\n"


class Machine(Shell):
    """Two peers that get their settings from variables, and a journal with their output and systemd's own lines."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.data = folder / "data"
        self.journal: list[tuple[int, str, str]] = []
        """Each entry's time in microseconds, its fields that name the unit, and its line."""
        self.outputs: dict[str, list[str]] = {name: [] for name in NAMES}
        """What each peer has printed in each of its runs."""
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
        for name in ("secret", "admin"):
            (folder / name).touch(0o600)
            (folder / name).write_text(secrets.token_hex(32))
        self.environment["SHARDKV_TOKEN"] = (folder / "admin").read_text()

    def serve(self, key: str) -> None:
        """Start the peers, write a key, and stop them."""
        for gid, name in enumerate(NAMES):
            variables = {
                "SHARDKV_CLUSTER": "8f14e45fceea167a5a36dedd4bea2543",
                "SHARDKV_GID": str(gid),
                "SHARDKV_PEER": "0",
                "SHARDKV_PEERS": self._addresses[gid],
                "SHARDKV_CONTROLLERS": self._addresses[0],
                "SHARDKV_DATA": str(self.data / name),
                "SHARDKV_SECRET_FILE": str(self.folder / "secret"),
                "SHARDKV_ADMIN_FILE": str(self.folder / "admin"),
                "SHARDKV_FOUND": "" if self.outputs[name] else "cluster",
            }
            with (self.folder / f"{name}.out").open("w") as out:
                words, environment = ["shardkv", "serve", "--json"], self.environment | variables
                self.background.append(subprocess.Popen(words, env=environment, stdout=out, stderr=out))
        waiting.until(lambda: all('"leader"' in (self.folder / f"{name}.out").read_text() for name in NAMES))
        self.run(f"shardkv put {key} x --connect {self._addresses[0]} --deadline {waiting.LIMIT_S}")
        self.end()
        self.background.clear()
        for name in NAMES:
            self._log_run(name, (self.folder / f"{name}.out").read_text())

    def _log_run(self, name: str, output: str) -> None:
        self.outputs[name].append(output)
        unit, now_us = f"shardkv@{name}.service", time.time_ns() // 1000
        of_systemd, of_peer = f"_PID=1\nUNIT={unit}", f"_SYSTEMD_UNIT={unit}"
        self.journal.append((now_us, of_systemd, f"Started {unit} - shardkv peer {name}."))
        self.journal += [(now_us, of_peer, line) for line in output.splitlines()]
        self.journal.append((now_us, of_systemd, f"{unit}: Deactivated successfully."))

    def roll_back(self) -> None:
        """Serve once more, and then put the directories back as they were before."""
        shutil.copytree(self.data, self.folder / "old")
        self.serve("lost")
        shutil.rmtree(self.data)
        (self.folder / "old").rename(self.data)

    def follow(self, heading: str, code: int = 0, *, setup: str = "", since_s: float = 0) -> str:
        """Run the commands of a section, with `journalctl` reading this journal. Return their output."""
        export = "".join(
            f"__REALTIME_TIMESTAMP={time_us + n}\n__MONOTONIC_TIMESTAMP={time_us + n}\n_BOOT_ID={'1' * 32}\n"
            f"{fields}\nMESSAGE={line}\n\n"
            for n, (time_us, fields, line) in enumerate(self.journal)
        )
        file = self.folder / "own.journal"
        file.unlink(missing_ok=True)
        if export:
            subprocess.run([JOURNAL_REMOTE, "-o", file, "-"], input=export.encode(), capture_output=True, check=True)
        script = "".join(code_blocks(section("services.md", heading), "console"))
        for on_page, here in {
            "journalctl": f"journalctl --file {file}",
            "docs/examples/save-output.sh": str(SCRIPT),
            "/var/lib/shardkv": str(self.data),
            "/srv/shardkv/data": str(self.data / "server-1-0"),
            "/tmp/gathered": str(self.folder / "in-pod"),
            "2027-01-31 12:00:00": f"@{since_s:.6f}",
        }.items():
            script = script.replace(on_page, here)
        return " ".join(self.run(f"{setup}\n{script}", code).split())

    def saved(self, name: str) -> list[str]:
        return (self.folder / f"gathered/logs/{name}.jsonl").read_text().splitlines()

    def saved_starts(self, name: str) -> list[int]:
        return [json.loads(line)["boot"] for line in self.saved(name) if '"recovered"' in line]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    made = Machine(tmp_path)
    yield made
    made.end()


def check_pod(machine: Machine, code: int) -> str:
    """Follow the section on Kubernetes in a folder of its own. The pod has only the last two runs of its container."""
    *_, previous, current = machine.outputs["server-1-0"]
    (machine.folder / "logs--previous").write_text(previous)
    (machine.folder / "logs").write_text(current)
    kubectl = f'kubectl() {{ if [ $1 = logs ]; then cat {machine.folder}/logs$3; else shift 4; "$@"; fi; }}'
    return machine.follow("From Kubernetes", code, setup=f"{kubectl}; mkdir -p operator; cd operator")


@pytest.mark.process
@pytest.mark.system
@pytest.mark.skipif(not JOURNAL_REMOTE.exists(), reason="systemd-journal-remote is not installed")
def test_the_commands_of_the_page_find_a_rollback_and_invent_none(machine: Machine) -> None:
    journal = "From systemd's journal"
    machine.serve("first")
    machine.serve("second")
    for _ in range(2):
        assert machine.follow(journal).startswith("Fine")
        assert "shows no fault" in check_pod(machine, 3)
        assert machine.saved_starts("server-1-0") == [1, 2]
    assert sum("Deactivated" in line for line in machine.saved("server-1-0")) == 2

    # The journal drops every line that was saved.
    before = machine.saved("server-1-0")
    machine.journal.clear()
    machine.serve("third")
    assert machine.follow(journal).startswith("Fine")
    assert machine.saved("server-1-0")[: len(before)] == before
    assert machine.saved_starts("server-1-0") == [1, 2, 3]
    assert machine.follow(journal, setup="mkdir never-saved; cd never-saved").startswith("Fine")

    machine.roll_back()
    assert "went back in time" in machine.follow(journal, 1)
    restored_s = (machine.journal[-1][0] + len(machine.journal)) / 1e6
    machine.serve("after")
    assert "went back in time" in machine.follow(journal, 1)
    assert "went back in time" in check_pod(machine, 1)
    assert machine.saved_starts("server-1-0") == [1, 2, 3, 4, 4]

    machine.follow("After a deliberate restore", since_s=restored_s)
    assert machine.follow(journal).startswith("Fine")
    assert machine.saved_starts("server-1-0") == [4]
