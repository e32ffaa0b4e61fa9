"""The disks of the fixture `used_disks` show all that it promises, and its copies run."""

from __future__ import annotations

import json

import pytest

import shardkv
from shardkv import disks
from tests.support.cli import call
from tests.support.used_cluster import DELETED, EXPIRED, WITH_TTL, UsedCluster

MEMBERS = {0: [1, 2, 3], 1: [1, 2, 3], 2: [0, 1, 2]}


def inspected(used: UsedCluster, command: str) -> list[dict]:
    result = call("inspect", command, str(used.folder), "--json")
    assert result.exit_code == 0, result.output
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_all_logs_were_compacted_and_members_were_exchanged(used_disks: UsedCluster) -> None:
    peers = inspected(used_disks, "info")
    assert [(one["gid"], one["peer"]) for one in peers] == [(gid, peer) for gid in MEMBERS for peer in MEMBERS[gid]]
    for one in peers:
        assert 1 < one["first"][1] <= one["last"][1] and one["base"][1] > 0, one
        assert [peer for peer, _ in one["membership"]] == MEMBERS[one["gid"]], one


def test_each_group_has_had_a_crash_a_restart_and_an_installed_snapshot(used_disks: UsedCluster) -> None:
    events = inspected(used_disks, "timeline")
    assert {event["gid"] for event in events if event["kind"] == "crash" and "until_ms" in event} == {0, 1, 2}
    installed = {event["peer"] for event in events if event["kind"] == "snapshot"}
    assert installed >= {"server-0-3", "server-1-3", "server-2-2"}


def test_shards_have_moved_both_ways_and_the_disks_are_fine(used_disks: UsedCluster) -> None:
    found = disks.open(used_disks.folder)
    first, *_, last = found.configurations()
    assert set(zip(first.shards, last.shards, strict=True)) >= {(1, 2), (2, 1)}
    assert found.verdict().result == "fine"


def test_expired_and_deleted_keys_are_gone_and_all_others_are_stored(used_disks: UsedCluster) -> None:
    found = disks.open(used_disks.folder)
    peers = found.peers["server-1-3"], found.peers["server-2-2"]
    stored = [(key.decode(), value) for peer in peers for key, value in peer.state().values.items()]
    assert sorted(stored) == sorted(used_disks.values.items())
    assert not used_disks.values.keys() & {*EXPIRED, *DELETED}
    operations = [operation for peer in peers for entry in peer.entries() for operation in entry.operations]
    assert {operation.command for operation in operations} >= {"expire", "delete"}
    assert {key.decode() for operation in operations for key in operation.keys} >= {EXPIRED[-1], DELETED[-1]}


@pytest.mark.parametrize("copy", ["first", "second"])
async def test_a_copy_runs_and_has_nothing_of_another_copy(used_cluster: UsedCluster, copy: str) -> None:
    async with shardkv.connect(list(used_cluster.local.addresses(0).values())) as kv:
        assert {key: await kv.get(key) for key in used_cluster.values} == used_cluster.values
        assert await kv.ttl(WITH_TTL[0]) > 86400
        await kv.put("old/0", copy.encode())
