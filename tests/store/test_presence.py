"""An error is never taken for a missing file."""

import errno
import os

import pytest

from shardkv.store.presence import exists, is_dir, is_file, is_symlink

TESTS = (exists, is_dir, is_file, is_symlink)


def test_they_agree_with_pathlib_on_what_can_be_looked_at(tmp_path):
    (tmp_path / "file").touch()
    for link, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    for name in (".", "file", "link", "dangling", "loop", "missing", "file/below", "nul\0"):
        path = tmp_path / name
        assert [test(path) for test in TESTS] == [getattr(path, test.__name__)() for test in TESTS], name


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
@pytest.mark.parametrize("test", TESTS)
def test_an_error_is_raised(test, code, tmp_path, monkeypatch):
    def fail(path, **options):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(code)):
        patch.setattr(os, "stat", fail)
        test(tmp_path)
