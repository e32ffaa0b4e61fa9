"""`Disks.changes()` against what the simulator knows to have happened."""

from dataclasses import dataclass

import pytest

from shardkv import disks
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import TOKENS_KEY
from shardkv.peer.past_format import PAST_DIR_NAME, compute_checkpoint, undo_records_leading_to
from shardkv.raftlog.net.access import token_id
from shardkv.raftlog.storage import read_applied, read_entries, read_journal
from shardkv.raftlog.types import EntryKind, LogId
from shardkv.store.segments import DiskFiles
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import controller_record
from shardkv.tools.inspect.queries.peer_info import peer_summary
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.timeline.true_changes import TOKENS, ChangeHistory

pytestmark = pytest.mark.virtual

IN_CI = (0, 1, 2)


@dataclass
class Disk:
    """What a controller's directory holds, read with the store's own functions."""

    log: set[LogId]
    past: set[LogId]
    applied: int
    commit: int
    terms_with_leader: set[int]
    token_names: set[str]


def read_disk(directory):
    with open_peer(directory) as peer, peer.view() as view:
        checkpoint = compute_checkpoint(view.state, view.machine.tables)
        pieces = undo_records_leading_to(DiskFiles(directory / PAST_DIR_NAME), checkpoint)
        log, past = list(read_entries(view.log)), [entry for piece in pieces for entry in piece.entries()]
        terms = {entry.term for entry in log + past if entry.kind is EntryKind.NOOP}
        lines = (line for line in read_journal(view.log) if line.peer is not None)
        terms |= {line.term for line in lines if line.name in ("leader", "follow")}
        data = [controller_record(view.machine, view.state, TOKENS_KEY) or b"", *(entry.data for entry in log + past)]
        names = {name for name, token in TOKENS.items() if any(token.verifier in one for one in data)}
        applied = read_applied(view.meta)[0].index
        commit = max(applied, peer_summary(peer)["commit"])
        return Disk({entry.id for entry in log}, {entry.id for entry in past}, applied, commit, terms, names)


def expected_change(history, num, held, *, has_ended):
    """The record of a change, without the facts that none of the `held` disks has."""
    true = history.changes[num]
    old = history.changes[num - 1].decided if num > 1 else ShardConfig.initial(2)
    new, entry = (true.decided, true.in_force) if has_ended else (true.asked, true.posted)
    recorded = set().union(*(disk.log | disk.past for disk in held.values()))

    def position(step, at):
        term, index = at if at in recorded else (None, None)
        is_led = any(term in disk.terms_with_leader for disk in held.values())
        return {
            f"{step}_index": index,
            f"{step}_term": term,
            f"{step}_leader": history.leaders[term] if is_led else None,
        }

    def location(disk):
        if entry in disk.log:
            return "log"
        return "snapshot" if entry.index <= disk.applied else "missing"

    by = history.callers.get(true.request, "a peer")  # the first change is made with the cluster's secret
    if by in TOKENS and not any(by in disk.token_names for disk in held.values()):
        by = token_id(TOKENS[by].verifier).hex()
    ended = "in-force" if true.decided == true.asked else "cancelled"
    return {
        "num": num,
        **differences(old, new),
        "status": ended if has_ended else "running",
        "request": true.request.hex(),
        "by": by if true.posted in recorded else None,
        **position("posted", true.posted),
        **position("in_force", true.in_force if has_ended else None),
        "peers": {name: location(disk) for name, disk in held.items()},
    }


def differences(old, new):
    owners = enumerate(zip(old.shards, new.shards, strict=True))
    return {
        "configuration": new,
        "joined": tuple(sorted(new.groups.keys() - old.groups.keys())),
        "left": tuple(sorted(old.groups.keys() - new.groups.keys())),
        "moves": tuple(
            disks.ShardMove(shard, source, target) for shard, (source, target) in owners if source != target
        ),
    }


def without_an_unproven_end(change, entry, held, peers):
    """A peer that is behind may be the only one with a write of `current`, beyond its commit index. If the others have
    compacted that index in a later term, no disk records whether that write is the one that counted."""
    assert not any(entry in disk.log | disk.past and entry.index <= disk.commit for disk in held.values())
    assert sum(entry in disk.log for disk in held.values()) < 2
    for name, disk in held.items():
        if peers[name] == "log" or (change.peers[name] == "unknown" and max(disk.log).index > disk.commit):
            peers = peers | {name: "unknown"}
    return {"in_force_index": None, "in_force_term": None, "in_force_leader": None, "peers": peers}


def compare(history, folder):
    """Compare the changes on one copy of the disks with the record, and return them."""
    with read_in_process():
        opened = disks.open(folder)
        found = opened.changes()
    assert not found.limits
    held = {name: read_disk(peer.directory) for name, peer in opened.peers.items()}

    def is_on_a_majority(at):
        return at is not None and sum(at in disk.log or at.index <= disk.applied for disk in held.values()) >= 2

    applied = max(disk.applied for disk in held.values())
    assert [change.num for change in found] == list(range(1, len(found) + 1))
    assert len(found) >= max(num for num, true in history.changes.items() if is_on_a_majority(true.posted))
    for change in found:
        true, has_ended = history.changes.get(change.num), change.status != "running"
        if not change.committed and (change.posted_term, change.posted_index) != (true and true.posted):
            assert change is found[-1] and not has_ended  # a later leader has dropped this post
            continue
        # Between these two bounds, it depends on the terms whether the disks prove a commit.
        assert is_on_a_majority(true.in_force) if has_ended else true.in_force.index > applied
        assert is_on_a_majority(true.posted) if change.committed else true.posted.index > applied
        expected = expected_change(history, change.num, held, has_ended=has_ended)
        # A cancelled change decides where its shards stay some entries before it ends.
        if not has_ended and change.configuration == true.decided != true.asked:
            expected |= differences(history.changes[change.num - 1].decided, true.decided)
        if has_ended and change.in_force_index is None:
            expected |= without_an_unproven_end(change, true.in_force, held, expected["peers"])
        assert vars(change) == expected | {"committed": change.committed}
    return found


@pytest.mark.pure
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed in IN_CI else CAMPAIGN) for seed in range(100)]
)
def test_each_fact_of_a_change_is_true_or_on_no_disk(seed, tmp_path, monkeypatch):
    history = ChangeHistory(tmp_path)
    history.play(seed, monkeypatch)
    *_, last = [compare(history, folder) for folder in history.copies]
    assert len(last) == len(history.changes) > 5
    assert all(change.status != "running" for change in last)
