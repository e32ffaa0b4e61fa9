"""Power-cut tests of any program: record it, and run a check command on the files that each power cut can leave.

The program runs in a copy of its folder, so the user's files are not changed unless it writes outside that copy. Its
standard output counts as its promises: the check receives, on its standard input, what the program had printed there
before the power was cut. If a line says that a document is saved, the check can insist on that.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from shardkv.tools.cluster.processes import last_line
from shardkv.tools.testkit.powercut.campaign import CHECK_TIMEOUT_S, RecordedProgram
from shardkv.tools.testkit.powercut.disk import (
    BEGIN,
    Disk,
    NameChanges,
    ProgramOutputMark,
    Recording,
    Resize,
    Step,
    Tree,
    Write,
)
from shardkv.tools.testkit.powercut.recording import MMAPPED_FILE_SUFFIXES, read_recording
from shardkv.tools.testkit.powercut.strace import record
from shardkv.tools.testkit.powercut.syscalls import BadTrace

MAX_FOLDER_BYTES = 16 << 20
"""The maximum size of a tested program's folder, all of which is written out for each crash state."""
MAX_PATHS_SHOWN = 5


class CheckFails(Exception):
    """Raised if the check rejects the files that the program left even without a power cut."""


class OutputTracker:
    """A `PromiseTracker` of what the program has printed."""

    def __init__(self) -> None:
        self._text = ""

    def apply_step(self, step: Step) -> None:
        """Append the text that `step` prints, if any."""
        if step.moment is BEGIN and isinstance(step.action, ProgramOutputMark):
            self._text += step.action.text

    def owed(self) -> dict[str, Any]:
        """Return the program's output so far, under the key "printed"."""
        return {"printed": self._text}

    def covered(self) -> dict[str, int]:
        """Return the number of lines that the program has printed, for the report."""
        return {"lines printed": self._text.count("\n")}


class ExternalCommandChecker:
    """A `StateChecker` that runs a command in the folder. Exit code 0 means that the files are right. Otherwise the
    last line that the command wrote says what is wrong."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command

    def find_problems(self, root: Path, owed: dict[str, Any]) -> list[str]:
        """Run the command in `root`, with the program's output as its input. Return a line if it fails or times out, or
        else []."""
        try:
            done = subprocess.run(
                self._command,
                cwd=root,
                input=owed["printed"],
                capture_output=True,
                text=True,
                errors="replace",
                timeout=CHECK_TIMEOUT_S,
                env=_command_environment(root),
            )
        except subprocess.TimeoutExpired:
            return [f"the check took longer than {CHECK_TIMEOUT_S:.0f} s"]
        said = last_line(done.stderr) or last_line(done.stdout)
        return [said or f"exit code {done.returncode}"] if done.returncode else []

    def close(self) -> None:
        """Do nothing, because this checker keeps no resources between states."""


def record_program(program: Sequence[str], check: Sequence[str], seed: int) -> RecordedProgram:
    """Run `program` under strace in a copy of the current folder. Return the recording, with the command `check` as its
    checker.

    Raises `FileNotFoundError` if strace or one of the programs is missing, `BadTrace` if the folder is too large or the
    program fails, changes no file in it or does something that cannot be recorded, and `CheckFails` if the check fails
    without a power cut.
    """
    program, check, folder = _resolve_command(program), _resolve_command(check), Path.cwd()
    with tempfile.TemporaryDirectory(prefix="powercut-") as working:
        root = Path(working).resolve() / (folder.name or "files")
        _copy_folder(folder, root)
        before = Tree.read(root)
        trace = root.parent / "trace"
        record(trace, program, cwd=root, env=_command_environment(root))
        recording = read_recording(trace, root, before=before)
        if not any(
            isinstance(step.action, Write | Resize | NameChanges) for step in recording.steps[recording.before :]
        ):
            unchanged = "the program changed no file in this folder, so a power cut cannot harm it"
            raise BadTrace("; not tried: ".join([unchanged, *_describe_outside_writes(recording)]))
        gaps = (
            *_describe_outside_writes(recording),
            *_describe_unrecorded_changes(recording, root),
            *_describe_recreated_folders(folder, root),
        )
        recorded = RecordedProgram(
            program[0], seed, recording, OutputTracker, partial(ExternalCommandChecker, check), gaps
        )
        _check_without_power_cut(recorded, Path(working) / "whole" / root.name)
        return recorded


def skipped_folders(folder: Path) -> list[str]:
    """Return the hidden folders and virtual environments that a copy of `folder` lacks, as relative paths."""
    paths = (
        Path(place, name) for place, left_out, _ in _walk_copied_folders(folder) for name in left_out - {"__pycache__"}
    )
    return sorted(str(path.relative_to(folder)) for path in paths)


def format_paths(paths: Sequence[str]) -> str:
    """Quote the first few paths, and count the others."""
    others = f" and {len(paths) - MAX_PATHS_SHOWN} more" if len(paths) > MAX_PATHS_SHOWN else ""
    return ", ".join(map(repr, paths[:MAX_PATHS_SHOWN])) + others


def _describe_recreated_folders(folder: Path, root: Path) -> tuple[str, ...]:
    """Return a "not tried" remark if the program created folders that were left out of its copy `root`, or else ()."""
    paths = [path for path in skipped_folders(folder) if os.path.lexists(root / path)]
    gap = f"the old files in {format_paths(paths)}, which the program uses, but which were not copied"
    return (f"{gap} (move them away, or give the folder another name)",) if paths else ()


def _describe_outside_writes(recording: Recording) -> tuple[str, ...]:
    """Return a "not tried" remark if the program wrote to files outside of its folder, or else ().

    Only paths that still exist count, so temporary files and pipes are ignored.
    """
    paths = [path for path in recording.outside if Path(path).is_file() or Path(path).is_dir()]
    gap = f"the loss of {format_paths(paths)}, which the program changed outside of its copy"
    return (f"{gap} (use relative paths, also for a log or a cache, or run it with `env HOME=.`)",) if paths else ()


def _describe_unrecorded_changes(recording: Recording, root: Path) -> tuple[str, ...]:
    """Compare the real files under `root` with what the recording says they should be. If some differ, return a
    sentence for the report's list of what was not tested; otherwise, or if they are too large or unreadable, return ().
    The files of `MMAPPED_FILE_SUFFIXES` may differ."""
    disk = Disk()
    for step in recording.steps:
        disk.apply_step(step)
    if sum(file.newest_size_bytes for file in disk.files.values()) > 4 * MAX_FOLDER_BYTES:
        return ()  # sparse files can be too large to read
    try:
        real = Tree.read(root)
    except PermissionError:
        return ()
    names = sorted({name for name, _ in disk.surviving_tree({}).entries.items() ^ real.entries.items()})
    wrong = [name for name in names if not name.endswith(MMAPPED_FILE_SUFFIXES)][:1]
    hint = "change it only with ordinary file calls, in processes that the program starts"
    return tuple(f"the changes of {name!r}, which ends up otherwise than the recording says ({hint})" for name in wrong)


def _check_without_power_cut(recorded: RecordedProgram, root: Path) -> None:
    disk, tracker = Disk(), recorded.make_tracker()
    for step in recorded.recording.steps:
        disk.apply_step(step)
        tracker.apply_step(step)
    disk.surviving_tree({}).write(root)
    if wrong := recorded.make_check().find_problems(root, tracker.owed()):
        raise CheckFails(f"the check fails on the files as the program left them, without a power cut: {wrong[0]}")


def _resolve_command(command: Sequence[str]) -> list[str]:
    """Return `command` with the absolute path of its program, so that it can run in another folder."""
    place = shutil.which(command[0])
    if place is None:
        raise FileNotFoundError(f"there is no program {command[0]!r}")
    return [str(Path(place).absolute()), *command[1:]]


def _command_environment(root: Path) -> dict[str, str]:
    """Return the environment for a command that runs in `root`. It turns off Python's output buffering and bytecode
    files."""
    return {**os.environ, "PWD": str(root.absolute()), "PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1"}


def _copy_folder(folder: Path, root: Path) -> None:
    size = sum(path.stat().st_size for path in _files_to_copy(folder))
    if size > MAX_FOLDER_BYTES:
        raise BadTrace(
            f"{folder} has {size >> 20} MiB of files, and all are copied for each state: run this in a folder with at most "
            f"{MAX_FOLDER_BYTES >> 20} MiB"
        )
    first: dict[tuple[int, int], str] = {}

    def copy(source: str, target: str) -> None:
        """Copy one file. If another name of the same file has been copied already, make a hard link to that copy
        instead."""
        status = Path(source).stat()
        if (other := first.setdefault((status.st_dev, status.st_ino), target)) == target:
            shutil.copy2(source, target)
        else:
            os.link(other, target)

    shutil.copytree(folder, root, symlinks=True, ignore=_folder_names_not_to_copy, copy_function=copy)


def _walk_copied_folders(folder: Path) -> Iterator[tuple[str, set[str], list[str]]]:
    """Walk `folder` without its tool folders. Yield each directory, the names of its skipped subfolders, and its file
    names."""
    for place, folders, names in os.walk(folder):
        left_out = _folder_names_not_to_copy(place, folders)
        folders[:] = [name for name in folders if name not in left_out]
        yield place, left_out, names


def _files_to_copy(folder: Path) -> Iterator[Path]:
    for place, _, names in _walk_copied_folders(folder):
        yield from (path for name in names if (path := Path(place, name)).is_file())


def _folder_names_not_to_copy(place: str, names: list[str]) -> set[str]:
    """Return those of `names` in the directory `place` that are not copied: hidden folders, `__pycache__` and
    virtualenvs."""
    folders = [name for name in names if Path(place, name).is_dir()]
    return {
        name
        for name in folders
        if name.startswith(".") or name == "__pycache__" or Path(place, name, "pyvenv.cfg").exists()
    }
