"""Each request to the controllers has a named tuple here, whose fields say what its arguments mean.

On the network, the arguments of a request are a CBOR array. The table `METHODS` in `shardkv.ctrler.api` checks that array
and builds the tuple, and `shardkv.ctrler.service` answers it. A `ChangeRequest` waits in the leader's queue for its turn.
A `DirectRequest` does not wait, so it is also answered while a change runs.

To add a request, give it a number in `Control`, a row in `METHODS`, and a tuple in one of the two unions at the end of this
module. mypy then reports the `match` in the service that lacks its case.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardkv.peer.tokens import Grant

Addresses = Mapping[int, Mapping[str, str]]
"""This type says where the peers of several groups listen, as {group number: {peer name: address}}."""


class RecoveryOrder(NamedTuple):
    """A recovery order tells the controllers how to give the shards of lost groups to other groups."""

    lost: Sequence[int]
    """These are the numbers of the groups whose shards must get new owners."""
    new_groups: Addresses
    """These groups get the shards. If there are none, the remaining groups of the configuration get them."""
    highest: int
    """This is the highest configuration number in the copies from which the shards are recovered. The number of the new
    configuration will be higher."""
    held: Mapping[int, int]
    """This maps a shard to a surviving group that already has its latest copy. Such a shard need not be copied."""
    text: str
    """This text describes the recovery to people who read the history of configurations."""


class RecoveryRequest(NamedTuple):
    """A recovery request records what an operator gave to `shardkv recover`. The controllers store it, so that they can tell
    a rerun of the same command from a conflicting recovery of the same groups."""

    id: bytes
    """This is the request id with which the command asks for the change of the configuration."""
    lost: tuple[int, ...]
    """These are the numbers of the groups whose shards are to be recovered."""
    targets: tuple[int, ...]
    """These are the groups that the operator chose to get the shards. It is empty if the operator chose none."""
    sources: tuple[tuple[bytes, str], ...]
    """The shards are recovered from these copies, such as backups. Each is a pair: a digest of its contents, and its name."""
    empty: bool
    """If this is true, a shard that is in none of the copies is created empty (`--empty`)."""

    def same(self, other: RecoveryRequest) -> bool:
        """Return whether both requests ask for the same recovery. Their ids and the names of their copies may differ."""
        ours, theirs = (
            (request.lost, request.targets, list(dict(request.sources)), request.empty) for request in (self, other)
        )
        return ours == theirs

    def __str__(self) -> str:
        names = " and ".join([*(name for _, name in self.sources), *(["--empty"] if self.empty else [])])
        lost, targets = (" and ".join(map(str, gids)) for gids in (self.lost, self.targets))
        return f"recovery of group {lost} from {names}" + (f" to group {targets}" if targets else "")


# --- requests that wait in the queue of changes ----------------------------------------------------------------------


class Init(NamedTuple):
    """INIT asks for the cluster's first configuration. It changes nothing if there is a configuration already."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    groups: Mapping[int, Sequence[str]]
    """These groups will own all shards. Each group number maps to the addresses of the group's peers."""


class Join(NamedTuple):
    """JOIN asks to add groups to the configuration, and to rebalance the shards."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    groups: Mapping[int, Sequence[str]]
    """These are the new groups. Each group number maps to the addresses of the group's peers."""


class Leave(NamedTuple):
    """LEAVE asks to remove groups from the configuration, and to give their shards to the remaining groups."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    gids: Sequence[int]
    """These are the numbers of the groups that leave."""


class MoveShard(NamedTuple):
    """MOVE asks to give one shard to a certain group, without rebalancing the other shards."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    shard: int
    """This is the number of the shard that moves."""
    gid: int
    """This is the number of the group that gets the shard."""


class Upgrade(NamedTuple):
    """UPGRADE asks to raise the feature level of the controllers, and then of all groups. The feature level is the
    version of the rules by which peers apply their Raft logs. The request makes no new configuration, but it waits in the
    same queue as joins, leaves and moves, because the level must not rise while shards move."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    level: int
    """This is the feature level that the cluster shall have: the version of the rules by which peers apply their logs."""


class RebuildConfig(NamedTuple):
    """REBUILD asks controllers that have lost their data to reconstruct the configuration from the shards that the groups
    hold (`shardkv.ctrler.rebuild`)."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    groups: Addresses
    """These are the groups that the operator knows of. The controllers also ask other groups that they learn of."""
    lost: Sequence[int]
    """The operator says that these groups are lost, so the rebuild does not wait for their answers."""


class Recover(NamedTuple):
    """RECOVER asks for a configuration in which other groups own the shards of lost groups (`shardkv.ctrler.recovery`)."""

    request_id: bytes
    """The client chooses this random id, by which the controllers recognize a repeat. An empty id matches no repeat."""
    order: RecoveryOrder
    """The order says which groups are lost, and which groups get their shards."""


# --- requests that are answered without waiting for a change ---------------------------------------------------------


class Query(NamedTuple):
    """QUERY asks for a configuration, and for the addresses of its groups."""

    num: int | None
    """This is the number of the configuration. None asks for the current one, and for the next one if a change runs."""


class GetStatus(NamedTuple):
    """STATUS asks how far the running change and the cleanup are, and which changes wait. It has no arguments."""


class GetHistory(NamedTuple):
    """HISTORY asks for a range of past configurations, with the times at which they began and came into force."""

    first: int
    """This is the number of the first configuration to return."""
    last: int | None
    """This is the number of the last configuration to return. None means the current one."""


class GetRequestState(NamedTuple):
    """REQUEST asks whether an earlier request for a change still waits, runs, is done or was cancelled."""

    request_id: bytes
    """This is the id with which the client asked for the change."""


class CancelChange(NamedTuple):
    """CANCEL asks to cancel a change that runs or waits. A change that has ended stays as it is."""

    change: int | bytes
    """This names the change to cancel: by the number of its configuration (an int), or by its request id (bytes)."""
    accept_loss: bool
    """If this is true, a shard returns to its old group even if its new group is unreachable and may have served it. Any
    writes that the new group accepted are then lost."""


class ForgetGroup(NamedTuple):
    """FORGET tells the controllers that a group which has left is gone forever, so they stop trying to delete its shards."""

    gid: int
    """This is the number of the group that is gone."""


class ListTokens(NamedTuple):
    """A TOKENS request asks the controllers which access tokens the cluster accepts. The reply has each token's name, its
    verifier (a hash of the token) and its role, which says what its holder may do. The request has no arguments."""


class GrantToken(NamedTuple):
    """GRANT asks the cluster to accept a new access token."""

    grant: Grant
    """This holds the token's name, verifier (its hash) and role. Its `made_ms` is 0 until the controller sets the time."""


class WithdrawToken(NamedTuple):
    """WITHDRAW asks the cluster to refuse an access token from now on."""

    name: str
    """This is the name under which the token was granted."""


class ReportAddresses(NamedTuple):
    """With REPORT, a peer tells the controllers where peers of its group listen."""

    gid: int
    """This is the number of the group whose addresses are reported."""
    addresses: dict[str, str]
    """This maps peer names to addresses. It may leave out some of the group's peers."""


class ReportMembers(NamedTuple):
    """With MEMBERS, a group's leader reports its peers' addresses, and also which peers were removed from the group."""

    gid: int
    """This is the number of the group whose members are reported."""
    addresses: dict[str, str]
    """This maps peer names to addresses. It may leave out some of the group's peers."""
    members: Sequence[int]
    """These are the numbers of the peers that belong to the group now."""
    next_peer: int
    """This is the number that the group's next new peer will get. A peer with a lower number that is not in `members` was
    removed, so the controllers forget its address."""


class GetStanding(NamedTuple):
    """Every peer regularly sends a STANDING request to the controllers, to learn of news that concerns it
    (`shardkv.peer.standing`). The reply says which access tokens are valid, and whether the peer's group was given up
    forever. It also has the controllers' epoch, a generation number that rises when lost controllers are replaced."""

    gid: int
    """This is the number of the asking peer's group. It is 0 if the peer is a controller."""
    addresses: dict[str, str] | None
    """A peer gives its name and address here if its group has ever held shards; otherwise this is None. From this,
    controllers that have lost their data learn that the cluster is not new."""


class ListRepairs(NamedTuple):
    """A REPAIRS request asks the controllers what was done after disasters. The reply lists each rebuild of lost
    controllers and each recovery of the shards of lost groups, and the groups that were given up forever. The request has
    no arguments."""


class GetOverview(NamedTuple):
    """An OVERVIEW request asks the controllers for the groups' addresses, and for unfinished work such as the restore of
    a backup. It has no arguments, and `shardkv.ctrler.api.Overview` describes the reply."""


class RetireGroups(NamedTuple):
    """A RETIRE request tells the controllers to give up lost groups forever, so that nothing waits for them any more. It
    is the first step of a recovery, which gives their shards to other groups (`shardkv.ctrler.recovery`)."""

    gids: Sequence[int]
    """These are the numbers of the groups to give up."""
    arrived: frozenset[tuple[int, int]]
    """These moves into the lost groups had finished, as the disk of a surviving peer shows. Each is a pair of a shard and
    the number of its change. A cancel does not return such a shard to its old group."""
    recovery: RecoveryRequest | None
    """This says what the operator asked of `shardkv recover`. It is None if the command is of an earlier release."""


class PassOn(NamedTuple):
    """PASS_ON asks the controller to forward a command of `shardkv recover` to a group. Only peers may install shards, so the
    operator's program cannot send such a command itself."""

    gid: int
    """This is the number of the group that gets the command."""
    command: bytes
    """This is the encoded command, which lists the group's shards, or copies or installs one shard."""


ChangeRequest = Init | Join | Leave | MoveShard | Upgrade | RebuildConfig | Recover
"""The leading controller queues these requests, and carries them out one after another."""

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
    | PassOn
)
"""The leading controller answers these requests without queueing them, also while a change runs."""
