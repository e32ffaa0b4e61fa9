"""From level 3 on the log says who has sent an operation. Below it, each byte stays as it was."""

import pytest

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.machine import Operation, decode_operations, encode_operations, operation_of
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.group import start_group
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Put, encode_command
from tests.support.raft_groups import logged_commands

ID = bytes(range(8))


def put(client, token=ID):
    operation = Operation(client, 1, 1, 0, encode_command(Put(b"key", b"%d" % client)))
    operation.token = token
    return operation


def without(client):
    return dumps([[*put(client)]])


def with_id(client):
    return dumps([[*put(client), ID]])


async def commit(world, node, operation):
    outcomes = []
    node.submit(operation, outcomes.append)
    await world._until(lambda: outcomes, 5)


def test_an_operation_with_a_token_is_still_five_fields():
    operations = decode_operations(encode_operations([put(1), put(2, None), put(3, b"")]))
    assert [operation.token for operation in operations] == [ID, None, b""]
    assert operations[0] == Operation(*operations[0]) and len(operations[0]) == 5


@pytest.mark.parametrize("rest", [[None], [7], ["text"], [bytes(9)], [ID, ID]])
def test_an_entry_with_a_wrong_token_is_refused(rest):
    with pytest.raises(CodecError):
        decode_operations(dumps([[*put(1), *rest]]))


def test_a_caller_cannot_say_who_it_is():
    with pytest.raises(CodecError):
        operation_of([*put(1), ID])


@pytest.mark.parametrize("level", [1, 2])
def test_the_level_of_the_entry_decides_and_not_that_at_which_it_was_submitted(level):
    async def main(world):
        group = start_group(world, KvMachine, level=level)
        node = group.peers[await group.wait_leader()].node
        await commit(world, node, put(1))
        node.submit(put(2), lambda outcome: None)
        node.propose_level(3)
        await commit(world, node, put(3))
        await settle(group)
        check_peers(group)
        for peer in group.peers.values():
            assert logged_commands(peer) == [(level, without(1)), (3, dumps([[*put(2), ID], [*put(3), ID]]))]

    simulate(main)


def test_tokens_go_with_a_level_that_was_not_committed():
    async def main(world):
        group = start_group(world, KvMachine, level=2)
        first = await group.wait_leader()
        peer, others = group.peers[first], sorted(set(group.names) - {first})
        await commit(world, peer.node, put(1))
        group.crash(*others)
        peer.node.propose_level(3)
        peer.node.submit(put(2), lambda outcome: None)
        await world._until(lambda: logged_commands(peer)[-1] == (3, with_id(2)), 1)
        group.crash(first)
        group.start(*others)
        await commit(world, group.peers[await group.wait_leader()].node, put(3))
        group.start(first)
        await settle(group)
        for peer in group.peers.values():
            assert logged_commands(peer) == [(2, without(1)), (2, without(3))]

    simulate(main)


def test_the_token_is_no_part_of_the_state():
    async def state_hash(world, token):
        group = start_group(world, KvMachine, 1, level=3)
        node = group.peers[await group.wait_leader()].node
        await commit(world, node, put(1, token))
        return node.rsm.state_hash()

    assert len({simulate(lambda world, token=token: state_hash(world, token)) for token in (ID, b"", None)}) == 1
