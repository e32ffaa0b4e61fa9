"""`python -m tests.releases.killed_everywhere DIR COPIES`: migrate DIR, and copy it to COPIES/N before each step that
changes a name or a file. A kill leaves the same. It is a process of its own, because an audit hook cannot be removed.
"""

import os
import shutil
import sys
from itertools import count
from pathlib import Path

from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME
from shardkv.tools.migration import migrate

STEPS = ("os.rename", "os.mkdir", "os.remove", "os.rmdir", "shutil.copyfile")


def main(folder, copies):
    numbers, seen, busy = count(), set(), []

    def copy(event, arguments):
        if event in STEPS and not busy:
            busy.append(event)
            # What is in an unfinished result is thrown away unread, so its first steps stand for the rest.
            paths = [
                path for path in folder.rglob("*") if path.parent.parent != folder / MIGRATION_WORK_DIR_NAME / "new"
            ]
            names = frozenset(path for path in paths if len(path.relative_to(folder).parts) < 4)
            if names not in seen:
                seen.add(names)
                shutil.copytree(folder, copies / f"{next(numbers):03}")
            busy.clear()

    sys.addaudithook(copy)
    migrate(folder, lambda step: None)
    os._exit(0)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
