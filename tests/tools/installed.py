"""An environment in which shardkv is installed from its wheel, as other people have it."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.tidy_rules import LINKED, PACKAGES

CHECKOUT = Path(__file__).resolve().parents[2]
LIMIT_S = 240.0
"""For a command that hangs. The longest sweeps take over a minute of CPU time on a slow machine."""
ADDED = "added.json"
MADE_ONCE = "made-once"
WITHOUT_HYPOTHESIS = ("-p", "no:trio", "-p", "no:hypothesispytest")
"""Options of pytest. To load Hypothesis takes a second, longer than most tests that we start in another process."""
OURS = re.compile(r"shardkv|__editable__|__pycache__")
"""What the tests' own environment has of the checkout."""


@dataclass(frozen=True)
class Install:
    """A virtual environment with the wheel and what it needs. `added` is what the wheel put into site-packages."""

    folder: Path

    @property
    def added(self) -> list[str]:
        found: list[str] = json.loads((self.folder / ADDED).read_text())
        return found

    @property
    def python(self) -> Path:
        return self.folder / "bin" / "python"

    def run(self, *command: str | Path, cwd: Path) -> subprocess.CompletedProcess[str]:
        """Run a program with the environment activated."""
        known = ("PYTHONPATH", "PYTEST_ADDOPTS", "PYTEST_PLUGINS", "PYTEST_DISABLE_PLUGIN_AUTOLOAD")
        env = {name: value for name, value in os.environ.items() if name not in known}
        return subprocess.run(
            command,
            cwd=cwd,
            env={**env, "PATH": os.pathsep.join([str(self.folder / "bin"), env["PATH"]])},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LIMIT_S,
        )

    def mypy(self, *files: str, cwd: Path) -> subprocess.CompletedProcess[str]:
        """Check files with `mypy --strict`. Only the first call reads all of shardkv, which takes ten seconds."""
        with (self.folder / "mypy.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return self.run("python", "-m", "mypy", "--strict", "--cache-dir", self.folder / "mypy", *files, cwd=cwd)

    def shell(self, line: str, cwd: Path) -> subprocess.CompletedProcess[str]:
        """Run a line as a user types it."""
        return self.run("bash", "-c", line, cwd=cwd)

    def pytest(self, line: str, cwd: Path) -> subprocess.CompletedProcess[str]:
        """Run a line as a user types it, `pytest ...`, with data inside `cwd`. Plugins that load Hypothesis are off,
        unless a test of the folder needs pytest-trio."""
        less = () if any("mark.trio" in file.read_text() for file in cwd.glob("test_*.py")) else WITHOUT_HYPOTHESIS
        return self.run(self.python, "-m", *shlex.split(line), *less, "--basetemp", cwd / "data", cwd=cwd)


@cache
def pip() -> tuple[str, ...]:
    """The start of a pip command: the environment's own, or that of the interpreter it was made from."""
    base = f"{sys.base_prefix}/bin/python{sys.version_info[0]}.{sys.version_info[1]}"
    for python in (sys.executable, base):
        command = (python, "-m", "pip")
        if not subprocess.run([*command, "--version"], capture_output=True).returncode:
            return command
    pytest.skip("there is no pip")


def made_once(factory: pytest.TempPathFactory, name: str, make: Callable[[Path], object]) -> Path:
    """A folder that all tests share, also those of pytest-xdist's other workers. The first one that needs it makes
    it."""
    base = factory.getbasetemp()
    base = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / MADE_ONCE
    base.mkdir(exist_ok=True)
    folder, whole = base / name, base / f"{name}.whole"
    with (base / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not whole.exists():
            shutil.rmtree(folder, ignore_errors=True)
            make(folder)
            whole.touch()
    return folder


def install_wheel(folder: Path) -> None:
    """Make the environment of an `Install`."""
    site = make_environment(folder)
    before = names_in(site)
    options = ("--disable-pip-version-check", "--no-input", "--quiet")
    wheel = build_wheel(folder / "build", options)
    command: list[str | Path] = [*pip(), "--python", folder / "bin/python", *options, "install", "--no-deps", wheel]
    subprocess.run(command, check=True)
    (folder / ADDED).write_text(json.dumps(sorted(names_in(site) - before)))


def names_in(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


def make_environment(folder: Path) -> Path:
    """A virtual environment with all that the tests' own has, except shardkv. Returns its site-packages."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    (site,) = folder.glob("lib/python*/site-packages")
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if not OURS.match(path.name):
            (site / path.name).symlink_to(path)
    command = folder / "bin" / "pytest"
    command.write_text(f"#!{folder}/bin/python\nimport sys\nimport pytest\nsys.exit(pytest.console_main())\n")
    command.chmod(0o755)
    return site


def has_commit(commit: str) -> bool:
    return not subprocess.run(["git", "-C", CHECKOUT, "cat-file", "-e", commit], capture_output=True).returncode


def install_release(folder: Path, release: str) -> Path:
    """Install an earlier release from git into a new environment, without the script `shardkv`. Returns its Python."""
    if not has_commit(release):
        pytest.skip(f"this checkout does not have the commit {release}")
    site = make_environment(folder)
    (source := folder / "source").mkdir()
    files = subprocess.run(["git", "-C", CHECKOUT, "archive", release], stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", source], input=files, check=True)
    # pip would take three times as long for the same modules.
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([folder / "bin/python", "-P", "-c", build], cwd=source, stdout=subprocess.DEVNULL, check=True)
    (wheel,) = source.glob("dist/*.whl")
    shutil.unpack_archive(wheel, site, "zip")
    return folder / "bin/python"


def copy_without_links(source: Path) -> None:
    """What a build needs of the checkout, as a zip or a clone without symbolic links has it: a file in place of each
    link."""
    for package in PACKAGES:
        shutil.copytree(
            CHECKOUT / package, source / package, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
        )
    for file in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(CHECKOUT / file, source)
    for package in LINKED:
        (source / "shardkv" / package).unlink()
        (source / "shardkv" / package).write_text(f"../{package}")


def build_wheel(folder: Path, options: tuple[str, ...]) -> Path:
    """The wheel of the checkout, built from a copy: a build writes into its source."""
    source, wheels = folder / "source", folder / "wheels"
    copy_without_links(source)
    command: list[str | Path] = [*pip(), *options, "wheel", "--no-deps", "-w", wheels, source]
    built = subprocess.run(command, capture_output=True, text=True)
    if built.returncode and re.search(r"No matching distribution|NewConnectionError", built.stderr):
        pytest.skip("pip's index is not reachable: the build needs a setuptools that makes wheels")
    assert built.returncode == 0, built.stderr
    (wheel,) = wheels.glob("*.whl")
    return wheel
