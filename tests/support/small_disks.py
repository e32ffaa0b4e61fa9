"""Small real file systems, and another process that fills them. They need root."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

MIB = 1 << 20
FILL = """
import os, sys, time
handle, step, pause_s = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), int(sys.argv[2]), float(sys.argv[3])
size, told = 0, False
while os.getppid() == int(sys.argv[4]):
    try:
        os.posix_fallocate(handle, size, step)
        size += step
        time.sleep(pause_s)
    except OSError:
        if step > 4096:
            step //= 2
            continue
        if not told:
            told = print("full", flush=True) or True
        time.sleep(0.005)
"""


@contextmanager
def small_disk(path, kind, mib):
    """Mount a "tmpfs", "ramfs", "ext4", "xfs" (at least 300 MiB) or "btrfs" (at least 120 MiB) at `path`."""
    if os.geteuid() or not shutil.which("mount"):
        pytest.skip("needs root, to mount a file system")
    path.mkdir()
    image = path.with_suffix(".image")
    if kind in ("tmpfs", "ramfs"):
        source = ["-t", kind, "-o", f"size={mib}m,mode=700", "small"]
    else:
        with image.open("wb") as file:
            file.truncate(mib * MIB)
        options = ["-m", "0", "-b", "4096"] if kind == "ext4" else []
        subprocess.run([f"mkfs.{kind}", "-q", *options, image], check=True, capture_output=True)
        source = ["-o", "loop", image]
    subprocess.run(["mount", *source, path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)
        image.unlink(missing_ok=True)


@contextmanager
def disk_filler(path, step_bytes=1 << 30, pause_s=0.0):
    """Another process fills the disk of `path`, and takes whatever becomes free. Yields a function that waits until the
    disk is full. The space is back after the block."""
    file = path / "other.log"
    words = [sys.executable, "-S", "-c", FILL, file, str(step_bytes), str(pause_s), str(os.getpid())]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as other:
        try:
            yield other.stdout.readline
        finally:
            other.kill()
    file.unlink()
