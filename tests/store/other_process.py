"""Another process that has a database open."""

import fcntl
import os
import subprocess
import sys
from contextlib import contextmanager

from shardkv.store.directory import lock_range

READER = "import lmdb; env = lmdb.open(sys.argv[1], readonly=True, lib_version=0)"


@contextmanager
def other_process(code, path):
    """Run the code, and keep its process until the block ends. Then kill it."""
    words = [sys.executable, "-c", f"import sys\n{code}\nprint(flush=True)\nsys.stdin.read()", path]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield
        finally:
            process.kill()


@contextmanager
def taken_process_ids(path, first, count=1):
    """Lock the bytes of lock.mdb that processes with these ids in other containers would lock. Only on Linux."""
    with os.fdopen(os.open(path / "lock.mdb", os.O_RDONLY | os.O_CREAT, 0o644), "rb") as file:
        lock_range(file.fileno(), fcntl.F_RDLCK, first, count)
        yield
