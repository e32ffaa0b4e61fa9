"""Replay of a recording into the disk model of `testkit.world`, which lists the states that a crash can leave. No I/O.

Keeping a copy of the disk for each crash point would need memory quadratic in the number of calls. So the recording is
replayed again whenever an earlier point is needed.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from copy import copy
from random import Random
from typing import Any, NamedTuple

from shardkv.tools.testkit.check_crashes.folder import Tree, TreeEntry
from shardkv.tools.testkit.check_crashes.strace_parser import ACKNOWLEDGED_MARK, FAULTS_BEGIN_MARK, TraceParser
from shardkv.tools.testkit.powercut import disk as tape
from shardkv.tools.testkit.powercut.rules import TOO_MANY_STATES_REMARK
from shardkv.tools.testkit.world.disk.call_log import CallLog
from shardkv.tools.testkit.world.disk.model import (
    MAX_PAGE_VERSIONS_IN_SWEEP,
    PAGE_BYTES,
    Directory,
    DirectoryTree,
    File,
    NameChange,
    Node,
    Symlink,
)
from shardkv.tools.testkit.world.disk.states import DiskCrashState, DiskCrashStates, UnsyncedChanges

FILE_CHANGE_ACTIONS = (tape.Write, tape.Resize, tape.NameChanges, tape.Chmod)


class AcknowledgedProgress(NamedTuple):
    """Whether the action had returned, and how many values it had acknowledged."""

    returned: bool = False
    acknowledged: int = 0


def crash_points(parser: TraceParser) -> list[int]:
    """Return the indexes of the steps before which the power is cut, in the order in which to try them.

    The end of the recording comes first. The other points alternate between source lines, so that a short sample covers
    many lines.
    """
    steps = parser.steps
    first = steps.index(next(step for step in steps if step.action == tape.ProgramOutputMark(FAULTS_BEGIN_MARK))) + 1
    cuts = [at for at in range(first, len(steps)) if _is_sync_or_ack(steps[at]) or _begins_file_change(steps[at])]
    Random(0).shuffle(cuts)
    seen, turn = Counter[tuple[str, type]](), {}
    for at in cuts:
        seen[place := (parser.lines[steps[at].call], type(steps[at].action))] += 1
        turn[at] = seen[place]
    return [len(steps), *sorted(cuts, key=turn.__getitem__)]


def _begins_file_change(step: tape.Step) -> bool:
    return step.moment is tape.BEGIN and isinstance(step.action, FILE_CHANGE_ACTIONS)


def _is_sync_or_ack(step: tape.Step) -> bool:
    """Return whether `step` completes a sync or a synced write, or is a mark such as an acknowledgement.

    A change only adds to the possible crash states, so it is enough to list all states just before these steps.
    """
    if step.moment is tape.BEGIN:
        return isinstance(step.action, tape.ProgramOutputMark)
    return isinstance(step.action, tape.Sync) or (isinstance(step.action, tape.Write) and step.action.synced)


class PowerCutReplay:
    """The modelled disk after the first `cut` steps of a recording.

    `promised` is what the program has acknowledged so far. Descriptions of the cases that the model does not try are
    added to `gaps`.
    """

    def __init__(self, parser: TraceParser, promised: AcknowledgedProgress, gaps: set[str]) -> None:
        self.parser, self.promised, self.cut, self._gaps = parser, promised, 0, gaps
        self.has_changed = self._is_ready = False
        self.written: set[int] = set()
        """The inodes of the files that were written since `FAULTS_BEGIN_MARK`."""
        self._names, self._log = DirectoryTree(), CallLog()
        self._nodes: dict[int | None, Node] = {tape.ROOT_NODE: self._names.root}
        self._paths: dict[int | None, str] = {tape.ROOT_NODE: "."}
        self._when: dict[tuple[int, tape.CallPhase], int] = {}
        self._name_calls: dict[int, int] = {}
        self._since_sync: dict[File, list[tape.Step]] = {}
        self._modes: dict[Node, int | None] = {}
        self._remarks: list[str] = []
        self._first_half_of_rename: list[tuple[int, str, int | None]] = []

    def advance_to(self, cut: int) -> PowerCutReplay:
        """Apply the steps up to, but not including, the index `cut`, and return self. A replay cannot go backwards."""
        for step in self.parser.steps[self.cut : cut]:
            self._apply_step(step)
        self.cut, self._unsynced = cut, UnsyncedChanges(self._names)
        return self

    def _apply_step(self, step: tape.Step) -> None:
        begins, action = step.moment is tape.BEGIN, step.action
        self._when.setdefault((step.call, step.moment), len(self._when))
        if self._is_ready and begins and not isinstance(action, tape.Sync | tape.Chmod):
            self.has_changed |= _begins_file_change(step)
        match action:
            case tape.NewNode(node, True, _, mode) if begins:
                self._nodes[node] = Directory()
                self._modes[self._nodes[node]] = mode
            case tape.NewNode(node, _, target, mode) if begins:
                self._paths[node] = "a file without a name"
                self._nodes[node] = Symlink(target) if target else File(most_versions=MAX_PAGE_VERSIONS_IN_SWEEP)
                self._modes[self._nodes[node]] = mode
            case tape.Chmod(node, mode) if begins:
                self._log_call(step, f"chmod {self._paths[node]} ({mode:o})")
                self._modes[self._nodes[node]] = mode
            case tape.Write() | tape.Resize() if begins or _is_sync_or_ack(step):
                self._change_file(step, action)
            case tape.NameChanges() if begins:
                self._change_names(step, action)
            case tape.Sync(node) if not begins:
                began = self._when[step.call, tape.BEGIN]
                self._log_call(step, f"fsync {self._paths[node]}")
                self._sync(self._nodes[node], lambda call: self._when.get((call, tape.END), began) < began)
            case tape.ProgramOutputMark(text) if begins and text == FAULTS_BEGIN_MARK:
                for file in list(self._since_sync):
                    self._sync(file, lambda _: True)
                self._names.sync_all()
                self._log, self._is_ready, self.written = CallLog(), True, set()
            case tape.ProgramOutputMark(text) if begins and text[0] == ACKNOWLEDGED_MARK:
                self._log_call(step, f"acknowledge {text[1:41]}")
                self.promised = AcknowledgedProgress(self.promised.returned, self.promised.acknowledged + 1)
            case tape.ProgramOutputMark() if begins:
                self._log.add("return", None)
                self.promised = AcknowledgedProgress(True, self.promised.acknowledged)

    def _log_call(self, step: tape.Step, text: str) -> None:
        self._log.add(text if text.isprintable() else repr(text), self.parser.lines.get(step.call))

    def add_remark(self, text: str) -> None:
        """Insert a line of text into the report's list of file calls, at the current position. It is shown even if many
        calls follow."""
        self._remarks += [*self._log.lines(), f"      {text}"]
        self._log = CallLog()

    def calls(self) -> list[str]:
        """Return the report's lines for the file calls that have been replayed so far."""
        return [*self._remarks, *self._log.lines()]

    def _change_file(self, step: tape.Step, action: tape.Write | tape.Resize) -> None:
        file, path = self._nodes[action.file], self._paths[action.file]
        assert isinstance(file, File)
        if isinstance(action, tape.Write) and step.moment is tape.BEGIN:
            self._log_call(step, f"write {path}")
            self._log.note_write(file, action.offset, action.data)
            self.written.add(id(file))
        elif isinstance(action, tape.Resize) and action.size_bytes != file.size_bytes:
            self._log_call(step, f"truncate {path}")
            self._log.note_resize(file, action.size_bytes)
        self._apply(file, [step])

    def _apply(self, file: File, steps: list[tape.Step]) -> None:
        self._since_sync.setdefault(file, []).extend(steps)
        for step in steps:
            if isinstance(step.action, tape.Resize):
                file.resize(step.action.size_bytes)
            elif isinstance(step.action, tape.Write) and step.action.data:
                file.write(step.action.offset, step.action.data, synced=step.moment is tape.END)

    def _change_names(self, step: tape.Step, action: tape.NameChanges) -> None:
        named = [*((action.directory, name, node) for name, node in action.names), *self._first_half_of_rename]
        self._first_half_of_rename = named if action.other is not None and not self._first_half_of_rename else []
        if self._first_half_of_rename:  # a rename between directories comes as two steps
            return
        paths, changes = [], []
        for where, name, node in named:
            directory = self._nodes[where]
            assert isinstance(directory, Directory)
            changes.append(NameChange(directory, name, self._nodes.get(node)))
            paths.append(os.path.normpath(f"{self._paths[where]}/{name}"))
        self._paths[node] = paths[-1]
        self._names.change(*changes)
        self._name_calls[self._names.count] = step.call
        if len(paths) > 1:
            verb = "rename"
        else:
            verb = "create" if node else "remove"
        self._log_call(step, f"{verb} {' -> '.join(paths)}")
        self._log.note_name_change(self._names.count)

    def _sync(self, node: Node, covers: Callable[[int], bool]) -> None:
        """Make the pending changes of `node` durable, but only those whose call number satisfies `covers`.

        An fsync does not cover the changes that another thread made while it was running.
        """
        if isinstance(node, Directory):
            self._names.sync(node, but={one for one in node.pending if not covers(self._name_calls[one])})
        elif isinstance(node, File):
            steps = self._since_sync.get(node, [])
            if late := [step for step in steps if not covers(step.call)]:
                older, sizes = node.unsynced()
                node.pages.update({number: versions[0] for number, versions in older.items()})
                node.size_bytes = sizes[0]
                self._apply(node, [step for step in steps if covers(step.call)])
            else:
                self._log.note_sync(node)
            node.sync()
            steps.clear()
            self._apply(node, late)

    def states(self) -> Iterator[Any]:
        """Yield the states that a power cut can leave at this point, always in the same order. None means that nothing
        is lost."""
        if self.cut < len(self.parser.steps) and not _is_sync_or_ack(self.parser.steps[self.cut]):
            yield None
            return
        states = DiskCrashStates(self._unsynced, Random(0))
        yield from (state for _, state in states)
        self._gaps.update([] if states.exact else [TOO_MANY_STATES_REMARK])

    def tree(self, state: DiskCrashState | None = None) -> Tree:
        """Return the files that are left in the crash state `state`. With None, nothing is lost."""
        files = self._unsynced.surviving_content(state) if state else {}
        names = {node: dict(node.durable) for node in self._unsynced.nodes if isinstance(node, Directory)}
        for at, changes in enumerate(self._unsynced.calls):
            for change in () if state and at in state.lost else changes:
                change.apply(names.get(change.directory, {}))
        tree, nodes = {}, sorted(names[self._names.root].items())
        for path, node in nodes:
            content: bytes | str | None = None
            if isinstance(node, Directory):
                nodes += [(f"{path}/{name}", inner) for name, inner in sorted(names[node].items())]
            elif isinstance(node, Symlink):
                content = node.target
            else:
                size_bytes, pages = files.get(node, (node.size_bytes, {}))
                pages, count = node.pages | pages, -(-size_bytes // PAGE_BYTES)
                content = b"".join(pages.get(at, b"").ljust(PAGE_BYTES, b"\0") for at in range(count))[:size_bytes]
            tree[path] = TreeEntry(content, id(node), self._modes[node])
        return tree

    def explain(self, state: DiskCrashState | None) -> tuple[int, list[str]]:
        """Return the number of calls that `state` loses, and the report's lines for the file calls up to the power
        cut."""
        left = self._unsynced.surviving_content(state) if state else {}
        was = {file: copy(file) for file in left}
        for file, (size_bytes, pages) in left.items():
            file.size_bytes, file.pages = size_bytes, file.pages | pages
        self._log.mark_lost_calls(
            {call for at, call in enumerate(self._names.pending) if state and at in state.lost}, was
        )
        for file, old in was.items():
            file.size_bytes, file.pages = old.size_bytes, old.pages
        return self._log.lost, [*self.calls(), "      -- power cut --"]


class KillReplay(PowerCutReplay):
    """A replay that builds the files as a kill leaves them: no finished call is lost, but the next write may be
    partial.

    Here a state is the number of bytes of that write that were stored, or None.
    """

    def __init__(self, parser: TraceParser, promised: AcknowledgedProgress, gaps: set[str]) -> None:
        super().__init__(parser, promised, set())  # the limits of the disk model do not matter here

    def _next_write(self) -> tape.Write | None:
        for step in self.parser.steps[self.cut : self.cut + 1]:
            if step.moment is tape.BEGIN and isinstance(step.action, tape.Write):
                return step.action
        return None

    def states(self) -> Iterator[int | None]:
        """Yield each state that a kill can leave at this point: None, and then each length to which the next write can
        be cut. The kernel copies a write page by page, and checks for a kill between the pages."""
        yield None
        if write := self._next_write():
            yield from range(PAGE_BYTES - write.offset % PAGE_BYTES, len(write.data), PAGE_BYTES)

    def tree(self, state: Any = None) -> Tree:
        """Return the files that a kill leaves. `state` is the number of bytes that the next write has stored, or
        None."""
        tree = super().tree()
        if state and (write := self._next_write()):
            for path, (old, inode, mode, _) in tree.items():
                if inode == id(self._nodes[write.file]) and isinstance(old, bytes):
                    head = old[: write.offset].ljust(write.offset, b"\0")
                    tree[path] = TreeEntry(head + write.data[:state] + old[write.offset + state :], inode, mode)
        return tree

    def explain(self, state: Any) -> tuple[int, list[str]]:
        """Describe the state that a kill has left, for the report. Return 1 if it cuts a write short and otherwise 0,
        and the lines for the file calls up to the kill."""
        if not (state and (write := self._next_write())):
            return 0, [*self.calls(), "      -- kill --"]
        path, line = self._paths[write.file], self.parser.lines.get(self.parser.steps[self.cut].call)
        text = (
            f"write {path if path.isprintable() else repr(path)} ({state} of {len(write.data)} bytes at {write.offset})"
        )
        return 1, [*self.calls(), f"TORN  {text}  {line or ''}".rstrip(), "      -- kill --"]
