"""A replay of the log that computes only the states that the caller asks for.

An outcome comes from applying an operation to the state before it. A key's history reads every entry, so it finds all
gaps, but it asks for that state only if the entry may concern the key (`may_concern` in `queries.key_operations`).
`DeferredReplay` reaches the state by undoing the stored one. `inspect replay` does not skip while it checks the stored
state.

For one key, the replay also leaves out the writes to other shards. Only two commands can make those matter (see
`Replay.apply_operation`), and the caller then starts again with all shards. So the result is exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

from shardkv.config import NO_OWNER_GID, shard_of
from shardkv.raftlog.codec import loads_stored
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import Entry
from shardkv.tools.inspect.disk.entry_json import decoded_operation
from shardkv.tools.inspect.disk.stored_state import Replayer, check_entry_can_be_applied
from shardkv.tools.inspect.disk.undo_window import UndoWindow
from shardkv.wire.protocol import Command, Expire, Freeze, KeyCommand

UNDO_VS_REPLAY_SPEEDUP = 8
"""A rough lower bound on how many times faster it is to undo an entry's writes than to replay the entry."""


class NeedsAllShards(Exception):
    """A replay of one shard has met a command whose effect may depend on the writes that it has left out."""


class Replay:
    """A replay of consecutive entries that gives the state before each, starting from the state of `replayer`. It
    applies each entry that the caller has not applied itself.

    With `shard`, it skips the clients' writes to all other shards, and may raise `NeedsAllShards`.
    """

    def __init__(self, replayer: Replayer, shard: int | None = None) -> None:
        self._replayer, self._shard = replayer, shard
        self._shards = replayer.machine.shard_count(replayer.view)
        self._is_partial = False
        self.at = replayer.at
        """The position of the last entry that was passed."""

    def state_before(self, index: int) -> Replayer:
        """Return a replayer with the state before the next entry, whose index is `index`. The caller may apply that
        entry to it."""
        return self._replayer

    def advance_past(self, entry: Entry) -> None:
        """Go past the next entry, whether the caller has applied it or not. Raises `StoreError`."""
        if self._replayer.at.index < entry.id.index:
            self._apply_entry(entry)
        self.at = entry.id

    def apply_operation(self, operation: Operation, command: Command | None) -> None:
        """Apply one operation of the current entry, unless it is a client's command for a shard that is skipped. Raises
        `NeedsAllShards` if its effect may depend on skipped writes."""
        replayer = self._replayer
        if self._shard is None:
            replayer.apply_operation(operation)
        elif isinstance(command, KeyCommand) and shard_of(command.key, self._shards) != self._shard:
            self._is_partial = True
        elif self._is_partial and isinstance(command, Expire):
            # All shards share its limit of rows, and the moment of a removal decides later versions. It is harmless
            # only if this shard has nothing to remove: it has lost no row, and none is left over.
            rows = replayer.record(self._shard).rows
            has_more = loads_stored(replayer.apply_operation(operation))[1]
            if has_more or replayer.record(self._shard).rows != rows:
                raise NeedsAllShards
        elif self._is_partial and isinstance(command, Freeze) and command.gid == NO_OWNER_GID:
            # It is refused unless that shard is empty, and an IDENTIFY depends on which shards the group holds.
            raise NeedsAllShards
        else:
            replayer.apply_operation(operation)

    def _apply_entry(self, entry: Entry) -> None:
        if self._shard is None:
            self._replayer.apply_entry(entry)
            return
        for operation in self._replayer.begin_entry(entry):
            self.apply_operation(operation, decoded_operation(operation).command)
        self._replayer.flush()


class DeferredReplay(Replay):
    """A `Replay` that applies no entry until a later state is requested. Call `close` at the end.

    On such a request it jumps to the last flushed state of `window` before the requested one, if that is faster. It
    reads the remaining entries again with `entries(first)`. So `state_before` accepts any later index, and
    `advance_past` only validates an entry.
    """

    def __init__(
        self,
        replayer: Replayer,
        window: UndoWindow,
        entries: Callable[[int], Iterator[Entry]],
        shard: int | None = None,
    ) -> None:
        super().__init__(replayer, shard)
        self._window, self._entries = window, entries
        self._following = entries(replayer.at.index + 1)
        self._stack = ExitStack()

    def state_before(self, index: int) -> Replayer:
        """Return a replayer with the state before the entry at `index`. Replayers returned earlier become invalid.
        Raises `StoreError`."""
        if flushed := self._checkpoint_to_skip_to(self._replayer.at.index, index - 1):
            self._replayer.close()
            self.close()
            self._replayer = self._stack.enter_context(self._window.replayer_at(flushed))
            self._following, self._is_partial = self._entries(flushed + 1), False
        replayer = self._replayer
        self._window.limit_memory(replayer.view)
        while replayer.at.index < index - 1:
            if (entry := next(self._following, None)) is None:
                raise CorruptLog(f"log/entries, record {replayer.at.index + 1} is missing")
            if entry.id.index > replayer.at.index:  # the caller has applied the others
                self._apply_entry(entry)
                self._window.limit_memory(replayer.view)
        return replayer

    def advance_past(self, entry: Entry) -> None:
        """Go past the next entry. Raises `StoreError` if it could not be applied."""
        check_entry_can_be_applied(entry, self.at)
        self.at = entry.id

    def _checkpoint_to_skip_to(self, reached: int, wanted: int) -> int | None:
        """Return the index of the last flush up to `wanted`, if restoring it is faster than a replay from `reached`."""

        def pays(index: int) -> bool:
            return index > reached and (index - reached) * UNDO_VS_REPLAY_SPEEDUP > self._window.stored_index - index

        if not pays(wanted):  # then no earlier index does, and the search for a flush is saved
            return None
        # If no flush is early enough, `checkpoint_for_index` gives a later one, which is of no use.
        flushed = self._window.checkpoint_for_index(wanted).index
        return flushed if flushed <= wanted and pays(flushed) else None

    def close(self) -> None:
        """Close the replayer that was restored last."""
        self._stack.close()
