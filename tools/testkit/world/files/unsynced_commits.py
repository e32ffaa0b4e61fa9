"""Finding out whether a power cut could lose commits of SQLite, which the simulated disk keeps whatever happens.

SQLite syncs from C, so its syncs are inferred. A file that has changed under a setting that does not sync it is at
risk, for as long as it stays as it is. Any other change comes from a commit or a checkpoint that syncs the whole file.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.testkit.world.base.current import unpatched

SYNCHRONOUS_OFF = "synchronous = OFF"
SYNCHRONOUS_NORMAL_IN_WAL = "synchronous = NORMAL in WAL mode"


class FileVersion(NamedTuple):
    """The identity of a file (its device and inode), and a checksum of its contents."""

    identity: tuple[int, int]
    checksum: int


class DatabaseVersion(NamedTuple):
    """The versions of a database's main file and of its write-ahead log. One that is missing or empty is None."""

    main: FileVersion | None = None
    wal: FileVersion | None = None

    @classmethod
    def read(cls, file: str) -> DatabaseVersion:
        """Return the current version of the database whose main file is `file`."""
        return cls(_read_version(file), _read_version(f"{file}-wal"))


def _read_version(file: str) -> FileVersion | None:
    # The time of modification would be cheaper, but it is too coarse for a seed to repeat its run.
    with unpatched(), suppress(OSError):
        if data := Path(file).read_bytes():
            found = Path(file).stat()
            return FileVersion((found.st_dev, found.st_ino), zlib.crc32(data))
    return None


@dataclass
class _Risk:
    """The files of one database that SQLite has written and not synced. One that is not at risk is None."""

    name: str
    setting: str
    main: FileVersion | None = None
    wal: FileVersion | None = None
    main_beside_wal: FileVersion | None = None
    """The main file at the time of `wal`. It changes in a checkpoint, which syncs the log first."""


class UnsyncedCommits:
    """The SQLite databases of one host that have unsynced commits, by the paths of their main files."""

    def __init__(self) -> None:
        self._risks: dict[str, _Risk] = {}
        self._synced: set[FileVersion] = set()
        """The versions of files that the program itself has synced, perhaps before their risk was noted."""

    def __bool__(self) -> bool:
        return bool(self._risks)

    def __contains__(self, file: str) -> bool:
        return file in self._risks

    def note_writes(self, file: str, name: str, setting: str, before: DatabaseVersion) -> None:
        """Record that `file`, which warnings call `name`, has changed from the version `before` under `setting`."""
        now, risk = DatabaseVersion.read(file), self._risks.setdefault(file, _Risk(name, setting))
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
        if now.main is not None:  # a database that was renamed is no safer than before
            if now.main != risk.main:
                risk.main = None
            if now != (risk.main_beside_wal, risk.wal):
                risk.wal = None
        if {risk.main, risk.wal} - {None} <= self._synced:
            del self._risks[file]

    def note_synced(self, file: str) -> None:
        """Record that the program itself has synced `file`, which may belong to a database."""
        if (version := _read_version(file)) is not None:
            self._synced.add(version)

    def take_at_power_cut(self) -> Iterator[tuple[str, str]]:
        """Yield and forget the name and the setting of each database at risk. Its connections must be closed."""
        for file in list(self._risks):
            self.forget_if_synced(file)
            if (risk := self._risks.pop(file, None)) is not None:
                yield risk.name, f"with {risk.setting}"
