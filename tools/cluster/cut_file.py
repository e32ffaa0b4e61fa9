"""The cuts between the peers of a test, and the file that tells real peers of them.

A peer reads the file at each use. So a cut holds at once, also for peers that are paused, restart, or are added later.

**The rule**: a peer obeys the file only if a test held its lock when the peer started. The file of a test that was killed,
or in a copy of the directory, cuts nothing.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from shardkv.places import RUN_FOLDER, pid_file
from shardkv.raftlog.net.tcp_link import CUT_RULES
from shardkv.tools.cluster.processes import is_locked, take_lock

FILE, LOCK = f"{RUN_FOLDER}/cuts", f"{RUN_FOLDER}/cuts.lock"


class Cuts(NamedTuple):
    """The names of the isolated peers, and of those on each side of the partition."""

    isolated: Sequence[str] = ()
    sides: Sequence[Sequence[str]] = ()

    def separate(self, one: str, other: str) -> bool:
        """A peer that is on no side reaches all that are not isolated."""
        is_alone = one in self.isolated or other in self.isolated
        return one != other and (is_alone or sum(one in side or other in side for side in self.sides) == 2)


class CutFile:
    """The test's side. The peers in `folder` that start before `close` obey it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._silent: dict[str, str] = {}
        """The pid files of the peers whose power was cut. A new start changes the file, and so ends the silence."""
        (folder / RUN_FOLDER).mkdir(exist_ok=True)
        self._lock = take_lock(folder / LOCK)

    def write(self, cuts: Cuts, addresses: Mapping[str, str], silent: str = "") -> None:
        """Put these cuts into force. The peer `silent` is also isolated, until its next start."""
        if silent:
            self._silent[silent] = pid_file(self._folder, silent).read_text()
        new = self._folder / f"{FILE}.new"
        new.write_text(json.dumps([*cuts, self._silent, {at: name for name, at in addresses.items()}]))
        new.replace(self._folder / FILE)

    def close(self) -> None:
        """End all cuts for good."""
        os.close(self._lock)
        for name in (FILE, LOCK):
            (self._folder / name).unlink(missing_ok=True)


def obey_cuts(folder: Path, me: str) -> bool:
    """The peer's side. Returns whether a test has asked for it."""

    def rule(address: str) -> bool:
        try:
            isolated, sides, silent, names = json.loads((folder / FILE).read_bytes())
            isolated += [name for name, pid in silent.items() if pid_file(folder, name).read_text() == pid]
        except FileNotFoundError:
            return False
        return Cuts(isolated, sides).separate(me, names.get(address, address))

    if asked := os.access(folder / LOCK, os.R_OK) and is_locked(folder / LOCK):
        CUT_RULES.append(rule)
    return asked
