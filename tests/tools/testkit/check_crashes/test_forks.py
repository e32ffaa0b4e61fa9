"""`check_crashes(..., folder=)`: its forks, its guards, and the user's folder."""

import asyncio
import ctypes
import functools
import logging.handlers
import multiprocessing.forkserver
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from types import FunctionType, ModuleType
from unittest import mock

import pytest
import trio
from hypothesis.errors import UnsatisfiedAssumption

from shardkv.testing import NotSimulated
from shardkv.tools.testkit.check_crashes import folder as folders
from tests.support.lazy_modules import LAZY_IMPORTS, lazy_program
from tests.tools.testkit.check_crashes.corpus import NEW, OLD, put, save_and_load_case, sync

pytestmark = pytest.mark.system
good, bad, read = functools.partial(put, "f"), Path("f").write_text, Path("f").read_text
DONE, CACHE = [], {}


def found(words=""):
    return pytest.raises(AssertionError, match=f"(?s)after a power cut.*{words}")


def refused(words):
    return pytest.raises(NotSimulated, match=words)


def test_the_report_has_the_lines_of_c_code_threads_and_children_and_a_copy(sweep):
    def in_thread():
        Path("t").mkdir()

    def action():
        ctypes.CDLL(None).mkdir(b"c", 0o755)
        ThreadPoolExecutor().submit(in_thread).result()
        subprocess.run("echo 1 > f", shell=True, check=True)

    n = action.__code__.co_firstlineno
    with found(rf"create c +\S+:{n + 1} .*create t +\S+:{n - 2} .*LOST  create f +\S+:{n + 3} .*one order") as raised:
        sweep(Path("old").touch, action, lambda returned: not returned or read() is not None)
    assert isinstance(raised.value.__cause__, FileNotFoundError)
    copy = Path(re.search("a copy of that folder: (.*)", str(raised.value))[1])
    assert (copy / "old").exists() and not (copy / "f").exists()


def test_a_call_that_a_thread_makes_outside_of_the_users_code_has_no_line(sweep):
    def in_thread():
        Path("t").mkdir()

    def action():
        Path("m").mkdir()
        with ThreadPoolExecutor(1) as pool:
            for work in Path("before").mkdir, in_thread, Path("after").mkdir:
                pool.submit(work).result()

    with found(r"create before\n.*create t +\S+ \(in_thread\)\n.*create after\n"):
        sweep(None, action, lambda returned: not returned or Path("after").exists())


def test_the_check_gets_what_was_acknowledged_before_the_cut(sweep):
    def action(is_early, acknowledge):
        for name in "ab":
            steps = [functools.partial(sync, "."), functools.partial(acknowledge, (name, b"\xff"))]
            Path(name).touch()
            for step in reversed(steps) if is_early else steps:
                step()

    def check(returned, acknowledged):
        assert all(Path(name).exists() and data == b"\xff" for name, data in acknowledged)
        assert len(acknowledged) == 2 or not returned

    assert sweep(None, functools.partial(action, False), check) == "all 6 disk states"
    with found(r"LOST  create a.*acknowledge \('a'"):
        sweep(None, functools.partial(action, True), check)
    with refused("does not take the values"):
        sweep(None, functools.partial(action, True), lambda returned, acknowledged=(): None)
    with refused("acknowledged nothing"):
        sweep(None, lambda: bad(NEW), check)
    with pytest.raises(TypeError, match="acknowledge takes numbers"):
        sweep(None, lambda acknowledge: acknowledge(Path()), check)


def test_defaults_and_the_arguments_of_decorators_stay(sweep):
    def check(returned=None, text=NEW):
        assert returned is True and read() == text

    for action in (lambda text=NEW: good(text), mock.patch("os.getlogin")(lambda _: good(NEW))):
        assert sweep(None, action, check, runs=1).startswith("a sample of 1 disk state;")


def test_a_recovery_is_crashed_too(sweep):
    def recover(*steps):
        for step in steps if Path("log").exists() else ():
            step()
            sync(".")

    case = None, lambda: (Path("log").touch(), sync(".")), lambda returned: Path("f").exists() or not returned
    steps = Path("f").touch, Path("log").unlink
    assert (
        sweep(*case, recover=lambda: recover(*steps), runs=30) == "all 7 disk states, with crashes in 3 of 3 recoveries"
    )
    with found("create log.*in the recovery.*remove log"):
        sweep(*case, recover=lambda: recover(*steps[::-1]))


class Model:
    shared = []  # noqa: RUF012

    def __init__(self):
        self.done = []

    def check(self):
        return read().startswith("".join(self.done + self.shared))


def by_a_helper():
    return read().startswith("".join(DONE))


def ways_to_remember():
    done, model, event, spy = [], Model(), threading.Event(), mock.Mock()
    in_another_module = FunctionType(by_a_helper.__code__, {"__name__": "ledger", "DONE": done, "read": read})
    return {
        "module": (done.append, lambda: in_another_module() is True),
        "closure": (done.append, lambda: all(read() == one for one in done)),
        "default": (done.append, lambda done=done: not done or bool(read())),
        "partial": (done.append, functools.partial(lambda one: not one or bool(read()), done)),
        "global": (DONE.append, lambda: all(read() for _ in "a" if DONE)),
        "helper": (DONE.append, lambda: by_a_helper() is True),
        "method": (model.done.append, model.check),
        "class": (Model.shared.append, model.check),
        "event": (lambda _: event.set(), lambda: not event.is_set() or bool(read())),
        "mock": (spy, lambda: not spy.called or bool(read())),
    }


@pytest.mark.parametrize("way", ways_to_remember())
def test_a_variable_that_only_the_action_fills_is_refused(sweep, way):
    remember, check = ways_to_remember()[way]
    with refused("the check uses `.*acknowledge"):
        sweep(None, lambda: (bad(NEW), remember(NEW)), check)


def test_without_strict_a_doubt_is_a_warning(sweep):
    with pytest.warns(UserWarning, match="`DONE`"):
        sweep(None, lambda: (bad(NEW), DONE.append(NEW)), by_a_helper, strict=False, runs=1)


def test_a_check_that_collects_its_problems_gets_a_warning(sweep):
    problems = []
    with pytest.warns(UserWarning, match="the check changes `problems`"):
        sweep(*save_and_load_case(bad)[:2], lambda: read() == NEW or problems.append(1))


def through_a_cache():
    return CACHE.setdefault("f", read())


def test_caches_hide_no_loss(sweep, folder):
    put(folder / "f", OLD)
    (load := functools.cache((folder / "f").read_text))()
    with found():
        sweep(*save_and_load_case(bad, load, durable=False))
    with found():
        sweep(lambda: bad(OLD), lambda: (bad(NEW), through_a_cache()), lambda: through_a_cache() in (OLD, NEW))


def test_a_check_must_look_at_the_folder_but_need_not_read(sweep):
    with refused("never looked"):
        sweep(*save_and_load_case(good)[:2], lambda: True, runs=2)
    for check in (lambda: not Path("g").exists(), lambda: "f" in os.listdir(), lambda done: done or Path("f").exists()):
        assert "opened no file that the action wrote" in sweep(*save_and_load_case(good)[:2], check, runs=2)


def test_changes_outside_of_the_folder_are_refused(sweep, tmp_path):
    other, (one, two) = tmp_path / "other", socket.socketpair()
    with one, two, closing(sqlite3.connect(tmp_path / "db")) as db:
        for words, escape in {
            "action wrote .*other": lambda: put(other, ""),
            "removed .*other": other.unlink,
            "wrote .*db": lambda: db.execute("create table t(v)"),
            "socket": lambda: one.send(b"1"),
            "renamed": lambda: subprocess.run(["mv", "f", other], check=True),
        }.items():
            with refused(words):
                sweep(None, lambda escape=escape: (good(NEW), escape()), lambda: bool(read()))
    with refused("check wrote"):
        sweep(*save_and_load_case(good, lambda: put(other, "") or read()))


@pytest.mark.parametrize("origin", ["test", "action", "stream"])
def test_a_log_outside_of_the_folder_is_no_change(sweep, tmp_path, origin):
    log, path = logging.Logger("app"), tmp_path / "link" / "log"
    path.parent.symlink_to(tmp_path)

    def save(text):
        if origin == "action":
            log.addHandler(logging.handlers.RotatingFileHandler(path, maxBytes=1, backupCount=2))
        elif origin == "stream":
            log.addHandler(logging.StreamHandler(path.open("a")))
        log.error("saving")
        good(text)

    with closing(logging.FileHandler(tmp_path / "log of the test")) as handler:
        if origin == "test":
            log.addHandler(handler)
        sweep(*save_and_load_case(save), kinds=["crash", "kill", "interrupt"], runs=3)
        with refused("wrote .*other"):
            sweep(None, lambda: (save(NEW), put(tmp_path / "other", "")), lambda: bool(read()))


def test_a_write_that_the_recording_lacks_is_refused(sweep):
    def action():
        reading, writing = os.pipe()
        os.write(writing, b"1")
        sizes = ctypes.c_size_t(1), 0
        ctypes.CDLL(None).splice(reading, None, os.open("f", os.O_WRONLY | os.O_CREAT), None, *sizes)

    with refused("not as the recording says"):
        sweep(None, action, read)
    with refused("changed no file"):
        sweep(lambda: good(OLD), read, read)


def test_the_semaphores_of_a_process_pool_are_no_change_and_are_removed(sweep):
    context, locks = multiprocessing.get_context("spawn"), []

    def action(acknowledge):
        locks.append(context.Lock())
        acknowledge(f"/dev/shm/sem.{locks[0]._semlock.name[1:]}")
        with ProcessPoolExecutor(1, mp_context=context) as pool:
            good(pool.submit(str, NEW).result())

    def check(returned, acknowledged):
        assert read() in (OLD, NEW) and not any(map(os.path.exists, acknowledged))

    sweep(lambda: good(OLD), action, check, runs=2)


def test_a_folder_that_cannot_be_borrowed_is_refused(sweep, folder, monkeypatch):
    with (folder / "f").open("w") as file, refused("is open in the test"):
        file.truncate(17 << 20)
        sweep(*save_and_load_case(good))
    with refused("over 16 MiB"):
        sweep(*save_and_load_case(good))
    os.mkfifo(folder / "a")
    with refused("not a file"):
        sweep(*save_and_load_case(good))
    monkeypatch.setitem(sys.modules, "my_app", module := ModuleType("my_app"))
    module.__file__ = str(folder / "my_app.py")
    with refused("my_app"):
        sweep(*save_and_load_case(good))
    with pytest.raises(ValueError, match="a directory that exists"):
        sweep(*save_and_load_case(good), folder=folder / "missing")


def test_states_have_the_links_modes_and_times_of_a_fixture(sweep, folder, tmp_path):
    def check():
        assert Path("hard").samefile("f") and Path("soft").read_text() == read()
        assert (Path("f").stat().st_mode & 0o777, Path("old").stat().st_mtime) == (0o751, 5)

    (folder / "f").touch(0o751)
    (folder / "old").touch()
    os.utime(folder / "old", (5, 5))
    (folder / "hard").hardlink_to(folder / "f")
    (folder / "soft").symlink_to("f")
    (link := tmp_path / "link").symlink_to(folder)
    assert sweep(None, lambda: (link / "soft").write_text("1"), check, folder=link) == "all 6 disk states"


def test_the_folder_comes_back_after_ctrl_c_even_if_it_is_pressed_again(sweep, folder, tmp_path, monkeypatch):
    def look():
        return {path: (path.stat().st_ino, path.is_dir() or path.read_text()) for path in tmp_path.rglob("*")}

    def interrupted(path):
        if path.exists():
            signal.raise_signal(signal.SIGINT)
        remove(path)

    put(folder / "f", OLD)
    before, test, remove = look(), os.getpid(), folders._remove
    monkeypatch.setattr(folders, "_remove", interrupted)
    old = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            sweep(None, lambda: (bad(NEW), os.kill(test, signal.SIGINT), signal.pause()), read)
    finally:
        signal.signal(signal.SIGINT, old)
    assert look() == before


def test_after_a_kill_the_next_call_says_where_the_files_are(sweep, folder, tmp_path):
    put(folder / "f", OLD)
    code = (
        "import os, signal, sys; from shardkv.tools.testkit.check_crashes.entry import check_crashes; test = os.getpid();"
        "check_crashes(lambda: (os.remove('f'), os.kill(test, 9), signal.pause()), check=lambda: 0, folder=sys.argv[1])"
    )
    env = {**os.environ, "TMPDIR": str(tmp_path / "temporary")}
    assert subprocess.run([sys.executable, "-c", code, folder], capture_output=True, env=env).returncode == -9
    with refused("was killed") as raised:
        sweep(*save_and_load_case(good))
    assert Path(re.search("Your files are in (.*?):", str(raised.value))[1], "f").read_text() == OLD


def test_daemons_and_busy_threads_end_with_the_action(sweep):
    def busy():
        with Path("log").open("wb", 0) as log:
            for _ in range(5000):
                log.write(b"1")

    def action():
        DONE.append(daemon := subprocess.Popen(["sleep", "300"], start_new_session=True))
        threading.Thread(target=busy).start()
        good(str(daemon.pid))

    with pytest.warns(UserWarning, match="a child process still runs"):
        assert "one order" in sweep(
            None, action, lambda: not Path("/proc", read(), "exe").exists(), runs=1, strict=False
        )


async def on_trio(text):
    await trio.to_thread.run_sync(good, text)


async def on_asyncio(text):
    await asyncio.to_thread(good, text)


@pytest.mark.parametrize("save", [on_trio, on_asyncio])
def test_async_tests_can_check_async_functions(sweep, save):
    async def main(to_thread):
        await to_thread(int)
        summary = sweep(*save_and_load_case(save), runs=2)
        return await to_thread(str, summary)

    assert trio.run(main, trio.to_thread.run_sync) == asyncio.run(main(asyncio.to_thread)) != ""


@pytest.mark.parametrize("kind", [pytest.skip.Exception, UnsatisfiedAssumption, FileExistsError])
def test_an_exception_keeps_its_class(sweep, kind):
    def fail(*_):
        raise kind("why")

    with pytest.raises(kind):
        sweep(*(save_and_load_case(fail) if kind is FileExistsError else save_and_load_case(good, fail)))


@pytest.mark.parametrize("end", [lambda: os._exit(0), lambda: ctypes.string_at(0)])
def test_a_check_that_dies_has_failed(sweep, end):
    with found("exited or was killed"):
        sweep(*save_and_load_case(bad)[:2], lambda: read() == NEW or end(), runs=3)


def test_a_hang_names_the_threads_that_a_fork_lacks(sweep):
    with ThreadPoolExecutor(1, "of_the_test") as pool:
        pool.submit(int).result()
        with pytest.raises(RuntimeError, match=r"timeout_s=0\.3.*of_the_test"):
            sweep(*save_and_load_case(lambda text: pool.submit(good, text).result()), timeout_s=0.3)


class Cached:
    text = None

    def get(self, path):
        if path.exists() and self.text is None:
            self.text = self.fetch(path)
        return self.text

    def fetch(self, path):
        return path.read_text()


def test_a_cache_that_answers_after_a_stat_is_refused(sweep, folder):
    put(path := folder / "f", OLD)
    (cache := Cached()).get(path)
    with refused("a cache"):
        sweep(None, lambda: bad(NEW), lambda: cache.get(path) in (OLD, NEW), runs=2)
    assert "opened no" not in sweep(None, lambda: good(NEW), lambda: Cached().get(path.rename("g")) == NEW, runs=1)


def test_an_exception_in_a_thread_is_a_failure(sweep):
    def in_thread(function, *args):
        (thread := threading.Thread(target=function, args=args)).start()
        thread.join()

    setup, action, check = save_and_load_case(bad)
    with found():
        sweep(setup, action, lambda returned: in_thread(check, returned), runs=3)
    with pytest.raises(FileNotFoundError):
        sweep(None, lambda: (in_thread(sys.exit), in_thread(read), action()), check)


def test_a_thread_that_has_work_left_is_not_tried(sweep):
    summary = sweep(None, lambda: (Path("f").touch(), threading.Timer(300, bad, [NEW]).start()), Path("f").touch)
    assert summary.startswith("4 disk states; not tried: what threads do after")

    async def abandons_a_thread():
        Path("f").touch()
        started = threading.Event()
        async with trio.open_nursery() as nursery:
            work = partial(trio.to_thread.run_sync, abandon_on_cancel=True)
            nursery.start_soon(work, lambda: (started.set(), threading.Event().wait(300)))
            await trio.to_thread.run_sync(started.wait)
            nursery.cancel_scope.cancel()

    assert "not tried: what threads do after" in sweep(None, abandons_a_thread, Path("f").touch)
    for save in (on_trio, on_asyncio):  # their workers are idle
        assert "not tried" not in sweep(*save_and_load_case(save), runs=1)


def in_shell(script):
    return partial(subprocess.check_call, ["sh", "-c", script])


def test_a_child_process_that_outlives_the_action_is_refused_unless_setup_has_started_it(sweep):
    def start_server():
        DONE.append(subprocess.Popen(["sleep", "300"]))

    sweep = partial(sweep, check=lambda: Path("f").open("a").close(), runs=1)
    assert "not tried" not in sweep(None, in_shell(": >f"))
    with refused("a child process still runs.*Wait for it"):
        sweep(in_shell("true"), in_shell(": >f; (sleep 300; : >g) &"))
    assert "not tried: what child processes do" in sweep(start_server, in_shell(": >f"))


def test_the_fork_server_of_multiprocessing_is_no_child_to_wait_for(sweep, monkeypatch):
    # An abstract socket, because a path below pytest's folder can be too long for one.
    monkeypatch.setattr("multiprocessing.connection.arbitrary_address", lambda family: f"\0shardkv-test-{os.getpid()}")

    def action():
        multiprocessing.forkserver.ForkServer().ensure_running()
        Path("f").touch()

    assert "child processes" not in sweep(None, action, lambda: Path("f").open("a").close(), runs=1)


POOLS = """
import os, pathlib, tempfile
from concurrent.futures import ProcessPoolExecutor
from shardkv.testing import check_crashes

def save():
    with ProcessPoolExecutor(1) as pool:
        pool.submit(os.mkdir, os.path.abspath("new")).result()

def check():
    with ProcessPoolExecutor(1) as pool:
        assert pool.submit(os.listdir, os.getcwd()).result() in ([], ["new"])

for _ in range(2):
    print(check_crashes(save, check=check, folder=pathlib.Path(tempfile.mkdtemp(dir=".")).resolve()))
    ProcessPoolExecutor(1).submit(int).result()
"""


@pytest.mark.usefixtures("sweep")
def test_a_process_pool_works_although_the_test_has_used_one_and_leaves_no_files(tmp_path):
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # the path of a Unix socket must be short
        said = subprocess.check_output([sys.executable, "-c", POOLS], cwd=tmp_path, env=os.environ | {"TMPDIR": short})
        assert said.count(b"all 4 disk states") == 2 and os.listdir(short) == []


@pytest.mark.parametrize("statement", LAZY_IMPORTS)
def test_a_variable_behind_a_lazy_import_is_refused_too(sweep, tmp_path, statement):
    async def action():
        await program.order()
        Path("f").touch()

    with lazy_program(tmp_path, statement) as program, refused("ORDERS"):
        sweep(None, action, program.look)


@pytest.mark.parametrize("statement", LAZY_IMPORTS)
def test_a_module_that_loads_a_file_when_it_is_lazily_imported_sees_each_disk_state(sweep, tmp_path, statement):
    def action(save):
        program.orders()[0] = NEW
        save(NEW)

    def check():
        Path("f").open().close()
        assert program.orders() in ([OLD], [NEW])

    state = f"from pathlib import Path; ORDERS = [Path('f').read_text() if Path('f').exists() else {OLD!r}]"
    sweep = partial(sweep, partial(put, "f", OLD), check=check, kinds=["kill"])
    with lazy_program(tmp_path, statement, state) as program:
        sweep(partial(action, partial(put, "f")))
        with pytest.raises(AssertionError, match="kill"):
            sweep(partial(action, Path("f").write_text))
        assert "lazy_shop" not in sys.modules


def test_path_copy_is_a_write_like_any_other(sweep):
    def setup():
        put("f", OLD)
        put("g", NEW)

    def check():
        assert Path("f").read_text() in (OLD, NEW)

    sweep(setup, lambda: Path("g").copy("h").move("f"), check, kinds=["kill"])
    with pytest.raises(AssertionError, match="kill"):
        sweep(setup, lambda: Path("g").copy("f"), check, kinds=["kill"])


def test_swapped_arguments_of_the_check_are_an_error(sweep):
    with pytest.raises(TypeError, match="wrong order"):
        sweep(None, lambda acknowledge: (acknowledge(1), bad(NEW)), lambda acked, returned: bool(read()), runs=1)
