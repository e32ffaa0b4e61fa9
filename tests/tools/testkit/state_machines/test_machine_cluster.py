"""Somebody's own state machine in real processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.testing import ProcessGroup
from shardkv.tools.cluster.errors import ClusterError
from tests.support.machines import Bank


@pytest.mark.process
@pytest.mark.system  # ten seconds
def test_a_group_goes_on_after_a_kill_and_says_why_it_ended(tmp_path: Path) -> None:
    with ProcessGroup(tmp_path, Bank) as group:
        assert group.run(group.call, b"ann") == b"1"
        leader = group.run(group.leader, 0)
        group.run(group.kill, leader)
        assert group.run(group.call, b"ann") == b"2"
        group.run(group.start, leader)
        group.run(group.check_states)
        for name in group.addresses():
            group.expect_fault(name)
        with pytest.raises(ClusterError, match=r"died of a defect: KeyError: b'bob' \(.*, line \d+, in execute\)"):
            group.run(group.call, b"bob")


@pytest.mark.process
@pytest.mark.slow
def test_status_and_inspect_show_a_healthy_group(tmp_path: Path) -> None:
    def shardkv(*words: object) -> tuple[int, str]:
        done = subprocess.run([sys.executable, "-m", "shardkv", *map(str, words)], capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    with ProcessGroup(tmp_path, Bank, replicas=1) as group:
        group.run(group.call, b"ann")
        address = group.addresses()["server-0-0"]
        for where in (["--dir", tmp_path], ["--connect", address]):
            code, out = shardkv("status", *where)
            assert code == 0 and "group 0: 1 of 1 peers answer" in out and "controller" not in out, out
        code, out = shardkv("inspect", "info", "--connect", address)
        assert code == 0 and "which runs a state machine of your own" in out, out

    code, out = shardkv("status", "--dir", tmp_path)
    assert code == 1 and "group 0: CANNOT SERVE" in out and "controller" not in out and "shardkv up" not in out, out
