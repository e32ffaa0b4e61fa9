"""The history of one key, as one peer's disk records it. `key_in_cluster` merges the results of several peers."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from shardkv.config import shard_of
from shardkv.ctrler.config_store import TOKENS_KEY, unpack_grants
from shardkv.machine import versioned
from shardkv.machine.shards import shard_key_prefix
from shardkv.peer.exports import kept_exports
from shardkv.peer.tokens import Grant
from shardkv.raftlog.authors import operation_authored_by_leader
from shardkv.raftlog.codec import CodecError, loads
from shardkv.raftlog.net.access import token_id
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.store.engine import CorruptRecord, StoreError
from shardkv.tools.inspect.disk.entry_json import (
    DecodedOperation,
    DisplayStyle,
    decoded_operation,
    describe_operation,
    operations_of,
)
from shardkv.tools.inspect.disk.entry_source import EntrySource
from shardkv.tools.inspect.disk.entry_text import (
    CHUNK_KEY_ROW_TAG,
    EntryFormatter,
    executed_txn_steps,
    outcome_for_keys,
)
from shardkv.tools.inspect.disk.lazy_replay import NeedsAllShards, Replay
from shardkv.tools.inspect.disk.operation_effects import apply, shard_for
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log, open_peer
from shardkv.tools.inspect.disk.shard_count import ShardsUnknown, shard_count
from shardkv.tools.inspect.disk.stored_state import (
    SHARD_STATES_WITH_DATA,
    Replayer,
    controller_record,
    key_row,
    key_text,
    open_state_view,
)
from shardkv.tools.inspect.disk.token_names import author_display_name, mask_token_verifiers
from shardkv.tools.inspect.disk.undo_window import undo_log_damage
from shardkv.tools.inspect.messages.progress import progress_rows_if_due
from shardkv.tools.inspect.queries.full_replay import (
    FullReplay,
    PeerExtent,
    ReplayStep,
    outcome_from_session,
    read_extent,
)
from shardkv.tools.inspect.text.formatting import Row, quote_bytes
from shardkv.wire.protocol import (
    AddStep,
    Command,
    Expire,
    Install,
    InstallChunk,
    KeyCommand,
    LiveChunk,
    Note,
    Put,
    Transact,
    encode_command,
    moves_shards,
)
from shardkv.wire.shard_copy import decode_entries

_ENCODED_EXPIRE_COMMAND = encode_command(Expire())


def history(
    directory: Path,
    key: str,
    export: str | None,
    shards: int | None,
    in_hex: bool,
    known_from: int | None = None,
    progress: bool = False,
) -> Iterator[Row]:
    """Yield the history of `key` (given in hex): a heading, an object for each operation that touches the key, and a
    final object.

    The final object has `present`, the key's row in the stored state; `limits`, `damaged` and `unknown`, as in
    `FullReplay`; `replays_from`, the index from which every entry has a known state; and `stopped_at`, the first index
    that was left out, or None. Entries from the index `known_from` on may be left out, because another replica has
    replayed them. With `progress`, progress reports are yielded too. Raises `StoreError` or `NothingToRead`.
    """
    attempt = partial(
        _try_key_history_once, directory, bytes.fromhex(key), export, shards, in_hex, known_from, progress
    )
    skips = one_shard = True
    while True:
        try:
            rows = yield from attempt(skips=skips, one_shard=one_shard)
            break
        except NeedsAllShards:
            one_shard = False
        except CorruptLog, CorruptRecord:
            # Skipping reads state/ and past/. If they are damaged, a complete log may still have the answer.
            if not skips:
                raise
            skips = False
    yield from rows


def _try_key_history_once(
    directory: Path,
    name: bytes,
    export: str | None,
    shards: int | None,
    in_hex: bool,
    known_from: int | None,
    progress: bool,
    *,
    skips: bool,
    one_shard: bool,
) -> Generator[Row, None, list[Row]]:
    """Make one attempt at `history`: yield the progress reports, and return all other objects as a list.

    With `skips`, only the entries that may concern the key are examined. With `one_shard`, only the key's shard is
    replayed, which may raise `NeedsAllShards`.
    """
    with open_peer(directory) as peer, ExitStack() as stack:
        here = read_extent(peer)
        shards = shard_count(peer, shards)
        with open_state_view(peer, shards=shards) as now:
            # In a shard group, the key's shard depends on their number. The controllers (group 0) have only one.
            if shards is None and peer.stamp.gid:
                raise ShardsUnknown
            count = now.machine.shard_count(now.txn)
            head = {**now.heading(), "key": key_text(name, in_hex), "shard": shard_of(name, count)}
            present = key_row(now, name, in_hex)
        # The controllers' only shard is not one of the cluster's, so their operations are shown without it.
        style = DisplayStyle(in_hex=in_hex, shards=shards if peer.stamp.gid else None, controller=peer.stamp.gid == 0)
        tracker = _KeyTracker(name, head["shard"], count, here, style, style.make_formatter(), directory)
        shard = tracker.shard if one_shard else None
        past = FullReplay(peer, shards, None if export is None else Path(export), skips=skips, shard=shard)
        rows: list[Row] = []
        # A gap between exports is found only on the way. Stopping early would hide it, and `replays_from` would be
        # wrong.
        if kept_exports(directory):
            known_from = None
        last_replayed = 0
        replays_from = 1
        stopped_at = None
        for done, step in enumerate(stack.enter_context(closing(past.walk()))):
            if isinstance(step, Replayer):  # the replay goes on from another state
                tracker.track_expiry(step)
            # A gap in the log is reported through `past.limits`.
            if not isinstance(step, ReplayStep):
                continue
            index = step.entry.index
            if progress:
                yield from progress_rows_if_due(done, done + here.last - index)
            # The state before this entry is gone, so only a session may still remember an outcome.
            if step.replay is None:
                rows += tracker.operations_from_sessions(step)
                continue
            if index > last_replayed + 1:  # the entry before it is gone, or had no known state
                replays_from = index
            if known_from is not None and index >= known_from:
                stopped_at = index
                break
            if not skips or tracker.may_concern(step.entry):
                rows += tracker.replay_entry(step.replay, step.entry)
            last_replayed = index
        if stopped_at is None and last_replayed < here.last:  # not even the last entry has a known state
            replays_from = here.last + 1
        limits = past.limits
        # Damage in past/ matters only if something is unknown, which it may then explain.
        if limits and (damage := undo_log_damage(directory)):
            limits.append(damage)
        extent = {"unknown": past.unknown, "replays_from": replays_from, "stopped_at": stopped_at}
        head |= {"first": here.base.index + 1, "last": here.last, "commit": here.committed, "start": past.start}
        return [head, *rows, {"present": present, "limits": limits, "damaged": past.damaged, **extent}]


def token_names(directory: Path) -> Row:
    """Return {cluster, names} for the controller in `directory`. `names` maps the id (in hex) of each token in its
    history, including withdrawn tokens, to the token's name."""
    with open_log(directory) as peer:
        names = {token_id(grant.verifier).hex(): grant.name for grant in _last_grants(peer) or ()}
        # A withdrawn token is only in earlier entries, and a kvsrv has no log.
        if not peer.is_kvsrv:
            for grant in _logged_grants(peer):
                names[token_id(grant.verifier).hex()] = grant.name
        return {"cluster": peer.stamp.cluster.hex(), "names": names}


def _logged_grants(peer: OpenPeer) -> Iterator[Grant]:
    """Yield the grants of each list of tokens in a controller's recent past and log, oldest first."""
    key = TOKENS_KEY.encode()
    for entry in EntrySource(peer):
        if not isinstance(entry, Entry) or key not in entry.data:  # searching the bytes saves decoding them
            continue
        for _, command, _ in operations_of(entry):
            if isinstance(command, Put) and command.key == key:
                with suppress(CodecError):
                    yield from unpack_grants(command.value)


def describe_access(directory: Path, same_cluster: bool) -> Row:
    """Return {lines}: messages that say who may access the cluster of the peer that was just imported into `directory`.

    The list is empty unless the peer is a controller. Uncommitted entries count too, because a leader commits its whole
    log.
    """
    from shardkv.tools.cluster.files.settings import need_manifest
    from shardkv.tools.cluster.old_keys import restored_tokens_text, token_and_tls_notice_lines

    with open_peer(directory) as peer:
        if not peer.is_controller or not peer.stamp.incarnation:  # a folder has no tokens
            return {"lines": []}
        if not same_cluster:
            return {"lines": token_and_tls_notice_lines(directory.parent, need_manifest(directory.parent))}
        text = restored_tokens_text(_last_grants(peer))
    return {"lines": [f"{text} (unless other controllers have a newer log)"] if text else []}


def _last_grants(peer: OpenPeer) -> tuple[Grant, ...] | None:
    """Return a controller's token grants as of the end of its log, or None if they cannot be read, as when the peer is
    waiting for a snapshot."""
    with suppress(StoreError, CodecError):
        last = 0 if peer.is_kvsrv else read_extent(peer).last
        with open_state_view(peer, through_log=not peer.is_kvsrv, committed=last) as now:
            grants = controller_record(now.machine, now.txn, TOKENS_KEY)
        return () if grants is None else unpack_grants(grants)
    return None


def _has_only_client_commands(entry: Entry) -> bool:
    """Return True if `entry` certainly holds only client commands and EXPIREs. The commands themselves are not
    decoded."""
    try:
        # The fifth item of an operation is its command.
        return all(
            not moves_shards(operation[4]) or operation[4] == _ENCODED_EXPIRE_COMMAND for operation in loads(entry.data)
        )
    except CodecError, TypeError, LookupError, AttributeError:  # it is not a list of operations
        return False


@dataclass
class _KeyTracker:
    """A tracker that follows one key through a replay and builds the rows of its history. `shard` is the key's shard,
    and `shards` the number of shards."""

    key: bytes
    shard: int
    shards: int
    here: PeerExtent
    style: DisplayStyle
    formatter: EntryFormatter
    directory: Path
    due_ms: int = versioned.NEVER_EXPIRES_MS
    """The earliest entry time at which the key can expire."""

    def track_expiry(self, player: Replayer) -> None:
        """Update `due_ms` from the key's expiry time in the current state of `player`."""
        self.due_ms = versioned.NEVER_EXPIRES_MS
        if (row := self._stored_row(player)) and row.expires_ms:
            due_ms = row.expires_ms - player.record(self.shard).ahead_ms
            # The group's time never goes back, though that of its entries may.
            self.due_ms = due_ms if due_ms > player.time_ms else 0

    def may_concern(self, entry: Entry) -> bool:
        """Return whether `entry` might name the key, move its shard or make it expire. False means that it can be
        skipped."""
        if entry.kind is not EntryKind.COMMAND:
            return False
        # A command has its keys as plain bytes, because the codec refuses strings in several parts.
        return self.key in entry.data or entry.time_ms >= self.due_ms or not _has_only_client_commands(entry)

    def replay_entry(self, replay: Replay, entry: Entry) -> Iterator[Row]:
        """Apply `entry`, and yield a history row for each operation that touches the key, and for the key's expiry. A
        successful command without effect gets a row only if it is a client's."""
        player = replay.state_before(entry.id.index)
        for number, operation in enumerate(player.begin_entry(entry)):
            decoded = decoded_operation(operation)
            command = decoded.command
            # A command that cannot be decoded has changed no key.
            if command is None:
                continue
            # None stands for a command to the whole group, which concerns this shard too.
            if shard_for(command, self.shards) not in (None, self.shard):
                replay.apply_operation(operation, command)
                continue
            before = self._stored_row(player)
            rows = []
            if self._touches(command):
                outcome = apply(player, operation, command).outcome()
                # A client's command is always shown. Any other, such as a repeated step of a move, only if it has
                # changed something or was refused.
                is_idle_step = not isinstance(command, KeyCommand) and outcome["effect"] == "none"
                if not is_idle_step or outcome["code"] != "OK":
                    rows.append(
                        self._operation_row(entry, number, decoded, outcome | {"version_after": self._version(player)})
                    )
                    if isinstance(command, Transact) and outcome["effect"] == "applied":
                        rows[-1]["outcome"]["text"] += self._txn_write_details(command, outcome, before, player)
            else:
                replay.apply_operation(operation, command)
            # Any operation on the shard moves its time on, so not only an EXPIRE lets the key expire. 0 means never.
            if before is not None and 0 < before.expires_ms <= player.record(self.shard).time_ms:
                # A copied key is served only from its install on, so its expiry is shown after that. Any other
                # operation finds it already expired.
                rows.insert(len(rows) if isinstance(command, Install) else 0, self._expiry_row(entry, number))
            yield from rows
        player.flush()
        self.track_expiry(player)

    def operations_from_sessions(self, step: ReplayStep) -> Iterator[Row]:
        """Yield a history row for each operation on the key in an entry that cannot be replayed. Outcomes come from the
        replies that sessions still store."""
        for number, one in enumerate(operations_of(step.entry)):
            # Unlike in `replay_entry`, commands to the whole group (None) are left out. They neither name the key nor
            # move its shard, and only a replay can tell what they did.
            if one.command is None or shard_for(one.command, self.shards) != self.shard:
                continue
            if self._touches(one.command):
                # None if no session has the reply.
                outcome = outcome_from_session(step.later, one.operation, one.command)
                yield self._operation_row(step.entry, number, one, outcome and outcome | {"version_after": None})

    def _touches(self, command: Command) -> bool:
        """Return whether a command on the shard belongs in the key's history. A client's command or a chunk must name
        the key. Any other command counts, except EXPIRE and NOTE."""
        if isinstance(command, Transact):
            return self.key in command.keys
        if isinstance(command, KeyCommand):
            return command.key == self.key
        if isinstance(command, InstallChunk | LiveChunk):
            # A live copy also carries patches, for rows that have changed since they were copied.
            parts = (command.patches, command.entries) if isinstance(command, LiveChunk) else (command.entries,)
            try:
                return any(name == CHUNK_KEY_ROW_TAG + self.key for part in parts for name, _ in decode_entries(part))
            except CodecError:  # nothing shows that it has the key
                return False
        # `replay_entry` reports an expiry only if it hits this key. A NOTE only prepares a live copy, and stores
        # nothing.
        return not isinstance(command, Expire | Note)

    def _txn_write_details(
        self, command: Transact, outcome: Row, before: versioned.StoredRow | None, player: Replayer
    ) -> str:
        """Return the text to append to a transaction's outcome: the key's new version, and its value after an addition.
        Return "" if the key got no new version."""
        after = self._stored_row(player)
        # It has removed the key, changed only its ttl, or written only other keys.
        if after is None or (before is not None and before.version == after.version):
            return ""
        reply = outcome["fields"][0]
        # A text stands in for a long reply.
        done = executed_txn_steps(command, reply) if isinstance(reply, list) else ()
        has_added = any(isinstance(step, AddStep) and step.key == self.key for step, _ in done)
        return f", version {after.version}" + (f", now {quote_bytes(after.value)}" if has_added else "")

    def _version(self, player: Replayer) -> int | None:
        """Return the key's version: 0 if it is missing, None if the group does not hold the shard."""
        if player.record(self.shard).state not in SHARD_STATES_WITH_DATA:
            return None
        row = self._stored_row(player)
        return 0 if row is None else row.version

    def _stored_row(self, player: Replayer) -> versioned.StoredRow | None:
        """Return the key's row, or None if it is missing or has expired. The rows of a shard that is arriving or frozen
        count too."""
        record = player.record(self.shard)
        if record.state not in SHARD_STATES_WITH_DATA:
            return None
        return versioned.live_row(player.view, shard_key_prefix(self.shard, record), self.key, record.time_ms)

    def _expiry_row(self, entry: Entry, number: int) -> Row:
        outcome: Row = {
            "effect": "applied",
            "code": "OK",
            "fields": [],
            "tick": None,
            "told_by": "replay",
            "text": "done",
        }
        row = self._operation_row(
            entry, number, DecodedOperation(operation_authored_by_leader(b""), Expire()), outcome | {"version_after": 0}
        )
        name = self.key.hex() if self.style.in_hex else quote_bytes(self.key, len(self.key))
        return row | {"text": f"expire {name}: its time is over"}

    def _operation_row(self, entry: Entry, number: int, one: DecodedOperation, outcome: Row | None) -> Row:
        index = entry.id.index
        if self.style.controller and isinstance(one.command, Put):
            # The controllers' list of tokens has their verifiers, which are never shown.
            one = one._replace(command=one.command._replace(value=mask_token_verifiers(one.command.value)))
        said = describe_operation(one, self.style, self.formatter)
        # A transaction or a live page may have many keys, so its description is narrowed to this key.
        if text := self.formatter.format_for_key(one.command, self.key):
            said["text"], outcome = text, outcome_for_keys(one.command, outcome, self.key.__eq__)
        return {
            "index": index,
            "term": entry.id.term,
            "operation": number,
            "time_ms": entry.time_ms,
            "committed": index <= self.here.committed,
            "applied": index <= self.here.stored.index,
            **said,
            "by": author_display_name(one.operation.token, self.directory),
            "outcome": outcome,
        }
