"""Reading traces: what strace writes becomes the steps that were made."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardkv.tools.testkit.powercut.disk import (
    BEGIN,
    END,
    Contents,
    Disk,
    NameChanges,
    ProgramOutputMark,
    Resize,
    SocketData,
    Step,
    Sync,
    Tree,
    Write,
)
from shardkv.tools.testkit.powercut.recording import parse_recording
from shardkv.tools.testkit.powercut.syscalls import BadTrace

ROOT = Path("/r")


def hexed(text: str | bytes) -> str:
    data = text.encode() if isinstance(text, str) else text
    return '"' + "".join(f"\\x{byte:02x}" for byte in data) + '"'


def steps(*lines: str) -> list[Step]:
    return list(parse_recording((f"{line}\n" for line in lines), ROOT, Path("/marks")).steps)


def begun(*lines: str) -> list[object]:
    return [step.action for step in steps(*lines) if step.moment is BEGIN]


OPEN = f"1 openat(AT_FDCWD, {hexed('/r/a')}, O_RDWR|O_CREAT|O_CLOEXEC, 0644) = 5"
SYNCED = f"1 openat(AT_FDCWD, {hexed('/r/a')}, O_WRONLY|O_DSYNC|O_CLOEXEC) = 6"


def test_writes_know_their_file_their_offset_and_whether_they_are_synced() -> None:
    found = begun(
        OPEN,
        SYNCED,
        f"1 pwrite64(5, {hexed('abc')}, 3, 4096) = 3",
        f"1 pwrite64(6, {hexed('m')}, 1, 16)     = 1",
        "1 lseek(5, 8192, SEEK_SET)         = 8192",
        f"1 writev(5, [{{iov_base={hexed('x')}, iov_len=1}}, {{iov_base={hexed('yz')}, iov_len=2}}], 2) = 3",
        f"1 write(5, {hexed('more')}, 4)   = 4",
        "1 fdatasync(5)                     = 0",
        "1 ftruncate(5, 8192)               = 0",
        f"1 truncate({hexed('/r/a')}, 12288) = 0",
    )[2:]
    assert found == [
        Write(1, 4096, b"abc"),
        Write(1, 16, b"m", synced=True),
        Write(1, 8192, b"xyz"),
        Write(1, 8195, b"more"),
        Sync(1),
        Resize(1, 8192),
        Resize(1, 12288),
    ]


def test_a_short_write_wrote_what_its_result_says_and_a_failed_one_nothing() -> None:
    found = begun(OPEN, f"1 write(5, {hexed('abcd')}, 4) = 2", f"1 write(5, {hexed('e')}, 1) = -1 ENOSPC (No space)")
    assert found[2:] == [Write(1, 0, b"ab")]


def test_a_call_that_another_thread_interrupts_ends_where_it_is_resumed() -> None:
    found = steps(
        OPEN,
        "1 clone3({flags=CLONE_VM|CLONE_FILES, stack=0x7f}, 88) = 2",
        "1 fdatasync(5 <unfinished ...>",
        f"2 pwrite64(5, {hexed('abc')}, 3, 0) = 3",
        "1 <... fdatasync resumed>)          = 0",
    )[-4:]
    assert [(step.moment, type(step.action)) for step in found] == [
        (BEGIN, Sync),
        (BEGIN, Write),
        (END, Write),
        (END, Sync),
    ]


def test_a_write_that_the_end_of_the_recording_cut_off_may_have_happened() -> None:
    found = steps(OPEN, f"1 pwrite64(5, {hexed('abc')}, 3, 0 <unfinished ...>")
    assert found[-1] == Step(1, BEGIN, Write(1, 0, b"abc"))


def test_a_number_that_is_closed_while_another_thread_opens_is_the_new_file() -> None:
    found = begun(
        OPEN,
        "1 clone(child_stack=0x7f, flags=CLONE_VM|CLONE_FILES) = 2",
        f"1 openat(AT_FDCWD, {hexed('/r/b')}, O_RDWR|O_CREAT, 0644 <unfinished ...>",
        "2 close(5)                         = 0",
        "1 <... openat resumed>)            = 5",
        f"1 pwrite64(5, {hexed('b')}, 1, 0) = 1",
    )
    assert found[-1] == Write(2, 0, b"b")


def test_a_file_keeps_its_identity_when_its_directory_is_renamed() -> None:
    trace = [
        f"1 mkdir({hexed('/r/d.new')}, 0777) = 0",
        f"1 openat(AT_FDCWD, {hexed('/r/d.new/f')}, O_RDWR|O_CREAT, 0644) = 5",
        f"1 rename({hexed('/r/d.new')}, {hexed('/r/d')}) = 0",
        f"1 openat(AT_FDCWD, {hexed('/r/d/f')}, O_RDWR) = 6",
        f"1 pwrite64(6, {hexed('b')}, 1, 0) = 1",
        f"1 openat(AT_FDCWD, {hexed('/r/d')}, O_RDONLY|O_DIRECTORY) = 7",
        f"1 unlinkat(7, {hexed('f')}, 0) = 0",
    ]
    assert begun(*trace)[4:] == [
        NameChanges(0, (("d.new", None), ("d", 1))),
        Write(2, 0, b"b"),
        NameChanges(1, (("f", None),)),
    ]
    disk = Disk()
    for step in steps(*trace[:-1]):
        disk.apply_step(step)
    assert set(disk.surviving_tree({}).entries) == {"d", "d/f"}


def test_a_rename_into_another_directory_changes_both() -> None:
    found = begun(
        OPEN,
        f"1 mkdir({hexed('/r/d')}, 0777) = 0",
        f"1 rename({hexed('/r/a')}, {hexed('/r/d/b')}) = 0",
        f"1 openat(AT_FDCWD, {hexed('/r/d/b')}, O_RDWR) = 6",
        "1 fsync(6) = 0",
    )
    assert found[4:] == [NameChanges(2, (("b", 1),), 0), NameChanges(0, (("a", None),), 2), Sync(1)]


def test_creat_takes_a_relative_path() -> None:
    relative = steps(f"1 chdir({hexed('/r')}) = 0", f"1 creat({hexed('a')}, 0666) = 3")
    assert relative == steps(f"1 chdir({hexed('/r')}) = 0", f"1 creat({hexed('/r/a')}, 0666) = 3") != []


def test_a_symbolic_link_that_is_removed_again_is_no_matter() -> None:
    assert steps(f"1 symlink({hexed('a')}, {hexed('/r/b')}) = 0", f"1 unlink({hexed('/r/b')}) = 0") == []


def test_marks_and_sockets_are_told() -> None:
    found = steps(
        f"1 openat(AT_FDCWD, {hexed('/marks')}, O_WRONLY|O_CREAT|O_APPEND, 0644) = 4",
        f"1 write(4, {hexed('one' + chr(10) + 'two' + chr(10))}, 8) = 8",
        "1 accept4(3, {sa_family=AF_INET, sin_port=htons(1)}, [16], SOCK_CLOEXEC) = 9",
        f"1 sendto(9, {hexed('hello')}, 5, 0, NULL, 0) = 2",
        f"1 recvfrom(9, {hexed('b')}, 1, MSG_PEEK, NULL, NULL) = 1",
        f"1 recvfrom(9, {hexed('back')}, 65536, 0, NULL, NULL) = 4",
        f"1 read(9, {hexed('more')}, 65536) = 4",
    )
    told = [step.action for step in found if step.moment is BEGIN]
    assert told[:4] == [
        ProgramOutputMark("one\n"),
        ProgramOutputMark("two\n"),
        SocketData(1, True, b""),
        SocketData(1, True, b"he"),
    ]
    assert told[4:] == [SocketData(1, False, b"back"), SocketData(1, False, b"more")]


def test_a_child_has_the_files_that_were_open_until_it_runs_another_program() -> None:
    found = begun(
        OPEN,
        f"1 openat(AT_FDCWD, {hexed('/r/b')}, O_RDWR|O_CREAT, 0644) = 6",
        "1 clone(child_stack=NULL, flags=SIGCHLD) = 2",
        f"2 write(5, {hexed('a')}, 1) = 1",
        "1 close(6)                          = 0",
        f"2 execve({hexed('/bin/x')}, [{hexed('x')}], 0x7f /* 9 vars */) = 0",
        f"2 write(5, {hexed('lost')}, 4) = 4",  # the number was free, and is something else now
        f"2 write(6, {hexed('b')}, 1) = 1",
        f"1 write(5, {hexed('c')}, 1) = 1",
    )
    assert found[4:] == [Write(1, 0, b"a"), Write(2, 0, b"b"), Write(1, 1, b"c")]


def test_what_a_program_prints_is_a_mark_unless_its_output_goes_elsewhere() -> None:
    lines = (
        f"1 write(1, {hexed('saved' + chr(10))}, 6) = 6",
        "1 vfork() = 2",
        "2 dup2(4, 1) = 1",
        f"2 write(1, {hexed('to a pipe')}, 9) = 9",
    )
    found = parse_recording(lines, ROOT).steps
    assert [step.action for step in found if step.moment is BEGIN] == [ProgramOutputMark("saved\n")]


def test_reading_moves_the_place_of_the_next_write_and_a_relative_path_begins_in_the_folder() -> None:
    before = Tree({"d": None, "d/a": Contents(b"12345", 5)})
    lines = (
        f"1 chdir({hexed('d')}) = 0",
        f"1 openat(AT_FDCWD, {hexed('a')}, O_RDWR) = 5",
        "1 read(0x5, 0x7f00, 0x2) = 0x2",
        f"1 write(5, {hexed('x')}, 1) = 1",
        f"1 link({hexed('a')}, {hexed('b')}) = 0",
        "1 sync() = 0",
    )
    found = parse_recording(lines, ROOT, None, before)
    disk = Disk()
    for step in found.steps[: found.before]:
        disk.apply_step(step)
    assert disk.surviving_tree({}).entries == before.entries and not disk.loss_units()
    for step in found.steps[found.before :]:
        disk.apply_step(step)
    after = Contents(b"12x45", 5)
    assert disk.surviving_tree({}).entries == {"d": None, "d/a": after, "d/b": after} and not disk.loss_units()


def test_what_is_not_modelled_is_refused() -> None:
    for lines, words in (
        ((OPEN, "1 mmap(NULL, 4096, PROT_READ|PROT_WRITE, MAP_SHARED, 5, 0) = 0x7f"), "through memory"),
        ((OPEN, f"1 link({hexed('/r/a')}, {hexed('/elsewhere')}) = 0"), "inside the recorded folder"),
        ((f"1 symlinkat({hexed('a')}, AT_FDCWD, {hexed('/r/b')}) = 0",), "/r/b is a symbolic link"),
        ((OPEN, f"1 rename({hexed('/r/a')}, {hexed('/elsewhere')}) = 0"), "inside the recorded folder"),
        (("1 fsync(5)",), "no result"),
        ((f"1 openat(AT_FDCWD, {hexed('/r/old')}, O_RDWR) = 5",), "before the recording"),
        (("what is this",), "line 1"),
    ):
        with pytest.raises(BadTrace, match=words):
            steps(*lines)
