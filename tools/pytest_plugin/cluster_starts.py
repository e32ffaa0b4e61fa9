"""Work out which of a test's functions start a cluster with `shardkv_both`, before any of them has run.

The fixtures' arguments alone do not tell: a function may take `shardkv_both` and not use it, or get it wrapped in a
factory fixture of the user's. So this module reads their source.
"""

from __future__ import annotations

import ast
import inspect
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

REAL_AND_SIM_FIXTURE_NAME = "shardkv_both"


class _NamesReadAndCalled(NamedTuple):
    """The names that a function's body reads, and those among them that it calls."""

    read: set[str]
    called: set[str]
    entered: set[str]
    """The names that the function calls and enters as context managers, outside its nested functions."""


def cluster_starters(functions: Mapping[str, Iterable[Any]], run_in_trio: Collection[str]) -> set[str]:
    """Return the names of those `functions` that start a cluster.

    `functions` has the fixtures, each after those that it needs, and then the test. A fixture has several functions if
    it uses one that it overrides. `run_in_trio` names those that pytest-trio runs; the others cannot start a cluster
    themselves.
    """
    names = {name: _names_in(bodies) for name, bodies in functions.items()}
    called = {name for used in names.values() for name in used.called}
    factories = {REAL_AND_SIM_FIXTURE_NAME}
    starters: set[str] = set()
    for name, used in names.items():
        if used.read & factories:
            # A fixture that others call may also have started the cluster itself, and yield a function such as
            # `client`.
            only_passes_it_on = name not in run_in_trio or (name in called and not used.entered & factories)
            (factories if only_passes_it_on else starters).add(name)
    return starters


def _names_in(functions: Iterable[Any]) -> _NamesReadAndCalled:
    """Return the names in the bodies of these functions."""
    names = _NamesReadAndCalled(set(), set(), set())
    for definition in filter(None, map(_parse_function, functions)):
        names.entered.update(_entered_context_manager_names(definition))
        for node in ast.walk(definition):
            match node:
                case ast.Name(id=name, ctx=ast.Load()):
                    names.read.add(name)
                case ast.Call(func=ast.Attribute(attr="getfixturevalue"), args=[ast.Constant(value=str(name))]):
                    names.read.add(name)
                case ast.Call(func=ast.Name(id=name)):
                    names.called.add(name)
    return names


def _entered_context_manager_names(parent: ast.AST) -> Iterator[str]:
    """Yield each `name` of `with name(...)`, `async with name(...)` or `enter_async_context(name(...))`, but not from
    nested functions."""
    for node in ast.iter_child_nodes(parent):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                continue
            case ast.withitem(context_expr=ast.Call(func=ast.Name(id=name))):
                yield name
            case ast.Call(func=ast.Attribute(attr="enter_async_context"), args=[ast.Call(func=ast.Name(id=name))]):
                yield name
        yield from _entered_context_manager_names(node)


def _parse_function(function: Any) -> ast.AST | None:
    """Return a function's syntax tree, or None if its source is not available."""
    try:
        source = inspect.getsource(function)
        # The import has already warned of an invalid escape. Under the test's filters, that could be a `SyntaxError`
        # now.
        with warnings.catch_warnings(action="ignore"):
            # A method is indented, and `dedent` fails if one of its strings has a line that is not.
            statement = ast.parse(f"if True:\n{source}" if source[0].isspace() else source).body[0]
    except (OSError, TypeError, SyntaxError):
        return None
    return statement.body[0] if isinstance(statement, ast.If) else statement
