"""The wheel in other people's projects: one import name, types, and a pytest plugin that is silent until it is used.

The wheel is built from a source without symbolic links, as a zip is.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.version import VERSION
from tests.tidy_rules import LINKED, PACKAGES, Tree
from tests.tools.installed import CHECKOUT, WITHOUT_HYPOTHESIS, Install, copy_without_links

pytestmark = pytest.mark.real_starts

NEIGHBOUR = {
    "tools/__init__.py": "",
    "tools/mine.py": "NAME = 'my tools'\n",
    "store.py": "NAME = 'my store'\n",
    "test_mine.py": """
import store
from tools import mine

import shardkv
from shardkv.store.engine import Engine
from shardkv.tools.cluster.local import Layout

def test_both_are_there():
    assert (mine.NAME, store.NAME) == ("my tools", "my store")
    assert Engine and Layout and shardkv.connect
""",
}

CLIENT = """
import trio

import shardkv


async def main() -> None:
    async with shardkv.connect(["127.0.0.1:7000"]) as kv:
        version: int = await kv.put("greeting", b"hello")
        try:
            await kv.put("greeting", b"hello again", version)
        except shardkv.VersionMismatch:
            print("somebody else was faster")


trio.run(main)
"""

NEEDS_LIBFUSE = "shardkv.tools.chaos.power_loss_mount"
LOADED = f"""
import os, pkgutil, sys
from importlib import import_module

import shardkv

for found in pkgutil.walk_packages(shardkv.__path__, "shardkv."):
    if found.name != "{NEEDS_LIBFUSE}":
        import_module(found.name)
for name, module in sorted(sys.modules.items()):
    if getattr(module, "__file__", None):
        print(name, os.path.realpath(module.__file__))
"""


@pytest.mark.slow
def test_no_module_is_loaded_under_two_names() -> None:
    """With the checkout on the path both names of its folders would be found."""
    env = {**os.environ, "PYTHONPATH": str(CHECKOUT)}
    done = subprocess.run([sys.executable, "-c", LOADED], cwd=CHECKOUT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    names: dict[str, list[str]] = {}
    for line in done.stdout.splitlines():
        name, file = line.split(" ", 1)
        names.setdefault(file, []).append(name)
    sources = [source for source in Tree(CHECKOUT).product_sources if source.module != NEEDS_LIBFUSE]
    assert {source.path: names.get(str(CHECKOUT / source.path)) for source in sources} == {
        source.path: [source.module] for source in sources
    }


def files_of_the_package() -> set[str]:
    """A top folder's README only links to other files of a checkout, so it is not installed."""
    folders = tuple(f"{package}/" for package in PACKAGES)
    paths = {path for path in Tree(CHECKOUT).paths if path.startswith(folders)}
    return paths - {f"{folder}README.md" for folder in folders}


def lay_out(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.slow
def test_the_wheel_adds_one_name(installed: Install) -> None:
    assert [name for name in installed.added if not name.endswith(".dist-info")] == ["shardkv"]


@pytest.mark.slow
def test_everything_names_the_same_version(installed: Install, tmp_path: Path) -> None:
    assert f"shardkv-{VERSION}.dist-info" in installed.added
    assert (
        installed.run("python", "-c", "import shardkv; print(shardkv.__version__)", cwd=tmp_path).stdout
        == f"{VERSION}\n"
    )
    for command in (["shardkv"], ["python", "-m", "shardkv"]):
        assert installed.run(*command, "--version", cwd=tmp_path).stdout == f"{VERSION} (pure Python)\n"


@pytest.mark.slow
def test_the_wheel_has_all_files_of_the_package_and_no_tests(installed: Install) -> None:
    (package,) = installed.folder.glob("lib/python*/site-packages/shardkv")
    found = {path.relative_to(package).as_posix() for path in package.rglob("*") if path.is_file()}
    ours = {path.removeprefix("shardkv/") for path in files_of_the_package()}
    assert {path for path in found if "__pycache__" not in path} == ours


@pytest.mark.slow
@pytest.mark.parametrize("command", [["pytest"], ["python", "-m", "pytest"]], ids=" ".join)
def test_a_project_may_have_modules_of_the_same_names(installed: Install, tmp_path: Path, command: list[str]) -> None:
    lay_out(tmp_path, NEIGHBOUR)
    done = installed.run(*command, "-W", "error", "-p", "no:cacheprovider", cwd=tmp_path)
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout
    said = [line for line in done.stdout.splitlines() if "shardkv" in line and not line.startswith("plugins: ")]
    assert said == [], "the plugin is silent where no test uses it"


@pytest.mark.slow
def test_a_program_may_import_shardkv_and_then_start_pytest(installed: Install, tmp_path: Path) -> None:
    lay_out(tmp_path, {"test_one.py": "def test_one(): pass"})
    code = f"import shardkv, pytest; raise SystemExit(pytest.main(['-W', 'error', *{WITHOUT_HYPOTHESIS}]))"
    done = installed.run("python", "-c", code, cwd=tmp_path)
    assert done.returncode == 0 and "1 passed in" in done.stdout, done.stdout


NOT_REWRITTEN = """
import shardkv.raftlog.core

def test_it():
    assert "@pytest_ar" in globals() and "@pytest_ar" not in vars(shardkv.raftlog.core)
"""


@pytest.mark.slow
def test_pytest_rewrites_the_tests_but_not_shardkv_and_can_run_twice(installed: Install, tmp_path: Path) -> None:
    lay_out(tmp_path, {"test_one.py": NOT_REWRITTEN})
    run = f"pytest.main(['-W', 'error', *{WITHOUT_HYPOTHESIS}])"
    done = installed.run("python", "-c", f"import pytest; raise SystemExit({run} or {run})", cwd=tmp_path)
    assert done.returncode == 0 and done.stdout.count("1 passed in") == 2, done.stdout


@pytest.mark.slow
@pytest.mark.process
def test_the_demo_passes_outside_the_checkout(installed: Install, tmp_path: Path) -> None:
    done = installed.run("shardkv", "demo", "--peers", "3", cwd=tmp_path)
    assert done.returncode == 0 and "from its own disk" in done.stdout, done.stdout


def build(source: Path, what: str) -> subprocess.CompletedProcess[str]:
    """Build as pip does it, into `source/dist`."""
    code = f"from setuptools import build_meta; build_meta.build_{what}('dist')"
    return subprocess.run([sys.executable, "-c", code], cwd=source, capture_output=True, text=True)


@pytest.mark.slow
def test_an_sdist_is_whole_and_an_editable_install_of_it_makes_the_links(tmp_path: Path) -> None:
    copy_without_links(tmp_path / "zip")
    assert build(tmp_path / "zip", "sdist").returncode == 0
    subprocess.run(["tar", "-xf", f"zip/dist/shardkv-{VERSION}.tar.gz"], cwd=tmp_path, check=True)
    source = tmp_path / f"shardkv-{VERSION}"
    assert files_of_the_package() <= set(Tree(source).paths)

    (source / "shardkv/store").write_text("../store")
    (source / "shardkv/tools").write_text("mine")
    assert "shardkv/tools has to be a symbolic link to ../tools" in build(source, "editable").stderr
    assert (source / "shardkv/tools").read_text() == "mine"
    (source / "shardkv/tools").unlink()
    assert build(source, "editable").returncode == 0
    assert [(source / "shardkv" / package).resolve() for package in LINKED] == [source / package for package in LINKED]

    shutil.rmtree(source / "ctrler")
    assert build(source, "wheel").stderr == "this source of shardkv is not whole: ctrler/__init__.py is missing\n"


@pytest.mark.slow
def test_a_typed_program_can_use_the_client(installed: Install, tmp_path: Path) -> None:
    lay_out(tmp_path, {"program.py": CLIENT, "wrong.py": CLIENT.replace("version: int", "version: str")})
    done = installed.mypy("program.py", "wrong.py", cwd=tmp_path)
    assert set(re.findall(r"^(\S+?):.*error: ", done.stdout, re.MULTILINE)) == {"wrong.py"}, done.stdout


@pytest.mark.slow
def test_the_wheel_has_the_template_of_the_pages(installed: Install, tmp_path: Path) -> None:
    code = "from shardkv.tools.common.page import Page; print(Page('my title', []).html())"
    done = installed.run("python", "-c", code, cwd=tmp_path)
    assert done.returncode == 0 and "<h1>my title</h1>" in done.stdout, done.stdout
