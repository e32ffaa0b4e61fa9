"""A replay that computes only the states that somebody asks for. docs/internals/inspect-reader.md says why that is exact."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

from shardkv.config import NOBODY, shard_of
from shardkv.raftlog.codec import loads_stored
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import Entry
from shardkv.tools.inspect.disk.entry_json import decoded_operation
from shardkv.tools.inspect.disk.stored_state import Player, check_follows
from shardkv.tools.inspect.disk.undo_window import Window
from shardkv.wire.protocol import Command, Expire, Freeze, KeyCommand

UNDO_SPEEDUP = 8
"""Undoing the writes of an entry is at least about so many times as fast as replaying it."""


class NeedsAllShards(Exception):
    """A replay of one shard has met a command whose effect may depend on the writes that it has left out."""


class Replay:
    """The states before consecutive entries, from that of `player` on. It applies each entry that its caller does not.

    With a `shard`, it leaves out the clients' writes to all others, and may raise `NeedsAllShards`.
    """

    def __init__(self, player: Player, shard: int | None = None) -> None:
        self._player, self._shard = player, shard
        self._shards = player.machine.shard_count(player.view)
        self._is_partial = False
        self.at = player.at
        """The position of the last entry that was passed."""

    def before(self, index: int) -> Player:
        """Return a player with the state before the next entry, which has this index. The caller may apply it there."""
        return self._player

    def pass_over(self, entry: Entry) -> None:
        """Go past the next entry, whether the caller has applied it or not. Raises `StoreError`."""
        if self._player.at.index < entry.id.index:
            self._play(entry)
        self.at = entry.id

    def do(self, operation: Operation, command: Command | None) -> None:
        """Apply an operation of the player's present entry, as far as the wanted shard needs it."""
        player = self._player
        if self._shard is None:
            player.do(operation)
        elif isinstance(command, KeyCommand) and shard_of(command.key, self._shards) != self._shard:
            self._is_partial = True
        elif self._is_partial and isinstance(command, Expire):
            # All shards share its limit of rows, and the moment of a removal decides later versions. It is harmless only
            # if this shard has nothing to remove: it has lost no row, and none is left over.
            rows = player.record(self._shard).rows
            has_more = loads_stored(player.do(operation))[1]
            if has_more or player.record(self._shard).rows != rows:
                raise NeedsAllShards
        elif self._is_partial and isinstance(command, Freeze) and command.gid == NOBODY:
            # It is refused unless that shard is empty, and an IDENTIFY depends on which shards the group holds.
            raise NeedsAllShards
        else:
            player.do(operation)

    def _play(self, entry: Entry) -> None:
        if self._shard is None:
            self._player.play(entry)
            return
        for operation in self._player.go_to(entry):
            self.do(operation, decoded_operation(operation).command)
        self._player.settle()


class SkippingReplay(Replay):
    """A `Replay` that applies no entry until a later state is wanted. Call `close` at the end.

    It then restores the last flushed state of the `window` before that one, if this is faster. It reads the remaining
    entries again with `entries(first)`. So `before` takes any later index, and `pass_over` only checks an entry.
    """

    def __init__(
        self, player: Player, window: Window, entries: Callable[[int], Iterator[Entry]], shard: int | None = None
    ) -> None:
        super().__init__(player, shard)
        self._window, self._entries = window, entries
        self._following = entries(player.at.index + 1)
        self._stack = ExitStack()

    def before(self, index: int) -> Player:
        """Return a player with the state before this entry. Earlier players become invalid. Raises `StoreError`."""
        if flushed := self._shortcut(self._player.at.index, index - 1):
            self._player.close()
            self.close()
            self._player = self._stack.enter_context(self._window.player_at(flushed))
            self._following, self._is_partial = self._entries(flushed + 1), False
        player = self._player
        self._window.limit_memory(player.view)
        while player.at.index < index - 1:
            if (entry := next(self._following, None)) is None:
                raise CorruptLog(f"log/entries, record {player.at.index + 1} is missing")
            if entry.id.index > player.at.index:  # the caller has applied the others
                self._play(entry)
                self._window.limit_memory(player.view)
        return player

    def pass_over(self, entry: Entry) -> None:
        """Go past the next entry. Raises `StoreError` if it could not be applied."""
        check_follows(entry, self.at)
        self.at = entry.id

    def _shortcut(self, reached: int, wanted: int) -> int | None:
        """Return the index of the last flush up to `wanted`, if restoring it is faster than a replay from `reached`."""

        def pays(index: int) -> bool:
            return index > reached and (index - reached) * UNDO_SPEEDUP > self._window.stored_index - index

        if not pays(wanted):  # then no earlier index does, and the search for a flush is saved
            return None
        # If no flush is early enough, `start_for` gives a later one, which is of no use.
        flushed = self._window.start_for(wanted).index
        return flushed if flushed <= wanted and pays(flushed) else None

    def close(self) -> None:
        """Close the player that was restored last."""
        self._stack.close()
