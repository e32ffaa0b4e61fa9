"""`shared`: as `folder`, but two processes with `shared=True` make the commits in turn. The store is created by both at
once."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

from tests.powercut.folder import WHERE, commit
from tests.powercut.store_load import contents

REOPEN_EVERY = 5
"""After so many commits a process closes the store, and joins the other one again."""


def main(root: Path, marks: Path, seed: int) -> None:
    """Fork, and pass the turn back and forth."""
    import shardkv

    states = [{}, *contents(seed)]
    ends = socket.socketpair()
    me = int(not os.fork())
    ends[1 - me].close()
    handle = os.open(marks, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
    mine = range(me, len(states) - 1, 2)
    for start in range(0, len(mine), REOPEN_EVERY):
        with shardkv.open_sync(root / WHERE, shared=True, deadline_s=None) as kv:
            kv.opened()
            for number in mine[start : start + REOPEN_EVERY]:
                if number and not ends[me].recv(1):
                    sys.exit("the other process has failed")
                commit(kv, handle, number, states[number], states[number + 1])
                if number + 2 < len(states):
                    ends[me].send(b"!")
    if not me:
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))


if __name__ == "__main__":
    if sys.argv[4:]:
        from tests.mutants.planting import plant
        from tests.powercut.planted import PLANTED

        plant(PLANTED[sys.argv[4]])
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]))
