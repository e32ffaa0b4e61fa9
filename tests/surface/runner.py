"""Runs commands as a shell would, and notes their exit codes and JSON keys as lines of the surface."""

from __future__ import annotations

import atexit
import json
import os
import re
import shlex
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from itertools import count
from pathlib import Path
from select import select
from typing import Any

from shardkv.tools.cli.main import main
from shardkv.tools.cluster.processes import open_pidfd
from tests.support.forks import SCRIPT
from tests.surface.manual import Manual
from tests.surface.names import commands, help_texts

LIMIT_S = 200.0
PRELOADED = ("rich.console", "rich.table", "shardkv.ctrler.process", "shardkv.testing", "shardkv.tools.inspect.verbs")
"""What many commands import only when they run."""

TABLES = re.compile(
    r"(.*[ .])?(marks|seeds_with|cut|troubles)"
    r"|inspect (verify|log --count) "
    r"|inspect shiviz clock"
    r"|powercut (kinds|candidates|looked)"
    r"|chaos (cycles|pairs|missed|skipped|verdicts)"
)
"""Objects whose keys are data. So are all keys that are not one word in small letters, such as the names of peers."""


class Process:
    """`program` in a forked process. That saves the imports, which are most of the time of a short command."""

    _numbers = count()

    def __init__(self, program: Callable[[], Any], words: list[str], variables: dict[str, str]) -> None:
        self.words = words
        self._files = [Path(f"{next(self._numbers)}.{name}").absolute() for name in ("out", "err")]
        self._code: int | None = None
        for file in self._files:
            file.touch()
        sys.stdout.flush()
        self._pid = os.fork()
        if not self._pid:
            code: Any = 1
            try:
                atexit._clear()  # those of the parent would remove its files
                signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
                for number, file in enumerate((os.devnull, *self._files)):
                    os.dup2(os.open(file, os.O_RDWR), number)
                os.environ.update(variables)
                sys.argv = words
                code = program()
            except SystemExit as end:
                code = end.code
            except BaseException:  # noqa: BLE001  # tidy: as Python itself does at the end of a program
                traceback.print_exc()
                code = 99
            finally:
                atexit._run_exitfuncs()
                sys.stdout.flush()
                os._exit(int(code or 0))
        self._end_fd = open_pidfd(self._pid)

    def output(self, stream: int = 1) -> str:
        """What it has written so far to standard output (1) or standard error (2)."""
        return self._files[stream - 1].read_text(encoding="utf-8")

    def _ended(self) -> bool:
        if self._code is None and (found := os.waitpid(self._pid, os.WNOHANG))[0]:
            self._code = os.waitstatus_to_exitcode(found[1])
            os.close(self._end_fd)
        return self._code is not None

    def wait_for(self, text: str) -> None:
        """Wait until it has written this, or has ended."""
        self._wait(lambda: text in self.output() or self._ended())

    def end(self, stop: signal.Signals | None = None) -> int:
        """Its exit code, after this signal if one is given."""
        if stop is not None and not self._ended():
            os.kill(self._pid, stop)
        self._wait(self._ended)
        assert self._code is not None
        return self._code

    def _wait(self, done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + LIMIT_S
        while not done():
            if time.monotonic() > deadline:
                os.kill(self._pid, signal.SIGKILL)
                raise TimeoutError(f"{shlex.join(self.words)} took more than {LIMIT_S:.0f} s")
            select([self._end_fd], [], [], 0.02)  # until its end, or the next look at its output


class Runner:
    """Runs `shardkv` in the current directory. `lines` is what the runs have shown."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.failures: list[str] = []
        """Commands that should have worked."""
        self._really_started: set[str] = set()
        for module in PRELOADED:
            import_module(module)
        self._names = sorted((name.removeprefix("shardkv ") for name, _ in commands()), key=len, reverse=True)

    def start(self, line: str, **variables: str) -> Process:
        """Start a command. `note` ends it. The first run of each command is a real start, which shows that it imports
        what it needs. So only later runs see what this process has patched."""
        words, name = ["shardkv", *shlex.split(line)], self._name_of(line)
        if name in self._really_started:
            return Process(main, words, variables)
        self._really_started.add(name)
        return Process(lambda: os.execv(SCRIPT, words), words, variables)

    def _name_of(self, line: str) -> str:
        return next((name for name in self._names if f"{line} ".startswith(f"{name} ")), "shardkv")

    def __call__(self, line: str, case: str = "done", **variables: str) -> list[Any]:
        """Run a command, and return the objects that it has printed. `case` says what its exit code means."""
        return self.note(self.start(line, **variables), case)

    def note(self, process: Process, case: str = "done", stop: signal.Signals | None = None) -> list[Any]:
        """Wait for the end of a command, and note its exit code and keys."""
        code, line = process.end(stop), " ".join(process.words[1:])
        name = self._name_of(line)
        self.lines.append(f"exit {name}, {case}: {code}")
        if code and case == "done":
            self.failures.append(f"shardkv {line}: exit code {code}: {process.output(2).strip()}")
        if "--json" not in process.words:
            return []
        text = process.output(2 if name == "lock" else 1)
        objects = [json.loads(row) for row in text.splitlines() if row.startswith(("{", "["))]
        name += " --count" * ("--count" in process.words and name == "inspect log")
        self.lines += [f"json {path}" for found in objects for path in key_paths(found, f"{name} ")]
        return objects


def without_unnamed_keys(lines: Iterable[str], manual: Manual) -> Iterator[str]:
    """Leave out the JSON keys that are not named, and all below them. The code in the manual can name a key, and so
    can the help of any command, because one help may refer to another."""
    named = manual.words | set(re.findall(r"\w+", " ".join(help_texts().values())))
    endings = tuple(word for word in named if re.fullmatch(r"_[a-z_]+", word))  # "of log and state, _used_bytes"
    for line in lines:
        # performance.md refers to surface.txt for the keys of `bench`.
        is_key = line.startswith("json ") and not line.startswith("json bench ")
        keys = re.findall(r"\w+", line.rpartition(" ")[2]) if is_key else []
        if all(key in named or key.endswith(endings) for key in keys):
            yield line


def key_paths(value: Any, path: str) -> Iterator[str]:
    """All keys in a JSON value, as `peers[].name`. A star stands for keys that are data."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            is_data = TABLES.fullmatch(path) or not re.fullmatch(r"[a-z][a-z0-9_]*", key)
            below = path + "." * (not path.endswith(" ")) + ("*" if is_data else key)
            if not is_data or path.endswith(" "):
                yield below
            yield from key_paths(item, below)
