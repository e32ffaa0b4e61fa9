"""The named semaphores of the imitation, as the GNU C library keeps them."""

import sys
from pathlib import Path


def semaphores() -> set[Path]:
    return set(Path("/dev/shm").glob("sem.MDB*"))


def value_of(semaphore: Path) -> int:
    return int.from_bytes(semaphore.read_bytes()[:4], sys.byteorder)
