"""The faults of connections: as calls, as random faults, and at every point of a sweep. Also the fault `clients`."""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import socket
from contextlib import suppress

import pytest
import trio

from shardkv.tools.common.fault_names import CONNECTION_FAULTS, resolve_fault_kinds
from shardkv.tools.pytest_plugin.options import parse_crash_points
from shardkv.tools.testkit.world import LinkConditions, World
from shardkv.tools.testkit.world.faults import DEFAULT_FAULT_KINDS, FAULTS, Fault, Plan, shrink_plan
from shardkv.tools.testkit.world.sweeps.sweep_run import SWEEP_FAULT_KINDS, PlannedFault, SweepRun
from tests.support.inner_pytest import run_once, run_sweep


async def echo():
    async def answer(stream):
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                await stream.send_all(data)

    await trio.serve_tcp(answer, 7)


async def ask(stream=None, name="server"):
    """What comes of one request."""
    try:
        with trio.fail_after(5):
            stream = stream or await trio.open_tcp_stream(name, 7)
            await stream.send_all(b"?")
            return "ok" if await stream.receive_some() else "closed"
    except trio.TooSlowError:
        with trio.move_on_after(1):
            await stream.wait_send_all_might_not_block()
            return "silent"
        return "full"
    except socket.gaierror:
        return "no name"
    except (OSError, trio.BrokenResourceError) as error:
        cause = error.__cause__
        return errno.errorcode[(cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause).errno]


@pytest.mark.parametrize(
    ("fault", "old", "new"),
    [
        (lambda net: net.reset("server"), "ECONNRESET", "ok"),
        (lambda net: net.reset("test", "server"), "ECONNRESET", "ok"),
        (lambda net: net.reset("server", "other"), "ok", "ok"),
        (lambda net: net.reset("server", "server"), "ok", "ok"),
        (lambda net: net.silence("server"), "silent", "ok"),
        (lambda net: net.silence("server", full_buffers=True), "full", "ok"),
        (lambda net: net.make_unreachable("server"), "EHOSTUNREACH", "EHOSTUNREACH"),
        (lambda net: net.fail_lookups("server"), "ok", "no name"),
    ],
)
@pytest.mark.parametrize("end", [lambda net: net.heal(), lambda net: net.rejoin("server")])
async def test_a_call_breaks_only_the_connections_of_its_host(world, fault, old, new, end) -> None:
    for name in ("server", "other"):
        world.host(name, echo)
    stream, bystander = await trio.open_tcp_stream("server", 7), await trio.open_tcp_stream("other", 7)
    fault(world.net)
    assert [await ask(stream), await ask(), await ask(bystander), await ask(name="other")] == [old, new, "ok", "ok"]
    end(world.net)
    assert await ask() == "ok"
    assert (await ask(stream) == "ok") == (old == "ok")


async def test_a_call_counts_its_connections_and_knows_its_hosts(world) -> None:
    world.host("server", echo)
    for _ in range(2):
        await trio.open_tcp_stream("server", 7)
    assert [world.net.reset("server"), world.net.reset("server")] == [2, 0]
    for call in (world.net.reset, world.net.silence, world.net.make_unreachable, world.net.fail_lookups):
        with pytest.raises(ValueError, match="no host is called 'sever'"):
            call("sever")


@pytest.mark.parametrize("full_buffers", [False, True])
async def test_tcp_gives_up_on_a_silent_connection(world, full_buffers) -> None:
    world.host("server", echo)
    stream = await trio.open_tcp_stream("server", 7)
    world.net.silence("server", full_buffers=full_buffers)
    await ask(stream)
    with pytest.raises(trio.BrokenResourceError, match="timed out"):
        await stream.receive_some()
    assert 900 < world.now() < 1000


async def test_a_server_gets_no_reset_from_a_client_that_gives_up_connecting(world) -> None:
    """Linux accepts a connection only after the handshake, and from then on a close is no reset."""

    async def serve():
        (listener,) = await trio.open_tcp_listeners(7)
        return await (await listener.accept()).receive_some()

    async def give_up(address):
        with trio.move_on_after(1.5):
            await trio.open_tcp_stream(address, 7)

    world.net.conditions = LinkConditions(latency_s=(1, 1))
    world.host("client", give_up, (server := world.host("server")).addresses[0])
    assert await server.run(serve) == b""


SEEN = dict(zip(CONNECTION_FAULTS, ("ECONNRESET", "silent", "full", "EHOSTUNREACH", "no name"), strict=True))


@pytest.mark.medium
@pytest.mark.parametrize("kind", CONNECTION_FAULTS)
@pytest.mark.parametrize("victim", ["server", "test"])
async def test_a_random_fault_reaches_short_connections_and_ends(world, kind, victim) -> None:
    async def keep_asking(name):
        while True:
            try:
                async with await trio.open_tcp_stream(name, 7) as stream:
                    seen[name].add(await ask(stream))
            except OSError:
                seen[name].add(await ask(name=name))
            await trio.sleep(1)

    seen = {"server": set(), "other": set()}
    for name in seen:
        world.host(name, echo)
    async with trio.open_nursery() as nursery:
        for name in seen:
            nursery.start_soon(keep_asking, name)
        await world.inject_faults(100, hosts=[victim], kinds=[kind], every_s=1, lasts_s=2)
        nursery.cancel_scope.cancel()
    assert (SEEN[kind] in seen["server"]) == ((kind, victim) != ("dns-error", "test"))
    assert victim == "test" or seen["other"] == {"ok"}
    assert await ask() == "ok"


def test_the_default_kinds_are_those_of_earlier_releases() -> None:
    cuts = ("isolate", "minority", "ring", "one-way", "split", "clients")
    assert ("crash", "kill", "pause", "clock", "loss", "slow", *cuts) == DEFAULT_FAULT_KINDS
    assert resolve_fault_kinds("all", FAULTS) == (
        *DEFAULT_FAULT_KINDS,
        "slow-disk",
        "disk-full",
        "disk-error",
        *resolve_fault_kinds("connections", FAULTS),
    )


@pytest.mark.parametrize("test_connects", [False, True])
def test_clients_are_those_that_only_connect_unless_the_test_connects(test_connects) -> None:
    async def main():
        world.host("server", echo)
        world.host("idle")
        await world.host("client").run(ask)
        if test_connects:
            await ask()
        await world.inject_faults(100, kinds=["clients"])

    (world := World()).run(main)
    cuts = " ".join(text for _, text in world._story if text.startswith("cut"))
    assert "server" in cuts
    assert ("test" in cuts, "idle" in cuts) == (test_connects, test_connects)
    assert test_connects or "client" in cuts


# --- sweeps
# ------------------------------------------------------------------------------------------------------------


async def one_request(world, seen):
    world.host("server", echo)
    world.host("idle")
    seen.append(await ask())


@pytest.mark.parametrize("kind", CONNECTION_FAULTS)
def test_a_sweep_tries_a_kind_before_and_after_each_packet(kind) -> None:
    sweep = run_sweep(one_request, seen := [], hosts=["server"], kinds=[kind])
    points = {"reset": 7, "dns-error": 1, "silent-links": 5, "clogged-links": 4}.get(kind, 6)
    faults = f"{points} fault{'s' * (points > 1)} ({points} {kind})"
    assert sweep.summary() == f"{points} of {points} points of server, all {faults}"
    assert seen[0] == "ok"
    assert SEEN[kind] in seen[1:]


def test_a_sweep_mixes_crashes_with_other_kinds_within_its_limits() -> None:
    whole = run_sweep(one_request, [], hosts=["server"], kinds=["crash", "reset"]).summary()
    assert whole == "8 of 8 points of server, all 1 disk state and 7 faults (7 reset)"
    assert "a sample of 3 faults" in run_sweep(one_request, [], kinds=["connections"], runs=3).summary()


@pytest.mark.medium
def test_a_sweep_says_what_it_cannot_try() -> None:
    async def by_address(world):
        await ask(name=world.host("server", echo).addresses[0])

    assert (
        run_sweep(by_address, kinds=["connections"])
        .summary()
        .endswith("dns-error (no host looked up the name of another)")
    )
    assert "no point for 'dns-error'" in run_sweep(by_address, kinds=["reset", "dns-error"]).problem
    assert "no call inside of `with world.cancellable():` ran" in run_sweep(by_address, kinds=["cancel"]).problem
    assert "'idle' has no point for reset" in run_sweep(one_request, [], hosts=["idle"], kinds=["reset"]).problem
    assert not run_sweep(one_request, [], hosts=["test", "server"], kinds=["reset"]).problem
    run_once(play := SweepRun((), [PlannedFault(1, "cancel")], kinds=["reset"]), one_request, [])
    assert play.miss_reason() == "Point 1 has no cancel: it is for reset."


def test_a_sweep_of_connections_within_one_host_fails() -> None:
    async def test(world):
        await world.host("server", echo).run(ask)

    assert "between two hosts" in run_sweep(test, hosts=["server"], kinds=["connections"]).problem


@pytest.mark.parametrize("how", ["nursery", "gather", "wait_for"])
def test_the_line_of_a_cancelled_call_is_that_of_the_task_that_does_the_work(how) -> None:
    async def work():
        await (trio if how == "nursery" else asyncio).sleep(1)

    async def program(world):
        with world.cancellable():
            if how == "nursery":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(work)
            else:
                await (asyncio.gather(work()) if how == "gather" else asyncio.wait_for(work(), 5))

    async def test(world):
        await world.host("client", backend="trio" if how == "nursery" else "asyncio").run(program, world)

    run_once(play := SweepRun((), kinds=["cancel"]), test)
    assert f" at test_connection_faults.py:{work.__code__.co_firstlineno + 1} (work)" in [at.where for at in play.found]


def test_shrinking_keeps_a_host_without_which_the_test_fails_anyway() -> None:
    plan = Plan((Fault("reset", "server", 1, 1),))
    smaller = shrink_plan(plan, ["server", "idle"], lambda plan: bool(plan.faults) or "server" in plan.off)
    assert smaller == plan._replace(off=("idle",))


def test_the_option_for_one_point_knows_all_kinds() -> None:
    assert all(parse_crash_points(f"3:{kind}") for kind in SWEEP_FAULT_KINDS if kind != "crash")


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_marked_call_is_cancelled_at_each_step_and_its_task_goes_on(backend) -> None:
    sleep = trio.sleep if backend == "trio" else asyncio.sleep

    async def program(world):
        done = []
        with world.cancellable() as call:
            await sleep(1)
            done.append("first")
            await sleep(1)
            done.append("second")
        await sleep(1)
        assert backend == "trio" or asyncio.current_task().cancelling() == 0
        seen.add((call.cancelled, *done))
        if call.cancelled and done:
            raise AssertionError("stopped half-way")

    async def test(world):
        await world.host("client", backend=backend).run(program, world)

    seen = set()
    (cause,) = run_sweep(test, kinds=["cancel"]).causes()
    assert seen == {(False, "first", "second"), (True,), (True, "first")}
    line = program.__code__.co_firstlineno + 5
    assert f"  a marked call on client is cancelled at test_connection_faults.py:{line} (program)" in cause.lines()
    (world := World()).run(test, world)


def test_a_marked_call_lets_the_cancellation_of_somebody_else_pass() -> None:
    async def program(world):
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                with world.cancellable():
                    try:
                        await asyncio.sleep(5)
                    finally:
                        await asyncio.sleep(5)
                raise AssertionError("the timeout was swallowed")

    async def test(world):
        await world.host("client", backend="asyncio").run(program, world)

    sweep = run_sweep(test, kinds=["cancel"])
    assert sweep.is_exhaustive
    assert not sweep.failures


# --- the asyncio loop
# --------------------------------------------------------------------------------------------------


async def test_a_packet_can_share_an_iteration_with_a_timer_and_sleeps_stay_exact(world) -> None:
    async def send(reader, writer):
        while True:
            await asyncio.sleep(random.uniform(0, 0.004))
            writer.write(b".")

    async def sleep_exactly(loop, seconds):
        while True:
            began = loop.time()
            await asyncio.sleep(seconds)
            assert loop.time() - began == pytest.approx(seconds, abs=1e-9)

    async def receive():
        class Times(asyncio.Protocol):
            def data_received(self, data):
                arrivals.add(loop.time())

        loop, arrivals = asyncio.get_running_loop(), set()
        await loop.create_connection(Times, "server", 7)
        for number in range(1, 50):
            loop.call_later(number * 0.002, lambda: timers.add(loop.time()))
        timers, sleepers = set(), [loop.create_task(sleep_exactly(loop, seconds)) for seconds in (0.0031, 0.0047)]
        assert not (await asyncio.wait(sleepers, timeout=0.1))[0]
        return len(arrivals & timers), len(arrivals - timers)

    world.net.conditions = LinkConditions(split=0)
    await world.host("server", backend="asyncio").run(asyncio.start_server, send, "0.0.0.0", 7)
    assert min(await world.host("client", backend="asyncio").run(receive)) > 0


def test_logged_and_unhandled_exceptions_are_told_apart() -> None:
    async def fail():
        raise KeyError("nobody waits")

    async def program():
        tasks.append(asyncio.create_task(fail()))
        try:
            int("logged")
        except ValueError:
            logging.getLogger("server").exception("a request has failed")
        await asyncio.sleep(1)

    async def main():
        await (host := world.host("server", backend="asyncio")).run(program)
        assert host.unhandled_errors() == host.unhandled_errors()
        return host.unhandled_errors()

    tasks, world = [], World()
    (unhandled,) = world.run(main)
    assert unhandled.startswith("server had an unhandled KeyError at test_connection_faults.py")
    assert unhandled in world.report()
    assert any(line.startswith("server logged the exception ValueError at test_conn") for line in world.report())


def test_a_cancelled_call_is_not_placed_in_a_task_that_runs_beside_it():
    async def heartbeat():
        await trio.sleep_forever()

    async def program(world):
        is_held = False
        with world.cancellable():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(heartbeat)
                await trio.sleep(1)
                is_held = True
                await trio.sleep(1)
                is_held = False
                nursery.cancel_scope.cancel()
        assert not is_held

    async def test(world):
        await world.host("client").run(program, world)

    (cause,) = run_sweep(test, kinds=["cancel"]).causes()
    assert "(program)" in (report := "".join(cause.lines())) and "heartbeat" not in report


async def test_no_kinds_and_a_host_in_place_of_its_name_are_refused_clearly(world):
    host = world.host("idle")
    with pytest.raises(ValueError, match="`kinds` is empty"):
        await world.inject_faults(10, kinds=[])
    with pytest.raises(ValueError, match="Give a host's name"):
        world.net.reset(host)
