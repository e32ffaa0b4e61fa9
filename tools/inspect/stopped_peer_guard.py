"""Read a stopped peer without LMDB's locks, and notice if it starts meanwhile.

With locks, LMDB opens lock.mdb for writing, and its first user fills it anew. Without them (`MDB_NOLOCK`) it does not open
that file at all. But then a peer that starts does not know of the reader, and may reuse the pages that are being read.

It cannot do so unnoticed (`shardkv.store.read_guard`). The same goes for a running peer whose lock.mdb is not the reader's.

**The rule**: the guard is made before anything is read, and nothing that was read counts until the guard was seen to hold
afterwards. `guard_against_start` looks at its end, and `verbs` before each line of an answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shardkv.store.directory import has_owner
from shardkv.store.read_guard import ReadGuard
from shardkv.tools.common.failure import UNREACHABLE, Failure

_watched: list[list[ReadGuard]] = []


class PeerStarted(Failure):
    """A peer has started while it was read. It is not a `StoreError`, so that nobody takes it for damage."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"{directory}: its peer has started, or its files have changed, while it was read. "
            "What was read since then is dropped: run the command again",
            UNREACHABLE,
        )


def _check_guards(guards: list[ReadGuard]) -> None:
    for guard in guards:
        if not guard.is_valid():
            raise PeerStarted(guard.path.parent)


def check_still_stopped() -> None:
    """Raise `PeerStarted` unless all that this process has read within `guard_against_start` is valid."""
    for guards in _watched:
        _check_guards(guards)


def guard_of(path: Path) -> ReadGuard:
    """Return the guard of this environment of the innermost `guard_against_start`."""
    return next(guard for guard in _watched[-1] if guard.path == path)


@contextmanager
def guard_against_start(paths: Iterable[Path]) -> Iterator[bool]:
    """Yield whether these environments of one peer are stopped.

    They may be read in this block, with the locks that `guard_of` asks for. It raises `PeerStarted` at its end if that
    was not safe, also instead of another error.
    """
    paths = list(paths)
    # The marks come first: a peer that starts after `has_owner` must change them.
    guards = [ReadGuard(path, lock=False) for path in paths]
    is_stopped = not any(map(has_owner, paths))
    if not is_stopped:
        guards = [ReadGuard(path, lock=True) for path in paths]
    _watched.append(guards)
    try:
        yield is_stopped
    except Exception:  # tidy: it is raised again, unless it may come from pages that were overwritten
        _check_guards(guards)
        raise
    else:
        _check_guards(guards)
    finally:
        _watched.remove(guards)
