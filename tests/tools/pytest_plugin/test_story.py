"""The sections that the plugin adds to a failed test's report reach each reader once."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from tests.support.inner_pytest import run_test_file

TESTS = """
import pytest

async def test_raises(world, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    print("cap" + "tured")
    assert False, "planned"

@pytest.mark.xfail(strict=True)
async def test_no_traceback(world):
    pass

async def test_teardown(world, request):
    request.addfinalizer(lambda: 1 / 0)

async def test_subtest(world, subtests):
    with subtests.test():
        assert False
"""
READER = """
import pytest

def pytest_sessionstart(session):
    session.config.pluginmanager.register(Reader())

class Reader:
    # As pytest-html does, it shows both the traceback and the sections.
    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed and "subtest" not in report.nodeid:
            assert "--sim-seed" in dict(report.sections)["shardkv"] and "--sim-seed" not in report.longreprtext

    def pytest_terminal_summary(self, terminalreporter):
        for report in terminalreporter.getreports("failed"):
            self.pytest_runtest_logreport(report)
"""
NAMES = "test_raises", "test_no_traceback", "test_teardown", "test_subtest"


def commands_in(text):
    return [text.count(f"::{name} --sim-seed 1") for name in NAMES]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "times_shown"),
    [
        ("", 1),
        ("--show-capture=no -n 1", 1),
        ("--show-capture=no --tb=line --sim-executor concurrent.futures:ThreadPoolExecutor", 0),
    ],
)
def test_the_terminal_and_the_junit_file_have_each_story_once(tmp_path, monkeypatch, options, times_shown):
    monkeypatch.setenv("CI", "1")  # the short summary then has whole messages
    (tmp_path / "conftest.py").write_text(READER)
    output = run_test_file(tmp_path, TESTS, "--junitxml=junit.xml", "--basetemp=runs", *options.split())
    assert commands_in(output) == [times_shown] * 4, output
    assert output.count("no page: the test goes on after a failed subtest") == times_shown
    failures = [one for one in ElementTree.parse(tmp_path / "junit.xml").iter() if one.tag in ("failure", "error")]
    text = "\n".join(one.text for one in failures)
    assert commands_in(text) == [1] * 4 and "captured" not in text, text
    assert text.count(f"its page: {tmp_path / 'runs/shardkv-pages/test_raises.html'}") == 1
    assert failures[0].get("message") == "AssertionError: planned\nassert False"


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", ["longrepr = 'censored'", "longrepr.chain = []; report.longrepr.addsection('censored', '')"]
)
def test_what_another_plugin_changes_in_the_traceback_stays(tmp_path, change):
    hook = f"def pytest_runtest_logreport(report):\n    if report.failed:\n        report.{change}\n"
    (tmp_path / "conftest.py").write_text(hook)
    output = run_test_file(tmp_path, TESTS, "--junitxml=junit.xml", "--basetemp=runs", "-k", "raises", "-rN")
    assert "censored" in output and "AssertionError: planned" not in output, output


@pytest.mark.slow
def test_a_story_that_another_plugin_has_edited_is_shown_once(tmp_path):
    hook = """
def pytest_runtest_logreport(report):
    if report.failed:
        report.longrepr.sections = [(title, text + " edited", line) for title, text, line in report.longrepr.sections]
"""
    (tmp_path / "conftest.py").write_text(hook)
    output = run_test_file(tmp_path, TESTS, "--junitxml=junit.xml", "--basetemp=runs", "-k", "raises")
    assert commands_in(output) == [1, 0, 0, 0], output


@pytest.mark.slow
def test_a_failed_subtest_is_reported_while_reports_that_were_never_logged_still_exist(tmp_path):
    keeper = """
import pytest

reports = []

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    reports.append((yield))
    return reports[-1]
"""
    (tmp_path / "conftest.py").write_text(keeper)
    output = run_test_file(tmp_path, TESTS, "--shrink", "-k", "raises or subtest")
    assert "no page: the test goes on after a failed subtest" in output and "TypeError" not in output, output


@pytest.mark.slow
def test_files_are_written_where_pytest_was_started(tmp_path):
    run_test_file(tmp_path, TESTS, "-k", "raises", "--sim-events=events.txt", "--sim-reports=reports.jsonl")
    assert (tmp_path / "events.txt").exists() and "planned" in (tmp_path / "reports.jsonl").read_text()
