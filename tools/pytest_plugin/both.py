"""Tests with the fixture `shardkv_both`. pytest-trio runs both halves, so users' fixtures behave alike in them. Its marker
takes the function to use for `trio.run`, and for the simulated half that is `World.run`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import pytest

from shardkv.tools.pytest_plugin.items import Half, half_of, seed_id, state_of, uses, why_not_both
from shardkv.tools.pytest_plugin.options import seeds_to_run


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """One real test, and a simulated one for each seed."""
    if uses(metafunc.definition, "shardkv_both"):
        simulated = {f"sim-{seed_id(seed)}": Half("sim", seed) for seed in seeds_to_run(metafunc)}
        halves = {"real": Half("real"), **(simulated or {"sim": Half("sim")})}
        metafunc.parametrize("shardkv_both", list(halves.values()), ids=list(halves), indirect=True)


def pytest_itemcollected(item: Any) -> None:
    """pytest-trio takes the first marker that has `run`."""
    if half_of(item).kind and not why_not_both(item):
        item.add_marker(pytest.mark.trio(run=partial(_run, item)), append=False)


def _run(item: Any, main: Any, *, clock: Any, instruments: Any) -> None:
    __tracebackhide__ = True
    import trio

    from shardkv.tools.simnet.world import alone

    if clock is not None or instruments:
        pytest.fail("shardkv_both takes no clock or instrument: one half has real time, the other its world's", False)
    factory, error = state_of(item).factory, None
    assert factory is not None
    factory._runs = True
    try:
        with _fixtures_in_order():
            (trio.run if factory._world is None else factory._world.run)(main)
    except BaseExceptionGroup as group:
        error = alone(group)
    if error is not None:
        raise error
    if mistakes := factory._faults.at_end():
        pytest.fail("\n".join(mistakes), False)


@contextmanager
def _fixtures_in_order() -> Iterator[None]:
    """pytest-trio keeps fixtures in sets, whose order depends on addresses. A seed would not repeat its run."""
    kind = import_module("pytest_trio.plugin").TrioFixture
    collect = kind.register_and_collect_dependencies

    def in_order(fixture: Any) -> list[Any]:
        found = sorted(collect(fixture), key=lambda one: one.name)
        for one in found if fixture._is_test else ():
            one.user_done_events = [
                user._teardown_done for user in found if user._teardown_done in one.user_done_events
            ]
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind, "register_and_collect_dependencies", in_order)
        yield
