"""Finding out from the source whether a call that has ended with `sys.exit` has skipped any of its caller's code."""

from __future__ import annotations

import ast
import linecache
from functools import lru_cache
from itertools import islice, pairwise
from types import TracebackType

from shardkv.tools.testkit.world.base.current import unpatched

_Position = tuple[int, int]
_parse = lru_cache(maxsize=4)(ast.parse)


def has_skipped_code(trace: TracebackType) -> bool:
    """Return whether the function of the traceback entry `trace` had more to do after its call than to return.

    `with` and `finally` run in spite of an exit, so they do not count. Without the function's source, return True.
    """
    path = _nodes_around_call(trace)
    if not path:
        return True
    if _is_exit_call(path[0]):  # unlike `sys.exit`, the built-in `exit` has a frame of its own
        return False
    if isinstance(path[0], ast.Assert):  # pytest may give the calls in an `assert` the position of the statement
        return True
    for node, parent in pairwise(path):
        if isinstance(node, ast.Return):
            return False
        if not isinstance(node, ast.stmt | ast.ExceptHandler | ast.match_case) and not _only_passes_on(parent, node):
            return True
        for later in _statements_after(node, parent):
            if isinstance(later, ast.Return):
                return not isinstance(later.value, ast.Constant | None)
            if not isinstance(later, ast.Pass):
                return True
        if isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            break
    return False


def _only_passes_on(parent: ast.AST, value: ast.AST) -> bool:
    """Return whether `parent` has nothing left to test or call once it has `value`."""
    match parent:
        case ast.BoolOp():
            return value is parent.values[-1]
        case ast.IfExp():
            return value is not parent.test
    return isinstance(parent, ast.Expr | ast.Return | ast.Await | ast.Lambda | ast.Assign) or _is_exit_call(parent)


def _is_exit_call(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func) in ("sys.exit", "exit", "quit")


def _statements_after(node: ast.AST, parent: ast.AST) -> list[ast.AST]:
    """Return the statements of `parent` that follow when its statement `node` has ended. A loop follows its body."""
    for name in ("body", "orelse", "finalbody"):
        block = getattr(parent, name, None)
        if isinstance(block, list) and node in block:
            rest: list[ast.AST] = block[block.index(node) + 1 :]
            if name == "body" and isinstance(parent, ast.For | ast.AsyncFor | ast.While):
                return [*rest, parent]
            if name == "body" and isinstance(parent, ast.Try | ast.TryStar):
                return [*rest, *parent.orelse]
            return rest
    return []


def _nodes_around_call(trace: TracebackType) -> list[ast.AST]:
    """Return the syntax nodes that contain the call of `trace`, the innermost first, or [] if they are not known."""
    code = trace.tb_frame.f_code
    line, end_line, column, end_column = next(islice(code.co_positions(), trace.tb_lasti // 2, None))
    if line is None or end_line is None or column is None or end_column is None:
        return []
    try:
        with unpatched():
            module = _parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:  # the file has changed since its import
        return []
    return _nodes_around(module, (line, column), (end_line, end_column))


def _nodes_around(node: ast.AST, start: _Position, end: _Position) -> list[ast.AST]:
    # Search all children, because a decorator lies outside of its function's position.
    for child in ast.iter_child_nodes(node):
        if inner := _nodes_around(child, start, end):
            return [*inner, node]
    if not isinstance(node, ast.stmt | ast.expr):
        return []
    return [node] if (node.lineno, node.col_offset) <= start and end <= (node.end_lineno, node.end_col_offset) else []
