"""The commands in our messages work when they are pasted into a shell, however odd the paths are."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import shardkv
from shardkv.tools.cli.inspect.verdict_commands import _wrap_line
from shardkv.tools.cluster.processes import child_environment
from shardkv.tools.demos.stories import simulate_story_to_disks
from tests.releases.stored import FIRST, unpack

pytestmark = [pytest.mark.process, pytest.mark.real_starts]

PRINTABLE = """-Ann's  "new" $(touch oops) *;é\\"""
UNPRINTABLE = "-a `touch oops`\n\t\x1b[0m \u00a0%s"


class Terminal:
    """A shell in a folder. `$ODD` is the odd name of a path in it."""

    def __init__(self, folder: Path, odd: str) -> None:
        self.folder, self.odd = folder, folder / odd
        self._env = {name: value for name, value in child_environment().items() if not name.startswith("PYTEST_")}
        self._env.pop("SHARDKV_TOKEN", None)
        self._env |= {"ODD": f"./{odd}", "PYTHON": sys.executable}

    def run(self, line: str, code: int = 0) -> str:
        programs = """
            shardkv() { "$PYTHON" -m shardkv "$@"; }
            pytest() { "$PYTHON" -m pytest -p no:trio -p no:hypothesispytest "$@"; }
        """
        words = ["sh", "-c", programs + line]
        done = subprocess.run(words, cwd=self.folder, env=self._env, capture_output=True, timeout=100)
        said = os.fsdecode(done.stdout + done.stderr)
        assert done.returncode == code, (line, said)
        assert not (self.folder / "oops").exists()
        return said

    def paste(self, said: str, start: str, code: int = 0) -> str:
        """Run the command of this output that begins with `start`."""
        found = re.search(rf"`({start}[^`\n]*)`", said)
        assert found, said
        return self.run(found[1], code)


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path, PRINTABLE + UNPRINTABLE)
    yield terminal
    if (terminal.odd / "run").exists():
        terminal.run('shardkv down --dir "$ODD"')


@pytest.mark.slow
def test_the_advice_of_a_verdict(tmp_path: Path) -> None:
    simulate_story_to_disks("lost-vote", tmp_path / "story")
    terminal = Terminal(tmp_path, PRINTABLE + UNPRINTABLE + os.fsdecode(b"\xff"))
    (tmp_path / "story").rename(terminal.odd)
    said = terminal.run('shardkv inspect "$ODD"', 1)
    assert "FATAL" in terminal.paste(said, "shardkv inspect diff", 1)
    assert "put" in terminal.paste(said, "shardkv inspect log")
    assert "lost" in terminal.paste(said, "shardkv inspect lost", 1)


@pytest.mark.slow
def test_the_advice_for_a_peer_that_has_lost_its_disk(terminal: Terminal) -> None:
    terminal.run('shardkv up --detach --dir "$ODD" --ctrl-peers 1 --groups 1 --shards 1')
    terminal.run('shardkv peer kill server-1-2 --dir "$ODD"')
    shutil.rmtree(terminal.odd / "server-1-2")
    terminal.paste(terminal.run('shardkv peer start server-1-2 --dir "$ODD"', 3), "shardkv peer replace")
    assert (terminal.odd / "server-1-2/log").is_dir()


@pytest.mark.slow
def test_the_advice_for_files_of_the_first_release(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path, PRINTABLE)
    (unpack(f"data-{FIRST}", terminal.folder) / "settings").rename(terminal.odd)
    terminal.paste(terminal.run('shardkv serve "$ODD/server-0-0.toml"', 2), "shardkv upgrade")
    assert (terminal.odd / "admin.token").exists()


@pytest.mark.slow
def test_the_line_that_repeats_a_failed_seed(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path, PRINTABLE)
    terminal.odd.mkdir()
    (terminal.odd / "test_it.py").write_text(
        "import pytest\n"
        """@pytest.mark.parametrize("key", ["it's  `a`//b\\n", "passes"])\n"""
        "async def test_it(world, key):\n"
        "    assert key == 'passes'\n"
    )
    line = re.search(r"(?m)^(PYTHONHASHSEED=\w+ )?pytest .*", terminal.run("pytest", 1))
    assert line and " 1 failed in " in terminal.run(line[0], 1)


@pytest.mark.slow
def test_a_path_that_is_not_utf_8_can_be_inspected_but_takes_no_store(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path, os.fsdecode(b"caf\xe9"))
    with pytest.raises(shardkv.KvError, match="must be valid UTF-8"), shardkv.open_sync(terminal.odd / "new") as kv:
        kv.put("k", b"")
    (unpack("data-5b3992d", tmp_path) / "folder").rename(terminal.odd / "old")
    assert "often" in terminal.run('shardkv inspect scan "$ODD/old" --prefix often')


def test_a_narrow_terminal_breaks_no_command(monkeypatch: pytest.MonkeyPatch) -> None:
    advice = "`shardkv peer replace server-1-0 --dir 'the folder of the cluster'`"
    with monkeypatch.context() as patch:
        patch.setenv("COLUMNS", "40")
        patch.setattr(sys.stdout, "isatty", lambda: True)
        lines = _wrap_line(f"  what to do:   Run {advice} now.").splitlines()
    assert lines == ["  what to do:   Run", " " * 16 + advice, " " * 16 + "now."]
