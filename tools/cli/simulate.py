"""`shardkv simulate`, which runs deterministic simulations of whole clusters with faults, in virtual time."""

from __future__ import annotations

import itertools
import os
import secrets
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.shell import command
from shardkv.tools.cli.common import import_object, json_option, print_json, print_progress
from shardkv.tools.common.failure import fail
from shardkv.user_files import write_private

if TYPE_CHECKING:
    from shardkv.tools.simulate.campaign import CampaignReport
    from shardkv.tools.simulate.run import SeedOutcome

EXIT_VIOLATION, EXIT_NO_CONVERGENCE, EXIT_CRASH, EXIT_NONDETERMINISTIC = 1, 5, 6, 7
_EXIT_CODE_BY_VERDICT = {"violation": EXIT_VIOLATION, "no convergence": EXIT_NO_CONVERGENCE, "crash": EXIT_CRASH}


@click.command()
@click.option("--seed", type=click.IntRange(0), help="Run only this seed, to reproduce a failure.")
@click.option("--seeds", type=click.IntRange(1), help="Number of seeds to run.  [default: 20]")
@click.option("--first", type=click.IntRange(0), default=0, show_default=True, help="The first seed.")
@click.option("--minutes", type=click.FloatRange(0, min_open=True), help="Run new seeds for this long.")
@click.option("--jobs", type=click.IntRange(1), help="Parallel processes.  [default: one per core]")
@click.option(
    "--executor",
    metavar="MODULE:NAME",
    help="Run the seeds elsewhere: a function that returns a concurrent.futures.Executor, for example of Dask.",
)
@click.option("--no-invariants", is_flag=True, help="Check only what the clients saw, not the state of the peers.")
@click.option("--events", is_flag=True, help="With --seed: print what happens, one line per event.")
@click.option(
    "--html", type=click.Path(dir_okay=False, path_type=Path), help="With --seed: write the run as an HTML page."
)
@click.option("--marks", is_flag=True, help="Show how often each fault and each rare branch of the code occurred.")
@json_option
def simulate(
    seed: int | None,
    seeds: int | None,
    first: int,
    minutes: float | None,
    jobs: int | None,
    executor: str | None,
    no_invariants: bool,
    events: bool,
    html: Path | None,
    marks: bool,
    as_json: bool,
) -> None:
    """Run deterministic simulations of whole clusters with faults, one per seed, and check their invariants.

    \b
    Example: shardkv simulate --seeds 100
    Exit codes: 0 all passed, 1 an invariant was violated, 5 a cluster did not recover after the faults, 6 the code crashed,
    7 a seed gave a different result in another process.
    --json: one object per seed (seed verdict check text shape virtual_s cpu_s operations steps trace marks), then one
    with the totals.
    """
    if sum(choice is not None for choice in (seed, seeds, minutes)) > 1:
        fail("one of --seed, --seeds and --minutes", 2)
    _require_supported_trio()
    if seed is not None:
        _run_one_seed(seed, not no_invariants, events, html, as_json)
        return
    if events or html is not None:
        fail("--events and --html go with --seed", 2)
    from shardkv.tools.simulate.campaign import run_campaign

    start = secrets.randbelow(1 << 40) if minutes is not None else first
    count = None if minutes is not None else seeds or 20
    if minutes is not None and not as_json:
        click.echo(f"seeds from {start} on, for {minutes:g} minutes")
    report = run_campaign(
        itertools.count(start) if count is None else iter(range(start, start + count)),
        jobs=jobs or os.cpu_count() or 1,
        executor=None if executor is None else import_object("--executor", executor)(),
        until=None if minutes is None else time.monotonic() + 60 * minutes,
        invariants=not no_invariants,
        on_outcome=lambda outcome: _print_outcome(outcome, as_json),
    )
    _print_totals(report, marks, as_json)
    if report.failures:
        sys.exit(min(_EXIT_CODE_BY_VERDICT[outcome.verdict] for outcome in report.failures))
    sys.exit(EXIT_NONDETERMINISTIC if report.differing else 0)


def _require_supported_trio() -> None:
    """Fail with a one-line message if the installed release of Trio cannot be simulated. Otherwise every seed would
    crash."""
    from shardkv.tools.common.scheduler import TRIO_PRIVATE_NAMES, UnknownTrio, require_trio_private_names

    try:
        require_trio_private_names(*TRIO_PRIVATE_NAMES)
    except UnknownTrio as error:
        fail(str(error), 2)


def _run_one_seed(seed: int, invariants: bool, events: bool, html: Path | None, as_json: bool) -> None:
    from shardkv.tools.simulate.run import run_seed
    from shardkv.tools.simulate.timeline import SeedTimeline

    story = SeedTimeline(on_line=click.echo if events else None)
    outcome = run_seed(seed, invariants=invariants, story=story.attach)
    if html is not None:
        write_private(html, story.html(outcome))
    _print_outcome(outcome, as_json, always=True)
    sys.exit(_EXIT_CODE_BY_VERDICT.get(outcome.verdict, 0))


def _print_outcome(outcome: SeedOutcome, as_json: bool, *, always: bool = False) -> None:
    if as_json:
        print_json(asdict(outcome))
        return
    line = f"seed {outcome.seed}: {outcome.verdict}, {outcome.virtual_s:.1f} virtual s, {outcome.operations} operations"
    if outcome.verdict == "passed":
        if always:
            click.echo(f"{line}\n  {outcome.shape}\n  trace {outcome.trace}")
        else:
            print_progress(line)
        return
    click.echo(line)
    click.echo(f"  {outcome.shape}")
    for text in outcome.text.splitlines():
        click.echo(f"  {text}")
    click.echo("  reproduce: " + command("shardkv simulate", seed=outcome.seed, html=f"seed-{outcome.seed}.html"))


def _print_totals(report: CampaignReport, marks: bool, as_json: bool) -> None:
    found: dict[str, Any] = {
        "seeds": report.seeds,
        "passed": report.passed,
        "failed": [outcome.seed for outcome in report.failures],
        "wall_s": round(report.wall_s, 1),
        "cpu_s": round(report.cpu_s, 1),
        "virtual_s": round(report.virtual_s, 1),
        "operations": report.operations,
        "steps": report.steps,
        "compared": report.compared,
        "differing": report.differing,
        "marks": report.marks,
        "seeds_with": report.seeds_with,
    }
    if as_json:
        print_json(found)
        return
    click.echo(
        f"{report.seeds} seeds, {report.passed} passed: {report.virtual_s / 3600:.2f} virtual hours, "
        f"{report.operations} operations, {report.steps} checked steps, {report.cpu_s:.0f} CPU s; "
        f"{report.compared} run twice, {len(report.differing)} differ"
    )
    if marks:
        for name in sorted(report.marks):
            click.echo(f"  {report.marks[name]:>9} times in {report.seeds_with[name]:>5} seeds  {name}")
