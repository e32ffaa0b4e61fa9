"""`HostFiles` and `WorldDisks`: the state of one host, and of a whole world, that the simulated file calls use."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from shardkv.tools.testkit.world.base import patches
from shardkv.tools.testkit.world.base.current import NotSimulated, active, host_or_none
from shardkv.tools.testkit.world.base.fidelity_warnings import FidelityWarning
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.files.cache_detection import ReadLog
from shardkv.tools.testkit.world.files.crash_points import CrashPoints
from shardkv.tools.testkit.world.files.folder import HostFolder
from shardkv.tools.testkit.world.files.handles import OpenHandles
from shardkv.tools.testkit.world.files.unsynced_commits import UnsyncedCommits


class ChangedPaths:
    """The paths that the hosts and the test have changed in one run of a sweep. They reveal checks that look in the
    wrong folder."""

    def __init__(self) -> None:
        self.of_hosts: dict[str, str] = {}
        """For each top-level name in a host's folder at or below which a program has changed something, the name of
        that host."""
        self.of_the_test: set[str] = set()
        """The paths of the files that the test itself has written: absolute, except for those in a host's folder."""
        self.read_log: ReadLog | None = None
        """The log in which reads and lookups in the hosts' folders are recorded, or None while they are not
        recorded."""

    def note_changed(self, host: HostFiles, *paths: str) -> None:
        """Record that a program on `host` is changing `paths`, which are relative to its folder."""
        self.of_hosts.update({path.partition("/")[0]: host.name for path in paths if path})


class CrashSweeper(Protocol):
    """The interface of a sweep run, which counts the crash points and chooses where to crash.
    `sweeps.sweep_run.SweepRun` implements it."""

    gaps: set[str]
    changed_paths: ChangedPaths
    struck: list[Any]
    owns_last_cut: bool

    def crashes_host(self, host: HostFiles) -> bool:
        """Return whether `host` is one of the hosts that this sweep crashes."""

    def has_points_now(self, host: HostFiles) -> bool:
        """Return whether the sweep currently accepts crash points from `host`."""

    def offer_crash(self, host: HostFiles, where: str, what: str = "") -> bool:
        """Register a crash point of `host`, and return whether this run crashes there. `what` names the point, and
        `where` describes it."""


class KillSweeper(Protocol):
    """The interface of a sweep that kills a host at a file call, and tries power cuts after that.

    `sweeps.file_points.FileKillPoints` implements it.
    """

    def needs_call_log(self, host: HostFiles) -> bool:
        """Return whether the report of this run needs the host's file calls."""

    def offer_kill(self, host: HostFiles, what: str) -> str:
        """Register the point `what` of `host`. Return its description if the caller must kill and restart the host, and
        otherwise ""."""

    def before_explicit_crash(self, host: HostFiles) -> None:
        """Register a sweep point just before the test itself cuts the power of `host`, which has unsynced changes."""


@dataclass
class WorldDisks:
    """The file-related state that all hosts of one world share: their `HostFiles` by name, and the active sweep."""

    is_strict: Callable[[], bool]
    hosts: dict[str, HostFiles] = field(default_factory=dict)
    harmless: set[str] = field(default_factory=set)
    """The variables and files that the test has named in `World.declare_harmless`."""
    originals: dict[str, int] = field(default_factory=dict)
    """The first fingerprint of each variable that was reported to survive. All runs and seeds of a test share them."""
    folder: str | None = None
    """The real directory that contains the hosts' folders."""
    sweep: CrashSweeper | None = None
    """The current run of a sweep of power cuts, or None outside of such a sweep."""
    kill_sweeper: KillSweeper | None = None
    """The hook that lets a sweep of any kind kill a host at a file call, or None outside of a sweep."""


class HostFiles:
    """The file-related state of one host: its disk, its open handles and its crash points."""

    def __init__(self, system: HostCoreState, disks: WorldDisks) -> None:
        self.system, self.disks, self.name, self.fidelity_warnings = (
            system,
            disks,
            system.name,
            system.fidelity_warnings,
        )
        self.disk: HostFolder | None = None
        """The host's folder and disk model. It is None only for the test's own host, which uses the real files."""
        self.handles = OpenHandles()
        self.unsynced_commits = UnsyncedCommits()
        self.crash_points = CrashPoints(self)

    def check_survivors(self) -> None:
        """Report what the host's next programs would find, although a real restart could lose it. See `warn`."""
        __tracebackhide__ = True
        seen, harmless = self.fidelity_warnings, self.disks.harmless
        variables = seen.of_variables(self.name, harmless, self.disks.originals)
        self.warn([*seen.of_surviving_files(self.name, harmless), *variables])

    def warn(self, doubts: Iterable[FidelityWarning], *, may_fail: bool = True) -> None:
        """Report `doubts`, the reasons why the test may pass although the real program would fail.

        A strict world raises `NotSimulated` if `may_fail`. Otherwise they become a Python warning.
        """
        __tracebackhide__ = True
        if not (doubts := list(doubts)):
            return
        text, sweep = "; ".join(doubt.text for doubt in doubts), self.disks.sweep
        names = ", ".join(dict.fromkeys(f'"{name}"' for doubt in doubts for name in doubt.names))
        is_about_memory = any(doubt.is_about_memory for doubt in doubts)
        # `check_crashes` has no `world`. The advice stays in the first line, which is all that a sweep's report shows.
        if not (sweep is not None and sweep.owns_last_cut):
            if is_about_memory:
                text += ". If each start already assigns a variable anew or empties it, declaring it harmless is right"
            text += f". If the test does not rely on what survives, begin it with: world.declare_harmless({names})"
        if may_fail and self.disks.is_strict():
            error = NotSimulated(text)
            error._is_doubt, error._is_about_memory = True, is_about_memory
            if active.world is self.system.simulation:  # the test may catch it
                self.system.simulation.fail(error)
            raise error
        if sweep is not None:
            sweep.gaps.add("the loss of what its warnings name")
        warnings.warn(text, stacklevel=4)


def current_host_files_or_none() -> HostFiles | None:
    """Return the `HostFiles` of the host that the running code belongs to, or None outside of a world."""
    return None if (host := host_or_none()) is None else host.part(HostFiles)


intercept = partial(patches.intercept, part=HostFiles)
patch_function = partial(patches.patch_function, part=HostFiles)
