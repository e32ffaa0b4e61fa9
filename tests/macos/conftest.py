"""These tests run only in the imitation, where a named semaphore is a file. None of them may leave one."""

import sys

import pytest

from tests.macos.named import semaphores

IS_IMITATED = "macos_imitation" in sys.modules
collect_ignore_glob = [] if IS_IMITATED else ["test_*.py"]


@pytest.fixture(autouse=True)
def no_semaphore_is_left(request):
    if not IS_IMITATED:  # the file was named on the command line
        pytest.skip("run it with tests/macos/imitate")
    if hasattr(request.config, "workerinput"):
        pytest.skip("it would count the semaphores of the other workers: run `make test-macos`")
    before = semaphores()
    yield
    assert semaphores() <= before
