"""A sweep's fine points, its kills and pauses, and its end. `real_faults` has a program for each bug that they find."""

import asyncio
import io
import ssl
from contextlib import suppress

import pytest
import trio
import trustme

from shardkv.tools.testkit.world import LinkConditions
from shardkv.tools.testkit.world.sweeps.sweep_run import PAUSE_DURATION_S, PlannedFault, SweepRun
from tests.support.inner_pytest import run_once, run_sweep, run_test_file
from tests.tools.testkit.world.real_faults.programs import NETWORK, echo

RARELY = 1e-9


async def ask(world, seen, split=RARELY, deadline_s=2 * PAUSE_DURATION_S):
    """Note the run's fault, and each piece of the reply."""
    world.net.conditions = LinkConditions(split=split)
    world.host("server", trio.serve_tcp, echo, 7)
    pieces = []
    with suppress(*NETWORK), trio.move_on_after(deadline_s), world.cancellable():
        stream = await trio.open_tcp_stream("server", 7)
        await stream.send_all(b"abcd")
        while b"".join(pieces) != b"abcd" and b"" not in pieces:
            pieces.append(await stream.receive_some())
    seen[str(world._sweep)] = tuple(pieces)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "in_parts"),
    [
        *((kind, {(b"a",), (b"abc",)}) for kind in ("reset", "silent-links", "clogged-links", "unreachable", "cancel")),
        ("kill", {(b"a", b""), (b"abc", b"")}),
        ("pause", {(b"a", b"bcd"), (b"abc", b"d")}),
    ],
)
def test_each_kind_strikes_inside_a_message_unless_the_test_forbids_it(kind, in_parts) -> None:
    assert run_sweep(ask, divided := {}, kinds=[kind]).is_exhaustive
    assert run_sweep(ask, whole := {}, 0, kinds=[kind]).is_exhaustive
    assert set(divided.values()) - set(whole.values()) == in_parts


@pytest.mark.slow
def test_fine_points_come_last_and_displace_no_other_point() -> None:
    summary = run_sweep(ask, runs := {}, kinds=["all"]).summary()
    assert summary.endswith("cancel); left out unless `kinds` names them: kill, pause")
    ordinary = [run for run in runs if not run.startswith("f")]
    assert list(runs)[: len(ordinary)] == ordinary != list(runs)
    for limit in ({"runs": len(ordinary) - 1}, {"most": len({PlannedFault.parse(run).number for run in ordinary[1:]})}):
        sweep = run_sweep(ask, limited := {}, kinds=["all"], **limit)
        assert list(limited) == ordinary
        assert not sweep.problem and not sweep.is_exhaustive
        assert "a sample of" in sweep.summary()


@pytest.mark.medium
def test_the_name_of_a_fine_point_repeats_its_run() -> None:
    run_sweep(ask, runs := {}, kinds=["reset"])
    (name,) = [name for name, pieces in runs.items() if pieces == (b"abc",)]
    run_once(play := SweepRun((), [PlannedFault.parse(name)], kinds=["reset"]), ask, again := {})
    assert again == {name: (b"abc",)}
    fault, advice = play.explanation()
    assert "all but the last byte of data from server" in fault and "split=0" in advice
    run_once(play := SweepRun((), [PlannedFault.parse("f9:reset")], kinds=["reset"]), ask, {})
    assert play.miss_reason() == "There is no point f9: this run has 5."


@pytest.mark.slow
def test_the_points_inside_encrypted_data_are_the_same_in_each_run() -> None:
    authority, client, server = (
        trustme.CA(),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
    )
    authority.configure_trust(client)
    authority.issue_cert("server").configure_cert(server)

    async def test(world):
        world.host("server", trio.serve_ssl_over_tcp, echo, 7, server)
        with suppress(*NETWORK):
            stream = await trio.open_ssl_over_tcp_stream("server", 7, ssl_context=client)
            await stream.send_all(b"abcd")
            assert await stream.receive_some() == b"abcd"

    sweep = run_sweep(test, kinds=["reset", "kill", "pause"])
    assert sweep.is_exhaustive and not sweep.failures


@pytest.mark.medium
def test_a_test_that_ends_during_each_pause_fails_unless_the_sweep_is_a_sample() -> None:
    assert "No late reply was tested" in run_sweep(ask, {}, 0, 1, kinds=["pause"]).problem
    sample = run_sweep(ask, {}, 0, 1, kinds=["pause"], runs=1)
    assert not sample.problem and "not tried: late replies" in sample.summary()


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_sweep_fails_if_no_marked_block_awaits_anything(backend) -> None:
    async def program(world):
        with world.cancellable():
            pass

    async def test(world):
        await world.host("client", backend=backend).run(program, world)

    assert "No cancellation was tested" in run_sweep(test, kinds=["cancel"]).problem


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_marked_block_that_awaits_nothing_is_named(backend) -> None:
    async def program(world):
        with world.cancellable():
            pass
        with world.cancellable():
            await (trio if backend == "trio" else asyncio).sleep(1)

    async def test(world):
        await world.host("client", backend=backend).run(program, world)

    (gap,) = run_sweep(test, kinds=["cancel"]).gaps
    assert f"test_fine_points.py:{program.__code__.co_firstlineno + 1} (program)" in gap


@pytest.mark.parametrize("library", ["plain", "swallows", "raises another error", "swallows in a task"])
@pytest.mark.parametrize("awaits_again", [False, True])
def test_a_block_counts_as_cancelled_at_a_fine_point_only_if_an_await_has_raised(library, awaits_again) -> None:
    async def read(stream, raised):
        try:
            await stream.receive_some()
            if awaits_again:
                await trio.lowlevel.checkpoint()
        except trio.Cancelled:
            raised.append(True)
            if library == "plain":
                raise
            if library == "raises another error":
                raise TimeoutError from None

    async def test(world):
        world.host("server", trio.serve_tcp, echo, 7)
        stream, raised = await trio.open_tcp_stream("server", 7), []
        await stream.send_all(b"abcd")
        with suppress(TimeoutError), world.cancellable() as call:
            if library == "swallows in a task":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(read, stream, raised)
            else:
                await read(stream, raised)
        if str(world._sweep).startswith("f"):
            seen.add((bool(raised), call.cancelled))

    seen = set()
    assert not run_sweep(test, kinds=["cancel"]).failures
    assert seen <= {(False, False), (True, True)} and (awaits_again, awaits_again) in seen


def test_a_task_that_polls_does_not_keep_the_world_from_ending() -> None:
    async def poll():
        while True:
            times.add(trio.current_time())
            await trio.lowlevel.checkpoint()

    async def test(world):
        world.host("busy", poll)
        with world.cancellable():
            await trio.lowlevel.checkpoint()

    times = set()
    assert not run_sweep(test, kinds=["cancel"]).failures
    assert times == {0}


DIES_AT_THE_END = """
import contextlib, pytest, trio

async def careless(stream):
    async with stream:
        await stream.send_all(await stream.receive_some())

@pytest.fixture
async def server(world):
    yield (host := world.host("server", trio.serve_tcp, careless, 7))
    host.kill()

async def ask():
    with contextlib.suppress(OSError, trio.BrokenResourceError):
        stream = await trio.open_tcp_stream("server", 7)
        await stream.send_all(b"a")
        await stream.receive_some()

@pytest.mark.sim_sweep(kinds=["reset"])
async def test_with_a_fixture(world, server):
    await ask()

@pytest.mark.sim_sweep(kinds=["reset"])
def test_without_async(world):
    world.host("server", trio.serve_tcp, careless, 7)
    world.run(ask)
"""


@pytest.mark.slow
def test_a_server_can_still_die_of_the_fault_that_ends_the_test(tmp_path) -> None:
    report = run_test_file(tmp_path, DIES_AT_THE_END, "--sim-points", "3:reset", "--tb=line")
    assert "2 failed" in report and "BrokenResourceError" in report


async def ask_once():
    with suppress(*NETWORK):
        stream = await trio.open_tcp_stream("server", 7)
        await stream.send_all(b"a")
        await stream.receive_some()


@pytest.mark.medium
@pytest.mark.parametrize("error", [ValueError, trio.BrokenResourceError], ids=["file", "channel"])
def test_a_host_that_meets_what_the_test_has_closed_is_only_a_remark(error) -> None:
    async def test(world, waits):
        async def handle(stream):
            try:
                async for data in stream:
                    await stream.send_all(data)
            except trio.BrokenResourceError:  # it becomes the `__context__`
                await trio.lowlevel.checkpoint()
                log.write("lost")
                await sender.send("lost")

        log, (sender, receiver) = io.StringIO(), trio.open_memory_channel(1)
        world.host("server", trio.serve_tcp, handle, 7)
        with log if error is ValueError else receiver:
            await ask_once()
        if waits:
            await trio.sleep(0.1)

    sweep = run_sweep(test, False, kinds=["reset"])
    assert not sweep.failures
    assert sweep.summary().count(f"server raised {error.__name__}") == 1
    with pytest.raises(error):
        run_sweep(test, True, kinds=["reset"])


@pytest.mark.medium
def test_an_asyncio_host_fails_after_the_test_only_of_a_network_error() -> None:
    async def test(world, names_the_cause):
        async def serve():
            accepted = asyncio.Queue()
            await asyncio.start_server(lambda *pair: accepted.put_nowait(pair), "0.0.0.0", 7)
            reader, writer = await accepted.get()
            try:
                while data := await reader.read(1):
                    writer.write(data)
            except ConnectionError as error:
                await asyncio.get_running_loop().run_on_trio(returned.wait)
                raise ValueError("late") from (error if names_the_cause else None)
            finally:
                writer.close()

        returned = trio.Event()
        world.host("server", serve, backend="asyncio")
        await trio.sleep(0.1)
        await ask_once()
        returned.set()

    assert "server raised ValueError('late')" in run_sweep(test, False, kinds=["reset"]).summary()
    with pytest.raises(ValueError, match="late"):
        run_sweep(test, True, kinds=["reset"])


@pytest.mark.medium
@pytest.mark.parametrize("error", [AssertionError, ValueError])
@pytest.mark.parametrize("in_callback", [False, True])
def test_a_failed_assert_after_the_test_has_returned_fails_the_run(in_callback, error) -> None:
    def fail():
        raise error("late")

    async def test(world):
        async def serve():
            await (loop := asyncio.get_running_loop()).run_on_trio(returned.wait)
            if has_fault:
                loop.call_soon(fail) if in_callback else fail()

        returned = trio.Event()
        world.host("server", serve, backend="asyncio")
        with world.cancellable() as call:
            await trio.sleep(1)
        await trio.sleep(1)
        has_fault = call.cancelled
        returned.set()

    sweep = run_sweep(test, kinds=["cancel"])
    assert bool(sweep.failures) == (error is AssertionError) != ("after the test had returned" in sweep.summary())


def test_a_kill_that_drops_written_data_says_so() -> None:
    async def test(world):
        async def greet(stream):
            await stream.send_all(b"hello")
            sent.set()

        sent = trio.Event()
        world.host("server", trio.serve_tcp, greet, 7)
        with suppress(*NETWORK):
            stream = await trio.open_tcp_stream("server", 7)
            assert b"".join([data async for data in stream]) == b"hello" or not sent.is_set()

    failures = run_sweep(test, kinds=["kill"]).failures
    assert failures and all("is not undone" in "\n".join(play.explanation()) for play, _ in failures)
