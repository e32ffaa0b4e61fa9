"""`shardkv demo`."""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.tools.cli.common import json_option, put_out, put_table, run, told_to_end
from shardkv.tools.common.failure import NEGATIVE, fail

if TYPE_CHECKING:
    from shardkv.tools.demos.demo import DemoResult

PUBLISHED = {3: ("32.4", "9007"), 5: ("51.2", "9580")}
"""The seconds and requests that the write-up has published (docs/testing/demo.md), by the number of controllers."""


@click.command()
@click.option(
    "--peers", type=click.Choice(["3", "5", "7"]), help="The number of controllers.  [default: first 3, then 5]"
)
@click.option(
    "--store",
    type=click.Choice(["kvraft", "kvsrv"]),
    default="kvraft",
    show_default=True,
    help="The configuration is kept by a Raft group (kvraft), or by one server (kvsrv).",
)
@click.option("--down", type=click.Choice(["follower", "leader"]), default="follower", show_default=True)
@click.option("--lease-reads", is_flag=True, help="Serve reads under a leader lease, without a quorum round trip.")
@click.option("--keep", is_flag=True, help="Keep the directory even if the run passed.")
@click.option(
    "--html",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the run as an HTML page. Then the default is 3 controllers.",
)
@json_option
def demo(
    peers: str | None, store: str, down: str, lease_reads: bool, keep: bool, html: Path | None, as_json: bool
) -> None:
    """Kill a controller (kill -9), and watch its group stay available and the peer recover from its own disk.

    The scenario TestRaftPeerDown5D on real processes and real disks, in a temporary directory.

    \b
    Example: shardkv demo --peers 3 --down leader
    --json: one object per run: passed peers store down lease_reads seconds rpcs (from the beginning of the test, as published
    figures are) ready_seconds ready_rpcs (from when every group has a leader) ops query_seconds recovered startup_seconds
    recovery_seconds total_seconds killed recovered_config snapshot_index replayed_entries (what was on the disk of the killed
    peer) findings error. Exit code 1 if a run did not pass.
    """
    if store == "kvsrv" and peers is not None:
        fail("--peers needs --store kvraft: a kvsrv is a single server", 2)
    told_to_end()
    counts = [1] if store == "kvsrv" else [int(peers)] if peers else [3] if html else [3, 5]
    outcomes = [_one(count, store, down, lease_reads, keep, html, as_json) for count in counts]
    if not as_json:
        _table(outcomes)
    sys.exit(0 if all(outcome.passed for outcome in outcomes) else NEGATIVE)


def _one(
    peers: int, store: str, down: str, lease_reads: bool, keep: bool, html: Path | None, as_json: bool
) -> DemoResult:
    from shardkv.tools.demos.demo import run_demo, write_page

    folder = Path(tempfile.mkdtemp(prefix="shardkv-demo-"))
    quiet = as_json or not sys.stdout.isatty()
    told: list[tuple[int, str]] = []

    def tell(line: str) -> None:
        told.append((time.time_ns() // 1_000_000, line))
        if not quiet:
            click.echo(f"  {line}")

    if not as_json:
        click.echo(f"Test (5D): Config with one peer down, {down} of {peers} {store} (real processes, real disks)...")
    how: dict[str, Any] = {"peers": peers, "store": store, "down": down, "lease_reads": lease_reads, "tell": tell}
    try:
        outcome = run(lambda: run_demo(folder / "cluster", **how))
    except KeyboardInterrupt:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    if html is not None:
        try:
            problems = [*filter(None, [outcome.error]), *outcome.findings]
            write_page(
                html, folder / "cluster", told, [] if outcome.passed else problems or ["the peer did not recover"]
            )
        except OSError as error:
            outcome.findings.append(f"{html} cannot be written: {error.strerror}")
            outcome.passed = False
    if outcome.passed and not keep:
        shutil.rmtree(folder, ignore_errors=True)
    if as_json:
        put_out({k: round(v, 4) if isinstance(v, float) else v for k, v in asdict(outcome).items()})
    else:
        word = "... Passed --" if outcome.passed else "... FAILED --"
        times = f"time {outcome.seconds:4.1f}s #peers {peers} #RPCs {outcome.rpcs:5d} #Ops {outcome.ops:4d}"
        click.echo(f"  {word}  {times}")
    for problem in [outcome.error, *outcome.findings]:
        if problem:
            click.echo(f"shardkv demo: {problem}", err=True)
    if not outcome.passed:
        click.echo(f"shardkv demo: the directories are kept in {folder}", err=True)
    return outcome


def _table(outcomes: list[DemoResult]) -> None:
    """What each run has measured, beside the published figures."""
    from rich.table import Table

    table = Table("peers", "", "s", "requests", "s from ready", "requests")
    for outcome in outcomes:
        clocks = [(outcome.seconds, outcome.rpcs), (outcome.ready_seconds, outcome.ready_rpcs)]
        figures = [text if rpcs else "-" for seconds, rpcs in clocks for text in (f"{seconds:.2f}", str(rpcs))]
        down = "server" if outcome.store == "kvsrv" else outcome.down
        table.add_row(str(outcome.peers), f"this run, {down} down" if outcome.passed else "this run, FAILED", *figures)
        if outcome.peers in PUBLISHED:
            table.add_row("", "the write-up, published", *PUBLISHED[outcome.peers], "-", "-")
        table.add_section()
    put_table(table)
    click.echo("s: from the beginning of the test, set-up included; from ready: from when every group has a leader")
    if any(outcome.peers in PUBLISHED for outcome in outcomes):
        click.echo(
            "published: not measured here; Go code in one process, in memory, on another machine (docs/testing/demo.md)"
        )
    for outcome in outcomes:
        if outcome.recovered:
            peers = f"{outcome.peers} peer{'s' * (outcome.peers > 1)}"
            query, back = outcome.query_seconds * 1000, outcome.recovery_seconds
            click.echo(f"{peers}: the query took {query:.1f} ms, the killed peer was back after {back:.2f} s")
            click.echo(f"{peers}: {outcome.recovery()}")
