"""The command `python -m tests.powercut`."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.tools.cli.common import json_option, print_json, print_progress
from shardkv.tools.cli.main import main
from shardkv.tools.cli.powercut import failure_lines, progress_printer
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, EXIT_USAGE, fail

if TYPE_CHECKING:
    from shardkv.tools.testkit.powercut.campaign import CampaignReport


TARGETS = ("store", "folder", "shared", "peer", "lists")


@click.command()
@click.argument("targets", nargs=-1, type=click.Choice(TARGETS), metavar=f"[{'|'.join(TARGETS)}]...")
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True, help="Decides the load and the states.")
@click.option(
    "--states", type=click.IntRange(1), help="How many different states.  [default: store 2500, the others 1500]"
)
@click.option("--jobs", type=click.IntRange(1), help="Processes that recover.  [default: one per core]")
@click.option("--plant", metavar="BUG", help="Record with a bug planted, to see that it is found; `list` names them.")
@click.option("--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep recording and failed states here.")
@click.option(
    "--recording",
    "again",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Record nothing: take a recording that was kept.",
)
@click.option("--state", "name", metavar="STATE", help="With --recording: recover this one state.")
@json_option
def powercut(
    targets: tuple[str, ...],
    seed: int,
    states: int | None,
    jobs: int | None,
    plant: str | None,
    keep: Path | None,
    again: Path | None,
    name: str | None,
    as_json: bool,
) -> None:
    """Record a program, build the states that a power cut may leave on disk, and check that no acknowledged write is
    lost. Needs strace.

    \b
    Example: python -m tests.powercut store --states 500
    --json: an object per target: target seed planted steps candidates looked distinct recovered kinds covered seconds
    recording points complete failures; a failure has state wrong owed lost kept reproduce.
    Exit code 1 if a state fails, 3 if nothing can be recorded.
    """
    if plant == "list":
        _list(as_json)
        return
    if name is not None and again is None:
        fail("--state goes with --recording: a state is one of a recording", EXIT_USAGE)
    if again is not None:
        if plant is not None or targets:
            fail("--recording says what was recorded: give no target and no --plant with it", EXIT_USAGE)
        failed = _campaign(again, again, states, jobs, keep, name, as_json)
    else:
        failed = False
        for target in _targets(targets, plant):
            failed |= _recorded(target, seed, plant or "", states, jobs, keep, as_json)
    sys.exit(EXIT_NEGATIVE if failed else 0)


def _list(as_json: bool) -> None:
    from tests.powercut.planted import PLANTED

    for name, mutant in PLANTED.items():
        row = {"name": name, "source": mutant.source, "why": mutant.why}
        print_json(row) if as_json else click.echo(mutant.described())


def _targets(targets: tuple[str, ...], plant: str | None) -> tuple[str, ...]:
    from tests.powercut.planted import PLANTED, TARGET_OF

    if plant is None:
        return targets or TARGETS
    if plant not in PLANTED:
        fail(f"there is no planted bug {plant!r}: see python -m tests.powercut --plant list", EXIT_USAGE)
    return targets or (TARGET_OF[plant],)


def _recorded(
    target: str, seed: int, planted: str, states: int | None, jobs: int | None, keep: Path | None, as_json: bool
) -> bool:
    """Record and judge; whether a state failed. The recording stays where it can be used again, if one did."""
    from shardkv.tools.testkit.powercut.syscalls import BadTrace
    from tests.powercut.targets import make_recording

    try:
        if keep is not None:
            folder = keep / target
            if folder.exists():
                fail(f"--keep: {folder} is there already", EXIT_USAGE)
            folder.mkdir(parents=True)
        else:
            folder = Path(tempfile.mkdtemp(prefix=f"powercut-{target}-"))
        print_progress(f"recording {target}")
        make_recording(target, folder, seed, planted)
        failed = _campaign(folder, folder, states, jobs, keep, None, as_json)
    except (BadTrace, OSError) as error:
        fail(str(error), EXIT_UNREACHABLE)
    if keep is None and not failed:
        shutil.rmtree(folder)
    return failed


def _campaign(
    folder: Path, shown: Path, states: int | None, jobs: int | None, keep: Path | None, name: str | None, as_json: bool
) -> bool:
    """Judge the states of a recording and tell about it."""
    from shardkv.tools.testkit.powercut.campaign import CrashStateId, run_campaign
    from shardkv.tools.testkit.powercut.syscalls import BadTrace
    from tests.powercut.one_state import one_state
    from tests.powercut.targets import STATES, read

    try:
        recorded, planted = read(folder)
        kept = None if keep is None else keep / f"{recorded.target}-states"
        if name is not None:
            report = one_state(recorded, seed=recorded.seed, state=CrashStateId.parse(name), keep=kept)
        else:
            wanted = states or STATES[recorded.target]
            report = run_campaign(
                recorded,
                seed=recorded.seed,
                states=wanted,
                jobs=jobs or os.cpu_count() or 1,
                keep=kept,
                on_progress=progress_printer(wanted),
            )
    except (ValueError, KeyError) as error:
        fail(f"{folder}: {error}", EXIT_USAGE)
    except (BadTrace, OSError) as error:
        fail(str(error), EXIT_UNREACHABLE)
    _tell(report, planted, shown, as_json)
    return bool(report.failures)


def _tell(report: CampaignReport, planted: str, folder: Path, as_json: bool) -> None:
    row: dict[str, Any] = {**report.as_json(), "planted": planted, "recording": str(folder)}
    if not report.failures:
        row["recording"] = ""
    for failure in row["failures"]:
        failure["reproduce"] = f"python -m tests.powercut --recording {folder} --state {failure['state']}"
    if as_json:
        print_json(row)
        return
    kinds = ", ".join(f"{count} of {report.candidates[kind]} {kind}" for kind, count in report.looked.items())
    with_bug = f" with {planted}" if planted else ""
    click.echo(
        f"{report.target}{with_bug}, seed {report.seed}: {report.distinct} different states, {report.recovered} recoveries "
        f"in {report.seconds:.0f} s, {len(report.failures)} failed"
    )
    click.echo(f"  looked at, of {report.steps} steps: {kinds}")
    click.echo(f"  recorded: {', '.join(f'{count} {what}' for what, count in report.covered.items())}")
    for line in failure_lines(row["failures"], "acknowledged by then", "reproduce"):
        click.echo(line)


if __name__ == "__main__":
    main(powercut)
