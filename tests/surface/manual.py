"""What the user manual shows, which is what is public."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[2]

_BLOCK = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)


def _code(page: str) -> str:
    """The blocks of a page, and what it has in backquotes."""
    return "\n".join([*_BLOCK.findall(page), *re.findall(r"`[^`]+`", _BLOCK.sub("", page))])


def _words(text: str) -> set[str]:
    return set(re.findall(r"\w+", text))


class Manual:
    """The README, SECURITY.md, and the pages and examples in docs/, without the pages on the code itself."""

    def __init__(self, root: Path = ROOT) -> None:
        files = [*root.glob("README.md"), *root.glob("SECURITY.md"), *sorted(root.glob("docs/**/*.md"))]
        pages = {file: file.read_text(encoding="utf-8") for file in files if file.parent.name != "internals"}
        examples = [file.read_text(encoding="utf-8") for file in root.glob("docs/examples/*/*.py")]
        self.text = "\n".join(pages.values())
        self._code = "\n".join([*map(_code, pages.values()), *examples])
        api = "\n".join(text for file, text in pages.items() if file.name.startswith("api-")).replace("\\", "")
        self._entries = re.findall(r"^### (\S+)\n\n(.*)\n((?s:.*?))(?=^##?#? |\Z)", api, re.MULTILINE)
        """The heading, the signature and the text of each entry of the API pages. A class's text has its members."""

    @cached_property
    def words(self) -> set[str]:
        """The words in its code: in backquotes, blocks and examples."""
        return _words(self._code)

    @cached_property
    def _attributes(self) -> set[str]:
        return set(re.findall(r"[\w)\]]\.(\w+)", self._code))

    def api_names(self) -> Iterator[tuple[str, bool]]:
        """The full name of each class and function on the API pages, and whether its arguments are shown."""
        for _, signature, _ in self._entries:
            if found := re.match(r"(?:\*\w+\* )*(shardkv\.[\w.]+)(\()?", signature):
                yield found[1], bool(found[2])

    def entries_of(self, owner: str) -> set[str]:
        """The members that have an entry of their own, like `ControllerClient.query`, although their class has none."""
        return {heading.partition(".")[2] for heading, _, _ in self._entries if heading.startswith(f"{owner}.")}

    def arguments_of(self, function: str) -> set[str]:
        """The arguments with a default in the signature of this entry."""
        (signature,) = [signature for heading, signature, _ in self._entries if heading == function]
        return set(re.findall(r"(\w+) ?=", signature))

    def members_of(self, cls: type) -> set[str]:
        """The names that count as shown if `cls` has such a member.

        The entry of the class or of a base shows a name as a heading, as an argument, or in backquotes. Any page or
        example shows it by using `something.name`. The type of `something` is not known, so a member may count as
        shown because another class has one of the same name.
        """
        names = set(self._attributes)
        for heading, signature, text in self._entries:
            if heading.rpartition(".")[2] in (base.__name__ for base in cls.__mro__):
                names |= {*re.findall(r"(\w+):", signature), *re.findall(r"^#### \w+\.(\w+)", text, re.MULTILINE)}
                names |= _words(_code(text))
        return names
