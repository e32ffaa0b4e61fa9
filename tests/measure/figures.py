"""Measure the figures of the pages again, and write them there: `make figures`, or `make figures ARGS="bulk recovery"`.

On its page, a table stands between `<!-- figures: NAME -->` and `<!-- end -->`. It is written as soon as it is
measured, with its command, the version and the machine. So are the figures that the README takes from the tables. If a
command fails, its table stays as it is, the others go on, and the exit code is 1.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from shardkv.compiled import version_text
from shardkv.tools.bench import report
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.bench.report import format_median

ROOT = Path(__file__).resolve().parents[2]
PERFORMANCE = "docs/reference/performance.md"
README = "README.md"
PROGRAMS = {"python": (), "shardkv": ("-m", "shardkv")}
"""What this Python needs to be the first word of a command."""


def markdown(heads: Sequence[str], rows: Iterable[Sequence[object]], words: int = 1) -> str:
    """The first columns have words, the others figures."""
    rule = ["---" if column < words else "--:" for column in range(len(heads))]
    return "\n".join(f"| {' | '.join(map(str, cells))} |" for cells in (heads, rule, *rows))


def as_printed(printed: str) -> str:
    """The table of a program that prints Markdown."""
    lines = [line for line in printed.splitlines() if line.startswith("|")]
    if len(lines) < 3:
        raise BenchError("it has printed no table")
    return "\n".join(lines)


def results(printed: str) -> list[dict[str, Any]]:
    """Of a benchmark with `--json`."""
    return list(json.loads(printed)["results"])


def servers(printed: str) -> str:
    found = {(one["workload"]["operation"], one["workload"]["clients"], one["system"]): one for one in results(printed)}
    if any("wrk" in one["interface"] for one in found.values()):
        raise BenchError("etcd was not measured with its Go client: `make test-tools` installs it")
    forms = (("ops_per_s", ",.0f"), ("p50_ms", ".2f"), ("p99_ms", ".2f"))
    rows = []
    for (operation, clients, system), ours in found.items():
        if system == "shardkv":
            cells = (
                format_median(one["figures"], *form)
                for one in (ours, found[operation, clients, "etcd"])
                for form in forms
            )
            rows.append((operation, clients, *cells, f"{ours['ratio']:.2f}"))
    times = ("p50 ms", "p99 ms")
    return markdown(
        ("operation", "clients", "shardkv, ops/s", *times, "etcd, ops/s", *times, "ops/s, times etcd"), rows
    )


def recovery(printed: str) -> str:
    ways = {"kill": "is killed", "stop": "is stopped, and hands over"}
    rows = []
    for one in results(printed):
        usual, most = (format_median(one["figures"], name, ".0f") for name in ("p50_ms", "max_ms"))
        rows.append((ways[one["way"]], f"median {usual} ms, at most {most} ms"))
    return markdown(("the leader", "the longest pause of a client that puts all the time"), rows, words=2)


def controllers(printed: str) -> str:
    """Return the medians of each store, and a sentence that compares three controllers with one server."""
    found = {(one["store"], one["peers"], one["down"]): one["figures"] for one in results(printed)}
    rows = []
    for (store, peers, down), healthy in found.items():
        if down == "nobody":
            name = "one `kvsrv`" if store == "kvsrv" else f"a `kvraft` of {peers}"
            calls = format_median(healthy, "query_p50_ms", ".2f"), format_median(healthy, "change_p50_ms", ".0f")
            rows.append((name, *calls, demo_seconds(healthy), demo_seconds(found[store, peers, "follower"])))
    heads = ("the configuration is on", "a query, ms", "a move, ms", "the demo, s", "with a follower killed, s")
    one, three = found["kvsrv", 1, "nobody"], found["kvraft", 3, "nobody"]
    query, move, demo = (
        three[name]["median"] / one[name]["median"] for name in ("query_p50_ms", "change_p50_ms", "seconds")
    )
    return (
        f"{markdown(heads, rows)}\n\n"
        f"**With three controllers instead of one server, a query of the configuration takes {query:.1f} times as long, "
        f"a move of a\nshard {move:.1f} times, and the whole demo {demo:.1f} times.**"
    )


def demo_seconds(figures: Mapping[str, Any]) -> str:
    """Return the median with the range of the rounds, or nothing for a case that does not exist."""
    if not figures:
        return ""
    rounds = figures["seconds"]["rounds"]
    return f"{format_median(figures, 'seconds')} ({min(rounds):.2f} to {max(rounds):.2f})"


class Table(NamedTuple):
    command: str
    text: Callable[[str], str] = as_printed
    """From what the command has printed."""
    page: str | None = PERFORMANCE
    """None if the command itself writes all that there is to write."""


MEASURE = "python -m tests.measure."
TABLES = {
    "python": Table(f"{MEASURE}compare --only cluster --only folder --rounds 3 --seconds 1"),
    "bulk": Table(f"{MEASURE}compare --only bulk --clients --rounds 2 --seconds 1"),
    "servers": Table(
        "shardkv bench kv --against etcd --operations put,get --clients 1,64,512 --rounds 3 --seconds 1 --json", servers
    ),
    "recovery": Table("shardkv bench recovery --parts fail-over --trials 12 --json", recovery),
    "restart": Table(f"{MEASURE}restart"),
    "controllers": Table(
        "shardkv bench controllers --networks reliable --down nobody,follower --rounds 11 --json", controllers
    ),
    "cores": Table(f"{MEASURE}cores"),
    "demo": Table(f"{MEASURE}demo_picture", page=None),
    "inspect": Table(f"{MEASURE}inspect_picture", page=None),
    "failure": Table(f"{MEASURE}failure_picture", page=None),
}


def place_of(name: str, page: str) -> slice:
    """Where the text of a block is."""
    found = re.search(rf"^<!-- figures: {name} -->\n\n(.*?)\n\n<!-- end -->$", page, re.DOTALL | re.MULTILINE)
    if found is None:
        raise BenchError(f"the page has no place for the figures {name!r}")
    return slice(*found.span(1))


def block(name: str, page: str) -> str:
    return page[place_of(name, page)]


def write_block(name: str, file: Path, text: str) -> None:
    page = file.read_text(encoding="utf-8")
    place = place_of(name, page)
    file.write_text(page[: place.start] + text + page[place.stop :], encoding="utf-8")


def rounded(figure: str) -> str:
    """Round a figure of a table to two significant digits."""
    value = float(figure.replace(",", ""))
    return f"{float(f'{value:.2g}'):,.0f}"


def headlines(page: str) -> str:
    """Return the README's figures, rounded from the tables `servers` and `recovery` of this page."""
    servers, pauses = block("servers", page), block("recovery", page)
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in as_printed(servers).splitlines()]
    rates = {(call, clients): (ours, theirs) for call, clients, ours, _, _, theirs, *_ in rows}
    loads = {
        "puts from one client": ("put", "1"),
        "puts from 64 clients": ("put", "64"),
        "gets from 64 clients": ("get", "64"),
    }
    table = markdown(
        ("per second", "shardkv", "etcd"), ((name, *map(rounded, rates[load])) for name, load in loads.items())
    )
    versions = " and ".join(dict.fromkeys(re.findall(r"[Vv]ersion (\d+\.\d+\.\d+)", servers + pauses)))
    cores = " and ".join(dict.fromkeys(re.findall(r"(\d+) cores", servers + pauses)))
    (pause,) = re.findall(r"\| is killed \| median (\d+) ms", pauses)
    return (
        f"[Measured]({PERFORMANCE}) with version {versions} on {cores} cores, with three peers and every write synced:\n\n"
        f"{table}\n\n"
        "etcd was driven by its Go client, and shardkv by a load generator. The Python client has\n"
        f"[its own figures]({PERFORMANCE}#from-a-python-program).\n"
        f"When shardkv's leader is killed, writes pause for about {rounded(pause)} ms."
    )


def machine(facts: Mapping[str, Any]) -> str:
    python, memory = facts["python"].rpartition(".")[0], facts["memory_gb"]
    return f"{facts['processor']}, {facts['cores']} cores, {memory:.0f} GB, {facts['file_system']}, Python {python}"


def output_of(command: str, place: Path) -> str:
    """Run it, with its temporary files in `place`."""
    program, *words = shlex.split(command)
    line, environment = [sys.executable, *PROGRAMS[program], *words], {**os.environ, "TMPDIR": str(place)}
    with subprocess.Popen(line, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            printed, _ = process.communicate()
        except KeyboardInterrupt:  # it has got the Ctrl-C too, and must end its servers
            process.communicate()
            raise
    if process.returncode:
        raise BenchError(f"`{command}` has ended with code {process.returncode}\n{printed}".rstrip())
    return printed


def version() -> str:
    """With the commit, if this is a clone."""
    commit = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True).stdout
    return version_text() + (f", commit `{commit.strip()}`" if commit else "")


def renew(name: str, table: Table, root: Path, place: Path) -> None:
    """Measure one table, and write it with all that follows from it."""
    os.sync()
    commit_ms = report.probe_disk(place).commit_p50_ms
    printed = output_of(table.command, place)
    if table.page is None:
        return
    method = f"Version {version()}, on {machine(report.machine_facts(place))}. A synced commit took {commit_ms:.2f} ms."
    text = f"`{table.command}`\n\n{method}\n\n{table.text(printed)}"
    print(text, flush=True)
    write_block(name, root / table.page, text)
    if table.page == PERFORMANCE:
        write_block("headlines", root / README, headlines((root / PERFORMANCE).read_text(encoding="utf-8")))


def renew_all(tables: Mapping[str, Table], root: Path) -> list[str]:
    """Returns the names of those that have failed."""
    failed = []
    (root / "build").mkdir(exist_ok=True)
    with TemporaryDirectory(dir=root / "build") as folder:
        for warning in report.machine_warnings(report.machine_facts(Path(folder))):
            print(f"warning: {warning}", file=sys.stderr)
        for name, table in tables.items():
            print(f"\n--- {name}", flush=True)
            began = time.monotonic()
            try:
                renew(name, table, root, Path(folder))
            except BenchError as error:
                failed.append(name)
                print(f"figures: {error}", file=sys.stderr)
            print(f"--- {name} took {time.monotonic() - began:.0f} s", flush=True)
    return failed


def main(words: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.measure.figures", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"only these, of: {' '.join(TABLES)}")
    names = parser.parse_args(words).names or list(TABLES)
    if unknown := [name for name in names if name not in TABLES]:
        parser.error(f"there is no table {unknown[0]!r}; choose from: {' '.join(TABLES)}")
    if failed := renew_all({name: TABLES[name] for name in names}, ROOT):
        sys.exit(f'figures: not all were measured. To try again: make figures ARGS="{" ".join(failed)}"')


if __name__ == "__main__":
    main()
