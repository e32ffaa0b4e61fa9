"""Tell from the source of a test or fixture that it is certain to start a cluster.

**The rule**: a start is unconditional if it is a statement of the function's own body, or lies within nothing but `with`
blocks and the first block of a `try`, and no `return` comes before it. A `pytest.skip` before it does not matter. Of
any other start, only a run can tell.
"""

from __future__ import annotations

import ast
import inspect
import warnings
from collections.abc import Iterator, Mapping
from functools import cache
from tokenize import TokenError
from types import CodeType
from typing import Any


def always_starts(function: Any, arguments: Mapping[str, object], factory: object) -> bool:
    """Return whether `function`, called with `arguments`, unconditionally starts a cluster with `factory`.

    The argument's value counts and not its name, because a suite's override of `shardkv_both` may share one cluster.
    """
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and any(arguments.get(name) is factory for name in _names_always_entered(code))


@cache
def _names_always_entered(code: CodeType) -> frozenset[str]:
    """Return each name that this function is certain to call and enter, as in `async with name(...)`."""
    try:
        source = inspect.getsource(code)
        with warnings.catch_warnings(action="ignore"):  # those of the source were given when it was imported
            # A method is indented. `dedent` would fail on a string with a line that is not.
            tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError, TokenError):
        return frozenset()
    function = tree.body[0].body[0] if isinstance(tree.body[0], ast.If) else tree.body[0]
    if not isinstance(function, ast.AsyncFunctionDef):
        return frozenset()
    entered = set()
    for statement in _unconditional_statements(function.body):
        for manager in _entered_managers(statement):
            if isinstance(manager, ast.Call) and isinstance(manager.func, ast.Name):
                entered.add(manager.func.id)
    assigned = {node.id for node in ast.walk(function) if isinstance(node, ast.Name) and type(node.ctx) is ast.Store}
    return frozenset(entered - assigned)


def _unconditional_statements(block: list[ast.stmt]) -> Iterator[ast.stmt]:
    for statement in block:
        yield statement
        if isinstance(statement, ast.With | ast.AsyncWith | ast.Try | ast.TryStar):
            yield from _unconditional_statements(statement.body)
        if _may_return(statement):
            return


def _may_return(node: ast.AST) -> bool:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):  # its `return` ends only that function
        return False
    return isinstance(node, ast.Return) or any(map(_may_return, ast.iter_child_nodes(node)))


def _entered_managers(statement: ast.stmt) -> list[ast.expr]:
    """Return the async context managers that the statement enters, with `async with` or through an exit stack."""
    if isinstance(statement, ast.AsyncWith):
        return [item.context_expr for item in statement.items]
    if isinstance(statement, ast.Expr | ast.Assign | ast.AnnAssign):
        match statement.value:
            case ast.Await(value=ast.Call(func=ast.Attribute(attr="enter_async_context"), args=managers)):
                return managers
    return []
