"""What a session keeps of an impossible transaction: words at level 1, for ever the same, and none from level 2 on."""

import pytest

from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.reasons import ImpossibleTxnReason
from shardkv.raftlog.codec import loads
from shardkv.raftlog.machine import AppliedAt, Operation, plain
from shardkv.raftlog.sessions import apply_operation
from shardkv.raftlog.types import LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.wire.protocol import AddStep, AppendStep, GetStep, Put, SetStep, Transact, encode_command

LONG = b"\xff" * 40
ROWS = {b"word": b"abc", LONG: b"abc", b"most": b"%d" % (2**63 - 1), b"more": b"%d" % 2**63, b"big": bytes(1 << 20)}
CASES = {
    ImpossibleTxnReason.WORK: (
        [AppendStep(b"big", b"")] * 4,
        10,
        "a transaction reads and writes at most 4194304 bytes",
    ),
    ImpossibleTxnReason.RESULT: ([GetStep(b"big")] * 2, 10, "a transaction returns at most 1049600 bytes"),
    ImpossibleTxnReason.VALUE: ([AppendStep(b"big", b"!")], 10, "b'big' would have 1048577 bytes"),
    ImpossibleTxnReason.SUM: ([AddStep(b"most", 1)], 18, "b'most' would not fit into 64 bits"),
    ImpossibleTxnReason.NO_INTEGER: (
        [SetStep(b"new", b""), AddStep(LONG, 1)],
        18,
        "b'" + "\\xff" * 14 + "\\x is not an integer",
    ),
    ImpossibleTxnReason.LONG_INTEGER: ([AddStep(b"more", 1)], 18, "b'more' is not an integer of 64 bits"),
}


def played(level):
    """The replies to all cases, as kept and as sent, and the state's hash."""
    machine, at = KvMachine(), AppliedAt(LogId(1, 1), 0, level)
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        for key, value in ROWS.items():
            apply_operation(machine, txn, plain(encode_command(Put(key, value))), at)
        commands = [encode_command(Transact((), tuple(CASES[reason][0]))) for reason in ImpossibleTxnReason]
        kept = [apply_operation(machine, txn, Operation(7, seq, 0, 0, one), at) for seq, one in enumerate(commands)]
        return [*map(loads, kept)], [loads(machine.for_client(one)) for one in kept], machine.state_hash(txn).hex()


@pytest.mark.parametrize("level", [1, 2])
def test_clients_get_the_same_words_at_both_levels(level):
    assert played(level)[1] == [[*CASES[reason][1:], tick] for tick, reason in enumerate(ImpossibleTxnReason, 1)]


def test_level_1_has_the_state_hash_of_the_second_release():
    assert played(1)[2] == "967dc85e424418b7e2df32b729a76b7b"


def test_level_2_keeps_no_text():
    kept = played(2)[0]
    assert [reply[1][0] for reply in kept] == list(ImpossibleTxnReason)
    assert {type(detail) for reply in kept for detail in reply[1]} == {int, bytes}
