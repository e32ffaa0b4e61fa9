"""The fixture `world`: a simulated network (`shardkv.tools.simnet`) for asynchronous tests.

    async def test_x(world): ...

Such a test, and its asynchronous fixtures, run inside of the world and not in an event loop of another plugin. To the
others the test looks like one without `async`: so they leave it alone, whatever their settings and markers.
"""

from __future__ import annotations

import functools
import inspect
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.pytest_plugin import limit_of, note, reproduce

if TYPE_CHECKING:
    from shardkv.tools.simnet import World
    from shardkv.tools.simnet.faults import Plan

Event = tuple[str, float, str, str, bytes]
"""What a world's trace logs: kind, time, source, target, data. A note has its text as the source, and no target."""
OTHER_MARKS = ("trio", "anyio", "asyncio")
"""By these marks other plugins recognize their tests."""
WORLD = pytest.StashKey["World"]()
"""The world of a test, when it has been made."""
PLAN = pytest.StashKey["tuple[Plan, float]"]()
"""The faults and the limit with which a test is to be played, instead of its own."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """To look for what a seed does not control."""
    group = parser.getgroup("shardkv")
    group.addoption(
        "--sim-twice",
        action="store_true",
        help="play each test in a simulated network a second time, in another process, and compare",
    )
    group.addoption(
        "--sim-events",
        metavar="FILE",
        help="write what happens in a simulated network to a file: as a page if its name ends with .html, else as lines",
    )


@pytest.fixture
def world(request: pytest.FixtureRequest, shardkv_seed: int) -> Iterator[World]:
    """A simulated network. An `async def` test with this fixture runs in it; in a `def` test call `world.run(main)`."""
    from shardkv.tools.simnet import World

    item = request.node
    plan, limit_s = item.stash.get(PLAN, (_marked_plan(item), limit_of(item)))
    made = item.stash[WORLD] = World(shardkv_seed, limit_s=limit_s, plan=plan)
    note(item, lambda: [*made.report(), reproduce(item, shardkv_seed)])
    yield made
    made.close()


def _marked_plan(item: pytest.Item) -> Plan | None:
    from shardkv.tools.simnet.faults import Fault, Plan

    marker = item.get_closest_marker("sim_world")
    if marker is None:
        return None
    return Plan(tuple(Fault(*fault) for fault in marker.args[1:]), tuple(marker.kwargs.get("off", ())))


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: Any, name: str, obj: object) -> Any:
    """Collect a test that runs in a world as one without `async`."""
    if not inspect.iscoroutinefunction(obj) or not collector.istestfunction(obj, name):
        return None
    cls = collector.obj if isinstance(collector, pytest.Class) else None
    fixtures = collector.session._fixturemanager.getfixtureinfo(collector, obj, cls)
    found = fixtures.name2fixturedefs.get("world")
    if not found or found[-1].func.__module__ != __name__:
        return None
    plain = _plain(obj)
    setattr(collector.obj, name, plain)  # from where pytest takes it when the test runs
    return list(collector._genfunctions(name, plain))


def _plain(test: Callable[..., Any]) -> Callable[..., Any]:
    """The same test as a function that returns its coroutine."""

    @functools.wraps(test)
    def plain(*args: Any, **kwargs: Any) -> Any:
        return test(*args, **kwargs)

    marks = getattr(test, "pytestmark", [])
    plain.pytestmark = [  # type: ignore[attr-defined]
        mark for mark in marks if mark.name not in OTHER_MARKS and "anyio_backend" not in mark.args
    ]
    plain.runs_in_world = True  # type: ignore[attr-defined]
    plain._trio_test_runner_wrapped = True  # type: ignore[attr-defined]  # a mark of the whole module says "trio"
    return plain


def _runs_in_world(item: pytest.Item) -> bool:
    return getattr(getattr(item, "obj", None), "runs_in_world", False)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run the test in its world."""
    __tracebackhide__ = True
    if not _runs_in_world(pyfuncitem):
        return None
    world: Any = pyfuncitem.funcargs["world"]
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    world.run(_with_fixtures, pyfuncitem.obj, arguments)
    return True


# --- what happened -------------------------------------------------------------------------------------------------------


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Write down what happens in the world of a test, and compare it with a second run, if these options are given."""
    twice, file = item.config.getoption("--sim-twice"), item.config.getoption("--sim-events")
    world = item.stash.get(WORLD, None)
    if world is None or not (twice or file):
        return (yield)
    events: list[Event] = []
    world._trace.log = lambda *event: events.append(event)
    try:
        result = yield
    finally:
        if file:
            _write_events(Path(file), item.name, world, events)
    if twice:
        _compare([_event_text(*event) for event in events], _play_again(item, world.seed))
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Forget the world of a test when all is over: it takes memory."""
    result = yield
    if WORLD in item.stash:
        del item.stash[WORLD]
    return result


def _write_events(file: Path, test: str, world: World, events: list[Event]) -> None:
    if file.suffix == ".html":
        from shardkv.tools.pytest_plugin.network_page import page

        file.write_text(page(test, world, events), encoding="utf-8")
    else:
        file.write_text("".join(f"{_event_text(*event)}\n" for event in events), encoding="utf-8")


def _event_text(kind: str, now: float, source: str, target: str, data: bytes) -> str:
    return f"{now:.9f} s  {source} -> {target}: {kind} {data.decode()}".rstrip() if target else f"{now:.9f} s  {source}"


def _play_again(item: pytest.Item, seed: int) -> list[str]:
    """The events of the same test in another process, where strings have other hashes."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["PYTHONHASHSEED"] = "1" if env.get("PYTHONHASHSEED") != "1" else "2"
    with TemporaryDirectory() as folder:
        file = Path(folder, "events")
        command = [sys.executable, "-m", *shlex.split(reproduce(item, seed)), "--sim-events", str(file)]
        done = subprocess.run(
            command, cwd=item.config.invocation_params.dir, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        if not file.exists():
            pytest.fail(f"the test was not played again: {done.stdout.decode()}", pytrace=False)
        return file.read_text().splitlines()


def _compare(here: list[str], there: list[str]) -> None:
    for number, (one, other) in enumerate(zip_longest(here, there, fillvalue="nothing"), 1):
        if one != other:
            pytest.fail(
                f"The same seed plays differently in another process. The first event that differs is number {number}:\n"
                f"  here:   {one}\n  there:  {other}\n"
                "The program depends on something that no seed controls: the order of a set, for example, or an `id()`.",
                pytrace=False,
            )


# --- asynchronous fixtures -----------------------------------------------------------------------------------------------


class _Later:
    """The value of a fixture that is made inside of the world."""

    def __init__(self, func: Callable[..., Any], arguments: dict[str, Any]) -> None:
        self.func = func
        self.arguments = arguments


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: Any) -> Any:
    """Keep a fixture for later if it is asynchronous, or needs one that is."""
    if not _runs_in_world(request.node):
        return None
    func = fixturedef.func
    arguments = {name: request.getfixturevalue(name) for name in fixturedef.argnames}
    is_async = inspect.iscoroutinefunction(func) or inspect.isasyncgenfunction(func)
    if not is_async and not any(isinstance(value, _Later) for value in arguments.values()):
        return None
    later = _Later(func, arguments)
    fixturedef.cached_result = (later, fixturedef.cache_key(request), None)
    return later


async def _with_fixtures(test: Callable[..., Any], arguments: dict[str, Any]) -> None:
    """Make what was kept for later, run the test, and take the fixtures down."""
    __tracebackhide__ = True
    made: dict[_Later, Any] = {}

    async def value(given: Any) -> Any:
        if not isinstance(given, _Later):
            return given
        if given not in made:
            func, kwargs = given.func, {name: await value(argument) for name, argument in given.arguments.items()}
            if inspect.isasyncgenfunction(func):
                made[given] = await stack.enter_async_context(asynccontextmanager(func)(**kwargs))
            elif inspect.isgeneratorfunction(func):
                made[given] = stack.enter_context(contextmanager(func)(**kwargs))
            else:
                found = func(**kwargs)
                made[given] = await found if inspect.isawaitable(found) else found
        return made[given]

    async with AsyncExitStack() as stack:
        await test(**{name: await value(argument) for name, argument in arguments.items()})
