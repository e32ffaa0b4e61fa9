"""The story of a failed test: the sections that this plugin adds to its report, such as the timeline and the command.

They are in `report.sections`, where the terminal, pytest-html and other plugins find them. But pytest takes those for
captured output, so JUnit files and `--show-capture=no` would lack them. For these two readers the story is also in
`report.longrepr`, and only while they read it: anybody who shows both would show it twice.
"""

from __future__ import annotations

from collections.abc import Container, Generator
from contextlib import ExitStack
from typing import Any

import pytest

from shardkv.tools.pytest_plugin.options import is_worker

TITLES_REPORT_ATTR = "shardkv_story"
"""The report attribute that lists the titles of the story's sections. Workers send it along with the report."""
_attached = ExitStack()
"""The stories that are in a `longrepr` at the moment. Closing the stack takes them out again."""


def add_to_story(report: pytest.TestReport, title: str, text: str) -> None:
    """Add a section to the report of a failed test."""
    report.sections.append((title, text))
    vars(report).setdefault(TITLES_REPORT_ATTR, []).append(title)


def _attach(report: Any) -> None:
    titles = getattr(report, TITLES_REPORT_ATTR, ())
    if not titles or not report.failed:
        return
    story = [(title, text) for title, text in report.sections if title in titles]
    own = report.longrepr
    if hasattr(own, "addsection"):
        # Not a copy: another plugin may edit it meanwhile, for example to hide a password.
        own.sections.extend((title, text, "-") for title, text in story)
        _attached.callback(_remove_sections, own, titles)
    else:  # a failure without a traceback
        report.longrepr = str(own) + "".join(f"\n{f' {title} ':-^80}\n{text}" for title, text in story)
        _attached.callback(_restore_longrepr, report, own, report.longrepr)


def _remove_sections(longrepr: Any, titles: Container[str]) -> None:
    longrepr.sections = [section for section in longrepr.sections if section[0] not in titles]


def _restore_longrepr(report: Any, own: Any, attached: str) -> None:
    if report.longrepr is attached:  # another plugin may have replaced it
        report.longrepr = own


class _Attacher:
    """The hooks that attach stories to `longrepr`. The module's hooks of the same names detach them again."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Attach the story for the JUnit file. A worker would send it twice."""
        if self._config.getoption("xmlpath", None) and not is_worker(self._config):
            _attach(report)

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)  # outside of the terminal's, which begins with the failures
    def pytest_terminal_summary(self, terminalreporter: Any) -> Generator[None, Any]:
        """Attach the stories if the terminal shows tracebacks without their sections."""
        if self._config.option.showcapture != "all" and self._config.option.tbstyle != "line":
            for report in (*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")):
                _attach(report)
        yield


def pytest_sessionstart(session: pytest.Session) -> None:
    """Register the hooks that attach. The later plugin is called first, and that of JUnit is registered by now."""
    session.config.pluginmanager.register(_Attacher(session.config))


@pytest.hookimpl(trylast=True)  # after JUnit's. That of pytest-html is `trylast` too, and comes even later
def pytest_runtest_logreport() -> None:
    """Detach the story that the JUnit file has got."""
    _attached.close()


@pytest.hookimpl(tryfirst=True)  # before the short summary, and those of other plugins
def pytest_terminal_summary() -> None:
    """Detach the stories that the terminal has shown."""
    _attached.close()
