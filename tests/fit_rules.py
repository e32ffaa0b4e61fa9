"""Tidy rules that find stale tests without running them: planted bugs, patches and programs must fit the source.

Otherwise a slow or `long` test shows a renamed name late or never, and an assignment to an attribute that is gone does
nothing at all. The rules report only what is certainly wrong. They say nothing about a name that is computed at run
time, an instance's attribute, or another package.
"""

import ast
import re
import warnings
from collections.abc import Iterable, Iterator
from textwrap import dedent

from tests.mutants.planting import Edit, NotPlanted, changed
from tests.source_values import FUNCTIONS, UNKNOWN, Missing, Named, Reader, imported, rows
from tests.tidy_rules import Source, Tree, called

MADE_UP_TREES = ("tests/test_tidy.py", "tests/test_changed.py")
"""The programs in these files belong to small trees that the tests make up."""

OUR_PACKAGES = ("shardkv", "tests")
OUR_IMPORT = re.compile(rf"\b(?:from|import) (?:\w+, )*(?:{'|'.join(OUR_PACKAGES)})\b")

Finding = tuple[int, str]
"""A line's number, and what is wrong there."""


class Program(Source):
    """A program in a string of a test."""

    def __init__(self, text: str) -> None:
        self.path, self.text, self.lines = "program.py", text, text.splitlines()


def planted_bugs_fit_the_source(tree: Tree) -> list[str]:
    reader = Reader(tree)
    return [line for source in _tests(tree) for line in _report(source, _stale_bugs(reader, source))]


def names_in_tests_fit_the_source(tree: Tree) -> list[str]:
    reader = Reader(tree)
    return [line for source in _tests(tree) for line in _report(source, _stale_names(reader, source))]


def _tests(tree: Tree) -> list[Source]:
    return [source for source in tree.sources if source.top == "tests" and source.path not in MADE_UP_TREES]


def _report(source: Source, findings: Iterable[Finding]) -> list[str]:
    """Name each mistake at its first line only: a stale constant is stale wherever it is used."""
    first_lines: dict[str, int] = {}
    for line, what in sorted(findings):
        if not _is_exempt(source, line):
            first_lines.setdefault(what, line)
    return [source.found(line, what) for what, line in first_lines.items()]


def _is_exempt(source: Source, line: int) -> bool:
    return bool(re.search(r"# tidy: \S", source.line(line)))


# Planted bugs


def _stale_bugs(reader: Reader, source: Source) -> Iterator[Finding]:
    for line, edits in _bugs(reader, source) if "Edit(" in source.text else ():
        for module in dict.fromkeys(edit.module for edit in edits):
            its_edits = [edit for edit in edits if edit.module == module]
            texts = [text for edit in its_edits for text in (edit.old, edit.new)]
            try:
                text = _text_to_edit(reader, module)
                if text is not None and all(isinstance(one, str) and UNKNOWN not in one for one in texts):
                    changed(text, its_edits)
            except (Missing, NotPlanted) as error:
                yield line, str(error)


def _bugs(reader: Reader, source: Source) -> Iterator[tuple[int, list[Edit]]]:
    """Yield each bug's line and edits. Those of a `Mutant` stay together, because one may change another's text."""
    calls = source.nodes(ast.Call)
    tuples = [call.args[2] for call in calls if called(call.func) == "Mutant" and len(call.args) > 2]
    in_a_mutant = {edit for edits in tuples for edit in getattr(edits, "elts", ())}
    for node in (*tuples, *(call for call in calls if called(call.func) == "Edit" and call not in in_a_mutant)):
        for scope in reader.scopes(source, node):
            value = reader.value(node, scope)
            yield node.lineno, [edit for edit in (value, *rows(value)) if isinstance(edit, Edit)]


def _text_to_edit(reader: Reader, module: object) -> str | None:
    """Return the text of an edit's module, or None if it is not known. Raises `Missing`."""
    match module:
        case Named(dotted) if dotted.endswith(".__module__"):
            # `Edit(function.__module__, ...)` changes one function that is loaded already.
            if place := reader.find(dotted.removesuffix(".__module__")):
                source, function = place
                return dedent("\n".join(source.lines[function.lineno - 1 : function.end_lineno]) + "\n")
        case str() if module in reader.modules:
            return reader.modules[module].text
        case str() if "." in module and UNKNOWN not in module:
            example = reader.tree.root / f"{module.replace('.', '/')}.py"
            if not example.is_file():
                raise Missing(f"there is no module {module}")
            return example.read_text(encoding="utf-8")
    return None


# Patches and programs


def _stale_names(reader: Reader, source: Source) -> Iterator[Finding]:
    for line, dotted in (*_patched_names(reader, source), *_used_names(source)):
        try:
            reader.find(dotted)
        except Missing as error:
            yield line, str(error)
    for line, program in _programs(reader, source):
        for its_line, what in _stale_names(reader, program):
            if not _is_exempt(program, its_line):
                yield line, f"in a program: {what}"


def _patched_names(reader: Reader, source: Source) -> Iterator[tuple[int, str]]:
    """Yield the targets of `setattr`, `delattr` and `mock.patch`, except those that are allowed to be missing."""
    for call in source.nodes(ast.Call) if "attr(" in source.text or "patch" in source.text else ():
        kind = called(call.func)
        if kind not in ("setattr", "delattr", "patch", "object", "multiple") or not call.args:
            continue
        keywords = {keyword.arg for keyword in call.keywords}
        if keywords & {"raising", "create"}:
            continue
        for scope in reader.scopes(source, call):
            match reader.values(call.args, scope):
                case [Named(owner) | str(owner)] if kind == "multiple":
                    yield from ((call.lineno, f"{owner}.{name}") for name in keywords if name)
                case [Named(owner), str(name), *_]:
                    yield call.lineno, f"{owner}.{name}"
                case [str(dotted), *_]:
                    yield call.lineno, dotted


def _used_names(source: Source) -> Iterator[tuple[int, str]]:
    """Yield what is imported, and the attributes of it that are read or assigned."""
    for one in source.imports:
        yield one.line, one.module if one.name in (None, "*") else f"{one.module}.{one.name}"
    meanings: dict[str, str] = {}
    # An imported name that has a second meaning anywhere in the file is left out, and so are other packages.
    left_out = {node.arg for node in source.nodes(ast.arg)}
    left_out |= {node.id for node in source.nodes(ast.Name) if type(node.ctx) is ast.Store}
    left_out |= {node.name for node in source.nodes(*FUNCTIONS, ast.ClassDef, ast.ExceptHandler, ast.MatchAs)}
    for node in source.nodes(ast.Import, ast.ImportFrom):
        for name, origin in imported(source, node).items():
            if meanings.setdefault(name, origin.dotted) != origin.dotted or not origin.dotted.startswith(OUR_PACKAGES):
                left_out.add(name)
    for attribute in source.nodes(ast.Attribute):
        node, path = attribute, ""
        while type(node) is ast.Attribute:
            node, path = node.value, f".{node.attr}{path}"
        if type(node) is ast.Name and node.id in meanings and node.id not in left_out:
            yield attribute.lineno, meanings[node.id] + path


def _programs(reader: Reader, source: Source) -> Iterator[tuple[int, Program]]:
    """Yield the strings that import our modules and can be parsed, also those that are put together from parts."""
    constants = [node for node in source.nodes(ast.Constant) if type(node.value) is str and "import" in node.value]
    texts = {node.value: node.lineno for node in constants if OUR_IMPORT.search(node.value)}
    for node in source.nodes(ast.JoinedStr, ast.BinOp) if texts else ():
        for scope in reader.scopes(source, node):
            text = reader.value(node, scope)
            if "import" in text and OUR_IMPORT.search(text):
                texts.setdefault(text, node.lineno)
    for text, line in texts.items():
        program = Program(dedent(text))
        try:
            with warnings.catch_warnings(action="ignore"):
                _ = program.syntax
        except SyntaxError:
            continue  # prose, or only a piece of a program
        yield line, program


RULES = (planted_bugs_fit_the_source, names_in_tests_fit_the_source)
