"""Walks the table of commands and steps: each row is encoded, applied, put into words and on the page of the
protocol."""

import re
from typing import get_args

import pytest

from shardkv.machine import versioned
from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.machine import Operation
from shardkv.tools.inspect.disk.entry_text import EntryFormatter, did_txn_write
from shardkv.wire import protocol as p
from shardkv.wire.codes import Code
from shardkv.wire.protocol import COMMAND_SPECS, STEP_SPECS, ProposerKind, Tag, decode_command, encode_command
from shardkv.wire.replies import decode_reply, ok_field_count, outcome_of
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.reference.pages import section
from tests.shardkv.boxes import Box, install_empty

WORDS = {
    p.Put: (p.Put(b"k", b"2"), "put k = 2"),
    p.Delete: (p.Delete(b"k"), "delete k"),
    p.Transact: (p.Transact((), (p.AddStep(b"k", 1),)), "transact: add 1 to k"),
    p.Expire: (p.Expire(), "expire the keys whose time is over"),
    p.Freeze: (p.Freeze(0, 2, 2, ("a:1",)), "freeze shard 0 for group 2 (change 2)"),
    p.InstallChunk: (p.InstallChunk(1, 2, b"", b""), "copy shard 1: how much has arrived? (change 2)"),
    p.Install: (p.Install(1, 2, EMPTY_SUMMARY), "install shard 1 with 0 keys (change 2)"),
    p.Note: (p.Note(0, 2), "note which keys of shard 0 change, while it is copied and served (change 2)"),
    p.LiveChunk: (
        p.LiveChunk(1, 2, b"", b"", b"", b""),
        "copy shard 1 live: drop what has arrived, and start again (change 2)",
    ),
    p.DeleteShard: (p.DeleteShard(1, 2), "drop shard 1 unless it is served here (change 2)"),
    p.Keep: (p.Keep(0, 2), "keep shard 0 here (change 2 is cancelled)"),
    p.Revoke: (p.Revoke(0, 1), "revoke shard 0, even if it is served here (change 1)"),
    p.RaiseFloor: (p.RaiseFloor(9), "give out only versions above 9"),
    p.ListShards: (p.ListShards(), "listshards for a rebuild or a recovery"),
    p.Identify: (
        p.Identify(7, bytes(2)),
        f"take the identity {7:016} unless the group has one, if it holds its 1 shard",
    ),
}
STEP_WORDS = {
    p.GetStep: (p.GetStep(b"k"), "get k"),
    p.SetStep: (p.SetStep(b"k", b"2"), "put k = 2"),
    p.DeleteStep: (p.DeleteStep(b"k"), "delete k"),
    p.AddStep: (p.AddStep(b"k", 1), "add 1 to k"),
    p.AppendStep: (p.AppendStep(b"k", b"2"), "append 2 to k"),
    p.ExpireStep: (p.ExpireStep(b"k", 2000), "let k expire in 2.0 s"),
    p.Transact: (p.Transact((), (p.GetStep(b"k"),)), "(get k)"),
    p.ExpireIfStep: (p.ExpireIfStep(b"k", 2000, only=p.IF_NO_EXPIRY), "let k expire in 2.0 s if it has no ttl"),
    p.ExpiryStep: (p.ExpiryStep(b"k"), "get the expiry of k"),
}
EACH_COMMAND = pytest.mark.parametrize("kind", COMMAND_SPECS.values(), ids=lambda kind: kind.cls.__name__)
EACH_STEP = pytest.mark.parametrize("kind", STEP_SPECS.values(), ids=lambda kind: kind.cls.__name__)


def serving() -> Box:
    """A group that serves shard 0 of two, with the key "k"."""
    box = Box(GroupMachine(2))
    install_empty(box, shards=1)
    assert box.do(p.Put(b"k", b"1"))[0] == Code.OK
    return box


def test_the_types_and_the_tags_are_those_of_the_table():
    assert set(get_args(p.Command)) == set(COMMAND_SPECS) and set(get_args(p.Step)) == set(STEP_SPECS)
    of_clients = {kind.cls for kind in COMMAND_SPECS.values() if kind.sender is ProposerKind.CLIENTS}
    assert set(get_args(p.KeyCommand)) == set(versioned.APPLY_BY_COMMAND_TYPE) == of_clients
    assert {kind.code for kind in COMMAND_SPECS.values()} == set(Tag) - {Tag.IN_EPOCH, Tag.FOR_GROUP}


@EACH_COMMAND
def test_a_command_is_applied_and_put_into_words(kind):
    command, words = WORDS[kind.cls]
    data = encode_command(command)
    assert decode_command(data) == command and type(decode_command(data)) is kind.cls
    reply = decode_reply(serving().do(command), ok_field_count(command))
    assert (reply.code, reply.tick) == (Code.OK, None)
    assert EntryFormatter().format_encoded(data) == words


@EACH_COMMAND
def test_a_command_is_known_by_its_first_bytes(kind):
    command = WORDS[kind.cls][0]
    for one in (command, command._replace(level=1)) if "level" in command._fields else (command,):
        data = encode_command(one)
        assert [
            cls for cls in COMMAND_SPECS if data.startswith(p.encoded_prefixes(lambda row, cls=cls: row.cls is cls))
        ] == [kind.cls]
        assert p.moves_shards(data) == (kind.cls not in (p.Put, p.Delete, p.Transact))
        assert p.grows(data) == (kind.cls in (p.Put, p.Transact, p.InstallChunk, p.LiveChunk))
        if kind.sender is ProposerKind.CONTROLLERS:
            assert p.moves_shards(p.wrap_with_epoch(7, data)) and p.grows(p.wrap_with_epoch(7, data)) == p.grows(data)


@EACH_STEP
def test_a_step_is_applied_and_put_into_words(kind):
    step, words = STEP_WORDS[kind.cls]
    command, box = p.Transact((), (step,)), serving()
    data, before = encode_command(command), box.hash
    assert type(decode_command(data).steps[0]) is kind.cls and decode_command(data) == command
    reply = decode_reply(box.do(command), 1)
    assert outcome_of(command, reply).held and type(reply.fields[0][1]) is kind.result
    assert did_txn_write(command, reply.fields[0]) == (box.hash != before)
    assert p.grows(data) == (kind.cls not in (p.DeleteStep, p.ExpireStep, p.ExpireIfStep))
    assert EntryFormatter().format_encoded(data) == f"transact: {words}"


NO_STEP = "level 3 does not have this step: run `shardkv upgrade`"
TOO_NEW = [
    (encode_command(p.RaiseFloor(9)), "unknown command 25"),
    (encode_command(p.ListShards()), "unknown command 30"),
    (p.wrap_with_epoch(7, encode_command(p.ListShards())), "unknown command 29"),
    (p.wrap_with_epoch(7, encode_command(p.Keep(0, 2))), "unknown command 29"),
    (encode_command(p.Transact((), (STEP_WORDS[p.ExpireIfStep][0],))), NO_STEP),
    (encode_command(p.Transact((), (), (p.Transact((), (p.ExpiryStep(b"k"),)),))), NO_STEP),
]


@pytest.mark.parametrize(("data", "why"), TOO_NEW, ids=range(len(TOO_NEW)))
def test_below_its_level_a_command_gets_the_reply_of_that_level_and_leaves_no_trace(data, why):
    box = serving()
    box.level, before = 3, box.hash
    assert box.run(Operation(7, 1, 1, 0, data)) == [Code.BAD_REQUEST, why]
    assert box.hash == before
    box.level = 4
    assert box.run(Operation(7, 1, 1, 0, data))[0] == Code.OK


def test_the_page_has_each_row_with_its_code_fields_and_level():
    found = {"commands": set(), "steps": set()}
    for line in section("protocol.md", "Commands").splitlines():
        if array := re.match(r"\|.*?`\[(\d+)(.*?)\]`", line):
            since = re.search(r"level (\d)", line[array.end() :])
            row = int(array[1]), array[2].count(","), int(since[1]) if since else 1
            found["commands" if line[2].isdigit() else "steps"].add(row)
    assert found["commands"] == {(kind.code, len(kind.fields), kind.since) for kind in COMMAND_SPECS.values()} | {
        (29, 2, 4),
        (32, 2, 6),
    }
    assert found["steps"] == {(kind.code, len(kind.fields), kind.since) for kind in STEP_SPECS.values()}
