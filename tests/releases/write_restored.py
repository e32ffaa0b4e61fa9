"""Store a cluster whose states `shardkv restore` has written itself, with the installed release (0.11.0 or later).

    python write_restored.py BACKUP COMMIT && tar -cJf restored-COMMIT.tar.xz COMMIT

BACKUP is the `cluster.backup` in that release's `data-COMMIT.tar.xz`, whose manifest says what must be found. The
folder COMMIT becomes a cluster with one controller and two groups of three, ended by kill -9 before any client has
written.

Put the archive into this folder: `test_releases.py` opens each one. Its tokens open only this cluster.
"""

import os
import shutil
import signal
import sys
from pathlib import Path

from write_data import cli, rows


def main(backup: Path, top: Path) -> None:
    os.environ.pop("SHARDKV_TOKEN", None)
    os.environ["SHARDKV_DIR"] = str(top)
    cli("restore", backup, "--tokens", "--ctrl-peers", 1)
    for peer in rows("status"):
        os.kill(peer["pid"], signal.SIGKILL)
    cli("down")  # waits until the killed peers have ended
    for name in ("ballast", "lock.mdb", "run", "logs"):  # not data; a start makes them again
        for path in list(top.rglob(name)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), Path(sys.argv[2]).absolute())
