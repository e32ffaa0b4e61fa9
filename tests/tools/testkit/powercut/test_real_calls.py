"""The recorder against the kernel: after unusual calls, the recorded files equal the real ones."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.testing import NotSimulated, check_crashes
from shardkv.tools.cli.main import cli
from shardkv.tools.testkit.powercut.disk import Disk, Tree
from shardkv.tools.testkit.powercut.recording import read_recording
from shardkv.tools.testkit.powercut.strace import record, strace_command
from shardkv.tools.testkit.powercut.syscalls import BadTrace

pytestmark = [pytest.mark.system, pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")]
IMPORTS = "import fcntl, mmap, os, socket\nfrom os import *\n"
PWRITEV2 = """import ctypes  # some builds of Python have neither the call nor its flags
RWF_HIPRI, RWF_DSYNC, RWF_SYNC, RWF_APPEND = 1, 2, 4, 16
def pwritev2(f, data, offset, flags):
    vector = (ctypes.c_char_p * 2)(data, len(data))
    assert ctypes.CDLL(None).pwritev2(f, vector, 1, ctypes.c_int64(offset), flags) == len(data)
"""
TMPFILE = "f = open('.', O_TMPFILE | O_RDWR); write(f, b'new'); "
NAME_IT = "link(f'/proc/self/fd/{f}', 'named', src_dir_fd=f, follow_symlinks=True)"
PROGRAMS = {
    "symbolic link": "write(open('soft', O_WRONLY | O_TRUNC), b'new')",
    "link to a directory": "write(open('deep/../new', O_WRONLY | O_CREAT), b'new')",
    "removed link": "rename('soft', 'd/soft'); unlink('deep')",
    "hard link": "write(open('hard', O_WRONLY), b'n')",
    "rename of a hard link": "rename('hard', 'f')",
    "hard link through a symbolic one": "link('soft', 'new', src_dir_fd=open('.', 0), follow_symlinks=True)",
    "scratch file": TMPFILE + "mmap.mmap(f, 3); mkdir('new')",
    "named scratch file": TMPFILE + NAME_IT,
    "reopened descriptor": "write(open(f'/dev/fd/{open(\"f\", 0)}', O_WRONLY), b'n')",
    "pwrite with O_APPEND": "pwrite(open('f', O_WRONLY | O_APPEND), b'new', 0)",
    "F_SETFL": "fcntl.fcntl(f := open('f', O_WRONLY), fcntl.F_SETFL, O_APPEND); write(f, b'new')",
    "F_SETFL off": "fcntl.fcntl(f := open('f', O_WRONLY | O_APPEND), fcntl.F_SETFL, 0); write(f, b'n')",
    "RWF_APPEND": PWRITEV2 + "pwritev2(open('f', O_WRONLY), b'new', 0, RWF_APPEND)",
    "pwritev2 at the position": PWRITEV2 + "pwritev2(f := open('f', O_WRONLY), b'a', -1, RWF_DSYNC); write(f, b'b')",
    "splice out of a file": "splice(f := open('f', O_RDWR), pipe()[1], 2); write(f, b'n')",
    "socket": "socket.socket(socket.AF_UNIX).bind('s'); rename('s', 't'); socket.socket(socket.AF_UNIX).bind('d/s')",
    "removed socket": "socket.socket(socket.AF_UNIX).bind('s'); unlink('s')",
    "renamed current directory": "chdir('d'); rename('../d', '../e'); mkdir('new')",
}


@pytest.fixture
def root(tmp_path, monkeypatch):
    (root := tmp_path / "root").mkdir()
    (root / "d/e").mkdir(parents=True)
    (root / "f").write_text("old")
    (root / "hard").hardlink_to(root / "f")
    (root / "soft").symlink_to("f")
    (root / "deep").symlink_to("d/e")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return root


def disk_after(root, program):
    before, disk, trace = Tree.read(root), Disk(), root.parent / "trace"
    record(trace, [sys.executable, "-IS", "-c", IMPORTS + program], cwd=root)
    for step in read_recording(trace, root, before=before).steps:
        disk.apply_step(step)
    return disk


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_recorded_files_are_the_real_ones(root, name):
    disk_after(root, PROGRAMS[name]).surviving_tree({}).write(copy := root.parent / "copy")
    assert Tree.read(copy).entries == Tree.read(root).entries


@pytest.mark.parametrize("name", ["named scratch file", "scratch file", "socket", "removed socket"])
def test_check_crashes_accepts_them_too(root, name):
    def action():
        subprocess.run([sys.executable, "-IS", "-c", IMPORTS + PROGRAMS[name]], check=True)

    assert "disk states" in check_crashes(action, check=lambda: any(Path().iterdir()), folder=root, kinds="kill")


def test_a_socket_that_a_kill_leaves_behind_is_in_the_state(root):
    def action():
        subprocess.run([sys.executable, "-IS", "-c", IMPORTS + PROGRAMS["removed socket"]], check=True)

    with pytest.raises(AssertionError, match=r"(?s)after a kill.*create s"):
        check_crashes(action, check=lambda: not Path("s").is_socket(), folder=root, kinds="kill")


@pytest.mark.parametrize(
    ("program", "is_durable"),
    [
        ("pwritev2(f, b'new', 0, RWF_DSYNC)", True),
        ("pwritev2(f, b'new', 0, RWF_SYNC)", True),
        ("pwritev2(f, b'new', 0, RWF_HIPRI)", False),
        ("write(f, b'new'); syncfs(f)", True),
        ("write(f, b'new'); syncfs(open('..', 0))", True),
        ("write(f, b'new'); syncfs(open('/proc', 0))", False),
    ],
)
def test_only_what_the_kernel_syncs_is_durable(root, program, is_durable):
    start = PWRITEV2 + "syncfs = ctypes.CDLL(None).syncfs; f = open('f', O_WRONLY)\n"
    assert (not disk_after(root, start + program).loss_units()) == is_durable


@pytest.mark.parametrize(
    ("program", "words"),
    [
        ("r, w = pipe(); write(w, b'n'); splice(r, open('f', O_WRONLY), 1)", "splice"),
        ("symlink('f', 'new'); rename('new', 'soft')", "symbolic link"),
        (TMPFILE + "mmap.mmap(f, 3); " + NAME_IT, "through memory"),
        ("import ctypes; ctypes.CDLL(None).renameat2(-100, b'f', -100, b'd', 2)", "RENAME_EXCHANGE"),
    ],
)
def test_what_is_not_modelled_is_refused_by_name(root, program, words):
    with pytest.raises(BadTrace, match=words):
        disk_after(root, program)


def test_a_socket_that_the_folder_has_already_is_refused(root):
    os.mknod(root / "s", 0o140600)
    with pytest.raises(NotSimulated, match="is a socket"):
        check_crashes(print, check=print, folder=root)


def test_strace_may_lack_a_call():
    """Newer processors have no `open`."""
    (wanted,) = (word for word in strace_command(Path("trace"), ["true"]) if word.startswith("trace="))
    assert "?open" in wanted.removeprefix("trace=").split(",")


def powercut(check, program):
    done = CliRunner().invoke(cli, ["powercut", "--jobs", "1", "--check", check, "--", "sh", "-c", program])
    return done.exit_code, done.output


@pytest.mark.parametrize("link", ["soft", "hard"])
def test_the_command_finds_a_write_through_a_link(root, monkeypatch, link):
    monkeypatch.chdir(root)
    code, output = powercut("grep -q -e old -e new f soft", f"echo new > {link}")
    assert code == 1 and "are wrong" in output, output


def test_the_command_knows_what_was_printed_to_dev_stdout(root, monkeypatch):
    monkeypatch.chdir(root)
    code, output = powercut("""sh -c 'test -z "$(cat)" || test -e new'""", ": > new; echo saved > /dev/stdout")
    assert code == 1 and "printed by then: saved" in output, output


def test_the_command_names_a_change_that_its_recording_lacks(root, monkeypatch):
    monkeypatch.chdir(root)
    code, output = powercut("true", f": > new; {sys.executable} -IS -c 'import os; os.mknod(\"unseen\")'")
    assert code == 3 and "not tried: the changes of 'unseen'" in output, output
