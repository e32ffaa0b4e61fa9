"""Sphinx builds the pages as a site: `make docs`. docs/index.md is the only list of pages; the site's menu is made of it."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from pygments.lexers.data import JsonLexer
from sphinx.application import Sphinx

from shardkv.version import VERSION

project = "shardkv"
version = release = VERSION
html_title = f"shardkv {VERSION}"
html_theme = "furo"
html_show_copyright = False
html_static_path = ["site.css"]
html_css_files = ["site.css"]
extensions = ["myst_parser"]

root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/*/*.md", "tests/README.md"]
exclude_patterns = [".*", "build", "tests/*/*", "tools", "store", "raftlog", "shardkv", "ctrler", "*.egg-info"]

myst_heading_anchors = 4  # as on GitHub, so that links to sections work in both places

INDEX = Path(__file__).with_name("index.md")


def add_menu(_app: Sphinx, page: str, source: list[str]) -> None:
    """Append the lists of docs/index.md to the first page, in the form that Sphinx wants. They are not shown there."""
    if page != root_doc:
        return
    source[0] += "\n```{toctree}\n:hidden:\n\ndocs/index\n```\n"
    _, *parts = re.split(r"^## (.+)$", INDEX.read_text(encoding="utf-8"), flags=re.MULTILINE)
    for title, table in zip(parts[::2], parts[1::2], strict=True):
        pages = "\n".join(f"docs/{page}" for page in re.findall(r"\]\((\S+)\.md\)", table))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{pages}\n```\n"


def add_index(app: Sphinx, error: Exception | None) -> None:
    """A browser that opens the folder gets the first page."""
    if error is None:
        shutil.copy(Path(app.outdir, f"{root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.add_lexer("jsonl", JsonLexer)
    app.connect("source-read", add_menu)
    app.connect("build-finished", add_index)
