"""The audit of one restart, which runs inside the peer, real or simulated.

1. Before the peer opens its disk, read it.
2. Before the peer's first message, compare its Raft core with that. Then read the disk again: a start also writes, and
   what it spoils there would look right to the audit of the next start.
3. When the peer has applied its log up to the recovered commit index, compare its state with the disk reader's replay.
   Do so again at the last recovered entry, if the group commits that.

The audit is *open* until the first comparison of step 3, and the test does not end meanwhile. It cannot wait for the
second one, which needs a majority.

A *gap* is the reason why a restart is not fully audited. After each gap, this is still compared:

* A damaged log: term and vote, and that a peer which has lost entries may not vote. The rest is compared with the
  repaired disk.
* A damaged or lost state: term, vote, members and log.
* The test's own state machine, or a replay that was broken off or has failed: all but the state. If the audit's replay
  has met a bug, and the peer gets through the same entries, the test fails.
* A run before the restart that `running` has not fully checked: all, but the disk itself may be wrong.
* An unreadable log, or a peer that ended in its start: nothing.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from shardkv.peer.hardware import NodeStartedCallback, no_audit
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.node import Node
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.sessions import MAX_SESSIONS_PER_SCOPE
from shardkv.raftlog.storage import awaits_release_after_rollback
from shardkv.raftlog.types import ZERO_LOG_ID, HardState, LogId, VotingMode
from shardkv.store.engine import CorruptRecord, Engine
from shardkv.tools.inspect.text.formatting import format_position
from shardkv.tools.testkit.audit.facts import (
    Facts,
    InitialRaftCoreState,
    abridge_to_differences,
    format_voting_mode,
    new_machine_like,
    state_facts,
    vote_facts,
)
from shardkv.tools.testkit.audit.results import CheckProgress, LiveCheck, ReportResultCallback, RestartResult
from shardkv.tools.testkit.audit.running import RunningPeerAuditor, StartOnDiskCopyFunction
from shardkv.tools.testkit.audit.stored import (
    DISK_READ_ERRORS,
    DiskContents,
    facts_after_replay,
    hard_state_for_log_end,
    read_disk_contents,
)

GAP_LOG_UNREADABLE, GAP_PEER_EXITED = "log/ was unreadable", "the peer ended in its start"
GAP_LOG_DAMAGED, GAP_STATE_LOST = "log/ was damaged", "state/ was damaged or lost"
GAP_CUSTOM_STATE_MACHINE, GAP_REPLAY_UNFINISHED = "the state machine is the test's own", "the replay did not finish"
GAP_REPLAY_FAILED = "the audit's own replay failed"
GAP_REPLAY_OVERTAKEN = "a snapshot replaced the state during the replay"
STATE_DEPENDENT_FACTS = ("snapshot", "commit index", "committed members")


def begin_audit(
    peer: str,
    log: Engine | None,
    state: Engine | None,
    machine: StateMachine,
    report: ReportResultCallback,
    trial_start: StartOnDiskCopyFunction | None = None,
) -> NodeStartedCallback:
    """Read the disk of a peer that is about to start, and return the function to call with its node.

    Pass None as `log` or `state` for a database that cannot be opened. The caller may close both afterwards.
    """
    report(CheckProgress(peer, "restart", is_open=False))  # the run before may have died with its audit open
    compare = _read_disk_and_begin_audit(peer, log, state, machine, report)

    def started(node: Node) -> None:
        compare(node)
        node.observe(RunningPeerAuditor(peer, node, report, trial_start))

    return started


def _read_disk_and_begin_audit(
    peer: str, log: Engine | None, state: Engine | None, machine: StateMachine, report: ReportResultCallback
) -> NodeStartedCallback:
    stored = None
    with suppress(*DISK_READ_ERRORS):
        stored = None if log is None else read_disk_contents(log, state)
    if stored is None:
        report(RestartResult(peer, "not", GAP_LOG_UNREADABLE, is_update=False))
        return no_audit
    if stored.starts == 0:  # a new disk has nothing to recover, so this counts as no restart
        return partial(_check_empty_peer_cannot_vote, peer, report)
    report(RestartResult(peer, "not", GAP_PEER_EXITED, is_update=False))
    report(CheckProgress(peer, "restart", is_open=True))
    return _RestartAudit(peer, stored, _expected_facts_after_replay(stored, state, machine), report).compare


def _check_empty_peer_cannot_vote(peer: str, report: ReportResultCallback, node: Node) -> None:
    """Check that a peer on an empty disk does not vote yet. Each founder of a group begins with an entry, so this peer
    has joined later, and may stand in for a disk that has voted and acknowledged entries."""
    state = node.core.state
    if state.log.last == ZERO_LOG_ID and state.mode is VotingMode.VOTER:
        report(
            LiveCheck(peer, "promises", difference="it starts on an empty disk, but may vote before it has caught up")
        )


class _Replay(NamedTuple):
    """The result of the audit's own replay: the facts by position, or the `gap` that says why there are none."""

    states: dict[LogId, Facts]
    gap: str = ""
    has_met_bug: bool = False


class _RestartAudit:
    """The audit of one restart. It is created after the disk has been read, and before the peer opens it."""

    def __init__(self, peer: str, before: DiskContents, replay: _Replay, report: ReportResultCallback) -> None:
        self._peer = peer
        self._before = before
        self._replay = replay
        self._report = report
        self._differences: dict[str, str] = {}
        self._gap = ""
        self._start = 0
        self._is_open = True

    def compare(self, node: Node) -> None:
        """Compare the started `node` with its disk before and after the start, and arrange for its state to be compared
        when its replay ends."""
        rsm, running = node.rsm, _core_state_of_node(node)
        self._start = node.core.state.boot
        after = read_disk_contents(node.log.engine, rsm.writer.engine)
        # The peer may have found damage in a record that the audit does not read.
        was_emptied = self._before.applied is None or after.applied == ZERO_LOG_ID != self._before.applied
        self._compare_with_old_disk(running, was_emptied)
        self._compare_with_new_disk(running, after)
        if self._gap:  # the repaired disk says what there is to replay
            self._replay = _expected_facts_after_replay(after, rsm.writer.engine, rsm.machine)
        if new_machine_like(rsm.machine) is None or rsm.sessions_max != MAX_SESSIONS_PER_SCOPE:
            self._report_result(GAP_CUSTOM_STATE_MACHINE)
            self._close()
        elif self._replay.gap and not self._replay.has_met_bug:
            self._report_result(self._replay.gap)
            self._close()
        else:
            self._report_result(self._replay.gap or GAP_REPLAY_UNFINISHED)
            self._await_replay(rsm, running)

    def _compare_with_old_disk(self, running: InitialRaftCoreState, was_emptied: bool) -> None:
        before = self._before
        if before.starts is not None:
            self._record_differences({"earlier starts": str(before.starts)}, {"earlier starts": str(self._start - 1)})
        if before.raft is None:
            self._gap, expected = GAP_LOG_DAMAGED, vote_facts(hard_state_for_log_end(before.hard, running.last))
            self._check_lost_entries(running)
        elif was_emptied and before.is_installing:  # only the lost state knew whether the log had to be replaced
            self._gap, expected = GAP_STATE_LOST, vote_facts(hard_state_for_log_end(before.hard, running.last))
        elif was_emptied:
            self._gap = GAP_STATE_LOST
            expected = {name: words for name, words in before.raft.facts().items() if name not in STATE_DEPENDENT_FACTS}
        else:
            expected = before.raft.facts()
        self._record_differences(expected, running.facts())

    def _check_lost_entries(self, running: InitialRaftCoreState) -> None:
        """Check that a peer whose repair has cut entries will not vote before it has them again."""
        reached, hard = self._before.hard.log_end, running.hard
        may_be_replaced = self._before.is_installing is not False
        if may_be_replaced or running.last.index >= reached.index:
            return
        waits_for_them = hard.mode is VotingMode.RECOVERING and hard.recover_to >= reached
        if not (waits_for_them or awaits_release_after_rollback(hard) or hard.mode is VotingMode.FORMING):
            self._differences["lost entries"] = (
                f"the log had reached {format_position(reached)}, but the peer's ends at {format_position(running.last)}, "
                f"and its mode is {format_voting_mode(hard)}"
            )

    def _compare_with_new_disk(self, running: InitialRaftCoreState, after: DiskContents) -> None:
        if after.raft is not None:
            self._record_differences(after.raft.facts(), running.facts(), "after the start the disk has")
        elif after.is_installing is not None:  # a start does not need the damaged record of a dropped installation
            self._differences["log"] = "the peer runs, but its start has left damaged or missing entries on the disk"
        if after.is_installing:
            self._differences["installation"] = "the peer runs, but its start has left a snapshot half installed"

    def _await_replay(self, rsm: Rsm, running: InitialRaftCoreState) -> None:
        overlay = rsm.overlay

        def on_applied() -> None:
            was_replaced = rsm.overlay is not overlay
            if was_replaced or rsm.applied.index >= running.last.index:
                rsm.on_applied = None
            if not was_replaced:
                self._compare_state(rsm, running.last)
            elif self._is_open:  # otherwise the state was compared at the commit index
                self._report_result(self._replay.gap or GAP_REPLAY_OVERTAKEN)
            if was_replaced or rsm.applied.index >= running.hard.commit:
                self._close()

        rsm.on_applied = on_applied
        on_applied()

    def _compare_state(self, rsm: Rsm, last: LogId) -> None:
        """Compare the peer's state with the audit's replay, if that has one for the peer's position."""
        # Only now is it certain that the peer does not meet the same bug, which would have its own report.
        if self._replay.has_met_bug and rsm.applied == last:
            self._differences["state"] = f"it cannot be compared, because {self._replay.gap}"
            self._report_result(self._replay.gap)
        if (expected := self._replay.states.get(rsm.applied)) is None:
            return
        try:
            found = state_facts(rsm.machine, rsm.view, rsm.time_ms, rsm.membership)
        except DISK_READ_ERRORS:  # the test has damaged the state meanwhile
            if self._is_open:
                self._report_result(GAP_STATE_LOST)
            return
        self._record_differences(expected, found)
        self._report_result()

    def _close(self) -> None:
        """Let the test end. Report the result first."""
        if self._is_open:
            self._is_open = False
            self._report(CheckProgress(self._peer, "restart", is_open=False))

    def _record_differences(self, disk: Facts, peer: Facts, disk_has: str = "the disk had") -> None:
        for name, words in disk.items():
            if peer[name] != words:
                stored, recovered = abridge_to_differences(words, peer[name])
                self._differences.setdefault(name, f"{disk_has} {stored}, but the peer has {recovered}")

    def _report_result(self, gap: str = "") -> None:
        gap = self._gap or gap
        differences = [f"{name}: {text}" for name, text in self._differences.items()]
        self._report(RestartResult(self._peer, "partly" if gap else "fully", gap, differences, self._start))


def _core_state_of_node(node: Node) -> InitialRaftCoreState:
    core, log = node.core.state, node.core.state.log
    return InitialRaftCoreState(
        HardState(core.term, core.vote, core.commit, core.mode, core.recover_to, core.highest),
        log.base,
        log.slice(log.base.index + 1, log.last.index, sys.maxsize) if log.last != log.base else (),
        core.membership,
        core.committed_membership,
        None if core.needs_snapshot else node.rsm.applied,
    )


def _expected_facts_after_replay(stored: DiskContents, state: Engine | None, machine: StateMachine) -> _Replay:
    """Return the result of `facts_after_replay`, or why there is none."""
    if (own_copy := new_machine_like(machine)) is None:
        return _Replay({}, GAP_CUSTOM_STATE_MACHINE)
    if state is None or stored.raft is None or stored.raft.snapshot is None:
        return _Replay({}, GAP_STATE_LOST)
    try:
        return _Replay(facts_after_replay(stored.raft, state, own_copy))
    except CorruptRecord:
        return _Replay({}, GAP_STATE_LOST)
    except Exception as error:  # noqa: BLE001  # tidy: if the peer meets the same bug, it must be the one to handle it
        # The other errors come from the disk, or from the replay's limit of memory.
        return _Replay({}, f"{GAP_REPLAY_FAILED}: {error!r:.200}", not isinstance(error, DISK_READ_ERRORS))
