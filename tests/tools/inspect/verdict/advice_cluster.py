"""A cluster of real processes, and an operator who does what the verdict says."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import trio

import shardkv
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import child_environment, free_ports, serve_command
from shardkv.tools.inspect.checks.findings import Finding, Verdict
from shardkv.tools.inspect.lost_writes.search import lost_writes
from shardkv.tools.inspect.report.verdict_text import headline, verdict_lines
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.cli import call
from tests.support.disasters import KILLED_AFTER_ONE_SHARD
from tests.support.waiting import LIMIT_S, until

KEYS = [b"key-%d" % number for number in range(8)]


class AdviceCluster:
    """`folder` is what is inspected, and `home` has cluster.toml. `layout` is one of `simulated_operator.LAYOUTS`."""

    def __init__(self, folder: Path) -> None:
        self.folder = self.home = folder
        self.layout = "up"
        self.served: dict[str, subprocess.Popen[bytes]] = {}

    def begin(self, layout: str, *sizes: int) -> None:
        """With one controller, and groups of these sizes. All `KEYS` are `old`."""
        self.layout = layout
        if layout == "up":
            self.run_cli(
                "up", "--detach", "--ctrl-peers=1", "--shards=2", "--groups", len(sizes), "--replicas", sizes[0]
            )
        else:
            self.home = self.folder / "office" if layout == "machines" else self.folder
            at = (f"127.0.0.1:{port}" for port in free_ports(1 + sum(sizes)))
            groups = [f"--group={','.join(next(at) for _ in range(size))}" for size in sizes]
            assert call("init", "--out", self.home, "--shards=2", "--ctrl", next(at), *groups).exit_code == 0
            for file in sorted(self.home.glob("server-*.toml")):
                machine = self.place(file.stem).parent
                if not machine.exists():
                    shutil.copytree(self.home, machine, ignore=shutil.ignore_patterns("server-*"))
                self.serve(file.rename(machine / file.name), "--new")
            for gid in range(len(sizes)):
                self.run_cli("ctrl", "join", gid + 1, "--deadline", LIMIT_S)
        self.write(b"old")
        self.wait_until_healthy()

    def end(self) -> None:
        for process in self.served.values():
            process.kill()
            process.wait()
        if self.layout == "up" and (self.home / "cluster.toml").exists():
            cluster = LocalCluster(self.home)
            cluster.running()  # so that it knows the processes that commands have started
            trio.run(cluster.kill_all)

    # --- what happens ------------------------------------------------------------------------------------------------

    def place(self, name: str) -> Path:
        return self.folder / f"machine-{name[-1]}" / name if self.layout == "machines" else self.folder / name

    def run_cli(self, *words: object) -> str:
        return self.run([*map(str, words), "--dir", str(self.home)])

    def run_cli_until_killed(self, *words: object, program: str = KILLED_AFTER_ONE_SHARD) -> None:
        """By default it is killed when it has installed one shard."""
        command = [sys.executable, "-c", program, *map(str, words), "--dir", str(self.home)]
        done = subprocess.run(command, env=child_environment(), capture_output=True, timeout=LIMIT_S)
        assert done.returncode == -9, done.stderr

    def serve(self, file: Path, *words: str) -> None:
        """What it prints is not kept where `inspect` looks."""
        out = self.folder.with_name(f"{file.stem}.out")
        with out.open("ab") as stream:  # as the manual advises
            earlier = stream.tell()
            process = self.served[file.stem] = subprocess.Popen(
                [*serve_command(file), *words], stdout=stream, stderr=stream, env=child_environment()
            )
        until(lambda: process.poll() is not None or b"listening" in out.read_bytes()[earlier:])
        assert process.poll() is None, out.read_text()

    def stop(self, *names: str, how: str = "stop") -> None:
        for name in names:
            if self.layout == "up":
                self.run_cli("peer", how, name)
            else:
                self.served[name].kill() if how == "kill" else self.served[name].terminate()
                self.served[name].wait(LIMIT_S)

    def start(self, *names: str) -> None:
        for name in names:
            self.run_cli("peer", "start", name) if self.layout == "up" else self.serve(
                self.place(name).with_suffix(".toml")
            )

    def copy(self, *names: str) -> None:
        for name in names:
            shutil.copytree(self.place(name), self.folder.with_name("copies") / name)

    def restore_copies(self, *names: str, copies: str = "copies") -> None:
        """The present directories go to `newest`."""
        self.folder.with_name("newest").mkdir(exist_ok=True)
        for name in names:
            old = (self.folder.with_name(copies) / name).rename(self.folder.with_name("on its way"))
            self.place(name).rename(self.folder.with_name("newest") / name)
            old.rename(self.place(name))

    def write(self, value: bytes, keys: Iterable[bytes] = KEYS) -> None:
        with shardkv.connect_sync(self.home, deadline_s=LIMIT_S) as kv:
            for key in keys:
                kv.put(key, value)

    def keys_with(self, value: bytes) -> list[bytes]:
        with shardkv.connect_sync(self.home, deadline_s=LIMIT_S) as kv:
            return [row.key for row in kv.scan() if row.value == value]

    def wait_until_healthy(self) -> None:
        until(lambda: call("status", "--dir", self.home).exit_code == 0)

    # --- what is said, and done about it -----------------------------------------------------------------------------

    def verdict(self, *faults: str, lost: dict[bytes, tuple[bytes, str]] | None = None) -> Verdict:
        """It must have just these kinds of faults. `lost` has the value of each lost key, and if it was written
        since."""
        verdict = judge([self.folder])
        told = "\n".join(verdict_lines(verdict))
        assert {one.kind for one in verdict.findings if one.severity != "note"} == set(faults), told
        if lost is not None:
            listed = [(one.key, (one.value, one.written_since)) for one in lost_writes([self.folder]).writes]
            assert listed == sorted(lost.items()), told
            assert not lost or "no loss" not in headline(verdict)
        return verdict

    def findings_of(self, kind: str) -> list[Finding]:
        return [one for one in judge([self.folder]).findings if one.kind == kind]

    def follow_advice(self, kind: str, *, stays: bool = False, **capitals: object) -> str:
        """Run the commands of the first finding of this kind as they are printed, and return what they print. Then it
        must be gone, or have said that it stays. No database may be deleted on the way."""
        found, *_ = self.findings_of(kind)
        commands = [shlex.split(line) for line in re.findall(r"`shardkv ([^`]*)`", found.advice)]
        assert commands, found
        printed = []
        with ExitStack() as stack:
            files = {file: os.open(file, os.O_PATH) for file in self.folder.parent.rglob("data.mdb")}
            for descriptor in files.values():
                stack.callback(os.close, descriptor)
            for words in commands:
                printed.append(self.run([str(capitals.get(word, word)) for word in words]))
            assert not [file for file, descriptor in files.items() if not os.fstat(descriptor).st_nlink], found
        if stays:
            assert " stays" in found.advice and self.findings_of(kind)
        else:
            until(lambda: all(one.text != found.text for one in self.findings_of(kind)))
        return "".join(printed)

    def run(self, words: list[str]) -> str:
        """Only a command that looks may have a negative result."""
        if words[0] == "serve":
            self.serve(Path(words[1]))
            return ""
        if self.layout == "up" and not {"inspect", "stop", "kill", "backup"} & set(words):  # its peers outlive it
            command = [sys.executable, "-m", "shardkv", *words]
            ended = subprocess.run(command, env=child_environment(), input="yes\n", capture_output=True, text=True)
            assert ended.returncode == 0, (words, ended.stdout, ended.stderr)
            return ended.stdout
        done = call(*words, input="yes\n", catch_exceptions=False)
        assert done.exit_code in ((0, 1) if words[0] == "inspect" else (0,)), (words, done.output)
        return done.output
