"""Bugs in a controller's recovery, which the tests in docs/examples/recovery must find (`tests.mutants.recovery`)."""

from tests.mutants.planting import Edit, Mutant

CORE, RSM = "shardkv.raftlog.state", "shardkv.raftlog.rsm"

BUGS = [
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
        (Edit("shardkv.ctrler.service", "self.controller.init_controller()", "self.controller.read_state()"),),
    ),
]
