"""Apply the exercises of docs/internals/first-changes.md to a copy of the code, and check that they work."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from tests.tidy_rules import LINKED

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/internals/first-changes.md").read_text(encoding="utf-8")

NOTHING_LOST = """
import shardkv
from pathlib import Path
from typing import get_args
from shardkv.wire import protocol
assert Path(shardkv.__file__).is_relative_to(Path.cwd())
assert set(get_args(protocol.Step)) == set(protocol.STEP_SPECS), "Step and STEP_SPECS differ"
"""

USE = """
import pytest
import trio
from click.testing import CliRunner
from shardkv import txn
from shardkv.testing import ProcessCluster
from shardkv.tools.cli.main import cli
from shardkv.tools.simulate import faults

async def main():
    async with ProcessCluster(Path("data"), ctrl_peers=1, groups=1, replicas=1) as cluster, cluster.client() as kv:
        version = await kv.put("k", b"1")
        step = txn.prepend("k", b"23")  # tidy: an exercise adds it
        assert (await kv.txn(step, txn.add("k", 2))).results == [3, 233]
        assert await kv.get("k") == (b"233", version + 1)
        await cluster.stop("server-1-0")

trio.run(main)
for line, word in (("log", "prepend"), ("history k", "prepend"), ("votes", "vote for peer 0")):
    verb, *more = line.split()
    done = CliRunner().invoke(cli, ["inspect", verb, "data/server-1-0", *more], catch_exceptions=False)
    assert done.exit_code == 0 and word in done.output, done.output

from shardkv.peer.raft_replica import raft_config
from shardkv.tools.cluster.files.settings import read_settings
assert "lag_s" not in Path("data/server-1-0.toml").read_text()
done = CliRunner().invoke(cli, "init --out two --ctrl 127.0.0.1:1 --group 127.0.0.1:2 --lag-s 90", catch_exceptions=False)
assert done.exit_code == 0 and "lag_s = 90" in Path("two/cluster.toml").read_text(), done.output
assert raft_config(read_settings(Path("two/server-1-0.toml"))).lag_s == 90
assert ProcessCluster(Path("three"), lag_s=7).layout.local_manifest().lag_s == 7

async def pin_a_shard():
    async with ProcessCluster(Path("pins"), ctrl_peers=1, groups=2, replicas=1, shards=2) as cluster:
        async with shardkv.connect_controllers("pins") as control:
            await control.pin(0)
            await cluster.kill("server-0-0")
            await cluster.start("server-0-0")
            first, second = (await control.query()).shards
            with pytest.raises(shardkv.Refused, match="shard 0 is pinned"):
                await control.move(0, second)
            with pytest.raises(shardkv.Refused, match="there is no shard 2"):
                await control.pin(2)
            assert await control.move(1, first) == 2

trio.run(pin_a_shard)
done = CliRunner().invoke(cli, ["inspect", "log", "pins", "--by", "the operator"], catch_exceptions=False)
assert done.exit_code == 0 and "pins are now: [0]" in done.output, done.output

from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import draw_parameters

async def pause_a_group_of_three(world):
    nemesis = Nemesis(world, await start_cluster(world, groups=1), draw_parameters(0), [], [])
    assert await faults.FAULTS["pause a group"].act(nemesis, world.rng("fault"), 0.1)
    assert [span.kind for span in nemesis.fault_spans] == ["pause"] * 3

simulate(pause_a_group_of_three)
"""


def changed(text: str, statement: str) -> str:
    """A module with one more statement, at the place that the comment in its first line names."""
    comment = statement.splitlines()[0].partition("  # ")[2]
    lines, body = text.splitlines(), ast.parse(text).body

    def named(name: str) -> ast.stmt:
        (found,) = (node for node in body if re.match(rf"(class |def )?{name}\b", lines[node.lineno - 1]))
        return found

    match comment.split():
        case []:
            lines.append(statement)
        case ["a", "new", "import"]:
            lines.insert([node for node in body if isinstance(node, ast.ImportFrom)][-1].end_lineno, statement)
        case ["a", "new", "line", "in", name] | ["a", "method", "of", name]:
            lines.insert(named(name).end_lineno, indent(statement, "    "))
        case ["a", "new", "item", "in", name]:
            lines.insert(named(name).end_lineno - 1, statement.replace(f"  # {comment}", "") + ",")
        case ["a", "new", "entry", "in", name]:
            lines.insert(named(name).end_lineno - 1, "\n".join(statement.splitlines()[1:-1]))
        case ["after", name]:
            lines.insert(named(name).end_lineno, statement)
        case ["a", "new", "type", "in", name]:
            lines[named(name).end_lineno - 1] += f" | {statement.partition('  # ')[0]}"
        case ["a", "new", "case", "in", name]:
            (method,) = (node for node in ast.walk(ast.parse(text)) if getattr(node, "name", "") == name)
            first_case = next(node for node in ast.walk(method) if isinstance(node, ast.Match)).cases[0]
            lines.insert(first_case.pattern.lineno - 1, indent(statement.partition("\n")[2], " " * 8))
        case ["at", "the", "start", "of", name]:
            (method,) = (node for node in ast.walk(ast.parse(text)) if getattr(node, "name", "") == name)
            lines.insert(
                method.body[0 if ast.get_docstring(method) is None else 1].lineno - 1, indent(statement, " " * 8)
            )
        case ["instead", "of", "the", "old", "one"]:
            old = named(re.search(r"\w+(?=\(| =)", statement)[0])
            lines[old.lineno - 1 : old.end_lineno] = [statement]
        case _:
            raise AssertionError(f"where is {comment!r}?")
    return "\n".join([*lines, ""])


def changed_files(page: str) -> dict[str, str]:
    """Return the path and the new text of each file that the page changes."""
    changes = re.findall(r"```python\n# (\S+\.py)\n(.*?)```", page, re.DOTALL)
    assert len(changes) == page.count("```python")
    texts = {name: (ROOT / name).read_text() for name, _ in changes}
    for name, change in changes:
        for node in ast.parse(change).body:
            first = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            texts[name] = changed(texts[name], "\n".join(change.splitlines()[first - 1 : node.end_lineno]))
    ((name, section, item),) = re.findall(
        r'in `INSPECT_COMMAND_SECTIONS` in `(\S+)`, in the section (".*"):\n`(.*)`', page
    )
    texts[name] = (ROOT / name).read_text().replace(f"{section}: {{", f"{section}: {{{item}")
    return texts


def follow(page: str, folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    """Make the page's changes in a copy of the package, and run a program with it."""
    shutil.copytree(ROOT / "shardkv", folder / "shardkv", ignore=shutil.ignore_patterns("*.so", *LINKED))
    for name in LINKED:
        shutil.copytree(ROOT / name, folder / "shardkv" / name, ignore=shutil.ignore_patterns("*.so"))
    for name, text in changed_files(page).items():
        (folder / "shardkv" / name.removeprefix("shardkv/")).write_text(text)
    variables = {**os.environ, "PYTHONPATH": str(folder)}
    return subprocess.run([sys.executable, "-c", program], cwd=folder, env=variables, capture_output=True, text=True)


def undefined_names(page: str, folder: Path) -> list[str]:
    """Return what ruff says about undefined names in the files that the page changes."""
    for name, text in changed_files(page).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    options = "--isolated --no-cache --no-respect-gitignore --quiet --target-version py315 --output-format concise"
    command = [sys.executable, "-m", "ruff", "check", "--select", "F821", *options.split()]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == bool(done.stdout), done.stderr
    return done.stdout.splitlines()


def test_the_first_changes_use_no_undefined_name(tmp_path: Path) -> None:
    assert undefined_names(PAGE, tmp_path) == []


@pytest.mark.medium
def test_an_undefined_name_in_a_first_change_is_found(tmp_path: Path) -> None:
    (line,) = undefined_names(PAGE.replace("pause_peers(", "no_such_function("), tmp_path)
    assert "faults.py" in line and "no_such_function" in line


@pytest.mark.slow
@pytest.mark.process
def test_the_first_changes_work_and_break_nothing(tmp_path: Path) -> None:
    done = follow(PAGE, tmp_path, NOTHING_LOST + USE)
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("Step, 15,", "Step, 3,", "two rows have one code"),
        ("PrependStep  # a new type", "GetStep  # a new type", "Step and STEP_SPECS differ"),
    ],
)
def test_a_first_change_that_does_not_fit_the_table_is_found(right: str, wrong: str, said: str, tmp_path: Path) -> None:
    assert f"AssertionError: {said}" in follow(PAGE.replace(right, wrong), tmp_path, NOTHING_LOST).stderr
