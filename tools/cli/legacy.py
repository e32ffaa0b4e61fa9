"""Backward compatibility for the options and commands of earlier releases of `shardkv`."""

from __future__ import annotations

import os
import sys
from copy import copy
from typing import Any

import click

from shardkv.tools.cli.common import LazyGroup
from shardkv.tools.common.failure import EXIT_UNREACHABLE, fail

# --- options ---------------------------------------------------------------------------------------------------------

OLD_OPTION_NAMES = {"--keep-exports": "--retain-bases", "--export": "--base"}
"""The old name of each renamed option, keyed by its current name."""


class RenamedOption(click.Option):
    """A click option that also accepts its old name. Help and errors show only the current name."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._shown = copy(self)
        self.opts = [*self.opts, OLD_OPTION_NAMES[self.opts[0]]]

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the option's entry for `--help`, without its old name."""
        return click.Option.get_help_record(self._shown, ctx)

    def get_error_hint(self, ctx: click.Context | None) -> str:
        """Return the option's name for error messages, without its old name."""
        return click.Option.get_error_hint(self._shown, ctx)


LEGACY_ALIAS_OF_FROM_OPTION = click.option("--first", "old_first", type=click.IntRange(0), hidden=True)
"""The hidden option `--first` of `inspect log`, an old name of `--from`. `translate_old_log_options` translates it."""


def translate_old_log_options(options: dict[str, Any]) -> dict[str, Any]:
    """Translate old uses of the `options` of `inspect log` into their current form.

    `--last` was an index before commit 68f5d17, and is a number of entries since then. It is still read as an index in
    the calls that were otherwise invalid after that commit: together with `--first`, and as `--last 0`.
    """
    found = dict(options)
    first = found.pop("old_first")
    if first is not None:
        found["first"] = first
    if found["tail"] == 0 or (first is not None and found["tail"] is not None):
        found["last"], found["tail"] = found["tail"], None
    return found


# --- commands --------------------------------------------------------------------------------------------------------

RENAMED_PLANTED_BUGS = {
    "image-keeps-a-conflicting-log": "snapshot-keeps-a-conflicting-log",
    "purge-past-the-durable-applied": "compaction-past-the-durable-applied",
    "purge-without-its-base": "compaction-without-its-base",
}
"""The current name of each renamed planted bug, keyed by its old name."""

OLD_POWERCUT_TARGETS = ("store", "peer")
"""The targets that the old `shardkv powercut` command could record."""


class GroupWithOldCommands(LazyGroup):
    """A command group that also accepts the old commands `mutants`, `scenarios` and `powercut store|peer`. They test
    shardkv itself, so it runs their code from `tests/`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve an old test command to a command that runs its program in `tests/`, and any other command as
        usual."""
        name, *words = args
        test_args: list[str] | None = None
        if name in ("mutants", "scenarios"):
            test_args = words
        elif name == "powercut":
            test_args = _old_powercut_arguments(words)
        if test_args is None:
            return super().resolve_command(ctx, args)
        return name, click.Command(name, callback=lambda: _exec_tests_module(name, test_args)), []


def _old_powercut_arguments(words: list[str]) -> list[str] | None:
    """Return the arguments for `tests.powercut` if `words` are a call of the old `powercut` command, and None if they
    are for the current one or are empty."""
    values = ("--seed", "--states", "--jobs", "--plant", "--keep", "--recording", "--state")
    targets = click.Argument(["targets"], nargs=-1, type=click.Choice(OLD_POWERCUT_TARGETS))
    parameters = [targets, click.Option(["--json"], is_flag=True), *(click.Option([name]) for name in values)]
    try:
        given = click.Command("powercut", params=parameters, add_help_option=False).make_context("", list(words)).params
    except click.UsageError:
        return None
    if given["targets"] or given["plant"] or given["recording"]:
        return words
    return [*OLD_POWERCUT_TARGETS, *words] if words else None


def _exec_tests_module(name: str, words: list[str]) -> None:
    """Replace this process with `python -m tests.NAME`, passing on `words` with old bug names translated. Fail if this
    is not a source checkout."""
    from shardkv.tools.cluster.fork_server import PACKAGE_IMPORT_ROOT, child_environment

    if not (PACKAGE_IMPORT_ROOT / "tests" / name / "__main__.py").exists():
        instead = f"python -m tests.{name}"  # tidy: the name is one of ours
        fail(f"this command tests shardkv itself: run `{instead}` in a checkout of it", EXIT_UNREACHABLE)
    renamed = [
        option + equals + RENAMED_PLANTED_BUGS.get(value, value)
        for option, equals, value in (w.rpartition("=") for w in words)
    ]
    # With -P, a folder `tests` in the working directory cannot hide ours.
    os.execve(sys.executable, [sys.executable, "-P", "-m", f"tests.{name}", *renamed], child_environment())
