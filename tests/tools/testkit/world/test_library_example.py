"""The example of `docs/examples/library` passes, and finds a planted bug for each of its invariants."""

from __future__ import annotations

import re
import shlex
import shutil

import pytest

from tests.mutants.planting import Edit, changed
from tests.support.inner_pytest import run_pytest, run_test_file
from tests.support.pages import ROOT

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "docs/examples/library"
ECHO = "docs.examples.library.echo"
LEAKS_A_REPLY = Edit(ECHO, "except BaseException:", "except (OSError, EOFError):")
CLOSES_UNDER_OTHERS = Edit(
    ECHO,
    "    async def echo(self, line):\n",
    """    async def echo(self, line):
        try:
            return await self._echo(line)
        except asyncio.CancelledError:
            self.close()
            raise

    async def _echo(self, line):
""",
)
NEVER_RECONNECTS = Edit(ECHO, "except BaseException:", "except asyncio.CancelledError:")
NO_IDLE_TIMEOUT = Edit(ECHO, "IDLE_S = 60", "IDLE_S = None")
ONLY_CONNECTION_ERRORS = Edit(ECHO, "suppress(OSError)", "suppress(ConnectionError, TimeoutError)")

DROPS = "            except BaseException:"
HANGS = Edit(
    ECHO, DROPS, f"            except ConnectionResetError:\n                await asyncio.Event().wait()\n{DROPS}"
)
ASSERTS = Edit(ECHO, "                raise\n", "                assert False, 'its own check'\n")
LOGS = Edit(
    ECHO, "                raise\n", "                __import__('logging').exception('oh')\n                raise\n"
)
READS = 'return (await reader.readuntil(b"\\n"))[:-1]\n'
KEEPS_AFTER_ITS_TIMEOUT = Edit(
    ECHO,
    READS,
    f"async with asyncio.timeout(5): {READS}            except TimeoutError:\n                raise\n",
)


@pytest.fixture
def planted(tmp_path):
    def plant(*edits):
        shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
        text = (tmp_path / "echo.py").read_text()
        (tmp_path / "echo.py").write_text(changed(text, list(edits)))
        return tmp_path

    return plant


def test_it_passes_and_plays_alike_in_another_process(planted) -> None:
    done = run_pytest(planted(), "-W", "error", "--sim-twice")
    assert done.returncode == 0, done.stdout
    assert re.search(r"every_step: (\d+) of \1 points of client, all \1 faults", done.stdout)
    assert re.search(
        r"every_packet: (\d+) of \1 points of server, all \d+ faults .* dns-error\); left out", done.stdout
    )
    assert re.search(r"a_deadline: (\d+) of \1 points of server, all \d+ faults .* kill, \d+ pause\)", done.stdout)
    assert "--sim-twice compares only the run without a fault" in done.stdout


@pytest.mark.parametrize(
    ("bug", "test", "message"),
    [
        (CLOSES_UNDER_OTHERS, "cancellation", "a cancellation failed another call"),
        (NEVER_RECONNECTS, "packet", "calls still fail long after the faults"),
        (NO_IDLE_TIMEOUT, "packet", "a handler is left"),
        (ONLY_CONNECTION_ERRORS, "packet", "server had an unhandled OSError at echo.py"),
        (HANGS, "deadline", "AssertionError: a call hangs for more than 120 s"),
        (ASSERTS, "deadline", "AssertionError: its own check"),
        (LOGS, "deadline", "AssertionError: an exception that is not in `may_log`"),
        (KEEPS_AFTER_ITS_TIMEOUT, "deadline", "AssertionError: request "),
    ],
)
def test_it_finds_a_planted_bug(planted, bug, test, message) -> None:
    assert message in run_pytest(planted(bug), "-x", "--tb=short", "-k", test).stdout


def test_a_listed_exception_may_be_logged_and_a_failed_connect_is_repeated(planted) -> None:
    test = (folder := planted(LOGS)) / "test_echo.py"
    text = test.read_text().replace("serve, connect)", "serve, connect, may_log=[OSError, EOFError])")
    test.write_text(text.replace("        yield call", "        await call(0)\n        yield call"))
    assert "1 passed" in run_pytest(folder, "-k", "deadline", "--sim-points", "f2:reset").stdout


def test_the_report_names_the_line_and_its_command_repeats_the_failure(planted) -> None:
    report = run_pytest(folder := planted(LEAKS_A_REPLY), "-x", "--tb=short").stdout
    line = re.search(r"a marked call on client is cancelled at echo.py:\d+ \(echo\)", report)[0]
    command = re.search(r"pytest (test_echo.py::.* --sim-points \d+:cancel)", report)[1]
    again = run_pytest(folder, "--tb=short", *shlex.split(command)).stdout
    assert "got the reply to request" in again
    assert line in again
    assert "cancel was tried, as asked for" in again


def test_a_failure_with_random_faults_of_connections_shrinks_to_one(planted) -> None:
    folder = planted(ONLY_CONNECTION_ERRORS)
    test = folder / "test_echo.py"
    test.write_text(
        test.read_text().replace(
            '60, hosts=["server"], kinds="all"', '9, kinds="connections", every_s=0.5, lasts_s=0.5'
        )
    )
    assert re.search(r"fails has 1 of \d+ random faults", run_pytest(folder, "-k", "random", "--shrink").stdout)
    assert '("unreachable", ' in (folder / "test_random_faults_seed_1.py").read_text()
    assert "unhandled OSError" in run_pytest(folder, "test_random_faults_seed_1.py").stdout


WRONG = """
import pytest

@pytest.mark.sim_sweep(kinds=["rest"])
async def test_a(world): pass

@pytest.mark.sim_sweep(kinds=[])
async def test_b(world): pass

@pytest.mark.sim_sweep(kinds="reset", recovery=True)
async def test_c(world): pass

@pytest.mark.sim_sweep(kinds=["cancel"])
async def test_d(world): pass
"""


def test_a_sweep_that_can_try_nothing_fails_with_one_line(tmp_path) -> None:
    report = run_test_file(tmp_path, WRONG)
    assert "4 failed" in report
    for line in (
        "no fault 'rest'; there are crash, reset",
        "a list of names",
        'needs "crash"',
        "world.cancellable():` ran",
    ):
        assert line in report


IDLE_FAULTS = """
import pytest, trio

async def test_never_connects(world):
    world.host("idle")
    await world.inject_faults(60, kinds="reset")

async def test_other_kinds(world):
    world.host("idle")
    await world.inject_faults(60, kinds=["reset", "pause"], every_s=1, lasts_s=1)

async def test_missed(world):
    world.host("server", trio.serve_tcp, trio.aclose_forcefully, 7)
    world.host("idle")
    await (await trio.open_tcp_stream("server", 7)).aclose()
    await world.inject_faults(60, hosts=["idle"], kinds="reset")

@pytest.mark.sim_world(1)
async def test_shrunk(world, nursery):
    world.host("idle")
    nursery.start_soon(world.inject_faults, 60)

async def test_cancelled(world, nursery):
    world.host("idle")
    nursery.start_soon(world.inject_faults, 60)
"""


def test_random_faults_that_the_test_keeps_from_striking_fail_it(tmp_path) -> None:
    report = run_test_file(tmp_path, IDLE_FAULTS, "--tb=line", others=True)
    assert "2 failed, 3 passed" in report, report
    assert "no host had made one when it ended" in report and "was cancelled after 0.000 s" in report
    assert "test_missed: the random faults reset have met no connection" in report and "other_kinds" not in report


UNHANDLED = """
import asyncio, pytest, trio

@pytest.mark.parametrize("divisor", [0, 1])
async def test_it(world, divisor):
    async def divide():
        return 1 / divisor

    async def main():
        task = asyncio.create_task(divide())
        await asyncio.Event().wait()

    world.host("server", main, backend="asyncio")
    await trio.sleep(1)
"""


def test_an_exception_that_asyncio_only_logs_fails_the_test(tmp_path) -> None:
    report = run_test_file(tmp_path, UNHANDLED)
    assert "1 failed, 1 passed" in report and "server had an unhandled ZeroDivisionError" in report, report
    assert "test_it[1]" not in report


BACKENDS = """
import pytest

@pytest.mark.parametrize("number", [1, 2])
async def test_both(world, anyio_backend, number): pass

@pytest.mark.parametrize("anyio_backend", [("asyncio", {"debug": True})])
async def test_only_asyncio(world, anyio_backend): pass

@pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
async def test_host(world, anyio_backend): world.host("client", backend=anyio_backend)
"""


def test_anyios_case_for_asyncio_is_skipped_or_gets_a_remark(tmp_path) -> None:
    report = run_test_file(tmp_path, BACKENDS, "-v", others=True)
    assert "5 passed, 2 skipped" in report and "test_host[asyncio] PASSED" in report
    assert "test_both[asyncio-1] SKIPPED" in report
    assert re.findall(r"::(\w+).*`anyio_backend` says asyncio", report) == ["test_only_asyncio"]


LIKE_PYTEST_ASYNCIO = """
import pytest

def pytest_configure(config):
    config.addinivalue_line("markers", "asyncio: as in pytest-asyncio")

@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    assert pyfuncitem.get_closest_marker("asyncio") is None, "marked, but not an async function"
    yield
"""


def test_the_asyncio_mark_of_a_module_selects_a_test_and_does_not_claim_it(tmp_path) -> None:
    (tmp_path / "conftest.py").write_text(LIKE_PYTEST_ASYNCIO)
    tests = "import pytest\npytestmark = pytest.mark.asyncio\nasync def test_it(world): pass\n"
    assert "1 passed" in run_test_file(tmp_path, tests, "-m", "asyncio")
