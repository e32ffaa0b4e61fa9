"""`tests.support.passed_folders` frees disk space, and deletes nothing that a test or its reader still needs."""

import subprocess
import sys

import pytest

from shardkv.failures import REQUEST_BUG_LOG_PREFIX
from tests.tools.installed import CHECKOUT, WITHOUT_HYPOTHESIS

CONFTEST = """
import pytest

@pytest.fixture(scope="module")
def of_the_file(request, tmp_path_factory):
    (path := tmp_path_factory.mktemp("file") / f"shared-by-{request.path.stem}").touch()
    return path

@pytest.fixture(scope="session")
def of_the_session(tmp_path_factory):
    (path := tmp_path_factory.mktemp("session") / "session").touch()
    return path
"""
PASSING = f"""
from tests.tools.installed import made_once

def test_first(tmp_path, tmp_path_factory, of_the_file, of_the_session):
    (tmp_path / "passed").touch()
    made_once(tmp_path_factory, "once", lambda folder: folder.touch())

def test_second(tmp_path, of_the_file):
    assert of_the_file.exists() and not list(tmp_path.parent.rglob("passed"))
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/bug.jsonl").write_text({REQUEST_BUG_LOG_PREFIX!r})
"""
FAILING = """
import pytest

@pytest.fixture
def late():
    yield
    raise ValueError

def test_fails(tmp_path, of_the_file):
    (tmp_path / "failed").touch()
    raise ValueError

def test_fails_in_its_teardown(late, tmp_path):
    (tmp_path / "failed-late").touch()

def test_passes(tmp_path):
    (tmp_path / "passed").touch()
"""


@pytest.mark.medium
def test_only_the_files_of_passed_tests_are_deleted(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)  # or `made_once` would look outside the base
    for name, text in {"conftest": CONFTEST, "test_a": PASSING, "test_b": FAILING}.items():
        (tmp_path / f"{name}.py").write_text(text)
    options = ["-p", "tests.support.passed_folders", *WITHOUT_HYPOTHESIS, "--basetemp", tmp_path / "base"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, tmp_path], cwd=CHECKOUT, capture_output=True, text=True, timeout=100
    )
    assert "1 failed, 4 passed, 1 error" in done.stdout, done
    left = {path.name for path in (tmp_path / "base").rglob("*") if path.is_file()}
    assert left == {
        "session",
        "once",
        "once.lock",
        "once.whole",
        "bug.jsonl",
        "failed",
        "failed-late",
        "shared-by-test_b",
    }
    (log,) = (tmp_path / "base").glob("*0/logs/bug.jsonl")
    log.unlink()  # or it would fail this session too
