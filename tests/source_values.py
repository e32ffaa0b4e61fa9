"""What the names and expressions of a tree's Python files stand for, as far as that can be read without running them.

A value is a string, a tuple of values, an `Edit`, or a `Named` module, class or function. Everything else is `UNKNOWN`,
which is a string too, so that it can be a part of a longer one.
"""

import ast
from collections import ChainMap, Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import product

from tests.mutants.planting import Edit
from tests.tidy_rules import Source, Tree, called

UNKNOWN = "UNKNOWN_VALUE"
"""An identifier, so that a program with an unknown part can usually still be parsed."""

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
BASES_WITHOUT_MEMBERS = ("abc.ABC", "typing.Generic", "typing.Protocol")

Scope = Mapping[str, object]
Definition = tuple[Source, ast.AST]


@dataclass(frozen=True)
class Named:
    """Whatever a dotted name leads to, if it exists."""

    dotted: str


class Missing(Exception):
    """One of our modules or classes certainly lacks a name."""


def statements(body: Sequence[ast.AST]) -> Iterator[ast.AST]:
    """Yield the statements that can run in this body's own scope."""
    for node in body:
        yield node
        if isinstance(node, ast.If) and called(node.test) == "TYPE_CHECKING":
            yield from statements(node.orelse)
        elif not isinstance(node, (*FUNCTIONS, ast.ClassDef)):
            for field in ("body", "orelse", "handlers", "finalbody", "cases"):
                yield from statements(getattr(node, field, ()))


def imported(source: Source, node: ast.AST) -> dict[str, Named]:
    """Return the names that a statement imports."""
    match node:
        case ast.Import(names=names):
            tops = {one.name: one.name.partition(".")[0] for one in names}
            return {one.asname or tops[one.name]: Named(one.name if one.asname else tops[one.name]) for one in names}
        case ast.ImportFrom(module=module, names=names, level=level):
            return {one.asname or one.name: Named(f"{source._absolute(module, level)}.{one.name}") for one in names}
    return {}


def assigned(node: ast.AST) -> list[str]:
    """Return the variables and parameters that get a value anywhere inside `node`, each as often as it does."""
    names = []
    for inner in ast.walk(node):
        if type(inner) is ast.Name and type(inner.ctx) is ast.Store:
            names.append(inner.id)
        elif type(inner) is ast.arg:
            names.append(inner.arg)
    return names


def times_assigned(function: ast.FunctionDef) -> Counter[str]:
    return Counter(name for part in (function.args, *function.body) for name in assigned(part))


def branches(node: ast.AST) -> list[ast.AST]:
    return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]


def targets(node: ast.AST) -> list[ast.AST]:
    """Return what a statement assigns to, without the statements inside it."""
    match node:
        case ast.Assign(targets=several):
            return several
        case ast.With(items=items):
            return [item.optional_vars for item in items if item.optional_vars]
    return [node.target] if hasattr(node, "target") else []


def unpacked(target: ast.AST, value: object) -> dict[str, object]:
    """Return the variables of `target = value`. Those that are left out are unknown."""
    if isinstance(target, ast.Name):
        return {target.id: value}
    if not (isinstance(target, ast.Tuple | ast.List) and isinstance(value, tuple)):
        return {}
    parts = target.elts
    if parts and isinstance(parts[-1], ast.Starred):
        parts, value = [*parts[:-1], parts[-1].value], (*value[: len(parts) - 1], value[len(parts) - 1 :])
    if len(parts) != len(value):
        return {}
    return {name: one for pair in zip(parts, value, strict=True) for name, one in unpacked(*pair).items()}


def rows(value: object) -> tuple[object, ...]:
    """Return the items of a value. One that is no tuple has a single unknown item."""
    return value if isinstance(value, tuple) and value else (UNKNOWN,)


class Reader:
    """The definitions and values in the files of one tree."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.modules = {source.module: source for source in tree.sources}
        self.find = cache(self._find)
        self._members = cache(self._read_members)
        self._module_scope = cache(self._read_module_scope)
        self._scopes_inside = cache(self._read_scopes_inside)
        self._times_assigned = cache(times_assigned)

    # --- definitions

    def _find(self, dotted: str) -> Definition | None:
        """Return the module, class or function of this name, or None if it is something else or not ours. Raises
        `Missing`."""
        if dotted in self.modules:
            return self.modules[dotted], self.modules[dotted].syntax
        owner, _, name = dotted.rpartition(".")
        place = self.find(owner) if owner else None
        if place is None or isinstance(place[1], FUNCTIONS) or name.startswith("__") or UNKNOWN in name:
            return None
        source, node = place
        if isinstance(node, ast.Module) and owner != source.module:
            return self.find(f"{source.module}.{name}")  # it may be a module of that package
        members = self._members(source, node)
        match members.get(name):
            case Named(origin):
                return self.find(origin) if origin != dotted else None
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef() as definition:
                return source, definition
            case None if not {"*", "__getattr__"} & members.keys():
                return self._inherited(source, node, dotted)
        return None

    def _inherited(self, source: Source, node: ast.AST, dotted: str) -> Definition | None:
        owner, _, name = dotted.rpartition(".")
        for expression in getattr(node, "bases", ()):
            without_arguments = expression.value if isinstance(expression, ast.Subscript) else expression
            base = self.value(without_arguments, self._module_scope(source))
            if not isinstance(base, Named):
                return None
            if base.dotted not in BASES_WITHOUT_MEMBERS:
                try:
                    return self.find(f"{base.dotted}.{name}")
                except Missing:
                    continue
        raise Missing(f"{owner} has no {name}")

    def _read_members(self, source: Source, owner: ast.Module | ast.ClassDef) -> dict[str, object]:
        members: dict[str, object] = {}
        if isinstance(owner, ast.ClassDef):
            # A test may put a property in the place of an instance's attribute.
            inside = [node for node in source.nodes(ast.Attribute) if owner.lineno <= node.lineno <= owner.end_lineno]
            members |= {node.attr: UNKNOWN for node in inside if isinstance(node.ctx, ast.Store)}
        for node in statements(owner.body):
            members |= imported(source, node)
            members |= {name: UNKNOWN for target in targets(node) for name in assigned(target)}
            if isinstance(node, (*FUNCTIONS, ast.ClassDef)):
                members[node.name] = node
        return members

    # --- values

    def value(self, node: ast.AST, scope: Scope) -> object:
        """Return the value of an expression."""
        match node:
            case ast.Constant(value=str(text)):
                return text
            case ast.Name(id=name):
                return scope.get(name, UNKNOWN)
            case ast.Attribute(value=left, attr=name) if isinstance(owner := self.value(left, scope), Named):
                return Named(f"{owner.dotted}.{name}")
            case ast.Tuple(elts=items) | ast.List(elts=items):
                return self.values(items, scope)
            case ast.JoinedStr(values=parts):
                return "".join(self._text(part, scope) for part in parts)
            case ast.FormattedValue(value=inner, conversion=conversion):
                text = self._text(inner, scope)
                return repr(text) if conversion == ord("r") else text
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return self._text(left, scope) + self._text(right, scope)
            case ast.Call(func=function, args=arguments) if called(function) == "param":
                row = self.values(arguments, scope)
                return row[0] if len(row) == 1 else row
            case ast.Call(func=function, args=[_, _, _] as arguments) if called(function) == "Edit":
                return Edit(*(self.value(argument, scope) for argument in arguments))
        return UNKNOWN

    def values(self, nodes: Sequence[ast.AST], scope: Scope) -> tuple[object, ...]:
        """Return the values of a tuple's items or a call's arguments."""
        values: list[object] = []
        for node in nodes:
            values += (
                rows(self.value(node.value, scope)) if isinstance(node, ast.Starred) else [self.value(node, scope)]
            )
        return tuple(values)

    def _text(self, node: ast.AST, scope: Scope) -> str:
        value = self.value(node, scope)
        return value if isinstance(value, str) else UNKNOWN

    # --- scopes

    def scopes(self, source: Source, node: ast.AST, *, follow_calls: bool = True) -> list[Scope]:
        """Return the variables at `node`, once for each case of its test, call of its helper and turn of its loops."""
        blocks = source.nodes(*FUNCTIONS, ast.For)
        around = [block for block in blocks if block.body[0].lineno <= node.lineno <= block.end_lineno]
        return self._scopes_inside(source, tuple(sorted(around, key=lambda block: block.lineno)), follow_calls)

    def _read_scopes_inside(self, source: Source, blocks: tuple[ast.AST, ...], follow_calls: bool) -> list[Scope]:
        if not blocks:
            return [self._module_scope(source)]
        around = self._scopes_inside(source, blocks[:-1], follow_calls)
        return [inner for outer in around for inner in self._enter(source, blocks[-1], outer, follow_calls)]

    def _enter(self, source: Source, block: ast.AST, outer: Scope, follow_calls: bool) -> Iterator[Scope]:
        if isinstance(block, ast.For):
            for row in rows(self.value(block.iter, outer)):
                yield ChainMap(unpacked(block.target, row), dict.fromkeys(assigned(block.target), UNKNOWN), outer)
            return
        times = self._times_assigned(block)
        cases = self._cases(block, outer)
        if follow_calls and not block.name.startswith("test_"):
            cases = list(self._calls(source, block)) or cases
        for case in cases:
            parameters = {name: value for name, value in case.items() if times[name] == 1}
            yield self._run(source, block, ChainMap(dict.fromkeys(times, UNKNOWN) | parameters, outer), times)

    def _cases(self, function: ast.FunctionDef, scope: Scope) -> list[dict[str, object]]:
        cases: list[dict[str, object]] = [{}]
        for decorator in function.decorator_list:
            if isinstance(decorator, ast.Call) and called(decorator.func) == "parametrize":
                names, table = (*self.values(decorator.args, scope), UNKNOWN, UNKNOWN)[:2]
                text = ",".join(map(str, names)) if isinstance(names, tuple) else str(names)
                parameters = [ast.Name(name.strip()) for name in text.split(",")]
                target = parameters[0] if names == parameters[0].id else ast.Tuple(parameters)
                cases = [case | unpacked(target, row) for case in cases for row in rows(table)]
        return cases

    def _calls(self, source: Source, helper: ast.FunctionDef) -> Iterator[dict[str, object]]:
        parameters = [parameter.arg for parameter in helper.args.args]
        for caller, call in self._calls_by_name[helper.name]:
            if self._module_scope(caller).get(helper.name) == Named(f"{source.module}.{helper.name}"):
                # The callers of the caller are not followed, so a recursive helper has an end.
                scopes = self.scopes(caller, call, follow_calls=False)
                for scope, *arguments in product(scopes, *map(branches, call.args)):
                    yield dict(zip(parameters, self.values(arguments, scope), strict=False))

    @cached_property
    def _calls_by_name(self) -> dict[str, list[tuple[Source, ast.Call]]]:
        calls = defaultdict(list)
        for source in self.tree.sources:
            for call in source.nodes(ast.Call) if source.top == "tests" else ():
                if type(call.func) is ast.Name:
                    calls[call.func.id].append((source, call))
        return calls

    def _read_module_scope(self, source: Source) -> Scope:
        written = [target for node in statements(source.syntax.body) for target in targets(node)]
        return self._run(source, source.syntax, {}, Counter(name for target in written for name in assigned(target)))

    def _run(self, source: Source, block: ast.AST, scope: dict[str, object], times: Counter[str]) -> Scope:
        """Add a block's own variables to `scope`. One that is assigned several `times` stays unknown."""
        for node in statements(block.body):
            scope.update(imported(source, node))
            match node:
                case (
                    ast.Assign(targets=[target], value=right) | ast.AnnAssign(target=target, value=ast.expr() as right)
                ):
                    variables = unpacked(target, self.value(right, scope))
                    scope.update({name: value for name, value in variables.items() if times[name] == 1})
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                    scope[name] = Named(f"{source.module}.{name}") if block is source.syntax else UNKNOWN
        return scope
