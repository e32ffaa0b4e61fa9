"""Bugs by which a command reports a success that it has not had."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

RECOVERY = "shardkv.tools.recovery.recovery"

OPERATORS = (
    Mutant(
        "recover-confirms-a-stale-plan",
        "a group that has come back during the question is given up, with the writes that it has taken",
        (Edit(RECOVERY, "await for_all_groups_joining_errors(self._lost, self._require_silent)", "pass"),),
    ),
    Mutant(
        "two-recoveries-both-succeed",
        "a recovery takes one from other copies for its own",
        (
            Edit("shardkv.ctrler.request_types", "return ours == theirs", "return self.lost == other.lost"),
            Edit(RECOVERY, "not self._has_sources_of(repair.text)", "False"),
        ),
    ),
    Mutant(
        "group-add-says-joined-while-it-leaves",
        "a command judges by the current configuration, and ignores the running change",
        (
            Edit(
                "shardkv.tools.cluster.remote.changes", " and (routing.next is None or goal.holds_in(routing.next))", ""
            ),
        ),
    ),
)
