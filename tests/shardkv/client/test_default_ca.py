"""A client that cannot tell whether its cluster has an authority does not accept any certificate."""

import errno
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from shardkv.client.options import _default_ca


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_a_read_error_is_no_missing_authority_but_another_users_folder_is(tmp_path, monkeypatch, code):
    def failing_stat(path, **options):
        raise OSError(code, os.strerror(code))

    expected = pytest.raises(ValueError, match=r"ca\.crt: Input/output") if code == errno.EIO else nullcontext()
    with monkeypatch.context() as patch, expected:
        patch.delenv("SHARDKV_CA", raising=False)
        patch.setattr(Path, "stat", failing_stat)
        assert _default_ca(tmp_path) == ""
