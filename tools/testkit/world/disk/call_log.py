"""A log of a host's file calls since its last power cut, in which a sweep's report marks the calls that a crash has
lost."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise

from shardkv.tools.common.user_code import SourceLine
from shardkv.tools.common.words import pluralize
from shardkv.tools.testkit.powercut.rules import SECTOR_BYTES
from shardkv.tools.testkit.world.disk.model import File

MAX_LOGGED_CALLS = 10_000
MAX_CALLS_SHOWN = 25
"""How many of the latest calls a report shows. It also shows up to this many lost calls from before those."""


@dataclass
class _LoggedCall:
    number: int
    text: str
    line: SourceLine | str | None
    name_call: int = 0
    """The call's number in `DirectoryTree` if it changed a directory entry, or else 0."""
    file: File | None = None
    """The file that the call has changed. It is reset to None when that file is synced."""
    offset: int = 0
    data: bytes = b""
    old_size: int | None = None
    """The file's previous length if the call has resized it, or else None."""
    fate: str = ""


class CallLog:
    """The recent file calls on one disk, for failure reports."""

    def __init__(self) -> None:
        self._calls: deque[_LoggedCall] = deque(maxlen=MAX_LOGGED_CALLS)
        self._unsynced: dict[File, list[_LoggedCall]] = {}
        self._count = self.lost = 0

    def add(self, text: str, line: SourceLine | str | None) -> None:
        """Log a file call with the description `text`, made at the source line `line`. The `note_` methods then add its
        effects."""
        self._count += 1
        self._calls.append(_LoggedCall(self._count, text, line))

    def note_name_change(self, name_call: int) -> None:
        """Record that the latest logged call has changed a directory entry. `name_call` is its number in
        `DirectoryTree`."""
        self._calls[-1].name_call = name_call

    def note_write(self, file: File, offset: int, data: bytes) -> None:
        """Record that the latest logged call has written `data` to `file` at `offset`."""
        call = self._note_unsynced(file)
        call.offset, call.data = offset, data
        call.text += f" ({pluralize(len(data), 'byte')} at {offset})"

    def note_resize(self, file: File, size_bytes: int) -> None:
        """Record that the latest logged call sets the length of `file` to `size_bytes`. Call this before the file is
        resized."""
        if size_bytes != file.size_bytes:
            call = self._note_unsynced(file)
            call.old_size = file.size_bytes
            call.text += f" (length {file.size_bytes} -> {size_bytes})"

    def _note_unsynced(self, file: File) -> _LoggedCall:
        self._unsynced.setdefault(file, []).append(call := self._calls[-1])
        call.file = file
        return call

    def note_sync(self, file: File) -> None:
        """Record that `file` was synced, so that its logged changes cannot be lost any more."""
        for call in self._unsynced.pop(file, ()):
            call.file, call.data = None, b""

    def mark_lost_calls(self, lost_names: Collection[int], was: Mapping[File, File]) -> None:
        """Label the logged calls that a crash has lost or torn, and count them in `lost`.

        `lost_names` has the numbers of the lost directory changes. `was` maps each file that the crash has changed to a
        copy from before the crash.
        """
        kept: set[tuple[File, int]] = set()
        for call in reversed(self._calls):
            call.fate = ""
            if call.name_call in lost_names:
                call.fate = "LOST"
            elif call.file is not None and call.file in was:
                call.fate = _loss_label(call, call.file, was[call.file], kept)
        self.lost = sum(bool(call.fate) for call in self._calls)

    def lines(self) -> list[str]:
        """Format the latest calls, and the lost ones before them, as lines for a report."""
        calls = list(self._calls)
        shown = [call for call in calls[:-MAX_CALLS_SHOWN] if call.fate][-MAX_CALLS_SHOWN:] + calls[-MAX_CALLS_SHOWN:]
        width, lines, last = max((len(call.text) for call in shown), default=0), [], 0
        for call in shown:
            if call.number > last + 1:
                lines.append(f"      ... {call.number - last - 1} more")
            lines.append(f"{call.fate:4}  {call.text:{width}}  {call.line or ''}".rstrip())
            last = call.number
        return lines


def _loss_label(call: _LoggedCall, file: File, was: File, kept: set[tuple[File, int]]) -> str:
    """Return "LOST" or "TORN" for a write or resize that `file` lacks wholly or partly, and otherwise "".

    `kept` has the sectors in which a later write was kept, which keeps the earlier ones too. This write's are added.
    """
    if call.old_size is not None:
        is_undone = file.size_bytes == call.old_size and (file.size_bytes != was.size_bytes or (file, 0) not in kept)
        return "LOST" if is_undone else ""
    begin = call.offset
    end = begin + len(call.data)
    boundaries = range((begin // SECTOR_BYTES + 1) * SECTOR_BYTES, end, SECTOR_BYTES)
    survived = []
    for low, high in pairwise((begin, *boundaries, end)):
        left = file.read(low, high)
        sector = (file, low // SECTOR_BYTES)
        if left == call.data[low - begin : high - begin]:
            kept.add(sector)
        survived.append((sector in kept and high <= file.size_bytes) or left == was.read(low, high))
    if all(survived):
        return ""
    return "TORN" if any(survived) else "LOST"
