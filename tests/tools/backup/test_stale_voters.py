"""Peers of one group that were exported at different moments elect no leader that is from before one of the exports."""

from contextlib import ExitStack

import pytest

from shardkv.raftlog.codec import dumps, pack_membership
from shardkv.raftlog.types import Entry, EntryKind, LogId, Member, Membership
from shardkv.store.directory import end_ownership, take_ownership
from shardkv.store.engine import CannotOpen
from shardkv.tools.inspect.copies.export import export_peer, move_peer, restore_peer
from shardkv.tools.inspect.disk.read_facts import read_facts
from shardkv.tools.inspect.messages.disk_facts import DiskFacts
from tests.tools.inspect.peer_builder import PeerBuilder, commands, noop

pytestmark = pytest.mark.medium


def members(count):
    """The entry at index 2, which gives the group this many voters."""
    voters = Membership(tuple(Member(peer, 100 + peer) for peer in range(count)))
    return Entry(LogId(2, 2), EntryKind.MEMBERSHIP, dumps(pack_membership(voters)))


def import_all(folder, peers, create=restore_peer):
    """Export and import the peers in this order. Return, for each that may not vote, the position that it waits for."""
    for peer in peers if peers[0].gid == 0 else [PeerBuilder(0, gid=0), *peers]:
        old = peer.write(folder / "old")
        export_peer(old, folder / old.name)
        create(folder / old.name, folder / "new" / old.name)
    return waiting(folder, peers[0].gid)


def waiting(folder, gid):
    facts = [DiskFacts.from_row(read_facts(path)) for path in folder.glob(f"new/server-{gid}-?")]
    return {one.shape.peer: one.recover_to for one in facts if not one.shape.counts}


@pytest.mark.parametrize(("gid", "create"), [(0, restore_peer), (1, restore_peer), (1, move_peer)])
@pytest.mark.parametrize("order", [(0, 1, 2), (0, 2, 1), (2, 1, 0)], ids=str)
def test_two_older_exports_cannot_outvote_the_newest(tmp_path, gid, create, order):
    peers = [PeerBuilder(peer, commands(2, 3 + peer, 2), commit=3 + peer, gid=gid) for peer in order]
    assert import_all(tmp_path, peers, create) == {0: (2, 5)}


def test_a_peer_that_waits_already_must_reach_a_later_export_too(tmp_path):
    peers = [PeerBuilder(peer, [members(5), *commands(3, 3 + peer, 2)], commit=3 + peer) for peer in range(5)]
    assert import_all(tmp_path, peers) == {0: (2, 7), 1: (2, 7)}


def test_older_exports_cannot_use_a_term_again(tmp_path):
    peers = [PeerBuilder(peer, commands(2, 3 + peer, 2), commit=3) for peer in range(2)]
    assert import_all(tmp_path, [*peers, PeerBuilder(2, [*commands(2, 4, 2), noop(5, 3, 2)], commit=3)]) == {0: (3, 5)}


@pytest.mark.parametrize(("running", "waits"), [([2], 1), ([1], 0), ([1, 2], 0)], ids=str)
def test_an_old_export_cannot_help_to_outvote_a_peer_of_a_running_group(tmp_path, running, waits):
    """Peer 1 lags, so an entry was committed by peers 0 and 2, after peer 0 was exported."""
    old, *others = (PeerBuilder(peer, commands(2, end, 2), commit=end) for peer, end in enumerate((4, 3, 5)))
    export_peer(old.write(tmp_path / "old"), tmp_path / "export")
    for peer in others:
        peer.write(tmp_path / "new")
    with ExitStack() as stack:
        for peer in running:
            stack.callback(end_ownership, take_ownership(tmp_path / f"new/server-1-{peer}/log"))
        move_peer(tmp_path / "export", tmp_path / "new/server-1-0")
    assert waiting(tmp_path, 1) == {waits: (2, 5)}


def test_the_disks_of_a_killed_group_all_vote(tmp_path):
    """One peer lacks a committed entry, and only the leader has the last entry."""
    peers = [PeerBuilder(peer, commands(2, 3 + peer, 2), commit=commit) for peer, commit in enumerate((3, 3, 4))]
    assert import_all(tmp_path, peers) == {}


@pytest.mark.parametrize(
    "peers",
    [
        [PeerBuilder(0), PeerBuilder(1), PeerBuilder(2, [members(4)], commit=2)],
        [
            *(PeerBuilder(peer, [noop(2, 3, 0)], commit=2) for peer in (0, 1)),
            PeerBuilder(2, commands(2, 2, 2), commit=2),
        ],
    ],
    ids=["the members have changed", "the first two have run and overwritten the entry"],
)
def test_an_export_that_cannot_be_made_safe_is_refused_and_changes_nothing(tmp_path, peers):
    with pytest.raises(CannotOpen, match="group 1 could elect a leader that lacks"):
        import_all(tmp_path, peers)
    assert waiting(tmp_path, 1) == {} and not (tmp_path / "new/server-1-2").exists()
