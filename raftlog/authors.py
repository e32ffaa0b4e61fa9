"""Who has sent an operation: the values of `Operation.token`, which the log has from level 3 on.

A token of `shardkv token add` is named by its id (`shardkv.raftlog.net.access.token_id`). That is a hash of its
verifier, which each peer's directory has anyway. The directory holds nothing that is derived from the operator's token
or the cluster's secret, so these are named by a fixed word instead of an id.

**The rule**: only the leader says who has sent an operation, and no state machine learns it.
"""

from __future__ import annotations

from typing import Final

from shardkv.raftlog.machine import Operation, plain

ANONYMOUS_AUTHOR: Final = b""
"""A caller of a cluster without tokens."""
LEADER_AUTHOR: Final = b"self"
"""No caller: the leader itself made the operation, to expire keys or to carry out a change as the controller. Before
2.0.0, a controller wrote all records under this name, even those that a caller had asked for."""
PEER_AUTHOR: Final = b"peer"
"""A caller with the cluster's secret, such as a controller that moves a shard."""
OPERATOR_AUTHOR: Final = b"admin"
"""A caller with the operator's token."""


def operation_authored_by_leader(command: bytes) -> Operation:
    """Return an operation of the leader itself. It has no session."""
    operation = plain(command)
    operation.token = LEADER_AUTHOR
    return operation
