"""What the audit compares. A *fact* is a name with a value as text, and two sides agree if their texts are equal."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple
from zlib import crc32

from shardkv.config import NSHARDS
from shardkv.ctrler.routing import describe_configuration
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.types import Entry, HardState, LogId, Member, Membership, VotingMode
from shardkv.store.engine import ReadTxn
from shardkv.tools.inspect.text.formatting import format_position

Facts = dict[str, str]
MAX_UNABRIDGED_CHARS = 50
"""The length up to which a value can be compared at a glance. `abridge_to_differences` leaves both values unabridged if
either is that short."""
_BRACKETED_LIST_PATTERN = re.compile(r"(?P<name>\w+ \[|\()(?P<items>(?:'[^']*'|[^]')])*)")
"""A list in brackets with the word before it, or one in parentheses. A quoted address may have brackets of its own."""


class InitialRaftCoreState(NamedTuple):
    """What a Raft core begins with. `snapshot` is the position of the stored state, or None if the peer needs a new
    one."""

    hard: HardState
    base: LogId
    entries: Sequence[Entry]
    members: Membership
    committed_members: Membership
    snapshot: LogId | None

    @property
    def last(self) -> LogId:
        """The position at which the log ends."""
        return self.entries[-1].id if self.entries else self.base

    def facts(self) -> Facts:
        """Return all fields as `Facts`, which map names to texts."""
        return vote_facts(self.hard) | {
            "members": format_membership(self.members),
            "last entry": format_position(self.last),
            "commit index": str(self.hard.commit),
            "committed members": format_membership(self.committed_members),
            "entries": f"{len(self.entries)} after {format_position(self.base)} (checksum {_checksum(self.entries):08x})",
            "highest entry ever stored": format_position(self.hard.highest),
            "mode": format_voting_mode(self.hard),
            "snapshot": "none" if self.snapshot is None else format_position(self.snapshot),
        }


def vote_facts(hard: HardState) -> Facts:
    """Return the term and the vote in `hard` as `Facts`."""
    return {"term": str(hard.term), "vote": "none" if hard.vote is None else f"peer {hard.vote}"}


def format_voting_mode(hard: HardState) -> str:
    """Say whether the peer may vote."""
    return (
        f"recovering to {format_position(hard.recover_to)}"
        if hard.mode is VotingMode.RECOVERING
        else hard.mode.name.lower()
    )


def state_facts(machine: StateMachine, view: ReadTxn, time_ms: int, members: Membership) -> Facts:
    """Return the state's hash, time and members at the end of a log replay, as `Facts`."""
    state = f"hash {machine.state_hash(view).hex()}"
    if isinstance(machine, KvMachine) and (config := describe_configuration(view, NSHARDS))["num"]:
        unfinished = f" with change {config['next']} unfinished" if config["next"] else ""
        state = f"configuration {config['num']}{unfinished} ({state})"
    return {
        "state after the replay": state,
        "time after the replay": f"{time_ms} ms",
        "members after the replay": format_membership(members),
    }


def snapshot_facts(at: LogId, members: Membership, state_hash: bytes | None, time_ms: int) -> Facts:
    """Return the position, members, time and hash of a stored snapshot, as `Facts`."""
    facts = {
        "state's position": format_position(at),
        "state's members": format_membership(members),
        "state's time": f"{time_ms} ms",
    }
    return facts if state_hash is None else facts | {"state's hash": state_hash.hex()}


def new_machine_like(machine: StateMachine) -> VersionedMachine | None:
    """Return a new machine of the same kind, or None for a user's own, whose `apply` may have side effects."""
    if type(machine) is GroupMachine:
        return GroupMachine(machine._shards)
    return KvMachine() if type(machine) is KvMachine else None


def _checksum(entries: Sequence[Entry]) -> int:
    checksum = 0
    for entry in entries:
        heading = f"{format_position(entry.id)} {entry.kind.name} {entry.time_ms} {entry.level}"
        checksum = crc32(entry.data, crc32(heading.encode(), checksum))
    return checksum


def format_membership(members: Membership) -> str:
    """Describe a membership."""
    details = [f"level {members.level}", f"next id {members.next_id}"]
    details += [f"peer {one.id} added at {one.address!r} on disk {one.disk}" for one in members.additions]
    learners = f" and the learners {_format_peers(members.learners)}" if members.learners else ""
    return f"the voters {_format_peers(members.voters)}{learners} ({', '.join(details)})"


def _format_peers(members: Sequence[Member]) -> str:
    return f"[{', '.join(f'{one.id} on disk {one.incarnation}' for one in members)}]"


def abridge_to_differences(first: str, second: str) -> tuple[str, str]:
    """Shorten two long descriptions to what differs: "..." replaces the items that both have in the same list."""
    if min(len(first), len(second)) <= MAX_UNABRIDGED_CHARS:
        return first, second
    common = _list_items(first) & _list_items(second)

    def without_common(listed: re.Match[str]) -> str:
        items = ["..." if (listed["name"], item) in common else item for item in listed["items"].split(", ")]
        return f"{listed['name']}{', '.join(item for item, _ in groupby(items))}"

    shortened = _BRACKETED_LIST_PATTERN.sub(without_common, first), _BRACKETED_LIST_PATTERN.sub(without_common, second)
    # They may differ only in their order.
    return (first, second) if shortened[0] == shortened[1] else shortened


def _list_items(description: str) -> set[tuple[str, str]]:
    return {(name, item) for name, items in _BRACKETED_LIST_PATTERN.findall(description) for item in items.split(", ")}
