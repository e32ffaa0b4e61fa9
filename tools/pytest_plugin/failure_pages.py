"""One HTML page for a failed test, in the folder `shardkv-pages` of pytest's temporary directory.

    1. `save_failure_for_page` keeps what a page needs, while the test's cluster or world still exists.
    2. The process that ran the test draws the page when it logs the report. Sweeps and `--shrink` log few of their runs.
    3. The page travels on the report, and the process in which pytest was started writes it.

A test that is expected to fail gets no page. Of several clusters, the page shows the one that got the last step.

**The rule**: a page that cannot be made costs one line. It never raises, warns or changes an outcome.
"""

from __future__ import annotations

import re
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from time import monotonic, process_time  # bound now, because a failed test's patch of `time` is still in force
from typing import Any
from weakref import finalize

import pytest

from shardkv.tools.pytest_plugin.items import real_or_sim_case, state_of
from shardkv.tools.pytest_plugin.options import is_worker
from shardkv.tools.pytest_plugin.story import add_to_story

PAGES_FOLDER = "shardkv-pages"
REPORT_SECTION_TITLE = "shardkv page"
MAX_PAGES_PER_RUN = 20
"""The maximum number of pages per pytest run. One bug can fail hundreds of tests, and each page takes about half a
second."""
PAGE_RENDER_TIMEOUT_S = 20.0
"""The limit of this process's CPU time for each step of making a page: preparing, drawing and writing it."""
PAGE_HANG_TIMEOUT_S = 120.0
"""The limit of real time for each step. It is much longer, because a step on a busy machine mostly waits for its turn."""
PAGE_REPORT_ATTR = "shardkv_page"
"""The report attribute that carries the page: a dict with the `key` of its test function, and the `html` or a
`problem`. It has neither if the process has drawn a page for that function already. With the `html` come `lines`, which
the report shows before the page's path."""
_PLUGIN_NAME = "shardkv-failure-pages"
_Draw = Callable[[], tuple[str, list[str]]]


class _TooSlow(BaseException):
    """Rendering a page has timed out. This is not an `Exception`, so that the code that reads disks does not mistake it
    for damage."""


def register_failure_pages_plugin(config: pytest.Config) -> None:
    """Register the plugin that draws and writes the pages of this run."""
    config.pluginmanager.register(_FailurePages(config), _PLUGIN_NAME)


def cancel_pytest_timeout(item: pytest.Item) -> None:
    """Stop pytest-timeout for a test that has raised. That plugin does so itself, but only after the report, and a
    timeout that strikes in a report's hook ends all of pytest."""
    if (cancel := getattr(item.config.hook, "pytest_timeout_cancel_timer", None)) is not None:
        cancel(item=item)


def save_failure_for_page(item: pytest.Item, call: Any, report: pytest.TestReport) -> None:
    """Write the records of a failed test's clusters, and keep what its page needs."""
    state, pages = state_of(item), item.config.pluginmanager.get_plugin(_PLUGIN_NAME)
    if not state.page_subjects or pages is None:
        return
    page = {"key": f"{item.nodeid.partition('[')[0]} {real_or_sim_case(item).kind}"}
    setattr(report, PAGE_REPORT_ATTR, page)
    if state.is_in_call:  # its cluster or world still runs, and later no longer shows this moment
        page["problem"] = "the test goes on after a failed subtest. For a page, make this check outside of a subtest"
        return
    # The first failure has the page: one in the teardown would only replace it.
    subjects, state.page_subjects = state.page_subjects, []
    with _catching_page_errors(page):
        from shardkv.tools.pytest_plugin.failure_facts import prepare_page

        pages.waiting[id(report)] = prepare_page(item, call, report, subjects)
        finalize(report, pages.waiting.pop, id(report), None)


@contextmanager
def _catching_page_errors(page: dict[str, str]) -> Iterator[None]:
    """Run a block for a limited time, and put whatever goes wrong in it into the page's `problem`."""
    try:
        with warnings.catch_warnings(action="ignore"), _time_limit():
            yield
    except _TooSlow as error:
        page["problem"] = f"it took more than {error}"
    except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001  # tidy: see the module's rule
        page["problem"] = _escape_lone_surrogates(" ".join(f"{type(error).__name__}: {error}".split())[:300])


@contextmanager
def _time_limit() -> Iterator[None]:
    """Raise `_TooSlow` in the block when it reaches one of the two limits. Another alarm, such as pytest-timeout's, is
    suspended meanwhile. There is no limit outside the main thread."""
    if threading.current_thread() is not threading.main_thread():  # only that one gets signals
        yield
        return

    began_cpu_s, began_s = process_time(), monotonic()

    def interrupt(*_: object) -> None:
        if process_time() - began_cpu_s >= PAGE_RENDER_TIMEOUT_S:
            raise _TooSlow(f"{PAGE_RENDER_TIMEOUT_S:g} s of CPU time")
        if monotonic() - began_s >= PAGE_HANG_TIMEOUT_S:
            raise _TooSlow(f"{PAGE_HANG_TIMEOUT_S:g} s")

    other_timer = signal.setitimer(signal.ITIMER_REAL, 0)
    other_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        # It repeats even after it has raised, because the cleanup of an interrupted question may hang too.
        signal.setitimer(signal.ITIMER_REAL, PAGE_RENDER_TIMEOUT_S, 1.0)
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, signal.SIG_DFL if other_handler is None else other_handler)
        signal.setitimer(signal.ITIMER_REAL, *other_timer)


def _escape_lone_surrogates(text: str) -> str:
    """Escape lone surrogates, as in a file name that is no UTF-8. With one in a report, xdist would end the whole
    run."""
    return text.encode(errors="backslashreplace").decode()


def _file_stem(test: str) -> str:
    """Return the name of the page for the node id `test`, without a suffix, and without tokens in its parameters."""
    from shardkv.raftlog.net.access import redact_tokens
    from shardkv.tools.inspect.report.redaction import TokenRedactor

    name = TokenRedactor([], "").hide(redact_tokens(test.partition("::")[2]))
    encoding = sys.getfilesystemencoding()  # it may lack a letter, and the limit of a name's length is in bytes
    return re.sub(r"\W+", "-", name).strip("-").encode(encoding, "ignore")[:100].decode(encoding, "ignore") or "test"


def _too_many_pages_message() -> str:
    return f"a run makes at most {MAX_PAGES_PER_RUN}"


class _FailurePages:
    """The pages of one run of pytest, or of one of its workers."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self.waiting: dict[int, _Draw] = {}
        """The function that draws the page, for each report that may still be logged. The key is the report's `id`,
        because the report of a subtest is not hashable."""
        self._drawn: set[str] = set()
        self._written: dict[str, Path] = {}
        self._left_out = 0

    @pytest.hookimpl(tryfirst=True)  # before a worker sends the report
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Draw the page of a failure that has happened here, and write it unless this is a worker of xdist or
        `--sim-executor`."""
        if (page := getattr(report, PAGE_REPORT_ATTR, None)) is None:
            return
        draw = self.waiting.pop(id(report), None)
        if not report.failed:  # a plugin has changed its mind, and will run the test again
            delattr(report, PAGE_REPORT_ATTR)
            return
        if draw is not None and page["key"] not in self._drawn:
            self._draw(draw, page)
        if not is_worker(self._config):
            delattr(report, PAGE_REPORT_ATTR)
            add_to_story(report, REPORT_SECTION_TITLE, page.get("lines", "") + self._publish(report.nodeid, page))

    def _draw(self, draw: _Draw, page: dict[str, str]) -> None:
        # Attempts count, not pages, so that the limit also bounds the time.
        if len(self._drawn) >= MAX_PAGES_PER_RUN:
            page["problem"] = _too_many_pages_message()
            return
        self._drawn.add(page["key"])
        with _catching_page_errors(page):
            html, lines = draw()
            page["html"] = _escape_lone_surrogates(html)
            page["lines"] = _escape_lone_surrogates("".join(f"{line}\n" for line in lines))

    def _publish(self, test: str, page: dict[str, str]) -> str:
        """Write a page if it is within the limits, and return the line for its report."""
        key = page["key"]
        if "html" in page and key not in self._written and len(self._written) < MAX_PAGES_PER_RUN:
            with _catching_page_errors(page):
                self._written[key] = self._write(test, page["html"])
                return f"its page: {self._written[key]}"
        self._left_out += 1
        if "problem" in page:
            return f"no page: {page['problem']}"
        if key in self._written:
            return f"no page: an earlier failure of this test has {self._written[key]}"
        if len(self._written) >= MAX_PAGES_PER_RUN:
            return f"no page: {_too_many_pages_message()}"
        return "no page: that of an earlier failure of this test could not be made"

    def _write(self, test: str, html: str) -> Path:
        from shardkv.user_files import write_private

        folder: Path = self._config._tmp_path_factory.getbasetemp() / PAGES_FOLDER  # type: ignore[attr-defined]
        folder.mkdir(mode=0o700, exist_ok=True)
        stem = _file_stem(test)
        names = (f"{stem}-{number}.html" if number > 1 else f"{stem}.html" for number in count(1))
        file = next(folder / name for name in names if not (folder / name).exists())
        try:
            write_private(file, html)
        except OSError:
            with suppress(OSError):  # half a page would pass for a whole one
                file.unlink()
            raise
        return file

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        """Name the folder, because options such as `--tb=line` hide the reports."""
        if self._written:
            folder = next(iter(self._written.values())).parent
            line = f"shardkv: the pages of failed tests are in {folder}"
            if self._left_out:
                line += f" ({len(self._written)} written, {self._left_out} left out)"
            terminalreporter.write_line(line)
