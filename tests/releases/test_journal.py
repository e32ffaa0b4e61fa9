"""After a downgrade, release 1.1.0 runs on, and inspects, a disk whose journal has lines that it does not know."""

import subprocess
import sys
import time
from contextlib import closing

import pytest

from shardkv.raftlog.storage import LOG_TABLES, read_group_and_wall_time, read_start_count, write_group_and_wall_time
from shardkv.store.lmdb_engine import LmdbEngine
from tests.releases.stored import call
from tests.tools.installed import install_release, made_once

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.system]

RELEASE = "09fd167"
HOUR_MS = 3_600_000
WARNING = "the clock of group 1 was ahead of the wall clock"


def put_group_time_ahead(peer):
    """Let a stopped peer start with a group's time that is an hour ahead of the wall clock."""
    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
        boot = read_start_count(txn)
        stored = read_group_and_wall_time(txn, boot)
        write_group_and_wall_time(txn, stored._replace(wall_ms=stored.wall_ms - HOUR_MS), boot)


def test_an_older_release_uses_a_disk_that_records_a_difference_of_the_clocks(tmp_path, tmp_path_factory):
    old = made_once(tmp_path_factory, RELEASE, lambda folder: install_release(folder, RELEASE)) / "bin/python"
    folder = tmp_path / "shardkv-data"
    peer = folder / "server-1-0"

    def run(python, *words):
        command = [python, "-P", "-m", "shardkv.tools.cli.main", *map(str, words)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done
        return done.stdout

    try:
        run(sys.executable, "up", "--detach", "--ctrl-peers", 1, "--groups", 1, "--replicas", 1, "--shards", 1)
        call("put", "tea", "black", "--dir", folder)
        call("peer", "stop", peer.name, "--dir", folder)
        put_group_time_ahead(peer)
        run(sys.executable, "peer", "start", peer.name)
        call("put", "tea", "green", "--dir", folder)
        moment = time.time()
        call("peer", "stop", peer.name, "--dir", folder)
        timeline = run(old, "inspect", "timeline", peer)
        assert "group's time was" in timeline and "crash" not in timeline

        run(old, "peer", "start", peer.name)
        assert run(old, "get", "tea").strip() == "green"
    finally:
        call("down", "--dir", folder)
    run(old, "inspect", "verify", peer)
    assert WARNING in call("inspect", "log", peer, "--since", moment)
