"""A replay that skips gives the same answers as one that applies every operation."""

from __future__ import annotations

import inspect
from itertools import chain
from pathlib import Path
from textwrap import dedent

import pytest

from shardkv.config import NO_OWNER_GID
from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.past_format import FlushUndoRecord
from shardkv.tools.inspect.disk.lazy_replay import DeferredReplay, Replay
from shardkv.tools.inspect.disk.stored_state import Replayer
from shardkv.tools.inspect.queries import key_operations
from shardkv.tools.inspect.queries.key_operations import _KeyTracker
from shardkv.tools.inspect.queries.write_counts import write_counts
from shardkv.wire.protocol import Delete, DeleteShard, Expire, Freeze, Identify, Put, SetStep, Transact
from tests.mutants.planting import Edit, changed
from tests.shardkv.boxes import Box, move
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.disk.flushed_peer import KEYS, SHARDS, LoggingGroup, seeded_peer

KEY, NEIGHBOUR, *_ = KEYS[1]
FOREIGN = KEYS[0][0]


def skipping(peer: Path, key: bytes) -> list[dict]:
    return list(key_operations.history(peer, key.hex(), None, SHARDS, False))


def full(peer: Path, key: bytes) -> list[dict]:
    with pytest.raises(StopIteration) as end:
        next(
            key_operations._try_key_history_once(
                peer, key, None, SHARDS, False, None, False, skips=False, one_shard=False
            )
        )
    return end.value.value


def counts(peer: Path, key: bytes) -> list[dict]:
    return list(write_counts(peer, SHARDS, 0, 999, {}, key.hex(), key.hex(), None))


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 8 else CAMPAIGN) for seed in range(50)]
)
def test_each_key_of_a_seeded_history_has_the_same_answer(tmp_path: Path, monkeypatch, seed: int) -> None:
    peer, operations = seeded_peer(seed, tmp_path), 0
    for key in chain(*KEYS):
        rows = full(peer, key)
        assert skipping(peer, key) == rows, key
        operations += len(rows) - 2
    assert operations > 80
    rare = [keys[-1] for keys in KEYS]
    found = [counts(peer, key) for key in rare]
    monkeypatch.setattr(DeferredReplay, "_checkpoint_to_skip_to", lambda *_: None)
    assert found == [counts(peer, key) for key in rare]


# --- one short history for each condition ----------------------------------------------------------------------------


def expiring(key: bytes, ttl_ms: int) -> Transact:
    return Transact((), (SetStep(key, b"v", ttl_ms),))


def expires_on_time(group: LoggingGroup) -> None:
    group.after(10, expiring(KEY, 50))
    group.after(50, expiring(NEIGHBOUR, 99))


def expires_while_the_clock_is_behind(group: LoggingGroup) -> None:
    group.after(10, expiring(KEY, 50))
    group.after(60, Put(FOREIGN, b"v"))
    group.after(-30, Expire())


def comes_back_with_a_later_time(group: LoggingGroup) -> None:
    other = Box(GroupMachine(SHARDS))
    group.after(10, expiring(KEY, 500))
    group.after(10)
    move(group, other, 1, 2)
    other.time_ms += 400
    group.after(10)
    move(other, group, 1, 3)
    group.after(100, Expire())


def large(key: bytes, ttl_ms: int) -> Transact:
    """Two of these use up an EXPIRE."""
    return Transact((), (SetStep(key, bytes(600_000), ttl_ms),))


def waits_for_the_removals_of_other_shards(group: LoggingGroup) -> None:
    group.after(1, large(FOREIGN, 5))
    group.after(1, large(KEYS[2][0], 5))
    group.after(1, expiring(NEIGHBOUR, 20))
    group.after(30, Expire(), Put(KEY, b"v"))


def need_not_wait_for_deleted_keys(group: LoggingGroup) -> None:
    group.after(1, large(FOREIGN, 5), large(KEYS[2][0], 5), expiring(NEIGHBOUR, 20))
    group.after(1, Delete(FOREIGN))
    group.after(30, Expire(), Put(KEY, b"v"))


def keeps_a_shard_that_has_keys(group: LoggingGroup) -> None:
    group.after(10, Put(FOREIGN, b"v"))
    group.after(10, Freeze(0, 2, NO_OWNER_GID, ()), DeleteShard(0, 2), Identify(7, bytes(2)))


COMPLETE, AFTER_A_SNAPSHOT = ([2],), ([3], 3, 3)
BUGS = [  # the story, the arguments of `LoggingGroup.write`, a function, a part of it, and what replaces that
    (expires_on_time, COMPLETE, _KeyTracker.may_concern, "self.key in entry.data", "False"),
    (expires_on_time, COMPLETE, _KeyTracker.may_concern, ">= self.due_ms", "> self.due_ms"),
    (expires_on_time, COMPLETE, _KeyTracker.replay_entry, "self.track_expiry(player)", "pass"),
    (expires_on_time, AFTER_A_SNAPSHOT, key_operations._try_key_history_once, "tracker.track_expiry(step)", "pass"),
    (expires_while_the_clock_is_behind, COMPLETE, _KeyTracker.track_expiry, "due_ms > player.time_ms", "True"),
    (comes_back_with_a_later_time, COMPLETE, _KeyTracker.track_expiry, "player.record(self.shard).ahead_ms", "0"),
    (comes_back_with_a_later_time, COMPLETE, _KeyTracker.may_concern, "not _has_only_client_commands(entry)", "False"),
    (
        waits_for_the_removals_of_other_shards,
        COMPLETE,
        Replay.apply_operation,
        "replayer.record(self._shard).rows != rows",
        "False",
    ),
    (need_not_wait_for_deleted_keys, AFTER_A_SNAPSHOT, Replay.apply_operation, "if has_more or", "if"),
    (keeps_a_shard_that_has_keys, COMPLETE, Replay.apply_operation, "command.gid == NO_OWNER_GID", "False"),
]


def plant(monkeypatch, function, right: str, wrong: str) -> None:
    """Plant a bug as `tests.mutants` does, but in one function that is loaded already."""
    source = changed(dedent(inspect.getsource(function)), [Edit(function.__module__, right, wrong)])
    constants = compile(source, "<planted>", "exec").co_consts
    (code,) = (one for one in constants if inspect.iscode(one) and one.co_name == function.__name__)
    monkeypatch.setattr(function, "__code__", code)


@pytest.mark.medium
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug[3])
def test_a_bug_in_a_condition_changes_an_answer(tmp_path: Path, monkeypatch, bug: tuple) -> None:
    story, layout, *mistake = bug
    story(group := LoggingGroup())
    peer = group.write(tmp_path, *layout)
    expected = full(peer, KEY)
    assert skipping(peer, KEY) == expected
    plant(monkeypatch, *mistake)
    assert skipping(peer, KEY) != expected


def test_no_state_is_restored_that_is_later_than_the_wanted_one(tmp_path: Path) -> None:
    group = LoggingGroup()
    for key in (KEY, NEIGHBOUR, NEIGHBOUR, KEY, KEY):
        group.after(10, Put(key, b"v"))
    page, _ = counts(group.write(tmp_path, [7], snapshot=7), KEY)
    assert [to_key for *_, to_key, _token, _index in page["rows"]] == ["created", "destroyed", "destroyed"]


def rarely_written(folder: Path, base: int) -> Path:
    group = LoggingGroup()
    for index in range(3, 101):
        group.after(10, Put(KEY if index in (42, 83) else NEIGHBOUR, b"v"))
    return group.write(folder, list(range(10, 101, 10)), base)


@pytest.mark.parametrize("base", [0, 90])
def test_only_the_entries_since_the_flush_before_a_write_are_applied(tmp_path: Path, monkeypatch, base: int) -> None:
    peer, applied, go_to = rarely_written(tmp_path, base), [], Replayer.begin_entry
    monkeypatch.setattr(
        Replayer, "begin_entry", lambda player, entry: applied.append(entry.index) or go_to(player, entry)
    )
    skipping(peer, KEY)
    assert applied == [1, 2, 41, 42, 81, 82, 83]


def test_a_complete_log_answers_although_the_past_cannot_be_undone(tmp_path: Path, monkeypatch) -> None:
    peer = rarely_written(tmp_path, 0)
    monkeypatch.setattr(FlushUndoRecord, "rows", lambda piece: ())
    assert skipping(peer, KEY) == full(peer, KEY)
