"""How work on a cluster reports to its caller: the errors, and the callback for progress."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv.errors import flatten_exception_group


class ClusterError(Exception):
    """The cluster is not in the state that this command needs. The text is one line for the user."""


class TooFewPeers(ClusterError):
    """No majority of a group runs."""


class DirectoryBusy(ClusterError):
    """Another command holds the lock of the cluster's directory."""


class WrongCall(ClusterError):
    """The command itself is wrong: for example, there is no such peer."""


ProgressCallback = Callable[[str], None]


@contextmanager
def explain_outcome_on_interrupt(fate: Callable[[], str]) -> Iterator[None]:
    """Attach the message `fate()`, which says what becomes of the command's change, to a `KeyboardInterrupt` in this
    block that has no message yet."""
    try:
        yield
    except (KeyboardInterrupt, BaseExceptionGroup) as error:  # tidy: Ctrl-C goes on, with a text
        if not isinstance(cause := flatten_exception_group(error)[0], KeyboardInterrupt) or cause.args:
            raise
        raise KeyboardInterrupt(fate()) from None
