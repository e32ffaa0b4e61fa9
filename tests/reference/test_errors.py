"""Every message that docs/reference/errors.md quotes is still in the source."""

import ast
import re
from functools import cache

import pytest

from tests.reference.pages import PAGES, ROOT, code

FOLDERS = ("store", "raftlog", "shardkv", "ctrler", "tools")


@cache
def strings(source: str) -> list[str]:
    """The string literals except docstrings, with `...` for each field of an f-string."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    found = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            found.append("".join(str(part.value) if isinstance(part, ast.Constant) else "..." for part in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            found.append(node.value)
    return found


def has_message(source: str, message: str) -> bool:
    """Parses only a source that has all the words, to save time."""
    words = re.findall(r"\w+", message)
    return all(word in source for word in words) and any(message in text for text in strings(source))


@pytest.mark.slow
def test_the_source_has_each_message() -> None:
    sources = [file.read_text(encoding="utf-8") for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    cells = re.findall(r"^\| (.*?) \|", PAGES["docs/reference/errors.md"], re.MULTILINE)
    messages = [message for cell in cells for message in code(cell)]
    assert messages
    assert not [message for message in messages if not any(has_message(source, message) for source in sources)]


def test_comments_and_docstrings_are_not_messages() -> None:
    assert has_message('fail(f"disk {name} is " "full")', "disk ... is full")
    assert not has_message('"""disk is full"""  # disk is full', "disk is full")
