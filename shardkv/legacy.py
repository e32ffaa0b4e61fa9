"""The first release's import names `tools`, `store`, `raftlog` and `ctrler`. Ask for them in one of these ways:

    import shardkv.legacy                          before the first of these imports
    pytest -p shardkv.legacy
    python -m shardkv.legacy PROGRAM.py ARGUMENTS  or: -m MODULE ARGUMENTS

A package of your own with one of these names stays yours. See `docs/reference/older-versions.md`.
"""

from __future__ import annotations

import runpy
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from shardkv.tools.legacy import imports as _imports

__all__: list[str] = []

_imports.install()


def main(words: list[str]) -> int:
    """Run a program as Python would, and return an exit code if it does not exit by itself."""
    import_module("shardkv.legacy")  # the tools look for this name when they start a process
    match words:
        case ["-m", module, *arguments] if found := _runnable_module(module):
            sys.argv[1:] = arguments
            runpy.run_module(found, run_name="__main__", alter_sys=True)
        case [program, *_] if Path(program).is_file():
            sys.argv[:] = words
            if not sys.flags.safe_path:
                sys.path[0] = str(Path(program).resolve().parent)
            runpy.run_path(program, run_name="__main__")
        case _:
            wrong = f"there is no program {' '.join(words[: 1 + (words[0] == '-m')])}; " if words else ""
            sys.stderr.write(f"shardkv: {wrong}write python -m shardkv.legacy PROGRAM.py, or -m MODULE\n")
            return 2
    return 0


def _runnable_module(name: str) -> str | None:
    """Return the name under which a module can be run; None if there is no such module."""
    try:
        spec = find_spec(name)
    except (ImportError, ValueError):
        return None
    if spec is None:
        return None
    return _imports.current_module_name(name) if isinstance(spec.loader, _imports.OldModuleImporter) else name


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
