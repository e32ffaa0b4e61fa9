"""The planted bugs. Their sources: the Raft paper is Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm" (2014); the thesis is Ongaro, "Consensus: Bridging Theory and Practice" (2014); the others are on GitHub.

`RAFT` has those of the Raft core, its log and its snapshots, `MACHINES` those of state machines, sessions, shards,
clients and rights, and `CONTROLLERS` those of shards on the move and of the controllers.
"""

from __future__ import annotations

from tests.mutants.backup_bugs import BACKUPS
from tests.mutants.fencing_bugs import FENCING
from tests.mutants.identity_bugs import IDENTITIES
from tests.mutants.link_bugs import LINKS
from tests.mutants.live_move_bugs import LIVE_MOVES
from tests.mutants.member_bugs import MEMBERS
from tests.mutants.operator_bugs import OPERATORS
from tests.mutants.planting import Edit, Mutant
from tests.mutants.raft_bugs import RAFT

MACHINES = (
    Mutant(
        "waiter-by-index-alone",
        "whoever waits at an index is answered by whatever entry is committed there",
        (
            Edit(
                "shardkv.raftlog.rsm",
                "            ours = waiter if waiter is not None and waiter.term == entry.id.term else None",
                "            ours = waiter",
            ),
            Edit(
                "shardkv.raftlog.rsm",
                "        for index in sorted(i for i in self.waiters if i >= first):",
                "        for index in sorted(i for i in self.waiters if i >= first and i < 0):",
            ),
            Edit(
                "shardkv.raftlog.rsm",
                "        if ours is not None:\n            operations = ours.operations",
                "        if ours is not None and ours.term == entry.id.term:\n            operations = ours.operations",
            ),
            Edit("shardkv.raftlog.rsm", "zip(ours.done, replies, strict=True)", "zip(ours.done, replies)"),
        ),
    ),
    Mutant(
        "sessions-do-not-remember",
        "a repeated operation is applied again",
        (
            Edit(
                "shardkv.raftlog.sessions",
                "            if seq == op.seq:\n                return SessionRefusal.EXPIRED if reply == DROPPED_REPLY_LENGTH else StoredReply(reply)",
                "            pass",
            ),
        ),
        source="Raft thesis, section 6.3",
    ),
    Mutant(
        "evicted-session-re-created",
        "a client whose session was evicted begins a new one with an old duplicate",
        (Edit("shardkv.raftlog.sessions", "    if op.as_of < horizon:", "    if False:"),),
    ),
    Mutant(
        "sessions-left-behind",
        "a shard moves without its sessions",
        (
            Edit(
                "shardkv.machine.group_machine",
                "        sessions.finish_import(txn, scope, wanted.tick, wanted.horizon)\n",
                "        sessions.drop_sessions(txn, scope, 1 << 20)\n",
            ),
        ),
    ),
    Mutant(
        "frozen-shard-serves-gets",
        "a shard that is on its way out still answers gets, while its new owner takes puts",
        (
            Edit(
                "shardkv.machine.kv_machine",
                "        if record.state is not State.SERVING:\n            return wrong_group_reply(record)\n"
                "        return versioned.get(",
                "        if record.state not in (State.SERVING, State.FROZEN):\n            return wrong_group_reply(record)\n"
                "        return versioned.get(",
            ),
        ),
    ),
    Mutant(
        "frozen-shard-takes-puts",
        "a put is applied to a shard that has been handed over",
        (
            Edit(
                "shardkv.machine.kv_machine",
                "        if record.state is not State.SERVING:\n            return record\n",
                "        if record.state not in (State.SERVING, State.FROZEN):\n            return record\n",
            ),
        ),
    ),
    Mutant(
        "reads-at-any-leader",
        "a peer that believes to lead reads from its state, without a round and without a lease",
        (
            Edit(
                "shardkv.raftlog.node", "        if self.lease_reads and (early or caller is None)", "        if True"
            ),
            Edit(
                "shardkv.raftlog.node", "            if self.clock() < self.core.lease_until():", "            if True:"
            ),
        ),
        source="Raft thesis, section 6.4",
    ),
    Mutant(
        "deadline-means-no",
        "a write whose deadline comes while it is on its way is told as surely without effect",
        (
            Edit(
                "shardkv.client.session",
                "        before, self.uncertain = self.uncertain, True",
                "        before = self.uncertain",
            ),
        ),
    ),
    Mutant(
        "sent-twice-without-a-session",
        "without a session a write is repeated after a lost reply, though it may take effect twice",
        (
            Edit(
                "shardkv.client.session",
                "            if self.uncertain and not self.repeatable:",
                "            if False:",
            ),
        ),
    ),
    Mutant(
        "repeated-without-a-session",
        "a write without a session is sent again while the first is still out, and may take effect twice",
        (Edit("shardkv.client.session", "repeatable=self.session is not None", "repeatable=True"),),
    ),
    Mutant(
        "no-space-means-no",
        "a repeated try that is refused for space is told as surely without effect, though the first may have had some",
        (
            Edit(
                "shardkv.client.session",
                "        if self.uncertain and reply.code in (Code.NO_SPACE, Code.REFUSED):",
                "        if False:",
            ),
        ),
    ),
    Mutant(
        "version-mismatch-is-no-after-a-lost-try",
        "without sessions a repeated put that finds another version is told as a mismatch",
        (
            Edit(
                "shardkv.client.session",
                "        return result_of(reply, decode, uncertain=self.uncertain and self.session is None)",
                "        return result_of(reply, decode, uncertain=False)",
            ),
        ),
    ),
    Mutant(
        "a-failed-page-is-skipped",
        "a scan that goes on after an error leaves out the shard whose page it could not get",
        (
            Edit(
                "shardkv.client.scan",
                "most = self._max_page_rows(merge)\n",
                "most, merge.arrived[shard] = self._max_page_rows(merge), Page([], None)\n",
            ),
        ),
    ),
    Mutant(
        "what-was-kept-back-survives-a-snapshot",
        "records of shards that were still in memory are written over a state that has just been installed",
        (Edit("shardkv.raftlog.rsm", "        self._settled_overlay().close()\n", "        self.overlay.close()\n"),),
    ),
    Mutant(
        "rights-are-not-judged",
        "whoever may connect may do everything",
        (Edit("shardkv.peer.calls", "        if role < Role.PEER:\n", "        if role < Role.NOBODY:\n"),),
    ),
    Mutant(
        "a-reader-watches-the-controllers",
        "WATCH and TTL are open in group 0, so a reader gets the verifiers of all tokens",
        (
            Edit(
                "shardkv.ctrler.methods",
                "(Dispatch.PEER, Dispatch.MEMBERS)",
                "(Dispatch.PEER, Dispatch.MEMBERS, Dispatch.WATCH) or method.name == 'TTL'",
            ),
        ),
    ),
    Mutant(
        "a-stranger-is-served",
        "a caller without a token may read",
        (Edit("shardkv.peer.calls", "role = requests[0].role\n", "role = max(requests[0].role, Role.READ)\n"),),
    ),
    Mutant(
        "a-write-moves-shards",
        "a command that only controllers may send is taken from any writer",
        (
            Edit(
                "shardkv.peer.server",
                "        if call.method == Method.WRITE and self.machine.moves_shards(operation.command):\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "a-version-comes-back",
        "a key that was deleted begins with version 1 again, and an old condition fits it",
        (
            Edit(
                "shardkv.machine.versioned",
                "    version = contents.next_version(current)",
                "    version = max(current, contents.floor) + 1",
            ),
        ),
    ),
    Mutant(
        "half-a-transaction",
        "only the first step of a transaction is written",
        (
            Edit("shardkv.machine.versioned", "    work.commit(steps)", "    work.commit(steps[:1])"),
            Edit(
                "shardkv.machine.versioned",
                "        txn.put(ROWS_TABLE, name, new)\n        contents.count(key, old, new)\n",
                "        if not versions:\n            txn.put(ROWS_TABLE, name, new)\n            contents.count(key, old, new)\n",
            ),
        ),
    ),
    Mutant(
        "a-lock-held-twice",
        "whoever asks for a lock gets it",
        (
            Edit(
                "shardkv.client.lock",
                "            when=[txn.check(self._key, version=0)],",
                "            when=[],",
            ),
        ),
    ),
    Mutant(
        "a-lock-entered-too-late",
        "a block is entered although the answer came after the lock's time",
        (
            Edit("shardkv.client.lock", "if token and asked.age_s() > self._sure_s / 2:", "if False:"),
            Edit("shardkv.client.lock", "if token and asked.age_s() < self._sure_s:", "if token:"),
            Edit("shardkv.client.lock", "            if hold.left_s() > 0:", "            if True:"),
        ),
    ),
    Mutant(
        "a-shared-lock-lets-two-in",
        "tasks that share a lock object also share the value in its key, and each takes the other's for its own",
        (
            Edit(
                "shardkv.client.lock",
                "trio.Semaphore(1)",
                "trio.Semaphore(2)\n        self._value = client._router.rng.randbytes(16)",
            ),
            Edit("shardkv.client.lock", '        self._value = b""\n', "        self._value = lock._value\n"),
            Edit("shardkv.client.lock", "        self._value = self._client._router.rng.randbytes(16)\n", ""),
        ),
    ),
    Mutant(
        "a-watch-reset-by-others",
        "a watch is reset whenever a peer does not remember its position",
        (
            Edit(
                "shardkv.client.watch",
                "elif shard.is_whole and is_without_counter_jump(",
                "elif False and is_without_counter_jump(",
            ),
        ),
    ),
    Mutant(
        "a-watch-compares-no-deletes",
        "a watch that reads its keys again says nothing about those that are gone",
        (Edit("shardkv.client.watch", "                changes.append(Change(key, None, 0))\n", ""),),
    ),
    Mutant(
        "no-position-in-the-present-state",
        "the position is empty during the present state, so a watch that continues there misses a delete",
        (Edit("shardkv.client.watch", "[:1], dict.fromkeys(self._shards, _UNRESUMABLE_POSITION))", "[:1], {})"),),
    ),
    Mutant(
        "a-watch-forgets",
        "a watch whose position is older than what the peer remembers goes on, and has missed changes",
        (
            Edit(
                "shardkv.machine.watches", "        if not first <= position <= upto", "        if not position <= upto"
            ),
        ),
    ),
    Mutant(
        "a-change-missed-across-a-move",
        "a shard comes back to a group, which still remembers the keys that changed there before",
        (
            Edit(
                "shardkv.machine.kv_machine",
                "        if recent is None or (recent.scope, recent.last) != (shard_key_prefix(shard, record), record.changes):",
                "        if recent is None:",
            ),
            Edit(
                "shardkv.machine.kv_machine",
                "        if recent is None or recent.scope != scope:",
                "        if recent is None:",
            ),
        ),
    ),
    Mutant(
        "no-expiry-after-a-move",
        "a moved shard does not know when its keys expire",
        (Edit("shardkv.machine.pages", "    for key, payload in rows.expiring():\n", "    for key, payload in ():\n"),),
    ),
    Mutant(
        "change-numbers-stay-behind",
        "a moved shard counts its changes from 0 again",
        (
            Edit(
                "shardkv.machine.group_machine",
                "        record = record._replace(changes=wanted.changes, removed=wanted.removed, time_ms=wanted.time_ms)",
                "        wanted = wanted._replace(changes=0, removed=0)\n"
                "        record = record._replace(time_ms=wanted.time_ms)",
            ),
        ),
    ),
    Mutant(
        "an-addition-counts-twice",
        "transactions have no session: one that is sent again takes effect again",
        (
            Edit(
                "shardkv.machine.kv_machine",
                "        if type(found) not in versioned.APPLY_BY_COMMAND_TYPE:",
                "        if type(found) not in versioned.APPLY_BY_COMMAND_TYPE or isinstance(found, Transact):",
            ),
        ),
    ),
    Mutant(
        "a-long-reply-is-forgotten",
        "a long reply is not stored, so a client that has not got it never will",
        (
            Edit(
                "shardkv.raftlog.sessions",
                "                _put_reply(txn, key, op.seq, reply, counted)",
                "                pass",
            ),
        ),
    ),
    Mutant(
        "a-correction-is-downtime",
        "after a restart, all that the wall clocks are ahead of the group's time counts as downtime",
        (
            Edit(
                "shardkv.raftlog.group_clock", "return self.time_ms + max(wall_ms - self.wall_ms, 0)", "return wall_ms"
            ),
        ),
    ),
    Mutant(
        "a-due-key-is-read",
        "the first reads after a restart or a suspend return keys whose time has come",
        (Edit("shardkv.machine.versioned", "    if time_ms < expires_ms <= now_ms:", "    if False:"),),
    ),
    Mutant(
        "old-heartbeats-tell-the-time",
        "a peer believes the time in the heartbeats that waited through its pause, and sets the group's time back",
        (
            Edit(
                "shardkv.raftlog.follower", "not state.doubt.distrusts(message.time_ms, state.guess_ms(), now)", "True"
            ),
        ),
    ),
    Mutant(
        "woken-leader-knows-the-time",
        "a leader that was paused votes with its own count of the time as if it were the group's, so keys expire early",
        (Edit("shardkv.raftlog.election", "0 if state.doubt.time_is_guess else state.time_ms()", "state.time_ms()"),),
    ),
    Mutant(
        "time-moves-back",
        "a new leader begins with its own clock, whatever the log and the others say, and old times count again",
        (
            Edit(
                "shardkv.raftlog.group_clock",
                "float(max(last_ms, self._heard[1], self.guess_ms() + ahead_ms))",
                "float(self._wall_ms())",
            ),
            Edit(
                "shardkv.raftlog.rsm",
                "                self.time_ms = max(self.time_ms, entry.time_ms)",
                "                self.time_ms = entry.time_ms",
            ),
        ),
    ),
)

CONTROLLERS = (
    Mutant(
        "numbers-ignored",
        "an old controller's freeze, install or delete is taken",
        (
            Edit(
                "shardkv.machine.shards",
                "    return ConfigNumComparison.LOWER if num < stored else ConfigNumComparison.HIGHER",
                "    return ConfigNumComparison.HIGHER",
            ),
        ),
    ),
    Mutant(
        "calls-for-another-group-taken",
        "a server takes what is meant for another group, which had its address or is listed with it by mistake",
        (
            Edit(
                "shardkv.tools.testkit.sim_cluster.network",
                "        if self.gid != server.gid:\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "installed-again",
        "a repeated install replaces a shard that has served puts since",
        (
            Edit(
                "shardkv.machine.shards",
                "    (State.SERVING, Event.INSTALL): Action.AGAIN,",
                "    (State.SERVING, Event.INSTALL): Action.INSTALL_ANEW,",
            ),
            Edit(
                "shardkv.machine.shards",
                "    (State.SERVING, Event.CHUNK): Action.INSTALLED,",
                "    (State.SERVING, Event.CHUNK): Action.STAGE,",
            ),
        ),
    ),
    Mutant(
        "deleted-before-it-is-installed",
        "the source is deleted before the destination has committed the install",
        (
            Edit(
                "shardkv.ctrler.move_calls",
                "        return summary\n",
                "        from shardkv.ctrler.cleanup import CleanupTask, try_cleanup_task\n"
                "        with trio.move_on_after(GROUP_CALL_TIMEOUT_S):\n"
                "            await try_cleanup_task(self.source, CleanupTask(self.source.gid, self.shard, self._num), float('inf'))\n"
                "        return summary\n",
            ),
        ),
    ),
    Mutant(
        "next-posted-blindly",
        "a controller that does not know whether its post was taken goes on with its own",
        (
            Edit(
                "shardkv.ctrler.controller",
                "            return now if now.change is not None and now.change.nonce == nonce else None",
                "            return state._replace(change=change, next_version=now.next_version)",
            ),
        ),
    ),
    Mutant(
        "next-not-compared",
        "a controller overwrites another's posted change of the same number",
        (
            Edit(
                "shardkv.ctrler.controller",
                "            version = await self.records.store.put(NEXT_CHANGE_KEY, pack_change(change), state.next_version)\n            STORE_NEXT_CHANGE_STEP",
                "            version = await self.records.store.put(NEXT_CHANGE_KEY, pack_change(change), (await self.records._read_next_change())[1])\n            STORE_NEXT_CHANGE_STEP",
            ),
        ),
    ),
    Mutant(
        "current-before-the-shards",
        "the configuration is in force, and its old owners are cleaned, though shards have not arrived",
        (
            Edit(
                "shardkv.ctrler.controller",
                "        stay = await self._move_shards(attempt, old, change)\n",
                "        stay = set()\n        with trio.move_on_after(0.05):\n            stay = await self._move_shards(attempt, old, change)\n",
            ),
        ),
    ),
    Mutant(
        "last-group-leaves-with-its-data",
        "keys that are written between the controller's look and the freeze go with the last group",
        (
            Edit(
                "shardkv.machine.group_machine",
                "if command.gid == NO_OWNER_GID and record.rows:",
                "if False:",
            ),
            Edit("shardkv.ctrler.controller", "if not new.groups:\n", "if False:\n"),
        ),
    ),
    Mutant(
        "staged-rows-not-compared",
        "an install serves what is staged, without comparing it with what the source had",
        (
            Edit(
                "shardkv.machine.group_machine",
                "if record.position < wanted.last or ",
                "if ",
            ),
            Edit("shardkv.machine.group_machine", "        if staged != wanted:\n", "        if False:\n"),
            Edit("shardkv.ctrler.copier", "if not copy.should_read_more(page, number, began):", "if True:"),
            Edit(
                "shardkv.ctrler.copy_progress",
                "self.position < self.summary.last",
                "b'' == self.position < self.summary.last",
            ),
        ),
    ),
    Mutant(
        "cancel-is-not-heard",
        "a controller that waits for a silent group does not look whether its change was cancelled",
        (
            Edit(
                "shardkv.ctrler.running_change",
                "        if change.cancelled != self._change.cancelled:\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "copied-again-without-a-pause",
        "a controller copies a shard again at once, however often the target refuses it",
        (Edit("shardkv.ctrler.copy_progress", "if self.refusals < REFUSALS_BEFORE_BACKOFF:", "if True:"),),
    ),
    Mutant(
        "a-restored-cluster-keeps-addresses",
        "controllers use the addresses that their state has from another cluster",
        (
            Edit(
                "shardkv.ctrler.config_store",
                "if cluster not in (None, written_in):",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "cancelled-without-asking",
        "a cancelled change gives a shard back to its old group though the new one may serve it",
        (Edit("shardkv.ctrler.moves", "        if move.shard in self._change.installs:\n", "        if False:\n"),),
    ),
    Mutant(
        "installs-are-not-recorded",
        "an install is sent that no cancel knows of",
        (Edit("shardkv.ctrler.move_calls", "        await self._stored.record_install(self.shard)\n", ""),),
    ),
    Mutant(
        "cancel-trusts-the-queue",
        "after a fail-over, a running change is reported as cancelled before it began, and is then finished",
        (
            Edit(
                "shardkv.ctrler.service",
                "state.running.request == wanted:\n",
                "state.running.request == wanted and not self._queue.find_waiting(wanted):\n",
            ),
        ),
    ),
    Mutant(
        "a-refusal-is-forgotten",
        "a change is refused, and a late repeat of its request is carried out",
        (Edit("shardkv.ctrler.records", "await self.refuse(request, str(error))", "pass"),),
    ),
    Mutant(
        "a-dead-group-stops-the-cleaning",
        "what one group does not delete holds up the deletes of all later changes",
        (
            Edit(
                "shardkv.ctrler.cleanup",
                "            for num in self._repairs().config_numbers(cleanup.num + 1, current, current):\n",
                "            for num in range(cleanup.num + 1, min(cleanup.num + 1, current) + 1):\n",
            ),
            Edit(
                "shardkv.ctrler.cleanup",
                "            now = CleanupRecord(max(cleanup.num, current), tasks)\n",
                "            if tasks:\n                return False\n            now = CleanupRecord(min(cleanup.num + 1, current), frozenset())\n",
            ),
        ),
    ),
    Mutant(
        "old-controllers-are-obeyed",
        "after a rebuild a group still obeys the old controllers, if their numbers are high enough",
        (Edit("shardkv.machine.group_machine", "        return epoch >= seen\n", "        return True\n"),),
    ),
    Mutant(
        "a-rebuild-deletes-a-frozen-shard",
        "a rebuild in the middle of a move deletes the shard's last copy together with the unfinished one",
        (Edit("shardkv.ctrler.rebuild", "record.num, keep=gid == owner)", "record.num)"),),
    ),
    Mutant(
        "clients-compare-only-numbers",
        "a client that has seen a rebuild takes the configuration of the old controllers, if its number is higher",
        (Edit("shardkv.client.router", "return self._epoch, self.current.num", "return 0, self.current.num"),),
    ),
)

NOT_CONTAINED = Edit(
    "shardkv.raftlog.net.base", 'log_background_error("a task of a client has failed", error)', "raise"
)

CLIENTS = (
    Mutant(
        "a-call-waits-for-the-controllers",
        "a call that finds its group silent waits for the controllers, and does not ask the group again",
        (Edit("shardkv.client.router", "self._ask(check=bool(group.denied))", "await self.router.refresh()"),),
    ),
    Mutant(
        "one-controller-for-ever",
        "a client knows only the controller that it was given",
        (Edit("shardkv.client.controller_caller", "self.rpc.start_soon(ask_each)", "pass"),),
    ),
    Mutant(
        "a-watch-ends-its-client",
        "a request of a watch whose group is silent raises in the client's loop",
        (
            NOT_CONTAINED,
            Edit(
                "shardkv.client.watch",
                "except Unavailable as error:  # after",
                "except () as error:  # after",
            ),
            Edit(
                "shardkv.client.watch",
                "except Exception as error:  # noqa: BLE001  # tidy: the caller gets it",
                "except () as error:",
            ),
        ),
    ),
    Mutant(
        "a-dead-peer-ends-the-client",
        "the task that asks for the controllers' addresses raises in the client's loop if a peer is down",
        (
            NOT_CONTAINED,
            Edit("shardkv.client.controller_caller", "except CallFailed, CodecError:", "except CodecError:"),
        ),
    ),
    Mutant(
        "a-first-write-without-a-tick",
        "a new client's write that is sent twice ends in `Maybe` if its shard has ever forgotten a session",
        (Edit("shardkv.client.session", "await self._ask_tick(finder)", "pass"),),
    ),
)

MUTANTS: dict[str, Mutant] = {
    mutant.name: mutant
    for mutant in (
        *RAFT,
        *MEMBERS,
        *LINKS,
        *MACHINES,
        *CONTROLLERS,
        *CLIENTS,
        *BACKUPS,
        *FENCING,
        *IDENTITIES,
        *LIVE_MOVES,
        *OPERATORS,
    )
}
