"""The refusals of a shard move's steps that the controllers act on. Each function that builds one is next to the
function that recognizes it.

**The rule**: these texts are part of the protocol, and never change. A refusal carries only its text, and the
controllers of all releases match its suffix.
"""

from __future__ import annotations

from typing import Any

from shardkv.machine.shards import ShardRecord, State
from shardkv.wire.codes import Code, error
from shardkv.wire.replies import Reply, reason_of
from shardkv.wire.shard_copy import ShardSummary

_WRONG_IDENTITY_SUFFIX = "this is another group with that number"
_NEVER_HAD_SHARD_SUFFIX = "it is absent at num 0"
_COPY_DIFFERS_SUFFIX = "or their contents differ; the copy starts again"


def wrong_state_reply(step: str, shard: int, num: int, record: ShardRecord) -> list[Any]:
    """Make the reply to a step that the shard's record does not allow."""
    never_had_it = record.state is State.ABSENT and record.num == 0
    why = _NEVER_HAD_SHARD_SUFFIX if never_had_it else f"it is {record.state.name.lower()} at num {record.num}"
    return error(Code.REFUSED, f"{step} of shard {shard} at num {num}: {why}")


def wrong_identity_reply(missing: int | None = None) -> list[Any]:
    """Make the reply of a group that lacks the identity that the controllers expect, or the shard `missing`."""
    why = "" if missing is None else f"it does not hold shard {missing}: "
    return error(Code.REFUSED, why + _WRONG_IDENTITY_SUFFIX)


def is_data_lost_reply(reply: Reply) -> bool:
    """Return whether a refusal shows that the group has lost its disks: the source never had the shard, or the group is
    not the one that the controllers meant."""
    return reply.code is Code.REFUSED and reason_of(reply).endswith((_NEVER_HAD_SHARD_SUFFIX, _WRONG_IDENTITY_SUFFIX))


def copy_mismatch_reply(shard: int, staged: ShardSummary, wanted: ShardSummary) -> list[Any]:
    """Make the reply to an INSTALL whose summary is not that of the copy."""
    counts = f"{staged.rows} rows, {staged.sessions} sessions staged, not the source's {wanted.rows}, {wanted.sessions}"
    return error(Code.REFUSED, f"shard {shard}: {counts}, {_COPY_DIFFERS_SUFFIX}")


def is_copy_mismatch_reply(body: list[Any]) -> bool:
    """Return whether this reply is from `copy_mismatch_reply`."""
    return bool(body[0] == Code.REFUSED and body[1].endswith(_COPY_DIFFERS_SUFFIX))
