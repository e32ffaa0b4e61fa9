"""A folder that cannot be listed, even by root."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest


@contextmanager
def failing_listing(folder: Path, code: int = errno.EIO) -> Iterator[None]:
    """Let each listing of `folder` by its path fail with the error `code`, during the block."""
    real = os.scandir

    def scandir(path: Any = ".") -> Any:
        if not isinstance(path, int) and Path(os.fsdecode(path)) == folder:
            raise OSError(code, os.strerror(code), str(folder))
        return real(path)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        yield
