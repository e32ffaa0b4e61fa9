"""The tidy rule that no message builds a command by hand: `shardkv.shell.command` quotes what may need it."""

import ast
import re

from tests.tidy_rules import Tree, called

FIELD = "\0"
"""Stands for a variable part of a text."""
PROGRAM = r"(?:shardkv|pytest|python3?|kubectl|chmod|cd|cp|mv|rm)"
BY_HAND = re.compile(
    rf"""
      (?<![^\s(]) ` (?: {PROGRAM} | inspect | ctrl | peer | group | --[a-z-]+ ) \  [^`]* {FIELD}  # between backticks
    | (?: :\  | \brun\  | \n\ * ) {PROGRAM} (?: \ [a-z-]+ ){{0,2}} \ {FIELD}                       # announced
    | \b {PROGRAM} (?: \ [a-z{FIELD}-]+ )* \ --[a-z-]+ [ =] {FIELD}                                # with an option
    | ^ shardkv \ (?: inspect | ctrl | peer | group | serve | recover | restore | backup | get | put ) \  [a-z -]* {FIELD}
    | \ --dir \ {FIELD}
    """,
    re.VERBOSE,
)


def template(node: ast.AST) -> str:
    """The text that an expression builds, with `FIELD` for each part that is not literal."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(template, parts))
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return template(left) + template(right)
        case ast.BinOp(left=left, op=ast.Mod()) | ast.Call(func=ast.Attribute(value=left, attr="format")):
            return re.sub(r"%[sd]|\{\w*\}", FIELD, template(left))
    return FIELD


def is_by_hand(node: ast.AST) -> bool:
    match node:
        case ast.ImportFrom(module="shlex", names=names):
            return any(alias.name in ("quote", "join") for alias in names)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="shlex"), attr="quote" | "join")):
            return True
        case ast.Call(func=func, args=[ast.JoinedStr(), *_]) if called(func) == "command":  # this one is not quoted
            return True
    text = template(node)
    return text != FIELD and BY_HAND.search(text) is not None


def one_function_builds_commands(tree: Tree) -> list[str]:
    found = (
        source.found(node.lineno, "a command is built by hand: use shardkv.shell.command")
        for source in tree.product_sources
        for node in source.nodes(ast.JoinedStr, ast.BinOp, ast.Call, ast.ImportFrom)
        if is_by_hand(node) and "# tidy: " not in source.line(node.lineno)
    )
    return list(dict.fromkeys(found))
