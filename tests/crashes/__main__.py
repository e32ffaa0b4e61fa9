"""`python -m tests.crashes`: crash the controllers at every moment of a join, a leave, a cancelled change and a
snapshot, and pause their leader at every moment of the first three."""

from __future__ import annotations

import gc
import os
import shlex
import sys
from collections import Counter
from typing import Any

import click

from tests.crashes.bugs import BUGS
from tests.mutants.planting import plant

CHANGES = ("join", "leave", "cancel", "snapshot")
KILLED = ("leader", "follower", "all")
VICTIMS = (*KILLED, "paused")


@click.command()
@click.option("--change", "changes", type=click.Choice(CHANGES), multiple=True, default=CHANGES, help="Default: each.")
@click.option("--victims", type=click.Choice(VICTIMS), multiple=True, default=VICTIMS, help="Default: each.")
@click.option("--shards", type=click.IntRange(2, 256), default=4, show_default=True, help="Half of them move.")
@click.option("--seed", type=int, default=1, show_default=True, help="It draws the delays of messages and disks.")
@click.option("--moment", type=click.IntRange(1), help="Only the moment with this number.")
@click.option("--at", default="", metavar="TEXT", help="Only the moments that have this text, such as move.freeze.")
@click.option("--every", type=click.IntRange(1), default=1, help="Only each N-th moment.")
@click.option("--count", is_flag=True, help="Only play each change without a crash, and count its moments.")
@click.option("--bug", type=click.Choice(list(BUGS)), help="Plant this bug first.")
@click.option("--first", is_flag=True, help="Stop at the first failure.")
@click.option(
    "--jobs", type=click.IntRange(1), default=os.cpu_count() or 1, help="Processes. Default: one for each core."
)
def crashes(changes: tuple[str, ...], **options: Any) -> None:
    """Crash the leader of three simulated controllers, a follower, and all three, at every named point and every
    message of a change. With `--victims paused`, pause the leader there until it has been replaced. The exit code is 1
    if a check fails after such a fault, and 3 if one fails without any."""
    if options["bug"]:
        plant(BUGS[options["bug"]])
    from tests.crashes.change_run import run_change

    moments = {}
    for change in changes:
        if isinstance(played := run_change(change, options["shards"], options["seed"]), str):
            click.echo(f"{change}, without a crash: {played}")
            sys.exit(3)
        moments[change] = played.moments
        if (options["moment"] or 0) > len(played.moments):
            raise click.BadParameter(f"the {change} has only {len(played.moments)} moments", param_hint="--moment")
    gc.freeze()  # so that the forks share these pages
    # The snapshot has no pauses: its own steps would end them, and no controller's step is at stake there.
    pausable = {change: its for change, its in moments.items() if change != "snapshot"}
    total: Counter[str] = Counter()
    for faults, victims, swept in (("crashes", KILLED, moments), ("pauses", ("paused",), pausable)):
        if not (chosen := [one for one in victims if one in options["victims"]]) or not swept:
            continue
        ends: Counter[str] = Counter()
        for change in swept:
            if not ((total + ends)["failed"] and options["first"]):
                ends += sweep(change, swept[change], **{**options, "victims": chosen})
        possible = len(victims) * sum(map(len, swept.values()))
        click.echo(f"{ends.total()} of {possible} {faults} played, {ends['failed']} failed")
        total += ends
    if not total and not options["count"]:
        raise click.UsageError("no moment was chosen")
    sys.exit(1 if total["failed"] else 0)


def sweep(change: str, moments: list[str], *, shards: int, seed: int, bug: str | None, **options: Any) -> Counter[str]:
    """Play the chosen crashes of one change. Counts how they ended: "failed", or what the caller was told."""
    from tests.crashes.sweep import Crash, Sweep

    numbers = [options["moment"]] if options["moment"] else range(1, len(moments) + 1, options["every"])
    numbers = [number for number in numbers if options["at"] in moments[number - 1]]
    chosen = [Crash(victims, number) for number in numbers for victims in options["victims"]]
    ends: Counter[str] = Counter()

    def failed(crash: Crash, wrong: str) -> bool:
        ends["failed"] += 1
        words = ["--change", change, "--victims", crash.victims, "--moment", crash.moment, "--shards", shards]
        words += ["--seed", seed, *(["--bug", bug] if bug else [])]
        fault = "pause of the leader" if crash.victims == "paused" else f"crash of {crash.victims}"
        click.echo(f"{change}, {fault}, {moments[crash.moment - 1]}: {wrong}")
        click.echo(f"  python -m tests.crashes {shlex.join(map(str, words))}")
        return bool(options["first"])

    if not options["count"]:
        (played := Sweep(moments, chosen, options["jobs"], failed)).run(change, shards, seed)
        ends += played.told
    messages = sum(moment.startswith("a ") for moment in moments)
    results = "".join(f"; {end} {times}" for end, times in sorted(ends.items()))
    click.echo(f"{change}: {len(moments) - messages} named points and {messages} messages{results}")
    return ends


if __name__ == "__main__":
    crashes()
