"""What a power cut may leave of a peer's tokens, epoch, addresses and marker of a retired group.

The program that is recorded (`main`) is a lone peer of a shard group, whose controllers are a script. It starts several
times, and learns new *editions* of everything: edition N has N tokens, the epoch N, and N addresses of controllers. At
last its group is retired.

* Each file is missing, or is a whole edition.
* No file is older than what the peer knew when it last stopped (the mark `stopped N`).
* The list of tokens is not older than the epoch.
* Once the peer has ended as retired (the mark `retired`), it does not start again.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import trio

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer import tokens
from shardkv.peer.address_book import ADDRESS_BOOK_FILE
from shardkv.peer.host import host_replica
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.peer.standing import Retired, refuse_if_retired
from shardkv.places import EPOCH_FILE
from shardkv.raftlog.codec import CodecError, loads_stored
from shardkv.raftlog.net.access import TOKEN_BYTES, Role
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.testkit.powercut.disk import BEGIN, ProgramOutputMark, Step
from shardkv.wire.codes import Code
from tests.powercut.peer_load import GID, SHARDS, spec_of

NAME = f"server-{GID}-0"
STARTS = 4


class ScriptedControllers:
    """A stand-in for a peer's `ControllerCaller`."""

    def __init__(self) -> None:
        self.epoch, self.retired, self.polls = 0, False, 0
        self.tokens: list[list[Any]] = []
        self.likely_leader = 0

    def peer_after(self, peer: int) -> int:
        """Name the only controller."""
        return peer

    async def poll(self, *_: Any) -> list[Any]:
        """Answer STANDING."""
        self.polls += 1
        return [int(Code.OK), self.epoch, 1, self.retired, self.tokens]

    def refusal(self) -> str:
        """Refuse nothing."""
        return ""


async def _live(settings: PeerSettings, controllers: Any, editions: range) -> None:
    """Start, learn the editions one by one, and stop."""
    replica, stop = RaftReplica(settings, GroupMachine(SHARDS), lambda event: None), trio.Event()
    replica.to_controllers = controllers
    async with trio.open_nursery() as tasks:
        tasks.start_soon(host_replica, replica, stop)
        for edition in editions:
            polls = controllers.polls
            replica.book.set_controllers([f"127.0.0.1:{port + 1}" for port in range(edition)])
            controllers.tokens = [[f"app-{n}", bytes([n]) * TOKEN_BYTES, int(Role.READ), 0] for n in range(edition)]
            controllers.epoch = edition
            while controllers.polls == polls:
                await trio.sleep(tokens.TOKEN_POLL_INTERVAL_S)
        stop.set()


def main(root: Path, marks: Path, seed: int) -> None:
    """Run the program that is recorded."""
    tokens.TOKEN_POLL_INTERVAL_S = 0.005
    handle = os.open(marks, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
    settings = replace(spec_of(root / NAME, 0, free_ports(1)), controllers=("unused:1",))
    create_peer_directory(settings)
    rng, controllers = Random(seed), ScriptedControllers()
    for start in range(STARTS):
        count = rng.randint(2, 4) if start != 1 else 0  # the second start learns nothing new
        trio.run(_live, settings, controllers, range(controllers.epoch + 1, controllers.epoch + 1 + count))
        os.write(handle, b"stopped %d\n" % controllers.epoch)
    controllers.retired = True
    try:
        trio.run(_live, settings, controllers, range(0))
    except* Retired:
        os.write(handle, b"retired\n")


class ListsWitness:
    """What is owed as of a step: {stopped, retired}."""

    def __init__(self) -> None:
        self._owed = {"stopped": 0, "retired": 0}

    def apply_step(self, step: Step) -> None:
        """See one step of the recording."""
        if step.moment is BEGIN and isinstance(step.action, ProgramOutputMark):
            verb, *number = step.action.text.split()
            self._owed[verb] = int(number[0]) if number else 1

    def owed(self) -> dict[str, Any]:
        """Return a copy of what is owed."""
        return dict(self._owed)

    def covered(self) -> dict[str, int]:
        """Count the editions and the retirements."""
        return {"editions": self._owed["stopped"], "retirements": self._owed["retired"]}


_EDITION_READERS: dict[str, Callable[[bytes], int]] = {
    tokens.TOKEN_LIST_FILE: lambda data: len(tokens.checked_grants(loads_stored(data))),
    EPOCH_FILE: int,
    ADDRESS_BOOK_FILE: lambda data: len(loads_stored(data)[3]),
}


def check(root: Path, owed: dict[str, Any]) -> list[str]:
    """Return what is wrong with a state."""
    editions = {}
    for name, read_edition in _EDITION_READERS.items():
        try:
            editions[name] = read_edition((root / NAME / name).read_bytes())
        except FileNotFoundError:
            editions[name] = 0
        except CodecError, ValueError:
            return [f"{name} has neither its old nor its new contents"]
    wrong = [
        f"the peer stopped with edition {owed['stopped']}, and {name} has {edition}"
        for name, edition in editions.items()
        if edition < owed["stopped"]
    ]
    if editions[EPOCH_FILE] > editions[tokens.TOKEN_LIST_FILE]:
        wrong.append(f"epoch {editions[EPOCH_FILE]} vouches for an older list of tokens")
    if owed["retired"]:
        with suppress(Retired):
            refuse_if_retired(GID, root / NAME)
            wrong.append("the peer has ended as retired, and would start again")
    return wrong
