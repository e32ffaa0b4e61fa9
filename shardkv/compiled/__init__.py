"""Which modules can be compiled, and whether they were compiled from the source that is here now.

shardkv is Python. With a C compiler, `make fast` also makes machine code of the modules in `COMPILED_MODULES`, with
mypyc. Every request goes through them. Python then loads the machine code instead of the source, and everything works
as before.

Python imports this package when it loads a compiled module, because their machine code is in a library in this folder.
So the source is checked before any of it is used, and without compiled modules nothing is checked.

**The rules** for a module in `COMPILED_MODULES`:

* What comes from outside is `Any` until it was checked. Compiled code also checks annotations, and a wrong one raises
  `TypeError` instead of our own error.
* mypyc makes a list of a generator expression. Write a function with `yield` if the items must come one by one.
* Classes that others extend have the mark `mypyc_attr` (see `shardkv.raftlog.machine`). Nobody can replace their
  methods.
"""

from __future__ import annotations

from hashlib import blake2b
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from shardkv.version import VERSION

COMPILED_MODULES = (
    "store/overlay.py",
    "store/records.py",
    "raftlog/backlog.py",
    "raftlog/codec.py",
    "raftlog/maintenance.py",
    "raftlog/net/frames.py",
    "raftlog/rsm.py",
    "raftlog/sessions.py",
    "wire/codes.py",
    "wire/limits.py",
    "wire/protocol.py",
    "wire/shard_copy.py",
    "machine/group_machine.py",
    "machine/kv_machine.py",
    "machine/pages.py",
    "machine/shards.py",
    "machine/versioned.py",
    "machine/watches.py",
    "peer/server.py",
)
"""The modules, as paths in the package `shardkv`. Compiling the Raft core, the node and the network does not speed up
puts, and takes much longer; tests also patch many of their functions. Nor does the simulator gain from it."""

PACKAGE_DIR = Path(__file__).resolve().parents[1]


def files_covered_by_digest() -> list[Path]:
    """Return the source files that the digest covers. They include the neighbors of `COMPILED_MODULES`, whose types are
    compiled in too."""
    return sorted(
        path
        for folder in ("", "wire", "machine", "peer", "store", "raftlog", "raftlog/net")
        for path in (PACKAGE_DIR / folder).glob("*.py")  # tidy: a missed source changes the digest
    )


def source_digest() -> str:
    """Return a hash of the names and contents of the files in `files_covered_by_digest`. Timestamps would not do,
    because pip and git write files in any order."""
    digest = blake2b(digest_size=8)
    for path in files_covered_by_digest():
        digest.update(path.name.encode() + path.read_bytes())
    return digest.hexdigest()


def library_name(digest: str) -> str:
    """Return the name of the shared library compiled from source with this `digest`, without the suffix that mypyc and
    Python add."""
    return f"from_{digest}"


def loadable_library_names() -> list[str]:
    """Return the file names of the compiled libraries that this Python can load: normally one, or none in a pure Python
    install."""
    libraries = Path(__file__).parent.glob(f"*{EXTENSION_SUFFIXES[0]}")  # tidy: without them, the sources run
    return [path.name for path in libraries]


def version_text() -> str:
    """Return the version number, followed by whether the compiled or the pure Python modules are in use."""
    return f"{VERSION} ({'compiled' if loadable_library_names() else 'pure Python'})"


if (found := loadable_library_names()) and not all(name.startswith(library_name(source_digest())) for name in found):
    raise ImportError(
        "the compiled modules are older than their source: run `make fast` again, or `make pure` to remove them",
        name=__name__,
    )
