"""`shardkv inspect config-history`: the changes of the configuration."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path

import click

from shardkv.tools.cli.common import json_option, print_json
from shardkv.tools.cli.inspect.commands import (
    dirs_and_connect_arguments,
)
from shardkv.tools.cli.inspect.group_commands import read_traces_or_exit
from shardkv.tools.common.failure import EXIT_USAGE, fail
from shardkv.tools.inspect.messages.configs import ConfigChange, Configuration, TimedMove
from shardkv.tools.inspect.text.formatting import (
    Row,
    escape_unprintable,
    format_duration,
    format_noun_with_numbers,
    format_ranges,
    format_time,
)
from shardkv.tools.inspect.timeline.config_changes import config_changes
from shardkv.tools.inspect.timeline.config_history import configurations


@click.command(name="config-history")
@dirs_and_connect_arguments
@json_option
def config_history(directories: Sequence[Path], as_json: bool) -> None:
    """Show each configuration: who asked for it, which entries posted it and put it into force, which controllers have
    it, which shards moved where, and how long each step took. A change that was cancelled or is not finished says so.

    DIR is the directory of a controller, or of a cluster. The steps of the moves are in the logs of the shard groups.
    The exit code is 3 if the disks are too few, have forked, or may be old.

    \b
    Example: shardkv inspect config-history shardkv-data
    --json: one object per configuration: num posted_ms in_force_ms request client seq source committed groups shards
    finished cancelled (why, or "") cancelled_ms stayed moves_known repair note
    moves [{shard source target freeze_ms copy_ms install_ms delete_ms rows}] (null if not known)
    status by joined left configuration {num shards groups} posted_index posted_term posted_leader
    in_force_index in_force_term in_force_leader peers {name: log, snapshot, missing or unknown}.
    """
    traces, groups, worst = read_traces_or_exit(directories)
    if any(trace.head.has_custom_machine for trace in traces):
        fail("these peers run a state machine of your own, and so have no configurations", EXIT_USAGE)
    if 0 not in groups:
        fail("none of these peers is a controller: only group 0 has the configurations", EXIT_USAGE)
    configs = configurations(groups)
    for config, change in zip(configs, config_changes(groups[0], configs), strict=True):
        if as_json:
            print_json(_config_row(config, change))
        else:
            click.echo("\n".join(_config_lines(config, change)))
    sys.exit(worst)


def _config_row(config: Configuration, change: ConfigChange) -> Row:
    row = {key: value for key, value in asdict(config).items() if key != "previous"}
    # The moves of `config` have their times too.
    row |= vars(change) | {"moves": None if change.moves is None else row["moves"]}
    return row | {"configuration": {key: row[key] for key in ("num", "shards", "groups")}, "peers": dict(change.peers)}


def _position_lines(change: ConfigChange) -> Iterator[str]:
    for step, index, term, leader in (
        ("posted", change.posted_index, change.posted_term, change.posted_leader),
        ("put into force", change.in_force_index, change.in_force_term, change.in_force_leader),
    ):
        if index is not None:
            yield f"  {step} by entry {index} of term {term}" + (f", which {leader} led" if leader else "")
    places = ", ".join(f"{name} {location}" for name, location in change.peers.items())
    yield f"  {'its post ' if change.status == 'running' else ''}on the disks: {places}"


def _config_lines(config: Configuration, change: ConfigChange) -> Iterator[str]:
    took = "not in force" if not config.finished else f"in force {format_time(config.in_force_ms)}"
    if config.posted_ms is not None and config.in_force_ms is not None:
        took += f" (after {format_duration(config.in_force_ms - config.posted_ms)})"
    sure = "" if config.committed else ", not known to be committed"
    yield f"configuration {config.num}: posted {format_time(config.posted_ms)}, {took}, from the {config.source}{sure}"
    by = escape_unprintable(change.by or "an unknown author")
    request = f"request {config.request}" if config.request else "no request id"
    yield f"  by {by}, {request}" + (f", client {config.client}#{config.seq}" if config.client else "")
    yield from _position_lines(change)
    if config.repair:
        yield f"  {config.note}"
    if config.cancelled:
        when = f" {format_time(config.cancelled_ms)}" if config.cancelled_ms else ""
        stayed = f"; {format_noun_with_numbers('shard', config.stayed)} did not move" if config.stayed else ""
        yield f"  cancelled{when}: {escape_unprintable(config.cancelled)}{stayed}"
    if not config.finished and config.committed:
        yield "  the change is not finished: the controllers go on with it while they run"
    if not config.moves_known:
        yield "  its moves are not known: the configuration before it is missing"
    ways: dict[tuple[int, int], list[TimedMove]] = {}
    for step in config.moves:
        ways.setdefault((step.source, step.target), []).append(step)
    for (source, target), steps in sorted(ways.items()):
        names = [f"group {gid}" if gid else "no group" for gid in (source, target)]
        yield f"  {names[0]} -> {names[1]}: shards {format_ranges(s.shard for s in steps)}"
        for step in steps:
            yield f"    shard {step.shard}: {_shard_move_text(step, config)}"


def _shard_move_text(step: TimedMove, config: Configuration) -> str:
    marks = [
        ("posted", config.posted_ms),
        ("frozen", step.freeze_ms),
        ("first rows", step.copy_ms),
        ("installed", step.install_ms),
        ("in force", config.in_force_ms),
        ("deleted", step.delete_ms),
    ]
    if step.copy_ms is not None and step.freeze_ms is not None and step.copy_ms < step.freeze_ms:  # a live copy
        marks[1], marks[2] = marks[2], marks[1]
    known = [(name, ms) for name, ms in marks if ms is not None]
    if len(known) < 2 or (step.freeze_ms is None and step.install_ms is None):
        return "its steps are in none of these logs"
    # The times may be from two clocks, and a difference negative.
    texts = [
        f"{name} {'+' if ms >= before else ''}{format_duration(ms - before)}"
        for (_, before), (name, ms) in pairwise(known)
    ]
    return ", ".join(texts) + (f" ({step.rows} rows)" if step.rows is not None else "")
