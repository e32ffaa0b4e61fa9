"""Which errors fail only one request, and which end the peer.

A bug in the code that decodes or answers a request must not end the peer: the client would send the same request to the
next leader, and end that one too. But after an error of Raft, of `apply` or of the store, the peer's state may be half
changed, and it must not go on.

**The rule**: an error ends the peer if it is a `StoreError`, or has come out of the code of Raft or of the store. The
traceback decides this, not the type, since an `IndexError` may come from anywhere. In a peer, only Raft's code and a
kvsrv call `apply`, and a kvsrv's code counts as Raft's. The modules in `_NONFATAL_MODULE_PREFIXES` do not count as
Raft's. Whatever a server hands to Raft to be called later must catch its own errors, or they would come out of Raft's
code too.
"""

from __future__ import annotations

from collections.abc import Callable
from traceback import walk_tb

from shardkv.errors import flatten_exception_group
from shardkv.store.errors import StoreError

FailureLogger = Callable[[str, BaseException], None]
"""A function that tells the operator that a request has failed, with one line and the error."""

REQUEST_BUG_LOG_PREFIX = "a bug has failed a request"
"""The beginning of the log line about a request that a bug has failed."""
LOGGED_TRACEBACK_FRAMES = 3
"""How many of the traceback's innermost locations that log line names."""

failure_log_listeners: list[Callable[[str], None]] = []
"""A stack of callbacks for tests. The last one also receives each log line about a failed request."""

_FATAL_MODULE_PREFIXES = (
    "shardkv.raftlog.",
    "shardkv.store.",
    "shardkv.peer.kvsrv.",
    "shardkv.embedded.kvsrv_direct.",
    "shardkv.embedded.kvsrv_shared.",
)
_NONFATAL_MODULE_PREFIXES = ("shardkv.raftlog.net.", "shardkv.raftlog.codec.", "shardkv.raftlog.machine.")
"""The modules of `raftlog` that only decode and send, so that an error from them need not end the peer."""


def _traceback_locations(error: BaseException) -> list[tuple[str, int]]:
    """List the modules and lines that an error has come through, the innermost last."""
    return [(frame.f_globals.get("__name__", ""), line) for frame, line in walk_tb(error.__traceback__)]


def is_fatal_to_peer(error: BaseException) -> bool:
    """Return whether an error is a `StoreError`, or has come out of the code of Raft or of the store."""
    modules = (f"{module}." for module, _ in _traceback_locations(error))
    if isinstance(error, StoreError) or any(
        m.startswith(_FATAL_MODULE_PREFIXES) and not m.startswith(_NONFATAL_MODULE_PREFIXES) for m in modules
    ):
        return True
    return isinstance(error, BaseExceptionGroup) and any(map(is_fatal_to_peer, error.exceptions))


def log_or_reraise(error: BaseException, what: str, log: FailureLogger | None) -> str:
    """Log an error that was caught while `what` was answered, and return the reason for the reply. Raises the error
    again if it must end the peer. Without a `log` every error does, so that a simulation fails."""
    if log is None or is_fatal_to_peer(error):
        raise error
    first = flatten_exception_group(error)[0]
    # The error's own text is left out: it may have a value or a token in it.
    places = " < ".join(
        f"{module}:{line}" for module, line in reversed(_traceback_locations(first)[-LOGGED_TRACEBACK_FRAMES:])
    )
    text = f"{REQUEST_BUG_LOG_PREFIX} ({what}): {type(first).__name__} at {places}"
    log(text, error)
    if failure_log_listeners:
        failure_log_listeners[-1](text)
    return f"the server has a bug ({type(first).__name__}); its log says where"
