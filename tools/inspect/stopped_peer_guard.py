"""Read a stopped peer without LMDB's locks, and notice if it starts meanwhile.

With locks, LMDB opens lock.mdb for writing, and its first user reinitializes it. Without them (`MDB_NOLOCK`) it does
not open that file at all. But then a peer that starts does not know of the reader, and may reuse the pages that are
being read.

A *guard* detects that (see `shardkv.store.read_guard`). The same goes for a running peer whose lock.mdb is not the
reader's.

**The rule**: the guard is created before anything is read, and nothing that was read is trusted until the guard has
been checked afterwards. `guard_against_start` checks it when its block ends, and `verbs` before each line of an answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shardkv.store.directory import has_owner
from shardkv.store.read_guard import ReadGuard
from shardkv.tools.common.failure import EXIT_UNREACHABLE, Failure
from shardkv.tools.inspect.reader_failures import ProcessIdTaken, is_process_id_taken

_active_guards: list[list[ReadGuard]] = []


class PeerStarted(Failure):
    """A peer has started while it was read. It is not a `StoreError`, so that nobody takes it for damage."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"{directory}: its peer has started, or its files have changed, while it was read. "
            "What was read since then is dropped: run the command again",
            EXIT_UNREACHABLE,
        )


def _check_guards(guards: list[ReadGuard]) -> None:
    for guard in guards:
        if not guard.is_valid():
            raise PeerStarted(guard.path.parent)


def check_still_stopped() -> None:
    """Raise `PeerStarted` if a peer that is being read in any open `guard_against_start` block has started, or its
    files have changed unnoticed by LMDB's locks."""
    for guards in _active_guards:
        _check_guards(guards)


def active_guard_for(path: Path) -> ReadGuard:
    """Return the guard for the environment at `path` in the innermost open `guard_against_start` block."""
    return next(guard for guard in _active_guards[-1] if guard.path == path)


@contextmanager
def guard_against_start(paths: Iterable[Path]) -> Iterator[bool]:
    """Guard reads of `paths`, the LMDB environments of one peer, and yield whether that peer is stopped.

    Inside the block, open them with the locking that `active_guard_for` specifies. If the reads turn out not to have
    been safe, the block raises `PeerStarted` at its end, even in place of another exception. If LMDB refuses this
    process's id, it raises `ProcessIdTaken`.
    """
    paths = list(paths)
    # The marks come first: a peer that starts after `has_owner` must change them.
    guards = [ReadGuard(path, lock=False) for path in paths]
    is_stopped = not any(map(has_owner, paths))
    if not is_stopped:
        guards = [ReadGuard(path, lock=True) for path in paths]
    _active_guards.append(guards)
    try:
        yield is_stopped
    except Exception as error:  # tidy: it is raised again, unless it may come from pages that were overwritten
        if is_process_id_taken(error):
            raise ProcessIdTaken(paths[0].parent) from None
        _check_guards(guards)
        raise
    else:
        _check_guards(guards)
    finally:
        _active_guards.remove(guards)
