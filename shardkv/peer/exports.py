"""The exports that a peer keeps of itself, one for each compaction of its log.

A compaction deletes old log entries. If `keep_exports` is above 0, the peer first writes an export of its whole
directory to `exports/export-<index>.skv`. `<index>` is the last applied entry in it. With the exports, `shardkv
inspect replay` can show the state at each index since the oldest one.

Another process writes the export (`PeerSettings.export_command`), so the peer keeps working. Only the compaction waits,
at most `EXPORT_TIMEOUT_S`.

**The rule**: an export that fails does not stop the compaction. The peer reports the problem, and compacts its log
anyway. Otherwise the log would fill the disk.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.store.directory import chown_new_paths_like_parent, sync_directory, sync_file
from shardkv.store.presence import children

EXPORTS_DIR_NAME = "exports"
"""The folder of the exports, inside the peer's directory."""
UNFINISHED_EXPORT_FILE = "making.skv"
"""The name of an export while it is written."""
EXPORT_TIMEOUT_S = 600.0
"""How long it may take to write an export."""


def kept_exports(directory: Path) -> dict[int, Path]:
    """List the exports in a peer's directory by index, the oldest first. Raises `OSError`."""
    found = {}
    for path in children(directory / EXPORTS_DIR_NAME, "export-*.skv"):
        number = path.stem.removeprefix("export-")
        if number.isascii() and number.isdecimal():
            found[int(number)] = path
    return dict(sorted(found.items()))


class PreCompactionExporter:
    """The task that writes the exports of one peer and deletes old ones."""

    def __init__(self, directory: Path, command: Sequence[str], keep: int, trouble: Callable[[str], Any]) -> None:
        """`command` gets two more arguments, the peer's directory and the file to write. It prints {"applied": the
        export's index} as JSON. The newest `keep` exports are kept. `trouble` is called with a message if an export
        fails."""
        self._directory = directory
        self._command = tuple(command)
        self._keep = keep
        self._trouble = trouble
        self._ask, self._asked = trio.open_memory_channel[tuple[int, Callable[[], Any]]](1)

    def before_compaction(self, applied: int, go: Callable[[], Any]) -> None:
        """Request an export of index `applied` or later, and return. `go` is called once it exists or has failed. Only
        one request may be pending."""
        self._ask.send_nowait((applied, go))

    async def run(self) -> None:
        """Run until cancelled. This ends the process that writes an export."""
        async for applied, go in self._asked:
            try:
                await self._export_and_prune(applied)
            except (OSError, ValueError, KeyError, subprocess.CalledProcessError) as error:
                self._trouble(f"no export was written before a compaction: {_failure_reason(error)}")
            go()

    async def _export_and_prune(self, applied: int) -> None:
        folder = self._directory / EXPORTS_DIR_NAME
        with chown_new_paths_like_parent(folder):
            folder.mkdir(0o700, exist_ok=True)
        for leftover in (*children(folder, "*.new"), *children(folder, UNFINISHED_EXPORT_FILE)):
            leftover.unlink()
        if max(kept_exports(self._directory), default=-1) < applied:
            made = folder / UNFINISHED_EXPORT_FILE
            index = await self._write_export(made)
            # In one call, so that a stop cannot come between the rename and its sync.
            await trio.to_thread.run_sync(_rename_durably, made, folder / f"export-{index:020}.skv")
        for old in list(kept_exports(self._directory).values())[: -self._keep]:
            old.unlink()

    async def _write_export(self, path: Path) -> int:
        command = [*self._command, str(self._directory), str(path)]
        with trio.move_on_after(EXPORT_TIMEOUT_S) as limit:
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True)
        if limit.cancelled_caught:
            raise OSError(f"it took longer than {EXPORT_TIMEOUT_S:.0f} s")
        return int(json.loads(done.stdout)["applied"])


def _rename_durably(made: Path, export: Path) -> None:
    sync_file(made)  # older exports are deleted for this one, so do not rely on the command's own sync
    made.rename(export)
    sync_directory(export.parent)


def _failure_reason(error: Exception) -> str:
    said = error.stdout + error.stderr if isinstance(error, subprocess.CalledProcessError) else b""
    return " ".join(said.decode("utf-8", "replace").split())[-300:] or str(error)
