"""Clients of a simulated group that runs somebody's own state machine, and the part of its peers that answers them.

Groups of the key/value service do not need this: they have the same servers and clients as in production.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import trio

from shardkv.errors import Maybe, Unavailable
from shardkv.raftlog.machine import Applied, NotLeader, NotTaken, Operation, OperationOutcome, Unknown, plain
from shardkv.raftlog.net.base import CallFailed, Request
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import LogId

if TYPE_CHECKING:
    from shardkv.tools.sim.group import SimGroup

SUBMIT = 1
"""The method of a client's call. The arguments are the fields of an `Operation`."""

ANSWER_S = 1.0
"""How long a client waits for the answer of one peer, in virtual seconds."""


def answer_commands(node: Node, requests: Iterable[Request]) -> None:
    """Let a peer take the commands of `GroupClient`s."""
    for request in requests:
        node.submit(Operation(*request.args), partial(_reply, request))


def _reply(request: Request, outcome: OperationOutcome) -> None:
    request.reply(_packed(outcome))


def _packed(outcome: OperationOutcome) -> list[Any]:
    match outcome:
        case Applied(reply, at):
            return ["applied", reply, *at]
        case NotLeader(leader):
            return ["not leader", leader]
        case NotTaken(why):
            return ["not taken", why]
        case Unknown(why):
            return ["unknown", why]


class GroupClient:
    """A client of one group, on a simulated host of its own: `client.host.name`. Made by `group.client()`.

    The client can be cut off, and its commands and their replies can be lost.
    """

    def __init__(self, group: SimGroup) -> None:
        world = group._world
        name = next(name for n in count(1) if (name := f"client-{n}") not in world.net.hosts)
        self._group = group
        self.host = world._host(name)
        self.retries = 0
        """How often `call` had to send a command again."""
        self._rpc = world.net.rpc(self.host)
        self._rng = world.rng("group client", name)
        self._id = self._rng.getrandbits(63) | 1
        self._number = 0
        self._next_peer = 0
        self._one_at_a_time = trio.Lock()

    async def call(self, command: bytes) -> bytes:
        """Send a command again and again until there is a reply, and return that.

        The command takes effect exactly once. If the state machine has no sessions (`StateMachine.scope` returns None), it
        takes effect at least once. `call` waits for ever. To limit it, use `trio.move_on_after` or `trio.fail_after`; the
        command may then have taken effect, or may still do so.
        """
        async with self._one_at_a_time:
            self._number += 1
            operation = Operation(self._id, self._number, self._number, 0, command)
            while True:
                try:
                    return await self._send(operation)
                except (Maybe, Unavailable):
                    self.retries += 1
                    await trio.sleep(self._rng.uniform(0.01, 0.05))

    async def once(self, command: bytes) -> bytes:
        """Send a command to one peer, once, and return the reply.

        Raises `shardkv.Unavailable` if the command has had no effect and never will, for example because the peer does not
        lead. Raises `shardkv.Maybe` if the outcome is unknown.
        """
        return await self._send(plain(command))

    async def _send(self, operation: Operation) -> bytes:
        asked = self._group._addresses[self._next_peer % len(self._group._addresses)]
        match await self._outcome(operation):
            case Applied(reply):
                return reply
            case NotLeader():
                raise Unavailable(f"{asked} does not lead")
            case NotTaken(why):
                raise Unavailable(why)
            case Unknown(why):
                raise Maybe(why)

    async def _outcome(self, operation: Operation) -> OperationOutcome:
        names = self._group._addresses
        peer = self._next_peer % len(names)
        self._next_peer = peer + 1  # unless this one answers
        try:
            word, value, *at = await self._rpc.call(
                names[peer], SUBMIT, list(operation), gid=self._group._gid, timeout_s=ANSWER_S
            )
        except CallFailed as error:
            return (Unknown if error.sent else NotTaken)(str(error))
        if word == "not leader":
            self._next_peer = peer + 1 if value in (None, peer) else value
            return NotLeader(value)
        if word == "unknown":
            return Unknown(value)
        self._next_peer = peer
        return NotTaken(value) if word == "not taken" else Applied(value, LogId(*at))
