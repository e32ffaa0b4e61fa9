import shutil
import tempfile

import pytest

from shardkv.testing import check_crashes


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.forking)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Beside it is the temporary directory, in which failures keep their copies."""
    for name in ("folder", "temporary"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    return tmp_path / "folder"


@pytest.fixture
def sweep(folder):
    if not shutil.which("strace"):
        pytest.skip("strace is not installed")

    def sweep(setup, action, check, **options):
        return check_crashes(action, setup=setup, check=check, **{"folder": folder, "runs": 8, **options})

    return sweep
