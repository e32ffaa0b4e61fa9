"""Somebody's own state machine in real processes."""

from __future__ import annotations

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
