"""The example's test finds these public bugs in the affected versions, and passes with the fixed ones.

Each case installs its pinned package, so none of them runs in CI. `docs/testing/testing-libraries.md` has the table
of those with a fixed version. For these reports, no fixed version was tried:

    https://github.com/pgjones/hypercorn/issues/361       the kinds of fault were designed with it in mind
    https://github.com/OHF-Voice/wyoming/pull/48          `reset` finds it too
    https://github.com/pymodbus-dev/pymodbus/issues/2580  the client also raises the reported `InvalidStateError`
    https://github.com/encode/httpcore/issues/564
    https://github.com/encode/httpcore/issues/642         the report names no single failure
    https://github.com/encode/httpcore/issues/1093        the call is cancelled at another line than in the report
    https://github.com/alisaifee/coredis/issues/143       a wrong reply, as in the report, but possibly of another cause

These reports have no test:

    https://github.com/pgjones/hypercorn/issues/177         `pause` reaches its error by another path
    https://github.com/pgjones/hypercorn/issues/203         not found
    https://github.com/python-trio/trio-websocket/pull/182  not found

That a failure is the reported bug is model-labelled, from an excerpt of each report.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.inner_pytest import run_pytest
from tests.support.pages import ROOT
from tests.tools.installed import pip

pytestmark = [pytest.mark.long, pytest.mark.system]

TESTS = """
import libraries
import pytest
from trial import Trial

@pytest.mark.sim_sweep(kinds=["cancel"])
async def test_cancel(world):
    await Trial(world, *libraries.{library}()).run()

@pytest.mark.sim_sweep("server", kinds=["connections"])
async def test_connections(world):
    await Trial(world, *libraries.{library}()).run()
"""
WRONG_REPLY, NO_RECOVERY = "got the reply to request", "calls still fail long after the faults"
BUGS = {
    "redis-py-2624": ("redis", "redis==4.5.1", "cancel", WRONG_REPLY),
    "httpcore-785": ("httpcore", "httpcore==0.17.3", "cancel", NO_RECOVERY),
    "aiohttp-9670": ("aiohttp", "aiohttp==3.10.10", "cancel", NO_RECOVERY),
    "websockets-1527": ("websockets", "websockets==13.1", "connections", "a handler is left"),
    "hypercorn-361": ("hypercorn", "hypercorn==0.18.0", "connections", "unhandled OSError at tcp_server.py"),
    "redis-py-2665": ("redis", "redis==4.5.3", "cancel", WRONG_REPLY),
    "httpcore-1093": ("httpcore_on_asyncio", "httpcore==1.0.9", "cancel", NO_RECOVERY),
    "wyoming-48": ("wyoming", "wyoming==1.8.0", "cancel", "unhandled ConnectionResetError"),
    "coredis-143": ("coredis", "coredis==4.10.1", "cancel", WRONG_REPLY),
    "pymodbus-2580": ("pymodbus", "pymodbus==3.8.6", "cancel", WRONG_REPLY),
    "httpcore-564": ("httpcore_in_a_block", "httpcore==0.15.0", "cancel", "were still in-flight"),
    "httpcore-642": ("httpcore_in_a_block", "httpcore==0.16.3", "cancel", NO_RECOVERY),
}
WITH_OUR_DEPENDENCIES = {"httpcore==0.15.0"}  # it asks for anyio 3, which does not work with a current Trio
FIXED = {
    "redis": "redis==4.5.5",
    "httpcore": "httpcore2==2.18.4",
    "aiohttp": "aiohttp==3.10.11",
    "websockets": "websockets==15.0.1",
}


@pytest.fixture
def trial(tmp_path, monkeypatch):
    def run(library, pin, *options):
        packages, folder = tmp_path / "site-packages", tmp_path / "tests"
        wanted = [pin, "--no-deps"] if pin in WITH_OUR_DEPENDENCIES else [pin]
        subprocess.run([*pip(), "install", "--quiet", "--no-compile", "--target", packages, *wanted], check=True)
        if pin == "httpcore==0.17.3":  # its import sets `__module__` of a `Union`, which Python 3.14 has made an error
            module = packages / "httpcore/__init__.py"
            module.write_text(module.read_text().replace('setattr(__locals[__name], "__module__", "httpcore")', "pass"))
        monkeypatch.setenv("PYTHONPATH", str(packages), prepend=":")
        folder.mkdir()
        for file in (ROOT / "docs/examples/library/trial.py", Path(__file__).with_name("libraries.py")):
            shutil.copy(file, folder)
        (folder / "test_it.py").write_text(TESTS.format(library=library))
        return run_pytest(folder, "-p", "no:anyio", "--tb=short", *options)

    return run


@pytest.mark.parametrize("bug", BUGS)
def test_the_affected_version_fails(trial, bug) -> None:
    library, pin, sweep, message = BUGS[bug]
    report = trial(library, pin, f"test_it.py::test_{sweep}").stdout
    assert "the test fails at" in report
    assert message in report


@pytest.mark.parametrize("library", FIXED)
def test_the_fixed_version_passes(trial, library) -> None:
    done = trial(library, FIXED[library])
    assert done.returncode == 0, done.stdout
