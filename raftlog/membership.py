"""When a peer with an empty disk may vote: in a new group, and in the place of a peer whose disk was lost.

A peer that has lost its disk does not know how it voted and what it acknowledged. If it voted again, a term could
have two leaders, or committed entries could be lost. From its disk alone, it looks the same as a new peer.

**The rule of this module**: a peer with an empty disk does not vote, campaign or count for a majority, until the
other members have shown that it can do no harm.

**A new group.** `shardkv serve --new` makes a directory with a random *disk id*. The peer is *forming*
(`VotingMode.FORMING`). It asks all other members for the disk ids that they know, again and again, and takes two steps.
Both are saved.

1. *It gets the list* of all members' disk ids. Either all other members have answered in one round, and each has told
   its own disk id and has no list yet. Or a member already has a list which contains this peer's disk id. A peer
   never changes its list.
2. *It is formed*, so it becomes a voter. For this all other members must have a list with this peer's disk id, or one
   of them must be formed and have such a list.

Why this is enough: when the first peer is formed, every member has a list. A disk that is made later has a new disk
id, which is in no list. So every member that still has its disk refuses the new one, which needs the answers of all.
It ends with `DiskWasLost`.

* *A crash between the steps* loses nothing. A peer shows its list to others only when it is saved. It saves that it
  is formed together with its hard state, before its first vote.
* *If two disks are lost at once*, the third member refuses both. They wait for it if it is down.
* *A member that is down while the others form* later needs only one formed peer that has it in its list.
* *If a disk is lost while the group forms*, it may be refused too. Nothing is stored yet, so create all directories
  of the group again.
* *A peer that is alone in its group* is a voter at once. If the group has grown and the peer's settings do not show it,
  the peer ends with `DiskWasLost` at the first call of a later member, before it takes a message
  (`refuse_if_called_by_unknown_member`).

`shardkv up` makes all directories before any peer starts. These peers are voters from the beginning and have no list.
The same is true of replaced peers. They answer only that the group is formed, and this refuses every peer without a
list.

**A lost disk.** A *replacement* has the lost peer's number, a new and greater incarnation, and nothing else. First
the group's leader appends an entry E: the membership with the new incarnation. This must happen *after* the old disk
is gone. When a majority *without the lost peer* has E on disk, the replacement's directory is made. The replacement
is `recovering` up to E.

Why this is enough: let R be the lost peer, T the leader's term, and Q the majority that has E. R is not in Q.

* *R has not helped to elect a leader of a later term.* Such a leader would have needed a vote from a member of Q
  before R was gone. This member would have been in the later term already, and would not have accepted E in term T.
* *What R acknowledged is in the log before E.* Everything that was committed with R's help is in the leader's log
  when it appends E. Each later leader needs a vote from a member of Q, so it has E and all entries before it.
* *No vote of R counts twice.* A peer that R has voted for asked before E existed, so it does not have E. It needs a
  vote from a member of Q to win. This member no longer votes in terms before T. In T and later it refuses every
  peer without E.
* *The old disk can do no harm if it comes back.* Every majority has a member of Q, which neither counts the old disk's
  replies nor votes for it (`shardkv.raftlog.incarnations`).

The entry alone would be enough. The replacement is `recovering` until it has E so that a mistake in the order does no
harm. A group of one or two peers, or one that has lost its majority, cannot replace a peer in this way.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import trio

from shardkv.raftlog.codec import INT_LIMIT, CodecError, checked_array, dumps, loads_stored
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.node import Node
from shardkv.raftlog.refusals import NO_MAJORITY_WITHOUT_PEER_TEXT
from shardkv.raftlog.state import CoreState, Leader
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    CorruptLog,
    append_entries,
    bootstrap_entry,
    write_hard_state,
    write_log_base,
)
from shardkv.raftlog.types import ZERO_LOG_ID, HardState, LogId, Membership, PeerId, ReplacementRefused, VotingMode
from shardkv.store.engine import CorruptRecord, ReadTxn, StoreError, WriteTxn
from shardkv.store.failpoints import durable_step_failpoints


class DiskWasLost(StoreError):
    """The group knows another disk for this peer. That disk may have voted, so this one must not."""


@dataclass(frozen=True, slots=True)
class DiskIds:
    """What a peer knows of its group's disks."""

    ids: Mapping[PeerId, int]
    """The disk id of each peer. A forming peer knows only its own at first, then those of all members. Empty for a peer
    that `shardkv up` made, and for a replacement."""
    formed: bool
    """Whether this peer is not forming: it is a voter, or recovers."""

    def encode(self) -> list[Any]:
        """Return the fields of the answer to another member."""
        return [self.formed, _pack_ids(self.ids)]


def decode_disk_ids(formed: Any, ids: Any) -> DiskIds:
    """Decode the fields that `DiskIds.encode` returns. Raises `CodecError`."""
    if type(formed) is not bool:
        raise CodecError("a member's answer does not say whether it is formed")
    return DiskIds(_unpack_ids(ids), formed)


def _pack_ids(ids: Mapping[PeerId, int]) -> list[list[int]]:
    return [[peer, disk_id] for peer, disk_id in sorted(ids.items())]


def _unpack_ids(value: Any) -> dict[PeerId, int]:
    pairs = [checked_array(item, 2) for item in checked_array(value)]
    if any(type(number) is not int for pair in pairs for number in pair):
        raise CodecError("a list of disk ids has something else than integers")
    return dict(pairs)


# --- a new group: the disk -------------------------------------------------------------------------------------------


DISK_IDS_KEY = b"disks"
"""The record in the table meta of log/: [[peer, disk id], ...], of this peer alone or of all members."""


def init_log_of_forming_peer(txn: WriteTxn, membership: Membership, me: PeerId, disk_id: int) -> None:
    """Fill log/ of a peer that `serve --new` creates. `disk_id` is random."""
    mode = VotingMode.VOTER if membership.peers == (me,) else VotingMode.FORMING
    write_hard_state(txn, HardState(term=1, vote=None, commit=1, mode=mode))
    write_log_base(txn, ZERO_LOG_ID, EMPTY_MEMBERSHIP)
    txn.put("meta", b"boot", dumps(0))
    append_entries(txn, [bootstrap_entry(membership)])
    write_disk_ids(txn, {me: disk_id})


def write_disk_ids(txn: WriteTxn, ids: Mapping[PeerId, int]) -> None:
    """Store the disk ids."""
    txn.put("meta", DISK_IDS_KEY, dumps(_pack_ids(ids)))


def read_disk_ids(txn: ReadTxn, mode: VotingMode) -> DiskIds:
    """Read the disk ids of a peer in this mode. Raises `CorruptLog` if a forming peer cannot read them; other peers
    do not need them."""
    try:
        payload = txn.get("meta", DISK_IDS_KEY)
        ids = {} if payload is None else _unpack_ids(loads_stored(payload))
    except (CorruptRecord, CodecError) as error:
        if mode is VotingMode.FORMING:
            raise CorruptLog(f"a new peer may not vote if its record meta/disks is unreadable: {error}") from error
        ids = {}
    return DiskIds(ids, mode is not VotingMode.FORMING)


# --- a new group: the steps ------------------------------------------------------------------------------------------


def disk_ids_after_answers(
    me: PeerId, mine: DiskIds, members: Sequence[PeerId], answers: Mapping[PeerId, DiskIds]
) -> DiskIds:
    """Return what a forming peer knows after a round of `answers`: the same as before, the list of all members, or that
    it is formed. Raises `DiskWasLost`."""
    has_list = len(mine.ids) == len(members)
    lists = {peer: theirs for peer, theirs in answers.items() if len(theirs.ids) == len(members)}
    for peer, theirs in answers.items():
        # A list never changes, so one without this disk has an earlier one. And nobody is formed before every member
        # has a list, so a peer without one must have lost it.
        if (peer in lists and theirs.ids.get(me) != mine.ids[me]) or (theirs.formed and not has_list):
            raise DiskWasLost(f"peer {peer} knows another disk for this peer")
    if not has_list:  # step 1
        # Any list will do: each has this disk, as checked above.
        if lists:
            return DiskIds(next(iter(lists.values())).ids, formed=False)
        if len(answers) == len(members) - 1:
            their_ids = {peer: theirs.ids[peer] for peer, theirs in answers.items()}
            return DiskIds({**mine.ids, **their_ids}, formed=False)
        return mine
    # Step 2. A formed member proves that all have a list, even if some are down now.
    all_have_lists = len(lists) == len(members) - 1 or any(theirs.formed for theirs in lists.values())
    return DiskIds(mine.ids, formed=all_have_lists)


def refuse_if_called_by_unknown_member(state: CoreState, disk_ids: DiskIds, caller: PeerId) -> None:
    """Raise `DiskWasLost` if this peer has formed its group alone, and is called by a member that it has never added.
    No member is added without the only voter, so that was an earlier disk."""
    members = state.membership
    if (
        tuple(disk_ids.ids) == members.voting == (state.me,)
        and state.mode is VotingMode.VOTER
        and caller >= members.next_id
    ):
        raise DiskWasLost(f"its group has a peer {caller}, which this disk has never added")


STORE_DISK_IDS_STEP = durable_step_failpoints("form", "the disk ids of a new group are stored")

FORMATION_RETRY_S = 0.2
"""The pause before a forming peer asks the other members for their disk ids again, if the last round changed
nothing."""

FORMATION_REPLY_TIMEOUT_S = 1.0
"""How long a member may take to answer."""


class Formation:
    """The procedure by which a peer of a new group exchanges disk ids with the other members and becomes a voter.
    `ask(peer)` returns the fields of that member's answer, or raises `CallFailed`."""

    def __init__(self, node: Node, disk_ids: DiskIds, ask: Callable[[PeerId], Awaitable[list[Any]]]) -> None:
        self.disk_ids = disk_ids
        """The disk ids that this peer reports to other members. They are durable."""
        self.waits_for: tuple[PeerId, ...] = ()
        """The members that did not answer in the last round."""
        self._node = node
        self._ask = ask

    async def run(self) -> None:
        """Ask until this peer is a voter. Raises `DiskWasLost` if it must never be one."""
        state = self._node.core.state
        members = state.membership.peers
        while not self.disk_ids.formed:
            answers = await self._poll_members([peer for peer in members if peer != state.me])
            self.waits_for = tuple(peer for peer in members if peer != state.me and peer not in answers)
            disk_ids = disk_ids_after_answers(state.me, self.disk_ids, members, answers)
            if disk_ids.ids != self.disk_ids.ids:
                await self._save(disk_ids.ids)
            if disk_ids.formed:
                self._node.formed()
            if disk_ids == self.disk_ids:
                await trio.sleep(FORMATION_RETRY_S)
            self.disk_ids = disk_ids

    async def _save(self, ids: Mapping[PeerId, int]) -> None:
        saved = trio.Event()
        self._node.log.submit(lambda txn: write_disk_ids(txn, ids), lambda _: saved.set(), STORE_DISK_IDS_STEP)
        await saved.wait()

    async def _poll_members(self, others: Sequence[PeerId]) -> dict[PeerId, DiskIds]:
        """Ask all other members once. Returns the answers by peer."""
        answers: dict[PeerId, DiskIds] = {}

        async def one(peer: PeerId) -> None:
            try:
                disk_ids = decode_disk_ids(*checked_array(await self._ask(peer), 2))
            except CallFailed, CodecError:
                return
            if disk_ids.formed or peer in disk_ids.ids:
                answers[peer] = disk_ids

        async with trio.open_nursery() as nursery:
            for peer in others:
                nursery.start_soon(one, peer)
        return {peer: answers[peer] for peer in others if peer in answers}


# --- a lost disk -----------------------------------------------------------------------------------------------------


COMMIT_POLL_S = 0.01
"""How often a leader checks whether a change of its membership is committed."""


async def admit_replacement(node: Node, peer: PeerId, incarnation: int, limit_s: float) -> LogId | ReplacementRefused:
    """At the leader: have the group accept a replacement for `peer`, with a new incarnation. Returns the position up
    to which the replacement must recover.

    If it is cancelled or refused, the change may still be committed later. Then use another incarnation for the next
    try.
    """
    if not 0 < incarnation < INT_LIMIT:
        return ReplacementRefused(
            f"an incarnation is an integer from 1 to {INT_LIMIT - 1}, not {incarnation}", later=False
        )
    at = node.replace_member(peer, incarnation)
    if isinstance(at, ReplacementRefused):
        return at
    state = node.core.state
    with trio.move_on_after(limit_s):
        while isinstance(state.role, Leader) and state.term == at.term:
            if state.commit >= at.index:
                return at
            await trio.sleep(COMMIT_POLL_S)
        return ReplacementRefused("this peer no longer leads: ask the new leader")
    return ReplacementRefused(f"{NO_MAJORITY_WITHOUT_PEER_TEXT} {peer} has accepted it within {limit_s:g} s")
