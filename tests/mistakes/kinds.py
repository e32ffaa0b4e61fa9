"""The mistakes: a condition that is never true or lacks a part, a boundary that is off by one, a missing call."""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

OFF_BY_ONE: dict[type[ast.cmpop], ast.cmpop] = {
    ast.Lt: ast.LtE(),
    ast.LtE: ast.Lt(),
    ast.Gt: ast.GtE(),
    ast.GtE: ast.Gt(),
}
ONLY_REPORTS = (".mark(", "_say(")
NO_EFFECT = {"isinstance", "len", "type", "min", "max"}


@dataclass(frozen=True)
class Mistake:
    """In `file`, `new` takes the place of `node`. Only a test that runs one of `lines` can notice it."""

    file: str
    node: ast.expr
    new: bool | ast.expr
    lines: range

    def __str__(self) -> str:
        new = self.new if isinstance(self.new, bool) else ast.unparse(self.new)
        return f"{self.file}:{self.node.lineno} {ast.unparse(self.node):.110} -> {new!s:.60}"

    def source(self) -> str:
        """The file with the mistake. Its lines keep their numbers, and its functions keep their free variables."""
        node, lines = self.node, Path(self.file).read_bytes().splitlines(keepends=True)
        assert node.end_lineno is not None and node.end_col_offset is not None
        start = sum(map(len, lines[: node.lineno - 1])) + node.col_offset
        end = sum(map(len, lines[: node.end_lineno - 1])) + node.end_col_offset
        if isinstance(self.new, bool):
            new = f"{'True or' if self.new else 'False and'} ({ast.unparse(node)})"
        else:
            new = ast.unparse(self.new)
        whole, breaks = b"".join(lines), "\n" * (node.end_lineno - node.lineno)
        return f"{whole[:start].decode()}({new}{breaks}){whole[end:].decode()}"


def mistakes_in(file: str) -> Iterator[Mistake]:
    """All of a file, in a fixed order."""
    for node in ast.walk(ast.parse(Path(file).read_bytes())):
        if isinstance(node, ast.If) and "TYPE_CHECKING" not in ast.unparse(node.test):
            calls = {ast.unparse(call.func) for call in ast.walk(node.test) if isinstance(call, ast.Call)}
            plain = calls <= NO_EFFECT and ":=" not in ast.unparse(node.test)
            if_true = _lines(node.body[0], node.body[-1]) if plain else _lines(node.test)
            yield Mistake(file, node.test, False, if_true)
            if isinstance(node.test, ast.BoolOp):
                is_and = isinstance(node.test.op, ast.And)
                for value in node.test.values:
                    yield Mistake(file, value, is_and, _lines(value) if is_and else if_true)
        elif isinstance(node, ast.Compare) and type(node.ops[0]) in OFF_BY_ONE and "now" not in ast.unparse(node):
            changed = copy.deepcopy(node)
            changed.ops[0] = OFF_BY_ONE[type(node.ops[0])]
            yield Mistake(file, node, changed, _lines(node))
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call | ast.Await):
            called = ast.unparse(node)
            if not any(word in called for word in ONLY_REPORTS):
                yield Mistake(file, node.value, False, _lines(node))


def _lines(*nodes: ast.expr | ast.stmt) -> range:
    return range(nodes[0].lineno, (nodes[-1].end_lineno or 0) + 1)
