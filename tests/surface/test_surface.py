"""Each line of `surface.txt` is true, nothing is offered without a line, and the check finds each kind of break."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest

from shardkv.tools.cluster.files.toml_file import TomlTable
from tests.surface.lines import FILE, broken, parsed, unlisted
from tests.surface.names import ROOT, command_lines, commands, lines_of
from tests.surface.runner import key_paths
from tests.surface.runs import setting_lines

LISTED = parsed(FILE.read_text(encoding="utf-8").splitlines())


def check(*words: str) -> subprocess.CompletedProcess[str]:
    """In a process of its own, because it forks."""
    return subprocess.run([sys.executable, "-m", "tests.surface", *words], cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize(
    "part",
    [
        pytest.param("python", marks=pytest.mark.pure),  # compiled functions do not tell their arguments
        pytest.param("commands", marks=pytest.mark.linux("all commands")),
        pytest.param("runs", marks=[pytest.mark.process, pytest.mark.slow]),
        pytest.param("slow", marks=[pytest.mark.process, pytest.mark.system]),
    ],
)
def test_the_list_is_true_and_whole(part: str) -> None:
    if part == "slow" and not shutil.which("strace"):
        pytest.skip("needs strace")
    done = check("--part", part)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_command_has_a_run() -> None:
    for name, command in commands():
        if not isinstance(command, click.Group) and not command.hidden:
            wanted = ["exit {},", *["json {} "] * any("--json" in one.opts for one in command.params)]
            for start in (text.format(name.removeprefix("shardkv ")) for text in wanted):
                assert any(thing.startswith(start) for thing in LISTED), f"{name} needs a run in tests/surface/runs.py"


@pytest.mark.slow
def test_adding_keeps_every_line_and_is_refused_while_one_is_false(tmp_path: Path) -> None:
    file, kept = tmp_path / "surface.txt", ["# a head", "command shardkv get --json: flag", "json other part"]
    words = ("--part", "commands", "--file", str(file))
    file.write_text(false := "\n".join([*kept, "command shardkv gone"]))
    done = check(*words, "--add")
    assert (done.returncode, file.read_text()) == (1, false) and "false: command shardkv gone: is gone" in done.stdout
    file.write_text("\n".join(kept))
    done = check(*words)
    assert done.returncode == 1 and "new: command shardkv get --json: optional\n" in done.stdout
    assert check(*words, "--add").returncode == 0
    assert {*kept, "command shardkv put"} < set(file.read_text().splitlines())


async def awaited(a, b=1, *, c=None) -> None: ...


def verdict(old, new) -> str:
    listed, found = parsed(old), parsed(new)
    return "breaks" if any(broken(listed, found)) else "new" if any(unlisted(listed, found)) else "same"


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (lambda a, b=1, *, c=None: None, "same"),
        (lambda a, b=1, d=2, *, c=None, e=3: None, "new"),
        (lambda a=0, b=1, c=None: None, "new"),
        (awaited, "breaks"),
        (lambda x, b=1, *, c=None: None, "breaks"),
        (lambda a, /, b=1, *, c=None: None, "breaks"),
        (lambda a, d=2, b=1, *, c=None: None, "breaks"),
        (lambda a, *, b=1, c=None: None, "breaks"),
        (lambda a, b=2, *, c=None: None, "breaks"),
        (lambda a, b, *, c=None: None, "breaks"),
        (lambda a, b=1: None, "breaks"),
        (lambda a, b=1, *, c=None, e: None, "breaks"),
    ],
)
def test_a_changed_function(now, expected: str) -> None:
    assert verdict(lines_of("m.f", lambda a, b=1, *, c=None: None), lines_of("m.f", now)) == expected


class Old(KeyError):
    def __init__(self) -> None:
        self.seen, self._hidden = 1, 2


class Renamed(KeyError):
    def __init__(self) -> None:
        self._seen = 1


class Rebased(Exception):
    def __init__(self) -> None:
        self.seen = 1


class Grown(Old):
    def more(self) -> None: ...


class Inside(Old):
    def _more(self) -> None: ...


@pytest.mark.parametrize(("now", "expected"), [(Renamed, "breaks"), (Rebased, "breaks"), (Grown, "new")])
def test_a_changed_class(now: type, expected: str) -> None:
    assert verdict(lines_of("m.C", Old), lines_of("m.C", now)) == expected
    assert not [line for line in lines_of("m.C", Inside) if "._" in line]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "same"),
        ({"type": click.IntRange(0, 99)}, "new"),
        ({"type": click.IntRange(2, 9)}, "breaks"),
        ({"type": click.IntRange(1, 8)}, "breaks"),
        ({"type": click.Choice([1, 3])}, "breaks"),
        ({"default": 4}, "breaks"),
        ({"envvar": None}, "breaks"),
        ({"param_decls": ["--other"]}, "breaks"),
        ({"more": [click.Option(["--more"])]}, "new"),
        ({"more": [click.Option(["--more"], required=True)]}, "breaks"),
        ({"more": [click.Argument(["more"])]}, "breaks"),
    ],
)
def test_a_changed_command(change: dict, expected: str) -> None:
    def lines(more=(), **change):
        option = {"param_decls": ["--n"], "type": click.IntRange(1, 9), "default": 3, "envvar": "N"} | change
        return command_lines(click.Command("c", params=[click.Option(**option), *more]))

    assert verdict(lines(), lines(**change)) == expected


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ({"peers": [{"term": 2}], "by": {"7": {"up": 0}}}, "same"),
        ({"peers": [{"term": 1, "level": 1}], "by": {"1": {"up": 1}}}, "new"),
        ({"peers": [{"epoch": 1}], "by": {"1": {"up": 1}}}, "breaks"),
        ({"peers": {"term": 1}, "by": {"1": {"up": 1}}}, "breaks"),
        ({"peers": [{"term": 1}], "by": {"1": {}}}, "breaks"),
    ],
)
def test_changed_json(now: dict, expected: str) -> None:
    old = {"peers": [{"term": 1}], "by": {"1": {"up": 1}}}
    assert verdict(key_paths(old, "json c "), key_paths(now, "json c ")) == expected


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ({"a": 1}, "same"),
        ({"a": 1, "b": 1}, "new"),
        ({"b": 1}, "breaks"),
        ({"a": None}, "breaks"),
        ({"a": 1, "b": None}, "breaks"),
    ],
)
def test_changed_settings(now: dict, expected: str, tmp_path: Path) -> None:
    def lines(defaults: dict) -> list[str]:
        def read(path: Path) -> None:
            table = TomlTable.read(path)
            for key, default in defaults.items():
                table.integer(key, 0, 9, default)
            table.end()

        (file := tmp_path / "file.toml").write_text("".join(f"{key} = 1\n" for key in defaults))
        return list(setting_lines("peer", file, read))

    assert verdict(lines({"a": 1}), lines(now)) == expected


def test_another_exit_code_or_type_of_metric_breaks() -> None:
    assert verdict(["exit get, no such key: 1"], ["exit get, no such key: 0"]) == "breaks"
    assert verdict(["metric m: gauge; label=a"], ["metric m: counter; label=a"]) == "breaks"
