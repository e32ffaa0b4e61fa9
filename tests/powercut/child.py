"""The process that recovers states, and may die of one: `python -m tests.powercut.child TARGET SETUP`.

TARGET is one of the command's, SETUP what its check must know, as JSON. Each line of standard input is
{"root", "owed"}: a state's directory, and what the recorded program owed by then. Each is answered by one line
{"wrong": [text, ...]}.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from shardkv.tools.testkit.powercut.campaign import CHECK_TIMEOUT_S


class Child:
    """Has the states of a target checked by such a process. One that dies of a state is a finding, and is replaced."""

    def __init__(self, target: str, setup: dict[str, Any]) -> None:
        self._command = [sys.executable, "-m", "tests.powercut.child", target, json.dumps(setup)]
        self._process: subprocess.Popen[str] | None = None

    def find_problems(self, root: Path, owed: dict[str, Any]) -> list[str]:
        """See `Check`."""
        if self._process is None:
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
        process = self._process
        assert process.stdin is not None and process.stdout is not None
        timer = threading.Timer(CHECK_TIMEOUT_S, process.kill)
        timer.start()
        try:
            process.stdin.write(json.dumps({"root": str(root), "owed": owed}) + "\n")
            process.stdin.flush()
            line = process.stdout.readline()
        except BrokenPipeError:
            line = ""
        finally:
            timer.cancel()
        if line:
            wrong: list[str] = json.loads(line)["wrong"]
            return wrong
        return [self._last_words()]

    def _last_words(self) -> str:
        process, self._process = self._process, None
        assert process is not None
        _, said = process.communicate()
        lines = said.strip().splitlines()
        if process.returncode < 0:
            return f"recovery killed its process with {signal.Signals(-process.returncode).name}"
        return f"recovery failed with exit code {process.returncode}: {lines[-1] if lines else 'no word'}"

    def close(self) -> None:
        """See `Check`."""
        if self._process is not None:
            self._process.communicate()


def checker(target: str, setup: dict[str, Any]) -> Callable[[Path, dict[str, Any]], list[str]]:
    """What judges the states of a target. A bug that was planted in the program is in what recovers, too: it is the
    program that is started again."""
    if setup.get("planted"):
        from tests.mutants.planting import plant
        from tests.powercut.planted import PLANTED

        plant(PLANTED[setup["planted"]])
    if target == "store":
        from tests.powercut import store

        return lambda root, owed: store.check(root, owed, setup["seed"])
    if target in ("folder", "shared"):
        from tests.powercut import folder

        return lambda root, owed: folder.check(root, owed, setup["seed"])
    if target == "lists":
        from tests.powercut import lists

        return lists.check

    from tests.powercut import peer

    return lambda root, owed: peer.check(root, owed, setup)


def main(target: str, setup: str) -> None:
    """Until the end of the input."""
    from shardkv.tools.common.workers import exit_with_parent

    exit_with_parent(os.getppid())
    check = checker(target, json.loads(setup))
    for line in sys.stdin:
        asked = json.loads(line)
        wrong = [text.replace(f"{asked['root']}/", "") for text in check(Path(asked["root"]), asked["owed"])]
        print(json.dumps({"wrong": wrong}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
