"""`check_crashes(..., kinds=)`: a kill, Ctrl-C and a full disk."""

import asyncio
import ctypes
import errno
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from shardkv.testing import NotSimulated
from shardkv.tools.testkit.check_crashes import injector, seccomp
from tests.tools.testkit.check_crashes.corpus import NEW, OLD, put, save_and_load_case, sync

pytestmark = pytest.mark.system
ALL = ("crash", "kill", "interrupt", "disk-full")
read = Path("f").read_text


@pytest.fixture
def sweep(sweep):
    return partial(sweep, runs=100)


def found(words=""):
    return pytest.raises(AssertionError, match=f"(?s)the check fails after {words}")


def overwrite(text):
    with open("f", "w") as file:
        file.write(text)


def rename(text):
    Path("f.new").write_text(text)
    os.replace("f.new", "f")


def rename_in_finally(text):
    try:
        Path("f.new").write_text(text)
    finally:
        os.replace("f.new", "f")


def test_a_correct_save_survives_all_kinds_and_each_has_its_line_in_the_summary(sweep):
    assert sweep(*save_and_load_case(partial(put, "f")), kinds=ALL).splitlines() == [
        "crash: all 10 disk states; left out: a kill and a restart, and then a power cut",
        "kill: all 5 disk states",
        "interrupt: all 12 runs",
        "disk-full: all 11 runs",
    ]


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("kill", r"a kill.*truncate f .*test_kinds.py:{0} \(overwrite\)\n +-- kill --"),
        ("interrupt", r"an interrupt.*SIGINT arrives during open f, at test_kinds.py:{0} .*raise KeyboardInterrupt"),
        ("disk-full", r"a full disk.*write f \(900 bytes\) fails with ENOSPC, .* at test_kinds.py:{0} .*raise OSError"),
    ],
)
def test_an_overwrite_fails_with_its_call_and_line_and_a_rename_passes(sweep, kind, words):
    with found(words.format(overwrite.__code__.co_firstlineno + 1)):
        sweep(*save_and_load_case(overwrite), kinds=kind)
    assert sweep(*save_and_load_case(rename), kinds=kind).startswith(f"{kind}: all ")


@pytest.mark.parametrize("kind", ["interrupt", "disk-full"])
def test_the_handlers_of_the_program_run(sweep, kind):
    with found(rf".*-- {kind}: .*rename f.new -> f +test_kinds.py:{rename_in_finally.__code__.co_firstlineno + 4}"):
        sweep(*save_and_load_case(rename_in_finally), kinds=["kill", kind])


def test_a_failed_power_cut_says_whether_the_program_survives_a_kill(sweep):
    with found(r'a power cut.*survives a kill \(all 5 disk states\).*kinds="kill"'):
        sweep(*save_and_load_case(rename))
    with found("a power cut.*does not survive a kill"):
        sweep(*save_and_load_case(overwrite))


def test_a_kill_cuts_a_write_at_the_page_boundaries_of_the_file(sweep):
    def append():
        with open("f", "ab", 0) as file:
            file.write(b"n" * 9000)

    case = lambda: overwrite(OLD), append
    assert sweep(*case, lambda: len(read()) in (700, 4096, 8192, 9700), kinds="kill") == "kill: all 5 disk states"
    with found(r"a kill.*TORN  write f \(7492 of 9000 bytes at 700\)"):
        sweep(*case, lambda: len(read()) != 8192, kinds="kill")


def deferring(text):
    caught = []
    old = signal.signal(signal.SIGINT, lambda *_: caught.append(1))
    overwrite(text)
    signal.signal(signal.SIGINT, old)
    if caught:
        raise KeyboardInterrupt


def blocking(text):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    overwrite(text)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def in_a_thread(text):
    (thread := threading.Thread(target=overwrite, args=[text])).start()
    thread.join()


async def on_asyncio(text):
    await asyncio.sleep(0)
    overwrite(text)  # Ctrl-C only cancels the task
    await asyncio.sleep(0)


async def in_a_thread_of_trio(text):
    await trio.to_thread.run_sync(overwrite, text)


@pytest.mark.parametrize("save", [deferring, blocking, in_a_thread, on_asyncio, in_a_thread_of_trio])
def test_a_program_that_puts_ctrl_c_off_may_write_in_place(sweep, save):
    assert re.match("interrupt: (all )?5 runs", sweep(*save_and_load_case(save), kinds="interrupt"))


def test_ctrl_c_arrives_although_the_test_ignores_it_and_may_end_the_process(sweep):
    def dying(text):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        overwrite(text)

    old = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with found("an interrupt.*raise KeyboardInterrupt"):
            sweep(*save_and_load_case(overwrite), kinds="interrupt")
    finally:
        signal.signal(signal.SIGINT, old)
    with found("an interrupt.*the process ends"):
        sweep(*save_and_load_case(dying), kinds="interrupt")


def by_a_child(text):
    subprocess.run(["sh", "-c", f"printf {text} > f.new; mv f.new f"], check=True)


def by_c_code(text):
    libc = ctypes.CDLL(None)
    libc.write(libc.creat(b"f.new", 0o644), text.encode(), len(text))
    os.replace("f.new", "f")


def by_a_pool(text):
    ThreadPoolExecutor().submit(rename_in_finally, text).result()


@pytest.mark.parametrize("save", [by_a_child, by_c_code, by_a_pool])
def test_the_disk_is_also_full_for_children_c_code_and_threads(sweep, save):
    with found("a full disk.*write f.new .* at test_kinds.py"):
        sweep(*save_and_load_case(save), kinds="disk-full")


@pytest.mark.parametrize("write", [os.write, lambda fd, data: os.pwritev(fd, [data[:9], data[9:]], 0)])
def test_an_ignored_short_write_is_found(sweep, write):
    def save(text):
        write(fd := os.open("f.new", os.O_WRONLY | os.O_CREAT), text.encode())
        os.fsync(fd)
        os.replace("f.new", "f")

    with found("a full disk.*stores only 450") as raised:
        sweep(*save_and_load_case(save), kinds="disk-full")
    assert Path(re.search("that folder: (.*)", str(raised.value))[1], "f").read_text() == NEW[:450]


def test_short_writes_that_cannot_be_made_are_not_called_all(sweep, monkeypatch):
    def forbidden(_):
        raise PermissionError(errno.EPERM, "no")

    monkeypatch.setattr(seccomp.InterceptedCall, "duplicate_fd", forbidden)
    assert (
        sweep(*save_and_load_case(rename), kinds="disk-full")
        == f"disk-full: 4 runs; not tried: {injector.GAP_SHORT_WRITES}"
    )


@pytest.mark.parametrize("step", ["mkdir", "create", "write", "fsync"])
def test_a_swallowed_error_is_found_and_the_report_says_what_returned_means(sweep, step):
    def action(acknowledge):
        steps = {"mkdir": Path("d").mkdir, "create": Path("f").touch, "write": lambda: overwrite("1")}
        for name, function in {**steps, "fsync": lambda: sync("f")}.items():
            try:
                function()
            except OSError as error:
                acknowledge((name, error.errno))
        acknowledge("end")

    def check(returned, acknowledged):
        Path("the check has space").write_text("1")
        return not returned or (step, errno.ENOSPC) not in acknowledged[:1]

    with found(f"a full disk.*-- disk-full: {step} .*raise them in the action, or use `acknowledge`"):
        sweep(None, action, check, kinds="disk-full")


def test_a_disk_that_stays_full_also_fails_the_handler(sweep):
    def save(text):
        try:
            overwrite(text)
        except OSError:
            overwrite(OLD)
            raise

    with found("a full disk.*all later calls"):
        sweep(*save_and_load_case(save), kinds="disk-full")


def test_a_program_that_goes_on_behind_half_a_record_is_found(sweep):
    def action(acknowledge):
        for letter in "ab":
            with suppress(OSError):
                with open("f", "ab", 0) as file:
                    record = f"{letter * 9}\n".encode()
                    while record:
                        record = record[file.write(record) :]
                acknowledge(letter * 9)

    with found("a full disk.*the next write fails once"):
        sweep(Path("f").touch, action, lambda returned, saved: set(saved) <= set(read().split()), kinds="disk-full")


@pytest.mark.parametrize("kind", ALL[1:])
def test_a_recovery_gets_the_same_kind_of_fault(sweep, kind):
    def recover(is_right):
        if Path("log").exists():
            text = Path("log").read_text()
            if not is_right:
                Path("log").unlink()
            rename(text)
            Path("log").unlink(missing_ok=True)

    def action(acknowledge):
        Path("draft").write_text(NEW)
        os.replace("draft", "log")
        acknowledge(1)
        Path("done").touch()

    case = lambda: overwrite(OLD), action, lambda returned, saved: read() in ([NEW] if saved else [OLD, NEW])
    assert "recoveries" in sweep(*case, recover=partial(recover, True), kinds=kind, runs=20)
    with found(".*in the recovery.*remove log"):
        sweep(*case, recover=partial(recover, False), kinds=kind)


def test_a_kind_that_never_strikes_is_refused(sweep):
    with pytest.raises(NotSimulated, match='"disk-full" never struck'):
        sweep(Path("f").touch, lambda: os.rename("f", "g"), lambda: bool(os.listdir()), kinds=["kill", "disk-full"])


def test_only_runs_whose_fault_struck_count(sweep):
    reading, writing = os.pipe()
    os.write(writing, b"1" + b"0" * 99)

    def save():
        rename(NEW)
        if os.read(reading, 1) == b"1":
            Path("only in the first run").mkdir()

    summary = sweep(lambda: rename(OLD), save, lambda: read() in (OLD, NEW), kinds="disk-full")
    assert summary == "disk-full: 7 runs; not tried: some calls, because the file calls differ from run to run"
    os.close(reading), os.close(writing)


def test_runs_bounds_each_kind(sweep):
    lines = sweep(*save_and_load_case(partial(put, "f")), kinds=ALL, runs=2).splitlines()
    assert [line.partition(" of 2 ")[0] for line in lines] == [f"{kind}: a sample" for kind in ALL]


@pytest.mark.parametrize("kind", ["interrupt", "disk-full"])
def test_the_first_change_outside_of_the_folder_stops_the_runs(sweep, tmp_path, kind):
    def save(text):
        try:
            rename(text)
        except BaseException:  # tidy: the program under test
            tempfile.mkstemp()  # this is no such change
            with (tmp_path / "errors").open("a") as log:
                log.write("!")
            raise

    with pytest.raises(NotSimulated, match=f"wrote .*errors after a fault .{kind}: "):
        sweep(*save_and_load_case(save), kinds=kind)
    assert (tmp_path / "errors").read_text() == "!" and not list((tmp_path / "temporary").iterdir())


def test_a_program_that_never_ends_after_a_fault_fails(sweep, monkeypatch):
    def save(text):
        try:
            rename(text)
        except OSError:
            threading.Event().wait()

    real = injector.Injector.open

    def impatient(self, stack):  # only a run with a fault may time out
        real(self, stack)
        sys._getframe(1).f_locals["self"].timeout_s = 3 if self.fault else 60

    monkeypatch.setattr(injector.Injector, "open", impatient)
    with found("a full disk: the action hangs.*create f.new fails"):
        sweep(*save_and_load_case(save), kinds="disk-full")
