"""Sends messages and file descriptors from a process to the fork server that it has started.

On Linux a message is one packet of a SOCK_SEQPACKET socket. That must stay so: a running peer starts the fork server of
whichever release is installed by then.

macOS has only streams. There the descriptors travel with the message's length, and the message follows. The sender then
waits for a receipt, because macOS can lose a descriptor that is closed while it is on its way.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress

MAX_MESSAGE_BYTES = 64 << 10
MAX_DESCRIPTORS_PER_MESSAGE = 5
HAS_SEQPACKET_SOCKETS = sys.platform == "linux"
_LENGTH_PREFIX_BYTES = 4


class SocketPair:
    """A new socket pair. The caller passes `theirs` to the other process, and is responsible for closing both
    sockets."""

    def __init__(self) -> None:
        kind = socket.SOCK_SEQPACKET if HAS_SEQPACKET_SOCKETS else socket.SOCK_STREAM
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, kind)
        self._sending = threading.Lock()

    def is_open(self) -> bool:
        """Return whether this side can still send."""
        return self.ours.fileno() >= 0

    def send(self, message: bytes, descriptors: Sequence[int]) -> None:
        """Send a message, from any thread. Without `HAS_SEQPACKET_SOCKETS`, wait until it has arrived. Raises
        `OSError`."""
        if HAS_SEQPACKET_SOCKETS:
            socket.send_fds(self.ours, [message], descriptors)
            return
        with self._sending, ExitStack() as on_failure:
            on_failure.callback(self.ours.close)  # the next message would be taken for the rest of this one
            socket.send_fds(self.ours, [len(message).to_bytes(_LENGTH_PREFIX_BYTES)], descriptors)
            self.ours.sendall(message)
            if not self.ours.recv(1):
                raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
            on_failure.pop_all()


def receive(connection: socket.socket) -> tuple[bytes, list[int], bool]:
    """Wait for a message, and return it, its file descriptors, and whether it arrived complete.

    The message is empty if the sender has closed the connection.
    """
    if HAS_SEQPACKET_SOCKETS:
        message, descriptors, flags, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, MAX_DESCRIPTORS_PER_MESSAGE)
        return message, descriptors, not flags & socket.MSG_TRUNC
    with suppress(OSError), connection.makefile("rb") as stream:  # it cannot read ahead: the sender waits
        head, descriptors, _, _ = socket.recv_fds(connection, _LENGTH_PREFIX_BYTES, MAX_DESCRIPTORS_PER_MESSAGE)
        length = int.from_bytes(head)
        if head and len(message := stream.read(length)) == length:
            connection.send(b".")
            return message, descriptors, True
    return b"", [], False
