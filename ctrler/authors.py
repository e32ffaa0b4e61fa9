"""Whose name the log gets for a write of a record (`shardkv.raftlog.authors`).

A request has its caller as the author of what it writes itself: the post of a change and the addresses that it needs, a
cancel, a refusal, the list of tokens, and so on. Once a change is posted, any controller carries it out without being
asked, so those steps are the leader's, like the cleanup.

The author is kept in the task's context, because a request reaches its writes through many calls and child tasks, which
the leader's own work shares. Only a `LocalStore` uses it. A store on the network names the token of the connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from shardkv.raftlog.authors import LEADER_AUTHOR

_author: ContextVar[bytes] = ContextVar("author", default=LEADER_AUTHOR)


@contextmanager
def writing_as(author: bytes) -> Iterator[None]:
    """Make `author` the author of the records that the block writes, also in the tasks that it starts."""
    previous = _author.set(author)
    try:
        yield
    finally:
        _author.reset(previous)


def current_author() -> bytes:
    """Return the author of a record that this task writes now."""
    return _author.get()
