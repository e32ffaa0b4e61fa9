"""Which run a sweep's report shows, and what keeps a sweep of kills and pauses short."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from shardkv.testing import HostCrashed
from shardkv.tools.testkit.world.sweeps import sweep as sweeps
from shardkv.tools.testkit.world.sweeps.sweep_run import (
    FAILS_WITHOUT_DATA_LOSS_MESSAGE,
    PAUSE_DURATION_S,
    POINT_AT_TESTS_OWN_CRASH,
    PlannedFault,
    SweepRun,
)
from tests.support.inner_pytest import run_once, run_sweep
from tests.tools.testkit.world.record_servers import NO_DIRECTORY_SYNC, keeps_records

pytestmark = pytest.mark.medium
ALL_FOUR = ["crash", "kill", "pause", "connections"]


def repeat(run, test, *args):
    """Run the test as the printed command does, which has only the names of the faults."""
    cuts = [PlannedFault.parse(name) for name in str(run).split(",")]
    return run_once(SweepRun(run.hosts, cuts, kinds=run.kinds), test, *args)


async def serve(handle):
    async def answer(stream):
        with suppress(trio.BrokenResourceError):
            if await stream.receive_some():
                await handle()
                await stream.send_all(b"+")

    await trio.serve_tcp(answer, 7)


async def call(host, timeout_s=1):
    while True:
        with trio.move_on_after(timeout_s):
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream(host, 7) as stream:
                    await stream.send_all(b"?")
                    if await stream.receive_some():
                        return
            await trio.sleep_forever()


@pytest.mark.parametrize("limits", [{"most_failures": 1}, {"most_failures": 5}, {"most": 1}])
def test_the_tests_own_power_cut_leads_the_report(limits) -> None:
    sweep = run_sweep(keeps_records, NO_DIRECTORY_SYNC, kinds=ALL_FOUR, **limits)
    (cause,) = sweep.causes()
    assert cause.run is sweep.failures[0][0]
    assert next(cause.run.explanation()).startswith(f"server crashes{POINT_AT_TESTS_OWN_CRASH}")
    assert repeat(cause.run, keeps_records, NO_DIRECTORY_SYNC).error


@pytest.mark.parametrize("limits", [{"most_failures": 1}, {"runs": 20}])
def test_an_added_fault_is_not_blamed_if_a_later_state_of_the_own_power_cut_is_enough(limits) -> None:
    async def save():
        Path("new").write_text("new")
        Path("new").replace("note")

    async def test(world):
        host = world.host("server", serve, save)
        (host.folder / "note").write_text("old")
        await call("server", 100)
        host.crash()
        if (host.folder / "note").read_text() not in ("old", "new"):
            raise AssertionError("torn")  # `assert` would put the text into the message, which names the cause here

    sweep = run_sweep(test, kinds=ALL_FOUR, **limits)
    assert sweep.failures[0][0].added_faults == 1
    (cause,) = sweep.causes()
    assert cause.run.added_faults == 0 and repeat(cause.run, test).error


def test_a_sweep_that_stops_early_does_not_blame_an_unrelated_file_for_the_own_power_cut() -> None:
    async def save():
        Path("stats").write_text("1")
        Path("note").write_text("new")

    async def test(world):
        host = world.host("server", serve, save)
        (host.folder / "note").write_text("old")
        await call("server")
        host.crash()
        assert (host.folder / "note").read_text() == "new"

    sweep = run_sweep(test, most_failures=1)
    (cause,) = sweep.causes()
    report = "\n".join(cause.lines())
    assert re.search("LOST .* note", report) and not re.search("LOST .* stats", report), report
    assert repeat(cause.run, test).error
    assert sweep._runs <= 4 and "the test fails at 1 point; stopped early" in sweep.summary()


def test_each_passing_state_of_the_own_power_cut_has_its_recovery_swept_when_an_added_fault_fails() -> None:
    def recover():
        Path("lock").touch()

    async def test(world):
        host = world.host("server")
        try:
            await host.run(Path("note").write_text, "x")
        except HostCrashed:
            raise AssertionError("an added fault") from None
        host.crash()
        host.start()
        with suppress(HostCrashed):
            await host.run(recover)
        runs.append(str(world._sweep))

    runs = []
    sweep = run_sweep(test, recovery=True)
    own_cut = next(point for point in sweep._stages[0].chosen if point.is_own_cut)
    assert sweep.failures and len(own_cut.tried) > 1
    recovered = {run.partition(",")[0] for run in runs if "," in run}
    assert recovered >= {f"{own_cut.number}:{loss}" for loss in own_cut.tried}


@pytest.mark.parametrize("seed", range(1, 4))
def test_the_report_of_a_pause_shows_no_loss_that_the_failure_does_not_need(seed) -> None:
    async def test(world):
        async def handle():
            Path("log").write_text("x" * 2000)

        host = world.host("server", serve, handle)
        await call("server", 100)
        host.crash()
        if world.now() > PAUSE_DURATION_S:
            raise AssertionError("late")  # `assert` would put the time into the message, which names the cause here

    (cause,) = run_sweep(test, kinds=["crash", "pause"], most_failures=1, seed=seed).causes()
    assert "is paused" in cause.run.fault and not any(crash.result for crash in cause.run.crashes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["reset", "kill"])
@pytest.mark.parametrize("needs_loss", [False, True])
def test_the_losses_after_a_fault_are_reported_only_if_the_failure_needs_them(kind, needs_loss) -> None:
    async def test(world):
        async def write_log():
            Path("log").write_text("x" * 5000)

        hosts = [world.host("server", serve, write_log), *(world.host(name, write_log) for name in "abc")]
        await call("server")
        for host in hosts:
            host.crash()
        logs = [host.folder / "log" for host in hosts]
        has_lost = not all(log.exists() and log.read_text() == "x" * 5000 for log in logs)
        if world._sweep.fault and (has_lost or not needs_loss):
            raise AssertionError("wrong")

    (cause,) = run_sweep(test, kinds=["crash", kind], most_failures=1).causes()
    assert any(crash.result for crash in cause.run.crashes) and repeat(cause.run, test).error
    report = "\n".join(cause.lines())
    assert ("after the crash: log" in report) == needs_loss
    assert (FAILS_WITHOUT_DATA_LOSS_MESSAGE in report) != needs_loss


def test_without_crash_the_own_power_cut_is_no_point_but_the_summary_suspects_it() -> None:
    def sweep_with(seed):
        return run_sweep(keeps_records, NO_DIRECTORY_SYNC, kinds=["kill"], most_failures=1, seed=seed)

    sweep = next(sweep for sweep in map(sweep_with, range(1, 20)) if not sweep.first.error)
    assert sweep.causes()[0].run.fault and sweeps.UNTRIED_TEST_CRASH_ALONE_REMARK in sweep.summary()


async def logs_a_request(world, size, left):
    async def handle():
        for name in "log", "other":
            Path(name).write_bytes(b"x" * size)

    host = world.host("server", serve, handle)
    await call("server")
    host.crash()
    left[str(world._sweep)] = {path.name: path.read_bytes() for path in host.folder.iterdir()}


@pytest.fixture
def one_later_cut(monkeypatch):
    """Try the later power cut of only one run, to save time."""
    choose = sweeps._Stage.choose

    def choose_one(stage, points, most, series=""):
        choose(stage, points[-1:] if points and points[0][0].cuts else points, most, series)

    monkeypatch.setattr(sweeps._Stage, "choose", choose_one)


@pytest.mark.slow
@pytest.mark.parametrize("size", [600, 60_000])
def test_the_states_after_a_kill_are_few_and_keep_their_names(size, one_later_cut) -> None:
    sweep = run_sweep(logs_a_request, size, few := {}, kinds=["kill"])
    assert sweep.has_taken_shortcuts and sweeps.UNTRIED_TORN_FILES_REMARK in sweep.summary()
    states = {name: files for name, files in few.items() if "," in name}
    (torn,) = (states.pop(name) for name in list(states) if name.endswith("torn1"))
    assert torn.keys() == {"log", "other"} and not {b"", b"x" * size} & set(torn.values())
    lengths = [tuple(len(files[name]) if name in files else -1 for name in torn) for files in states.values()]
    lost_alone, kept_alone = [(0, size), (size, 0), (-1, size), (size, -1)], [(0, -1), (-1, 0)]
    assert sorted(lengths) == sorted([(-1, -1), (size, size), *lost_alone, *kept_alone])

    sweep = run_sweep(logs_a_request, size, many := {}, kinds=["kill"], takes_shortcuts=False, runs=len(few) + 15)
    assert not sweep.has_taken_shortcuts and states.items() < many.items()


@pytest.mark.parametrize(("stores", "needless"), [(True, "'pause'"), (False, "'kill' and 'pause'")])
def test_a_udp_server_is_told_which_kinds_to_remove(stores, needless) -> None:
    async def answer():
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.bind(("0.0.0.0", 7))
            while True:
                _, client = await sock.recvfrom(9)
                if stores:
                    Path("log").write_text("x")
                await sock.sendto(b"+", client)

    async def test(world):
        world.host("server", answer)
        await trio.sleep(1)
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.sendto(b"?", ("server", 7))
            await sock.recv(9)

    problem = run_sweep(test, hosts=["server"], kinds=ALL_FOUR).problem
    assert "no TCP connection" in problem and problem.endswith(f"remove {needless} from `kinds`.")


async def forwards_to_a_backend(world, requests, check=lambda world: None):
    """The server starts a retry loop for each retry of its client."""

    async def handle():
        requests.append(str(world._sweep))

    world.host("backend", serve, handle)
    world.host("server", serve, lambda: call("backend"))
    await call("server")
    check(world)


@pytest.mark.slow
def test_retries_that_multiply_are_held_back_but_the_pause_keeps_its_length() -> None:
    ends = []
    test_args = (requests := [], lambda world: ends.append(world.now()))
    sweep = run_sweep(forwards_to_a_backend, *test_args, hosts=["backend"], kinds=["pause"], most=3)
    assert not sweep.failures and sweep.has_taken_shortcuts and sweeps.HELD_RETRIES_REMARK in sweep.summary()
    assert max(ends) > PAUSE_DURATION_S
    assert sweeps.MAX_RETRIES_IN_PAUSE < max(map(requests.count, set(requests))) < 2 * sweeps.MAX_RETRIES_IN_PAUSE


@pytest.mark.parametrize("has_relay", [False, True])
def test_plain_clients_get_all_their_retries(has_relay) -> None:
    async def test(world):
        async def handle():
            requests.append(None)

        requests = []
        world.host("backend", serve, handle)
        world.host("relay", serve, lambda: call("backend", 100))
        async with trio.open_nursery() as nursery:
            for host in ["backend", "backend", "relay"][: 2 + has_relay]:
                nursery.start_soon(call, host, 1 if host == "backend" else 10)
        counts.append(len(requests))

    counts = []
    sweep = run_sweep(test, hosts=["backend"], kinds=["pause"], most=3)
    assert not sweep.failures and not sweep.has_taken_shortcuts
    assert max(counts) > 1.5 * sweeps.MAX_RETRIES_IN_PAUSE


@pytest.mark.slow
@pytest.mark.parametrize("fails_anyway", [False, True])
def test_a_failure_with_retries_held_back_counts_only_if_its_command_repeats_it(fails_anyway) -> None:
    async def test(world):
        async def handle():
            Path("log").write_text("x" * 600)

        host = world.host("server", serve, handle)
        await call("server", 8)
        host.crash()
        held.append(world._sweep.has_held_retries)
        is_lost = len(world._sweep.cuts) == 2 and not (host.folder / "log").exists()
        assert not (is_lost and world.now() > PAUSE_DURATION_S and (fails_anyway or held[-1])), "late"

    held = []
    sweep = run_sweep(test, kinds=["pause"], most=3)
    assert any(held) and not sweep.problem and bool(sweep.failures) == fails_anyway
    for cause in sweep.causes():
        assert re.fullmatch(r"\d+:pause,1:lost", str(cause.run)) and not cause.run.has_held_retries
        assert repeat(cause.run, test).error


@pytest.mark.slow
def test_retries_are_not_held_back_if_that_changes_which_files_are_unsynced() -> None:
    async def test(world):
        async def handle():
            requests.append(None)
            Path("log").write_text("x")
            if len(requests) == 8:  # more than a held run has
                Path("burst").write_text("x")

        requests = []
        host = world.host("server", serve, handle)
        await call("server", 5)
        host.crash()
        if len(world._sweep.cuts) == 2 and len(requests) >= 8:
            assert (host.folder / "burst").exists()

    assert run_sweep(test, kinds=["pause"], most=3, most_failures=1).failures
