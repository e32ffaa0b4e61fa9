"""The examples in the docs of each release pass unchanged. The archives `programs-COMMIT.tar.xz` have them. They are
made with `git archive COMMIT docs/examples tests/surface/surface.txt | xz`. The first two releases had no such list,
and the archive of b7a370e also has README.md and two pages."""

from __future__ import annotations

import ast
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT
from tests.support.release_programs import FIRST, first_release_blocks, release_files, run_python, write_files
from tests.surface.lines import FILE as SURFACE

pytestmark = pytest.mark.real_starts

PYTEST = "-m pytest -q -p no:cacheprovider -p no:hypothesispytest --basetemp data"
SIMULATED = f"{PYTEST} -p no:trio -p shardkv.legacy"


def example(release: str, name: str) -> dict[str, str]:
    return {Path(path).name: text for path, text in release_files(release).items() if f"/examples/{name}/" in path}


# --- b7a370e
# -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def counter(tmp_path: Path) -> Path:
    """The counter example, and the tests of its page as `test_page_0.py` and on."""
    page = [block for block in first_release_blocks("docs/testing-your-own.md", "python") if "def test_" in block]
    write_files(
        tmp_path, example(FIRST, "counter") | {f"test_page_{number}.py": text for number, text in enumerate(page)}
    )
    return tmp_path


@pytest.mark.slow
def test_the_simulated_tests_of_the_first_release(counter: Path) -> None:
    said = run_python(f"{SIMULATED} -W error test_counter.py test_page_0.py test_page_1.py", counter)
    assert "6 passed in" in said


@pytest.mark.system
def test_its_planted_bug_is_found_and_the_line_of_the_report_repeats_it(counter: Path) -> None:
    (plant,) = [
        line
        for line in "".join(first_release_blocks("docs/testing-your-own.md", "sh")).splitlines()
        if line[:4] == "sed "
    ]
    subprocess.run(shlex.split(plant), cwd=counter, check=True)
    report = re.compile(r"^(seed \d+: .* trace \w+)\npytest (.*)$", re.MULTILINE)
    trace, line = report.findall(run_python(f"{SIMULATED} test_counter.py -k exactly_once --sim-seeds 3", counter, 1))[
        0
    ]
    assert report.findall(run_python(f"{PYTEST} -p no:trio {line}", counter, 1)) == [(trace, line)]


@pytest.mark.system
def test_its_tests_run_in_an_executor(counter: Path) -> None:
    executor = "--sim-executor concurrent.futures:ThreadPoolExecutor"
    assert "1 passed in" in run_python(f"{SIMULATED} {executor} test_page_0.py", counter)


@pytest.mark.process
@pytest.mark.system
def test_its_tests_with_real_processes_need_no_old_import_names(counter: Path) -> None:
    assert "4 passed in" in run_python(f"{PYTEST} test_processes.py test_page_2.py", counter)


@pytest.mark.process
@pytest.mark.system
def test_its_chaos_program(counter: Path) -> None:
    """The peers import the counter in processes of their own."""
    said = run_python("-m shardkv.legacy chaos.py 1", counter)
    assert re.search(r"^passed: \d+ increments; the states of 3 peers compared", said, re.MULTILINE)
    assert "shardkv chaos" in (counter / "chaos-report/report.html").read_text()


@pytest.mark.process
@pytest.mark.system
def test_the_program_of_its_readme(shardkv_cluster, tmp_path: Path) -> None:
    (program,) = first_release_blocks("README.md", "python")
    with shardkv_cluster(ctrl_peers=1, groups=1, replicas=1) as cluster:
        program = re.sub(r'\["127.*?\]', repr(cluster.controllers), program)
        elsewhere = tmp_path / "program"
        elsewhere.mkdir()
        assert run_python(["-c", program], elsewhere, SHARDKV_TOKEN=os.environ["SHARDKV_TOKEN"]) == "b'a' b'1' 1\n"


# --- the later releases
# ------------------------------------------------------------------------------------------------

LATER = (
    "68f5d17",
    "d33f166",
    "5b3992d",
    "d585126",
    "023e727",
    "ed7a4d5",
    "e416081",
    "f325438",
    "796c340",
    "09fd167",
    "c5bae62",
)
PROJECTS = ("bank", "client", "controllers", "counter", "disk", "invoices", "library")
SCRIPTS = ("chaos.py", "count_exactly.py", "count_runs.py", "notes.py")
"""The files of these projects that their tests do not run."""
LIFE = "docs/examples/recovery/test_life.py"


RUN_FROM_THE_DOCS = ("bank", "controllers", "counter", "invoices", "library")
"""The projects whose present version `test_pytest_plugin.py`, `test_real_and_sim.py` and `test_library_example.py` run."""


def is_part_of(old: str, new: str) -> bool:
    """Whether a Python file has only gained tests and changed its docstring."""
    before, now = (
        [*map(ast.unparse, tree.body[bool(ast.get_docstring(tree)) :])] for tree in map(ast.parse, (old, new))
    )
    return before == [one for one in now if one in before or not re.search(r"(?m)^(async )?def test_", one)]


def is_run_from_the_docs(release: str, name: str) -> bool:
    """Whether the tests of the docs already run all that this version of a project has."""
    for file, old in example(release, name).items():
        path = PACKAGE_IMPORT_ROOT / "docs/examples" / name / file
        new = path.read_text(encoding="utf-8") if path.exists() else ""
        if old != new and not (file.startswith("test_") and is_part_of(old, new)):
            return False
    return name in RUN_FROM_THE_DOCS


def projects() -> list[tuple[str, str]]:
    """Each version of each project, with the last release that has it, unless the tests of the docs run it. A new script
    makes no new version."""
    versions = {
        str({file: text for file, text in example(release, name).items() if file not in SCRIPTS}): (release, name)
        for release in LATER
        for name in PROJECTS
    }
    return [version for version in versions.values() if example(*version) and not is_run_from_the_docs(*version)]


@pytest.mark.parametrize(
    ("new", "is_same"),
    [
        ('"Other words."\nN = 1\n@mark\nasync def test_b(): pass\ndef test_a(): assert N', True),
        ("N = 2\ndef test_a(): assert N", False),
        ("N = 1\nN = 2\ndef test_a(): assert N", False),
        ("N = 1\ndef test_a(): pass", False),
        ("N = 1", False),
    ],
)
def test_an_old_example_is_left_to_the_docs_only_if_they_have_just_added_tests(new: str, is_same: bool) -> None:
    assert is_part_of('"Words."\nN = 1\ndef test_a(): assert N', new) == is_same


@pytest.mark.process
@pytest.mark.system
@pytest.mark.parametrize(("release", "name"), projects())
def test_the_example_projects_of_later_releases(release: str, name: str, tmp_path: Path) -> None:
    write_files(tmp_path, example(release, name))
    assert " passed" in run_python(PYTEST, tmp_path)


@pytest.mark.process
@pytest.mark.system
def test_the_life_of_a_controller_as_e416081_wrote_it(tmp_path: Path) -> None:
    (tmp_path / "test_life.py").write_text(release_files("e416081")[LIFE], encoding="utf-8")
    assert "2 passed" in run_python(f"{PYTEST} --sim-points=none", tmp_path)


@pytest.mark.parametrize("release", LATER)
def test_their_other_examples_are_still_those_of_the_docs(release: str) -> None:
    """Then the tests of the docs run them. Before you change such an example, give its old copy a test here. Only
    `list_log.py` may change: it reads the bytes on disk, which no release offers. The old Kubernetes example runs in
    tests/tools/cluster/test_kubernetes.py, and the later one has only gained `--json`."""
    for path, text in release_files(release).items():
        if (release, path) == ("e416081", LIFE):
            continue
        if "/kubernetes/" in path and release in ("d33f166", "5b3992d"):
            assert text == release_files("5b3992d")[path], path
        elif path.startswith("docs/") and (path.split("/")[2] not in PROJECTS or path.endswith(SCRIPTS)):
            expected = text.replace("command: [shardkv, serve]", "command: [shardkv, serve, --json]")
            assert (PACKAGE_IMPORT_ROOT / path).read_text(encoding="utf-8") == expected, path


@pytest.mark.parametrize("release", LATER[1:])
def test_no_line_of_its_public_surface_is_changed_or_removed(release: str) -> None:
    released = {line for line in release_files(release)["tests/surface/surface.txt"].splitlines() if line[0] != "#"}
    assert released - set(SURFACE.read_text(encoding="utf-8").splitlines()) == set()
