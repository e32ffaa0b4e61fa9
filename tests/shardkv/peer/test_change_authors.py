"""How a leader names the caller that asks for a change.

tests/tools/inspect/timeline/test_timeline_causes.py has real callers.
"""

from types import SimpleNamespace

import pytest
import trio

from shardkv.peer.change_authors import ChangeAuthorRecorder
from shardkv.peer.tokens import Grant
from shardkv.raftlog.authors import OPERATOR_AUTHOR, PEER_AUTHOR
from shardkv.raftlog.net.access import Role, token_id
from shardkv.raftlog.storage import MAX_JOURNAL_LINES
from shardkv.wire.protocol import Method
from tests.raftlog.lone_node import LoneNode

GRANT = Grant("ops", bytes(32), Role.ADMIN, 0)
AUTHORS = {b"a": OPERATOR_AUTHOR, b"p": PEER_AUTHOR}
LEAVE = 35


def call(method, token, *args):
    return SimpleNamespace(method=method, args=list(args), request=SimpleNamespace(token=token, args=list(args)))


@pytest.mark.parametrize(
    ("authors", "token", "name"),
    [
        (None, b"", "a caller without a token"),
        (AUTHORS, b"a", "the operator"),
        (AUTHORS, b"p", "a peer"),
        (AUTHORS, token_id(GRANT.verifier), "token ops"),
        (AUTHORS, b"\x12", "a token with the id 12"),
    ],
)
async def test_only_a_leader_records_a_request_and_only_once_and_without_a_commit(autojump_clock, authors, token, name):
    peer = LoneNode()
    askers = ChangeAuthorRecorder(peer.node, authors, lambda: [GRANT])
    askers.record(call(Method.PEER_REMOVE, token, 1))
    await peer.leading()
    commits = len(peer.log.steps)
    for asked in [call(Method.PEER_REMOVE, token, 2)] * 2 + [
        call(Method.PEER_INFO, token),
        call(Method.PEER_TRANSFER, token, None),
    ]:
        askers.record(asked)
    await peer.wait()
    assert len(peer.log.steps) == commits
    await peer.write(b"next")
    assert [line for line in peer.journal if line.startswith("asked")] == [f"asked by {name} to remove peer 2"]


def recording():
    """Return the `ChangeAuthorRecorder` of a leader, and the list that receives its journal lines."""
    lines = []
    state = SimpleNamespace(state=SimpleNamespace(term=2))
    node = SimpleNamespace(is_leader=lambda: True, core=state, note=lines.append, clock=trio.current_time)
    return ChangeAuthorRecorder(node, AUTHORS, lambda: [GRANT]), lines


@pytest.mark.medium
async def test_a_caller_in_a_loop_neither_fills_the_journal_nor_hides_other_callers(autojump_clock):
    askers, lines = recording()
    for number in range(2 * MAX_JOURNAL_LINES):
        askers.record(call(LEAVE, token_id(GRANT.verifier), b"%d" % number, [77]))
        await trio.sleep(1)
    assert 256 <= len(lines) < MAX_JOURNAL_LINES / 10
    assert lines[0] == "asked by token ops to let group 77 leave"
    assert lines[-1] == f"{lines[0]}; this caller asks so often that its next requests may not be listed"
    askers.record(call(LEAVE, b"a", b"id", [2]))
    assert lines[-1] == "asked by the operator to let group 2 leave"
    await trio.sleep(3600)
    askers.record(call(LEAVE, token_id(GRANT.verifier), b"later", [3]))
    assert lines[-1] == "asked by token ops to let group 3 leave"


async def test_many_changes_that_wait_for_long_get_one_line_each(autojump_clock):
    askers, lines = recording()
    for _ in range(30):
        for gid in range(1, 101):
            askers.record(call(LEAVE, b"a", b"%d" % gid, [gid]))
        await trio.sleep(5)
    assert len(lines) == 100


async def test_a_second_replacement_of_a_disk_is_no_repeat(autojump_clock):
    askers, lines = recording()
    for incarnation in (7, 7, 8):
        askers.record(call(Method.PEER_REPLACE, b"a", 1, incarnation))
    assert lines == ["asked by the operator to replace the disk of peer 1"] * 2


async def test_the_same_request_an_hour_later_is_no_repeat(autojump_clock):
    askers, lines = recording()
    for _ in range(2):
        askers.record(call(Method.PEER_REMOVE, b"a", 1))
        await trio.sleep(3600)
    assert lines == ["asked by the operator to remove peer 1"] * 2
