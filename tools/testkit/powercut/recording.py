"""The interpreter that turns a program's system calls into a `Recording` of its file operations.

It follows all of the program's processes, and tracks the file that each descriptor refers to. Operations that the disk
model does not support raise `BadTrace`: writes through a memory map (except to the files of `MMAPPED_FILE_SUFFIXES`) or
`splice`, renames out of the folder, and new symbolic links (which only the parser of `check_crashes` supports).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from shardkv.tools.testkit.powercut.disk import (
    BEGIN,
    END,
    ROOT_NODE,
    SOCKET_LINK_TARGET,
    Action,
    Chmod,
    Contents,
    NameChanges,
    NewNode,
    ProgramOutputMark,
    Recording,
    Resize,
    SocketData,
    Step,
    Sync,
    Tree,
    Write,
)
from shardkv.tools.testkit.powercut.syscalls import BadTrace, Syscall, parse_syscalls

MMAPPED_FILE_SUFFIXES = ("lock.mdb", "-shm")
"""The name suffixes of the files that LMDB and SQLite write through a memory map, and recreate after a crash."""

_STDOUT_FD = 1
SEMAPHORE_PATH_PREFIX = "/dev/shm/sem."
"""Where the C library keeps named semaphores, such as the locks of `multiprocessing`. They hold no data."""
_PROC_FD_PATH_PATTERN = re.compile(r"/proc/(self|thread-self|\d+)/fd/(\d+)")
_READ_SYSCALLS = frozenset({"read", "readv", "recvfrom", "recvmsg"})


def read_recording(trace: Path, root: Path, marks: Path | None = None, before: Tree | None = None) -> Recording:
    """Parse the strace output in the file `trace` into a `Recording` of the directory `root`. Raises `BadTrace`.

    `root` must be spelled as the program used it. The marks are what the program wrote to the file `marks`, or to its
    standard output if that is None. If `before` is given, it is the initial contents of `root`, and the program was
    started in that directory.
    """
    with trace.open(encoding="ascii") as lines:
        return parse_recording(lines, root, marks, before)


def parse_recording(
    lines: Iterable[str], root: Path, marks: Path | None = None, before: Tree | None = None
) -> Recording:
    """Parse `lines` of strace output into a `Recording`. The other arguments are those of `read_recording`."""
    first = Process(str(Path.cwd() if before is None else root))
    if marks is None:
        first.files[_STDOUT_FD] = OpenFile(marks=True)
    builder = RecordingBuilder(str(root), None if marks is None else str(marks), first)
    builder.start(before or Tree({}))
    there = len(builder.steps)
    for begins, call in parse_syscalls(lines):
        builder.add_call(begins, call)
    builder.end()
    return Recording(root.name, tuple(builder.steps), there, tuple(sorted(builder.outside | builder.outside_folders)))


@dataclass(slots=True)
class OpenFile:
    """What a descriptor refers to: a file in the recorded folder (`node`), the marks file, a socket, or something
    else."""

    node: int | None = None
    path: str = ""
    marks: bool = False
    socket: int | None = None
    synced: bool = False
    append: bool = False
    offset: int = 0


@dataclass(slots=True)
class Process:
    """A traced process, shared by all its threads.

    `folder` is its working directory, `files` has its open descriptors, and `close_on_exec` lists those that are
    close-on-exec.
    """

    folder: str
    files: dict[int, OpenFile] = field(default_factory=dict)
    close_on_exec: set[int] = field(default_factory=set)
    umask: int = 0

    def fork(self) -> Process:
        """Return a child process that shares this process's open files."""
        return Process(self.folder, dict(self.files), set(self.close_on_exec), self.umask)

    def set(self, descriptor: int, opened: OpenFile | None, close_on_exec: bool) -> None:
        """Make `descriptor` refer to `opened`, or stop tracking it if that is None."""
        self.close(descriptor)
        if opened is not None:
            self.files[descriptor] = opened
            if close_on_exec:
                self.close_on_exec.add(descriptor)

    def close(self, descriptor: int) -> None:
        """Forget `descriptor`, if it is tracked."""
        self.files.pop(descriptor, None)
        self.close_on_exec.discard(descriptor)


def _pwritev2_flags(call: Syscall) -> set[str]:
    """Return the names of the flags of a `pwritev2` call, as strace has printed them; other calls have none. An older
    strace has no name for RWF_NOAPPEND, and prints 0x20."""
    return set(re.findall(r"\w+", call.arguments.rpartition(", ")[2])) if call.name == "pwritev2" else set()


def _is_append_write(opened: OpenFile, call: Syscall) -> bool:
    flags = _pwritev2_flags(call)
    return "RWF_APPEND" in flags or (opened.append and not flags & {"RWF_NOAPPEND", "0x20"})


def _affected_node(action: Action) -> int | None:
    """Return the number of the file or directory that a recorded action creates, changes or syncs, or None for other
    actions."""
    if isinstance(action, Write | Resize):
        return action.file
    if isinstance(action, NewNode | Chmod | Sync):
        return action.node
    return None


def _device_number(path: str) -> int | None:
    """Return the device number of the file system that holds `path`. If the path is gone, use its nearest existing
    parent. Return None for a relative path."""
    for place in (Path(path), *Path(path).parents) if path.startswith("/") else ():
        with suppress(OSError):
            return place.stat().st_dev
    return None


class RecordingBuilder:
    """The steps of a recording of the folder `root`, built call by call. `_on_NAME` handles the system call NAME."""

    def __init__(self, root: str, marks: str | None, first: Process) -> None:
        self.steps: list[Step] = []
        self.outside: set[str] = set()
        self.outside_folders: set[str] = set()  # created, or had an entry removed that the program did not create
        self._created: set[str] = set()
        self._root = root
        self._marks = marks
        self._nodes = ROOT_NODE
        self._paths: dict[str, int] = {}
        self._sizes: dict[int, int] = {}
        self.targets: dict[int, str] = {}
        """The target of each symbolic link, by the number of the link's file."""
        self._links: dict[str, str] = {}  # targets by path, of those that have no node: new ones, and those outside
        self._unnamed: dict[int, bool] = {}  # the files of O_TMPFILE, and whether each is written through memory
        self._first = first
        self._processes: dict[int, Process] = {}  # by thread
        self._process = first  # whose call it is
        self._opening: dict[int, tuple[OpenFile | None, bool]] = {}
        self._ends: dict[int, list[Action]] = {}
        self._sockets = 0

    # --- steps -------------------------------------------------------------------------------------------------------

    def start(self, before: Tree) -> None:
        """Record the files that exist, and are synced, when the program begins."""
        actions: list[Action] = []
        for path in sorted(before.entries):
            contents = before.entries[path]
            if path in before.hard_links:
                actions += self._link_node(
                    f"{self._root}/{path}", self._node(f"{self._root}/{before.hard_links[path]}")
                )
                continue
            actions += self._create_at(
                f"{self._root}/{path}", contents is None, contents if isinstance(contents, str) else ""
            )
            if isinstance(contents, Contents):
                actions += [
                    Write(self._nodes, 0, contents.data),
                    *self._resize_actions(self._nodes, contents.size_bytes),
                ]
        actions += [Sync(node) for node in range(self._nodes + 1)] if actions else []
        for number, action in enumerate(actions, -len(actions)):
            self.steps += [Step(number, BEGIN, action), Step(number, END, action)]

    def add_call(self, begins: bool, call: Syscall) -> None:
        """Process the beginning (if `begins`) or the end of the system call `call`, and append its steps.

        A call takes effect at its beginning. The exceptions are data that is read and new descriptors, which are known
        only at its end.
        """
        self._process = self._processes.setdefault(call.thread, self._first)
        if begins == (call.name not in _READ_SYSCALLS):
            self._note_outside(call)
            handler = getattr(self, f"_on_{call.name}", None)
            actions: list[Action] = [] if handler is None else list(handler(call) or ())
            self.steps += [Step(call.number, BEGIN, action) for action in actions]
            self._ends[call.number] = actions
        if not begins:
            self.steps += [Step(call.number, END, action) for action in self._ends.pop(call.number, [])]
            # Only now: the number may have been another file's, which was closed while this call ran.
            if call.number in self._opening:
                self._process.set(call.result, *self._opening.pop(call.number))

    def _note_outside(self, call: Syscall) -> None:
        """Remember the path if the call changes a file outside of the root."""
        path, name, arguments = "", call.name, call.arguments
        if name.startswith(("write", "pwrite", "ftruncate", "fallocate")):
            path = self._process.files.get(call.descriptor(), OpenFile()).path
        elif name == "mmap" and "MAP_SHARED" in arguments and "PROT_WRITE" in arguments:
            path = self._process.files.get(int(arguments.split(", ")[4]), OpenFile()).path
        elif name.startswith(("rename", "link")):
            path = self._two_paths(call)[1]
        elif name in ("creat", "truncate") or (name.startswith("open") and re.search("O_TRUNC|O_EXCL", arguments)):
            path = "" if "O_TMPFILE" in arguments else self._path(call)
        if path.startswith(SEMAPHORE_PATH_PREFIX):
            self._created.add(path)
        elif path and not self._is_inside(f"{path}/") and not re.match("/(dev(?!/shm/)|proc|sys)/", path):
            self.outside.add(path)
        self._note_outside_folder(call)

    def _note_outside_folder(self, call: Syscall) -> None:
        name, folder = call.name, ""
        if name.startswith("mkdir"):
            self._created.add(folder := self._path(call))
        elif name.startswith("open") and "O_CREAT" in call.arguments:
            self._created.add(self._path(call))
        elif name.startswith(("unlink", "rmdir", "rename")):
            path = self._path(call)
            folder = "" if path in self._created or path in self.outside else path.rpartition("/")[0]
        if folder and not self._is_inside(f"{folder}/"):
            self.outside_folders.add(folder)

    def end(self) -> None:
        """Finish the recording after the program has exited, and drop the steps of files that never got a name.

        New symbolic links are refused only here, because some programs create one briefly just to see whether that
        works.
        """
        for path in sorted(filter(self._is_inside, self._links)):
            self._node(path)
        for node in self._unnamed:  # no crash leaves a file that never got a name
            self._sizes[node] = 0
        self.steps = [step for step in self.steps if _affected_node(step.action) not in self._unnamed]

    # --- processes ---------------------------------------------------------------------------------------------------

    def _on_clone(self, call: Syscall) -> None:
        shares = "CLONE_FILES" in call.arguments
        self._processes[call.result] = self._process if shares else self._process.fork()

    _on_clone3 = _on_fork = _on_vfork = _on_clone

    def _on_execve(self, call: Syscall) -> None:
        for descriptor in list(self._process.close_on_exec):
            self._process.close(descriptor)

    _on_execveat = _on_execve

    def _on_chdir(self, call: Syscall) -> None:
        self._process.folder = self._path(call)

    def _on_fchdir(self, call: Syscall) -> None:
        opened = self._process.files.get(call.descriptor())
        self._process.folder = opened.path if opened else ""

    # --- names -------------------------------------------------------------------------------------------------------

    def _path(self, call: Syscall, which: int = 0) -> str:
        """Return path argument number `which` of `call` as an absolute path, following symbolic links as that call
        does."""
        text, base, folder = os.fsdecode(call.strings()[which]), call.arguments.partition(", ")[0], self._process.folder
        if base.isdigit() and not text:  # AT_EMPTY_PATH
            return f"/proc/self/fd/{base}"
        if text.startswith("/"):
            folder = "/"
        elif base.isdigit():
            folder = self._process.files.get(int(base), OpenFile()).path
        follows = (
            call.name.startswith(("open", "creat", "truncate", "chdir", "chmod", "fchmod"))
            and "_NOFOLLOW" not in call.arguments
        )
        follows |= "AT_SYMLINK_FOLLOW" in call.arguments
        # A descriptor that the trace has not shown has no path. The empty result counts as outside of the recorded
        # folder.
        return self._resolve(f"{folder}/{text}", follows) if folder else ""

    def _resolve(self, path: str, follows_last: bool) -> str:
        done, parts = "/", [part for part in path.split("/") if part]
        for _ in range(10_000):
            if not parts:
                return done
            path = os.path.normpath(f"{done.rstrip('/')}/{parts.pop(0)}")
            if (parts or follows_last) and (target := self._link_target(path, is_last=not parts)):
                done, parts = "/" if target[0] == "/" else done, [*filter(None, target.split("/")), *parts]
            else:
                done = path
        raise BadTrace("the program used a loop of symbolic links")

    def _link_target(self, path: str, *, is_last: bool) -> str:
        """Return where the symbolic link `path` points, or "" if it is not a link. Links outside of the recorded folder
        are read as they are after the recording. `is_last` says that the link is the last part of the path being
        resolved."""
        if self._is_inside(path):
            target = self._links.get(path) or self.targets.get(self._paths.get(path, -1), "")
            return "" if target == SOCKET_LINK_TARGET else target
        if path == "/proc/self/cwd":
            return self._process.folder
        if f"{path}/".startswith("/proc/"):
            return "" if is_last else self._file_of_fd_path(path).path
        if path not in self._links:
            self._links[path] = ""
            with suppress(OSError):
                self._links[path] = "" if f"{self._root}/".startswith(f"{path}/") else str(Path(path).readlink())
        return self._links[path]

    def _file_of_fd_path(self, path: str) -> OpenFile:
        """Return the open file that a path like /proc/self/fd/3 stands for, or an empty `OpenFile` if it is not
        known."""
        if not (match := _PROC_FD_PATH_PATTERN.fullmatch(path)):
            return OpenFile()
        process = self._processes.get(int(match[1])) if match[1].isdigit() else self._process
        return process.files.get(int(match[2]), OpenFile()) if process else OpenFile()

    def _is_inside(self, path: str) -> bool:
        return path.startswith(self._root + "/")

    def _node(self, path: str) -> int:
        """Return the node of the file or directory at `path`, which is below the recorded folder. Raises `BadTrace` if
        it is unknown."""
        if path in self._links:
            raise BadTrace(f"{path} is a symbolic link that the program has made: that is not modelled")
        if path not in self._paths:
            raise BadTrace(f"{path} was there before the recording began, or is not an ordinary file")
        return self._paths[path]

    def _parent(self, path: str) -> tuple[int, str] | None:
        """Return the node of the parent directory of `path` and the last part of its name, or None outside of the
        recorded folder."""
        if not self._is_inside(path):
            return None
        parent, _, name = path.rpartition("/")
        return (ROOT_NODE if parent == self._root else self._node(parent)), name

    def _create_at(self, path: str, is_directory: bool, target: str = "") -> list[Action]:
        if not self._is_inside(path):
            return []
        new = self._new_node(is_directory, target)
        return [new, *self._link_node(path, new.node)]

    def _new_node(self, is_directory: bool, target: str = "") -> NewNode:
        self._nodes += 1
        self._sizes[self._nodes] = 0
        if target:
            self.targets[self._nodes] = target
        return NewNode(self._nodes, is_directory, target)

    def _link_node(self, path: str, node: int) -> list[Action]:
        where = self._parent(path)
        assert where is not None
        self._paths[path] = node
        return [NameChanges(where[0], ((where[1], node),))]

    def _on_mkdir(self, call: Syscall) -> list[Action]:
        return self._create_at(self._path(call), True)

    _on_mkdirat = _on_mkdir

    def _on_unlink(self, call: Syscall) -> list[Action]:
        path = self._path(call)
        where = self._parent(path)
        if where is None:
            return []
        if path in self._links:
            del self._links[path]
            return []
        self._node(path)
        del self._paths[path]
        return [NameChanges(where[0], ((where[1], None),))]

    _on_unlinkat = _on_rmdir = _on_unlink

    def _on_rename(self, call: Syscall) -> list[Action]:
        old, new = self._two_paths(call)
        source, target = self._parent(old), self._parent(new)
        if source is None and target is None:  # both are outside of the recorded folder
            return []
        if "RENAME_EXCHANGE" in call.arguments:
            raise BadTrace(f"{old} and {new} were swapped: RENAME_EXCHANGE is not modelled")
        if source is None or target is None:
            raise BadTrace(f"{old} was renamed to {new}: only renames inside the recorded folder are modelled")
        # rename(2) does nothing if both names are the same file, even if they are two hard links.
        if (node := self._node(old)) == self._paths.get(new):
            return []
        self._rename_paths(old, new, node)
        self._rename_in_processes(old, new)
        old_directory, old_name = source
        new_directory, new_name = target
        # A `NameChanges` is an atomic change of one directory. A move between two takes one for each, which names the
        # other.
        if old_directory == new_directory:
            return [NameChanges(old_directory, ((old_name, None), (new_name, node)))]
        return [
            NameChanges(new_directory, ((new_name, node),), old_directory),
            NameChanges(old_directory, ((old_name, None),), new_directory),
        ]

    def _rename_paths(self, old: str, new: str, node: int) -> None:
        """Move `node` and all paths below it from `old` to `new`, and forget what was there."""
        self._links.pop(new, None)
        del self._paths[old]
        replaced = [path for path in self._paths if path.startswith(new + "/") or path == new]
        for path in replaced:
            del self._paths[path]
        self._paths[new] = node
        moved = [path for path in self._paths if path.startswith(old + "/")]
        for path in moved:
            self._paths[new + path.removeprefix(old)] = self._paths.pop(path)

    def _rename_in_processes(self, old: str, new: str) -> None:
        """Update the paths of all processes' open files and working directories after a rename from `old` to `new`."""
        # Several descriptors may share one open file.
        open_files = {id(opened): opened for process in self._all_processes() for opened in process.files.values()}
        for opened in open_files.values():
            if opened.path == old or opened.path.startswith(old + "/"):
                opened.path = new + opened.path.removeprefix(old)
        for process in self._all_processes():
            if f"{process.folder}/".startswith(old + "/"):
                process.folder = new + process.folder.removeprefix(old)

    _on_renameat = _on_renameat2 = _on_rename

    def _all_processes(self) -> list[Process]:
        # Threads have ids of their own, but share one `Process`.
        return list({id(process): process for process in self._processes.values()}.values())

    def _two_paths(self, call: Syscall) -> tuple[str, str]:
        """Return the absolute source and target paths of a rename or link call. Each may be relative to its own
        directory descriptor."""
        # Only renameat, renameat2 and linkat have a directory's descriptor before each path.
        if "at" not in call.name:
            return self._path(call, 0), self._path(call, 1)
        _, second = call.arguments.split('", ', 1)
        # In linkat(2), AT_SYMLINK_FOLLOW applies only to the first path.
        return self._path(call), self._path(replace(call, arguments=second.replace("AT_SYMLINK_FOLLOW", "")))

    def _on_link(self, call: Syscall) -> list[Action]:
        old, new = self._two_paths(call)
        node = self._node(old) if self._is_inside(old) else self._file_of_fd_path(old).node
        if node is None and not self._is_inside(new):
            return []
        if node is None or not self._is_inside(new):
            raise BadTrace(f"{old} was linked to {new}: only links inside the recorded folder are modelled")
        if self._unnamed.pop(node, False):
            raise BadTrace(f"{new} is written through memory: that cannot be recorded")
        return self._link_node(new, node)

    _on_linkat = _on_link

    def _on_symlink(self, call: Syscall) -> list[Action]:
        where = call.arguments.partition(", ")[2]
        if self._is_inside(path := self._path(replace(call, arguments=where))):
            self._links[path] = os.fsdecode(call.strings()[0])
        return []

    _on_symlinkat = _on_symlink

    # --- descriptors -------------------------------------------------------------------------------------------------

    def _on_open(self, call: Syscall) -> list[Action]:
        path = self._path(call)
        flags = call.arguments.rpartition('"')[2] if call.name != "creat" else "O_CREAT|O_WRONLY|O_TRUNC"
        opened = OpenFile(path=path, append="O_APPEND" in flags, synced="O_DSYNC" in flags or "O_SYNC" in flags)
        again = self._file_of_fd_path(path)
        opened.marks = path == self._marks or again.marks
        actions: list[Action] = []
        if "O_TMPFILE" in flags:
            opened.path = f"{path}/(a file without a name)"
            if self._is_inside(opened.path):
                actions.append(new := self._new_node(False))
                opened.node, self._unnamed[new.node] = new.node, False
        elif again.node is not None:
            opened.node, opened.path = again.node, again.path
        elif path == self._root:
            opened.node = ROOT_NODE
        elif self._is_inside(path):
            if path not in self._paths and "O_CREAT" in flags:
                actions = self._create_at(path, False)
            opened.node = self._node(path)
        if opened.node is not None and "O_TRUNC" in flags:
            actions += self._resize_actions(opened.node, 0)
        self._opening[call.number] = opened, "O_CLOEXEC" in flags
        return actions

    _on_openat = _on_openat2 = _on_creat = _on_open

    def _on_close(self, call: Syscall) -> None:
        self._process.close(call.descriptor())

    def _on_close_range(self, call: Syscall) -> None:
        first, last, flags = call.arguments.split(", ")
        for descriptor in [each for each in self._process.files if int(first, 0) <= each <= int(last, 0)]:
            if "CLOEXEC" in flags:
                self._process.close_on_exec.add(descriptor)
            else:
                self._process.close(descriptor)

    def _on_dup(self, call: Syscall) -> None:
        opened = self._process.files.get(call.descriptor())
        self._opening[call.number] = opened, "CLOEXEC" in call.arguments

    _on_dup2 = _on_dup3 = _on_dup

    def _on_fcntl(self, call: Syscall) -> None:
        if "F_DUPFD" in call.arguments:
            self._on_dup(call)
        elif "F_SETFL" in call.arguments and (opened := self._process.files.get(call.descriptor())):
            opened.append = "O_APPEND" in call.arguments  # Linux ignores O_SYNC and O_DSYNC here
        elif "F_SETFD" in call.arguments:
            self._set_close_on_exec(call.descriptor(), "FD_CLOEXEC" in call.arguments)

    def _on_ioctl(self, call: Syscall) -> None:
        if "FIOCLEX" in call.arguments or "FIONCLEX" in call.arguments:
            self._set_close_on_exec(call.descriptor(), "FIOCLEX" in call.arguments)
        elif "FICLONE" in call.arguments:
            raise BadTrace("a file was cloned: that is not modelled")

    def _set_close_on_exec(self, descriptor: int, close_on_exec: bool) -> None:
        if close_on_exec and descriptor in self._process.files:
            self._process.close_on_exec.add(descriptor)
        else:
            self._process.close_on_exec.discard(descriptor)

    def _on_lseek(self, call: Syscall) -> None:
        if (opened := self._process.files.get(call.descriptor())) is not None:
            opened.offset = call.result

    def _on_read(self, call: Syscall) -> list[Action]:
        if (opened := self._process.files.get(call.descriptor())) is not None:
            opened.offset += call.result
        return self._on_recvfrom(call) if call.name == "read" else []  # it may be a socket

    _on_readv = _on_read

    # --- bytes -------------------------------------------------------------------------------------------------------

    def _on_write(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor())
        if opened is None or (opened.node is None and not opened.marks and opened.socket is None):
            return []
        data = b"".join(call.strings())[: call.result]
        if opened.marks:
            return [ProgramOutputMark(line) for line in data.decode(errors="replace").splitlines(keepends=True)]
        if opened.socket is not None:
            return [SocketData(opened.socket, True, data)]
        at = self._sizes[opened.node or 0] if _is_append_write(opened, call) else opened.offset
        opened.offset = at + len(data)
        return self._write_actions(opened, at, data, call)

    _on_writev = _on_write

    def _on_pwrite64(self, call: Syscall) -> list[Action]:
        if (offset := call.numbers_after_strings()[1]) == -1:  # pwritev2 then writes at the file's position
            return self._on_write(call)
        opened = self._process.files.get(call.descriptor())
        if opened is None or opened.node is None:
            return []
        # Linux appends, whatever the offset.
        at = self._sizes[opened.node] if _is_append_write(opened, call) else offset
        return self._write_actions(opened, at, b"".join(call.strings())[: call.result], call)

    _on_pwritev = _on_pwritev2 = _on_pwrite64

    def _write_actions(self, opened: OpenFile, at: int, data: bytes, call: Syscall | None = None) -> list[Action]:
        assert opened.node is not None
        if data:
            self._sizes[opened.node] = max(self._sizes[opened.node], at + len(data))
        is_synced = opened.synced or bool(call and {"RWF_DSYNC", "RWF_SYNC"} & _pwritev2_flags(call))
        return [Write(opened.node, at, data, is_synced)]

    def _on_ftruncate(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor())
        size = int(call.arguments.rpartition(", ")[2])
        return [] if opened is None or opened.node is None else self._resize_actions(opened.node, size)

    def _on_truncate(self, call: Syscall) -> list[Action]:
        path = self._path(call)
        return (
            self._resize_actions(self._node(path), int(call.arguments.rpartition(", ")[2]))
            if self._is_inside(path)
            else []
        )

    def _on_fallocate(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor())
        if opened is None or opened.node is None:
            return []
        _, mode, offset, length = call.arguments.split(", ")
        if mode == "FALLOC_FL_KEEP_SIZE":
            return []
        if mode != "0":
            raise BadTrace(f"fallocate with mode {mode} is not modelled")
        end = int(offset) + int(length)
        return self._resize_actions(opened.node, end) if end > self._sizes[opened.node] else []

    def _resize_actions(self, node: int, size: int) -> list[Action]:
        self._sizes[node] = size
        return [Resize(node, size)]

    def _on_fsync(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor())
        return [] if opened is None or opened.node is None else [Sync(opened.node)]

    _on_fdatasync = _on_fsync

    def _on_mmap(self, call: Syscall) -> None:
        _, _, protection, flags, descriptor, _ = call.arguments.split(", ")
        opened = self._process.files.get(int(descriptor))
        if opened is None or opened.node is None or "MAP_SHARED" not in flags or "PROT_WRITE" not in protection:
            return
        if opened.node in self._unnamed:
            self._unnamed[opened.node] = True
        elif not opened.path.endswith(MMAPPED_FILE_SUFFIXES):
            raise BadTrace(f"{opened.path} is written through memory: that cannot be recorded")

    def _on_sync(self, call: Syscall) -> list[Action]:
        return [Sync(node) for node in range(self._nodes + 1)]

    def _on_syncfs(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor(), OpenFile())
        is_ours = opened.node is not None or _device_number(opened.path) == _device_number(self._root)
        return self._on_sync(call) if is_ours else []

    def _on_splice(self, call: Syscall) -> None:
        source, offset, target, *_ = call.arguments.split(", ")
        opened = self._process.files.get(int(target), OpenFile())
        if opened.marks or opened.node is not None:
            name = opened.path or "the standard output"
            raise BadTrace(f"{name} is not as the recording says: a trace lacks the bytes that splice has written")
        if offset == "NULL" and (read := self._process.files.get(int(source))):
            read.offset += call.result

    # --- sockets -----------------------------------------------------------------------------------------------------

    def _on_socket(self, call: Syscall) -> list[Action]:
        self._sockets += 1
        self._opening[call.number] = OpenFile(socket=self._sockets), "SOCK_CLOEXEC" in call.arguments
        return [SocketData(self._sockets, True, b"")]

    _on_accept = _on_accept4 = _on_socket

    def _on_bind(self, call: Syscall) -> list[Action]:
        _, has_path, rest = call.arguments.partition('sun_path="')
        if not has_path:
            return []
        self._created.add(path := self._path(replace(call, arguments=f'"{rest}')))
        return self._create_at(path, False, SOCKET_LINK_TARGET)

    _on_sendto = _on_sendmsg = _on_write

    def _on_recvfrom(self, call: Syscall) -> list[Action]:
        opened = self._process.files.get(call.descriptor())
        looked = "MSG_PEEK" in call.arguments  # what was looked at is read later
        if opened is None or opened.socket is None or not call.result or looked:
            return []
        return [SocketData(opened.socket, False, b"".join(call.strings())[: call.result])]

    _on_recvmsg = _on_recvfrom
