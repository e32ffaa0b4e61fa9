"""The controllers' disks of each release give their changes."""

import pytest

from shardkv import disks
from tests.releases.stored import FIRST, RELEASES, call, expected, unpack
from tests.tools.inspect.helpers import read_in_process


@pytest.mark.medium
@pytest.mark.parametrize("release", RELEASES)
@read_in_process()
def test_the_data_of_a_release_gives_its_changes(release, tmp_path):
    top = unpack(f"data-{release}", tmp_path)
    if release == FIRST:
        call("upgrade", "--dir", top / "cluster")
    opened, wanted = disks.open(top / "cluster"), expected(top, "cluster")["config"]
    changes = opened.changes()
    assert [change.num for change in changes] == list(range(1, wanted["num"] + 1))
    owners = {}
    for change in changes:
        owners |= {move.shard: move.target for move in change.moves}
        assert tuple(owners[shard] for shard in sorted(owners)) == change.configuration.shards
        assert change.status == "in-force"
        assert 2 * sum(place in ("log", "snapshot") for place in change.peers.values()) > len(change.peers)
    assert list(changes[-1].configuration.shards) == wanted["shards"]

    # Each position is that of a write of its record, as the peers' own logs show it.
    controllers = [peer for peer in opened.peers.values() if peer.gid == 0]
    writes = {
        (operation.keys, entry.index, entry.term): operation.token
        for entry in max(controllers, key=lambda peer: peer.last).entries(1)
        for operation in entry.operations
    }
    posts = {((b"next",), one.posted_index, one.posted_term) for one in changes if one.posted_index}
    ends = {((b"current",), one.in_force_index, one.in_force_term) for one in changes if one.in_force_index}
    assert posts <= writes.keys() and ends == {write for write in writes if write[0] == (b"current",)}
    for change in changes:
        token = writes.get(((b"next",), change.posted_index, change.posted_term))
        assert (change.by is None) == (token in (None, "self"))
