"""Bugs in the controllers' protocol, to score docs/examples/controllers/test_protocol.py. `make mutants` leaves them out.

python -m tests.mutants.recovery --bugs tests/mutants/protocol_bugs.py --test readme --test protocol --all-points
"""

from tests.mutants.planting import Edit, Mutant

CONTROLLER, RECORDS = "shardkv.ctrler.controller", "shardkv.ctrler.records"
RECORD = "        decided = await self._record(change, change.config.keeping(old, stay))\n"
MOVE = "        stay = await self._move_shards(attempt, old, change)\n"
NOTE_INSTALL = "        await self._stored.record_install(self.shard)\n"
INSTALL = '        reply = await self.command(self.target, "install", Install(self.shard, self._num, summary))\n'
REFUSE = "        if refusal := _refusal_reply_for_action(action, event.name.lower(), shard, command.num, record):\n"
QUERY = "        call.read(self.group, self._routing_reply, answer, caller=call.request)\n"
CURRENT = "        return (self._initial if value is None else unpack_config(value)), version\n"

BUGS = [
    Mutant(
        "force_before_history",
        "a configuration comes into force before it is in the history",
        (
            Edit(
                CONTROLLER,
                RECORD,
                "        await self._make_current(state, change.config.keeping(old, stay))\n"
                "        state = await self.read_state()\n" + RECORD,
            ),
        ),
    ),
    Mutant(
        "outcome_only_by_first",
        "only the controller that wrote the history's entry stores the request's outcome",
        (
            Edit(
                CONTROLLER,
                "        if change.request:\n            await self.records.create(\n",
                "        if change.request and ours:\n            await self.records.create(\n",
            ),
        ),
    ),
    Mutant(
        "install_before_record",
        "an install is sent first and noted afterwards, so a cancel can leave a shard with two owners",
        (Edit("shardkv.ctrler.move_calls", NOTE_INSTALL + INSTALL, INSTALL + NOTE_INSTALL),),
    ),
    Mutant(
        "deletes_queued_early",
        "the deletes are stored before the moves, so a cleanup can delete a shard during its move",
        (
            Edit(
                CONTROLLER,
                MOVE,
                "        if not change.cancelled:\n"
                "            from shardkv.ctrler.config_store import CleanupTask\n"
                "            early = {CleanupTask(m.source.gid, m.shard, num) for m in moves if m.source and m.target}\n"
                "            await self.cleaner.add_tasks(early)\n" + MOVE,
            ),
        ),
    ),
    Mutant(
        "stale_freeze",
        "a late freeze stops a shard that has left and come back since",
        (
            Edit(
                "shardkv.machine.group_machine",
                REFUSE,
                "        if action is Action.STALE and type(command) is Freeze and record.state is State.SERVING:\n"
                "            action = Action.FREEZE\n" + REFUSE,
            ),
        ),
    ),
    Mutant(
        "only_last_outcome",
        "a repeated request is recognized only if it made the last change",
        (
            Edit(
                CONTROLLER,
                "            if (done := await self.records.replay(request)) is not None:\n",
                "            done = await self.records.replay(request)\n"
                "            if done is not None and state.change.request == request:\n",
            ),
        ),
    ),
    Mutant(
        "query_without_quorum",
        "a leader answers a query without asking whether it still leads",
        (
            Edit(
                "shardkv.ctrler.service",
                QUERY,
                "        if self._loop.state_is_current:\n"
                "            return call.read(self.group, self._routing_reply, answer, anywhere=True)\n" + QUERY,
            ),
        ),
    ),
    Mutant(
        "config_cached_across_terms",
        "a controller that leads again plans from the configuration that it last put in force",
        (
            Edit(
                RECORDS,
                "        self._initial = ShardConfig.initial(shards)\n",
                "        self._initial, self._seen = ShardConfig.initial(shards), None\n",
            ),
            Edit(
                RECORDS,
                CURRENT,
                "        if newest:\n"
                "            self._seen = None\n"
                "        elif self._seen:\n"
                "            value, version = self._seen\n" + CURRENT,
            ),
            Edit(
                RECORDS,
                "            return await self.store.put(key, value, version)\n        except VersionMismatch, NoKey, Maybe:\n",
                "            new = await self.store.put(key, value, version)\n"
                "            if key == CURRENT_CONFIG_KEY:\n"
                "                self._seen = value, new\n"
                "            return new\n"
                "        except VersionMismatch, NoKey, Maybe:\n",
            ),
        ),
    ),
]
