"""Read a stopped peer without LMDB's locks, and notice if it starts meanwhile.

With locks, LMDB opens lock.mdb for writing, and its first user fills it anew. Without them (`MDB_NOLOCK`) it does not open
that file at all. But then a peer that starts does not know of the reader, and may reuse the pages that are being read.

It cannot do so unnoticed. A peer writes owner.lock before it opens LMDB. And LMDB overwrites no page of the newest commit,
so a meta page changes before any page that is being read. Both are in an environment's `mark`.

**The rule**: the mark is taken before anything is read, and nothing that was read counts until the mark was seen to be the
same afterwards. `watching` looks at its end, and `verbs` before each line of an answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shardkv.store.directory import Mark, has_owner, mark
from shardkv.tools.common.failure import UNREACHABLE, Failure

_watched: list[dict[Path, Mark]] = []


class Started(Failure):
    """A peer has started while it was read. It is not a `StoreError`, so that nobody takes it for damage."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"{directory}: its peer has started, or its files have changed, while it was read. "
            "What was read since then is dropped: run the command again",
            UNREACHABLE,
        )


def _check(marks: dict[Path, Mark]) -> None:
    for path, before in marks.items():
        if mark(path) != before:
            raise Started(path.parent)


def is_watching() -> bool:
    """Return whether this process reads a stopped peer."""
    return bool(_watched)


def check_all() -> None:
    """Raise `Started` unless all that this process is `watching` is as it was."""
    for marks in _watched:
        _check(marks)


@contextmanager
def watching(paths: Iterable[Path]) -> Iterator[bool]:
    """Yield whether these environments of one peer are stopped.

    If so, they may be read without locks in this block. It raises `Started` at its end if that was not safe, also instead
    of another error.
    """
    marks = {path: mark(path) for path in paths}
    if any(map(has_owner, marks)):
        yield False
        return
    _watched.append(marks)
    try:
        yield True
    except Exception:  # tidy: it is raised again, unless it may come from pages that were overwritten
        _check(marks)
        raise
    else:
        _check(marks)
    finally:
        _watched.remove(marks)
