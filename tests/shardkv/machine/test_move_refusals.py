"""Refusals that controllers act on keep the words of the releases."""

import pytest

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.move_refusals import is_copy_mismatch_reply, is_data_lost_reply
from shardkv.raftlog.machine import plain
from shardkv.wire.codes import Code
from shardkv.wire.protocol import DeleteShard, Freeze, Identify, Install, encode_command, wrap_with_identity
from shardkv.wire.replies import decode_reply
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.shardkv.boxes import Box

FREEZE = encode_command(Freeze(0, 2, 2, ("b",)))
INSTALL = encode_command(Install(0, 2, EMPTY_SUMMARY._replace(rows=1)))
DIFFERS = "shard 0: 0 rows, 0 sessions staged, not the source's 1, 0, or their contents differ; the copy starts again"


@pytest.mark.parametrize(
    ("commands", "text", "lost"),
    [
        ([FREEZE], "freeze of shard 0 at num 2: it is absent at num 0", True),
        ([wrap_with_identity(7, INSTALL)], "this is another group with that number", True),
        ([encode_command(DeleteShard(0, 1)), FREEZE], "freeze of shard 0 at num 2: it is deleted at num 1", False),
        (
            [encode_command(Identify(7, bytes(2)))],
            "it does not hold shard 0: this is another group with that number",
            True,
        ),
        ([INSTALL], DIFFERS, False),
    ],
)
def test_a_group_sends_the_released_words_and_they_are_understood(commands, text, lost):
    box = Box(GroupMachine(1))
    *_, body = [box.run(plain(command)) for command in commands]
    assert body == [Code.REFUSED, text]
    assert (is_data_lost_reply(decode_reply(body, 0)), is_copy_mismatch_reply(body)) == (lost, text == DIFFERS)
