"""The exceptions that a broken connection causes, as opposed to those of a bug."""

from __future__ import annotations

import errno
import socket
import ssl
from asyncio import IncompleteReadError

NETWORK_ERRORS = (ConnectionError, IncompleteReadError, socket.gaierror, ssl.SSLError)
"""The exception classes that count as network errors.

`trio.BrokenResourceError` is not listed, because memory channels raise it too. It counts only if its cause is a network
error.
"""
NETWORK_ERRNOS = (errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTUNREACH, errno.ENETUNREACH)


def leaf_errors(error: BaseException) -> list[BaseException]:
    """Return the exceptions in the group `error` and in its nested groups, or else `error` itself."""
    if isinstance(error, BaseExceptionGroup):
        return [member for inner in error.exceptions for member in leaf_errors(inner)]
    return [error]


def is_from_network(error: BaseException, also: tuple[type[BaseException], ...] = ()) -> bool:
    """Return whether `error`, a member of its group or a `__cause__` is a network error, or has a class of `also`."""
    pending, seen = [error], set()
    while pending:
        if id(error := pending.pop()) in seen:  # causes can form a cycle
            continue
        seen.add(id(error))
        if isinstance(error, NETWORK_ERRORS + also) or (isinstance(error, OSError) and error.errno in NETWORK_ERRNOS):
            return True
        pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        pending += [] if error.__cause__ is None else [error.__cause__]
    return False
