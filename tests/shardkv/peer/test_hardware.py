"""What a real peer's settings decide when it opens its disk."""

from contextlib import closing

import pytest

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.hardware import Hardware
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.storage import LOG_TABLES, append_entries, index_key, init_log_of_new_voter
from shardkv.raftlog.types import Member, Membership
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from tests.raftlog.used_disk import entry


@pytest.mark.parametrize("count", [1, 3])
def test_a_log_that_has_lost_its_members_is_repaired_only_if_the_settings_name_other_peers(tmp_path, count):
    peers = {peer: ("127.0.0.1", 1 + peer) for peer in range(count)}
    settings = PeerSettings(b"c" * 16, 1, 0, tmp_path, peers[0], peers, {peer: 7 + peer for peer in peers})
    members = Membership(tuple(Member(*pair) for pair in settings.incarnations.items()))

    def fill(txn):
        init_log_of_new_voter(txn, members)
        append_entries(txn, [entry(2), entry(3)])
        txn.put("entries", index_key(1), b"damaged")  # it had the members

    LmdbEngine.create(tmp_path / "log", LOG_TABLES, settings.stamp("log"), fill)
    if count == 1:
        with pytest.raises(StoreError, match="no other peer has these entries"):
            Hardware().open(settings, KvMachine(), "", None)
    else:
        disk = Hardware().open(settings, KvMachine(), "", None)
        with closing(disk.log), closing(disk.state):
            assert disk.initial.repaired and not disk.initial.entries
