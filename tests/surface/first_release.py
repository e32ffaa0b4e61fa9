"""What the first release offered, and what no `__all__`, API page or help shows today (see `shardkv.tools.legacy`)."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name

import click

import shardkv
from shardkv.tools.cli.main import cli
from shardkv.tools.legacy import imports, names
from tests.surface import names as today

OFFERED = """
raftlog.codec dumps loads
raftlog.machine Applied NotLeader NotTaken Refusal StateMachine Unknown
raftlog.net.sim NetConditions UNRELIABLE
raftlog.net.tcp Address TcpRpcClient TcpTransport parse_address
raftlog.sessions TABLES counters
raftlog.types LogId
store.engine ReadTxn WriteTxn
tools.chaos.load Client
tools.chaos.machine MachineClient connect_machine
tools.chaos.page page
tools.chaos.run Plan run
tools.cluster LocalCluster
tools.layout Layout
tools.proxy CUT PERFECT UNRELIABLE Conditions Proxy WayCount open_proxy
tools.pytest_plugin.sim GroupClient check_cluster check_group make_cluster make_group settle trouble
tools.sim.disk DiskConditions
tools.sim.group SimGroup
tools.sim.world World
"""
"""The modules and names in the pages, the examples and the lists `__all__` of b7a370e."""

CLASSES = {
    "Layout": "shardkv.tools.cluster.Layout",
    "ProcessCluster": "shardkv.testing.ProcessCluster",
    "Proxy": "shardkv.tools.proxy.Proxy",
    "SimCluster": "shardkv.testing.SimCluster",
}
"""Those with old members."""

COMMANDS = {"mutants": "mutants", "scenarios": "scenarios", "powercut store": "powercut", "powercut peer": "powercut"}
"""The old commands, and their programs in `tests/`."""
LATER = ("--table", "--few", "choice=folder")
"""What only these programs have."""


def python_lines() -> Iterator[str]:
    """An adapter has lines for its arguments too. An alias has those of what it stands for."""
    for module, *members in map(str.split, OFFERED.strip().splitlines()):
        for member in members:
            with suppress(ImportError, AttributeError):  # its lines are missed then
                place = imports.OLD_NAMES_BY_MODULE.get(module, {}).get(member)
                value = resolve_name(f"shardkv.{place}" if place else f"{imports.current_module_name(module)}:{member}")
                yield f"python {module}.{member}"
                if inspect.isfunction(value) and value.__module__.startswith("shardkv.tools.legacy"):
                    yield from today.lines_of(f"{module}.{member}", value)
    for kind, members in names.OLD_ATTRIBUTES_BY_CLASS.items():
        if hasattr(resolve_name(CLASSES[kind]), "__getattr__"):
            yield from (f"python {CLASSES[kind]}.{member}" for member in members)
    with suppress(AttributeError):
        yield f"python shardkv.Clerk: is={shardkv.Clerk.__name__}"
    if hasattr(object.__new__(shardkv.Client), "page"):
        yield "python shardkv.Clerk.page"
    with suppress(TypeError):
        shardkv.connect(addresses=[])  # it does nothing before `async with`
        yield "python shardkv.connect(addresses): keyword; optional"
    if find_spec("shardkv.legacy"):
        yield "python shardkv.legacy"


def command_lines() -> Iterator[str]:
    """The commands that start a program of `tests/`."""
    for line, program in COMMANDS.items():
        with suppress(click.UsageError):
            _, found, _ = cli.resolve_command(click.Context(cli), line.split())
            if not found.params:  # it passes all words on
                own = getattr(import_module(f"tests.{program}.__main__"), program)
                lines = (one for one in today.command_lines(own) if not any(word in one for word in LATER))
                yield from (one.replace("command shardkv", f"command shardkv {line}", 1) for one in lines)
