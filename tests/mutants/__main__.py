"""The command `python -m tests.mutants`."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import Any

import click

from shardkv.tools.cli.common import json_option, print_json, print_progress, print_table
from shardkv.tools.cli.main import main
from shardkv.tools.common.failure import EXIT_NEGATIVE, fail
from tests.mutants import table


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]")
@click.option("--list", "only_list", is_flag=True, help="Only name them.")
@click.option("--seeds", type=click.IntRange(1), default=300, show_default=True, help="Seeds to play per bug, at most.")
@click.option("--first", type=click.IntRange(0), default=0, show_default=True, help="The first seed.")
@click.option("--jobs", type=click.IntRange(1), help="Processes at once.  [default: one per core]")
@click.option("--no-invariants", is_flag=True, help="Judge by the clients' histories alone.")
@click.option("--table", "renew", is_flag=True, help="Renew tests/mutants/found.jsonl; goes on where it was ended.")
@click.option("--few", is_flag=True, help="Only three that many seeds find, others at each commit: for CI.")
@click.option("--scenarios", is_flag=True, help="Play the labs' scenarios without faults instead: which ones fail?")
@json_option
def mutants(
    names: tuple[str, ...],
    only_list: bool,
    seeds: int,
    first: int,
    jobs: int | None,
    no_invariants: bool,
    renew: bool,
    few: bool,
    scenarios: bool,
    as_json: bool,
) -> None:
    """Plant known bugs in our own code, one at a time, and see which seed and which check finds them.

    \b
    Example: python -m tests.mutants half-is-a-quorum --json
    --json: a line per bug: name found seed check text seeds cpu_s source why. Exit code 1 if one was not found.
    With --scenarios: name failed ({title: error}) source why. Exit code 1 if a scenario failed.
    """
    from tests.mutants.catalogue import MUTANTS
    from tests.mutants.hunt import fault_free, hunt

    if (names or renew) and few:
        fail("--few chooses the bugs itself and goes without names and --table", 2)
    unknown = [name for name in names if name not in MUTANTS]
    if unknown:
        fail(f"there is no planted bug {unknown[0]!r}: see python -m tests.mutants --list", 2)
    chosen = table.for_ci() if few else list(names or MUTANTS)
    jobs = jobs or os.cpu_count() or 1
    if only_list:
        _list(chosen, as_json)
        return
    if renew:
        try:
            missed = table.renew(chosen, jobs, print_progress)
        except table.NotCommitted as error:
            fail(f"a table is of committed code only: {error}", 2)
        if missed:
            fail(f"not found: {', '.join(missed)}", EXIT_NEGATIVE)
        return
    rows: list[dict[str, Any]] = []

    def one(name: str) -> None:
        if scenarios:
            found: dict[str, Any] = {"name": name, "failed": fault_free(name)}
        else:
            found = asdict(
                hunt(name, table.CI_SEEDS if few else range(first, first + seeds), invariants=not no_invariants)
            )
        row = {**found, "source": MUTANTS[name].source, "why": MUTANTS[name].why}
        rows.append(row)
        print_json(row) if as_json else print_progress(f"{name}: {_told(row)}")

    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(one, chosen))
    rows.sort(key=lambda row: chosen.index(row["name"]))
    if not as_json:
        _scenarios_table(rows) if scenarios else _table(rows)
    good = all(not row["failed"] for row in rows) if scenarios else all(row["found"] for row in rows)
    sys.exit(0 if good else EXIT_NEGATIVE)


def _list(names: list[str], as_json: bool) -> None:
    from tests.mutants.catalogue import MUTANTS

    for name in names:
        row = {"name": name, "source": MUTANTS[name].source, "why": MUTANTS[name].why}
        print_json(row) if as_json else click.echo(MUTANTS[name].described())


def _told(row: dict[str, Any]) -> str:
    if "failed" in row:
        return f"{len(row['failed'])} scenarios failed" if row["failed"] else "passed"
    return f"seed {row['seed']}" if row["found"] else row["text"] or "not found"


def _scenarios_table(rows: list[dict[str, Any]]) -> None:
    from rich.table import Table

    table = Table("planted bug", "scenarios without faults that fail")
    for row in rows:
        table.add_row(row["name"], "\n".join(row["failed"]) or "-")
    print_table(table)


def _table(rows: list[dict[str, Any]]) -> None:
    from rich.table import Table

    table = Table("planted bug", "found by", "at seed", "seeds", "CPU s")
    for row in rows:
        found = row["found"]
        table.add_row(
            row["name"],
            row["check"] if found else "-",
            str(row["seed"]) if found else "-",
            str(row["seeds"]),
            str(row["cpu_s"]),
        )
    print_table(table)


if __name__ == "__main__":
    main(mutants)
