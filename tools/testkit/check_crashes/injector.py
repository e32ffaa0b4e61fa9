"""Injection of one fault, SIGINT or a full disk, into one run of the program.

The program runs in a fork. The fault happens at a chosen system call or buffered write on a file in the tested folder.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import json
import mmap
import os
import signal
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

from shardkv.tools.common.user_code import TEST_TOOL_PACKAGES
from shardkv.tools.testkit.check_crashes.buffered import WRITE_POINT_MARK_PREFIX, BufferedWriteHooks, WritePoint
from shardkv.tools.testkit.check_crashes.exit_handlers import ExitHandlers
from shardkv.tools.testkit.check_crashes.folder import is_in_folder
from shardkv.tools.testkit.check_crashes.functions import Misuse, thread_and_subtest_errors
from shardkv.tools.testkit.check_crashes.seccomp import InterceptedCall, install_filter, receive_intercepted_call
from shardkv.tools.testkit.world.base.current import NotSimulated
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome

GAP_SHORT_WRITES = "short writes, because pidfd_getfd is not permitted here (in Docker, use --cap-add SYS_PTRACE)"
_DESCRIPTOR_CALL_VERBS = {"close": "close", "fsync": "fsync", "fdatasync": "fsync", "ftruncate": "truncate"}
_DESCRIPTOR_CALL_VERBS |= {"fallocate": "allocate"}
_PATH_CALL_ARGUMENTS = {
    **dict.fromkeys(("open", "creat"), ("open", None, 0)),
    **dict.fromkeys(("openat", "openat2"), ("open", 0, 1)),
    "mkdir": ("mkdir", None, 0),
    "mkdirat": ("mkdir", 0, 1),
    "truncate": ("truncate", None, 0),
    "rename": ("rename to", None, 1),
    "renameat": ("rename to", 2, 3),
    "renameat2": ("rename to", 2, 3),
    "unlink": ("remove", None, 0),
    "rmdir": ("remove", None, 0),
    "unlinkat": ("remove", 0, 1),
    "link": ("link", None, 1),
    "linkat": ("link", 2, 3),
    "symlink": ("link", None, 1),
    "symlinkat": ("link", 1, 2),
}
"""For each system call that takes a path: its name in reports, and the positions of the directory descriptor (or None)
and of the path among its arguments."""
_AT_FDCWD = -100
_ARMED_FLAG_INDEX, _INJECTED_FLAG_INDEX = 0, 1


class FileCall(NamedTuple):
    """One system call of the program on a file in the tested folder.

    `needs_space` is true if a full disk can make the call fail. `position` is the length that the recorded trace of
    system calls had at that moment; it locates the call in the trace.
    """

    verb: str
    path: str
    needs_space: bool
    size_bytes: int
    thread: int
    position: int
    point: WritePoint | None = None
    """Set only for a buffered write, which is not a system call."""

    def __str__(self) -> str:
        path = self.path if self.path.isprintable() else repr(self.path)
        return f"{self.verb} {path} ({self.size_bytes} bytes)" if self.size_bytes > 1 else f"{self.verb} {path}"


class FileCallFault(NamedTuple):
    """One fault to inject at a file call.

    `kind` is "interrupt" (SIGINT) or "disk-full". `number` selects the call, counted from 0 among those that this kind
    can affect.
    """

    kind: str
    number: int
    is_short: bool = False
    """If this is true, the chosen write stores only the first half of its bytes."""
    fails: str = ""
    """The calls that fail with ENOSPC: one ("once"), all later ones too ("from then on"), or none (""). After a short
    write, "once" means the next write to the same file."""
    point: WritePoint | None = None
    """The buffered write at which an interrupt strikes. `number` is then unused."""

    def describe(self, call: FileCall) -> str:
        """Return a line for the report that says what this fault did to `call`."""
        if self.point:
            return f"interrupt: SIGINT arrives {self.point.moment} {call}"
        if self.kind == "interrupt":
            return f"interrupt: SIGINT arrives during {call}"
        if not self.is_short:
            return f"disk-full: {call} fails with ENOSPC, {'once' if self.fails == 'once' else 'as do all later calls'}"
        then = {"": "", "once": ", and the next write fails once", "from then on": ", and all later calls fail"}
        return f"disk-full: {call} stores only {call.size_bytes // 2}{then[self.fails]}"


def calls_affected_by(kind: str, calls: list[FileCall]) -> list[FileCall]:
    """Return the calls that this kind of fault can affect: all for "interrupt", and those that need disk space for
    "disk-full"."""
    return [call for call in calls if kind == "interrupt" or call.needs_space]


class Injector:
    """An injector intercepts the file calls of one run of the program under test, and injects `fault` at one of them.

    The same object is used on both sides of a fork. The forked process calls `connect` and `run`, and the test's
    process calls `serve` for each intercepted call. Without a fault, the injector only lists the calls in `folder`, and
    with `lists_writes` the points at buffered writes too.
    """

    def __init__(self, folder: Path, fault: FileCallFault | None = None, *, lists_writes: bool = False) -> None:
        self.fault, self._folder = fault, str(folder)
        self.calls: list[FileCall] = []
        self.write_points: list[WritePoint] = []
        self.due_handlers: ExitHandlers | None = None
        """In the fork: the program's `atexit` handlers, if the fault ends the program."""
        self._lists_writes = lists_writes
        self._writes: BufferedWriteHooks | None = None
        self.faulted_call: FileCall | None = None
        self.gaps: set[str] = set()
        self._count, self._listener, self._fails_next = 0, -1, ""

    def open(self, stack: ExitStack) -> None:
        """Create the shared memory and the socket pair that connect the test with its forked process. Call this before
        the fork; `stack` closes them."""
        self._flags = stack.enter_context(mmap.mmap(-1, 2))
        self._ours, self._theirs = map(stack.enter_context, socket.socketpair())
        self._stack = stack

    # --- in the fork
    # -----------------------------------------------------------------------------------------------------

    def connect(self, marks: int) -> None:
        """Make every later file system call of the forked program wait until the test's process lets it proceed or
        injects a fault.

        This also makes SIGINT act as in a normal program. Call it in the fork before the user's `setup`, so that the
        calls of threads and child processes which `setup` starts are intercepted too. Buffered writes are announced on
        the descriptor `marks`.
        """
        socket.send_fds(self._theirs, [b"!"], [listener := install_filter()])
        os.close(listener)
        handler = signal.getsignal(signal.SIGINT)
        package = str(getattr(getattr(handler, "func", handler), "__module__", "")).partition(".")[0]
        # The test's, and not the program's.
        if handler in (signal.SIG_IGN, None) or package in (*TEST_TOOL_PACKAGES, "asyncio"):
            signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        point = self.fault.point if self.fault else None
        if point or self._lists_writes:  # in other runs, a signal could find the hooks in place
            self._writes = BufferedWriteHooks(self._folder, marks, point)

    def coverage_gaps(self) -> list[str]:
        """Return remarks on the buffered writes that were not tried as interrupt points. Call this in the fork, after
        `run`."""
        return self._writes.remarks() if self._writes else []

    def run(self, function: Callable[[], object], runner: asyncio.Runner | None) -> str:
        """In the forked process, call `function`, the code under test, and allow this injector's fault (SIGINT or a
        full disk) to happen during the call. `runner` is the program's asyncio runner, if it has one.

        Return the text of the exception that the fault made it raise ("" if none).
        """
        pid, raised = os.getpid(), ""
        handlers = ExitHandlers()  # only now: a handler of `setup` may be the test's own cleanup of the folder
        try:
            try:
                self._flags[_ARMED_FLAG_INDEX] = True
                if self._writes:
                    self._writes.is_armed = True
                function()
            finally:
                if os.getpid() == pid:  # a fork of the program may also leave through here
                    self._flags[_ARMED_FLAG_INDEX] = self._flags[_INJECTED_FLAG_INDEX]
                    signal.signal(signal.SIGINT, lambda *_: None)  # the signal for another thread's call may be late
        except BaseException as error:  # tidy: a program may answer a fault with any exception
            if not self._flags[_INJECTED_FLAG_INDEX] or os.getpid() != pid or isinstance(error, NotSimulated | Misuse):
                raise
            raised = RunOutcome.of(error).error
        if self.fault and self._flags[_INJECTED_FLAG_INDEX]:
            if raised or self.fault.kind == "interrupt":
                _run_interpreter_shutdown(runner)
                self.due_handlers = handlers
            thread_and_subtest_errors.clear()
        return raised

    # --- in the test
    # -----------------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the file descriptor that becomes readable when the program under test waits in an intercepted system
        call, which `serve` must then answer."""
        return self._ours.fileno() if self._listener < 0 else self._listener

    def serve(self, pid: int, position: int) -> None:
        """Answer one intercepted system call of the program under test: let it proceed, or inject the fault.

        Call this in the test's process. The first call only receives the seccomp listener from the fork. `pid` is the
        leader of the program's process group. `position` is the current length of the strace output, by which the call
        is found in that trace later.
        """
        if self._listener < 0:
            (self._listener,) = socket.recv_fds(self._ours, 1, 1, socket.MSG_CMSG_CLOEXEC)[1]  # type: ignore[attr-defined, unused-ignore]
            self._stack.callback(os.close, self._listener)
        elif request := receive_intercepted_call(self._listener):
            call = None
            with suppress(OSError, OverflowError, struct.error):  # a bad descriptor or address; the kernel reports it
                call = self._parse_file_call(request, position) if self._flags[_ARMED_FLAG_INDEX] else None
            request.answer(self._record_and_inject(request, call, pid) if call else None)

    def _parse_file_call(self, request: InterceptedCall, position: int) -> FileCall | None:
        name, arguments, size_bytes = request.name, request.arguments, 0
        if name in _PATH_CALL_ARGUMENTS:
            verb, path = _PATH_CALL_ARGUMENTS[name][0], _path_of_intercepted_call(request)
            flags = _open_flags(request) if verb == "open" else 0
            is_new = not os.path.lexists(path) and os.path.isdir(os.path.dirname(path))  # noqa: PTH112, PTH120
            if (flags & os.O_CREAT and is_new) or flags & os.O_TMPFILE == os.O_TMPFILE:  # type: ignore[attr-defined, unused-ignore]
                verb = "create"
            needs_space = verb == "create" or (verb in ("mkdir", "link") and is_new)
            is_inside = is_in_folder(self._folder, path) and not (path == self._folder and verb == "mkdir")
        else:
            verb, path = (
                _DESCRIPTOR_CALL_VERBS.get(name, "write"),
                os.readlink(f"/proc/{request.thread}/fd/{arguments[0]}"),
            )
            if name == "write" and path == os.devnull:
                return _decode_buffered_write_mark(request, position)
            if (is_inside := is_in_folder(self._folder, path)) and verb == "write":
                size_bytes = sum(size for _, size in _write_buffer_addresses(request))
            needs_space = verb in ("fsync", "allocate") or size_bytes > 0
        if not is_inside:
            return None
        return FileCall(verb, os.path.relpath(path, self._folder), needs_space, size_bytes, request.thread, position)

    def _record_and_inject(self, request: InterceptedCall, call: FileCall, pid: int) -> int | None:
        """Record an intercepted system call on a file, and inject the fault if this is the call chosen for it.
        `request` is the blocked call, `call` describes it, and `pid` is the program's process group, which an interrupt
        is sent to. Return the result that the program should see (a byte count or a negative errno), or None to let the
        kernel carry out the call."""
        if call.point:
            self.write_points.append(call.point)
            if self.fault and not self.faulted_call:  # a run with a fault announces only the chosen point
                self.faulted_call, self._flags[_INJECTED_FLAG_INDEX] = call, True
                _send_sigint_during_call(request, pid)
            return None
        self.calls.append(call)
        if not (fault := self.fault) or fault.point or not calls_affected_by(fault.kind, [call]):
            return None
        if self.faulted_call:
            if call.verb == "write" and call.path == self._fails_next:
                self._fails_next = ""
                return -errno.ENOSPC
            return -errno.ENOSPC if fault.fails == "from then on" else None
        self._count += 1
        if self._count - 1 != fault.number or (fault.is_short and call.size_bytes < 2):
            return None
        result = None if fault.kind == "interrupt" else -errno.ENOSPC
        if fault.is_short:
            try:
                result = _perform_short_write(request, call.size_bytes // 2)
            except OSError as error:  # for example, a file that was opened with O_DIRECT takes only whole blocks
                is_forbidden = error.errno in (errno.EPERM, errno.ENOSYS)
                self.gaps.add(GAP_SHORT_WRITES if is_forbidden else f"a short write, which failed: {error.strerror}")
                return None
            self._fails_next = call.path if fault.fails == "once" else ""
        self.faulted_call, self._flags[_INJECTED_FLAG_INDEX] = call, True
        if fault.kind == "interrupt":
            _send_sigint_during_call(request, pid)
        return result


def _decode_buffered_write_mark(request: InterceptedCall, position: int) -> FileCall | None:
    """Return the buffered write that an intercepted write to /dev/null announces, or None if it is not an
    announcement."""
    _, address, size_bytes, *_ = request.arguments
    if request.read_memory(address, min(size_bytes, len(WRITE_POINT_MARK_PREFIX))) != WRITE_POINT_MARK_PREFIX:
        return None
    path, fields = json.loads(request.read_memory(address, size_bytes).removeprefix(WRITE_POINT_MARK_PREFIX))
    point = WritePoint(*fields)
    return FileCall(f"buffered write {point.turn} to", path, False, 0, request.thread, position, point)


def _path_of_intercepted_call(request: InterceptedCall) -> str:
    """Return the real, absolute path that an intercepted system call refers to. Only `open` and `truncate` follow a
    symbolic link at the end of the path."""
    verb, directory, path_argument = _PATH_CALL_ARGUMENTS[request.name]
    base, thread = _AT_FDCWD if directory is None else ctypes.c_int(request.arguments[directory]).value, request.thread
    text = os.fsdecode(request.read_memory(request.arguments[path_argument], 4096).partition(b"\0")[0])
    path = Path(f"/proc/{thread}/cwd" if base == _AT_FDCWD else f"/proc/{thread}/fd/{base}", text)
    if path.is_relative_to("/proc/self"):
        path = Path(f"/proc/{thread}", path.relative_to("/proc/self"))
    if verb in ("open", "truncate"):
        return os.path.realpath(path)
    return os.path.normpath(Path(os.path.realpath(path.parent), path.name))


def _open_flags(request: InterceptedCall) -> int:
    if request.name == "openat2":
        return int(struct.unpack("Q", request.read_memory(request.arguments[2], 8))[0])
    return os.O_CREAT if request.name == "creat" else request.arguments[1 if request.name == "open" else 2]


def _write_buffer_addresses(request: InterceptedCall) -> list[tuple[int, int]]:
    """Return the address and size of each buffer that an intercepted write wants to store, in the memory of the calling
    process."""
    _, address, count, *_ = request.arguments
    if "v" not in request.name:
        return [(address, count)]
    return list(struct.iter_unpack("QQ", request.read_memory(address, 16 * min(count, 1024))))


def _perform_short_write(request: InterceptedCall, size_bytes: int) -> int:
    data = b"".join(request.read_memory(*buffer) for buffer in _write_buffer_addresses(request))[:size_bytes]
    offset = ctypes.c_long(request.arguments[3]).value if request.name.startswith("p") else -1
    descriptor = request.duplicate_fd()
    try:
        if request.name == "pwritev2" and request.arguments[5]:  # some builds of Python have no pwritev2
            return os.pwritev(descriptor, [data], offset, request.arguments[5])
        return os.write(descriptor, data) if offset == -1 else os.pwrite(descriptor, data, offset)
    finally:
        os.close(descriptor)


def _send_sigint_during_call(request: InterceptedCall, pid: int) -> None:
    """Send SIGINT to the whole process group `pid`, as Ctrl-C in a terminal does, while the system call `request`
    waits."""
    with suppress(OSError, IndexError):
        os.killpg(pid, signal.SIGINT)
        # The signal wakes the caller. If the answer comes before it sleeps again, some kernels abort the call with
        # EINTR.
        for _ in range(10_000):
            if request.status("State") != "R":
                break
            os.sched_yield()


def _run_interpreter_shutdown(runner: asyncio.Runner | None) -> None:
    """Do what Python does when a program exits: close the event loop, shut executors down and join non-daemon threads.
    `runner` is the asyncio runner of the program under test, if it has one."""
    if runner:
        runner.close()
    internals: Any = threading
    internals._shutdown()
