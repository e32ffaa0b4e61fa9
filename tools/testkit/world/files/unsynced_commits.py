"""Finding out whether a power cut could lose commits of SQLite, which the simulated disk keeps whatever happens.

SQLite syncs from C, so its syncs are inferred. A file that has changed under a setting that does not sync it is at
risk, for as long as it stays as it is. Any other change comes from a commit or a checkpoint that syncs the whole file.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.testkit.world.base.current import unpatched

SYNCHRONOUS_OFF = "synchronous = OFF"
SYNCHRONOUS_NORMAL_IN_WAL = "synchronous = NORMAL in WAL mode"


class DatabaseVersion(NamedTuple):
    """The checksums of a database's main file and of its write-ahead log. One that is missing or empty is None."""

    main: int | None = None
    wal: int | None = None

    @classmethod
    def read(cls, file: str) -> DatabaseVersion:
        """Return the current version of the database whose main file is `file`."""
        return cls(_checksum(file), _checksum(f"{file}-wal"))


def _checksum(file: str) -> int | None:
    # The time of modification would be cheaper, but it is too coarse for a seed to repeat its run.
    with unpatched(), suppress(OSError):
        if data := Path(file).read_bytes():
            return zlib.crc32(data)
    return None


def _is_within(file: str, path: str) -> bool:
    return f"{file}/".startswith(f"{path}/")


@dataclass
class _Risk:
    """The files of one database that SQLite has written and not synced. One that is not at risk is None."""

    setting: str
    main: int | None = None
    wal: int | None = None
    main_beside_wal: int | None = None
    """The main file at the time of `wal`. It changes in a checkpoint, which syncs the log first."""


class UnsyncedCommits:
    """The SQLite databases of one host that have unsynced commits, by the paths of their main files."""

    def __init__(self) -> None:
        self._risks: dict[str, _Risk] = {}
        self._synced: dict[str, int | None] = {}
        """The checksum of each file when the program itself last synced it, perhaps before their risk was noted."""

    def __bool__(self) -> bool:
        return bool(self._risks)

    def __iter__(self) -> Iterator[str]:
        return iter(self._risks)

    def __contains__(self, file: str) -> bool:
        return file in self._risks

    def note_writes(self, file: str, setting: str, before: DatabaseVersion) -> None:
        """Record that `file` has changed from the version `before` under `setting`."""
        now, risk = DatabaseVersion.read(file), self._risks.setdefault(file, _Risk(setting))
        if now.wal != before.wal:
            risk.wal, risk.main_beside_wal = now.wal, now.main
        # With NORMAL, only checkpoints write the main file, and they sync it.
        if now.main != before.main and setting == SYNCHRONOUS_OFF:
            risk.main, risk.setting = now.main, setting

    def forget_if_synced(self, file: str) -> None:
        """Forget the risks of the database `file` that a commit or a checkpoint has ended.

        Call this only when all changes under an unsafe setting have been noted.
        """
        if (risk := self._risks.get(file)) is None:
            return
        now = DatabaseVersion.read(file)
        if now.main != risk.main or risk.main == self._synced.get(file):
            risk.main = None
        if now != (risk.main_beside_wal, risk.wal) or risk.wal == self._synced.get(f"{file}-wal"):
            risk.wal = None
        if risk.main is None and risk.wal is None:
            del self._risks[file]

    def note_synced(self, file: str) -> None:
        """Record that the program itself has synced `file`, which may belong to a database."""
        self._synced[file] = _checksum(file)

    def note_linked(self, old: str, new: str) -> None:
        """Record that the file or directory `old` now has the name `new` too, in place of what was there."""
        self.note_removed(new)
        for file in [file for file in self._risks if _is_within(file, old)]:
            self._risks[new + file.removeprefix(old)] = replace(self._risks[file])
        for file in [file for file in self._synced if _is_within(file, old)]:
            self._synced[new + file.removeprefix(old)] = self._synced[file]

    def note_removed(self, path: str) -> None:
        """Record that the file or directory `path` has lost that name."""
        self._risks = {file: risk for file, risk in self._risks.items() if not _is_within(file, path)}
        self._synced = {file: checksum for file, checksum in self._synced.items() if not _is_within(file, path)}

    def take_at_power_cut(self) -> Iterator[tuple[str, str]]:
        """Yield and forget the path and the setting of each database at risk. Its connections must be closed."""
        for file in list(self._risks):
            self.forget_if_synced(file)
            if (risk := self._risks.pop(file, None)) is not None:
                yield file, risk.setting
