"""Locks on ports, which keep other clusters off the port of a peer that is down.

The lock of a TCP port is a UDP socket that is bound to the same number on loopback. It does not hinder the peer. The
kernel frees it when its owner dies, and it counts for all users and programs that share the ports, without a common
folder.
"""

from __future__ import annotations

import errno
import os
import socket
import weakref


class PortLocks:
    """The locks of one owner. They end with `release`, with this object, or with the process."""

    def __init__(self) -> None:
        self._descriptors: dict[int, int] = {}
        """The file descriptor of the UDP socket that locks each port."""
        weakref.finalize(self, _close_descriptors, self._descriptors)

    def take(self, port: int) -> bool:
        """Lock a port. Return False if it is locked already, even by this owner."""
        try:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lock:
                lock.bind(("127.0.0.1", port))
                self._descriptors[port] = lock.detach()
        except OSError as error:
            return error.errno != errno.EADDRINUSE  # a sandbox that forbids UDP has no locks, but can run a cluster
        return True

    def release(self) -> None:
        """Give up all locks."""
        _close_descriptors(self._descriptors)


def is_port_locked(port: int) -> bool:
    """Return whether anybody has the lock of a port."""
    locks = PortLocks()
    try:
        return not locks.take(port)
    finally:
        locks.release()


def _close_descriptors(descriptors: dict[int, int]) -> None:
    while descriptors:
        os.close(descriptors.popitem()[1])
