"""Load shardkv's modules from their installed bytecode, also under pytest.

pytest rewrites the assertions of every module in a package that has a plugin. For that it compiles hundreds of our
modules from source: once in each environment, and in every run if it cannot store the result.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

import pytest


class _SkipAssertRewriteFinder:
    """An import finder that passes shardkv's modules to the finders behind pytest's, so other import hooks still
    work."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find a module of shardkv without pytest. Return None for other modules, and for those of this plugin."""
        # pytest warns about a plugin that was imported without it, so it keeps those.
        if not name.startswith("shardkv.") or name.startswith(f"{__package__}.") or self not in sys.meta_path:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if _is_assertion_rewriter(finder) or not hasattr(finder, "find_spec"):
                continue
            if (spec := finder.find_spec(name, path, target)) is not None:
                return spec
        return None

    def remove(self) -> None:
        """Stop taking part in imports."""
        if self in sys.meta_path:
            sys.meta_path.remove(self)


def _is_assertion_rewriter(finder: object) -> bool:
    return type(finder).__name__ == "AssertionRewritingHook"


def use_installed_bytecode(config: pytest.Config) -> None:
    """Keep pytest from rewriting shardkv's modules, except those of this plugin, until this run ends."""
    places = [place for place, finder in enumerate(sys.meta_path) if _is_assertion_rewriter(finder)]
    if places:  # there is none with --assert=plain
        ours = _SkipAssertRewriteFinder()
        sys.meta_path.insert(places[0], ours)
        config.add_cleanup(ours.remove)
