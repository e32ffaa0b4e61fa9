"""The text that records where a recovery took each shard from: `shardkv recover` writes it, the controllers store it,
`inspect lost` reads it.

    shards 0, 2 from server-1-0 up to entry 3:17; shard 4 from the backup of 2026-01-02 03:04:05 UTC

**The rule**: these words are on disk, so they never change. A part names at most 20 shards, and a long text is cut off.

`UnfinishedRecoveryRequest` is what `status` and `inspect` know about an unfinished recovery.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from shardkv.raftlog.types import LogId
from shardkv.tools.common.words import noun_for

if TYPE_CHECKING:
    from shardkv.ctrler.request_types import RecoveryRequest

NO_COPY_SOURCE_NAME = "no copy: they begin empty"
_FROM_WORD, _MORE_WORD, _MAX_NAMED_SHARDS = " from ", " more", 20
_SHARD_SOURCE_PATTERN = re.compile(
    r"shards? (?P<shards>[\d, ]+?)(?P<more> and \d+ more)? from "
    r"(?:server-(?P<gid>\d+)-\d+ up to entry (?P<term>\d+):(?P<index>\d+)"
    r"|the backup of (?P<time>[\d-]+ [\d:]+) UTC|(?P<empty>no copy))"
)


def surviving_peer_source_name(gid: int, peer: int, last: LogId) -> str:
    """Return the source name for the copy on a surviving peer whose log ends at `last`."""
    return f"server-{gid}-{peer} up to entry {last.term}:{last.index}"


def backup_source_name(began_ms: int) -> str:
    """Return the source name for a backup that began at the wall time `began_ms`. Callers may append more words."""
    return time.strftime("the backup of %Y-%m-%d %H:%M:%S UTC", time.gmtime(min(began_ms / 1000, 1e11)))


def format_shard_source(shards: Collection[int], source: str) -> str:
    """Say that these shards come from the source with this name."""
    more = f" and {len(shards) - _MAX_NAMED_SHARDS}{_MORE_WORD}" if len(shards) > _MAX_NAMED_SHARDS else ""
    return (
        f"{noun_for(len(shards), 'shard')} "
        f"{', '.join(map(str, sorted(shards)[:_MAX_NAMED_SHARDS]))}{more}{_FROM_WORD}{source}"
    )


class ShardOrigin(NamedTuple):
    """Where a recovered shard came from: the log of group `gid` up to `last`, the backup of the time `backup_ms`, or no
    copy (`is_empty`). If no field is set, the recovery's text does not say."""

    gid: int | None = None
    last: LogId | None = None
    backup_ms: int = 0
    is_empty: bool = False


def may_include_shard(text: str, shard: int) -> bool:
    """Return whether the recovery's `text` names `shard` as recovered from a survivor, a backup or no copy, or could
    include it in "and N more"."""
    return any(one["more"] or str(shard) in one["shards"].split(", ") for one in _SHARD_SOURCE_PATTERN.finditer(text))


def shards_recovered_from_lost_groups(text: str) -> list[int]:
    """Return the shards that the recovery's `text` names as coming from a survivor, a backup or no copy."""
    return [int(shard) for one in _SHARD_SOURCE_PATTERN.finditer(text) for shard in one["shards"].split(", ")]


def shards_from_live_groups(text: str) -> list[int]:
    """Return the shards that the recovery's `text` names as coming from a group that was still running."""
    parts = re.findall(r"shards? ([\d, ]+?)(?: and \d+ more)? from group ", text)
    return [int(shard) for one in parts for shard in one.split(", ")]


def parse_shard_origin(text: str, shard: int) -> ShardOrigin | None:
    """Return where `shard` came from according to the recovery's `text`, or None if the text shows that it was not
    recovered or came from a running group. If the text has "and N more", a shard that it does not name as coming from a
    survivor, a backup or no copy is assumed to be among those."""
    found = next((one for one in _SHARD_SOURCE_PATTERN.finditer(text) if str(shard) in one["shards"].split(", ")), None)
    if found is None:
        if _MORE_WORD + _FROM_WORD not in text:
            return None
        if text.count(_FROM_WORD) > 1 or (found := _SHARD_SOURCE_PATTERN.search(text)) is None:
            return ShardOrigin()
    if found["time"]:
        return ShardOrigin(backup_ms=int(datetime.fromisoformat(found["time"]).replace(tzinfo=UTC).timestamp() * 1000))
    if found["empty"]:
        return ShardOrigin(is_empty=True)
    return ShardOrigin(int(found["gid"]), LogId(int(found["term"]), int(found["index"])))


class UnfinishedRecoveryRequest(NamedTuple):
    """The stored request of an unfinished recovery, with its id in hex, and the number of its copies."""

    id: str
    text: str
    lost: Sequence[int]
    targets: Sequence[int]
    copies: int
    empty: bool

    @classmethod
    def of(cls, asked: RecoveryRequest) -> UnfinishedRecoveryRequest:
        """Summarize the request that the controllers have stored."""
        return cls(asked.id.hex(), str(asked), asked.lost, asked.targets, len(asked.sources), asked.empty)
