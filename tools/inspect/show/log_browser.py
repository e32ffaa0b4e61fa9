"""The log browser of the page: its data. `log_browser.html` beside this module has its layout and its script.

The data is compressed JSON, and the script puts it into the page only as text, so no key or value can become markup.
"""

from __future__ import annotations

import json
import zlib
from base64 import urlsafe_b64encode
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from shardkv.tools.cluster.files.claim import REMOVED
from shardkv.tools.common.page import Widget
from shardkv.tools.inspect.answers import Members
from shardkv.tools.inspect.ask.cluster_log import ALL_ENTRIES, ClusterLog
from shardkv.tools.inspect.ask.group_history import Fork, renewals_after
from shardkv.tools.inspect.ask.traces import PeerTrace
from shardkv.tools.inspect.configs import Configuration
from shardkv.tools.inspect.judge.timeline import Event
from shardkv.tools.inspect.words import PAGE_VALUE_BYTES, Row, ranges, safe

OPERATIONS_MAX = 100_000
"""The shard groups share this many operations, the newest ones. A transaction counts once for each of its keys."""
CHARS_MAX = 32 << 20
"""They also share this much JSON."""
TEXT_MAX = 1000
"""The words of an operation are cut after so many characters."""
STORY = {
    "leader": "election",
    "truncation": "truncation",
    "caught-up": "caught-up",
    **{kind: kind for kind in ("start", "stop", "crash", "error", "snapshot", "pause", "deposed", "request")},
}
"""The kinds of events that stand between the entries, and their names there."""
NOT_BY_KEY = "a filter by key does not find the key's expiries and moves; `shardkv inspect history` shows them"


def log_browser(
    traces: Sequence[PeerTrace], configs: Sequence[Configuration], events: Sequence[Event], hidden: Row
) -> tuple[Widget | None, dict[int, list[Fork]]]:
    """Return the browser, or None if no peer has a log, and the forks of each group.

    `hidden` are the options of `listing.log` that redact values, if any.
    """
    # The last index is 0 if a peer has never had an entry, like a single configuration server.
    logs = {trace.place: trace for trace in traces if trace.head.last.index}
    if not logs:
        return None, {}
    limits: list[str] = []
    log = ClusterLog(list(logs), None, {place: trace.name for place, trace in logs.items()}, limits.append)
    # Only the shard groups divide the budget. The controllers, group 0, get one more share, or all if they are alone.
    groups = len({trace.gid for trace in traces} - {0}) or 1
    rows = log.entries("page", ALL_ENTRIES | hidden | {"outcomes": True, "tail": OPERATIONS_MAX // groups}, _encoded)
    entries, counts = _newest(rows, CHARS_MAX // groups)
    limits += _omissions(log, counts)
    values = "are redacted: equal hashes mean equal values" if hidden else f"are cut after {PAGE_VALUE_BYTES:,} bytes"
    rest = {
        "limits": [*map(safe, [*limits, *log.limits]), f"values {values}", NOT_BY_KEY],
        "disks": [_disk(trace, traces) for trace in logs.values()],
        # The script places events between the entries by their time, and 0 means that it is unknown.
        "events": [_event(event) for event in events if event.kind in STORY and event.time_ms],
        # A configuration whose entry is not known to be committed may never have counted.
        "configs": [_config(config) for config in configs if config.committed],
    }
    packed = urlsafe_b64encode(zlib.compress(f"[{json.dumps(rest)},[{','.join(entries)}]]".encode())).decode()
    markup = Path(__file__).with_name("log_browser.html").read_text(encoding="utf-8")
    forks = {gid: list(history.forks(hidden)) for gid, history in log.histories.items()}
    return Widget("Log entries", markup.replace("PACKED_DATA", packed)), forks


def _omissions(log: ClusterLog, counts: Counter[int]) -> list[str]:
    """Return a sentence for each group with more entries than the page has, which are `counts`."""
    return [
        f"group {gid}: this page has the newest {counts[gid]:,} of {total:,} entries; `shardkv inspect log` lists all"
        for gid, total in sorted(log.totals.items())
        if total > counts[gid]
    ]


def _event(event: Event) -> list[object]:
    """Encode an event as the page's script reads it."""
    return [event.time_ms, event.gid, event.term, STORY[event.kind], safe(f"{event.peer} {event.text}")]


def _encoded(row: Row) -> Row:
    """Encode an entry as the page's script reads it."""
    fields = (row[name] for name in ("gid", "index", "term", "time_ms", "fate", "forked", "peers"))
    text = json.dumps([*fields, list(_operations(row))], separators=(",", ":"))
    return {"gid": row["gid"], "time_ms": row["time_ms"], "text": text}


def _newest(rows: Iterable[Row], chars: int) -> tuple[list[str], Counter[int]]:
    """Return the newest entries as JSON, at most `chars` characters for each group, and their number by group."""
    kept: dict[int, deque[tuple[int, str]]] = defaultdict(deque)
    sizes: Counter[int] = Counter()
    for number, row in enumerate(rows):
        gid, text = row["gid"], row["text"]
        kept[gid].append((number, text))
        sizes[gid] += len(text)
        while sizes[gid] > chars:
            sizes[gid] -= len(kept[gid].popleft()[1])
    ordered = sorted(one for some in kept.values() for one in some)
    return [text for _, text in ordered], Counter({gid: len(some) for gid, some in kept.items()})


def _operations(row: Row) -> Iterator[list[object]]:
    """Yield [text, author, session, shard, outcome, keys, values] for each operation.

    The outcome is null if it is not known.
    """
    # An entry without operations, such as a change of members, still needs a row in the list.
    if not row.get("operations"):
        yield [row["text"], "", "", None, "", [], None]
    for one in row.get("operations", ()):
        text = one["text"] if len(one["text"]) <= TEXT_MAX else f"{one['text'][:TEXT_MAX]}..."
        session, outcome = f"{one['client']}#{one['seq']}" if "client" in one else "", one.get("outcome") or {}
        keys = one["keys"] if "keys" in one else _keys_of_an_old_peer(one)
        yield [text, one.get("by", ""), session, one.get("shard"), outcome.get("text"), keys, outcome.get("values")]


def _keys_of_an_old_peer(part: Row) -> list[str]:
    """Collect an operation's keys from the form jsonl, in which a running peer of 0.6.0 answers."""
    inner = (one for name in ("checks", "steps", "otherwise") for one in part.get(name, ()))
    return [part["key"]] if "key" in part else sorted({key for one in inner for key in _keys_of_an_old_peer(one)})


def _disk(trace: PeerTrace, traces: Sequence[PeerTrace]) -> Row:
    """Describe a disk for the script.

    Disks with the same `log` can have the same entries. `members` are [from which index, voters].
    """
    head = trace.head
    changes = [
        (head.base.index, head.voters),
        *((one.index, one.voters) for one in trace.told if isinstance(one, Members)),
    ]
    return {
        "name": trace.name,
        # Only the directory's name shows that a peer was removed.
        "label": safe(Path(head.directory).name) if head.directory.endswith(REMOVED) else trace.name,
        "log": f"{head.gid}/{renewals_after(head, (other.head for other in traces))}",
        "base": head.base.index,
        "last": head.last.index,
        # A log that was never compacted has no voters at its base.
        "members": [[index, ranges(peer for peer, _ in voters)] for index, voters in sorted(changes) if voters],
    }


def _config(config: Configuration) -> Row:
    owners = {gid: ranges(shard for shard, its in enumerate(config.shards) if its == gid) for gid in set(config.shards)}
    return {
        "num": config.num,
        "posted": config.posted_ms,
        "from": config.in_force_ms,
        "finished": config.finished,
        "owners": [
            f"{f'group {gid}' if gid else 'no group'}: shards {shards}" for gid, shards in sorted(owners.items())
        ],
    }
