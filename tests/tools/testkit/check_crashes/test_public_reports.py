"""The public bugs in docs/reference/check-crashes.md are found in the affected releases, and the fixed releases pass.

The packages come from the registry, and are pinned for Python 3.15. `orjson` has no wheel for it, and needs Rust.
"""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.tools.installed import CHECKOUT, WITHOUT_HYPOTHESIS, pip

NEEDS_STRACE = pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
FOLDER = CHECKOUT / "tests/tools/testkit/check_crashes/public"
RELEASES = [line.split() for line in (FOLDER / "packages.txt").read_text().splitlines()]
DAMAGE = {
    "black": "a full disk: AssertionError: the check returned False",
    "cachecontrol": "a kill: AssertionError: the cache has a wrong body",
    "click": "an interrupt (Ctrl-C): JSONDecodeError",
    "cpython": "a full disk: CalledProcessError",
    "dictdatabase": "a kill: JSONDecodeError",
    "happi": "an interrupt (Ctrl-C): KeyError",
    "mitmproxy": "a full disk: AssertionError: a saved flow cannot be read",
    "pickledb": "an interrupt (Ctrl-C): JSONDecodeError",
    "pip": "a full disk: JSONDecodeError",
    "radicale": "a power cut: AssertionError: an event is lost",
    "tinydb": "an interrupt (Ctrl-C): JSONDecodeError",
    "zarr": "a kill: RuntimeError: Zstd",
}


def expect(name, which, tmp_path, **environment):
    options = ("-c", os.devnull, "-p", "no:cacheprovider", *WITHOUT_HYPOTHESIS, "--tb=short")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, f"{FOLDER}/reports.py::test_{name}"],
        cwd=tmp_path,
        env={**os.environ, "TMPDIR": str(tmp_path), **environment},
        capture_output=True,
        text=True,
    )
    wanted = "1 passed" if which == "fixed" else f"the check fails after {DAMAGE[name]}"
    assert wanted in done.stdout and done.returncode == (which == "affected"), done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.system
@NEEDS_STRACE
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: "-".join(release[:2]))
def test_an_affected_release_fails_and_a_fixed_one_passes(release, tmp_path):
    name, which, *packages = release
    options = ("--disable-pip-version-check", "--no-input", "--quiet", "--no-deps", "--no-compile")
    options += ("--ignore-requires-python",)  # DictDataBase names an upper bound, but works beyond it
    target = tmp_path / "site-packages"
    subprocess.run([*pip(), "install", *options, "--target", target, *packages], check=True, capture_output=True)
    expect(name, which, tmp_path, PYTHONPATH=str(target))


@pytest.mark.long
@pytest.mark.system
@NEEDS_STRACE
@pytest.mark.parametrize(("which", "program"), [("affected", "python3.11"), ("fixed", "python3.14")])
def test_python_itself_kept_half_a_pyc_file(which, program, tmp_path):
    if not shutil.which(program):
        pytest.skip(f"{program} is not on the PATH")
    expect("cpython", which, tmp_path, PYTHON_UNDER_TEST=shutil.which(program))


def test_the_page_lists_exactly_these_bugs():
    page = (CHECKOUT / "docs/reference/check-crashes.md").read_text()
    assert sorted(name.lower() for name in re.findall(r"^\| \[(\w+)\]\(https://github", page, re.MULTILINE)) == [
        *DAMAGE
    ]
