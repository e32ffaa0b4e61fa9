"""The points at file calls where a sweep kills a host's programs and restarts them.

A kill leaves unsynced changes for the restarted program to find. The program may then acknowledge data that a later
power cut loses.

Looking for these points changes nothing in a run. So a sweep without "kill" looks for them too, and can report what it
leaves out.
"""

from __future__ import annotations

from collections.abc import Mapping

from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.files.crash_points import AFTER_A_SEND, format_with_line
from shardkv.tools.testkit.world.files.host_files import HostFiles
from shardkv.tools.testkit.world.sweeps.packets import ProcessControl
from shardkv.tools.testkit.world.sweeps.sweep_run import AT_FILES, ONLY_OWN_CUTS, OWN_CUT, SweepRun

NO_KILLS = 'a kill between two file calls, and then a power cut (add "kill" to `kinds`)'
IN_A_RUN = "kills at file calls during `host.run`, or on a host without a program that starts again"
IN_A_CALLBACK = "kills at file calls inside callbacks of SQLite, or in tasks that outlive their host"


class FileKillPoints:
    """The `KillSweeper` of one sweep run, which offers the hosts' file calls to `play` as points for a kill."""

    def __init__(self, play: SweepRun, hosts: Mapping[str, ProcessControl]) -> None:
        self._play, self._hosts = play, hosts

    def needs_call_log(self, host: HostFiles) -> bool:
        """Return whether the file calls of `host` must be logged for this run's report."""
        return (self._play.series == AT_FILES or len(self._play.cuts) > 1) and self._play.targets_host(host.name)

    def before_explicit_crash(self, host: HostFiles) -> None:
        """Offer the test's own power cut of `host` as a point, so that the sweep can try each disk state that it can
        leave."""
        if self._play.has_points_now(host) or self._play.sweeps_later_crash(host):
            if self._play.retries and host.disk is not None:
                self._play.unsynced_at[len(self._play.found) + 1] = host.disk.unsynced_names()
            self._play.offer_crash(host, OWN_CUT)
        elif "crash" not in self._play.kinds and self._play.targets_host(host.name):
            self._play.has_unswept_own_cut = True

    def offer_kill(self, host: HostFiles, what: str) -> str:
        """Offer a kill of `host` at the point `what`. Return the point's description if the caller must kill and
        restart it, or else ""."""
        play, disk = self._play, host.disk
        if disk is None or not play.targets_host(host.name):
            return ""
        if play.left_unsynced is disk:
            if disk.is_synced():
                play.left_unsynced = None
            elif what == AFTER_A_SEND:  # it may have confirmed what it found
                play.gaps.add(ONLY_OWN_CUTS)
        if what == AFTER_A_SEND or not play.is_counting_points(series=AT_FILES):  # the packet has points of its own
            return ""
        if not self._can_kill(host) or not play.offer_fault(
            host.name, where := format_with_line(what), ("kill",), series=AT_FILES
        ):
            return ""
        play.record_fault(f"{host.name} is killed and restarted{where}; its unsynced changes stay unsynced")
        play.watch_restart(disk)
        return where

    def _can_kill(self, host: HostFiles) -> bool:
        """Return whether `host` can be killed at this file call, which also requires that it has unsynced changes.

        If it has some but cannot be killed here, record the reason for the summary.
        """
        assert host.disk is not None
        # The caller of `host.run` would get `HostCrashed`, which a test of kills need not expect at a file call.
        starts_again = host.system.has_programs and not self._hosts[host.name]._callers
        gap = ""
        if "kill" not in self._play.kinds:
            if not starts_again:
                return False
            gap = NO_KILLS
        elif not starts_again:
            gap = IN_A_RUN
        elif host.moments.callbacks or not tasks.is_running_under(host.system.root):
            gap = IN_A_CALLBACK
        if gap in self._play.gaps or host.disk.is_synced():  # the second test walks through all files
            return False
        if gap:
            self._play.gaps.add(gap)
        return not gap
