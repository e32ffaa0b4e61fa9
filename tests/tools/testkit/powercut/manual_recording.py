"""A recording written by hand: a program's calls one after another, each with both its moments unless told
otherwise."""

from __future__ import annotations

from shardkv.tools.testkit.powercut.disk import (
    BEGIN,
    END,
    ROOT_NODE,
    Action,
    Disk,
    NameChanges,
    NewNode,
    ProgramOutputMark,
    Recording,
    Resize,
    SocketData,
    Step,
    Sync,
    Write,
)

SECTOR = 512


class ManualRecording:
    def __init__(self) -> None:
        self.steps: list[Step] = []
        self._nodes = ROOT_NODE
        self._calls = 0

    def begin(self, *actions: Action) -> int:
        self._calls += 1
        self.steps += [Step(self._calls, BEGIN, action) for action in actions]
        return self._calls

    def end(self, call: int) -> None:
        self.steps += [Step(call, END, step.action) for step in self.steps if step.call == call]

    def call(self, *actions: Action) -> None:
        self.end(self.begin(*actions))

    def file(self, name: str, directory: int = ROOT_NODE) -> int:
        return self._create_node(name, directory, is_directory=False)

    def directory(self, name: str, directory: int = ROOT_NODE) -> int:
        return self._create_node(name, directory, is_directory=True)

    def _create_node(self, name: str, directory: int, *, is_directory: bool) -> int:
        self._nodes += 1
        self.call(NewNode(self._nodes, is_directory), NameChanges(directory, ((name, self._nodes),)))
        return self._nodes

    def write(self, file: int, offset: int, data: bytes, *, synced: bool = False) -> None:
        self.call(Write(file, offset, data, synced))

    def resize(self, file: int, size_bytes: int) -> None:
        self.call(Resize(file, size_bytes))

    def sync(self, node: int) -> None:
        self.call(Sync(node))

    def rename(self, old: str, new: str, node: int, directory: int = ROOT_NODE) -> None:
        self.call(NameChanges(directory, ((old, None), (new, node))))

    def mark(self, text: str) -> None:
        self.call(ProgramOutputMark(text))

    def socket_data(self, socket: int, data: bytes, *, out: bool = True) -> None:
        self.call(SocketData(socket, out, data))

    def recording(self) -> Recording:
        return Recording("disk", tuple(self.steps))

    def disk(self) -> Disk:
        disk = Disk()
        for step in self.steps:
            disk.apply_step(step)
        return disk


def sector(letter: str) -> bytes:
    """A sector full of one letter."""
    return letter.encode() * SECTOR
