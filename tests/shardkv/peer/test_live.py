"""A peer whose state is damaged, or to be shrunk, starts over in the same process; not for ever."""

from __future__ import annotations

import pytest
import trio

from shardkv.peer.raft_replica import DAMAGED_MAX, run_replicas
from shardkv.store.engine import StoreError


class Replica:
    """Ends for damage as often as it is told to."""

    def __init__(self, times: int, starts: list[str]) -> None:
        self.times = times
        self.starts = starts
        self.damage = ""
        self.shrink = trio.Event()

    async def run(self) -> None:
        self.damage = f"damage {len(self.starts)}" if len(self.starts) <= self.times else ""


async def lived(times: int) -> list[str]:
    starts: list[str] = []

    def make(damage: str = "") -> Replica:
        starts.append(damage)
        return Replica(times, starts)

    await run_replicas(make, Replica.run)  # type: ignore[arg-type]  # all that it needs of a replica
    return starts


async def test_each_replica_is_told_what_the_one_before_found() -> None:
    assert await lived(0) == [""]
    assert await lived(2) == ["", "damage 1", "damage 2"]


async def test_a_state_that_is_damaged_again_and_again_ends_the_peer() -> None:
    with pytest.raises(StoreError, match=f"was damaged {DAMAGED_MAX} times in 60 s, now: damage {DAMAGED_MAX}"):
        await lived(10)


async def test_after_one_that_ends_for_a_shrinking_another_goes_on_and_does_not_ask_for_one_soon() -> None:
    replicas: list[Replica] = []

    not_before: list[float] = []

    def make(shrink_from: float = float("-inf")) -> Replica:
        not_before.append(shrink_from)
        replicas.append(Replica(0, [""]))
        return replicas[-1]

    async def run(replica: Replica) -> None:
        if len(replicas) == 1:
            replica.shrink.set()

    await run_replicas(make, run)  # type: ignore[arg-type]
    assert [at > trio.current_time() for at in not_before] == [False, True]
