"""Store the folder that a failed test leaves, with the installed release (1.0.0 or later).

    python write_failed_test.py COMMIT && tar -cJf failed-test-COMMIT.tar.xz --owner=0 --group=0 COMMIT

The folder COMMIT gets the disks of a simulated cluster, and its `test.json`. Put the archive into this folder:
`test_failed_tests.py` writes the page of each one.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

APP = """\
def check(balance):
    raise ValueError(f"the balance is {balance}")
"""
TEST = """\
import app
import trio


async def test_balance(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=2, replicas=3, shards=2) as cluster, cluster.client() as kv:
        balance = await kv.add("balance", 5)
        await cluster.remove_peer("server-2-2")
        await cluster.kill("server-1-0")
        cluster.pause("server-1-1")
        cluster.isolate("server-1-2")
        await trio.sleep(2)
        try:
            app.check(balance)
        finally:
            await cluster.crash_group(2)
            await cluster.start("server-1-0")
"""


def main(top: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "app.py").write_text(APP)
        (folder / "test_balance.py").write_text(TEST)
        subprocess.run([sys.executable, "-m", "pytest", "-k", "[sim", "--basetemp=runs"], cwd=folder, check=False)
        (record,) = {file.resolve() for file in folder.rglob("test.json")}
        shutil.copytree(record.parent, top, ignore=shutil.ignore_patterns("ballast", "lock.mdb"))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
