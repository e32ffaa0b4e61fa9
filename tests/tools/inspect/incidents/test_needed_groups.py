"""A gap is an outage only while its group was needed, and names the pause that began it."""

from dataclasses import replace

import pytest

from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, Change, config_key, pack_change, pack_past_config
from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD_LINE, PAUSED_LINE_PREFIX
from shardkv.tools.inspect.checks.disk_runs import process_runs_by_disk_path
from shardkv.tools.inspect.checks.member_check import classify_disks
from shardkv.tools.inspect.checks.shard_check import committed_config
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.incidents.collect import collect_incidents
from shardkv.tools.inspect.messages.disk_facts import ShardFacts
from shardkv.wire.protocol import Put
from tests.support.disks import put_current_config
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, journal_record

LEADS = [journal_record(0, "start", 1), journal_record(1, "leader", 2, 0)]
FOLLOWS = [journal_record(0, "start", 1), journal_record(2, "follow", 2, 0)]
STOP, START = journal_record(10_000, "stop", 2), journal_record(29_900, "start", 2, boot=2)
WINS, AGREES = journal_record(30_000, "leader", 3, 0, 2), journal_record(30_001, "follow", 3, 0, 2)
RESTARTED = [[*LEADS, STOP, START, WINS], *[[*FOLLOWS, STOP, START, AGREES]] * 2]
CRASHED = [[*LEADS, START, WINS], *[[*FOLLOWS, START, AGREES]] * 2]
STOPPED = [[*LEADS, STOP], *[[*FOLLOWS, STOP]] * 2]


def outages(folder, journals, changes, shards=None):
    """Return the outages of group 1, while all peers run that have not stopped. Each of `changes` is (the owner of the
    only shard, when the change began, when it came into force), in seconds. The owner can be a pair: the target of a
    cancelled change, and the group that kept the shard. `shards` replaces what the states say."""

    def config_of(num, owner):
        return ShardConfig(num, (owner,), {owner: (f"server-{owner}-0",)})

    puts = []
    for num, (owner, begun_s, in_force_s) in enumerate(changes, 1):
        target, config = (config_of(num, gid) for gid in (owner if isinstance(owner, tuple) else (owner, owner)))
        begun_ms = NOON_MS + 1000 * begun_s
        puts.append(Put(NEXT_CHANGE_KEY.encode(), pack_change(Change(target, time_ms=begun_ms)), num - 1))
        if in_force_s is not None:
            past = PastConfig(config, b"", begun_ms, NOON_MS + 1000 * in_force_s)
            puts += Put(config_key(num).encode(), pack_past_config(past), 0), put_current_config(config, num - 1)
    entries = [command(index, 2, put) for index, put in enumerate(puts, 2)]
    journal = [*LEADS, journal_record(60_000, "alive", 2)]
    PeerBuilder(0, entries, len(entries) + 1, gid=0, journal=journal).write(folder)
    scope = discover_peers([write_group(folder, (), journals)])
    with read_in_process():
        disks = read_disk_facts(scope.places)
    for disk in disks:
        disk.facts = replace(disk.facts, running=disk.facts.journal[-1].name != "stop")
        disk.facts = replace(disk.facts, shards=shards or disk.facts.shards)
    members = classify_disks(disks, scope)
    known = committed_config(members.groups[0]) if changes else None
    incidents = collect_incidents(members, known, [], process_runs_by_disk_path(disks, members, {}))
    return [one for one in incidents if one.kind == "outage" and one.groups == (1,)]


MANY_CHANGES = 260
OWNS, LEAVES = (1, 0, 0), (2, 8, 9)
CASES = {
    "it owns the shard": (RESTARTED, [OWNS], ("was down for at least 20.0 s", 10_000)),
    "the configuration is unknown": (RESTARTED, [], ("was down for at least 20.0 s", 10_000)),
    "it has left and joins again": (RESTARTED, [OWNS, LEAVES, (1, 30, 31)], None),
    "it joined again many changes ago": (
        RESTARTED,
        [OWNS, LEAVES, (1, 30, 31), *[(1, 40, 41)] * MANY_CHANGES],
        None,
    ),
    "it left many changes ago, after the outage": (
        RESTARTED,
        [OWNS, *[(2, 40, 41)] * MANY_CHANGES],
        ("was down for at least 20.0 s", 10_000),
    ),
    "it crashes while it has no shard": (CRASHED, [OWNS, (2, 0, 1), (1, 30, 31)], None),
    "it has not joined yet": (RESTARTED, [(2, 0, 0), (1, 40, 41)], None),
    "it leaves after the outage": (RESTARTED, [OWNS, (2, 40, 41)], ("was down for at least 20.0 s", 10_000)),
    "the shard is moving away": (RESTARTED, [OWNS, (2, 8, 31)], ("was down for at least 20.0 s", 10_000)),
    "a move to it has to wait": (RESTARTED, [OWNS, LEAVES, (1, 25, 31)], ("was down for at least 5.0 s", 25_000)),
    "a move to it waits after a crash": (CRASHED, [(2, 0, 0), (1, 25, 31)], ("was down for up to 5.5 s", None)),
    "it has left for good": (STOPPED, [OWNS, LEAVES], None),
    "it left before the oldest known change": (STOPPED, [(2, 50, 51)], None),
    "its shard is taken from it": (STOPPED, [OWNS, (2, 14, 15)], ("was down for at least 5.0 s", 10_000)),
    "a move to it is cancelled": (STOPPED, [OWNS, LEAVES, ((1, 2), 25, 31)], ("was down for at least 6.0 s", 25_000)),
    "a move to it still waits": (STOPPED, [OWNS, LEAVES, (1, 25, None)], ("is down now", 25_000)),
    "a move from it still waits": (STOPPED, [OWNS, (2, 8, None)], ("is down now", 10_000)),
}


@pytest.mark.parametrize("name", CASES)
def test_a_gap_is_an_outage_only_while_the_group_is_needed(tmp_path, name):
    journals, changes, wanted = CASES[name]
    found = outages(tmp_path, journals, changes)
    listed = [(one.title.removeprefix("Group 1 "), one.since_ms and one.since_ms - NOON_MS) for one in found]
    assert listed == ([wanted] if wanted else [])


def test_controllers_that_lack_a_change_of_the_group_hide_no_outage(tmp_path):
    assert outages(tmp_path, RESTARTED, [(2, 0, 0)], {0: ShardFacts("serving", 2, 2)})


@pytest.mark.parametrize("steps_down", [False, True])
def test_an_outage_names_the_pause_that_began_it(tmp_path, steps_down):
    leader = [*LEADS, journal_record(9000, f"{PAUSED_LINE_PREFIX}4000", 2)]
    if steps_down:
        leader += journal_record(9001, NO_MAJORITY_HEARD_LINE, 2), journal_record(9001, "follow", 2)
        leader.append(journal_record(9500, "leader", 3, 0))
    (outage,) = outages(tmp_path, [leader, FOLLOWS, FOLLOWS], [OWNS])
    assert outage.cause == "its leader server-1-0 was paused for 4.0 s, and no other peer took over"
