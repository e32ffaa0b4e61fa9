"""A replay of a peer's history, with the outcome of each operation, as far back as its log, undo window and exports
reach.

An operation's outcome is found by applying it to the state before it. A replay can start from the empty state, an
export's state, the first state of the undo window, or the stored state. Between those there may be entries whose state
is unknown. For such entries, only the replies that a session still stores are known. `FullReplay.limits` says where
that happens, and which entries are gone.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from shardkv.config import shard_of
from shardkv.machine.shards import shard_key_prefix
from shardkv.peer.first_format import is_old_peer
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.storage import (
    CorruptLog,
    SlotEngine,
    init_empty_state,
    read_applied,
    read_entries,
    read_hard_state,
    read_live_slot,
    read_log_base,
    state_tables,
)
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID, Entry, LogId
from shardkv.store.engine import CorruptRecord, FormatMismatch, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.copies.export import import_peer
from shardkv.tools.inspect.disk.entry_json import operations_of
from shardkv.tools.inspect.disk.entry_text import format_outcome
from shardkv.tools.inspect.disk.lazy_replay import DeferredReplay, Replay
from shardkv.tools.inspect.disk.operation_effects import apply
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer, PeerView, open_peer
from shardkv.tools.inspect.disk.readable_entries import Gap, index_range, readable_entries
from shardkv.tools.inspect.disk.stored_state import (
    SHARD_STATES_WITH_DATA,
    Replayer,
    log_continues_state,
    open_overlay_replayer,
    require_shard_count,
    session_of,
    session_reply_row,
)
from shardkv.tools.inspect.disk.undo_window import UndoWindow, open_undo_window
from shardkv.tools.inspect.reader_failures import is_resource_error
from shardkv.tools.inspect.text.formatting import Row, format_position
from shardkv.wire.protocol import Command, KeyCommand


@dataclass(frozen=True)
class PeerExtent:
    """The range of log entries that a peer has, and the position of its stored state.

    Entries up to `base` are compacted. `committed` is at least the applied index. `replaced` means that the stored
    state is a snapshot that the log does not lead to, so the two may disagree about the same indexes.
    """

    base: LogId
    last: int
    committed: int
    stored: LogId
    stored_hash: bytes
    replaced: bool


def read_extent(peer: OpenPeer) -> PeerExtent:
    """Return the current range of the log of `peer` and the position of its stored state. Raises `StoreError`, or
    `NothingToRead` for a kvsrv."""
    _ = peer.log  # raises for a kvsrv
    with peer.view() as view:
        return extent_in_view(view)


def extent_in_view(view: PeerView) -> PeerExtent:
    """Return the range of the log and the position of the stored state, as `view` sees them."""
    assert view.log is not None
    applied, _, state_hash = read_applied(view.meta)
    base, _ = read_log_base(view.log)
    last = index_range(view.log)[1] or base.index
    replaced = False
    with suppress(CorruptRecord, CorruptLog):  # the code that reads the entries reports the damage
        replaced = not log_continues_state(view.log, applied)
    return PeerExtent(base, last, max(read_hard_state(view.log).commit, applied.index), applied, state_hash, replaced)


@contextmanager
def open_scratch_replayer(peer: OpenPeer, shards: int | None, folder: Path | None = None) -> Iterator[Replayer]:
    """Open a `Replayer` that writes to a scratch database on disk.

    It starts from the state in `folder`, which `import_export_file` has created, or from an empty state in a temporary
    directory if `folder` is None.
    """
    with peer.view(shards) as view:
        machine = view.machine
    tables = state_tables(machine.tables)
    with ExitStack() as stack:
        if folder is None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-")))
            LmdbEngine.create(folder / "state", tables, peer.stamps["state"], init_empty_state)
        engine = stack.enter_context(closing(LmdbEngine.open(folder / "state", tables, None)))
        with engine.read() as txn:
            slot = SlotEngine(engine, machine.tables, read_live_slot(txn))
            player = Replayer(machine, slot, read_applied(txn)[0], slot)
        yield stack.enter_context(closing(player))


def import_export_file(peer: OpenPeer, export: Path, folder: Path) -> PeerExtent:
    """Import the file `export` into the new directory `folder`, and return the extent of the imported peer.

    Raises `BadFile`, or `FormatMismatch` if the export is from the first release, or from another cluster or group than
    `peer`.
    """
    import_peer(export, folder)
    if is_old_peer(folder):
        raise FormatMismatch(f"{export} is of the first release: `shardkv inspect import` it, then `shardkv upgrade`")
    with open_peer(folder) as there:
        theirs, ours = there.stamp, peer.stamp
        if (theirs.cluster, theirs.gid) != (ours.cluster, ours.gid):
            raise FormatMismatch(f"{export} is from another cluster or group (group {theirs.gid}, not {ours.gid})")
        return read_extent(there)


def check_no_gap_after_export(export: Path, there: PeerExtent, here: PeerExtent) -> None:
    """Raise `NothingToRead` if entries are missing between the end of `export` (extent `there`) and the start of the
    peer's log (extent `here`)."""
    if there.committed < here.base.index:
        raise NothingToRead(
            f"{export} has the entries up to {there.committed}, and the log begins after {here.base.index}: "
            "those between them are missing"
        )


class ReplayStep(NamedTuple):
    """One entry of a replay, with access to the state before it.

    `replay` is None if that state is unknown. `later` is a view of a later state, whose sessions may still have the
    entry's replies.
    """

    entry: Entry
    replay: Replay | None
    later: PeerView

    @property
    def player(self) -> Replayer | None:
        """A `Replayer` at the state before the entry, computed on access, or None if that state is unknown. The caller
        must apply either the whole entry to it or nothing."""
        return None if self.replay is None else self.replay.state_before(self.entry.id.index)


class FullReplay:
    """A replay of a peer's whole available history. It uses the file `export` if one is given, and otherwise the
    exports that the peer has kept.

    Entries before `since` may be left out. `shards` is the number of shards, or None if it is unknown. With
    `whole_log`, a log that a snapshot is replacing is followed to its end, and not only as far as it is committed. With
    `skips`, a `DeferredReplay` is used where possible. For `shard`, see `Replay`.

    While `steps` runs, `start` is set to a description of the first state that is used, and `limits` collects what
    could not be replayed. `damaged` says whether damage is among the reasons, and `unknown` counts the entries that are
    missing or whose preceding state is unknown.
    """

    def __init__(
        self,
        peer: OpenPeer,
        shards: int | None,
        export: Path | None = None,
        since: int = 0,
        *,
        whole_log: bool = False,
        skips: bool = False,
        shard: int | None = None,
    ) -> None:
        self._peer, self._shards, self._export, self._since = peer, shards, export, since
        self._last_index_done, self._whole_log = 0, whole_log
        self._skips, self._shard = skips, shard
        self._replay: Replay | None = None
        self._held = ExitStack()  # what the player reads
        self._unknown_state_ranges: list[list[int]] = []
        self._is_restored = False
        self._limits: list[str] = []
        self.start = ""
        self.damaged = False
        self.unknown = 0

    @property
    def limits(self) -> list[str]:
        """Sentences for the user that say which parts of the history are missing or could not be replayed."""
        blind = (
            f"for entries {first}..{last} the state before them is gone: most outcomes and all expiries are not known"
            for first, last in self._unknown_state_ranges
        )
        return [*self._limits, *blind]

    def steps(self) -> Iterator[ReplayStep | Gap]:
        """Yield a `ReplayStep` for each readable entry and a `Gap` for each unreadable range, in index order. No index
        is yielded twice.

        Raises `StoreError`, and, if the user named an export, what `import_export_file` raises.
        """
        return (step for step in self.walk() if not isinstance(step, Replayer))

    def walk(self) -> Generator[ReplayStep | Gap | Replayer]:
        """Yield what `steps` yields, and also a `Replayer` whenever the replay continues from a newly loaded state."""
        here = read_extent(self._peer)
        try:
            for export in self._exports(here):
                with ExitStack() as stack:
                    try:
                        source = stack.enter_context(self._open_export(export, here))
                    except (StoreError, CodecError) as error:
                        if self._export is not None or is_resource_error(error):
                            raise
                        self._note_damage(f"{export.name} cannot be read: {error}")
                        continue
                    yield from self._replay_source(source, stack, str(export))
            with ExitStack() as stack:
                yield from self._replay_source(self._peer, stack, "the stored state")
        finally:
            self._held.close()

    def _exports(self, here: PeerExtent) -> list[Path]:
        from shardkv.peer.exports import kept_exports  # which takes long to load

        if self._export is not None:
            return [self._export]
        if here.base.index == 0 or self._since > here.stored.index:
            return []
        kept = kept_exports(self._peer.directory)
        with open_undo_window(self._peer, self._shards) as window:
            if kept and window.checkpoint_for_index(self._since - 1).index < max(self._since, 1):
                return []
        first = max((index for index in kept if index < self._since), default=0)
        return [path for index, path in kept.items() if index >= first]

    @contextmanager
    def _open_export(self, export: Path, here: PeerExtent) -> Iterator[OpenPeer]:
        with TemporaryDirectory(prefix="shardkv-inspect-") as folder:
            there = import_export_file(self._peer, export, Path(folder) / "peer")
            if self._export is not None:
                check_no_gap_after_export(export, there, here)
            with open_peer(Path(folder) / "peer") as source:
                yield source

    def _replay_source(self, source: OpenPeer, stack: ExitStack, name: str) -> Iterator[ReplayStep | Gap | Replayer]:
        """Yield the replay steps of `source`, which is the peer or an export: first for the entries up to its stored
        state, then for the later ones.

        `stack` keeps `source` open. If the replay continues from the source's state, this object takes ownership of
        what is on `stack`.
        """
        view = stack.enter_context(source.view(self._shards))
        assert view.log is not None
        there = extent_in_view(view)
        low, high = index_range(view.log)
        # A log may keep entries below its base. An empty one has low > high.
        low = min(low, there.base.index + 1) if low <= high else there.base.index + 1
        # The uncommitted tail of an export may have been overwritten since.
        last = there.last if source is self._peer else min(there.committed, there.last)
        if there.replaced:
            self._limits.append(f"a snapshot of index {there.stored.index} is replacing this log")
            # `there.committed` includes the snapshot. Of the old log, only what its own commit index covers is certain.
            if not self._whole_log:
                last = min(last, read_hard_state(view.log).commit)
        self._check_continuity(view, there, name)

        window = UndoWindow(source, view, self._shards)
        kept = self._undo_log_start(window, there, low)
        self._is_restored |= there.base == RESTORED_GROUP_BASE_LOG_ID or (
            kept == RESTORED_GROUP_BASE_LOG_ID.index and window.first == RESTORED_GROUP_BASE_LOG_ID
        )
        # The entries up to there are not wanted, so skipping them is no limit.
        if self._since > kept > self._last_index_done:
            self._last_index_done, self._replay = kept, None
        elif self._last_index_done == 0 and low == 1:  # the log is complete, so it needs no stored state
            self._replay = self._start_from_empty(source, window, there)
            self.start = "an empty state"
            if source is not self._peer:  # the user is told that an export was used, and which
                self.start += f", then {name}, as of index {there.stored.index}"
        # The recent past can restore the state at `kept`, so the entries from there to the stored state get outcomes.
        if kept < there.stored.index:
            self.start = self.start or f"the kept past, as of index {kept}"
            yield from self._entries(source, view, kept, quietly=True)
            yield from self._undo_log_steps(window, there.stored.index)
        self.start = self.start or f"{name}, as of index {there.stored.index}"
        # The peer's own log may still have entries that an export lacks.
        yield from self._entries(self._peer, view, low - 1, quietly=True)
        yield from self._entries(source, view, min(there.stored.index, last))

        # Go on from this source's stored state, unless an earlier source has already led past it.
        if self._last_index_done <= there.stored.index and self._continues(view, there):
            self._skip_to(there.stored.index)
            self._held.close()
            player = stack.enter_context(open_overlay_replayer(view))
            self._replay = Replay(player, self._shard)
            self._held = stack.pop_all()  # the player goes on into the next source, and still reads this one
            yield player
        yield from self._entries(source, view, last)

    def _start_from_empty(self, source: OpenPeer, window: UndoWindow, there: PeerExtent) -> Replay:
        """Return a `Replay` that starts from the empty state, for a log that is complete from entry 1."""
        player = self._held.enter_context(open_scratch_replayer(source, self._shards))
        log = window.view.log
        assert log is not None
        # The flushed states belong to this log only if it leads to the stored one. `_continues` reports if it does not.
        with suppress(CorruptRecord, CorruptLog):
            if self._skips and source is self._peer and log_continues_state(log, there.stored):
                replay = DeferredReplay(player, window, partial(read_entries, log), self._shard)
                return self._held.enter_context(closing(replay))
        return Replay(player, self._shard)

    def _undo_log_start(self, window: UndoWindow, there: PeerExtent, low: int) -> int:
        """Return the index from which the replay should use the peer's recent past (its undo window).

        Return the stored state's index, which leaves the window unused, if a replay from an export or from entry 1 is
        available and the window would save no work.
        """
        # The log continues at the replay's position, no unwanted entries are left to skip, and the state there is
        # known: it is that of the player, or the empty one.
        if self._last_index_done + 1 >= max(low, self._since) and (
            self._replay is not None or self._last_index_done == 0
        ):
            return there.stored.index
        # The last state that can be restored before the next wanted entry, or else the earliest one.
        kept = window.checkpoint_for_index(max(self._last_index_done, self._since - 1)).index
        # A complete log is replayed from entry 1, unless a kept state before `since` is a shorter way.
        return there.stored.index if low == 1 and not 0 < kept < self._since else kept

    def _undo_log_steps(self, window: UndoWindow, stored: int) -> Iterator[ReplayStep | Replayer]:
        """Yield a `Replayer`, and then a step for each entry in `window` that has not been replayed yet, up to the
        index `stored`."""
        if self._last_index_done < stored:
            entries = partial(window.kept_entries, last=stored)
            with window.replayer_at(self._last_index_done) as player, ExitStack() as stack:
                yield player
                replay = Replay(player, self._shard)
                if self._skips:
                    replay = stack.enter_context(closing(DeferredReplay(player, window, entries, self._shard)))
                for entry in entries(self._last_index_done + 1):
                    yield ReplayStep(entry, replay, window.view)
                    replay.advance_past(entry)
            self._last_index_done, self._replay = stored, None

    def _check_continuity(self, view: PeerView, there: PeerExtent, name: str) -> None:
        """Check that the log in `view` has the same entry as the replay at the replay's current position.

        On a mismatch, raise `CorruptLog` if the user named the export. Otherwise record the damage, and treat the state
        as unknown.
        """
        assert view.log is not None
        if self._replay is None:  # no replay goes on into this log
            return
        # The log can confirm the replay's position with its base, or with a readable entry at that index.
        at = self._replay.at
        found = [there.base] if at.index == there.base.index else []
        with suppress(StoreError):
            found += [entry.id for entry in read_entries(view.log, at.index, at.index)]
        if found and found[0] != at:
            why = (
                f"the log of {name} has {format_position(found[0])}, "
                f"but the export before it leads to {format_position(at)}"
            )
            if self._export is not None:
                raise CorruptLog(why)
            self._note_damage(why)
            self._replay = None

    def _continues(self, view: PeerView, there: PeerExtent) -> bool:
        assert view.log is not None
        try:
            # `log_continues_state` is false while a snapshot is replacing the log. Going on from that state would skip
            # the old entries, which `whole_log` wants.
            return log_continues_state(view.log, there.stored) or not self._whole_log
        except CorruptRecord:
            return True  # the state has the effect of that entry
        except CorruptLog as error:
            self._note_damage(str(error))
            return False

    def _entries(
        self, source: OpenPeer, later: PeerView, last: int, *, quietly: bool = False
    ) -> Iterator[ReplayStep | Gap]:
        """Yield a step or a gap for each entry of `source` from the current position up to index `last`.

        With `quietly`, entries before the start of the source's log are skipped as compacted, and not yielded as a gap.
        """
        first = self._last_index_done + 1
        if quietly:
            with source.log.read() as txn:
                low, high = index_range(txn)
            # An empty log has low > high. Then all entries up to `last` are skipped.
            first = max(first, low) if low <= high else last + 1
            self._skip_to(min(first - 1, last))
        for item in readable_entries(source.log, first, last):
            if isinstance(item, Gap):
                self._limits.append(item.text)
                self.damaged |= item.damage
                self.unknown += item.last - self._last_index_done
                # Without the effects of these entries, the states after them are unknown.
                self._last_index_done, self._replay = item.last, None
                yield item
                continue
            require_shard_count(source, self._shards, item)
            self._last_index_done = item.id.index
            if self._replay is None:
                # Consecutive entries without a known state make one range, and so one sentence in `limits`.
                if not self._unknown_state_ranges or self._unknown_state_ranges[-1][1] + 1 != self._last_index_done:
                    self._unknown_state_ranges.append([self._last_index_done, self._last_index_done])
                self._unknown_state_ranges[-1][1] = self._last_index_done
                self.unknown += 1
            yield ReplayStep(item, self._replay, later)
            if self._replay is not None:
                self._replay.advance_past(item)

    def _skip_to(self, index: int) -> None:
        if index > self._last_index_done:
            if self._is_restored and index == RESTORED_GROUP_BASE_LOG_ID.index:
                self._limits.append("earlier writes, because the past begins with a restore from a backup")
            else:
                self._limits.append(
                    f"entries {self._last_index_done + 1}..{index} are compacted, and no export has them"
                )
            self.unknown += index - self._last_index_done
            self._last_index_done, self._replay = index, None

    def _note_damage(self, text: str) -> None:
        self._limits.append(text)
        self.damaged = True


# --- what an operation did -------------------------------------------------------------------------------------------


def apply_for_outcomes(step: ReplayStep) -> list[Row | None]:
    """Apply the entry of `step`, and return the outcome of each of its operations. An unknown outcome is None."""
    if (player := step.player) is None:
        return [outcome_from_session(step.later, one.operation, one.command) for one in operations_of(step.entry)]
    player.begin_entry(step.entry)
    found: list[Row | None] = [apply(player, one.operation, one.command).outcome() for one in operations_of(step.entry)]
    player.flush()
    return found


def outcome_from_session(later: PeerView, operation: Operation, command: Command | None) -> Row | None:
    """Return the outcome of `operation` from the reply that its session stores in the later state `later`, or None if
    no reply is stored."""
    if not operation.client or not isinstance(command, KeyCommand):
        return None
    shard = shard_of(command.key, later.machine.shard_count(later.state))
    record = later.machine.record(later.state, shard)
    session = (
        session_of(later.state, shard_key_prefix(shard, record), operation.client)
        if record.state in SHARD_STATES_WITH_DATA
        else None
    )
    reply = None if session is None else dict(session.replies).get(operation.seq)
    if reply is None:
        return None
    outcome = {"effect": None, **session_reply_row(reply), "told_by": "session"}
    return outcome | {"text": f"{format_outcome(command, outcome)}, as its session remembers"}
