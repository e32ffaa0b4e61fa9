"""`shardkv top`: a dashboard of a running cluster.

It takes a `Sample` of the cluster at a fixed interval. Each screen update shows a `Frame`: the latest sample, with
rates since the previous sample.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from shardkv.errors import KvError
from shardkv.raftlog.net.base import NetworkError
from shardkv.tools.cli.change_progress import moving_shard_lines
from shardkv.tools.cli.common import (
    dir_option,
    json_option,
    one_line_errors,
    print_json,
    refuse_copied_folder,
    run_async_or_fail,
)
from shardkv.tools.cli.streams import rich_console
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import PeerRow, display_state
from shardkv.tools.cluster.remote.running import open_cluster
from shardkv.tools.common.failure import warn

if TYPE_CHECKING:
    from rich.console import Group
    from rich.text import Text


CONTROLLER_STATUS_TIMEOUT_S = 0.5
"""The timeout for asking the controllers about a running change. The cluster is still shown if they have no
majority."""

COPIED_STATUS_FIELDS = (
    "name",
    "gid",
    "peer",
    "state",
    "role",
    "term",
    "log_bytes",
    "pending_bytes",
    "map_used_bytes",
    "no_space",
    "boot",
)
"""The fields of a peer's status that are copied unchanged into a `Frame`."""


@dataclass(frozen=True, slots=True)
class Sample:
    """A cluster at one moment. `at` is in seconds of Trio's clock. `peers` are the rows of `LocalCluster.status`.
    `change` is the status of the controllers, None if they do not answer or are a kvsrv."""

    at: float
    peers: list[PeerRow]
    change: dict[str, Any] | None


@dataclass(frozen=True, slots=True)
class Frame:
    """The data for one screen of the dashboard.

    For each peer it has its status, `commit`, `applied`, `behind` (how many committed entries it has not applied),
    `entries_per_s` and `requests_per_s`. The rates are None if the peer did not answer in the previous sample, or has
    restarted since. For each group it has the leader's name, `entries_per_s` and the shards.
    """

    peers: list[dict[str, Any]]
    groups: list[dict[str, Any]]
    change: dict[str, Any] | None = field(default=None)
    refused: dict[str, str] = field(default_factory=dict)
    """The reason for each refused handshake, keyed by the peer's name."""

    def as_json(self) -> dict[str, Any]:
        """Return the frame as an object for `--json`."""
        return {"peers": self.peers, "groups": self.groups, "change": self.change}


async def take_sample(cluster: LocalCluster) -> Sample:
    """Query the status of all peers and of the controllers concurrently, and return it as a `Sample`."""
    found: list[Any] = [None, None]

    async def peers() -> None:
        found[0] = await cluster.status()

    async def change() -> None:
        async with open_cluster(cluster.manifest) as remote:
            with suppress(KvError, NetworkError):
                found[1] = await remote.controllers.status(deadline_s=CONTROLLER_STATUS_TIMEOUT_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers)
        if cluster.manifest.store == "kvraft":
            nursery.start_soon(change)
    return Sample(trio.current_time(), found[0], found[1])


def build_frame(before: Sample | None, now: Sample) -> Frame:
    """Build the `Frame` for the sample `now`. Its rates are measured since `before`, which must be a sample of the same
    cluster, or None."""
    old = {row["name"]: row for row in before.peers} if before is not None else {}
    seconds = now.at - before.at if before is not None else 0.0
    committed: dict[int, int] = {}
    for row in now.peers:
        committed[row["gid"]] = max(committed.get(row["gid"], 0), row["commit"] if "role" in row else 0)
    peers = [_peer_summary(row, old.get(row["name"]), seconds, committed[row["gid"]]) for row in now.peers]
    gids = sorted({row["gid"] for row in now.peers})
    shown = {peer["name"]: peer for peer in peers}
    groups = [_group_summary(gid, [row for row in now.peers if row["gid"] == gid], shown) for gid in gids]
    refused = {row["name"]: str(row["denied"]) for row in now.peers if display_state(row) == "refused"}
    return Frame(peers, groups, now.change, refused)


def _peer_summary(row: PeerRow, old: PeerRow | None, seconds: float, committed: int) -> dict[str, Any]:
    shown = {name: row.get(name) for name in COPIED_STATUS_FIELDS}
    if "role" not in row:
        return {**shown, "commit": None, "applied": None, "behind": None, "entries_per_s": None, "requests_per_s": None}
    known = old if old is not None and "role" in old and old["boot"] == row["boot"] and seconds > 0 else None
    applied = row["applied"][1]
    return {
        **shown,
        "commit": row["commit"],
        "applied": applied,
        "behind": max(0, committed - applied),
        "entries_per_s": None if known is None else (applied - known["applied"][1]) / seconds,
        "requests_per_s": None if known is None else (row["requests_sent"] - known["requests_sent"]) / seconds,
    }


def _group_summary(gid: int, rows: list[PeerRow], shown: dict[str, dict[str, Any]]) -> dict[str, Any]:
    leaders = [row for row in rows if "role" in row and row["role"] == "leader"]
    leader = max(leaders, key=lambda row: row["term"], default=None)
    table = leader["shards"] if leader is not None else []
    return {
        "gid": gid,
        "leader": leader["name"] if leader is not None else None,
        "up": sum(row["state"] == "running" for row in rows),
        "peers": len(rows),
        "entries_per_s": shown[leader["name"]]["entries_per_s"] if leader is not None else None,
        "shards": [[shard, state] for shard, state, *_ in table],
    }


STYLE_BY_ROLE = {"leader": "bold green", "candidate": "yellow", "pre_candidate": "yellow", "follower": ""}
STYLE_BY_PEER_STATE = {"running": "", "paused": "yellow", "silent": "bold red", "dead": "bold red", "removed": "dim"}


@click.command()
@click.option("--every", default=1.0, show_default=True, type=click.FloatRange(0.1, 3600), metavar="SECONDS")
@click.option(
    "--count", type=click.IntRange(1), help="Exit after this many frames.  [default: until Ctrl-C; 1 in a pipe]"
)
@dir_option
@json_option
def top(every: float, count: int | None, folder: Path, as_json: bool) -> None:
    """Show the running cluster as a dashboard: roles, terms, positions, rates, shards and the running change.

    \b
    Example: shardkv top --every 0.5
    --json: one object per frame: peers [{name gid peer state role term log_bytes pending_bytes map_used_bytes no_space boot
    commit applied behind entries_per_s requests_per_s}], groups [{gid leader up peers entries_per_s shards [[shard,
    state]]}], change {current next cleaned trouble steps} or null. The rates are since the frame before.
    """

    watched = sys.stdout.isatty() and not as_json
    live = watched and os.environ.get("TERM") != "dumb"  # such a terminal gets one frame below the other
    with one_line_errors():
        cluster = LocalCluster(folder)
        cluster.manifest  # noqa: B018  # raises when there is no cluster
    refuse_copied_folder(folder, only_calls=True)
    try:
        run_async_or_fail(lambda: _run_dashboard(cluster, every, count if watched or count else 1, as_json, live))
    except KeyboardInterrupt:
        sys.exit(0)  # the normal way to end it


async def _run_dashboard(cluster: Any, every: float, count: int | None, as_json: bool, live: bool) -> None:
    from contextlib import nullcontext

    import trio
    from rich.live import Live

    console = rich_console(sys.stdout)
    shown = 0
    before = await take_sample(cluster)
    with Live(console=console, auto_refresh=False, screen=True) if live else nullcontext() as screen:
        while count is None or shown < count:
            await trio.sleep(every)
            now = await take_sample(cluster)
            found = build_frame(before, now)
            before, shown = now, shown + 1
            if as_json:
                print_json(found.as_json())
                for name, why in found.refused.items():
                    warn(f"{name}: {why}")
            elif screen is not None:
                screen.update(render_frame(found), refresh=True)
            else:
                console.print(render_frame(found))


def render_frame(found: Frame) -> Group:
    """Render the frame `found` for the terminal: a table of the peers, a line for each group, and the running
    change."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for name in ("peer", "state", "role"):
        table.add_column(name, no_wrap=True)
    for name in ("term", "applied", "behind", "entries/s", "calls/s", "log", "boot"):
        table.add_column(name, justify="right", no_wrap=True)
    gid = None
    for peer in found.peers:
        if gid not in (None, peer["gid"]):
            table.add_row()
        gid = peer["gid"]
        if peer["no_space"]:
            state = "no space"
        elif peer["name"] in found.refused:
            state = "refused"
        else:
            state = peer["state"]
        table.add_row(
            peer["name"],
            Text(state, "bold red" if peer["no_space"] else STYLE_BY_PEER_STATE.get(peer["state"], "")),
            Text(peer["role"] or "", STYLE_BY_ROLE.get(peer["role"] or "", "")),
            *(_format_number(peer[key]) for key in ("term", "applied", "behind", "entries_per_s", "requests_per_s")),
            _format_size(peer["log_bytes"]),
            _format_number(peer["boot"]),
        )
    unseen = Counter(peer["gid"] for peer in found.peers if peer["name"] in found.refused)
    groups = [_group_line(group, unseen[group["gid"]]) for group in found.groups]
    refusals = [Text(f"{name}: {why}", "bold red") for name, why in found.refused.items()]
    return Group(table, Text(), *groups, *_config_change_lines(found.change), *refusals)


def _group_line(group: dict[str, Any], refused: int) -> Text:
    from rich.text import Text

    # Controllers have one shard. A user's own state machine is in group 0 too, and has none.
    what = "controllers" if group["gid"] == 0 and (group["shards"] or not group["leader"]) else f"group {group['gid']}"
    line = Text(f"{what:<12} {group['up']}/{group['peers']} up, ")
    if refused and not group["leader"]:
        return line.append(f"{refused} refused: not checked", "bold red")
    line.append(f"led by {group['leader']}" if group["leader"] else "no leader", "" if group["leader"] else "bold red")
    if group["entries_per_s"] is not None:
        line.append(f", {group['entries_per_s']:.0f} entries/s")
    served = [str(shard) for shard, state in group["shards"] if state == "serving"]
    other = [f"{shard} {state}" for shard, state in group["shards"] if state in ("frozen", "staging")]
    if group["gid"]:
        line.append(f"; serves {' '.join(served) or 'no shard'}")
    if other:
        line.append(f"; {', '.join(other)}", "yellow")
    return line


def _config_change_lines(change: dict[str, Any] | None) -> list[Text]:
    from rich.text import Text

    if change is None:
        return []
    if change["next"] <= change["current"]:
        return [Text(f"configuration {change['current']}, no change runs")]
    lines = [Text(f"configuration {change['current']}, changing to {change['next']}", "yellow")]
    lines += map(Text, moving_shard_lines(change))
    if change["trouble"]:
        lines.append(Text(f"  trouble: {change['trouble']}", "bold red"))
    return lines


def _format_number(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}"


def _format_size(value: float | None) -> str:
    if value is None:
        return ""
    value = float(f"{value:.3g}")  # round first, or 999.9 would be shown as 1e+03
    for unit in ("", "k", "M"):
        if value < 1000:
            return f"{value:.3g}{unit}"
        value /= 1000
    return f"{value:.3g}G"
