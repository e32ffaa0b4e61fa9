"""A peer outlives a bug that fails a request (`shardkv.failures`). These fixtures let the tests fail for it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardkv.failures import REQUEST_BUG_LOG_PREFIX, failure_log_listeners


@contextmanager
def failed_requests() -> Iterator[list[str]]:
    """A line for each request that fails in this process meanwhile. They do not fail the test."""
    lines: list[str] = []
    failure_log_listeners.append(lines.append)
    try:
        yield lines
    finally:
        failure_log_listeners.remove(lines.append)


def failed_in_logs(folder: Path) -> list[str]:
    """The same from the logs of all clusters in a folder."""
    logs = (log for log in folder.glob("**/logs/*.jsonl") if log.is_file())
    return [
        f"{log}: {line}"
        for log in logs
        for line in log.read_text(errors="replace").splitlines()
        if REQUEST_BUG_LOG_PREFIX in line
    ]


@pytest.fixture(autouse=True)
def no_request_fails() -> Iterator[None]:
    with failed_requests() as lines:
        yield
    assert not lines, lines


@pytest.fixture(scope="session", autouse=True)
def no_peer_logs_a_failed_request(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """At the end, because some clusters serve several tests. The path of the log names the test."""
    yield
    lines = failed_in_logs(tmp_path_factory.getbasetemp())
    assert not lines, lines
