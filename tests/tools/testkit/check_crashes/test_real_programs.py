"""`check_crashes` with what real programs and tests do: subtests, `sys.exit`, pruning, long computations and
packages."""

import importlib
import os
import shutil
import signal
import subprocess
import sys
import unittest
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from shardkv.testing import NotSimulated, check_crashes
from shardkv.tools.testkit.check_crashes.functions import call_user_function
from shardkv.tools.testkit.check_crashes.strace_parser import TraceParser
from tests.tools.testkit.check_crashes.corpus import NEW, OLD, put, save_and_load_case

pytestmark = pytest.mark.system
overwrite, read = Path("f").write_text, Path("f").read_text


@pytest.mark.parametrize("has_folder", [True, False])
def test_a_failed_subtest_fails_the_check_and_a_skipped_one_does_not(sweep, subtests, has_folder):
    sweep = sweep if has_folder else partial(sweep, folder=None)

    class Case(unittest.TestCase):
        def runTest(self):
            with pytest.raises(AssertionError, match="after a power cut"):
                sweep(*save_and_load_case(overwrite)[:2], lambda: check(self.subTest))

    def check(subtest):
        with subtest("skipped"):
            pytest.skip("only this one")
        with (
            suppress(AssertionError),
            subtest("contents"),
        ):  # a subtest does not raise, so nothing can catch its failure
            assert read() in (OLD, NEW)

    result = Case().run(unittest.TestResult())
    assert (result.failures, result.errors) == ([], [])
    with pytest.raises(AssertionError, match="after a power cut"):
        sweep(*save_and_load_case(overwrite)[:2], lambda: check(subtests.test))


@pytest.mark.parametrize("has_folder", [True, False])
def test_exit_code_zero_ends_only_its_function(sweep, folder, has_folder):
    def save(text, code=0):
        put("f", text)
        sys.exit(code)

    def check(returned):
        assert read() in ([NEW] if returned else [OLD, NEW])
        sys.exit()

    options = {"folder": folder if has_folder else None, "runs": 100}
    summary = sweep(*save_and_load_case(save)[:2], check, **options)
    assert "exit" not in summary
    with pytest.raises(AssertionError, match="after a power cut"):
        sweep(lambda: save(OLD), lambda: (overwrite(NEW), sys.exit(0)), check, **options)


def verify():
    sys.exit(0 if read() in (OLD, NEW) else 1)


def asserts_afterwards():
    verify()
    assert read() == NEW


def verifies_each():
    for _ in "ab":
        verify()


def verifies_last(returned=True):
    with Path(os.devnull).open():
        if returned:
            verify()
        else:
            read()


def cleans_up():
    try:
        sys.exit(verify())
    finally:
        read()


def asserts_after_a_handler():
    try:
        Path("missing").read_text()
    except OSError:
        verify()
    for name in "f":
        assert Path(name).read_text() == NEW
        assert Path(name).stat().st_size


def asserts_in_else():
    try:
        verify()
    except OSError:
        pass
    else:
        assert read() == NEW


def returns_early(returned=True):
    if returned:
        verify()
        return True
    return read() == OLD


def exits_itself(returned=False):
    if not returned:
        exit(0)
    assert read() == NEW


def asserts_the_result():
    assert verify() == 1


async def awaits_last():
    async def main():
        verify()

    await main()


@pytest.mark.parametrize(
    ("check", "cut_short_in"),
    [
        (asserts_afterwards, "asserts_afterwards"),
        (lambda: asserts_afterwards(), "asserts_afterwards"),
        (lambda: verify() == 1, "<lambda>"),
        (verifies_each, "verifies_each"),
        (asserts_after_a_handler, "asserts_after_a_handler"),
        (asserts_in_else, "asserts_in_else"),
        (asserts_the_result, "asserts_the_result"),
        (lambda: pytest.fail(verify()), "<lambda>"),
        (lambda: verify(), None),
        (lambda: read() and verify(), None),
        (cleans_up, None),
        (returns_early, None),
        (exits_itself, None),
        (verifies_last, None),
        (lambda: trio.run(awaits_last), None),
    ],
)
def test_an_exit_is_a_doubt_only_if_it_skips_code(tmp_path, monkeypatch, check, cut_short_in):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", None)  # `exit` closes it
    Path("f").write_text(OLD)
    line = call_user_function(None, check).cut_short
    assert (line and line.code.co_name) == cut_short_in


@pytest.mark.parametrize("has_folder", [True, False])
def test_a_check_that_an_exit_cuts_short_is_refused(sweep, folder, has_folder):
    case, options = save_and_load_case(partial(put, "f"))[:2], {"folder": folder if has_folder else None, "runs": 2}
    with pytest.raises(NotSimulated, match=r"\(asserts_afterwards\) has ended the check.*pytest.raises.*strict=False"):
        sweep(*case, asserts_afterwards, **options)
    with pytest.warns(UserWarning, match="the rest of the check did not run"):
        sweep(*case, asserts_afterwards, strict=False, **options)


def test_other_exit_codes_fail_and_a_fork_of_the_program_really_exits(sweep):
    def save(text):
        if not (pid := os.fork()):
            sys.exit(0)
        assert os.waitpid(pid, 0)[1] == 0
        put("f", text)

    with pytest.raises(RuntimeError, match="SystemExit: 3"):
        sweep(*save_and_load_case(lambda _: sys.exit(3)))
    assert "interrupt: all" in sweep(*save_and_load_case(save), kinds="interrupt", runs=20)
    with pytest.raises(AssertionError, match="after a power cut: SystemExit: 1"):
        sweep(*save_and_load_case(overwrite)[:2], lambda: sys.exit(read() not in (OLD, NEW) and 1))


def test_a_recovery_that_exits_is_followed_by_the_check(sweep):
    with pytest.raises(AssertionError, match="after a power cut"):
        sweep(*save_and_load_case(overwrite), recover=sys.exit)


@pytest.mark.parametrize("victim", ["", "/folder/d"])
def test_the_files_come_back_even_if_the_action_deletes_them_where_they_are_kept(sweep, folder, victim):
    def look():
        return {path: (path.lstat().st_mode, path.is_dir() or path.read_text()) for path in folder.parent.rglob("*")}

    (folder / "d").mkdir(0o750)
    (folder / "d/notes").write_text("the only copy")
    (folder / "link").symlink_to("d/notes")
    before = look()
    with pytest.raises(NotSimulated, match="removed"):
        sweep(None, lambda: (overwrite(NEW), shutil.rmtree(f"{folder}.before-crashes{victim}")), read)
    assert look() == before


def test_the_folder_comes_back_after_sigterm(sweep, folder, tmp_path):
    put(folder / "f", OLD)
    code = (
        "import os, signal, sys; from shardkv.tools.testkit.check_crashes.entry import check_crashes; test = os.getpid();"
        "check_crashes(lambda: (os.remove('f'), os.kill(test, 15), signal.pause()), check=lambda: 0, folder=sys.argv[1])"
    )
    assert subprocess.run([sys.executable, "-c", code, folder], capture_output=True).returncode == -signal.SIGTERM
    assert (folder / "f").read_text() == OLD and not Path(f"{folder}.before-crashes").exists()


def test_the_program_has_the_default_action_for_sigterm(sweep):
    old = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        sweep(None, lambda: overwrite(NEW), lambda: bool(read()) and signal.getsignal(15) is signal.SIG_DFL, runs=1)
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    finally:
        signal.signal(signal.SIGTERM, old)


@pytest.mark.parametrize("place", ["site-packages", "src"])
def test_only_lines_with_file_calls_are_marked_also_in_installed_packages(sweep, tmp_path, monkeypatch, place):
    (home := tmp_path / place).mkdir()
    text = "def save():\n    for n in range(600):\n" + "        abs(n)\n" * 20 + "    open('f', 'w').close()\n"
    (home / "keeper.py").write_text(text)
    monkeypatch.syspath_prepend(home)
    keeper, lengths, real = importlib.import_module("keeper"), [], TraceParser.read
    del sys.modules["keeper"]
    monkeypatch.setattr(
        TraceParser, "read", lambda self, trace: (real(self, trace), lengths.append(len(self.positions)))
    )
    with pytest.raises(AssertionError, match=r"truncate f .* keeper.py:23 \(save\)") as raised:
        sweep(lambda: overwrite(OLD), lambda: keeper.save(), lambda returned: returned or read() == OLD)
    assert ("(save), from test_real_programs.py" in str(raised.value)) == (place == "site-packages")
    assert lengths[0] < 100


@pytest.mark.parametrize(("renames", "words"), [(True, "A kill was not tried"), (False, "not survive a kill either")])
def test_without_a_folder_a_failure_says_how_to_try_a_kill(folder, renames, words):
    def rename(text):
        Path("new").write_text(text)
        os.replace("new", "f")

    setup, action, check = save_and_load_case(rename if renames else overwrite)
    with pytest.raises(AssertionError, match=rf'{words}.*kinds="kill"'):
        check_crashes(action, setup=setup, check=check)


@pytest.mark.parametrize("kind", ["crash", "kill"])
def test_each_state_has_the_modes_of_its_moment(sweep, kind):
    def with_mode():
        os.close(os.open("new", os.O_WRONLY | os.O_CREAT, 0o600))

    def with_umask():
        os.umask(0o077)
        Path("new").touch()

    def too_late():
        os.umask(0o022)
        Path("new").touch()
        Path("new").chmod(0o600)

    def check():
        return all(path.stat().st_mode & 0o777 == 0o600 for path in Path().iterdir())

    for create in (with_mode, with_umask):
        assert "all " in sweep(None, lambda create=create: (create(), os.replace("new", "f")), check, kinds=kind)
    with pytest.raises(AssertionError, match="the check fails after"):
        sweep(None, too_late, check, kinds=kind)


def test_a_mode_that_the_recording_lacks_comes_from_the_real_file(sweep, monkeypatch):
    monkeypatch.setattr(TraceParser, "_on_fchmod", lambda *_: None)

    def action():
        os.fchmod(os.open("f", os.O_WRONLY | os.O_CREAT, 0o400), 0o600)

    assert "not tried: the modes of files" in sweep(
        None, action, lambda returned: not returned or Path("f").stat().st_mode & 0o777 == 0o600, kinds="kill"
    )


def test_an_inherited_setgid_bit_does_not_hide_a_late_chmod(sweep, tmp_path):
    def action():
        os.mkdir("directory")
        os.close(os.open("f", os.O_WRONLY | os.O_CREAT, 0o400))
        os.chmod("f", 0o600)

    def check():
        return not Path("f").exists() or Path("f").stat().st_mode & 0o777 == 0o600

    (parent := tmp_path / "shared").mkdir()
    parent.chmod(0o2755)
    (parent / "data").mkdir()
    with pytest.raises(AssertionError, match="the check fails after"):
        sweep(None, action, check, folder=parent / "data", kinds="kill")


def test_a_file_keeps_the_time_that_setup_gave_it(sweep):
    def save(text):
        Path("new").write_text(text)
        os.utime("new", (len(text), len(text)))
        os.replace("new", "f")

    assert "all " in sweep(
        *save_and_load_case(save)[:2], lambda: Path("f").stat().st_mtime == len(read()), kinds="kill"
    )


def test_an_action_that_ends_its_process_gets_advice(sweep):
    with pytest.raises(RuntimeError, match=r"the action did not return.*os\._exit"):
        sweep(None, lambda: os._exit(0), read)


def test_lines_are_named_while_a_debugger_or_coverage_traces(sweep):
    def save(text):
        Path("other").touch()
        overwrite(text)

    old = sys.gettrace()
    sys.settrace(old or (lambda *_: None))
    try:
        with pytest.raises(AssertionError, match=rf"truncate f .*:{save.__code__.co_firstlineno + 2} \(save\)"):
            sweep(*save_and_load_case(save), kinds="kill")
    finally:
        sys.settrace(old)
