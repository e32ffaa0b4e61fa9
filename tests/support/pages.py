"""Find the commands on a page, and parse or run them."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import click
import trio

from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.peer_file import read_settings
from shardkv.tools.demos import stories
from tests.support.waiting import eventually

ROOT = Path(__file__).resolve().parents[2]
LIMIT_S = 240.0
"""For a command that hangs. The longest sweeps take over a minute of CPU time on a slow machine."""
SAVED = re.compile(r"Save it as `(\S+)`:\n\n```\w+\n(.*?)```", re.DOTALL)
"""A file that the reader makes."""
PLAIN = re.compile(r"""shardkv(?: +(?:[\w@%+=:,./-]|'[^']*'|"[^"$`\\]*")+)*""")
"""A command in which a shell would only split the words and remove the quotes."""
SERVE_ALL = re.compile(r"for peer in (\S+); do shardkv serve .* & done")
"""A loop that starts a peer in the background for each settings file."""


def code_blocks(text: str, language: str = "sh") -> list[str]:
    """The code blocks of a language."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def commands(block: str) -> list[str]:
    """The commands of a block, continued lines joined."""
    lines = block.replace("\\\n", " ").splitlines()
    return [line.split("  #")[0].strip() for line in lines if line.strip() and not line.strip().startswith("#")]


def argv_for(line: str) -> list[str]:
    """What runs this line. A plain command needs no shell, and can then be a fork: see `tests.support.forks`."""
    return shlex.split(line) if PLAIN.fullmatch(line) else ["bash", "-c", line]


class Shell:
    """Runs commands in one directory, some in the background; ends what it started, by its id."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.background: list[subprocess.Popen[bytes]] = []
        self.process_groups: list[int] = []
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment = {**{k: v for k, v in os.environ.items() if not k.startswith("SHARDKV_")}, "PATH": path}

    def run(self, line: str, code: int = 0) -> str:
        if line.endswith("&"):
            command, _, log = line.rstrip("& ").partition(" >> ")
            words = argv_for(f"exec {command}") if ">" in command else command.split()  # `end` signals this process
            with (self.folder / (log or os.devnull)).open("ab") as out:  # without a shell, the command can be a fork
                self.background.append(
                    subprocess.Popen(
                        words, cwd=self.folder, env=self.environment, stdout=out, stderr=subprocess.DEVNULL
                    )
                )
            return ""
        if loop := SERVE_ALL.fullmatch(line):
            with subprocess.Popen(
                argv_for(line), cwd=self.folder, env=self.environment, start_new_session=True
            ) as bash:
                self.process_groups.append(bash.pid)
            for file in self.folder.glob(loop[1]):  # the next command gives the peers only a few seconds to answer
                trio.run(eventually, partial(accepts_connections, read_settings(file).listen))
            return ""
        done = subprocess.run(
            argv_for(line),
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LIMIT_S,
        )
        assert done.returncode == code, f"{line}: exit code {done.returncode}\n{done.stdout}"
        return done.stdout

    def end(self) -> None:
        for group in self.process_groups:  # `shardkv down` would miss a peer that is still starting
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        for process in self.background:
            process.send_signal(signal.SIGTERM)
        for process in self.background:
            assert process.wait(timeout=30) == 0
        for cluster in self.folder.glob("*/cluster.toml"):
            line = f"shardkv down --dir {cluster.parent.name}"
            subprocess.run(argv_for(line), cwd=self.folder, env=self.environment, capture_output=True)


def accepts_connections(address: tuple[str, int]) -> bool:
    with suppress(OSError), socket.create_connection(address, 1.0):
        return True
    return False


def typed_commands(page: str) -> list[str]:
    """What a reader types, in its order."""
    lines = [line for block in code_blocks(page) for line in commands(block)]
    return [line for line in lines if not line.startswith("export PATH")]


def parse(words: list[str]) -> None:
    """As the command line does it, but run nothing."""
    command: click.Command | None = cli
    context = None
    while isinstance(command, click.Group):
        if command.name == "inspect" and Path(words[0]).name in (*stories.STORIES, "crash", "shardkv-data"):
            words = ["verdict", *words]
        name, *words = words
        command = command.get_command(click.Context(command), name)
        assert command is not None, name
        context = click.Context(command, parent=context)
    assert command is not None
    try:
        command.make_context(command.name, words)
    except click.BadParameter as wrong:
        assert "does not exist" in wrong.message, wrong.message  # a file that the reader has by then
