"""`shardkv powercut`: a program that does not sync is caught, one that does is not. The page docs/testing/powercut.md
has more."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from shardkv.tools.cli.main import cli

SAVE = """
import os, sys
for number in range(1, 4):
    with open("new", "w") as file:
        file.write(str(number) * 600)
        if "sync" in sys.argv:
            file.flush()
            os.fsync(file.fileno())
    os.rename("new", "document")
    if "sync" in sys.argv:
        os.fsync(os.open(".", os.O_RDONLY))
    print(number)
"""

CHECK = """
import pathlib, sys
printed = sys.stdin.read().split()
found = pathlib.Path("document").read_text()
assert found and found == found[0] * 600 and int(found[0]) >= len(printed), f"{len(printed)} saved, found {found[:2]!r}"
"""


def run(folder: Path, *words: str) -> tuple[int, str]:
    """Run the command in a folder that has both programs, and a document from before."""
    (folder / "save.py").write_text(SAVE)
    (folder / "check.py").write_text(CHECK)
    (folder / "document").write_text("0" * 600)
    done = CliRunner().invoke(cli, ["powercut", *words])
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done.exit_code, done.output


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


PYTHON = shlex.quote(sys.executable)


@pytest.mark.system
@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
class TestWithStrace:
    def test_a_document_that_is_not_synced_is_lost_and_the_failure_can_be_seen_again(self, folder: Path) -> None:
        words = [
            "--check",
            f"{PYTHON} check.py",
            "--keep",
            str(folder / "kept"),
            "--json",
            "--",
            sys.executable,
            "save.py",
        ]
        code, output = run(folder, *words)
        assert code == 1
        found: dict[str, Any] = json.loads(output)
        failure = found["failures"][-1]
        assert "saved, found" in failure["wrong"][0] and failure["lost"]
        again = subprocess.run(["bash", "-c", failure["check"]], capture_output=True, text=True)
        assert again.returncode == 1 and failure["wrong"][0] in again.stderr
        assert (folder / "document").read_text() == "0" * 600  # the program ran in a copy

    def test_a_program_that_syncs_passes_also_behind_a_shell(self, folder: Path) -> None:
        program = f"{PYTHON} save.py sync | cat"
        code, output = run(folder, "--check", f"{PYTHON} check.py", "--", "sh", "-c", program)
        assert code == 0 and "(all): all are right" in output, output

    @pytest.mark.parametrize(("redirection", "expected"), [("", 0), ("2>&1", 1)])
    def test_the_check_gets_only_standard_output(self, folder: Path, redirection: str, expected: int) -> None:
        program, check = f"(echo hi >note; echo saved >&2) {redirection}", "sh -c '! read line || grep hi note'"
        code, output = run(folder, "--check", check, "--keep", "kept", "--", "sh", "-c", program)
        assert code == expected, output

    def test_files_outside_of_the_copy_are_named_unless_they_are_temporary(self, folder: Path) -> None:
        program = 'echo >log; echo >/dev/null; cd "$0"; echo >>document; echo >a; mv a b; echo >c; rm c'
        code, output = run(folder, "--check", "true", "--", "sh", "-c", program, str(folder))
        assert code == 3 and "(incomplete): none is wrong" in output and "this is no pass" in output, output
        assert f"not tried: the loss of '{folder}/b', '{folder}/document', which" in output

    def test_a_temporary_file_elsewhere_and_a_cache_in_a_moved_home_pass(self, folder: Path) -> None:
        program = 'echo >~/cache; echo >/dev/stderr; echo >"$0/c"; rm "$0/c"'
        code, output = run(folder, "--check", "true", "--", "env", "HOME=.", "sh", "-c", program, str(folder))
        assert code == 0 and "(all)" in output, output

    @pytest.mark.parametrize("change", ["rm document", "mv document a; rm a", "mkdir a b; rmdir b"])
    def test_a_folder_that_changes_outside_of_the_copy_is_named(self, folder: Path, change: str) -> None:
        output = run(folder, "--check", "true", "--", "sh", "-c", f'echo >log; cd "$0"; {change}', str(folder))[1]
        assert f"not tried: the loss of '{folder / 'a' if 'mkdir' in change else folder}', which" in output

    def test_pwd_leads_the_program_and_the_check_to_their_copies(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("PWD", str(folder))
        empties = [sys.executable, "-Sc", "import os; os.truncate(os.environ['PWD'] + '/document', 0)"]
        code, output = run(folder, "--check", shlex.join(empties), "--", *empties)
        assert code == 0 and (folder / "document").read_text() == "0" * 600, output

    def test_a_program_that_changes_only_real_files_is_told_which(self, folder: Path) -> None:
        code, output = run(folder, "--check", "true", "--", "sh", "-c", 'echo >"$0/document"', str(folder))
        assert code == 3 and f"'{folder}/document', which the program changed outside" in output

    @pytest.mark.parametrize(("place", "extent"), [("a", "(all)"), ("a/.state", "(incomplete)")])
    def test_hidden_folders_are_named_and_are_a_gap_if_used(self, folder: Path, place: str, extent: str) -> None:
        for name in (".git/.inner", "a/.state", "__pycache__"):
            (folder / name).mkdir(parents=True)
        code, output = run(folder, "--check", "true", "--", "sh", "-c", f"mkdir -p {place}; echo >{place}/f")
        assert code == (0 if extent == "(all)" else 3), output
        assert "not copied: '.git', 'a/.state'\n" in output and extent in output, output

    def test_what_cannot_be_tried_is_told_in_a_line(self, folder: Path) -> None:
        for check, program, code, text in (
            ("false", f"{PYTHON} save.py sync", 2, "without a power cut"),
            ("true", "true", 3, "changed no file"),
            ("true", "false", 3, "the recorded program failed"),
            ("true", "no-such-program", 3, "there is no program 'no-such-program'"),
        ):
            ended, output = run(folder, "--check", check, "--", *shlex.split(program))
            assert (ended, text in output) == (code, True), output


@pytest.mark.linux("strace")
def test_without_strace_one_line_says_what_to_install(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    which = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name, **more: None if name == "strace" else which(name, **more))
    code, output = run(folder, "--check", "true", "--", "true")
    assert code == 3 and "strace is not installed" in output and "apt-get install strace" in output
