"""A save that survives a power cut, and its test, which needs no strace. Delete either `fsync`, and the test fails."""

import os
from pathlib import Path

from shardkv.testing import check_crashes


def save(text):
    with Path("note.new").open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    Path("note.new").replace("note")
    folder = os.open(".", os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)


def check(returned):  # had save("new") returned before the power cut?
    assert Path("note").read_text() in (["new"] if returned else ["old", "new"])


def test_save():
    check_crashes(lambda: save("new"), setup=lambda: save("old"), check=check)
