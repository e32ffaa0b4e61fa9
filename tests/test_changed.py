"""`make test-changed` chooses the tests that a change touches, runs them, and says what it left out."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.changed import MORE_MIRRORS, PAGE_TESTS, TIDY_TESTS, Checkout, changed_files, git, main, only_changed_pages

ROOT = Path(__file__).resolve().parent.parent

FILES = {
    "store/engine.py": "",
    "store/untested.py": "",
    "shardkv/testing.py": "from shardkv.tools.harness.story import Story\nfrom shardkv.tools.harness.other import Other",
    "tools/harness/story.py": "from . import inner\nPAGE = 'page.html'",
    "tools/harness/inner.py": "",
    "tools/harness/other.py": "",
    "tools/harness/unused.py": "",
    "tools/cli/backup.py": "",
    "tests/support/low.py": "import shardkv.store.engine",
    "tests/support/high.py": "from .low import thing",
    "tests/store/test_mirror.py": "def test_it(): pass",
    "tests/raftlog/conftest.py": "from tests.support import low\ndef disk(): pass",
    "tests/raftlog/test_fixture.py": "def test_it(disk): pass",
    "tests/raftlog/test_plain.py": "",
    "tests/tools/backup/test_commands.py": "",
    "tests/tools/inspect/disk/test_verify.py": "",
    "tests/tools/test_story.py": "from shardkv.testing import Story",
    "tests/tools/test_other.py": "from shardkv.testing import Other",
    "tests/test_helper.py": "from tests.support.high import thing",
    "tests/test_import.py": "def test_it():\n    from shardkv.store import engine",
    "tests/test_patch.py": "PATCHED = 'shardkv.store.engine.LIMIT'",
    "tests/test_gone.py": "import shardkv.ctrler.gone",
    "tests/test_script.py": "SCRIPT = '.ci/run'",
    "tests/test_word.py": "WORD = 'run'",
    PAGE_TESTS: "",
    TIDY_TESTS: "def test_it(): pass",
    "pytest.ini": "[pytest]\nmarkers =\n slow\n long",
    ".gitignore": "__pycache__\n.pytest_cache",
}


def write(root: Path, files: dict[str, str]) -> None:
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def commit(root: Path) -> None:
    git(root, "add", "--all")
    git(root, "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--message", "A change")


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [
        name for name in os.environ if name.startswith("GIT_")
    ]:  # a hook of git sets these for its own repository
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    write(tmp_path, FILES)
    git(tmp_path, "init", "--initial-branch", "main")
    commit(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("path", "tests"),
    [
        ("store/engine.py", "mirror import patch helper fixture"),
        ("store/untested.py", "mirror"),
        ("ctrler/gone.py", "gone"),
        ("tools/harness/story.py", "story"),
        ("tools/harness/inner.py", "story"),
        ("tools/harness/page.html", "story"),
        ("tools/harness/unused.py", ""),
        ("tools/cli/backup.py", "commands"),
        ("tools/cli/inspect/peer_commands.py", "verify"),
        ("tests/support/low.py", "helper fixture"),
        ("tests/raftlog/conftest.py", "fixture plain"),
        ("tests/raftlog/scripts/vote.txt", "fixture plain"),
        ("tests/raftlog/test_plain.py", "plain"),
        ("tests/raftlog/test_deleted.py", ""),
        ("docs/guide/client.md", "pages"),
        (".ci/run", "script"),
    ],
)
def test_a_file_touches_these_tests(path: str, tests: str, tmp_path: Path) -> None:
    write(tmp_path, FILES)
    chosen = Checkout(tmp_path, [path]).tests_for(path)
    assert {Path(test).stem.removeprefix("test_") for test in chosen} == set(tests.split())


def test_a_helper_of_the_top_conftest_touches_the_users_of_its_fixtures_and_affects_every_test(tmp_path: Path) -> None:
    write(tmp_path, FILES | {"tests/conftest.py": "def used():\n    import tests.support.high"})
    write(tmp_path, {"tests/test_used.py": "def test_it(used): pass"})
    checkout = Checkout(tmp_path, [])
    assert "tests/test_used.py" in checkout.tests_for("tests/support/low.py")
    assert set(filter(checkout.affects_every_test, FILES)) == {"tests/support/high.py"}


def test_the_paths_that_it_names_exist() -> None:
    assert all((ROOT / path).exists() for path in (*MORE_MIRRORS, *MORE_MIRRORS.values(), PAGE_TESTS, TIDY_TESTS))
    assert "def test_the_page_is_true(" in (ROOT / PAGE_TESTS).read_text()


def test_other_pages_are_left_out_only_if_nothing_but_pages_touches_their_tests() -> None:
    page = {"docs/guide/redis.md": {PAGE_TESTS}, "store/engine.py": {"tests/store/test_mirror.py"}}
    assert only_changed_pages(page) == ["-k", "not test_the_page_is_true or redis.md"]
    assert only_changed_pages(page | {"docs/examples/redis/queue.py": {PAGE_TESTS}}) == []


def test_a_change_is_all_that_the_branch_has_done_and_nothing_that_main_has_done_since(repository: Path) -> None:
    git(repository, "branch", "work")
    write(repository, {"store/of_main.py": ""})
    commit(repository)
    git(repository, "switch", "work")
    git(repository, "mv", "tests/support/low.py", "tests/support/lower.py")
    commit(repository)
    write(repository, {"store/engine.py": "LIMIT = 1", "a new file": "", "__pycache__/ignored": ""})
    uncommitted = ["a new file", "store/engine.py"]
    assert changed_files(repository, "HEAD") == uncommitted
    assert changed_files(repository, "main") == [*uncommitted, "tests/support/low.py", "tests/support/lower.py"]


SLOW_AND_LONG = """
import pytest

@pytest.mark.slow
def test_slow(): assert False

@pytest.mark.long
def test_long(): assert False
"""


@pytest.mark.slow
def test_a_slow_test_fails_the_run_which_ends_with_what_was_left_out(
    repository: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    write(repository, {"tests/store/test_new.py": SLOW_AND_LONG, "tools/harness/unused.py": "#", "pyproject.toml": ""})
    assert main(["-q"], repository) == 1
    ran, left_out = capfd.readouterr().out.split("Left out:")
    assert "test_new.py::test_slow" in ran and "1 failed, 1 passed, 1 deselected" in ran
    assert (
        "14 of 16 test files" in left_out and "1 of 2 in tests/store" in left_out and "all in tests/raftlog" in left_out
    )
    assert "No test was found for tools/harness/unused.py" in left_out
    assert "pyproject.toml can affect every test" in left_out


def test_a_list_runs_nothing(repository: Path, capfd: pytest.CaptureFixture[str]) -> None:
    write(repository, {"tests/test_new.py": SLOW_AND_LONG})
    (repository / "tests/test_word.py").unlink()
    assert main(["--list", "-n", "3"], repository) == 0
    said = capfd.readouterr().out
    assert f"    tests/test_new.py\n    {TIDY_TESTS}\nLeft out:" in said and "tests/test_word.py was deleted" in said


def test_no_change_a_wrong_commit_and_a_syntax_error_get_one_line_each(
    repository: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert (main([], repository), main(["--since", "mian"], repository)) == (0, 2)
    write(repository, {"store/engine.py": "def"})
    assert main([], repository) == 2
    said = capfd.readouterr()
    (unchanged,), (wrong_commit, syntax_error) = said.out.splitlines(), said.err.splitlines()
    assert "no test ran" in unchanged and "SINCE=mian" in wrong_commit and "store/engine.py:1:" in syntax_error


def test_the_target_lints_first() -> None:
    words = ["make", "--dry-run", "test-changed", "SINCE=HEAD~2"]
    said = subprocess.check_output(words, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    assert said.index("ruff check") < said.index("ruff format --check") < said.index('tests.changed --since "HEAD~2"')
