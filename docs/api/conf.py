"""Sphinx makes docs/reference/api.md from the docstrings that api.rst lists: `make api`."""

from __future__ import annotations

import re
from typing import Any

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


def skip_field(_app: Sphinx, _what: str, _name: str, value: object, skip: bool, _options: object) -> bool | None:
    """Leave out the fields of a named tuple: its signature has them."""
    return skip or str(value.__doc__).startswith("Alias for field number") or None


def shorten(
    _app: Sphinx, _what: str, _name: str, _value: object, _options: object, signature: Any, returns: Any
) -> Any:
    """Hide names that mean "not given", and the arguments of a protocol."""
    return signature and re.sub(r"= _[A-Z]+", "= ...", signature).replace("(*args, **kwargs)", ""), returns


def plain(_app: Sphinx, page: nodes.document) -> None:
    """Links make a signature hard to read in an editor. And the builder would drop its `*`, which is an abbreviation."""
    for node in list(page.findall(lambda node: isinstance(node, pending_xref | nodes.abbreviation))):
        node.parent.replace(node, node.children)


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("autodoc-skip-member", skip_field)
    app.connect("autodoc-process-signature", shorten)
    app.connect("doctree-read", plain)
