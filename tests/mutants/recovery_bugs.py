"""Bugs in a controller's recovery, which the tests in docs/examples/recovery must find (`tests.mutants.recovery`)."""

from tests.mutants.planting import Edit, Mutant

CORE, RSM = "shardkv.raftlog.state", "shardkv.raftlog.rsm"
CONTROLLER, SNAPSHOT = "shardkv.ctrler.controller", "shardkv.raftlog.snapshot"

RESTART_BUGS = [
    Mutant(
        "vote",
        "a start forgets its vote",
        (Edit(CORE, "self.vote = hard.vote if self.term == hard.term else None", "self.vote = None"),),
    ),
    Mutant(
        "commit",
        "a start takes its whole log for committed",
        (Edit(CORE, "min(hard.commit, self.log.last.index)", "self.log.last.index"),),
    ),
    Mutant(
        "tail",
        "a start drops the entries after its stored commit index",
        (
            Edit(
                "shardkv.raftlog.recovery",
                "    return _record_start(",
                "    keep = max(initial.hard.commit, initial.applied.index)\n"
                "    initial = replace(initial, entries=initial.entries[: keep - initial.base.index])\n"
                "    with log.write() as wtxn:\n"
                "        wtxn.delete_range('entries', index_key(keep + 1), None)\n"
                "    return _record_start(",
            ),
        ),
    ),
    Mutant(
        "skip",
        "the first entry after the snapshot is not applied",
        (
            Edit(RSM, "self.flushed = self.applied\n", "self.flushed = self._opened_at = self.applied\n"),
            Edit(RSM, "is EntryKind.COMMAND:", "is EntryKind.COMMAND and self.applied != self._opened_at:"),
        ),
    ),
    Mutant(
        "resume",
        "a new leader does not finish a begun change",
        (Edit("shardkv.ctrler.leader_loop", "self.controller.init_controller()", "self.controller.read_state()"),),
    ),
]
"""A few plain restarts show these."""

LIFE_BUGS = [
    Mutant(
        "term",
        "a start takes its term from its last entry, so it can vote twice in a later one",
        (Edit(CORE, "self.term = max(hard.term, self.log.last.term)", "self.term = self.log.last.term"),),
    ),
    Mutant(
        "truncate",
        "a save overwrites replaced entries, but leaves those behind them for the next start",
        (
            Edit(
                "shardkv.raftlog.storage",
                'txn.delete_range("entries", index_key(save.first), None)\n        append_entries(txn, save.entries)',
                "append_entries(txn, save.entries, append=False)",
            ),
        ),
    ),
    Mutant(
        "flush",
        "a flush stores the position at its commit with the effects from its beginning, so a start skips entries",
        (Edit(RSM, "write_applied(txn, applied,", "write_applied(txn, self.applied,"),),
    ),
    Mutant(
        "intent",
        "a start drops an interrupted installation although state/ has the snapshot",
        (Edit("shardkv.raftlog.recovery", "state_has_snapshot = intent[0] == applied", "state_has_snapshot = False"),),
    ),
    Mutant(
        "slot",
        "a start opens the first slot of state/, also after a snapshot went into the second",
        (
            Edit(
                RSM,
                "self.slot = read_live_slot(txn)",
                "self.slot = read_live_slot(txn) if hasattr(self, 'slot') else 0",
            ),
        ),
    ),
    Mutant(
        "chunk-repeats",
        "a chunk of a snapshot begins with the last row of the chunk before it",
        (Edit(SNAPSHOT, r'after[1:] + b"\0")', "after[1:])"),),
    ),
    Mutant(
        "members",
        "a start ignores a change of the members that it does not know to be committed",
        (
            Edit(
                CORE,
                "        self.first_stored = initial.base.index + 1\n",
                "        self.first_stored = initial.base.index + 1\n"
                "        if self.commit:\n"
                "            self.log.membership = self.log.membership_at(self.commit)\n",
            ),
        ),
    ),
    Mutant(
        "outcome",
        "a resumed change that is in the history already stores no outcome, so a repeated request runs again",
        (Edit(CONTROLLER, "        if change.request:\n", "        if ours and change.request:\n"),),
    ),
    Mutant(
        "cancel",
        "a cancel counts only at the controller that took it, so its successor moves the shards",
        (
            Edit(CONTROLLER, "self._posts = 0\n", "self._posts = self._cancelled = 0\n"),
            Edit(
                CONTROLLER,
                "            if change.cancelled >= wanted:\n",
                "            self._cancelled = change.config.num\n            if change.cancelled >= wanted:\n",
            ),
            Edit(
                CONTROLLER,
                "if change.cancelled:\n            return await attempt",
                "if change.cancelled and self._cancelled == change.config.num:\n            return await attempt",
            ),
        ),
    ),
    Mutant(
        "cleanup",
        "a controller cleans up only after changes that it remembers, so old copies of shards stay",
        (
            Edit(
                "shardkv.ctrler.cleanup",
                "if self._repairs().repair_for_config(num) is None:",
                "if self.configs and self._repairs().repair_for_config(num) is None:",
            ),
        ),
    ),
    Mutant(
        "installs",
        "a resumed change takes the shards that may be installed for installed",
        (
            Edit(
                "shardkv.ctrler.attempt",
                "stay = await self._for_each(self._moves, self._mover.move)",
                "left = [move for move in self._moves if move.shard not in self._change.installs]\n"
                "        stay = await self._for_each(left, self._mover.move)",
            ),
        ),
    ),
]
"""These need a crash at a particular moment."""

BUGS = [*RESTART_BUGS, *LIFE_BUGS]
