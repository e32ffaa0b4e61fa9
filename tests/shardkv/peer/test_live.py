"""A peer whose state is damaged, or to be shrunk, starts over in the same process; not for ever."""

from __future__ import annotations

import pytest
import trio

from shardkv.peer.host import DAMAGED_MAX, run_hosts
from shardkv.store.engine import StoreError


class Host:
    """Ends for damage as often as it is told to."""

    def __init__(self, times: int, starts: list[str]) -> None:
        self.times = times
        self.starts = starts
        self.damage = ""
        self.shrink = trio.Event()
        self.shrink_from = 0.0

    async def run(self) -> None:
        self.damage = f"damage {len(self.starts)}" if len(self.starts) <= self.times else ""


async def lived(times: int) -> list[str]:
    starts: list[str] = []

    def make(damage: str) -> Host:
        starts.append(damage)
        return Host(times, starts)

    await run_hosts(make, Host.run)  # type: ignore[arg-type]  # all that it needs of a host
    return starts


async def test_each_host_is_told_what_the_one_before_found() -> None:
    assert await lived(0) == [""]
    assert await lived(2) == ["", "damage 1", "damage 2"]


async def test_a_state_that_is_damaged_again_and_again_ends_the_peer() -> None:
    with pytest.raises(StoreError, match=f"was damaged {DAMAGED_MAX} times in 60 s, now: damage {DAMAGED_MAX}"):
        await lived(10)


async def test_after_one_that_ends_for_a_shrinking_another_goes_on_and_does_not_ask_for_one_soon() -> None:
    hosts: list[Host] = []

    def make(damage: str) -> Host:
        assert not damage
        hosts.append(Host(0, [""]))
        return hosts[-1]

    async def run(host: Host) -> None:
        if len(hosts) == 1:
            host.shrink.set()

    await run_hosts(make, run)  # type: ignore[arg-type]
    assert [host.shrink_from > trio.current_time() for host in hosts] == [False, True]
