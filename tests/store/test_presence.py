"""An error is never taken for a missing file."""

import errno
import os

import pytest

from shardkv.store.presence import children, descendants, exists, is_dir, is_file, is_symlink, lexists
from tests.support.listings import failing_listing

TESTS = (exists, is_dir, is_file, is_symlink)


def test_they_agree_with_pathlib_on_what_can_be_looked_at(tmp_path):
    (tmp_path / "file").touch()
    for link, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    for name in (".", "file", "link", "dangling", "loop", "missing", "file/below", "nul\0"):
        path = tmp_path / name
        assert [test(path) for test in TESTS] == [getattr(path, test.__name__)() for test in TESTS], name
        assert lexists(path) == os.path.lexists(path), name


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
@pytest.mark.parametrize("test", [*TESTS, lexists])
def test_an_error_is_raised(test, code, tmp_path, monkeypatch):
    def fail(path, **options):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(code)):
        patch.setattr(os, "stat", fail)
        test(tmp_path)


def test_listings_agree_with_pathlib_on_what_can_be_looked_at(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    for name in ("a/b/file", ".hidden", "A.toml"):
        (tmp_path / name).touch()
    for link, target in {"link": "a", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    for pattern in ("*", "a*", "*.toml"):
        assert children(tmp_path, pattern) == sorted(tmp_path.glob(pattern))
    assert descendants(tmp_path) == sorted(tmp_path.rglob("*"))
    for name in ("missing", "A.toml", "dangling", "loop", "nul\0"):
        assert children(tmp_path / name) == descendants(tmp_path / name) == []


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_a_folder_that_cannot_be_listed_is_not_empty(code, tmp_path):
    (tmp_path / "inner").mkdir()
    with failing_listing(tmp_path / "inner", code):
        with pytest.raises(OSError, match=os.strerror(code)):
            children(tmp_path / "inner")
        with pytest.raises(OSError, match=os.strerror(code)):
            descendants(tmp_path)


@pytest.mark.parametrize(("name", "code"), [("lost+found", errno.EACCES), ("deleted meanwhile", errno.ENOENT)])
def test_an_ordinary_obstacle_does_not_stop_a_listing(name, code, tmp_path):
    (tmp_path / name).mkdir()
    with failing_listing(tmp_path / name, code):
        assert descendants(tmp_path) == [tmp_path / name]
