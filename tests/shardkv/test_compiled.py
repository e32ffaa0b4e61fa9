"""Compiled modules: made from the same source, with the same behaviour, and refused when the source has changed."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from shardkv import compiled
from tests.tidy_rules import Tree
from tests.tools.installed import CHECKOUT

LIMIT_S = 900.0
CHOICE = (
    *(
        "tests/fuzz",
        "tests/shardkv/machine/test_kv.py",
        "tests/shardkv/machine/test_group.py",
        "tests/shardkv/peer/test_turns.py",
    ),
    *("tests/raftlog/test_codec.py", "tests/raftlog/test_sessions.py", "tests/store/test_overlay.py"),
)
"""The tests that run on the compiled copy."""


def run(folder: Path, *command: str | Path, **more: str) -> subprocess.CompletedProcess[str]:
    """Run Python in a folder, with the package that is there."""
    env = {**os.environ, "PYTHONPATH": str(folder), **more}
    return subprocess.run(
        [sys.executable, *command], cwd=folder, env=env, capture_output=True, text=True, timeout=LIMIT_S
    )


def test_a_library_of_older_source_is_refused(tmp_path: Path) -> None:
    package = tmp_path / "shardkv"
    for path in (Path(compiled.__file__), *compiled.files_covered_by_digest()):
        (package / path.relative_to(compiled.PACKAGE_DIR)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, package / path.relative_to(compiled.PACKAGE_DIR))
    assert all((package / module).exists() for module in compiled.COMPILED_MODULES)
    init = str(package / "compiled/__init__.py")
    assert runpy.run_path(init)["loadable_library_names"]() == []

    (package / f"compiled/{compiled.library_name(compiled.source_digest())}__mypyc{EXTENSION_SUFFIXES[0]}").touch()
    assert len(runpy.run_path(init)["loadable_library_names"]()) == 1
    with (package / "raftlog/types.py").open("a") as module_file:  # not compiled, but the others are made for its types
        module_file.write("# changed\n")
    with pytest.raises(ImportError, match="run `make fast` again, or `make pure`"):
        runpy.run_path(init)


@pytest.mark.medium
def test_without_a_compiler_there_is_one_clear_line() -> None:
    done = run(CHECKOUT, "setup.py", "-q", "build_ext", "--inplace", SHARDKV_COMPILE="1", CC="no-such-compiler")
    line = "to compile shardkv you need a C compiler and Python's headers\n"
    assert (done.returncode, done.stderr) == (1, line)


@pytest.fixture(scope="module")
def fast(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout, compiled as `make fast` does it, but in less time."""
    compiler = (sysconfig.get_config_var("CC") or "cc").split()[0]
    if not shutil.which(compiler) or not Path(sysconfig.get_path("include"), "Python.h").exists():
        pytest.skip("there is no C compiler, or no headers of Python")
    copy = tmp_path_factory.mktemp("compiled") / "shardkv"
    links = [path.relative_to(CHECKOUT).as_posix() for path in (CHECKOUT / "shardkv").iterdir() if path.is_symlink()]
    for path in [*Tree(CHECKOUT).paths, *links]:
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(CHECKOUT / path, copy / path, follow_symlinks=False)
    options = {"SHARDKV_COMPILE": "1", "SHARDKV_COMPILE_LEVEL": "0"}
    done = run(copy, "setup.py", "-q", "build_ext", "--inplace", **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return copy


@pytest.mark.system
@pytest.mark.timeout(1200)
def test_a_compiled_copy_behaves_as_its_source(fast: Path) -> None:
    """It passes tests, gives the same answers to wrong input, has the same state hash, and runs a cluster."""
    version = run(fast, "-m", "shardkv.tools.cli.main", "--version")
    assert version.stdout.endswith("(compiled)\n"), version.stdout + version.stderr

    tests = run(fast, "-m", "pytest", "-m", "not system", "-p", "no:cacheprovider", *CHOICE)
    assert tests.returncode == 0, tests.stdout

    answers, ours = (run(folder, "-m", "tests.fuzz.odd_values") for folder in (fast, CHECKOUT))
    assert answers.returncode == 0, answers.stderr
    assert answers.stdout.splitlines() == ours.stdout.splitlines()

    cluster = run(fast, "-m", "shardkv.tools.cli.main", "demo", "--peers", "3")
    assert cluster.returncode == 0, cluster.stdout + cluster.stderr

    with (fast / "store/records.py").open("a") as module:
        module.write("# changed\n")
    stale = run(fast, "-m", "shardkv.tools.cli.main", "status")
    assert stale.returncode == 3 and stale.stderr.startswith("shardkv: the compiled modules are older"), stale.stderr
    assert stale.stderr.count("\n") == 1
