"""`shardkv demo`, which kills a controller of a real cluster and shows how it recovers."""

from __future__ import annotations

import os
import shutil
import stat
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.shell import command, wrap_paragraph
from shardkv.store.presence import exists
from shardkv.tools.cli.common import interrupt_on_sigterm, json_option, print_json, run_async_or_fail
from shardkv.tools.cli.streams import OutputLost
from shardkv.tools.common.failure import EXIT_NEGATIVE, fail

if TYPE_CHECKING:
    from shardkv.tools.demos.demo import DemoResult
    from shardkv.tools.inspect.cluster.scenario_record import KnownExit

TEXT_WRAP_WIDTH = 100
INTRODUCTION_TEXT = (
    "This demo crashes a real process of a real cluster. The cluster's keys are split into shards, and groups of processes "
    "store the shards. The controllers keep the configuration, which says which group has which shard."
)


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
@click.option(
    "--down",
    type=click.Choice(["follower", "leader"]),
    default="follower",
    show_default=True,
    help="Which controller to kill.",
)
@click.option("--lease-reads", is_flag=True, help="Serve reads under a leader lease, without a quorum round trip.")
@click.option("--keep", is_flag=True, help="Keep the directories of all peers, even if the run passed.")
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

    The scenario TestRaftPeerDown5D on real processes and real disks, in a temporary directory. It prints each step, and
    then a command that shows the killed controller's disk. Only a small copy of that disk stays, until the next demo.

    \b
    Example: shardkv demo --peers 3 --down leader
    --json: one object per run: passed peers store down lease_reads seconds rpcs (from the beginning of the test, as published
    figures are) ready_seconds ready_rpcs (from when every group has a leader) ops query_seconds recovered startup_seconds
    recovery_seconds total_seconds killed recovered_config snapshot_index replayed_entries (what was on the disk of the killed
    peer) findings error. Exit code 1 if a run did not pass.
    """
    if store == "kvsrv" and peers is not None:
        fail("--peers needs --store kvraft: a kvsrv is a single server", 2)
    interrupt_on_sigterm()
    if store == "kvsrv":
        counts = [1]
    elif peers:
        counts = [int(peers)]
    elif html:  # the page shows one run
        counts = [3]
    else:
        counts = [3, 5]
    if not as_json:
        click.echo("\n".join(wrap_paragraph(INTRODUCTION_TEXT, TEXT_WRAP_WIDTH)))
    outcomes = [_run_once(count, store, down, lease_reads, keep, html, as_json) for count in counts]
    sys.exit(0 if all(outcome.passed for outcome in outcomes) else EXIT_NEGATIVE)


def _run_once(
    peers: int, store: str, down: str, lease_reads: bool, keep: bool, html: Path | None, as_json: bool
) -> DemoResult:
    """Run the demo once, and print its steps and its result. A run that fails keeps its directories."""
    from shardkv.tools.demos.demo import run_demo

    folder = Path(tempfile.mkdtemp(prefix="shardkv-demo-"))
    disk = folder / "killed"
    steps: list[tuple[int, str]] = []
    kills: list[KnownExit] = []

    def tell(line: str) -> None:
        steps.append((time.time_ns() // 1_000_000, line))
        if not as_json:
            with suppress(OutputLost):  # a reader such as `head` has gone: that does not fail the run, which cleans up
                click.echo("\n".join(wrap_paragraph(line, TEXT_WRAP_WIDTH, f"{len(steps):2}. ", "    ")))

    if not as_json:
        click.echo()
    how: dict[str, Any] = {"peers": peers, "store": store, "down": down, "lease_reads": lease_reads, "tell": tell}
    try:
        # The copy of the killed peer's disk is for the command that `_print_result` suggests, which JSON lacks.
        outcome = run_async_or_fail(
            lambda: run_demo(folder / "cluster", copy_to=None if as_json else disk, kills=kills, **how)
        )
    except KeyboardInterrupt:  # the run has not failed, so there is nothing to look into
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    # The page is made from the directories, so it comes before their removal.
    if html is not None:
        _write_html(html, folder / "cluster", steps, kills, outcome)
    if outcome.passed and not keep:
        shutil.rmtree(folder / "cluster", ignore_errors=True)
        with suppress(OSError):  # then the copy stays where it is, and so does its folder
            if not as_json:  # with --json no copy was made
                disk = _keep_killed_peer_disk_copy(disk, peers)
            folder.rmdir()
    if as_json:
        print_json({k: round(v, 4) if isinstance(v, float) else v for k, v in asdict(outcome).items()})
    else:
        _print_result(outcome, peers, disk)
        if keep and outcome.passed:  # a failed run names its directories below
            click.echo(f"The directories of all peers are kept in {folder / 'cluster'}")
    for problem in filter(None, [outcome.error, *outcome.findings]):
        click.echo(f"shardkv demo: {problem}", err=True)
    if not outcome.passed:
        click.echo(f"shardkv demo: the directories are kept in {folder}", err=True)
    return outcome


def _write_html(
    html: Path, cluster: Path, steps: list[tuple[int, str]], kills: list[KnownExit], outcome: DemoResult
) -> None:
    """Write the page of a run. If that fails, mark `outcome` as failed."""
    from shardkv.tools.demos.demo import write_page

    problems: list[str] = []
    if not outcome.passed:
        problems = [*filter(None, [outcome.error]), *outcome.findings] or ["the peer did not recover"]
    try:
        write_page(html, cluster, steps, kills, problems)
    except OSError as error:
        outcome.findings.append(f"{html} cannot be written: {error.strerror}")
        outcome.passed = False


def _print_result(outcome: DemoResult, peers: int, disk: Path) -> None:
    word = "... Passed --" if outcome.passed else "... FAILED --"
    times = f"time {outcome.seconds:4.1f}s #peers {peers} #RPCs {outcome.rpcs:5d} #Ops {outcome.ops:4d}"
    click.echo(f"  {word}  {times}")
    if exists(disk):  # a run may fail before the kill
        click.echo(f"\nTo look at the disk of {outcome.killed} as the kill left it, run:")
        click.echo("  " + command([*_shardkv_command(), "inspect", "info"], disk))


def _keep_killed_peer_disk_copy(disk: Path, peers: int) -> Path:
    """Move `disk`, the copy of the killed peer's directory, to a fixed place, and return the new path. Raises
    `OSError`.

    It replaces the copy from the last run with the same number of controllers (`peers`), so that copies do not pile up.
    """
    copies = Path(tempfile.gettempdir(), f"shardkv-demo-{os.getuid()}")
    copies.mkdir(mode=0o700, exist_ok=True)
    found = copies.lstat()
    if found.st_uid != os.getuid() or not stat.S_ISDIR(found.st_mode):  # anybody can create this name
        raise PermissionError(f"{copies} is not a directory of this user")
    place = copies / f"killed-of-{peers}"
    shutil.rmtree(place, ignore_errors=True)
    return disk.rename(place)


def _shardkv_command() -> list[str]:
    """Return the command line that runs this installation of shardkv from the user's shell. After `make demo`,
    `shardkv` is not on the PATH."""
    script, on_path = Path(sys.executable).with_name("shardkv"), shutil.which("shardkv")
    if on_path is not None and Path(on_path).resolve() in (script.resolve(), Path(sys.argv[0]).resolve()):
        return ["shardkv"]
    return [str(script)] if exists(script) else [sys.executable, "-m", "shardkv"]
