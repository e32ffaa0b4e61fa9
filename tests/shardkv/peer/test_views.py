"""Views of a peer's disk over the network: bounded pages of what another process says, and nothing of it stays
behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio
import trio.testing

from shardkv.peer import disk_views
from shardkv.peer.calls import ArgumentChecker
from shardkv.peer.disk_views import MAX_OPEN_VIEWS, MAX_OUTPUT_PAGE_BYTES, DiskViews
from shardkv.wire.codes import Code
from shardkv.wire.methods import METHODS
from shardkv.wire.protocol import Method
from tests.support.processes import children, has_ended


@dataclass
class Asked:
    """A request whose reply can be waited for."""

    args: list[Any]
    method: int = int(Method.PEER_VIEW)
    body: Any = None
    answered: trio.Event = field(default_factory=trio.Event)

    def reply(self, body: Any) -> None:
        self.body = body
        self.answered.set()


def reader_of(script: str, directory: Path) -> tuple[str, ...]:
    """The command of a reader whose views run one line of Python. It finds the words and the directory in `words`."""
    (directory / "view.py").write_text(f"import os, signal, sys, time\ndef main(words):\n    {script}\n    return 0\n")
    return "env", f"PYTHONPATH={directory}", sys.executable, "-m", "shardkv.tools.cluster.fork_server", "view"


@asynccontextmanager
async def viewing(script: str, directory: Path) -> AsyncIterator[DiskViews]:
    """Views that run this line of Python."""
    found = DiskViews(reader_of(script, directory), directory)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(found.run)
        await trio.testing.wait_all_tasks_blocked()
        yield found
        nursery.cancel_scope.cancel()


async def ask(found: DiskViews, *args: Any) -> Any:
    request = Asked(list(args))
    ArgumentChecker(found.on_request, METHODS).on_requests([request])
    with trio.fail_after(30):
        await request.answered.wait()
    return request.body


async def told(found: DiskViews, number: int) -> tuple[list[bytes], int, str]:
    """Every page, the exit code and the complaint."""
    pages = []
    while True:
        _, page, code, complaint = await ask(found, "more", number)
        if page:
            pages.append(page)
        if code is not None:
            return pages, code, complaint


async def test_what_the_process_says_comes_in_bounded_pages_and_its_end_is_told(tmp_path: Path) -> None:
    said = "print(words); sys.stdout.write('x' * 500000); print('a', 'why', file=sys.stderr)"
    script = f"import sys; {said}; sys.exit(3)"
    async with viewing(script, tmp_path) as found:
        code, number = await ask(found, "open", ["log", "{}"])
        assert code == Code.OK
        pages, exit_code, complaint = await told(found, number)
        assert b"".join(pages) == f"{['log', '{}', str(tmp_path)]}\n".encode() + b"x" * 500000
        assert max(map(len, pages)) <= MAX_OUTPUT_PAGE_BYTES
        assert (exit_code, complaint) == (3, "a why")
        assert (await ask(found, "more", number))[0] in (Code.BAD_REQUEST, Code.REFUSED)


async def test_a_process_that_dies_is_told_as_its_signal(tmp_path: Path) -> None:
    async with viewing("import os; os.kill(os.getpid(), 9)", tmp_path) as found:
        _, number = await ask(found, "open", ["info"])
        assert (await told(found, number))[1] == -9


async def test_a_silent_process_does_not_hold_up_the_answer(tmp_path: Path) -> None:
    async with viewing("import time; time.sleep(1000)", tmp_path) as found:
        _, number = await ask(found, "open", ["follow"])
        assert await ask(found, "more", number) == [Code.OK, b"", None, ""]


@pytest.mark.medium
@pytest.mark.parametrize("how", ["closed", "forgotten", "stopped"])
async def test_no_process_stays(tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script, others = "time.sleep(1000)", children(os.getpid())  # a test before this one may have left a helper
    monkeypatch.setattr(disk_views, "VIEW_IDLE_TIMEOUT_S", 0.2 if how == "forgotten" else 1000)
    async with viewing(script, tmp_path) as found:
        _, number = await ask(found, "open", ["info"])
        assert (await ask(found, "more", number))[0] == Code.OK
        with trio.fail_after(30):
            if how == "closed":
                assert await ask(found, "close", number) == [Code.OK, True]
            while how != "stopped" and found.open:
                await trio.lowlevel.checkpoint()
    assert not found.open
    assert children(os.getpid()) <= others


TELLS = "import psutil; print(os.getpid(), psutil.Process(os.getppid()).ppid(), flush=True)"
"""Prints the ids of the view's process and of the reader."""
STAYS = f"{TELLS}; time.sleep(1000)"


async def opened(found: DiskViews, *words: str) -> tuple[int, int, int]:
    """The number of a new view that `TELLS`, and the two process ids."""
    _, number = await ask(found, "open", list(words or ["info"]))
    said = b""
    while not said.endswith(b"\n"):
        _, page, code, complaint = await ask(found, "more", number)
        assert code is None, complaint
        said += page
    return number, *map(int, said.split())


async def ended(*pids: int) -> None:
    for pid in pids:
        with suppress(psutil.NoSuchProcess), trio.fail_after(60):
            while not has_ended(psutil.Process(pid)):
                await trio.sleep(0.01)


def exists(pid: int) -> bool:
    return psutil.pid_exists(pid)


async def test_all_views_are_forks_of_one_reader_and_each_ends_alone(tmp_path: Path) -> None:
    async with viewing(STAYS, tmp_path) as found:
        numbers, pids, readers = zip(*[await opened(found) for _ in range(3)], strict=True)
        os.kill(pids[0], signal.SIGKILL)
        assert (await told(found, numbers[0]))[1] == -signal.SIGKILL
        await ask(found, "close", numbers[1])
        await ended(pids[1])
        assert await ask(found, "more", numbers[2]) == [Code.OK, b"", None, ""]
        assert {*readers, (await opened(found))[2]} == {readers[0]} and readers[0] in children(os.getpid())
    assert not any(map(exists, (*pids, *readers)))


async def test_views_that_are_opened_at_once_start_one_reader(tmp_path: Path) -> None:
    others = children(os.getpid())
    async with viewing(TELLS, tmp_path) as found:
        requests = [Asked(["open", ["info"]]) for _ in range(3)]
        ArgumentChecker(found.on_request, METHODS).on_requests(requests)
        assert [(await told(found, request.body[1]))[1] for request in requests] == [0, 0, 0]
        assert len(children(os.getpid()) - others) == 1


@pytest.mark.medium
async def test_the_reader_ends_when_no_view_is_open_and_comes_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_views, "FORK_SERVER_IDLE_TIMEOUT_S", 0)
    async with viewing(STAYS, tmp_path) as found:
        (first, _, reader), (second, _, _) = await opened(found), await opened(found)
        await ask(found, "close", first)
        while found.open > 1:
            await trio.lowlevel.checkpoint()
        third, _, same = await opened(found)
        assert same == reader
        for number in (second, third):
            await ask(found, "close", number)
        await ended(reader)
        assert (await opened(found))[2] != reader


async def test_a_killed_reader_is_replaced_and_its_views_go_on(tmp_path: Path) -> None:
    async with viewing(STAYS, tmp_path) as found:
        number, pid, reader = await opened(found)
        os.kill(reader, signal.SIGKILL)
        await ended(reader)
        assert (await opened(found))[2] != reader
        assert await ask(found, "more", number) == [Code.OK, b"", None, ""]
    assert not exists(pid)


@pytest.mark.linux("SOCK_SEQPACKET, which needs no receipt")
async def test_a_reader_that_hangs_holds_up_no_request_and_its_end_is_told(tmp_path: Path) -> None:
    async with viewing(STAYS, tmp_path) as found:
        reader = (await opened(found))[2]
        os.kill(reader, signal.SIGSTOP)
        _, number = await ask(found, "open", ["info"])
        assert await ask(found, "more", number) == [Code.OK, b"", None, ""]
        os.kill(reader, signal.SIGKILL)
        await ended(reader)
        assert await ask(found, "more", number) == [
            Code.REFUSED,
            "the peer's reader has ended without an answer: ask again",
        ]


@pytest.mark.slow
async def test_a_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    async with viewing(f"signal.signal(signal.SIGTERM, signal.SIG_IGN); {STAYS}", tmp_path) as found:
        number, pid, _ = await opened(found)
        await ask(found, "close", number)
        await ended(pid)


async def test_code_that_cannot_be_imported_is_named_to_the_caller(tmp_path: Path) -> None:
    async with viewing("pass", tmp_path) as found:
        (tmp_path / "view.py").write_text("import no_such_module")
        _, number = await ask(found, "open", ["info"])
        assert (await told(found, number))[1:] == (1, "ModuleNotFoundError: No module named 'no_such_module'")


@pytest.mark.linux("SOCK_SEQPACKET, which limits a message")
async def test_words_that_do_not_fit_a_message_start_nothing_and_leave_the_reader(tmp_path: Path) -> None:
    async with viewing(TELLS, tmp_path) as found:
        reader = (await opened(found))[2]
        _, number = await ask(found, "open", ["info", *[""] * 70_000])
        while (reply := await ask(found, "more", number)) == [Code.OK, b"", None, ""]:
            pass
        assert reply[0] == Code.REFUSED and (await opened(found, "\x01" * 16_000))[2] == reader


PEER = """
import sys, trio
from pathlib import Path
from tests.shardkv.peer.test_views import STAYS, opened, viewing

async def main():
    async with viewing(STAYS, Path(sys.argv[1])) as found:
        print(*(await opened(found))[1:], flush=True)
        await trio.sleep_forever()
trio.run(main)
"""


@pytest.mark.slow
async def test_the_reader_and_its_views_end_when_the_peer_is_killed(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    command = [sys.executable, "-c", PEER, tmp_path]
    with subprocess.Popen(command, cwd=pytestconfig.rootpath, stdout=subprocess.PIPE) as peer:
        pid, reader = map(int, peer.stdout.readline().split())
        peer.kill()
    await ended(pid, reader)


async def test_too_many_views_and_strange_requests_are_refused(tmp_path: Path) -> None:
    async with viewing("import time; time.sleep(1000)", tmp_path) as found:
        for _ in range(MAX_OPEN_VIEWS):
            assert (await ask(found, "open", ["info"]))[0] == Code.OK
        assert (await ask(found, "open", ["info"]))[0] == Code.REFUSED
        for args in (
            ["open"],
            ["open", "info"],
            ["open", []],
            ["open", [b"x"]],
            ["open", ["x" * 20000]],
            ["more", 99],
            ["x", 1],
        ):
            assert (await ask(found, *args))[0] == Code.BAD_REQUEST, args


async def test_a_peer_without_a_viewer_gives_none(tmp_path: Path) -> None:
    found = DiskViews((), tmp_path)
    assert (await ask(found, "open", ["info"]))[0] == Code.REFUSED


async def test_a_viewer_that_is_not_there_is_told(tmp_path: Path) -> None:
    found = DiskViews((str(tmp_path / "no such program"),), tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(found.run)
        await trio.testing.wait_all_tasks_blocked()
        _, number = await ask(found, "open", ["info"])
        assert (await ask(found, "more", number))[0] == Code.REFUSED
        nursery.cancel_scope.cancel()
