"""`shardkv bench`: the commands that benchmark shardkv on this machine."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.tools.bench import workload
from shardkv.tools.cli.common import (
    FullHelpGroup,
    interrupt_on_sigterm,
    json_option,
    one_line_errors,
    print_json,
    print_progress,
    print_table,
    run_async_or_fail,
)
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.tools.bench.report import Report
    from shardkv.tools.common.page import Chart, Grid


@dataclass(frozen=True)
class OutputOptions:
    """The output options of a benchmark command: JSON, Markdown tables, and the file for the charts."""

    as_json: bool
    markdown: bool
    picture: Path | None


@click.group(cls=FullHelpGroup)
def bench() -> None:
    """Benchmark shardkv on this machine, and measure the raw disk for comparison.

    \b
    Example: shardkv bench kv --quick
    Every benchmark works in a temporary directory, with real processes and synced disks, and stops them afterwards.
    """


def bench_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that every benchmark has to `command`: `--quick`, `--full`, `--dir`, `--picture`, `--markdown`
    and `--json`."""
    command = json_option(command)
    command = click.option("--markdown", is_flag=True, help="Print Markdown tables.")(command)
    command = click.option(
        "--picture",
        type=click.Path(dir_okay=False, path_type=Path),
        help="Write the charts to this SVG file, or charts and tables to a .html file.",
    )(command)
    command = click.option(
        "--dir",
        "parent",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        help="Create the temporary directory here, on the disk to measure.  [default: the system's]",
    )(command)
    command = click.option("--full", "form", flag_value="full", help="A longer run, with more cases.")(command)
    return click.option("--quick", "form", flag_value="quick", help="A short run, of about two minutes.")(command)


def run_in_temp_folder(parent: Path | None, work: Callable[[Path], Awaitable[Report]]) -> Report:
    """Run `work` in a new temporary directory under `parent`, and return its report. An error ends the command.

    SIGTERM is handled like Ctrl-C, so that the benchmark stops its processes first, and an external timeout leaves no
    cluster behind.
    """
    interrupt_on_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="shardkv-bench-", dir=parent))
    try:
        return run_async_or_fail(lambda: work(folder))
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def print_report(report: Report, output: OutputOptions, grids: Sequence[Grid], charts: Sequence[Chart]) -> None:
    """Print `report` as JSON, or as the tables `grids` below a line about the machine and a line about its disk. Write
    `charts` to the picture file, if one was asked for."""
    if output.picture is not None:
        from shardkv.tools.bench.page import render_report_page
        from shardkv.tools.common.page import render_svg

        as_page = output.picture.suffix in (".html", ".htm")
        text = render_report_page(report, grids, charts) if as_page else render_svg(charts)
        with one_line_errors():
            output.picture.write_text(text, encoding="utf-8")
    if output.as_json:
        print_json(report.as_json())
    else:
        click.echo(report.machine_text())
        click.echo(report.probe_text())
        for grid in grids:
            print_grid(grid, output.markdown)
        if len({system["name"] for system in report.systems}) > 1:
            click.echo()
            for system in report.systems:
                click.echo(f"{system['name']}: {system['promise']}.")
    for line in report.warnings:
        warn(line)


def print_grid(grid: Grid, markdown: bool) -> None:
    """Print `grid` as a Markdown table if `markdown` is true, and otherwise as a terminal table."""
    if markdown:
        click.echo(f"\n{grid.title}\n\n{grid.markdown()}")
        return
    from rich.table import Table

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), title=grid.title, title_justify="left")
    for at, name in enumerate(grid.columns):
        table.add_column(name, justify="left" if at < grid.words else "right")
    for row in grid.rows:
        table.add_row(*row.cells)
    print_table(table)


def parse_numbers(context: click.Context, parameter: click.Parameter, text: str | None) -> tuple[int, ...]:
    """Parse an option's comma-separated list of non-negative integers, such as `1,8,64`. This is a click callback."""
    try:
        found = tuple(int(word) for word in text.split(",")) if text else ()
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a comma-separated list of numbers") from None
    if any(number < 0 for number in found):
        raise click.BadParameter("a number is negative")
    return found


def name_list_parser(allowed: Sequence[str]) -> Callable[..., tuple[str, ...]]:
    """Return a click callback that parses a comma-separated list of names, such as `put,get`, and rejects names that
    are not in `allowed`."""

    def read(context: click.Context, parameter: click.Parameter, text: str | None) -> tuple[str, ...]:
        found = tuple(text.split(",")) if text else ()
        for name in found:
            if name not in allowed:
                raise click.BadParameter(f"{name!r} is none of {', '.join(allowed)}")
        return found

    return read


@bench.command()
@click.option(
    "--against", type=click.Choice(["etcd", "redis"]), help="Also measure this system, in alternating rounds."
)
@click.option("--operations", callback=name_list_parser(("put", "get", "95/5", "50/50")), metavar="put,get,95/5,50/50")
@click.option(
    "--clients", callback=parse_numbers, metavar="1,8,...", help="Sessions with one request outstanding each."
)
@click.option("--values", callback=parse_numbers, metavar="16,128,...", help="Sizes of values in bytes.")
@click.option("--keys", callback=name_list_parser(("uniform", "zipf")), metavar="uniform,zipf")
@click.option(
    "--drivers", callback=name_list_parser(("wire", "client")), metavar="wire,client", help="Client implementations."
)
@click.option("--connections", callback=parse_numbers, metavar="1,0", help="Shared connections; 0 for one per client.")
@click.option("--groups", callback=parse_numbers, metavar="1,2,...", help="Shard groups of 3 peers.")
@click.option("--lease-reads", is_flag=True, help="Serve reads under a leader lease, without a quorum round trip.")
@click.option("--generators", default=1, show_default=True, type=click.IntRange(1, 8), help="Load generator processes.")
@click.option("--rounds", type=click.IntRange(1), help="Measurements per case.")
@click.option("--seconds", type=click.FloatRange(0.1), help="How long a case is measured in each round.")
@bench_options
def kv(
    against: str | None,
    operations: tuple[str, ...],
    clients: tuple[int, ...],
    values: tuple[int, ...],
    keys: tuple[str, ...],
    drivers: tuple[str, ...],
    connections: tuple[int, ...],
    groups: tuple[int, ...],
    lease_reads: bool,
    generators: int,
    rounds: int | None,
    seconds: float | None,
    form: str | None,
    parent: Path | None,
    picture: Path | None,
    markdown: bool,
    as_json: bool,
) -> None:
    """Measure puts and gets: operations per second, latencies, CPU time, requests and syncs.

    \b
    Example: shardkv bench kv --operations put --clients 64,512 --rounds 3
    A client is a session with one single-key request outstanding. "wire" clients are a lean load generator, as wrk is
    for HTTP; "client" clients are the Python library. If you give any of the lists, all their combinations are
    measured, instead of the usual cases. --json: one object; its keys are in docs/reference/performance.md.

    In the tables, "CPU us/op" is the CPU time per operation of the leader, of both followers together, and of the load
    generator. "RPCs/op" counts the requests between peers, "syncs/op" the syncs of all three, and "busy" is the
    utilization of one core. If the report warns that the load generator saturates a core, use --generators 2.
    """
    from dataclasses import replace

    from shardkv.tools.bench.kv import kv_charts, kv_tables, run_kv_benchmark

    if any(not 1 <= count <= 4096 for count in clients) or any(not 1 <= count <= 8 for count in groups):
        fail("1 to 4096 clients and 1 to 8 groups", EXIT_USAGE)
    if any(size > 1 << 20 for size in values):
        fail("a value has at most 1 MiB", EXIT_USAGE)
    plan = {"quick": workload.quick_plan, "full": workload.full_plan, None: workload.standard_plan}[form]()
    plan = workload.custom_plan(
        plan,
        operations=operations,
        clients=clients,
        values=values,
        choices=keys,
        drivers=drivers,
        connections=connections,
        groups=groups,
        lease_reads=lease_reads,
    )
    plan = replace(plan, rounds=rounds or plan.rounds, measure_s=seconds or plan.measure_s)
    print_progress(
        f"{len(plan.points)} points, {plan.rounds} rounds: about {plan.seconds(2 if against else 1) / 60:.0f} minutes"
    )
    another = None
    if against:
        from shardkv.tools.bench import etcd, redis

        with one_line_errors():
            (etcd if against == "etcd" else redis).need_programs()
        another = etcd.etcd_system if against == "etcd" else redis.redis_system
    report = run_in_temp_folder(
        parent, lambda folder: run_kv_benchmark(folder, plan, print_progress, generators=generators, another=another)
    )
    print_report(report, OutputOptions(as_json, markdown, picture), kv_tables(report), kv_charts(report))


@bench.command()
@click.option(
    "--networks", callback=name_list_parser(("reliable", "unreliable")), help="Cases to run, comma-separated."
)
@click.option(
    "--down",
    callback=name_list_parser(("nobody", "follower", "leader", "rolling")),
    help="Cases to run, comma-separated.",
)
@click.option("--rounds", type=click.IntRange(1), help="Measurements per case.")
@bench_options
def controllers(
    networks: tuple[str, ...],
    down: tuple[str, ...],
    rounds: int | None,
    form: str | None,
    parent: Path | None,
    picture: Path | None,
    markdown: bool,
    as_json: bool,
) -> None:
    """Compare one controller with 3, 5 and 7: with no peer killed, a follower, the leader, or one after another.

    \b
    Example: shardkv bench controllers --picture controllers.svg
    Per case the scenario 5D (seconds, RPCs, operations), and steady use: latencies of queries and of changes, and for how
    long nobody answered. --json: one object; its keys are in docs/reference/performance.md. Exit code 1 if a case failed.

    A killed controller stays down, unless it is the only one: then it restarts after a second. The case "rolling" kills
    and restarts each in turn. "Nobody answers" is the total downtime: all gaps between replies of over 50 ms, or of over
    0.5 s on the unreliable network.
    """
    from shardkv.tools.bench import controllers as bench_controllers
    from shardkv.tools.bench.controllers import controllers_charts, controllers_tables

    plans = {
        "quick": bench_controllers.QUICK_PLAN,
        "full": bench_controllers.FULL_PLAN,
        None: bench_controllers.STANDARD_PLAN,
    }
    plan = bench_controllers.filter_plan(plans[form], networks, down, rounds)
    if not plan.cases:
        fail("this form has no such cases", EXIT_USAGE)
    report = run_in_temp_folder(
        parent, lambda folder: bench_controllers.run_controllers_benchmark(folder, plan, print_progress)
    )
    print_report(
        report, OutputOptions(as_json, markdown, picture), controllers_tables(report), controllers_charts(report)
    )
    failed = [result for result in report.results if result["error"]]
    for result in failed:
        warn(f"{result['store']} of {result['peers']}, {result['down']}, {result['network']}: {result['error']}")
    sys.exit(EXIT_NEGATIVE if failed else 0)


@bench.command()
@click.option(
    "--parts",
    callback=name_list_parser(("restart", "catch-up", "move", "fail-over")),
    help="Parts to run, comma-separated.",
)
@click.option("--keys", callback=parse_numbers, metavar="10000,...", help="Numbers of keys to restart with.")
@click.option("--trials", type=click.IntRange(1), help="Trials for each kind of failover.")
@bench_options
def recovery(
    parts: tuple[str, ...],
    keys: tuple[int, ...],
    trials: int | None,
    form: str | None,
    parent: Path | None,
    picture: Path | None,
    markdown: bool,
    as_json: bool,
) -> None:
    """Measure how long recovery takes: a restart, a follower that catches up, a moving shard, a new leader.

    \b
    Example: shardkv bench recovery --parts fail-over --trials 50
    --json: one object; its keys are in docs/reference/performance.md.
    """
    from dataclasses import replace

    from shardkv.tools.bench import recovery as bench_recovery
    from shardkv.tools.bench.recovery import recovery_charts, recovery_tables

    plan = {"quick": bench_recovery.QUICK_PLAN, "full": bench_recovery.FULL_PLAN, None: bench_recovery.STANDARD_PLAN}[
        form
    ]
    require_ascending_key_counts(keys)
    plan = replace(plan, parts=parts or plan.parts, keys=keys or plan.keys, trials=trials or plan.trials)
    report = run_in_temp_folder(
        parent, lambda folder: bench_recovery.run_recovery_benchmark(folder, plan, print_progress)
    )
    print_report(report, OutputOptions(as_json, markdown, picture), recovery_tables(report), recovery_charts(report))


@bench.command()
@click.option("--parts", callback=name_list_parser(("groups", "idle", "growth")), help="Parts to run, comma-separated.")
@click.option("--keys", callback=parse_numbers, metavar="10000,...", help="Numbers of keys to grow to.")
@bench_options
def scale(
    parts: tuple[str, ...],
    keys: tuple[int, ...],
    form: str | None,
    parent: Path | None,
    picture: Path | None,
    markdown: bool,
    as_json: bool,
) -> None:
    """Measure many groups, idle groups, and how memory, files and speed change with more keys.

    \b
    Example: shardkv bench scale --parts idle
    --json: one object; its keys are in docs/reference/performance.md.
    """
    from dataclasses import replace

    from shardkv.tools.bench import scale as bench_scale
    from shardkv.tools.bench.scale import scale_charts, scale_tables

    plan = {"quick": bench_scale.QUICK_PLAN, "full": bench_scale.FULL_PLAN, None: bench_scale.STANDARD_PLAN}[form]
    require_ascending_key_counts(keys)
    plan = replace(plan, parts=parts or plan.parts, keys=keys or plan.keys)
    report = run_in_temp_folder(parent, lambda folder: bench_scale.run_scale(folder, plan, print_progress))
    print_report(report, OutputOptions(as_json, markdown, picture), scale_tables(report), scale_charts(report))


def require_ascending_key_counts(keys: tuple[int, ...]) -> None:
    """Fail unless the key counts in `keys` are positive and strictly ascending, because each measurement builds on the
    data of the one before."""
    if any(later <= earlier for earlier, later in pairwise((0, *keys))):
        fail("--keys must ascend from 1 on: the data of one is kept for the next", EXIT_USAGE)
