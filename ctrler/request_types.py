"""A named tuple for each request to the controllers, whose fields explain its arguments.

On the network, the arguments of a request are a CBOR array. The table `METHODS` in `shardkv.ctrler.methods` checks that
array and builds the tuple, and `shardkv.ctrler.service` answers it. A `ChangeRequest` waits in the leader's queue for
its turn. A `DirectRequest` does not wait, so it is also answered while a change runs.

To add a request, give it a number in `ControllerMethod`, a row in `METHODS`, and a tuple in one of the two unions at
the end of this module. mypy then reports the `match` in `service` or `leader_loop` that lacks its case.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardkv.peer.tokens import Grant

PeerAddressesByGid = Mapping[int, Mapping[str, str]]
"""The addresses of several groups, as {gid: {peer name: address}}."""


class RecoveryOrder(NamedTuple):
    """The instructions for a recovery."""

    lost: Sequence[int]
    """The groups whose shards must get new owners."""
    new_groups: PeerAddressesByGid
    """The groups that get the shards. If there are none, the remaining members get them."""
    highest: int
    """The highest configuration number in the copies to recover from. The new one will be higher."""
    held: Mapping[int, int]
    """The shards that need no copying, each with the surviving group that has its latest copy."""
    text: str
    """A description for readers of the history."""


class RecoveryRequest(NamedTuple):
    """The arguments of `shardkv recover`. They are stored, to tell a rerun from a conflicting recovery."""

    id: bytes
    """The request id of the recovery's change."""
    lost: tuple[int, ...]
    """The groups whose shards are to be recovered."""
    targets: tuple[int, ...]
    """The groups that the operator chose to get the shards, if any."""
    sources: tuple[tuple[bytes, str], ...]
    """The copies to recover from, such as backups, as (digest of the contents, name)."""
    empty: bool
    """Whether a shard that is in none of the copies is created empty (`--empty`)."""

    def is_same_recovery(self, other: RecoveryRequest) -> bool:
        """Return whether both requests ask for the same recovery. Their ids and the names of their copies may
        differ."""
        ours, theirs = (
            (request.lost, request.targets, list(dict(request.sources)), request.empty) for request in (self, other)
        )
        return ours == theirs

    def __str__(self) -> str:
        names = " and ".join([*(name for _, name in self.sources), *(["--empty"] if self.empty else [])])
        lost, targets = (" and ".join(map(str, gids)) for gids in (self.lost, self.targets))
        to = f" to group {targets}" if targets else ""
        return f"recovery of group {lost} from {names or 'the copies in running groups'}{to}"


# --- requests that wait in the queue of changes ----------------------------------------------------------------------


class Init(NamedTuple):
    """A request for the first configuration. It changes nothing if there is one already."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    groups: Mapping[int, Sequence[str]]
    """The groups that will own all shards, as {gid: addresses}."""


class Join(NamedTuple):
    """A request to add groups, and to rebalance the shards."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    groups: Mapping[int, Sequence[str]]
    """The new groups, as {gid: addresses}."""


class Leave(NamedTuple):
    """A request to remove groups, and to give their shards to the remaining ones."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    gids: Sequence[int]
    """The groups that leave."""


class MoveShard(NamedTuple):
    """A request to move one shard, without rebalancing the others (MOVE)."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    shard: int
    """The shard that moves."""
    gid: int
    """The group that gets the shard."""


class Upgrade(NamedTuple):
    """A request to raise the level of the controllers, and then of all groups.

    It makes no configuration, but waits in the queue, because the level must not rise while shards move.
    """

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    level: int
    """The feature level to which the cluster is to be raised."""


class RebuildConfig(NamedTuple):
    """A request for a rebuild (REBUILD; `shardkv.ctrler.rebuild`)."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    groups: PeerAddressesByGid
    """The groups that the operator knows of. The controllers also ask others that they learn of."""
    lost: Sequence[int]
    """The groups that the operator declares lost, for which the rebuild does not wait."""


class Recover(NamedTuple):
    """A request for the change of a recovery (`shardkv.ctrler.recovery`)."""

    request_id: bytes
    """The id that identifies repeats. An empty one matches none."""
    order: RecoveryOrder
    """The lost groups, and the groups that get their shards."""


# --- requests that are answered without waiting for a change ---------------------------------------------------------


class Query(NamedTuple):
    """A request for a configuration, and the addresses of its groups."""

    num: int | None
    """The configuration's number. None asks for the current configuration, and for the next one if a change is
    running."""


class GetStatus(NamedTuple):
    """A request for the progress of the running change and the cleanup, and for the waiting changes (STATUS)."""


class GetHistory(NamedTuple):
    """A request for past configurations, with the times at which they began and came into force (HISTORY)."""

    first: int
    """The number of the first configuration."""
    last: int | None
    """The number of the last one, or None for the current one."""


class GetRequestState(NamedTuple):
    """A request for the state of a change: whether it is waiting, running, done or cancelled (REQUEST)."""

    request_id: bytes
    """The id with which the client asked for the change."""


class CancelChange(NamedTuple):
    """A request to cancel a change that runs or waits (CANCEL). One that has ended stays as it is."""

    change: int | bytes
    """The change's number, or its request id."""
    accept_loss: bool
    """Whether a shard returns to its source even if its silent target may have served it. Writes there are then
    lost."""


class ForgetGroup(NamedTuple):
    """A request to stop the cleanup at a group that has left and is gone forever (FORGET)."""

    gid: int
    """The group that is gone."""


class ListTokens(NamedTuple):
    """A request for the name, verifier (hash) and role of each access token (TOKENS)."""


class GrantToken(NamedTuple):
    """A request to accept a new access token (GRANT)."""

    grant: Grant
    """The token's name, verifier and role. Its `made_ms` is 0 until the controller sets the time."""


class WithdrawToken(NamedTuple):
    """A request to refuse an access token from now on (WITHDRAW)."""

    name: str
    """The name under which the token was granted."""


class ReportAddresses(NamedTuple):
    """A peer's report of where peers of its group listen (REPORT)."""

    gid: int
    """The peer's group."""
    addresses: dict[str, str]
    """The addresses of some or all of its peers, by name."""


class ReportMembers(NamedTuple):
    """A leader's report of its group's addresses, and of the removed peers (MEMBERS)."""

    gid: int
    """The leader's group."""
    addresses: dict[str, str]
    """The addresses of some or all of its peers, by name."""
    members: Sequence[int]
    """The numbers of the group's current peers."""
    next_peer: int
    """The number of its next new peer. Lower ones outside `members` were removed, so their addresses are forgotten."""


class GetStanding(NamedTuple):
    """A peer's regular request for the epoch, the tokens, and whether its group is retired
    (`shardkv.peer.standing`)."""

    gid: int
    """The peer's group, 0 for a controller."""
    addresses: dict[str, str] | None
    """The peer's name and address, if its group has ever held shards. So new controllers learn of the cluster's
    past."""


class ListRepairs(NamedTuple):
    """A request for the repairs and the retired groups (REPAIRS)."""


class GetOverview(NamedTuple):
    """A request for the `shardkv.ctrler.api.Overview` (OVERVIEW)."""


class RetireGroups(NamedTuple):
    """A request to retire groups, the first step of a recovery (RETIRE; `shardkv.ctrler.recovery`)."""

    gids: Sequence[int]
    """The groups to retire."""
    arrived: frozenset[tuple[int, int]]
    """The finished moves into them, as (shard, num), from a surviving disk. A cancel does not undo these."""
    recovery: RecoveryRequest | None
    """The operator's request, or None at a level that stores none."""


class ForwardCommand(NamedTuple):
    """A request to forward a command of `shardkv recover` to a group, because only peers may install shards."""

    gid: int
    """The group that gets the command."""
    command: bytes
    """The encoded command, which lists the group's shards, or copies or installs one."""


ChangeRequest = Init | Join | Leave | MoveShard | Upgrade | RebuildConfig | Recover
"""The requests that the leader queues, and carries out one after another."""

DirectRequest = (
    Query
    | GetStatus
    | GetHistory
    | GetRequestState
    | CancelChange
    | ForgetGroup
    | ListTokens
    | GrantToken
    | WithdrawToken
    | ReportAddresses
    | ReportMembers
    | GetStanding
    | ListRepairs
    | GetOverview
    | RetireGroups
    | ForwardCommand
)
"""The requests that the leader answers without queueing them, also while a change runs."""
