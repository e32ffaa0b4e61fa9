"""Keep a fork's runs from changing anything outside of their own folders.

Runs side by side could meet in a real file, and a fork also tries runs that a serial sweep would have left out. So a
fork must be stopped *before* such a change, which pytest's own process then makes once, in the right order.

A run's own folders are those that it gets from `tmp_path_factory` and from `tempfile`. Python's audit events announce
the other changes of files, new processes and real connections. The descriptors that the fork has inherited are
replaced with empty files, which must stay empty. What C code opens by itself is not announced, so the kernel refuses
it, and that run fails in the fork.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import os
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import unquote, urlsplit

import pytest

from shardkv.store.process_local import file_identity
from shardkv.tools.cluster import fork_server
from shardkv.tools.common.user_code import is_user_code
from shardkv.tools.pytest_plugin.parallel.landlock import allow_changes_only_in
from shardkv.tools.pytest_plugin.parallel.variables import FILE_TYPES
from shardkv.tools.testkit.world.base.current import unpatched
from shardkv.tools.testkit.world.files.databases import patch_lmdb, sqlite3

_CHANGED_PATHS: dict[str, tuple[tuple[int, int | None], ...]] = {
    "open": ((0, None),),
    "os.chmod": ((0, 2),),
    "os.chown": ((0, 3),),
    "os.link": ((0, 2), (1, 3)),
    "os.mkdir": ((0, 2),),
    "os.remove": ((0, 1),),
    "os.removexattr": ((0, None),),
    "os.rename": ((0, 2), (1, 3)),
    "os.rmdir": ((0, 1),),
    "os.setxattr": ((0, None),),
    "os.symlink": ((1, 2),),
    "os.truncate": ((0, None),),
    "os.utime": ((0, 3),),
    "sqlite3.connect": ((0, None),),
    "lmdb.open": ((0, None),),
}
"""For each audit event that changes files: the positions of the arguments with a path, and with its `dir_fd`."""
_EVENTS_ON_LINKS = ("os.remove", "os.rename", "os.symlink")
"""The events that change a symbolic link itself, and not the file that it points to."""
_OTHER_EFFECTS = {
    **dict.fromkeys(
        (
            "os.exec",
            "os.fork",
            "os.forkpty",
            "os.posix_spawn",
            "os.system",
            "subprocess.Popen",
            "_posixsubprocess.fork_exec",
        ),
        "starts a process",
    ),
    **dict.fromkeys(("os.kill", "os.killpg"), "sends a signal"),
    **dict.fromkeys(("socket.bind", "socket.connect", "socket.sendmsg", "socket.sendto"), "uses the real network"),
    **dict.fromkeys(("builtins.breakpoint", "pdb.Pdb"), "starts a debugger"),
}
_OUTPUT = "pytest's output"
_SHARED_MEMORY = Path("/dev/shm")
"""Where the C library keeps semaphores, such as those of `multiprocessing.Lock`."""
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class OutsideGuard:
    """The guard of this fork, which cannot be removed again. It calls `stop` with what a run is about to do.

    `folder` is for `tempfile`, whose names come from the seed inside a world, and would otherwise be the same in all
    forks. `base` is that of `tmp_path_factory`, if it has been made. The descriptor `keep` is not replaced.
    """

    def __init__(self, folder: str, base: Path | None, keep: int, stop: Callable[[str], NoReturn]) -> None:
        self._stop, self._temporary = stop, os.path.realpath(folder)
        self._own: set[str] = set()
        """The files and folders that the runs have been given. A finalizer may remove one long after its run."""
        self._is_paused = False
        self._replaced: dict[int, tuple[str, int]] = {}
        """For the files that have replaced inherited ones: the original's name, and the position at the start."""
        self._replace_descriptors(keep)
        self._open_files = _open_files()
        self._flush()  # what the parent had in its buffers
        for descriptor, (_, position) in self._replaced.items():
            if not position and _access_mode(descriptor) == os.O_RDWR:
                os.ftruncate(descriptor, os.lseek(descriptor, 0, os.SEEK_SET))
        self._first_positions = list(self._positions())
        tempfile.tempdir = os.environ["TMPDIR"] = self._temporary
        sys.dont_write_bytecode = True
        if sqlite3 is not None:  # older releases have read TMPDIR once and for all
            with closing(sqlite3.connect(":memory:")) as database:
                database.execute(f"PRAGMA temp_store_directory = '{self._temporary.replace("'", "''")}'")
        allow_changes_only_in([self._temporary, *(str(one) for one in (base, _SHARED_MEMORY) if one and one.is_dir())])
        self._patches = ExitStack()
        self._patches.enter_context(patch_lmdb())  # for its audit event
        self._watch_mktemp()
        self._watch_exit_handlers()
        sys.addaudithook(self._make_hook())

    def end_run(self, *, may_print: bool) -> None:
        """Call `stop` if the run has used a file that was open before the fork."""
        self._flush()
        for first, now in zip(self._first_positions, self._positions(), strict=True):
            if first != now and not (may_print and first[0] == _OUTPUT):
                self._stop(f"uses {first[0]}, which was open before it")

    def _flush(self) -> None:
        for file in self._open_files:
            with suppress(OSError, ValueError):  # it is closed
                file.flush()

    def _positions(self) -> Iterator[tuple[str, int, int]]:
        for descriptor, (name, _) in self._replaced.items():
            yield name, os.lseek(descriptor, 0, os.SEEK_CUR), os.fstat(descriptor).st_size

    def _replace_descriptors(self, keep: int) -> None:
        """Give the fork files of its own. pytest's capturing goes on with them, and empties its files after each run."""
        terminal = {file_identity(1), file_identity(2)}
        inherited = {int(name): file_identity(int(name)) for name in os.listdir("/proc/self/fd")}  # noqa: PTH208
        empty_files: dict[tuple[int, int], int] = {}
        for descriptor, identity in inherited.items():
            if identity is None or descriptor == keep:  # None is the listing's own descriptor
                continue
            status, mode = os.fstat(descriptor), _access_mode(descriptor)
            name = str(Path(link := f"/proc/self/fd/{descriptor}").readlink())
            has_data = stat.S_ISREG(status.st_mode) and status.st_size > 0
            if has_data and mode == os.O_RDWR and identity not in terminal:
                # A database that has also mapped its file must not find an empty one here.
                self._stop(f"may change {name}, which was open before it")
            if has_data and mode == os.O_RDONLY:
                new = os.open(link, os.O_RDONLY)  # a duplicate would share its position with the other forks
                self._replaced[new] = name, os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            elif stat.S_ISDIR(status.st_mode) or (stat.S_ISCHR(status.st_mode) and not os.isatty(descriptor)):
                continue
            elif (new := empty_files.get(identity, -1)) < 0:
                new = empty_files[identity] = tempfile.mkstemp(dir=self._temporary)[0]
                self._replaced[new] = _OUTPUT if identity in terminal else name, 0
            os.dup2(new, descriptor, os.get_inheritable(descriptor))

    def _watch_mktemp(self) -> None:
        mktemp = pytest.TempPathFactory.mktemp

        def own_mktemp(factory: pytest.TempPathFactory, basename: str, numbered: bool = True) -> Path:
            with unpatched():
                base = os.open(factory.getbasetemp(), os.O_RDONLY)
                try:
                    fcntl.flock(base, fcntl.LOCK_EX)  # pytest gives up after a few races for the next number
                    self._is_paused = numbered  # a fixed name is the same in all runs
                    self._own.add(str(folder := mktemp(factory, basename, numbered)))
                finally:
                    self._is_paused = False
                    os.close(base)
            return folder

        pytest.TempPathFactory.mktemp = own_mktemp  # type: ignore[assignment, method-assign]

    def _watch_exit_handlers(self) -> None:
        register = atexit.register

        def watched_register(function: Any, /, *args: Any, **options: Any) -> Any:
            caller = sys._getframe(1)
            if is_user_code(caller.f_globals, caller.f_code.co_filename):
                self._stop("registers an exit handler")
            return register(function, *args, **options)

        atexit.register = watched_register

    def _make_hook(self) -> Callable[[str, tuple[Any, ...]], None]:
        events = frozenset({*_CHANGED_PATHS, *_OTHER_EFFECTS, "tempfile.mkdtemp", "tempfile.mkstemp"})

        def hook(event: str, args: tuple[Any, ...]) -> None:
            # Each `id()` is an event too, so this test comes first and alone.
            if event in events and not self._is_paused:
                with unpatched():
                    self._check(event, args)

        return hook

    def _check(self, event: str, args: tuple[Any, ...]) -> None:
        if event.startswith("tempfile."):
            if os.path.dirname(path := os.path.realpath(os.fsdecode(args[0]))) == self._temporary:  # noqa: PTH120
                self._own.add(path)
        elif event == "sqlite3.connect" and os.fsdecode(args[0]).startswith("file:"):
            uri = urlsplit(os.fsdecode(args[0]))
            self._check(event, ("" if "mode=memory" in uri.query else unquote(uri.path),))
        elif event in _OTHER_EFFECTS:
            if not _is_called_by_fork_server():  # whose programs read disks, and end with this fork
                self._stop(_OTHER_EFFECTS[event])
        elif not _is_harmless(event, args):
            for at, folder_at in _CHANGED_PATHS[event]:
                folder = -1 if folder_at is None else args[folder_at]
                # A descriptor is either inherited, or was checked when it was opened.
                if not isinstance(args[at], int):
                    self._check_path(event, _absolute(args[at], folder, follows=event not in _EVENTS_ON_LINKS))

    def _check_path(self, event: str, path: str) -> None:
        is_own = not self._own.isdisjoint(accumulate(path.split("/"), "{}/{}".format))
        # `TemporaryFile` opens the folder itself. `mkdir` is also the usual way to make sure that a folder is there.
        changes_nothing = path == os.devnull or (event in ("open", "os.mkdir") and Path(path).is_dir())
        if not is_own and not changes_nothing:
            self._stop(f"changes {path}")


def _is_harmless(event: str, args: tuple[Any, ...]) -> bool:
    if event == "open":
        return not args[2] & _WRITING_FLAGS
    return event == "sqlite3.connect" and args[0] in ("", ":memory:")


def _absolute(path: Any, folder: int | None, *, follows: bool) -> str:
    """Return the real path of `path`, which is relative to the descriptor `folder` if there is one."""
    whole = Path("." if folder is None or folder < 0 else f"/proc/self/fd/{folder}", os.fsdecode(path))
    return os.path.realpath(whole) if follows else f"{os.path.realpath(whole.parent)}/{whole.name}"


def _access_mode(descriptor: int) -> int:
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE


def _open_files() -> list[Any]:
    gc.unfreeze()  # frozen objects are not listed
    files = [one for one in gc.get_objects() if type(one) in FILE_TYPES]
    gc.freeze()
    return files


def _is_called_by_fork_server() -> bool:
    frame: Any = sys._getframe()
    while frame is not None and frame.f_globals is not vars(fork_server):
        frame = frame.f_back
    return frame is not None
