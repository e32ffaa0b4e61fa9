"""Readers that start early change no answer, stay within their limits, and end with their command."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from shardkv.tools.cluster.fork_server import StartRequest
from shardkv.tools.inspect.cluster import reader_client, reader_process, side_by_side
from shardkv.tools.inspect.cluster.reader_client import answer_to
from shardkv.tools.inspect.cluster.side_by_side import Question, is_worth_own_reader, read_ahead
from shardkv.tools.inspect.lost_writes import search
from shardkv.tools.inspect.point_in_time.row_files import MAX_OWN_FILES, RowFiles
from tests.support.processes import has_ended
from tests.support.waiting import until
from tests.tools.inspect.helpers import all_records, run
from tests.tools.inspect.small_peer import damage_record, make_peer

SCRIPTED = "tests.tools.inspect.cluster.scripted_reader"
MORE_THAN_A_PIPE = 3000
"""A number of lines."""


class Readers:
    """Records the readers: all that have `started`, the `unasked` ones, and the verbs of those that began `early`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.started, self.unasked, self.early = [], [], set()
        self.most_unasked = self.most_working = 0
        really_start, really_take = side_by_side.ReaderProcess, reader_client.reader_for

        def start(*question, **options):
            self.started.append(reader := really_start(*question, **options))
            self.unasked.append(reader)
            self.most_unasked = max(self.most_unasked, len(self.unasked))
            working = [one for one in self.started if not one.has_sent_all and not one.answer_pipe.closed]
            self.most_working = max(self.most_working, len(working))
            return reader

        def take(question):
            waiting = list(self.unasked)
            self.unasked.remove(reader := really_take(question))
            if reader in waiting:
                self.early.add(question.verb)
            return reader

        monkeypatch.setattr(side_by_side, "ReaderProcess", start)
        monkeypatch.setattr(reader_client, "reader_for", take)


def make_all_disks_large(monkeypatch: pytest.MonkeyPatch, cores: int) -> Readers:
    monkeypatch.setattr(side_by_side, "LARGE_DISK_BYTES", 0)
    monkeypatch.setattr(side_by_side, "_free_temporary_bytes", lambda: 1 << 50)
    monkeypatch.setattr(os, "process_cpu_count", lambda: cores)
    return Readers(monkeypatch)


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        reader_process, "StartRequest", lambda _, words, tied: StartRequest([SCRIPTED], words, tied=tied)
    )


def script(**options: object) -> Question:
    return Question.of("any", "nowhere", **options)


def numbers(question: Question) -> list[int]:
    return [row["number"] for row in answer_to(question)]


def process_in(file: Path) -> psutil.Process:
    until(file.exists)
    return psutil.Process(int(file.read_text()))


# --- the commands ----------------------------------------------------------------------------------------------------

EARLY_VERBS_BY_COMMAND = {
    "verdict": {"verify"},
    "log --outcomes": {"skim", "log"},
    "log --last 5 --json": {"skim", "log"},
    "history": {"write_counts"},
    "history ttl/1": {"history", "skim", "batches"},
    "timeline": {"trace"},
    "diff --group 1": {"trace"},
    "scan --at end": {"group_at"},
    "lost": {"outline"},
    "info": {"info"},
}


@pytest.mark.slow
@pytest.mark.parametrize("command", EARLY_VERBS_BY_COMMAND)
def test_a_command_says_the_same_with_early_readers_and_uses_each(used_disks, monkeypatch, command: str) -> None:
    verb, *rest = command.split()
    serial = run(verb, used_disks.folder, *rest)
    readers = make_all_disks_large(monkeypatch, cores=3)
    assert run(verb, used_disks.folder, *rest) == serial and serial[1]
    assert readers.early >= EARLY_VERBS_BY_COMMAND[command]
    assert not readers.unasked, "an announcement differs from its question"


@pytest.mark.slow
def test_damage_is_reported_in_the_same_order_with_early_readers(used_disks, monkeypatch) -> None:
    for name in ("server-1-1", "server-2-0"):
        peer = used_disks.folder / name
        damage_record(peer, "log", "entries", all_records(peer)["log", "entries"][-2][0])
    os.truncate(used_disks.folder / "server-1-2" / "state" / "data.mdb", 100)
    commands = [(verb, used_disks.folder) for verb in ("verify", "log", "timeline")]
    serial = [run(*command) for command in commands]
    make_all_disks_large(monkeypatch, cores=3)
    assert [run(*command) for command in commands] == serial and all(code == 1 for code, _, _ in serial)


@pytest.mark.medium
def test_small_disks_share_one_reader(tmp_path, monkeypatch) -> None:
    peers = [make_peer(tmp_path / name) for name in "abc"]
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    readers = Readers(monkeypatch)
    run("verify", *peers)
    assert len(readers.started) == 1


def test_neither_an_address_nor_a_single_core_is_worth_another_reader(tmp_path, monkeypatch) -> None:
    make_all_disks_large(monkeypatch, cores=2)
    assert is_worth_own_reader(tmp_path) and not is_worth_own_reader("localhost:1")
    monkeypatch.setattr(os, "process_cpu_count", lambda: 1)
    assert not is_worth_own_reader(tmp_path)


def test_no_reader_starts_early_if_it_could_take_the_room_that_the_command_needs(tmp_path, monkeypatch) -> None:
    make_all_disks_large(monkeypatch, cores=2)
    monkeypatch.setattr(side_by_side, "_free_temporary_bytes", lambda: 20 << 20)
    assert not is_worth_own_reader(tmp_path)


def test_only_a_limited_number_of_groups_get_files_of_their_own() -> None:
    with ExitStack() as stack:
        files = RowFiles(stack)
        assert len({files.of(gid) for gid in range(300)}) == 1
        assert sum(map(files.separate, range(300))) == len({files.of(gid) for gid in range(300)}) - 1 == MAX_OWN_FILES


@pytest.mark.slow
def test_lost_reads_the_clusters_sides_after_all_other_disks(used_disks, monkeypatch) -> None:
    def read_ahead_spy(questions):
        blocks.append(asked := list(questions))
        return read_ahead(asked)

    blocks = []
    monkeypatch.setattr(search, "read_ahead", read_ahead_spy)
    run("lost", used_disks.folder)
    others, sides = (block for block in blocks if block and block[0].verb == "outline")
    groups = [Path(question.places[0]).name.split("-")[1] for question in sides]
    assert len(set(groups)) == len(groups) < len(others)


# --- the limits ------------------------------------------------------------------------------------------------------


def test_a_long_early_answer_does_not_wait_for_its_turn(tmp_path, monkeypatch, scripted) -> None:
    make_all_disks_large(monkeypatch, cores=2)
    done = str(tmp_path / "done")
    questions = [script(after=done, lines=1), script(lines=MORE_THAN_A_PIPE, then=done)]
    with read_ahead(questions):
        assert [*map(numbers, questions)] == [[0], [*range(MORE_THAN_A_PIPE)]]


@pytest.mark.medium
@pytest.mark.parametrize(("cores", "most_working"), [(2, 2), (64, side_by_side.MAX_READER_PROCESSES)])
def test_few_readers_work_and_few_answers_wait(tmp_path, monkeypatch, scripted, cores: int, most_working: int) -> None:
    readers = make_all_disks_large(monkeypatch, cores)
    limit = side_by_side.MAX_EARLY_ANSWERS
    others = [script(lines=1, then=str(tmp_path / str(number))) for number in range(1, limit + 4)]
    questions = [script(after=str(tmp_path / str(limit)), lines=1), *others]
    with read_ahead(questions):
        assert [*map(numbers, questions)] == [[0]] * len(questions)
    assert (readers.most_working, readers.most_unasked) == (most_working, limit)


@pytest.mark.parametrize("lack", ["limit", "folder", "space"])
def test_an_early_answer_without_room_waits_in_its_pipe(tmp_path, monkeypatch, scripted, lack: str) -> None:
    def no_folder(**options):
        raise OSError(errno.ENOENT, "no folder")

    if lack == "limit":
        monkeypatch.setattr(reader_process, "MAX_SPOOLED_BYTES", 1)
    elif lack == "folder":
        monkeypatch.setattr(reader_process, "TemporaryFile", no_folder)
    else:
        (file := tmp_path / "unwritable").touch()
        monkeypatch.setattr(reader_process, "TemporaryFile", lambda buffering: file.open("rb", buffering))
    readers = make_all_disks_large(monkeypatch, cores=2)
    with read_ahead([question := script(lines=MORE_THAN_A_PIPE)]):
        until(lambda: side_by_side.serve_early_readers(None) or not readers.started[0].can_spool)
        assert not readers.started[0].has_sent_all
        assert numbers(question) == [*range(MORE_THAN_A_PIPE)]
    assert len(readers.started) == 1


# --- the end ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("passed_over", [False, True])
def test_the_reader_of_a_question_that_is_not_asked_ends(tmp_path, monkeypatch, scripted, passed_over: bool) -> None:
    make_all_disks_large(monkeypatch, cores=2)
    with read_ahead([script(then=str(tmp_path / "pid"), hangs=True), later := script(lines=2)]):
        assert numbers(script(lines=1)) == [0]
        reader = process_in(tmp_path / "pid")
        if passed_over:
            assert numbers(later) == [0, 1]
            until(lambda: has_ended(reader))
    until(lambda: has_ended(reader))


HANGING_COMMAND = f"""
import json, os, sys
from shardkv.tools.cli.main import main
from shardkv.tools.inspect.cluster import reader_process, side_by_side
side_by_side.LARGE_DISK_BYTES, os.process_cpu_count, real = 0, lambda: 2, reader_process.StartRequest
side_by_side._free_temporary_bytes = lambda: 1 << 50
options = lambda place: json.dumps(dict(then=place + ".pid", hangs=True))
reader_process.StartRequest = lambda _, words, tied: real([{SCRIPTED!r}], ["any", options(words[2])], tied=tied)
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["Ctrl-C", "SIGINT", "SIGTERM", "SIGKILL", "kill -9 %1"])
def test_no_process_or_folder_outlives_the_command(tmp_path, end: str) -> None:
    peers = [make_peer(tmp_path / name) for name in "ab"]
    (temporary := tmp_path / "tmp").mkdir()
    with subprocess.Popen(
        [sys.executable, "-c", HANGING_COMMAND, "inspect", "verify", *peers],
        env=os.environ | {"TMPDIR": str(temporary)},
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as command:
        try:
            readers = [process_in(peer.with_suffix(".pid")) for peer in peers]
            family = psutil.Process(command.pid).children(recursive=True)
            assert set(readers) < set(family)
            assert len([*temporary.iterdir()]) == len(readers)
            for folder in temporary.iterdir():
                (folder / "copy").touch()
            if end == "Ctrl-C":
                os.killpg(command.pid, signal.SIGINT)
            elif end == "kill -9 %1":  # a shell kills the whole process group
                os.killpg(command.pid, signal.SIGKILL)
            else:
                command.send_signal(signal.Signals[end])
            until(lambda: all(map(has_ended, family)))
            assert not command.communicate()[1].strip()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(command.pid, signal.SIGKILL)
    assert command.returncode == {"Ctrl-C": 130, "SIGINT": 130, "SIGTERM": -signal.SIGTERM}.get(end, -signal.SIGKILL)
    assert not [*temporary.iterdir()]


@pytest.mark.medium
def test_the_folder_of_a_reader_that_was_never_closed_goes_with_the_process(tmp_path) -> None:
    program = f"""from {reader_process.__name__} import ReaderProcess, _folders, os
reader = ReaderProcess('info', ['nowhere'], {{}})
reader._exit_pipe.read()
os.mkdir(*_folders())  # again, so that only this process is left to remove it
print(os.listdir())"""
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True)
    assert b"shardkv-inspect-" in done.stdout and not [*tmp_path.iterdir()]


@pytest.mark.medium
def test_a_command_that_is_killed_while_its_fork_server_starts_leaves_no_folder(tmp_path) -> None:
    program = f"""from {reader_process.__name__} import *
os.kill(get_or_start_fork_server()._process.pid, {signal.SIGSTOP:d})
reader = ReaderProcess('info', ['nowhere'], {{}})
os.killpg(0, {signal.SIGKILL:d})"""
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", program], env=environment, start_new_session=True)
    assert done.returncode == -signal.SIGKILL and not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_sigterm_does_not_wait_for_a_silent_reader(tmp_path) -> None:
    peer = make_peer(tmp_path / "a")
    program = HANGING_COMMAND.replace("lambda: 2", "lambda: 1")  # so that the reader is not announced, and not tied
    with subprocess.Popen([sys.executable, "-c", program, "inspect", "verify", peer]) as command:
        reader = process_in(peer.with_suffix(".pid"))
        try:
            command.terminate()
            until(lambda: command.poll() is not None)
        finally:
            reader.kill()
    assert command.returncode == -signal.SIGTERM
