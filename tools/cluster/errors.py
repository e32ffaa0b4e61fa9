"""How work on a cluster reports to its caller: the errors, and the callback for progress."""

from __future__ import annotations

from collections.abc import Callable


class ClusterError(Exception):
    """The cluster is not in the state that this command needs. The text is one line for the user."""


class TooFewPeers(ClusterError):
    """No majority of a group runs."""


class DirectoryBusy(ClusterError):
    """Another command holds the lock of the cluster's directory."""


class WrongCall(ClusterError):
    """The command itself is wrong: for example, there is no such peer."""


Tell = Callable[[str], None]
