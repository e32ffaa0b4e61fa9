"""The parser for a fork's strace output. It extends that of `powercut` by source lines, symlinks and inherited
descriptors."""

from __future__ import annotations

import json
import os
import re
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shardkv.tools.testkit.check_crashes.folder import Tree, open_descriptor_paths
from shardkv.tools.testkit.powercut.disk import (
    Action,
    CallPhase,
    Chmod,
    NewNode,
    ProgramOutputMark,
    Resize,
    Step,
    Write,
)
from shardkv.tools.testkit.powercut.program import MAX_FOLDER_BYTES
from shardkv.tools.testkit.powercut.recording import (
    MMAPPED_FILE_SUFFIXES,
    SEMAPHORE_PATH_PREFIX,
    OpenFile,
    Process,
    RecordingBuilder,
)
from shardkv.tools.testkit.powercut.syscalls import BadTrace, Syscall, parse_syscalls

(
    INHERITED_FDS_MARK,
    SOURCE_LINE_MARK,
    FAULTS_BEGIN_MARK,
    ACKNOWLEDGED_MARK,
    RETURNED_MARK,
    BUFFERED_WRITE_MARK,
    FAILURE_HINT_MARK,
    EXITING_MARK,
    LOG_FILE_MARK,
) = "ILRAEBNXG"
"""The first character of each kind of mark. Faults are injected only after `FAULTS_BEGIN_MARK`. `EXITING_MARK` comes
before the program's `atexit` handlers run."""
ANONYMOUS_MMAP_FLAG = b"MAP_ANONYMOUS"
"""The flag of an `mmap` that has no file. Python makes such calls whenever its stack grows."""


def format_inherited_fds_mark() -> str:
    """Return the mark that lists the descriptors that this fork has open.

    The test's process cannot list them itself, because libraries close descriptors when a process forks.
    """
    return INHERITED_FDS_MARK + json.dumps(
        [(number, path, os.get_inheritable(number)) for number, path in open_descriptor_paths().items()]
    )


def _read_strace_lines(trace: Path, positions: dict[int, int]) -> Iterator[str]:
    """Yield the lines of strace's output file, up to the zero bytes that pad it, except lines that were cut off and
    most anonymous `mmap` calls. The offset at which each line begins is added to `positions`."""
    with trace.open("rb") as file:
        position = 0
        while file.peek(1)[:1].strip(b"\0"):
            line = file.readline(1 << 16)
            while line[-1] not in b"\0\n" and (more := file.readline(len(line))):
                line += more
            is_cut_off = b"???" in line or b"<detached" in line or not line[-1]  # by the kill at the end
            is_only_memory = ANONYMOUS_MMAP_FLAG in line and b"<unfinished" not in line  # a second half needs its first
            if not is_cut_off and not is_only_memory:
                positions[len(positions)] = position
                yield line.decode("ascii")
            position += len(line)


def _umask() -> int:
    """Return this process's umask, read from /proc. `os.umask` would change it for a moment, also for other threads."""
    with open("/proc/self/status", "rb", 0) as file:
        return int(file.read(4096).partition(b"\nUmask:")[2].split()[0], 8)


def _permission_mode_of_call(call: Syscall) -> int:
    """Return the permission mode that a system call passes: the last argument that strace prints in octal, or 0o666.
    The crash test later compares the result with the real file."""
    found = re.findall(r"\b0[0-7]{2,}\b", call.arguments.rpartition('"')[2])
    return int(found[-1], 8) & 0o7777 if found else 0o666


def _with_permission_mode(actions: list[Action], mode: int | None) -> list[Action]:
    return [replace(one, mode=mode) if isinstance(one, NewNode) and not one.target else one for one in actions]


class TraceParser(RecordingBuilder):
    """A parser that turns the strace output of one fork into steps for the disk model.

    `before` is the contents of `folder` at the start, and `marks` is the descriptor to which the fork writes its marks.
    """

    extra_calls: tuple[str, ...] = ("sendto", "sendmsg", "umask", "chmod", "fchmod", "fchmodat", "fchmodat2")

    def __init__(self, folder: Path, before: Tree, marks: int) -> None:
        super().__init__(str(folder), None, Process(str(folder), {marks: OpenFile(marks=True)}, umask=_umask()))
        self.lines: dict[int, str] = {}
        """The source line that made each system call, by the call's number."""
        self.positions: dict[int, int] = {}
        """The offset at which each system call begins in the trace file, by the call's number."""
        self.threads: set[int] = set()
        """The ids of the threads that have added steps to the recording since the mark `FAULTS_BEGIN_MARK`."""
        self.notes: dict[str, None] = {}
        """The hints for a failure report that the fork has sent since the mark `FAULTS_BEGIN_MARK`, as an ordered
        set."""
        self._escapes: list[str] = []
        self._before_exit: tuple[set[str], list[str]] | None = None  # `outside` and `_escapes` at `EXITING_MARK`
        self._marked: dict[int, list[tuple[int, str]]] = {0: []}  # positions and lines, by thread; 0 has those of all
        self._mapped: set[int | None] = set()
        self._output: set[str] = set()  # the paths of standard output, standard error and logs
        self.steps += [
            Step(-1, moment, action) for action in self._create_existing_files(before) for moment in CallPhase
        ]

    def _create_existing_files(self, before: Tree) -> list[Action]:
        actions, nodes = list[Action](), dict[int, int]()
        for name, (content, inode, mode, _) in before.items():
            path = f"{self._root}/{name}"
            if inode in nodes:
                actions += self._link_node(path, nodes[inode])
                continue
            actions += _with_permission_mode(
                self._create_at(path, content is None, content if isinstance(content, str) else ""), mode
            )
            if isinstance(content, bytes):
                nodes[inode] = self._nodes
                actions += self._write_actions(OpenFile(self._nodes), 0, content)
        return actions

    def read(self, trace: Path) -> None:
        """Parse the strace output in the file `trace` into `steps`. Raises `BadTrace` if it cannot be modelled."""
        threads = {}
        for begins, call in self._in_real_order(parse_syscalls(_read_strace_lines(trace, self.positions))):
            count = len(self.steps)
            self.add_call(begins, call)
            if begins and len(self.steps) > count:
                threads[call.number] = call.thread
                if self.steps[-1].action not in (
                    ProgramOutputMark(FAULTS_BEGIN_MARK),
                    ProgramOutputMark(RETURNED_MARK),
                ):
                    self.threads.add(call.thread)
        self.end()
        self._marked[0].sort()
        self.lines = {call: self.line_at(thread, self.positions[call]) for call, thread in threads.items()}
        if max(self._sizes.values(), default=0) > MAX_FOLDER_BYTES:
            raise BadTrace(f"a file has over {MAX_FOLDER_BYTES >> 20} MiB, and is written once for each state")
        self.steps = [one for one in self.steps if not self._changes_mapped_file(one.action)]

    def line_at(self, thread: int, position: int) -> str:
        """Return the source line that `thread` was running at this `position` of the trace, or "". For a child process
        or a C library's thread, return the latest line of any thread."""
        for marked in (self._marked.get(thread, []), self._marked[0]):
            if at := bisect_right(marked, position, key=lambda mark: mark[0]):
                return marked[at - 1][1]
        return ""

    def _in_real_order(self, moments: Iterator[tuple[bool, Syscall]]) -> Iterator[tuple[bool, Syscall]]:
        """Yield `moments` with overlapping writes in the order in which they really took effect.

        The trace does not show which of two overlapping appends came first, but the file does. So a write's beginning
        is moved to just before its end, after the writes whose bytes precede its own.
        """
        waiting: list[Syscall] = []
        for begins, call in moments:
            if begins and call.name in ("write", "writev") and self._file_of(call).node:
                waiting.append(call)
                continue
            while call in waiting:
                first = call if len(waiting) == 1 else next(filter(self._is_next_write, [call, *waiting]), call)
                waiting.remove(first)
                yield True, first
            yield begins, call
        yield from ((True, call) for call in waiting)

    def _file_of(self, write: Syscall) -> OpenFile:
        return self._processes.get(write.thread, self._first).files.get(write.descriptor(), OpenFile())

    def _is_next_write(self, write: Syscall) -> bool:
        opened = self._file_of(write)
        if opened.node and Path(opened.path).is_file():
            with suppress(OSError), open(opened.path, "rb", 0) as file:
                file.seek(self._sizes[opened.node] if opened.append else opened.offset)
                return file.read(write.result) == b"".join(write.strings())[: write.result]
        return True

    def _changes_mapped_file(self, action: Action) -> bool:
        """Return whether `action` changes a memory-mapped file of `MMAPPED_FILE_SUFFIXES`, whose crash states would
        only crowd out others."""
        return isinstance(action, Write | Resize) and action.file in self._mapped

    def outside_changes(self) -> list[str]:
        """Describe each change that the program has made outside of the folder. Temporary files that were deleted do
        not count."""
        return self._format_outside_changes(*(self._before_exit or (self.outside, self._escapes)))

    def changes_outside_at_exit(self) -> bool:
        """Return whether the `atexit` handlers have changed something outside of the folder. `outside_changes` omits
        that."""
        return self._format_outside_changes(self.outside, self._escapes) != self.outside_changes()

    def remove_semaphores(self) -> None:
        """Remove the semaphores that `multiprocessing` has created in this run. Its resource tracker would do that, but
        is killed with the fork."""
        for path in self._created:
            if path.startswith(f"{SEMAPHORE_PATH_PREFIX}mp-"):
                Path(path).unlink(missing_ok=True)

    def _format_outside_changes(self, written: set[str], others: list[str]) -> list[str]:
        paths = [path for path in sorted(written - self._output) if path[0] == "/" and "__pycache__" not in path]
        return [*(f"wrote {path}" for path in paths if Path(path).is_file()), *others]

    def _on_symlink(self, call: Syscall) -> list[Action]:
        self._created.add(path := self._path(replace(call, arguments=call.arguments.partition(", ")[2])))
        return self._create_at(path, False, os.fsdecode(call.strings()[0]))

    def _on_umask(self, call: Syscall) -> None:
        self._process.umask = _permission_mode_of_call(call)

    def _on_open(self, call: Syscall) -> list[Action]:
        actions = super()._on_open(call)
        is_new = any(isinstance(one, NewNode) for one in actions)
        return (
            _with_permission_mode(actions, _permission_mode_of_call(call) & ~self._process.umask) if is_new else actions
        )

    def _on_mkdir(self, call: Syscall) -> list[Action]:
        return _with_permission_mode(super()._on_mkdir(call), _permission_mode_of_call(call) & ~self._process.umask)

    def _on_chmod(self, call: Syscall) -> list[Action]:
        path = f"/proc/self/fd/{call.descriptor()}" if call.name == "fchmod" else self._path(call)
        node = self._paths.get(path) or self._file_of_fd_path(path).node
        return [Chmod(node, _permission_mode_of_call(call))] if node and node not in self.targets else []

    def forget_modes(self) -> None:
        """Remove all permission modes from the recording. This is needed when something that the trace does not show
        has set a mode."""
        steps = (step for step in self.steps if not isinstance(step.action, Chmod))
        self.steps = [replace(step, action=_with_permission_mode([step.action], None)[0]) for step in steps]

    def _on_unlink(self, call: Syscall) -> list[Action]:
        path = self._path(call)
        is_known = self._is_inside(path) or any(path in paths for paths in (self._created, self.outside, self._output))
        if not is_known and "AT_REMOVEDIR" not in call.arguments:
            self._escapes.append(f"removed {path}")
        return super()._on_unlink(call)

    def _on_mmap(self, call: Syscall) -> None:
        super()._on_mmap(call)
        opened = self._process.files.get(int(call.arguments.split(", ")[4]))
        if opened and opened.path.endswith(MMAPPED_FILE_SUFFIXES) and "PROT_WRITE" in call.arguments:
            self._mapped.add(opened.node)

    def _on_write(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor(), OpenFile())
        if opened.path.startswith("socket:") and opened.path not in self._output:
            self._escapes.append("sent data to a socket that the test has opened")
        if not opened.marks:
            return super()._on_write(call)
        text = os.fsdecode(call.strings()[0])
        if text == FAULTS_BEGIN_MARK:
            self.threads.clear()
            self.notes.clear()
        elif text[0] == INHERITED_FDS_MARK:
            for number, path, is_kept in json.loads(text[1:]):
                self._process.set(number, OpenFile(path=path, marks=number == call.descriptor()), not is_kept)
                if number in (1, 2):
                    self._output.add(path)
        elif text[0] == SOURCE_LINE_MARK:
            position, _, line = text[1:].partition(" ")
            for thread in (call.thread, 0) if line else (call.thread,):
                self._marked.setdefault(thread, []).append((int(position), line))
        elif text[0] == LOG_FILE_MARK:
            path = str(Path(self._process.folder, text[1:]))
            self._output.add(self._file_of_fd_path(path).path or self._resolve(path, True))
        elif text[0] == FAILURE_HINT_MARK:
            self.notes[text[1:]] = None
        elif text == EXITING_MARK:
            self._before_exit = set(self.outside), list(self._escapes)
        return [ProgramOutputMark(text)] if text[0] in (FAULTS_BEGIN_MARK, ACKNOWLEDGED_MARK, RETURNED_MARK) else []

    _on_symlinkat = _on_symlink
    _on_unlinkat = _on_unlink
    _on_mkdirat = _on_mkdir
    _on_openat = _on_openat2 = _on_creat = _on_open
    _on_fchmod = _on_fchmodat = _on_fchmodat2 = _on_chmod
    _on_writev = _on_sendto = _on_sendmsg = _on_write


class FilesReadByCheckParser(TraceParser):
    """A trace parser that finds out which files the user's check looks at.

    No faults are injected into a check, so it may make calls that the disk model does not support.
    """

    extra_calls = (*TraceParser.extra_calls, "%file")

    def __init__(self, folder: Path, before: Tree, marks: int) -> None:
        super().__init__(folder, before, marks)
        self.has_looked = False
        self.opened: set[str] = set()

    def read(self, trace: Path) -> None:
        """Parse `trace`, and set `has_looked` and `opened`. Failed calls count too, since a check may look for a
        missing file."""
        for begins, call in parse_syscalls(_read_strace_lines(trace, {}), failed=True):
            with suppress(BadTrace):
                if call.result >= 0:
                    self.add_call(begins, call)
                if begins and any(word in call.name for word in ("open", "stat", "access", "readlink", "rename")):
                    self._record_read(call)

    def _record_read(self, call: Syscall) -> None:
        self._process = self._processes.get(call.thread, self._first)
        if any(call.strings()[:1]):
            path, opens = self._path(call), call.name.startswith(("open", "rename"))  # read under its new name
            self.has_looked |= self._is_inside(path) or (opens and path == self._root)
            if opens:
                self.opened.add(path.removeprefix(f"{self._root}/"))
