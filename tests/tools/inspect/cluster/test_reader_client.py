"""The reader's child may die at any moment; whoever asked it is told so in one line."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from shardkv.tools.inspect.cluster.reader_client import Unreadable, read_log_text_blocks
from tests.measure.long_log import make_long_log
from tests.support.processes import leaf_descendants


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.mark.slow
def test_a_reader_that_is_killed_in_the_middle_of_a_word_is_told_in_one_line(tmp_path: Path) -> None:
    make_long_log(tmp_path / "peer", 60_000)
    before = leaf_descendants(os.getpid())
    blocks = read_log_text_blocks(tmp_path / "peer")
    next(blocks)
    readers = leaf_descendants(os.getpid()) - before
    while any(state(reader) != "S" for reader in readers):  # until what they say fills their pipes: a word is cut then
        os.sched_yield()
    for reader in readers:
        os.kill(reader, signal.SIGKILL)
    with pytest.raises(Unreadable, match="killed the reader with SIGKILL"):
        for _ in blocks:
            pass
