"""A plugin that deletes the temporary files of tests that have passed, so that a suite needs little disk space.

A test's `tmp_path` is emptied when the test ends. Other folders of `tmp_path_factory` may serve several tests, so they
are emptied when pytest leaves the test file. Those of session fixtures and of `made_once` stay.

pytest's own `tmp_path_retention_policy` knows only `tmp_path`, and would delete the peers' logs before
`tests.failed_requests` has read them.
"""

from __future__ import annotations

import shutil
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Any

import pytest

from tests.failed_requests import failed_in_logs
from tests.tools.installed import MADE_ONCE


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(PassedFolders())


class PassedFolders:
    def __init__(self) -> None:
        self._base: Path | None = None
        self._settled: set[Path] = set()
        """The folders that are already empty, or that stay."""
        self._of_the_test: list[Path] = []
        self._test_failed = self._file_failed = False

    def _new_folders(self) -> set[Path]:
        return set(self._base.iterdir()) - self._settled if self._base else set()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
        outlives_the_file = fixturedef.scope in ("session", "package")
        before = self._new_folders() if outlives_the_file else set()
        value = yield
        if fixturedef.argname == "tmp_path_factory":
            self._base = value.getbasetemp()
            self._settled.add(self._base / MADE_ONCE)
        elif fixturedef.argname == "tmp_path":
            self._of_the_test.append(value)
        if outlives_the_file:
            self._settled |= self._new_folders() - before
        return value

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._test_failed = self._file_failed = True

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, Any, Any]:
        done = yield
        self._settle(self._of_the_test, keep=self._test_failed)
        self._of_the_test, self._test_failed = [], False
        if nextitem is None or nextitem.path != item.path:
            self._settle(self._new_folders(), keep=self._file_failed)
            self._file_failed = False
        return done

    def _settle(self, folders: Iterable[Path], *, keep: bool) -> None:
        for folder in folders:
            self._settled.add(folder)
            # A log with a failed request must still be there at the end of the session, which it fails.
            if not keep and folder.is_dir() and not folder.is_symlink() and not failed_in_logs(folder):
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir(exist_ok=True)  # or pytest would give the same path to another test
