"""A plugin that leaves out those tests of `make test` that need Linux. `tests/conftest.py` loads it on other systems."""

from fnmatch import fnmatchcase
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
NEED_LINUX = {
    "the Redis port": "shardkv/redis",
    "`shared=True`": "shardkv/embedded/test_shared.py shardkv/embedded/*[shared* *::test_*_must_agree_on_sharing[* "
    "store/test_stale_lock_file.py::*[join-*",
    "locks that belong to a descriptor": "*::test_a_kernel_without_locks_of_descriptors_* "
    "store/test_stale_lock_file.py::*[replaced?before]",
    "pages of 4 KiB": "*::test_free_pages_are_counted",
    "our own tools for CI": "test_forks.py test_ci.py",
}
"""By what they need: patterns for folders, files, and `file::test`."""
PATTERNS = [pattern.replace("[", "[[]") for patterns in NEED_LINUX.values() for pattern in patterns.split()]


def needs_linux(path: Path, test: str = "") -> bool:
    name = str(path).removeprefix(f"{TESTS}/") + (test and f"::{test}")
    return any(fnmatchcase(name, pattern) for pattern in PATTERNS)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    return needs_linux(collection_path) or None  # False would overrule other reasons to ignore it


def pytest_itemcollected(item: pytest.Item) -> None:
    if needs_linux(item.path, item.name) or needs_linux(item.path):
        item.add_marker(pytest.mark.skip("needs Linux"))
