"""Bugs in the steps of a change. While no controller crashes or pauses, each change ends as it should.

`--bug` plants one, and the sweep finds each. Three show only after a crash, and one only after a pause.
"""

from tests.mutants.planting import Edit, Mutant

CONTROLLER = "shardkv.ctrler.controller"

POST = "        return await self._put_next(state, Change(new, request))\n"
FREEZE = """\
        from shardkv.ctrler.move_calls import MoveCalls
        for move in await self._moves(current, new):
            if move.source is not None and move.target is not None:
                await MoveCalls(
                    move, bool, num=new.num, level=self._level(), stored=None, report_step=lambda *step: None, now=self._now
                ).freeze()
"""
RECORD = "        decided = await self._record(change, change.config.keeping(old, stay))\n"
DELETE = "            tasks -= await self._do_tasks(tasks)\n"
NOTE_FIRST = """\
            if cleanup.num < current and await self._put_cleanup(cleanup._replace(num=current), version):
                cleanup, version = await self.read_cleanup()
"""
REFUSE = "        if refusal := _refusal_reply_for_action(action, event.name.lower(), shard, command.num, record):\n"
OBEY_LATE_FREEZE = """\
        if action is Action.STALE and type(command) is Freeze and record.state is State.SERVING:
            action = Action.FREEZE
"""

BUGS = {
    bug.name: bug
    for bug in (
        Mutant(
            "freeze-before-post",
            "shards are frozen before the change is stored, so no later controller knows that they are out of service",
            (Edit(CONTROLLER, POST, FREEZE + POST),),
        ),
        Mutant(
            "in-force-before-record",
            "a configuration comes into force before the history has it and the outcome of its request",
            (
                Edit(
                    CONTROLLER,
                    RECORD,
                    "        await self._make_current(state, change.config.keeping(old, stay))\n" + RECORD,
                ),
            ),
        ),
        Mutant(
            "cleaned-before-delete",
            "the cleanup is noted as done before the old copies are deleted",
            (Edit("shardkv.ctrler.cleanup", DELETE, NOTE_FIRST + DELETE),),
        ),
        Mutant(
            "late-freeze-obeyed",
            "a group obeys the freeze of a replaced leader, although the shard has left and come back since",
            (Edit("shardkv.machine.group_machine", REFUSE, OBEY_LATE_FREEZE + REFUSE),),
        ),
    )
}
