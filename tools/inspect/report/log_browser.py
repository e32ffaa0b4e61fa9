"""The data for the log browser on the HTML page. Its markup, style and script are in the files of the same name beside
this module.

The data is compressed JSON, and the script puts it into the page only as text, so no key or value can become markup.
"""

from __future__ import annotations

import json
import zlib
from base64 import urlsafe_b64encode
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from shardkv.shell import command
from shardkv.tools.cluster.files.claim import REMOVED_PEER_SUFFIX
from shardkv.tools.common.page import HtmlBlock
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.cluster.group_history import count_later_controller_renewals
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.json_lines import MembersChanged
from shardkv.tools.inspect.report.log_excerpt import Excerpt
from shardkv.tools.inspect.report.timeline_page import group_headings
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_ranges
from shardkv.tools.inspect.timeline.merge_events import Event

BROWSER_EVENT_NAMES = {
    "leader": "election",
    "truncation": "truncation",
    "caught-up": "caught-up",
    "step-down": "step-down",
    "journal": "journal",
    **{kind: kind for kind in ("start", "stop", "crash", "error", "snapshot", "pause", "deposed", "request")},
}
"""The kinds of timeline events that the log browser shows between log entries, each mapped to the name that its script
uses."""
KEY_FILTER_LIMIT_NOTE = (
    "a filter by key does not find the key's expiries and moves; `shardkv inspect history` shows them"
)


def log_browser(
    excerpt: Excerpt,
    traces: Sequence[PeerTrace],
    configs: Sequence[Configuration],
    events: Sequence[Event],
    incidents: Sequence[Incident],
    paths: Sequence[Path],
    hide: Callable[[str], str],
) -> HtmlBlock | None:
    """Build the log browser widget for the HTML page, or return None if no peer has a log. `paths` are the directories
    to put into suggested commands. `hide` removes secrets from the data, before that is compressed."""
    logs = [trace for trace in traces if trace.head.last.index]
    if not logs:
        return None
    left_out = excerpt.total - len(excerpt.entries)
    partial = (
        f"{left_out:,} older entries are not listed or searched. `{command('shardkv inspect log', *paths)}` has all."
    )
    has_controllers = not any(trace.head.has_custom_machine for trace in traces)
    rest = {
        "limits": [*map(escape_unprintable, dict.fromkeys(excerpt.limits)), KEY_FILTER_LIMIT_NOTE],
        "partial": partial if left_out > 0 else "",
        "names": {gid: group_headings(traces)(gid) for gid in {0, *(trace.gid for trace in traces)}},
        "disks": [_encode_disk(trace, traces) for trace in logs],
        "events": [*_encode_events(events), *_incident_markers(incidents)],
        # A configuration whose entry is not known to be committed may never have counted.
        "configs": [_encode_config(config) for config in configs if config.committed] if has_controllers else None,
    }
    text = hide(f"[{json.dumps(rest)},[{','.join(excerpt.entries)}]]")
    packed = urlsafe_b64encode(zlib.compress(text.encode())).decode()
    style, markup, script = (Path(__file__).with_suffix(end).read_text("utf-8") for end in (".css", ".html", ".js"))
    data = f'<script id="packed" type="text/plain">{packed}</script>'
    return HtmlBlock("Log", f'<style>{style}</style>{markup}{data}<script type="module">{script}</script>')


def _encode_events(events: Sequence[Event]) -> Iterator[list[object]]:
    """Yield the events as rows for the page's script. Identical events of several peers at the same time are merged
    into one row."""
    peers: dict[tuple[int, int, int, str, str], list[str]] = defaultdict(list)
    for event in events:
        # The script places events between the entries by their time, and 0 means that it is unknown.
        if event.kind in BROWSER_EVENT_NAMES and event.time_ms:
            text = f"records: {event.text}" if event.kind == "journal" else event.text
            if event.kind == "crash" and event.is_interval:  # the row is placed at a time at which the peer still ran
                text = f"is last seen here; it {text}"
            peers[event.time_ms, event.gid, event.term, BROWSER_EVENT_NAMES[event.kind], text].append(event.peer)
    for (*fields, text), names in peers.items():
        who = names[0] if len(names) == 1 else f"each of {', '.join(sorted(names))}"
        yield [*fields, escape_unprintable(f"{who} {text}")]


def _incident_markers(incidents: Sequence[Incident]) -> Iterator[list[object]]:
    """Yield marker rows, in the format of `_encode_events`, for the start of each incident that has a time and a group.
    Its end is marked too if it lasted some time, is over, and is not a mass write."""
    for rank, one in enumerate(incidents, 1):
        if one.since_ms and one.groups:
            yield [one.since_ms, one.groups[0], 0, "incident", f"Incident {rank}: {one.title}"]
            if one.until_ms and one.until_ms > one.since_ms and not one.ongoing and not one.keys:
                yield [one.until_ms, one.groups[0], 0, "incident", f"End of incident {rank}"]


def _encode_disk(trace: PeerTrace, traces: Sequence[PeerTrace]) -> Row:
    """Describe the disk of `trace` for the page's script.

    Disks with the same `log` value belong to the same history, so they can share entries. `members` lists [first index,
    voters] for each membership.
    """
    head = trace.head
    changes = [
        (head.base.index, head.voters),
        *((one.index, one.voters) for one in trace.entry_events if isinstance(one, MembersChanged)),
    ]
    return {
        "name": trace.name,
        # Only the directory's name shows that a peer was removed.
        "label": escape_unprintable(Path(head.directory).name)
        if head.directory.endswith(REMOVED_PEER_SUFFIX)
        else trace.name,
        "log": f"{head.gid}/{count_later_controller_renewals(head, (other.head for other in traces))}",
        "base": head.base.index,
        "last": head.last.index,
        # A log that was never compacted has no voters at its base.
        "members": [[index, format_ranges(peer for peer, _ in voters)] for index, voters in sorted(changes) if voters],
    }


def _encode_config(config: Configuration) -> Row:
    owners = {
        gid: format_ranges(shard for shard, its in enumerate(config.shards) if its == gid) for gid in set(config.shards)
    }
    return {
        "num": config.num,
        "posted": config.posted_ms,
        "from": config.in_force_ms,
        "finished": config.finished,
        "owners": [
            f"{f'group {gid}' if gid else 'no group'}: shards {shards}" for gid, shards in sorted(owners.items())
        ],
    }
