"""A host as file calls see it, and what the hosts of a world share."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from shardkv.tools.testkit.world.base import patches
from shardkv.tools.testkit.world.base.current import NotSimulated, active, host_or_none
from shardkv.tools.testkit.world.base.fidelity_warnings import FidelityWarning
from shardkv.tools.testkit.world.base.system import System
from shardkv.tools.testkit.world.files.cache_detection import ReadLog
from shardkv.tools.testkit.world.files.crash_points import CrashPoints
from shardkv.tools.testkit.world.files.folder import HostFolder
from shardkv.tools.testkit.world.files.handles import OpenHandles


class RelativePaths:
    """Of one run."""

    def __init__(self) -> None:
        self.of_hosts: dict[str, str] = {}
        """The top-level names in hosts' folders at or below which programs have changed something, each with its host."""
        self.of_the_test: set[str] = set()
        """The whole paths of the real files that the test has written."""
        self.looks: ReadLog | None = None
        """If set, it notes what programs look at in their folders."""

    def note_changed(self, host: HostFiles, *paths: str) -> None:
        """A program changes these paths in its folder."""
        self.of_hosts.update({path.partition("/")[0]: host.name for path in paths if path})


class CrashSweeper(Protocol):
    """What counts crash points, and chooses one: `sweeps.sweep_run.SweepRun`."""

    gaps: set[str]
    relative_paths: RelativePaths
    struck: list[Any]
    owns_last_cut: bool

    def crashes_host(self, host: HostFiles) -> bool:
        """Whether it crashes this host at all."""

    def has_points_now(self, host: HostFiles) -> bool:
        """Whether the host has points now."""

    def offer_crash(self, host: HostFiles, where: str, what: str = "") -> bool:
        """Whether the host is to crash at this point."""


class KillSweeper(Protocol):
    """What kills a host at a file call, and tries the power cuts after that: `sweeps.file_points.FileKillPoints`."""

    def needs_call_log(self, host: HostFiles) -> bool:
        """Return whether the report of this run needs the host's file calls."""

    def offer_kill(self, host: HostFiles, what: str) -> str:
        """Offer the moment named `what`. Return its description if the caller must restart the host, and otherwise ""."""

    def before_explicit_crash(self, host: HostFiles) -> None:
        """Offer the test's own power cut of a host that has unsynced changes."""


@dataclass
class WorldDisks:
    """Of one world."""

    is_strict: Callable[[], bool]
    hosts: dict[str, HostFiles] = field(default_factory=dict)
    folder: str | None = None
    """Where the hosts' folders are."""
    sweep: CrashSweeper | None = None
    """Only in a sweep of crashes."""
    stopper: KillSweeper | None = None
    """In every sweep."""


class HostFiles:
    """Of one host."""

    def __init__(self, system: System, disks: WorldDisks) -> None:
        self.system, self.disks, self.name, self.doubts = system, disks, system.name, system.doubts
        self.disk: HostFolder | None = None
        """Only the test's own host has none: it uses the real files."""
        self.handles = OpenHandles()
        self.moments = CrashPoints(self)

    def warn(self, doubts: Iterable[FidelityWarning]) -> None:
        """The test may pass although the real program would fail."""
        __tracebackhide__ = True
        for text, is_about_memory in doubts:
            if self.disks.is_strict():
                error = NotSimulated(text)
                error._is_doubt, error._is_about_memory = True, is_about_memory
                if active.world is self.system.simulation:  # the test may catch it
                    self.system.simulation.fail(error)
                raise error
            if self.disks.sweep is not None:
                self.disks.sweep.gaps.add("the loss of what its warnings name")
            warnings.warn(text, stacklevel=3)


def files_or_none() -> HostFiles | None:
    """Those of `host_or_none`."""
    return None if (host := host_or_none()) is None else host.part(HostFiles)


intercept = partial(patches.intercept, part=HostFiles)
patch_function = partial(patches.patch_function, part=HostFiles)
