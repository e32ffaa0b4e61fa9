"""The points at file calls where a sweep kills a host's programs and restarts them.

A kill leaves unsynced changes for the restarted program to find. The program may then acknowledge data that a later
power cut loses.

Looking for these points changes nothing in a run. So a sweep without "kill" looks for them too, and can report what it
leaves out.
"""

from __future__ import annotations

from collections.abc import Mapping

from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.files.crash_points import POINT_AFTER_SEND, format_point_with_source_line
from shardkv.tools.testkit.world.files.host_files import HostFiles
from shardkv.tools.testkit.world.sweeps.packets import HostStopProtocol
from shardkv.tools.testkit.world.sweeps.sweep_run import (
    FILE_CALL_POINT_SERIES,
    POINT_AT_TESTS_OWN_CRASH,
    UNTRIED_CUTS_AFTER_KILL_REMARK,
    SweepRun,
)

KILL_NOT_IN_KINDS_REMARK = 'a kill between two file calls, and then a power cut (add "kill" to `kinds`)'
KILL_DURING_RUN_REMARK = "kills at file calls during `host.run`, or on a host without a program that starts again"
KILL_IN_CALLBACK_REMARK = "kills at file calls inside callbacks of SQLite, or in tasks that outlive their host"


class FileKillPoints:
    """The `KillSweeper` of one sweep run, which offers the hosts' file calls to `run` as points for a kill."""

    def __init__(self, run: SweepRun, hosts: Mapping[str, HostStopProtocol]) -> None:
        self._run, self._hosts = run, hosts

    def needs_call_log(self, host: HostFiles) -> bool:
        """Return whether the file calls of `host` must be logged for this run's report."""
        return (self._run.series == FILE_CALL_POINT_SERIES or len(self._run.cuts) > 1) and self._run.targets_host(
            host.name
        )

    def before_explicit_crash(self, host: HostFiles) -> None:
        """Offer the test's own power cut of `host` as a point, so that the sweep can try each disk state that it can
        leave."""
        if self._run.has_points_now(host) or self._run.sweeps_later_crash(host):
            if self._run.retries and host.disk is not None:
                self._run.unsynced_at[len(self._run.found) + 1] = host.disk.unsynced_names()
            self._run.offer_crash(host, POINT_AT_TESTS_OWN_CRASH)
        elif "crash" not in self._run.kinds and self._run.targets_host(host.name):
            self._run.has_unswept_own_cut = True

    def offer_kill(self, host: HostFiles, what: str) -> str:
        """Offer a kill of `host` at the point `what`. Return the point's description if the caller must kill and
        restart it, or else ""."""
        run, disk = self._run, host.disk
        if disk is None or not run.targets_host(host.name):
            return ""
        if run.left_unsynced is disk:
            if disk.is_synced():
                run.left_unsynced = None
            elif what == POINT_AFTER_SEND:  # it may have confirmed what it found
                run.gaps.add(UNTRIED_CUTS_AFTER_KILL_REMARK)
        # The packet has points of its own.
        if what == POINT_AFTER_SEND or not run.is_counting_points(series=FILE_CALL_POINT_SERIES):
            return ""
        if not self._can_kill(host) or not run.offer_fault(
            host.name, where := format_point_with_source_line(what), ("kill",), series=FILE_CALL_POINT_SERIES
        ):
            return ""
        run.record_fault(f"{host.name} is killed and restarted{where}; its unsynced changes stay unsynced")
        run.watch_restart(disk)
        return where

    def _can_kill(self, host: HostFiles) -> bool:
        """Return whether `host` can be killed at this file call, which also requires that it has unsynced changes.

        If it has some but cannot be killed here, record the reason for the summary.
        """
        assert host.disk is not None
        # The caller of `host.run` would get `HostCrashed`, which a test of kills need not expect at a file call.
        starts_again = host.system.has_programs and not self._hosts[host.name]._callers
        gap = ""
        if "kill" not in self._run.kinds:
            if not starts_again:
                return False
            gap = KILL_NOT_IN_KINDS_REMARK
        elif not starts_again:
            gap = KILL_DURING_RUN_REMARK
        elif host.crash_points.callbacks or not tasks.is_running_under(host.system.root):
            gap = KILL_IN_CALLBACK_REMARK
        if gap in self._run.gaps or host.disk.is_synced():  # the second test walks through all files
            return False
        if gap:
            self._run.gaps.add(gap)
        return not gap
