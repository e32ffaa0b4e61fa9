"""Another process that has a database open."""

import subprocess
import sys
from contextlib import contextmanager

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
