"""Sphinx makes docs/reference/api*.md from the docstrings that the pages in this folder list: `make api`."""

from __future__ import annotations

import inspect
import re
import sys
from collections import Counter
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import sphinx.util.typing
from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

extensions = ["sphinx.ext.autodoc", "sphinx_markdown_builder"]
root_doc = "api"
markdown_flavor = "github"
smartquotes = False
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
autodoc_typehints_format = "short"
default_role = "literal"

# Sphinx drops the `K` of `Iterable[K]` if `K` is from the module `typing`, to which Python assigns all type parameters.
sphinx.util.typing.is_system_TypeVar = lambda _: False


def skip_field(_app: Sphinx, _what: str, _name: str, value: object, skip: bool, _options: object) -> bool | None:
    """Leave out the fields of a named tuple: its signature has them."""
    return skip or str(value.__doc__).startswith("Alias for field number") or None


def shorten(_app: Sphinx, _what: str, name: str, value: Any, _options: object, signature: Any, returns: Any) -> Any:
    """Show the values of defaults. Hide names that mean "not given", and the arguments of a protocol."""

    def default(found: re.Match[str]) -> str:
        if found[2].startswith("_") or found[2] == "NOT_TOLD":
            return f"{found[1]}..."
        constant = getattr(sys.modules[inspect.unwrap(value).__module__], found[2])
        usual = is_dataclass(constant) and constant == type(constant)()
        return found[1] + (f"{type(constant).__name__}()" if usual else repr(constant))

    if not signature:
        return signature, returns
    if name.startswith("shardkv.SyncClient.") and returns:  # its methods have the annotations of the async ones
        returns = re.sub(r"\b(Scan|Watch|Lock)$", r"Sync\1", returns)
    # Sphinx cannot parse a dataclass's `<factory>`, and would then show every type with its module's path.
    signature = signature.replace("<factory>", "...")
    constants = r"(= ?)(?:NotTold\.)?([A-Z_]{2,})\b"
    return re.sub(constants, default, signature).replace("(*args, **kwargs)", ""), returns


def plain(_app: Sphinx, page: nodes.document) -> None:
    """Links make a signature hard to read in an editor. And the builder would drop its `*`, which is an abbreviation."""
    for node in list(page.findall(lambda node: isinstance(node, pending_xref | nodes.abbreviation))):
        node.parent.replace(node, node.children)


HEADING = re.compile(r"(#{2,4}) ((?:\*[a-z ]+\* )*([\w.\\]+).*)")


def with_contents(page: str) -> str:
    """Head each entry by its name instead of its signature, so that a link can lead to it, and list the entries."""
    title, *lines = page.splitlines()
    body: list[str] = []
    contents: list[list[str]] = []
    anchors: Counter[str] = Counter()
    owner = last = ""

    def link(heading: str) -> str:
        """By GitHub's rule, which numbers equal anchors: `Lock.held` and `LockHeld`."""
        anchor = re.sub(r"[^\w ]", "", heading.lower()).replace(" ", "-")
        anchors[anchor] += 1
        return f"[{heading}](#{anchor}{f'-{anchors[anchor] - 1}' if anchors[anchor] > 1 else ''})"

    for line in lines:
        found = HEADING.fullmatch(line)
        if not found:
            body.append(line)
        elif found[1] == "##":
            contents.append([link(found[2])])
            body.append(line)
        else:
            name = re.sub(r"^shardkv\.((?!txn\.)[a-z_]+\.)*", "", found[3])
            is_member = found[1] == "####" and "." not in name
            owner, name = (owner, f"{owner}.{name}") if is_member else (name, name)
            if name != last:  # an overload has no heading
                entry = link(name)
                contents[-1] += [] if is_member else [entry]
                body += [f"{'####' if is_member else '###'} {name}", ""]
            body.append(found[2])
            last = name
    listed = [f"* **{section}**: {', '.join(entries)}" for section, *entries in contents]
    return "\n".join([title, "", *listed, *body, ""])


def add_contents(app: Sphinx, error: Exception | None) -> None:
    """Rewrite the finished pages."""
    for page in Path(app.outdir).glob("api-*.md") if error is None else ():
        page.write_text(with_contents(page.read_text(encoding="utf-8")), encoding="utf-8")


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("autodoc-skip-member", skip_field)
    app.connect("autodoc-process-signature", shorten)
    app.connect("doctree-read", plain)
    app.connect("build-finished", add_contents)
