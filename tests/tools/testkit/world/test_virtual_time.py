"""The clock of simulations: events and deadlines of tasks come in the order of their times; nothing waits for real."""

from __future__ import annotations

import pytest
import trio

from shardkv.tools.testkit.world.base.virtual_time import VirtualClock, run_virtual


def test_events_and_tasks_take_their_turns_in_the_order_of_their_times() -> None:
    async def main() -> list[tuple[float, str]]:
        clock = trio.lowlevel.current_clock()
        assert isinstance(clock, VirtualClock)
        told: list[tuple[float, str]] = []

        def tell(what: str) -> None:
            told.append((round(clock.now, 9), what))

        def first() -> None:
            tell("event")
            clock.later(0.0, lambda: tell("at once, of the event"))
            clock.later(4.0, lambda: tell("late event"))
            woken.set()

        async def waits() -> None:
            await woken.wait()
            tell("task that the event woke")
            await trio.sleep(2.0)
            tell("its sleep is over")
            clock.later(0.0, lambda: tell("at once, of the task"))

        woken = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(clock.pump)
            nursery.start_soon(waits)
            clock.later(1.0, first)
            await trio.sleep(1000.0)
            tell("end")
            nursery.cancel_scope.cancel()
        return told

    assert run_virtual(main) == [
        (1.0, "event"),
        (1.0, "at once, of the event"),
        (1.0, "task that the event woke"),
        (3.0, "its sleep is over"),
        (3.0, "at once, of the task"),
        (5.0, "late event"),
        (1000.0, "end"),
    ]


def test_what_an_event_raises_ends_the_run() -> None:
    async def main() -> None:
        clock = trio.lowlevel.current_clock()
        assert isinstance(clock, VirtualClock)
        clock.later(1.0, lambda: {}["missing"])
        await clock.pump()

    with pytest.raises(KeyError):
        run_virtual(main)
