"""Each line of `surface.txt` is true, all that the manual shows has a line, and each break has its upgrade step."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest

from shardkv.tools.cluster.files.toml_file import TomlTable
from tests.releases.programs import VERSION, upgrade_steps
from tests.surface.lines import FILE, broken, parsed, unlisted
from tests.surface.manual import ROOT, Manual
from tests.surface.names import command_lines, commands, lines_of
from tests.surface.released import promised, without_step
from tests.surface.runner import key_paths, without_unnamed_keys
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
        if not isinstance(command, click.Group):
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


@pytest.mark.slow
def test_accepting_replaces_only_the_false_lines(tmp_path: Path) -> None:
    file, kept = tmp_path / "surface.txt", ["# a head", "command shardkv get --json: flag", "json other part"]
    false = ["command shardkv gone", "command shardkv add #2: default=7"]
    file.write_text("\n".join([*kept, *false]))
    words = ("--part", "commands", "--file", str(file))
    assert check(*words, "--accept").returncode == 0
    now = set(file.read_text().splitlines())
    assert set(kept) < now and not now & set(false)
    assert check(*words).returncode == 0


# --- upgrade steps ---------------------------------------------------------------------------------------------------


def test_each_break_since_the_previous_release_has_its_upgrade_step() -> None:
    missing = "\n".join(without_step(promised(LISTED), LISTED, upgrade_steps()))
    assert not missing, (
        f"This breaks programs that follow the manual of {VERSION}. Undo it, or if users gain by it, add a row to the "
        f"table in the newest section of CHANGELOG.md that says what to do instead:\n{missing}"
    )


@pytest.mark.parametrize(
    ("old", "now", "row", "other_row"),
    [
        (["python m.C.get: def"], [], "`C.get()`", "`get_many`, get"),
        (["python m.C: class", "python m.C.a: def", "python m.C.a(b)"], [], "`m.C`", "`a`"),
        (["python m.f(b): default=1"], ["python m.f(b): default=2"], "`f(b=1)`", "`f`"),
        (["python m.f: def"], ["python m.f: def", "python m.f(b): keyword"], "`b`", "`f`"),
        (["command shardkv up --n: max=9"], ["command shardkv up --n: max=8"], "`up --n 9`", "`up --no`"),
        (["command shardkv peer add", "command shardkv peer add --n"], [], "`shardkv peer add`", "`add`"),
        (["command shardkv get #1: text"], ["command shardkv get #1: integer"], "`get KEY`", "`put`"),
        (["exit get, no key: 1"], ["exit get, no key: 0"], "Exit code 1 of `get`", "`get --json`"),
        (["help shardkv get: exit=1"], ["help shardkv get: exit=2"], "`get` exits with 1", "`get --json`"),
        (["json top peers", "json top peers[].up"], [], "`peers`", "`up`"),
        (["setting peer limits.idle_s: optional"], ["setting peer limits.idle_s"], "`idle_s`", "`limits`"),
    ],
)
def test_a_break_needs_an_upgrade_step_that_names_it(old: list[str], now: list[str], row: str, other_row: str) -> None:
    def missing(new_section: str, old_section: str = "") -> list[str]:
        changelog = f"# Changelog\n\n## 99.0.0\n\n{new_section}\n\n## {VERSION} (a date)\n\n{old_section}\n"
        return list(without_step(parsed(old), parsed(now), upgrade_steps(changelog)))

    assert missing(f"| {row} | something else |") == []
    assert len(missing(f"| {other_row} | {row} |")) == 1
    assert len(missing(f"- Fixed: {row} was slow.", old_section=f"| {row} | something else |")) == 1


@pytest.mark.parametrize("thing", ["python shardkv.Client.get(key)", "python SimNetwork.heal", "json get value"])
def test_a_line_that_is_taken_from_the_list_needs_an_upgrade_step(thing: str) -> None:
    fewer = {other: facts for other, facts in LISTED.items() if other != thing}
    assert len(list(without_step(promised(fewer), fewer, []))) > len(list(without_step(promised(LISTED), LISTED, [])))


# --- what the manual shows -------------------------------------------------------------------------------------------

API_PAGE = """
### Base

*class* shardkv.Base

#### Base.inherited

### Shown

*class* shardkv.Shown(argument: int)

Its `quoted` is a number, and so is the other one.

#### Shown.heading

### Stranger

*class* shardkv.Stranger

#### Stranger.foreign
"""


@pytest.fixture
def manual(tmp_path: Path) -> Manual:
    files = {
        "reference/api-client.md": API_PAGE,
        "guide/page.md": "Call `it.in_text()`, but not it.in_prose. See `some_key`.\n\n```python\nit.in_block\n```\n",
        "examples/one/test_it.py": "it.in_example, it._own",
        "internals/page.md": "`it.internal` `inner_key`",
    }
    for name, text in files.items():
        (file := tmp_path / "docs" / name).parent.mkdir(parents=True)
        file.write_text(text)
    return Manual(tmp_path)


class Base:
    inherited = foreign = 0


class Shown(Base):
    argument = quoted = heading = in_text = in_block = in_example = 0
    other = in_prose = internal = _own = 0


def test_only_the_members_that_the_manual_shows_are_listed(manual: Manual) -> None:
    _, *members = parsed(lines_of("C", Shown, manual.members_of(Shown)))
    shown = {"inherited", "argument", "quoted", "heading", "in_text", "in_block", "in_example"}
    assert {member.removeprefix("python C.") for member in members} == shown
    assert dict(manual.api_names()) == {"shardkv.Base": False, "shardkv.Shown": True, "shardkv.Stranger": False}


def test_only_the_keys_that_a_page_or_a_help_names_are_listed(manual: Manual) -> None:
    named = ["json top some_key", "json top peers[].state", "json inspect info log_used_bytes", "exit top, done: 0"]
    unnamed = ["json top inner_key", "json top inner_key.state", "json top peers[].in_prose"]
    assert list(without_unnamed_keys(named + unnamed, manual)) == named


# --- kinds of changes ------------------------------------------------------------------------------------------------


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


@pytest.mark.parametrize(("now", "expected"), [(Renamed, "breaks"), (Rebased, "breaks"), (Grown, "new")])
def test_a_changed_class(now: type, expected: str) -> None:
    assert verdict(lines_of("m.C", Old, ["seen"]), lines_of("m.C", now, ["seen", "more"])) == expected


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
