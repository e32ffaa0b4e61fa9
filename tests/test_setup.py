"""`make setup` on a machine with python3, pip, git and make, and without python3-venv and a compiler.

A small project without dependencies stands in for this one, so that most tests need no network.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.tidy_rules import Tree

ROOT = Path(__file__).resolve().parent.parent
LIMIT_S = 240.0
PROGRAMS = "awk cat cksum dirname env git grep mkdir make mv readlink rm sh sleep tail"
"""What the set-up may use: there is no compiler."""

PYTHON = """#!/bin/sh
case "$*" in
*--without-pip*) ;;
"-m venv "*) echo "ensurepip is not available"; exit 1 ;;
"-m pip --python $0 --version") [ -e "$0.has-pip" ] || {{ "{python}" "$@" && : >"$0.has-pip"; }}; exit ;;
esac
exec "{python}" "$@"
"""
"""As Debian's without python3-venv. It remembers that it has pip, because that question starts pip twice."""

PYPROJECT = """
[build-system]
requires = []
build-backend = "backend"
backend-path = ["backend"]
[project]
name = "tiny"
version = "1"
dependencies = []
"""
BACKEND = """
import pathlib, zipfile
TAG = "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n"
META = "Metadata-Version: 2.1\\nName: tiny\\nVersion: 1\\nProvides-Extra: dev\\n"
def build_editable(folder, config_settings=None, metadata_directory=None):
    needs = pathlib.Path("needs.txt")
    meta = META + (f"Requires-Dist: {needs.read_text()}\\n" if needs.exists() else "")
    name = "tiny-1-py3-none-any.whl"
    with zipfile.ZipFile(pathlib.Path(folder, name), "w") as wheel:
        wheel.writestr("tiny.pth", str(pathlib.Path("src").resolve()))
        for entry, text in {"METADATA": meta, "WHEEL": TAG, "RECORD": ""}.items():
            wheel.writestr(f"tiny-1.dist-info/{entry}", text)
    return name
"""


@dataclass(frozen=True)
class Machine:
    """Runs commands with nothing but `bin` on their PATH."""

    bin: Path

    def start(self, *command: str | Path, cwd: Path, **env: str) -> subprocess.Popen[str]:
        ours = ("MAKEFLAGS", "MAKELEVEL", "MFLAGS", "VIRTUAL_ENV", "PYTHONPATH")
        outer = {name: value for name, value in os.environ.items() if name not in ours}
        return subprocess.Popen(
            command,
            cwd=cwd,
            env={**outer, "PATH": str(self.bin), **env},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *command: str | Path, cwd: Path, **env: str) -> tuple[int, list[str]]:
        """The exit code, and the lines of the output."""
        with self.start(*command, cwd=cwd, **env) as process:
            try:
                output, _ = process.communicate(timeout=LIMIT_S)
            finally:
                process.kill()
        return process.returncode, output.splitlines()

    def set_up(self, checkout: Path, *options: str, **env: str) -> tuple[int, list[str]]:
        return self.run("make", "--no-print-directory", "setup", *options, cwd=checkout, **env)


def python_with_pip() -> Path:
    """The one that our environment was made from."""
    python = Path(sys.base_prefix, "bin", f"python{sys.version_info[0]}.{sys.version_info[1]}")
    if subprocess.run([python, "-m", "pip", "--python", python, "--version"], capture_output=True).returncode:
        pytest.skip("there is no python3 with pip")
    return python


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Machine:
    programs = tmp_path_factory.mktemp("machine")
    for name in PROGRAMS.split():
        (programs / name).symlink_to(shutil.which(name) or pytest.fail(f"{name} is missing"))
    (programs / "python3").write_text(PYTHON.format(python=python_with_pip()))
    (programs / "python3").chmod(0o755)
    return Machine(programs)


@pytest.fixture
def tiny(tmp_path: Path) -> Path:
    """A checkout of the small project, in a folder with a space in its name."""
    root = tmp_path / "a checkout"
    for path, text in {"pyproject.toml": PYPROJECT, "backend/backend.py": BACKEND, "src/tiny.py": ""}.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    (root / ".ci").mkdir()
    for path in (".ci/setup", ".ci/constraints.txt", "Makefile"):
        shutil.copy(ROOT / path, root / path)
    return root


def works(machine: Machine, checkout: Path) -> bool:
    """Whether the environment has the project of this checkout, and not of another one."""
    program = "import tiny; print(tiny.__file__)"
    return machine.run(checkout / ".venv/bin/python", "-c", program, cwd=checkout) == (0, [f"{checkout}/src/tiny.py"])


@pytest.mark.slow
def test_a_fresh_checkout_is_set_up_once(machine: Machine, tiny: Path) -> None:
    """Also if two ask for it at the same time."""
    both = [machine.start("make", "setup", cwd=tiny) for _ in range(2)]
    output = "".join(process.communicate(timeout=LIMIT_S)[0] for process in both)
    assert [process.returncode for process in both] == [0, 0], output
    assert output.count("set-up: done") == 1
    assert works(machine, tiny)

    assert machine.set_up(tiny) == (0, [])


@pytest.mark.system  # pip is slow to start
def test_what_has_changed_is_made_again(machine: Machine, tiny: Path) -> None:
    """After a change of pyproject.toml in the same environment, else in a new one."""
    assert machine.set_up(tiny)[0] == 0
    extra = tiny / ".venv/extra"
    extra.touch()
    with (tiny / "pyproject.toml").open("a") as file:
        file.write("# changed\n")
    assert machine.set_up(tiny)[1][-1] == "set-up: done"
    assert extra.exists()

    (tiny / ".venv/ready").unlink()  # as after an interrupted set-up
    assert machine.set_up(tiny)[1][-1] == "set-up: done"
    assert not extra.exists()

    moved = tiny.rename(tiny.with_name("moved"))
    activated = f"{moved}/.venv/bin:{machine.bin}"
    assert machine.set_up(moved, PATH=activated)[1][-1] == "set-up: done"
    assert works(machine, moved)


@pytest.mark.parametrize("python", ["3.15", "3.16"])
def test_each_dependency_has_a_pin_within_its_bounds_up_to_python_3_15(python: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    lines = [Requirement(line) for line in (ROOT / ".ci/constraints.txt").read_text().splitlines() if line[0] != "#"]
    on = {"python_version": python, "python_full_version": f"{python}.5"}
    pins = {pin.name: str(pin.specifier).removeprefix("==") for pin in lines if pin.marker.evaluate(on)}
    if python == "3.16":
        assert not pins
        return
    for needed in map(Requirement, [*project["dependencies"], *extras["dev"], *extras["docs"]]):
        assert needed.name in pins and pins[needed.name] in needed.specifier, f"{needed}: run `make pins`"


def index_with_dep(tiny: Path) -> dict[str, str]:
    """Make three versions of the package `dep`. Return the variables with which pip finds only them."""
    (index := tiny.parent / "index").mkdir()
    for version in (1, 2, 3):
        files = {
            "METADATA": f"Metadata-Version: 2.1\nName: dep\nVersion: {version}",
            "WHEEL": "Wheel-Version: 1.0",
            "RECORD": "",
        }
        with zipfile.ZipFile(index / f"dep-{version}-py3-none-any.whl", "w") as wheel:
            for name, text in files.items():
                wheel.writestr(f"dep-{version}.dist-info/{name}", text)
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index)}


@pytest.mark.slow
def test_the_demo_installs_no_package_of_the_tests_and_accepts_a_full_environment(machine: Machine, tiny: Path) -> None:
    index = index_with_dep(tiny)
    (tiny / "needs.txt").write_text("dep; extra == 'dev'")
    demo = ("make", "-s", "demo", "SHARDKV=:")
    assert machine.run(*demo, cwd=tiny, **index)[1][-1] == "set-up: done"
    assert works(machine, tiny) and not any(tiny.glob(".venv/lib/*/site-packages/dep-*"))
    assert machine.run(*demo, cwd=tiny) == (0, [])
    assert machine.set_up(tiny, **index)[0] == 0 and any(tiny.glob(".venv/lib/*/site-packages/dep-*"))
    assert machine.run(*demo, cwd=tiny) == machine.set_up(tiny) == (0, [])


@pytest.mark.slow
def test_the_pinned_version_is_installed_also_after_the_pin_has_changed(machine: Machine, tiny: Path) -> None:
    index = index_with_dep(tiny)
    (tiny / "needs.txt").write_text("dep")
    for version in (1, 2):
        (tiny / ".ci/constraints.txt").write_text(f"dep=={version}")
        assert machine.set_up(tiny, **index)[0] == 0
        assert any(tiny.glob(f".venv/lib/*/site-packages/dep-{version}.dist-info"))


@pytest.mark.slow
def test_an_environment_that_make_did_not_make_is_left_alone(machine: Machine, tiny: Path) -> None:
    (tiny / ".venv").mkdir()
    code, lines = machine.set_up(tiny)
    assert code and "set-up: .venv is there, but 'make' did not make it: rename or remove it" in lines
    assert not any((tiny / ".venv").iterdir())


@pytest.mark.slow
def test_a_dependency_without_a_wheel_is_one_clear_line(machine: Machine, tiny: Path) -> None:
    """Also: pip's own settings count, or the index would not be this folder."""
    index = tiny.parent / "index"
    index.mkdir()
    (index / "needs-a-compiler-1.tar.gz").touch()
    (tiny / "needs.txt").write_text("needs-a-compiler")

    code, lines = machine.set_up(tiny, PIP_NO_INDEX="1", PIP_FIND_LINKS=str(index))
    (line,) = (line for line in lines if "pip failed, see .venv/setup.log" in line)
    assert code and "needs-a-compiler" in line
    assert "needs-a-compiler" in (tiny / ".venv/setup.log").read_text()
    assert not (tiny / ".venv/ready").exists()


@pytest.mark.parametrize(
    ("program", "line"),
    [
        ("", "set-up: python9 not found"),
        (
            'exec python3 -c "import sys; sys.version_info = (3, 14, 2); $2"',
            "Python 3.15 or newer is needed, and this is 3.14",
        ),
        ('[ "$2" != pip ] && exec python3 "$@"', "python9 -m ensurepip --upgrade"),
    ],
    ids=["none", "too old", "no pip"],
)
def test_a_python_that_will_not_do_is_one_clear_line(machine: Machine, tiny: Path, program: str, line: str) -> None:
    if program:
        (tiny / "python9").write_text(f"#!/bin/sh\n{program}\n")
        (tiny / "python9").chmod(0o755)
    code, lines = machine.set_up(tiny, "PYTHON=python9", PATH=f"{tiny}:{machine.bin}")
    assert code and line in lines[0]
    assert len(lines) == 2 and "make: ***" in lines[1]
    assert not (tiny / ".venv").exists()


@pytest.mark.system
def test_a_fresh_clone_of_this_project_is_set_up(machine: Machine, tmp_path: Path) -> None:
    """With everything that is, or would be, committed here."""
    probe = ("-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "outcome")
    code, lines = machine.run("python3", *probe, cwd=tmp_path)
    if code:
        pytest.skip(f"pip's index is not reachable: {lines[-1]}")
    clone = tmp_path / "shardkv"
    links = [path.relative_to(ROOT).as_posix() for path in (ROOT / "shardkv").iterdir() if path.is_symlink()]
    for path in [*Tree(ROOT).paths, *links]:
        (clone / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, clone / path, follow_symlinks=False)
    git = ("git", "-c", "user.name=a test", "-c", "user.email=test@localhost")
    for command in (["init", "--quiet"], ["add", "--all"], ["commit", "--quiet", "--message", "all"]):
        subprocess.run([*git, *command], cwd=clone, check=True)

    code, lines = machine.set_up(clone)
    assert code == 0, lines
    code, lines = machine.run(clone / ".venv/bin/shardkv", "--help", cwd=clone)
    assert code == 0 and any("demo" in line for line in lines), lines
    assert machine.run("git", "status", "--porcelain", cwd=clone) == (0, []), "git would commit files of the set-up"
