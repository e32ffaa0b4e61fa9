"""Formats log entries as readable text. The log, the history and the HTML pages all use `EntryFormatter`.

The first word of most lines is a kind that `inspect log --kind` takes. A command or a step without its own wording here
is shown with its name and its fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from shardkv.number_lists import format_group
from shardkv.places import peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.types import ABANDONED_DISK_ID, Entry, EntryKind, Membership
from shardkv.store.engine import CorruptRecord, StoreError
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.disk.readable_entries import decode_membership_entry, decode_noop_leader
from shardkv.tools.inspect.text.formatting import (
    Row,
    escape_unprintable,
    format_duration,
    format_noun_with_numbers,
    is_text,
    quote_bytes,
)
from shardkv.wire.protocol import (
    IF_EXPIRY_EARLIER,
    IF_EXPIRY_LATER,
    IF_HAS_EXPIRY,
    IF_NO_EXPIRY,
    KEEP_TTL,
    STEP_SPECS,
    AddStep,
    AppendStep,
    Check,
    Command,
    Delete,
    DeleteShard,
    DeleteStep,
    Expire,
    ExpireIfStep,
    ExpireStep,
    ExpiryStep,
    Freeze,
    GetStep,
    Identify,
    Install,
    InstallChunk,
    Keep,
    ListShards,
    LiveChunk,
    Note,
    Put,
    RaiseFloor,
    Revoke,
    SetStep,
    Step,
    Transact,
    decode_command,
)
from shardkv.wire.shard_copy import decode_entries, is_live_position

BytesFormatter = Callable[[bytes], str]
LOCK_HOLDER_ID_BYTES = 16
"""The length of the random value with which a client takes a lock."""
_EXPIRE_CONDITION_TEXTS = {
    IF_NO_EXPIRY: "it has no ttl",
    IF_HAS_EXPIRY: "it has a ttl",
    IF_EXPIRY_LATER: "that is later",
    IF_EXPIRY_EARLIER: "that is earlier",
}
CHUNK_KEY_ROW_TAG = b"\0"
"""In a chunk of a shard, the first byte of the name of each row that holds a key."""
MAX_LISTED_TXN_KEYS = 3
"""In the history of one key, a transaction's other keys are named if it has at most this many keys."""


class EntryFormatter:
    """A formatter that turns the entries of one log into readable text.

    Set `controller` for the controllers' log, and then pass the entries in order: each record is described by what has
    changed in it. `show` turns keys and values into text, and `hide` replaces only the values. `members` is
    `format_member_change`, bound to this log.
    """

    def __init__(
        self,
        *,
        controller: bool = False,
        show: BytesFormatter | None = None,
        hide: BytesFormatter | None = None,
        members: Callable[[Entry], str] | None = None,
    ) -> None:
        self._members = members
        self._key: BytesFormatter = show or (lambda key: quote_bytes(key, len(key)))
        self._value: BytesFormatter = hide or show or quote_bytes
        self._hide = hide
        self._records = _ControllerRecordFormatter() if controller else None

    def lines(self, entry: Entry) -> list[str]:
        """Return one line for each operation of an entry, or one for the entry. They have only printable characters."""
        try:
            if entry.kind is EntryKind.NOOP:
                leader, boot = decode_noop_leader(entry)
                return [escape_unprintable(f"noop from leader {leader}, in its start number {boot}")]
            if entry.kind is EntryKind.MEMBERSHIP:
                members = decode_membership_entry(entry)
                learners = (
                    f", {format_noun_with_numbers('learner', (one.id for one in members.learners))}"
                    if members.learners
                    else ""
                )
                change = f"{text}; now " if self._members and (text := self._members(entry)) else ""
                return [
                    f"membership: {change}{format_noun_with_numbers('voter', members.voting)}{learners}, level {entry.level}"
                ]
            lines = [self.format_encoded(operation.command) for operation in decode_operations(entry.data)]
            return lines or ["empty entry: a snapshot was requested"]
        except CodecError:
            return [f"{entry.kind.name.lower()} that cannot be decoded, {pluralize(len(entry.data), 'byte')}"]

    def format_encoded(self, data: bytes) -> str:
        """Describe an encoded command."""
        try:
            return self.command(decode_command(data))
        except CodecError:
            return f"command that cannot be decoded: {self._value(data)}"

    def command(self, command: Command) -> str:
        """Describe a command."""
        if isinstance(command, Put):
            if self._records is not None and (text := self._records.format_put(command)):
                return escape_unprintable(text)
            return f"put {self._key(command.key)} = {self._value(command.value)}{_format_version_condition(command.version)}"
        if isinstance(command, Delete):
            return f"delete {self._key(command.key)}{_format_version_condition(command.version)}"
        if isinstance(command, Transact):
            return self._format_lock(command) or f"transact: {self._format_transaction(command)}"
        if isinstance(command, Expire):
            return "expire the keys whose time is over"
        return _format_move_step_command(command) or self._format_fields(command)

    def format_for_key(self, command: Command | None, key: bytes) -> str | None:
        """Describe what a transaction, or a chunk of a live shard copy, does to `key`.

        Return None if the description of the whole command is good enough.
        """
        return (
            _format_live_copy_row(command, key)
            if isinstance(command, LiveChunk)
            else self.format_for_keys(command, key.__eq__)
        )

    def format_for_keys(self, command: Command | None, wanted: Callable[[bytes], bool]) -> str | None:
        """Describe a transaction that has both `wanted` keys and others. The wanted keys come first, because the line
        may be truncated.

        Return None for any other command.
        """
        if not isinstance(command, Transact):
            return None
        others = sum(not wanted(key) for key in command.keys)
        if not others:
            return None
        is_plain = not (
            command.checks or command.otherwise or any(isinstance(step, Transact) for step in command.steps)
        )
        if not is_plain and not _is_conditional_batch(command):
            # Its steps depend on checks, so they stay whole and in their order.
            names = ", ".join(self._key(key) for key in sorted(command.keys) if wanted(key))
            return f"transact: (on {names}) {self._format_transaction(command)}"
        own = self._format_steps(step for step in command.steps if wanted(step.key))
        if len(command.keys) <= MAX_LISTED_TXN_KEYS:
            return f"transact: {own}, {self._format_steps(step for step in command.steps if not wanted(step.key))}"
        what = "puts of" if all(isinstance(step, SetStep) for step in command.steps) else "steps on"
        return f"transact: {own}, and {what} {pluralize(others, 'other key')}"

    def _format_fields(self, command: Any) -> str:
        fields = (
            f"{name}={self._value(value) if type(value) is bytes else escape_unprintable(str(value))}"
            for name, value in command._asdict().items()
            if value is not None
        )
        return " ".join([type(command).__name__.removesuffix("Step").lower(), *fields])

    def _format_lock(self, command: Transact) -> str:
        """Describe one of the three transactions of `shardkv.Lock`, or return "".

        The log does not mark them: they are known by their shape. Another transaction may have that shape too, so the
        text leaves out nothing that it writes or checks.
        """
        if len(command.keys) > 1:
            return ""
        name = self._key(command.key)
        match command:
            case ((Check(_, 0, None),), (SetStep(_, holder, int(ttl)),), (GetStep(),)):
                if _looks_like_lock_holder_id(holder) and ttl > 0:
                    return f"lock {name} = {self._value(holder)} for {format_duration(ttl)} if it is free"
            case ((Check(_, int(version), None),), (ExpireStep(_, int(ttl)),), ()) if version:
                return f"renew {name} for {format_duration(ttl)} if it has version {version}"
            case ((Check(_, None, bytes(holder)),), (DeleteStep(),), ()) if _looks_like_lock_holder_id(holder):
                return f"unlock {name} if it is {self._value(holder)}"
        return ""

    def _format_transaction(self, command: Transact) -> str:
        text = self._format_steps(command.steps)
        if command.checks:
            text = f"if {' and '.join(map(self._format_check, command.checks))}, {text}"
        return f"{text}; else {self._format_steps(command.otherwise)}" if command.otherwise else text

    def _format_check(self, check: Check) -> str:
        wanted = [] if check.version is None else [f"has version {check.version}" if check.version else "is missing"]
        wanted += [] if check.value is None else [f"is {self._value(check.value)}"]
        return f"{self._key(check.key)} {' and '.join(wanted) or 'exists'}"

    def _format_steps(self, steps: Iterable[Step]) -> str:
        return ", ".join(map(self._format_step, steps)) or "nothing"

    def _format_step(self, step: Step) -> str:
        if isinstance(step, Transact):
            return f"({self._format_transaction(step)})"
        key = self._key(step.key)
        match step:
            case SetStep(_, value, ttl):
                if ttl == KEEP_TTL:
                    return f"put {key} = {self._value(value)} keeping its ttl"
                lasts = "" if ttl is None else f" for {format_duration(ttl)}"
                return f"put {key} = {self._value(value)}{lasts}"
            case AddStep(_, amount):
                # The amount gives away a value, so it is hidden like one.
                return f"add {self._hide(b'%d' % amount) if self._hide else amount} to {key}"
            case AppendStep(_, value):
                return f"append {self._value(value)} to {key}"
            case ExpireStep(_, ttl):
                return f"keep {key} forever" if ttl is None else f"let {key} expire in {format_duration(ttl)}"
            case ExpireIfStep(_, ttl, _, only, new):
                # The step may also store a `new` value. `only` has a bit for each condition.
                text = f"let {key} expire in" if new is None else f"put {key} = {self._value(new)} for"
                conditions = " and ".join(words for flag, words in _EXPIRE_CONDITION_TEXTS.items() if only & flag)
                return (
                    f"{text} {format_duration(ttl)} if {conditions}" if conditions else f"{text} {format_duration(ttl)}"
                )
            case ExpiryStep():
                return f"get the expiry of {key}"
            case DeleteStep():
                return f"delete {key}"
            case GetStep():
                return f"get {key}"
        return self._format_fields(step)


def format_member_change(before: Callable[[int], Membership | None], gid: int, entry: Entry) -> str:
    """Describe what the membership `entry` of group `gid` changes, such as "server-1-3 added as a learner".
    `before(index)` returns the previous membership. Return "" if that is unknown."""
    with suppress(StoreError, CodecError):
        if old := before(entry.index):
            new = decode_membership_entry(entry)
            peers = (
                (peer_name(gid, peer), _format_peer_change(peer, old, new)) for peer in sorted({*old.peers, *new.peers})
            )
            level = [f"level raised from {old.level}"] if old.level < new.level else []
            return ", ".join([*(f"{name} {fate}" for name, fate in peers if fate), *level])
    return ""


def _format_peer_change(peer: int, old: Membership, new: Membership) -> str:
    """Say what a change of the membership does to one peer, or return ""."""
    if peer not in new.peers:
        return "removed"
    role = "a voter" if new.is_voter(peer) else "a learner"
    added = new.addition_of(peer)
    added_before = old.addition_of(peer)
    # From level 8 on, `peer add` leaves a record with the address, at first without a disk. A new record with a disk is
    # not an addition: it is about the disk of a learner that had no record.
    if added and not added.disk and not added_before:
        return f"added as {role} at {added.address}"
    # Without a record, the address is not known.
    if peer not in old.peers:
        return f"added as {role}"
    if old.is_voter(peer) != new.is_voter(peer):
        return f"becomes {role}"
    if added and added != added_before:
        # `disk` is the id of the disk that the group accepts for this learner. It goes back to 0 when the leader shuts
        # out a disk that was given up.
        return {0: "has its old disk shut out", ABANDONED_DISK_ID: "gives up its disk"}.get(
            added.disk, "has a disk admitted"
        )
    # Replacing a member's disk raises its incarnation.
    return "" if old.incarnation_of(peer) == new.incarnation_of(peer) else "gets a new disk"


def _is_conditional_batch(command: Transact) -> bool:
    """Return whether `command` is just a bundle of more than `MAX_LISTED_TXN_KEYS` one-key transactions, as
    `load --keep-existing` sends."""
    return (
        not (command.checks or command.otherwise)
        and len(command.keys) > MAX_LISTED_TXN_KEYS
        and all(isinstance(step, Transact) and len(step.keys) == 1 for step in command.steps)
    )


def _looks_like_lock_holder_id(value: bytes) -> bool:
    return len(value) == LOCK_HOLDER_ID_BYTES and not is_text(value)


def _format_version_condition(version: int | None) -> str:
    if version is None:
        return ""
    return f" if it has version {version}" if version else " if it is missing"


def _format_move_step_command(command: Command) -> str:
    """Describe a command that the controllers send to a group. Return "" for any other."""
    match command:
        case Freeze(shard, num, gid):
            return f"freeze shard {shard} for {format_group(gid)} (change {num})"
        case InstallChunk(shard, num, _, entries):
            return f"copy shard {shard}: {_format_chunk(entries)} (change {num})"
        case Note(shard, num):
            return f"note which keys of shard {shard} change, while it is copied and served (change {num})"
        case LiveChunk(shard, num):
            return f"copy shard {shard} live: {_format_live_copy_chunk(command)} (change {num})"
        case Install(shard, num, summary):
            return f"install shard {shard} with {pluralize(summary.rows, 'key')} (change {num})"
        case DeleteShard(shard, num):
            return f"drop shard {shard} unless it is served here (change {num})"
        case Keep(shard, num):
            return f"keep shard {shard} here (change {num} is cancelled)"
        case Revoke(shard, num):
            return f"revoke shard {shard}, even if it is served here (change {num})"
        case ListShards():
            return "listshards for a rebuild or a recovery"
        case Identify(identity, shards):
            # `shards` has two bytes for each shard.
            held = f", if it holds its {pluralize(len(shards) // 2, 'shard')}" if shards else ""
            return f"take the identity {identity:016x} unless the group has one{held}"
        case RaiseFloor(floor, only):
            where = "" if only is None else f" in shard {only}"
            return f"give out only versions above {floor}{where}"
    return ""


def _format_chunk(entries: bytes) -> str:
    try:
        names = [name for name, _ in decode_entries(entries)]
    except CodecError:
        return "a part that cannot be decoded"
    keys = sum(name.startswith(CHUNK_KEY_ROW_TAG) for name in names)
    # The controller sends an empty chunk as a probe, to learn where the copy stands.
    if not names:
        return "how much has arrived?"
    return f"{pluralize(keys, 'key')} and {pluralize(len(names) - keys, 'record')} of sessions"


def _format_live_copy_row(chunk: LiveChunk, key: bytes) -> str | None:
    from shardkv.machine.versioned import version_of

    try:
        payload = dict(decode_entries(chunk.patches) + decode_entries(chunk.entries)).get(CHUNK_KEY_ROW_TAG + key)
        what = f"version {version_of(b'', key, payload)} of this key" if payload else "this key's removal"
    except CodecError, CorruptRecord:
        return None
    return (
        None if payload is None else f"copy shard {chunk.shard} live: {what}, not served here yet (change {chunk.num})"
    )


def _format_live_copy_chunk(chunk: LiveChunk) -> str:
    # `reached` is the position to which the chunk brings the copy. An empty one is the order to drop the copy.
    if not chunk.reached:
        return "drop what has arrived, and start again"
    try:
        payloads = [payload for _, payload in decode_entries(chunk.patches)]
    except CodecError:
        return "a part that cannot be decoded"
    # A patch without a payload removes its key.
    deleted = payloads.count(b"")
    parts = [_format_chunk(chunk.entries)] if chunk.entries else []
    if payloads:
        parts.append(f"{pluralize(len(payloads) - deleted, 'key')} changed and {deleted} deleted meanwhile")
    text = ", ".join(parts) or "nothing new"
    # Any other position says that the copy agrees with the frozen shard, and needs no more patches.
    return text if is_live_position(chunk.reached) else f"{text}, up to the freeze"


# --- the controllers' records ----------------------------------------------------------------------------------------


class _ControllerRecordFormatter:
    """A formatter for the records of `shardkv.ctrler.record_table`. It remembers their previous contents, so as to
    describe only what has changed."""

    def __init__(self) -> None:
        from shardkv.ctrler.record_table import decode_record  # which takes long to load

        self._decode = decode_record
        self._earlier: dict[str, Any] = {}
        self._versions: dict[bytes, int] = {}

    def format_put(self, put: Put) -> str:
        """Describe the put of a record. Return "" for any other put."""
        with suppress(CodecError, ValueError, TypeError):
            if (record := self._decode(put.key, put.value)) is None:
                return ""
            text = record.spec.words(record.name, record.value, self._earlier)
            if put.version is not None:
                # A controller writes only a version that it has read. So of several puts for one version, the first
                # one counts.
                if put.version <= self._versions.get(put.key, -1):
                    subject = " ".join(text.split()[:2]).rstrip(":")
                    return f"{subject}: too late, another write of {put.key.decode()} was first"
                self._versions[put.key] = put.version
            self._earlier[record.kind] = record.value
            return text
        return ""


# --- outcomes --------------------------------------------------------------------------------------------------------

_REFUSAL_TEXTS = {
    "NO_KEY": "no such key",
    "VERSION": "the key has version {}",
    "WRONG_GROUP": "the shard is not served here",
    "SESSION_EXPIRED": "its session has expired",
    "STALE": "the shard is already at change {}",
    "GONE": "the shard was dropped",
    "RESUME": "the copy goes on elsewhere",
}


def format_outcome(command: Command | None, outcome: Row) -> str:
    """Describe the result of `command`, such as "done" or "refused: no such key". `outcome` has effect, code and
    fields, as in `inspect history --json`."""
    code, fields = outcome["code"], outcome["fields"]
    if outcome["effect"] == "duplicate":
        return "a repeat, no effect"
    if code == "INSTALLED":  # the expected answer after a restore, which has written the shards into the peers' states
        return "no change: the shard is already installed"
    if code != "OK":
        why = _REFUSAL_TEXTS[code].format(*fields) if code in _REFUSAL_TEXTS else " ".join([code, *map(str, fields)])
        return escape_unprintable(f"refused: {why}")
    if isinstance(command, Transact):
        return _format_txn_outcome(command, fields[0], outcome["effect"])
    if isinstance(command, Put):
        return f"done, version {fields[0]}"
    return "no change" if outcome["effect"] == "none" else "done"


def outcome_for_keys(command: Command | None, outcome: Row | None, wanted: Callable[[bytes], bool]) -> Row | None:
    """Return `outcome`. For a batch of one-key transactions, its text is narrowed to the `wanted` keys, to match
    `EntryFormatter.format_for_keys`."""
    # Only in a conditional batch can one key be written and another one not. Which ones, the reply in `fields` says, if
    # the outcome is known and has one.
    if not (outcome and outcome["fields"] and isinstance(command, Transact) and _is_conditional_batch(command)):
        return outcome
    if outcome["code"] != "OK" or outcome["effect"] == "duplicate":  # that holds for all its keys
        return outcome
    reply = outcome["fields"][0]
    if not isinstance(reply, list):  # of a long reply, a session shows only the length
        return outcome
    # `executed_txn_steps` also yields the steps inside each one-key transaction. Only those transactions are parts of
    # the batch.
    own = [
        (step, result)
        for step, result in executed_txn_steps(command, reply)
        if isinstance(step, Transact) and wanted(step.key)
    ]
    # A single part is worded as a transaction of its own: "check failed", and not "inner check 1 failed".
    if len(own) == 1:
        part, result = own[0]
    else:  # worded as a batch of only the wanted keys
        part = Transact((), tuple(step for step, _ in own))
        result = [True, *(result for _, result in own)]
    # Replacing keeps what follows these words, such as "as its session remembers".
    text = outcome["text"].replace(
        format_outcome(command, outcome), _format_txn_outcome(part, result, outcome["effect"])
    )
    return outcome | {"text": text}


def _format_txn_outcome(command: Transact, reply: Any, effect: str | None) -> str:
    """Say what a transaction did. Its reply is [whether its checks held, the result of each step ...]."""
    # If a session has not kept a reply, such as a long one, a text stands in for it.
    if not isinstance(reply, list):
        return "answered, the reply is no longer known"
    # The effect is "none" if a replay saw no change in the shard, which outranks what the steps have replied. It is
    # None for a reply that a session remembers, and then the reply alone decides.
    wrote = effect != "none" and did_txn_write(command, reply)
    checks_held = reply[0]
    if checks_held:
        text = "done" if wrote else "no change"
    else:
        # After a failed check the steps of `otherwise` run, and they may write too.
        text = "check failed, else done" if wrote else "check failed"
    # An inner transaction can fail its checks while the outer one goes on. Only those with checks are numbered.
    inner = [
        result[0] for step, result in executed_txn_steps(command, reply) if isinstance(step, Transact) and step.checks
    ]
    failed = [number for number, held in enumerate(inner, 1) if not held]
    return f"{text}, but {format_noun_with_numbers('inner check', failed)} failed" if failed else text


def executed_txn_steps(command: Transact, reply: list[Any]) -> Iterator[tuple[Step, Any]]:
    """Yield the steps that a transaction has done, each with its result. Those of inner transactions are among them."""
    held, *results = reply
    for step, result in zip(command.steps if held else command.otherwise, results, strict=False):
        yield step, result
        if isinstance(step, Transact):
            yield from executed_txn_steps(step, result)


def did_txn_write(command: Transact, reply: list[Any]) -> bool:
    """Return whether any step of the transaction `command` wrote something, judging by its `reply`."""
    return any(STEP_SPECS[type(step)].writes(result) for step, result in executed_txn_steps(command, reply))
